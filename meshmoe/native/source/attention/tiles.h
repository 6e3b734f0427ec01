/* Tiles of queries: the unit of work that integer and float32 attention share. */
#pragma once
#include "attention/context.h"

enum { TILE_QUERIES = 48, HEAD_MAX = 512 }; /* the most queries per tile, and the largest value dim */
/* The number of queries, and of panels of 16 positions or values, whose accumulators fit in registers. */
enum { QUERIES_AT_ONCE = LANES == 8 ? 6 : ROWS, PANELS_AT_ONCE = LANES == 16 ? 2 : 1 };

/* Split a batch into tiles, each with consecutive rows of one sequence and heads that share a KV head. Returns the
 * number of tiles. */
static int make_query_tiles(const Model *m, const Layer *l, const Workspace *b, QueryTile *to) {
    /* In float32, a chunk depends on the one before it. So only smaller tiles can give every thread some work. */
    const int threads = m->kv_dtype == F32 ? active_threads(b->threads) : 1;
    const int share = (b->count * l->heads + threads - 1) / threads;
    const int queries = share < TILE_QUERIES ? share : TILE_QUERIES;
    const int group = l->heads / l->kv_heads;
    const int heads = group < queries ? group : queries;
    const int rows_max = queries / heads;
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

/* Return a tile's query i, which belongs to its row i / heads and head i % heads. */
static const float *query_of(const Layer *l, const Workspace *b, QueryTile of, int i) {
    const float *q = l->mixer == LATENT ? b->latent_q : b->q;
    return q + ((int64_t)(of.row + i / of.heads) * l->heads + of.head + i % of.heads) * l->head_dim;
}
/* Return where that query's output goes. */
static float *output_of(const Layer *l, const Workspace *b, QueryTile of, int i) {
    return b->attn_out + ((int64_t)(of.row + i / of.heads) * l->heads + of.head + i % of.heads) * l->value_dim;
}

/* Return whether a layer has attention sinks, and the sink of a tile's query i if it has. */
static int has_sinks(const Layer *l) { return l->sinks || l->relative; }
static float sink_of(const Layer *l, const Workspace *b, QueryTile of, int i) {
    const int head = of.head + i % of.heads;
    return l->relative ? b->beta[(of.row + i / of.heads) * padded(l->heads) + head] : l->sinks[head];
}
/* Add `unit` times the relative position bias (see relative.h) to the scores of a tile's query i, for the positions
 * from `begin` on. `begin` and `length` are multiples of 16. */
static void add_position_bias(const Layer *l, const Workspace *b, QueryTile of, int i, int begin, float unit, float *s,
                              int length) {
    const Relative *bias = l->relative;
    const int row = of.row + i / of.heads;
    const float *state = b->decay + row * padded(bias->states.outputs) + (of.head + i % of.heads) * bias->size;
    const int farthest = b->rows[row].position - bias->extent + 1;
    for (int j = 0; j < length; j += PANEL) {
        const int at = begin + j - farthest;
        if (at <= -PANEL || at >= bias->extent) {
            continue;
        }
        const float *profile = bias->profiles + PANEL + at;
        Floats sum[PARTS];
        UNROLL
        for (int p = 0; p < PARTS; p++) {
            sum[p] = f_set(0);
        }
        for (int k = 0; k < bias->size; k++, profile += bias->extent + 2 * PANEL) {
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                sum[p] = f_fma(f_set(state[k]), f_load(profile + p * LANES), sum[p]);
            }
        }
        UNROLL
        for (int p = 0; p < PARTS; p++) {
            f_store(s + j + p * LANES, f_fma(sum[p], f_set(unit), f_load(s + j + p * LANES)));
        }
    }
}

/* Return one past the last position that a row attends to. */
static int end_of(const Layer *l, const Row *row) { return row->position + 1 + (l->window > 0 ? row->ahead : 0); }
/* The same for all rows of a tile. */
static int tile_end(const Layer *l, const Workspace *b, QueryTile of) {
    int last = 0;
    for (int i = 0; i < of.rows; i++) {
        const int end = end_of(l, b->rows + of.row + i);
        last = end > last ? end : last;
    }
    return last;
}
/* Of a row's scores for the positions from `begin` on, soft-cap those that it sees, and set the others to -infinity.
 * Returns whether it sees any. */
static int mask_scores(const Layer *l, const Row *row, int begin, float soft_cap, float *s, int length) {
    int from = first_seen(l->window, row->position) - begin;
    int till = end_of(l, row) - begin;
    from = from < 0 ? 0 : from > length ? length : from;
    till = till < from ? from : till > length ? length : till;
    for (int j = from; j < till && soft_cap > 0; j++) {
        s[j] = capped(s[j], soft_cap);
    }
    for (int j = 0; j < from; j++) {
        s[j] = -INFINITY;
    }
    for (int j = till; j < length; j++) {
        s[j] = -INFINITY;
    }
    return from < till;
}
/* Return the maximum of a row of scores, whose length is a multiple of 16. */
static float max_of(const float *s, int length) {
    float lanes[LANES];
    Floats top = f_load(s);
    for (int j = LANES; j < length; j += LANES) {
        top = f_max(f_load(s + j), top);
    }
    f_store(lanes, top);
    float highest = lanes[0];
    for (int i = 1; i < LANES; i++) {
        highest = lanes[i] > highest ? lanes[i] : highest;
    }
    return highest;
}
