/* Instructions that differ between GPU vendors: asynchronous copies, tensor core products and barriers. */
#pragma once
#define HERE_IN __device__ __forceinline__ /* for member functions */
#if defined(__CUDACC__)
#include <stdint.h>
#include <string.h>
static __device__ __forceinline__ float half_to_float(uint16_t h) {
    float x;
    asm("cvt.f32.f16 %0, %1;" : "=f"(x) : "h"(h));
    return x;
}
static __device__ __forceinline__ uint32_t spread_signs(uint32_t a) {
    uint32_t r;
    asm("prmt.b32 %0, %1, 0, 0xba98;" : "=r"(r) : "r"(a));
    return r;
}
/* Each byte of `at`, which must be below 8, selects one of the eight bytes of `low` and `high`. */
static __device__ __forceinline__ uint32_t choose_bytes(uint32_t low, uint32_t high, uint32_t at) {
    return __byte_perm(low, high, __byte_perm(at | at >> 4, 0, 0x4420));
}
/* Copy 16 bytes from global to shared memory asynchronously. cp_async_wait<N>() waits for all but the latest N
 * committed groups. */
static __device__ __forceinline__ void cp_async(void *to, const void *from) {
#if __CUDA_ARCH__ >= 800
    asm volatile("cp.async.cg.shared.global.L2::128B [%0], [%1], 16;" ::"r"((uint32_t)__cvta_generic_to_shared(to)),
                 "l"(__cvta_generic_to_global(from))
                 : "memory");
#else
    *(uint4 *)to = *(const uint4 *)from;
#endif
}
/* Prefetch a multiple of 16 bytes into the L2 cache. Called by a whole warp. */
static __device__ __forceinline__ void prefetch_l2(const uint8_t *p, int bytes) {
#if __CUDA_ARCH__ >= 900
    if (threadIdx.x % 32 == 0 && bytes > 0) {
        asm volatile("cp.async.bulk.prefetch.L2.global [%0], %1;" ::"l"(__cvta_generic_to_global(p)), "r"(bytes));
    }
#endif
}
/* Each of the four low nibbles of `at` selects one of eight bytes, which must be below 128. A nibble of 8 or more gives
 * 0. */
static __device__ __forceinline__ uint32_t choose_or_zero(uint32_t low, uint32_t high, uint32_t at) {
    uint32_t r;
    asm("prmt.b32 %0, %1, %2, %3;" : "=r"(r) : "r"(low), "r"(high), "r"(at));
    return r;
}
/* Load 16 bytes, bypassing the multiprocessor's L1 cache. */
static __device__ __forceinline__ uint4 load_volatile(const void *p) {
    uint4 v;
    asm volatile("ld.relaxed.gpu.global.v4.u32 {%0,%1,%2,%3}, [%4];"
                 : "=r"(v.x), "=r"(v.y), "=r"(v.z), "=r"(v.w)
                 : "l"(__cvta_generic_to_global(p))
                 : "memory");
    return v;
}
/* Variants of cp_async() take a shared memory address as an integer. */
typedef uint32_t SmemPointer;
static __device__ __forceinline__ SmemPointer smem_pointer(void *p) {
    uint32_t at = (uint32_t)__cvta_generic_to_shared(p);
    uint32_t same;
    asm volatile("mov.u32 %0, %1;" : "=r"(same) : "r"(at)); /* stops the compiler from recomputing it */
    return same;
}
static __device__ __forceinline__ void cp_async_to(SmemPointer to, const void *from) {
#if __CUDA_ARCH__ >= 800
    asm volatile("cp.async.cg.shared.global.L2::128B [%0], [%1], 16;" ::"r"(to), "l"(__cvta_generic_to_global(from))
                 : "memory");
#else
    *(uint4 *)__cvta_shared_to_generic(to) = *(const uint4 *)from;
#endif
}
/* cp_async_to() for weights that are read only once. They are evicted from L2 first, so code and small tables stay
 * cached. */
static __device__ __forceinline__ void cp_async_streaming(SmemPointer to, int offset, const void *from) {
    /* CUDA 13.0 emits an illegal instruction here if `to` is a sum with a uniform register. threadIdx.y is 0, and hides
     * the sum. `offset` must be a constant. */
    to = (to ^ threadIdx.y) + offset;
#if __CUDA_ARCH__ >= 800
    uint64_t policy;
    asm("createpolicy.fractional.L2::evict_first.b64 %0, 1.0;" : "=l"(policy));
    asm volatile("cp.async.cg.shared.global.L2::cache_hint.L2::128B [%0], [%1], 16, %2;" ::"r"(to),
                 "l"(__cvta_generic_to_global(from)), "l"(policy)
                 : "memory");
#else
    cp_async_to(to, from);
#endif
}
static __device__ __forceinline__ void cp_async_word_to(SmemPointer to, const void *from) {
#if __CUDA_ARCH__ >= 800
    asm volatile("cp.async.ca.shared.global [%0], [%1], 4;" ::"r"(to), "l"(__cvta_generic_to_global(from)) : "memory");
#else
    *(uint32_t *)__cvta_shared_to_generic(to) = *(const uint32_t *)from;
#endif
}
static __device__ __forceinline__ void cp_async_commit(void) {
#if __CUDA_ARCH__ >= 800
    asm volatile("cp.async.commit_group;" ::: "memory");
#endif
}
template <int LEFT> static __device__ __forceinline__ void cp_async_wait(void) {
#if __CUDA_ARCH__ >= 800
    asm volatile("cp.async.wait_group %0;" ::"n"(LEFT) : "memory");
#endif
}
/* Programmatic dependent launch: the next kernel may start, and load its weights, while this one runs. It may read the
 * results of earlier kernels only after grid_dependency_wait(). A kernel that waits before launching its dependents
 * guarantees to them that all kernels before it have finished. The few kernels that read something early say so. At
 * least one thread of every kernel must wait. */
