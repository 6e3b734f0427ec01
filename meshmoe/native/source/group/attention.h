/* How a group divides attention: by heads. Every member stores all keys and values. */
#pragma once
#include "attention/tiles.h"

/* Return a member's first head. If there are enough KV heads, no two members read the same one. */
static int first_head(const Group *g, const Layer *l, int member) {
    const int each = l->kv_heads > 2 * __builtin_popcount(others_of(g)) + 1 ? l->heads / l->kv_heads : 1;
    return each * share_begin(g, member, l->heads / each);
}
/* Cut tiles down to this member's heads, and return how many are left. */
static int keep_own_tiles(const Group *g, const Layer *l, QueryTile *tiles, int count) {
    const int begin = first_head(g, l, g->rank);
    const int end = first_head(g, l, g->rank + 1);
    int kept = 0;
    for (int i = 0; i < count; i++) {
        const QueryTile of = tiles[i];
        const int from = of.head > begin ? of.head : begin;
        const int till = of.head + of.heads < end ? of.head + of.heads : end;
        if (from < till) {
            tiles[kept++] = (QueryTile){of.row, of.rows, from, till - from};
        }
    }
    return kept;
}
/* Estimate the work of a batch's attention. A multiply-add counts as a quarter of a byte, as in a 4-bit matmul. */
static int64_t attention_work(const Layer *l, const Workspace *b) {
    int64_t positions = 0;
    for (const Row *row = b->rows; row < b->rows + b->count; row++) {
        positions += row->position + 1 - first_seen(l->window, row->position);
    }
    return positions * l->heads * (l->head_dim + l->value_dim) / 4;
}

typedef struct {
    const Layer *l;
    const Workspace *b;
    int quantized; /* whether the outputs are in `q8` instead of `attn_out` */
} HeadOutputs;
static void copy_head_outputs(const void *what, int member, Cursor *cursor) {
    const HeadOutputs *h = what;
    const int64_t n = (int64_t)h->l->heads * h->l->value_dim;
    const int64_t begin = (int64_t)first_head(h->b->group, h->l, member) * h->l->value_dim;
    const int64_t end = (int64_t)first_head(h->b->group, h->l, member + 1) * h->l->value_dim;
    for (int r = 0; r < h->b->count; r++) {
        if (!h->quantized) {
            copy_floats(cursor, h->b->attn_out + r * n + begin, end - begin);
        }
        for (int64_t at = begin; h->quantized && at < end; at += BLOCK) {
            Q8Block *block = h->b->q8 + (r * n + at) / BLOCK;
            copy_bytes(cursor, block->q, sizeof block->q);
            copy_floats(cursor, &block->scale, 1);
            copy_bytes(cursor, block->sum, sizeof block->sum);
            copy_floats(cursor, &block->scaled_sum, 1);
        }
    }
}
