/* The router, which selects each token's top-k experts and their weights. Ties go to the lower index.
 *
 * On a GPU, the 32 threads of a warp route one row together. FOR_EACH_LANE splits order-independent loops among them,
 * and every thread runs the remaining code redundantly. */
#pragma once
#include "math/numbers.h"

typedef struct {
    /* see Layer */
    const float *correction;
    const float *expert_scale;
    int32_t router;
    int32_t experts;
    int32_t top_k;
    int32_t most; /* the model's top_k: the number of expert slots per row */
    int32_t normalise;
    int32_t groups;
    int32_t top_groups;
    int32_t group_best;
    float jitter;
    float routed_scale;
    float total_added;
    const int32_t *fixed; /* see Compressed */
} Routing;
enum { EXPERTS_MAX = 1024, CHOSEN_MAX = 64 };
enum { ROUTER_GROUP = 64 }; /* the `group` of a router's float weights: see Matrix */

#if defined(ON_GPU)
#define FOR_EACH_LANE(i, begin, end)                                                                                   \
    for (int from_ = (begin); from_ < (end); from_ += 32)                                                              \
        if (const int i = from_ + (int)(threadIdx.x % 32); i < (end))
#define SYNC_WARP __syncwarp()
#define IS_FIRST_LANE (threadIdx.x % 32 == 0)
#else
#define FOR_EACH_LANE(i, begin, end) for (int i = (begin); i < (end); i++)
#define SYNC_WARP
#define IS_FIRST_LANE 1
#endif

INLINE_FN int best_of(const float *scores, int begin, int end) {
#if defined(ON_GPU)
    int best = begin;
    FOR_EACH_LANE (i, begin, end) {
        if (scores[i] > scores[best]) {
            best = i;
        }
    }
    float top = scores[best];
    UNROLL
    for (int away = 16; away; away /= 2) {
        const float other = __shfl_xor_sync(0xffffffffu, top, away);
        const int its = __shfl_xor_sync(0xffffffffu, best, away);
        if (other > top || (other == top && its < best)) {
            top = other;
            best = its;
        }
    }
    return best;
#else
    int best = begin;
    for (int i = begin + 1; i < end; i++) {
        if (scores[i] > scores[best]) {
            best = i;
        }
    }
    return best;
#endif
}

#if defined(ON_GPU)
INLINE_FN uint32_t key_of(float score) { return score > -INFINITY ? in_order(bits_of(score)) : 0; }
/* best_ones() for a warp in which each thread holds the keys of EACH consecutive scores. */
template <int EACH> INLINE_FN void best_of_keys(uint32_t *keys, int k, int32_t *best) {
    const int lane = (int)threadIdx.x % 32;
#pragma unroll 1
    for (int rank = 0; rank < k; rank++) {
        uint32_t own = 0;
        int at = 0;
        UNROLL
        for (int i = 0; i < EACH; i++) {
            own = keys[i] > own ? keys[i] : own;
        }
        UNROLL
        for (int i = EACH - 1; i >= 0; i--) {
            at = keys[i] == own ? i : at;
        }
        const bool wins = __ballot_sync(0xffffffffu, own == warp_max(own)) << (31 - lane) == 1u << 31;
        UNROLL
        for (int i = 0; i < EACH; i++) {
            keys[i] = wins && i == at ? 0 : keys[i];
        }
        if (wins) {
            best[rank] = own ? EACH * lane + at : -1;
        }
    }
}
template <int EACH> INLINE_FN void best_of_lanes(const float *scores, int n, int k, int32_t *best) {
    const int first = (int)threadIdx.x % 32 * EACH;
    uint32_t keys[EACH];
    UNROLL
    for (int i = 0; i < EACH; i++) {
        keys[i] = key_of(first + i < n ? scores[first + i] : -INFINITY);
    }
    best_of_keys<EACH>(keys, k, best);
}
#endif

/* Find the indices of the top k of n scores, best first. Fills with -1 once only -INFINITY is left. */
INLINE_FN void best_ones(const float *scores, int n, int k, int32_t *best) {
    FOR_EACH_LANE (i, 0, k) {
        best[i] = -1;
    }
    SYNC_WARP;
#if defined(ON_GPU)
    if (n <= 4 * 32) {
        best_of_lanes<4>(scores, n, k, best);
    } else if (n <= 8 * 32) {
        best_of_lanes<8>(scores, n, k, best);
    } else {
        best_of_lanes<EXPERTS_MAX / 32>(scores, n, k, best);
    }
#else
    for (int e = 0, found = 0; e < n; e++) {
        if (scores[e] == -INFINITY || (found == k && scores[e] <= scores[best[k - 1]])) {
            continue;
        }
        int at = found < k ? found++ : k - 1;
        for (; at > 0 && scores[best[at - 1]] < scores[e]; at--) {
            best[at] = best[at - 1];
        }
        best[at] = e;
    }
#endif
    SYNC_WARP;
}

