/* Divides the missing experts of a pass with few rows between the PCIe link and the CPU, so that both work at once.
 *
 * Such a pass reads each weight once, so copying an expert to the GPU first would gain nothing. The kernels read it in
 * pinned RAM instead, in the launches of the layer's other experts. The GPU and the host each apply gpu_takes() to the
 * routing, so the link does not wait for the host. If the GPU takes all, the layer needs no round trip to the host. */
#pragma once
#include "gpu_host/offload/guests.h"

/* Set the GPU's share of the missing experts. In passes of up to `undivided_rows_max` rows, it takes all. */
void meshmoe_gpu_divide_misses(Gpu *c, int eighths, int undivided_rows_max) {
    c->ram_eighths = eighths;
    c->undivided_rows_max = undivided_rows_max;
}
static int ram_eighths_for(const Gpu *c, int rows) {
    return rows > FEW_ROWS ? 0 : rows <= c->undivided_rows_max ? EIGHTHS : c->ram_eighths;
}

/* An amount of work in a layer. */
typedef struct {
    int experts;
    int pairs;
} ExpertWork;
/* `called` has the rows of each expert that is only in RAM. Clear it for those that the GPU reads there, and return
 * their number. */
static ExpertWork take_readable(const Gpu *c, int at, int32_t *called) {
    const int eighths = ram_eighths_of(c, at);
    ExpertWork taken = {0};
    for (int e = 0, rank = 0; eighths && e < c->model->layers[at].expert_count; e++) {
        if (called[e] && is_readable(c, at, e) && gpu_takes(rank++, eighths)) {
            taken.experts++;
            taken.pairs += called[e];
            called[e] = 0;
        }
    }
    return taken;
}

/* Add a layer of the current pass to the measures. `chosen` has the experts of its pairs. */
static void count_misses(Gpu *c, int at, int rows, const int32_t *chosen, int pairs) {
    const Layer *l = c->model->layers + at;
    if (rows > FEW_ROWS || c->held[at].expected == ALL_EXPERTS) {
        return;
    }
    int misses = 0;
    for (int i = 0; i < pairs; i++) {
        misses += chosen[i] >= 0 && !is_on_gpu(c, at, chosen[i]) && l->experts[chosen[i]];
    }
    const double bytes = (double)misses * (double)expert_bytes(c->forms + at);
    c->measures.layer_rows += rows;
    c->measures.missed_bytes += bytes;
    c->measures.link_bytes += bytes * ram_eighths_of(c, at) / EIGHTHS;
}
