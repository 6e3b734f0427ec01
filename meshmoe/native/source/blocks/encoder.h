/* Encoder layers, for images and embeddings. A batch consists of whole sequences without padding, so nothing is kept
 * between calls. gpu_host/encoder.h computes the same bits on a GPU.
 *
 * An encoder is a Model whose layers have grouped-query attention and a dense MLP, and it uses the decoder's kernels.
 * Keys and values have the layout of the KV cache, but all layers use the same pages in turn. Hidden states are never
 * rounded. The hidden size and the size of all queries of a row are multiples of 16. */
#pragma once
#include "attention/attention.h"

enum { OF_Q, OF_K, OF_V, OF_O, OF_GATE, OF_UP, OF_DOWN, LINEARS };

/* The lowest and the highest value of a linear layer's inputs and outputs, beyond which they are clamped (Gemma 4). */
typedef struct {
    float inputs[2];
    float outputs[2];
} Bounds;

typedef struct {
    const Model *model;
    const Bounds *bounds; /* [layers][LINEARS]; null for none */
    /* Whether a row sees as many later positions as earlier ones. Every layer then has a positive window. */
    int32_t bidirectional;
    /* Whether a norm's result replaces the hidden state (BERT). Such a model's norm after a layer is the `in_norm` of
     * the next one, and after the last one the model's. */
    int32_t norms_in_place;
} Encoder;

typedef struct {
    float *x;                  /* [rows][hidden]: the input of the layers, and then their output */
    const int32_t *lengths;    /* [sequences] */
    const float *rotations[2]; /* [rows][2][rotary dim]: cosines and sines, for up to two RoPE tables */
    int32_t sequences;
    int32_t rows;
} EncoderBatch;

/* -- steps that treat each row alone ------------------------------------------------------------------------------- */

/* x += sum, and then normed = norm(x). */
typedef struct {
    float *x;
    float *sum;            /* may be null */
    const float *sum_norm; /* the RMSNorm that is applied to `sum` first; may be null */
    float *normed;         /* may be x, or null */
    const float *weight;
    const float *bias;
    int n;
    int kind;
    float eps;
} AddAndNorm;
static void add_and_norm(void *what, int begin, int end) {
    const AddAndNorm *t = what;
    const int n = t->n;
    for (int64_t at = (int64_t)begin * n; at < (int64_t)end * n; at += n) {
        if (t->sum_norm) {
            norm(RMS, F32, t->sum_norm, 0, t->eps, t->sum + at, t->sum + at, n);
        }
        for (int i = 0; i < (t->sum ? n : 0); i++) {
            t->x[at + i] += t->sum[at + i];
        }
        if (t->normed) {
            norm(t->kind, F32, t->weight, t->bias, t->eps, t->x + at, t->normed + at, n);
        }
    }
}

/* up = activation(gate, up), for rows of n values. */
typedef struct {
    float *up;
    const float *gate; /* null for an activation without one */
    int64_t n;
    int activation;
    float low; /* the bounds of CLAMP */
    float high;
} Activating;
static void activate_values(void *what, int begin, int end) {
    const Activating a = *(const Activating *)what;
    /* A constant activation lets the compiler vectorize each loop. */
#define CASE(ACTIVATION, value)                                                                                        \
    case ACTIVATION:                                                                                                   \
        for (int64_t i = begin * a.n; i < end * a.n; i++)                                                              \
            a.up[i] = value;                                                                                           \
        break
#define GATED(ACTIVATION) CASE(ACTIVATION, apply_activation(ACTIVATION, a.gate[i], a.up[i], 0, 0))
#define UNGATED(ACTIVATION) CASE(ACTIVATION, apply_ungated(ACTIVATION, a.up[i], a.low, a.high))
    switch (a.activation) {
        GATED(SILU);
        GATED(GELU);
        UNGATED(UNGATED_GELU);
        UNGATED(UNGATED_ERF_GELU);
        UNGATED(UNGATED_TANH);
        UNGATED(CLAMP);
    }
#undef CASE
#undef GATED
#undef UNGATED
}

/* Normalize rows of n values, for the parts of a model before and after its layers. `weight` and `bias` may be null. */
void meshmoe_norm(ThreadPool *threads, int kind, const float *weight, const float *bias, float eps, float *x, int rows,
                  int n) {
    parallel_for(threads, add_and_norm, &(AddAndNorm){x, 0, 0, x, weight, bias, n, kind, eps}, rows);
}
/* Apply an activation without a gate in the same way. */
void meshmoe_activate(ThreadPool *threads, int activation, float *x, int rows, int n) {
    parallel_for(threads, activate_values, &(Activating){x, 0, n, activation}, rows);
}

