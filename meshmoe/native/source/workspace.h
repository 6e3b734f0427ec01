/* The working memory of one batch: its buffers, and the sizes that each layer needs. */
#pragma once
#include "group/exchange.h"
#include "model.h"
#include "sampling.h"
#include "system.h"

/* Float buffers have one row per row of the batch, padded to a multiple of 16 (a panel). */
typedef struct {
    Row *rows;       /* [2][rows]: as given, and for the current layer */
    float *x;        /* [rows][hidden]: the hidden states between layers (the residual stream) */
    float *normed;   /* [rows][hidden]: inputs of a mixer, then of the experts */
    float *outputs;  /* [rows][top k][hidden]: outputs of the chosen experts */
    float *weights;  /* [rows][top k]: routing weights of the chosen experts */
    int32_t *chosen; /* [MoE layers][rows][top k]: the chosen experts, ascending; -1 for none */
    float *logits;   /* [rows that want them][vocabulary] */
    int32_t count;   /* rows */
    int32_t moe_layers;
    const volatile int32_t *stop; /* if nonzero, return after the current layer */
    ThreadPool *threads;
    /* Unless it is null, a pass turns the logits into tokens, and leaves `logits` undefined. It is a list with an entry
     * for each row that wants logits. */
    const Sampling *sampling;
    int32_t *tokens; /* [those rows]: a token, or a negative error */
    /* Hidden states in the model's dtype, as peers send them. A GPU copies and converts these instead of `x`. The next
     * pass begins with `input`, which has all rows. The pass that reaches layer `result_at` stores the `result_rows` in
     * `result`, and may leave `x` undefined. Each pointer is null once it has been used. */
    const uint8_t *input;
    uint8_t *result;
    const int32_t *result_rows;
    int32_t result_count;
    int32_t result_at;
    /* Python does not read the remaining fields. */
    float *q;
    float *k;
    float *v;
    float *attn_out; /* [rows][heads][value dim] */
    float *sum;      /* [rows][hidden]: outputs of the mixer, then of the dense network and the experts */
    float *scores;   /* [rows][experts]: the router's logits */
    float *gate;     /* [row and expert][width]: gate x and up x; `up` then gets the activation */
    float *up;
    float *low_rank; /* the result of the first of two low-rank matrices */
    float *gates;    /* gates for the mixer's outputs */
    float *decay;
    float *beta;
    float *latent_q;       /* [rows][heads][head dim]: queries projected into the latent space */
    Q8Block *q8;           /* `normed`, or another input, quantized to 8 bits */
    Q8Block *activated_q8; /* `up` quantized to 8 bits */
    int32_t *expert_rows;  /* the rows of each expert: see meshmoe_experts() */
    /* Sparse attention: the selected positions, [rows][picks] ascending; the indexer's scores; and gathered copies of
     * the selected KV entries. */
    int32_t *topk_indices;
    float *index_scores;
    uint8_t *gathered_kv;
    float *spare;        /* [rows][hidden]: swapped with `normed` if the experts have their own input */
    float *layer_inputs; /* per-layer embeddings, or the sums from a loop's previous round */
    float *streams;      /* [rows][streams][hidden]: residual streams or block sums; then the streams' weights */
    int32_t picks_known; /* whether an indexer has run in this batch */
    int32_t visit;       /* the round of a loop, from 0; 0 outside it */
    int64_t sizes[32];   /* bytes of each buffer, in the order of BUFFERS */
    Group *group;        /* set by Python while this node computes the layers together with others */
} Workspace;

/* clang-format off */
#define BUFFERS(EACH) \
    EACH(rows) EACH(x) EACH(normed) EACH(outputs) EACH(weights) EACH(chosen) EACH(logits) EACH(q) EACH(k) \
    EACH(v) EACH(attn_out) EACH(sum) EACH(scores) EACH(q8) EACH(topk_indices) EACH(index_scores) EACH(gate) \
    EACH(up) EACH(activated_q8) EACH(expert_rows) EACH(low_rank) EACH(gates) EACH(decay) EACH(beta) \
    EACH(latent_q) EACH(gathered_kv) EACH(spare) EACH(layer_inputs) EACH(streams) EACH(tokens)
