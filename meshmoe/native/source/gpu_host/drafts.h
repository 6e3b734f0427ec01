/* Drafts tokens on a GPU, with an MTP layer or with a Gemma assistant.
 *
 * A drafter is a small model with a Gpu of its own, on the device that has the served model's head. Each step of a
 * draft joins a token's embedding with the hidden state before it, runs the drafter's layers, and samples the next
 * token. Tokens and hidden states stay on the GPU, so the host launches all steps at once, and waits only at the end. */
#pragma once
#include "gpu_host/gpu.h"

/* The weights of a drafter besides its layers. Python fills this in, and meshmoe_gpu_keep_drafter() uploads them. */
typedef struct {
    Matrix embedding;
    Matrix joining; /* from an embedding and a hidden state of the served model to the drafter's input */
    Matrix post;    /* from the drafter's normalized output to such a hidden state; an MTP layer has none */
    const float *embedding_norm; /* these two may be null */
    const float *hidden_norm;
    float embedding_scale;
    int32_t first_layer; /* those before it stand for the served model's layers whose KV cache an assistant reads */
} Drafter;

static int streams_per_token(const Model *m) { return greater_of(1, count_streams(m)); }

/* Replace the addresses in `d` by those on the GPU. The drafter `c` uses the head of `served` unless it has its own.
 * That head must be on the GPU, and stay there. */
void meshmoe_gpu_keep_drafter(Gpu *c, const Gpu *served, Drafter *d) {
    const int n = d->embedding.inputs;
    TRY(c->driver.enter(c->driver.context));
    if (d->embedding.perm) {
        c->error = -2;
    }
    if (!c->head.panels) {
        c->head = served->head;
    }
    const int is_tied = d->embedding.panels == served->model->head.panels;
    d->embedding.panels = is_tied
                              ? served->head.panels
                              : (const uint8_t *)(uintptr_t)upload(c, d->embedding.panels, matrix_bytes(&d->embedding));
    c->part = c->model->layer_count;
    keep_matrix(c, &d->joining);
    keep_matrix(c, &d->post);
    meshmoe_gpu_load(c, c->part);
    d->embedding_norm = keep_floats(c, d->embedding_norm, n);
    d->hidden_norm = keep_floats(c, d->hidden_norm, (int64_t)streams_per_token(c->model) * n);
}

/* Compute the input of the drafter's layers for some rows. */
static void begin_draft_gpu(Gpu *c, const Drafter *d, const GpuDraftInput *in, int rows) {
    const int streams = streams_per_token(c->model);
    launch_kernel(c, BEGIN_DRAFT, rows, streams, 2, least_of_two(512, divide_up(d->embedding.inputs, 256) * 32), 0, in);
    const int use = between_of(c->model, 0, 0, rows).use;
    const GpuProduct joining = product_gpu(&d->joining, in->to, in->stride, 0, AT(float, use));
    multiply_gpu(c, &joining, 1, rows * streams);
}
/* Let the next step read the output of the last of `rows` rows. An assistant projects it into `spare` first. */
static void pass_on_gpu(Gpu *c, const Drafter *d, GpuDraftInput *in, int rows, float *spare) {
    if (d->post.outputs) {
        const GpuProduct post = of_normed(c, &d->post, spare);
        multiply_gpu(c, &post, 1, 1);
        in->hidden = spare;
        in->final_norm = 0;
        return;
    }
    const Between x = between_of(c->model, 0, 0, rows - 1);
    in->hidden = (const float *)(uintptr_t)(c->buffers[x.use] + (uint64_t)x.bytes);
    in->final_norm = (const float *)(uintptr_t)c->norm;
}
/* Sample the token that comes `later` than the first of a draft. `staged` is pinned memory for how to do that. */
static void draw_draft_gpu(Gpu *c, const Drafter *d, Sampling how, int later, GpuDraw *staged, GpuDraws draws) {
    how.place += (uint64_t)later;
    *staged = draw_of(&how);
    draws.rows = pinned_for_kernels(c, staged);
    draws.count = least_of_two(c->head.outputs, d->embedding.outputs);
    launch_draws(c, draws, 1);
}

