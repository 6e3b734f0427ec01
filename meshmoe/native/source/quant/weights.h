/* The packed weight layout, and the dequantization of Q4_K, MXFP4 and the other formats.
 *
 * A *panel* interleaves the weights of 16 outputs, input by input. Quantized weights are multiplied by 8-bit inputs, 32
 * at a time. These products are integers, so the order of their sum does not matter. Each block's sum (or each half
 * block's, if it has two scales) is then scaled and accumulated in float32. Float weights are multiplied by float
 * inputs, in input order. Either way, a row's result does not depend on the size or contents of its batch. */
#pragma once
#include "math/simd.h"
#include <math.h>
#include <stddef.h>

/* The weight formats, by their usual names. A quantized panel is a sequence of groups. A group starts with a head that
 * holds the scales common to its blocks (such as Q4_K's super-block scales), followed by blocks of 32 inputs, each with
 * its own scales and codes. For the 16 outputs, 64 bytes of codes hold 4 inputs at 8 bits, 8 inputs at 4 bits, 16
 * inputs at 2 bits, or 32 at 1 bit. */
typedef enum {
    F32,
    F16,
    BF16, /* [inputs][16] */
    FP8,  /* float scales [groups][16], then E4M3 [inputs][16] */
    Q4_0,
    Q4_1,
    Q5_0,
    Q5_1,
    Q8_0,
    Q4_K,
    Q5_K,
    Q6_K,
    MXFP4,
    NVFP4,
    INT4,
    INT8, /* a float scale and a zero point for each group of inputs */
    Q2_K,
    Q3_K,
    IQ4_NL,
    IQ4_XS,
    IQ3_XXS,
    IQ3_S,
    IQ2_XXS,
    IQ2_XS,
    IQ2_S,
    IQ1_S,
    IQ1_M,
    TQ1_0,
    TQ2_0,
    AFFINE4,
    AFFINE6,
    AFFINE8, /* a float scale and a float minimum for each group of inputs */
    Q2_0,
    Q1_0
} Kind;

typedef struct {
    const uint8_t *panels;
    const float *bias;   /* [outputs], or null */
    const int32_t *perm; /* [inputs]: the input of each column (GPTQ's act-order); null for the identity */
    int64_t panel_bytes;
    int32_t kind;
    int32_t outputs;
    int32_t inputs;
    /* Inputs that share a scale, for INT4, INT8 and FP8. With other floats, each group of inputs is summed separately
     * and the sums are added in order. Only routers have several such groups, so that a GPU can split their sums. */
    int32_t group;
    float factor; /* scales all weights */
    float limit;  /* in an expert's `up`: the clamp of LIMITED_SILU, or infinity to turn any clamp off */
} Matrix;

/* 32 inputs of one row in 8 bits: x = scale q. `scaled_sum` is scale * sum[2], which the minima of weights are
 * multiplied by. */
typedef struct {
    int8_t q[32];
    float scale;
    int32_t sum[3]; /* sums of q: of each half, and of the whole block */
    float scaled_sum;
    int32_t room[3];
} Q8Block;

enum { BLOCK = 32 };
/* How far ahead weights are prefetched, in bytes. It covers the latency of memory that other cores are using too. */
enum { AHEAD = 6144 };
/* How a block's codes are stored. BITS have 1 bit, PAIRS have 2, NIBBLES have 4, and BYTES have 8. The suffixes _1 and _2 add 1 or
 * 2 high bits, stored after the low ones. In the other forms, a code is an index into a row of NUMBERS, and its highest
 * bit is the sign. */
enum { BITS, PAIRS, PAIRS_1, NIBBLES, NIBBLES_1, NIBBLES_2, BYTES, IQ1, IQ2, E2M1, IQ4, IQ3, IQ3_X };

/* The values of the codes of IQ1, IQ2 and so on, plus `zero_point`, so that all are positive. */
TABLE uint8_t NUMBERS[][16] = {
    {9, 17, 25, 0, 7, 15, 23}, /* in eighths: -1, 0 and 1, plus or minus an eighth */
    {72, 89, 107, 0, 56, 39, 21},
    {12, 13, 14, 15, 16, 18, 20, 24, 12, 11, 10, 9, 8, 6, 4, 0}, /* in units of 0.5 */
    {1, 24, 45, 63, 79, 93, 106, 118, 129, 141, 153, 166, 181, 197, 217, 241},
    {17, 19, 21, 23, 25, 27, 29, 31, 15, 13, 11, 9, 7, 5, 3, 1},
    {34, 38, 42, 46, 50, 54, 58, 63, 30, 26, 22, 18, 14, 10, 6, 1}, /* in units of 0.5 */
};

