/* The indexers of sparse attention on a GPU, which select the tokens that a row attends to. They mirror
 * ../source/attention/sparse.h, except that the selected KV entries are not gathered: attention gets a table of their
 * positions instead. */
#pragma once
#include "attention.h"

/* Return a number of the index keys, which are floats in the model's dtype. */
INLINE_FN float number_at(const uint8_t *p, int64_t at) {
    return NUMBER == F32    ? ((const float *)(const void *)p)[at]
           : NUMBER == BF16 ? float_of((uint32_t)((const uint16_t *)(const void *)p)[at] << 16)
                            : half_to_float(((const uint16_t *)(const void *)p)[at]);
}

/* Normalize a row's index key and apply RoPE to it and to its index queries. Unless keys are pooled, store the key in its
 * page, [dim][32]. */
INLINE_FN void place_index(const GpuPicking &p) {
    share_global_memory();
    grid_dependency_wait();
    launch_dependents();
    const int row = (int)blockIdx.x;
    const int thread = (int)threadIdx.x;
    const int d = p.dim;
    const int half = p.rotary_dim / 2;
    const GpuRow &own = p.rows[row];
    const float *cos = own.rotations[2 * p.rotary];
    const float *sin = own.rotations[2 * p.rotary + 1];
    float *k = p.k + row * p.k_stride;
    float *q = p.q + row * p.q_stride;
    const float mean = mean_of(k, d);
    const float factor = norm_factor(k, mean, d, 1e-6f);
    for (int i = thread; i < d; i += 256) {
        k[i] = fma_one((k[i] - mean) * factor, p.norm[i], p.norm[d + i]);
    }
    for (int i = thread; i < p.heads * half; i += 256) {
        rope_pair(q + i / half * d, cos, sin, half, i % half);
    }
    __syncthreads();
    for (int i = thread; i < half; i += 256) {
        rope_pair(k, cos, sin, half, i);
    }
    __syncthreads();
    uint8_t *to = (uint8_t *)own.pages[own.position / PAGE] + p.keys_at;
    for (int i = thread; i < d && p.rate == 1; i += 256) {
        put_number(NUMBER, to, (int64_t)i * PAGE + own.position % PAGE, rounded(NUMBER, k[i]));
    }
}

INLINE_FN int sees_some(const GpuPicking &p, const GpuRow &row) { return (row.position + 1) / p.rate > p.picks; }
/* Compute a row's index scores for a chunk of positions, with one thread per position and several heads at once. */
INLINE_FN void weigh_keys(const GpuPicking &p) {
    enum { TOGETHER = 16 };
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const int row = p.row + (int)blockIdx.y;
    const int thread = (int)threadIdx.x;
    const int at = (int)blockIdx.x * CHUNK + thread;
    const int d = p.dim;
    const int wide = (p.heads + TOGETHER - 1) / TOGETHER * TOGETHER;
    const GpuRow &own = p.rows[row];
    if (!sees_some(p, own) || at - thread > own.position) {
        return;
    }
    /* [dim][heads] */
    float *q = (float *)(void *)room;
    float index_scores = 0;
    for (int i = thread; i < wide * d; i += 256) {
        q[i % d * wide + i / d] = i / d < p.heads ? p.q[row * p.q_stride + i] : 0.f;
    }
    __syncthreads();
    if (at > own.position) {
        return;
    }
    const uint8_t *keys = (const uint8_t *)own.pages[at / PAGE] + p.keys_at + at % PAGE * float_bytes(NUMBER);
    for (int h = 0; h < wide; h += TOGETHER) {
        float sum[TOGETHER];
        UNROLL
        for (int i = 0; i < TOGETHER; i++) {
            sum[i] = 0;
        }
#pragma unroll 8
        for (int j = 0; j < d; j++) {
            const float x = number_at(keys, j * PAGE);
            UNROLL
            for (int i = 0; i < TOGETHER; i++) {
                sum[i] = fma_one(q[j * wide + h + i], x, sum[i]);
            }
        }
        UNROLL
        for (int i = 0; i < TOGETHER; i++) {
            if (h + i < p.heads) {
                index_scores = fma_one(p.mix[row * p.mix_stride + h + i], sum[i] > 0 ? sum[i] : 0.f, index_scores);
            }
        }
    }
    p.index_scores[blockIdx.y * p.worth_stride + at] = index_scores;
}

