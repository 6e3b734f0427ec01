/* Launches hyper-connections and n-gram embeddings on a GPU. The buffer STREAMS has the layout of a workspace's
 * `streams`. */
#pragma once
#include "blocks/ngrams.h"
#include "gpu_host/attention.h"

/* Return the number of streams per token, or 0 in a model without hyper-connections. */
static int count_streams(const Model *m) {
    return m->layer_count && m->layers->streams ? m->layers->streams->count : 0;
}

static GpuStreams streams_of(Gpu *c, const Layer *t, int rows, int x) {
    const Model *m = c->model;
    const Streams *f = t->streams;
    return (GpuStreams){.streams = AT(float, STREAMS),
                        .weights = AT(float, STREAMS) + (int64_t)rows * f->count * m->hidden,
                        .x = AT(float, x),
                        .normed = AT(float, Q),
                        .gates = AT(float, ATTENDED),
                        .count = f->count,
                        .hidden = m->hidden,
                        .weights_stride = (int)connection_size(f),
                        .rounds = f->rounds,
                        .is_gated = f->mixer_in.up.outputs != 0,
                        .floor = f->floor,
                        .eps = m->norm_eps};
}
/* Describe the product of all of a row's streams and a matrix whose outputs become the row's weights. */
static GpuProduct weights_product(const GpuStreams *s, const Matrix *m, const float *x, const Q8Block *q8) {
    GpuProduct product = product_gpu(m, x, (int64_t)s->count * s->hidden, q8, s->weights);
    product.y_stride = s->weights_stride;
    return product;
}
static void read_gated_streams_gpu(Gpu *c, GpuStreams *s, const HyperConnection *of, int rows) {
    const int rank = of->mix.outputs;
    s->q8 = s->hidden % BLOCK ? 0 : AT(Q8Block, Q8_ON);
    s->outputs = of->share.outputs;
    launch_kernel(c, NORM_STREAM, s->count, rows, 1, 256, 0, s);
    const GpuProduct first[] = {product_gpu(&of->mix, s->normed, (int64_t)s->count * s->hidden, s->q8, AT(float, LOW)),
                                weights_product(s, &of->share, s->normed, s->q8)};
    multiply_gpu(c, first, 2, rows);
    const GpuActivation a = {.up = AT(float, LOW),
                             .inner = takes_q8(&of->up) ? AT(Q8Block, Q8_ON) : 0,
                             .stride = padded(rank),
                             .width = rank,
                             .activation = UNGATED_SILU};
    launch_kernel(c, ACTIVATE, rows, divide_up(rank, 4 * 256), 1, 256, 0, &a);
    const GpuProduct second = product_gpu(&of->up, a.up, a.stride, a.inner, s->gates);
    multiply_gpu(c, &second, 1, rows);
    launch_kernel(c, GATE_STREAMS, divide_up(s->hidden, 256), rows, 1, 256, 0, s);
}
/* Compute a sublayer's input into IN_X, and keep the weights for write_streams_gpu(). */
static void read_streams_gpu(Gpu *c, const Layer *t, const HyperConnection *of, int rows) {
    GpuStreams s = streams_of(c, t, rows, IN_X);
    s.base = of->base;
    if (of->up.outputs) {
        read_gated_streams_gpu(c, &s, of, rows);
        return;
    }
    s.scale = of->scale;
    s.outputs = of->mix.outputs;
    const GpuProduct mix = weights_product(&s, &of->mix, s.streams, 0);
    multiply_gpu(c, &mix, 1, rows);
    launch_kernel(c, READ_STREAMS, 1, rows, 1, 256, 0, &s);
}
/* Add a sublayer's output in SUM to the streams, and round them to a dtype. */
static void write_streams_gpu(Gpu *c, const Layer *t, int rows, int dtype) {
    GpuStreams s = streams_of(c, t, rows, SUM);
    s.dtype = dtype;
    launch_kernel(c, WRITE_STREAMS, divide_up(s.hidden, 256), rows, 1, 256, 0, &s);
}

/* -- n-gram embeddings --------------------------------------------------------------------------------------------- */

/* The table stays on the host, which looks the rows up before a pass. NGRAMS then has, for each layer with n-grams and
 * each row, the embedding followed by the token's id. */
static int64_t ngram_stride(const Ngrams *g) { return padded(g->key.inputs + 1); }
/* Return where a layer's rows begin in NGRAMS, in floats. */
static int64_t ngrams_at(const Model *m, int layer, int64_t rows) {
    int64_t at = 0;
    for (const Layer *l = m->layers; l < m->layers + layer; l++) {
        at += ngrams_of(l) ? rows * ngram_stride(ngrams_of(l)) : 0;
    }
    return at;
}

