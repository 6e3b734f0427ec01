/* Launches encoder layers on a GPU. This mirrors ../blocks/encoder.h, with the decoder's kernels. */
#pragma once
#include "blocks/encoder.h"
#include "gpu_host/gpu.h"

static void reserve_encoder_gpu(Gpu *c, const Encoder *e, const EncoderBatch *batch) {
    const Model *m = c->model;
    const Layer *l = m->layers;
    const int64_t rows = batch->rows;
    room_for_use(c, IN_X, 4 * rows * m->hidden);
    room_for_use(c, NORMED, e->norms_in_place ? 0 : 4 * rows * m->hidden);
    room_for_use(c, SUM, 4 * rows * m->hidden);
    room_for_use(c, Q, 4 * rows * l->q.outputs);
    room_for_use(c, K, 4 * rows * padded(l->k.outputs));
    room_for_use(c, V, 4 * rows * padded(l->v.outputs));
    room_for_use(c, ATTENDED, 4 * rows * l->o.inputs);
    room_for_use(c, GATED, 4 * rows * padded(l->dense.gate.outputs));
    room_for_use(c, UPS, 4 * rows * padded(l->dense.up.outputs));
    room_for_use(c, WIDE, e->bounds ? 4 * rows * widest_row(m) : 0);
    room_for_use(c, ENCODER_PAGES, count_pages(batch) * page_bytes(m, l));
}
static void launch_activation(Gpu *c, GpuActivation a, int rows) {
    launch_kernel(c, ACTIVATE, rows, divide_up(a.width, 1024), 1, 256, 0, &a);
}
static void clamp_gpu(Gpu *c, const float *bounds, float *x, int n, int rows) {
    launch_activation(c, (GpuActivation){x, 0, 0, padded(n), n, CLAMP, bounds[0], bounds[1]}, rows);
}
/* Multiply the same rows by up to three matrices. `bounds` has an entry for each, or is null. */
static void bounded_linears_gpu(Gpu *c, const Matrix *const *m, const Bounds *bounds, const int *to, int count,
                                int from, int rows) {
    const int n = m[count - 1]->inputs;
    GpuProduct products[3];
    for (int i = 0; i < count; i++) {
        products[i] = product_gpu(m[i], AT(float, bounds ? WIDE : from), padded(n), 0, AT(float, to[i]));
    }
    if (!bounds) {
        multiply_gpu(c, products, count, rows);
        return;
    }
    for (int i = 0; i < count && !c->error; i++) {
        if (m[i]->outputs) {
            TRY(c->driver.copy(c->buffers[WIDE], c->buffers[from], (size_t)(4 * rows * padded(n)), c->driver.stream));
            clamp_gpu(c, bounds[i].inputs, AT(float, WIDE), n, rows);
            multiply_gpu(c, products + i, 1, rows);
            clamp_gpu(c, bounds[i].outputs, products[i].y, m[i]->outputs, rows);
        }
    }
}
/* SUM = attention(from) */
static void encoder_attention_gpu(Gpu *c, const Encoder *e, const Workspace *b, int at, int from) {
    const Layer *t = c->layers + at;
    const Matrix *inputs[] = {&t->q, &t->k, &t->v};
    bounded_linears_gpu(c, inputs, bounds_of(e, at, OF_Q), (int[]){Q, K, V}, 3, from, b->count);
    GpuAttention a = attention_of(c, t, b->count);
    a.q8 = 0;
    a.ahead = ahead_of(e, t);
    place_gpu(c, &a);
    attend_gpu(c, b, &a, last_of(b));
    bounded_linears_gpu(c, (const Matrix *[]){&t->o}, bounds_of(e, at, OF_O), (int[]){SUM}, 1, ATTENDED, b->count);
}
/* SUM = MLP(from) */
static void encoder_mlp_gpu(Gpu *c, const Encoder *e, int at, int from, int rows) {
    const Expert *mlp = &c->layers[at].dense;
    const Matrix *inputs[] = {&mlp->gate, &mlp->up};
    const float *gate = mlp->gate.outputs ? AT(float, GATED) : 0;
    const int width = mlp->up.outputs;
    bounded_linears_gpu(c, inputs, bounds_of(e, at, OF_GATE), (int[]){GATED, UPS}, 2, from, rows);
    launch_activation(c, (GpuActivation){AT(float, UPS), gate, 0, padded(width), width, c->model->activation}, rows);
    bounded_linears_gpu(c, (const Matrix *[]){&mlp->down}, bounds_of(e, at, OF_DOWN), (int[]){SUM}, 1, UPS, rows);
}

/* The GPU version of meshmoe_encode, for a GPU that has those layers. After a failure, the batch is unchanged. */
int meshmoe_gpu_encode(Gpu *c, const Encoder *e, const EncoderBatch *batch, Workspace *b, int begin, int end) {
    const Model *m = c->model;
    const int rows = batch->rows;
    const int normed = e->norms_in_place ? IN_X : NORMED;
    const Between x = between_of(m, batch->x, 0, rows);
    TRY(c->driver.enter(c->driver.context));
    reserve_encoder_gpu(c, e, batch);
    uint8_t *back = pinned(c, STAGED_BACK, x.bytes);
    if (c->error || !has_trunk(c, begin, end, 0) || !describe_rows(m, batch, b, (int64_t)c->buffers[ENCODER_PAGES])) {
        return 0;
    }
    fit_threads(b->threads, rows);
    send_rows_and(c, b, begin, end, x, &(int64_t){0});
    GpuNorm step = norm_of(c, 0, 0, F32);
    step.normed = AT(float, normed);
    step.kept = e->norms_in_place ? 0 : step.x;
    step.q8 = 0;
    step.sum_eps = m->norm_eps;
    for (int at = begin; at < end; at++) {
        const Layer *t = c->layers + at;
        step.weight = t->in_norm;
        step.bias = t->in_norm_bias;
        launch_norm(c, &step, rows);
        encoder_attention_gpu(c, e, b, at, normed);
        step.sum = AT(float, SUM);
        step.sum_norm = t->mixer_out_norm;
        step.weight = t->post_norm;
        step.bias = t->post_norm_bias;
        launch_norm(c, &step, rows);
        encoder_mlp_gpu(c, e, at, normed, rows);
        step.sum_norm = t->out_norm;
    }
    const int has_norm = end == m->layer_count && m->norm;
    step.normed = has_norm ? step.x : 0;
    step.kept = has_norm ? 0 : step.x;
    step.weight = has_norm ? (const float *)(uintptr_t)c->norm : 0;
    step.bias = (const float *)(uintptr_t)c->norm_bias;
    launch_norm(c, &step, rows);
    transfer(c, 0, (GpuCopies){{{back, step.x, x.bytes}}});
    TRY(c->driver.wait(c->driver.stream));
    if (!c->error) {
        parallel_copy(b->threads, batch->x, back, x.bytes);
    }
    return !c->error;
}
