/* Attention on a GPU: the preparation of Q, K and V, and general kernels for every KV cache format. They mirror
 * ../source/attention/attention.h. The common cases have faster kernels in decode_attention.h and
 * prefill_attention.h. */
#pragma once
#include "layer.h"

/* The KV cache's dtype. It is defined at compile time, because a model has only one. */
#if !defined(NUMBER)
#define NUMBER F32
#endif
#define NEAR (NUMBER == Q8_0 ? F32 : NUMBER) /* the KV dtype in shared memory */
INLINE_FN float number_at(const uint8_t *p, int64_t at) {
    return NEAR == F32    ? ((const float *)(const void *)p)[at]
           : NEAR == BF16 ? float_of((uint32_t)((const uint16_t *)(const void *)p)[at] << 16)
                          : half_to_float(((const uint16_t *)(const void *)p)[at]);
}
/* Load four consecutive elements, aligned to a multiple of four. */
INLINE_FN void numbers_at(const uint8_t *p, float *x) {
    if (NEAR == F32) {
        const float4 four = *(const float4 *)(const void *)p;
        x[0] = four.x;
        x[1] = four.y;
        x[2] = four.z;
        x[3] = four.w;
        return;
    }
    const uint2 four = *(const uint2 *)(const void *)p;
    if (NEAR == BF16) {
        x[0] = float_of(four.x << 16);
        x[1] = float_of(four.x & 0xffff0000u);
        x[2] = float_of(four.y << 16);
        x[3] = float_of(four.y & 0xffff0000u);
    } else {
        x[0] = half_to_float((uint16_t)four.x);
        x[1] = half_to_float((uint16_t)(four.x >> 16));
        x[2] = half_to_float((uint16_t)four.y);
        x[3] = half_to_float((uint16_t)(four.y >> 16));
    }
}
INLINE_FN uint8_t *page_of(const GpuAttention &a, const GpuRow &row, int position) {
    return (uint8_t *)row.pages[position / PAGE] + a.cache_at;
}
/* Return the byte offset of a KV head's keys (or values, if `values` is set) within a layer's part of a page. */
INLINE_FN int64_t part_of(const GpuAttention &a, int values, int head) {
    const int64_t before = values ? a.kv_heads * a.head_dim + head * a.value_dim : head * a.head_dim;
    return a.latent ? 0 : kept_bytes(NUMBER, before);
}

/* exp_of() for x <= 0. */
INLINE_FN float exp_negative(float x) {
    const float found = exp_inside(x < -87.f ? -87.f : x);
    return x < -87.f ? 0.f : found;
}

/* Round a number, and store it as put_number() does. */
INLINE_FN void store_number(uint8_t *to, int at, float x) {
    if (NEAR == F32) {
        ((float *)(void *)to)[at] = x;
        return;
    }
    uint16_t half;
    put_number(NEAR, (uint8_t *)&half, 0, rounded(NEAR, x));
    ((uint16_t *)(void *)to)[at] = half;
}

/* -- preparing Q, K and V: a warp holds one head in shared memory -------------------------------------------------- */

enum { QUERY, KEY, VALUE };
struct HeadTables {
    const float *q_norm;
    const float *k_norm;
    const float *cos;
    const float *sin;
    float query_scale;

