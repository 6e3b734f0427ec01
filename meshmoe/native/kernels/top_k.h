/* The experts of a single row, where each warp finds its own expert.
 *
 * choose() is slow, and no weights would be read while it runs. So the experts start as soon as norm_and_score() has
 * written the scores, and choose() computes their routing weights meanwhile. */
#pragma once
#include "matmul.h"

enum { KEYS_PER_LANE = TOP_K_EXPERTS / 32 };
INLINE_FN void load_keys(const float *scores, int count, uint32_t *keys) {
    const int first = KEYS_PER_LANE * warp_lane();
    uint4 fours[KEYS_PER_LANE / 4];
    UNROLL
    for (int i = 0; i < KEYS_PER_LANE / 4; i++) {
        fours[i] = load_volatile(scores + (first < count ? first + 4 * i : 0));
    }
    UNROLL
    for (int i = 0; i < KEYS_PER_LANE; i++) {
        const uint4 four = fours[i / 4];
        const uint32_t bits = i % 4 == 0 ? four.x : i % 4 == 1 ? four.y : i % 4 == 2 ? four.z : four.w;
        keys[i] = first + i < count ? key_of(float_of(bits)) : 0;
    }
}

/* Return the expert with the given rank, where 0 is the best. */
INLINE_FN int find_ranked(const float *scores, int count, int rank) {
    __shared__ int32_t best[MATMUL_WARPS][32];
    uint32_t keys[KEYS_PER_LANE];
    load_keys(scores, count, keys);
    __syncwarp();
    best_of_keys<KEYS_PER_LANE>(keys, rank + 1, best[warp_index()]);
    __syncwarp();
    return max_int(0, best[warp_index()][rank]); /* -1 where scores are NaN */
}

/* Multiply the row by its expert of rank blockIdx.y: either UP and GATE, or DOWN. */
template <int KIND> INLINE_FN void matmul_top_k(const GpuProducts &p) {
#if defined(VULKAN)
    return; /* launched only where kernels overlap */
#endif
    DYNAMIC_SMEM(smem);
    const GpuTopK &top = p.top_k;
    const int which = matrix_of_warp(p);
    const int rank = (int)blockIdx.y;
    const int from = p.inner ? 0 : rank;
    const GpuProduct &of = p.of[which];
    Job job = {of.m, of.q8, 0, 0, 0, of.y, of.stride, of.y_stride, rank, 1};
    PanelStream<KIND> weights;
    float2 y;
    const int expert = find_ranked(top.scores, top.expert_count, rank);
    int peer = TOP_K_EXPERTS; /* for DOWN: the expert whose rank is this thread's lane */
    job.m.panels = top.experts[expert].panels[which];
    job.m.bias = top.experts[expert].bias[which];
    job.m.factor = top.experts[expert].factor[which];
    weights.begin(job.m, panel_of_warp(p), smem + matmul_scales_bytes(KIND));
    launch_dependents();
    if (!p.inner) {
        ask_early(p, job, weights);
        grid_dependency_wait();
        peer = warp_lane() < top.top_k ? top.by_rank[warp_lane()] : peer;
    }
    multiply_tile<KIND, 4>(p, job, weights, &from, &y);
    if (p.inner) {
        grid_dependency_wait();
    }
    const int place = warp_sum(peer < expert + (warp_lane() < rank)); /* outputs are ordered by expert index */
    store_tile<4>(p, job, &place, &y);
    if (p.inner && blockIdx.x + threadIdx.x == 0) {
        top.by_rank[rank] = expert;
    }
    if (p.inner) {
        activate_tile(p, job);
    }
}
