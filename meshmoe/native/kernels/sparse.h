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

/* Store a row's index key in its page, [dim][32], and apply RoPE to its index queries. */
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
    for (int i = thread; i < d; i += 256) {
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
 * index. This is a radix select that finds the threshold eight bits at a time. */
INLINE_FN void pick_best(const uint32_t *index_scores, int n, int picks, int32_t *to) {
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
            to[at++] = i;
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
    int32_t *topk_indices = p.topk_indices + (int64_t)row * (p.picks + 1);
    const int some = sees_some(p, p.rows[row]);
    if (some && !p.known) {
        pick_best((const uint32_t *)(const void *)(p.index_scores + blockIdx.x * p.worth_stride), n / p.rate, p.picks,
                  topk_indices);
    }
    if (threadIdx.x) {
        return;
    }
    GpuRow own = p.rows[row];
    if (some) {
        topk_indices[p.picks] = n / p.rate; /* the tokens after the last full group */
        own.topk_indices = topk_indices;
        own.position = p.picks * p.rate + n % p.rate - 1;
        own.first = row;
        own.run = 1;
    } else {
        own.run = min_int(own.run, (p.picks + 1) * p.rate - 1 - p.rows[own.first].position);
    }
    p.seen[row] = own;
}

/* -- each group of heads selects its own blocks: see ../source/attention/sparse_grouped.h -------------------------- */

/* Block 0 stores a row's index key in its page, [dim][32]. The other blocks normalize and rotate its index queries. */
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
    for (int i = thread; i < d; i += 128) {
        x[i] = from[i];
    }
    __syncthreads();
    norm_own(h < 0 ? p.norm : p.q_norm, p.eps, x, d);
    for (int i = thread; i < half; i += 128) {
        rope_pair(x, own.rotations[2 * p.rotary], own.rotations[2 * p.rotary + 1], half, i);
    }
    __syncthreads();
    uint8_t *to = (uint8_t *)own.pages[own.position / PAGE] + p.keys_at;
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
            from.position / p.rate + 1, p.picks, topk_indices);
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
