/* Remote expert calls on a GPU: finishes a layer for which peers have computed experts, and computes experts for peers. */
#pragma once
#include "gpu_host/gpu.h"

/* The GPU version of meshmoe_join. The CPU does all of it, except what needs a sequence's state. */
int meshmoe_gpu_join(Gpu *c, Workspace *b, int at) {
    const Model *m = c->model;
    if (!m->layers[at].residuals) {
        return meshmoe_join(m, b, at);
    }
    fit_threads(b->threads, b->count);
    parallel_for(b->threads, join_rows, &(LayerContext){m, m->layers + at, b, 0, 0}, b->count);
    TRY(c->driver.enter(c->driver.context));
    reserve_gpu(c, b->count);
    send_rows(c, b, at, at + 1);
    if (c->error) {
        return 0;
    }
    SEND(SUM, b->sum, 4 * (int64_t)b->count * m->hidden);
    finish_residuals_gpu(c, b, at);
    FETCH(b->streams, STREAMS, 0, between_of(m, 0, 0, b->count).bytes);
    fetch_previous_sums(c, b);
    TRY(c->driver.wait(c->driver.stream));
    return !c->error;
}

/* The GPU version of meshmoe_serve, for layer `at`. Experts in GPU memory run on the GPU, and the rest concurrently on
 * the CPU. */
int meshmoe_gpu_serve(Gpu *c, Workspace *b, int at, const Expert *const *experts, const int32_t *starts, int count,
                      const int32_t *from, const float *x, float *y) {
    enum { PAIRS_MAX = 1024 }; /* the buffers for larger calls would displace experts */
    fit_threads(b->threads, b->count);
    const Model *m = c->model;
    const Layer *l = m->layers + at;
    const Given in = given_to(m, at);
    const int64_t stride = padded(in.n);
    const int pairs = starts[count];
    const int rows = b->count;
    const int blocks = blocks_of(in.n);
    const Expert **left = malloc((sizeof *left + 8) * (size_t)count + 4 * (size_t)(1 + 2 * pairs));
    if (!left) {
        return 0;
    }
    TRY(c->driver.enter(c->driver.context));
    update_tables(c);
    int32_t *which = (int32_t *)(void *)(left + count);
    int32_t *left_starts = which + count;
    int32_t *row = left_starts + count + 1;
    int there = 0;
    int some = 0;
    int others = 0;
    int done = 1;
    for (int i = 0; i < count; i++) {
        which[i] = -1;
        for (int e = 0; e < l->expert_count && pairs <= PAIRS_MAX; e++) {
            if (l->experts[e] == experts[i] && is_on_gpu(c, at, e)) {
                which[i] = e;
                there += starts[i + 1] - starts[i];
            }
        }
    }
    int32_t *chosen = row + there;
    int32_t *own_row = chosen + there;
    int32_t *own_place = own_row + pairs - there;
    left_starts[0] = 0;
    for (int i = 0, n = 0, own = 0; i < count; i++) {
        for (int p = starts[i]; p < starts[i + 1]; p++) {
            if (which[i] >= 0) {
                row[n] = from[p];
                chosen[n] = which[i];
                n++;
            } else {
                own_row[own] = from[p];
                own_place[own++] = p;
            }
        }
        if (which[i] >= 0) {
            some++;
        } else {
            left[others++] = experts[i];
            left_starts[others] = own;
        }
    }
    uint8_t *back = 0;
    if (some) {
        reserve_gpu(c, rows > (pairs + m->top_k - 1) / m->top_k ? rows : (pairs + m->top_k - 1) / m->top_k);
        back = pinned(c, STAGED_BACK, 4 * there * stride);
        SEND(in.x, x, 4 * rows * stride);
        const GpuRounding rounding = {AT(float, in.x), 0, AT(Q8Block, in.q8), stride, in.n, 0};
        launch_kernel(c, ROUND, rows, divide_up(blocks, 8), 1, 256, 0, &rounding);
        room_for_use(c, ASKED, 8 * there);
        SEND(ASKED, row, 8 * there);
        GpuTiling tiling = tiling_of(c, at, rows, there, some);
        tiling.rows = AT(int32_t, ASKED);
        tiling.chosen = AT(int32_t, ASKED) + there;
        tiling.pairs = there;
        launch_kernel(c, TILE_PAIRS, 1, 1, 1, 1024, 0, &tiling);
        feed_gpu(c, at, tiling.to, there);
        FETCH(back, OUTPUTS, 0, 4 * there * stride);
    }
    if (others) {
        done = RESERVE(b, q8, (int64_t)sizeof(Q8Block) * rows * blocks);
        if (done) {
            parallel_for(b->threads, round_some, &(Rounding){x, stride, in.n, 0, b->q8}, rows);
        }
        done = done && feed_forward(b, m, (Pairs){left, left_starts, others, own_row, own_place}, x, b->q8, y);
    }
    TRY(c->driver.wait(c->driver.stream));
    for (int i = 0, n = 0; i < count && some && !c->error; i++) {
        for (int p = starts[i]; p < starts[i + 1] && which[i] >= 0; p++, n++) {
            memcpy(y + p * stride, back + 4 * n * stride, 4 * (size_t)stride);
        }
    }
    free(left);
    return done;
}
