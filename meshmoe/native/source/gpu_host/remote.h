/* Computes single experts, for a peer or to time them. The calling side of a remote expert call is in offload/passes.h. */
#pragma once
#include "gpu_host/gpu.h"

/* A peer's call, with the arguments of meshmoe_serve(). */
typedef struct {
    int at;
    Pairs of;
    int32_t *numbers; /* [experts]: their indices in the layer; -1 for weights that its table does not have */
    const float *x;
    float *y;
} ServedCall;

/* Upload a call's rows, and to ASKED the row and then the expert of all its pairs. */
static void send_call(Gpu *c, const Workspace *b, const ServedCall *call) {
    const Given in = given_to(c->model, call->at);
    const int64_t pairs = call->of.starts[call->of.count];
    const int64_t x_bytes = 4 * b->count * padded(in.n);
    room_for_use(c, in.x, x_bytes);
    room_for_use(c, in.q8, (int64_t)sizeof(Q8Block) * b->count * blocks_of(in.n));
    room_for_use(c, ASKED, 8 * pairs);
    uint8_t *staged = pinned(c, STAGED_ROWS, x_bytes + 8 * pairs);
    if (c->error) {
        return;
    }
    int32_t *asked = (int32_t *)(void *)(staged + x_bytes);
    parallel_copy(b->threads, staged, call->x, x_bytes);
    memcpy(asked, call->of.from, 4 * (size_t)pairs);
    for (int i = 0; i < call->of.count; i++) {
        for (int pair = call->of.starts[i]; pair < call->of.starts[i + 1]; pair++) {
            asked[pairs + pair] = call->numbers[i];
        }
    }
    transfer(c, 1, (GpuCopies){{{AT(void, in.x), staged, x_bytes}, {AT(void, ASKED), asked, 8 * pairs}}});
    const GpuRounding rounding = {AT(float, in.x), 0, AT(Q8Block, in.q8), padded(in.n), in.n, 0};
    launch_kernel(c, ROUND, b->count, divide_up(blocks_of(in.n), 8), 1, 256, 0, &rounding);
}

/* Launch the experts [begin, end) of a call that the GPU computes. `called` receives the rows of those
 * that are left to the CPU. */
static void feed_call(Gpu *c, const Workspace *b, const ServedCall *call, int begin, int end, int32_t *called) {
    const int32_t *starts = call->of.starts;
    const int count = starts[end] - starts[begin];
    const int width = c->forms[call->at].up.outputs;
    room_for_use(c, OUTPUTS, 4 * count * padded(given_to(c->model, call->at).n));
    room_for_use(c, UPS, 4 * count * padded(width));
    room_for_use(c, GATED, 4 * count * padded(width));
    room_for_use(c, Q8_INNER, (int64_t)sizeof(Q8Block) * count * blocks_of(width));
    int32_t *from = AT(int32_t, ASKED) + starts[begin];
    const LayerPairs of = {call->at, b->count, count, from + starts[call->of.count], from};
    ExpertWork work = {0};
    for (int i = begin; i < end; i++) {
        const int number = call->numbers[i];
        if (number >= 0 && is_on_gpu(c, call->at, number)) {
            work.experts++;
            work.pairs += starts[i + 1] - starts[i];
        } else if (number >= 0) {
            called[number] += starts[i + 1] - starts[i];
        }
    }
    const ExpertWork in_ram = take_readable(c, call->at, called);
    work.experts += in_ram.experts;
    work.pairs += in_ram.pairs;
    if (work.experts) {
        const GpuTiling tiling = tiling_of(c, of, work.pairs, work.experts);
        launch_kernel(c, TILE_PAIRS, 1, 1, 1, 1024, 0, &tiling);
        feed_gpu(c, call->at, tiling.to, work.pairs);
    }
    stream_called(c, b, of, called);
}

static int is_left_to_cpu(const ServedCall *call, int i, const int32_t *called) {
    return call->numbers[i] < 0 || called[call->numbers[i]];
}
/* Compute those of a call's experts [begin, end) that feed_call() has left. Returns 0 if memory runs out. */
static int serve_on_cpu(Gpu *c, Workspace *b, const ServedCall *call, int begin, int end, const int32_t *called) {
    const int32_t *starts = call->of.starts;
    const size_t most = (size_t)(end - begin);
    const size_t pairs = (size_t)(starts[end] - starts[begin]);
    const Expert **experts = malloc(sizeof *experts * most + 4 * (most + 1 + 2 * pairs));
    if (!experts) {
        return 0;
    }
    int32_t *own_starts = (int32_t *)(void *)(experts + most);
    int32_t *from = own_starts + most + 1;
    int32_t *to = from + pairs;
    int count = 0;
    own_starts[0] = 0;
    for (int i = begin, own = 0; i < end; i++) {
        if (!is_left_to_cpu(call, i, called)) {
            continue;
        }
        for (int pair = starts[i]; pair < starts[i + 1]; pair++, own++) {
            from[own] = call->of.from[pair];
            to[own] = pair;
        }
        experts[count++] = call->of.experts[i];
        own_starts[count] = own;
    }
    const int n = given_to(c->model, call->at).n;
    const double began_s = now_s();
    int done = RESERVE(b, q8, (int64_t)sizeof(Q8Block) * b->count * blocks_of(n));
    if (done) {
        parallel_for(b->threads, round_some, &(Rounding){call->x, padded(n), n, 0, b->q8}, b->count);
        done = feed_forward(b, c->model, (Pairs){experts, own_starts, count, from, to}, call->x, b->q8, call->y);
        measure_cpu(c, b, call->at, called, began_s);
    }
    free(experts);
    return done;
}

