/* Launches attention and recurrent layers on a GPU. Each mixer reads NORMED and writes its output to SUM. */
#pragma once
#include "gpu_host/products.h"

enum { SHORT_TEXT = 2 * CHUNK }; /* beyond this length, it pays to process all chunks in parallel */

/* Return the batch's highest position, rounded up to the end of its chunk. Launches may depend only on this rounded
 * value, so that graphs can be reused: see forward_with_graph(). */
static int last_of(const Workspace *b) {
    int last = 0;
    for (int r = 0; r < b->count; r++) {
        at_least_int(&last, b->rows[r].position / CHUNK * CHUNK + CHUNK - 1);
    }
    return last;
}
/* Count the consecutive rows of one sequence, starting at row r. */
static int run_at(const Workspace *b, int r) {
    const Row *first = b->rows + r;
    int run = 1;
    while (r + run < b->count && first[run].pages == first->pages && first[run].position == first->position + run) {
        run++;
    }
    return run;
}
/* Whether any sequence has more than one row. */
static int has_runs(const Workspace *b) {
    int r = 0;
    while (r < b->count && run_at(b, r) == 1) {
        r++;
    }
    return r < b->count;
}

/* See attend_prefill(). */
static int64_t prefill_smem_bytes(const Gpu *c) {
    const int slice = c->driver.shared_bytes >= 113 << 10 ? 16 : 8; /* must match meshmoe.native.gpu */
    return 4 * (2 * slice * (CHUNK + 64) + 64 * (CHUNK + 4) + 5 * 64);
}
enum { UNPACKED_BYTES_MAX = 1 << 30 }; /* the limit on the output of unpack_kv() */
/* Return the number of blocks of `rows_per_block` consecutive rows, and add the chunks of all sequences to `chunks`. */
static int query_blocks(const Workspace *b, int rows_per_block, int *chunks) {
    int found = 0;
    for (int r = 0, run; r < b->count; r += run) {
        const Row *first = b->rows + r;
        run = run_at(b, r);
        found += (run + rows_per_block - 1) / rows_per_block;
        *chunks += (first->position + run + CHUNK - 1) / CHUNK;
    }
    return found;
}
/* The launch configuration of the general attention kernel: its heads, and its use of shared memory. */
typedef struct {
    int rows;              /* queries per thread block, 1 or 16 */
    int blocks;            /* thread blocks per row, or per 16 rows */
    int64_t queries_bytes; /* queries, their scores and outputs */
    int64_t page_bytes;    /* keys or values of 32 positions */
    int pages;             /* that fit beside the queries: 0 for half a page, -1 where a head is too large */
    int64_t smem_bytes;    /* for queries and pages together */
} AttentionPlan;
static AttentionPlan plan_attention(const Gpu *c, const Layer *t, const GpuAttention *a, int rows) {
    const int kv_bytes = (int)float_bytes(c->model->kv_dtype == Q8_0 ? F32 : c->model->kv_dtype);
    const int group = a->latent ? t->heads : t->heads / t->kv_heads;
    const int64_t query_bytes = 4 * (a->head_dim + CHUNK + (a->value_dim + 3) / 4 * 4);
    const int64_t room = c->driver.shared_bytes - 6144;
    AttentionPlan plan = {.page_bytes = (int64_t)PAGE * greater_of(a->head_dim, a->value_dim) * kv_bytes + 64};
    plan.rows = rows > 8 && 16 * query_bytes + plan.page_bytes <= room ? 16 : 1;
    const int heads = least_of_two(group, plan.rows);
    plan.blocks = (a->latent ? 1 : t->kv_heads) * ((group + heads - 1) / heads);
    plan.queries_bytes = plan.rows * query_bytes;
    const int64_t pages = (room - plan.queries_bytes) / plan.page_bytes;
    plan.pages = pages > CHUNK / PAGE ? CHUNK / PAGE : (int)pages;
    /* A page of latents can be split, because it is ordered by position. */
    const int halved = plan.pages < 1 && a->latent;
    plan.smem_bytes = plan.queries_bytes + (halved ? plan.page_bytes / 2 : greater_of(1, plan.pages) * plan.page_bytes);
    plan.pages = plan.smem_bytes > room ? -1 : plan.pages;
    return plan;
}
/* Prefill attention, with 64 queries per block and a KV cache that is unpacked once. Returns 0 if this path does not
 * apply. */
