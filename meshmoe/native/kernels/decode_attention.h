/* Decode attention on tensor cores, for few rows. The arithmetic is that of ../source/attention/codes.h, in which
 * chunks do not depend on each other.
 *
 * attend_decode() has a block of 256 threads for up to eight heads that share a KV head (x), one chunk (y) and one row
 * (z). The chunk loads while the previous kernel is still running. merge_chunks() then adds the chunks in order.
 *
 * Where shared memory allows it, a launch is `fused`: the blocks prepare Q, K and V themselves unless these are
 * `placed`, and finish a context of one chunk without merge_chunks(). */
#pragma once
#include "kv_pieces.h"

/* Return a chunk's result for a head: its top score, the sums of its weights and of its sizes, and from PART_SUMS on
 * the exact sums of its weighted values. */
INLINE_FN float *part_of(const GpuAttention &a, int head, int chunk) {
    return a.parts + (((int64_t)blockIdx.z * a.heads + head) * a.chunks + chunk) * (PART_SUMS + a.value_dim);
}

/* The shared memory of fixed size. The queries, what a fused launch needs, and the pieces follow it. */
struct __align__(16) DecodeSmem {
    ChunkSteps steps;
    float scores[DECODE_HEADS][CODE_CHUNK + 4];     /* later the weights */
    uint16_t weights[DECODE_HEADS][CODE_CHUNK + 8]; /* as codes */
    float summaries[DECODE_HEADS][PART_SUMS];
};
static_assert(sizeof(DecodeSmem) == DECODE_SMEM_BYTES, "the host knows the size");

/* Turn a head's scores into weights, of which it sees places [from, till). Called by a whole warp. */
INLINE_FN void weigh_chunk(const GpuAttention &a, DecodeSmem &own, int head, int from, int till) {
    const int lane = warp_lane();
    float *scores = own.scores[head];
    float s[CODE_CHUNK / 32];
    float top = NOTHING_SEEN;
    FOR_EACH_LANE (i, 0, a.soft_cap > 0 ? till : 0) {
        scores[i] = capped(scores[i], a.soft_cap * LOG2_E);
    }
    auto sees = [&](int place) { return place >= from && place < till; };
    UNROLL
    for (int i = 0; i < CODE_CHUNK / 32; i++) {
        s[i] = scores[lane + 32 * i];
        top = sees(lane + 32 * i) ? fmaxf(top, s[i]) : top;
    }
    top = ceilf(warp_max_float(top));
    float sum = 0; /* a lane of the weights' sum in the first 16 threads, and of the sizes' in the others */
    UNROLL
    for (int i = 0; i < CODE_CHUNK / 32; i++) {
        const int place = lane + 32 * i;
        const float weight = sees(place) ? weight_of(s[i], top) : 0.f;
        s[i] = sees(place) ? weight * own.steps.value[place] : 0.f;
        const float other = __shfl_xor_sync(ALL_LANES, lane < 16 ? s[i] : weight, 16);
        sum = lane < 16 ? sum + weight + other : sum + other + s[i];
    }
    sum += __shfl_xor_sync(ALL_LANES, sum, 8);
    UNROLL
    for (int away = 1; away < 8; away *= 2) {
        sum += __shfl_xor_sync(ALL_LANES, sum, away);
    }
    const float other = __shfl_xor_sync(ALL_LANES, sum, 16);
    const float factor = codes_per_size(lane < 16 ? other : sum) * 0x1p-24f;
    UNROLL
    for (int i = 0; i < CODE_CHUNK / 32; i++) {
        own.weights[head][lane + 32 * i] = (uint16_t)pack_halves(s[i] * factor, 0);
    }
    if (lane == 0) {
        *(float4 *)(void *)own.summaries[head] = float4{top, sum, other, 0};
    }
}
/* Add the products of a warp's 16 positions of a piece, which has up to `dims` dimensions, and eight queries. `codes`
 * are those of this thread's query. */
