/* Runs the translator's SPIR-V as a GPU with subgroups of 32 threads would, and refuses what Vulkan leaves undefined:
 * data races, accesses that are misaligned or out of bounds, and shuffles or barriers that some threads miss.
 *
 * The threads of a subgroup run together, under a mask. The translator lays blocks out in the order of their nesting,
 * so running the first block that any thread waits for makes them meet again where a GPU's would. */
#include "arithmetic.h"
#include <stdio.h>

enum { WORKGROUP_ID = 26, SUBGROUP_ID = 40, SUBGROUP_LANE = 41 };
enum { WORKGROUP_SCOPE = 2, ORDERS_BUFFERS = 0x40, ORDERS_SHARED = 0x100, UNIFORM_BYTES = 2048 };
#define ALL 0xffffffffu
#define FOR_ACTIVE(l) for (uint32_t left_ = warp->active, l; left_ && (l = __builtin_ctz(left_), 1); left_ &= left_ - 1)

typedef struct {
    int number;
    Lanes *registers;
    uint32_t *waiting; /* for each block, the threads that have branched to it */
    uint32_t active;
    int block;
    const uint32_t *at; /* the next instruction */
} Warp;

static Module *m;
static uint8_t uniforms[UNIFORM_BYTES];
static uint32_t block_index[3];
static int instruction_at;
char fault[256];

static Lanes *value(const Warp *warp, uint32_t id) {
    return (m->ids[id].is_constant ? m->constants : warp->registers) + m->ids[id].slot;
}
static int storage_of(uint32_t pointer) { return type_of(m, pointer)->words[2]; }

/* -- memory: a pointer is an address, an offset in bytes, or the number of a register ------------------------------ */

static void point(const Warp *warp, const uint32_t *w) {
    const Id *element = m->ids + m->ids[w[1]].words[3];
    const Id *variable = m->ids + w[3];
    const uint64_t *index = *value(warp, w[length_of(w) - 1]);
    const int is_local = storage_of(w[2]) == FUNCTION;
    FOR_ACTIVE(l) {
        require(!is_local || index[l] < variable->count, "an index beyond a local array");
        value(warp, w[2])[0][l] = is_local ? variable->slot + index[l] : index[l] * element->count * element->bits / 8;
    }
}
static uint64_t built_in(const Warp *warp, int which, int axis, int lane) {
    require(which == WORKGROUP_ID || which == SUBGROUP_ID || which == SUBGROUP_LANE, "an unknown built-in variable");
    return which == WORKGROUP_ID ? block_index[axis] : which == SUBGROUP_ID ? warp->number : lane;
}
/* Load or store the register `id`. */
static void move(const Warp *warp, uint32_t pointer, uint32_t id, int kind) {
    const int storage = storage_of(pointer);
    const int count = m->ids[id].count;
    const int each = m->ids[id].bits / 8;
    const int is_variable = op_of(m->ids[pointer].words) == OpVariable;
    const uint64_t *address = *value(warp, pointer);
    Lanes *own = value(warp, id);
    FOR_ACTIVE(l) {
        uint8_t bytes[16];
        if (storage == FUNCTION) {
            uint64_t *there = warp->registers[is_variable ? m->ids[pointer].slot : address[l]] + l;
            *(kind == READ ? *own + l : there) = kind == READ ? *there : own[0][l];
            continue;
        }
        for (int i = 0; i < count && kind == WRITE; i++) {
            memcpy(bytes + i * each, own[i] + l, each);
        }
        require(storage != UNIFORM || (kind == READ && address[l] < UNIFORM_BYTES), "an access beyond the arguments");
        uint8_t *there =
            storage == INPUT || storage == UNIFORM
                ? uniforms + (storage == UNIFORM ? address[l] : 0)
                : access_at(storage == PHYSICAL, address[l], count * each, WARP * warp->number + l, kind, bytes);
        if (kind == WRITE) {
            memcpy(there, bytes, count * each);
        }
        for (int i = 0; i < count && kind == READ; i++) {
            own[i][l] = storage == INPUT ? built_in(warp, m->ids[pointer].decoration, i, l) : 0;
            memcpy(own[i] + l, there + i * each, storage == INPUT ? 0 : each);
        }
    }
}
static void add_atomically(const Warp *warp, const uint32_t *w) {
    FOR_ACTIVE(l) {
        uint32_t *there = (uint32_t *)access_at(storage_of(w[3]) == PHYSICAL, value(warp, w[3])[0][l], 4,
                                                WARP * warp->number + l, ATOMIC, 0);
        value(warp, w[2])[0][l] = *there;
        *there += value(warp, w[6])[0][l];
    }
}

