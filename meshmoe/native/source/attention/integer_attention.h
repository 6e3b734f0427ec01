/* Integer attention on a CPU: writing the KV cache's records, and the attention of one tile. codes.h defines both.
 *
 * Both products have the same form: each query's codes times a matrix of 32 columns. For the scores, the columns are
 * the positions of a page. For the outputs, they are 32 dimensions of the values. */
#pragma once
#include "attention/codes.h"
#include "attention/tiles.h"
#include "math/simd_codes.h"

enum { COLUMNS = 32, ROW_VECTORS = COLUMNS / LANES, CHUNK_PAGES = CODE_CHUNK / PAGE };

/* Where the parts of a layer's records are. Offsets are in bytes. */
typedef struct {
    int dtype;
    int latent;  /* whether the value is also the first part of the key */
    int key_dim; /* without that part */
    int value_dim;
    int values_at; /* the key's codes are at 0 */
    int steps_at;
    int bytes;
} RecordLayout;

static RecordLayout layout_of(const Model *m, const Layer *l) {
    const int dtype = m->kv_dtype;
    const int latent = l->mixer != ATTENTION;
    const int d = latent ? l->head_dim - l->value_dim : l->head_dim;
    const int e = l->value_dim;
    return (RecordLayout){
        dtype, latent, d, e, value_codes_at(dtype, d), steps_at(dtype, d, e), record_bytes(dtype, d, e)};
}
/* Return the offset of the multiplier for the Q8_0 codes at offset `at`. */
INLINE_FN int multiplier_at(const RecordLayout *r, int at) { return r->steps_at + 8 + at / BLOCK; }

/* -- rounding ------------------------------------------------------------------------------------------------------ */

static float largest_magnitude(const float *x, int n) {
    int32_t most = 0;
    for (int i = 0; i < n; i++) {
        const int32_t bits = (int32_t)(bits_of(x[i]) & 0x7fffffff);
        most = bits > most ? bits : most;
    }
    return float_of((uint32_t)most);
}
/* Round a key or value into the codes at offset `at` of a record. Returns its step. */
static float store_codes(const RecordLayout *r, uint8_t *record, int at, const float *x, int d, float squares,
                         int most_codes) {
    const float step =
        step_of(squares, r->dtype == Q8_0 ? Q8_NORM_CODES : NORM_CODES, largest_magnitude(x, d), most_codes);
    const float back = 1.f / step;
    if (r->dtype != Q8_0) {
        uint16_t *codes = (void *)(record + at);
        for (int i = 0; i < d; i++) {
            codes[i] = code_bits(nearest(x[i] * back));
        }
        return step;
    }
    for (int from = 0; from < d; from += BLOCK) {
        const int till = from + BLOCK < d ? from + BLOCK : d;
        const int multiplier = multiplier_of(largest_magnitude(x + from, till - from) * back, most_codes);
        const float block_back = back / (float)multiplier;
        record[multiplier_at(r, at + from)] = (uint8_t)multiplier;
        for (int i = from; i < till; i++) {
            record[at + i] = (uint8_t)nearest(x[i] * block_back);
        }
    }
    return step;
}
/* Write one position's record. */
static void store_record(const RecordLayout *r, uint8_t *record, const float *key, const float *value) {
    const float value_squares = r->latent ? sum_of_squares(value, 0, r->value_dim) : 0;
    memset(record, 0, (size_t)r->bytes);
    const float steps[2] = {store_codes(r, record, 0, key, r->key_dim, sum_of_squares(key, 0, r->key_dim), KEY_CODES),
                            store_codes(r, record, r->values_at, value, r->value_dim, value_squares, VALUE_CODES)};
    memcpy(record + r->steps_at, steps, sizeof steps);
}
/* Round a query, and pad it with zeros to `padded_dim`. Returns its step for scores in base 2. */
static float round_query(const float *x, int d, int padded_dim, Code *to) {
    const float step = step_of(sum_of_squares(x, 0, d), NORM_CODES, largest_magnitude(x, d), KEY_CODES);
    const float back = 1.f / step;
    for (int i = 0; i < d; i++) {
        to[i] = (Code)nearest(x[i] * back);
    }
    memset(to + d, 0, sizeof(Code) * (size_t)(padded_dim - d));
    return step * LOG2_E;
}

