/* Compressed attention (DeepSeek-V4): a token attends to the last `window` tokens, and to one compressed entry for
 * every `rate` tokens.
 *
 * An entry is a weighted mean of its tokens' vectors, with separate softmax weights for each dimension. If a token's
 * vector is twice as wide as an entry, its first half belongs to the next entry, so entries overlap. An entry is stored
 * in the page of its last token, after the per-token vectors. An indexer selects entries as in sparse.h, using shorter
 * entries of its own. Everything that a token attends to is gathered into a contiguous buffer, where each vector is
 * both key and value.
 *
 * The recent vectors that later entries need are kept in a ring buffer in the sequence's state. */
#pragma once
#include "attention/sparse.h"

/* Gathers for the rows from `row` on. `seen` receives each row's number of vectors, and `table` the page addresses. */
typedef struct {
    const LayerContext *of;
    int row;
    int pages;
    int picks;
    int64_t *table;
    int32_t *seen;
} GatherTask;

/* Return the offset of one of a token's four parts: its vector and weights for the entries, then for the indexer's
 * entries. */
static int64_t raw_at(const Compressed *f, int part) {
    const int64_t own = padded(f->own.kv.outputs);
    const int64_t index = padded(f->index.kv.outputs);
    return part < 2 ? part * own : 2 * own + (part - 2) * index;
}
static int ring_of(const Compressed *f) { return f->span + TAKEN_BACK; }
static int64_t compressed_state_bytes(const Layer *l) { return 4 * ring_of(l->compressed) * raw_at(l->compressed, 4); }
static float *ring(const Layer *l, uint8_t *state, int64_t position) {
    return (float *)(void *)(state + l->state_at) + position % ring_of(l->compressed) * raw_at(l->compressed, 4);
}
static float *raw(const LayerContext *s, int part, int row) {
    const Compressed *f = s->l->compressed;
    return s->b->decay + s->b->count * raw_at(f, part) + row * (raw_at(f, part + 1) - raw_at(f, part));
}
static int index_dim(const Layer *l) { return l->gate.outputs / l->beta.outputs; }

/* Return the address of a sequence's entry e, or of the indexer's entry e if `index` is set. */
static uint8_t *entry_at(const Model *m, const Layer *l, const Row *row, int64_t e, int index) {
    const Compressed *f = l->compressed;
    const int64_t last = e * f->rate + f->rate - 1;
    const int64_t bytes = latent_bytes(m, l);
    const int64_t each = !f->own.kv.outputs ? 0 : f->rate < PAGE ? PAGE / f->rate : 1;
    const int64_t slot = last % PAGE / f->rate;
    return (uint8_t *)row->pages[last / PAGE] + l->cache_at + PAGE * bytes +
           (index ? each * bytes + slot * index_dim(l) * float_bytes(m->dtype) : slot * bytes);
}

/* Normalize queries and keys, apply RoPE to each head's trailing dimensions, and store each token's vector in its
 * page. */
static void rope_and_store_compressed(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const Model *m = s->m;
    const int d = l->head_dim;
    const int still = d - l->rotary_dim;
    for (int r = begin; r < end; r++) {
        const Row *row = s->b->rows + r;
        const float *cos = row->rotations[2 * l->rotary];
        const float *sin = row->rotations[2 * l->rotary + 1];
        float *k = s->b->k + r * padded(d);
        float *q = s->b->q + (int64_t)r * l->heads * d;
        norm(RMS, F32, l->k_norm, 0, m->norm_eps, k, k, d);
        apply_rope(k + still, cos, sin, l->rotary_dim);
        store_latent(m, l, latent_at(m, l, row, row->position), k);
        for (int h = 0; h < l->heads; h++, q += d) {
            norm(RMS, F32, 0, 0, m->norm_eps, q, q, d);
            apply_rope(q + still, cos, sin, l->rotary_dim);
            for (int i = 0; i < d; i++) {
                q[i] *= m->attention_scale;
            }
        }
        for (int h = 0; h < l->beta.outputs; h++) {
            apply_rope(s->b->gates + r * padded(l->gate.outputs) + (h + 1) * index_dim(l) - l->rotary_dim, cos, sin,
                       l->rotary_dim);
        }
    }
}

