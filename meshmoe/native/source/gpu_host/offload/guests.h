/* Streams the experts that are only in host memory through the GPU, for one layer of a prefill. They are called guests.
 *
 * Guests go in groups, on the upload stream, into a ring of buffers. A group's kernels wait for its upload, and an
 * upload waits for the kernels that last read its buffer.
 *
 * A short pass waits for its routing, and divides the experts between the link and the CPU. A long pass calls nearly all
 * experts, so it streams all without waiting. The host then runs ahead of the GPU, and the next layer's guests arrive
 * while this one is computed. */
#pragma once
#include "gpu_host/layer.h"
#include "gpu_host/offload/uploads.h"

enum { GROUP_GUESTS_MAX = 32, MANY_ROWS = 16 };
/* The limit of a group, and so of each of the two staging buffers, unless one expert is larger. WSL2 pins about 500 MB
 * in all. */
enum { GROUP_BYTES_MAX = 64 << 20 };
/* Streaming is several times as fast as placing single experts, so it is timed separately: the first layers of a long
 * pass stream every expert that is called, as a trial. */
enum { STREAM_TRIALS = 8, LONG_PASS_ROWS = 256 };

/* Return an expert's CPU time for `rows` rows, relative to one row. Computing eight rows takes about as long as reading
 * the weights. */
static double work_for(double rows) { return (7 + rows) / 8.; }
static int is_faster_as_guest(const Gpu *c, double rows) {
    return c->measures.send_s < c->measures.read_s * work_for(rows);
}
static int can_be_guest(const Gpu *c, int at, const Expert *e) {
    return e && like_others(c->forms + at, e) && has_kernels(c, e);
}
static int may_stream(const Gpu *c, const Workspace *b, int at) {
    return b->count >= MANY_ROWS && c->forms[at].up.outputs && c->measures.send_s && c->measures.read_s &&
           !is_refused(c, STAGED_GUESTS) && !ram_eighths_of(c, at);
}
static int is_trial(const Gpu *c, const Workspace *b) {
    return c->streamed < STREAM_TRIALS && b->count >= LONG_PASS_ROWS;
}

/* Set the GPU memory that the ring may take in a long pass. It has two buffers in any case. */
void meshmoe_gpu_limit_guests(Gpu *c, int64_t bytes) { c->guests.bytes_max = bytes; }
int64_t meshmoe_gpu_guest_bytes(const Gpu *c) { return c->sizes[GUESTS]; }
static int64_t guest_table_bytes(const Gpu *c) { return in_lines((int64_t)sizeof(GpuExpert) * c->table_stride); }
/* Have the ring and the staging buffers for a pass. Returns whether that has worked. */
static int prepare_guests(Gpu *c, const Workspace *b) {
    Guests *g = &c->guests;
    const int64_t largest = largest_expert_bytes(c);
    const int fitting = greater_of(1, least_of_two(GROUP_GUESTS_MAX, (int)(GROUP_BYTES_MAX / largest)));
    const int64_t bytes = guest_table_bytes(c) + largest * least_of_two(fitting, c->table_stride);
    const int allowed = b->count < LONG_PASS_ROWS ? 0 : least_of_two(GUEST_BUFFERS_MAX, (int)(g->bytes_max / bytes));
    const int buffers = greater_of(2, allowed);
    if (bytes == g->buffer_bytes && buffers <= g->buffers) {
        return !c->error;
    }
    TRY(c->driver.wait(c->driver.stream)); /* every upload so far has a kernel that waits for it */
    if (!pin_if_possible(c, STAGED_GUESTS, 2 * bytes)) {
        g->buffers = 0;
        return 0; /* the CPU computes these experts instead */
    }
    if (buffers * bytes > c->sizes[GUESTS]) {
        reallocate(c, GUESTS, buffers * bytes);
    }
    g->buffer_bytes = bytes;
    g->buffers = c->error ? 0 : buffers;
    return !c->error;
}