/* -- exact products ------------------------------------------------------------------------------------------------ */

/* Multiply Q rows of n codes, `stride` apart, by a matrix of 32 columns, V vectors of columns at a time. */
INLINE_FN void multiply_rows(const int Q, const int V, const Code *x, const ptrdiff_t stride, int n,
                             const Codes (*matrix)[ROW_VECTORS], float (*to)[COLUMNS]) {
    for (int first = 0; first < ROW_VECTORS; first += V) {
        Sums sum[QUERIES_AT_ONCE][ROW_VECTORS];
        UNROLL
        for (int i = 0; i < Q * V; i++) {
            sum[i / V][i % V] = c_zero();
        }
        const Codes(*row)[ROW_VECTORS] = matrix;
        for (const Code *at = x; at < x + n; at += LANE_CODES, row++) {
            UNROLL
            for (int i = 0; i < Q * V; i++) {
                sum[i / V][i % V] = c_dot(sum[i / V][i % V], (*row)[first + i % V], at + i / V * stride);
            }
        }
        UNROLL
        for (int i = 0; i < Q * V; i++) {
            f_store(to[i / V] + (first + i % V) * LANES, c_floats(sum[i / V][i % V]));
        }
    }
}
static void multiply_codes(const Code *x, ptrdiff_t stride, int count, int n, const Codes (*matrix)[ROW_VECTORS],
                           float (*to)[COLUMNS]) {
    int i = 0;
    for (; i + QUERIES_AT_ONCE <= count; i += QUERIES_AT_ONCE) {
        multiply_rows(QUERIES_AT_ONCE, PANELS_AT_ONCE * PARTS, x + i * stride, stride, n, matrix, to + i);
    }
    for (; i + 2 <= count; i += 2) {
        multiply_rows(2, ROW_VECTORS, x + i * stride, stride, n, matrix, to + i);
    }
    for (; i < count; i++) {
        multiply_rows(1, ROW_VECTORS, x + i * stride, stride, n, matrix, to + i);
    }
}

/* -- pages as matrices --------------------------------------------------------------------------------------------- */

/* Fetches the records of a chunk into the cache, a little at a time. One core reads memory fastest from several places
 * at once, so it advances through all four pages together. */
typedef struct {
    const uint8_t *pages[CHUNK_PAGES];
    int at;
    int end;
} Prefetcher;

INLINE_FN void prefetch_lines(Prefetcher *p) {
    if (p->at < p->end) {
        UNROLL
        for (int i = 0; i < CHUNK_PAGES; i++) {
            __builtin_prefetch(p->pages[i] + p->at);
        }
        p->at += 64;
    }
}

/* Copy `dims` dimensions of 32 rows of 16-bit codes to a matrix, with a column for each row if `keys` is set, and
 * otherwise for each dimension. Meanwhile prefetch about as many bytes. */
