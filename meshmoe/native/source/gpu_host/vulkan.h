/* The Driver of memory.h on Vulkan 1.3. meshmoe.native.vulkan creates the device, and this file does all that follows.
 *
 * A CUDA stream becomes one queue whose commands each stand behind a barrier. They are submitted in small batches, so
 * the GPU works while the host records. A timeline semaphore counts the finished batches. A graph is a command buffer
 * that is kept. Errors have CUDA's numbers. */
#pragma once
#include "gpu_host/memory.h"
#include "gpu_host/vulkan_api.h"

enum { VULKAN_INVALID = 1, VULKAN_NO_MEMORY = 2, VULKAN_NO_PIPELINE = 200, VULKAN_TOO_LARGE = 701, VULKAN_LOST = 719 };
enum { FOR_KERNELS, FOR_HOST, FOR_ARGUMENTS, MEMORY_USES };

/* Drivers allow as few as 4,096 allocations, so small ones share a buffer. */
enum { SMALL_BYTES = 1 << 20, SHARED_BUFFER_BYTES = 16 << 20, STAGING_BYTES = 32 << 20, STAGING_STEP_BYTES = 4 << 20 };
/* A kernel reads a uniform buffer: the address of its constant tables, a zero, and its arguments. */
enum { UNIFORM_BYTES = 2048, UNIFORM_HEAD_BYTES = 16, UNIFORM_ALIGNMENT = 256 };
/* Short batches also stay below the time after which a system resets its GPU, which is 2 s on Windows. */
enum { BATCHES = 64, BATCH_COMMANDS = 16 };
/* Each batch has one page for its uniform buffers, and graphs take the other pages. */
enum { UNIFORM_PAGE_BYTES = BATCH_COMMANDS * UNIFORM_BYTES, UNIFORM_PAGES = 2048 };

