/* The platform of the kernels on Vulkan: what CUDA and platform.h provide on NVIDIA's GPUs.
 *
 * meshmoe.native.vulkan.compiler has clang compile the kernels to LLVM IR with this file in front. The translator turns
 * the undefined vk_ functions into SPIR-V instructions. The macro EMULATED_WARPS selects a variant for
 * lavapipe, whose subgroups have fewer than 32 threads.
 */
#pragma once
#define GPU
#define VULKAN
#include <stdint.h>

#define __device__ __attribute__((device))
#define __host__ __attribute__((host))
#define __shared__ __attribute__((shared))
#define __constant__ __attribute__((constant))
#define __forceinline__ inline __attribute__((always_inline))
#define __align__(n) __attribute__((aligned(n)))
#define memcpy __builtin_memcpy
#define memset __builtin_memset
#define DYNAMIC_SMEM(name) extern __shared__ __align__(128) uint8_t name[]
#define PRIMITIVE static __device__ __forceinline__
#define BUILT_IN extern "C" __device__ __attribute__((nothrow))
#define PURE BUILT_IN __attribute__((const))

PURE uint32_t vk_thread(int axis), vk_block(int axis), vk_blocks(int axis), vk_threads(void), vk_warp(void),
    vk_lane(void);
PURE int vk_dot(uint32_t a, uint32_t b);
PURE float vk_half(uint32_t pair, int which), vk_rough_divide(float a, float b), vk_rough_sqrt(float a);
PURE uint32_t vk_pack_halves(float low, float high);
PURE uint32_t vk_shuffle(uint32_t x, uint32_t lane), vk_shuffle_xor(uint32_t x, uint32_t mask), vk_first(uint32_t x);
PURE uint32_t vk_of_quad(uint32_t x, uint32_t k), vk_ballot(bool yes), vk_max(uint32_t x), vk_sum(uint32_t x);
BUILT_IN void vk_sync_block(void), vk_sync_warp(void), vk_fence(void), vk_share_global(void), vk_arguments(int bytes);

/* -- CUDA's types and built-in functions --------------------------------------------------------------------------- */

#pragma clang force_cuda_host_device begin
struct Triple {
    uint32_t x, y, z;
};
struct __align__(8) float2 {
    float x, y;
};
struct __align__(8) uint2 {
    uint32_t x, y;
};
struct __align__(16) float4 {
    float x, y, z, w;
};
struct __align__(16) uint4 {
    uint32_t x, y, z, w;
};
#pragma clang force_cuda_host_device end

PRIMITIVE uint32_t below(uint32_t x, uint32_t limit) { /* lets the compiler drop sign extensions */
    __builtin_assume(x < limit);
    return x;
}
#if defined(EMULATED_WARPS)
#define threadIdx (Triple{below(vk_thread(0), 1024), 0, 0})
#else /* Vulkan's own thread numbers need not follow the subgroups */
#define threadIdx (Triple{32 * below(vk_warp(), 32) + below(vk_lane(), 32), 0, 0})
#endif
#define blockDim (Triple{below(vk_threads(), 1025), 1, 1})
#define blockIdx (Triple{below(vk_block(0), 1u << 31), below(vk_block(1), 1 << 16), below(vk_block(2), 1 << 16)})
#define gridDim (Triple{vk_blocks(0), vk_blocks(1), vk_blocks(2)})

PRIMITIVE float2 make_float2(float x, float y) { return {x, y}; }
PRIMITIVE int atomicAdd(int32_t *to, int32_t n) { return __atomic_fetch_add(to, n, __ATOMIC_RELAXED); }
PRIMITIVE void __threadfence(void) { vk_fence(); }
PRIMITIVE float __fadd_rn(float a, float b) { return a + b; }
PRIMITIVE float __fsub_rn(float a, float b) { return a - b; }
PRIMITIVE float __fmul_rn(float a, float b) { return a * b; }
PRIMITIVE float __fmaf_rn(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
PRIMITIVE float fabsf(float a) { return __builtin_fabsf(a); }
PRIMITIVE float fmaxf(float a, float b) { return __builtin_fmaxf(a, b); }
PRIMITIVE float fminf(float a, float b) { return __builtin_fminf(a, b); }
PRIMITIVE float sqrtf(float a) { return __builtin_sqrtf(a); }
PRIMITIVE float rintf(float a) { return __builtin_rintf(a); }
PRIMITIVE float floorf(float a) { return __builtin_floorf(a); }
PRIMITIVE float ceilf(float a) { return __builtin_ceilf(a); }
PRIMITIVE float __int_as_float(int bits) { return __builtin_bit_cast(float, bits); }
PRIMITIVE int __dp4a(int a, int b, int c) { return c + vk_dot(a, b); }
PRIMITIVE uint32_t __byte_perm(uint32_t low, uint32_t high, uint32_t nibbles) {
    uint32_t found = 0;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        found |= ((nibbles >> 4 * i & 4 ? high : low) >> 8 * (nibbles >> 4 * i & 3) & 255) << 8 * i;
    }
    return found;
}

