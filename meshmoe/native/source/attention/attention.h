/* Attention over a paged KV cache: grouped-query attention, and multi-head latent attention (MLA).
 *
 * A tile of queries processes CHUNK positions at a time, counted from the start of the sequence. The chunks are
 * combined in order with FlashAttention's online softmax (Dao et al. 2022, arXiv 2205.14135). A row's result therefore
 * depends neither on how the prompt was chunked nor on the rest of the batch. */
#pragma once
#include "attention/context.h"

enum { TILE_QUERIES = 48, HEAD_MAX = 512 }; /* the most queries per tile, and the largest value dim */
/* The number of queries, and of panels of 16 positions or values, whose accumulators fit in registers. */
enum { QUERIES_AT_ONCE = LANES == 8 ? 6 : ROWS, PANELS_AT_ONCE = LANES == 16 ? 2 : 1 };

/* Return the byte offset of a KV head's keys (or values, if `values` is set) in a page. */
INLINE_FN int64_t page_offset(const Model *m, const Layer *l, int values, int head) {
    const int64_t before = values ? l->kv_heads * l->head_dim + head * l->value_dim : head * l->head_dim;
    return l->cache_at + kept_bytes(m->kv_dtype, before);
}

/* -- pages as floats ----------------------------------------------------------------------------------------------- */