INLINE_FN void arrange_codes(const int keys, const int sign_magnitude, const uint8_t *from, ptrdiff_t stride,
                             const int dims, Prefetcher *ahead, Codes (*to)[ROW_VECTORS]) {
    for (int part = 0; keys && part < ROW_VECTORS; part++, from += LANES * stride) {
        UNROLL
        for (int i = 0; i < dims; i += 4 * LANE_CODES) {
            Codes four[4];
            if ((i + 4 * LANE_CODES) * LANES % (sign_magnitude ? 128 : 256) == 0) {
                prefetch_lines(ahead);
            }
            UNROLL
            for (int j = 0; j < 4; j++) {
                four[j] = c_decode(c_down(from + j * stride + 2 * i, stride), sign_magnitude);
            }
            c_transpose(four);
            UNROLL
            for (int j = 0; j < 4; j++) {
                to[i / LANE_CODES + j][part] = four[j];
            }
        }
    }
    for (int row = 0; !keys && row < PAGE; row += 4) {
        prefetch_lines(ahead);
        UNROLL
        for (int j = 0; j < 4; j += LANE_CODES, from += LANE_CODES * stride, to++) {
            UNROLL
            for (int i = 0; i < dims; i += 2 * LANES) {
                c_across(from + 2 * i, stride, dims - i, sign_magnitude, *to + i / LANES);
            }
        }
    }
}
/* Call arrange_codes() for the codes at offset `at` of a page's records: 32 dimensions, or 16 if no more are `left`. */
INLINE_FN void unpack_codes(const int keys, const RecordLayout *r, const uint8_t *records, int at, int left,
                            Prefetcher *ahead, Codes (*to)[ROW_VECTORS]) {
    Prefetcher local = *ahead; /* stays in registers, because no store can reach it */
    if (r->dtype == Q8_0) {
        _Alignas(64) int16_t wide[PAGE][BLOCK];
        for (int row = 0; row < PAGE; row++, records += r->bytes) {
            const int16_t multiplier = records[multiplier_at(r, at)];
            for (int i = 0; i < BLOCK; i++) {
                wide[row][i] = (int16_t)(((const int8_t *)records)[at + i] * multiplier);
            }
        }
        arrange_codes(keys, 0, (const uint8_t *)wide, sizeof *wide, BLOCK, &local, to);
    } else if (left >= BLOCK) {
        arrange_codes(keys, 1, records + at, r->bytes, BLOCK, &local, to);
    } else {
        arrange_codes(keys, 1, records + at, r->bytes, BLOCK / 2, &local, to);
    }
    ahead->at = local.at;
}

/* -- a tile -------------------------------------------------------------------------------------------------------- */

enum { QUERY_CODES_MAX = HEAD_MAX + 256 + 2 * BLOCK }; /* a latent and a RoPE key, both padded */

/* The working state of one query tile. Query i belongs to row i / heads and head i % heads. */
typedef struct {
    QueryTile of;
    RecordLayout layout;
    int count;                          /* queries */
    const Row *rows;                    /* the tile's first row */
    int64_t records_at;                 /* the offset of the KV head's records in a page */
    int more_heads;                     /* whether another KV head follows */
    int first;                          /* the first position that the tile sees */
    int end;                            /* one past the last */
    int begin;                          /* the chunk's first position */
    int from;                           /* the tile sees the chunk's positions from this one, which begins a page, */
    int till;                           /* to the one before this */
    const uint8_t *pages[CHUNK_PAGES];  /* the chunk's records */
    Prefetcher ahead;                   /* for the next chunk's, */
    int ahead_end;                      /* unless it begins at this position, where another thread takes over */
    float query_steps[2][TILE_QUERIES]; /* of the parts that multiply keys and latents */
    _Alignas(64) float steps[2][CODE_CHUNK]; /* of the chunk's keys and values */
    float scores[TILE_QUERIES][CODE_CHUNK];  /* the chunk's scores, then its sizes */
    Code weights[TILE_QUERIES][CODE_CHUNK];  /* the sizes, rounded */
    float sums[TILE_QUERIES][COLUMNS];       /* the result of multiply_codes() */
    Code q[TILE_QUERIES][QUERY_CODES_MAX];   /* in the order of a record: for the key, then for the latent */
    Codes matrix[HEAD_MAX / LANE_CODES][ROW_VECTORS];
} IntegerTile;

