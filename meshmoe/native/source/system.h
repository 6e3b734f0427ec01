/* What the C library needs from the operating system beyond standard C: aligned memory, a clock and threads. */
#pragma once
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum {
    /* The default is 512 KiB on macOS, and single frames of the kernels take most of that. */
    THREAD_STACK_BYTES = 8 << 20,
};

/* new_zeroed returns zeroed memory that is aligned to 64 bytes, or 0; free_zeroed releases it.
 * now_ns reads the clock of Python's time.perf_counter(), because the relay passes its times to Python. */
#if defined(_WIN32)

#include <malloc.h>

/* Declared here, because windows.h defines thousands of common words as macros. */
__declspec(dllimport) int __stdcall QueryPerformanceCounter(int64_t *count);
__declspec(dllimport) int __stdcall QueryPerformanceFrequency(int64_t *per_s);

static void *new_zeroed(size_t bytes) {
    void *found = _aligned_malloc(bytes, 64);
    return found ? memset(found, 0, bytes) : 0;
}
static void free_zeroed(void *memory) { _aligned_free(memory); }

static int64_t now_ns(void) {
    int64_t count, per_s;
    QueryPerformanceCounter(&count);
    QueryPerformanceFrequency(&per_s);
    return count / per_s * 1000000000 + count % per_s * 1000000000 / per_s;
}

#else

static void *new_zeroed(size_t bytes) {
    void *found = 0;
    if (posix_memalign(&found, 64, bytes)) {
        return 0;
    }
#if defined(__GLIBC__)
    /* Allocations above 32 MiB come as fresh zero pages, most of which are never touched when a GPU computes. */
    if (bytes >= 33 << 20) {
        return found;
    }
#endif
    return memset(found, 0, bytes);
}
static void free_zeroed(void *memory) { free(memory); }

static int64_t now_ns(void) {
    struct timespec t;
#if defined(__APPLE__)
    clock_gettime(CLOCK_UPTIME_RAW, &t); /* mach_absolute_time; CLOCK_MONOTONIC would also count sleep */
#else
    clock_gettime(CLOCK_MONOTONIC, &t);
#endif
    return t.tv_sec * 1000000000LL + t.tv_nsec;
}

#endif

/* Like pthread_create, with a stack that is large enough on every system. */
static int start_thread(pthread_t *thread, void *(*run)(void *), void *argument) {
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, THREAD_STACK_BYTES);
    const int failed = pthread_create(thread, &attributes, run, argument);
    pthread_attr_destroy(&attributes);
    return failed;
}