/* Compute a call's experts [begin, end), on the GPU and concurrently on the CPU. Returns 0 on failure. */
static int serve_piece(Gpu *c, Workspace *b, const ServedCall *call, int begin, int end) {
    const int32_t *starts = call->of.starts;
    const int64_t stride = padded(given_to(c->model, call->at).n);
    const int64_t bytes = 4 * (starts[end] - starts[begin]) * stride;
    int32_t called[EXPERTS_MAX] = {0};
    float *back = (float *)(void *)pinned(c, STAGED_OUTPUTS, bytes);
    feed_call(c, b, call, begin, end, called);
    int left = 0;
    for (int i = begin; i < end; i++) {
        left += is_left_to_cpu(call, i, called);
    }
    if (left < end - begin) {
        transfer(c, 0, (GpuCopies){{{back, AT(void, OUTPUTS), bytes}}});
    }
    const int done = !c->error && (!left || serve_on_cpu(c, b, call, begin, end, called));
    pump_uploads(c);
    TRY(c->driver.wait(c->driver.stream));
    c->is_unsettled = 0;
    for (int first = begin, i = begin; i <= end && !c->error; i++) {
        if (i == end || is_left_to_cpu(call, i, called)) {
            parallel_copy(b->threads, call->y + starts[first] * stride, back + (starts[first] - starts[begin]) * stride,
                          4 * (starts[i] - starts[first]) * stride);
            first = i + 1;
        }
    }
    return done && !c->error;
}

/* Compute a call, with this share of the experts in RAM on the GPU. Returns 0 on failure. */
static int serve_call(Gpu *c, Workspace *b, const ServedCall *call, int ram_eighths) {
    enum { PIECE_BYTES = 16 << 20 }; /* of outputs; the buffers for more would displace experts */
    const Pairs *of = &call->of;
    if (!take_free_pass(c)) {
        return 0;
    }
    c->pass->ram_eighths = ram_eighths;
    send_call(c, b, call);
    const int64_t most = PIECE_BYTES / (4 * padded(given_to(c->model, call->at).n));
    int done = 1;
    for (int begin = 0, end; begin < of->count && done; begin = end) {
        end = begin + 1;
        while (end < of->count && of->starts[end + 1] - of->starts[begin] <= most) {
            end++;
        }
        done = serve_piece(c, b, call, begin, end);
    }
    return done;
}

/* The GPU version of meshmoe_serve(), for layer `at`. Returns 0 if memory runs out or the GPU fails. */
int meshmoe_gpu_serve(Gpu *c, Workspace *b, int at, const Expert *const *experts, const int32_t *starts, int count,
                      const int32_t *from, const float *x, float *y) {
    const Layer *l = c->model->layers + at;
    const ServedCall call = {at, {experts, starts, count, from, 0}, malloc(4 * (size_t)count), x, y};
    if (!call.numbers) {
        return 0;
    }
    for (int i = 0; i < count; i++) {
        int number = l->expert_count - 1;
        while (number >= 0 && l->experts[number] != experts[i]) {
            number--;
        }
        call.numbers[i] = number;
    }
    fit_threads(b->threads, b->count);
    TRY(c->driver.enter(c->driver.context));
    update_tables(c);
    const int done = serve_call(c, b, &call, ram_eighths_for(c, b->count));
    count_misses(c, at, b->count, call.numbers, count);
    free(call.numbers);
    return done;
}

/* Measure `link_s` by computing a row of zeros with some experts in RAM, from another layer each time. */
void meshmoe_gpu_time_link(Gpu *c) {
    enum { TIMED_BYTES = 32 << 20, TIMED_MAX = 32 };
    const Model *m = c->model;
    const Expert *experts[TIMED_MAX];
    int32_t numbers[TIMED_MAX];
    int32_t starts[TIMED_MAX + 1] = {0};
    const int32_t from[TIMED_MAX] = {0};
    int count = 0;
    int64_t bytes = 0;
    TRY(c->driver.enter(c->driver.context));
    update_tables(c);
    for (int tried = 0; tried < m->layer_count && !count; tried++) {
        const int at = c->timed_layer = (c->timed_layer + 1) % m->layer_count;
        for (int e = 0; c->held[at].readable && e < m->layers[at].expert_count; e++) {
            if (is_readable(c, at, e) && !is_on_gpu(c, at, e) && count < TIMED_MAX && bytes < TIMED_BYTES) {
                experts[count] = c->held[at].pinned[e];
                bytes += expert_bytes(experts[count]);
                numbers[count++] = e;
                starts[count] = count;
            }
        }
    }
    const size_t stride = (size_t)padded(m->hidden);
    float *rows = calloc(stride * (size_t)(1 + count), sizeof *rows);
    const ServedCall call = {c->timed_layer, {experts, starts, count, from, 0}, numbers, rows, rows + stride};
    const double began_s = now_s();
    if (rows && count && serve_call(c, &(Workspace){.count = 1}, &call, EIGHTHS)) {
        c->measures.link_s *= 1.1; /* a single slow trial changes little */
        least_time(&c->measures.link_s, began_s, (double)bytes);
    }
    TRY(c->driver.wait(c->driver.stream)); /* even without a trial, a kernel may be reading the staged entries */
    free(rows);
}
