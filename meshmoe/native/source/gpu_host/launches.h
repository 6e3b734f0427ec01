/* Kernel launches, the working buffers that they use, and copies to and from pinned memory. */
#pragma once
#include "gpu_host/memory.h"

/* Call this before a launch whose time grows with the size of a matrix or of the context. */
static void expect_work(const Gpu *c, int64_t multiply_adds) {
    if (c->driver.expect_work && !c->error && !c->is_muted) {
        c->driver.expect_work(multiply_adds, c->driver.stream);
    }
}
static void launch_kernel(Gpu *c, int kernel, int x, int y, int z, int threads, int64_t room, const void *args) {
    void *arguments[] = {(void *)args};
    if (c->error || c->is_muted || x < 1 || y < 1 || z < 1) {
        return;
    }
    if (!c->kernels[kernel]) {
        c->error = -3;
        return;
    }
    if (!c->driver.launch_early) {
        TRY(c->driver.launch(c->kernels[kernel], (unsigned)x, (unsigned)y, (unsigned)z, (unsigned)threads, 1, 1,
                             (unsigned)room, c->driver.stream, arguments, 0));
        return;
    }
    /* a CUlaunchConfig with the attribute for programmatic dependent launch */
    struct {
        int32_t id;
        int32_t room;
        int32_t value[16];
    } early = {6, 0, {1}};
    const struct {
        uint32_t grid[3];
        uint32_t block[3];
        uint32_t shared;
        void *stream;
        void *attributes;
        uint32_t count;
    } config = {{(uint32_t)x, (uint32_t)y, (uint32_t)z},
                {(uint32_t)threads, 1, 1},
                (uint32_t)room,
                c->driver.stream,
                &early,
                1};
    TRY(c->driver.launch_early(&config, c->kernels[kernel], arguments, 0));
}
/* Replace a working buffer by one of this size. */
static void reallocate(Gpu *c, int use, int64_t bytes) {
    if (c->buffers[use]) {
        TRY(c->driver.wait(c->driver.stream));
        TRY(c->driver.release(c->buffers[use]));
    }
    c->buffers[use] = 0;
    c->sizes[use] = 0;
    TRY(c->driver.allocate(&c->buffers[use], (size_t)(bytes + 4096)));
    c->memory++;
    if (!c->error) {
        c->sizes[use] = bytes;
    }
}
static void room_for_use(Gpu *c, int use, int64_t bytes) {
    if (bytes > c->sizes[use] && !c->error) {
        reallocate(c, use, bytes + bytes / 4);
    }
}
/* Like room_for_use(), for a buffer that kernels expect to be zeroed, and leave zeroed. */
static void room_of_zeros(Gpu *c, int use, int64_t bytes) {
    if (bytes > c->sizes[use]) {
        room_for_use(c, use, 2 * bytes); /* sequences grow, and reallocating invalidates graphs */
        TRY(c->driver.fill(c->buffers[use], 0, (size_t)c->sizes[use], c->driver.stream));
    }
}
/* Have at least `bytes` of pinned memory, and `wanted` if the driver gives that much. Returns the driver's error. */
static int try_pinning(Gpu *c, int use, int64_t bytes, int64_t wanted) {
    if (bytes <= c->staged_sizes[use] || c->error) {
        return 0;
    }
    if (c->staged[use]) {
        TRY(c->driver.wait(c->driver.stream));
        c->driver.unpin(c->staged[use]);
    }
    c->memory += use == STAGED_ROUTING; /* graphs have its address */
    int error = c->driver.pin((void **)&c->staged[use], (size_t)wanted, 0);
    if (error && wanted > bytes) {
        wanted = bytes;
        error = c->driver.pin((void **)&c->staged[use], (size_t)wanted, 0);
    }
    c->staged[use] = error ? 0 : c->staged[use];
    c->staged_sizes[use] = error ? 0 : wanted;
    return error;
}
static int is_refused(const Gpu *c, int use) { return c->measures.refused_stages >> use & 1; }
/* Have pinned memory without which a pass is only slower. Returns whether that has worked. */
static int pin_if_possible(Gpu *c, int use, int64_t bytes) {
    if (!is_refused(c, use) && try_pinning(c, use, bytes, bytes)) {
        c->measures.refused_stages |= 1 << use;
    }
    return bytes <= c->staged_sizes[use];
}
/* Pinned memory without which a pass fails. It grows in doubling steps. */
static uint8_t *pinned(Gpu *c, int use, int64_t bytes) {
    const int error = try_pinning(c, use, bytes, 2 * bytes);
    c->error = c->error ? c->error : error;
    return c->staged[use];
}
static void *pinned_for_kernels(const Gpu *c, const void *at) {
    return c->driver.pinned_address ? c->driver.pinned_address(at, c->driver.stream) : (void *)at;
}
/* Return the event at this place, which is created at its first use. */
static void *event_at(Gpu *c, void **place) {
    if (!c->driver.new_event) {
        return c->driver.event; /* a wait for it then also waits for later commands */
    }
    if (!*place) {
        TRY(c->driver.new_event(place, EVENT_WITHOUT_TIMING));
    }
    return *place;
}
static void follow_event(Gpu *c, void *stream, void *event) {
    if (c->driver.follow) {
        TRY(c->driver.follow(stream, event, 0));
    }
}
static int divide_up(int a, int b) { return (a + b - 1) / b; }
/* Copy to or from pinned memory: large copies through the driver, and small ones in a single kernel. */
static void transfer(Gpu *c, int to_gpu, GpuCopies copies) {
    enum { KERNEL_BYTES_MAX = 1 << 20 };
    int64_t most = 0;
    for (int i = 0; i < COPIES && !c->error; i++) {
        const size_t bytes = (size_t)copies.of[i].bytes;
        if (bytes > KERNEL_BYTES_MAX && c->graph_use == LAUNCHING) { /* graphs hold only kernels */
            TRY(to_gpu
                    ? c->driver.send((uint64_t)(uintptr_t)copies.of[i].to, copies.of[i].from, bytes, c->driver.stream)
                    : c->driver.fetch(copies.of[i].to, (uint64_t)(uintptr_t)copies.of[i].from, bytes,
                                      c->driver.stream));
            copies.of[i].bytes = 0;
        }
        if (to_gpu) {
            copies.of[i].from = pinned_for_kernels(c, copies.of[i].from);
        } else {
            copies.of[i].to = pinned_for_kernels(c, copies.of[i].to);
        }
        update_max(&most, copies.of[i].bytes);
    }
    launch_kernel(c, COPY, divide_up((int)most, 4 * 256), COPIES, 1, 256, 0, &copies);
}
static int least_of_two(int a, int b) { return a < b ? a : b; }
static int greater_of(int a, int b) { return a > b ? a : b; }
static void at_least_int(int *most, int n) { *most = n > *most ? n : *most; }
static int panels_of(int outputs) { return (outputs + PANEL - 1) / PANEL; }
