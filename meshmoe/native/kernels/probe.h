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
    int32_t with_sign[4] = {0, 0, 0, 0};
    int32_t without_sign[4] = {0, 0, 0, 0};
    mma_s8<false>(with_sign, p.bytes + 6 * thread, p.bytes + 6 * thread + 4);
    mma_s8<true>(without_sign, p.bytes + 6 * thread, p.bytes + 6 * thread + 4);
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

typedef struct {
    const uint32_t *fragments; /* [cases][steps][32][6]: each thread's arguments of mma_f16() */
    float *sums;               /* [cases][32][4] */
    int32_t cases;
    int32_t steps;
} GpuHalfProbe;

INLINE_FN void probe_halves(const GpuHalfProbe &p) {
    for (int i = 0; i < p.cases; i++) {
        float sums[4] = {0, 0, 0, 0};
        for (int step = 0; step < p.steps; step++) {
            const uint32_t *own = p.fragments + ((i * p.steps + step) * 32 + warp_lane()) * 6;
            mma_f16(sums, own, own[4], own[5]);
        }
        store_four(p.sums + (i * 32 + warp_lane()) * 4, sums);
    }
}
KERNEL(32, probe_halves_, GpuHalfProbe, probe_halves)