CONSTEXPR_FN int is_float(int kind) { return kind <= FP8; }
CONSTEXPR_FN int is_affine(int kind) { return kind >= AFFINE4 && kind <= AFFINE8; }
CONSTEXPR_FN int is_int(int kind) { return kind == INT4 || kind == INT8 || is_affine(kind); }
CONSTEXPR_FN int form_of(int kind) {
    switch (kind) {
    case Q1_0:
        return BITS;
    case Q2_0:
    case Q2_K:
    case IQ1_S:
    case TQ1_0:
    case TQ2_0:
        return PAIRS;
    case Q3_K:
        return PAIRS_1;
    case Q5_0:
    case Q5_1:
    case Q5_K:
        return NIBBLES_1;
    case Q6_K:
    case AFFINE6:
        return NIBBLES_2;
    case Q8_0:
    case INT8:
    case AFFINE8:
        return BYTES;
    case MXFP4:
    case NVFP4:
        return E2M1;
    case IQ4_NL:
    case IQ4_XS:
        return IQ4;
    case IQ3_XXS:
        return IQ3_X;
    case IQ3_S:
        return IQ3;
    case IQ2_XXS:
    case IQ2_XS:
    case IQ2_S:
        return IQ2;
    case IQ1_M:
        return IQ1;
    default:
        return NIBBLES;
    }
}
CONSTEXPR_FN int code_bytes(int form) {
    switch (form) {
    case BITS:
        return 64;
    case PAIRS:
        return 128;
    case PAIRS_1:
    case IQ1:
    case IQ2:
        return 192;
    case NIBBLES_1:
        return 320;
    case NIBBLES_2:
        return 384;
    case BYTES:
        return 512;
    default:
        return 256;
    }
}
CONSTEXPR_FN int scale_bytes(int kind) {
    switch (kind) {
    case Q4_1:
    case Q5_1:
        return 64;
    case MXFP4:
    case IQ4_XS:
    case IQ3_XXS:
    case IQ3_S:
    case IQ2_XXS:
    case IQ1_S:
        return 16;
    case INT4:
    case INT8:
    case TQ1_0:
    case TQ2_0:
    case AFFINE4:
    case AFFINE6:
    case AFFINE8:
    case Q2_0:
    case Q1_0:
        return 0;
    default:
        return 32;
    }
}
CONSTEXPR_FN int head_bytes(int kind) {
    switch (kind) {
    case Q2_K:
    case Q4_K:
    case Q5_K:
        return 64;
    case INT4:
    case INT8:
        return 80;
    case AFFINE4:
    case AFFINE6:
    case AFFINE8:
        return 128;
    default:
        return kind == Q3_K || kind == Q6_K || kind >= IQ4_XS ? 32 : 0;
    }
}
CONSTEXPR_FN int block_bytes(int kind) { return scale_bytes(kind) + code_bytes(form_of(kind)); }
/* Return the number of blocks that share a head. */
CONSTEXPR_FN int group_blocks(int kind, int group) {
    if (is_int(kind)) {
        return group / BLOCK;
    }
    switch (kind) {
    case Q2_0:
        return 2;
    case Q1_0:
        return 4;
    default:
        return head_bytes(kind) ? 8 : 1;
    }
}
CONSTEXPR_FN int float_bytes(int kind) { return kind == F32 ? 4 : kind == F16 || kind == BF16 ? 2 : 1; }
CONSTEXPR_FN int most_of(int form) {
    return form <= NIBBLES                      ? 15
           : form == NIBBLES_2 || form == IQ3_X ? 63
           : form == IQ2                        ? 127
           : form == BYTES || form == IQ4       ? 255
                                                : 31;
}
CONSTEXPR_FN int zero_point(int kind) { /* the offset that makes all codes non-negative */
    switch (kind) {
    case TQ1_0:
    case TQ2_0:
    case Q2_0:
    case Q1_0:
        return 1;
    case Q3_K:
        return 4;
    case Q4_0:
        return 8;
    case Q5_0:
    case IQ3_S:
    case IQ1_M:
        return 16;
    case Q6_K:
    case IQ3_XXS:
        return 32;
    case IQ2_XXS:
    case IQ2_XS:
    case IQ2_S:
        return 64;
    case Q8_0:
    case IQ4_NL:
    case IQ4_XS:
        return 128;
    case MXFP4:
    case NVFP4:
        return 12;
    default:
        return 0;
    }
}
CONSTEXPR_FN int has_min(int kind) {
    return kind == Q4_1 || kind == Q5_1 || kind == Q2_K || kind == Q4_K || kind == Q5_K || kind == IQ1_S ||
           is_int(kind);
}
CONSTEXPR_FN int scales_per_block(int kind) {
    return kind == Q2_K || kind == Q3_K || kind == Q6_K || kind == NVFP4 || kind == IQ2_XS || kind == IQ2_S ||
                   kind == IQ1_M
               ? 2
               : 1;
}