/* Compute the entries, and the indexer's, whose last token is in the batch. */
static void compress_entries(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const Compressed *f = l->compressed;
    const Row *rows = s->b->rows;
    for (int at = begin; at < end; at++) {
        const int r = at / 2;
        const int index = at % 2;
        const int last = rows[r].position;
        const Compressor *c = index ? &f->index : &f->own;
        if (!c->kv.outputs || (last + 1) % f->rate) {
            continue;
        }
        const int d = index ? index_dim(l) : l->head_dim;
        const int width = c->kv.outputs;
        const int span = f->span;
        int first = r;
        while (first > 0 && rows[first - 1].state == rows[r].state) {
            first--;
        }
        float y[HEAD_MAX] = {0};
        float sum[HEAD_MAX] = {0};
        float most[HEAD_MAX];
        for (int i = 0; i < d; i++) {
            most[i] = -INFINITY;
        }
        for (int pass = 0; pass < 2; pass++) {
            for (int j = 0; j < span; j++) {
                const int position = last - span + 1 + j;
                const int half = span > f->rate && j >= f->rate ? d : 0;
                if (position < 0) {
                    continue;
                }
                const int here = first + position - rows[first].position;
                const float *before = here < first ? ring(l, rows[r].state, position) : 0;
                const float *kv = half + (before ? before + raw_at(f, 2 * index) : raw(s, 2 * index, here));
                const float *gate = half + (before ? before + raw_at(f, 2 * index + 1) : raw(s, 2 * index + 1, here));
                const float *bias = c->bias + (int64_t)(j % f->rate) * width + half;
                for (int i = 0; i < d && !pass; i++) {
                    most[i] = gate[i] + bias[i] > most[i] ? gate[i] + bias[i] : most[i];
                }
                for (int i = 0; i < d && pass; i++) {
                    const float share = exp_of(gate[i] + bias[i] - most[i]);
                    sum[i] += share;
                    y[i] = fma_one(share, kv[i], y[i]);
                }
            }
        }
        for (int i = 0; i < d; i++) {
            y[i] /= sum[i];
        }
        if (c->norm) {
            norm(RMS, F32, c->norm, 0, s->m->norm_eps, y, y, d);
        }
        /* An entry has the RoPE position of its first token. The tables are contiguous for 256 positions, so that
         * position can be reached from this row's. */
        const int64_t back = (int64_t)(f->rate - 1) * l->rotary_dim;
        apply_rope(y + d - l->rotary_dim, rows[r].rotations[2 * l->rotary] - back,
                   rows[r].rotations[2 * l->rotary + 1] - back, l->rotary_dim);
        uint8_t *entry = entry_at(s->m, l, rows + r, last / f->rate, index);
        if (index) {
            put_numbers(s->m->dtype, entry, y, d);
        } else {
            store_latent(s->m, l, entry, y);
        }
    }
}
/* Store the vectors of the last tokens in each sequence's ring buffer, and in snapshots of it. */
static void store_raw(const LayerContext *s) {
    const Layer *l = s->l;
    const Compressed *f = l->compressed;
    const Row *rows = s->b->rows;
    for (int first = 0, next; first < s->b->count; first = next) {
        for (next = first + 1; next < s->b->count && rows[next].state == rows[first].state;) {
            next++;
        }
        for (int r = first; r <= next; r++) { /* snapshots first, because they start as copies of the old state */
            uint8_t *to = r < next ? rows[r].snapshot : rows[first].state;
            const int till = r < next ? r + 1 : next;
            if (!to) {
                continue;
            }
            if (r < next) {
                memcpy(to + l->state_at, rows[first].state + l->state_at, (size_t)compressed_state_bytes(l));
            }
            for (int i = till - first > ring_of(f) ? till - ring_of(f) : first; i < till; i++) {
                for (int part = 0; part < 4; part++) {
                    memcpy(ring(l, to, rows[i].position) + raw_at(f, part), raw(s, part, i),
                           4 * (size_t)(raw_at(f, part + 1) - raw_at(f, part)));
                }
            }
        }
    }
}

