/* Launches the feed-forward half of a layer on a GPU: the router, the experts and their sum. */
#pragma once
#include "gpu_host/residuals.h"

/* The input of a layer's experts: the buffers that hold it, and its width. */
typedef struct {
    int x;
    int q8;
    int n;
} Given;
static Given given_to(const Model *m, int at) {
    const Layer *l = m->layers + at;
    return reads_own(m, l) ? (Given){GIVEN, Q8_GIVEN, expert_hidden(m, l)} : (Given){NORMED, Q8, m->hidden};
}
static void give_gpu(Gpu *c, int at, int rows) {
    const Layer *t = c->layers + at;
    const int narrow = t->experts_in.outputs;
    const int n = given_to(c->model, at).n;
    GpuProduct in = of_normed(c, &t->experts_in, AT(float, GIVEN));
    if (narrow) {
        multiply_gpu(c, &in, 1, rows);
    }
    const GpuGiving giving = {AT(float, narrow ? GIVEN : NORMED),
                              AT(float, GIVEN),
                              AT(Q8Block, Q8_GIVEN),
                              narrow ? 0 : AT(float, WEIGHTS),
                              padded(n),
                              n,
                              c->model->dtype};
    launch_kernel(c, GIVE, rows, 1, 1, 1024, 0, &giving);
}

/* Return the GPU's share of a layer's called experts in RAM, in the current pass: see offload/misses.h. */
static int ram_eighths_of(const Gpu *c, int at) {
    return c->held[at].expected_ram == NO_EXPERTS ? 0 : c->pass->ram_eighths;
}
/* Return whether the GPU computes all of a layer's experts in the current pass, whatever the routing. */
static int computes_all(const Gpu *c, int at) {
    const LayerExperts *held = c->held + at;
    return held->expected == ALL_EXPERTS || (held->expected_ram == ALL_EXPERTS && c->pass->ram_eighths == EIGHTHS);
}

/* -- the router ---------------------------------------------------------------------------------------------------- */

/* The shared expert's gate is computed together with the router's scores if both have the same input. */
static int gate_with_router(const Layer *t) { return !t->router_norm && !t->dense_norm; }
static int has_grouped_floats(const Matrix *m) {
    return m->kind < FP8 && m->inputs % 4 == 0 && (!m->outputs || m->group == ROUTER_GROUP);
}
/* Whether the router reads the output of a norm. In a model without norms, that only rounds its input. */
static int norms_for_router(const Model *m, const Layer *t) {
    return t->router_norm || t->post_norm || m->norm_kind == NO_NORM;
}
/* Whether the launch of GATE can also compute the activation and the quantized input of DOWN. */
static int activates_at_once(const Expert *e) {
    return e->gate.outputs && takes_q8(&e->up) && takes_q8(&e->gate) && takes_q8(&e->down);
}
/* Whether one launch can compute both UP and GATE. */
static int can_pair(const Expert *e) { return e->gate.outputs && e->gate.kind == e->up.kind; }
/* Return the shared memory that norm_and_score() needs for `rows` rows per block, in its full form or in the compact
 * one. Returns 0 if that form cannot run this layer. */
static int64_t scoring_smem(const Gpu *c, const Layer *t, int rows, int compact) {
    const int has_scores = t->router.outputs || t->dense_mix.outputs;
    const int vectors = compact ? rows : 4 * has_scores + greater_of(2, rows);
    const int64_t smem =
        4 * (vectors * narrow_stride(c->model->hidden) + 4 * rows * divide_up(c->model->hidden, ROUTER_GROUP) +
             (compact ? 0 : route_floats(t->expert_count, c->model->top_k)));
    return norms_for_router(c->model, t) && has_grouped_floats(&t->router) && has_grouped_floats(&t->dense_mix) &&
                   smem < c->driver.shared_bytes - 1024
               ? smem
               : 0;
}
/* Choose the form of norm_and_score() and the rows of each of its `blocks`. Returns its shared memory, or 0 if the
 * scores need a matrix multiplication instead. */
static int64_t fit_scoring(const Gpu *c, const Layer *t, GpuScoring *s, int blocks) {
    if (s->rows > FEW_ROWS) {
        return 0;
    }
    const int compact = has_little_smem(c) && !scoring_smem(c, t, 1, 0);
    for (size_t i = 0; i < sizeof s->norms / sizeof *s->norms; i++) {
        s->norms[i].compact = compact;
    }
    s->rows_per_block = blocks * s->rows <= 2 * c->driver.multiprocessors ? 1 : least_of_two(s->rows, 8);
    const int fewest = has_little_smem(c) ? 1 : 4;
    for (int most = 8; most > fewest && !scoring_smem(c, t, most, compact); most /= 2) {
        s->rows_per_block = least_of_two(s->rows_per_block, most / 2);
    }
    return scoring_smem(c, t, s->rows_per_block, compact);
}
/* Set up the single-row path, in which the expert kernels find their own experts. `experts` is null if that path does
 * not apply. */
