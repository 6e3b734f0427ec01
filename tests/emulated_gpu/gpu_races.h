/* A race detector for the emulated GPU's shared memory, like compute-sanitizer's racecheck.
 *
 * With -fsanitize=thread, the compiler calls a function before every load and store. Those functions are defined here,
 * because ThreadSanitizer's own know nothing of barriers. Two threads race if they touch the same byte with no barrier
 * between them, unless both only read or both use atomics. A shuffle is no barrier, as CUDA does not promise that it
 * orders memory. A byte that an asynchronous copy writes must not be touched until its thread has waited for it.
 *
 * The compiler does not report memmove(), or a struct that a function which is not inlined takes or returns. */
#pragma once
#include <dlfcn.h>
#include <link.h>
#include <vector>

namespace races {

enum Kind { READ, WRITE, ATOMIC, KINDS };
static const char *const KIND_NAMES[] = {"read", "write", "atomic"};

/* The accesses of one kind to a byte, since the block's last barrier. */
struct Accesses {
    uint64_t block_barriers;
    uint32_t warp_barriers;
    uint32_t lanes; /* of the latest warp, since its last barrier */
    int warp;
    bool by_several_warps;
    const void *code;
};
struct Byte {
    Accesses accesses[KINDS];
    const void *arriving_from; /* the code that started a copy to it, until its thread waits */
};
struct Copy {
    Byte *to;
    int bytes;
    int group;
};
struct Thread {
    uint32_t warp_barriers;
    int groups; /* the committed groups of copies */
    std::vector<Copy> copies;
};
struct Region {
    const uint8_t *begin;
    size_t size;
    Byte *bytes;
};

static Thread threads[FIBERS];
static uint64_t block_barriers;
static Region dynamic_region;
static Region static_region;

static UNWATCHED void print_code(const char *what, const void *code) {
    Dl_info library;
    dladdr(code, &library);
    fprintf(stderr, "  %s: addr2line -fiCe %s %#tx\n", what, library.dli_fname,
            (const char *)code - (const char *)library.dli_fbase - 1);
}
static UNWATCHED void report(const char *earlier, const void *earlier_code, Kind kind, const void *code) {
    fprintf(stderr, "shim: thread %d races in shared memory\n", fiber_now);
    print_code(earlier, earlier_code);
    print_code(KIND_NAMES[kind], code);
    abort();
}

static UNWATCHED void note(Byte *byte, Kind kind, const void *code) {
    const int warp = fiber_now / 32;
    const uint32_t lane = 1u << fiber_now % 32;
    const uint32_t warp_barriers = threads[fiber_now].warp_barriers;
    if (byte->arriving_from) {
        report("copy", byte->arriving_from, kind, code);
    }
    for (int other = 0; other < KINDS; other++) {
        const Accesses &earlier = byte->accesses[other];
        if (earlier.block_barriers != block_barriers || (other == kind && kind != WRITE)) {
            continue;
        }
        const bool by_another_lane = earlier.warp_barriers == warp_barriers && earlier.lanes & ~lane;
        if (earlier.by_several_warps || earlier.warp != warp || by_another_lane) {
            report(KIND_NAMES[other], earlier.code, kind, code);
        }
    }
    Accesses &own = byte->accesses[kind];
    const bool is_recent = own.block_barriers == block_barriers;
    const bool continues = is_recent && own.warp == warp && own.warp_barriers == warp_barriers;
    const bool by_several_warps = is_recent && (own.by_several_warps || own.warp != warp);
    own = {block_barriers, warp_barriers, continues ? own.lanes | lane : lane, warp, by_several_warps, code};
}

/* Return the record of a byte of shared memory, or NULL for any other address. */
static __forceinline__ Byte *byte_at(const void *address) {
    const size_t in_dynamic = (const uint8_t *)address - dynamic_region.begin;
    if (in_dynamic < dynamic_region.size) {
        return dynamic_region.bytes + in_dynamic;
    }
    const size_t in_static = (const uint8_t *)address - static_region.begin;
    return in_static < static_region.size ? static_region.bytes + in_static : NULL;
}
static __forceinline__ void access(const void *address, size_t size, Kind kind, const void *code) {
    Byte *const first = byte_at(address);
    for (size_t i = 0; first && i < size; i++) {
        note(first + i, kind, code);
    }
}

/* The variables that kernels declare `__shared__` are the only thread-local ones of this library. */
static thread_local uint8_t beside_shared_variables;
static int find_shared_variables(dl_phdr_info *library, size_t, void *known) {
    const uint8_t *const begin = (const uint8_t *)library->dlpi_tls_data;
    for (int i = 0; i < library->dlpi_phnum; i++) {
        const size_t size = library->dlpi_phdr[i].p_memsz;
        if (library->dlpi_phdr[i].p_type == PT_TLS && (size_t)((const uint8_t *)known - begin) < size) {
            static Byte *const bytes = (Byte *)calloc(size, sizeof(Byte));
            static_region = {begin, size, bytes};
            return 1;
        }
    }
    return 0;
}

static void begin_grid(const uint8_t *dynamic_smem, size_t size) {
    static Byte *const bytes = (Byte *)calloc(SMEM_BYTES_MAX, sizeof(Byte));
    dynamic_region = {dynamic_smem, size, bytes};
    dl_iterate_phdr(find_shared_variables, &beside_shared_variables);
}
static void pass_block_barrier(void) { block_barriers++; }
static void pass_warp_barrier(void) { threads[fiber_now].warp_barriers++; }

/* Follows the copy's store, which the emulator makes at once. */
static UNWATCHED void start_copy(const void *to, int bytes) {
    Thread &thread = threads[fiber_now];
    Byte *const first = byte_at(to);
    for (int i = 0; i < bytes; i++) {
        first[i].arriving_from = __builtin_return_address(0);
    }
    thread.copies.push_back({first, bytes, thread.groups});
}
static void commit_copies(void) { threads[fiber_now].groups++; }
/* A copy may have stored its bytes at any time until now, so other threads need a barrier after this wait. */
static UNWATCHED void wait_for_copies(int groups_left) {
    Thread &thread = threads[fiber_now];
    auto copy = thread.copies.begin();
    for (; copy != thread.copies.end() && copy->group < thread.groups - groups_left; copy++) {
        for (Byte *byte = copy->to; byte < copy->to + copy->bytes; byte++) {
            const void *const code = byte->arriving_from;
            byte->arriving_from = NULL;
            note(byte, WRITE, code);
        }
    }
    thread.copies.erase(thread.copies.begin(), copy);
}
/* A thread that ends has not waited, so its copies stay in flight until the whole block ends. */
static UNWATCHED void end_block(void) {
    for (Thread &thread : threads) {
        for (const Copy &copy : thread.copies) {
            for (int i = 0; i < copy.bytes; i++) {
                copy.to[i].arriving_from = NULL;
            }
        }
        thread.copies.clear();
        thread.warp_barriers = 0;
    }
}

} // namespace races

