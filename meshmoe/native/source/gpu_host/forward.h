/* Launches the layers of a pass, directly or as CUDA graphs.
 *
 * In a layer where the CPU may compute experts, the host must read the routing first. A decode step is therefore
 * recorded in segments, which end wherever the host has work. A replay runs the same code as a direct pass, but its
 * launches are left out and each segment is launched as a whole. Without such layers, a step is a single segment.
 *
 * A pass that needs experts from peers pauses between two segments, and resumes with the next. */
#pragma once
#include "gpu_host/offload/cpu.h"

static void begin_segment(Gpu *c) {
    if (c->graph_use == RECORDING && !c->error) {
        TRY(c->driver.capture(c->driver.stream, 2));
        c->is_capturing = !c->error;
    }
    if (c->graph_use == REPLAYING && c->graph->of.memory != c->memory) { /* guests have needed a larger buffer */
        c->graph_use = LAUNCHING;
    }
    if (c->graph_use == REPLAYING && !c->error) {
        TRY(c->driver.repeat(c->graph->segments[c->segment++], c->driver.stream));
        c->is_muted = 1;
    }
}
static void end_segment(Gpu *c) {
    Graph *graph = c->graph;
    void *recording = 0;
    c->is_muted = 0;
    if (!c->is_capturing) {
        return;
    }
    c->is_capturing = 0;
    TRY(c->driver.captured(c->driver.stream, &recording));
    void **longer = realloc(graph->segments, sizeof *longer * (size_t)(graph->count + 1));
    TRY(longer ? 0 : -1);
    graph->segments = longer ? longer : graph->segments;
    if (!c->error) {
        TRY(c->driver.make_graph(graph->segments + graph->count, recording, 0));
        graph->count += !c->error;
    }
    if (recording) {
        c->driver.drop_recording(recording);
    }
}

/* Compute the logits of the rows that ask for them. */
static void compute_logits_gpu(Gpu *c, const int32_t *wanted, int count) {
    const Model *m = c->model;
    room_for_use(c, LOGITS, 4 * count * padded(m->head.outputs));
    GpuNorm norm = norm_of(c, (const float *)(uintptr_t)c->norm, (const float *)(uintptr_t)c->norm_bias, F32);
    norm.from = wanted;
    launch_norm(c, &norm, count);
    GpuProduct head = of_normed(c, &c->head, AT(float, LOGITS));
    multiply_gpu(c, &head, 1, count);
    const GpuCap cap = {AT(float, LOGITS), count * padded(m->head.outputs), m->logit_cap, 0};
    if (m->logit_cap > 0) {
        launch_kernel(c, CAP, (int)((cap.count + 255) / 256), 1, 1, 256, 0, &cap);
    }
}

/* Route the rows and compute their experts: those in GPU memory on the GPU, and the rest there too or concurrently on
 * the CPU. Returns whether some experts are not on this node at all. */
static int experts_gpu(Gpu *c, Workspace *b, int at) {
    const Model *m = c->model;
    const int rows = b->count;
    const int whole = computes_all(c, at);
    const int streams = !whole && streams_all(c, b, at);
    const int needs_host = !whole && !streams;
    const GpuTiles tiles = choose_experts_gpu(c, at, rows);
    if (needs_host) {
        fetch_routing(c, routed_pairs(c, at, rows));
        end_segment(c);
        TRY(c->graph_use == RECORDING ? 0 : c->driver.record(c->driver.event, c->driver.stream));
    }
    const int has_experts = c->held[at].expected != NO_EXPERTS || ram_eighths_of(c, at);
    const int has_launches = has_experts || c->layers[at].dense.up.outputs;
    if (needs_host && has_launches) {
        begin_segment(c);
    }
    if (has_experts) {
        feed_gpu(c, at, tiles, rows * m->top_k);
    }
    feed_dense_gpu(c, c->layers + at, rows);
    if (streams) {
        stream_all(c, b, at);
    }
    if (!needs_host) {
        return 0;
    }
    end_segment(c);
    if (c->graph_use != RECORDING && compute_missing(c, b, routed_pairs(c, at, rows))) {
        return 1;
    }
    begin_segment(c);
    return 0;
}

/* Launch a layer up to the sum of its experts. Returns whether the pass must pause there for experts from peers. */
static int begin_layer_gpu(Gpu *c, Workspace *b, int at, int normed) {
    const Layer *t = c->layers + at;
    if (t->residuals) {
        residual_mixer_gpu(c, b, at);
    } else if (t->mixer != NO_MIXER) {
        mixer_gpu(c, t, b, normed);
    }
    router_gpu(c, at, b->count);
    if (t->moe >= 0) {
        return experts_gpu(c, b, at);
    }
    feed_dense_gpu(c, t, b->count);
    return 0;
}
static void pause_pass(Gpu *c, const Workspace *b) {
    c->pass->paused_for = b;
    c->pass->segment = c->segment;
    c->pass->picks_gpu = c->picks_gpu;
    c->is_unsettled = 1;
}
/* Run layers for rows that have been uploaded. A paused pass goes on within the first one. The return value is that of
 * meshmoe_run. */
