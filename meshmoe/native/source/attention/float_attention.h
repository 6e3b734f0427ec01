/* Unrounded attention over a float32 KV cache. The indexers of sparse attention use its dot products in any dtype.
 *
 * A tile of queries processes CHUNK positions at a time, counted from the start of the sequence. The chunks are
 * combined in order with FlashAttention's online softmax (Dao et al. 2022, arXiv 2205.14135). */
#pragma once
#include "attention/tiles.h"

/* Return the byte offset of a KV head's keys (or values, if `values` is set) in a page. */
INLINE_FN int64_t page_offset(const Layer *l, int values, int head) {
    const int64_t before = values ? l->kv_heads * l->head_dim + head * l->value_dim : head * l->head_dim;
    return l->cache_at + kept_bytes(F32, before);
}

/* -- pages as floats ----------------------------------------------------------------------------------------------- */

/* Convert one head's keys or values in a page to float32, while prefetching the data `ahead` bytes further on. */
INLINE_FN void convert_page(const int dtype, const uint8_t *from, ptrdiff_t ahead, int d, float *to) {
    const int bytes = PAGE * float_bytes(dtype);
    for (int i = 0; i < d; i++, from += bytes, to += PAGE) {
        UNROLL
        for (int j = 0; j < bytes; j += 64) {
            __builtin_prefetch(from + ahead + j);
        }
        UNROLL
        for (int j = 0; j < PAGE; j += LANES) {
            f_store(to + j, floats_of(dtype, from + j * float_bytes(dtype)));
        }
    }
}
static void read_page(int dtype, const uint8_t *from, ptrdiff_t ahead, int d, float *to) {
    if (dtype == F32) {
        convert_page(F32, from, ahead, d, to);
    } else if (dtype == F16) {
        convert_page(F16, from, ahead, d, to);
    } else {
        convert_page(BF16, from, ahead, d, to);
    }
}

/* -- scores -------------------------------------------------------------------------------------------------------- */

/* Multiply Q queries by a page's keys, [d][32], giving the scores of 32 positions, T panels of 16 at a time. */
INLINE_FN void score_page(const int Q, const int T, const float *keys, int d, const float *const *q, float *const *to) {
    UNROLL
    for (int t = 0; t < PAGE / PANEL; t += T) {
        Floats sum[QUERIES_AT_ONCE][ACROSS];
        set_0(Q, T * PARTS, sum);
        add_products(F32, Q, T, (Panels){(const uint8_t *)(keys + t * PANEL), 4 * PANEL, 4 * PAGE}, d, q, sum);
        UNROLL
        for (int i = 0; i < Q; i++) {
            UNROLL
            for (int j = 0; j < T * PARTS; j++) {
                f_store(to[i] + t * PANEL + j * LANES, sum[i][j]);
            }
        }
    }
}
static void score_queries(const float *keys, int d, const float *const *q, float *const *to, int count) {
    int i = 0;
    for (; i + QUERIES_AT_ONCE <= count; i += QUERIES_AT_ONCE) {
        score_page(QUERIES_AT_ONCE, PANELS_AT_ONCE, keys, d, q + i, to + i);
    }
    for (; i + 2 <= count; i += 2) {
        score_page(2, 2, keys, d, q + i, to + i);
    }
    for (; i < count; i++) {
        score_page(1, 2, keys, d, q + i, to + i);
    }
}

/* Multiply Q queries by a page's latents, [32][d]. Each position's dot product is accumulated in 16 lanes. */
INLINE_FN void score_latents(const int dtype, const int Q, const uint8_t *keys, int d, const float *const *q,
                             float *const *to) {
    const int size = float_bytes(dtype);
    for (int t = 0; t < PAGE; t++) {
        Floats sum[ROWS][ACROSS];
        set_0(Q, PARTS, sum);
        for (int i = 0; i < d; i += PANEL, keys += PANEL * size) {
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                const Floats v = floats_of(dtype, keys + p * LANES * size);
                UNROLL
                for (int r = 0; r < Q; r++) {
                    sum[r][p] = f_fma(f_load(q[r] + i + p * LANES), v, sum[r][p]);
                }
            }
        }
        UNROLL
        for (int r = 0; r < Q; r++) {
            float lanes[PANEL];
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                f_store(lanes + p * LANES, sum[r][p]);
            }
            to[r][t] = sum_of(lanes);
        }
    }
}
#define SCORE_LATENTS(DTYPE)                                                                                           \
    for (; i + ROWS <= count; i += ROWS)                                                                               \
        score_latents(DTYPE, ROWS, keys, d, q + i, to + i);                                                            \
    for (; i < count; i++)                                                                                             \
        score_latents(DTYPE, 1, keys, d, q + i, to + i);
