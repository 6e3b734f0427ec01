/* The host's part of a layer whose experts are not all on the GPU. It reads the routing, and computes the missing
 * experts that the GPU neither reads in RAM nor gets as guests, while the GPU computes its own. */
#pragma once
#include "gpu_host/offload/misses.h"

typedef struct {
    const float *outputs;
    const int32_t *places;
    float *staged;
    int64_t stride;
} StagedOutputs;
static void stage_outputs(void *what, int begin, int end) {
    const StagedOutputs *s = what;
    for (int64_t i = begin; i < end; i++) {
        memcpy(s->staged + i * s->stride, s->outputs + s->places[i] * s->stride, 4 * (size_t)s->stride);
    }
}
/* Merge the workspace's outputs of the pairs that are `on_host` into OUTPUTS on the GPU. */
static void send_outputs(Gpu *c, const Workspace *b, int at) {
    enum { PIECE_BYTES = 16 << 20, PARALLEL_BYTES = 256 << 10 };
    const Pass *pass = c->pass;
    const int64_t stride = padded(given_to(c->model, at).n);
    const int most = least_of_two(pass->host_pairs, (int)(PIECE_BYTES / (4 * stride)));
    float *staged = (float *)(void *)pinned(c, STAGED_OUTPUTS, 4 * most * (stride + 1));
    int32_t *places = (int32_t *)(void *)(staged + most * stride);
    for (int sent = 0, pair = 0; sent < pass->host_pairs && !c->error; sent += most) {
        const int count = least_of_two(most, pass->host_pairs - sent);
        if (sent) {
            TRY(c->driver.wait(c->driver.stream));
        }
        for (int i = 0; i < count; pair++) {
            if (pass->on_host[pair]) {
                places[i++] = pair;
            }
        }
        ThreadPool *threads = 4 * count * stride > PARALLEL_BYTES ? b->threads : 0;
        parallel_for(threads, stage_outputs, &(StagedOutputs){b->outputs, places, staged, stride}, count);
        const GpuScatter scatter = {pinned_for_kernels(c, staged), pinned_for_kernels(c, places), AT(float, OUTPUTS),
                                    stride};
        launch_kernel(c, SCATTER, count, 1, 1, 512, 0, &scatter);
    }
}

/* Record that the CPU has computed experts since `began_s`. `called` has the rows of each. */
static void measure_cpu(Gpu *c, const Workspace *b, int at, const int32_t *called, double began_s) {
    const Layer *l = c->model->layers + at;
    double bytes = 0;
    for (int e = 0; e < l->expert_count; e++) {
        bytes += called[e] ? (double)expert_bytes(l->experts[e]) * work_for(called[e]) : 0;
        c->measures.cpu_pairs += called[e];
    }
    if (!bytes) {
        return;
    }
    if (b->count >= MANY_ROWS) {
        least_time(&c->measures.read_s, began_s, bytes);
    }
    if (b->count <= FEW_ROWS) {
        c->measures.decode_s += now_s() - began_s;
        c->measures.decode_bytes += bytes;
    }
}
/* Compute those of a pass's pairs that are `on_host` and whose experts are resident. Returns 0 if memory runs out. */
static int compute_on_cpu(Gpu *c, const Pass *pass, Workspace *b, int at) {
    const Model *m = c->model;
    const Layer *l = m->layers + at;
    const int pairs = b->count * m->top_k;
    const int n = given_to(m, at).n;
    const int32_t *chosen = b->chosen + (int64_t)l->moe * pairs;
    int32_t called[EXPERTS_MAX] = {0};
    int count = 0;
    for (int i = 0; i < pairs; i++) {
        if (pass->on_host[i] && l->experts[chosen[i]]) {
            called[chosen[i]]++;
            count++;
        }
    }
    if (!count) {
        return 1;
    }
    const double began_s = now_s();
    fit_threads(b->threads, b->count);
    parallel_for(b->threads, round_some, &(Rounding){b->normed, padded(n), n, 0, b->q8}, b->count);
    if (compute_experts(m, b, l, pass->on_host, 1) < 0) {
        return 0;
    }
    measure_cpu(c, b, at, called, began_s);
    return 1;
}
/* The GPU version of meshmoe_experts(), for a pass that the workspace holds. The GPU has its own experts under way, so
 * only those in RAM are left. Returns 0 if memory runs out. */