/* -- what CPUs and GPUs share -------------------------------------------------------------------------------------- */

/* Return how many later positions a layer's rows see, as far as their sequence goes. */
static int ahead_of(const Encoder *e, const Layer *l) { return e->bidirectional ? l->window - 1 : 0; }
static const Bounds *bounds_of(const Encoder *e, int layer, int linear) {
    return e->bounds ? e->bounds + layer * LINEARS + linear : 0;
}
/* Return the most values per row that a linear layer of a model reads or writes. */
static int64_t widest_row(const Model *m) {
    int64_t most = m->hidden;
    update_max(&most, m->layers->q.outputs);
    update_max(&most, padded(m->layers->dense.up.outputs));
    return most;
}
static int64_t count_pages(const EncoderBatch *batch) {
    int64_t pages = 0;
    for (int i = 0; i < batch->sequences; i++) {
        pages += (batch->lengths[i] + PAGE - 1) / PAGE;
    }
    return pages;
}
/* Fill in the workspace's rows, whose pages follow each other from the address `pages` on. All layers have the shapes
 * of the first. Returns 0 if memory runs out. */
static int describe_rows(const Model *m, const EncoderBatch *batch, Workspace *b, int64_t pages) {
    const int64_t dim = m->layers->rotary_dim;
    const int64_t count = count_pages(batch);
    b->count = batch->rows;
    if (!RESERVE(b, rows, (int64_t)sizeof(Row) * batch->rows + 8 * count)) {
        return 0;
    }
    int64_t *table = (int64_t *)(void *)(b->rows + batch->rows);
    for (int64_t i = 0; i < count; i++) {
        table[i] = pages + i * page_bytes(m, m->layers);
    }
    for (int i = 0, r = 0; i < batch->sequences; table += (batch->lengths[i++] + PAGE - 1) / PAGE) {
        for (int position = 0; position < batch->lengths[i]; position++, r++) {
            b->rows[r] = (Row){.pages = table, .position = position};
            for (int j = 0; j < 4 && batch->rotations[j / 2]; j++) {
                b->rows[r].rotations[j] = batch->rotations[j / 2] + (2 * r + j % 2) * dim;
            }
        }
    }
    return 1;
}

/* -- the layers ---------------------------------------------------------------------------------------------------- */

/* Allocate the buffers of a batch. Returns 0 if memory runs out. */
static int reserve_encoder(const Encoder *e, const EncoderBatch *batch, Workspace *b) {
    const Model *m = e->model;
    const Layer *l = m->layers;
    const int64_t rows = batch->rows;
    return RESERVE(b, normed, e->norms_in_place ? 0 : 4 * rows * m->hidden) && RESERVE(b, sum, 4 * rows * m->hidden) &&
           RESERVE(b, q, 4 * rows * l->q.outputs) && RESERVE(b, attn_out, 4 * rows * l->o.inputs) &&
           RESERVE(b, k, 4 * rows * padded(l->k.outputs)) && RESERVE(b, v, 4 * rows * padded(l->v.outputs)) &&
           RESERVE(b, gate, 4 * rows * padded(l->dense.gate.outputs)) &&
           RESERVE(b, up, 4 * rows * padded(l->dense.up.outputs)) &&
           RESERVE(b, spare, e->bounds ? 4 * rows * widest_row(m) : 0) &&
           RESERVE(b, q8, (int64_t)sizeof(Q8Block) * rows * blocks_of((int)widest_row(m))) &&
           RESERVE(b, gathered_kv, count_pages(batch) * page_bytes(m, l));
}
static void clamp_rows(Workspace *b, const float *bounds, float *x, int64_t n) {
    parallel_for(b->threads, activate_values, &(Activating){x, 0, n, CLAMP, bounds[0], bounds[1]}, b->count);
}
/* A linear layer between buffers with padded rows. `bounds` may be null. */
static void bounded_linear(Workspace *b, const Matrix *m, const Bounds *bounds, const float *x, float *y) {
    if (bounds) {
        parallel_copy(b->threads, b->spare, x, 4 * b->count * padded(m->inputs));
        clamp_rows(b, bounds->inputs, b->spare, padded(m->inputs));
    }
    linear_padded(b, m, bounds ? b->spare : x, y);
    if (bounds) {
        clamp_rows(b, bounds->outputs, y, padded(m->outputs));
    }
}