static void score_latent_queries(int dtype, const uint8_t *keys, int d, const float *const *q, float *const *to,
                                 int count) {
    int i = 0;
    if (dtype == F32) {
        SCORE_LATENTS(F32)
    } else if (dtype == BF16) {
        SCORE_LATENTS(BF16)
    } else {
        SCORE_LATENTS(F16)
    }
}

/* -- values -------------------------------------------------------------------------------------------------------- */

/* Add the weighted values of n positions to the outputs of Q queries, for the 16 T dimensions from `column` on. */
INLINE_FN void add_values(const int Q, const int T, const float *values, int d, int n, const float *const *weights,
                          float (*to)[HEAD_MAX], int column) {
    Floats sum[QUERIES_AT_ONCE][ACROSS];
    UNROLL
    for (int i = 0; i < Q; i++) {
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            sum[i][j] = f_load(to[i] + column + j * LANES);
        }
    }
    add_products(F32, Q, T, (Panels){(const uint8_t *)(values + column), 4 * PANEL, 4 * d}, n, weights, sum);
    UNROLL
    for (int i = 0; i < Q; i++) {
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            f_store(to[i] + column + j * LANES, sum[i][j]);
        }
    }
}
/* Call add_values() for all panels. With few accumulators, twice as many panels run at once to hide FMA latency. */
INLINE_FN void add_panels(const int Q, const int T, const float *values, int d, int n, const float *const *weights,
                          float (*to)[HEAD_MAX], int panels) {
    enum { FEW = 8 };
    const int together = Q * T * PARTS < FEW ? 2 * T : T;
    int t = 0;
    for (; t + together <= panels; t += together) {
        add_values(Q, together, values, d, n, weights, to, t * PANEL);
    }
    for (; together > 1 && t < panels; t++) {
        add_values(Q, 1, values, d, n, weights, to, t * PANEL);
    }
}
static void add_values_to_queries(const float *values, int d, int n, const float *const *weights, float (*to)[HEAD_MAX],
                                  int panels, int count) {
    int i = 0;
    for (; i + QUERIES_AT_ONCE <= count; i += QUERIES_AT_ONCE) {
        add_panels(QUERIES_AT_ONCE, PANELS_AT_ONCE, values, d, n, weights + i, to + i, panels);
    }
    for (; i + 2 <= count; i += 2) {
        add_panels(2, 2, values, d, n, weights + i, to + i, panels);
    }
    for (; i < count; i++) {
        add_panels(1, 2, values, d, n, weights + i, to + i, panels);
    }
}

/* -- a tile -------------------------------------------------------------------------------------------------------- */

/* The working state of one query tile. Query i belongs to row i / heads and head i % heads. */
typedef struct {
    QueryTile of;
    int count;       /* queries */
    int panels;      /* the value dim, in panels of 16 */
    const Row *rows; /* the tile's first row */
    int64_t keys;    /* byte offset of the keys in a page */
    int64_t values;  /* byte offset of the values; in latent attention, equal to `keys` */
    int end;         /* one past the last position that its rows attend to */
    const float *q[TILE_QUERIES];
    _Alignas(64) float scores[TILE_QUERIES][CHUNK]; /* the current chunk's scores, then its softmax weights */
    float chunk_out[TILE_QUERIES][HEAD_MAX];        /* the current chunk's weighted sum of values */
    float out[TILE_QUERIES][HEAD_MAX];              /* the weighted sum over all chunks so far */
    float row_max[TILE_QUERIES];                    /* the highest score so far */
    float exp_sum[TILE_QUERIES];                    /* sum of exp(score - row_max) */
    float rescale[TILE_QUERIES]; /* exp(previous row_max - row_max), which rescales the earlier sums */
    _Alignas(64) float page[PAGE * (HEAD_MAX + 256) + PANEL]; /* keys or values as floats */
} FloatTile;

static void load_queries(const Layer *l, const Workspace *b, QueryTile of, FloatTile *t) {
    const int latent = l->mixer == LATENT;
    const int kv_head = of.head / (l->heads / l->kv_heads);
    t->of = of;
    t->count = of.rows * of.heads;
    t->panels = (l->value_dim + PANEL - 1) / PANEL;
    t->rows = b->rows + of.row;
    t->keys = page_offset(l, 0, kv_head);
    t->values = latent ? t->keys : page_offset(l, 1, kv_head);
    t->end = tile_end(l, b, of);
    for (int i = 0; i < t->count; i++) {
        t->q[i] = query_of(l, b, of, i);
        t->row_max[i] = -INFINITY;
        t->exp_sum[i] = 0;
        memset(t->out[i], 0, 4 * (size_t)t->panels * PANEL);
    }
}