static int attend_prompt_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a) {
    if (b->count <= FEW_ROWS || a->latent || a->sights || a->head_dim % 16 || a->value_dim % BLOCK ||
        a->value_stride != a->value_dim || prefill_smem_bytes(c) > c->driver.shared_bytes) {
        return 0;
    }
    int chunks = 0;
    const int group = t->heads / t->kv_heads;
    const int heads = least_of_two(group, 64);
    const int blocks = query_blocks(b, 64 / heads, &chunks);
    const int parts = t->kv_heads * ((group + heads - 1) / heads);
    const int64_t unpacked_bytes = (int64_t)chunks * t->kv_heads * 4 * unpacked_floats(a->head_dim, a->value_dim);
    if (unpacked_bytes > UNPACKED_BYTES_MAX) {
        return 0;
    }
    room_for_use(c, PARTS_OF, unpacked_bytes);
    room_for_use(c, QUERIES, (int64_t)blocks * parts * 4 * QUERY_TILE * a->head_dim);
    a->parts = AT(float, PARTS_OF);
    a->queries = AT(float, QUERIES);
    launch_kernel(c, UNPACK_KV, chunks * (CHUNK / PAGE), t->kv_heads, 1, 256, 0, a);
    launch_kernel(c, TRANSPOSE_QUERIES, parts, blocks, 1, 256, 0, a);
    launch_kernel(c, ATTEND_PREFILL, parts, blocks, 1, 256, prefill_smem_bytes(c), a);
    return 1;
}
/* Attention for a few rows with a long context: all chunks run in parallel, and then their softmaxes are combined. */
static void attend_long_text_gpu(Gpu *c, const Layer *t, int rows, GpuAttention *a, AttentionPlan plan, int last) {
    a->chunks = last / CHUNK + 1;
    a->part_stride = (a->value_dim > CHUNK ? a->value_dim : CHUNK) + 2;
    room_for_use(c, PARTS_OF, 4 * a->part_stride * rows * t->heads * a->chunks);
    a->parts = AT(float, PARTS_OF);
    launch_kernel(c, SCORE, plan.blocks, rows, a->chunks, 256, plan.smem_bytes, a);
    launch_kernel(c, MIX, plan.blocks, rows, a->chunks, 256, plan.smem_bytes, a);
    launch_kernel(c, END_CHUNKS, plan.blocks, rows, 1, 256, plan.queries_bytes, a);
}
/* Attention for all rows, whose positions are at most `last`. */
static void attend_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a, int last) {
    const int rows = b->count;
    const AttentionPlan plan = plan_attention(c, t, a, rows);
    if (plan.pages < 0) {
        c->error = -4;
        return;
    }
    a->near = plan.pages;
    if (attend_prompt_gpu(c, t, b, a)) {
        return;
    }
    if (rows > 8 || last < SHORT_TEXT || (a->window && abs(a->window) <= SHORT_TEXT)) {
        launch_kernel(c, plan.rows == 16 ? ATTEND_16 : ATTEND_1, plan.blocks, rows, 1, 256, plan.smem_bytes, a);
        return;
    }
    attend_long_text_gpu(c, t, rows, a, plan, last);
}
static GpuAttention attention_of(Gpu *c, const Layer *t) {
    const Model *m = c->model;
    return (GpuAttention){.q = AT(float, Q),
                          .k = AT(float, K),
                          .v = AT(float, V),
                          .attn_out = AT(float, ATTENDED),
                          .q8 = t->mixer != LATENT && takes_q8(&t->o) && t->value_dim % BLOCK == 0 ? AT(Q8Block, Q8_ON)
                                                                                                   : 0,
                          .rows = AT(GpuRow, IN_ROWS),
                          .q_norm = t->q_norm,
                          .k_norm = t->k_norm,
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
                          .value_stride = t->mixer == LATENT ? t->head_dim : t->value_dim,
                          .softplus_gate = t->softplus_gate,
                          .shares_kv = t->kv_distance != 0,
                          .tempered = t->tempered,
                          .gate_each = t->gate.outputs ? t->heads * t->value_dim / t->gate.outputs : 1};
}
/* Select blocks for each group of heads, and point `a` at them. Returns the highest position that attention then
 * reads. */
