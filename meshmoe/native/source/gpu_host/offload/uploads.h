/* Uploads experts to their slots beside the computation.
 *
 * An upload passes four steps, and all uploads keep their order:
 *
 *     queued    meshmoe_gpu_upload() has given it a slot.
 *     staged    A thread has copied the weights to a pinned buffer, and taken their page faults. Pinned ones skip this.
 *     sent      The compute thread has issued the copy on the upload stream, at a moment when it waits for the GPU.
 *     copied    The copy has ended. The next pass enters the expert in its table; until then, the CPU computes it.
 *
 * One thread stages beside the passes. While free VRAM is filled between two passes, several do, because one copies
 * far less than the bus carries.
 *
 * Only the compute thread calls the driver, so uploads cannot disturb the recording of a graph. */
#pragma once
#include "gpu_host/offload/experts.h"
#include "gpu_host/offload/passes.h"

enum { UPLOADS_MAX = 512, STAGERS_MAX = 4, STAGES_MAX = 8, STAGES_BYTES_MAX = 64 << 20 };

typedef struct {
    const Expert *expert;
    uint64_t to; /* its slot; 0 if its pages are only to be made resident */
    int32_t layer;
    int32_t number;
    int32_t is_direct; /* whether it is sent without a staging buffer */
    int32_t is_staged;
} Upload;

typedef struct Uploads {
    Upload queue[UPLOADS_MAX];
    /* How many uploads have passed each step. The threads read the first two, and write the next two, under the
     * lock. */
    int64_t queued;
    int64_t copied;
    int64_t begun; /* taken by a thread */
    int64_t staged;
    int64_t sent;
    uint8_t *stages; /* upload n has buffer and event n % stage_count */
    int64_t stage_bytes;
    int32_t stage_count;
    int32_t thread_count;
    int32_t is_filling;
    int32_t is_closing;
    void *events[STAGES_MAX];
    pthread_t threads[STAGERS_MAX];
    pthread_mutex_t lock;
    pthread_cond_t changed;
} Uploads;

static Upload *upload_at(Uploads *u, int64_t n) { return u->queue + n % UPLOADS_MAX; }
static uint8_t *stage_of(const Uploads *u, int64_t n) { return u->stages + n % u->stage_count * u->stage_bytes; }
static int64_t count_under_lock(Uploads *u, const int64_t *count) {
    pthread_mutex_lock(&u->lock);
    const int64_t found = *count;
    pthread_mutex_unlock(&u->lock);
    return found;
}
static void advance(Uploads *u, int64_t *count) {
    pthread_mutex_lock(&u->lock);
    ++*count;
    pthread_mutex_unlock(&u->lock);
    pthread_cond_broadcast(&u->changed);
}

static void stage_upload(Uploads *u, int64_t n) {
    enum { PAGE_BYTES = 4096 };
    const Upload *one = upload_at(u, n);
    ExpertArray parts[ARRAYS_OF_EXPERT];
    for (int i = 0, count = arrays_of(one->expert, parts); i < count; i++) {
        for (int64_t at = 0; !one->to && at < parts[i].bytes; at += PAGE_BYTES) {
            (void)((const volatile uint8_t *)parts[i].from)[at];
        }
        if (one->to && !one->is_direct) {
            memcpy(stage_of(u, n) + parts[i].offset, parts[i].from, (size_t)parts[i].bytes);
        }
    }
}
static void *run_stager(void *of) {
    Uploads *u = of;
    refuse_throttling();
    pthread_mutex_lock(&u->lock);
    while (!u->is_closing) {
        const int64_t n = u->begun;
        if (n == u->queued || n - u->copied >= u->stage_count || (n > u->staged && !u->is_filling)) {
            pthread_cond_wait(&u->changed, &u->lock);
            continue;
        }
        u->begun++;
        pthread_mutex_unlock(&u->lock);
        stage_upload(u, n);
        pthread_mutex_lock(&u->lock);
        upload_at(u, n)->is_staged = 1;
        while (u->staged < u->begun && upload_at(u, u->staged)->is_staged) {
            u->staged++;
        }
        pthread_cond_broadcast(&u->changed);
    }
    pthread_mutex_unlock(&u->lock);
    return 0;
}

