/* The host side of a forward pass on a GPU. It walks through the layers like meshmoe_run, and launches the kernels in
 * ../../kernels.
 *
 *     args.h      the kernels' argument structs, and the sizes that host and kernels share
 *     driver.h    the driver interface, and the kernels' indices
 *     memory.h    the model's trunk in GPU memory, and working buffers
 *     launches.h  launches kernels, and sizes their buffers
 *     products.h  launches matrix multiplications and norms
 *     attention.h launches the attention kernels
 *     streams.h   launches hyper-connections and n-gram embeddings
 *     mixers.h    launches the layers that have attention or a recurrent state
 *     residuals.h launches the layers that have attention residuals
 *     layer.h     launches the router, the experts and their sum
 *     offload/    stores experts in GPU memory, uploads them, and streams or computes those that are only in RAM
 *     forward.h   launches the layers of a pass, directly or as graphs
 *     remote.h    computes experts for peers
 *     outcome.h   converts hidden states to and from the wire's type, and samples tokens
 *     drafts.h    runs an MTP layer or an assistant with the functions of this file
 *     encoder.h   runs the layers of a vision encoder or an embedding model
 *     vulkan.h    the driver interface on Vulkan; CUDA's own functions fit it as they are
 *
 * Between layers, a batch's activations can return to host memory. Batches can therefore take turns, and the CPU can
 * take over any part of the work with bit-identical results. The GPU and the CPU share the experts
 * that do not fit in GPU memory. */
#pragma once
#include "gpu_host/forward.h"
#include "gpu_host/outcome.h"

/* Return the shared memory per thread block without which some pass of this model would fail. Launches that are not
 * counted here size themselves to fit in 32 KiB. */
int64_t meshmoe_gpu_needed_shared_bytes(Gpu *c, int begin, int end) {
    const Model *m = c->model;
    int64_t row_floats = 2 * padded(m->hidden); /* the most that scratch_smem() is asked for */
    int64_t most = 0;
    for (const Layer *t = c->layers + begin; t < c->layers + end; t++) {
        update_max(&row_floats, t->experts_out_norm || t->residuals ? 3 * padded(m->hidden) : 0);
        update_max(&row_floats, t->mixer == RECURRENT ? 3 * t->norm_group : 0);
        if (t->mixer > LATENT) {
            continue;
        }
        GpuAttention a = attention_of(c, t, 1);
        a.latent = t->mixer == LATENT;
        update_max(&row_floats, 2 * padded(m->qk_norm == ALL_HEADS ? t->q.outputs : t->q_in.outputs));
        update_max(&most, place_smem(&a));
        update_max(&most, t->relative ? clip_smem(t) : 0);
        update_max(&most, m->kv_dtype == F32 ? 0 : decode_least_bytes(c, &a, 0));
        update_max(&most, a.latent ? index_smem(t->decay.outputs, t->beta.outputs) : 0);
        if (t->blocks) {
            const int dim = t->blocks->k.outputs;
            update_max(&most, index_smem(dim, t->blocks->q.outputs / dim) + STATIC_SMEM_BYTES);
        }
    }
    update_max(&most, has_little_smem(c) ? 0 : 4 * row_floats + STATIC_SMEM_BYTES);
    return most;
}

/* The hidden states that pass between layers: x, the streams of hyper-connections, or the sums of attention
 * residuals. */
typedef struct {
    void *host;
    int use;
    int64_t bytes;
    int64_t weights_bytes; /* of the weights that follow streams, which a layer needs until its end */
} Between;
static Between between_of(const Model *m, float *x, float *streams, int64_t rows) {
    if (m->sum_count) {
        return (Between){streams, STREAMS, 4 * rows * m->sum_count * m->hidden, 0};
    }
    if (!count_streams(m)) {
        return (Between){x, IN_X, 4 * rows * padded(m->hidden), 0};
    }
    return (Between){streams, STREAMS, 4 * rows * count_streams(m) * m->hidden,
                     4 * rows * connection_size(m->layers->streams)};
}

