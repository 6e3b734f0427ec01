/* The state of a Vulkan device, and its queue.
 *
 * A CUDA stream becomes one queue whose commands each stand behind a barrier. They are submitted in small batches, so
 * the GPU works while the host records. A timeline semaphore counts the finished batches.
 *
 * Windows and Linux's amdgpu reset a GPU that spends 2 s on one batch, so batches are also limited in their work. */
#pragma once
#include "gpu_host/launches.h"
#include "gpu_host/vulkan_api.h"

enum { VULKAN_INVALID = 1, VULKAN_NO_MEMORY = 2, VULKAN_NO_PIPELINE = 200, VULKAN_TOO_LARGE = 701, VULKAN_LOST = 719 };
enum { FOR_KERNELS, FOR_HOST, FOR_ARGUMENTS, MEMORY_USES };

/* Drivers allow as few as 4,096 allocations, so small ones share a buffer. */
enum { SMALL_BYTES = 1 << 20, SHARED_BUFFER_BYTES = 16 << 20, STAGING_BYTES = 32 << 20, STAGING_STEP_BYTES = 4 << 20 };
/* A kernel reads a uniform buffer, which holds a VulkanHeader and then its arguments. */
enum { UNIFORM_BYTES = 2048, UNIFORM_ALIGNMENT = 256 };
enum { BATCHES = 64, BATCH_COMMANDS = 16 };
/* Each batch has one page for its uniform buffers, and graphs take the other pages. */
enum { UNIFORM_PAGE_BYTES = BATCH_COMMANDS * UNIFORM_BYTES, UNIFORM_PAGES = 2048 };

/* Mirrored by meshmoe.native.vulkan.device. */
typedef struct {
    VkHandle device;
    void *(*find_function)(VkHandle, const char *);
    uint64_t allocation_bytes_max;
    uint64_t allocations_max;
    uint64_t poll_ns;    /* how long a wait polls before it sleeps */
    uint64_t timeout_ns; /* a GPU that finishes no batch for so long counts as lost */
    uint64_t work_max;   /* of one batch, in multiply-adds */
    uint32_t multiprocessors;
    uint32_t queue_family;
    uint32_t subgroup_size; /* the size to ask for; 0 if there is no choice */
    uint32_t shared_bytes_max;
    uint32_t shared_step_bytes; /* shared memory is rounded up to at least this, because each size is compiled anew */
    uint32_t blocks_max[3];
    int32_t memory_types[MEMORY_USES][33]; /* the best first, up to a -1 */
} VulkanSetup;

typedef struct {
    VkHandle handle;
    VkHandle memory;
    uint64_t address;
    uint64_t bytes;
    uint8_t *mapped;
    uint64_t used_bytes;
    int64_t users; /* the allocations in it */
} VulkanBuffer;
typedef struct {
    VulkanBuffer *of;
    int count;
} VulkanBuffers;

typedef struct VulkanPipeline {
    struct VulkanPipeline *next;
    uint32_t threads;
    uint32_t shared_bytes;
    VkHandle handle;
} VulkanPipeline;
typedef struct VulkanKernel {
    struct VulkanKernel *next;
    VkHandle module;
    uint64_t tables;
    uint32_t argument_bytes;
    uint32_t shared_bytes; /* the static part */
    VulkanPipeline *pipelines;
} VulkanKernel;

/* Mirrored by meshmoe.native.vulkan.translator.memory. */
typedef struct {
    uint64_t tables; /* the address of the kernel's constant tables */
    uint32_t zero;
    uint32_t first_block[3]; /* of the slice of the grid that this dispatch runs */
    uint32_t blocks[3];      /* of the whole grid */
    uint32_t padding[3];
} VulkanHeader;

typedef struct VulkanBatch {
    struct VulkanBatch *earlier; /* in a graph, the batch before this one */
    VkHandle commands;
    uint64_t work;
    uint64_t done_at; /* the semaphore's value once its last submission has finished */
    int count;        /* of commands */
    uint32_t uniforms_at;
    uint32_t uniforms_end;
} VulkanBatch;

typedef struct {
    struct Vulkan *of;
    uint64_t receipt; /* the semaphore's value once it has happened */
} VulkanEvent;

