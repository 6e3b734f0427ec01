/* Products of few rows and float weights with few outputs, such as a router's. Each sum is a long chain of
 * multiply-adds, so all weights are converted beforehand, while the previous kernel still runs. */
#pragma once
#include "layer.h"

/* Transpose the weights of four outputs into four rows of floats. */
INLINE_FN void transpose_weights(const Matrix &m, int first, int n, float *to, int stride) {
    const uint8_t *panel = m.panels + first / PANEL * m.panel_bytes + first % PANEL * float_bytes(m.kind);
    FOR_EACH_FOUR (i, n) {
        float w[4][4];
        if (m.kind == F32) {
            UNROLL
            for (int j = 0; j < 4; j++) {
                load_four((const float *)(const void *)panel + (i + j) * PANEL, w[j]);
            }
        } else {
            uint2 halves[4];
            UNROLL
            for (int j = 0; j < 4; j++) {
                halves[j] = *(const uint2 *)(const void *)(panel + (i + j) * PANEL * 2);
            }
            UNROLL
            for (int j = 0; j < 16; j++) {
                const uint16_t half = (uint16_t)((j % 4 < 2 ? halves[j / 4].x : halves[j / 4].y) >> j % 2 * 16);
                w[j / 4][j % 4] = m.kind == BF16 ? float_of((uint32_t)half << 16) : half_to_float(half);
            }
        }
        UNROLL
        for (int o = 0; o < 4; o++) {
            *(float4 *)(void *)(to + o * stride + i) = float4{w[0][o], w[1][o], w[2][o], w[3][o]};
        }
    }
}
/* Return the sum of x[i] weights[i] over 4 * `fours` elements, in order. */
INLINE_FN float dot_in_order(const float *x, const float *weights, int fours) {
    struct Terms {
        float4 x;
        float4 weight;
    };
    float sum = 0;
    pipelined_loop<4, ROUTER_GROUP / 4>(
        fours, [&](int i) { return Terms{load_four(x + 4 * i), load_four(weights + 4 * i)}; },
        [&](const Terms &t) {
            sum = fma_one(t.x.x, t.weight.x, sum);
            sum = fma_one(t.x.y, t.weight.y, sum);
            sum = fma_one(t.x.z, t.weight.z, sum);
            sum = fma_one(t.x.w, t.weight.w, sum);
        });
    return sum;
}

/* A thread block takes four outputs (x) of a matrix (z) without groups, and a tile of up to eight rows (y). */
template <int KIND> INLINE_FN void multiply_narrow(const GpuProducts &p) {
    DYNAMIC_SMEM(smem);
    Job job = take_job(p, matrix_of_block(p));
    job.m.kind = KIND;
    const int first = 4 * (int)blockIdx.x;
    if (KIND == FP8 || first / PANEL * PANEL >= job.m.outputs) {
        return;
    }
    const int n = job.m.inputs;
    const int stride = narrow_stride(n);
    float *weights = (float *)(void *)smem;
    float *x = weights + 4 * stride;
    transpose_weights(job.m, first, n, weights, stride);
    grid_dependency_wait();
    launch_dependents();
    NO_UNROLL
    for (int r = 0; r < job.rows; r++) {
        stage_floats(input_row(job, r), n, x + r * stride);
    }
    cp_async_wait<0>();
    __syncthreads();
    const int r = (int)threadIdx.x / 4;
    const int own = (int)threadIdx.x % 4;
    if (r < job.rows) {
        finish(job, r, first + own, 0.f + dot_in_order(x + r * stride, weights + own * stride, n / 4));
    }
}
