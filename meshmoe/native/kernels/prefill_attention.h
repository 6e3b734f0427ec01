/* Prefill attention, with the same sums in the same order as attention.h.
 *
 * A block of 256 threads takes 64 queries that share a KV head. For a chunk's scores, each thread takes 8 queries by 8
 * positions. For the weighted values, it takes 8 queries by 4 columns. Its queries are `own` + 8 i.
 *
 * Two small kernels first unpack the inputs to floats: keys as [dimension][256] and values as [tile][256][128] per
 * chunk and head, and queries as [dimension][64] per block. The data then loads in double-buffered pieces of 16 KiB (or
 * 8). `attn_out` accumulates the result of the earlier chunks. */
#pragma once
#include "attention.h"

#if !defined(SLICE)
/* Key dimensions per piece; a piece of values has twice as many positions. It is 8 on GPUs with less than 113 KiB of
 * shared memory per block. */
#define SLICE 16
#endif
enum { PROBS_STRIDE = CHUNK + 4 };
struct AttentionSmem {
    float kv[2][SLICE * CHUNK];
    float queries[2][SLICE * QUERY_TILE];
    float probs[QUERY_TILE][PROBS_STRIDE];
    float row_max[QUERY_TILE];
    float row_sum[QUERY_TILE];
    float rescale[QUERY_TILE];
    /* each query's position and output offset; -1 after the last query */
    int32_t position[QUERY_TILE];
    int32_t out[QUERY_TILE];
};
/* Return the first row of block `at`, where each sequence in turn is split into blocks of `rows_per_block` rows. Adds
 * the chunks of the preceding sequences to `chunks`. */
INLINE_FN int find_rows(const GpuAttention &a, int at, int rows_per_block, int *chunks) {
    for (int row = 0;;) {
        const int run = a.rows[row].run;
        const int some = (run + rows_per_block - 1) / rows_per_block;
        if (at < some) {
            return row + at * rows_per_block;
        }
        at -= some;
        *chunks += (a.rows[row].position + run + CHUNK - 1) / CHUNK;
        row += run;
    }
}
/* Return element `at` of a head's part of a page, which has d elements per position. In Q8_0, `scale` is the index of
 * its scale, after the data. */
