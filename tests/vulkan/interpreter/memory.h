/* Shared and global memory that remember the latest accesses to each byte, and so find data races.
 *
 * Two accesses by different threads are ordered if a launch ends between them, or if both threads pass a barrier
 * between them that covers this kind of memory. */
#pragma once
#include "module.h"
#include <setjmp.h>

enum { WARPS_MAX = 32, SHARED_BYTES_MAX = 64 << 10, ALLOCATIONS_MAX = 1 << 14 };
enum { SHARED, GLOBAL };
enum { READ, WRITE, ATOMIC };
/* An access names its thread, or one of these and a warp if it stands for several. */
enum { IN_WARP = 1024, IN_BLOCK = IN_WARP + WARPS_MAX };

typedef struct {
    uint32_t time;
    uint16_t thread;
    uint16_t kind;
} Access;
typedef struct {
    Access read, write;
} History;
typedef struct {
    uint8_t *bytes;
    uint64_t size;
    History *history;
} Allocation;

static Allocation allocations[ALLOCATIONS_MAX], shared;
static int allocation_count;
/* The clock advances at each of these events. */
static uint32_t now = 1, launched, block_began, block_synced[2], warp_synced[2][WARPS_MAX];
static jmp_buf on_fault;
static const char *what_failed;

static void require(int condition, const char *what) {
    if (!condition) {
        what_failed = what;
        longjmp(on_fault, 1);
    }
}

int allocate(uint8_t **at, size_t size) {
    if (allocation_count == ALLOCATIONS_MAX || posix_memalign((void **)at, 256, size)) {
        return 2;
    }
    allocations[allocation_count++] = (Allocation){memset(*at, 0xff, size), size, calloc(size, sizeof(History))};
    return 0;
}
int release(uint8_t *at) {
    for (Allocation *one = allocations; one < allocations + allocation_count; one++) {
        if (one->bytes == at) {
            free(one->bytes);
            free(one->history);
            *one = allocations[--allocation_count];
            allocations[allocation_count] = (Allocation){0};
            return 0;
        }
    }
    return 1;
}
static const Allocation *allocation_at(uint64_t address) {
    static int latest;
    for (int tried = 0; tried <= allocation_count; latest = tried++) {
        if (address - (uintptr_t)allocations[latest].bytes < allocations[latest].size) {
            return allocations + latest;
        }
    }
    require(0, "an access outside all allocations");
    return 0;
}

static int warp_of(int thread) { return thread < IN_WARP ? thread / WARP : thread - IN_WARP; }
static int is_ordered(Access earlier, int memory, int thread) {
    if (earlier.time < block_began) {
        return memory == SHARED || earlier.time < launched;
    }
    return earlier.thread == thread || earlier.time < block_synced[memory] ||
           (warp_of(earlier.thread) == thread / WARP && earlier.time < warp_synced[memory][thread / WARP]);
}
/* Record an access that is concurrent with the one before, so that a later one must be ordered after both. */
static void join_access(Access *known, int memory, int thread, int kind) {
    if (is_ordered(*known, memory, thread)) {
        *known = (Access){now, thread, kind};
    } else if (known->time >= block_began) {
        *known = (Access){now, warp_of(known->thread) == thread / WARP ? IN_WARP + thread / WARP : IN_BLOCK, kind};
    }
}
/* Check an access, and return its bytes. Threads may race to write the bytes that are there already. */
static uint8_t *access_at(int memory, uint64_t address, int size, int thread, int kind, const void *written) {
    const Allocation *in = memory == SHARED ? &shared : allocation_at(address);
    const uint64_t at = memory == SHARED ? address : address - (uintptr_t)in->bytes;
    require(at < in->size && size <= in->size - at, "an access beyond the end of its memory");
    require(address % size == 0, "a misaligned access");
    for (int i = 0; i < size; i++) {
        History *h = in->history + at + i;
        const int changes = kind == ATOMIC || (kind == WRITE && in->bytes[at + i] != ((const uint8_t *)written)[i]);
        if ((kind == READ || changes) && !(kind == ATOMIC && h->write.kind == ATOMIC)) {
            require(is_ordered(h->write, memory, thread), kind == READ ? "a read races with a write" : "writes race");
        }
        require(!changes || is_ordered(h->read, memory, thread), "a write races with a read");
        if (kind == WRITE) {
            h->write = (Access){now, thread, kind};
        } else {
            join_access(kind == READ ? &h->read : &h->write, memory, thread, kind);
        }
    }
    return in->bytes + at;
}
