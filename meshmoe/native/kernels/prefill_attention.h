/* Prefill attention on tensor cores. The arithmetic is that of ../source/attention/codes.h, whose long sums are exact
 * in any order.
 *
 * A block of 256 threads takes up to 128 queries that share a KV head, which are heads of one group in consecutive
 * rows, and up to 256 of their columns. It goes through the chunks in order. A warp has 16 queries, of which thread
 * 4 g + t has queries g and g + 8. Its scores, weights and outputs stay in registers. */
#pragma once
#include "kv_pieces.h"

/* The sizes for which the kernel is compiled: X(key dim, value dim, is latent) in ascending order. A layer uses the
 * first that is large enough. */
#if !defined(HEAD_SHAPES)
#define HEAD_SHAPES(X) X(128, 128, false)
#endif
/* Whether the kernel can add a relative position bias, which takes registers even where it is not used. */
#if !defined(POSITION_BIAS)
#define POSITION_BIAS 0
#endif

/* Return the first row of tile `at`, where each sequence in turn is split into tiles. */
INLINE_FN int first_row_of(const GpuAttention &a, int at) {
    if (a.tile_rows == 1) {
        return at;
    }
    for (int row = 0;;) {
        const int run = a.rows[row].run;
        const int tiles = (run + a.tile_rows - 1) / a.tile_rows;
        if (at < tiles) {
            return row + at * a.tile_rows;
        }
        at -= tiles;
        row += run;
    }
}

typedef float ChunkScores[CODE_CHUNK / 8][4];

/* A thread's codes of DIMS dimensions of its two queries. */
template <int DIMS> struct QueryCodes {
    uint32_t of[(DIMS + 31) / 32 * 2][4];

    /* Load them from `offset` on, where the queries have `dims` more dimensions. */
    HERE_IN void load(const uint8_t *const *queries, int offset, int dims) {
        UNROLL
        for (int i = 0; i < (DIMS + 31) / 32; i++) {
            UNROLL
            for (int h = 0; h < 2; h++) {
                const uint4 *from = (const uint4 *)(const void *)(queries[h] + offset) + 4 * i + warp_lane() % 4;
                const uint4 codes = 32 * i < dims ? *from : uint4{0, 0, 0, 0};
                of[2 * i][h] = codes.x;
                of[2 * i][2 + h] = codes.y;
                of[2 * i + 1][h] = codes.z;
                of[2 * i + 1][2 + h] = codes.w;
            }
        }
    }
};
/* Add the products of up to `dims` dimensions of the queries and the first 8 N places of a piece. */
template <int N>
INLINE_FN void add_scores(const uint32_t (*queries)[4], const uint8_t *piece, int dims, float (&sums)[N][4]) {
    UNROLL
    for (int i = 0; i < PIECE_DIMS / 16; i++) {
        if (16 * i < dims) {
            add_tile_products<false, N / 2, PIECE_PITCH>(sums, queries[i], tile_in(piece, 0, 16 * i), 8 * N);
        }
    }
}
/* Turn the exact sums of add_scores() into scores, or if ADD, add them to the scores so far. */
template <bool ADD, int N>
INLINE_FN void scale_scores(float (&sums)[N][4], const float *steps, const float *query_steps, float (*to)[4]) {
    finish_tile_products(sums);
    UNROLL
    for (int n = 0; n < N; n++) {
        const float2 pair = *(const float2 *)(const void *)(steps + 8 * n + warp_lane() % 4 * 2);
        UNROLL
        for (int i = 0; i < 4; i++) {
            const float sum = sums[n][i] * (i % 2 ? pair.y : pair.x);
            to[n][i] = ADD ? fma_one(sum, query_steps[i / 2], to[n][i]) : sum * query_steps[i / 2];
        }
    }
}
/* Add the position bias to the scores of a thread's query h. The chunk begins `distance` before that query. */
INLINE_FN void bias_scores(const GpuBias &bias, const float *state, const int h, int distance, ChunkScores &s) {
    enum { AT_ONCE = 16 };
    UNROLL
    for (int first = 0; first < CODE_CHUNK / 8; first += AT_ONCE / 2) {
        float own[AT_ONCE];
        int distances[AT_ONCE];
        UNROLL
        for (int i = 0; i < AT_ONCE; i++) {
            own[i] = s[first + i / 2][2 * h + i % 2];
            distances[i] = distance - 8 * (first + i / 2) - warp_lane() % 4 * 2 - i % 2;
        }
        add_bias<AT_ONCE>(bias, state, distances, LOG2_E, own);
        UNROLL
        for (int i = 0; i < AT_ONCE; i++) {
            s[first + i / 2][2 * h + i % 2] = own[i];
        }
    }
}
/* chunk_sum(), where thread t of four holds lanes 2 t, 2 t + 1, 2 t + 8 and 2 t + 9. */
INLINE_FN float quad_sum(const float *lanes) {
    float sum = (lanes[0] + lanes[2]) + (lanes[1] + lanes[3]);
    sum += __shfl_xor_sync(ALL_LANES, sum, 1);
    return sum + __shfl_xor_sync(ALL_LANES, sum, 2);
}

