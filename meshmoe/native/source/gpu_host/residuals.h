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
                     .pairs = AT(float, WIDE),
                     .gates = AT(float, ATTENDED),
                     .count = m->sum_count,
                     .hidden = m->hidden,
                     .loop_blocks = loop_blocks(m),
                     .block = block};
}
/* Return how many inputs of a layer are computed together. With few rows, one alone would leave the GPU idle. */
static int inputs_at_once(int rows) { return rows <= FEW_ROWS ? MIXED_INPUTS : 1; }
/* Launch mix_sums() for `count` inputs, with `parts` thread blocks for each row of each. */
static void launch_mix(Gpu *c, GpuSums s, int parts, int rows, int count) {
    enum { STATIC_BYTES = 1024, PIECE_OF_MANY = 768 };
    const int threads = row_threads(s.hidden, rows);
    const int is_in_smem = fit_norm(c, &s.to, parts * rows * count, 2) > 0; /* the second vector is for the pieces */
    s.pieces_at = is_in_smem ? 4 * (s.to.compact ? 1 : 2) * s.hidden : 0;
    s.pieces = least_of_two(threads / 32, parts > 1 ? greater_of(s.block + 1, s.loop_blocks) : s.block + 1);
    const int fitting = (int)(c->driver.shared_bytes - STATIC_BYTES - s.pieces_at) / (4 * PANEL * s.pieces) * PANEL;
    s.piece =
        least_of_two(greater_of(PANEL, fitting), least_of_two(s.hidden, rows > FEW_ROWS ? PIECE_OF_MANY : s.hidden));
    launch_kernel(c, MIX_SUMS, parts, rows, count, threads, s.pieces_at + 4 * s.pieces * s.piece, &s);
}
/* Compute `count` inputs that have messages. The mixes and messages go to WIDE, and their gates to ATTENDED. */
static void gate_messages_gpu(Gpu *c, GpuSums *s, const LayerInput *of, int count, int rows) {
    const int64_t both = 2 * s->hidden;
    const int64_t rank = padded(of->down.outputs);
    GpuSums mixes = *s;
    mixes.to.x = AT(float, WIDE);
    mixes.to.normed = AT(float, ATTENDED);
    mixes.to.q8 = 0;
    GpuProduct downs[MIXED_INPUTS];
    GpuProduct gates[2 * MIXED_INPUTS];
    for (int i = 0; i < count; i++) {
        float *pairs = AT(float, ATTENDED) + i * rows * both;
        float *low = AT(float, LOW) + i * rows * rank;
        mixes.inputs[i].norm = 0;
        downs[i] = product_gpu(&of[i].down, pairs, both, 0, low);
        gates[2 * i] = (GpuProduct){of[i].forget, 0, low, pairs, rank, both};
        gates[2 * i + 1] = (GpuProduct){of[i].gain, 0, low, pairs + s->hidden, rank, both};
    }
    launch_mix(c, mixes, 2, rows, count);
    multiply_gpu(c, downs, count, rows);
    multiply_gpu(c, gates, 2 * count, rows);
    const int64_t smem = fit_norm(c, &s->to, rows * count, 1);
    launch_kernel(c, GATE_MESSAGES, 1, rows, count, row_threads(s->hidden, rows), smem, s);
}
/* Return where an input goes that later kernels normalize: to IN_X. */
static GpuNorm without_norm(Gpu *c) {
    GpuNorm to = norm_of(c, 0, 0, F32);
    to.normed = 0;
    return to;
}
/* Compute `count` of a layer's inputs. Those of the mixer go to NORMED and Q8, one after the other, and that of the
 * experts to IN_X, before its norm. This overwrites WIDE, ATTENDED and LOW. */
static void read_residuals_gpu(Gpu *c, const Workspace *b, int at, int first, int count) {
    const LayerInput *of = c->layers[at].residuals->inputs + first;
    GpuSums s = sums_of(c, finished_sums(c->model, at, first));
    s.to = without_norm(c);
    if (first != INPUT_EXPERTS) {
        s.to.x = 0;
        s.to.normed = AT(float, NORMED);
    }
    for (int i = 0; i < count; i++) {
        s.inputs[i].query = of[i].query;
        s.inputs[i].message_query = of[i].message_query;
        s.inputs[i].norm = of[i].norm;
    }
    if (b->visit && of->message_query) {
        gate_messages_gpu(c, &s, of, count, b->count);
    } else {
        launch_mix(c, s, 1, b->count, count);
    }
}
/* Convolve SUM, and add it to the partial sums. `ring` is RING_MIXER or RING_EXPERTS. */
static void write_residuals_gpu(Gpu *c, const Workspace *b, int at, int ring) {
    const Model *m = c->model;
    GpuSums s = sums_of(c, ring == RING_MIXER && at % m->block_layers == 0 ? at / m->block_layers : -1);
    s.outputs = convolution_of(c, c->layers + at, b, ring, SUM);
    s.dtype = ring == RING_MIXER ? F32 : m->dtype;
    launch_kernel(c, WRITE_SUMS, divide_up(s.hidden, 4 * 256), b->count, 1, 256, 0, &s);
    store_rings_gpu(c, &s.outputs.ring, 0, b->count);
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
    s.inputs[0].query = c->head_query;
    s.to = without_norm(c);
    launch_mix(c, s, 1, rows, 1);
}

