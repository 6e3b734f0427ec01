/* Computes the experts that are only in host memory on the CPU, while the GPU computes its own. */
#pragma once
#include "gpu_host/offload/guests.h"

/* Merge the CPU's outputs into OUTPUTS on the GPU. They are the `count` pairs whose experts are in `left`. */
static void send_outputs(Gpu *c, const Workspace *b, const int32_t *chosen, const Expert *const *left, int count,
                         int64_t stride) {
    float *outputs = (float *)(void *)pinned(c, STAGED_OUTPUTS, 4 * count * (stride + 1));
    int32_t *places = (int32_t *)(void *)(outputs + count * stride);
    for (int i = 0, n = 0; n < count && !c->error; i++) {
        if (chosen[i] >= 0 && left[chosen[i]]) {
            memcpy(outputs + n * stride, b->outputs + i * stride, 4 * (size_t)stride);
            places[n++] = i;
        }
    }
    const GpuScatter scatter = {pinned_for_kernels(c, outputs), pinned_for_kernels(c, places), AT(float, OUTPUTS),
                                stride};
    launch_kernel(c, SCATTER, count, 1, 1, 512, 0, &scatter);
}
/* Compute a layer's experts that are not on the GPU, while the GPU computes its own. The routing and the experts' input
 * arrive in `back`. Returns whether some experts are not on this node at all. */
static int compute_cpu_experts(Gpu *c, Workspace *b, int at, const uint8_t *back) {
    const Model *m = c->model;
    const Layer *l = m->layers + at;
    const int64_t rows = b->count;
    const int64_t pairs = rows * m->top_k;
    const int64_t n = given_to(m, at).n;
    const int64_t stride = padded(n);
    int32_t *chosen = b->chosen + l->moe * pairs;
    int32_t called[EXPERTS_MAX] = {0};
    int rest = 0;
    int away = 0;
    pump_uploads(c);
    TRY(c->driver.await(c->driver.event));
    if (c->error) {
        return 0;
    }
    memcpy(chosen, back, 4 * (size_t)pairs);
    const Expert **left = (const Expert **)(void *)c->rest_layers[at].experts;
    for (int64_t i = 0; i < pairs; i++) {
        if (chosen[i] < 0) {
            continue;
        }
        left[chosen[i]] = is_on_gpu(c, at, chosen[i]) ? 0 : l->experts[chosen[i]];
        if (!is_on_gpu(c, at, chosen[i])) {
            l->experts[chosen[i]] ? rest++, called[chosen[i]]++ : away++;
        }
    }
    if (!away) {
        rest -= stream_called(c, b, at, called, left);
    }
    if (!rest && !away) {
        return 0;
    }
    parallel_copy(b->threads, b->normed, back + 4 * pairs, 4 * rows * stride);
    parallel_for(b->threads, round_some, &(Rounding){b->normed, stride, n, 0, b->q8}, (int)rows);
    if (away) {
        return 1;
    }
    const double began_s = now_s();
    if (meshmoe_experts(&c->rest, b, at) < 0) {
        c->error = -1;
        return 0;
    }
    double bytes = 0;
    for (int e = 0; e < l->expert_count; e++) {
        if (called[e] && left[e]) {
            bytes += (double)expert_bytes(left[e]) * work_for(called[e]);
        }
    }
    if (rows >= MANY_ROWS) {
        least_time(&c->measures.read_s, began_s, bytes);
    } else {
        c->measures.decode_s += now_s() - began_s;
        c->measures.decode_bytes += bytes;
    }
    send_outputs(c, b, chosen, left, rest, stride);
    return 0;
}
