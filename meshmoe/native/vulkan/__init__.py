"""GPUs of any vendor through Vulkan 1.3, with the same kernels as CUDA.

- `device` opens a GPU and implements `meshmoe.native.gpu.Device`. Its commands are in ``source/gpu_host/vulkan.h``.
- `api` loads the Vulkan library and asks what each GPU offers.
- `compiler` finds a source's SPIR-V in the package or the cache, or has `translator` make it.
"""