/* Return the size of the largest expert that this GPU is known to compute. */
static int64_t largest_expert_bytes(const Gpu *c) {
    int64_t found = 0;
    for (int at = 0; at < c->model->layer_count; at++) {
        update_max(&found, c->experts[at] ? expert_bytes_max(c->forms + at) : 0);
    }
    return found;
}
/* Enlarge the staging buffers for the largest expert. Without a thread or pinned memory, all uploads are direct. */
static void fit_stages(Gpu *c, Uploads *u) {
    if (u->copied < u->queued || !u->thread_count) {
        return;
    }
    const int64_t largest = largest_expert_bytes(c);
    u->stage_count = least_of_two(STAGES_MAX, greater_of(2, (int)(STAGES_BYTES_MAX / largest)));
    u->stage_bytes = pin_if_possible(c, STAGED_UPLOADS, u->stage_count * largest) ? largest : 0;
    u->stages = c->staged[STAGED_UPLOADS];
}
/* Return the queue, or null if memory runs out. */
static Uploads *open_uploads(Gpu *c) {
    if (c->uploads || !(c->uploads = calloc(1, sizeof *c->uploads))) {
        return c->uploads;
    }
    Uploads *u = c->uploads;
    u->stage_count = STAGES_MAX;
    pthread_mutex_init(&u->lock, 0);
    pthread_cond_init(&u->changed, 0);
    while (u->thread_count < STAGERS_MAX && !start_thread(u->threads + u->thread_count, run_stager, u)) {
        u->thread_count++;
    }
    return u;
}
static void close_uploads(Gpu *c) {
    Uploads *u = c->uploads;
    if (!u) {
        return;
    }
    pthread_mutex_lock(&u->lock);
    u->is_closing = 1;
    pthread_mutex_unlock(&u->lock);
    pthread_cond_broadcast(&u->changed);
    for (int i = 0; i < u->thread_count; i++) {
        pthread_join(u->threads[i], 0);
    }
    c->driver.wait(c->driver.upload_stream);
    drop_events(c, u->events, STAGES_MAX);
    pthread_cond_destroy(&u->changed);
    pthread_mutex_destroy(&u->lock);
    free(u);
}
void meshmoe_gpu_free(Gpu *c) {
    if (!c) {
        return;
    }
    if (c->driver.enter) {
        c->driver.enter(c->driver.context);
    }
    settle_passes(c);
    close_uploads(c);
    free_gpu(c);
}

static void send_upload(Gpu *c, Uploads *u) {
    const Upload *one = upload_at(u, u->sent);
    void *stream = c->driver.upload_stream;
    void *event = event_at(c, u->events + u->sent % u->stage_count);
    if (one->to && !c->error) {
        if (one->is_direct) {
            send_expert(c, one->expert, one->to, stream);
        } else {
            TRY(c->driver.send(one->to, stage_of(u, u->sent), (size_t)expert_bytes(one->expert), stream));
        }
        TRY(c->driver.record(event, stream));
    }
    u->sent += !c->error;
}
/* Return whether the oldest upload that was sent has ended. With `waits`, it has unless the GPU fails. */
static int is_copied(Gpu *c, Uploads *u, int waits) {
    if (!upload_at(u, u->copied)->to) {
        return 1;
    }
    void *event = event_at(c, u->events + u->copied % u->stage_count);
    const int state = waits || !c->driver.query ? c->driver.await(event) : c->driver.query(event);
    TRY(state == DRIVER_NOT_READY ? 0 : state);
    return !state;
}
/* Move the uploads on, without waiting for any. Call it when the host would otherwise wait for the GPU. */
static void pump_uploads(Gpu *c) {
    Uploads *u = c->uploads;
    if (!u || u->copied == u->queued) {
        return;
    }
    while (u->copied < u->sent && !c->error && is_copied(c, u, 0)) {
        advance(u, &u->copied);
    }
    const int64_t staged = count_under_lock(u, u->thread_count ? &u->staged : &u->queued);
    while (u->sent < staged && u->sent - u->copied < u->stage_count && !c->error) {
        send_upload(c, u);
    }
}
/* Wait for a pass. One without round trips to the host has not moved the uploads on, so that happens meanwhile. */
static void wait_for_pass(Gpu *c) {
    enum { POLL_NS_MAX = 20000000 };
    const Uploads *u = c->uploads;
    pump_uploads(c);
    if (u && u->sent < u->queued && c->driver.query && c->pass->ram_eighths == EIGHTHS) {
        const int64_t until_ns = now_ns() + POLL_NS_MAX;
        TRY(c->driver.record(c->driver.event, c->driver.stream));
        while (u->sent < u->queued && !c->error && now_ns() < until_ns &&
               c->driver.query(c->driver.event) == DRIVER_NOT_READY) {
            pump_uploads(c);
        }
    }
    TRY(c->driver.wait(c->driver.stream));
    c->is_unsettled = 0;
}
/* Enter the experts that have been copied in the host's tables. */
static void enter_arrivals(Gpu *c) {
    for (; c->uploads && c->measures.arrived < c->uploads->copied; c->measures.arrived++) {
        const Upload *one = upload_at(c->uploads, c->measures.arrived);
        int64_t size;
        if (one->to) {
            set_entry(c, one->layer, one->number, expert_at(one->expert, one->to, &size));
        }
    }
}
/* Wait until all uploads have ended, and no copy reads an expert in RAM any more. */
void meshmoe_gpu_finish_uploads(Gpu *c) {
    Uploads *u = c->uploads;
    TRY(c->driver.enter(c->driver.context));
    settle_passes(c);
    while (u && u->copied < u->queued && !c->error) {
        pthread_mutex_lock(&u->lock);
        while (u->thread_count && u->staged == u->copied) {
            pthread_cond_wait(&u->changed, &u->lock);
        }
        pthread_mutex_unlock(&u->lock);
        const int64_t steps = u->sent + u->copied;
        pump_uploads(c);
        const int is_gpu_behind = steps == u->sent + u->copied && u->copied < u->sent;
        if (is_gpu_behind && !c->error && is_copied(c, u, 1)) {
            advance(u, &u->copied);
        }
    }
    enter_arrivals(c);
}
static void set_filling(Uploads *u, int is_filling) {
    pthread_mutex_lock(&u->lock);
    u->is_filling = is_filling;
    pthread_mutex_unlock(&u->lock);
    pthread_cond_broadcast(&u->changed);
}
/* Finish the uploads with all threads, and let the next pass count on the layers that have become complete. */
void meshmoe_gpu_finish_filling(Gpu *c) {
    if (!c->uploads) {
        return;
    }
    set_filling(c->uploads, 1);
    meshmoe_gpu_finish_uploads(c);
    set_filling(c->uploads, 0);
    for (int at = 0; at < c->model->layer_count; at++) {
        expect_experts(c, at, 0);
    }
}
/* Bring the GPU's tables up to date, before a call launches its first kernel. */
static void update_tables(Gpu *c) {
    enum { STEADY_PASSES = 64 };
    pump_uploads(c);
    enter_arrivals(c);
    send_entries(c);
    for (int at = 0; at < c->model->layer_count; at++) {
        expect_experts(c, at, STEADY_PASSES);
    }
}

