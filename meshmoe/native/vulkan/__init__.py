"""GPUs of any vendor through Vulkan 1.3, with the same kernels as CUDA.

- `device` opens a GPU and implements `meshmoe.native.gpu.Device`. Its commands are in ``source/gpu_host/vulkan.h``.
- `api` loads the Vulkan library and asks what each GPU offers.
- `compiler` finds a source's SPIR-V in the package or the cache, or has `translator` make it.

The driver must offer subgroups of 32 threads, 32 KiB of shared memory, 8-bit and 16-bit types and
``VK_KHR_workgroup_memory_explicit_layout``. Cooperative matrices are never used for decode, for Q2_K, for 8-bit GPTQ
and MLX weights, or for attention on Intel's GPUs.

Differences from CUDA:

- Kernels are not specialized for a model, so that they can be compiled before the model is known. Head sizes are
  rounded up to a few bounds.
- Dot products take signed bytes only, because RDNA 2 has no instruction for mixed signs.
- No thread block waits for another, because Vulkan does not promise that the other is running.
- Thread numbers are computed from subgroup and lane numbers, because Vulkan's own need not follow the subgroups.
- Barriers order only shared memory, unless a kernel asks for more. After a barrier that orders global memory, or a
  volatile load, RADV makes the rest of a kernel's loads bypass the first-level cache.

Writing kernels:

``make test-vulkan`` fails on a kernel that the translator cannot take: one with ``double``, inline assembly outside
``#if defined(__CUDACC__)``, a jump into a loop, a ``memcpy`` of variable size, or a pointer to shared memory that is
kept in an array. All 32 threads of a warp must reach each shuffle, and all threads of a block each barrier.

Call ``share_global_memory()`` before the barriers of a kernel whose threads pass data through global memory, or
overwrite what another has read there. Call ``expect_work()`` on the host before a launch that takes longer with a
larger matrix or context.

Watchdogs:

Windows and AMD's driver in Linux 7 reset a GPU that is busy with one submission for 2 s. A submission therefore gets at
most 2^32 multiply-adds for each compute unit, which is 0.3 s at a tenth of an AMD unit's peak. A larger grid runs in
slices, which also keeps it within the 65,535 blocks that Intel's drivers allow. One thread block cannot be divided, and
in prefill attention it reads the whole context, so a slow GPU can still be reset at several hundred thousand tokens.

Shared memory:

Every launch fits in 32 KiB, the limit of AMD's driver for Windows and of Intel's older ones. That figure comes from the
drivers' reports in Vulkan-Profiles, which list every other feature that the kernels need, except that an early Arc
driver lacks 64-bit integers.

Copies to shared memory are synchronous, so the kernels take compact forms with fewer stages and buffers, as they do on
Turing. These add in the same order as the full forms. Attention and recurrent layers are compiled for 32 KiB on every
GPU, which keeps packages small; the other kernels use up to 64 KiB where the driver offers it.

Cooperative matrices:

Vulkan does not say which elements of a matrix a thread holds, so the weights' scales are loaded as matrices too, with a
stride of zero. Packages hold the prefill kernels for the shapes of RDNA 3 and 4, Xe2 and NVIDIA. Those of Arc A are
left out, because llama.cpp found them slower than dot products. Decode multiplies too few rows to fill a matrix.

No vendor promises exact float16 sums, so the probe decides on attention separately. A report to the ROCm project shows
that those of ``gfx1151`` are inexact, so expect the self-test's warning on RDNA 3.

Memory:

An integrated GPU gets a copy of the weights, and the CPU's pages are released. The GPU could instead read the CPU's
memory in place, but AMD's Linux driver imports only anonymous memory, not mapped files, and a firmware carve-out would
stay unused. A copy also works alike on CUDA. The trunk's files are named after their content, so a change in how rows
are packed cannot revive a stale one. The price is that each start hashes the trunk.

The trunk is released layer by layer, so the peak is one copy too (``python -m tests.engine.backends.gpu.unified_probe
vulkan MODEL DIRECTORY`` measures it).

What users see:

Prefill uses the GPU's matrix units (cooperative matrices) where the driver offers them. If that is slower on your GPU,
set ``MESHMOE_VULKAN_MATRICES=off``.

- The driver compiles each kernel at its first launch, so the first start and the first long prompt are slower; with
  Intel's Linux driver, by a minute or more.
- The output head must fit in one allocation, often 2 or 4 GiB. Only unquantized heads of large models exceed that, and
  ``--weights 8bit`` halves them.
- If the driver resets a slow GPU at a very long context, the node continues on its CPU. On Linux, the kernel parameter
  ``amdgpu.lockup_timeout=20000`` allows 20 s instead of 2 s.

If kernels are missing, for example for a model with unusual head sizes, the node names the version of PyPI's
``ziglang`` to install, which then compiles them at the first start.
"""