static int forward_layers(Gpu *c, Workspace *b, int begin, int end, const int32_t *wanted, int count, int recorded) {
    const Model *m = c->model;
    const int rows = b->count;
    const int resumes = c->pass->paused_for != 0;
    int at = begin;
    int normed = 0;
    c->pass->paused_for = 0;
    for (int done = 0; at < end && !c->error; done++, at = next_layer(m, at, b->visit)) {
        const Layer *t = c->layers + at;
        if (done && !recorded && b->stop && *b->stop) {
            break;
        }
        if ((done || !resumes) && begin_layer_gpu(c, b, at, normed)) {
            pause_pass(c, b);
            return -1 - at;
        }
        normed = at + 1 < end && !t->streams && !t->residuals;
        join_gpu(c, at, normed ? at + 1 : m->layer_count, rows);
        if (t->residuals) {
            finish_residuals_gpu(c, b, at);
        }
    }
    if (at == m->layer_count && count) {
        if (count_streams(m)) {
            read_streams_gpu(c, c->layers + at - 1, &c->layers[at - 1].streams->end, rows);
        }
        if (m->sum_count) {
            end_residuals_gpu(c, rows);
        }
        compute_logits_gpu(c, wanted, count);
    }
    return at;
}

static int suits_graphs(const Gpu *c, const Workspace *b, int begin) {
    return c->driver.capture && b->count <= FEW_ROWS && !c->error && !b->visit && !is_within_loop(c->model, begin);
}
/* Return the graph for the current pass, which may not be recorded yet; or null. */
static Graph *find_graph(Gpu *c) {
    for (Graph *graph = c->graphs; graph < c->graphs + GRAPHS; graph++) {
        if (!memcmp(&graph->of, &c->pass->shape, sizeof graph->of)) {
            return graph;
        }
    }
    return 0;
}
/* Drop the graphs that can never be replayed, and the others too if they have too many segments. Returns whether there
 * was any graph. */
static int make_room_for_graph(Gpu *c) {
    enum { SEGMENTS_MAX = 1024 };
    int segments = 0;
    int found = 0;
    settle_passes(c);
    for (Graph *one = c->graphs; one < c->graphs + GRAPHS; one++) {
        found |= one->count > 0;
        if (one->of.memory != c->memory) {
            drop_graph(c, one);
        }
        segments += one->count;
    }
    if (segments > SEGMENTS_MAX) {
        drop_graphs(c);
    }
    return found;
}
/* Call forward_layers() to record a graph, which computes nothing, or to replay it. */
static int forward_segments(Gpu *c, Workspace *b, int begin, int end, const int32_t *wanted, int count, int use) {
    c->graph_use = use;
    c->segment = c->pass->paused_for ? c->pass->segment : 0;
    begin_segment(c);
    const int found = forward_layers(c, b, begin, end, wanted, count, 1);
    end_segment(c);
    c->graph_use = LAUNCHING;
    return found;
}
/* Call forward_layers() for a shape's first pass, which allocates memory. Capture does not allow that, so only the next
 * pass is recorded. */
static int forward_first(Gpu *c, Workspace *b, int begin, int end, const int32_t *wanted, int count) {
    const int found = forward_layers(c, b, begin, end, wanted, count, 1);
    c->pass->shape.memory = c->error ? -1 : c->memory;
    if (found >= 0) {
        Graph *graph = c->graphs + c->graph_at++ % GRAPHS;
        settle_passes(c);
        drop_graph(c, graph);
        graph->of = c->pass->shape;
    }
    return found;
}
/* Go on with a paused pass in the way that it began, unless buffers have moved or its graph has been dropped. */
static int forward_resumed(Gpu *c, Workspace *b, int begin, int end, const int32_t *wanted, int count) {
    Shape *shape = &c->pass->shape;
    const int is_unchanged = shape->memory == c->memory && shape->end == end;
    c->graph = is_unchanged ? find_graph(c) : 0;
    if (is_unchanged && !c->graph) {
        return forward_first(c, b, begin, end, wanted, count);
    }
    if (is_unchanged && c->graph->count) {
        return forward_segments(c, b, begin, end, wanted, count, REPLAYING);
    }
    shape->memory = -1;
    return forward_layers(c, b, begin, end, wanted, count, 0);
}
/* Like forward_layers(), but replays a graph if a pass of the same shape has run before. */
static int forward_with_graph(Gpu *c, Workspace *b, int begin, int end, const int32_t *wanted, int count) {
    Pass *pass = c->pass;
    if (pass->paused_for) {
        return forward_resumed(c, b, begin, end, wanted, count);
    }
    if (!suits_graphs(c, b, begin)) {
        pass->shape.memory = -1;
        return forward_layers(c, b, begin, end, wanted, count, 0);
    }
    pass->shape =
        (Shape){b->count,          begin,        end,      count, last_of(b), has_runs(b), begin && b->picks_known,
                pass->ram_eighths, pass->number, c->memory};
    Graph *graph = find_graph(c);
    if (!graph) {
        return forward_first(c, b, begin, end, wanted, count);
    }
    c->graph = graph;
    int had_others = 0;
    if (!graph->count) {
        had_others = make_room_for_graph(c);
        forward_segments(c, b, begin, end, wanted, count, RECORDING);
        b->visit = 0;
        c->picks_gpu = 0;
    }
    if (c->error) { /* either the other graphs take all of their memory, or this driver has no graphs */
        drop_graphs(c);
        c->driver.capture = c->error == DRIVER_OUT_OF_MEMORY && had_others ? c->driver.capture : 0;
        c->error = 0;
        return forward_layers(c, b, begin, end, wanted, count, 0);
    }
    if (graph->count > 1) {
        return forward_segments(c, b, begin, end, wanted, count, REPLAYING);
    }
    TRY(c->driver.repeat(graph->segments[0], c->driver.stream));
    return end;
}