/* Allocate the GPU buffers for a pass of `rows` rows, like meshmoe_fit(). */
static void reserve_gpu(Gpu *c, int rows) {
    const Model *m = c->model;
    int64_t r = rows;
    int64_t hidden = padded(m->hidden);
    int64_t picks = m->top_k ? m->top_k : 1;
    int64_t q = 0;
    int64_t k = 0;
    int64_t v = 0;
    int64_t attn_out = 0;
    int64_t low = 0;
    int64_t gates = 0;
    int64_t decay = 0;
    int64_t beta = 0;
    int64_t wide = 0;
    int64_t experts = 0;
    int64_t width = 0;
    int64_t moe = 1;
    int64_t blocks = blocks_of(m->hidden);
    int64_t own = 0;
    int64_t dense_normed = 0;
    for (int i = 0; i < m->layer_count; i++) {
        const Layer *l = m->layers + i;
        for (int e = 0; l->moe >= 0 && e < l->expert_count && !c->forms[i].up.outputs; e++) {
            if (l->experts[e]) {
                c->forms[i] = *l->experts[e];
            }
        }
        update_max(&experts, l->expert_count);
        update_max(&width, padded(l->dense.up.outputs));
        update_max(&width, padded(l->per_layer.up.outputs));
        update_max(&width, picks * padded(c->forms[i].up.outputs));
        own |= reads_own(m, l);
        dense_normed |= l->dense_norm != 0;
        update_max(&moe, l->moe + 1);
        update_max(&q, padded(l->q.outputs));
        update_max(&k, padded(l->k.outputs));
        update_max(&v, padded(l->v.outputs));
        update_max(&attn_out, (int64_t)l->heads * l->value_dim);
        update_max(&gates, padded(l->gate.outputs));
        update_max(&low, padded(l->q_in.outputs));
        update_max(&low, padded(l->gate_in.outputs) + padded(l->decay_in.outputs));
        update_max(&decay, padded(l->decay.outputs));
        update_max(&beta, padded(l->beta.outputs));
        update_max(&blocks, blocks_of(l->o.inputs));
        if (l->mixer == RECURRENT) {
            update_max(&beta, padded(l->heads));
            update_max(&wide, 2 * l->kv_heads * l->head_dim + l->heads * l->value_dim);
        }
        if (l->blocks) {
            update_max(&decay, padded(l->blocks->q.outputs));
            update_max(&low, padded(l->blocks->k.outputs));
        }
        if (l->compressed) {
            update_max(&decay, 2 * padded(l->decay.outputs));
        }
        if (l->streams && l->streams->mixer_in.up.outputs) {
            update_max(&q, count_streams(m) * hidden);
            update_max(&attn_out, count_streams(m) * hidden);
            update_max(&low, padded(l->streams->mixer_in.mix.outputs));
            update_max(&blocks, blocks_of((int)q));
            update_max(&blocks, blocks_of((int)low));
        }
        if (l->residuals) {
            update_max(&wide, 2 * greater_of(m->hidden, l->k.outputs));
            update_max(&attn_out, 2 * hidden);
            update_max(&low, padded(l->residuals->inputs->down.outputs));
            update_max(&decay, padded(l->relative->states.outputs) + 2 * padded(l->relative->k_dynamic.outputs));
            update_max(&beta, padded(l->heads));
        }
        if (l->mixer != LATENT) {
            continue;
        }
        update_max(&wide, (int64_t)l->heads * l->head_dim);
        update_max(&v, padded(l->o.inputs));
        update_max(&blocks, l->heads * blocks_of(l->w_uk->inputs));
        update_max(&blocks, l->heads * blocks_of(l->value_dim));
    }
    /* A pass with fewer rows may compute more inputs at once, so this covers those too. */
    const int64_t inputs = m->sum_count ? greater_of(rows, MIXED_INPUTS * least_of_two(rows, FEW_ROWS)) : r;
    const Between between = between_of(m, 0, 0, r);
    room_for_use(c, between.use, between.bytes + between.weights_bytes);
    room_for_use(c, LAYER_INPUTS, previous_sums_bytes(m, r));
    const int64_t q8 = sizeof(Q8Block), sizes[][2] = {{IN_X, 4 * r * hidden},
                                                      {SUM, 4 * r * hidden},
                                                      {NORMED, 4 * inputs * hidden},
                                                      {Q, 4 * r * q},
                                                      {K, 4 * r * k},
                                                      {V, 4 * r * v},
                                                      {WIDE, 4 * inputs * wide},
                                                      {ATTENDED, 4 * inputs * attn_out},
                                                      {GATES_OF, 4 * r * gates},
                                                      {LOW, 4 * inputs * low},
                                                      {DECAY, 4 * r * decay},
                                                      {BETA, 4 * r * beta},
                                                      {SCORES, 4 * r * padded(experts)},
                                                      {WEIGHTS, 4 * r * picks},
                                                      {CHOSEN, 4 * moe * r * picks},
                                                      {OUTPUTS, 4 * r * picks * hidden},
                                                      {RESIDUAL, 4 * r * hidden},
                                                      {UPS, 4 * r * width},
                                                      {GATED, 4 * r * width},
                                                      {DENSE, 4 * r * hidden},
                                                      {SHARE, 4 * r * PANEL},
                                                      {Q8, q8 * inputs * blocks_of(m->hidden)},
                                                      {Q8_ON, q8 * r * blocks},
                                                      {Q8_INNER, q8 * r * (width / BLOCK + picks)},
                                                      {GIVEN, own * 4 * r * hidden},
                                                      {Q8_GIVEN, own * q8 * r * blocks_of(m->hidden)},
                                                      {DENSE_IN, dense_normed * 4 * r * hidden},
                                                      {Q8_DENSE, dense_normed * q8 * r * blocks_of(m->hidden)},
                                                      {NARROW, own * 4 * r * hidden},
                                                      {ADDED, own * 4 * r * hidden}};
    for (size_t i = 0; i < sizeof sizes / sizeof *sizes; i++) {
        room_for_use(c, (int)sizes[i][0], sizes[i][1]);
    }
}
/* Return the number of tokens whose index keys a model averages (Qwen4), or 0 if it has no such indexer. */
static int averaged_tokens(const Model *m) {
    for (const Layer *l = m->layers; l < m->layers + m->layer_count; l++) {
        if (l->blocks && !l->blocks->near) {
            return l->blocks->rate;
        }
    }
    return 0;
}
/* Return whether a layer's rows need a block table. */
static int has_pages(const Layer *l) { return l->mixer != NO_MIXER && l->mixer != RECURRENT; }
/* The staged rows of a pass, of which those for the first layer are complete but for their KV cache and state. */
typedef struct {
    const Gpu *c;
    const Workspace *b;
    uint8_t *staged;
    int64_t tables_at;   /* the byte offset of the first block table */
    int64_t table_bytes; /* of all sequences in one layer */
    int64_t rotations_at;
    int dims[2]; /* of the model's two RoPE tables */
    int averaged;
} StagedRows;
/* Stage the RoPE tables of the rows [begin, end).
 *
 * A model that averages index keys has only one table. In place of a second, a row that ends a block gets the rotation of
 * the block's first token. */