/* One call of a drafter. Its first step has `count` rows, and each further step has one. */
typedef struct {
    Row *rows; /* of all steps */
    /* The served model's last hidden states for the first step, as [count][padded size] floats. They are followed by
     * the tokens of all rows, which are known up to the draws, one more token, and `draws` floats. The draws fill in
     * the last tokens, and their confidences. */
    float *inputs;
    const Sampling *sampling; /* without adjustments; its `place` is that of the first draw */
    float *logits;            /* receives those of the last step; may be null */
    int32_t count;
    int32_t steps; /* with 0, the rows only extend the KV cache of a drafter that has one layer */
    int32_t draws; /* how many of the last steps sample a token */
    int32_t unused;
} Draft;

/* Run a drafter whose experts are all on the GPU. Failures are reported by meshmoe_gpu_error(). */
void meshmoe_gpu_draft(Gpu *c, const Gpu *served, const Drafter *d, const Draft *draft) {
    const Model *m = c->model;
    const int n = d->embedding.inputs;
    const int streams = streams_per_token(m);
    const int64_t hidden_floats = draft->count * padded(streams * n);
    const int64_t token_count = draft->count + draft->steps;
    Between inputs = {draft->inputs, DRAFT_INPUTS, 4 * (hidden_floats + token_count + draft->draws), 0};
    TRY(c->driver.enter(c->driver.context));
    c->pages = d->first_layer ? served->pages : c->pages;
    reserve_gpu(c, draft->count);
    update_tables(c);
    room_for_use(c, DRAFT_INPUTS, inputs.bytes);
    room_for_use(c, DRAFT_PAIRS, 4 * padded(2 * n) * draft->count * streams);
    uint8_t *back = pinned(c, STAGED_BACK, 8 * (int64_t)greater_of(1, draft->draws));
    GpuDraw *staged_draws = (GpuDraw *)(void *)pinned(c, STAGED_DRAWS, draft->draws * (int64_t)sizeof(GpuDraw));
    int32_t *tokens = AT(int32_t, DRAFT_INPUTS) + hidden_floats;
    int32_t *drawn = tokens + token_count - draft->draws;
    float *confidences = AT(float, DRAFT_INPUTS) + hidden_floats + token_count;
    GpuDraftInput in = {.embedding = d->embedding,
                        .tokens = tokens,
                        .hidden = AT(float, DRAFT_INPUTS),
                        .to = AT(float, DRAFT_PAIRS),
                        .final_norm = (const float *)(uintptr_t)served->norm,
                        .hidden_norm = d->hidden_norm,
                        .embedding_norm = d->embedding_norm,
                        .hidden_stride = padded(streams * n),
                        .stride = padded(2 * n),
                        .embedding_scale = d->embedding_scale,
                        .eps = m->norm_eps};
    Workspace b = {.rows = draft->rows, .count = draft->count};
    int64_t staged_bytes = 0;
    for (int step = 0; step < greater_of(1, draft->steps) && !c->error; step++) {
        const int32_t *wanted = send_rows_and(c, &b, d->first_layer, m->layer_count, inputs, &staged_bytes);
        begin_draft_gpu(c, d, &in, b.count);
        c->picks_gpu = 0;
        if (!draft->steps) {
            mixer_gpu(c, c->layers, &b, 0);
            break;
        }
        forward_layers(c, &b, d->first_layer, m->layer_count, wanted, 1, 0);
        const int later = step - (draft->steps - draft->draws);
        if (later >= 0) {
            const GpuDraws to = {.tokens = drawn + later, .confidences = confidences + later};
            draw_draft_gpu(c, d, *draft->sampling, later, staged_draws + later, to);
        }
        if (step + 1 < draft->steps) {
            pass_on_gpu(c, d, &in, b.count, AT(float, DRAFT_INPUTS));
        }
        in.tokens += b.count;
        b.rows += b.count;
        b.count = 1;
        inputs.bytes = 0;
    }
    transfer(c, 0, (GpuCopies){{{back, drawn, 8 * draft->draws}}});
    if (draft->logits && !c->error) {
        FETCH(draft->logits, LOGITS, 0, 4 * (int64_t)m->head.outputs);
    }
    TRY(c->driver.wait(c->driver.stream));
    if (!c->error) {
        memcpy(draft->inputs + hidden_floats + token_count - draft->draws, back, 8 * (size_t)draft->draws);
    }
}
