/* The Driver of driver.h on Vulkan 1.3. meshmoe.native.vulkan creates the device, and this file does all that follows.
 * A graph is a chain of command buffers that are kept. Errors have CUDA's numbers. */
#pragma once
#include "gpu_host/vulkan_memory.h"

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
static int create_commands(Vulkan *v, VulkanBatch *batch) {
    const VkCommandBufferAllocateInfo info = {VK_COMMAND_BUFFER_ALLOCATE_INFO, 0, v->pool, 0, 1};
    return created(v, VK(AllocateCommandBuffers, &info, &batch->commands));
}
/* Begin a graph, or another batch of the one that is being recorded. */
static int extend_capture(Vulkan *v) {
    VulkanBatch *batch = calloc(1, sizeof *batch);
    if (!batch || create_commands(v, batch)) {
        free(batch);
        return VULKAN_NO_MEMORY;
    }
    batch->earlier = v->capture;
    v->capture = batch;
    MUST(batch->earlier ? end_batch(v, batch->earlier) : 0);
    const VkCommandBufferBeginInfo begin = {VK_COMMAND_BUFFER_BEGIN_INFO};
    return vital(v, v->f.vkBeginCommandBuffer(batch->commands, &begin));
}
/* Start another batch if `work` more would make this one too long. */
static int fit_work(Vulkan *v, uint64_t work) {
    const uint64_t so_far = (v->capture ? v->capture : v->batch)->work;
    if (so_far && so_far + work > v->setup.work_max) {
        return v->capture ? extend_capture(v) : flush_batch(v);
    }
    return 0;
}
static int dispatch_slice(Vulkan *v, VkHandle pipeline, const VulkanHeader *header, const uint32_t *blocks,
                          uint64_t work, const void *arguments, uint32_t argument_bytes) {
    const uint32_t bytes = sizeof *header + argument_bytes;
    VulkanBatch *batch;
    MUST(work ? fit_work(v, work) : 0);
    MUST(next_command(v, VK_STAGE_COMPUTE_SHADER, &batch));
    MUST(batch->uniforms_at + bytes > batch->uniforms_end ? take_uniform_page(v, batch) : 0);
    uint8_t *uniforms = v->uniforms.mapped + batch->uniforms_at;
    memcpy(uniforms, header, sizeof *header);
    memcpy(uniforms + sizeof *header, arguments, argument_bytes);
    v->f.vkCmdBindPipeline(batch->commands, VK_BIND_COMPUTE, pipeline);
    v->f.vkCmdBindDescriptorSets(batch->commands, VK_BIND_COMPUTE, v->layout, 0, 1, &v->set, 1, &batch->uniforms_at);
    v->f.vkCmdDispatch(batch->commands, blocks[0], blocks[1], blocks[2]);
    batch->uniforms_at += (bytes + UNIFORM_ALIGNMENT - 1) / UNIFORM_ALIGNMENT * UNIFORM_ALIGNMENT;
    batch->work += work;
    return 0;
}
/* Choose the size of the slices of a grid whose blocks each have this work. */
static void size_slices(const Vulkan *v, const uint32_t *grid, uint64_t block_work, uint32_t *slice) {
    const uint64_t rounds = v->setup.work_max / (block_work ? block_work : 1) / v->setup.multiprocessors;
    uint64_t left = block_work ? (rounds ? rounds : 1) * v->setup.multiprocessors : UINT64_MAX;
    for (int i = 0; i < 3; i++) {
        slice[i] = grid[i] < v->setup.blocks_max[i] ? grid[i] : v->setup.blocks_max[i];
        slice[i] = left < slice[i] ? (uint32_t)left : slice[i];
        left /= slice[i];
    }
}
/* Run a grid, in slices if it is too long for a batch, or too large for the driver: Intel's allow 65,535 blocks. */
static int dispatch(Vulkan *v, VulkanKernel *kernel, const uint32_t *grid, uint32_t threads, uint32_t shared_bytes,
                    const void *arguments) {
    const uint64_t block_work = v->next_work / grid[0] / grid[1] / grid[2];
    VulkanHeader header = {kernel->tables, .blocks = {grid[0], grid[1], grid[2]}};
    VkHandle pipeline;
    uint32_t most[3];
    v->next_work = 0;
    size_slices(v, grid, block_work, most);
    MUST(find_pipeline(v, kernel, threads, kernel->shared_bytes + shared_bytes, &pipeline));
    for (uint32_t *first = header.first_block; first[2] < grid[2];) {
        uint32_t blocks[3];
        for (int i = 0; i < 3; i++) {
            blocks[i] = grid[i] - first[i] < most[i] ? grid[i] - first[i] : most[i];
        }
        const uint64_t work = block_work * blocks[0] * blocks[1] * blocks[2];
        MUST(dispatch_slice(v, pipeline, &header, blocks, work, arguments, kernel->argument_bytes));
        for (int i = 0; (first[i] += most[i]) >= grid[i] && i < 2; i++) {
            first[i] = 0;
        }
    }
    return 0;
}
/* A recording is a pointer to its last batch, until make_graph takes that out. */
static int end_capture(Vulkan *v, void **recording) {
    VulkanBatch *graph = v->capture;
    VulkanBatch **holder = *recording = graph ? malloc(sizeof *holder) : 0;
    v->capture = 0;
    MUST(holder ? 0 : VULKAN_NO_MEMORY);
    *holder = graph;
    return end_batch(v, graph);
}
static int repeat_graph(Vulkan *v, VulkanBatch *graph) {
    MUST(graph->earlier ? repeat_graph(v, graph->earlier) : 0);
    MUST(wait_until(v, graph->done_at));
    return submit(v, graph);
}
static int destroy_graph(Vulkan *v, VulkanBatch *graph) {
    if (graph->earlier) {
        destroy_graph(v, graph->earlier);
    }
    for (int page = BATCHES; page < UNIFORM_PAGES; page++) {
        v->page_owners[page] = v->page_owners[page] == graph ? 0 : v->page_owners[page];
    }
    if (may_destroy(v)) {
        VK(FreeCommandBuffers, v->pool, 1, &graph->commands);
    }
    free(graph);
    return vital(v, 0);
}
static int set_event(Vulkan *v, VulkanEvent *event) {
    MUST(submit_with_receipt(v));
    event->receipt = v->receipt;
    return 0;
}
/* The host waits for an event to work beside the GPU, which therefore gets all later commands first. */
static int await_event(Vulkan *v, const VulkanEvent *event) {
    MUST(flush_batch(v));
    return await_receipt(v, event->receipt);
}
static int query_event(Vulkan *v, const VulkanEvent *event) {
    MUST(vital(v, VK(GetSemaphoreCounterValue, v->semaphore, &v->finished)));
    return v->finished < event->receipt ? DRIVER_NOT_READY : await_receipt(v, event->receipt);
}