/* Tiles as make_query_tiles() lists them: `count` in all, in runs of `per_row` that differ only in their heads. */
typedef struct {
    LayerContext s;
    int count;
    int per_row;
} TilesByHead;
/* Take the tiles head by head, so that the keys and values of a long sequence stay in a core's cache. */
static void attend_by_head(void *what, int begin, int end) {
    TilesByHead *t = what;
    const int per_head = t->count / t->per_row;
    for (int i = begin; i < end; i++) {
        const int tile = i % per_head * t->per_row + i / per_head;
        attend_whole_tiles(&t->s, tile, tile + 1);
    }
}
/* sum = attention(x) */
static void encoder_attention(const Encoder *e, const EncoderBatch *batch, Workspace *b, int at, const float *x,
                              QueryTile *queries) {
    const Layer *l = e->model->layers + at;
    const int ahead = ahead_of(e, l);
    TilesByHead tiles = {{e->model, l, b, queries}};
    for (int i = 0, r = 0; i < batch->sequences; i++) {
        for (int later = batch->lengths[i] - 1; later >= 0; later--) {
            b->rows[r++].ahead = later < ahead ? later : ahead;
        }
    }
    bounded_linear(b, &l->q, bounds_of(e, at, OF_Q), x, b->q);
    bounded_linear(b, &l->k, bounds_of(e, at, OF_K), x, b->k);
    bounded_linear(b, &l->v, bounds_of(e, at, OF_V), x, b->v);
    parallel_for(b->threads, rope_and_store_kv, &tiles.s, b->count);
    tiles.count = make_query_tiles(e->model, l, b, queries);
    while (tiles.per_row < tiles.count && queries[tiles.per_row].row == 0) {
        tiles.per_row++;
    }
    parallel_for(b->threads, attend_by_head, &tiles, tiles.count);
    bounded_linear(b, &l->o, bounds_of(e, at, OF_O), b->attn_out, b->sum);
}
/* sum = MLP(x) */
static void encoder_mlp(const Encoder *e, Workspace *b, int at, const float *x) {
    const Expert *mlp = &e->model->layers[at].dense;
    if (mlp->gate.outputs) {
        bounded_linear(b, &mlp->gate, bounds_of(e, at, OF_GATE), x, b->gate);
    }
    bounded_linear(b, &mlp->up, bounds_of(e, at, OF_UP), x, b->up);
    Activating activating = {b->up, b->gate, padded(mlp->up.outputs), e->model->activation};
    parallel_for(b->threads, activate_values, &activating, b->count);
    bounded_linear(b, &mlp->down, bounds_of(e, at, OF_DOWN), b->up, b->sum);
}

/* Run layers [begin, end) of an encoder, and after the last one the model's norm if it has one. Returns 0 if memory
 * runs out. */
int meshmoe_encode(const Encoder *e, const EncoderBatch *batch, Workspace *b, int begin, int end) {
    const Model *m = e->model;
    QueryTile *queries = malloc(sizeof *queries * (size_t)batch->rows * (size_t)m->layers->heads);
    if (!queries || !reserve_encoder(e, batch, b) || !describe_rows(m, batch, b, (int64_t)(uintptr_t)b->gathered_kv)) {
        free(queries);
        return 0;
    }
    fit_threads(b->threads, b->count);
    float *normed = e->norms_in_place ? batch->x : b->normed;
    AddAndNorm step = {.x = batch->x, .normed = normed, .n = m->hidden, .kind = m->norm_kind, .eps = m->norm_eps};
    for (int at = begin; at < end; at++) {
        const Layer *l = m->layers + at;
        step.weight = l->in_norm;
        step.bias = l->in_norm_bias;
        parallel_for(b->threads, add_and_norm, &step, b->count);
        encoder_attention(e, batch, b, at, normed, queries);
        step.sum = b->sum;
        step.sum_norm = l->mixer_out_norm;
        step.weight = l->post_norm;
        step.bias = l->post_norm_bias;
        parallel_for(b->threads, add_and_norm, &step, b->count);
        encoder_mlp(e, b, at, normed);
        step.sum_norm = l->out_norm;
    }
    step.normed = end == m->layer_count && m->norm ? batch->x : 0;
    step.weight = m->norm;
    step.bias = m->norm_bias;
    parallel_for(b->threads, add_and_norm, &step, b->count);
    free(queries);
    return 1;
}