INLINE_FN void score_piece(const uint8_t *piece, int dims, const uint8_t *codes, float *sums) {
    UNROLL
    for (int i = 0; i < PIECE_DIMS / 16; i++) {
        if (16 * i < dims) {
            const uint2 query = ((const uint2 *)(const void *)codes)[i / 2 * 8 + warp_lane() % 4 * 2 + i % 2];
            uint32_t keys[4];
            load_matrices<false>(keys, tile_in(piece, 16 * warp_index(), 16 * i), PIECE_PITCH);
            const uint32_t by_columns[4] = {keys[0], keys[2], keys[1], keys[3]};
            mma_f16(sums, by_columns, query.x, query.y);
        }
    }
}
/* Add the products of 16 columns of a piece, from `dim` on, and the weights of eight heads for the places before
 * `till`. */
INLINE_FN void mix_piece(const uint8_t *piece, int dim, int till, const DecodeSmem &own, float *sums) {
    const uint32_t *weights = (const uint32_t *)(const void *)own.weights[warp_lane() / 4] + warp_lane() % 4;
    UNROLL
    for (int j = 0; j < CODE_CHUNK / 16; j++) {
        if (16 * j < till) {
            uint32_t values[4];
            load_matrices<true>(values, tile_in(piece, 16 * j, dim), PIECE_PITCH);
            const uint32_t by_columns[4] = {values[0], values[2], values[1], values[3]};
            mma_f16(sums, by_columns, weights[8 * j], weights[8 * j + 4]);
        }
    }
}
/* Finish the heads of a context of one chunk, whose exact sums are [heads][value dim]. */
INLINE_FN void finish_chunk(const GpuAttention &a, int row, int head, int heads, const DecodeSmem &own,
                            const float *sums) {
    const int all = heads * a.value_dim;
    NO_UNROLL
    for (int i = 4 * (int)threadIdx.x; i < (all + 127) / 128 * 128; i += 4 * 256) {
        float y[4] = {0, 0, 0, 0};
        if (i < all) {
            const float4 summary = load_four(own.summaries[i / a.value_dim]);
            Softmax softmax = {NOTHING_SEEN, 0};
            const float now = add_chunk(&softmax, summary.x, summary.y, summary.z).now * PRODUCT_SCALE;
            UNROLL
            for (int c = 0; c < 4; c++) {
                y[c] = fma_one(sums[i + c], now, 0.f);
            }
            finish_outputs<4>(a, row, head + i / a.value_dim, i % a.value_dim, softmax, y);
        }
        quantize_fours(y, a.q8 && i < all ? a.q8 + (output_at(a, row, head) + i) / BLOCK : 0);
    }
}

/* Add the position bias to a head's scores, the first of which is `distance` before the query. Called by a warp. */
INLINE_FN void bias_chunk(const GpuAttention &a, int row, int head, int distance, float *scores) {
    enum { EACH = CODE_CHUNK / 32 };
    float own[EACH];
    int distances[EACH];
    UNROLL
    for (int i = 0; i < EACH; i++) {
        own[i] = scores[warp_lane() + 32 * i];
        distances[i] = distance - warp_lane() - 32 * i;
    }
    add_bias<EACH>(a.bias, relative_state(a.bias, row, head), distances, LOG2_E, own);
    UNROLL
    for (int i = 0; i < EACH; i++) {
        scores[warp_lane() + 32 * i] = own[i];
    }
}