static void stage_rotations(void *what, int begin, int end) {
    const StagedRows *s = what;
    const int64_t rotary = greater_of(s->dims[0], s->dims[1]);
    GpuRow *to = (GpuRow *)(void *)s->staged;
    for (int64_t i = begin; i < end; i++) {
        const Row *row = s->b->rows + i;
        const float *rotations[4];
        memcpy(rotations, row->rotations, sizeof rotations);
        for (int j = 0; j < 2 && s->averaged; j++) {
            rotations[2 + j] = (row->position + 1) % s->averaged ? 0 : block_rotation(row, j, s->averaged, s->dims[0]);
        }
        for (int j = 0; j < 4 && rotations[j]; j++) {
            const int64_t place = s->rotations_at + 4 * rotary * (4 * i + j);
            memcpy(s->staged + place, rotations[j], 4 * (size_t)s->dims[j / 2]);
            to[i].rotations[j] = (const float *)(uintptr_t)(s->c->buffers[IN_ROWS] + (uint64_t)place);
        }
    }
}
/* Stage the rows and block tables for the layers [begin, end), counted from `rows_begin`. */
static void stage_layers(const StagedRows *s, int begin, int end) {
    const Gpu *c = s->c;
    const Workspace *b = s->b;
    const GpuRow *common = (const GpuRow *)(void *)s->staged;
    int64_t next = s->tables_at;
    for (int index = 0; index < end; index++) {
        const int at = c->rows_begin + index;
        const int has_table = !c->layer_rows || has_pages(c->model->layers + at);
        if (index < begin) {
            next += has_table * s->table_bytes;
            continue;
        }
        GpuRow *to = (GpuRow *)(void *)s->staged + (int64_t)index * b->count;
        for (int r = 0; r < b->count; r += common[r].run) {
            const Row first = row_gpu(c, at, b->rows + r);
            const int count = has_table * (b->rows[r + common[r].run - 1].position / PAGE + 1);
            int64_t *pages = (int64_t *)(void *)(s->staged + next);
            memcpy(pages, first.pages, 8 * (size_t)count);
            for (int i = 0; i < count && !c->layer_rows; i++) {
                pages[i] = (int64_t)block_gpu(&c->pages, (uint64_t)pages[i]);
            }
            for (int i = r; i < r + common[r].run; i++) {
                to[i] = common[i];
                to[i].pages = (const int64_t *)(uintptr_t)(c->buffers[IN_ROWS] + (uint64_t)next);
                to[i].state = first.state;
                to[i].snapshot = b->rows[i].snapshot ? row_gpu(c, at, b->rows + i).snapshot : 0;
            }
            next += 8 * (int64_t)count;
        }
    }
}
static void stage_later_layers(void *what, int begin, int end) { stage_layers(what, begin + 1, end + 1); }
/* Upload the batch's rows for layers [begin, end), with their block tables and RoPE tables in one piece, and the hidden
 * states `x`. Returns the GPU address of the list of rows that need logits.
 *
 * `staged_bytes` is how much of the staging buffer earlier uploads may still be reading, and grows by this one's part. */