    /* Copy the tables to shared memory. Called by 256 threads. */
    HERE_IN HeadTables staged(const GpuAttention &a, float (*to)[CHUNK]) const {
        const int i = (int)threadIdx.x;
        const float found[4] = {q_norm && i < a.head_dim ? q_norm[i] : 1.f, k_norm && i < a.head_dim ? k_norm[i] : 1.f,
                                i < a.rotary_dim ? cos[i] : 0.f, i < a.rotary_dim ? sin[i] : 0.f};
        UNROLL
        for (int table = 0; table < 4; table++) {
            to[table][i] = found[table];
        }
        return {to[0], to[1], to[2], to[3], query_scale};
    }
};
INLINE_FN HeadTables head_tables(const GpuAttention &a, const GpuRow &row) {
    return {a.q_norm, a.k_norm, row.rotations[2 * a.rotary], row.rotations[2 * a.rotary + 1],
            a.scale * (a.tempered ? row.scale : 1.f)};
}
INLINE_FN int dim_of(const GpuAttention &a, int part) { return part == VALUE ? a.value_dim : a.head_dim; }
INLINE_FN float *head_of(const GpuAttention &a, int row, int part, int head) {
    float *q = a.q + row * a.q_stride;
    float *k = a.k + row * a.k_stride;
    float *v = a.v + row * a.v_stride;
    return (part == QUERY ? q : part == KEY ? k : v) + head * dim_of(a, part);
}
INLINE_FN void load_head(const GpuAttention &a, int row, int part, int head, float *x) {
    FOR_EACH_LANE (i, 0, dim_of(a, part) / 4) {
        ((float4 *)(void *)x)[i] = load_four(head_of(a, row, part, head) + 4 * i);
    }
    __syncwarp();
}
/* x = x * factor * weight, where `weight` may be null. */
INLINE_FN void scale_head(float *x, int d, float factor, const float *weight) {
    FOR_EACH_LANE (i, 0, d / 4) {
        const float4 v = load_four(x + 4 * i);
        const float4 w = weight ? load_four(weight + 4 * i) : float4{1, 1, 1, 1};
        ((float4 *)(void *)x)[i] =
            float4{v.x * factor * w.x, v.y * factor * w.y, v.z * factor * w.z, v.w * factor * w.w};
    }
    __syncwarp();
}
/* Apply clipping, the QK norm and RoPE to a head, and the attention scale to a query. */
INLINE_FN void prepare_head(const GpuAttention &a, const HeadTables &tables, int part, float *x) {
    const int d = dim_of(a, part);
    auto norm = [&]() {
        const float factor = 1.f / sqrtf(warp_sum_squares<8>(x, 0, d) / (float)d + a.eps);
        __syncwarp();
        scale_head(x, d, factor, part == QUERY ? tables.q_norm : part == KEY ? tables.k_norm : 0);
    };
    if (a.clip > 0) {
        FOR_EACH_LANE (i, 0, d) {
            x[i] = fminf(fmaxf(x[i], -a.clip), a.clip);
        }
        __syncwarp();
    }
    if (part == VALUE ? a.values_normed : a.each_normed == 1) {
        norm();
    }
    FOR_EACH_LANE (i, 0, part == VALUE ? 0 : a.rotary_dim / 2) {
        rope_pair(x, tables.cos, tables.sin, a.rotary_dim / 2, i);
    }
    __syncwarp();
    if (part != VALUE && a.each_normed == 2) {
        norm();
    }
    if (part == QUERY) {
        scale_head(x, d, tables.query_scale, 0);
    }
}
/* Store a key or a value in the KV cache. */
INLINE_FN void store_head(const GpuAttention &a, uint8_t *page, int position, int part, int head, const float *x) {
    uint8_t *to = page + part_of(a, part == VALUE, head);
    const int d = dim_of(a, part);
    const int at = position % PAGE;
    FOR_EACH_LANE (i, 0, NUMBER == Q8_0 ? d / BLOCK : d) {
        if (NUMBER == Q8_0) {
            store_kv(NUMBER, part == KEY, to, at, d, i, x);
        } else {
            store_number(to, part == KEY ? i * PAGE + at : at * d + i, x[i]);
        }
    }
}
/* Prepare and store eight heads (x) of a row (y). */
INLINE_FN void place_head(GpuAttention a) {
    KNOWN_ATTENTION(a);
    DYNAMIC_SMEM(smem);
    const int h = (int)blockIdx.x * 8 + uniform(warp_index());
    const int row = (int)blockIdx.y;
    const int part = h < a.heads ? QUERY : h < a.heads + a.kv_heads ? KEY : VALUE;
    const int head = part == QUERY ? h : h - a.heads - (part == VALUE ? a.kv_heads : 0);
    const GpuRow &place = a.rows[row];
    const HeadTables tables = head_tables(a, place);
    float *x = (float *)(void *)smem + warp_index() * max_int(a.head_dim, a.value_dim);
    grid_dependency_wait();
    launch_dependents();
    if (h >= a.heads + (a.shares_kv ? 0 : 2 * a.kv_heads)) {
        return;
    }
    load_head(a, row, part, head, x);
    prepare_head(a, tables, part, x);
    if (part != QUERY) {
        store_head(a, page_of(a, place, place.position), place.position, part, head, x);
        return;
    }
    FOR_EACH_LANE (i, 0, a.head_dim / 4) {
        store_four(head_of(a, row, part, head) + 4 * i, x + 4 * i);
    }
}
/* Latent attention. Block 0 stores a row's latent and shared key in the KV cache. Each other block appends a query's
 * RoPE part to its projection into the latent space. q is [rows][heads][key_inputs + shared], and v is
 * [rows][heads][head dim]. */