/* The softmax of a thread's two queries. */
struct PrefillSoftmax {
    Softmax of[2];
    ChunkShares shares[2];                /* of the current chunk */
    uint32_t weights[CODE_CHUNK / 16][4]; /* its weights as codes */

    /* Add a chunk. If MASKED, query h sees only its places in [from[h], till[h]). */
    template <bool MASKED>
    HERE_IN void add(ChunkScores &s, const float *value_steps, const int *from, const int *till) {
        const int column = warp_lane() % 4 * 2;
        auto sees = [&](int n, int i) {
            return !MASKED || (8 * n + i % 2 >= from[i / 2] - column && 8 * n + i % 2 < till[i / 2] - column);
        };
        float top[4] = {NOTHING_SEEN, NOTHING_SEEN, NOTHING_SEEN, NOTHING_SEEN};
        UNROLL
        for (int n = 0; n < CODE_CHUNK / 8; n++) {
            UNROLL
            for (int i = 0; i < 4; i++) {
                top[i] = sees(n, i) ? fmaxf(top[i], s[n][i]) : top[i];
            }
        }
        UNROLL
        for (int h = 0; h < 2; h++) {
            float highest = fmaxf(top[2 * h], top[2 * h + 1]);
            highest = fmaxf(highest, __shfl_xor_sync(ALL_LANES, highest, 1));
            top[h] = ceilf(fmaxf(highest, __shfl_xor_sync(ALL_LANES, highest, 2)));
        }
        float weight_lanes[2][4] = {};
        float size_lanes[2][4] = {};
        UNROLL
        for (int n = 0; n < CODE_CHUNK / 8; n++) {
            const float2 steps = *(const float2 *)(const void *)(value_steps + 8 * n + column);
            UNROLL
            for (int i = 0; i < 4; i++) {
                const float weight = weight_of(s[n][i], top[i / 2]);
                s[n][i] = sees(n, i) ? weight * (i % 2 ? steps.y : steps.x) : 0.f;
                weight_lanes[i / 2][n % 2 * 2 + i % 2] += sees(n, i) ? weight : 0.f;
                size_lanes[i / 2][n % 2 * 2 + i % 2] += s[n][i];
            }
        }
        UNROLL
        for (int h = 0; h < 2; h++) {
            const float sizes = quad_sum(size_lanes[h]);
            const float factor = codes_per_size(sizes) * 0x1p-24f;
            shares[h] = add_chunk(of + h, top[h], quad_sum(weight_lanes[h]), sizes);
            shares[h].now *= PRODUCT_SCALE;
            UNROLL
            for (int n = 0; n < CODE_CHUNK / 8; n++) {
                weights[n / 2][n % 2 * 2 + h] = pack_halves(s[n][2 * h] * factor, s[n][2 * h + 1] * factor);
            }
        }
    }
    /* Add the weighted values of up to `dims` columns of a piece to the outputs, which have been rescaled. */
    HERE_IN void add_values(const uint8_t *piece, int dims, float (*out)[4]) const {
        float sums[PIECE_DIMS / 8][4] = {};
        UNROLL
        for (int j = 0; j < CODE_CHUNK / 16; j++) {
            add_tile_products<true, PIECE_DIMS / 16, PIECE_PITCH>(sums, weights[j], tile_in(piece, 16 * j, 0), dims);
        }
        finish_tile_products(sums);
        UNROLL
        for (int n = 0; n < PIECE_DIMS / 8; n++) {
            UNROLL
            for (int i = 0; i < 4 && 8 * n < dims; i++) {
                out[n][i] = fma_one(sums[n][i], shares[i / 2].now, out[n][i]);
            }
        }
    }
};