/* clang-format on */
#define NAMED(name) BUFFER_##name,
enum { BUFFERS(NAMED) BUFFER_COUNT };
#undef NAMED

static int64_t padded(int64_t outputs) { return (outputs + PANEL - 1) / PANEL * PANEL; }
static int64_t blocks_of(int n) { return (n + BLOCK - 1) / BLOCK; }
static void update_max(int64_t *most, int64_t size) { *most = size > *most ? size : *most; }

/* Round floats to a dtype, in place. A constant dtype lets the compiler vectorize each loop. */
static void round_numbers(int dtype, float *x, int n) {
    for (int i = 0; i < (dtype == BF16 ? n : 0); i++) {
        x[i] = rounded(BF16, x[i]);
    }
    for (int i = 0; i < (dtype == F16 ? n : 0); i++) {
        x[i] = rounded(F16, x[i]);
    }
}
/* Round floats to a dtype and store them in it. */
static void put_numbers(int dtype, uint8_t *to, const float *x, int n) {
    if (dtype == BF16) { /* a constant dtype lets the compiler vectorize the usual case */
        for (int i = 0; i < n; i++) {
            put_number(BF16, to, i, rounded(BF16, x[i]));
        }
        return;
    }
    for (int i = 0; i < n; i++) {
        put_number(dtype, to, i, rounded(dtype, x[i]));
    }
}
/* Undo put_numbers. */
static void take_numbers(int dtype, const uint8_t *from, int n, float *to) {
    const uint16_t *half = (const uint16_t *)(const void *)from;
    if (dtype == F32) {
        memcpy(to, from, 4 * (size_t)n);
    }
    for (int i = 0; i < n && dtype == BF16; i++) {
        to[i] = float_of((uint32_t)half[i] << 16);
    }
    for (int i = 0; i < n && dtype == F16; i++) {
        const uint32_t exponent = half[i] >> 10 & 31;
        const uint32_t sign = (uint32_t)(half[i] >> 15) << 31;
        const uint32_t rest = half[i] & 1023;
        to[i] =
            float_of(sign | (exponent ? exponent == 31 ? 0x7f800000u | rest << 13 : (exponent + 112) << 23 | rest << 13
                                      : bits_of((float)rest * 0x1p-24f)));
    }
}
/* Return whether all n values of a dtype are finite. */
static int all_finite(int dtype, const uint8_t *from, int64_t n) {
    const float *floats = (const float *)(const void *)from;
    const uint16_t *halves = (const uint16_t *)(const void *)from;
    const uint16_t exponent = dtype == F16 ? 0x7c00 : 0x7f80;
    int wrong = 0;
    for (int64_t i = 0; i < (dtype == F32 ? n : 0); i++) {
        wrong |= (bits_of(floats[i]) & 0x7f800000) == 0x7f800000;
    }
    for (int64_t i = 0; i < (dtype == F32 ? 0 : n); i++) {
        wrong |= (halves[i] & exponent) == exponent;
    }
    return !wrong;
}

/* Return the number of floats per row between two layers. */
static int between_width(const Model *m) {
    if (m->sum_count) {
        return m->hidden * m->sum_count;
    }
    return m->hidden * (m->layer_count && m->layers->streams ? m->layers->streams->count : 1);
}
static int64_t wire_row_bytes(const Model *m) { return between_width(m) * (int64_t)float_bytes(m->dtype); }
static float *between_layers(const Model *m, const Workspace *b, int row) {
    return (m->sum_count || m->layers->streams ? b->streams : b->x) + row * padded(between_width(m));
}
/* Convert the `input` of a workspace, if it still has one. */
void meshmoe_take_input(const Model *m, Workspace *b) {
    for (int row = 0; b->input && row < b->count; row++) {
        take_numbers(m->dtype, b->input + row * wire_row_bytes(m), between_width(m), between_layers(m, b, row));
    }
    b->input = 0;
}
/* Fill in the `result` of a workspace, unless a GPU has done so. */
void meshmoe_give_result(const Model *m, Workspace *b) {
    for (int i = 0; b->result && i < b->result_count; i++) {
        const float *row = between_layers(m, b, b->result_rows[i]);
        put_numbers(m->dtype, b->result + i * wire_row_bytes(m), row, between_width(m));
    }
    b->result = 0;
}