static GpuTopK top_k_of(Gpu *c, int at, int rows) {
    const Model *m = c->model;
    const Layer *t = c->layers + at;
    const int plain = m->groups <= 1 && (m->router == SIGMOID || (m->router <= SOFTMAX_OF_CHOSEN && !t->correction));
    const int has_slices = m->router == NO_ROUTER;
    if (rows > 1 || t->moe < 0 || !(plain || has_slices) || !c->driver.launch_early || !computes_all(c, at) ||
        c->replayed || t->expert_count > TOP_K_EXPERTS || t->top_k > 32 || reads_own(m, t) ||
        !activates_at_once(c->forms + at) || !scoring_smem(c, t, 1, 0)) {
        return (GpuTopK){0};
    }
    room_for_use(c, RANKED, 2 * 4 * TOP_K_EXPERTS);
    return (GpuTopK){(const GpuExpert *)(uintptr_t)c->tables[at], has_slices ? 0 : AT(float, RANKED),
                     AT(int32_t, RANKED) + TOP_K_EXPERTS, t->expert_count, t->top_k};
}
/* Return the input of a layer's dense block. */
static Given dense_input(const Model *m, const Layer *t) {
    return t->dense_norm ? (Given){DENSE_IN, Q8_DENSE, m->hidden} : (Given){NORMED, Q8, m->hidden};
}
/* Describe the norms of the residual stream after the mixer: see GpuScoring. Returns how many are stored. */
static int describe_norms(Gpu *c, const Layer *t, GpuNorm *norms) {
    const Model *m = c->model;
    norms[1] = norm_of(c, t->post_norm, t->post_norm_bias, m->dtype);
    norms[0] = t->router_norm ? norm_of(c, t->router_norm, 0, F32) : norms[1];
    norms[2] = norm_of(c, t->dense_norm, 0, F32);
    norms[2].normed = AT(float, DENSE_IN);
    norms[2].q8 = AT(Q8Block, Q8_DENSE);
    for (int i = 0; i < 3 && t->mixer != NO_MIXER && !t->streams && !t->residuals; i++) {
        norms[i].sum = AT(float, SUM);
        norms[i].sum_norm = t->mixer_out_norm;
    }
    norms[0].kept = AT(float, RESIDUAL);
    norms[1].kept = AT(float, RESIDUAL);
    return t->dense_norm ? 2 : 1;
}
/* Launch one of those norms by itself, after the first has stored the residual stream. */
static void norm_residual_gpu(Gpu *c, GpuNorm norm, int rows) {
    norm.x = AT(float, RESIDUAL);
    norm.sum = 0;
    norm.sum_norm = 0;
    norm.kept = 0;
    launch_norm(c, &norm, rows);
}
/* Add the mixer's output to the hidden states in RESIDUAL, normalize them for the experts and the dense block, and
 * write the router's scores to SCORES. */
static void router_gpu(Gpu *c, int at, int rows) {
    const Layer *t = c->layers + at;
    const Model *m = c->model;
    GpuScoring s = {.rows = rows};
    const int stored = describe_norms(c, t, s.norms);
    if (t->parallel) { /* the sum only goes to RESIDUAL: the experts read the layer's input */
        GpuNorm add = s.norms[0];
        add.normed = 0;
        launch_norm(c, &add, rows);
        for (int i = 0; i <= stored; i++) {
            s.norms[i].sum = 0;
            s.norms[i].kept = 0;
        }
    }
    if (!norms_for_router(m, t)) {
        s.norms[0].normed = 0;
    }
    if (t->moe >= 0) {
        s.of[0] = of_normed(c, &t->router, AT(float, SCORES));
    }
    if (gate_with_router(t)) {
        s.of[1] = of_normed(c, &t->dense_mix, AT(float, SHARE));
    }
    const int blocks = divide_up(s.of[0].m.outputs, 4) + s.of[1].m.outputs;
    s.top_k = top_k_of(c, at, rows);
    s.by = routing_of(m, t);
    s.weights = AT(float, WEIGHTS);
    s.chosen = AT(int32_t, CHOSEN) + t->moe * m->top_k;
    room_of_zeros(c, FINISHED, 4);
    s.finished = AT(int32_t, FINISHED);
    const int64_t smem = fit_scoring(c, t, &s, blocks);
    s.stored = smem && s.rows_per_block == 1 ? stored : 0;
    if (!s.stored) {
        launch_norm(c, s.norms, rows);
    }
    if (smem) {
        launch_kernel(c, NORM_AND_SCORE, blocks + s.stored, divide_up(rows, s.rows_per_block), 1,
                      m->hidden > 640 ? 512 : 160, smem, &s);
    } else {
        multiply_gpu(c, s.of, 2, rows);
    }
    for (int i = t->router_norm ? 1 : 2; i <= stored && !s.stored; i++) {
        norm_residual_gpu(c, s.norms[i], rows);
    }
}

