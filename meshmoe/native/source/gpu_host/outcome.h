/* The two ends of a stage on a GPU: hidden states in the wire's type, and the tokens that are sampled from the logits. */
#pragma once
#include "gpu_host/launches.h"
#include "sampling.h"

/* -- hidden states ------------------------------------------------------------------------------------------------- */

/* Turn the rows in WIRE into the floats of the buffer `use`. */
static void widen_rows_gpu(Gpu *c, int use, int rows) {
    const Model *m = c->model;
    const int n = between_width(m);
    const GpuConversion conversion = {AT(float, use), AT(uint8_t, WIRE), 0, padded(n), n, m->dtype, 1};
    launch_kernel(c, CONVERT, rows, 1, 1, 256, 0, &conversion);
}
/* Put the rows that a workspace wants of the buffer `use` into WIRE, and return their size in bytes. */
static int64_t narrow_rows_gpu(Gpu *c, const Workspace *b, int use) {
    const Model *m = c->model;
    const int n = between_width(m);
    const int64_t bytes = b->result_count * wire_row_bytes(m);
    room_for_use(c, WIRE, bytes);
    int32_t *rows = (int32_t *)(void *)pinned(c, STAGED_RESULT_ROWS, 4 * (int64_t)b->result_count);
    if (!bytes || c->error) {
        return 0;
    }
    memcpy(rows, b->result_rows, 4 * (size_t)b->result_count);
    const int32_t *listed = pinned_for_kernels(c, rows);
    const GpuConversion conversion = {AT(float, use), AT(uint8_t, WIRE), listed, padded(n), n, m->dtype, 0};
    launch_kernel(c, CONVERT, b->result_count, 1, 1, 256, 0, &conversion);
    return bytes;
}

/* -- tokens -------------------------------------------------------------------------------------------------------- */

static GpuDraw draw_of(const Sampling *how) {
    return (GpuDraw){.stream = stream_of(how->key, how->place),
                     .top_k = how->top_k,
                     .sharpness = how->temperature ? 1.f / how->temperature : 0.f,
                     .top_p_odds = how->top_p < 1 ? (float)(how->top_p / (1 - how->top_p)) : -1.f,
                     .least_score = least_score_of(how),
                     .adjustments = how->adjustments};
}
static void launch_draws(Gpu *c, GpuDraws draws, int rows) {
    draws.logits = AT(float, LOGITS);
    draws.stride = padded(c->head.outputs);
    const int threads = least_of_two(1024, divide_up(draws.count, 1024) * 32);
    launch_kernel(c, DRAW, rows, 1, 1, threads, 4 * divide_up(draws.count, LOGIT_TILE), &draws);
}
/* Sample the `count` rows of LOGITS as a workspace says. `tokens` is in pinned memory. */
static void sample_gpu(Gpu *c, const Workspace *b, int count, int32_t *tokens) {
    int64_t total = 0;
    const Sampling *how = b->sampling;
    for (int i = 0; i < count; i++, how = next_sampling(how)) {
        total += how->adjustments;
    }
    const int64_t bytes = count * (int64_t)sizeof(GpuDraw) + (total + 1) * (int64_t)sizeof(Adjustment);
    GpuDraw *rows = (GpuDraw *)(void *)pinned(c, STAGED_DRAWS, bytes);
    if (c->error) {
        return;
    }
    Adjustment *adjustments = (Adjustment *)(void *)(rows + count);
    how = b->sampling;
    for (int i = 0, first = 0; i < count; i++, how = next_sampling(how)) {
        rows[i] = draw_of(how);
        rows[i].first_adjustment = first;
        memcpy(adjustments + first, adjustments_of(how), sizeof *adjustments * (size_t)how->adjustments);
        first += how->adjustments;
    }
    const GpuDraws draws = {.rows = pinned_for_kernels(c, rows),
                            .adjustments = pinned_for_kernels(c, adjustments),
                            .tokens = pinned_for_kernels(c, tokens),
                            .count = c->head.outputs};
    launch_draws(c, draws, count);
}
/* Store the tokens of sample_gpu() once they have arrived. The CPU samples the few that the GPU has left to it. */
static void keep_tokens(Gpu *c, Workspace *b, int count, const int32_t *tokens) {
    const int64_t bytes = 4 * padded(c->head.outputs);
    const Sampling *how = b->sampling;
    for (int i = 0; i < count && !c->error; i++, how = next_sampling(how)) {
        b->tokens[i] = tokens[i];
        if (tokens[i] == UNDECIDED) {
            FETCH(b->logits, LOGITS, i * bytes, bytes);
            TRY(c->driver.wait(c->driver.stream));
            b->tokens[i] = c->error ? LOGITS_NOT_FINITE : sample_adjusted(how, b->logits, c->head.outputs);
        }
    }
}
