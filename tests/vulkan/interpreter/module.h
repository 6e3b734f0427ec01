/* Reads a SPIR-V module as the translator writes it. The opcodes are in the generated opcodes.h. */
#pragma once
#include "opcodes.h"
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

enum { WARP = 32, HEADER_WORDS = 5, BUILT_IN = 11, SPEC_ID = 1 };
enum { INPUT = 1, UNIFORM = 2, WORKGROUP = 4, FUNCTION = 7, PHYSICAL = 5349 };

/* One number for each thread of a subgroup. A vector, an array or a matrix is several of these in a row. */
typedef uint64_t Lanes[WARP];

typedef struct {
    const uint32_t *words; /* the instruction that defines it */
    int bits;              /* of each component */
    int count;             /* of components */
    int slot;              /* among a subgroup's registers, or for a constant among the module's */
    int is_constant;
    int decoration; /* the number of a built-in variable */
    int block;      /* of a label, or the first one of a function */
} Id;
typedef struct {
    Id *ids;
    Lanes *constants;
    const uint32_t **blocks; /* their labels */
    const uint32_t *end;
    int slots, block_count;
    int entry, threads; /* the ids of the kernel and of its block size */
    uint64_t tables;
    int argument_bytes, shared_bytes;
    char name[64];
} Module;

static int op_of(const uint32_t *words) { return words[0] & 0xffff; }
static int length_of(const uint32_t *words) { return words[0] >> 16; }
static const Id *type_of(const Module *m, uint32_t id) { return m->ids + m->ids[id].words[1]; }
static int constant(const Module *m, uint32_t id) { return (int)m->constants[m->ids[id].slot][0]; }

static void read_type(Module *m, const uint32_t *w) {
    Id *type = m->ids + w[1];
    const int op = op_of(w);
    *type = (Id){w, op == OpTypeInt || op == OpTypeFloat ? (int)w[2] : op == OpTypeBool ? 1 : 64, 1};
    if (op == OpTypeVector || op == OpTypeCooperativeMatrixKHR || op == OpTypeArray) {
        type->bits = m->ids[w[2]].bits;
        type->count = op == OpTypeVector  ? (int)w[3]
                      : op == OpTypeArray ? constant(m, w[3])
                                          : constant(m, w[4]) * constant(m, w[5]) / WARP;
    }
}
static void read_result(Module *m, const uint32_t *w, int is_constant, int *constant_slots) {
    const int op = op_of(w);
    const Id *type = op == OpVariable && w[3] != WORKGROUP ? m->ids + m->ids[w[1]].words[3] : m->ids + w[1];
    Id *id = m->ids + w[2];
    int *slots = is_constant ? constant_slots : &m->slots;
    *id = (Id){w, type->bits, type->count, *slots, is_constant, id->decoration, m->block_count};
    *slots += id->count;
    if (!is_constant) {
        return;
    }
    const uint64_t value = op == OpUndef       ? 0x7fbadbad7fbadbadu >> (64 - id->bits) | 1
                           : op != OpConstant  ? op == OpConstantTrue
                           : length_of(w) == 5 ? w[3] | (uint64_t)w[4] << 32
                                               : w[3];
    m->constants = realloc(m->constants, sizeof(Lanes) * *slots);
    for (int i = 0; i < id->count * WARP; i++) {
        m->constants[id->slot + i / WARP][i % WARP] = value;
    }
}
Module *load_module(const char *name, const void *code, int bytes, uint64_t tables, int argument_bytes,
                    int shared_bytes) {
    Module *m = calloc(1, sizeof *m);
    const uint32_t *w = memcpy(malloc(bytes), code, bytes);
    int constant_slots = 0;
    int is_in_functions = 0;
    *m = (Module){.ids = calloc(w[3], sizeof(Id)),
                  .blocks = calloc(w[3], sizeof(void *)),
                  .end = w + bytes / 4,
                  .tables = tables,
                  .argument_bytes = argument_bytes,
                  .shared_bytes = shared_bytes};
    strncpy(m->name, name, sizeof m->name - 1);
    for (w += HEADER_WORDS; w < m->end; w += length_of(w)) {
        const int op = op_of(w);
        is_in_functions |= op == OpFunction;
        if (op == OpEntryPoint) {
            m->entry = w[2];
        } else if (op == OpDecorate && w[2] == SPEC_ID && w[3] == 0) {
            m->threads = w[1];
        } else if (op == OpDecorate && w[2] == BUILT_IN) {
            m->ids[w[1]].decoration = w[3];
        } else if (op == OpLabel) {
            m->ids[w[1]].block = m->block_count;
            m->blocks[m->block_count++] = w;
        } else if ((op >= OpTypeVoid && op <= OpTypeFunction) || op == OpTypeCooperativeMatrixKHR) {
            read_type(m, w);
        } else {
            switch (op) {
            case OpCapability:
            case OpExtension:
            case OpExtInstImport:
            case OpMemoryModel:
            case OpExecutionMode:
            case OpDecorate:
            case OpMemberDecorate:
            case OpFunctionEnd:
            case OpStore:
            case OpCooperativeMatrixStoreKHR:
            case OpControlBarrier:
            case OpMemoryBarrier:
            case OpLoopMerge ... OpSelectionMerge:
            case OpBranch ... OpReturnValue:
                break;
            default:
                read_result(m, w, !is_in_functions && op != OpVariable, &constant_slots);
            }
        }
    }
    return m;
}