INLINE_FN void attend_decode(GpuAttention a) {
    KNOWN_ATTENTION(a);
    DYNAMIC_SMEM(smem);
    if (NUMBER == F32) {
        return; /* never launched, so it need not be compiled */
    }
    const int warp = uniform(warp_index());
    const int lane = warp_lane();
    const int group = a.heads / a.kv_heads;
    const int parts = (group + a.tile_heads - 1) / a.tile_heads;
    const int kv = (int)blockIdx.x / parts;
    const int head = kv * group + (int)blockIdx.x % parts * a.tile_heads;
    const int heads = min_int(a.tile_heads, (kv + 1) * group - head);
    const int r = a.first_row + (int)blockIdx.z;
    if (a.is_sparse) {
        grid_dependency_wait(); /* the previous kernel writes the rows */
    }
    const GpuRow &row = rows_of(a, kv)[r];
    const int position = uniform(row.position);
    const int seen = first_seen(a.window, position);
    const int begin = (seen / CODE_CHUNK + (int)blockIdx.y) * CODE_CHUNK;
    const int last = a.ahead ? uniform(last_seen(a, row, position)) : position;
    if (begin > last) {
        return;
    }
    const int till = min_int(last + 1 - begin, CODE_CHUNK);
    const bool writes_record = !a.placed && position < begin + CODE_CHUNK;
    const bool finishes = a.fused && a.chunks == 1;

    const int widest = max_int(a.head_dim, a.value_dim);
    DecodeSmem &own = *(DecodeSmem *)(void *)smem;
    uint8_t *queries = smem + sizeof own;
    uint8_t *record = queries + DECODE_HEADS * query_bytes_of(a);
    float (*tables)[FUSED_DIM_MAX] = (float (*)[FUSED_DIM_MAX])(void *)(record + record_bytes_of(a));
    float *vectors = tables[4]; /* a head for each warp; finally the exact sums */
    uint8_t *buffers = record + (a.fused ? fused_smem_bytes(record_bytes_of(a), widest) : 0);

    KvPieces pieces = {a, a.latent ? pieces_of(a.value_dim) : 0, pieces_of(key_dim_of(a)), 0};
    const int score_pieces = pieces.latent_pieces + pieces.key_pieces;
    const int all_pieces = score_pieces + pieces_of(a.value_dim);
    pieces.select(row, a.is_sparse && row.topk_indices, kv, begin, seen, last + a.placed,
                  pieces.page_at(row, begin, last + 1));
    const HeadTables staged = a.placed ? HeadTables{} : head_tables(a, row).staged(a, tables);
    if (a.placed && begin + CODE_CHUNK > a.rows[row.first].position) {
        grid_dependency_wait(); /* the previous kernel writes to these pages */
    }
    const int stages = CAN_BE_COMPACT ? a.stages : 2;
    auto buffer_of = [&](int piece) { return buffers + (piece & (stages * a.stage_pieces - 1)) * PIECE_BYTES; };
    auto copy_pieces = [&](int first, int count) {
        NO_UNROLL
        for (int piece = first; piece < min_int(first + count, all_pieces); piece++) {
            pieces.copy(piece, buffer_of(piece));
        }
        cp_async_commit();
    };
    /* Return the address of the next piece. At the start of a stage, wait for it and start copying the next. A single
     * stage can be copied only when the previous one has been read. */
    auto arrive = [&](int piece) {
        if ((piece & (a.stage_pieces - 1)) == 0) {
            if (stages == 1 && piece) {
                __syncthreads();
                copy_pieces(piece, a.stage_pieces);
            }
            cp_async_wait<0>();
            NO_UNROLL
            for (int i = piece; writes_record && i < min_int(piece + a.stage_pieces, all_pieces); i++) {
                pieces.insert(i, buffer_of(i), till - 1, record);
            }
            __syncthreads();
            copy_pieces(piece + a.stage_pieces, stages == 2 && piece ? a.stage_pieces : 0);
        }
        return buffer_of(piece);
    };
    pieces.copy_steps(own.steps);
    copy_pieces(0, stages * a.stage_pieces);
    __syncthreads();
    grid_dependency_wait();
    launch_dependents();

    if (a.placed) {
        for (int i = 16 * (int)threadIdx.x; i < heads * query_bytes_of(a); i += 16 * 256) {
            cp_async(queries + i, query_of(a, r, head) + i);
        }
        cp_async_commit();
    }
    NO_UNROLL
    for (int i = warp; !a.placed && i < heads + 2 * writes_record; i += 8) {
        const int part = i < heads ? QUERY : i == heads ? KEY : VALUE;
        float *x = vectors + warp * widest;
        __syncwarp();
        load_head(a, r, part, part == QUERY ? head + i : kv, x);
        prepare_head(a, staged, part, kv, x);
        if (part == QUERY) {
            write_query(a, false, x, queries + i * query_bytes_of(a));
        } else {
            write_record(a, part == VALUE, x, record);
        }
    }
    if (writes_record) {
        __syncthreads();
        const float *steps = (const float *)(const void *)(record + steps_at(NUMBER, a.head_dim, a.value_dim));
        if (threadIdx.x == 0) {
            own.steps.key[till - 1] = steps[0];
            own.steps.value[till - 1] = steps[1];
        }
    }

    /* Thread 4 g + t supplies query g, and receives rows g and g + 8 of its warp's tile for queries 2 t and 2 t + 1. */
    const uint8_t *codes = queries + min_int(lane / 4, heads - 1) * query_bytes_of(a);
    float latent_sums[4] = {0, 0, 0, 0};
    float key_sums[4] = {0, 0, 0, 0};
    NO_UNROLL
    for (int i = 0; i < pieces.latent_pieces; i++) {
        const uint8_t *piece = arrive(i);
        const int dims = 16 * warp < till ? a.value_dim - i * PIECE_DIMS : 0;
        score_piece(piece, dims, codes + query_codes_at(a, true) + 2 * i * PIECE_DIMS, latent_sums);
    }
    NO_UNROLL
    for (int i = 0; i < pieces.key_pieces; i++) {
        const uint8_t *piece = arrive(pieces.latent_pieces + i);
        const int dims = 16 * warp < till ? key_dim_of(a) - i * PIECE_DIMS : 0;
        score_piece(piece, dims, codes + query_codes_at(a, false) + 2 * i * PIECE_DIMS, key_sums);
    }
    UNROLL
    for (int i = 0; i < 4; i++) {
        const int query = lane % 4 * 2 + i % 2;
        const int place = 16 * warp + lane / 4 + i / 2 * 8;
        const float *steps = (const float *)(const void *)(queries + query * query_bytes_of(a));
        const float of_key = key_sums[i] * own.steps.key[place];
        own.scores[query][place] = a.latent
                                       ? fma_one(of_key, steps[0], latent_sums[i] * own.steps.value[place] * steps[1])
                                       : of_key * steps[0];
    }
    __syncthreads();
    if (warp < heads) {
        if (a.bias.extent && position - begin - CODE_CHUNK < a.bias.extent) {
            bias_chunk(a, r, head + warp, position - begin, own.scores[warp]);
        }
        weigh_chunk(a, own, warp, seen - begin, till);
    }
    if (writes_record && head == kv * group && 7 - warp < (record_bytes_of(a) + 511) / 512) {
        uint4 *to = (uint4 *)(void *)record_in(a, page_of(a, row, position), kv, position);
        if (const int i = 32 * (7 - warp) + lane; i < record_bytes_of(a) / 16) {
            to[i] = ((const uint4 *)(const void *)record)[i];
        }
    }
    __syncthreads();

    NO_UNROLL
    for (int i = 0; i < all_pieces - score_pieces; i++) {
        const uint8_t *piece = arrive(score_pieces + i);
        const int dim = (16 * warp - i * PIECE_DIMS) & 127; /* the warps take tiles of 16 columns in turn */
        if (dim >= PIECE_DIMS || i * PIECE_DIMS + dim >= a.value_dim) {
            continue;
        }
        float sums[4] = {0, 0, 0, 0};
        mix_piece(piece, dim, till, own, sums);
        UNROLL
        for (int j = 0; j < 4; j++) {
            const int query = lane % 4 * 2 + j % 2;
            const int column = i * PIECE_DIMS + dim + lane / 4 + j / 2 * 8;
            if (query < heads && column < a.value_dim && finishes) {
                vectors[query * a.value_dim + column] = sums[j];
            } else if (query < heads && column < a.value_dim) {
                part_of(a, head + query, (int)blockIdx.y)[PART_SUMS + column] = sums[j];
            }
        }
    }
    if (finishes) {
        __syncthreads();
        finish_chunk(a, r, head, heads, own, vectors);
    } else if (threadIdx.x < heads) {
        store_four(part_of(a, head + (int)threadIdx.x, (int)blockIdx.y), own.summaries[threadIdx.x]);
    }
}