static const int32_t *send_rows_and(Gpu *c, const Workspace *b, int begin, int end, Between x, int64_t *staged_bytes) {
    enum { PARALLEL_ROWS = 256 };
    const int rows = b->count;
    const int by_layer = rows && b->rows->table_stride;
    c->rows_begin =
        is_within_loop(c->model, begin) ? c->model->loop_begin : least_of_two(begin, greater_of(0, end - 1));
    c->layer_rows = by_layer ? rows : 0;
    const int layers = by_layer ? greater_of(1, end - c->rows_begin) : 1;
    int tables = !by_layer;
    for (int i = 0; i < layers && by_layer; i++) {
        tables += has_pages(c->model->layers + c->rows_begin + i);
    }
    int dims[2] = {0, 0}; /* of the model's two RoPE tables */
    for (int i = 0; i < c->model->layer_count; i++) {
        at_least_int(dims + c->model->layers[i].rotary, c->model->layers[i].rotary_dim);
    }
    const int averaged = averaged_tokens(c->model);
    dims[1] = averaged ? dims[0] : dims[1];
    const int64_t rotary = greater_of(dims[0], dims[1]);
    const int64_t rotations_at = (int64_t)sizeof(GpuRow) * rows * layers;
    const int64_t wanted_at = rotations_at + 16 * rotary * rows;
    const int64_t tables_at = (wanted_at + 4 * rows + 7) / 8 * 8;
    int64_t table_bytes = 0;
    for (int r = 0; r < rows;) {
        r += run_at(b, r);
        table_bytes += 8 * (b->rows[r - 1].position / PAGE + 1);
    }
    const int64_t bytes = tables_at + tables * table_bytes;
    const int64_t x_at = in_lines(bytes);
    uint8_t *staged = pinned(c, STAGED_ROWS, *staged_bytes + x_at + x.bytes);
    if (c->error) {
        return 0;
    }
    staged += *staged_bytes;
    *staged_bytes += x_at + in_lines(x.bytes);
    room_for_use(c, IN_ROWS, bytes);
    const uint64_t there = c->buffers[IN_ROWS];
    GpuRow *to = (GpuRow *)(void *)staged;
    for (int r = 0, run; r < rows; r += run) {
        run = run_at(b, r);
        for (int i = r; i < r + run; i++) {
            const Row *row = b->rows + i;
            to[i] = (GpuRow){.position = row->position, .first = r, .run = run, .scale = row->scale};
        }
    }
    StagedRows staging = {c, b, staged, tables_at, table_bytes, rotations_at, {dims[0], dims[1]}, averaged};
    ThreadPool *threads = rows >= PARALLEL_ROWS ? b->threads : 0;
    parallel_for(threads, stage_rotations, &staging, rows);
    stage_layers(&staging, 0, 1);
    parallel_for(threads, stage_later_layers, &staging, layers - 1);
    int32_t *wanted = (int32_t *)(void *)(staged + wanted_at);
    for (int r = 0; r < rows; r++) {
        if (b->rows[r].wants_logits) {
            *wanted++ = r;
        }
    }
    parallel_copy(b->threads, staged + x_at, x.host, x.bytes);
    transfer(c, 1, (GpuCopies){{{AT(void, IN_ROWS), staged, bytes}, {AT(void, x.use), staged + x_at, x.bytes}}});
    return (const int32_t *)(uintptr_t)(there + (uint64_t)wanted_at);
}
/* Upload the rows and hidden states of a pass that begins while the GPU is idle. */
static const int32_t *send_rows(Gpu *c, const Workspace *b, int begin, int end) {
    const Between x = between_of(c->model, b->x, b->streams, b->count);
    if (!b->input) {
        return send_rows_and(c, b, begin, end, x, &(int64_t){0});
    }
    const Between wire = {(void *)b->input, WIRE, b->count * wire_row_bytes(c->model), 0};
    room_for_use(c, WIRE, wire.bytes);
    const int32_t *wanted = send_rows_and(c, b, begin, end, wire, &(int64_t){0});
    widen_rows_gpu(c, x.use, b->count);
    return wanted;
}
/* If a call ends in a later round of a loop, download the previous round's sums. */
static void fetch_previous_sums(Gpu *c, Workspace *b) {
    if (b->visit && !c->error) {
        FETCH(b->layer_inputs, LAYER_INPUTS, 0, previous_sums_bytes(c->model, b->count));
    }
}
/* For benchmarks: make the experts of `routing` replace the router's, or with null end that. See `replayed`. */
void meshmoe_gpu_replay(Gpu *c, const int32_t *routing, int rows) {
    c->replayed = routing;
    c->replayed_rows = rows;
    c->memory++; /* graphs have the kernels that replace them */
}
static void send_replayed(Gpu *c, const Workspace *b) {
    const int64_t top_k = c->model->top_k;
    const int64_t bytes = 4 * top_k * b->count * b->moe_layers;
    int32_t *staged = (int32_t *)(void *)pinned(c, STAGED_REPLAYED, bytes);
    room_for_use(c, REPLAYED, bytes);
    for (int64_t r = 0; r < b->count && !c->error; r++) {
        const int32_t *from = c->replayed + b->rows[r].position % c->replayed_rows * b->moe_layers * top_k;
        for (int moe = 0; moe < b->moe_layers; moe++) {
            memcpy(staged + (moe * (int64_t)b->count + r) * top_k, from + moe * top_k, 4 * (size_t)top_k);
        }
    }
    transfer(c, 1, (GpuCopies){{{AT(void, REPLAYED), staged, bytes}}});
}