/* Convert one head's keys or values in a page to float32, while prefetching the data `ahead` bytes further on. */
INLINE_FN void dequantize_page(const int dtype, const int keys, const uint8_t *from, ptrdiff_t ahead, int d,
                               float *to) {
    const int bytes = PAGE * float_bytes(dtype);
    const uint16_t *scales = (const void *)(from + PAGE * d);
    for (int i = 0; i < d; i++, from += bytes, to += PAGE) {
        UNROLL
        for (int j = 0; j < bytes; j += 64) {
            __builtin_prefetch(from + ahead + j);
        }
        UNROLL
        for (int j = 0; j < PAGE; j += LANES) {
            Floats v = floats_of(dtype, from + j * float_bytes(dtype));
            if (dtype == Q8_0) {
                v = f_mul(v, keys ? f_bf16((const void *)(scales + i / BLOCK * PAGE + j))
                                  : f_set(float_of((uint32_t)scales[i] << 16)));
            }
            f_store(to + j, v);
        }
    }
}
static void read_keys(int dtype, const uint8_t *from, ptrdiff_t ahead, int d, float *to) {
    switch (dtype) {
    case F32:
        dequantize_page(F32, 1, from, ahead, d, to);
        break;
    case F16:
        dequantize_page(F16, 1, from, ahead, d, to);
        break;
    case BF16:
        dequantize_page(BF16, 1, from, ahead, d, to);
        break;
    default:
        dequantize_page(Q8_0, 1, from, ahead, d, to);
    }
}
static void read_values(int dtype, const uint8_t *from, ptrdiff_t ahead, int d, float *to) {
    if (dtype == Q8_0) {
        dequantize_page(Q8_0, 0, from, ahead, d, to);
    } else {
        read_keys(dtype, from, ahead, d, to); /* without scales, both convert the same way */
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
    const uint16_t *scales = (const void *)(keys + PAGE * d);
    for (int t = 0; t < PAGE; t++) {
        Floats sum[ROWS][ACROSS];
        set_0(Q, PARTS, sum);
        for (int i = 0; i < d; i += PANEL, keys += PANEL * size) {
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                Floats v = floats_of(dtype, keys + p * LANES * size);
                if (dtype == Q8_0) {
                    v = f_mul(v, f_set(float_of((uint32_t)scales[(t * d + i) / BLOCK] << 16)));
                }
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
    } else if (dtype == F16) {
        SCORE_LATENTS(F16)
    } else {
        SCORE_LATENTS(Q8_0)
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
} AttentionTile;

/* Return one past the last position that a row attends to. */
static int end_of(const Layer *l, const Row *row) { return row->position + 1 + (l->window > 0 ? row->ahead : 0); }
static void load_queries(const Model *m, const Layer *l, const Workspace *b, QueryTile of, AttentionTile *t) {
    const int latent = l->mixer == LATENT;
    const int kv_head = of.head / (l->heads / l->kv_heads);
    const float *q = latent ? b->latent_q : b->q;
    t->of = of;
    t->count = of.rows * of.heads;
    t->panels = (l->value_dim + PANEL - 1) / PANEL;
    t->rows = b->rows + of.row;
    t->keys = page_offset(m, l, 0, kv_head);
    t->values = latent ? t->keys : page_offset(m, l, 1, kv_head);
    t->end = 0;
    for (int i = 0; i < of.rows; i++) {
        const int end = end_of(l, t->rows + i);
        t->end = end > t->end ? end : t->end;
    }
    for (int i = 0; i < t->count; i++) {
        t->q[i] = q + ((int64_t)(of.row + i / of.heads) * l->heads + of.head + i % of.heads) * l->head_dim;
        t->row_max[i] = -INFINITY;
        t->exp_sum[i] = 0;
        memset(t->out[i], 0, 4 * (size_t)t->panels * PANEL);
    }
}

/* scores = q k for the n positions from `begin` on. */
static void compute_scores(const Model *m, const Layer *l, AttentionTile *t, int begin, int n) {
    for (int at = 0; at < n; at += PAGE) {
        const uint8_t *keys = (const uint8_t *)t->rows->pages[(begin + at) / PAGE] + t->keys;
        float *to[TILE_QUERIES];
        for (int i = 0; i < t->count; i++) {
            to[i] = t->scores[i] + at;
        }
        if (l->mixer == LATENT) {
            score_latent_queries(m->kv_dtype, keys, l->head_dim, t->q, to, t->count);
        } else {
            read_keys(m->kv_dtype, keys, t->values - t->keys, l->head_dim, t->page);
            score_queries(t->page, l->head_dim, t->q, to, t->count);
        }
    }
}

/* Return the maximum of a row of scores, whose length is a multiple of 16. */
static float max_of(const float *s, int length) {
    float lanes[PANEL];
    float highest = -INFINITY;
    UNROLL
    for (int p = 0; p < PARTS; p++) {
        Floats top = f_load(s + p * LANES);
        for (int j = PANEL; j < length; j += PANEL) {
            top = f_max(f_load(s + j + p * LANES), top);
        }
        f_store(lanes + p * LANES, top);
    }
    for (int i = 0; i < PANEL; i++) {
        highest = lanes[i] > highest ? lanes[i] : highest;
    }
    return highest;
}
/* Replace scores by exp(score - row_max), or by 0 at masked positions, and update the running maximum and sum. */
static void online_softmax(const Model *m, const Layer *l, AttentionTile *t, int begin, int n) {
    const int length = (n + PANEL - 1) / PANEL * PANEL;
    for (int i = 0; i < t->count; i++) {
        const Row *row = t->rows + i / t->of.heads;
        int from = first_seen(l->window, row->position) - begin;
        int till = end_of(l, row) - begin;
        float *s = t->scores[i];
        from = from < 0 ? 0 : from > length ? length : from;
        till = till < from ? from : till > n ? n : till;
        t->rescale[i] = 1;
        if (from == till) {
            memset(s, 0, 4 * (size_t)length);
            continue;
        }
        for (int j = from; j < till && m->soft_cap > 0; j++) {
            s[j] = capped(s[j], m->soft_cap);
        }
        for (int j = 0; j < from; j++) {
            s[j] = -INFINITY;
        }
        for (int j = till; j < length; j++) {
            s[j] = -INFINITY;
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
static void weigh_values(const Model *m, const Layer *l, AttentionTile *t, int begin, int n) {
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
        read_values(m->kv_dtype, values, next ? next - (int64_t)values : 0, d, t->page);
        add_values_to_queries(t->page, d, n - at < PAGE ? n - at : PAGE, weights, t->chunk_out, t->panels, t->count);
    }
    for (int i = 0; i < t->count; i++) {
        for (int j = 0; j < t->panels * PANEL; j++) {
            t->out[i][j] = fma_one(t->out[i][j], t->rescale[i], t->chunk_out[i][j]);
        }
    }
}

/* An attention sink (gpt-oss) takes part in the softmax as a position without a value. */
static void add_sink(float sink, int value_dim, AttentionTile *t, int i) {
    const float row_max = sink > t->row_max[i] ? sink : t->row_max[i];
    const float rescale = exp_of(t->row_max[i] - row_max);
    t->exp_sum[i] = fma_one(t->exp_sum[i], rescale, exp_of(sink - row_max));
    for (int j = 0; j < value_dim; j++) {
        t->out[i][j] *= rescale;
    }
}
static void store_outputs(const Layer *l, const Workspace *b, AttentionTile *t) {
    for (int i = 0; i < t->count; i++) {
        const int row = t->of.row + i / t->of.heads;
        const int head = t->of.head + i % t->of.heads;
        float *to = b->attn_out + ((int64_t)row * l->heads + head) * l->value_dim;
        if (l->sinks) {
            add_sink(l->sinks[head], l->value_dim, t, i);
        }
        for (int j = 0; j < l->value_dim; j++) {
            to[j] = t->out[i][j] / t->exp_sum[i];
        }
    }
}

/* Softmax attention of one tile: attn_out = softmax(q k) v. Queries have been scaled. */
static void attend_tile(const Model *m, const Layer *l, const Workspace *b, QueryTile of) {
    AttentionTile t;
    load_queries(m, l, b, of, &t);
    for (int begin = first_seen(l->window, t.rows->position) / CHUNK * CHUNK; begin < t.end; begin += CHUNK) {
        const int n = t.end - begin < CHUNK ? t.end - begin : CHUNK;
        compute_scores(m, l, &t, begin, n);
        online_softmax(m, l, &t, begin, n);
        weigh_values(m, l, &t, begin, n);
    }
    store_outputs(l, b, &t);
}

static void attend_tiles(void *what, int begin, int end) {
    const LayerContext *s = what;
    for (int i = begin; i < end; i++) {
        attend_tile(s->m, s->l, s->b, s->queries[i]);
    }
}
/* Split a batch into tiles, each with consecutive rows of one sequence and heads that share a KV head. Returns the
 * number of tiles. */
static int make_query_tiles(const Layer *l, const Workspace *b, QueryTile *to) {
    const int group = l->heads / l->kv_heads;
    const int heads = group < TILE_QUERIES ? group : TILE_QUERIES;
    const int rows_max = TILE_QUERIES / heads;
    int count = 0;
    for (int row = 0, rows; row < b->count; row += rows) {
        const Row *first = b->rows + row;
        for (rows = 1; rows < rows_max && row + rows < b->count && first[rows].pages == first->pages &&
                       first[rows].position == first->position + rows;
             rows++) {
        }
        for (int h = 0; h < l->heads;) {
            int left = group - h % group;
            int some = left < heads ? left : heads;
            to[count++] = (QueryTile){row, rows, h, some};
            h += some;
        }
    }
    return count;
}

/* Compute attention for a batch whose queries are ready and whose KV cache is up to date. */
static void attend(const Model *m, const Layer *l, Workspace *b, QueryTile *queries) {
    const LayerContext s = {m, l, b, queries, 0};
    parallel_for(b->threads, attend_tiles, (void *)&s, make_query_tiles(l, b, queries));
}
/* Return a view of some rows of a batch, for attend(). */
static Workspace slice_rows(const Workspace *b, const Layer *l, int row, int count) {
    Workspace part = *b;
    const int64_t before = (int64_t)row * l->heads;
    part.rows += row;
    part.count = count;
    part.attn_out += before * l->value_dim;
    if (l->mixer == LATENT) {
        part.latent_q += before * l->head_dim;
    } else {
        part.q += before * l->head_dim;
    }
    return part;
}

/* -- preparing Q, K and V ------------------------------------------------------------------------------------------ */

/* Apply RoPE to one query or key head, and the QK norm if the model has one. */
static void norm_and_rope_head(const Model *m, const float *weight, float *x, const float *cos, const float *sin, int d,
                               int rotary_dim) {
    if (m->qk_norm == EACH_HEAD && weight) {
        norm(RMS, F32, weight, 0, m->qk_norm_eps, x, x, d);
    }
    apply_rope(x, cos, sin, rotary_dim);
    if (m->qk_norm == EACH_ROTATED_HEAD) {
        norm(RMS, F32, weight, 0, m->qk_norm_eps, x, x, d);
    }
}
static void clip(float *x, int n, float limit) {
    for (int i = 0; i < n; i++) {
        x[i] = fminf(fmaxf(x[i], -limit), limit);
    }
}
/* Normalize, scale and rotate queries and keys, and store each row's key and value in the KV cache. */
static void rope_and_store_kv(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Model *m = s->m;
    const Layer *l = s->l;
    const int d = l->head_dim;
    const int e = l->value_dim;
    const int q_size = l->heads * d;
    const int k_size = l->kv_heads * d;
    const int v_size = l->kv_heads * e;
    for (int r = begin; r < end; r++) {
        const Row *row = s->b->rows + r;
        const float scale = m->attention_scale * (l->tempered ? row->scale : 1.f);
        const float *cos = row->rotations[2 * l->rotary];
        const float *sin = row->rotations[2 * l->rotary + 1];
        uint8_t *page = (uint8_t *)row->pages[row->position / PAGE];
        const int place = row->position % PAGE;
        float *q = s->b->q + r * padded(q_size);
        float *k = s->b->k + r * padded(k_size);
        float *v = s->b->v + r * padded(v_size);
        if (m->qk_norm == ALL_HEADS) {
            norm(RMS, F32, l->q_norm, 0, m->qk_norm_eps, q, q, q_size);
            norm(RMS, F32, l->k_norm, 0, m->qk_norm_eps, k, k, k_size);
        }
        if (m->clip_qkv > 0) {
            clip(q, q_size, m->clip_qkv);
            clip(k, k_size, m->clip_qkv);
            clip(v, v_size, m->clip_qkv);
        }
        for (int h = 0; h < l->heads; h++) {
            norm_and_rope_head(m, l->q_norm, q + h * d, cos, sin, d, l->rotary_dim);
            for (int i = 0; i < d; i++) {
                q[h * d + i] *= scale;
            }
        }
        if (q_size % PANEL) {
            memmove(s->b->q + (int64_t)r * q_size, q,
                    4 * (size_t)q_size); /* attend_tile() reads rows without padding */
        }
        for (int h = 0; h < l->kv_heads && !l->kv_distance; h++) {
            uint8_t *keys = page + page_offset(m, l, 0, h);
            uint8_t *values = page + page_offset(m, l, 1, h);
            norm_and_rope_head(m, l->k_norm, k + h * d, cos, sin, d, l->rotary_dim);
            if (l->values_normed) {
                norm(RMS, F32, 0, 0, m->qk_norm_eps, v + h * e, v + h * e, e);
            }
            for (int i = 0; i < d; i += BLOCK) {
                store_kv(m->kv_dtype, 1, keys, place, d, i / BLOCK, k + h * d);
            }
            for (int i = 0; i < e; i += BLOCK) {
                store_kv(m->kv_dtype, 0, values, place, e, i / BLOCK, v + h * e);
            }
        }
    }
}
/* attn_out *= sigmoid(gates), or softplus(gates). A head has one gate, or one for each of its values. */
static void gate_attention(void *what, int begin, int end) {
    const LayerContext *s = what;
    const int n = s->l->heads * s->l->value_dim;
    const int gates = s->l->gate.outputs;
    const int each = n / gates;
    for (int r = begin; r < end; r++) {
        for (int i = 0; i < n; i++) {
            const float gate = s->b->gates[r * padded(gates) + i / each];
            s->b->attn_out[(int64_t)r * n + i] *= s->l->softplus_gate ? softplus_of(gate) : sigmoid_of(gate);
        }
    }
}

/* -- multi-head latent attention ----------------------------------------------------------------------------------- */

/* MLA (DeepSeek-V2, arXiv 2405.04434). For each token, the KV cache holds one short vector (the latent) and a RoPE key
 * that all heads share. A head's key and value are the latent times the matrices W_UK and W_UV. Instead of computing
 * those for every position, the matrices are absorbed: the query is multiplied by W_UK, and the weighted sum of latents
 * by W_UV. This gives the same sums in another order. */

static void norm_low_rank(void *what, int begin, int end) {
    const LayerContext *s = what;
    for (int r = begin; r < end; r++) {
        float *x = s->b->low_rank + r * padded(s->l->q_in.outputs);
        norm(RMS, F32, s->l->q_in_norm, 0, s->m->qk_norm_eps, x, x, s->l->q_in.outputs);
    }
}
/* Normalize a row's latent, apply RoPE to the shared key that follows it, and store both in the KV cache. */
static void rope_and_store_latents(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int latent = l->value_dim;
    const int d = l->head_dim;
    for (int r = begin; r < end; r++) {
        const Row *row = s->b->rows + r;
        const float *cos = row->rotations[2 * l->rotary];
        const float *sin = row->rotations[2 * l->rotary + 1];
        float *k = s->b->k + r * padded(l->k.outputs);
        uint8_t *page = (uint8_t *)row->pages[row->position / PAGE] + l->cache_at;
        norm(RMS, F32, l->k_norm, 0, s->m->qk_norm_eps, k, k, latent);
        apply_rope(k + latent, cos, sin, l->rotary_dim);
        for (int i = l->k.outputs; i < d; i++) {
            k[i] = 0;
        }
        for (int i = 0; i < d; i += BLOCK) {
            store_kv(s->m->kv_dtype, 0, page, row->position % PAGE, d, i / BLOCK, k);
        }
    }
}
/* Apply RoPE to the part of each query that matches the shared key, and append it to the projected query. */
static void rope_latent_queries(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int latent = l->value_dim;
    const int d = l->head_dim;
    const int own = l->w_uk->inputs;
    const int shared = l->k.outputs - latent;
    for (int i = begin; i < end; i++) {
        const Row *row = s->b->rows + i / l->heads;
        const float *cos = row->rotations[2 * l->rotary];
        const float *sin = row->rotations[2 * l->rotary + 1];
        float *q = s->b->q + (int64_t)i * (own + shared) + own;
        float *to = s->b->latent_q + (int64_t)i * d;
        apply_rope(q, cos, sin, l->rotary_dim);
        for (int j = latent; j < d; j++) {
            to[j] = j < latent + shared ? q[j - latent] : 0;
        }
        for (int j = 0; j < d; j++) {
            to[j] *= s->m->attention_scale * (l->tempered ? row->scale : 1.f);
        }
    }
}