/* Return the maximum of x over the earlier threads of a warp, and set `all` to the maximum over the whole warp. */
INLINE_FN float max_before(float x, float *all) {
    float before = NOTHING_SEEN;
    UNROLL
    for (int away = 1; away < 32; away *= 2) {
        const float other = __shfl_xor_sync(ALL_LANES, x, away);
        before = warp_lane() & away ? fmaxf(before, other) : before;
        x = fmaxf(x, other);
    }
    *all = x;
    return before;
}
/* Add the chunks of 32 columns (x) of a head (y) and a row (z), and finish them. In each round, every thread loads one
 * chunk and computes its shares, which leaves only two dependent operations per chunk to the first warp. */
INLINE_FN void merge_chunks(GpuAttention a) {
    KNOWN_ATTENTION(a);
    DYNAMIC_SMEM(smem);
    __shared__ float warp_tops[8];
    const int thread = (int)threadIdx.x;
    const int threads = (int)blockDim.x;
    const int head = (int)blockIdx.y;
    const int r = a.first_row + (int)blockIdx.z;
    const int first_column = 32 * (int)blockIdx.x;
    /* attend_decode() has waited for all kernels before it, and the next kernel reads only its weights early. */
    launch_dependents();
    const GpuRow &row = rows_of(a, head / (a.heads / a.kv_heads))[r];
    const int position = row.position;
    const int chunks = last_seen(a, row, position) / CODE_CHUNK + 1 - first_seen(a.window, position) / CODE_CHUNK;
    float *sums = (float *)(void *)smem;                       /* [threads][32] */
    float4 *factors = (float4 *)(void *)(sums + 32 * threads); /* before, now, and the chunk's part of the total */
    Softmax softmax = {NOTHING_SEEN, 0};
    float y = 0;
    grid_dependency_wait();
    NO_UNROLL
    for (int first = 0; first < chunks; first += threads) {
        const int count = min_int(threads, chunks - first);
        for (int i = 4 * thread; i < 32 * count; i += 4 * threads) {
            if (first_column + i % 32 < a.value_dim) {
                cp_async(sums + i, part_of(a, head, first + i / 32) + PART_SUMS + first_column + i % 32);
            }
        }
        cp_async_commit();
        const float4 summary =
            thread < count ? load_four(part_of(a, head, first + thread)) : float4{NOTHING_SEEN, 0, 0, 0};
        float warp_top;
        Softmax own = {fmaxf(max_before(summary.x, &warp_top), softmax.top), 0};
        if (warp_lane() == 0) {
            warp_tops[warp_index()] = warp_top;
        }
        __syncthreads();
        for (int i = 0; i < threads / 32; i++) {
            own.top = i < warp_index() ? fmaxf(own.top, warp_tops[i]) : own.top;
            softmax.top = fmaxf(softmax.top, warp_tops[i]);
        }
        /* The total is the weights' sum times a power of two, so adding it later equals add_chunk()'s fma. */
        const ChunkShares shares = add_chunk(&own, summary.x, summary.y, summary.z);
        factors[thread] = float4{shares.before, shares.now * PRODUCT_SCALE, own.total, 0};
        cp_async_wait<0>();
        __syncthreads();
#pragma unroll 16
        for (int i = 0; i < (thread < 32 ? count : 0); i++) {
            const float4 f = factors[i];
            y = fma_one(sums[32 * i + thread], f.y, y * f.x);
            softmax.total = f.z + softmax.total * f.x;
        }
        __syncthreads();
    }
    const int column = first_column + thread;
    if (thread < 32 && column < a.value_dim) {
        finish_outputs<1>(a, r, head, column, softmax, &y);
        if (a.q8) { /* set only if heads are whole blocks of 32 */
            quantize_block(y, a.q8 + (output_at(a, r, head) + column) / BLOCK);
        }
    }
}