/* Mirrored by meshmoe.native.vulkan.device. */
typedef struct {
    VkHandle device;
    void *(*find_function)(VkHandle, const char *);
    uint64_t allocation_bytes_max;
    uint64_t poll_ns;    /* how long a wait polls before it sleeps */
    uint64_t timeout_ns; /* a GPU that takes longer counts as lost */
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

typedef struct {
    VkHandle commands;
    uint64_t done_at; /* the semaphore's value once its last submission has finished */
    int count;        /* of commands */
    uint32_t uniforms_at;
    uint32_t uniforms_end;
} VulkanBatch;

typedef struct {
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
    VulkanBatch *capture; /* the graph that is being recorded instead, or null */
    const VulkanBatch *page_owners[UNIFORM_PAGES];
    uint64_t submitted, finished, event; /* values of the semaphore */
    int lost;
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

static int wait_until(Vulkan *v, uint64_t value) {
    for (const uint64_t began_ns = now_ns(); v->finished < value && now_ns() - began_ns < v->setup.poll_ns;) {
        MUST(vital(v, VK(GetSemaphoreCounterValue, v->semaphore, &v->finished)));
    }
    if (v->finished < value) {
        const VkSemaphoreWaitInfo wait = {VK_SEMAPHORE_WAIT_INFO, 0, 0, 1, &v->semaphore, &value};
        MUST(vital(v, VK(WaitSemaphores, &wait, v->setup.timeout_ns)));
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
static int submit(Vulkan *v, VulkanBatch *batch) {
    batch->done_at = ++v->submitted;
    const VkTimelineSemaphoreSubmitInfo values = {VK_TIMELINE_SEMAPHORE_SUBMIT_INFO, 0, 0, 0, 1, &batch->done_at};
    const VkSubmitInfo info = {VK_SUBMIT_INFO, &values, 0, 0, 0, 1, &batch->commands, 1, &v->semaphore};
    return vital(v, v->f.vkQueueSubmit(v->queue, 1, &info, 0));
}
/* Submit the commands recorded so far. */
static int flush_batch(Vulkan *v) {
    VulkanBatch *batch = v->batch;
    if (!batch->count) {
        return 0;
    }
    batch->count = 0;
    v->batch = v->batches + (batch - v->batches + 1) % BATCHES;
    MUST(end_batch(v, batch));
    return submit(v, batch);
}
static int finish_all(Vulkan *v) {
    MUST(v->lost ? VULKAN_LOST : flush_batch(v));
    MUST(wait_until(v, v->submitted));
    v->staged_bytes = 0;
    return 0;
}
/* Prepare for one more command, which follows all earlier ones, and return its batch in `to`. */
static int next_command(Vulkan *v, uint32_t stage, VulkanBatch **to) {
    MUST(!v->capture && v->batch->count == BATCH_COMMANDS ? flush_batch(v) : 0);
    VulkanBatch *batch = *to = v->capture ? v->capture : v->batch;
    if (!v->capture && !batch->count) {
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

/* -- memory -------------------------------------------------------------------------------------------------------- */

static void destroy_buffer(Vulkan *v, const VulkanBuffer *buffer) {
    VK(DestroyBuffer, buffer->handle, 0);
    VK(FreeMemory, buffer->memory, 0);
}
static int back_buffer(Vulkan *v, VulkanBuffer *buffer, int use) {
    const VkWords flags = {VK_MEMORY_ALLOCATE_FLAGS_INFO, 0, VK_ALLOCATE_DEVICE_ADDRESS};
    VkMemoryRequirements needs;
    VK(GetBufferMemoryRequirements, buffer->handle, &needs);
    int error = VULKAN_NO_MEMORY;
    for (const int32_t *type = v->setup.memory_types[use]; *type >= 0 && error == VULKAN_NO_MEMORY; type++) {
        const VkMemoryAllocateInfo info = {VK_MEMORY_ALLOCATE_INFO, &flags, needs.size, (uint32_t)*type};
        VkHandle memory = 0;
        if (needs.memoryTypeBits >> *type & 1) {
            error = created(v, VK(AllocateMemory, &info, 0, &memory));
        }
        buffer->memory = error ? 0 : memory;
    }
    MUST(error);
    MUST(created(v, VK(BindBufferMemory, buffer->handle, buffer->memory, 0)));
    buffer->address =
        VK(GetBufferDeviceAddress, &(VkBufferDeviceAddressInfo){VK_BUFFER_DEVICE_ADDRESS_INFO, 0, buffer->handle});
    return use != FOR_KERNELS && VK(MapMemory, buffer->memory, 0, ~0ull, 0, &buffer->mapped) ? VULKAN_NO_MEMORY : 0;
}
static int create_buffer(Vulkan *v, VulkanBuffer *buffer, uint64_t bytes, int use) {
    const uint32_t usage = use == FOR_ARGUMENTS ? VK_USAGE_UNIFORM : VK_USAGE_TRANSFERS | VK_USAGE_STORAGE;
    const VkBufferCreateInfo info = {VK_BUFFER_CREATE_INFO, 0, 0, bytes, usage | VK_USAGE_DEVICE_ADDRESS};
    *buffer = (VulkanBuffer){.bytes = bytes};
    MUST(bytes > v->setup.allocation_bytes_max ? VULKAN_NO_MEMORY : 0);
    MUST(created(v, VK(CreateBuffer, &info, 0, &buffer->handle)));
    const int error = back_buffer(v, buffer, use);
    if (error) {
        destroy_buffer(v, buffer);
        *buffer = (VulkanBuffer){0};
    }
    return error;
}
/* Append a new buffer to a list. */
static int add_buffer(Vulkan *v, VulkanBuffers *all, uint64_t bytes, int use) {
    VulkanBuffer *longer = realloc(all->of, sizeof *longer * (size_t)(all->count + 1));
    MUST(longer ? 0 : VULKAN_NO_MEMORY);
    all->of = longer;
    MUST(create_buffer(v, all->of + all->count, bytes, use));
    all->count++;
    return 0;
}
static VulkanBuffer *buffer_at(const Vulkan *v, uint64_t address) {
    for (int i = v->on_gpu.count - 1; i >= 0; i--) {
        if (address - v->on_gpu.of[i].address < v->on_gpu.of[i].bytes) {
            return v->on_gpu.of + i;
        }
    }
    return 0;
}
static VulkanBuffer *pinned_at(const Vulkan *v, const void *at) {
    for (int i = 0; i < v->pinned.count; i++) {
        if ((uintptr_t)at - (uintptr_t)v->pinned.of[i].mapped < v->pinned.of[i].bytes) {
            return v->pinned.of + i;
        }
    }
    return 0;
}
static int allocate_on_gpu(Vulkan *v, uint64_t *address, uint64_t bytes) {
    bytes = (bytes + 255) / 256 * 256;
    int at = bytes < SMALL_BYTES ? 0 : v->on_gpu.count;
    while (at < v->on_gpu.count && v->on_gpu.of[at].bytes - v->on_gpu.of[at].used_bytes < bytes) {
        at++;
    }
    if (at == v->on_gpu.count) {
        MUST(add_buffer(v, &v->on_gpu, bytes < SMALL_BYTES ? SHARED_BUFFER_BYTES : bytes, FOR_KERNELS));
        v->allocated_bytes += (int64_t)v->on_gpu.of[at].bytes;
    }
    VulkanBuffer *buffer = v->on_gpu.of + at;
    *address = buffer->address + buffer->used_bytes;
    buffer->used_bytes += bytes;
    buffer->users++;
    return 0;
}
/* Give up one allocation in a buffer. With the last, the buffer is freed, even on a lost device. */
static int leave_buffer(Vulkan *v, VulkanBuffers *all, VulkanBuffer *buffer) {
    if (!buffer || --buffer->users > 0) {
        return buffer ? 0 : VULKAN_INVALID;
    }
    const int error = finish_all(v);
    v->allocated_bytes -= buffer->mapped ? 0 : (int64_t)buffer->bytes;
    destroy_buffer(v, buffer);
    *buffer = all->of[--all->count];
    return error;
}
static int allocate_pinned(Vulkan *v, void **at, uint64_t bytes) {
    MUST(add_buffer(v, &v->pinned, bytes, FOR_HOST));
    *at = v->pinned.of[v->pinned.count - 1].mapped;
    return 0;
}

/* -- copies -------------------------------------------------------------------------------------------------------- */

typedef struct {
    const VulkanBuffer *buffer; /* null for an address that is in none */
    uint64_t offset;
} VulkanPlace;
static VulkanPlace place_on_gpu(const Vulkan *v, uint64_t address) {
    const VulkanBuffer *buffer = buffer_at(v, address);
    return (VulkanPlace){buffer, buffer ? address - buffer->address : 0};
}
static VulkanPlace place_on_host(const Vulkan *v, const void *at) {
    const VulkanBuffer *buffer = pinned_at(v, at);
    return (VulkanPlace){buffer, buffer ? (uint64_t)((const uint8_t *)at - buffer->mapped) : 0};
}
static int holds(VulkanPlace place, uint64_t bytes) {
    return place.buffer && bytes <= place.buffer->bytes - place.offset;
}
static int copy_between(Vulkan *v, VulkanPlace to, VulkanPlace from, uint64_t bytes) {
    VulkanBatch *batch;
    if (!bytes) {
        return 0;
    }
    MUST(holds(to, bytes) && holds(from, bytes) ? next_command(v, VK_STAGE_TRANSFER, &batch) : VULKAN_INVALID);
    const VkBufferCopy region = {from.offset, to.offset, bytes};
    v->f.vkCmdCopyBuffer(batch->commands, from.buffer->handle, to.buffer->handle, 1, &region);
    return bytes >= SMALL_BYTES && !v->capture ? flush_batch(v) : 0;
}
/* As in CUDA, a copy of pinned memory is asynchronous, and other memory is done with on return. */
static int send_to_gpu(Vulkan *v, uint64_t to, const uint8_t *from, uint64_t bytes) {
    if (pinned_at(v, from)) {
        return copy_between(v, place_on_gpu(v, to), place_on_host(v, from), bytes);
    }
    MUST(v->capture ? VULKAN_INVALID : 0);
    for (uint64_t at = 0; at < bytes; at += STAGING_STEP_BYTES) {
        const uint64_t some = bytes - at < STAGING_STEP_BYTES ? bytes - at : STAGING_STEP_BYTES;
        MUST(v->staged_bytes + some > STAGING_BYTES ? finish_all(v) : 0);
        const VulkanPlace staged = {&v->staging, v->staged_bytes};
        memcpy(v->staging.mapped + staged.offset, from + at, some);
        v->staged_bytes += (some + 255) / 256 * 256;
        MUST(copy_between(v, place_on_gpu(v, to + at), staged, some));
    }
    return 0;
}
static int fetch_from_gpu(Vulkan *v, uint8_t *to, uint64_t from, uint64_t bytes) {
    if (pinned_at(v, to)) {
        return copy_between(v, place_on_host(v, to), place_on_gpu(v, from), bytes);
    }
    MUST(v->capture ? VULKAN_INVALID : 0);
    for (uint64_t at = 0; at < bytes; at += STAGING_BYTES) {
        const uint64_t some = bytes - at < STAGING_BYTES ? bytes - at : STAGING_BYTES;
        MUST(copy_between(v, (VulkanPlace){&v->staging, 0}, place_on_gpu(v, from + at), some));
        MUST(finish_all(v));
        memcpy(to + at, v->staging.mapped, some);
    }
    return 0;
}
static int fill_on_gpu(Vulkan *v, VulkanPlace to, uint8_t value, uint64_t bytes) { /* whole words */
    VulkanBatch *batch;
    bytes = (bytes + 3) / 4 * 4;
    MUST(holds(to, bytes) && to.offset % 4 == 0 ? next_command(v, VK_STAGE_TRANSFER, &batch) : VULKAN_INVALID);
    v->f.vkCmdFillBuffer(batch->commands, to.buffer->handle, to.offset, bytes, value * 0x01010101u);
    return 0;
}

/* -- kernels and graphs -------------------------------------------------------------------------------------------- */

/* Return the pipeline of a kernel for a block size and an amount of shared memory. The driver compiles a new one. */
static int find_pipeline(Vulkan *v, VulkanKernel *kernel, uint32_t threads, uint32_t shared_bytes, VkHandle *found) {
    MUST(shared_bytes > v->setup.shared_bytes_max ? VULKAN_TOO_LARGE : 0);
    uint32_t step = v->setup.shared_step_bytes;
    while (8 * step < shared_bytes) {
        step *= 2;
    }
    shared_bytes = shared_bytes ? (shared_bytes + step - 1) / step * step : step;
    shared_bytes = shared_bytes < v->setup.shared_bytes_max ? shared_bytes : v->setup.shared_bytes_max;
    for (const VulkanPipeline *one = kernel->pipelines; one; one = one->next) {
        if (one->threads == threads && one->shared_bytes == shared_bytes) {
            *found = one->handle;
            return 0;
        }
    }
    /* The block size, and the length of shared memory in elements of 1 to 16 bytes. */
    uint32_t constants[6];
    VkSpecializationMapEntry entries[6];
    for (uint32_t i = 0; i < 6; i++) {
        constants[i] = i ? shared_bytes >> (i - 1) : threads;
        entries[i] = (VkSpecializationMapEntry){i, 4 * i, 4};
    }
    const VkSpecializationInfo known = {6, entries, sizeof constants, constants};
    const VkWords warp = {VK_REQUIRED_SUBGROUP_SIZE_CREATE_INFO, 0, v->setup.subgroup_size};
    const VkComputePipelineCreateInfo info = {VK_COMPUTE_PIPELINE_CREATE_INFO,
                                              .stage = {VK_PIPELINE_SHADER_STAGE_CREATE_INFO,
                                                        v->setup.subgroup_size ? &warp : 0, VK_REQUIRE_FULL_SUBGROUPS,
                                                        VK_SHADER_COMPUTE, kernel->module, "main", &known},
                                              .layout = v->layout};
    VulkanPipeline *made = malloc(sizeof *made);
    if (!made || VK(CreateComputePipelines, 0, 1, &info, 0, found)) {
        free(made);
        return VULKAN_NO_PIPELINE;
    }
    *made = (VulkanPipeline){kernel->pipelines, threads, shared_bytes, *found};
    kernel->pipelines = made;
    return 0;
}
static int take_uniform_page(Vulkan *v, VulkanBatch *graph) {
    for (uint32_t page = BATCHES; page < UNIFORM_PAGES; page++) {
        if (!v->page_owners[page]) {
            v->page_owners[page] = graph;
            graph->uniforms_at = page * UNIFORM_PAGE_BYTES;
            graph->uniforms_end = graph->uniforms_at + UNIFORM_PAGE_BYTES;
            return 0;
        }
    }
    return VULKAN_NO_MEMORY;
}
static int dispatch(Vulkan *v, VulkanKernel *kernel, const uint32_t *blocks, uint32_t threads, uint32_t shared_bytes,
                    const void *arguments) {
    const uint32_t bytes = UNIFORM_HEAD_BYTES + kernel->argument_bytes;
    VkHandle pipeline;
    VulkanBatch *batch;
    for (int i = 0; i < 3; i++) {
        MUST(blocks[i] > v->setup.blocks_max[i] ? VULKAN_TOO_LARGE : 0);
    }
    MUST(find_pipeline(v, kernel, threads, kernel->shared_bytes + shared_bytes, &pipeline));
    MUST(next_command(v, VK_STAGE_COMPUTE_SHADER, &batch));
    MUST(batch->uniforms_at + bytes > batch->uniforms_end ? take_uniform_page(v, batch) : 0);
    uint8_t *uniforms = v->uniforms.mapped + batch->uniforms_at;
    memcpy(uniforms, (uint64_t[]){kernel->tables, 0}, UNIFORM_HEAD_BYTES);
    memcpy(uniforms + UNIFORM_HEAD_BYTES, arguments, kernel->argument_bytes);
    v->f.vkCmdBindPipeline(batch->commands, VK_BIND_COMPUTE, pipeline);
    v->f.vkCmdBindDescriptorSets(batch->commands, VK_BIND_COMPUTE, v->layout, 0, 1, &v->set, 1, &batch->uniforms_at);
    v->f.vkCmdDispatch(batch->commands, blocks[0], blocks[1], blocks[2]);
    batch->uniforms_at += (bytes + UNIFORM_ALIGNMENT - 1) / UNIFORM_ALIGNMENT * UNIFORM_ALIGNMENT;
    return 0;
}
static int create_commands(Vulkan *v, VulkanBatch *batch) {
    const VkCommandBufferAllocateInfo info = {VK_COMMAND_BUFFER_ALLOCATE_INFO, 0, v->pool, 0, 1};
    return created(v, VK(AllocateCommandBuffers, &info, &batch->commands));
}
static int begin_capture(Vulkan *v) {
    v->capture = calloc(1, sizeof *v->capture);
    if (!v->capture || create_commands(v, v->capture)) {
        free(v->capture);
        v->capture = 0;
        return VULKAN_NO_MEMORY;
    }
    const VkCommandBufferBeginInfo begin = {VK_COMMAND_BUFFER_BEGIN_INFO};
    return vital(v, v->f.vkBeginCommandBuffer(v->capture->commands, &begin));
}
/* A recording is a pointer to its batch, until make_graph takes that out. */
static int end_capture(Vulkan *v, void **recording) {
    VulkanBatch *graph = v->capture;
    VulkanBatch **holder = *recording = graph ? malloc(sizeof *holder) : 0;
    v->capture = 0;
    MUST(holder ? 0 : VULKAN_NO_MEMORY);
    *holder = graph;
    return end_batch(v, graph);
}
static int repeat_graph(Vulkan *v, VulkanBatch *graph) {
    MUST(flush_batch(v));
    MUST(wait_until(v, graph->done_at));
    return submit(v, graph);
}
static int destroy_graph(Vulkan *v, VulkanBatch *graph) {
    const int error = v->lost ? VULKAN_LOST : wait_until(v, graph->done_at);
    for (int page = BATCHES; page < UNIFORM_PAGES; page++) {
        v->page_owners[page] = v->page_owners[page] == graph ? 0 : v->page_owners[page];
    }
    VK(FreeCommandBuffers, v->pool, 1, &graph->commands);
    free(graph);
    return error;
}
static int set_event(Vulkan *v) {
    MUST(flush_batch(v));
    v->event = v->submitted;
    return 0;
}
/* The host waits for an event to work beside the GPU, which therefore gets all later commands first. */
static int await_event(Vulkan *v) {
    MUST(flush_batch(v));
    return wait_until(v, v->event);
}

/* -- the driver's functions: the context, the stream and the event are all the Vulkan ------------------------------ */

static int vulkan_launch(void *kernel, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned threads_y,
                         unsigned threads_z, unsigned shared_bytes, void *stream, void **arguments, void **more) {
    Vulkan *v = stream;
    return UNLESS_LOST(dispatch(v, kernel, (uint32_t[]){x, y, z}, threads, shared_bytes, *arguments));
}
static int vulkan_send(uint64_t to, const void *from, size_t bytes, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(send_to_gpu(v, to, from, bytes));
}
static int vulkan_fetch(void *to, uint64_t from, size_t bytes, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(fetch_from_gpu(v, to, from, bytes));
}
static int vulkan_wait(void *stream) {
    Vulkan *v = stream;
    return LOCKED(finish_all(v));
}
int meshmoe_vulkan_allocate(Vulkan *v, uint64_t *address, uint64_t bytes) {
    return UNLESS_LOST(allocate_on_gpu(v, address, bytes));
}
int meshmoe_vulkan_release(Vulkan *v, uint64_t address) {
    return LOCKED(leave_buffer(v, &v->on_gpu, buffer_at(v, address)));
}
static int vulkan_allocate(uint64_t *address, size_t bytes) {
    return meshmoe_vulkan_allocate(current_vulkan, address, bytes);
}
static int vulkan_release(uint64_t address) { return meshmoe_vulkan_release(current_vulkan, address); }
static int vulkan_record(void *event, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(set_event(v));
}
static int vulkan_await(void *event) {
    Vulkan *v = event;
    return UNLESS_LOST(await_event(v));
}
static int vulkan_enter(void *context) {
    current_vulkan = context;
    return 0;
}
static int vulkan_pin(void **at, size_t bytes, unsigned flags) {
    Vulkan *v = current_vulkan;
    return UNLESS_LOST(allocate_pinned(v, at, bytes));
}
static int vulkan_unpin(void *at) {
    Vulkan *v = current_vulkan;
    return LOCKED(leave_buffer(v, &v->pinned, pinned_at(v, at)));
}
static int vulkan_copy(uint64_t to, uint64_t from, size_t bytes, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(copy_between(v, place_on_gpu(v, to), place_on_gpu(v, from), bytes));
}
static int vulkan_fill(uint64_t to, unsigned char value, size_t bytes, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(fill_on_gpu(v, place_on_gpu(v, to), value, bytes));
}
static int vulkan_capture(void *stream, int mode) {
    Vulkan *v = stream;
    return UNLESS_LOST(begin_capture(v));
}
static int vulkan_captured(void *stream, void **recording) {
    Vulkan *v = stream;
    return LOCKED(end_capture(v, recording));
}
static int vulkan_make_graph(void **graph, void *recording, unsigned long long flags) {
    *graph = *(VulkanBatch **)recording;
    *(VulkanBatch **)recording = 0;
    return 0;
}
static int vulkan_repeat(void *graph, void *stream) {
    Vulkan *v = stream;
    return UNLESS_LOST(repeat_graph(v, graph));
}
static int vulkan_drop_graph(void *graph) {
    Vulkan *v = current_vulkan;
    return LOCKED(destroy_graph(v, graph));
}
static int vulkan_drop_recording(void *recording) {
    VulkanBatch *graph = *(VulkanBatch **)recording;
    free(recording);
    return graph ? vulkan_drop_graph(graph) : 0;
}
static void *vulkan_pinned_address(const void *at, void *stream) {
    Vulkan *v = stream;
    pthread_mutex_lock(&v->lock);
    const VulkanPlace place = place_on_host(v, at);
    const uint64_t address = place.buffer ? place.buffer->address + place.offset : 0;
    pthread_mutex_unlock(&v->lock);
    return (void *)(uintptr_t)address;
}

/* -- opening ------------------------------------------------------------------------------------------------------- */

static int find_functions(Vulkan *v) {
#define VK_FIND(result, name, ...)                                                                                     \
    MUST((v->f.vk##name = v->setup.find_function(v->setup.device, "vk" #name)) ? 0 : VULKAN_INVALID);
    VK_FUNCTIONS(VK_FIND)
    return 0;
}
static int create_queue(Vulkan *v) {
    const VkSemaphoreTypeCreateInfo timeline = {VK_SEMAPHORE_TYPE_CREATE_INFO, 0, VK_SEMAPHORE_TIMELINE};
    const VkWords pool = {VK_COMMAND_POOL_CREATE_INFO, 0, VK_RESET_COMMAND_BUFFER, v->setup.queue_family};
    VK(GetDeviceQueue, v->setup.queue_family, 0, &v->queue);
    MUST(created(v, VK(CreateSemaphore, &(VkWords){VK_SEMAPHORE_CREATE_INFO, &timeline}, 0, &v->semaphore)));
    MUST(created(v, VK(CreateCommandPool, &pool, 0, &v->pool)));
    for (int i = 0; i < BATCHES; i++) {
        MUST(create_commands(v, v->batches + i));
    }
    return create_buffer(v, &v->staging, STAGING_BYTES, FOR_HOST);
}
static int create_layout(Vulkan *v) {
    const VkDescriptorSetLayoutBinding binding = {0, VK_UNIFORM_BUFFER_DYNAMIC, 1, VK_SHADER_COMPUTE};
    const VkDescriptorSetLayoutCreateInfo bindings = {VK_DESCRIPTOR_SET_LAYOUT_CREATE_INFO, 0, 0, 1, &binding};
    const VkPipelineLayoutCreateInfo layout = {VK_PIPELINE_LAYOUT_CREATE_INFO, 0, 0, 1, &v->set_layout};
    MUST(created(v, VK(CreateDescriptorSetLayout, &bindings, 0, &v->set_layout)));
    return created(v, VK(CreatePipelineLayout, &layout, 0, &v->layout));
}
static int create_uniforms(Vulkan *v) {
    const VkDescriptorPoolSize size = {VK_UNIFORM_BUFFER_DYNAMIC, 1};
    const VkDescriptorPoolCreateInfo sizes = {VK_DESCRIPTOR_POOL_CREATE_INFO, 0, 0, 1, 1, &size};
    MUST(create_layout(v));
    MUST(created(v, VK(CreateDescriptorPool, &sizes, 0, &v->set_pool)));
    const VkDescriptorSetAllocateInfo set = {VK_DESCRIPTOR_SET_ALLOCATE_INFO, 0, v->set_pool, 1, &v->set_layout};
    MUST(created(v, VK(AllocateDescriptorSets, &set, &v->set)));
    MUST(create_buffer(v, &v->uniforms, UNIFORM_PAGES * UNIFORM_PAGE_BYTES + UNIFORM_BYTES, FOR_ARGUMENTS));
    const VkDescriptorBufferInfo window = {v->uniforms.handle, 0, UNIFORM_BYTES};
    const VkWriteDescriptorSet write = {VK_WRITE_DESCRIPTOR_SET, 0, v->set, 0, 0, 1, size.type, 0, &window};
    VK(UpdateDescriptorSets, 1, &write, 0, 0);
    return 0;
}
/* Destroy the device and all that is left on it. */
void meshmoe_vulkan_close(Vulkan *v) {
    if (finish_all(v)) {
        return; /* destroying what a hung GPU still uses may block for ever */
    }
    for (VulkanKernel *kernel; (kernel = v->kernels); v->kernels = kernel->next, free(kernel)) {
        for (VulkanPipeline *one; (one = kernel->pipelines); kernel->pipelines = one->next, free(one)) {
            VK(DestroyPipeline, one->handle, 0);
        }
        VK(DestroyShaderModule, kernel->module, 0);
    }
    for (int i = 0; i < v->on_gpu.count + v->pinned.count; i++) {
        destroy_buffer(v, i < v->on_gpu.count ? v->on_gpu.of + i : v->pinned.of + i - v->on_gpu.count);
    }
    destroy_buffer(v, &v->staging);
    destroy_buffer(v, &v->uniforms);
    VK(DestroyDescriptorPool, v->set_pool, 0);
    VK(DestroyPipelineLayout, v->layout, 0);
    VK(DestroyDescriptorSetLayout, v->set_layout, 0);
    VK(DestroyCommandPool, v->pool, 0);
    VK(DestroySemaphore, v->semaphore, 0);
    VK(DestroyDevice, 0);
    pthread_mutex_destroy(&v->lock);
    free(v->on_gpu.of);
    free(v->pinned.of);
    free(v);
}
/* Take over a device, and fill in the functions and handles of a Driver. */
int meshmoe_vulkan_open(const VulkanSetup *setup, Driver *driver) {
    Vulkan *v = calloc(1, sizeof *v);
    MUST(v ? 0 : VULKAN_NO_MEMORY);
    v->setup = *setup;
    pthread_mutex_init(&v->lock, 0);
    MUST(find_functions(v));
    v->batch = v->batches;
    int error = create_queue(v);
    if (error || (error = create_uniforms(v))) {
        meshmoe_vulkan_close(v);
        return error;
    }
    *driver = (Driver){.launch = vulkan_launch,
                       .send = vulkan_send,
                       .fetch = vulkan_fetch,
                       .wait = vulkan_wait,
                       .allocate = vulkan_allocate,
                       .release = vulkan_release,
                       .record = vulkan_record,
                       .await = vulkan_await,
                       .enter = vulkan_enter,
                       .pin = vulkan_pin,
                       .unpin = vulkan_unpin,
                       .copy = vulkan_copy,
                       .fill = vulkan_fill,
                       .capture = vulkan_capture,
                       .captured = vulkan_captured,
                       .make_graph = vulkan_make_graph,
                       .repeat = vulkan_repeat,
                       .drop_graph = vulkan_drop_graph,
                       .drop_recording = vulkan_drop_recording,
                       .pinned_address = vulkan_pinned_address,
                       .context = v,
                       .stream = v,
                       .event = v};
    return 0;
}
/* Return a kernel for `launch`, or null. `tables` is the GPU address of its constant tables. */
VulkanKernel *meshmoe_vulkan_kernel(Vulkan *v, const void *code, int64_t bytes, uint64_t tables, int argument_bytes,
                                    int shared_bytes) {
    const VkShaderModuleCreateInfo info = {VK_SHADER_MODULE_CREATE_INFO, 0, 0, (size_t)bytes, code};
    VulkanKernel *kernel = malloc(sizeof *kernel);
    VkHandle module;
    if (!kernel || VK(CreateShaderModule, &info, 0, &module)) {
        free(kernel);
        return 0;
    }
    pthread_mutex_lock(&v->lock);
    *kernel = (VulkanKernel){v->kernels, module, tables, (uint32_t)argument_bytes, (uint32_t)shared_bytes};
    v->kernels = kernel;
    pthread_mutex_unlock(&v->lock);
    return kernel;
}
/* Return the GPU memory that this device has allocated, or -1 if it is lost. */
int64_t meshmoe_vulkan_allocated_bytes(const Vulkan *v) { return v->lost ? -1 : v->allocated_bytes; }