static void round_queries(const Layer *l, const Workspace *b, IntegerTile *t) {
    const RecordLayout *r = &t->layout;
    const int key_dims = code_dims(r->dtype, r->key_dim);
    for (int i = 0; i < t->count; i++) {
        const float *q = query_of(l, b, t->of, i);
        t->query_steps[0][i] = round_query(q + l->head_dim - r->key_dim, r->key_dim, key_dims, t->q[i]);
        if (r->latent) {
            t->query_steps[1][i] = round_query(q, r->value_dim, code_dims(r->dtype, r->value_dim), t->q[i] + key_dims);
        }
    }
}
static void open_tile(const Model *m, const Layer *l, const Workspace *b, QueryTile of, IntegerTile *t) {
    const int kv_head = of.head / (l->heads / l->kv_heads);
    t->of = of;
    t->layout = layout_of(m, l);
    t->count = of.rows * of.heads;
    t->rows = b->rows + of.row;
    t->records_at = l->cache_at + (int64_t)kv_head * PAGE * t->layout.bytes;
    t->more_heads = kv_head + 1 < l->kv_heads;
    t->first = first_seen(l->window, t->rows->position);
    t->end = tile_end(l, b, of);
    t->ahead_end = -1;
    round_queries(l, b, t);
}
static int first_chunk_at(const IntegerTile *t) { return t->first / CODE_CHUNK * CODE_CHUNK; }
/* Aim the prefetcher at the chunk at `begin`. Beyond the tile's end, it fetches the first chunk of the next KV head,
 * which this thread probably computes next. */
static void aim_prefetcher(IntegerTile *t, int begin) {
    const int records_bytes = PAGE * t->layout.bytes;
    for (int p = 0; p < CHUNK_PAGES; p++) {
        const int beyond = begin + p * PAGE >= t->end;
        const int position = (beyond ? first_chunk_at(t) : begin) + p * PAGE;
        const int seen = position < t->first ? t->first : position < t->end ? position : t->end - 1;
        const uint8_t *records = (const uint8_t *)t->rows->pages[seen / PAGE] + t->records_at;
        t->ahead.pages[p] = records + (beyond && t->more_heads ? records_bytes : 0);
    }
    t->ahead.at = 0;
    t->ahead.end = begin == t->ahead_end ? 0 : records_bytes;
}
/* Move on to the chunk at `begin`, at which the prefetcher is aimed, and read its steps. */
static void open_chunk(IntegerTile *t, int begin) {
    while (t->ahead.at < t->ahead.end) {
        prefetch_lines(&t->ahead);
    }
    memcpy(t->pages, t->ahead.pages, sizeof t->pages);
    aim_prefetcher(t, begin + CODE_CHUNK);
    t->begin = begin;
    t->from = t->first > begin ? (t->first - begin) / PAGE * PAGE : 0;
    t->till = t->end - begin < CODE_CHUNK ? t->end - begin : CODE_CHUNK;
    memset(t->steps, 0, sizeof t->steps);
    for (int at = t->from; at < t->till; at += PAGE) {
        const uint8_t *steps = t->pages[at / PAGE] + t->layout.steps_at;
        const int till = at + PAGE < t->till ? at + PAGE : t->till;
        prefetch_lines(&t->ahead);
        for (int j = at; j < till; j++, steps += t->layout.bytes) {
            t->steps[0][j] = ((const float *)(const void *)steps)[0];
            t->steps[1][j] = ((const float *)(const void *)steps)[1];
        }
    }
}

/* Compute the chunk's scores with its keys (part 0) or its latents (part 1), or `add` them to the scores. */
static void score_codes(IntegerTile *t, int part, int add) {
    const RecordLayout *r = &t->layout;
    const int code_size = r->dtype == Q8_0 ? 1 : 2;
    const int dims = code_dims(r->dtype, part ? r->value_dim : r->key_dim);
    const int codes_at = part ? r->values_at : 0;
    for (int at = t->from; at < t->till; at += PAGE) {
        for (int i = 0; i < dims; i += BLOCK) {
            unpack_codes(1, r, t->pages[at / PAGE], codes_at + i * code_size, dims - i, &t->ahead,
                         t->matrix + i / LANE_CODES);
        }
        multiply_codes(t->q[0] + codes_at / code_size, QUERY_CODES_MAX, t->count, dims, t->matrix, t->sums);
        for (int i = 0; i < t->count; i++) {
            const Floats query_step = f_set(t->query_steps[part][i]);
            float *to = t->scores[i] + at;
            UNROLL
            for (int j = 0; j < PAGE; j += LANES) {
                const Floats sum = f_mul(f_load(t->sums[i] + j), f_load(t->steps[part] + at + j));
                f_store(to + j, add ? f_fma(sum, query_step, f_load(to + j)) : f_mul(sum, query_step));
            }
        }
    }
}