typedef struct {
    const Ngrams *g;
    const int32_t *tokens; /* [rows][size] */
    float *to;
} LookUpTask;
static void look_up_for_gpu(void *what, int begin, int end) {
    const LookUpTask *task = what;
    for (int64_t r = begin; r < end; r++) {
        const int32_t *tokens = task->tokens + r * task->g->size;
        float *to = task->to + r * ngram_stride(task->g);
        look_up_ngrams(task->g, tokens, to);
        memcpy(to + task->g->key.inputs, tokens, 4);
    }
}
/* Fill in each row's token and those before it. The ones from earlier passes are in the sequence's state on the GPU. */
static void fetch_tokens(Gpu *c, const Layer *l, const Workspace *b, int32_t *tokens) {
    const Ngrams *g = ngrams_of(l);
    for (int r = 0; r < b->count; r++) {
        const Row *row = b->rows + r;
        uint8_t *state = row_gpu(c, (int)(l - c->model->layers), row).state;
        for (int back = 0; back < g->size; back++, tokens++) {
            if (row->position < back) {
                *tokens = g->end;
            } else if (in_batch(b->rows, r, back)) {
                *tokens = table_token(c->model, row - back);
            } else {
                const float *there = past(l, state, row->position - back) + g->key.outputs;
                TRY(c->driver.fetch(tokens, (uint64_t)(uintptr_t)there, 4, c->driver.stream));
            }
        }
    }
    TRY(c->driver.wait(c->driver.stream));
}
/* Look up and upload the n-gram embeddings of layers [begin, end). */
static void send_ngrams(Gpu *c, const Workspace *b, int begin, int end) {
    const Model *m = c->model;
    for (int at = begin; at < end; at++) {
        const Ngrams *g = ngrams_of(m->layers + at);
        if (!g) {
            continue;
        }
        const int64_t floats = b->count * ngram_stride(g);
        room_for_use(c, NGRAMS, 4 * ngrams_at(m, m->layer_count, b->count));
        float *staged = (float *)(void *)pinned(c, STAGED_NGRAMS, 4 * (floats + (int64_t)b->count * g->size));
        if (c->error) {
            return;
        }
        TRY(c->driver.wait(c->driver.stream)); /* an earlier layer's upload may still read the staging buffer */
        int32_t *tokens = (int32_t *)(void *)(staged + floats);
        fetch_tokens(c, m->layers + at, b, tokens);
        if (c->error) {
            return;
        }
        parallel_for(b->threads, look_up_for_gpu, &(LookUpTask){g, tokens, staged}, b->count);
        transfer(c, 1, (GpuCopies){{{AT(float, NGRAMS) + ngrams_at(m, at, b->count), staged, 4 * floats}}});
    }
}
/* Add a layer's n-gram embeddings to the streams. */
static void ngrams_gpu(Gpu *c, const Layer *t, int rows) {
    const Ngrams *g = ngrams_of(t);
    const int all = g->key.outputs;
    const float *embeddings = AT(float, NGRAMS) + ngrams_at(c->model, (int)(t - c->layers), rows);
    const GpuNgrams args = {.of = streams_of(c, t, rows, SUM),
                            .ring = {.rows = rows_gpu(c, t),
                                     .inputs = {AT(float, ATTENDED), embeddings + g->key.inputs},
                                     .strides = {all, ngram_stride(g)},
                                     .state_at = t->state_at + state_of(t, 0).bytes,
                                     .widths = {all, 1},
                                     .slots = past_tokens(g),
                                     .slot_floats = (int)past_numbers(g)},
                            .key_norm = g->key_norm,
                            .stream_norm = g->stream_norm,
                            .taps_norm = g->taps_norm,
                            .conv_weight = g->conv_weight,
                            .size = g->size,
                            .tap_count = g->tap_count};
    const GpuProduct products[] = {product_gpu(&g->key, embeddings, ngram_stride(g), 0, args.of.gates),
                                   product_gpu(&g->value, embeddings, ngram_stride(g), 0, args.of.x)};
    multiply_gpu(c, products, 2, rows);
    launch_kernel(c, GATE_NGRAM, args.of.count, rows, 1, 256, 0, &args);
    launch_kernel(c, ADD_NGRAMS, divide_up(all, 256), rows, 1, 256, 0, &args);
    store_rings_gpu(c, &args.ring, 0, rows);
}