/* Add up n numbers from 0 to 1. They are cut to multiples of 2^-40 and added as integers, so the order is free. */
INLINE_FN float sum_of_shares(const float *shares, int n) {
    int high = 0;
    int low = 0;
    FOR_EACH_LANE (i, 0, n) {
        const float scaled = shares[i] <= 1.f ? shares[i] * 0x1p20f : 0.f; /* a NaN has no integer */
        high += (int)scaled;
        low += (int)((scaled - (float)(int)scaled) * 0x1p20f);
    }
#if defined(ON_GPU)
    high = warp_sum(high);
    low = warp_sum(low);
#endif
    return ((float)high + (float)low * 0x1p-20f) * 0x1p-20f;
}

/* Mask all experts outside the best groups (DeepSeek's node-limited routing). A group is ranked by its best expert, or
 * by the sum of its best two (`group_best`). */
INLINE_FN void keep_groups(const Routing *m, float *ranked, float *ranks) {
    const int size = m->experts / m->groups;
    for (int g = 0; g < m->groups; g++) {
        int first = best_of(ranked, g * size, (g + 1) * size);
        float second = -INFINITY;
        for (int e = g * size; e < (g + 1) * size; e++) {
            if (e != first && ranked[e] > second) {
                second = ranked[e];
            }
        }
        if (IS_FIRST_LANE) {
            ranks[g] = size > 1 && m->group_best > 1 ? ranked[first] + second : ranked[first];
        }
    }
    SYNC_WARP;
    for (int left = m->groups - m->top_groups; left > 0; left--) {
        int worst = -1;
        for (int g = 0; g < m->groups; g++) {
            if (ranks[g] < INFINITY && (worst < 0 || ranks[g] <= ranks[worst])) {
                worst = g;
            }
        }
        SYNC_WARP;
        if (IS_FIRST_LANE) {
            ranks[worst] = INFINITY; /* marks it as dropped; on a tie, the last group is dropped */
        }
        FOR_EACH_LANE (e, worst * size, (worst + 1) * size) {
            ranked[e] = -INFINITY;
        }
        SYNC_WARP;
    }
}

/* The top k by score. Their weights are a softmax over all experts (Mixtral), a softmax over the chosen ones
 * (gpt-oss), or sigmoids (Llama 4). */
INLINE_FN int by_softmax(const Routing *m, float *scores, float *weights, int32_t *chosen) {
    float total = 0;
    float *shares = scores + m->experts;
    best_ones(scores, m->experts, m->top_k, chosen);
    FOR_EACH_LANE (i, 0, m->top_k) {
        if (chosen[i] < 0) {
            chosen[i] = 0; /* the scores are NaN */
        }
    }
    SYNC_WARP;
    if (m->router == SIGMOID_OF_INPUT) {
        FOR_EACH_LANE (i, 0, m->top_k) {
            weights[i] = sigmoid_of(scores[chosen[i]]);
        }
        SYNC_WARP;
        return m->top_k;
    }
    const float highest = scores[chosen[0]];
    if (m->router == SOFTMAX) {
        FOR_EACH_LANE (e, 0, m->experts) {
            shares[e] = exp_of(scores[e] - highest);
        }
        SYNC_WARP;
        total = sum_of_shares(shares, m->experts);
    }
    FOR_EACH_LANE (i, 0, m->top_k) {
        weights[i] = exp_of(scores[chosen[i]] - highest);
    }
    SYNC_WARP;
    for (int i = 0; i < m->top_k && m->router != SOFTMAX; i++) {
        total += weights[i];
    }
    SYNC_WARP;
    FOR_EACH_LANE (i, 0, m->top_k) {
        weights[i] /= total;
    }
    SYNC_WARP;
    return m->top_k;
}

/* The top k by softmax, sigmoid or the square root of softplus, plus a correction bias, within the best groups
 * (DeepSeek-V3, arXiv 2412.19437). */