/* scores = q k for the n positions from `begin` on. */
static void compute_scores(const Layer *l, FloatTile *t, int begin, int n) {
    for (int at = 0; at < n; at += PAGE) {
        const uint8_t *keys = (const uint8_t *)t->rows->pages[(begin + at) / PAGE] + t->keys;
        float *to[TILE_QUERIES];
        for (int i = 0; i < t->count; i++) {
            to[i] = t->scores[i] + at;
        }
        if (l->mixer == LATENT) {
            score_latent_queries(F32, keys, l->head_dim, t->q, to, t->count);
        } else {
            read_page(F32, keys, t->values - t->keys, l->head_dim, t->page);
            score_queries(t->page, l->head_dim, t->q, to, t->count);
        }
    }
}

/* Replace scores by exp(score - row_max), or by 0 at masked positions, and update the running maximum and sum. */
static void online_softmax(const Model *m, const Layer *l, FloatTile *t, int begin, int n) {
    const int length = (n + PANEL - 1) / PANEL * PANEL;
    for (int i = 0; i < t->count; i++) {
        float *s = t->scores[i];
        t->rescale[i] = 1;
        if (!mask_scores(l, t->rows + i / t->of.heads, begin, m->soft_cap, s, length)) {
            memset(s, 0, 4 * (size_t)length);
            continue;
        }
        const float highest = max_of(s, length);
        const float row_max = highest > t->row_max[i] ? highest : t->row_max[i];
        float lanes[PANEL] = {0};
        for (int j = 0; j < length; j += PANEL) {
            for (int lane = 0; lane < PANEL; lane++) {
                s[j + lane] = exp_of(s[j + lane] - row_max);
                lanes[lane] += s[j + lane];
            }
        }
        t->rescale[i] = t->row_max[i] == -INFINITY ? 0 : exp_of(t->row_max[i] - row_max);
        t->exp_sum[i] = fma_one(t->exp_sum[i], t->rescale[i], sum_of(lanes));
        t->row_max[i] = row_max;
    }
}

/* out = rescale out + weights v for the n positions from `begin` on. */
static void weigh_values(const Layer *l, FloatTile *t, int begin, int n) {
    const int d = l->mixer == LATENT ? l->head_dim : l->value_dim;
    const int64_t *pages = t->rows->pages + begin / PAGE;
    for (int i = 0; i < t->count; i++) {
        memset(t->chunk_out[i], 0, 4 * (size_t)t->panels * PANEL);
    }
    for (int at = 0; at < n; at += PAGE) {
        const uint8_t *values = (const uint8_t *)pages[at / PAGE] + t->values;
        const int64_t next = begin + CHUNK + at < t->end ? pages[(at + CHUNK) / PAGE] + t->keys : 0;
        const float *weights[TILE_QUERIES];
        for (int i = 0; i < t->count; i++) {
            weights[i] = t->scores[i] + at;
        }
        read_page(F32, values, next ? next - (int64_t)values : 0, d, t->page);
        add_values_to_queries(t->page, d, n - at < PAGE ? n - at : PAGE, weights, t->chunk_out, t->panels, t->count);
    }
    for (int i = 0; i < t->count; i++) {
        for (int j = 0; j < t->panels * PANEL; j++) {
            t->out[i][j] = fma_one(t->out[i][j], t->rescale[i], t->chunk_out[i][j]);
        }
    }
}

/* An attention sink (gpt-oss) takes part in the softmax as a position without a value. */
static void add_sink(float sink, int value_dim, FloatTile *t, int i) {
    const float row_max = sink > t->row_max[i] ? sink : t->row_max[i];
    const float rescale = exp_of(t->row_max[i] - row_max);
    t->exp_sum[i] = fma_one(t->exp_sum[i], rescale, exp_of(sink - row_max));
    for (int j = 0; j < value_dim; j++) {
        t->out[i][j] *= rescale;
    }
}
static void store_outputs(const Layer *l, const Workspace *b, FloatTile *t) {
    for (int i = 0; i < t->count; i++) {
        float *to = output_of(l, b, t->of, i);
        if (has_sinks(l)) {
            add_sink(sink_of(l, b, t->of, i), l->value_dim, t, i);
        }
        for (int j = 0; j < l->value_dim; j++) {
            to[j] = t->out[i][j] / t->exp_sum[i];
        }
    }
}

/* Float32 attention of one tile. Not inlined, so that a caller's stack never holds both kinds of tile. */
static __attribute__((noinline)) void attend_floats(const Model *m, const Layer *l, const Workspace *b, QueryTile of) {
    FloatTile t;
    load_queries(l, b, of, &t);
    for (int begin = first_seen(l->window, t.rows->position) / CHUNK * CHUNK; begin < t.end; begin += CHUNK) {
        const int n = t.end - begin < CHUNK ? t.end - begin : CHUNK;
        compute_scores(l, &t, begin, n);
        for (int i = 0; l->relative && i < t.count; i++) {
            add_position_bias(l, b, of, i, begin, 1.f, t.scores[i], (int)padded(n));
        }
        online_softmax(m, l, &t, begin, n);
        weigh_values(l, &t, begin, n);
    }
    store_outputs(l, b, &t);
}