/* Compute the index scores of 32 contiguous keys. `weights` has the weight of each head. */
static void score_gathered_keys(const Model *m, const uint8_t *keys, int d, const float *queries, const float *weights,
                                int heads, float *index_scores) {
    float scores[TILE_QUERIES][PAGE];
    memset(index_scores, 0, 4 * PAGE);
    for (int h = 0; h < heads; h += TILE_QUERIES) {
        const int count = heads - h < TILE_QUERIES ? heads - h : TILE_QUERIES;
        const float *q[TILE_QUERIES];
        float *to[TILE_QUERIES];
        for (int j = 0; j < count; j++) {
            q[j] = queries + (h + j) * d;
            to[j] = scores[j];
        }
        score_latent_queries(m->dtype, keys, d, q, to, count);
        add_index_scores(index_scores, scores, weights + h, count);
    }
}
/* Compute the index scores of entries, a chunk of them at a time, as score_index_keys() does for tokens. */
static void score_entries(void *what, int begin, int end) {
    const TopkTask *p = what;
    const Model *m = p->of->m;
    const Workspace *b = p->of->b;
    const Layer *l = p->of->l;
    const Compressed *f = l->compressed;
    const int d = index_dim(l);
    const int heads = l->beta.outputs;
    const int bytes = d * float_bytes(m->dtype);
    uint8_t keys[PAGE * HEAD_MAX * 4];
    for (int at = begin; at < end; at++) {
        const int r = p->row + at / p->pages;
        const int first = at % p->pages * CHUNK;
        const int n = (b->rows[r].position + 1) / f->rate;
        for (int t = first; t < first + CHUNK && t < n; t += PAGE) {
            memset(keys, 0, (size_t)(PAGE * bytes));
            for (int j = 0; j < PAGE && t + j < n; j++) {
                memcpy(keys + j * bytes, entry_at(m, l, b->rows + r, t + j, 1), (size_t)bytes);
            }
            score_gathered_keys(m, keys, d, b->gates + r * padded(l->gate.outputs), b->beta + r * padded(heads), heads,
                                b->index_scores + (int64_t)(r - p->row) * p->pages * CHUNK + t);
        }
    }
}

/* Gather what a row attends to: the recent tokens, then the entries. */
static void gather_entries(void *what, int begin, int end) {
    const GatherTask *g = what;
    const Model *m = g->of->m;
    const Layer *l = g->of->l;
    const Compressed *f = l->compressed;
    const int64_t bytes = latent_bytes(m, l);
    for (int i = begin; i < end; i++) {
        const Row *row = g->of->b->rows + g->row + i;
        const int entries = f->rate ? (row->position + 1) / f->rate : 0;
        const int some = g->picks && entries > g->picks;
        const int32_t *topk_indices = g->of->b->topk_indices + (int64_t)(g->row + i) * g->picks;
        uint8_t *to = g->of->b->gathered_kv + (int64_t)i * g->pages * PAGE * bytes;
        uint8_t *from = to;
        for (int page = 0; page < g->pages; page++) {
            g->table[i * g->pages + page] = (int64_t)(uintptr_t)(to + page * PAGE * bytes) - l->cache_at;
        }
        for (int p = first_seen(l->window, row->position); p <= row->position; p++, to += bytes) {
            memcpy(to, latent_at(m, l, row, p), (size_t)bytes);
        }
        for (int j = 0; j < (some ? g->picks : entries); j++, to += bytes) {
            memcpy(to, entry_at(m, l, row, some ? topk_indices[j] : j, 0), (size_t)bytes);
        }
        g->seen[i] = (int32_t)((to - from) / bytes);
    }
}
/* The values are the keys, so they carry RoPE. Undo it with the inverse rotation, and interleave the pairs again. */
static void unrope_values(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const int half = l->rotary_dim / 2;
    for (int i = begin; i < end; i++) {
        const Row *row = s->b->rows + i / l->heads;
        const float *cos = row->rotations[2 * l->rotary];
        const float *sin = row->rotations[2 * l->rotary + 1];
        float *x = s->b->attn_out + (int64_t)(i + 1) * l->head_dim - l->rotary_dim;
        float low[HEAD_MAX];
        float *high = low + half;
        memcpy(low, x, 8 * (size_t)half);
        for (int j = 0; j < half; j++) {
            x[2 * j] = fma_one(low[j], cos[j], high[j] * sin[j]);
            x[2 * j + 1] = fma_one(high[j], cos[j], -(low[j] * sin[j]));
        }
    }
}

