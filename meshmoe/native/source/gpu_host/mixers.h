/* Launches attention and recurrent layers on a GPU. Each mixer reads NORMED and writes its output to SUM. */
#pragma once
#include "gpu_host/streams.h"

static GpuAttention attention_of(Gpu *c, const Layer *t, int rows) {
    const Model *m = c->model;
    return (GpuAttention){.q = AT(float, Q),
                          .k = AT(float, K),
                          .v = AT(float, V),
                          .attn_out = AT(float, ATTENDED),
                          .q8 = t->mixer != LATENT && takes_q8(&t->o) && t->value_dim % BLOCK == 0 ? AT(Q8Block, Q8_ON)
                                                                                                   : 0,
                          .rows = rows_gpu(c, t),
                          .q_norm = t->q_norm,
                          .k_norm = t->k_norm,
                          .key_factors = t->key_factors,
                          .sinks = t->sinks,
                          .q_stride = padded(t->q.outputs),
                          .k_stride = padded(t->k.outputs),
                          .v_stride = padded(t->v.outputs),
                          .gates_stride = padded(t->gate.outputs),
                          .cache_at = (t - t->kv_distance)->cache_at,
                          .heads = t->heads,
                          .kv_heads = t->kv_heads,
                          .head_dim = t->head_dim,
                          .value_dim = t->value_dim,
                          .rotary_dim = t->rotary_dim,
                          .rotary = t->rotary,
                          .each_normed = m->qk_norm == EACH_ROTATED_HEAD ? 2 : m->qk_norm == EACH_HEAD && t->q_norm,
                          .values_normed = t->values_normed,
                          .window = t->window,
                          .eps = m->qk_norm_eps,
                          .scale = m->attention_scale,
                          .clip = m->clip_qkv,
                          .soft_cap = m->soft_cap,
                          .row_count = rows,
                          .softplus_gate = t->softplus_gate,
                          .shares_kv = t->kv_distance != 0,
                          .tempered = t->tempered,
                          .gate_each = t->gate.outputs ? t->heads * t->value_dim / t->gate.outputs : 1};
}
/* Return the shared memory for a row's index queries. */
static int64_t index_smem(int dim, int heads) { return 4 * (int64_t)dim * padded(heads); }
enum { WORTH_BYTES = 64 << 20 }; /* of index scores, which limits how many rows are scored at a time */
/* Score each row's index keys with the kernel `weigh`, and point `a` at the tokens of the best. Returns the highest
 * position that attention then reads. */
static int pick_keys_gpu(Gpu *c, const Workspace *b, GpuPicking *p, int weigh, GpuAttention *a) {
    const int rows = b->count;
    const int keys = (last_of(b) + 1) / p->rate;
    if (keys <= p->picks) {
        return last_of(b);
    }
    const int some = least_of_two(rows, greater_of(1, WORTH_BYTES / (4 * keys)));
    room_for_use(c, SEEN, (int64_t)sizeof(GpuRow) * rows);
    room_for_use(c, PICKED, 4 * (int64_t)rows * (p->picks + 1) * p->rate);
    room_for_use(c, WORTH, 4 * (int64_t)some * keys);
    p->worth_stride = keys;
    p->seen = AT(GpuRow, SEEN);
    p->topk_indices = AT(int32_t, PICKED);
    p->index_scores = AT(float, WORTH);
    a->rows = p->seen;
    a->is_sparse = 1;
    for (; p->row < rows; p->row += some) { /* a layer that reuses a selection still has its own block tables */
        const int count = least_of_two(some, rows - p->row);
        if (!p->known) {
            expect_work(c, (int64_t)count * keys * p->heads * p->dim);
            launch_kernel(c, weigh, divide_up(keys, CHUNK), count, 1, 256, index_smem(p->dim, p->heads), p);
        }
        launch_kernel(c, PICK_KEYS, count, 1, 1, 1024, 0, p);
    }
    c->picks_gpu = 1;
    return (p->picks + 1) * p->rate - 2;
}
/* Select blocks, for all heads or for each group of them, and point `a` at them. Returns the highest position that attention then
 * reads. */