static __device__ __forceinline__ void launch_dependents(void) {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.launch_dependents;" ::: "memory");
#endif
}
static __device__ __forceinline__ void grid_dependency_wait(void) {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.wait;" ::: "memory");
#endif
}
/* A warp's integer product of 16 x 32 weights (unsigned if PLAIN) and 32 x 8 inputs. Thread 4 g + t supplies four
 * inputs from 4 t and four from 16 + 4 t, for weight rows g and g + 8 and for column g. It receives rows g and g + 8 of
 * columns 2 t and 2 t + 1. */
template <bool PLAIN> static __device__ __forceinline__ void mma_s8(int32_t *c, const uint32_t *a, const uint32_t *b) {
#if __CUDA_ARCH__ >= 800
    if (PLAIN) {
        asm("mma.sync.aligned.m16n8k32.row.col.s32.u8.s8.s32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
            : "+r"(c[0]), "+r"(c[1]), "+r"(c[2]), "+r"(c[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
    } else {
        asm("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
            : "+r"(c[0]), "+r"(c[1]), "+r"(c[2]), "+r"(c[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));
    }
#else
    for (int h = 0; h < 2; h++) {
        for (int k = 0; k < 2; k++) {
            if (PLAIN) {
                asm("mma.sync.aligned.m8n8k16.row.col.s32.u8.s8.s32 {%0,%1}, {%2}, {%3}, {%0,%1};"
                    : "+r"(c[2 * h]), "+r"(c[2 * h + 1])
                    : "r"(a[2 * k + h]), "r"(b[k]));
            } else {
                asm("mma.sync.aligned.m8n8k16.row.col.s32.s8.s8.s32 {%0,%1}, {%2}, {%3}, {%0,%1};"
                    : "+r"(c[2 * h]), "+r"(c[2 * h + 1])
                    : "r"(a[2 * k + h]), "r"(b[k]));
            }
        }
    }
#endif
}
/* Like mma_s8(), with every accumulator starting at `from`. */
template <bool PLAIN>
static __device__ __forceinline__ void mma_s8_from(int32_t from, int32_t *c, const uint32_t *a, const uint32_t *b) {
#if __CUDA_ARCH__ >= 800
    if (PLAIN) {
        asm("mma.sync.aligned.m16n8k32.row.col.s32.u8.s8.s32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%10,%10,%10,%10};"
            : "=r"(c[0]), "=r"(c[1]), "=r"(c[2]), "=r"(c[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]), "r"(from));
    } else {
        asm("mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%10,%10,%10,%10};"
            : "=r"(c[0]), "=r"(c[1]), "=r"(c[2]), "=r"(c[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]), "r"(from));
    }
#else
    for (int i = 0; i < 4; i++) {
        c[i] = from;
    }
    mma_s8<PLAIN>(c, a, b);
#endif
}
#define DYNAMIC_SMEM(name) extern __shared__ __align__(128) uint8_t name[]
#endif /* otherwise vulkan/platform.h or tests/emulated_gpu/gpu.h provides all of this */

#if defined(VULKAN)
enum { KERNELS_OVERLAP = false };
#define READ_EARLY
#else
enum { KERNELS_OVERLAP = true };
#define READ_EARLY volatile /* for memory that an overlapping kernel writes */
/* Make the barriers that follow order global memory too, for threads that pass data through it or overwrite what
 * another has read. On Vulkan they otherwise order only shared memory, because drivers then bypass their caches. */
static HERE_IN void share_global_memory(void) {}
#endif

#if !defined(__CUDACC__)
static HERE_IN void cp_async_streaming(SmemPointer to, int offset, const void *from) { cp_async_to(to + offset, from); }
static HERE_IN void prefetch_l2(const uint8_t *, int) {}
static HERE_IN uint4 load_volatile(const void *p) {
    const READ_EARLY uint32_t *words = (const READ_EARLY uint32_t *)p;
    return uint4{words[0], words[1], words[2], words[3]};
}
#endif

/* Mark a value as equal across a warp. The compiler then knows that branches on it do not diverge, and emits shorter
 * code. */
#if defined(__CUDACC__)
static HERE_IN int uniform(int x) { return __shfl_sync(0xffffffffu, x, 0); }
#elif !defined(VULKAN)
static HERE_IN int uniform(int x) { return x; }
#endif

/* Return an address that the compiler then keeps in registers, rather than the parts that it was computed from. */
static HERE_IN const uint8_t *kept_pointer(const uint8_t *p) {
#if defined(__CUDACC__)
    asm volatile("mov.u64 %0, %0;" : "+l"(p));
#endif
    return p;
}

#if __CUDA_ARCH__ >= 800 || defined(GPU)
static HERE_IN uint32_t warp_max(uint32_t x) { return __reduce_max_sync(0xffffffffu, x); }
static HERE_IN int warp_sum(int x) { return __reduce_add_sync(0xffffffffu, x); }
#else
static HERE_IN uint32_t warp_max(uint32_t x) {
    for (int away = 16; away; away /= 2) {
        const uint32_t other = __shfl_xor_sync(0xffffffffu, x, away);
        x = other > x ? other : x;
    }
    return x;
}
static HERE_IN int warp_sum(int x) {
    for (int away = 16; away; away /= 2) {
        x += __shfl_xor_sync(0xffffffffu, x, away);
    }
    return x;
}
#endif