/* -- subgroups ----------------------------------------------------------------------------------------------------- */

static void exchange(const Warp *warp, const uint32_t *w) {
    const int op = op_of(w);
    const uint64_t *x = *value(warp, w[op == OpGroupNonUniformIAdd || op == OpGroupNonUniformUMax ? 5 : 4]);
    const uint64_t *last = *value(warp, w[length_of(w) - 1]);
    uint32_t all = op == OpGroupNonUniformBroadcastFirst ? x[__builtin_ctz(warp->active)] : 0;
    require(warp->active == ALL || op == OpGroupNonUniformBroadcastFirst, "some threads miss a subgroup operation");
    for (int l = 0; l < WARP; l++) {
        all += op == OpGroupNonUniformIAdd ? x[l] : op == OpGroupNonUniformBallot ? x[l] << l : 0;
        all = op == OpGroupNonUniformUMax && x[l] > all ? x[l] : all;
    }
    for (int l = 0; l < WARP; l++) {
        const int in_quad = op == OpGroupNonUniformQuadBroadcast;
        const uint64_t from = op == OpGroupNonUniformShuffleXor ? l ^ last[l] : last[l] + in_quad * (l & ~3);
        const int shuffles = in_quad || op == OpGroupNonUniformShuffle || op == OpGroupNonUniformShuffleXor;
        value(warp, w[2])[0][l] = !shuffles ? all : from < WARP ? x[from] : (uint32_t)UNDEFINED;
    }
}
/* Return the place of a matrix's element among the threads' registers. It is one that no kernel can have assumed. */
static uint64_t *element_of(const Warp *warp, uint32_t id, int row, int column) {
    const int at = (row * constant(m, type_of(m, id)->words[5]) + column) * 37 % (m->ids[id].count * WARP);
    return *value(warp, id) + at;
}
/* `place` has the ids of the layout and of the stride. */
static void move_matrix(const Warp *warp, uint32_t pointer, uint32_t id, const uint32_t *place, int kind) {
    const uint32_t *type = type_of(m, id)->words;
    const Id *pointee = m->ids + type_of(m, pointer)->words[3];
    const uint64_t *start = *value(warp, pointer);
    const uint64_t pitch_bytes = value(warp, place[1])[0][0] * pointee->count * pointee->bits / 8;
    const int rows = constant(m, type[4]);
    const int columns = constant(m, type[5]);
    const int by_columns = constant(m, place[0]);
    const int each = m->ids[id].bits / 8;
    require(warp->active == ALL, "some threads miss a matrix operation");
    FOR_ACTIVE(l) { require(start[l] == start[0], "the threads disagree on a matrix's address"); }
    for (int i = 0; i < rows * columns; i++) {
        const int row = i / columns;
        const int column = i % columns;
        const uint64_t at =
            *start + (by_columns ? column * pitch_bytes + row * each : row * pitch_bytes + column * each);
        uint64_t *own = element_of(warp, id, row, column);
        uint8_t *there = access_at(SHARED, at, each, WARP * warp->number + (own - *value(warp, id)) % WARP, kind, own);
        *own = kind == READ ? 0 : *own;
        memcpy(kind == READ ? (void *)own : there, kind == READ ? (void *)there : own, each);
    }
}
static void multiply_matrices(const Warp *warp, const uint32_t *w) {
    const uint32_t *left = type_of(m, w[3])->words;
    const int columns = constant(m, type_of(m, w[4])->words[5]);
    const int depth = constant(m, left[5]);
    const int is_whole = m->ids[w[3]].bits == 8;
    require(warp->active == ALL, "some threads miss a matrix operation");
    for (int i = 0; i < constant(m, left[4]) * columns; i++) {
        uint64_t sum = *element_of(warp, w[5], i / columns, i % columns);
        for (int k = 0; k < depth; k++) {
            const uint64_t a = *element_of(warp, w[3], i / columns, k);
            const uint64_t b = *element_of(warp, w[4], k, i % columns);
            sum = is_whole ? (uint32_t)(sum + (int8_t)a * (int8_t)b) : word(fmaf(half(a), half(b), real(sum)));
        }
        *element_of(warp, w[2], i / columns, i % columns) = sum;
    }
}