/* -- warps --------------------------------------------------------------------------------------------------------- */

#if !defined(EMULATED_WARPS)
/* Words that every thread of a warp offers to the others. */
template <int WORDS> struct Offer {
    uint32_t own[WORDS];
    __device__ __forceinline__ void publish() {}
    __device__ __forceinline__ uint32_t of_lane(int word, uint32_t lane) const { return vk_shuffle(own[word], lane); }
    __device__ __forceinline__ uint32_t of_quad(int word, uint32_t k) const { return vk_of_quad(own[word], k); }
    __device__ __forceinline__ uint32_t across(int word, uint32_t mask) const {
        return __builtin_constant_p(mask) && !mask ? own[word] : vk_shuffle_xor(own[word], mask);
    }
};
#define EACH_OF_QUAD _Pragma("unroll")
PRIMITIVE uint32_t __ballot_sync(unsigned, bool yes) { return vk_ballot(yes); }
PRIMITIVE uint32_t __reduce_max_sync(unsigned, uint32_t x) { return vk_max(x); }
PRIMITIVE int __reduce_add_sync(unsigned, int x) { return vk_sum(x); }
PRIMITIVE int uniform(int x) { return vk_first(x); }
PRIMITIVE void __syncwarp(void) { vk_sync_warp(); }
PRIMITIVE void sync_block(void) { vk_sync_block(); }
template <class Work> PRIMITIVE void run_kernel(Work work) { work(); }
#else
/* Lavapipe runs a block's subgroups in turn, each up to its next barrier. The subgroups of one warp reach the same
 * barriers, so they stay in step and can exchange words through shared memory. The translator gives each thread its own
 * copy of a __device__ variable. */
static __shared__ uint32_t offered[2][6][1024];
static __shared__ int32_t arrived, ended;
static __device__ uint32_t turn;
static __device__ int32_t awaited;

template <int WORDS> struct Offer {
    uint32_t own[WORDS];
    __device__ __forceinline__ void publish() {
        turn ^= 1;
#pragma unroll
        for (int i = 0; i < WORDS; i++) {
            offered[turn][i][threadIdx.x] = own[i];
        }
        vk_sync_block();
    }
    __device__ __forceinline__ uint32_t of_lane(int word, uint32_t lane) const {
        return offered[turn][word][threadIdx.x / 32 * 32 + lane];
    }
    __device__ __forceinline__ uint32_t of_quad(int word, uint32_t k) const {
        return offered[turn][word][threadIdx.x / 4 * 4 + k];
    }
    __device__ __forceinline__ uint32_t across(int word, uint32_t mask) const {
        return offered[turn][word][threadIdx.x ^ mask];
    }
};
#define EACH_OF_QUAD _Pragma("unroll 1") /* compiles sooner */
template <class Join> PRIMITIVE uint32_t reduce(uint32_t x, Join join) {
    Offer<1> offer = {{x}};
    offer.publish();
    uint32_t found = 0;
#pragma unroll 1
    for (int lane = 0; lane < 32; lane++) {
        found = join(found, offer.of_lane(0, lane));
    }
    return found;
}
PRIMITIVE int __reduce_add_sync(unsigned, int x) {
    return reduce(x, [](uint32_t a, uint32_t b) { return a + b; });
}
PRIMITIVE uint32_t __reduce_max_sync(unsigned, uint32_t x) {
    return reduce(x, [](uint32_t a, uint32_t b) { return a > b ? a : b; });
}
PRIMITIVE uint32_t __ballot_sync(unsigned all, bool yes) { return __reduce_add_sync(all, yes << threadIdx.x % 32); }
PRIMITIVE int uniform(int x) { return x; }
PRIMITIVE void __syncwarp(void) { vk_sync_block(); }
PRIMITIVE void sync_block(void) {
    awaited += blockDim.x;
    atomicAdd(&arrived, 1);
    do {
        vk_sync_block();
    } while (arrived < awaited);
}
/* Lavapipe ends a block with its first subgroup, so those that have finished wait for the others. */
template <class Work> PRIMITIVE void run_kernel(Work work) {
    arrived = ended = 0;
    vk_sync_block();
    work();
    atomicAdd(&ended, 1);
    do {
        sync_block();
    } while (ended < (int)blockDim.x);
}
#endif
#define __syncthreads sync_block