static int pick_blocks_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a) {
    enum { WORTH_BYTES = 64 << 20 };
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
        launch_kernel(c, WEIGH_BLOCK, blocks, least_of_two(some, rows - p.row), 1, 256, 4 * (int64_t)d * padded(groups),
                      &p);
        launch_kernel(c, PICK_BLOCKS, groups, least_of_two(some, rows - p.row), 1, 1024, 0, &p);
    }
    a->rows = p.seen;
    a->sights = groups;
    return f->picks * rate - 1;
}
static void place_heads_gpu(Gpu *c, GpuAttention *a, int rows) {
    launch_kernel(c, PLACE, divide_up(a->heads + 2 * a->kv_heads, 8), rows, 1, 256,
                  4 * 8 * greater_of(a->head_dim, a->value_dim), a);
    a->placed = 1;
}
/* Decode attention with attend_decode(). Returns 0 if this path does not apply. */
static int attend_decode_gpu(Gpu *c, const Workspace *b, GpuAttention *a) {
    enum { EXCHANGE_BYTES_MAX = 128 << 20 };
    const int rows = b->count;
    const int widest = greater_of(16, greater_of(a->head_dim, a->value_dim));
    const int all = last_of(b) / CHUNK + 1;
    const int chunks = a->window ? least_of_two(all, divide_up(abs(a->window), CHUNK) + 1) : all;
    const int64_t exchange_bytes = 4 * (int64_t)(CHUNK_WORDS + a->value_dim) * rows * a->heads * chunks;
    if (rows > FEW_ROWS || c->model->kv_dtype == Q8_0 || widest > CHUNK || exchange_bytes > EXCHANGE_BYTES_MAX) {
        return 0;
    }
    /* A thread block has 2, 4 or 8 heads. Fewer heads finish sooner, and more heads share their KV reads. */
    const int group = a->heads / a->kv_heads;
    int heads = 1;
    int blocks;
    do {
        heads *= 2;
        blocks = a->kv_heads * divide_up(group, heads);
    } while (heads < least_of_two(group, 8) && blocks * chunks * rows > 2 * c->driver.multiprocessors);
    const int size = float_bytes(c->model->kv_dtype);
    const int own_bytes = decode_smem_bytes(heads) + 2 * PIECE_PADDING;
    const int least_bytes = greater_of(16 * CHUNK, PAGE * a->value_dim) * size;
    const int share_bytes = (int)(smem_share(c, blocks * chunks * rows, 2) - own_bytes) / 2;
    a->piece_bytes =
        greater_of(1, least_of_two(share_bytes, widest * CHUNK * size / (chunks > 1 ? 1 : 2)) / least_bytes) *
        least_bytes;
    if (own_bytes + 2 * a->piece_bytes > c->driver.shared_bytes) {
        return 0;
    }
    room_of_zeros(c, EXCHANGE, exchange_bytes);
    if (has_runs(b) || a->shares_kv) { /* the KV entries come from other rows, or from another layer */
        place_heads_gpu(c, a, rows);
    }
    a->parts = AT(float, EXCHANGE);
    a->part_stride = CHUNK_WORDS + a->value_dim;
    launch_kernel(c, ATTEND_DECODE_2 + heads / 4, blocks, chunks, rows, 256, own_bytes + 2 * a->piece_bytes, a);
    return 1;
}
static void attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuAttention a = attention_of(c, t);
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
    if (t->blocks || !attend_decode_gpu(c, b, &a)) {
        place_heads_gpu(c, &a, rows);
        attend_gpu(c, t, b, &a, t->blocks ? pick_blocks_gpu(c, t, b, &a) : last_of(b));
    }
    GpuProduct o = product_gpu(&t->o, a.attn_out, (int64_t)t->heads * t->value_dim, a.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}