static int pick_blocks_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a) {
    const Blocks *f = t->blocks;
    const int rows = b->count;
    const int d = f->k.outputs;
    const int groups = f->q.outputs / d;
    const int rate = f->rate;
    const int last = last_of(b);
    const int blocks = last / rate + 1;
    GpuPicking p = {.rows = a->rows,
                    .k = AT(float, LOW),
                    .q = AT(float, DECAY),
                    .norm = f->k_norm,
                    .q_norm = f->q_norm,
                    .k_stride = padded(d),
                    .q_stride = padded(f->q.outputs),
                    .worth_stride = blocks,
                    .keys_at = t->cache_at + page_bytes(c->model, t),
                    .heads = groups,
                    .dim = d,
                    .rotary_dim = t->rotary_dim,
                    .rotary = t->rotary,
                    .picks = f->picks,
                    .rate = rate,
                    .near = f->near,
                    .row_count = rows,
                    .eps = c->model->norm_eps};
    launch_kernel(c, PLACE_GROUP_KEY, 1 + groups, rows, 1, 128, 4 * padded(d), &p);
    if (!f->near) {
        p.pooled_at = p.keys_at + PAGE * d * float_bytes(c->model->dtype);
        launch_kernel(c, AVERAGE_KEYS, rows, 1, 1, 128, 4 * padded(d), &p);
        return pick_keys_gpu(c, b, &p, WEIGH_POOLED, a);
    }
    if (blocks <= f->picks) {
        return last;
    }
    const int some = least_of_two(rows, greater_of(1, WORTH_BYTES / (4 * groups * blocks)));
    room_for_use(c, SEEN, (int64_t)sizeof(GpuRow) * rows * groups);
    room_for_use(c, PICKED, 4 * (int64_t)rows * groups * f->picks);
    room_for_use(c, PICKED_PAGES, 8 * (int64_t)rows * groups * f->picks * (rate / PAGE));
    room_for_use(c, WORTH, 4 * (int64_t)some * groups * blocks);
    p.seen = AT(GpuRow, SEEN);
    p.topk_indices = AT(int32_t, PICKED);
    p.pages = AT(int64_t, PICKED_PAGES);
    p.index_scores = AT(float, WORTH);
    for (; p.row < rows; p.row += some) {
        expect_work(c, (int64_t)least_of_two(some, rows - p.row) * (last + 1) * groups * d);
        launch_kernel(c, WEIGH_BLOCK, blocks, least_of_two(some, rows - p.row), 1, 256, index_smem(d, groups), &p);
        launch_kernel(c, PICK_BLOCKS, groups, least_of_two(some, rows - p.row), 1, 1024, 0, &p);
    }
    a->rows = p.seen;
    a->is_sparse = 1;
    a->sights = groups;
    return f->picks * rate - 1;
}
static void attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuAttention a = attention_of(c, t, rows);
    GpuProduct in_products[] = {of_normed(c, &t->q, a.q),
                                of_normed(c, &t->k, a.k),
                                of_normed(c, &t->v, a.v),
                                of_normed(c, &t->gate, AT(float, GATES_OF)),
                                {{0}},
                                {{0}}};
    if (t->blocks) {
        in_products[4] = of_normed(c, &t->blocks->q, AT(float, DECAY));
        in_products[5] = of_normed(c, &t->blocks->k, AT(float, LOW));
    }
    multiply_gpu(c, in_products, t->blocks ? 6 : 4, rows);
    if (c->model->qk_norm == ALL_HEADS) {
        norm_gpu(c, a.q, a.q_stride, t->heads * t->head_dim, t->q_norm, rows);
        norm_gpu(c, a.k, a.k_stride, t->kv_heads * t->head_dim, t->k_norm, rows);
    }
    if (t->gate.outputs) {
        a.gates = AT(float, GATES_OF);
    }
    if (t->blocks || !can_fuse(c, &a) || has_runs(b) || a.shares_kv) { /* those need other rows' or layers' records */
        place_gpu(c, &a);
    }
    attend_gpu(c, b, &a, t->blocks ? pick_blocks_gpu(c, t, b, &a) : last_of(b));
    GpuProduct o = product_gpu(&t->o, a.attn_out, (int64_t)t->heads * t->value_dim, a.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}