/* Allocate the buffers for selecting and gathering entries. Returns 0 if memory runs out. */
static int reserve_compressed(const Model *m, Workspace *b) {
    const int64_t last = last_position(b);
    int64_t picks = 0;
    int64_t index_scores = 0;
    int64_t bytes = 0;
    for (int i = 0; i < m->layer_count; i++) {
        const Layer *l = m->layers + i;
        if (l->mixer != COMPRESSED) {
            continue;
        }
        const Compressed *f = l->compressed;
        const int64_t entries = f->rate ? (last + 1) / f->rate : 0;
        const int64_t seen = entries > f->picks && f->picks ? f->picks : entries;
        if (entries > seen) {
            update_max(&picks, f->picks);
            update_max(&index_scores, chunked(entries));
        }
        update_max(&bytes, chunked(seen + l->window) * (latent_bytes(m, l) + (int64_t)sizeof(int64_t)));
    }
    return reserve_sparse(b, picks, index_scores, bytes);
}

static void compressed_attention_forward(const LayerContext *s, QueryTile *queries) {
    const Layer *l = s->l;
    const Compressed *f = l->compressed;
    Workspace *b = s->b;
    Layer latent = *l;
    latent.mixer = LATENT;
    latent.window = 0;
    project_inputs(
        b, s->m, (const Matrix *[]){&l->q_in, &l->k, &f->own.kv, &f->own.gate, &f->index.kv, &f->index.gate, &l->beta},
        (float *[]){b->low_rank, b->k, raw(s, 0, 0), raw(s, 1, 0), raw(s, 2, 0), raw(s, 3, 0), b->beta}, 7);
    parallel_for(b->threads, norm_low_rank, (void *)s, b->count);
    linear_padded(b, &l->q, b->low_rank, b->q);
    if (l->gate.outputs) {
        linear_padded(b, &l->gate, b->low_rank, b->gates);
    }
    parallel_for(b->threads, rope_and_store_compressed, (void *)s, b->count);
    if (f->rate) {
        parallel_for(b->threads, compress_entries, (void *)s, 2 * b->count);
        store_raw(s);
    }
    for (int row = 0, some; row < b->count; row += some) {
        some = b->count - row < GATHER_ROWS ? b->count - row : GATHER_ROWS;
        int64_t entries = 0;
        for (int r = row; f->rate && r < row + some; r++) {
            update_max(&entries, (b->rows[r].position + 1) / f->rate);
        }
        if (f->picks && entries > f->picks) {
            TopkTask p = {s, row, (int)(chunked(entries) / CHUNK), f->picks, f->rate, 0};
            parallel_for(b->threads, score_entries, &p, some * p.pages);
            parallel_for(b->threads, select_topk, &p, some);
            entries = f->picks;
        }
        const int pages = (int)(chunked(entries + l->window) / PAGE);
        int32_t seen[GATHER_ROWS];
        int64_t *table =
            (int64_t *)(void *)(b->gathered_kv + (int64_t)GATHER_ROWS * pages * PAGE * latent_bytes(s->m, l));
        Row rows[GATHER_ROWS];
        parallel_for(b->threads, gather_entries, &(GatherTask){s, row, pages, f->picks, table, seen}, some);
        for (int r = 0; r < some; r++) {
            rows[r] = b->rows[row + r];
            rows[r].pages = table + r * pages;
            rows[r].position = seen[r] - 1;
        }
        Workspace part = slice_rows(b, l, row, some);
        part.rows = rows;
        part.latent_q = part.q;
        attend(s->m, &latent, &part, queries);
    }
    parallel_for(b->threads, unrope_values, (void *)s, b->count * l->heads);
    multiply_heads(b, l->w_uv, f->groups, b->attn_out, l->w_uv->inputs, b->count, b->v, l->w_uv->outputs);
    linear(b, &l->o, b->v, l->o.inputs, b->count, b->sum, padded(s->m->hidden));
}
