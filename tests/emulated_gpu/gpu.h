/* A GPU emulator, for tests on machines without one. The kernels in meshmoe/native/kernels are compiled as C++. Each
 * thread of a block is a fiber with its own stack, and the fibers run in turn from barrier to barrier. It is slow, but
 * computes the same results as a GPU. */
#pragma once
#define GPU
#include <immintrin.h>
#include <math.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <functional>

#define __global__
#define __device__
#define __host__
#define __constant__
#define __forceinline__ inline __attribute__((always_inline))
#define __shared__ static
#define __restrict__ __restrict
#define __launch_bounds__(...)
#define __align__(n) __attribute__((aligned(n)))
#define __grid_constant__

struct dim3 {
    unsigned x, y, z;
    dim3(unsigned x = 1, unsigned y = 1, unsigned z = 1) : x(x), y(y), z(z) {}
};
struct float2 {
    float x, y;
};
struct alignas(16) float4 {
    float x, y, z, w;
};
struct alignas(16) uint4 {
    uint32_t x, y, z, w;
};
struct alignas(8) uint2 {
    uint32_t x, y;
};
static inline float2 make_float2(float x, float y) { return {x, y}; }
static dim3 threadIdx, blockIdx, blockDim, gridDim;

static inline float __fadd_rn(float a, float b) { return a + b; }
static inline float __fsub_rn(float a, float b) { return a - b; }
static inline float __fmul_rn(float a, float b) { return a * b; }
static inline float __fmaf_rn(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
static inline int __dp4a(int a, int b, int c) {
    const __m128i sums =
        _mm_madd_epi16(_mm_cvtepi8_epi16(_mm_cvtsi32_si128(a)), _mm_cvtepi8_epi16(_mm_cvtsi32_si128(b)));
    return c + _mm_cvtsi128_si32(sums) + _mm_extract_epi32(sums, 1);
}
static inline uint32_t __byte_perm(uint32_t a, uint32_t b, uint32_t s) {
    uint64_t both = (uint64_t)b << 32 | a;
    uint32_t r = 0;
    for (int i = 0; i < 4; i++) {
        r |= (uint32_t)(both >> 8 * (s >> 4 * i & 7) & 255) << 8 * i;
    }
    return r;
}

/* -- threads ------------------------------------------------------------------------------------------------------- */

enum { FIBER_STACK = (1 << 16) + 576, FIBERS = 1024 }; /* offsets the stacks into different cache sets */
enum { READY, AT_BLOCK, AT_WARP, ENDED };
struct Fiber {
    void *sp;
    int state;
    int exchanges;
};
/* What a thread passes to its warp. Successive exchanges alternate between two buffers, so one barrier is enough. */
struct Lane {
    uint32_t given[6];
};
static Lane lanes[2][FIBERS];
static Fiber fibers[FIBERS];
static void *fiber_home;
static int fiber_now;
static const std::function<void()> *fiber_work;
enum { SMEM_BYTES_MAX = 228 << 10 };

/* For the emulator's own functions: the race detector sees none of their loads and stores. */
#define UNWATCHED __attribute__((no_sanitize_thread, noinline))
#if defined(__SANITIZE_THREAD__)
#include "gpu_races.h"
#define FOR_RACES(call) races::call
#else
#define FOR_RACES(call)
#endif

/* This jumps instead of calling and returning, because the CPU would mispredict every return on another stack. The
 * compiler saves the registers, except for the frame pointer. The 128 bytes are the red zone. */
static __forceinline__ void fiber_switch(void **from, void *to) {
    __asm__ volatile("sub $128, %%rsp\npush %%rbp\nlea 1f(%%rip), %%rax\npush %%rax\n"
                     "mov %%rsp, (%0)\nmov %1, %%rsp\npop %%rax\njmp *%%rax\n"
                     "1: pop %%rbp\nadd $128, %%rsp\n"
                     : "+D"(from), "+S"(to)
                     :
                     : "rax", "rbx", "rcx", "rdx", "r8", "r9", "r10", "r11", "r12", "r13", "r14", "r15", "xmm0", "xmm1",
                       "xmm2", "xmm3", "xmm4", "xmm5", "xmm6", "xmm7", "xmm8", "xmm9", "xmm10", "xmm11", "xmm12",
                       "xmm13", "xmm14", "xmm15", "memory", "cc");
}

static UNWATCHED void fiber_rest(int state) {
    Fiber *f = fibers + fiber_now;
    f->state = state;
    fiber_switch(&f->sp, fiber_home);
}
static void fiber_begin() {
    (*fiber_work)();
    fiber_rest(ENDED);
    abort();
}
static inline void __syncthreads() { fiber_rest(AT_BLOCK); }
static inline void __threadfence() {}
static inline void __syncwarp(void) {
    fiber_rest(AT_WARP);
    FOR_RACES(pass_warp_barrier());
}
/* Pass words to the warp, and return those of its 32 threads. All of them must take part. */
template <class... Words> static __forceinline__ const Lane *exchange_in_warp(Words... words) {
    Lane *const all = lanes[fibers[fiber_now].exchanges++ & 1];
    uint32_t *to = all[fiber_now].given;
    ((*to++ = words), ...);
    fiber_rest(AT_WARP);
    return all + (fiber_now & ~31);
}
static inline uint32_t shuffled(uint32_t v, int from) { return exchange_in_warp(v)[from & 31].given[0]; }
template <class T> static inline T __shfl_xor_sync(unsigned, T v, int with) {
    uint32_t u;
    memcpy(&u, &v, 4);
    u = shuffled(u, (fiber_now & 31) ^ with);
    memcpy(&v, &u, 4);
    return v;
}
template <class T, class Join> static T reduced(T v, Join join) {
    const Lane *warp = exchange_in_warp(v);
    for (int away = 1; away < 32; away++) {
        v = join(v, (T)warp[(fiber_now & 31) ^ away].given[0]);
    }
    return v;
}
static uint32_t __reduce_max_sync(unsigned, uint32_t v) {
    return reduced(v, [](uint32_t a, uint32_t b) { return a > b ? a : b; });
}
static int __reduce_add_sync(unsigned, int v) { return reduced(v, std::plus<int>()); }

static uint32_t __ballot_sync(unsigned, bool yes) {
    return reduced((uint32_t)yes << fiber_now % 32, std::bit_or<uint32_t>());
}

/* With SHIM_ORDER=1, warps and threads run in reverse order. A missing barrier then changes the results. */
static const bool runs_backwards = getenv("SHIM_ORDER") && atoi(getenv("SHIM_ORDER"));
static __forceinline__ int whose_turn(int turn, int count) { return runs_backwards ? count - 1 - turn : turn; }
/* Run a warp as far ahead of the others as a GPU could, which is to the block's next barrier. Returns the number of
 * threads waiting there. */
static UNWATCHED int run_warp(int first, int threads) {
    for (;;) {
        int at_warp = 0, at_block = 0;
        for (int turn = 0; turn < threads; turn++) {
            fiber_now = first + whose_turn(turn, threads);
            if (fibers[fiber_now].state != ENDED) {
                threadIdx = dim3(fiber_now, 0, 0);
                fiber_switch(&fiber_home, fibers[fiber_now].sp);
            }
            at_warp += fibers[fiber_now].state == AT_WARP;
            at_block += fibers[fiber_now].state == AT_BLOCK;
        }
        if (!at_warp) {
            return at_block;
        }
        if (at_block) {
            fprintf(stderr, "shim: threads wait for each other\n");
            abort();
        }
    }
}
static void run_block(int threads) {
    static char *stacks = (char *)mmap(0, (size_t)FIBERS * FIBER_STACK, PROT_READ | PROT_WRITE,
                                       MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    for (int i = 0; i < threads; i++) {
        void **sp = (void **)(stacks + (size_t)(i + 1) * FIBER_STACK - 64);
        *--sp = 0, *--sp = (void *)fiber_begin;
        fibers[i] = {sp, READY, 0};
    }
    const int warps = (threads + 31) / 32;
    for (int left = threads; left;) {
        FOR_RACES(pass_block_barrier());
        left = 0;
        for (int turn = 0; turn < warps; turn++) {
            const int first = 32 * whose_turn(turn, warps);
            left += run_warp(first, threads - first < 32 ? threads - first : 32);
        }
    }
    FOR_RACES(end_block());
}
static UNWATCHED int atomicAdd(int32_t *to, int32_t n) {
    FOR_RACES(access(to, sizeof *to, races::ATOMIC, __builtin_return_address(0)));
    int32_t was = *to;
    *to += n;
    return was;
}
/* Shared memory starts out as NaNs, and ends at a guard page. A kernel that uses more than its launch asked for
 * crashes. */
static uint8_t *dynamic_smem;
static void run_grid(dim3 grid, dim3 block, unsigned smem_bytes, const std::function<void()> &work) {
    static uint8_t *const smem_end = [] {
        uint8_t *all = (uint8_t *)mmap(0, 2 * SMEM_BYTES_MAX, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        mprotect(all, SMEM_BYTES_MAX, PROT_READ | PROT_WRITE);
        return all + SMEM_BYTES_MAX;
    }();
    dynamic_smem = smem_end - (smem_bytes + 15) / 16 * 16;
    FOR_RACES(begin_grid(dynamic_smem, smem_bytes));
    gridDim = grid, blockDim = block, fiber_work = &work;
    for (unsigned z = 0; z < grid.z; z++) {
        for (unsigned y = 0; y < grid.y; y++) {
            for (unsigned x = 0; x < grid.x; x++) {
                __builtin_memset(dynamic_smem, 0xff, smem_bytes);
                blockIdx = dim3(x, y, z);
                run_block(block.x * block.y * block.z);
            }
        }
    }
}

static inline float half_to_float(uint16_t h) { return __builtin_ia32_vcvtph2ps((__v8hi){(short)h})[0]; }
static inline uint32_t spread_signs(uint32_t a) { return (a >> 7 & 0x01010101u) * 255u; }
static inline uint32_t choose_bytes(uint32_t low, uint32_t high, uint32_t at) {
    return __byte_perm(low, high, __byte_perm(at | at >> 4, 0, 0x4420));
}
static inline uint32_t choose_or_zero(uint32_t low, uint32_t high, uint32_t at) {
    return __byte_perm(low, high, at) & __byte_perm(255, 0, at >> 3 & 0x1111);
}
#define EMULATED_ASYNC_COPIES
static inline void cp_async(void *to, const void *from) {
    if (((uintptr_t)to | (uintptr_t)from) % 16) {
        fprintf(stderr, "shim: %p and %p are not aligned\n", to, from), abort();
    }
    memcpy(to, from, 16);
    FOR_RACES(start_copy(to, 16));
}
typedef uint8_t *SmemPointer;
static inline SmemPointer smem_pointer(void *p) { return (SmemPointer)p; }
static inline void cp_async_to(SmemPointer to, const void *from) { cp_async(to, from); }
static inline void cp_async_word_to(SmemPointer to, const void *from) {
    if (((uintptr_t)to | (uintptr_t)from) % 4) {
        fprintf(stderr, "shim: %p and %p are not aligned\n", (void *)to, from);
        abort();
    }
    memcpy(to, from, 4);
    FOR_RACES(start_copy(to, 4));
}
static inline void cp_async_commit(void) { FOR_RACES(commit_copies()); }
template <int LEFT> static inline void cp_async_wait(void) { FOR_RACES(wait_for_copies(LEFT)); }
static inline void launch_dependents(void) {}
static inline void grid_dependency_wait(void) {}
template <bool PLAIN> static UNWATCHED void mma_s8(int32_t *c, const uint32_t *a, const uint32_t *b) {
    const Lane *warp = exchange_in_warp(a[0], a[1], a[2], a[3], b[0], b[1]);
    const int g = fiber_now % 32 / 4, t = fiber_now % 4;
    for (int i = 0; i < 4; i++) {
        __m128i sum = _mm_setzero_si128();
        for (int k = 0; k < 4; k++) {
            const uint32_t *weights = warp[4 * g + k].given + i / 2;
            const __m128i w = _mm_setr_epi32(weights[0], weights[2], 0, 0);
            const __m128i x = _mm_loadl_epi64((const __m128i *)(warp[4 * (2 * t + i % 2) + k].given + 4));
            sum = _mm_add_epi32(
                sum, _mm_madd_epi16(PLAIN ? _mm_cvtepu8_epi16(w) : _mm_cvtepi8_epi16(w), _mm_cvtepi8_epi16(x)));
        }
        sum = _mm_hadd_epi32(sum, sum);
        c[i] += _mm_cvtsi128_si32(_mm_hadd_epi32(sum, sum));
    }
}
template <bool PLAIN> static inline void mma_s8_from(int32_t from, int32_t *c, const uint32_t *a, const uint32_t *b) {
    for (int i = 0; i < 4; i++) {
        c[i] = from;
    }
    mma_s8<PLAIN>(c, a, b);
}
/* The least exact tensor core that attention allows. It aligns the products and the accumulator to the largest
 * exponent, keeps 24 bits of each, and truncates. Products are not normalized first, so a subnormal factor counts with
 * the exponent -14. */
static int emulated_sum_bits = 24;
#define EMULATED_TENSOR_CORE
static UNWATCHED void emulated_mma_f16(float *c, const uint32_t *a, uint32_t b0, uint32_t b1) {
    typedef int32_t Eight __attribute__((vector_size(32)));
    const Lane *warp = exchange_in_warp(a[0], a[1], a[2], a[3], b0, b1);
    const int g = fiber_now % 32 / 4, t = fiber_now % 4;
    auto eight_of = [&](int row, int word) __attribute__((always_inline)) {
        const auto *of = warp + 4 * row;
        return _mm_setr_epi32(of[0].given[word], of[1].given[word], of[2].given[word], of[3].given[word]);
    };
    auto power_of = [](__m128i halves) __attribute__((always_inline)) {
        return _mm256_max_ps(_mm256_cvtph_ps(_mm_and_si128(halves, _mm_set1_epi16(0x7c00))), _mm256_set1_ps(0x1p-14f));
    };
    for (int i = 0; i < 4; i++) {
        __m256 products[2];
        float top = c[i] ? ldexpf(1, ilogbf(c[i])) : 0x1p-60f;
        for (int half = 0; half < 2; half++) {
            const __m128i x = eight_of(g, i / 2 + 2 * half), y = eight_of(2 * t + i % 2, 4 + half);
            products[half] = _mm256_cvtph_ps(x) * _mm256_cvtph_ps(y);
            const __m256 powers = (__m256)((Eight)(power_of(x) * power_of(y)) & (products[half] != 0));
            for (int k = 0; k < 8; k++) {
                top = powers[k] > top ? powers[k] : top;
            }
        }
        const float steps = (1 << (emulated_sum_bits - 1)) / top;
        const __m256 low = _mm256_round_ps(products[0] * steps, _MM_FROUND_TRUNC);
        const __m256 high = _mm256_round_ps(products[1] * steps, _MM_FROUND_TRUNC);
        double sum = trunc(c[i] * steps);
        for (int k = 0; k < 8; k++) {
            sum += (double)low[k] + high[k];
        }
        c[i] = (float)(sum / steps);
    }
}
#define DYNAMIC_SMEM(name) uint8_t *const name = dynamic_smem