/* Give the memory of evicted experts back to the driver. This waits for the uploads. */
void meshmoe_gpu_trim(Gpu *c) {
    meshmoe_gpu_finish_uploads(c);
    for (Slabs *slabs = c->slabs; slabs; slabs = slabs->next) {
        close_holes(c, slabs);
    }
}
/* Return a slot for an expert, or 0 if it does not fit or its format differs from the layer's other experts. */
static uint64_t slot_for(Gpu *c, int at, int number, const Expert *expert) {
    if (!c->forms[at].up.outputs) {
        c->forms[at] = *expert;
    }
    Slabs *own = like_others(c->forms + at, expert) ? slabs_for(c, expert_bytes(expert)) : 0;
    for (const Slabs *other = c->slabs; other && own && needs_slab(own); other = other->next) {
        if (other->holes >= other->slots_per_slab) { /* experts of one size have displaced those of another */
            meshmoe_gpu_trim(c);
        }
    }
    return own && !c->error ? take_slot(c, own, at, number) : 0;
}
/* Copy an expert to the GPU and wait for that, or remove it if `expert` is null. Returns the bytes that it takes there,
 * or 0 if it gets no slot. */
int64_t meshmoe_gpu_place(Gpu *c, int at, int number, const Expert *expert) {
    meshmoe_gpu_finish_uploads(c);
    meshmoe_gpu_evict(c, at, number);
    const uint64_t slot = expert ? slot_for(c, at, number, expert) : 0;
    int64_t size = 0;
    if (slot) {
        set_entry(c, at, number, expert_at(expert, slot, &size));
        const double began_s = now_s();
        send_expert(c, expert, slot, c->driver.stream);
        TRY(c->driver.wait(c->driver.stream));
        least_time(&c->measures.send_s, began_s, (double)size);
    }
    if (c->error) {
        meshmoe_gpu_evict(c, at, number);
    }
    if (!expert) {
        meshmoe_gpu_trim(c);
    }
    expect_experts(c, at, 0);
    return size;
}

static int has_room_in_queue(Gpu *c) {
    return open_uploads(c) && c->uploads->queued - c->measures.arrived < UPLOADS_MAX;
}
static void enqueue(Uploads *u, Upload one) {
    *upload_at(u, u->queued) = one;
    advance(u, &u->queued);
}
/* Begin to upload an expert that is neither on the GPU nor on its way. It must live until `arrived` counts it. Returns
 * the bytes that it takes there, or 0 if it gets no slot or the queue is full. */
int64_t meshmoe_gpu_upload(Gpu *c, int at, int number, const Expert *expert) {
    TRY(c->driver.enter(c->driver.context));
    settle_passes(c); /* its slot may be that of an expert which they read */
    if (!c->forms[at].up.outputs) {
        c->forms[at] = *expert;
    }
    const uint64_t slot = has_room_in_queue(c) ? slot_for(c, at, number, expert) : 0;
    if (!slot) {
        return 0;
    }
    const int64_t size = expert_bytes(expert);
    if (size > c->uploads->stage_bytes) {
        fit_stages(c, c->uploads);
    }
    const int is_direct = c->held[at].pinned[number] == expert || size > c->uploads->stage_bytes;
    enqueue(c->uploads, (Upload){expert, slot, at, number, is_direct, 0});
    return size;
}
/* Have the thread read an evicted expert's pages, before the CPU needs them. Returns whether it is queued, and so
 * counts as an upload. */
int meshmoe_gpu_page_in(Gpu *c, const Expert *expert) {
    TRY(c->driver.enter(c->driver.context));
    const int is_queued = has_room_in_queue(c);
    if (is_queued) {
        enqueue(c->uploads, (Upload){.expert = expert});
    }
    return is_queued;
}