/* Find the indices of the highest `picks` of n scores, in ascending order, with 1024 threads. Ties go to the earlier
 * index. Each index is written as the `rate` positions that it stands for. This is a radix select that finds the threshold eight bits at a time. */
INLINE_FN void pick_best(const uint32_t *index_scores, int n, int picks, int rate, int32_t *to) {
    __shared__ int32_t counts[256];
    __shared__ int32_t above[1024];
    __shared__ int32_t level[1024];
    __shared__ int32_t digit;
    __shared__ int32_t rest;
    const int thread = (int)threadIdx.x;
    const int each = (n + 1023) / 1024;
    const int begin = min_int(thread * each, n);
    const int end = min_int(begin + each, n);
    uint32_t least = 0;
    int left = picks; /* still to select among the scores with the prefix `least` */
    for (int shift = 24; shift >= 0; shift -= 8) {
        if (thread < 256) {
            counts[thread] = 0;
        }
        __syncthreads();
        for (int i = thread; i < n; i += 1024) {
            const uint32_t u = in_order(index_scores[i]);
            if (shift == 24 || u >> (shift + 8) == least >> (shift + 8)) {
                atomicAdd(counts + (u >> shift & 255), 1);
            }
        }
        __syncthreads();
        if (thread < 256) {
            int higher = 0;
            for (int i = thread + 1; i < 256; i++) {
                higher += counts[i];
            }
            if (higher < left && higher + counts[thread] >= left) {
                digit = thread;
                rest = left - higher;
            }
        }
        __syncthreads();
        least |= (uint32_t)digit << shift;
        left = rest;
    }
    int own = 0;
    int same = 0;
    for (int i = begin; i < end; i++) {
        own += in_order(index_scores[i]) > least;
        same += in_order(index_scores[i]) == least;
    }
    above[thread] = own;
    level[thread] = same;
    __syncthreads();
    for (int away = 1; away < 1024; away *= 2) { /* inclusive prefix sums */
        const int before = thread >= away ? above[thread - away] : 0;
        const int other = thread >= away ? level[thread - away] : 0;
        __syncthreads();
        above[thread] += before;
        level[thread] += other;
        __syncthreads();
    }
    int taken = level[thread] - same;
    int at = above[thread] - own + min_int(taken, left);
    for (int i = begin; i < end; i++) {
        const uint32_t u = in_order(index_scores[i]);
        if (u > least || (u == least && taken++ < left)) {
            for (int j = 0; j < rate; j++) {
                to[at * rate + j] = i * rate + j;
            }
            at++;
        }
    }
    __syncthreads();
}
/* Pick the positions with the highest index scores, and write them as rows that attention reads. */
INLINE_FN void pick_keys(const GpuPicking &p) {
    grid_dependency_wait();
    launch_dependents();
    const int row = p.row + (int)blockIdx.x;
    const int n = p.rows[row].position + 1;
    int32_t *topk_indices = p.topk_indices + (int64_t)row * (p.picks + 1) * p.rate;
    const int some = sees_some(p, p.rows[row]);
    if (some && !p.known) {
        pick_best((const uint32_t *)(const void *)(p.index_scores + blockIdx.x * p.worth_stride), n / p.rate, p.picks,
                  p.rate, topk_indices);
    }
    if (threadIdx.x) {
        return;
    }
    GpuRow own = p.rows[row];
    if (some) {
        for (int j = 0; j < p.rate; j++) { /* the tokens after the last full group */
            topk_indices[p.picks * p.rate + j] = n / p.rate * p.rate + j;
        }
        own.topk_indices = topk_indices;
        own.position = p.picks * p.rate + n % p.rate - 1;
        own.first = row;
        own.run = 1;
    } else {
        own.run = min_int(own.run, (p.picks + 1) * p.rate - 1 - p.rows[own.first].position);
    }
    p.seen[row] = own;
}

/* -- keys that stand for several tokens: see sparse_qsa.h and compressed.h in ../source/attention ------------------ */

