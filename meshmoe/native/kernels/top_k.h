/* The experts of a single row, where each warp finds its own expert.
 *
 * The router's sums are long and sequential, and choose() is slow too. Together they would take a quarter of a layer's
 * time, during which no weights are read. So norm_and_score() first writes approximate scores (`guesses`), which are
 * the same sums in any order, and the experts start speculatively from those. An output is stored only after the exact
 * scores confirm its expert. Otherwise it is recomputed. */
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
/* Return an expert's rank by the exact scores. */
INLINE_FN int rank_of(const GpuTopK &of, int expert) {
    const float own = of.scores[expert];
    int better = 0;
    UNROLL
    for (int i = 0; i < KEYS_PER_LANE; i++) {
        const int other = 32 * i + warp_lane();
        const float score = other < of.expert_count ? of.scores[other] : -INFINITY;
        better += (score > own) | ((score == own) & (other < expert));
    }
    return warp_sum(better);
}
INLINE_FN bool all_warps(bool yes) {
    __shared__ bool said[MATMUL_WARPS];
    if (warp_lane() == 0) {
        said[warp_index()] = yes;
    }
    __syncthreads();
    return said[0] & said[1] & said[2] & said[3];
}

/* Multiply the row by its expert of rank blockIdx.y: either UP and GATE, or DOWN. */
template <int KIND> INLINE_FN void matmul_top_k(const GpuProducts &p) {
    DYNAMIC_SMEM(smem);
    const GpuTopK &top = p.top_k;
    const int which = matrix_of_warp(p);
    const int rank = (int)blockIdx.y;
    const int from = p.inner ? 0 : rank;
    const GpuProduct &of = p.of[which];
    Job job = {of.m, of.q8, 0, 0, 0, of.y, of.stride, of.y_stride, rank, 1};
    PanelStream<KIND> weights;
    float2 y;
    int expert;
    int confirmed = TOP_K_EXPERTS; /* for DOWN: the expert whose rank is this thread's lane */
    NO_UNROLL
    for (bool guessed = true;; guessed = false) {
        expert = find_ranked(guessed ? top.guesses : top.scores, top.expert_count, rank);
        job.m.panels = top.experts[expert].panels[which];
        job.m.bias = top.experts[expert].bias[which];
        job.m.factor = top.experts[expert].factor[which];
        weights.begin(job.m, panel_of_warp(p), smem + matmul_scales_bytes(KIND));
        launch_dependents();
        if (!p.inner) {
            ask_early(p, job, weights);
            grid_dependency_wait();
            confirmed = warp_lane() < top.top_k ? top.confirmed[warp_lane()] : confirmed;
        }
        multiply_tile<KIND, 4>(p, job, weights, &from, &y);
        if (p.inner) {
            grid_dependency_wait();
        }
        if (!guessed || all_warps(p.inner ? rank_of(top, expert) == rank
                                          : __ballot_sync(ALL_LANES, confirmed == expert) >> rank & 1)) {
            break;
        }
    }
    const int place = warp_sum(confirmed < expert + (warp_lane() < rank)); /* outputs are ordered by expert index */
    store_tile<4>(p, job, &place, &y);
    if (p.inner && blockIdx.x + threadIdx.x == 0) {
        top.confirmed[rank] = expert;
    }
    if (p.inner) {
        activate_tile(p, job);
    }
}