/* Pool the index keys of the groups of tokens that end in the batch (GLM-5.3-Flash). */
static void pool_keys_gpu(Gpu *c, const Layer *t, GpuPicking *p, int rows) {
    p->pooled_at = p->keys_at;
    p->pool_bias = t->compressed->index.bias;
    p->ring = (GpuRing){.rows = p->rows,
                        .inputs = {p->k, p->k + rows * p->k_stride},
                        .strides = {p->k_stride, p->k_stride},
                        .state_at = t->state_at,
                        .widths = {p->dim, p->dim},
                        .slots = ring_of(t->compressed),
                        .slot_floats = 2 * p->dim};
    launch_kernel(c, POOL_KEYS, rows, 1, 1, 128, 0, p);
    store_rings_gpu(c, &p->ring, 0, rows);
}
/* Select each row's top-k latents, and point `a` at them. Returns the highest position that attention then reads. */
static int pick_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a) {
    const int d = t->decay.outputs;
    GpuPicking p = {.rows = a->rows,
                    .k = AT(float, DECAY),
                    .q = AT(float, GATES_OF),
                    .mix = AT(float, BETA),
                    .norm = t->mixed_norm,
                    .k_stride = padded(d),
                    .q_stride = padded(t->gate.outputs),
                    .mix_stride = padded(t->beta.outputs),
                    .keys_at = t->cache_at + PAGE * latent_bytes(c->model, t),
                    .heads = t->beta.outputs,
                    .dim = d,
                    .rotary_dim = t->rotary_dim,
                    .rotary = t->rotary,
                    .picks = t->window / tokens_per_pick(t),
                    .rate = tokens_per_pick(t),
                    .known = !d};
    if (d) {
        launch_kernel(c, PLACE_INDEX, b->count, 1, 1, 256, 0, &p);
    }
    if (t->compressed) {
        pool_keys_gpu(c, t, &p, b->count);
    }
    if (!d && !c->picks_gpu && !b->picks_known) {
        return last_of(b);
    }
    return pick_keys_gpu(c, b, &p, t->compressed ? WEIGH_POOLED : WEIGH_KEYS, a);
}
static void latent_attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuAttention a = attention_of(c, t, rows);
    a.latent = 1;
    a.window = 0;
    a.v = AT(float, WIDE);
    a.key_inputs = t->w_uk->inputs;
    a.shared_dim = t->k.outputs - t->value_dim;
    GpuProduct in[] = {of_normed(c, t->q_in.outputs ? &t->q_in : &t->q, t->q_in.outputs ? AT(float, LOW) : a.q),
                       of_normed(c, &t->k, a.k),
                       of_normed(c, &t->decay, AT(float, DECAY)),
                       of_normed(c, &t->beta, AT(float, BETA)),
                       {{0}}};
    if (t->compressed) {
        in[4] = of_normed(c, &t->compressed->index.gate, AT(float, DECAY) + rows * padded(t->decay.outputs));
    }
    multiply_gpu(c, in, 5, rows);
    if (t->q_in.outputs) {
        norm_gpu(c, AT(float, LOW), padded(t->q_in.outputs), t->q_in.outputs, t->q_in_norm, rows);
        GpuProduct on[] = {product_gpu(&t->q, AT(float, LOW), padded(t->q_in.outputs), 0, a.q),
                           product_gpu(&t->gate, AT(float, LOW), padded(t->q_in.outputs), 0, AT(float, GATES_OF))};
        multiply_gpu(c, on, t->gate.outputs ? 2 : 1, rows);
    }
    /* The projection into the latent space can come first, because it reads only the non-RoPE part of each query. */
    multiply_heads_gpu(c, t->w_uk, t->heads, a.q, t->q.outputs / t->heads, rows, a.v, t->head_dim);
    place_gpu(c, &a);
    attend_gpu(c, b, &a, t->window ? pick_gpu(c, t, b, &a) : last_of(b));
    multiply_heads_gpu(c, t->w_uv, t->heads, a.attn_out, t->value_dim, rows, AT(float, V), t->w_uv->outputs);
    GpuProduct o = product_gpu(&t->o, AT(float, V), t->o.inputs, 0, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}