/* Return the address of the pooled key whose last token is at a position. */
INLINE_FN uint8_t *pooled_key_at(const GpuPicking &p, const GpuRow &row, int last) {
    return (uint8_t *)row.pages[last / PAGE] + p.pooled_at + last % PAGE / p.rate * p.dim * float_bytes(NUMBER);
}
/* If a row (x) ends a block, store the normalized mean of the block's keys, with RoPE at its first token (Qwen4). */
INLINE_FN void average_keys(const GpuPicking &p) {
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const int thread = (int)threadIdx.x;
    const int d = p.dim;
    const GpuRow &own = p.rows[blockIdx.x];
    if ((own.position + 1) % p.rate) {
        return;
    }
    float *x = (float *)(void *)room;
    const uint8_t *keys = (const uint8_t *)own.pages[own.position / PAGE] + p.keys_at;
    for (int i = thread; i < d; i += 128) {
        float sum = 0;
        for (int back = p.rate - 1; back >= 0; back--) {
            sum += number_at(keys, (own.position % PAGE - back) * d + i);
        }
        x[i] = rounded(NUMBER, sum / (float)p.rate);
    }
    const float factor = norm_factor(x, 0, d, p.eps);
    for (int i = thread; i < d; i += 128) {
        x[i] = rounded(NUMBER, x[i] * factor * p.norm[i]);
    }
    __syncthreads();
    for (int i = thread; i < p.rotary_dim / 2; i += 128) {
        rope_pair(x, own.rotations[2], own.rotations[3], p.rotary_dim / 2, i); /* see send_rows() */
    }
    __syncthreads();
    for (int i = thread; i < d; i += 128) {
        put_number(NUMBER, pooled_key_at(p, own, own.position), i, rounded(NUMBER, x[i]));
    }
}
/* If a row (x) ends a group, store the mean of the group's keys, weighted by the softmax of their gates
 * (GLM-5.3-Flash). The ring buffer has the keys and the gates. */
INLINE_FN void pool_keys(const GpuPicking &p) {
    grid_dependency_wait();
    launch_dependents();
    const int row = (int)blockIdx.x;
    const GpuRow &own = p.rows[row];
    if ((own.position + 1) % p.rate) {
        return;
    }
    for (int i = (int)threadIdx.x; i < p.dim; i += 128) {
        auto gate = [&](int j) {
            return earlier_input(p.ring, row, p.rate - 1 - j, 1)[i] + p.pool_bias[j * p.dim + i];
        };
        float most = -INFINITY;
        float sum = 0;
        float y = 0;
        NO_UNROLL
        for (int j = 0; j < p.rate; j++) {
            const float logit = gate(j);
            most = logit > most ? logit : most;
        }
        NO_UNROLL
        for (int j = 0; j < p.rate; j++) {
            const float share = exp_of(gate(j) - most);
            sum += share;
            y = fma_one(share, earlier_input(p.ring, row, p.rate - 1 - j, 0)[i], y);
        }
        put_number(NUMBER, pooled_key_at(p, own, own.position), i, rounded(NUMBER, y / sum));
    }
}
/* Load four adjacent numbers of the index keys. */
INLINE_FN void load_numbers(const uint8_t *p, int at, float *x) {
    if (NUMBER == F32) {
        load_four((const float *)(const void *)p + at, x);
        return;
    }
    const uint2 pairs = *(const uint2 *)(const void *)(p + 2 * at);
    UNROLL
    for (int c = 0; c < 4; c++) {
        const uint16_t half = (uint16_t)((c < 2 ? pairs.x : pairs.y) >> c % 2 * 16);
        x[c] = NUMBER == BF16 ? float_of((uint32_t)half << 16) : half_to_float(half);
    }
}
/* Like weigh_keys(), for a chunk of pooled keys. Their products are accumulated in 16 lanes. */
INLINE_FN void weigh_pooled(const GpuPicking &p) {
    enum { TOGETHER = 4 };
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const int row = p.row + (int)blockIdx.y;
    const int thread = (int)threadIdx.x;
    const int at = (int)blockIdx.x * CHUNK + thread;
    const int d = p.dim;
    const GpuRow &own = p.rows[row];
    const int count = (own.position + 1) / p.rate;
    if (!sees_some(p, own) || at - thread >= count) {
        return;
    }
    float *q = (float *)(void *)room; /* [heads][dim] */
    for (int i = thread; i < (p.heads + TOGETHER - 1) / TOGETHER * TOGETHER * d; i += 256) {
        q[i] = i < p.heads * d ? p.q[row * p.q_stride + i] : 0.f;
    }
    __syncthreads();
    if (at >= count) {
        return;
    }
    const uint8_t *key = pooled_key_at(p, own, at * p.rate + p.rate - 1);
    float index_score = 0;
    NO_UNROLL
    for (int h = 0; h < p.heads; h += TOGETHER) {
        float lanes[TOGETHER][PANEL] = {};
        NO_UNROLL
        for (int j = 0; j < d; j += PANEL) {
            UNROLL
            for (int lane = 0; lane < PANEL; lane += 4) {
                float x[4];
                load_numbers(key, j + lane, x);
                UNROLL
                for (int i = 0; i < TOGETHER; i++) {
                    float query[4];
                    load_four(q + (h + i) * d + j + lane, query);
                    UNROLL
                    for (int c = 0; c < 4; c++) {
                        lanes[i][lane + c] = fma_one(query[c], x[c], lanes[i][lane + c]);
                    }
                }
            }
        }
        UNROLL
        for (int i = 0; i < TOGETHER; i++) {
            if (h + i < p.heads) {
                const float score = sum_of(lanes[i]);
                const float weight = p.mix ? p.mix[row * p.mix_stride + h + i] : 1.f / sqrtf((float)d);
                index_score = fma_one(weight, score > 0 ? score : 0.f, index_score);
            }
        }
    }
    p.index_scores[blockIdx.y * p.worth_stride + at] = index_score;
}

