/* Launches attention residuals and attention with a relative position bias (Inkling 2) on a GPU. The buffers STREAMS
 * and LAYER_INPUTS have the layouts of a workspace's `streams` and `layer_inputs`. */
#pragma once
#include "blocks/residuals.h"
#include "gpu_host/mixers.h"

/* Describe the convolution of a buffer's rows, with one of the current visit's rings. */
static GpuConvolution convolution_of(Gpu *c, const Layer *t, const Workspace *b, int ring, int use) {
    const float *weights[] = {t->relative->k_taps, t->relative->v_taps, t->residuals->mixer_taps,
                              t->residuals->experts_taps};
    const int channels = ring <= RING_V ? t->k.outputs : c->model->hidden;
    return (GpuConvolution){.ring = {.rows = rows_gpu(c, t),
                                     .inputs = {AT(float, use)},
                                     .strides = {channels},
                                     .state_at = ring_at(t, b, ring),
                                     .widths = {channels},
                                     .slots = ring_rows(t->tap_count),
                                     .slot_floats = channels},
                            .weights = weights[ring],
                            .taps = t->tap_count};
}

/* -- attention residuals ------------------------------------------------------------------------------------------- */

static int64_t previous_sums_bytes(const Model *m, int64_t rows) { return 4 * rows * loop_blocks(m) * m->hidden; }
static GpuSums sums_of(Gpu *c, int block) {
    const Model *m = c->model;
    return (GpuSums){.sums = AT(float, STREAMS),
                     .previous = AT(float, LAYER_INPUTS),
                     .x = AT(float, IN_X),
                     .pairs = AT(float, WIDE),
                     .gates = AT(float, ATTENDED),
                     .count = m->sum_count,
                     .hidden = m->hidden,
                     .loop_blocks = loop_blocks(m),
                     .block = block};
}
/* Compute the gates of the mix and the message in WIDE, and their gated sum in IN_X. */
static void gate_messages_gpu(Gpu *c, const GpuSums *s, const LayerInput *of, int rows) {
    const int64_t rank = padded(of->down.outputs);
    GpuNorm norm = norm_of(c, 0, 0, F32);
    norm.x = s->pairs;
    norm.normed = AT(float, ATTENDED);
    norm.q8 = 0;
    launch_norm(c, &norm, 2 * rows);
    const GpuProduct down = product_gpu(&of->down, norm.normed, 2 * s->hidden, 0, AT(float, LOW));
    multiply_gpu(c, &down, 1, rows);
    const GpuProduct gates[] = {{of->forget, 0, down.y, norm.normed, rank, 2 * s->hidden},
                                {of->gain, 0, down.y, norm.normed + s->hidden, rank, 2 * s->hidden}};
    multiply_gpu(c, gates, 2, rows);
    launch_kernel(c, GATE_MESSAGES, divide_up(s->hidden, 256), rows, 1, 256, 0, s);
}
/* Set IN_X to one of a layer's inputs, before its norm. This overwrites WIDE, ATTENDED and LOW. */
static void read_residuals_gpu(Gpu *c, const Workspace *b, int at, int input) {
    const LayerInput *of = c->layers[at].residuals->inputs + input;
    GpuSums s = sums_of(c, finished_sums(c->model, at, input));
    s.query = of->query;
    s.message_query = b->visit ? of->message_query : 0;
    launch_kernel(c, MIX_SUMS, s.message_query ? 2 : 1, b->count, 1, 256, 0, &s);
    if (s.message_query) {
        gate_messages_gpu(c, &s, of, b->count);
    }
}
/* Convolve SUM, and add it to the partial sums. `ring` is RING_MIXER or RING_EXPERTS. */
static void write_residuals_gpu(Gpu *c, const Workspace *b, int at, int ring) {
    const Model *m = c->model;
    GpuSums s = sums_of(c, ring == RING_MIXER && at % m->block_layers == 0 ? at / m->block_layers : -1);
    s.outputs = convolution_of(c, c->layers + at, b, ring, SUM);
    s.dtype = ring == RING_MIXER ? F32 : m->dtype;
    launch_kernel(c, WRITE_SUMS, divide_up(s.hidden, 256), b->count, 1, 256, 0, &s);
    store_ring_gpu(c, &s.outputs.ring, b->count);
}
/* The GPU version of finish_residuals(), for the experts' outputs in SUM. */
static void finish_residuals_gpu(Gpu *c, Workspace *b, int at) {
    const Model *m = c->model;
    write_residuals_gpu(c, b, at, RING_EXPERTS);
    b->visit = next_visit(m, at, b->visit);
    if (next_layer(m, at, b->visit) != at + 1) {
        const GpuSums s = sums_of(c, m->loop_begin / m->block_layers);
        launch_kernel(c, RESTART_LOOP, divide_up(s.hidden, 256), b->count, 1, 256, 0, &s);
    }
}
/* Mix the sums into IN_X, for the head. */
static void end_residuals_gpu(Gpu *c, int rows) {
    GpuSums s = sums_of(c, c->model->sum_count - 1);
    s.query = c->head_query;
    launch_kernel(c, MIX_SUMS, 1, rows, 1, 256, 0, &s);
}