/* If layer `at` reuses the previous layer's top-k selection and a call ends between the two, the host must keep the
 * selection. Returns its size in bytes, or 0 if it is not needed. */
static int64_t picks_between(const Model *m, Workspace *b, int at) {
    if (!at || at == m->layer_count) {
        return 0;
    }
    const Layer *l = m->layers + at;
    const int64_t bytes = 4 * (int64_t)b->count * (l->window + 1);
    return l->mixer == LATENT && l->window && !l->decay.outputs && last_of(b) >= l->window &&
                   RESERVE(b, topk_indices, bytes)
               ? bytes
               : 0;
}

/* Copy the experts that layer `at` has selected, from the downloaded routing of all layers. */
static void keep_routing(Gpu *c, Workspace *b, int at, const uint8_t *chosen) {
    const Model *m = c->model;
    const int64_t picks = (int64_t)b->count * m->top_k;
    if (m->layers[at].moe >= 0) {
        memcpy(b->chosen + m->layers[at].moe * picks, chosen + 4 * m->layers[at].moe * picks, 4 * (size_t)picks);
        count_misses(c, at, b->count, b->chosen + m->layers[at].moe * picks, (int)picks);
    }
}
/* Upload all that a pass reads. Returns the GPU address of the list of rows that need logits. */
static const int32_t *begin_pass(Gpu *c, Workspace *b, int begin, int end) {
    const Model *m = c->model;
    const int rows = b->count;
    TRY(take_free_pass(c) ? 0 : -1);
    if (c->error) {
        return 0;
    }
    c->pass->begin = begin;
    c->pass->end = end;
    c->pass->first_visit = b->visit;
    c->pass->ram_eighths = ram_eighths_for(c, rows);
    if (begin == 0) {
        parallel_for(b->threads, embed_rows, &(LayerContext){m, 0, b, 0, 0}, rows);
        begin_streams(m, b);
        begin_residuals(m, b);
    }
    reserve_gpu(c, rows);
    update_tables(c);
    send_ngrams(c, b, begin, end);
    if (c->replayed) {
        send_replayed(c, b);
    }
    const int32_t *wanted = send_rows(c, b, begin, end);
    b->input = 0;
    if (b->visit && !c->error) {
        SEND(LAYER_INPUTS, b->layer_inputs, previous_sums_bytes(m, rows));
    }
    if (m->layer_embedding.outputs) {
        const int64_t bytes = 4 * layer_inputs_at(m, rows, m->layer_count);
        room_for_use(c, LAYER_INPUTS, bytes);
        SEND(LAYER_INPUTS, b->layer_inputs, bytes);
    }
    const int64_t picks_bytes = b->picks_known ? picks_between(m, b, begin) : 0;
    room_for_use(c, PICKED, picks_bytes);
    if (picks_bytes) {
        SEND(PICKED, b->topk_indices, picks_bytes);
    }
    c->picks_gpu = 0;
    return wanted;
}
/* Like begin_pass(), for one that has paused in layer `at`. The workspace has the outputs that the GPU lacks. The rows are
 * uploaded again, because KV blocks may have moved. */
