/* The instructions that touch no memory. Where SPIR-V leaves a result undefined, it is one that no GPU would give. */
#pragma once
#include "memory.h"
#include <math.h>

#define UNDEFINED 0x5badbad15badbad1u
#define EACH(value)                                                                                                    \
    for (int l = 0; l < count * WARP; l++) {                                                                           \
        const uint64_t a = x[l], b = y[l], c = z[l];                                                                   \
        to[l] = (uint64_t)(value) & mask;                                                                              \
    }                                                                                                                  \
    return
#define SIGNED(a) ((int64_t)((a) << (64 - bits)) >> (64 - bits))
#define GLSL(name) (1 << 16 | Glsl##name)

typedef union {
    uint32_t word;
    float real;
    uint16_t half_word;
    _Float16 half;
} Number;
static float real(uint64_t bits) { return (Number){.word = bits}.real; }
static uint32_t word(float x) { return (Number){.real = x}.word; }
static float half(uint64_t bits) { return (Number){.half_word = bits}.half; }
static uint16_t half_word(float x) { return (Number){.half = x}.half_word; }
static int dot(uint32_t a, uint32_t b) {
    int sum = 0;
    for (int at = 0; at < 32; at += 8) {
        sum += (int8_t)(a >> at) * (int8_t)(b >> at);
    }
    return sum;
}

/* Compute `count` components of `to_bits` from operands whose first has `bits`. */
static void compute(int op, uint64_t *restrict to, int count, int to_bits, const uint64_t *x, int bits,
                    const uint64_t *y, const uint64_t *z) {
    const uint64_t mask = ~0ull >> (64 - to_bits);
    // clang-format off
    switch (op) {
    case OpIAdd: EACH(a + b);
    case OpISub: EACH(a - b);
    case OpIMul: EACH(a * b);
    case OpUDiv: EACH(b ? a / b : UNDEFINED);
    case OpUMod: EACH(b ? a % b : UNDEFINED);
    case OpSDiv: EACH(!SIGNED(b) ? UNDEFINED : SIGNED(b) == -1 ? -a : SIGNED(a) / SIGNED(b));
    case OpShiftLeftLogical: EACH(b < bits ? a << b : UNDEFINED);
    case OpShiftRightLogical: EACH(b < bits ? a >> b : UNDEFINED);
    case OpShiftRightArithmetic: EACH(b < bits ? SIGNED(a) >> b : UNDEFINED);
    case OpBitwiseOr: case OpLogicalOr: EACH(a | b);
    case OpBitwiseAnd: case OpLogicalAnd: EACH(a & b);
    case OpBitwiseXor: case OpLogicalNotEqual: EACH(a ^ b);
    case OpLogicalNot: EACH(~a);
    case OpBitCount: EACH(__builtin_popcountll(a));
    case OpSelect: EACH(a ? b : c);
    case OpIEqual: EACH(a == b);
    case OpINotEqual: EACH(a != b);
    case OpULessThan: EACH(a < b);
    case OpULessThanEqual: EACH(a <= b);
    case OpUGreaterThan: EACH(a > b);
    case OpUGreaterThanEqual: EACH(a >= b);
    case OpSLessThan: EACH(SIGNED(a) < SIGNED(b));
    case OpSLessThanEqual: EACH(SIGNED(a) <= SIGNED(b));
    case OpSGreaterThan: EACH(SIGNED(a) > SIGNED(b));
    case OpSGreaterThanEqual: EACH(SIGNED(a) >= SIGNED(b));
    case OpUConvert: case OpConvertUToPtr: case OpBitcast: EACH(a);
    case OpSConvert: EACH(SIGNED(a));
    case OpSDot: EACH(dot(a, b));
    case GLSL(UMin): EACH(a < b ? a : b);
    case GLSL(UMax): EACH(a > b ? a : b);
    case GLSL(SMin): EACH(SIGNED(a) < SIGNED(b) ? a : b);
    case GLSL(SMax): EACH(SIGNED(a) > SIGNED(b) ? a : b);
    case GLSL(SAbs): EACH(SIGNED(a) < 0 ? -a : a);
    case GLSL(FindILsb): EACH(__builtin_ffsll(a) - 1);
    case GLSL(FindUMsb): EACH(a ? 63 - __builtin_clzll(a) : -1);
    case OpFAdd: EACH(word(real(a) + real(b)));
    case OpFSub: EACH(word(real(a) - real(b)));
    case OpFMul: EACH(word(real(a) * real(b)));
    case GLSL(Fma): EACH(word(fmaf(real(a), real(b), real(c))));
    /* Vulkan allows these two an error of a few units in the last place. */
    case OpFDiv: EACH(word(real(a) / real(b)) + (a ? (int)(b % 5) - 2 : 0));
    case GLSL(Sqrt): EACH(word(sqrtf(real(a))) + (int)(a % 7) - 3);
    case GLSL(NMin): EACH(word(fminf(real(a), real(b))));
    case GLSL(NMax): EACH(word(fmaxf(real(a), real(b))));
    case GLSL(Floor): EACH(word(floorf(real(a))));
    case GLSL(Ceil): EACH(word(ceilf(real(a))));
    case GLSL(Trunc): EACH(word(truncf(real(a))));
    case GLSL(RoundEven): EACH(word(rintf(real(a))));
    case OpIsNan: EACH(real(a) != real(a));
    case OpFOrdEqual: EACH(real(a) == real(b));
    case OpFOrdLessThan: EACH(real(a) < real(b));
    case OpFOrdLessThanEqual: EACH(real(a) <= real(b));
    case OpFOrdGreaterThan: EACH(real(a) > real(b));
    case OpFOrdGreaterThanEqual: EACH(real(a) >= real(b));
    case OpFConvert: EACH(bits == 16 ? word(half(a)) : half_word(real(a)));
    case OpConvertSToF: EACH(word((float)SIGNED(a)));
    case OpConvertUToF: EACH(word((float)a));
    case OpConvertFToS: EACH(fabsf(real(a)) < (float)(mask / 2) ? (int64_t)real(a) : UNDEFINED);
    case OpConvertFToU: EACH(real(a) > -1 && real(a) < (float)mask ? (uint64_t)real(a) : UNDEFINED);
    default: require(0, "an unknown instruction");
    }
    // clang-format on
}
