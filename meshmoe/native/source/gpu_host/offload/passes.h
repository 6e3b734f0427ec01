/* Lets a pass pause in the middle of a layer, while peers compute the experts that this node lacks.
 *
 * The GPU keeps what it has computed, and serves other batches and peers' calls meanwhile. So each paused pass holds a
 * Pass, with its own copy of the buffers that the rest of it reads. All other buffers are shared. */
#pragma once
#include "gpu_host/launches.h"

/* Make `c->buffers` those of a pass. */
static void switch_pass(Gpu *c, Pass *to) {
    for (int i = 0; i < OWN_USES && to != c->pass; i++) {
        const int use = OWN_BUFFERS[i];
        c->pass->buffers[i] = c->buffers[use];
        c->pass->sizes[i] = c->sizes[use];
        c->buffers[use] = to->buffers[i];
        c->sizes[use] = to->sizes[i];
        to->buffers[i] = 0;
        to->sizes[i] = 0;
    }
    c->pass = to;
}
/* Return the pass that a workspace holds, or null. For a null workspace, that is the first free one. */
static Pass *held_pass(Gpu *c, const Workspace *b) {
    Pass *pass = &c->first_pass;
    while (pass && pass->holder != b) {
        pass = pass->next;
    }
    return pass;
}
/* Switch to a pass that nobody holds. Returns 0 if memory runs out. */
static int take_free_pass(Gpu *c) {
    Pass *pass = held_pass(c, 0);
    if (!pass) {
        Pass *last = &c->first_pass;
        while (last->next) {
            last = last->next;
        }
        if (!(pass = calloc(1, sizeof *pass))) {
            return 0;
        }
        pass->number = last->number + 1;
        last->next = pass;
    }
    switch_pass(c, pass);
    pass->paused_for = 0;
    return 1;
}
/* Wait for the kernels that a paused pass may have left running. They read experts, and may belong to a graph. */
static void settle_passes(Gpu *c) {
    if (c->is_unsettled) {
        TRY(c->driver.wait(c->driver.stream));
    }
    c->is_unsettled = 0;
}

/* Keep the pass that has just paused for this workspace, so that the next meshmoe_gpu_run() for it resumes the pass.
 * Returns whether the workspace holds a pass. */
int meshmoe_gpu_hold(Gpu *c, const Workspace *b) {
    if (c->pass->paused_for == b) {
        c->pass->holder = b;
    }
    return held_pass(c, b) != 0;
}
/* Give up a workspace's paused pass, if there is one. */
void meshmoe_gpu_release(Gpu *c, const Workspace *b) {
    for (Pass *pass = &c->first_pass; pass; pass = pass->next) {
        if (pass->paused_for == b) {
            pass->paused_for = 0;
            pass->holder = 0;
        }
    }
}

/* Return the total size of the working buffers allocated so far. */
int64_t meshmoe_gpu_working_bytes(const Gpu *c) {
    int64_t found = 0;
    for (int i = 0; i < USES; i++) {
        found += c->sizes[i];
    }
    for (const Pass *pass = &c->first_pass; pass; pass = pass->next) {
        for (int i = 0; i < OWN_USES; i++) {
            found += pass->sizes[i];
        }
    }
    return found;
}
/* Free the large working buffers that long passes have left, but for those of paused passes. Later passes allocate what
 * they need. */
void meshmoe_gpu_free_buffers(Gpu *c) {
    enum { KEPT_BYTES_MAX = 1 << 20 };
    TRY(c->driver.enter(c->driver.context));
    TRY(c->driver.wait(c->driver.stream));
    TRY(take_free_pass(c) ? 0 : -1); /* the shared buffers are freed with it */
    for (Pass *pass = &c->first_pass; pass; pass = pass->next) {
        if (pass->holder) {
            continue;
        }
        switch_pass(c, pass);
        for (int use = 0; use < USES && !c->error; use++) {
            if (c->sizes[use] > KEPT_BYTES_MAX) {
                TRY(c->driver.release(c->buffers[use]));
                c->buffers[use] = 0;
                c->sizes[use] = 0;
            }
        }
    }
    c->guests.buffers = 0;
    c->memory++;
}
