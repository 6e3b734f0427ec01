/* Unrounded attention over a float32 KV cache, with every sum in the CPU's order. It is a reference, and not fast.
 *
 * A block of 256 threads takes one head (x) of one row (y). For each chunk, a thread computes the score of one
 * position, and then the weighted values of one or two columns. */
#pragma once
#include "attention.h"

/* Return the address of a KV head's keys or values in the page of a position. */
INLINE_FN const float *floats_at(const GpuAttention &a, const GpuRow &row, bool values, int kv, int position) {
    return (const float *)(const void *)page_of(a, row, position) + float_part_of(a, values, kv);
}
INLINE_FN float float_score(const GpuAttention &a, const GpuRow &row, int kv, int position, const float *q) {
    const float *keys = floats_at(a, row, false, kv, position);
    if (!a.latent) {
        float sum = 0;
#pragma unroll 16
        for (int i = 0; i < a.head_dim; i++) {
            sum = fma_one(q[i], keys[i * PAGE + position % PAGE], sum);
        }
        return sum;
    }
    float lanes[PANEL] = {};
    for (int i = 0; i < a.head_dim; i += PANEL) {
        UNROLL
        for (int j = 0; j < PANEL; j++) {
            lanes[j] = fma_one(q[i + j], keys[position % PAGE * a.head_dim + i + j], lanes[j]);
        }
    }
    return sum_of(lanes);
}

INLINE_FN void attend_floats(const GpuAttention &a) {
    __shared__ float weights[CHUNK];
    __shared__ const float *values[CHUNK];
    __shared__ float warp_tops[CHUNK / 32];
    grid_dependency_wait();
    launch_dependents();
    const int thread = (int)threadIdx.x;
    const int head = (int)blockIdx.x;
    const int r = (int)blockIdx.y;
    const int kv = head / (a.heads / a.kv_heads);
    const GpuRow &row = rows_of(a, kv)[r];
    const int seen = first_seen(a.window, row.position);
    const int last = last_seen(a, row, row.position);
    const float *q = a.latent ? a.v + ((int64_t)r * a.heads + head) * a.head_dim : head_of(a, r, QUERY, head);
    float out[2] = {0, 0};
    float top = -INFINITY;
    float total = 0;
    for (int begin = seen / CHUNK * CHUNK; begin <= last; begin += CHUNK) {
        const int from = max_int(seen - begin, 0);
        const int till = min_int(last + 1 - begin, CHUNK);
        float score = -INFINITY;
        if (thread >= from && thread < till) {
            const int position = cached_position(row, begin + thread);
            const int distance = row.position - position;
            score = float_score(a, row, kv, position, q);
            if (a.bias.extent) {
                add_bias<1>(a.bias, relative_state(a.bias, r, head), &distance, 1.f, &score);
            }
            score = a.soft_cap > 0 ? capped(score, a.soft_cap) : score;
            values[thread] =
                floats_at(a, row, true, kv, position) + position % PAGE * (a.latent ? a.head_dim : a.value_dim);
        }
        const float warp_top = warp_max_float(score);
        if (warp_lane() == 0) {
            warp_tops[warp_index()] = warp_top;
        }
        __syncthreads();
        const float earlier = top;
        for (int i = 0; i < CHUNK / 32; i++) {
            top = warp_tops[i] > top ? warp_tops[i] : top;
        }
        weights[thread] = exp_of(score - top);
        __syncthreads();
        const float before = earlier == -INFINITY ? 0.f : exp_of(earlier - top);
        float lane = 0;
        for (int i = lane_of(); i < CHUNK; i += PANEL) {
            lane += weights[i];
        }
        total = fma_one(total, before, sum_lanes(lane));
        UNROLL
        for (int c = 0; c < 2; c++) {
            float sum = 0;
#pragma unroll 16
            for (int i = from; i < (thread + 256 * c < a.value_dim ? till : 0); i++) {
                sum = fma_one(weights[i], values[i][thread + 256 * c], sum);
            }
            out[c] = fma_one(out[c], before, sum);
        }
        __syncthreads();
    }
    float before = 1;
    if (a.sinks) {
        const float sink = a.sinks[r * a.sinks_stride + head];
        const float both = sink > top ? sink : top;
        before = exp_of(top - both);
        total = fma_one(total, before, exp_of(sink - both));
    }
    UNROLL
    for (int c = 0; c < 2; c++) {
        const int column = thread + 256 * c;
        if (column >= a.value_dim) {
            break;
        }
        float y = out[c] * before / total;
        store_outputs<1>(a, r, head, column, &y);
        if (a.q8) { /* set only if heads are whole blocks of 32 */
            quantize_block(y, a.q8 + (output_at(a, r, head) + column) / BLOCK);
        }
    }
}