typedef struct Vulkan {
    VkFunctions f;
    VulkanSetup setup;
    pthread_mutex_t lock;
    VkHandle queue, pool, semaphore, layout, set_layout, set_pool, set;
    VulkanKernel *kernels;
    VulkanBuffers on_gpu, pinned;
    VulkanBuffer staging, uniforms;
    uint64_t staged_bytes;
    int64_t allocated_bytes;
    VulkanBatch batches[BATCHES];
    VulkanBatch *batch;   /* the one that is being recorded */
    VulkanBatch *capture; /* the last one of the graph that is being recorded instead, or null */
    uint64_t next_work;   /* of the next launch */
    const VulkanBatch *page_owners[UNIFORM_PAGES];
    uint64_t submitted, finished, receipt; /* values of the semaphore */
    VulkanEvent event;
    int lost;
    int hung; /* a wait has timed out, so the GPU may still be using everything */
} Vulkan;

static _Thread_local Vulkan *current_vulkan; /* for the functions that, as in CUDA, take no handle */

#define VK(name, ...) v->f.vk##name(v->setup.device, __VA_ARGS__)
#define MUST(call)                                                                                                     \
    do {                                                                                                               \
        const int error_ = (call);                                                                                     \
        if (error_)                                                                                                    \
            return error_;                                                                                             \
    } while (0)
#define LOCKED(call)                                                                                                   \
    ({                                                                                                                 \
        pthread_mutex_lock(&v->lock);                                                                                  \
        const int locked_ = (call);                                                                                    \
        pthread_mutex_unlock(&v->lock);                                                                                \
        locked_;                                                                                                       \
    })
#define UNLESS_LOST(call) LOCKED(v->lost ? VULKAN_LOST : (call))

/* Convert the result of a call after whose failure the order of commands is unknown. */
static int vital(Vulkan *v, int result) {
    v->lost |= result != 0;
    return v->lost ? VULKAN_LOST : 0;
}
/* Convert the result of a call that creates something. */
static int created(Vulkan *v, int result) {
    const int full = result == VK_ERROR_OUT_OF_HOST_MEMORY || result == VK_ERROR_OUT_OF_DEVICE_MEMORY ||
                     result == VK_ERROR_TOO_MANY_OBJECTS;
    return full ? VULKAN_NO_MEMORY : vital(v, result);
}

/* -- the queue ----------------------------------------------------------------------------------------------------- */

static int sleep_until(Vulkan *v, uint64_t value) {
    const VkSemaphoreWaitInfo wait = {VK_SEMAPHORE_WAIT_INFO, 0, 0, 1, &v->semaphore, &value};
    int result = VK_TIMEOUT;
    while (!v->hung && (result = VK(WaitSemaphores, &wait, v->setup.timeout_ns)) == VK_TIMEOUT) {
        const uint64_t before = v->finished;
        v->hung = VK(GetSemaphoreCounterValue, v->semaphore, &v->finished) || v->finished == before;
    }
    return vital(v, result);
}
static int wait_until(Vulkan *v, uint64_t value) {
    for (const uint64_t began_ns = now_ns(); v->finished < value && now_ns() - began_ns < v->setup.poll_ns;) {
        MUST(vital(v, VK(GetSemaphoreCounterValue, v->semaphore, &v->finished)));
    }
    if (v->finished < value) {
        MUST(sleep_until(v, value));
        v->finished = value;
    }
    return vital(v, v->finished > v->submitted); /* some drivers report a lost device as an infinite value */
}
static void add_barrier(Vulkan *v, VulkanBatch *batch, uint32_t stage, uint32_t access) {
    const VkWords writes = {VK_MEMORY_BARRIER, 0, VK_ACCESS_SHADER_WRITE | VK_ACCESS_TRANSFER_WRITE, access};
    v->f.vkCmdPipelineBarrier(batch->commands, VK_STAGE_COMPUTE_SHADER | VK_STAGE_TRANSFER, stage, 0, 1, &writes, 0, 0,
                              0, 0);
}
static int end_batch(Vulkan *v, VulkanBatch *batch) {
    add_barrier(v, batch, VK_STAGE_HOST, VK_ACCESS_HOST_READ);
    return vital(v, v->f.vkEndCommandBuffer(batch->commands));
}
/* Submit the commands recorded so far, and behind them a graph's batch unless that is null. Each submission is a system
 * call, in which AMD's driver for Linux visits every allocation. */