/* The (row, expert) pairs of layer `at`, in GPU memory. */
typedef struct {
    int at;
    int rows;
    int count;
    int32_t *chosen;     /* [count]: each pair's expert, or -1 */
    const int32_t *from; /* [count]: each pair's row; null if every row has top k pairs in turn */
} LayerPairs;
static LayerPairs routed_pairs(const Gpu *c, int at, int rows) {
    const int count = rows * c->model->top_k;
    return (LayerPairs){at, rows, count, AT(int32_t, CHOSEN) + (int64_t)c->model->layers[at].moe * count, 0};
}
/* Plan the tiles for some of a layer's pairs, given upper bounds on their number and on that of distinct experts. */
static GpuTiling tiling_of(Gpu *c, LayerPairs of, int pairs, int experts) {
    const Expert *e = c->forms + of.at;
    const int rows = of.rows;
    /* Few experts get more rows than this. */
    const int each = must_take_large_tiles(c, rows) ? rows : least_of_two(rows, divide_up(2 * pairs, experts));
    const int64_t panels = (int64_t)experts * panels_of(e->down.outputs);
    const int up = tile_rows(c, &e->up, each, panels);
    const int down = tile_rows(c, &e->down, each, panels);
    const int alike = up == down && (!e->gate.outputs || up == tile_rows(c, &e->gate, each, panels));
    const int size = alike && (up < PREFILL_ROWS || each > 24) ? up : 16;
    const int count = least_of_two(pairs, experts + greater_of(0, pairs - experts) / size);
    room_for_use(c, TILES, count * ((int64_t)sizeof(GpuTile) + 8 * size));
    int32_t *from = (int32_t *)(void *)(AT(GpuTile, TILES) + count);
    return (GpuTiling){.experts = (const GpuExpert *)(uintptr_t)c->tables[of.at],
                       .chosen = of.chosen,
                       .rows = of.from,
                       .to = {AT(GpuTile, TILES), from, from + count * size, count, size},
                       .expert_count = c->model->layers[of.at].expert_count,
                       .pairs = of.count,
                       .top_k = c->model->top_k,
                       .ram_eighths = ram_eighths_of(c, of.at)};
}
/* Select each row's experts from the router's scores, and sort the rows into tiles for the experts on this GPU. */
static GpuTiles choose_experts_gpu(Gpu *c, int at, int rows) {
    const Model *m = c->model;
    const Layer *l = m->layers + at;
    if (top_k_of(c, at, rows).experts) {
        return (GpuTiles){.count = l->top_k, .rows = 4};
    }
    GpuRouting routing = {AT(float, SCORES),
                          AT(float, WEIGHTS),
                          padded(l->expert_count),
                          routing_of(m, c->layers + at),
                          tiling_of(c, routed_pairs(c, at, rows), rows * m->top_k, l->expert_count),
                          rows};
    const int64_t row_bytes = 4 * route_floats(l->expert_count, m->top_k);
    const int fitting_rows = (int)((c->driver.shared_bytes - TILING_SMEM_BYTES) / row_bytes);
    const int alone = rows <= least_of_two(FEW_ROWS, fitting_rows);
    const int warps =
        alone ? greater_of(rows, least_of_two(8, divide_up(l->expert_count, 32))) : least_of_two(4, fitting_rows);
    launch_kernel(c, ROUTE, divide_up(rows, warps), 1, 1, 32 * warps, least_of_two(rows, warps) * row_bytes, &routing);
    if (c->replayed) {
        const int64_t picks = (int64_t)rows * m->top_k;
        const GpuCopies copies = {{{routing.tiling.chosen, AT(int32_t, REPLAYED) + l->moe * picks, 4 * picks}}};
        launch_kernel(c, COPY, divide_up((int)picks, 256), 1, 1, 256, 0, &copies);
    }
    if (!alone || c->replayed) {
        launch_kernel(c, TILE_PAIRS, 1, 1, 1, 1024, 0, &routing.tiling);
    }
    if (reads_own(m, l)) {
        give_gpu(c, at, rows);
    }
    return routing.tiling.to;
}