/* What add_chunk() needs to know of one query's weights in a chunk. */
typedef struct {
    float top;
    float weights;
    float sizes;
} ChunkWeights;
INLINE_FN ChunkShares add_weights(Softmax *s, ChunkWeights w) { return add_chunk(s, w.top, w.weights, w.sizes); }

/* Turn a query's scores into its sizes, given their `top`. `length` is a multiple of 16. */
static ChunkWeights weigh_scores(float *restrict s, const float *restrict value_steps, int length, float top) {
    float weights[PANEL];
    float sizes[PANEL];
    for (int first = 0; first < PANEL; first += LANES) { /* one vector of lanes at a time stays in registers */
        float own_weights[LANES] = {0};
        float own_sizes[LANES] = {0};
        for (int j = first; j < length; j += PANEL) {
#pragma GCC unroll 1 /* gcc vectorizes a choice only in a loop */
            for (int lane = 0; lane < LANES; lane++) {
                const float weight = s[j + lane] == -INFINITY ? 0 : weight_of(s[j + lane], top);
                s[j + lane] = weight * value_steps[j + lane];
                own_weights[lane] += weight;
                own_sizes[lane] += s[j + lane];
            }
        }
        memcpy(weights + first, own_weights, sizeof own_weights);
        memcpy(sizes + first, own_sizes, sizeof own_sizes);
    }
    return (ChunkWeights){top, chunk_sum(weights), chunk_sum(sizes)};
}
/* Turn the scores of all queries into the codes of their weights. Each stage ends with a slow reduction, so it is done
 * for all queries in turn, which the CPU can overlap. */
static void round_weights(const Model *m, const Layer *l, IntegerTile *t, ChunkWeights *to) {
    const int length = (t->till - t->from + PANEL - 1) / PANEL * PANEL;
    for (int i = 0; i < t->count; i++) {
        float *s = t->scores[i] + t->from;
        mask_scores(l, t->rows + i / t->of.heads, t->begin + t->from, m->soft_cap * LOG2_E, s, length);
        const float highest = max_of(s, length);
        to[i].top = ceilf(highest > NOTHING_SEEN ? highest : NOTHING_SEEN);
    }
    for (int i = 0; i < t->count; i++) {
        to[i] = weigh_scores(t->scores[i] + t->from, t->steps[1] + t->from, length, to[i].top);
    }
    for (int i = 0; i < t->count; i++) {
        const float *restrict s = t->scores[i] + t->from;
        Code *restrict codes = t->weights[i] + t->from;
        const float factor = codes_per_size(to[i].sizes);
        for (int j = 0; j < length; j++) {
            codes[j] = (Code)weight_code(s[j] * factor);
        }
    }
}
/* Move on to the chunk at `begin`, and compute the weights of all queries. */
static void weigh_chunk(const Model *m, const Layer *l, const Workspace *b, IntegerTile *t, int begin,
                        ChunkWeights *to) {
    open_chunk(t, begin);
    if (t->layout.latent) {
        score_codes(t, 1, 0);
    }
    if (t->layout.key_dim) {
        score_codes(t, 0, t->layout.latent);
    }
    for (int i = 0; l->relative && i < t->count; i++) {
        add_position_bias(l, b, t->of, i, begin + t->from, LOG2_E, t->scores[i] + t->from,
                          (int)padded(t->till - t->from));
    }
    round_weights(m, l, t, to);
}
/* Set `sums` to the chunk's weighted values, for the 32 dimensions from `column` on. */
static void sum_values(IntegerTile *t, int column) {
    const RecordLayout *r = &t->layout;
    const int left = code_dims(r->dtype, r->value_dim) - column;
    for (int at = t->from; at < t->till; at += PAGE) {
        unpack_codes(0, r, t->pages[at / PAGE], r->values_at + column * (r->dtype == Q8_0 ? 1 : 2), left, &t->ahead,
                     t->matrix + (at - t->from) / LANE_CODES);
    }
    multiply_codes(t->weights[0] + t->from, CODE_CHUNK, t->count, t->till - t->from, t->matrix, t->sums);
}