static int submit(Vulkan *v, VulkanBatch *graph) {
    const uint64_t done_at = v->submitted + 1;
    const VkTimelineSemaphoreSubmitInfo values = {VK_TIMELINE_SEMAPHORE_SUBMIT_INFO, 0, 0, 0, 1, &done_at};
    VkHandle commands[2];
    VkSubmitInfo info = {VK_SUBMIT_INFO, &values, 0, 0, 0, 0, commands, 1, &v->semaphore};
    VulkanBatch *batch = v->batch;
    if (batch->count) {
        *batch = (VulkanBatch){.commands = batch->commands, .done_at = done_at};
        v->batch = v->batches + (batch - v->batches + 1) % BATCHES;
        MUST(end_batch(v, batch));
        commands[info.commandBufferCount++] = batch->commands;
    }
    if (graph) {
        graph->done_at = done_at;
        commands[info.commandBufferCount++] = graph->commands;
    }
    MUST(vital(v, v->f.vkQueueSubmit(v->queue, 1, &info, 0)));
    v->submitted = done_at;
    return 0;
}
static int flush_batch(Vulkan *v) { return v->batch->count ? submit(v, 0) : 0; }
/* Prepare for one more command in a batch. It follows all earlier ones. */
static int add_command(Vulkan *v, VulkanBatch *batch, uint32_t stage) {
    if (batch == v->batch && !batch->count) {
        const VkCommandBufferBeginInfo begin = {VK_COMMAND_BUFFER_BEGIN_INFO, 0, VK_ONE_TIME_SUBMIT};
        MUST(wait_until(v, batch->done_at));
        MUST(vital(v, v->f.vkBeginCommandBuffer(batch->commands, &begin)));
        batch->uniforms_at = (uint32_t)(batch - v->batches) * UNIFORM_PAGE_BYTES;
        batch->uniforms_end = batch->uniforms_at + UNIFORM_PAGE_BYTES;
    }
    batch->count++;
    add_barrier(v, batch, stage,
                stage == VK_STAGE_TRANSFER ? VK_ACCESS_TRANSFER_READ | VK_ACCESS_TRANSFER_WRITE
                                           : VK_ACCESS_SHADER_READ | VK_ACCESS_SHADER_WRITE);
    return 0;
}
/* add_command() for the graph or the batch that is being recorded, which is returned in `to`. */
static int next_command(Vulkan *v, uint32_t stage, VulkanBatch **to) {
    MUST(!v->capture && v->batch->count == BATCH_COMMANDS ? flush_batch(v) : 0);
    return add_command(v, *to = v->capture ? v->capture : v->batch, stage);
}

/* -- receipts ------------------------------------------------------------------------------------------------------ */

/* A wait may report success although the device is lost and has run nothing. The host would then take an earlier step's
 * logits for this one's. So a batch that it waits for ends by writing its number behind the staging buffer. */
static volatile uint32_t *receipt_of(const Vulkan *v) {
    return (uint32_t *)(void *)(v->staging.mapped + STAGING_BYTES);
}
static int submit_with_receipt(Vulkan *v) {
    if (!v->batch->count && v->receipt == v->submitted) {
        return 0;
    }
    MUST(add_command(v, v->batch, VK_STAGE_TRANSFER));
    v->receipt = v->submitted + 1;
    v->f.vkCmdFillBuffer(v->batch->commands, v->staging.handle, STAGING_BYTES, 4, (uint32_t)v->receipt);
    return flush_batch(v);
}
static int await_receipt(Vulkan *v, uint64_t value) {
    MUST(wait_until(v, value));
    return vital(v, value && (int32_t)(*receipt_of(v) - (uint32_t)value) < 0);
}
static int finish_all(Vulkan *v) {
    MUST(v->lost ? VULKAN_LOST : submit_with_receipt(v));
    MUST(await_receipt(v, v->receipt));
    v->staged_bytes = 0;
    return 0;
}
/* Wait until the GPU has stopped, and return whether it has. Earlier commands may run on after a call has failed. */
static int may_destroy(Vulkan *v) {
    if (finish_all(v)) {
        sleep_until(v, v->submitted);
    }
    return !v->hung;
}