INLINE_FN void place_latent(const GpuAttention &a) {
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const int h = (int)blockIdx.x - 1;
    const int row = (int)blockIdx.y;
    const int thread = (int)threadIdx.x;
    const int threads = (int)blockDim.x;
    const int d = a.head_dim;
    const int latent = a.value_dim;
    const GpuRow &place = a.rows[row];
    const float *cos = place.rotations[2 * a.rotary];
    const float *sin = place.rotations[2 * a.rotary + 1];
    const int shared = a.kv_heads; /* size of the shared key */
    float *x = (float *)(void *)room;
    if (h < 0) {
        for (int i = thread; i < latent + shared; i += threads) {
            x[i] = a.k[row * a.k_stride + i];
        }
        const float factor = norm_factor(x, 0, latent, a.eps);
        for (int i = thread; i < latent; i += threads) {
            x[i] = a.k_norm ? (x[i] - 0.f) * factor * a.k_norm[i] : (x[i] - 0.f) * factor;
        }
        for (int i = thread; i < a.rotary_dim / 2; i += threads) {
            rope_pair(x + latent, cos, sin, a.rotary_dim / 2, i);
        }
        __syncthreads();
        uint8_t *page = page_of(a, place, place.position);
        for (int i = latent + shared + thread; i < d; i += threads) {
            x[i] = 0;
        }
        __syncthreads();
        if (NUMBER == Q8_0) {
            for (int b = thread; b < d / BLOCK; b += threads) {
                store_kv(NUMBER, 0, page, place.position % PAGE, d, b, x);
            }
        } else {
            for (int i = thread; i < d; i += threads) {
                put_number(NUMBER, page, (int64_t)(place.position % PAGE) * d + i, rounded(NUMBER, x[i]));
            }
        }
        return;
    }
    const float *q = a.q + row * a.q_stride + (int64_t)h * (a.key_inputs + shared) + a.key_inputs;
    float *to = a.v + ((int64_t)row * a.heads + h) * d;
    for (int i = thread; i < shared; i += threads) {
        x[i] = q[i];
    }
    __syncthreads();
    for (int i = thread; i < a.rotary_dim / 2; i += threads) {
        rope_pair(x, cos, sin, a.rotary_dim / 2, i);
    }
    __syncthreads();
    for (int i = thread; i < d; i += threads) {
        const float v = i < latent ? to[i] : i < latent + shared ? x[i - latent] : 0.f;
        to[i] = v * (a.scale * (a.tempered ? place.scale : 1.f));
    }
}

/* The general attention kernel.
 *
 * A block of 256 threads takes up to Q queries that share a KV head: heads of one group, and consecutive rows. A few
 * pages of the KV cache at a time are copied to shared memory (`near`). Each thread then takes one position for the
 * scores, and one column for the weighted sum of values. As on the CPU, positions are processed in order, chunk by
 * chunk. */

