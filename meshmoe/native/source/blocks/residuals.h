/* Attention residuals and looped layers (Inkling 2).
 *
 * The layers form blocks of `block_layers`. Instead of one residual stream, a token has the embedding, the sum of each
 * finished block's outputs, and the partial sum of the current block. Each input of a layer is a softmax-weighted mix
 * of those vectors, selected by a learned query. They are kept in `streams`, with the partial sum last.
 *
 * The layers of a loop run several times. Each such *visit* to a layer has its own KV cache and convolution state. A
 * later round starts again from the loop's input, and gates a *message* into each input of a layer. The message is a
 * mix of the previous round's block sums, which stay in the workspace. So one node computes the whole loop. */
#pragma once
#include "blocks/convolution.h"

static float *sums_of_row(const Model *m, const Workspace *b, int64_t row) {
    return b->streams + row * m->sum_count * m->hidden;
}
static float *partial_sum(const Model *m, const Workspace *b, int64_t row) {
    return sums_of_row(m, b, row) + (int64_t)(m->sum_count - 1) * m->hidden;
}
/* Return a row's block sums from the loop's previous round. */
static float *previous_sums(const Model *m, const Workspace *b, int64_t row) {
    return b->layer_inputs + row * loop_blocks(m) * m->hidden;
}

/* -- reading ------------------------------------------------------------------------------------------------------- */

/* The dot product of n values, a multiple of 16, accumulated in 16 lanes. */
static float dot_in_lanes(const float *x, const float *y, int n) {
    float lanes[PANEL] = {0};
    for (int i = 0; i < n; i += PANEL) {
        for (int lane = 0; lane < PANEL; lane++) {
            lanes[lane] = fma_one(x[i + lane], y[i + lane], lanes[lane]);
        }
    }
    return sum_of(lanes);
}
/* Attend with one query to `count` consecutive vectors and to `last`. Each is normalized, and is both key and value. */
static void mix_sums(const float *query, const float *sums, int count, const float *last, int n, float *restrict to) {
    float factors[SUMS_MAX];
    float scores[SUMS_MAX];
    float highest = -INFINITY;
    float total = 0;
    for (int k = 0; k <= count; k++) {
        const float *sum = k < count ? sums + (int64_t)k * n : last;
        factors[k] = sum_norm_factor(sum_of_squares(sum, 0, n), n);
        scores[k] = dot_in_lanes(query, sum, n) * factors[k] / sqrtf((float)n);
        highest = scores[k] > highest ? scores[k] : highest;
    }
    for (int k = 0; k <= count; k++) {
        scores[k] = exp_of(scores[k] - highest);
        total += scores[k];
    }
    memset(to, 0, 4 * (size_t)n);
    for (int k = 0; k <= count; k++) {
        const float *sum = k < count ? sums + (int64_t)k * n : last;
        const float share = scores[k] / total * factors[k];
        for (int i = 0; i < n; i++) {
            to[i] = fma_one(share, sum[i], to[i]);
        }
    }
}

typedef struct {
    const Model *m;
    const Workspace *b;
    const float *query;         /* null to read the partial sum as it is */
    const float *message_query; /* null without a message */
    int blocks;                 /* the finished sums, including the embedding */
} MixTask;

/* x = the mix of each row's sums. With a message, `sum` receives it, and `attn_out` the input of its gate. */
static void mix_rows(void *what, int begin, int end) {
    const MixTask *t = what;
    const Model *m = t->m;
    const int n = m->hidden;
    for (int64_t r = begin; r < end; r++) {
        float *x = t->b->x + r * n;
        if (t->query) {
            mix_sums(t->query, sums_of_row(m, t->b, r), t->blocks, partial_sum(m, t->b, r), n, x);
        } else {
            memcpy(x, partial_sum(m, t->b, r), 4 * (size_t)n);
        }
        if (t->message_query) {
            const float *previous = previous_sums(m, t->b, r);
            const int before_last = loop_blocks(m) - 1;
            float *message = t->b->sum + r * n;
            mix_sums(t->message_query, previous, before_last, previous + (int64_t)before_last * n, n, message);
            norm(RMS, F32, 0, 0, m->norm_eps, x, t->b->attn_out + 2 * r * n, n);
            norm(RMS, F32, 0, 0, m->norm_eps, message, t->b->attn_out + (2 * r + 1) * n, n);
        }
    }
}
/* x = (1 - tanh(forget)) x + tanh(gain) message. `attn_out` has each row's forget and gain. */
static void gate_messages(void *what, int begin, int end) {
    const MixTask *t = what;
    const int n = t->m->hidden;
    for (int64_t r = begin; r < end; r++) {
        float *restrict x = t->b->x + r * n;
        const float *message = t->b->sum + r * n;
        const float *forget = t->b->attn_out + 2 * r * n;
        const float *gain = forget + n;
        for (int i = 0; i < n; i++) {
            x[i] = fma_one(tanh_of(gain[i]), message[i], (1.f - tanh_of(forget[i])) * x[i]);
        }
    }
}
/* Return how many finished sums an input of layer `at` reads. A block's first layer finishes the previous block between
 * its two halves. */
