/* Parts that all mixers share: the context that their steps get, the projections of their inputs, and RoPE. */
#pragma once
#include "math/products.h"

/* Rows of one sequence that stand one after the other in a batch. */
typedef struct {
    int row;
    int rows;
} SequenceRows;
/* A tile of queries that read the same keys and values: some rows of one sequence, with some heads of one group. */
typedef struct {
    int row;
    int rows;
    int head;
    int heads;
} QueryTile;
/* One layer and the batch that goes through it. Threads get it, and a range of the rows, heads or tiles to compute. */
typedef struct {
    const Model *m;
    const Layer *l;
    Workspace *b;
    const QueryTile *queries;
    const SequenceRows *runs;
} LayerContext;

/* Apply RoPE (rotary position embedding, arXiv 2104.09864) to the first n numbers of a head. Number i and number i +
 * n / 2 are a pair, as in transformers' rotate_half; families that pair neighbours have their weights reordered when
 * loaded. */
static void apply_rope(float *head, const float *cos, const float *sin, int n) {
    for (int i = 0; i < n / 2; i++) {
        rope_pair(head, cos, sin, n / 2, i);
    }
}

/* Multiply `normed` with several matrices at once, as the QKV projection does. A matrix without outputs is left out. */
static void project_inputs(Workspace *b, const Model *m, const Matrix *const *matrices, float *const *to, int count) {
    Product products[8];
    ScratchList *kept = calloc(1, sizeof *kept);
    if (!kept) {
        abort();
    }
    int n = 0;
    for (int i = 0; i < count; i++) {
        if (matrices[i]->outputs) {
            products[n++] = permute_inputs(b->threads, kept,
                                           product_of(matrices[i], b->normed, padded(m->hidden), b->q8, b->count, to[i],
                                                      padded(matrices[i]->outputs)));
        }
    }
    multiply_all(b->threads, products, n);
    free_scratch(kept), free(kept);
}
/* Multiply the outputs of a low-rank matrix with the matrix that follows it. `q8` is overwritten. */
static void linear_padded(Workspace *b, const Matrix *m, const float *low, float *to) {
    linear(b, m, low, padded(m->inputs), b->count, to, padded(m->outputs));
}
