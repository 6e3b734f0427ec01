/* Experts that are only in host memory. Either the CPU computes them while the GPU computes its own, or, during
 * prefill, they are streamed to the GPU for one layer. Streamed experts are called guests here. */
#pragma once
#include "gpu_host/experts.h"
#include "gpu_host/layer.h"

/* Host copies for many rows take long enough to be worth parallelizing. */
typedef struct {
    uint8_t *to;
    const uint8_t *from;
    int64_t bytes;
} CopyTask;
enum { PIECE = 1 << 18 };
static void copy_some(void *what, int begin, int end) {
    const CopyTask *c = what;
    const int64_t till = (int64_t)end * PIECE < c->bytes ? (int64_t)end * PIECE : c->bytes;
    memcpy(c->to + (int64_t)begin * PIECE, c->from + (int64_t)begin * PIECE, (size_t)(till - (int64_t)begin * PIECE));
}
static void parallel_copy(ThreadPool *threads, void *to, const void *from, int64_t bytes) {
    parallel_for(threads, copy_some, &(CopyTask){to, from, bytes}, (int)((bytes + PIECE - 1) / PIECE));
}

enum { STREAM_SLOTS = 16, MANY_ROWS = 16 };
/* The limit of each of the two staging buffers, unless one expert is larger. WSL2 pins about 500 MB in all. */
enum { STREAM_BYTES_MAX = 112 << 20 };
/* Streaming is several times as fast as placing single experts, so it is timed separately: the first layers of a long
 * pass stream every expert as a trial. */
enum { STREAM_TRIALS = 8, TRIAL_ROWS = 256 };
/* Return an expert's CPU time for `rows` rows, relative to one row. Computing eight rows takes about as long as reading
 * the weights. */
static double work_for(int rows) { return (7 + rows) / 8.; }
typedef struct {
    CopyTask of[STREAM_SLOTS * 2 * PARTS_OF_EXPERT];
    int count;
} ExpertCopies;
static void copy_experts_some(void *what, int begin, int end) {
    const ExpertCopies *m = what;
    for (int i = begin; i < end; i++) {
        memcpy(m->of[i].to, m->of[i].from, (size_t)m->of[i].bytes);
    }
}
/* Queue the copies of an expert's weights to a staging buffer, in the layout that they will have on the GPU. */
static void add_expert_copies(ExpertCopies *m, const Expert *e, uint8_t *to) {
    const Matrix *of[] = {&e->up, &e->gate, &e->down};
    int64_t size;
    const GpuExpert there = expert_at(e, (uint64_t)(uintptr_t)to, &size);
    for (int i = 0; i < PARTS_OF_EXPERT; i++) {
        if (there.panels[i]) {
            m->of[m->count++] = (CopyTask){(uint8_t *)(uintptr_t)there.panels[i], of[i]->panels, matrix_bytes(of[i])};
        }
        if (there.bias[i]) {
            m->of[m->count++] = (CopyTask){(uint8_t *)(uintptr_t)there.bias[i], (const uint8_t *)of[i]->bias,
                                           4 * (int64_t)of[i]->outputs};
        }
    }
}
/* Upload up to STREAM_SLOTS experts and compute them. The GPU reads `staged` asynchronously while the next group is
 * copied. It holds a table of all experts, in which only these have weights, followed by the weights. */
static void feed_guests(Gpu *c, const Workspace *b, int at, const int32_t *guests, int count, const int32_t *called,
                        uint8_t *staged) {
    const Layer *l = c->model->layers + at;
    GpuExpert *table = (GpuExpert *)(void *)staged;
    int64_t bytes = in_lines((int64_t)sizeof *table * l->expert_count);
    ExpertCopies copies = {.count = 0};
    int pairs = 0;
    memset(table, 0, (size_t)bytes);
    for (int i = 0; i < count; i++) {
        int64_t size;
        table[guests[i]] = expert_at(l->experts[guests[i]], c->buffers[GUESTS] + (uint64_t)bytes, &size);
        add_expert_copies(&copies, l->experts[guests[i]], staged + bytes);
        bytes += size;
        pairs += called[guests[i]];
    }
    parallel_for(b->threads, copy_experts_some, &copies, copies.count);
    SEND(GUESTS, staged, bytes);
    TRY(c->driver.await(c->driver.event)); /* the previous upload must be done before its buffer is reused */
    TRY(c->driver.record(c->driver.event, c->driver.stream));
    GpuTiling tiling = tiling_of(c, at, b->count, pairs, count);
    tiling.experts = AT(const GpuExpert, GUESTS);
    launch_kernel(c, TILE_PAIRS, 1, 1, 1, 1024, 0, &tiling);
    feed_gpu(c, at, tiling.to, pairs);
}
/* During prefill, stream the experts that have so many rows that uploading is faster than computing them on the CPU.
 * `called` has each expert's row count, and streamed experts are removed from `left`. Returns their number of (row,
 * expert) pairs. */
static int stream_experts(Gpu *c, const Workspace *b, int at, const int32_t *called, const Expert **left) {
    const Layer *l = c->model->layers + at;
    if (b->count < MANY_ROWS || !c->forms[at].up.outputs || c->send_s == 0 || c->read_s == 0 || c->cannot_stream) {
        return 0;
    }
    const int trial = c->streamed < STREAM_TRIALS && b->count >= TRIAL_ROWS;
    int32_t guests[EXPERTS_MAX];
    int count = 0;
    int pairs = 0;
    int64_t most = 0;
    for (int e = 0; e < l->expert_count; e++) {
        if (called[e] && (trial || c->send_s < c->read_s * work_for(called[e])) &&
            like_others(c->forms + at, l->experts[e]) && has_kernels(c, l->experts[e])) {
            update_max(&most, expert_bytes(l->experts[e]));
            guests[count++] = e;
        }
    }
    if (!count) {
        return 0;
    }
    const int slots =
        greater_of(1, least_of_two(least_of_two(STREAM_SLOTS, l->expert_count), (int)(STREAM_BYTES_MAX / most)));
    const int64_t bytes = in_lines((int64_t)sizeof(GpuExpert) * l->expert_count) + slots * most;
    if (try_pinning(c, STAGED_GUESTS, 2 * bytes, 2 * bytes)) {
        c->cannot_stream = 1; /* the CPU computes these experts instead */
        return 0;
    }
    room_for_use(c, GUESTS, bytes);
    for (int i = 0; i < count; i++) {
        pairs += called[guests[i]];
        left[guests[i]] = 0;
    }
    const double began_s = now_s();
    for (int i = 0; i < count && !c->error; i += slots) {
        feed_guests(c, b, at, guests + i, least_of_two(slots, count - i), called,
                    c->staged[STAGED_GUESTS] + i / slots % 2 * bytes);
    }
    if (trial && !c->error) {
        TRY(c->driver.await(c->driver.event));
        least_time(&c->send_s, began_s, (double)(count * most));
        c->streamed++;
    }
    return pairs;
}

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
        left[chosen[i]] = c->experts[at][chosen[i]].panels[UP] ? 0 : l->experts[chosen[i]];
        if (!c->experts[at][chosen[i]].panels[UP]) {
            l->experts[chosen[i]] ? rest++, called[chosen[i]]++ : away++;
        }
    }
    if (!away) {
        rest -= stream_experts(c, b, at, called, left);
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
        least_time(&c->read_s, began_s, bytes);
    }
    send_outputs(c, b, chosen, left, rest, stride);
    return 0;
}