/* Select each row's top-k latents, and point `a` at them. Returns the highest position that attention then reads. */
static int pick_gpu(Gpu *c, const Layer *t, const Workspace *b, GpuAttention *a) {
    enum { WORTH_BYTES = 64 << 20 }; /* limits how many rows are scored at a time */
    const int rows = b->count;
    const int last = last_of(b);
    const int d = t->decay.outputs;
    const int picks = t->window;
    const int64_t stride = last + 1;
    const int some = least_of_two(rows, greater_of(1, (int)(WORTH_BYTES / (4 * stride))));
    GpuPicking p = {.rows = a->rows,
                    .k = AT(float, DECAY),
                    .q = AT(float, GATES_OF),
                    .mix = AT(float, BETA),
                    .norm = t->mixed_norm,
                    .k_stride = padded(d),
                    .q_stride = padded(t->gate.outputs),
                    .mix_stride = padded(t->beta.outputs),
                    .worth_stride = stride,
                    .keys_at = t->cache_at + PAGE * latent_bytes(c->model, t),
                    .heads = t->beta.outputs,
                    .dim = d,
                    .rotary_dim = t->rotary_dim,
                    .rotary = t->rotary,
                    .picks = picks,
                    .rate = 1};
    if (d) {
        launch_kernel(c, PLACE_INDEX, rows, 1, 1, 256, 0, &p);
    }
    if (last < picks || (!d && !c->picks_gpu && !b->picks_known)) {
        return last;
    }
    room_for_use(c, SEEN, (int64_t)sizeof(GpuRow) * rows);
    room_for_use(c, PICKED, 4 * (int64_t)rows * (picks + 1));
    room_for_use(c, WORTH, 4 * some * stride);
    p.seen = AT(GpuRow, SEEN);
    p.topk_indices = AT(int32_t, PICKED);
    p.index_scores = AT(float, WORTH);
    a->rows = p.seen;
    a->picked_every = p.rate;
    if (!d && c->picks_gpu) {
        return picks - 1;
    }
    for (; p.row < rows; p.row += some) {
        if (d) {
            launch_kernel(c, WEIGH_KEYS, (last + CHUNK) / CHUNK, least_of_two(some, rows - p.row), 1, 256,
                          4 * (int64_t)d * padded(p.heads), &p);
        }
        p.known = !d;
        launch_kernel(c, PICK_KEYS, least_of_two(some, rows - p.row), 1, 1, 1024, 0, &p);
    }
    return c->picks_gpu = 1, picks - 1;
}
static void latent_attention_gpu(Gpu *c, const Layer *t, const Workspace *b) {
    const int rows = b->count;
    GpuAttention a = attention_of(c, t);
    a.latent = 1;
    a.window = 0;
    a.v = AT(float, WIDE);
    a.key_inputs = t->w_uk->inputs;
    a.kv_heads = t->k.outputs - t->value_dim;
    GpuProduct in[] = {of_normed(c, t->q_in.outputs ? &t->q_in : &t->q, t->q_in.outputs ? AT(float, LOW) : a.q),
                       of_normed(c, &t->k, a.k), of_normed(c, &t->decay, AT(float, DECAY)),
                       of_normed(c, &t->beta, AT(float, BETA))};
    multiply_gpu(c, in, 4, rows);
    if (t->q_in.outputs) {
        norm_gpu(c, AT(float, LOW), padded(t->q_in.outputs), t->q_in.outputs, t->q_in_norm, rows);
        GpuProduct on[] = {product_gpu(&t->q, AT(float, LOW), padded(t->q_in.outputs), 0, a.q),
                           product_gpu(&t->gate, AT(float, LOW), padded(t->q_in.outputs), 0, AT(float, GATES_OF))};
        multiply_gpu(c, on, t->gate.outputs ? 2 : 1, rows);
    }
    /* The projection into the latent space can come first, because it reads only the non-RoPE part of each query. */
    multiply_heads_gpu(c, t->w_uk, t->heads, a.q, t->q.outputs / t->heads, rows, a.v, t->head_dim);
    launch_kernel(c, PLACE_LATENT, 1 + t->heads, rows, 1, 128, 4 * padded(t->head_dim), &a);
    attend_gpu(c, t, b, &a, t->window ? pick_gpu(c, t, b, &a) : last_of(b));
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
    const GpuRecurrence r = {.q = AT(float, Q),
                             .k = AT(float, K),
                             .v = AT(float, V),
                             .convolved = AT(float, WIDE),
                             .q8 = wide && t->norm_group && t->norm_group % BLOCK == 0 ? AT(Q8Block, Q8_ON) : 0,
                             .decay = decay,
                             .beta = AT(float, BETA),
                             .attn_out = AT(float, ATTENDED),
                             .gates = gates,
                             .rows = AT(GpuRow, IN_ROWS),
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
                             .eps = c->model->norm_eps};
    launch_kernel(c, CONVOLVE, (2 * wide + values + 255) / 256, rows, 1, 256, 0, &r);
    if (wide) {
        launch_kernel(c, WEIGH, 1 + (t->corrects ? divide_up(2 * t->kv_heads, 8) : 0), rows, 1, 256, 0, &r);
        /* A graph of few rows is replayed however they divide into sequences. */
        const int sequences = rows <= FEW_ROWS ? rows : count_sequences(b);
        launch_kernel(c, RECUR, divide_up(t->value_dim, RECUR_COLUMNS), sequences, t->heads, RECUR_THREADS, 0, &r);
    }
    launch_kernel(c, END_RECURRENCE, t->norm_group ? values / t->norm_group : 1, rows, 1, 128, 12 * t->norm_group, &r);
    GpuProduct o = product_gpu(&t->o, wide ? r.attn_out : r.convolved, values, r.q8, AT(float, SUM));
    multiply_gpu(c, &o, 1, rows);
}

/* Run a layer's mixer, with its output in SUM. `normed` says that the previous layer has already applied the input
 * norm. */
static void mixer_gpu(Gpu *c, const Layer *t, const Workspace *b, int normed) {
    const GpuNorm norm = norm_of(c, t->in_norm, t->in_norm_bias, F32);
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
}