typedef struct {
    uint8_t *to;
    ExpertArray of[GROUP_GUESTS_MAX * ARRAYS_OF_EXPERT];
    int count;
} GuestCopies;
static void stage_guests(void *what, int begin, int end) {
    const GuestCopies *copies = what;
    for (const ExpertArray *part = copies->of + begin; part < copies->of + end; part++) {
        memcpy(copies->to + part->offset, part->from, (size_t)part->bytes);
    }
}
/* Upload a group to a buffer: a table of all experts, in which only these have weights, and then the weights. Those
 * that are not pinned come first, and go through `staged` with the table. */
static void send_guests(Gpu *c, const Workspace *b, int at, const int32_t *guests, int count, uint64_t to,
                        uint8_t *staged) {
    const Layer *l = c->model->layers + at;
    GpuExpert *table = (GpuExpert *)(void *)staged;
    GuestCopies copies = {.to = staged};
    int64_t staged_end = guest_table_bytes(c);
    int64_t direct_begin = staged_end + count * expert_bytes_max(c->forms + at);
    memset(table, 0, (size_t)staged_end);
    for (int i = 0; i < count; i++) {
        const Expert *e = l->experts[guests[i]];
        const int64_t size = expert_bytes(e);
        int64_t offset = staged_end;
        if (c->held[at].pinned[guests[i]] == e) {
            direct_begin -= size;
            offset = direct_begin;
            send_expert(c, e, to + (uint64_t)offset, c->driver.upload_stream);
        } else {
            const int first = copies.count;
            copies.count += arrays_of(e, copies.of + first);
            for (int part = first; part < copies.count; part++) {
                copies.of[part].offset += offset;
            }
            staged_end += size;
        }
        table[guests[i]] = expert_at(e, to + (uint64_t)offset, &(int64_t){0});
    }
    parallel_for(b->threads, stage_guests, &copies, copies.count);
    TRY(c->driver.send(to, staged, (size_t)staged_end, c->driver.upload_stream));
}
/* Upload a group and compute it. `pairs` is an upper bound on its (row, expert) pairs. */
static void feed_group(Gpu *c, const Workspace *b, LayerPairs of, const int32_t *guests, int count, int pairs) {
    Guests *g = &c->guests;
    const int stage = (int)(g->next % 2);
    const int buffer = (int)(g->next % (uint32_t)g->buffers);
    const uint64_t to = c->buffers[GUESTS] + (uint64_t)(buffer * g->buffer_bytes);
    void *uploaded = event_at(c, g->uploaded + stage);
    void *computed = event_at(c, g->computed + buffer);
    if (c->error) {
        return;
    }
    g->next++;
    TRY(c->driver.await(uploaded)); /* the group before the last had this staging buffer */
    follow_event(c, c->driver.upload_stream, computed);
    send_guests(c, b, of.at, guests, count, to, c->staged[STAGED_GUESTS] + stage * g->buffer_bytes);
    TRY(c->driver.record(uploaded, c->driver.upload_stream));
    follow_event(c, c->driver.stream, uploaded);
    GpuTiling tiling = tiling_of(c, of, pairs, count);
    tiling.experts = (const GpuExpert *)(uintptr_t)to;
    launch_kernel(c, TILE_PAIRS, 1, 1, 1, 1024, 0, &tiling);
    feed_gpu(c, of.at, tiling.to, pairs);
    TRY(c->driver.record(computed, c->driver.stream));
}
/* Compute guests in groups of equal size. `called` has each expert's rows, or is null if the host does not know them. */
static void feed_guests(Gpu *c, const Workspace *b, LayerPairs of, const int32_t *guests, int count,
                        const int32_t *called) {
    const int64_t fitting = (c->guests.buffer_bytes - guest_table_bytes(c)) / expert_bytes_max(c->forms + of.at);
    const int groups = divide_up(count, least_of_two(GROUP_GUESTS_MAX, (int)fitting));
    for (int group = 0; group < groups && !c->error; group++) {
        const int begin = group * count / groups;
        const int end = (group + 1) * count / groups;
        int pairs = called ? 0 : b->count * least_of_two(c->model->top_k, end - begin);
        for (int i = begin; i < end && called; i++) {
            pairs += called[guests[i]];
        }
        feed_group(c, b, of, guests + begin, end - begin, pairs);
    }
}