static int finished_sums(const Model *m, int at, int input) {
    return (at + m->block_layers - (input != INPUT_EXPERTS)) / m->block_layers;
}
/* Return whether a layer's queries, keys and values have the same input in a round of the loop. */
static int has_one_input(const Layer *l, int visit) {
    return !visit && l->residuals->inputs[INPUT_Q].norm == l->residuals->inputs[INPUT_K].norm;
}
/* Set x to one of a layer's inputs, before its norm. This overwrites `sum`, `attn_out`, `low_rank` and `q8`. */
static void read_residuals(const LayerContext *s, int input) {
    const Model *m = s->m;
    Workspace *b = s->b;
    const LayerInput *of = s->l->residuals->inputs + input;
    const int blocks = finished_sums(m, (int)(s->l - m->layers), input);
    MixTask task = {m, b, of->query, b->visit ? of->message_query : 0, blocks};
    parallel_for(b->threads, mix_rows, &task, b->count);
    if (task.message_query) {
        const int64_t both = 2LL * m->hidden;
        const int64_t rank = padded(of->down.outputs);
        linear(b, &of->down, b->attn_out, both, b->count, b->low_rank, rank);
        linear(b, &of->forget, b->low_rank, rank, b->count, b->attn_out, both);
        linear(b, &of->gain, b->low_rank, rank, b->count, b->attn_out + m->hidden, both);
        parallel_for(b->threads, gate_messages, &task, b->count);
    }
}

/* -- writing ------------------------------------------------------------------------------------------------------- */

static void add_mixer_outputs(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Model *m = s->m;
    const int at = (int)(s->l - m->layers);
    const size_t bytes = 4 * (size_t)m->hidden;
    for (int64_t r = begin; r < end; r++) {
        float *partial = partial_sum(m, s->b, r);
        if (at % m->block_layers == 0) {
            memcpy(sums_of_row(m, s->b, r) + (int64_t)(at / m->block_layers) * m->hidden, partial, bytes);
            memset(partial, 0, bytes);
        }
        for (int i = 0; i < m->hidden; i++) {
            partial[i] += s->b->sum[r * m->hidden + i];
        }
    }
}
static void add_expert_outputs(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Model *m = s->m;
    for (int64_t r = begin; r < end; r++) {
        float *partial = partial_sum(m, s->b, r);
        for (int i = 0; i < m->hidden; i++) {
            partial[i] += s->b->sum[r * m->hidden + i];
        }
        round_numbers(m->dtype, partial, m->hidden);
    }
}
/* Convolve `sum`, and add it to the partial sums. `ring` is RING_MIXER or RING_EXPERTS. */
static void write_residuals(const LayerContext *s, int ring) {
    const Layer *l = s->l;
    Workspace *b = s->b;
    const float *weights = ring == RING_MIXER ? l->residuals->mixer_taps : l->residuals->experts_taps;
    convolve_rows((Convolution){b, b->sum, weights, 0, ring_at(l, b, ring), l->tap_count, s->m->hidden, CHANNELS});
    parallel_for(b->threads, ring == RING_MIXER ? add_mixer_outputs : add_expert_outputs, (void *)s, b->count);
}

/* -- the loop ------------------------------------------------------------------------------------------------------ */

/* Keep the block sums of the round that has ended, and go back to the loop's input. */
static void restart_rows(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Model *m = s->m;
    const size_t bytes = 4 * (size_t)m->hidden;
    const int before_last = loop_blocks(m) - 1;
    for (int r = begin; r < end; r++) {
        const float *input = sums_of_row(m, s->b, r) + (int64_t)(m->loop_begin / m->block_layers) * m->hidden;
        float *previous = previous_sums(m, s->b, r);
        memcpy(previous, input + m->hidden, bytes * (size_t)before_last);
        memcpy(previous + (int64_t)before_last * m->hidden, partial_sum(m, s->b, r), bytes);
        memcpy(partial_sum(m, s->b, r), input, bytes);
    }
}
/* Return the round that follows layer `at` in round `visit`. After the loop's last round it is 0. */
static int next_visit(const Model *m, int at, int visit) {
    return at + 1 == m->loop_end ? (visit + 1) % m->layers[at].residuals->visits : visit;
}
/* Return the layer that follows layer `at`, given the result of next_visit(). */
static int next_layer(const Model *m, int at, int visit) {
    return visit && at + 1 == m->loop_end ? m->loop_begin : at + 1;
}
/* Add the experts' outputs to the partial sums. After the loop's last layer, begin the next round or leave the loop. */
static void finish_residuals(const LayerContext *s) {
    Workspace *b = s->b;
    const int at = (int)(s->l - s->m->layers);
    write_residuals(s, RING_EXPERTS);
    b->visit = next_visit(s->m, at, b->visit);
    if (next_layer(s->m, at, b->visit) != at + 1) {
        parallel_for(b->threads, restart_rows, (void *)s, b->count);
    }
}
/* Return the layer to run after layer `at` has been finished. */
int meshmoe_next_layer(const Model *m, const Workspace *b, int at) { return next_layer(m, at, b->visit); }

/* -- before the first layer and after the last --------------------------------------------------------------------- */

/* The partial sum starts as the embedding. The other sums are cleared, because peers receive them too. */
static void begin_rows(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Model *m = s->m;
    for (int64_t r = begin; r < end; r++) {
        memset(sums_of_row(m, s->b, r), 0, 4 * (size_t)(m->sum_count - 1) * (size_t)m->hidden);
        memcpy(partial_sum(m, s->b, r), s->b->x + r * m->hidden, 4 * (size_t)m->hidden);
    }
}
static void begin_residuals(const Model *m, Workspace *b) {
    parallel_for(b->threads, begin_rows, &(LayerContext){m, 0, b, 0, 0}, m->sum_count ? b->count : 0);
}
/* Mix the sums into the hidden state for the head, in the rows that want logits. */
static void end_residuals(const Model *m, Workspace *b) {
    MixTask task = {m, b, m->head_query, 0, m->sum_count - 1};
    for (int r = 0; m->sum_count && r < b->count; r++) {
        if (b->rows[r].wants_logits) {
            mix_rows(&task, r, r + 1);
        }
    }
}