/* Unpack the codes of 8 of a block's 32 inputs for a vector of outputs: groups 2 j and 2 j + 1 of four inputs. */
INLINE_FN void codes_at(const int form, const uint8_t *q, const int j, Bytes w[2]) {
    if (form == BYTES) {
        w[0] = b_load(q + 128 * j);
        w[1] = b_load(q + 128 * j + 64);
        return;
    }
    if (form == BITS) { /* a bit becomes 0 or 2, which the zero point turns into -1 or 1 */
        const Bytes v = b_load(q);
        w[0] = b_and(j < 1 ? b_left(v, 1) : b_right(v, 2 * j - 1), 2);
        w[1] = b_and(b_right(v, 2 * j), 2);
        return;
    }
    if (form == PAIRS || code_bytes(form) == 192) {
        Bytes v = b_load(q + 64 * (j / 2));
        w[0] = b_and(b_right(v, 4 * (j % 2)), 3);
        w[1] = b_and(b_right(v, 4 * (j % 2) + 2), 3);
        if (form != PAIRS) {
            v = b_load(q + 128);
            w[0] = b_or(w[0], b_and(j < 1 ? b_left(v, 2) : b_right(v, 2 * j - 2), 4));
            w[1] = b_or(w[1], b_and(j < 1 ? b_left(v, 1) : b_right(v, 2 * j - 1), 4));
        }
        if (form == IQ1 || form == IQ2) {
            w[0] = b_look(NUMBERS[form - IQ1], w[0]);
            w[1] = b_look(NUMBERS[form - IQ1], w[1]);
        }
        return;
    }
    Bytes v = b_load(q + 64 * j);
#if defined(ON_GPU)
    if (form >= E2M1) { /* look up nibbles in place, in half the instructions */
        const uint32_t *t = (const uint32_t *)NUMBERS[form - IQ1];
        const uint32_t flipped = v ^ 0x88888888u;
        auto look_up = [&](int shift) {
            if (form != IQ4) {
                return choose_or_zero(t[0], t[1], v >> shift) + choose_or_zero(t[2], t[3], flipped >> shift);
            }
            /* These values do not fit in the seven bits that choose_or_zero() takes, but their distances from 128 do. */
            const uint32_t middle = 0x80808080u;
            return middle - choose_or_zero(middle - t[0], middle - t[1], v >> shift) +
                   choose_or_zero(t[2] - middle, t[3] - middle, flipped >> shift);
        };
        const uint32_t low = look_up(0);
        const uint32_t high = look_up(16);
        w[0] = __byte_perm(low, high, 0x6420);
        w[1] = __byte_perm(low, high, 0x7531);
        return;
    }
#endif
    w[0] = b_and(v, 15);
    w[1] = b_and(b_right(v, 4), 15);
    if (form >= E2M1) {
        w[0] = b_look(NUMBERS[form - IQ1], w[0]);
        w[1] = b_look(NUMBERS[form - IQ1], w[1]);
    }
    if (form == NIBBLES_1) {
        v = b_load(q + 256);
        w[0] = b_or(w[0], b_and(j < 2 ? b_left(v, 4 - 2 * j) : b_right(v, 2 * j - 4), 16));
        w[1] = b_or(w[1], b_and(j < 2 ? b_left(v, 3 - 2 * j) : b_right(v, 2 * j - 3), 16));
    }
    if (form == NIBBLES_2) {
        v = b_load(q + 256 + 64 * (j / 2));
        w[0] = b_or(w[0], b_and(b_left(v, j % 2 ? 0 : 4), 48));
        w[1] = b_or(w[1], b_and(j % 2 ? b_right(v, 2) : b_left(v, 2), 48));
    }
}
/* Unpack the codes of a whole block for the outputs of vector `part`: 8 groups of 4 inputs. */
INLINE_FN void codes_of(const int form, const uint8_t *q, const int part, Bytes w[8]) {
    UNROLL
    for (int j = 0; j < 4; j++) {
        codes_at(form, q + 4 * LANES * part, j, w + 2 * j);
    }
}
/* Q2_K packs a 4-bit scale and a 4-bit minimum into a byte. This extracts the high nibble in floating point, as
 * round((byte - 7.5) / 16). */