/* -- attention ----------------------------------------------------------------------------------------------------- */

/* Like dynamic_taps(), in DECAY. */
static float *dynamic_taps_gpu(Gpu *c, const Relative *of, int64_t rows, int ring) {
    return AT(float, DECAY) +
           rows * (padded(of->states.outputs) + (ring == RING_V ? padded(of->k_dynamic.outputs) : 0));
}
/* Project NORMED for the layer's inputs from `first` to `last`, of INPUT_Q, INPUT_K and INPUT_V. If they are `apart`,
 * NORMED has one after the other, and otherwise they are the same. */
static void project_relative_gpu(Gpu *c, const Layer *t, int rows, int first, int last, int apart) {
    const Relative *of = t->relative;
    const GpuProduct all[] = {of_normed(c, &t->q, AT(float, Q)),
                              of_normed(c, &t->gate, AT(float, GATES_OF)),
                              of_normed(c, &of->states, AT(float, DECAY)),
                              of_normed(c, &of->sinks, AT(float, BETA)),
                              of_normed(c, &t->k, AT(float, K)),
                              of_normed(c, &of->k_dynamic, dynamic_taps_gpu(c, of, rows, RING_K)),
                              of_normed(c, &t->v, AT(float, V)),
                              of_normed(c, &of->v_dynamic, dynamic_taps_gpu(c, of, rows, RING_V))};
    const int inputs[] = {INPUT_Q, INPUT_Q, INPUT_Q, INPUT_Q, INPUT_K, INPUT_K, INPUT_V, INPUT_V};
    GpuProduct some[PRODUCTS];
    int count = 0;
    for (size_t i = 0; i < sizeof all / sizeof *all; i++) {
        if (inputs[i] < first || inputs[i] > last || !all[i].m.outputs) {
            continue;
        }
        if (count == PRODUCTS) {
            multiply_gpu(c, some, count, rows);
            count = 0;
        }
        const int64_t row = apart * (inputs[i] - first) * rows;
        some[count] = all[i];
        some[count].x += row * all[i].stride;
        some[count].q8 += row * blocks_of(c->model->hidden);
        count++;
    }
    multiply_gpu(c, some, count, rows);
}
/* Describe the attention of the current visit. Its convolved keys and values go to WIDE. */
static GpuRelative relative_of(Gpu *c, const Layer *t, const Workspace *b) {
    const Relative *of = t->relative;
    GpuRelative g = {.of = attention_of(c, t, b->count),
                     .keys = convolution_of(c, t, b, RING_K, K),
                     .values = convolution_of(c, t, b, RING_V, V),
                     .q_scale = of->q_scale,
                     .state_scale = of->state_scale,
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
    g.of.sinks_stride = padded(t->heads);
    g.of.bias = (GpuBias){AT(float, DECAY), of->profiles, (int)padded(of->states.outputs), of->size, of->extent};
    g.of.cache_at += b->visit * page_bytes(c->model, t);
    g.of.scale = 1;
    g.of.eps = c->model->norm_eps;
    return g;
}
static int clip_smem(const Layer *t) { return 4 * 8 * clipped_floats(t->head_dim, t->relative->size); }
/* Compute attention from the projections into SUM. */
static void relative_attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuRelative g = relative_of(c, t, b);
    launch_kernel(c, CLIP_HEADS, divide_up(t->heads + 2 * t->kv_heads, 8), rows, 1, 256, clip_smem(t), &g);
    store_rings_gpu(c, &g.keys.ring, &g.values.ring, rows);
    if (!can_fuse(c, &g.of) || has_runs(b)) {
        place_gpu(c, &g.of);
    }
    attend_gpu(c, b, &g.of, last_of(b));
    const GpuProduct o = product_gpu(&t->o, g.of.attn_out, (int64_t)t->heads * t->value_dim, g.of.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}

/* The GPU version of residual_mixer_forward(). Afterwards IN_X is the input of the experts. */
static void residual_mixer_gpu(Gpu *c, const Workspace *b, int at) {
    const Layer *t = c->layers + at;
    const int together = has_one_input(c->model->layers + at, b->visit);
    const int step = together ? MIXED_INPUTS : inputs_at_once(b->count);
    for (int input = INPUT_Q; input <= INPUT_V; input += step) {
        read_residuals_gpu(c, b, at, input, together ? 1 : step);
        project_relative_gpu(c, t, b->count, input, input + step - 1, !together);
    }
    relative_attention_gpu(c, t, b);
    write_residuals_gpu(c, b, at, RING_MIXER);
    read_residuals_gpu(c, b, at, INPUT_EXPERTS, 1);
}