/* -- the driver's functions: the context and the stream are both the Vulkan ---------------------------------------- */

static int vulkan_launch(void *kernel, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned threads_y,
                         unsigned threads_z, unsigned shared_bytes, void *stream, void **arguments, void **more) {
    Vulkan *v = stream;
    return UNLESS_LOST(dispatch(v, kernel, (uint32_t[]){x, y, z}, threads, shared_bytes, *arguments));
}
static void vulkan_expect_work(int64_t work, void *stream) {
    Vulkan *v = stream;
    (void)LOCKED((v->next_work = (uint64_t)work, 0));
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
    return UNLESS_LOST(set_event(v, event));
}
static int vulkan_await(void *event) {
    Vulkan *v = ((VulkanEvent *)event)->of;
    return UNLESS_LOST(await_event(v, event));
}
static int vulkan_query(void *event) {
    Vulkan *v = ((VulkanEvent *)event)->of;
    return UNLESS_LOST(query_event(v, event));
}
static int vulkan_new_event(void **place, unsigned flags) {
    VulkanEvent *event = malloc(sizeof *event);
    MUST(event ? 0 : VULKAN_NO_MEMORY);
    *event = (VulkanEvent){current_vulkan, 0};
    *place = event;
    return 0;
}
static int vulkan_drop_event(void *event) {
    free(event);
    return 0;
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
    return UNLESS_LOST(extend_capture(v));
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
    MUST(create_buffer(v, &v->staging, STAGING_BYTES + sizeof *receipt_of(v), FOR_HOST));
    *receipt_of(v) = 0;
    return 0;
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
    if (!may_destroy(v)) {
        return;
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
    v->event.of = v;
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
                       .new_event = vulkan_new_event,
                       .drop_event = vulkan_drop_event,
                       .query = vulkan_query,
                       .capture = vulkan_capture,
                       .captured = vulkan_captured,
                       .make_graph = vulkan_make_graph,
                       .repeat = vulkan_repeat,
                       .drop_graph = vulkan_drop_graph,
                       .drop_recording = vulkan_drop_recording,
                       .pinned_address = vulkan_pinned_address,
                       .expect_work = vulkan_expect_work,
                       .context = v,
                       .stream = v,
                       .event = &v->event};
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