INLINE_FN float unpacked(const uint8_t *part, int d, int at, int scale) {
    return NUMBER == Q8_0 ? f_mul(f_i8(part + at), f_bf16(part + PAGE * d + 2 * scale)) : number_at(part, at);
}
/* Unpack the KV cache to floats for 32 positions (x, across all chunks of all sequences) and one head (y). */
INLINE_FN void unpack_kv(const GpuAttention &a) {
    grid_dependency_wait();
    launch_dependents();
    int chunk = (int)blockIdx.x / (CHUNK / PAGE);
    int row = 0;
    for (int all; chunk >= (all = (a.rows[row].position + a.rows[row].run + CHUNK - 1) / CHUNK);
         row += a.rows[row].run) {
        chunk -= all;
    }
    const GpuRow &first = a.rows[row];
    const int thread = (int)threadIdx.x;
    const int page = (int)blockIdx.x % (CHUNK / PAGE);
    const int kv = (int)blockIdx.y;
    const int d = a.head_dim;
    const int value_dim = a.value_dim;
    const int begin = chunk * CHUNK + page * PAGE;
    const int n = first.position + first.run - begin;
    float *to =
        a.parts + ((int64_t)(blockIdx.x / (CHUNK / PAGE)) * a.kv_heads + kv) * unpacked_floats(a.head_dim, a.value_dim);
    const uint8_t *from = n > 0 ? page_of(a, first, begin) : 0;
    const uint8_t *keys = from + part_of(a, 0, kv);
    const uint8_t *values = from + part_of(a, 1, kv);
    for (int i = thread; i < d * PAGE; i += 256) {
        to[i / PAGE * CHUNK + page * PAGE + i % PAGE] =
            i % PAGE < n ? unpacked(keys, d, i, i / PAGE / BLOCK * PAGE + i % PAGE) : 0.f;
    }
    to += CHUNK * d + page * PAGE * VALUE_TILE;
    for (int i = thread; i < PAGE * value_dim; i += 256) {
        const int column = i % value_dim;
        to[(column / VALUE_TILE * CHUNK + i / value_dim) * VALUE_TILE + column % VALUE_TILE] =
            i / value_dim < n ? unpacked(values, value_dim, i, i / BLOCK) : 0.f;
    }
}
/* Transpose the queries for one block of attend_prefill(). */
INLINE_FN void transpose_queries(const GpuAttention &a) {
    grid_dependency_wait();
    launch_dependents();
    const int group = a.heads / a.kv_heads;
    const int heads_max = min_int(group, QUERY_TILE);
    const int parts = (group + heads_max - 1) / heads_max;
    const int rows_per_block = QUERY_TILE / heads_max;
    const int head = (int)blockIdx.x / parts * group + (int)blockIdx.x % parts * heads_max;
    const int heads = min_int(heads_max, ((int)blockIdx.x / parts + 1) * group - head);
    int chunks = 0;
    const int row = find_rows(a, (int)blockIdx.y, rows_per_block, &chunks);
    const int count = heads * min_int(rows_per_block, a.rows[row].first + a.rows[row].run - row);
    float *to = a.queries + ((int64_t)blockIdx.y * gridDim.x + blockIdx.x) * QUERY_TILE * a.head_dim;
    for (int i = (int)threadIdx.x; i < QUERY_TILE * a.head_dim / 4; i += 256) {
        const int place = i % QUERY_TILE; /* query `at` is stored in slot `place` */
        const int at = place % 8 * 8 + place / 8;
        const int j = i / QUERY_TILE * 4;
        const float4 q = at < count ? load_four(a.q + (int64_t)(row + at / heads) * a.q_stride +
                                                (int64_t)(head + at % heads) * a.head_dim + j)
                                    : float4{0, 0, 0, 0};
        to[j * QUERY_TILE + place] = q.x;
        to[(j + 1) * QUERY_TILE + place] = q.y;
        to[(j + 2) * QUERY_TILE + place] = q.z;
        to[(j + 3) * QUERY_TILE + place] = q.w;
    }
}
/* Accumulate SLICE more dimensions into 8 by 4 H scores. */
template <int H> INLINE_FN void score_slice(const float *queries, const float *keys, float (*sum)[8]) {
    UNROLL
    for (int j = 0; j < SLICE; j++) {
        const float4 y[2] = {load_four(queries + j * QUERY_TILE), load_four(queries + j * QUERY_TILE + 4)};
        const float4 x[2] = {load_four(keys + j * CHUNK),
                             H == 2 ? load_four(keys + j * CHUNK + CHUNK / 2) : float4{0, 0, 0, 0}};
        const float of[8] = {y[0].x, y[0].y, y[0].z, y[0].w, y[1].x, y[1].y, y[1].z, y[1].w};
        const float at[8] = {x[0].x, x[0].y, x[0].z, x[0].w, x[1].x, x[1].y, x[1].z, x[1].w};
        UNROLL
        for (int i = 0; i < 8; i++) {
            UNROLL
            for (int k = 0; k < 4 * H; k++) {
                sum[i][k] = fma_one(of[i], at[k], sum[i][k]);
            }
        }
    }
}
/* Turn a query's scores into softmax weights, like online_softmax(). ALL means that no position is masked. */
template <bool ALL> INLINE_FN void softmax_row(const GpuAttention &a, AttentionSmem *w, int at, int begin, int n) {
    const int side = (int)threadIdx.x % 32;
    const int own = w->position[at];
    const int least = ALL ? 0 : first_seen(a.window, own) - begin;
    const int till = ALL ? CHUNK : min_int(own + 1 - begin, n);
    float *probs = w->probs[at] + side * 4;
    float s[8];
    float highest = -INFINITY;
    UNROLL
    for (int h = 0; h < 2; h++) {
        const float4 f = load_four(probs + h * CHUNK / 2);
        s[4 * h] = f.x;
        s[4 * h + 1] = f.y;
        s[4 * h + 2] = f.z;
        s[4 * h + 3] = f.w;
    }
    if (!ALL) {
        UNROLL
        for (int k = 0; k < 8; k++) {
            const int t = side * 4 + k % 4 + k / 4 * CHUNK / 2;
            s[k] = t >= least && t < till ? s[k] : -INFINITY;
        }
    }
    if (!ALL && a.soft_cap > 0) {
#pragma unroll 1
        for (int k = 0; k < 8; k++) { /* rotates the values, so that capped() is emitted only once */
            const float first = s[0];
            UNROLL
            for (int i = 0; i < 7; i++) {
                s[i] = s[i + 1];
            }
            s[7] = first > -INFINITY ? capped(first, a.soft_cap) : first;
        }
    }
    UNROLL
    for (int k = 0; k < 8; k++) {
        highest = s[k] > highest ? s[k] : highest;
    }
    highest = warp_max_float(highest);
    const float before = w->row_max[at];
    const float now = highest > before ? highest : before;
    UNROLL
    for (int k = 0; k < 8; k++) {
        s[k] = !ALL && highest == -INFINITY ? 0.f : exp_negative(s[k] - now);
    }
    store_four(probs, s);
    store_four(probs + CHUNK / 2, s + 4);
    __syncwarp();
    if (side == 0) {
        w->rescale[at] = highest == -INFINITY ? 1.f : before == -INFINITY ? 0.f : exp_negative(before - now);
        w->row_max[at] = now;
    }
}