/* -- experts ------------------------------------------------------------------------------------------------------- */

/* Describe the three products of an MLP, from `in` to the buffer `out`. */
static GpuProducts products_of(Gpu *c, const Expert *e, Given in, int out) {
    const Model *m = c->model;
    return (GpuProducts){
        .of = {product_gpu(&e->up, AT(float, in.x), padded(in.n), AT(Q8Block, in.q8), AT(float, UPS)),
               product_gpu(&e->gate, AT(float, in.x), padded(in.n), AT(Q8Block, in.q8), AT(float, GATED)),
               product_gpu(&e->down, AT(float, UPS), padded(e->up.outputs), AT(Q8Block, Q8_INNER), AT(float, out))},
        .activation = m->activation,
        .limit = activation_limit(m, e),
        .alpha = m->gate_alpha};
}
static void activate_gpu(Gpu *c, const GpuProducts *p, int rows) {
    const int width = p->of[UP].m.outputs;
    const GpuActivation a = {p->of[UP].y,
                             p->of[GATE].m.outputs ? p->of[GATE].y : 0,
                             takes_q8(&p->of[DOWN].m) ? AT(Q8Block, Q8_INNER) : 0,
                             padded(width),
                             width,
                             p->activation,
                             p->limit,
                             p->alpha};
    launch_kernel(c, ACTIVATE, rows, divide_up(width, 4 * 256), 1, 256, 0, &a);
}
/* Launch UP and GATE with the activation, for few rows, so that they leave the input of DOWN in Q8_INNER. */
static void launch_activated(Gpu *c, GpuProducts all, const Expert *e) {
    all.paired = can_pair(e);
    all.beside = !all.paired;
    if (all.beside) {
        launch_products(c, &all, 1);
        all.first = GATE;
    }
    all.inner = AT(uint8_t, Q8_INNER);
    launch_products(c, &all, 1 + all.paired);
}
/* Compute the experts of some tiles into OUTPUTS. `pairs` is an upper bound on the number of (row, expert) pairs. */
static void feed_gpu(Gpu *c, int at, GpuTiles tiles, int pairs) {
    const Expert *e = c->forms + at;
    GpuProducts all = products_of(c, e, given_to(c->model, at), OUTPUTS);
    all.tiles = tiles;
    if (!tiles.tiles) {
        all.top_k = top_k_of(c, at, 1);
    }
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        all.of[i] = with_inputs(c, all.of[i], i, pairs);
    }
    if (activates_at_once(e) && tiles.rows < PREFILL_ROWS) {
        launch_activated(c, all, e);
    } else if (activates_at_once(e) && can_pair(e)) {
        all.inner_bytes = packed_bytes(e->down.kind);
        room_for_use(c, PACKED_INNER, tiles.count * all.inner_bytes * blocks_of(e->down.inputs));
        all.inner = AT(uint8_t, PACKED_INNER);
        all.of[DOWN].packed = all.inner;
        launch_products(c, &all, 2);
        all.inner = 0;
    } else {
        launch_products(c, &all, 1 + can_pair(e));
        if (e->gate.outputs && !can_pair(e)) {
            all.first = GATE;
            launch_products(c, &all, 1);
        }
        activate_gpu(c, &all, pairs);
    }
    all.first = DOWN;
    launch_products(c, &all, 1);
}
/* Compute the dense feed-forward network, or the shared expert, into DENSE. */
static void feed_dense_gpu(Gpu *c, const Layer *t, int rows) {
    if (!t->dense.up.outputs) {
        return;
    }
    GpuProducts all = products_of(c, &t->dense, dense_input(c->model, t), DENSE);
    if (!gate_with_router(t)) {
        const GpuProduct *in = all.of + UP;
        const GpuProduct gate = product_gpu(&t->dense_mix, in->x, in->stride, in->q8, AT(float, SHARE));
        multiply_gpu(c, &gate, 1, rows);
    }
    if (rows <= FEW_ROWS && activates_at_once(&t->dense)) {
        all.rows = rows;
        all.of[UP].stride = blocks_of(c->model->hidden);
        all.of[GATE].stride = all.of[UP].stride;
        launch_activated(c, all, &t->dense);
    } else {
        multiply_gpu(c, all.of, 2, rows);
        activate_gpu(c, &all, rows);
    }
    multiply_gpu(c, all.of + DOWN, 1, rows);
}
static void launch_join(Gpu *c, const GpuJoin *join, int rows) {
    GpuJoin fitted = *join;
    const int64_t smem = fit_norm(c, &fitted.to, rows, join->experts_norm ? 2 : 1);
    launch_kernel(c, JOIN, rows, 1, 1, row_threads(c->model->hidden, rows), smem, &fitted);
}
/* Compute what a layer's own embeddings add to IN_X, before its norm, into DENSE: see blocks/embeddings.h. */
static void per_layer_gpu(Gpu *c, int at, int rows) {
    const Model *m = c->model;
    const Layer *t = c->layers + at;
    const Expert *e = &t->per_layer;
    const GpuProducts all = products_of(c, e, (Given){IN_X, Q8, m->hidden}, DENSE);
    const GpuProduct inputs[] = {product_gpu(&e->up, AT(float, LAYER_INPUTS), padded(m->hidden), 0, AT(float, SUM)),
                                 product_gpu(&e->gate, AT(float, IN_X), padded(m->hidden), 0, all.of[GATE].y)};
    const GpuNorm add = {.x = AT(float, LAYER_INPUTS) + layer_inputs_at(m, rows, at),
                         .sum = AT(float, SUM),
                         .sum_norm = t->per_layer_in_norm,
                         .kept = all.of[UP].y,
                         .stride = padded(e->up.outputs),
                         .n = e->up.outputs,
                         .sum_eps = m->out_norm_eps};
    multiply_gpu(c, inputs, 2, rows);
    launch_norm(c, &add, rows);
    activate_gpu(c, &all, rows);
    multiply_gpu(c, all.of + DOWN, 1, rows);
}
/* Finish a layer. The next layer's first norm is fused into the same kernel. With attention residuals, the experts' sum
 * is left in SUM instead. */