/* -- each group of heads selects its own blocks: see ../source/attention/sparse_grouped.h -------------------------- */

/* Block 0 stores a row's index key in its page, [dim][32]. The other blocks normalize and rotate its index queries.
 * Without `near`, the key is stored as it is, [32][dim], for average_keys(). */
INLINE_FN void place_group_key(const GpuPicking &p) {
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const int h = (int)blockIdx.x - 1;
    const int row = (int)blockIdx.y;
    const int thread = (int)threadIdx.x;
    const int d = p.dim;
    const int half = p.rotary_dim / 2;
    const GpuRow &own = p.rows[row];
    float *x = (float *)(void *)room;
    float *from = h < 0 ? p.k + row * p.k_stride : p.q + row * p.q_stride + h * d;
    uint8_t *to = (uint8_t *)own.pages[own.position / PAGE] + p.keys_at;
    if (h < 0 && !p.near) {
        for (int i = thread; i < d; i += 128) {
            put_number(NUMBER, to, own.position % PAGE * d + i, rounded(NUMBER, from[i]));
        }
        return;
    }
    for (int i = thread; i < d; i += 128) {
        x[i] = from[i];
    }
    __syncthreads();
    norm_own(NormWeights(h < 0 ? p.norm : p.q_norm, d), p.eps, x, d);
    for (int i = thread; i < half; i += 128) {
        rope_pair(x, own.rotations[2 * p.rotary], own.rotations[2 * p.rotary + 1], half, i);
    }
    __syncthreads();
    for (int i = thread; i < d; i += 128) {
        if (h < 0) {
            put_number(NUMBER, to, (int64_t)i * PAGE + own.position % PAGE, rounded(NUMBER, x[i]));
        } else {
            from[i] = x[i];
        }
    }
}