INLINE_FN Floats high_of(Floats both) {
    const Floats whole = f_set(12582912.f);
    return f_sub(f_add(f_mul(f_sub(both, f_set(7.5f)), f_set(.0625f)), whole), whole);
}
/* The scales of a block, or of one `half` of it, for the outputs from `at` on: weight = scale (code - zero_point) +
 * block_min. */
INLINE_FN Floats scale_of(const int kind, const uint8_t *head, const uint8_t *block, const int half, const int at) {
    switch (kind) {
    case Q4_K:
    case Q5_K:
        return f_mul(f_half((const void *)(head + 2 * at)), f_u8((const void *)(block + at)));
    case TQ1_0:
    case TQ2_0:
    case Q2_0:
    case Q1_0:
        return f_half((const void *)(head + 2 * at));
    case Q3_K:
    case Q6_K:
    case IQ4_XS:
    case IQ3_S:
        return f_mul(f_half((const void *)(head + 2 * at)), f_i8((const void *)(block + 16 * half + at)));
    case IQ1_S:
        return f_mul(f_half((const void *)(head + 2 * at)), f_abs(f_i8((const void *)(block + at))));
    case IQ3_XXS:
    case IQ2_XXS:
    case IQ2_XS:
    case IQ2_S:
    case IQ1_M: {
        Floats scale = f_mul(f_half((const void *)(head + 2 * at)), f_i8((const void *)(block + 16 * half + at)));
        return f_mul(scale, f_set(kind == IQ3_XXS ? .5f : .125f));
    }
    case Q2_K: {
        Floats both = f_u8((const void *)(block + 16 * half + at));
        return f_mul(f_half((const void *)(head + 2 * at)), f_fma(high_of(both), f_set(-16), both));
    }
    case MXFP4:
        return f_mul(f_e8m0((const void *)(block + at)), f_set(.5f));
    case NVFP4:
        return f_mul(f_e4m3((const void *)(block + 16 * half + at)),
                     f_set(128.f)); /* f_e4m3 returns 1/256 of the value, and codes are in units of 0.5 */
    case INT4:
    case INT8:
    case AFFINE4:
    case AFFINE6:
    case AFFINE8:
        return f_load((const float *)(const void *)head + at);
    default:
        return f_half((const void *)(block + 2 * at));
    }
}
INLINE_FN Floats block_min(const int kind, const uint8_t *head, const uint8_t *block, const int half, Floats scale,
                           const int at) {
    switch (kind) {
    case Q2_K:
        return f_mul(f_half((const void *)(head + 32 + 2 * at)), high_of(f_u8((const void *)(block + 16 * half + at))));
    case Q4_K:
    case Q5_K:
        return f_mul(f_half((const void *)(head + 32 + 2 * at)), f_u8((const void *)(block + 16 + at)));
    case IQ1_S: /* -1, plus or minus an eighth depending on the scale's sign */
        return f_sub(
            f_mul(f_mul(f_half((const void *)(head + 2 * at)), f_i8((const void *)(block + at))), f_set(.125f)), scale);
    case INT4:
    case INT8:
        return f_mul(scale, f_sub(f_set(0), f_u8((const void *)(head + 64 + at))));
    case AFFINE4:
    case AFFINE6:
    case AFFINE8:
        return f_load((const float *)(const void *)(head + 64) + at);
    default:
        return f_half((const void *)(block + 32 + 2 * at));
    }
}

/* Load a vector of float weights or KV cache entries as float32. */
INLINE_FN Floats floats_of(const int kind, const uint8_t *p) {
    return kind == F32    ? f_load((const void *)p)
           : kind == BF16 ? f_bf16((const void *)p)
           : kind == F16  ? f_half((const void *)p)
                          : f_e4m3((const void *)p);
}

/* Quantize a value to 8 bits: q = round(v * 127 / max). */
INLINE_FN float back_of(float most) { return most > 1e-30f ? 127.f / most : 0.f; }
INLINE_FN int q8_of(float v, float back) { return (int)(bits_of(v * back + 12582912.f) - 0x4b400000u); }
INLINE_FN void sum_q8(Q8Block *to, float most, int low, int high) {
    to->scale = most > 1e-30f ? most / 127.f : 0.f;
    to->scaled_sum = to->scale * (float)(low + high);
    to->sum[0] = low;
    to->sum[1] = high;
    to->sum[2] = low + high;
}