static int count_sequences(const Workspace *b) {
    int count = 0;
    for (int r = 0; r < b->count; r += run_at(b, r)) {
        count++;
    }
    return count;
}
static void recurrence_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    const State at = state_of(t, 0); /* offsets from the start of a sequence's state */
    const int wide = t->kv_heads * t->head_dim;
    const int values = t->heads * t->value_dim;
    float *low = AT(float, LOW);
    float *other = low + rows * padded(t->gate_in.outputs);
    float *gates = AT(float, GATES_OF);
    float *decay = AT(float, DECAY);
    GpuProduct first[] = {
        of_normed(c, &t->q, AT(float, Q)),
        of_normed(c, &t->k, AT(float, K)),
        of_normed(c, &t->v, AT(float, V)),
        of_normed(c, &t->beta, AT(float, BETA)),
        of_normed(c, t->gate_in.outputs ? &t->gate_in : &t->gate, t->gate_in.outputs ? low : gates),
        of_normed(c, t->decay_in.outputs ? &t->decay_in : &t->decay, t->decay_in.outputs ? other : decay)};
    multiply_gpu(c, first, 6, rows);
    if (t->gate_in.outputs) {
        GpuProduct p = product_gpu(&t->gate, low, padded(t->gate_in.outputs), 0, gates);
        multiply_gpu(c, &p, 1, rows);
    }
    if (t->decay_in.outputs) {
        GpuProduct p = product_gpu(&t->decay, other, padded(t->decay_in.outputs), 0, decay);
        multiply_gpu(c, &p, 1, rows);
    }
    const int64_t begin = (int64_t)(uintptr_t)at.from;
    GpuRecurrence r = {.q = AT(float, Q),
                       .k = AT(float, K),
                       .v = AT(float, V),
                       .convolved = AT(float, WIDE),
                       .q8 = wide && t->norm_group && t->norm_group % BLOCK == 0 ? AT(Q8Block, Q8_ON) : 0,
                       .decay = decay,
                       .beta = AT(float, BETA),
                       .attn_out = AT(float, ATTENDED),
                       .gates = gates,
                       .rows = rows_gpu(c, t),
                       .conv_weight = t->conv_weight,
                       .taps_bias = t->taps_bias,
                       .decay_rate = t->decay_rate,
                       .dt_bias = t->dt_bias,
                       .skip = t->skip,
                       .mixed_norm = t->mixed_norm,
                       .q_stride = padded(wide),
                       .v_stride = padded(values),
                       .decay_stride = padded(t->decay.outputs),
                       .beta_stride = padded(t->heads),
                       .state_at = begin,
                       .inputs_at = (int64_t)(uintptr_t)at.inputs - begin,
                       .s_at = (int64_t)(uintptr_t)at.s - begin,
                       .decays_at = (int64_t)(uintptr_t)at.decays - begin,
                       .keys_at = (int64_t)(uintptr_t)at.keys - begin,
                       .changes_at = (int64_t)(uintptr_t)at.changes - begin,
                       .heads = t->heads,
                       .kv_heads = t->kv_heads,
                       .head_dim = t->head_dim,
                       .value_dim = t->value_dim,
                       .decays = t->decay.outputs,
                       .tap_count = t->tap_count,
                       .norm_group = t->norm_group,
                       .gating = t->gating,
                       .corrects = t->corrects,
                       .count = rows,
                       .eps = c->model->norm_eps,
                       .decay_floor = t->decay_floor};
    launch_kernel(c, CONVOLVE, (2 * wide + values + 255) / 256, rows, 1, 256, 0, &r);
    if (wide) {
        launch_kernel(c, WEIGH, 1 + (t->corrects ? divide_up(2 * t->kv_heads, 8) : 0), rows, 1, 256, 0, &r);
        /* A graph of few rows is replayed however they divide into sequences. */
        const int sequences = rows <= FEW_ROWS ? rows : count_sequences(b);
        launch_kernel(c, RECUR, divide_up(t->value_dim, RECUR_COLUMNS), sequences, t->heads, RECUR_THREADS, 0, &r);
    }
    const int groups = t->norm_group ? values / t->norm_group : 1;
    const int64_t smem = scratch_smem(c, &r.spill, (int64_t)groups * rows, 3 * t->norm_group);
    launch_kernel(c, END_RECURRENCE, groups, rows, 1, 128, smem, &r);
    GpuProduct o = product_gpu(&t->o, wide ? r.attn_out : r.convolved, values, r.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}

/* Run a layer's mixer, with its output in SUM. `normed` says that the previous layer has already applied the input
 * norm. With hyper-connections, the output is added to the streams, and IN_X becomes the experts' input. */
static void mixer_gpu(Gpu *c, const Layer *t, const Workspace *b, int normed) {
    const GpuNorm norm = norm_of(c, t->in_norm, t->in_norm_bias, F32);
    if (ngrams_of(t)) {
        ngrams_gpu(c, t, b->count);
    }
    if (t->streams) {
        read_streams_gpu(c, t, &t->streams->mixer_in, b->count);
    }
    if (!normed) {
        launch_norm(c, &norm, b->count);
    }
    if (t->mixer == ATTENTION) {
        attention_gpu(c, t, b);
    } else if (t->mixer == LATENT) {
        latent_attention_gpu(c, t, b);
    } else {
        recurrence_gpu(c, t, b);
    }
    if (t->streams) {
        write_streams_gpu(c, t, b->count, F32);
        read_streams_gpu(c, t, &t->streams->experts_in, b->count);
    }
}