INLINE_FN int by_score(const Routing *m, float *scores, float *weights, int32_t *chosen) {
    const int experts = m->experts;
    const float highest = m->router == SOFTMAX ? scores[best_of(scores, 0, experts)] : 0.f;
    float *ranked = scores + experts;
    float total = 0;
    SYNC_WARP;
    if (m->router == SOFTMAX) {
        FOR_EACH_LANE (e, 0, experts) {
            scores[e] = exp_of(scores[e] - highest);
        }
        SYNC_WARP;
        total = sum_of_shares(scores, experts);
        SYNC_WARP;
    }
    FOR_EACH_LANE (e, 0, experts) {
        scores[e] = m->router == SOFTMAX   ? scores[e] / total
                    : m->router == SIGMOID ? sigmoid_of(scores[e])
                                           : sqrtf(softplus_of(scores[e]));
        ranked[e] = scores[e] + (m->correction ? m->correction[e] : 0);
    }
    SYNC_WARP;
    if (m->groups > 1) {
        keep_groups(m, ranked, ranked + experts);
    }
    if (m->fixed) {
        FOR_EACH_LANE (i, 0, m->top_k) {
            chosen[i] = m->fixed[i];
        }
    } else {
        best_ones(ranked, experts, m->top_k, chosen);
    }
    SYNC_WARP;
    int found = 0;
    while (found < m->top_k && chosen[found] >= 0) {
        found++;
    }
    FOR_EACH_LANE (i, 0, found) {
        weights[i] = scores[chosen[i]];
    }
    SYNC_WARP;
    return found;
}

/* SparseMixer (arXiv 2409.12136), as in transformers' Phi-3.5-MoE: take the best remaining expert, top_k times. Each is
 * weighted by a softmax over the experts that score near it. The threshold uses all scores, but the softmax excludes
 * the experts already taken. */
INLINE_FN int by_sparsemixer(const Routing *m, const float *scores, float *weights, int32_t *chosen) {
    float *left = (float *)scores + m->experts;
    FOR_EACH_LANE (e, 0, m->experts) {
        left[e] = scores[e];
    }
    SYNC_WARP;
    for (int i = 0; i < m->top_k; i++) {
        const int best = best_of(left, 0, m->experts);
        const float highest = left[best];
        float total = 0;
        for (int e = 0; e < m->experts; e++) {
            float size = fabsf(scores[e]) > highest ? fabsf(scores[e]) : highest;
            if (left[e] > -INFINITY && !((highest - scores[e]) / size > 2.f * m->jitter)) {
                total += exp_of(scores[e] - highest);
            }
        }
        SYNC_WARP;
        if (IS_FIRST_LANE) {
            chosen[i] = best;
            weights[i] = 1.f / total;
            left[best] = -INFINITY;
        }
        SYNC_WARP;
    }
    return m->top_k;
}

/* Choose all experts with a weight of 1: they are slices of a dense layer. */
INLINE_FN int all_of(const Routing *m, float *weights, int32_t *chosen) {
    FOR_EACH_LANE (i, 0, m->top_k) {
        chosen[i] = i;
        weights[i] = 1;
    }
    SYNC_WARP;
    return m->top_k;
}

/* Select the experts of one row. `scores` holds the router's logits, and must have space for three times as many
 * values. The result is in ascending order, padded with -1. */
INLINE_FN void choose(const Routing *m, float *scores, float *weights, int32_t *chosen) {
    int found = m->router == NO_ROUTER     ? all_of(m, weights, chosen)
                : m->router == SPARSEMIXER ? by_sparsemixer(m, scores, weights, chosen)
                : m->router == SIGMOID || m->router == ROOT_SOFTPLUS || m->groups > 1 || m->correction
                    ? by_score(m, scores, weights, chosen)
                    : by_softmax(m, scores, weights, chosen);
    float total = m->total_added;
    for (int i = 0; i < found; i++) {
        total += weights[i];
    }
    /* `scores` is no longer needed, and serves as scratch for sorting by index. */
    FOR_EACH_LANE (i, 0, found) {
        const float weight = (m->normalise ? weights[i] / total : weights[i]) * m->routed_scale;
        int place = 0;
        for (int j = 0; j < found; j++) {
            place += chosen[j] < chosen[i] + (j < i);
        }
        scores[2 * place] = (float)chosen[i];
        scores[2 * place + 1] = m->expert_scale ? weight * m->expert_scale[chosen[i]] : weight;
    }
    SYNC_WARP;
    FOR_EACH_LANE (i, 0, found) {
        chosen[i] = (int32_t)scores[2 * i];
        weights[i] = scores[2 * i + 1];
    }
    FOR_EACH_LANE (i, found, m->most) {
        chosen[i] = -1;
        weights[i] = 0;
    }
    SYNC_WARP;
}