/* Grow a buffer to at least `bytes`, discarding its contents if it grows. Returns 0 if memory runs out. */
static int reserve(Workspace *b, int buffer, void **place, int64_t bytes) {
    if (bytes <= b->sizes[buffer]) {
        return 1;
    }
    free_zeroed(*place);
    b->sizes[buffer] = 0;
    *place = new_zeroed((size_t)(bytes + bytes / 4 + 4096));
    if (!*place) {
        return 0;
    }
    b->sizes[buffer] = bytes + bytes / 4;
    return 1;
}
#define RESERVE(b, name, bytes) reserve(b, BUFFER_##name, (void **)&(b)->name, bytes)

void meshmoe_clear(Workspace *b) {
#define FREE(name) free_zeroed(b->name);
    BUFFERS(FREE)
#undef FREE
    memset(b, 0, sizeof *b);
}

/* Raise `most` to the number of elements per row that a layer needs in each buffer. `q8` counts blocks of 32. */
static void measure_layer(const Model *m, const Layer *l, int64_t *most) {
#define NEEDS(name, numbers) update_max(&most[BUFFER_##name], numbers)
    NEEDS(scores, 3 * padded(l->expert_count) + PANEL);
    NEEDS(gate, padded(l->dense.up.outputs));
    NEEDS(q, padded(l->q.outputs));
    NEEDS(k, padded(l->k.outputs));
    NEEDS(v, padded(l->v.outputs));
    NEEDS(attn_out, (int64_t)l->heads * l->value_dim);
    NEEDS(gates, padded(l->gate.outputs));
    NEEDS(low_rank, padded(l->q_in.outputs));
    NEEDS(low_rank, padded(l->gate_in.outputs) + padded(l->decay_in.outputs));
    NEEDS(decay, padded(l->decay.outputs));
    NEEDS(beta, padded(l->beta.outputs));
    NEEDS(q8, blocks_of(m->hidden));
    NEEDS(q8, blocks_of(l->o.inputs));
    if (l->mixer == RECURRENT) {
        NEEDS(beta, padded(l->heads));
    }
    if (l->mixer == LATENT) {
        NEEDS(latent_q, (int64_t)l->heads * l->head_dim);
        NEEDS(low_rank, padded(l->gate.inputs));
        NEEDS(v, padded(l->o.inputs));
        NEEDS(q8, l->heads * blocks_of(l->w_uk->inputs));
        NEEDS(q8, l->heads * blocks_of(l->value_dim));
    }
    if (l->mixer == COMPRESSED) {
        NEEDS(v, padded(l->o.inputs));
        NEEDS(q8, l->compressed->groups * blocks_of(l->w_uv->inputs));
    }
    if (l->compressed) {
        NEEDS(decay, 2 * (padded(l->compressed->own.kv.outputs) + padded(l->compressed->index.kv.outputs)));
    }
    if (l->blocks) {
        NEEDS(decay, padded(l->blocks->q.outputs));
        NEEDS(low_rank, padded(l->blocks->k.outputs));
        NEEDS(beta, padded(l->blocks->q.outputs));
    }
    if (m->router == SIGMOID_OF_INPUT || l->experts_in.outputs) {
        NEEDS(spare, padded(m->hidden));
    }
    if (l->per_layer.up.outputs) {
        NEEDS(gate, padded(l->per_layer.up.outputs));
        NEEDS(layer_inputs, padded(m->hidden) + m->layer_count * padded(l->per_layer.up.outputs));
    }
    if (l->streams) {
        const int count = l->streams->count;
        NEEDS(streams, (int64_t)count * m->hidden + padded(count * (count + 2)) + PANEL);
    }
    if (l->streams && l->streams->mixer_in.up.outputs) {
        const int all = l->streams->count * m->hidden;
        NEEDS(q, all);
        NEEDS(attn_out, all);
        NEEDS(q8, blocks_of(all));
        NEEDS(low_rank, padded(l->streams->mixer_in.mix.outputs));
        if (l->streams->ngrams) {
            NEEDS(k, padded(l->streams->ngrams->key.inputs));
            NEEDS(q8, blocks_of(l->streams->ngrams->key.inputs));
        }
    }
    if (l->relative) {
        NEEDS(decay, padded(l->relative->states.outputs) + 2 * padded(l->relative->k_dynamic.outputs));
        NEEDS(beta, padded(l->heads));
    }
    if (l->residuals) {
        NEEDS(streams, (int64_t)m->sum_count * m->hidden);
    }
    if (l->residuals && l->residuals->visits > 1) {
        NEEDS(layer_inputs, (int64_t)loop_blocks(m) * m->hidden);
        NEEDS(attn_out, 2LL * m->hidden);
        NEEDS(q8, blocks_of(2 * m->hidden));
        NEEDS(low_rank, padded(l->residuals->inputs->down.outputs));
    }
    NEEDS(q8, blocks_of((int)most[BUFFER_low_rank]));
#undef NEEDS
}