static const int32_t *resume_pass(Gpu *c, Workspace *b, Pass *pass, int at, int end) {
    switch_pass(c, pass);
    pass->holder = 0;
    c->picks_gpu = pass->picks_gpu;
    reserve_gpu(c, b->count);
    update_tables(c);
    const int32_t *wanted = send_rows_and(c, b, pass->begin, end, (Between){0}, &(int64_t){0});
    send_outputs(c, b, at);
    return wanted;
}
/* The GPU version of meshmoe_run. If a part of the trunk is missing, it does nothing, and reports a lack of memory.
 *
 * If it returns -1 - layer, the workspace has only that layer's routing and its experts' input. The caller then calls
 * meshmoe_gpu_hold() and meshmoe_gpu_experts(), stores the remote outputs, and runs from that layer again. */
int meshmoe_gpu_run(Gpu *c, Workspace *b, int begin, int end) {
    enum { NO_MEMORY = -1000000 };
    fit_threads(b->threads, b->count);
    Pass *paused = held_pass(c, b);
    end = paused ? least_of_two(end, paused->end) : end;
    const Model *m = c->model;
    const int rows = b->count;
    const int64_t moe_bytes = 4 * (int64_t)rows * m->top_k * b->moe_layers;
    int count = 0;
    for (int r = 0; r < rows && end == m->layer_count; r++) {
        count += b->rows[r].wants_logits != 0;
    }
    if (!has_trunk(c, begin, end, count)) {
        return NO_MEMORY;
    }
    const int64_t logit_bytes = 4 * count * padded(m->head.outputs);
    TRY(c->driver.enter(c->driver.context));
    const int32_t *wanted = paused ? resume_pass(c, b, paused, begin, end) : begin_pass(c, b, begin, end);
    if (c->error) {
        TRY(c->driver.wait(c->driver.stream));
        return NO_MEMORY;
    }
    Between x = between_of(m, b->x, b->streams, rows);
    uint8_t *x_back = pinned(c, STAGED_BACK, x.bytes + moe_bytes + logit_bytes);
    uint8_t *chosen_back = x_back + x.bytes;
    uint8_t *logits_back = chosen_back + moe_bytes;
    const int found = forward_with_graph(c, b, begin, end, wanted, count);
    if (found < 0) {
        return found;
    }
    const int args = found == m->layer_count && count;
    const int has_result = b->result && found == b->result_at;
    if (has_result) {
        x = (Between){b->result, WIRE, narrow_rows_gpu(c, b, x.use), 0};
    }
    const int samples = args && b->sampling;
    if (samples) {
        sample_gpu(c, b, count, (int32_t *)(void *)logits_back);
    }
    transfer(c, 0,
             (GpuCopies){{{x_back, AT(void, x.use), x.bytes},
                          {chosen_back, AT(void, CHOSEN), moe_bytes},
                          {logits_back, AT(void, LOGITS), args && !samples ? logit_bytes : 0}}});
    const int64_t picks_bytes = picks_between(m, b, found);
    b->picks_known = picks_bytes != 0;
    if (picks_bytes) {
        FETCH(b->topk_indices, PICKED, 0, picks_bytes);
    }
    fetch_previous_sums(c, b);
    wait_for_pass(c);
    if (samples) {
        keep_tokens(c, b, count, (const int32_t *)(const void *)logits_back);
    }
    if (c->error) {
        return NO_MEMORY;
    }
    parallel_copy(b->threads, x.host, x_back, x.bytes);
    b->result = has_result ? 0 : b->result;
    for (int i = c->pass->begin, visit = c->pass->first_visit; i != found || visit != b->visit;
         i = next_layer(m, i, visit)) {
        keep_routing(c, b, i, chosen_back); /* that of other layers stays unchanged */
        visit = next_visit(m, i, visit);
    }
    if (args && !samples) {
        parallel_copy(count > 1 ? b->threads : 0, b->logits, logits_back, logit_bytes);
    }
    return found;
}
