/* The self-test's probe: the few operations on which equal bits with the CPU rest, one result of each per thread.
 * meshmoe.native.gpu_probe launches one warp and compares the results. */
#pragma once
#include "half_products.h"
#include "kernels.h"

typedef struct {
    const float *floats;    /* [3][count] */
    const uint32_t *bytes;  /* [32][6]: each thread's fragments of a matrix product */
    float *float_results;   /* [4][count] */
    int32_t *whole_results; /* [32][8] */
    int32_t count;
} GpuProbe;

INLINE_FN void probe(const GpuProbe &p) {
    const int thread = (int)threadIdx.x;
    int32_t with_sign[4];
    int32_t without_sign[4];
    auto inputs_of = [&](int lane) { return uint2{p.bytes[6 * lane + 4], p.bytes[6 * lane + 5]}; };
    mma_s8_reading<false>(0, with_sign, p.bytes + 6 * thread, inputs_of);
    mma_s8_reading<true>(0, without_sign, p.bytes + 6 * thread, inputs_of);
    for (int i = 0; i < 4; i++) {
        p.whole_results[8 * thread + i] = with_sign[i];
        p.whole_results[8 * thread + 4 + i] = without_sign[i];
    }
    for (int i = thread; i < p.count; i += 32) {
        const float a = p.floats[i];
        const float b = p.floats[p.count + i];
        const float c = p.floats[2 * p.count + i];
        p.float_results[i] = fma_one(a, b, c);
        p.float_results[p.count + i] = a * b + c;
        p.float_results[2 * p.count + i] = a / b;
        p.float_results[3 * p.count + i] = sqrtf(a);
    }
}
KERNEL(32, probe_, GpuProbe, probe)

enum { PROBE_TERMS = 128 };
typedef struct {
    const uint32_t *left;  /* [cases][16][PROBE_TERMS / 2]: pairs of float16 */
    const uint16_t *right; /* [cases][16][PROBE_TERMS] */
    float *sums;           /* [cases][16][16] */
    int32_t cases;
} GpuHalfProbe;

/* Multiply `left` by the transpose of `right` as attention does. Odd cases lay `right` out as values, even ones as keys. */
INLINE_FN void probe_halves(const GpuHalfProbe &p) {
    __shared__ __align__(16) uint16_t tile[16 * 16];
    const int g = warp_lane() / 4;
    const int t = warp_lane() % 4;
    for (int i = 0; i < p.cases; i++) {
        float sums[2][4] = {};
        for (int first = 0; first < PROBE_TERMS; first += 16) {
            __syncwarp();
            for (int at = warp_lane(); at < 16 * 16; at += 32) {
                tile[i % 2 ? at % 16 * 16 + at / 16 : at] = p.right[(16 * i + at / 16) * PROBE_TERMS + first + at % 16];
            }
            __syncwarp();
            uint32_t left[4];
            for (int j = 0; j < 4; j++) {
                left[j] = p.left[((16 * i + g + j % 2 * 8) * PROBE_TERMS + first) / 2 + j / 2 * 4 + t];
            }
            if (i % 2) {
                add_tile_products<true, 1, 16>(sums, left, tile, 16);
            } else {
                add_tile_products<false, 1, 16>(sums, left, tile, 16);
            }
        }
        finish_tile_products(sums);
        for (int j = 0; j < 8; j++) {
            p.sums[(16 * i + g + j % 4 / 2 * 8) * 16 + j / 4 * 8 + 2 * t + j % 2] = sums[j / 4][j % 4];
        }
    }
}
KERNEL(32, probe_halves_, GpuHalfProbe, probe_halves)