/* Replace the batch's rows by those for layer `at`. The caller puts the result back into `b->rows` afterwards. */
static Row *enter_layer(const Model *m, Workspace *b, int at) {
    Row *given = b->rows;
    if (b->count && given->table_stride) {
        b->rows = given + b->count;
        for (int r = 0; r < b->count; r++) {
            b->rows[r] = row_for_layer(m, at, given + r);
        }
    }
    return given;
}

/* Allocate the buffers for a batch of `rows` rows, of which `logits` need logits. Returns 0 if memory runs out. */
int meshmoe_fit(Workspace *b, const Model *m, int rows, int logits) {
    const int64_t r = rows;
    const int64_t hidden = padded(m->hidden);
    const int64_t top_k = m->top_k ? m->top_k : 1;
    int64_t most[BUFFER_COUNT] = {0};
    int64_t moe_layers = 0;
    for (int i = 0; i < m->layer_count; i++) {
        measure_layer(m, m->layers + i, most);
        update_max(&moe_layers, m->layers[i].moe + 1);
    }
    update_max(&most[BUFFER_q8], blocks_of(m->hidden));
    b->count = rows;
    b->moe_layers = (int32_t)moe_layers;
    b->picks_known = 0;
    b->visit = 0;
    b->sampling = 0;
    b->input = 0;
    b->result = 0;
#define FLOATS_OF(name) RESERVE(b, name, 4 * r * most[BUFFER_##name])
    const int64_t width = most[BUFFER_gate];
    const int64_t q8_bytes = (int64_t)sizeof(Q8Block);
    return RESERVE(b, rows, 2 * r * (int64_t)sizeof(Row)) && RESERVE(b, x, 4 * r * hidden) &&
           RESERVE(b, normed, 4 * r * hidden) && RESERVE(b, sum, 4 * r * hidden) &&
           RESERVE(b, outputs, 4 * r * top_k * hidden) && RESERVE(b, weights, 4 * r * top_k) &&
           RESERVE(b, chosen, 4 * (moe_layers ? moe_layers : 1) * r * top_k) && RESERVE(b, tokens, 4 * logits) &&
           RESERVE(b, logits, 4 * logits * padded(m->head.outputs)) && RESERVE(b, gate, 4 * r * width) &&
           RESERVE(b, up, 4 * r * width) && RESERVE(b, activated_q8, q8_bytes * r * blocks_of((int)width)) &&
           RESERVE(b, q8, q8_bytes * r * most[BUFFER_q8]) && FLOATS_OF(q) && FLOATS_OF(k) && FLOATS_OF(v) &&
           FLOATS_OF(attn_out) && FLOATS_OF(scores) && FLOATS_OF(low_rank) && FLOATS_OF(gates) && FLOATS_OF(decay) &&
           FLOATS_OF(beta) && FLOATS_OF(latent_q) && FLOATS_OF(streams) && FLOATS_OF(spare) && FLOATS_OF(layer_inputs);
#undef FLOATS_OF
}