#define HOOK extern "C" UNWATCHED __attribute__((visibility("hidden")))
#define HOOKS_OF_SIZE(size)                                                                                            \
    HOOK void __tsan_read##size(void *at) { races::access(at, size, races::READ, __builtin_return_address(0)); }       \
    HOOK void __tsan_write##size(void *at) { races::access(at, size, races::WRITE, __builtin_return_address(0)); }
HOOKS_OF_SIZE(1)
HOOKS_OF_SIZE(2)
HOOKS_OF_SIZE(4)
HOOKS_OF_SIZE(8)
HOOKS_OF_SIZE(16)
HOOK void __tsan_read_range(void *at, long size) { races::access(at, size, races::READ, __builtin_return_address(0)); }
HOOK void __tsan_write_range(void *at, long size) {
    races::access(at, size, races::WRITE, __builtin_return_address(0));
}
HOOK void __tsan_init(void) {}

/* The compiler leaves memcpy() and memset() to ThreadSanitizer's library. */
static UNWATCHED void *watched_memcpy(void *to, const void *from, size_t size) {
    races::access(from, size, races::READ, __builtin_return_address(0));
    races::access(to, size, races::WRITE, __builtin_return_address(0));
    return memcpy(to, from, size);
}
static UNWATCHED void *watched_memset(void *to, int value, size_t size) {
    races::access(to, size, races::WRITE, __builtin_return_address(0));
    return memset(to, value, size);
}
#define memcpy watched_memcpy
#define memset watched_memset
#undef __shared__
#define __shared__ static thread_local
