/* Attention with a relative position bias (Inkling 2), which has no RoPE.
 *
 * Each token and head has a short *relative state*. It weights learned profiles, whose sum gives a bias for each
 * distance up to `extent`: see add_position_bias() in tiles.h. Each token also computes its own attention sinks. Keys
 * and values pass through short convolutions. Queries, keys and relative states are clipped to a maximum length. */
#pragma once
#include "attention/attention.h"
#include "blocks/convolution.h"

/* Return where a batch's dynamic convolution weights are, for RING_K or RING_V. They follow the relative states. */
static float *dynamic_taps(const Layer *l, const Workspace *b, int ring) {
    const Relative *of = l->relative;
    return b->decay + b->count * (padded(of->states.outputs) + (ring == RING_V ? padded(of->k_dynamic.outputs) : 0));
}

/* x *= scale, if there is one. Then shorten x to the length `limit` if it is longer, and multiply it by `factor`. */
static void clip_length(float *x, const float *scale, int n, float limit, float factor) {
    for (int i = 0; scale && i < n; i++) {
        x[i] *= scale[i];
    }
    const float both = clipping_factor(sum_of_squares(x, 0, n), limit, factor);
    for (int i = 0; i < n; i++) {
        x[i] *= both;
    }
}
/* Clip and scale the queries and relative states, and store each row's key and value in the KV cache. */
static void clip_and_store(void *what, int begin, int end) {
    const LayerContext *s = what;
    const Layer *l = s->l;
    const Relative *of = l->relative;
    const int d = l->head_dim;
    for (int64_t r = begin; r < end; r++) {
        const Row *row = s->b->rows + r;
        const float factor = log_scale(row->position, of->log_floor, of->log_alpha);
        float *states = s->b->decay + r * padded(of->states.outputs);
        for (int h = 0; h < l->heads; h++) {
            clip_length(s->b->q + (r * l->heads + h) * d, of->q_scale + h * d, d, of->qk_limit,
                        factor / sqrtf((float)d));
            clip_length(states + h * of->size, of->state_scale + h * of->size, of->size, of->state_limit, factor);
        }
        for (int h = 0; h < l->kv_heads; h++) {
            float *k = s->b->k + r * padded(l->k.outputs) + h * d;
            float *v = s->b->v + r * padded(l->v.outputs) + h * d;
            clip_length(k, 0, d, of->qk_limit, 1.f);
            norm(RMS, F32, 0, 0, s->m->norm_eps, v, v, d);
            store_head(s->m, l, row, h, k, v);
        }
    }
}

/* Project `normed` for the layer's inputs from `first` to `last`, of INPUT_Q, INPUT_K and INPUT_V. */
static void project_relative(const LayerContext *s, int first, int last) {
    const Layer *l = s->l;
    const Relative *of = l->relative;
    Workspace *b = s->b;
    const Matrix *matrices[] = {&l->q, &l->gate, &of->states, &of->sinks, &l->k, &of->k_dynamic, &l->v, &of->v_dynamic};
    float *to[] = {
        b->q, b->gates, b->decay, b->beta, b->k, dynamic_taps(l, b, RING_K), b->v, dynamic_taps(l, b, RING_V)};
    const int starts[] = {0, 4, 6, 8};
    project_inputs(b, s->m, matrices + starts[first], to + starts[first], starts[last + 1] - starts[first]);
}
/* Compute attention from the projections into `sum`, with the KV cache of the current visit. */
static void relative_attention(const LayerContext *s, QueryTile *queries) {
    const Layer *l = s->l;
    const Relative *of = l->relative;
    Workspace *b = s->b;
    for (int ring = RING_K; ring <= RING_V; ring++) {
        const float *dynamic = of->k_dynamic.outputs ? dynamic_taps(l, b, ring) : 0;
        convolve_rows((Convolution){b, ring == RING_K ? b->k : b->v, ring == RING_K ? of->k_taps : of->v_taps, dynamic,
                                    ring_at(l, b, ring), l->tap_count, l->k.outputs, l->head_dim});
    }
    Layer visit = *l;
    visit.cache_at += b->visit * page_bytes(s->m, l);
    parallel_for(b->threads, clip_and_store, &(LayerContext){s->m, &visit, b, 0, 0}, b->count);
    attend(s->m, &visit, b, queries);
    parallel_for(b->threads, gate_attention, (void *)s, b->count);
    linear(b, &l->o, b->attn_out, l->heads * l->value_dim, b->count, b->sum, padded(s->m->hidden));
}