template <class T> PRIMITIVE T __shfl_xor_sync(unsigned, T x, int mask) {
    Offer<1> offer = {{__builtin_bit_cast(uint32_t, x)}};
    offer.publish();
    return __builtin_bit_cast(T, offer.across(0, mask));
}
template <class T> PRIMITIVE T __shfl_sync(unsigned, T x, int lane) {
    Offer<1> offer = {{__builtin_bit_cast(uint32_t, x)}};
    offer.publish();
    return __builtin_bit_cast(T, offer.of_lane(0, lane & 31));
}

#define KERNEL(threads, name, Told, what)                                                                              \
    extern "C" __device__ void name(const Told *args) {                                                                \
        vk_arguments(sizeof(Told));                                                                                    \
        run_kernel([&] { what(*args); });                                                                              \
    }
#define KERNEL_OF(threads, blocks, name, Told, what) KERNEL(threads, name, Told, what)

/* -- the primitives of platform.h, which describes them ------------------------------------------------------------ */

PRIMITIVE float half_to_float(uint16_t h) { return vk_half(h, 0); }
PRIMITIVE uint32_t pack_halves(float low, float high) {
    /* RADV merges a product and its conversion into one instruction, and Vulkan does not promise that it then rounds
     * twice. Copying the lowest bit to the next keeps them apart, and cannot change the float16 number. */
    auto apart = [](float x) {
        const uint32_t bits = __builtin_bit_cast(uint32_t, x);
        return __builtin_bit_cast(float, bits | (bits & 1) << 1);
    };
    return vk_pack_halves(apart(low), apart(high));
}
PRIMITIVE uint32_t spread_signs(uint32_t a) { return (a >> 7 & 0x01010101u) * 255u; }
PRIMITIVE uint32_t choose_bytes(uint32_t low, uint32_t high, uint32_t at) {
    return __byte_perm(low, high, __byte_perm(at | at >> 4, 0, 0x4420));
}
PRIMITIVE uint32_t choose_or_zero(uint32_t low, uint32_t high, uint32_t at) {
    return __byte_perm(low, high, at) & __byte_perm(255, 0, at >> 3 & 0x1111);
}

/* Copies to shared memory are synchronous, and kernels do not overlap. */
typedef uint8_t *SmemPointer;
PRIMITIVE SmemPointer smem_pointer(void *p) { return (SmemPointer)p; }
PRIMITIVE void cp_async(void *to, const void *from) { *(uint4 *)to = *(const uint4 *)from; }
PRIMITIVE void cp_async_to(SmemPointer to, const void *from) { cp_async(to, from); }
PRIMITIVE void cp_async_word_to(SmemPointer to, const void *from) { *(uint32_t *)to = *(const uint32_t *)from; }
PRIMITIVE void cp_async_commit(void) {}
template <int LEFT> PRIMITIVE void cp_async_wait(void) {}
PRIMITIVE void launch_dependents(void) {}
PRIMITIVE void grid_dependency_wait(void) {}
PRIMITIVE void share_global_memory(void) { vk_share_global(); }

/* Like mma_s8_from(), where inputs_of(lane) returns the two words of B that a lane would supply. Reading those from
 * shared memory is much cheaper than shuffling them. The four threads of a quad together hold two rows of A. */
template <bool PLAIN, class Read>
PRIMITIVE void mma_s8_reading(int32_t from, int32_t *c, const uint32_t *a, Read inputs_of) {
    /* RDNA 2 cannot multiply unsigned by signed bytes. Clang sees that most formats' codes are below 128. Other codes
     * are lowered by 128, and the products of that are taken off again. */
    const uint32_t high = PLAIN ? (a[0] | a[1] | a[2] | a[3]) & 0x80808080u : 0;
    uint32_t lowered = 0;
    if (!__builtin_constant_p(high) || high) {
        lowered = 0x80808080u;
    }
    Offer<4> offer = {{a[0] ^ lowered, a[1] ^ lowered, a[2] ^ lowered, a[3] ^ lowered}};
    offer.publish();
#pragma unroll
    for (int column = 0; column < 2; column++) {
        int32_t sums[2] = {from, from};
        int32_t excess = 0;
        EACH_OF_QUAD
        for (int k = 0; k < 4; k++) {
            const uint2 x = inputs_of((int)threadIdx.x % 4 * 8 + 4 * column + k);
#pragma unroll
            for (int row = 0; row < 2; row++) {
                sums[row] = __dp4a(offer.of_quad(2 + row, k), x.y, __dp4a(offer.of_quad(row, k), x.x, sums[row]));
            }
            excess = lowered ? __dp4a(lowered, x.y, __dp4a(lowered, x.x, excess)) : 0;
        }
        c[column] = sums[0] - excess;
        c[2 + column] = sums[1] - excess;
    }
}
PRIMITIVE void mma_f16(float *c, const uint32_t *a, uint32_t b0, uint32_t b1) {
    Offer<6> offer = {{a[0], a[1], a[2], a[3], b0, b1}};
    offer.publish();
    EACH_OF_QUAD
    for (int k = 0; k < 4; k++) {
#pragma unroll
        for (int i = 0; i < 8; i++) {
            const uint32_t w = offer.of_quad(i / 2, k);
            const uint32_t x = offer.of_lane(4 + i / 4, threadIdx.x % 4 * 8 + i % 2 * 4 + k);
            float &sum = c[i % 4];
            sum = __builtin_fmaf(vk_half(w, 1), vk_half(x, 1), __builtin_fmaf(vk_half(w, 0), vk_half(x, 0), sum));
        }
    }
}

