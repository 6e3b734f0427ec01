/* Integer attention: the formulas and the KV cache layout that CPUs and GPUs share.
 *
 * Queries, keys, values and softmax weights are rounded to integer codes times a step. The codes are so small that no
 * partial sum of q k, or of weights times values, exceeds 2^24. Such sums are exact in float32 and in int32, in any
 * order. Float16 tensor cores, integer SIMD and a plain loop therefore give the same bits.
 *
 * Every KV cache but a float32 one is computed this way. docs/decisions/integer-attention.md has the reasons. */
#pragma once
#include "math/numbers.h"

enum {
    CODE_CHUNK = 128,     /* positions that share one exact sum, counted from the start of the sequence */
    NORM_CODES = 4080,    /* the norm of a query or key before rounding. After it, two norms multiply to below 2^24 */
    Q8_NORM_CODES = 3840, /* the same for a Q8_0 key, whose rounding adds more */
    KEY_CODES = 2032,     /* the largest code of a query or key */
    VALUE_CODES = 1016,   /* the largest code of a value */
    WEIGHT_CODES = 16368, /* the sum of a chunk's weights. None may round to 2^14: tensor cores would drop a bit */
    LOWEST_POWER = -60    /* no softmax weight is below 2^this, which keeps subnormal floats away */
};
#define LOG2_E 1.44269504f
#define NOTHING_SEEN (-4194304.f) /* the top score of a chunk in which a query sees no position */

/* -- the KV cache -------------------------------------------------------------------------------------------------- */

/* A layer's part of a page is [kv heads][32] records, one for each head and position:
 *
 *     key codes, value codes     each padded with zeros to code_dims()
 *     key step, value step       float32
 *     multipliers                Q8_0 only: a byte for each 32 codes, the key's first
 *     zeros                      up to a multiple of 16 bytes
 *
 * A 16-bit code is a sign bit and a magnitude. Read as a float16, the same bits are the code times 2^-24. A Q8_0 code
 * is an int8 times its block's multiplier. In latent attention, the value is the latent and the key is the RoPE key. */
CONSTEXPR_FN int code_dims(int dtype, int d) { return dtype == Q8_0 ? (d + 31) / 32 * 32 : (d + 15) / 16 * 16; }
CONSTEXPR_FN int value_codes_at(int dtype, int key_dim) { return code_dims(dtype, key_dim) * (dtype == Q8_0 ? 1 : 2); }
CONSTEXPR_FN int steps_at(int dtype, int key_dim, int value_dim) {
    return value_codes_at(dtype, key_dim) + value_codes_at(dtype, value_dim);
}
CONSTEXPR_FN int record_bytes(int dtype, int key_dim, int value_dim) {
    const int codes = steps_at(dtype, key_dim, value_dim);
    return codes + (8 + (dtype == Q8_0 ? codes / BLOCK : 0) + 15) / 16 * 16;
}

/* -- rounding a vector --------------------------------------------------------------------------------------------- */

/* Return the step of a vector. `squares` is its sum_of_squares(), or 0 for a value that is never a key. `most` is its
 * largest magnitude, compared as bits so that a NaN wins and reaches the output. */
INLINE_FN float step_of(float squares, int norm_codes, float most, int most_codes) {
    const float by_norm = sqrtf(squares) * (1.f / (float)norm_codes);
    const float by_most = most * (1.f / (float)most_codes);
    const float step = by_norm > by_most ? by_norm : by_most;
    return step < 0x1p-40f ? 0x1p-40f : step;
}
/* Round to the nearest integer, with ties to even. |x| must be below 2^22. */
INLINE_FN int nearest(float x) { return (int)(bits_of(x + 12582912.f) - 0x4b400000u); }
/* Return the 16 bits that store a code. */
INLINE_FN uint16_t code_bits(int code) { return (uint16_t)(code < 0 ? 0x8000 - code : code); }
/* Return the multiplier of a Q8_0 block, whose largest magnitude is `most` steps. */
INLINE_FN int multiplier_of(float most, int most_codes) {
    const float below = most * (1.f / 127.f);
    return below < (float)(most_codes / 127) ? (int)below + 1 : most_codes / 127;
}

/* -- softmax, in base 2 -------------------------------------------------------------------------------------------- */

/* 2^(score - top) for an integer top >= score. The polynomial's relative error is 1e-4, below that of a float16. */
INLINE_FN float weight_of(float score, float top) {
    const float shift = 12583039.f - top; /* 1.5 * 2^23, which rounds to an integer, plus the exponent's bias */
    const float lowest = top + (float)LOWEST_POWER;
#if __CUDA_ARCH__ >= 800
    float x;
    asm("max.NaN.f32 %0, %1, %2;" : "=f"(x) : "f"(score), "f"(lowest));
#else
    const float x = score < lowest ? lowest : score;
#endif
    const float whole = x + shift;
    const float f = x - (whole - shift);
    const float p = fma_one(fma_one(fma_one(0.05500893f, f, 0.24221096f), f, 0.69328293f), f, 1.f);
    return p * float_of(bits_of(whole) << 23);
}
/* Add the 16 lanes of a sum over a chunk, in an order that suits the fragments of tensor cores. */
INLINE_FN float chunk_sum(const float *lanes) {
    float s[8];
    for (int i = 0; i < 8; i++) {
        s[i] = lanes[i] + lanes[i + 8];
    }
    return ((s[0] + s[1]) + (s[2] + s[3])) + ((s[4] + s[5]) + (s[6] + s[7]));
}
/* A position's size is its weight times its value's step. Return the factor from sizes to codes, given their sum. */
INLINE_FN float codes_per_size(float sizes) { return (float)WEIGHT_CODES / (sizes + 0x1p-90f); }
/* Round to the nearest integer that a float16 can hold, as converting x times 2^-24 to float16 does. */
INLINE_FN float weight_code(float x) {
    const float binade = float_of(bits_of(x) & 0x7f800000u);
    const float shift = (binade > 1024.f ? binade : 1024.f) * 8192.f;
    return (x + shift) - shift;
}

/* 2^n for an integer n <= 0, or 0 below LOWEST_POWER. */
INLINE_FN float power_of(float n) { return n >= (float)LOWEST_POWER ? float_of((uint32_t)((int)n + 127) << 23) : 0.f; }
/* A query's softmax over the chunks so far. It starts as {NOTHING_SEEN, 0}. */
typedef struct {
    float top;   /* the highest score, rounded up to an integer */
    float total; /* the sum of 2^(score - top) */
} Softmax;
/* How a chunk's exact sums join a query's output: out = fma(sum, now, out * before). */
typedef struct {
    float before;
    float now;
} ChunkShares;
/* Add a chunk to a softmax. `weights` and `sizes` are the chunk's sums, relative to its own `top`. */
INLINE_FN ChunkShares add_chunk(Softmax *s, float top, float weights, float sizes) {
    const float both = top > s->top ? top : s->top;
    const float before = power_of(s->top - both);
    const float now = power_of(top - both);
    const ChunkShares shares = {before, now * (sizes * (1.f / (float)WEIGHT_CODES))};
    s->total = fma_one(weights, now, s->total * before);
    s->top = both;
    return shares;
}
/* Add an attention sink (gpt-oss) after the last chunk. Returns the factor of the output so far. */
INLINE_FN float add_sink_chunk(Softmax *s, float sink) {
    const float score = fmaxf(sink * LOG2_E, NOTHING_SEEN);
    return add_chunk(s, ceilf(score), weight_of(score, ceilf(score)), 0.f).before;
}