template <int Q> struct QueryTile {
    int row;
    int rows;
    int kv;
    int head;
    int heads;
    int count; /* rows times heads; 0 if another block handles these queries */
    const GpuRow *table;
    HERE_IN QueryTile(const GpuAttention &a) {
        const int group = a.latent ? a.heads : a.heads / a.kv_heads;
        const int most = min_int(group, Q);
        const int parts = (group + most - 1) / most;
        row = (int)blockIdx.y;
        kv = (int)blockIdx.x / parts;
        head = kv * group + (int)blockIdx.x % parts * most;
        heads = min_int(most, (kv + 1) * group - head);
        table = a.rows + (a.sights ? kv * a.sights / a.kv_heads * (int)gridDim.y : 0);
        const GpuRow &first = table[row];
        rows = min_int(Q / most, first.first + first.run - row);
        count = (row - first.first) % (Q / most) ? 0 : heads * rows;
    }
};
/* Return the size of a page in shared memory, padded to avoid bank conflicts. */
INLINE_FN int near_bytes(const GpuAttention &a) {
    return PAGE * (a.head_dim > a.value_dim ? a.head_dim : a.value_dim) * float_bytes(NEAR) + 64;
}
INLINE_FN int near_positions(const GpuAttention &a) { return a.near ? a.near * PAGE : PAGE / 2; }
/* Copy a head's keys or values to shared memory, for `pages` pages from position `begin` on. */
INLINE_FN void bring_pages(const GpuAttention &a, const GpuRow &row, int values, int head, int begin, int pages,
                           uint8_t *to) {
    const int each = PAGE * (values ? a.value_stride : a.head_dim) * float_bytes(NUMBER) / 16;
    const int64_t part = part_of(a, values, head);
    /* In units of 16 bytes: how much is copied, and where it begins in the first page. */
    const int count = a.near ? pages * each : each / 2;
    const int first = begin % PAGE ? each / 2 : 0;
    if (row.topk_indices) { /* gather the selected latents one by one */
        const int size = each / PAGE;
        for (int i = (int)threadIdx.x; i < count; i += 256) {
            const int near = i / size;
            const int t = min_int(begin + near, row.position);
            const int at = row.topk_indices[t / a.picked_every] * a.picked_every + t % a.picked_every;
            cp_async(to + near / PAGE * near_bytes(a) + (near % PAGE * size + i % size) * 16,
                     page_of(a, row, at) + (at % PAGE * size + i % size) * 16);
        }
        cp_async_commit();
        return;
    }
    if (NUMBER == Q8_0) {
        for (int i = (int)threadIdx.x; i < count * 4; i += 256) {
            /* four elements, of one position or of one dimension */
            const int page = i / (each * 4);
            const int at = i % (each * 4) * 4 + 16 * first;
            const uint8_t *from = page_of(a, row, begin + page * PAGE) + part;
            const uint16_t *scales = (const uint16_t *)(const void *)(from + 16 * each);
            float *numbers = (float *)(void *)(to + page * near_bytes(a)) + (at - 16 * first);
            UNROLL
            for (int k = 0; k < 4; k++) {
                const int scale = values || a.latent ? at / BLOCK : at / PAGE / BLOCK * PAGE + at % PAGE + k;
                numbers[k] = f_mul((float)((const int8_t *)from)[at + k], float_of((uint32_t)scales[scale] << 16));
            }
        }
        cp_async_commit();
        return;
    }
    for (int i = (int)threadIdx.x; i < count; i += 256) {
        cp_async(to + i / each * near_bytes(a) + i % each * 16,
                 page_of(a, row, begin + i / each * PAGE) + part + (first + i % each) * 16);
    }
    cp_async_commit();
}
/* Write the scores of n positions, whose keys are in shared memory, to share[Q][CHUNK]. */
template <int Q> INLINE_FN void score(const GpuAttention &a, int n, const uint8_t *keys, const float *q, float *share) {
    const int thread = (int)threadIdx.x;
    const int d = a.head_dim;
    float sum[Q];
    if (a.latent) { /* a latent is contiguous, so 16 threads accumulate its 16 lanes */
        for (int t = thread / PANEL; t < (n + 15) / 16 * 16; t += 256 / PANEL) {
            const int lane = thread % PANEL;
            const int at = min_int(t, n - 1);
            UNROLL
            for (int i = 0; i < Q; i++) {
                sum[i] = 0;
            }
            for (int j = lane; j < d; j += PANEL) {
                const float x = number_at(keys + at / PAGE * near_bytes(a), at % PAGE * d + j);
                UNROLL
                for (int i = 0; i < Q; i++) {
                    sum[i] = fma_one(q[j * Q + i], x, sum[i]);
                }
            }
            UNROLL
            for (int i = 0; i < Q; i++) {
                UNROLL
                for (int away = 8; away; away /= 2) {
                    sum[i] += __shfl_xor_sync(0xffffffffu, sum[i], away); /* the order of sum_of() */
                }
                if (lane == 0 && t < n) {
                    share[i * CHUNK + t] = sum[i];
                }
            }
        }
        return;
    }
    if (Q == 16) { /* each thread takes four positions and four queries */
        const int t = thread % 64 * 4;
        const int first = thread / 64 * 4;
        if (t >= n) {
            return;
        }
        const uint8_t *four = keys + t / PAGE * near_bytes(a) + t % PAGE * float_bytes(NEAR);
        float made[4][4];
        UNROLL
        for (int i = 0; i < 16; i++) {
            made[i / 4][i % 4] = 0;
        }
#pragma unroll 8
        for (int j = 0; j < d; j++) {
            float x[4];
            numbers_at(four + j * PAGE * float_bytes(NEAR), x);
            const float4 y = *(const float4 *)(const void *)(q + j * Q + first);
            UNROLL
            for (int i = 0; i < 4; i++) {
                made[i][0] = fma_one(y.x, x[i], made[i][0]);
                made[i][1] = fma_one(y.y, x[i], made[i][1]);
                made[i][2] = fma_one(y.z, x[i], made[i][2]);
                made[i][3] = fma_one(y.w, x[i], made[i][3]);
            }
        }
        UNROLL
        for (int i = 0; i < 4; i++) {
            *(float4 *)(void *)(share + (first + i) * CHUNK + t) =
                float4{made[0][i], made[1][i], made[2][i], made[3][i]};
        }
        return;
    }
    if (thread >= n) {
        return;
    }
    const uint8_t *k = keys + thread / PAGE * near_bytes(a) + thread % PAGE * float_bytes(NEAR);
    UNROLL
    for (int i = 0; i < Q; i++) {
        sum[i] = 0;
    }
#pragma unroll 16
    for (int j = 0; j < d; j++) {
        const float x = number_at(k, j * PAGE);
        UNROLL
        for (int i = 0; i < Q; i++) {
            sum[i] = fma_one(q[j * Q + i], x, sum[i]);
        }
    }
    UNROLL
    for (int i = 0; i < Q; i++) {
        share[i * CHUNK + thread] = sum[i];
    }
}
/* Turn a query's scores for a chunk into softmax weights, and return their sum. Called by a whole warp. `row_max` is
 * the running maximum, which this updates. */