/* The queries and columns of a thread block. */
struct QueryTile {
    int kv;
    int head; /* the first head, row and column */
    int row;
    int column;
    int heads;
    int rows;

    HERE_IN QueryTile(const GpuAttention &a) {
        const int group = a.heads / a.kv_heads;
        const int parts = (group + a.tile_heads - 1) / a.tile_heads;
        const int column_tiles = (a.value_dim + VALUE_TILE - 1) / VALUE_TILE;
        const int part = (int)blockIdx.x / column_tiles;
        column = (int)blockIdx.x % column_tiles * VALUE_TILE;
        kv = part / parts;
        head = kv * group + part % parts * a.tile_heads;
        heads = min_int(a.tile_heads, (kv + 1) * group - head);
        /* the longest contexts start first */
        row = first_row_of(a, a.first_row + (int)gridDim.y - 1 - (int)blockIdx.y);
        rows = a.tile_rows == 1 ? 1 : min_int(a.tile_rows, a.rows[row].first + a.rows[row].run - row);
    }
    HERE_IN int count() const { return heads * rows; }
};

/* Finish and store a piece's worth of a warp's outputs. They pass through shared memory, so that a thread gets
 * adjacent columns. */
INLINE_FN void store_piece(const GpuAttention &a, const QueryTile &tile, int first_column, int dims,
                           const float (*out)[4], const Softmax *softmax, uint8_t *smem) {
    enum { PITCH = PIECE_DIMS + 4 };
    float (*rows)[PITCH] = (float (*)[PITCH])(void *)smem + 16 * warp_index();
    const int lane = warp_lane();
    __syncwarp();
    UNROLL
    for (int h = 0; h < 2; h++) {
        float *to = rows[lane / 4 + 8 * h];
        UNROLL
        for (int n = 0; n < PIECE_DIMS / 8; n++) {
            if (8 * n < dims) {
                *(float2 *)(void *)(to + 8 * n + lane % 4 * 2) = make_float2(out[n][2 * h], out[n][2 * h + 1]);
            }
        }
        if (lane % 4 == 0) {
            *(float2 *)(void *)(to + PIECE_DIMS) = make_float2(softmax[h].top, softmax[h].total);
        }
    }
    __syncwarp();
    NO_UNROLL
    for (int i = 4 * lane; i < 16 * PIECE_DIMS; i += 4 * 32) {
        const float *from = rows[i / PIECE_DIMS];
        const int query = 16 * warp_index() + i / PIECE_DIMS;
        const int row = tile.row + query / tile.heads;
        const int head = tile.head + query % tile.heads;
        const int column = first_column + i % PIECE_DIMS;
        const bool exists = query < tile.count() && column < a.value_dim;
        float y[4] = {0, 0, 0, 0};
        if (exists) {
            load_four(from + i % PIECE_DIMS, y);
            finish_outputs<4>(a, row, head, column, Softmax{from[PIECE_DIMS], from[PIECE_DIMS + 1]}, y);
        }
        if (a.q8) {
            quantize_fours(y, exists ? a.q8 + (output_at(a, row, head) + column) / BLOCK : 0);
        }
    }
}