INLINE_FN void attend_prefill(const GpuAttention &a) {
    DYNAMIC_SMEM(smem);
    grid_dependency_wait();
    launch_dependents();
    const int group = a.heads / a.kv_heads;
    const int heads_max = min_int(group, QUERY_TILE);
    const int parts = (group + heads_max - 1) / heads_max;
    const int rows_per_block = QUERY_TILE / heads_max;
    const int head = (int)blockIdx.x / parts * group + (int)blockIdx.x % parts * heads_max;
    const int heads = min_int(heads_max, ((int)blockIdx.x / parts + 1) * group - head);
    const int block = (int)gridDim.y - 1 - (int)blockIdx.y; /* blocks with the longest context start first */
    int chunks = 0;
    const int row = find_rows(a, block, rows_per_block, &chunks);
    const int rows = min_int(rows_per_block, a.rows[row].first + a.rows[row].run - row);
    const int count = heads * rows;
    const int position = a.rows[row].position;
    const int end = position + rows;
    const int thread = (int)threadIdx.x;
    const int side = thread % 32;
    const int warp = thread / 32;
    const int value_dim = a.value_dim;
    /* A warp is arranged as 4 by 8 threads, so that neighbors read the same data. */
    const int own = warp % 2 * 4 + side / 16 * 2 + side % 2;
    const int place = warp / 2 * 8 + side % 16 / 2;
    const int from = warp / 2 * 32;
    AttentionSmem *w = (AttentionSmem *)(void *)smem;
    if (thread < QUERY_TILE) {
        w->row_max[thread] = -INFINITY;
        w->row_sum[thread] = 0;
        w->position[thread] = thread < count ? position + thread / heads : -1;
        w->out[thread] = thread < count ? ((row + thread / heads) * a.heads + head + thread % heads) * value_dim : -1;
    }
    const int start = first_seen(a.window, position) / CHUNK * CHUNK;
    const int slices = a.head_dim / SLICE;
    const int stride = a.kv_heads * unpacked_floats(a.head_dim, a.value_dim);
    const float *queries = a.queries + ((int64_t)block * gridDim.x + blockIdx.x) * QUERY_TILE * a.head_dim + thread * 4;
    const float *keys = a.parts +
                        ((int64_t)(chunks + start / CHUNK) * a.kv_heads + (int)blockIdx.x / parts) *
                            unpacked_floats(a.head_dim, a.value_dim) +
                        thread * 4; /* of this chunk */
    const SmemPointer kv = smem_pointer(w->kv[0] + thread * 4);
    const SmemPointer query_smem = smem_pointer(w->queries[0] + thread * 4);
    auto prefetch = [&](const float *from, int turn) {
        UNROLL
        for (int i = 0; i < SLICE / 4; i++) {
            cp_async_to(kv + 4 * (turn * SLICE * CHUNK + i * 1024), from + i * 1024);
        }
    };
    auto prefetch_queries = [&](int slice, int turn) {
        if (SLICE == 16 || thread < SLICE * 16) {
            cp_async_to(query_smem + 4 * turn * SLICE * QUERY_TILE, queries + slice * SLICE * QUERY_TILE);
        }
    };
    prefetch(keys, 0);
    prefetch_queries(0, 0);
    cp_async_commit();
    int turn = 0; /* the buffer that holds the next piece */
#pragma unroll 1
    for (int begin = start; begin < end; begin += CHUNK, keys += stride) {
        const int n = min_int(end - begin, CHUNK);
        const int pieces = (n + 2 * SLICE - 1) / (2 * SLICE);
        {
            float sum[8][8];
            UNROLL
            for (int i = 0; i < 64; i++) {
                sum[i / 8][i % 8] = 0;
            }
#pragma unroll 1
            for (int s = 0; s < slices; s++, turn ^= 1) {
                cp_async_wait<0>();
                __syncthreads();
                if (s + 1 < slices) {
                    prefetch(keys + (s + 1) * SLICE * CHUNK, turn ^ 1);
                    prefetch_queries(s + 1, turn ^ 1);
                } else {
                    prefetch(keys + CHUNK * a.head_dim, turn ^ 1);
                }
                cp_async_commit();
                if (from + CHUNK / 2 < n) {
                    score_slice<2>(w->queries[turn] + own * 8, w->kv[turn] + place * 4, sum);
                } else if (from < n) {
                    score_slice<1>(w->queries[turn] + own * 8, w->kv[turn] + place * 4, sum);
                }
            }
            UNROLL
            for (int i = 0; i < 8; i++) {
                store_four(w->probs[own + 8 * i] + place * 4, sum[i]);
                store_four(w->probs[own + 8 * i] + place * 4 + CHUNK / 2, sum[i] + 4);
            }
        }
        __syncthreads();
        /* Whether every query sees the whole chunk. */
        const bool all = begin + CHUNK <= position + 1 && !a.window && !(a.soft_cap > 0) && count == QUERY_TILE;
        if (all) {
#pragma unroll 2
            for (int i = 0; i < 8; i++) {
                softmax_row<true>(a, w, warp * 8 + i, begin, n);
            }
        } else {
#pragma unroll 1
            for (int i = 0; i < 8; i++) {
                softmax_row<false>(a, w, warp * 8 + i, begin, n);
            }
        }
        __syncwarp();
        UNROLL
        for (int i = 0; i < 4; i++) { /* 16 lanes, then the order of sum_of() */
            const int at = warp * 8 + side / 16 * 4 + i;
            float s = 0;
            UNROLL
            for (int t = 0; t < CHUNK; t += PANEL) {
                s += w->probs[at][t + side % 16];
            }
            UNROLL
            for (int away = 8; away; away /= 2) {
                s += __shfl_xor_sync(0xffffffffu, s, away);
            }
            if (side % 16 == 0 && s != 0) {
                w->row_sum[at] = fma_one(w->row_sum[at], w->rescale[at], s);
            }
        }
        NO_UNROLL
        for (int tile = 0; tile < value_dim; tile += VALUE_TILE) {
            const float *values = keys + CHUNK * (a.head_dim + tile);
            const int column = tile + place * 4;
            float sum[8][4];
            UNROLL
            for (int i = 0; i < 32; i++) {
                sum[i / 4][i % 4] = 0;
            }
#pragma unroll 1
            for (int s = 0; s < pieces; s++, turn ^= 1) {
                cp_async_wait<0>();
                __syncthreads();
                if (s + 1 < pieces) {
                    prefetch(values + (s + 1) * SLICE * CHUNK, turn ^ 1);
                } else if (tile + VALUE_TILE < value_dim) {
                    prefetch(values + CHUNK * VALUE_TILE, turn ^ 1);
                } else if (begin + CHUNK < end) {
                    prefetch(keys + stride, turn ^ 1);
                    prefetch_queries(0, turn ^ 1);
                }
                cp_async_commit();
                if (column >= value_dim) {
                    continue;
                }
                const float *now = w->kv[turn] + place * 4;
                const float *probs_at = w->probs[own] + s * 2 * SLICE;
#pragma unroll 4
                for (int t = 0; t < 2 * SLICE; t += 4) {
                    float4 x[4];
                    float4 y[8];
                    UNROLL
                    for (int k = 0; k < 4; k++) {
                        x[k] = load_four(now + (t + k) * VALUE_TILE);
                    }
                    UNROLL
                    for (int i = 0; i < 8; i++) {
                        y[i] = load_four(probs_at + 8 * i * PROBS_STRIDE + t);
                    }
                    UNROLL
                    for (int k = 0; k < 4; k++) {
                        UNROLL
                        for (int i = 0; i < 8; i++) {
                            const float of = k == 0 ? y[i].x : k == 1 ? y[i].y : k == 2 ? y[i].z : y[i].w;
                            sum[i][0] = fma_one(of, x[k].x, sum[i][0]);
                            sum[i][1] = fma_one(of, x[k].y, sum[i][1]);
                            sum[i][2] = fma_one(of, x[k].z, sum[i][2]);
                            sum[i][3] = fma_one(of, x[k].w, sum[i][3]);
                        }
                    }
                }
            }
            if (column >= value_dim) {
                continue;
            }
            float4 was[8]; /* the result of the earlier chunks */
            UNROLL
            for (int i = 0; i < 8; i++) {
                const int at = w->out[own + 8 * i];
                was[i] = begin == start || at < 0 ? float4{0, 0, 0, 0} : load_four(a.attn_out + at + column);
            }
            UNROLL
            for (int i = 0; i < 8; i++) {
                const int at = w->out[own + 8 * i];
                const float rescale = w->rescale[own + 8 * i];
                const float y[4] = {fma_one(was[i].x, rescale, sum[i][0]), fma_one(was[i].y, rescale, sum[i][1]),
                                    fma_one(was[i].z, rescale, sum[i][2]), fma_one(was[i].w, rescale, sum[i][3])};
                if (at >= 0) {
                    store_four(a.attn_out + at + column, y);
                }
            }
        }
    }
    __syncthreads();
    NO_UNROLL
    for (int i = 4 * thread; i < (count * value_dim + 127) / 128 * 128; i += 4 * 256) {
        const int q = i / value_dim;
        const int at = q < count ? w->out[q] + i % value_dim : -1;
        float y[4] = {0, 0, 0, 0};
        if (at >= 0) {
            load_four(a.attn_out + at, y);
            end_mixture<4>(a, row + q / heads, head + q % heads, i % value_dim, y, w->row_max[q], w->row_sum[q]);
        }
        quantize_fours(y, a.q8 && at >= 0 ? a.q8 + at / BLOCK : 0);
    }
}