/* -- outputs ------------------------------------------------------------------------------------------------------- */

/* Until it is stored, an output is padded to this many dimensions, which are in the order of lane_of_code(). */
static int output_dims(const Layer *l) { return (l->value_dim + COLUMNS - 1) / COLUMNS * COLUMNS; }

/* Add n dimensions of a chunk's sums to an output. */
INLINE_FN void add_sums(float *out, const float *sums, const int n, ChunkShares shares) {
    const Floats before = f_set(shares.before);
    const Floats now = f_set(shares.now);
    for (int column = 0; column < n; column += COLUMNS) {
        UNROLL
        for (int j = column; j < column + COLUMNS; j += LANES) {
            f_store(out + j, f_fma(f_load(sums + j), now, f_mul(f_load(out + j), before)));
        }
    }
}
/* After the last chunk, normalize and store query i's output. `out` has its n dimensions from `column` on. */
static void store_output(const Layer *l, const Workspace *b, QueryTile of, int i, Softmax softmax, const float *out,
                         int column, int n) {
    const float before = has_sinks(l) ? add_sink_chunk(&softmax, sink_of(l, b, of, i)) : 1.f;
    const int end = column + n < l->value_dim ? n : l->value_dim - column;
    float *to = output_of(l, b, of, i) + column;
    for (int j = 0; j < end; j += 4) {
        const float *from = out + lane_of_code(j);
        float four[4];
        for (int k = 0; k < 4; k++) {
            four[k] = from[k] * before / softmax.total;
        }
        for (int k = 0; k < 4 && j + k < end; k++) {
            to[j + k] = four[k];
        }
    }
}

/* Integer attention of one tile. Not inlined, so that a caller's stack never holds both kinds of tile. */
static __attribute__((noinline)) void attend_integers(const Model *m, const Layer *l, const Workspace *b,
                                                      QueryTile of) {
    const int dims = output_dims(l);
    IntegerTile t;
    Softmax softmax[TILE_QUERIES];
    _Alignas(64) float out[TILE_QUERIES][HEAD_MAX];
    open_tile(m, l, b, of, &t);
    for (int i = 0; i < t.count; i++) {
        softmax[i] = (Softmax){NOTHING_SEEN, 0};
        memset(out[i], 0, 4 * (size_t)dims);
    }
    aim_prefetcher(&t, first_chunk_at(&t));
    for (int begin = first_chunk_at(&t); begin < t.end; begin += CODE_CHUNK) {
        ChunkWeights weights[TILE_QUERIES];
        ChunkShares shares[TILE_QUERIES];
        weigh_chunk(m, l, b, &t, begin, weights);
        for (int i = 0; i < t.count; i++) {
            shares[i] = add_weights(softmax + i, weights[i]);
        }
        for (int column = 0; column < dims; column += COLUMNS) {
            sum_values(&t, column);
            for (int i = 0; i < t.count; i++) {
                add_sums(out[i] + column, t.sums[i], COLUMNS, shares[i]);
            }
        }
    }
    for (int i = 0; i < t.count; i++) {
        store_output(l, b, of, i, softmax[i], out[i], 0, dims);
    }
}