/* Compute a block's index score for each group of heads: the maximum over its tokens. */
INLINE_FN void weigh_block(const GpuPicking &p) {
    enum { TOGETHER = 4 };
    DYNAMIC_SMEM(room);
    __shared__ float top[8][TOGETHER];
    grid_dependency_wait();
    launch_dependents();
    const int row = p.row + (int)blockIdx.y;
    const int block = (int)blockIdx.x;
    const int thread = (int)threadIdx.x;
    const int d = p.dim;
    const int wide = (p.heads + TOGETHER - 1) / TOGETHER * TOGETHER;
    const GpuRow &own = p.rows[row];
    const int last = own.position / p.rate;
    float *index_scores = p.index_scores + (int64_t)blockIdx.y * p.heads * p.worth_stride + block;
    if (last < p.picks || block > last) {
        return;
    }
    if (block > last - p.near) {
        for (int g = thread; g < p.heads; g += 256) {
            index_scores[g * p.worth_stride] = INFINITY;
        }
        return;
    }
    float *q = (float *)(void *)room; /* [dim][groups] */
    for (int i = thread; i < wide * d; i += 256) {
        q[i % d * wide + i / d] = i / d < p.heads ? p.q[row * p.q_stride + i] : 0.f;
    }
    __syncthreads();
    for (int g = 0; g < wide; g += TOGETHER) {
        float most[TOGETHER];
        UNROLL
        for (int i = 0; i < TOGETHER; i++) {
            most[i] = -INFINITY;
        }
        for (int t = thread; t < p.rate; t += 256) {
            const int at = block * p.rate + t;
            const uint8_t *keys = (const uint8_t *)own.pages[at / PAGE] + p.keys_at + at % PAGE * float_bytes(NUMBER);
            float sum[TOGETHER];
            UNROLL
            for (int i = 0; i < TOGETHER; i++) {
                sum[i] = 0;
            }
#pragma unroll 8
            for (int j = 0; j < d; j++) {
                const float x = number_at(keys, j * PAGE);
                UNROLL
                for (int i = 0; i < TOGETHER; i++) {
                    sum[i] = fma_one(q[j * wide + g + i], x, sum[i]);
                }
            }
            UNROLL
            for (int i = 0; i < TOGETHER; i++) {
                most[i] = fmaxf(most[i], sum[i]);
            }
        }
        UNROLL
        for (int i = 0; i < TOGETHER; i++) {
            UNROLL
            for (int away = 16; away; away /= 2) {
                most[i] = fmaxf(most[i], __shfl_xor_sync(0xffffffffu, most[i], away));
            }
            if (thread % 32 == 0) {
                top[thread / 32][i] = most[i];
            }
        }
        __syncthreads();
        if (thread < TOGETHER && g + thread < p.heads) {
            float highest = -INFINITY;
            for (int w = 0; w < 8; w++) {
                highest = fmaxf(highest, top[w][thread]);
            }
            index_scores[(g + thread) * p.worth_stride] = highest;
        }
        __syncthreads();
    }
}
/* Select the blocks for a group of heads, and write them as a row that attention reads: a table of pages that ends with
 * the row's own block. */
INLINE_FN void pick_blocks(const GpuPicking &p) {
    share_global_memory();
    grid_dependency_wait();
    launch_dependents();
    const int group = (int)blockIdx.x;
    const int row = p.row + (int)blockIdx.y;
    const int wide = p.rate / PAGE;
    const int count = p.picks * wide;
    const GpuRow &from = p.rows[row];
    const int some = from.position / p.rate >= p.picks;
    const int64_t at = (int64_t)group * p.row_count + row;
    int32_t *topk_indices = p.topk_indices + at * p.picks;
    int64_t *pages = p.pages + at * count;
    if (some) {
        pick_best(
            (const uint32_t *)(const void *)(p.index_scores + ((int64_t)blockIdx.y * p.heads + group) * p.worth_stride),
            from.position / p.rate + 1, p.picks, 1, topk_indices);
    }
    for (int i = (int)threadIdx.x; i < count && some; i += 1024) {
        const int page = topk_indices[i / wide] * wide + i % wide;
        pages[i] = page <= from.position / PAGE ? from.pages[page] : 0;
    }
    if (threadIdx.x) {
        return;
    }
    GpuRow own = from;
    if (some) {
        own.pages = pages;
        own.position = (p.picks - 1) * p.rate + from.position % p.rate;
        own.first = row;
        own.run = 1;
    } else {
        own.run = min_int(own.run, p.picks * p.rate - p.rows[own.first].position);
    }
    p.seen[at] = own;
}