INLINE_FN float online_softmax(const GpuAttention &a, int position, int begin, int n, float *share, float *row_max,
                               float *lanes) {
    const int side = (int)threadIdx.x % 32;
    const int least = first_seen(a.window, position) - begin;
    const int till = min_int(position + 1 - begin, n);
    float highest = -INFINITY;
    for (int t = side; t < CHUNK; t += 32) {
        float s = t >= least && t < till ? share[t] : -INFINITY;
        if (a.soft_cap > 0 && s > -INFINITY) {
            s = capped(s, a.soft_cap);
        }
        share[t] = s;
        highest = s > highest ? s : highest;
    }
    highest = warp_max_float(highest);
    if (highest == -INFINITY) { /* the sliding window starts in a later chunk */
        for (int t = side; t < CHUNK; t += 32) {
            share[t] = 0;
        }
        return 0;
    }
    const float now = highest > *row_max ? highest : *row_max;
    for (int t = side; t < CHUNK; t += 32) {
        share[t] = exp_of(share[t] - now);
    }
    __syncwarp();
    if (side < PANEL) {
        float s = 0;
        UNROLL
        for (int t = 0; t < CHUNK; t += PANEL) {
            s += share[t + side];
        }
        lanes[side] = s;
    }
    __syncwarp();
    *row_max = now;
    return sum_of(lanes);
}
/* sum += share[t] values[t][column] over n positions, for one query. The values are in shared memory. */
INLINE_FN float mix(const GpuAttention &a, int n, const uint8_t *values, const float *share, int column, float sum) {
    for (int at = 0; at < n; at += PAGE, values += near_bytes(a)) {
        const int some = min_int(n - at, PAGE);
#pragma unroll 16
        for (int t = 0; t < some; t++) {
            sum = fma_one(share[at + t], number_at(values, t * a.value_stride + column), sum);
        }
    }
    return sum;
}
/* mix() for 16 queries: a thread takes four columns (from `column` on) and COUNT queries (from `first` on). */
template <int COUNT>
INLINE_FN void mix_four(const GpuAttention &a, int n, const uint8_t *values, const float *share, int column, int first,
                        float (*sum)[4]) {
    for (int at = 0; at < n; at += PAGE, values += near_bytes(a)) {
        const int some = min_int(n - at, PAGE);
#pragma unroll 2
        for (int t = 0; t < some; t += 4) { /* weights past the last position are 0 */
            float4 y[COUNT];
            UNROLL
            for (int i = 0; i < COUNT; i++) {
                y[i] = *(const float4 *)(const void *)(share + (first + i) * CHUNK + at + t);
            }
            UNROLL
            for (int k = 0; k < 4; k++) {
                if (t + k >= some) {
                    break; /* those values are uninitialized */
                }
                float x[4];
                numbers_at(values + ((t + k) * a.value_stride + column) * float_bytes(NEAR), x);
                UNROLL
                for (int i = 0; i < COUNT; i++) {
                    const float own = k == 0 ? y[i].x : k == 1 ? y[i].y : k == 2 ? y[i].z : y[i].w;
                    UNROLL
                    for (int c = 0; c < 4; c++) {
                        sum[i][c] = fma_one(own, x[c], sum[i][c]);
                    }
                }
            }
        }
    }
}
/* Finish N columns after the last chunk: add the attention sink, divide by the softmax sum, apply the gate, and
 * store. */