/* -- attention ----------------------------------------------------------------------------------------------------- */

/* Like dynamic_taps(), in DECAY. */
static float *dynamic_taps_gpu(Gpu *c, const Relative *of, int64_t rows, int ring) {
    return AT(float, DECAY) +
           rows * (padded(of->states.outputs) + (ring == RING_V ? padded(of->k_dynamic.outputs) : 0));
}
/* Project NORMED for the layer's inputs from `first` to `last`, of INPUT_Q, INPUT_K and INPUT_V. */
static void project_relative_gpu(Gpu *c, const Layer *t, int rows, int first, int last) {
    const Relative *of = t->relative;
    const GpuProduct all[] = {of_normed(c, &t->q, AT(float, Q)),
                              of_normed(c, &t->gate, AT(float, GATES_OF)),
                              of_normed(c, &of->states, AT(float, DECAY)),
                              of_normed(c, &of->sinks, AT(float, BETA)),
                              of_normed(c, &t->k, AT(float, K)),
                              of_normed(c, &of->k_dynamic, dynamic_taps_gpu(c, of, rows, RING_K)),
                              of_normed(c, &t->v, AT(float, V)),
                              of_normed(c, &of->v_dynamic, dynamic_taps_gpu(c, of, rows, RING_V))};
    const int starts[] = {0, 4, 6, 8};
    for (int i = starts[first]; i < starts[last + 1]; i += PRODUCTS) {
        multiply_gpu(c, all + i, least_of_two(PRODUCTS, starts[last + 1] - i), rows);
    }
}
/* Describe the attention of the current visit. Its convolved keys and values go to WIDE. */
static GpuRelative relative_of(Gpu *c, const Layer *t, const Workspace *b) {
    const Relative *of = t->relative;
    GpuRelative g = {.of = attention_of(c, t, b->count),
                     .keys = convolution_of(c, t, b, RING_K, K),
                     .values = convolution_of(c, t, b, RING_V, V),
                     .states = AT(float, DECAY),
                     .q_scale = of->q_scale,
                     .state_scale = of->state_scale,
                     .profiles = of->profiles,
                     .states_stride = (int)padded(of->states.outputs),
                     .sinks_stride = (int)padded(t->heads),
                     .size = of->size,
                     .extent = of->extent,
                     .log_floor = of->log_floor,
                     .log_alpha = of->log_alpha,
                     .qk_limit = of->qk_limit,
                     .state_limit = of->state_limit};
    if (of->k_dynamic.outputs) {
        g.keys.dynamic = dynamic_taps_gpu(c, of, b->count, RING_K);
        g.values.dynamic = dynamic_taps_gpu(c, of, b->count, RING_V);
        g.keys.dynamic_stride = (int)padded(of->k_dynamic.outputs);
        g.values.dynamic_stride = g.keys.dynamic_stride;
    }
    g.of.k = AT(float, WIDE);
    g.of.v = g.of.k + b->count * g.of.k_stride;
    g.of.gates = AT(float, GATES_OF);
    g.of.sinks = AT(float, BETA);
    g.of.cache_at += b->visit * page_bytes(c->model, t);
    g.of.scale = 1;
    g.of.eps = c->model->norm_eps;
    return g;
}
static int clip_smem(const Layer *t) { return 4 * 8 * greater_of(t->head_dim, t->relative->size); }
/* Compute attention from the projections into SUM. The prefill kernel has no bias, so prompts take that of decode. */
static void relative_attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuRelative g = relative_of(c, t, b);
    launch_kernel(c, CLIP_HEADS, divide_up(t->heads + 2 * t->kv_heads, 8), rows, 1, 256, clip_smem(t), &g);
    store_ring_gpu(c, &g.keys.ring, rows);
    store_ring_gpu(c, &g.values.ring, rows);
    place_gpu(c, &g.of);
    if (c->model->kv_dtype == F32) {
        expect_attention(c, &g.of, (int64_t)t->heads * rows * DECODE_HEADS, last_of(b));
        launch_kernel(c, ATTEND_RELATIVE_FLOATS, t->heads, rows, 1, 256, 0, &g);
    } else {
        attend_decode_gpu(c, &g.of, &g, last_of(b));
    }
    const GpuProduct o = product_gpu(&t->o, g.of.attn_out, (int64_t)t->heads * t->value_dim, g.of.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}

/* The GPU version of residual_mixer_forward(). Afterwards IN_X is the input of the experts. */
static void residual_mixer_gpu(Gpu *c, const Workspace *b, int at) {
    const Layer *t = c->layers + at;
    const int together = has_one_input(c->model->layers + at, b->visit);
    for (int input = INPUT_Q; input <= (together ? INPUT_Q : INPUT_V); input++) {
        const GpuNorm norm = norm_of(c, t->residuals->inputs[input].norm, 0, F32);
        read_residuals_gpu(c, b, at, input);
        launch_norm(c, &norm, b->count);
        project_relative_gpu(c, t, b->count, input, together ? INPUT_V : input);
    }
    relative_attention_gpu(c, t, b);
    write_residuals_gpu(c, b, at, RING_MIXER);
    read_residuals_gpu(c, b, at, INPUT_EXPERTS);
}