int meshmoe_gpu_experts(Gpu *c, Workspace *b, int at) { return compute_on_cpu(c, held_pass(c, b), b, at); }

/* Set `on_host` for the pairs that the GPU does not compute. `called` has rows for the CPU's experts. */
static void mark_host_pairs(Gpu *c, int at, const int32_t *chosen, int pairs, const int32_t *called) {
    const Layer *l = c->model->layers + at;
    Pass *pass = c->pass;
    if (pairs > pass->pairs_max) {
        free(pass->on_host);
        pass->on_host = malloc((size_t)pairs);
        pass->pairs_max = pass->on_host ? pairs : 0;
        TRY(pass->on_host ? 0 : -1);
    }
    pass->host_pairs = 0;
    for (int i = 0; i < pairs && !c->error; i++) {
        pass->on_host[i] =
            chosen[i] >= 0 && !is_on_gpu(c, at, chosen[i]) && (called[chosen[i]] || !l->experts[chosen[i]]);
        pass->host_pairs += pass->on_host[i];
    }
}
/* Launch the download of a layer's routing and of its experts' input. */
static void fetch_routing(Gpu *c, LayerPairs of) {
    const Given in = given_to(c->model, of.at);
    const int64_t x_at = in_lines(4 * (int64_t)of.count);
    const int64_t x_bytes = 4 * of.rows * padded(in.n);
    uint8_t *back = pinned(c, STAGED_ROUTING, x_at + x_bytes);
    transfer(c, 0, (GpuCopies){{{back, of.chosen, 4 * (int64_t)of.count}, {back + x_at, AT(void, in.x), x_bytes}}});
}
/* Wait for fetch_routing(), and compute the layer's experts that are not on the GPU. Returns whether some are not on
 * this node at all. The CPU has not begun then, so that the peers can be called first. */
static int compute_missing(Gpu *c, Workspace *b, LayerPairs of) {
    const Layer *l = c->model->layers + of.at;
    const uint8_t *back = c->staged[STAGED_ROUTING];
    int32_t *chosen = b->chosen + (int64_t)l->moe * of.count;
    int32_t called[EXPERTS_MAX] = {0};
    int in_ram = 0;
    int away = 0;
    pump_uploads(c);
    TRY(c->driver.await(c->driver.event));
    if (c->error) {
        return 0;
    }
    c->is_unsettled = 0;
    memcpy(chosen, back, 4 * (size_t)of.count);
    for (int i = 0; i < of.count; i++) {
        if (chosen[i] < 0 || is_on_gpu(c, of.at, chosen[i])) {
            continue;
        }
        if (l->experts[chosen[i]]) {
            called[chosen[i]]++;
            in_ram++;
        } else {
            away++;
        }
    }
    if (in_ram) {
        in_ram -= take_readable(c, of.at, called).pairs;
        in_ram -= stream_called(c, b, of, called);
    }
    if (!in_ram && !away) {
        return 0;
    }
    mark_host_pairs(c, of.at, chosen, of.count, called);
    if (c->error) {
        return 0;
    }
    const int64_t x_bytes = 4 * of.rows * padded(given_to(c->model, of.at).n);
    parallel_copy(b->threads, b->normed, back + in_lines(4 * (int64_t)of.count), x_bytes);
    if (away) {
        return 1;
    }
    TRY(compute_on_cpu(c, c->pass, b, of.at) ? 0 : -1);
    send_outputs(c, b, of.at);
    return 0;
}