template <int N>
INLINE_FN void end_mixture(const GpuAttention &a, int row, int head, int column, float *y, float row_max, float total) {
    float less = 1;
    if (a.sinks) {
        const float now = a.sinks[head] > row_max ? a.sinks[head] : row_max;
        less = exp_of(row_max - now);
        total = fma_one(total, less, exp_of(a.sinks[head] - now));
    }
    UNROLL
    for (int c = 0; c < N; c++) {
        y[c] = y[c] * less / total;
    }
    UNROLL
    for (int c = 0; c < N && a.gates; c++) {
        const float gate = a.gates[row * a.gates_stride + (head * a.value_dim + column + c) / a.gate_each];
        y[c] *= a.softplus_gate ? softplus_of(gate) : sigmoid_of(gate);
    }
    float *to = a.attn_out + ((int64_t)row * a.heads + head) * a.value_dim + column;
    if constexpr (N == 4) {
        store_four(to, y);
    } else {
        *to = *y;
    }
}

template <int Q> INLINE_FN void attend(const GpuAttention &a) {
    DYNAMIC_SMEM(room);
    enum { MOST = 8 }; /* the most queries per thread, each with four columns */
    __shared__ float lanes[8][PANEL];
    __shared__ float row_max[Q];
    __shared__ float total[Q];
    __shared__ float before[Q];
    grid_dependency_wait();
    launch_dependents();
    const QueryTile<Q> of(a);
    if (!of.count) {
        return;
    }
    const int thread = (int)threadIdx.x;
    const int d = a.head_dim;
    const int wide = a.value_dim;
    const GpuRow &first = of.table[of.row];
    float *q = (float *)(void *)room;
    float *share = q + Q * d;
    float *out = share + Q * CHUNK;
    uint8_t *near = (uint8_t *)(out + Q * ((wide + 3) / 4 * 4));
    const float *from = a.latent ? a.v : a.q;
    const int64_t stride = a.latent ? (int64_t)a.heads * d : a.q_stride;
    for (int i = thread; i < Q * d; i += 256) {
        q[i % d * Q + i / d] =
            i / d < of.count
                ? from[(of.row + i / d / of.heads) * stride + (int64_t)(of.head + i / d % of.heads) * d + i % d]
                : 0.f;
    }
    for (int i = thread; i < Q * wide; i += 256) {
        out[i] = 0;
    }
    if (thread < Q) {
        row_max[thread] = -INFINITY;
        total[thread] = 0;
    }
    /* With 16 queries, each set of threads covers all columns, four per thread, and the sets split the queries. */
    const int fours = (wide + 3) / 4;
    const int sets = fours <= 32 ? 8 : fours <= 64 ? 4 : 2;
    const int each = 16 / sets;
    const int column = thread % (256 / sets) * 4;
    const int own = thread / (256 / sets) * each;
    const int end = first.position + of.rows;
    const int some = near_positions(a);
    for (int begin = first_seen(a.window, first.position) / CHUNK * CHUNK; begin < end; begin += CHUNK) {
        const int n = min_int(end - begin, CHUNK);
        for (int at = 0; at < n; at += some) {
            __syncthreads();
            bring_pages(a, first, 0, of.kv, begin + at, (min_int(n - at, some) + PAGE - 1) / PAGE, near);
            cp_async_wait<0>();
            __syncthreads();
            score<Q>(a, min_int(n - at, some), near, q, share + at);
        }
        __syncthreads();
        bring_pages(a, first, 1, of.kv, begin, (min_int(n, some) + PAGE - 1) / PAGE, near);
        for (int i = thread / 32; i < Q; i += 8) { /* a warp for each query */
            float highest = row_max[i];
            const float sum = i < of.count ? online_softmax(a, first.position + i / of.heads, begin, n,
                                                            share + i * CHUNK, &highest, lanes[thread / 32])
                                           : 0.f;
            __syncwarp();
            if (thread % 32 == 0) {
                before[i] = sum == 0 ? 1.f : row_max[i] == -INFINITY ? 0.f : exp_of(row_max[i] - highest);
                if (sum != 0) {
                    total[i] = fma_one(total[i], before[i], sum);
                    row_max[i] = highest;
                }
            }
        }
        float sum[MOST][4];
        UNROLL
        for (int i = 0; i < MOST * 4; i++) {
            sum[i / 4][i % 4] = 0;
        }
        for (int at = 0; at < n; at += some) {
            if (at) {
                __syncthreads();
                bring_pages(a, first, 1, of.kv, begin + at, (min_int(n - at, some) + PAGE - 1) / PAGE, near);
            }
            cp_async_wait<0>();
            __syncthreads();
            const int count = min_int(n - at, some);
            if (Q == 1) {
                UNROLL
                for (int c = 0; c < 2; c++) {
                    if (thread + 256 * c < wide) {
                        sum[0][c] = mix(a, count, near, share + at, thread + 256 * c, sum[0][c]);
                    }
                }
            } else if (column < wide) {
                if (each == 2) {
                    mix_four<2>(a, count, near, share + at, column, own, sum);
                } else if (each == 4) {
                    mix_four<4>(a, count, near, share + at, column, own, sum);
                } else {
                    mix_four<8>(a, count, near, share + at, column, own, sum);
                }
            }
        }
        if (Q == 1) {
            UNROLL
            for (int c = 0; c < 2; c++) {
                if (thread + 256 * c < wide) {
                    out[thread + 256 * c] = fma_one(out[thread + 256 * c], before[0], sum[0][c]);
                }
            }
        } else {
            UNROLL
            for (int i = 0; i < MOST; i++) {
                UNROLL
                for (int c = 0; c < 4; c++) {
                    if (i < each && column + c < wide) {
                        float *o = out + (own + i) * wide + column + c;
                        *o = fma_one(*o, before[own + i], sum[i][c]);
                    }
                }
            }
        }
    }
    __syncthreads();
    for (int i = thread; i < of.count * wide; i += 256) {
        const int at = i / wide;
        end_mixture<1>(a, of.row + at / of.heads, of.head + at % of.heads, i % wide, out + i, row_max[at], total[at]);
    }
    if (!a.q8) {
        return; /* `q8` is set only if heads are whole blocks of 32 */
    }
    __syncthreads();
    for (int b = thread / 32; b < of.count * wide / BLOCK; b += 8) {
        const int at = b * BLOCK / wide;
        const int row = of.row + at / of.heads;
        const int head = of.head + at % of.heads;
        quantize_block(out[b * BLOCK + thread % 32],
                       a.q8 + (((int64_t)row * a.heads + head) * wide + b * BLOCK % wide) / BLOCK);
    }
}