/* -- running ------------------------------------------------------------------------------------------------------- */

static void reinterpret(const Warp *warp, const uint32_t *w) {
    const Id *to = m->ids + w[2];
    const Id *from = m->ids + w[3];
    for (int l = 0; l < WARP; l++) {
        uint64_t all = 0;
        for (int i = 0; i < from->count; i++) {
            all |= value(warp, w[3])[i][l] << i * from->bits;
        }
        for (int i = 0; i < to->count; i++) {
            value(warp, w[2])[i][l] = all >> i * to->bits & ~0ull >> (64 - to->bits);
        }
    }
}
static void calculate(const Warp *warp, const uint32_t *w) {
    const int is_extended = op_of(w) == OpExtInst;
    const uint32_t *in = w + (is_extended ? 5 : 3);
    const int count = op_of(w) == OpSDot ? 2 : w + length_of(w) - in;
    compute(is_extended ? 1 << 16 | w[4] : op_of(w), *value(warp, w[2]), m->ids[w[2]].count, m->ids[w[2]].bits,
            *value(warp, in[0]), m->ids[in[0]].bits, *value(warp, in[count > 1]), *value(warp, in[count - 1]));
}
static void enter(Warp *warp, int block) {
    for (warp->block = block; !warp->waiting[warp->block];) {
        warp->block++;
    }
    warp->active = warp->waiting[warp->block];
    warp->waiting[warp->block] = 0;
    warp->at = m->blocks[warp->block];
}
static void branch(Warp *warp, uint32_t taken, uint32_t yes, uint32_t no) {
    const int target = m->ids[yes].block;
    warp->waiting[target] |= warp->active & taken;
    warp->waiting[m->ids[no].block] |= warp->active & ~taken;
    enter(warp, target <= warp->block && warp->waiting[target] ? target : warp->block + 1);
}
static void pass_barrier(uint32_t semantics, uint32_t *of_shared, uint32_t *of_global) {
    now++;
    *of_shared = constant(m, semantics) & ORDERS_SHARED ? now : *of_shared;
    *of_global = constant(m, semantics) & ORDERS_BUFFERS ? now : *of_global;
}
static const uint32_t *run(Warp *warp);
static void call(const Warp *warp, const uint32_t *w) {
    Warp callee = *warp;
    const uint32_t *parameter = m->ids[w[3]].words;
    for (int i = 4; i < length_of(w); i++) {
        parameter += length_of(parameter);
        memcpy(value(warp, parameter[2]), value(warp, w[i]), sizeof(Lanes));
    }
    callee.waiting[m->ids[w[3]].block] = warp->active;
    enter(&callee, m->ids[w[3]].block);
    memcpy(value(warp, w[2]), value(warp, run(&callee)[1]), sizeof(Lanes));
}
/* Run a subgroup until its function ends or it reaches a barrier of the block, and return that instruction. */
static const uint32_t *run(Warp *warp) {
    for (;;) {
        const uint32_t *w = warp->at;
        uint32_t taken = 0;
        warp->at += length_of(w);
        instruction_at = m->end - w;
        switch (op_of(w)) {
        case OpLabel:
        case OpLoopMerge:
        case OpSelectionMerge:
        case OpMemoryBarrier:
            break;
        case OpVariable:
            memset(value(warp, w[2]), 0, sizeof(Lanes) * m->ids[w[2]].count);
            break;
        case OpReturn:
        case OpReturnValue:
            return w;
        case OpBranch:
            branch(warp, ALL, w[1], w[1]);
            break;
        case OpBranchConditional:
            FOR_ACTIVE(l) { taken |= value(warp, w[1])[0][l] << l; }
            branch(warp, taken, w[2], w[3]);
            break;
        case OpControlBarrier:
            require(warp->active == ALL, "some threads miss a barrier");
            if (constant(m, w[1]) == WORKGROUP_SCOPE) {
                return w;
            }
            pass_barrier(w[3], warp_synced[SHARED] + warp->number, warp_synced[GLOBAL] + warp->number);
            break;
        case OpFunctionCall:
            call(warp, w);
            break;
        case OpAccessChain:
            point(warp, w);
            break;
        case OpLoad:
            move(warp, w[3], w[2], READ);
            break;
        case OpStore:
            move(warp, w[1], w[2], WRITE);
            break;
        case OpAtomicIAdd:
            add_atomically(warp, w);
            break;
        case OpCompositeConstruct:
            for (int i = 3; i < length_of(w); i++) {
                memcpy(value(warp, w[2]) + i - 3, value(warp, w[i]), sizeof(Lanes));
            }
            break;
        case OpCompositeExtract:
            memcpy(value(warp, w[2]), value(warp, w[3]) + w[4], sizeof(Lanes));
            break;
        case OpCompositeInsert:
            memcpy(value(warp, w[2]), value(warp, w[4]), sizeof(Lanes) * m->ids[w[2]].count);
            memcpy(value(warp, w[2]) + w[5], value(warp, w[3]), sizeof(Lanes));
            break;
        case OpGroupNonUniformBroadcastFirst ... OpGroupNonUniformQuadBroadcast:
            exchange(warp, w);
            break;
        case OpCooperativeMatrixLoadKHR:
            move_matrix(warp, w[3], w[2], w + 4, READ);
            break;
        case OpCooperativeMatrixStoreKHR:
            move_matrix(warp, w[1], w[2], w + 3, WRITE);
            break;
        case OpCooperativeMatrixMulAddKHR:
            multiply_matrices(warp, w);
            break;
        default:
            (op_of(w) == OpBitcast && m->ids[w[2]].count != m->ids[w[3]].count ? reinterpret : calculate)(warp, w);
        }
    }
}
static void run_block(Warp *warps, int count) {
    block_began = ++now;
    memset(shared.bytes, 0xff, shared.size);
    for (Warp *warp = warps; warp < warps + count; warp++) {
        warp->waiting[m->ids[m->entry].block] = ALL;
        enter(warp, m->ids[m->entry].block);
    }
    for (;;) {
        const uint32_t *stop = run(warps);
        for (Warp *warp = warps + 1; warp < warps + count; warp++) {
            require(run(warp) == stop, "some subgroups miss a barrier");
        }
        if (op_of(stop) == OpReturn) {
            return;
        }
        pass_barrier(stop[3], block_synced + SHARED, block_synced + GLOBAL);
    }
}
/* The driver's function. After an error, `fault` says what has happened. */
int launch(Module *module, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned threads_y, unsigned threads_z,
           unsigned shared_bytes, void *stream, void **arguments, void **more) {
    static uint8_t shared_memory[SHARED_BYTES_MAX];
    static History shared_history[SHARED_BYTES_MAX];
    static Lanes *registers;
    static size_t register_count;
    static Warp warps[WARPS_MAX];
    m = module;
    if (setjmp(on_fault)) {
        snprintf(fault, sizeof fault, "%s: %s, %d words before the end", m->name, what_failed, instruction_at);
        return 700;
    }
    shared = (Allocation){shared_memory, m->shared_bytes + shared_bytes, shared_history};
    require(shared.size <= SHARED_BYTES_MAX && threads % WARP == 0 && threads <= WARP * WARPS_MAX, "a bad launch");
    if (register_count < (size_t)m->slots * threads / WARP) {
        register_count = (size_t)m->slots * threads / WARP;
        free(registers);
        registers = calloc(register_count, sizeof(Lanes));
    }
    for (int i = 0; i < threads / WARP; i++) {
        free(warps[i].waiting);
        warps[i] = (Warp){i, registers + (size_t)i * m->slots, calloc(m->block_count, sizeof(uint32_t))};
    }
    for (int l = 0; l < WARP; l++) {
        m->constants[m->ids[m->threads].slot][l] = threads;
    }
    memcpy(uniforms, &m->tables, 8);
    memcpy(uniforms + BLOCKS_AT, (uint32_t[]){x, y, z}, 12);
    memcpy(uniforms + HEADER_BYTES, *arguments, m->argument_bytes);
    launched = ++now;
    for (uint64_t at = 0; at < (uint64_t)x * y * z; at++) {
        memcpy(block_index, (uint32_t[]){at % x, at / x % y, at / x / y}, sizeof block_index);
        run_block(warps, threads / WARP);
    }
    return 0;
}
