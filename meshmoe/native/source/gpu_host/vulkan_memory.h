/* Memory on a Vulkan device, by GPU address as in CUDA, and copies to and from it. */
#pragma once
#include "gpu_host/vulkan_queue.h"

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
    enum { UNLISTED = 2 }; /* the buffers for staging and for uniforms */
    MUST((uint64_t)(v->on_gpu.count + v->pinned.count + UNLISTED) < v->setup.allocations_max ? 0 : VULKAN_NO_MEMORY);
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
    if (may_destroy(v)) {
        destroy_buffer(v, buffer);
    }
    v->allocated_bytes -= buffer->mapped ? 0 : (int64_t)buffer->bytes;
    *buffer = all->of[--all->count];
    return vital(v, 0);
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