static void join_gpu(Gpu *c, int at, int next, int rows) {
    const Model *m = c->model;
    const Layer *t = c->layers + at;
    const Layer *n = next < m->layer_count ? c->layers + next : 0;
    GpuJoin join = {.to = norm_of(c, n ? n->in_norm : 0, n ? n->in_norm_bias : 0, F32),
                    .outputs = AT(float, OUTPUTS),
                    .residual = AT(float, RESIDUAL),
                    .weights = AT(float, WEIGHTS),
                    .chosen = t->moe < 0 ? 0 : AT(int32_t, CHOSEN) + (int64_t)t->moe * rows * m->top_k,
                    .dense = t->dense.up.outputs ? AT(float, DENSE) : 0,
                    .share = t->dense_mix.outputs ? AT(float, SHARE) : 0,
                    .dense_norm = t->dense_out_norm,
                    .experts_norm = t->experts_out_norm,
                    .out_norm = t->out_norm,
                    .most = m->top_k,
                    .dtype = m->dtype,
                    .scale = t->scale,
                    .stride = padded(expert_hidden(m, t))};
    if (t->experts_out.outputs) {
        join.added = AT(float, NARROW);
        launch_kernel(c, ADD_NARROW, rows, 1, 1, row_threads((int)join.stride, rows), 0, &join);
        GpuProduct out = product_gpu(&t->experts_out, join.added, join.stride, 0, AT(float, ADDED));
        multiply_gpu(c, &out, 1, rows);
        join.added = out.y;
        join.chosen = 0;
    }
    if (!n || n->mixer == NO_MIXER) {
        join.to.normed = 0;
    }
    if (t->streams || t->residuals) {
        join.only_sums = 1;
        join.to.x = AT(float, SUM);
    }
    if (t->streams) {
        launch_join(c, &join, rows);
        write_streams_gpu(c, t, rows, m->dtype);
        return;
    }
    if (t->per_layer.up.outputs) {
        const GpuJoin last = {.to = join.to,
                              .residual = AT(float, IN_X),
                              .dense = AT(float, DENSE),
                              .out_norm = t->per_layer_out_norm,
                              .dtype = m->dtype,
                              .scale = t->per_layer_scale};
        join.to.normed = 0;
        launch_join(c, &join, rows);
        per_layer_gpu(c, at, rows);
        join = last;
    }
    launch_join(c, &join, rows);
}
