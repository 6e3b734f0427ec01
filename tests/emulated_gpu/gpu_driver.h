/* The driver of the emulated GPU in gpu.h: the functions that meshmoe uses, under their CUDA names.
 *
 * Stream 0 computes, and stream 1 uploads. Their commands run at once by default. With `emulated_delay_seed`, they wait
 * in their streams and run in a random order, as far as events and the host's waits allow. A missing dependency then
 * changes the results. */
#pragma once
#include <malloc.h>
#include <sys/mman.h>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

extern "C" {
int64_t emulated_bytes_max = INT64_MAX; /* total GPU memory */
int64_t emulated_bytes;                 /* allocated GPU memory */
int emulated_failure;                   /* the error code that calls return; 0 for success */
int64_t emulated_shared_max = SMEM_BYTES_MAX;
int64_t emulated_launches; /* number of kernel launches, with those in graphs */
int64_t emulated_replays;  /* number of graph launches */
int64_t emulated_replayed; /* number of kernel launches in graphs */
int64_t emulated_copies;   /* number of copies between the host and the GPU, besides those by kernels */
int64_t emulated_waits;    /* how often the host has waited for the GPU, besides `emulated_event_waits` */
int64_t emulated_sent;     /* uploads that contained the first bytes of `emulated_watched` */
const void *emulated_watched;
int64_t emulated_event_waits; /* waits for the default event, which announces a layer's routing */
int64_t emulated_pinned_max = INT64_MAX;
int64_t emulated_pinned;     /* the largest request so far */
int64_t emulated_registered; /* the size of the host's own memory that is pinned */
int64_t emulated_direct;     /* bytes that were uploaded from that memory */
uint64_t emulated_delay_seed;
int emulated_is_lazy; /* whether delayed commands run only when something waits for them */
}

namespace {
enum { WATCHED_BYTES = 64, STREAMS = 2, INVALID = 1, NO_MEMORY = 2, NOT_READY = 600, NOT_WHILE_CAPTURING = 900 };
enum { PAGE_BYTES = 4096 };
typedef std::function<void()> Work;
typedef std::shared_ptr<bool> Mark; /* whether a stream has reached a point */
struct Command {
    Work work;
    Mark awaited;
};
struct Event {
    Mark mark = std::make_shared<bool>(true);
};
typedef std::vector<Work> Recording;

std::recursive_mutex one_at_a_time;
typedef std::lock_guard<std::recursive_mutex> Guard;
std::deque<Command> streams[STREAMS];
Recording *recording;
Event default_event;
std::map<uintptr_t, size_t> own_ranges, registered_ranges;
std::map<uintptr_t, void *> kernels_copies; /* of registered ranges */

uint64_t random_number() {
    emulated_delay_seed = (emulated_delay_seed * 6364136223846793005ull + 1442695040888963407ull) | 1;
    return emulated_delay_seed >> 33;
}
bool run_next(size_t stream) {
    if (streams[stream].empty() || (streams[stream].front().awaited && !*streams[stream].front().awaited)) {
        return false;
    }
    const Command command = streams[stream].front();
    streams[stream].pop_front();
    command.work();
    return true;
}
/* Run a stream until a condition holds. The other one runs only when this one waits for it, so it lags far behind. */
void run_until(size_t stream, const std::function<bool()> &is_done) {
    while (!is_done()) {
        if (!run_next(stream) && !run_next(1 - stream)) {
            abort(); /* a real GPU would hang */
        }
    }
}
void finish(size_t stream) {
    run_until(stream, [&] { return streams[stream].empty(); });
}
void finish_all() {
    finish(0);
    finish(1);
}
/* Now and then, let one stream get ahead. */
void run_some() {
    if (emulated_delay_seed && !emulated_is_lazy && random_number() % 16 == 0) {
        const size_t stream = random_number() % STREAMS;
        for (int left = (int)(random_number() % 64); left && run_next(stream); left--) {
        }
    }
}
int enqueue(void *stream, Work work, Mark awaited = nullptr) {
    if (recording && !stream) {
        return NOT_WHILE_CAPTURING;
    }
    streams[(size_t)stream].push_back({work, awaited});
    if (emulated_delay_seed) {
        run_some();
    } else {
        finish_all();
    }
    return 0;
}
Event &event_of(void *handle) { return handle ? *(Event *)handle : default_event; }
bool is_within(const std::map<uintptr_t, size_t> &ranges, const void *at, size_t size) {
    auto after = ranges.upper_bound((uintptr_t)at);
    return after != ranges.begin() && (--after, (uintptr_t)at + size <= after->first + after->second);
}
} // namespace