/* Return whether a pass streams all of a layer's other experts, whatever its routing. If so, the ring is ready. */
static int streams_all(Gpu *c, const Workspace *b, int at) {
    enum { MEAN_ROWS_MIN = 16 };
    const Layer *l = c->model->layers + at;
    const double mean_rows = (double)b->count * l->top_k / l->expert_count;
    /* The experts that are not on the GPU are the less used ones. */
    int all = b->count >= LONG_PASS_ROWS && mean_rows >= MEAN_ROWS_MIN && may_stream(c, b, at) && !is_trial(c, b) &&
              is_faster_as_guest(c, mean_rows / 2);
    for (int e = 0; e < l->expert_count && all; e++) {
        all = is_on_gpu(c, at, e) || can_be_guest(c, at, l->experts[e]);
    }
    return all && prepare_guests(c, b);
}
static void stream_all(Gpu *c, const Workspace *b, int at) {
    int32_t guests[EXPERTS_MAX];
    int count = 0;
    for (int e = 0; e < c->model->layers[at].expert_count; e++) {
        if (!is_on_gpu(c, at, e)) {
            guests[count++] = e;
        }
    }
    feed_guests(c, b, routed_pairs(c, at, b->count), guests, count, 0);
}
/* List the guests with which a layer ends soonest, and return their number. `called` has each expert's row count.
 *
 * The CPU stages an expert that is not pinned, so that must be faster than computing it. A pinned one crosses the link
 * while the CPU computes others, so the link takes those with the most rows until both would end together. */
static int choose_guests(const Gpu *c, int at, const int32_t *called, int takes_all, int32_t *guests) {
    const Layer *l = c->model->layers + at;
    const OffloadMeasures *speeds = &c->measures;
    int32_t pinned[EXPERTS_MAX]; /* by descending rows */
    int pinned_count = 0;
    int count = 0;
    double cpu_s = 0; /* per byte of one expert */
    for (int e = 0; e < l->expert_count; e++) {
        if (!called[e]) {
            continue;
        }
        const int may = can_be_guest(c, at, l->experts[e]);
        const int is_pinned = c->held[at].pinned[e] == l->experts[e];
        if (may && (takes_all || (!is_pinned && is_faster_as_guest(c, called[e])))) {
            guests[count++] = e;
            continue;
        }
        cpu_s += speeds->read_s * work_for(called[e]);
        if (may && is_pinned) {
            int place = pinned_count++;
            for (; place && called[pinned[place - 1]] < called[e]; place--) {
                pinned[place] = pinned[place - 1];
            }
            pinned[place] = e;
        }
    }
    const double send_s = speeds->link_s && speeds->link_s < speeds->send_s ? speeds->link_s : speeds->send_s;
    for (int i = 0; i < pinned_count && (count + 1) * send_s < cpu_s; i++) {
        guests[count++] = pinned[i];
        cpu_s -= speeds->read_s * work_for(called[pinned[i]]);
    }
    return count;
}
/* Stream the experts of choose_guests(), and clear their rows in `called`. Returns their number of (row, expert) pairs. */
static int stream_called(Gpu *c, const Workspace *b, LayerPairs of, int32_t *called) {
    const int at = of.at;
    const int trial = is_trial(c, b);
    int32_t guests[EXPERTS_MAX];
    const int count = may_stream(c, b, at) ? choose_guests(c, at, called, trial, guests) : 0;
    if (!count || !prepare_guests(c, b)) {
        return 0;
    }
    const double began_s = now_s();
    feed_guests(c, b, of, guests, count, called);
    if (trial && !c->error) {
        TRY(c->driver.await(event_at(c, c->guests.uploaded + (c->guests.next - 1) % 2)));
        least_time(&c->measures.send_s, began_s, (double)(count * expert_bytes(c->forms + at)));
        c->streamed++;
    }
    int pairs = 0;
    for (int i = 0; i < count; i++) {
        pairs += called[guests[i]];
        called[guests[i]] = 0;
    }
    return pairs;
}