/* -- division and square root, correctly rounded ------------------------------------------------------------------- */

/* Vulkan only approximates both. The estimate is corrected with an exact remainder in integers. The translator calls
 * these functions for every `/` and sqrtf(), with the floats' bits. */
namespace exact {
constexpr uint32_t SIGN = 0x80000000u, INFINITE = 0x7f800000u, NOT_A_NUMBER = 0x7fc00000u;
struct Parts { /* a positive number as digits * 2^(exponent - 150), with 2^23 <= digits < 2^24 */
    int digits;
    int exponent;
};
PRIMITIVE Parts parts_of(uint32_t bits) {
    const int shift = bits < 0x800000u ? __builtin_clz(bits | 1) - 8 : 0;
    return {(int)(bits << shift & 0x7fffffu | 0x800000u), (bits < 0x800000u ? 1 : (int)(bits >> 23)) - shift};
}
/* Round 25 digits, of which the last is half a unit. `more` says that something follows them. */
PRIMITIVE uint32_t nearest(uint32_t digits, bool more, int exponent) {
    const int shift = exponent > 0 ? 0 : exponent < -25 ? 26 : 1 - exponent;
    more |= digits >> shift << shift != digits;
    digits >>= shift;
    const uint32_t up = digits & (more ? 1 : digits >> 1) & 1;
    return exponent > 254 ? INFINITE : ((exponent > 0 ? exponent - 1 : 0) << 23) + (digits >> 1) + up;
}
} // namespace exact

extern "C" __device__ __attribute__((noinline)) uint32_t vk_divide(uint32_t dividend, uint32_t divisor) {
    using namespace exact;
    const uint32_t a = dividend & ~SIGN;
    const uint32_t b = divisor & ~SIGN;
    const Parts x = parts_of(a);
    const Parts y = parts_of(b);
    const int less = x.digits < y.digits;
    const float inverse = vk_rough_divide(1.f, (float)y.digits);
    const int first = (int)((float)(x.digits << less) * inverse * 0x1p24f);
    int rest = (int)(((uint32_t)x.digits << (24 + less)) - (uint32_t)first * (uint32_t)y.digits);
    const int second = (int)floorf((float)rest * inverse);
    rest -= second * y.digits;
    const int third = (rest >= y.digits) - (rest < 0 ? 1 : 0);
    uint32_t bits = nearest(first + second + third, rest != third * y.digits, x.exponent - y.exponent + 127 - less);
    bits = a == INFINITE || b == 0 ? INFINITE : a == 0 || b == INFINITE ? 0 : bits;
    bits = a > INFINITE || b > INFINITE || (a == b && (a == 0 || a == INFINITE)) ? NOT_A_NUMBER : bits;
    return bits | ((dividend ^ divisor) & SIGN);
}
extern "C" __device__ __attribute__((noinline)) uint32_t vk_sqrt(uint32_t a) {
    using namespace exact;
    const Parts x = parts_of(a & ~SIGN);
    const uint32_t digits = x.digits << (2 - (x.exponent & 1));
    auto rest_of = [&](uint32_t root) { return (int)((digits << 24) - root * root); };
    int root = (int)(vk_rough_sqrt((float)digits) * 0x1p12f);
    root += (int)floorf(vk_rough_divide((float)rest_of(root), (float)(2 * root)));
    root += rest_of(root) < 0 ? -1 : rest_of(root) > 2 * root;
    const uint32_t bits = nearest(root, rest_of(root) != 0, (x.exponent + 127) >> 1);
    return a << 1 == 0 || a == INFINITE ? a : a > INFINITE ? NOT_A_NUMBER : bits;
}
