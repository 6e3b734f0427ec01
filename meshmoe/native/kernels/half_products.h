/* Float16 matrix products by a warp. Attention uses them only for sums that are exact, so tensor cores and the plain
 * version below give the same bits. PLAIN_SUMS selects the plain one, for a GPU whose tensor cores have failed the
 * probe. Subnormal numbers must never be flushed.
 *
 * Thread 4 g + t of a warp holds, of each 8 by 8 quarter of a matrix, columns 2 t and 2 t + 1 of row g. */
#pragma once
#include "warp.h"
#include "math/numbers.h"
#if defined(MATRIX_M)
#include "vulkan/matrix_units.h"
#endif

#if !defined(VULKAN)
/* Round two numbers to float16, to the nearest and with ties to even. */
INLINE_FN uint32_t pack_halves(float low, float high) {
    uint32_t pair;
#if __CUDA_ARCH__ >= 800
    asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
#elif defined(__CUDACC__)
    asm("{.reg .b16 l, h; cvt.rn.f16.f32 l, %1; cvt.rn.f16.f32 h, %2; mov.b32 %0, {l, h};}"
        : "=r"(pair)
        : "f"(low), "f"(high));
#else
    uint16_t halves[2];
    put_number(F16, (uint8_t *)halves, 0, rounded(F16, low));
    put_number(F16, (uint8_t *)halves, 1, rounded(F16, high));
    pair = halves[0] | (uint32_t)halves[1] << 16;
#endif
    return pair;
}
#endif

/* Load the quarters of a 16 by 16 tile in shared memory, or of its transpose: top left, top right, bottom left, bottom
 * right. The tile's rows are `pitch` numbers apart and aligned to 16 bytes. */
template <bool TRANSPOSE> INLINE_FN void load_matrices(uint32_t *r, const uint16_t *tile, int pitch) {
    const int lane = warp_lane();
#if defined(__CUDACC__)
    const int own = TRANSPOSE ? lane % 16 * pitch + lane / 16 * 8 : (lane / 16 * 8 + lane % 8) * pitch + (lane & 8);
    const uint32_t at = (uint32_t)__cvta_generic_to_shared(tile) + 2 * own;
    if (TRANSPOSE) {
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0,%1,%2,%3}, [%4];"
                     : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
                     : "r"(at));
    } else {
        asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0,%1,%2,%3}, [%4];"
                     : "=r"(r[0]), "=r"(r[1]), "=r"(r[2]), "=r"(r[3])
                     : "r"(at));
    }
#else
    UNROLL
    for (int i = 0; i < 4; i++) {
        const int row = i / 2 * 8 + lane / 4;
        const int column = i % 2 * 8 + lane % 4 * 2;
        r[i] = TRANSPOSE ? tile[column * pitch + row] | (uint32_t)tile[(column + 1) * pitch + row] << 16
                         : *(const uint32_t *)(const void *)(tile + row * pitch + column);
    }
#endif
}

#if !defined(VULKAN)
/* c += a b, for a of 16 by 16 and b of 16 by 8. `a` holds its quarters by columns: top left, bottom left, top right,
 * bottom right. `b0` and `b1` are the left and right half of b's transpose. c[0] and c[1] are of the top half. */
INLINE_FN void mma_f16(float *c, const uint32_t *a, uint32_t b0, uint32_t b1) {
#if !defined(PLAIN_SUMS) && __CUDA_ARCH__ >= 800
    asm("mma.sync.aligned.m16n8k16.row.col.f32.f16.f16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
        : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
        : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
#elif !defined(PLAIN_SUMS) && defined(__CUDACC__)
    UNROLL
    for (int half = 0; half < 2; half++) {
        asm("mma.sync.aligned.m16n8k8.row.col.f32.f16.f16.f32 {%0,%1,%2,%3}, {%4,%5}, {%6}, {%0,%1,%2,%3};"
            : "+f"(c[0]), "+f"(c[1]), "+f"(c[2]), "+f"(c[3])
            : "r"(a[2 * half]), "r"(a[2 * half + 1]), "r"(half ? b1 : b0));
    }
#elif !defined(PLAIN_SUMS) && defined(EMULATED_TENSOR_CORE)
    emulated_mma_f16(c, a, b0, b1);
#else
    const int lane = warp_lane();
    NO_UNROLL
    for (int k = 0; k < 8; k++) { /* two of the 16 terms */
        uint32_t rows[2];
        uint32_t columns[2];
        UNROLL
        for (int i = 0; i < 2; i++) {
            rows[i] = __shfl_xor_sync(ALL_LANES, k < 4 ? a[i] : a[2 + i], (lane ^ k) & 3);
            columns[i] = __shfl_xor_sync(ALL_LANES, k < 4 ? b0 : b1, lane ^ (lane % 4 * 8 + 4 * i + k % 4));
        }
        UNROLL
        for (int i = 0; i < 8; i++) {
            const int shift = i / 4 * 16;
            c[i % 4] = fma_one(half_to_float((uint16_t)(rows[i % 4 / 2] >> shift)),
                               half_to_float((uint16_t)(columns[i % 2] >> shift)), c[i % 4]);
        }
    }
#endif
}
#endif

#if !defined(MATRIX_M) /* vulkan/matrix_units.h has its own versions of these two */
/* Multiply `a` by up to N tiles in shared memory, which have `columns` columns in all, and add to two sums for each. A
 * tile's columns are rows of `tiles`; if TRANSPOSE, they are its columns. */
template <bool TRANSPOSE, int N, int PITCH>
INLINE_FN void add_tile_products(float (*sums)[4], const uint32_t *a, const uint16_t *tiles, int columns) {
    UNROLL
    for (int n = 0; n < N; n++) {
        if (16 * n < columns) {
            uint32_t b[4];
            load_matrices<TRANSPOSE>(b, tiles + 16 * n * (TRANSPOSE ? 1 : PITCH), PITCH);
            mma_f16(sums[2 * n], a, b[0], b[1]);
            mma_f16(sums[2 * n + 1], a, b[2], b[3]);
        }
    }
}
/* Bring sums of add_tile_products() into the order of mma_f16(). Nothing else may read them before. */
template <int N> INLINE_FN void finish_tile_products(float (&sums)[N][4]) {}
#endif
