/* Has a driver compile kernels without running them. RADV does so for an AMD GPU that is not there and has no memory. */
#include "gpu_host/vulkan.h"

int compile_only(const VulkanSetup *setup, const void *code, int64_t bytes, int threads, int shared_bytes) {
    static Vulkan v;
    VkHandle pipeline;
    if (!v.layout) {
        v.setup = *setup;
        pthread_mutex_init(&v.lock, 0);
        MUST(find_functions(&v));
        MUST(create_layout(&v));
    }
    VulkanKernel *kernel = meshmoe_vulkan_kernel(&v, code, bytes, 0, 0, 0);
    return kernel ? find_pipeline(&v, kernel, (uint32_t)threads, (uint32_t)shared_bytes, &pipeline) : VULKAN_INVALID;
}