/* Split-KV attention for one row with a long context, with one thread block per chunk. score_chunk() computes the
 * scores. mix_chunk() computes the weighted values, which need the maximum score up to the end of their chunk.
 * combine_splits() adds the chunks. For each [row][head][chunk], `parts` holds the scores and later the weighted
 * values, followed by the chunk's maximum and sum. */
INLINE_FN float *part_at(const GpuAttention &a, int row, int head, int chunk) {
    return a.parts + (((int64_t)row * a.heads + head) * a.chunks + chunk) * a.part_stride;
}
INLINE_FN void score_chunk(const GpuAttention &a) {
    DYNAMIC_SMEM(room);
    __shared__ float top[8];
    grid_dependency_wait();
    launch_dependents();
    const QueryTile<1> of(a);
    const int thread = (int)threadIdx.x;
    const int d = a.head_dim;
    const int begin = (int)blockIdx.z * CHUNK;
    const GpuRow &row = of.table[of.row];
    if (begin > row.position || begin + CHUNK <= first_seen(a.window, row.position)) {
        return;
    }
    const int n = min_int(row.position + 1 - begin, CHUNK);
    const int some = near_positions(a);
    float *q = (float *)(void *)room;
    float *share = part_at(a, of.row, of.head, (int)blockIdx.z);
    uint8_t *near = (uint8_t *)(q + d);
    const float *from =
        a.latent ? a.v + ((int64_t)of.row * a.heads + of.head) * d : a.q + of.row * a.q_stride + (int64_t)of.head * d;
    for (int i = thread; i < d; i += 256) {
        q[i] = from[i];
    }
    for (int at = 0; at < n; at += some) {
        __syncthreads();
        bring_pages(a, row, 0, of.kv, begin + at, (min_int(n - at, some) + PAGE - 1) / PAGE, near);
        cp_async_wait<0>();
        __syncthreads();
        score<1>(a, min_int(n - at, some), near, q, share + at);
    }
    __syncthreads();
    float highest = -INFINITY;
    const int lowest = first_seen(a.window, row.position) - begin;
    if (thread < n && thread >= lowest) {
        highest = share[thread];
        if (a.soft_cap > 0) {
            highest = capped(highest, a.soft_cap);
        }
    }
    highest = warp_max_float(highest);
    if (thread % 32 == 0) {
        top[thread / 32] = highest;
    }
    __syncthreads();
    if (thread == 0) {
        for (int i = 0; i < 8; i++) {
            highest = top[i] > highest ? top[i] : highest;
        }
        share[a.part_stride - 2] = highest;
    }
}
INLINE_FN void mix_chunk(const GpuAttention &a) {
    DYNAMIC_SMEM(room);
    __shared__ float lanes[PANEL];
    __shared__ float highest_before;
    grid_dependency_wait();
    launch_dependents();
    const QueryTile<1> of(a);
    const int thread = (int)threadIdx.x;
    const int chunk = (int)blockIdx.z;
    const int begin = chunk * CHUNK;
    const int wide = a.value_dim;
    const GpuRow &row = of.table[of.row];
    if (begin > row.position || begin + CHUNK <= first_seen(a.window, row.position)) {
        return;
    }
    const int n = min_int(row.position + 1 - begin, CHUNK);
    const int some = near_positions(a);
    const int first = first_seen(a.window, row.position) / CHUNK;
    float *share = (float *)(void *)room;
    float *part = part_at(a, of.row, of.head, chunk);
    uint8_t *near = (uint8_t *)(share + CHUNK);
    bring_pages(a, row, 1, of.kv, begin, (min_int(n, some) + PAGE - 1) / PAGE, near);
    share[thread] = thread < n ? part[thread] : 0.f;
    if (thread < 32) {
        float highest = -INFINITY;
        for (int c = first + thread; c < chunk; c += 32) {
            const float other = part_at(a, of.row, of.head, c)[a.part_stride - 2];
            highest = other > highest ? other : highest;
        }
        highest = warp_max_float(highest);
        if (thread == 0) {
            highest_before = highest;
        }
    }
    __syncthreads();
    if (thread < 32) {
        float row_max = highest_before;
        const float sum = online_softmax(a, row.position, begin, n, share, &row_max, lanes);
        if (thread == 0) {
            part[a.part_stride - 1] = sum;
        }
    }
    float sum[2] = {0, 0};
    for (int at = 0; at < n; at += some) {
        if (at) {
            __syncthreads();
            bring_pages(a, row, 1, of.kv, begin + at, (min_int(n - at, some) + PAGE - 1) / PAGE, near);
        }
        cp_async_wait<0>();
        __syncthreads();
        UNROLL
        for (int c = 0; c < 2; c++) {
            if (thread + 256 * c < wide) {
                sum[c] = mix(a, min_int(n - at, some), near, share + at, thread + 256 * c, sum[c]);
            }
        }
    }
    UNROLL
    for (int c = 0; c < 2; c++) {
        if (thread + 256 * c < wide) {
            part[thread + 256 * c] = sum[c];
        }
    }
}
INLINE_FN void combine_splits(const GpuAttention &a) {
    DYNAMIC_SMEM(room);
    grid_dependency_wait();
    launch_dependents();
    const QueryTile<1> of(a);
    const int thread = (int)threadIdx.x;
    const int wide = a.value_dim;
    const int position = of.table[of.row].position;
    const int first = first_seen(a.window, position) / CHUNK;
    float *out = (float *)(void *)room;
    for (int i = thread; i < wide; i += 256) {
        float row_max = -INFINITY;
        float total = 0;
        float y = 0;
#pragma unroll 4
        for (int c = first; c <= position / CHUNK; c++) {
            const float *part = part_at(a, of.row, of.head, c);
            const float highest = part[a.part_stride - 2];
            const float now = highest > row_max ? highest : row_max;
            const float before = row_max == -INFINITY ? 0.f : exp_of(row_max - now);
            total = fma_one(total, before, part[a.part_stride - 1]);
            row_max = now;
            y = fma_one(y, before, part[i]);
        }
        end_mixture<1>(a, of.row, of.head, i, &y, row_max, total);
        out[i] = y;
    }
    if (!a.q8) {
        return;
    }
    __syncthreads();
    for (int b = thread / 32; b < wide / BLOCK; b += 8) {
        quantize_block(out[b * BLOCK + thread % 32], a.q8 + (((int64_t)of.row * a.heads + of.head) * wide) / BLOCK + b);
    }
}