template <int KEY_DIM, int VALUE_DIM, bool LATENT> INLINE_FN void attend_tile(GpuAttention a) {
    enum {
        COLUMNS = VALUE_DIM < VALUE_TILE ? VALUE_DIM : VALUE_TILE,
        LATENT_PIECES = LATENT ? (VALUE_DIM + PIECE_DIMS - 1) / PIECE_DIMS : 0,
        KEY_PIECES = (KEY_DIM + PIECE_DIMS - 1) / PIECE_DIMS,
        VALUE_PIECES = (COLUMNS + PIECE_DIMS - 1) / PIECE_DIMS,
        PIECES = LATENT_PIECES + KEY_PIECES + VALUE_PIECES,
        STAGE_PIECES = prefill_stage_pieces(SHARED_BYTES),
        ADDS_KEYS_IN_PARTS = LATENT && KEY_PIECES == 1, /* the registers do not hold two sets of scores */
        KEEPS_QUERIES = !LATENT && KEY_DIM <= 128 /* larger ones do not fit in registers, and are read for each piece */
    };
    DYNAMIC_SMEM(smem);
    a.latent = LATENT;
    ChunkSteps *all_steps = (ChunkSteps *)(void *)(smem + 2 * STAGE_PIECES * PIECE_BYTES);
    const QueryTile tile(a);
    GpuRow row = rows_of(a, tile.kv)[tile.row];
    row.position = uniform(row.position);
    row.run = a.ahead ? uniform(row.run) : 0;
    const int seen = first_seen(a.window, row.position);
    const int last_position = row.position + uniform(tile.rows) - 1;
    const int end = last_seen(a, row, last_position) + 1;
    const bool is_active = uniform(16 * warp_index() < tile.count());

    KvPieces pieces = {a, LATENT_PIECES, KEY_PIECES, tile.column};
    int begin = seen / CODE_CHUNK * CODE_CHUNK;
    int buffer = 0;
    uint8_t *next_page = pieces.page_at(row, begin, end); /* looked up a chunk ahead, which hides the latency */
    auto copy_stage = [&](int chunk_begin, int first_piece) {
        if (first_piece == 0) {
            pieces.select(row, (LATENT || a.is_sparse) && row.topk_indices, tile.kv, chunk_begin, seen, end, next_page);
            next_page = pieces.page_at(row, chunk_begin + CODE_CHUNK, end);
            pieces.copy_steps(all_steps[chunk_begin / CODE_CHUNK & 1]);
        }
        UNROLL
        for (int i = 0; i < STAGE_PIECES; i++) {
            if (first_piece + i < PIECES) {
                pieces.copy(first_piece + i, smem + ((buffer ^ 1) * STAGE_PIECES + i) * PIECE_BYTES);
            }
        }
        cp_async_commit();
    };
    /* Return the address of the next piece. At the start of a stage, wait for it and start copying the next. */
    auto arrive = [&](int piece) {
        if (piece % STAGE_PIECES == 0) {
            cp_async_wait<0>();
            __syncthreads();
            buffer ^= 1;
            if (piece + STAGE_PIECES < PIECES) {
                copy_stage(begin, piece + STAGE_PIECES);
            } else if (begin + CODE_CHUNK < end) {
                copy_stage(begin + CODE_CHUNK, 0);
            }
        }
        return smem + (buffer * STAGE_PIECES + piece % STAGE_PIECES) * PIECE_BYTES;
    };
    copy_stage(begin, 0);

    const uint8_t *queries[2];
    const float *states[2];
    int positions[2];
    float key_query_steps[2];
    float latent_query_steps[2];
    UNROLL
    for (int h = 0; h < 2; h++) {
        const int query = min_int(16 * warp_index() + warp_lane() / 4 + 8 * h, tile.count() - 1);
        queries[h] = query_of(a, tile.row + query / tile.heads, tile.head + query % tile.heads);
        states[h] = relative_state(a.bias, tile.row + query / tile.heads, tile.head + query % tile.heads);
        positions[h] = row.position + query / tile.heads;
        key_query_steps[h] = ((const float *)(const void *)queries[h])[0];
        latent_query_steps[h] = ((const float *)(const void *)queries[h])[LATENT];
    }
    const int windows[2] = {first_seen(a.window, positions[0]), first_seen(a.window, positions[1])};
    const int seen_by_all = first_seen(a.window, last_position);
    QueryCodes<KEEPS_QUERIES ? KEY_DIM : PIECE_DIMS> codes;
    if (KEEPS_QUERIES) {
        codes.load(queries, query_codes_at(a, false), key_dim_of(a));
    }
    PrefillSoftmax softmax;
    softmax.of[0] = softmax.of[1] = Softmax{NOTHING_SEEN, 0};
    float out[COLUMNS / 8][4] = {};

    NO_UNROLL
    for (; begin < end; begin += CODE_CHUNK) {
        const ChunkSteps &steps = all_steps[begin / CODE_CHUNK & 1];
        ChunkScores scores = {};
        ChunkScores key_sums = {};
        UNROLL
        for (int i = 0; i < LATENT_PIECES; i++) {
            codes.load(queries, query_codes_at(a, true) + 2 * i * PIECE_DIMS, a.value_dim - i * PIECE_DIMS);
            const uint8_t *piece = arrive(i);
            if (is_active) {
                add_scores(codes.of, piece, VALUE_DIM - i * PIECE_DIMS, scores);
            }
        }
        if (LATENT && is_active) {
            scale_scores<false>(scores, steps.value, latent_query_steps, scores);
        }
        UNROLL
        for (int i = 0; i < KEY_PIECES; i++) {
            if (!KEEPS_QUERIES) {
                codes.load(queries, query_codes_at(a, false) + 2 * i * PIECE_DIMS, key_dim_of(a) - i * PIECE_DIMS);
            }
            const uint8_t *piece = arrive(LATENT_PIECES + i);
            if (is_active && ADDS_KEYS_IN_PARTS) {
                UNROLL
                for (int place = 0; place < CODE_CHUNK; place += 16) {
                    float sums[2][4] = {};
                    add_scores(codes.of, piece + 2 * PIECE_PITCH * place, KEY_DIM, sums);
                    scale_scores<true>(sums, steps.key + place, key_query_steps, scores + place / 8);
                }
            } else if (is_active) {
                add_scores(codes.of + (KEEPS_QUERIES ? i * PIECE_DIMS / 16 : 0), piece, KEY_DIM - i * PIECE_DIMS,
                           key_sums);
            }
        }
        if (is_active) {
            if (KEY_PIECES && !ADDS_KEYS_IN_PARTS) {
                scale_scores<LATENT>(key_sums, steps.key, key_query_steps, scores);
            }
            if (POSITION_BIAS && a.bias.extent && row.position - begin - CODE_CHUNK < a.bias.extent) {
                UNROLL
                for (int h = 0; h < 2; h++) {
                    bias_scores(a.bias, states[h], h, positions[h] - begin, scores);
                }
            }
            if (a.soft_cap > 0) {
                UNROLL
                for (int i = 0; i < CODE_CHUNK / 2; i++) {
                    scores[i / 4][i % 4] = capped(scores[i / 4][i % 4], a.soft_cap * LOG2_E);
                }
            }
            const int from[2] = {windows[0] - begin, windows[1] - begin};
            const int till[2] = {last_seen(a, row, positions[0]) + 1 - begin,
                                 last_seen(a, row, positions[1]) + 1 - begin};
            if (begin >= seen_by_all && begin + CODE_CHUNK <= last_seen(a, row, row.position) + 1) {
                softmax.add<false>(scores, steps.value, from, till);
            } else {
                softmax.add<true>(scores, steps.value, from, till);
            }
            /* The top score seldom rises after the first chunks. */
            if (__ballot_sync(ALL_LANES, softmax.shares[0].before != 1 || softmax.shares[1].before != 1)) {
                UNROLL
                for (int i = 0; i < COLUMNS / 2; i++) {
                    out[i / 4][i % 4] *= softmax.shares[i % 4 / 2].before;
                }
            }
        }
        UNROLL
        for (int i = 0; i < VALUE_PIECES; i++) {
            const uint8_t *piece = arrive(LATENT_PIECES + KEY_PIECES + i);
            if (is_active) {
                softmax.add_values(piece, COLUMNS - i * PIECE_DIMS, out + i * PIECE_DIMS / 8);
            }
        }
    }
    __syncthreads();
    UNROLL
    for (int i = 0; i < VALUE_PIECES; i++) {
        if (is_active) {
            store_piece(a, tile, tile.column + i * PIECE_DIMS, COLUMNS - i * PIECE_DIMS, out + i * PIECE_DIMS / 8,
                        softmax.of, smem);
        }
    }
}

INLINE_FN void attend_prefill(GpuAttention a) {
    KNOWN_ATTENTION(a);
    grid_dependency_wait();
    launch_dependents();
#define ATTEND_IF_LARGE_ENOUGH(KEY_DIM, VALUE_DIM, LATENT)                                                             \
    if (a.latent == LATENT && key_dim_of(a) <= KEY_DIM && a.value_dim <= VALUE_DIM) {                                  \
        attend_tile<KEY_DIM, VALUE_DIM, LATENT>(a);                                                                    \
        return;                                                                                                        \
    }
    HEAD_SHAPES(ATTEND_IF_LARGE_ENOUGH)
}