extern "C" {
int cuLaunchKernel(void *handle, unsigned x, unsigned y, unsigned z, unsigned bx, unsigned by, unsigned bz,
                   unsigned room, void *stream, void **told, void **) {
    Guard guard(one_at_a_time);
    if (emulated_failure) {
        return emulated_failure;
    }
    if (room > emulated_shared_max || bx * by * bz > 1024 || y > 65535 || z > 65535) {
        return 701;
    }
    const auto kernel = (size_t (*)(dim3, dim3, unsigned, const void *))handle;
    const std::string arguments((const char *)told[0], kernel(dim3(), dim3(), 0, nullptr));
    const Work work = [=] { kernel(dim3(x, y, z), dim3(bx, by, bz), room, arguments.data()); };
    if (recording) {
        recording->push_back(work);
        return 0;
    }
    emulated_launches++;
    return enqueue(stream, work);
}
int cuLaunchKernelEx(const uint32_t *sizes, void *kernel, void **told, void **) {
    return cuLaunchKernel(kernel, sizes[0], sizes[1], sizes[2], sizes[3], sizes[4], sizes[5], sizes[6], 0, told, 0);
}
/* Pinned memory is read when the copy runs, and other memory before the call returns. */
int cuMemcpyHtoDAsync_v2(uint64_t to, const void *from, size_t size, void *stream) {
    Guard guard(one_at_a_time);
    if (!to) {
        return INVALID;
    }
    const bool is_registered = is_within(registered_ranges, from, size);
    emulated_copies++;
    emulated_direct += is_registered * size;
    emulated_sent += emulated_watched && memmem(from, size, emulated_watched, WATCHED_BYTES);
    if (!emulated_delay_seed || is_registered || is_within(own_ranges, from, size)) {
        return enqueue(stream, [=] { memcpy((void *)to, from, size); });
    }
    const std::string content((const char *)from, size);
    return enqueue(stream, [=] { memcpy((void *)to, content.data(), size); });
}
int cuMemcpyDtoHAsync_v2(void *to, uint64_t from, size_t size, void *stream) {
    Guard guard(one_at_a_time);
    emulated_copies++;
    const int error = from ? enqueue(stream, [=] { memcpy(to, (const void *)from, size); }) : INVALID;
    if (!is_within(own_ranges, to, size)) {
        finish((size_t)stream);
    }
    return error;
}
int cuMemcpyDtoDAsync_v2(uint64_t to, uint64_t from, size_t size, void *stream) {
    Guard guard(one_at_a_time);
    return enqueue(stream, [=] { memmove((void *)to, (const void *)from, size); });
}
int cuMemsetD8Async(uint64_t to, unsigned char value, size_t size, void *stream) {
    Guard guard(one_at_a_time);
    return enqueue(stream, [=] { memset((void *)to, value, size); });
}
int cuStreamSynchronize(void *stream) {
    Guard guard(one_at_a_time);
    emulated_waits++;
    finish((size_t)stream);
    return recording ? NOT_WHILE_CAPTURING : emulated_failure;
}

int cuMemAlloc_v2(uint64_t *at, size_t size) {
    Guard guard(one_at_a_time);
    void *p;
    if (emulated_failure) {
        return emulated_failure;
    }
    if (emulated_bytes + (int64_t)size > emulated_bytes_max || posix_memalign(&p, 256, size)) {
        return NO_MEMORY;
    }
    emulated_bytes += malloc_usable_size(p);
    /* Poison the memory to expose uninitialized reads: a huge value shows in a maximum, and a NaN in a product with
     * 0. */
    memset(p, getenv("SHIM_NAN") ? 0xff : 0x7f, size);
    *at = (uint64_t)p;
    return 0;
}
int cuMemFree_v2(uint64_t at) {
    Guard guard(one_at_a_time);
    finish_all();
    emulated_bytes -= malloc_usable_size((void *)at);
    free((void *)at);
    return 0;
}
int cuMemHostAlloc(void **at, size_t size, unsigned) {
    Guard guard(one_at_a_time);
    emulated_pinned = (int64_t)size > emulated_pinned ? (int64_t)size : emulated_pinned;
    if (emulated_registered + (int64_t)size > emulated_pinned_max || posix_memalign(at, 256, size)) {
        return NO_MEMORY;
    }
    own_ranges[(uintptr_t)*at] = size;
    return 0;
}
int cuMemFreeHost(void *at) {
    Guard guard(one_at_a_time);
    finish_all();
    own_ranges.erase((uintptr_t)at);
    free(at);
    return 0;
}
int cuMemHostRegister_v2(void *at, size_t size, unsigned) {
    Guard guard(one_at_a_time);
    if (emulated_registered + (int64_t)size > emulated_pinned_max || registered_ranges.count((uintptr_t)at)) {
        return NO_MEMORY;
    }
    emulated_registered += size;
    registered_ranges[(uintptr_t)at] = size;
    return 0;
}
/* Kernels get a copy at another address, which faults beyond its last page and once the memory is unregistered. */
int cuMemHostGetDevicePointer_v2(uint64_t *there, void *at, unsigned) {
    Guard guard(one_at_a_time);
    if (!registered_ranges.count((uintptr_t)at)) {
        return INVALID;
    }
    const size_t size = registered_ranges[(uintptr_t)at];
    void *copy = mmap(nullptr, size + PAGE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    mprotect(copy, size, PROT_READ | PROT_WRITE);
    kernels_copies[(uintptr_t)at] = memcpy(copy, at, size);
    *there = (uint64_t)copy;
    return 0;
}
int cuMemHostUnregister(void *at) {
    Guard guard(one_at_a_time);
    if (kernels_copies.count((uintptr_t)at)) {
        munmap(kernels_copies[(uintptr_t)at], registered_ranges[(uintptr_t)at] + PAGE_BYTES);
        kernels_copies.erase((uintptr_t)at);
    }
    emulated_registered -= registered_ranges[(uintptr_t)at];
    registered_ranges.erase((uintptr_t)at);
    return 0;
}
int cuCtxSetCurrent(void *) { return 0; }

int cuEventCreate(void **handle, unsigned) {
    *handle = new Event;
    return 0;
}
int cuEventDestroy_v2(void *handle) {
    delete (Event *)handle;
    return 0;
}
int cuEventRecord(void *handle, void *stream) {
    Guard guard(one_at_a_time);
    const Mark mark = std::make_shared<bool>(false);
    event_of(handle).mark = mark;
    return enqueue(stream, [=] { *mark = true; });
}
int cuEventSynchronize(void *handle) {
    Guard guard(one_at_a_time);
    emulated_waits += handle != nullptr;
    emulated_event_waits += !handle;
    /* The default event is recorded on stream 0, and the host waits for the others only after uploads. */
    run_until(handle ? 1 : 0, [&] { return *event_of(handle).mark; });
    return 0;
}
int cuEventQuery(void *handle) {
    Guard guard(one_at_a_time);
    run_some();
    return *event_of(handle).mark ? 0 : NOT_READY;
}
int cuStreamWaitEvent(void *stream, void *handle, unsigned) {
    Guard guard(one_at_a_time);
    return enqueue(stream, [] {}, event_of(handle).mark);
}

/* Graphs hold only kernels. */
int cuStreamBeginCapture_v2(void *, int) {
    Guard guard(one_at_a_time);
    recording = new Recording;
    return 0;
}
int cuStreamEndCapture(void *, void **found) {
    Guard guard(one_at_a_time);
    *found = recording;
    recording = nullptr;
    return 0;
}
int cuGraphInstantiateWithFlags(void **graph, void *recorded, unsigned long long) {
    *graph = new Recording(*(Recording *)recorded);
    return 0;
}
int cuGraphLaunch(void *graph, void *stream) {
    Guard guard(one_at_a_time);
    if (emulated_failure) {
        return emulated_failure;
    }
    emulated_replays++;
    for (const Work &work : *(Recording *)graph) {
        emulated_launches++;
        emulated_replayed++;
        enqueue(stream, work);
    }
    return 0;
}
int cuGraphDestroy(void *graph) {
    delete (Recording *)graph;
    return 0;
}
int cuGraphExecDestroy(void *graph) { return cuGraphDestroy(graph); }
}
