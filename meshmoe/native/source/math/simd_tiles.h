/* SIMD primitives for the matmul of many rows (many_rows.h), whose weights are already unpacked.
 *
 * A *step* multiplies each lane of a vector of weights by the same 32-bit word of a row. A word holds four 8-bit inputs,
 * or two 16-bit ones. `most` is the largest code of the weights' format. Each instruction set provides:
 *
 *     TILE_ROWS                       the rows whose sums for one panel fit in registers
 *     TILED_ROWS_MIN                  the fewest rows that repay unpacking the weights,
 *     TILED_PANELS_MIN                and the fewest panels that repay copying the rows
 *     t_is_widened(most)              whether codes and inputs have 16 bits
 *     t_shift(most, zero)             what is subtracted from the codes when they are unpacked
 *     t_chain(most)                   how many steps one sum can take; STEPS_MAX if that sum has 32 bits
 *     t_step(most, sum, w, x, step)   sum plus the products of w and x[step]
 *     t_total(most, sum)              such a sum in 32 bits
 *
 * The numbers were measured for AVX2 and AVX-512, and follow llvm-mca for the others.
 *
 * SSSE3 and Arm without dot products have no tiles, because unpacking is a small part of their time. */
#pragma once
#include "math/simd.h"

#if defined(__ARM_FEATURE_DOTPROD) || (defined(__AVX2__) && defined(__FMA__))
#define HAS_TILES

enum { STEPS_MAX = 16 }; /* for a block of 32 inputs */
/* Unsigned, because a row's sums can come from another member of a group, and a wrong one may overflow. */
typedef uint32_t TileSums __attribute__((vector_size(4 * LANES)));
typedef int16_t TileShorts __attribute__((vector_size(4 * LANES)));
typedef uint8_t TileBytes __attribute__((vector_size(4 * LANES)));

#if defined(__ARM_FEATURE_DOTPROD)
enum { TILE_ROWS = 4, TILED_ROWS_MIN = 16, TILED_PANELS_MIN = 2 };
INLINE_FN int t_is_widened(int most) { return 0; }
INLINE_FN int t_shift(int most, int zero) { return most > 127 ? 128 : zero; } /* codes are signed */
INLINE_FN int t_chain(int most) { return STEPS_MAX; }
INLINE_FN TileSums t_step(const int most, TileSums sum, TileBytes w, const int32_t *x, const int step) {
    const int8x16_t words = (int8x16_t)vld1q_s32(x + step / 4 * 4);
    switch (step % 4) { /* the lane must be a literal */
    case 0:
        return (TileSums)vdotq_laneq_s32((int32x4_t)sum, (int8x16_t)w, words, 0);
    case 1:
        return (TileSums)vdotq_laneq_s32((int32x4_t)sum, (int8x16_t)w, words, 1);
    case 2:
        return (TileSums)vdotq_laneq_s32((int32x4_t)sum, (int8x16_t)w, words, 2);
    default:
        return (TileSums)vdotq_laneq_s32((int32x4_t)sum, (int8x16_t)w, words, 3);
    }
}
INLINE_FN TileSums t_total(const int most, TileSums sum) { return sum; }

#elif defined(__AVX512VNNI__) || (defined(__AVXVNNI__) && !defined(__AVX512F__))
enum { TILE_ROWS = LANES == 16 ? 8 : 5, TILED_ROWS_MIN = LANES == 16 ? 16 : 8, TILED_PANELS_MIN = 4 / PARTS };
INLINE_FN int t_is_widened(int most) { return 0; }
INLINE_FN int t_shift(int most, int zero) { return 0; }
INLINE_FN int t_chain(int most) { return STEPS_MAX; }
INLINE_FN TileSums t_step(const int most, TileSums sum, TileBytes w, const int32_t *x, const int step) {
#if defined(__AVX512VNNI__)
    return (TileSums)_mm512_dpbusd_epi32((Ints)sum, (Ints)w, _mm512_set1_epi32(x[step]));
#else
    return (TileSums)_mm256_dpbusd_avx_epi32((Ints)sum, (Ints)w, _mm256_set1_epi32(x[step]));
#endif
}
INLINE_FN TileSums t_total(const int most, TileSums sum) { return sum; }

#else
#if defined(__AVX512F__) && defined(__AVX512BW__)
#define WIDEST(name) _mm512_##name
enum { TILE_ROWS = 6, TILED_ROWS_MIN = 6, TILED_PANELS_MIN = 2 };
#else
#define WIDEST(name) _mm256_##name
enum { TILE_ROWS = 4, TILED_ROWS_MIN = 5, TILED_PANELS_MIN = 1 };
#endif
/* Two products of 8-bit codes can overflow 16 bits. Widening both factors takes as many instructions as moving the
 * signs does (see SHORT_DOT), but fewer of them compete for the multipliers. */
INLINE_FN int t_is_widened(int most) { return most > 127; }
INLINE_FN int t_shift(int most, int zero) { return t_is_widened(most) ? zero : 0; }
INLINE_FN int t_chain(int most) { return t_is_widened(most) ? STEPS_MAX : 128 / (most + 1); }
INLINE_FN TileSums t_step(const int most, TileSums sum, TileBytes w, const int32_t *x, const int step) {
    const Ints word = WIDEST(set1_epi32)(x[step]);
    if (t_is_widened(most)) {
        return sum + (TileSums)WIDEST(madd_epi16)((Ints)w, word);
    }
    return (TileSums)WIDEST(add_epi16)((Ints)sum, WIDEST(maddubs_epi16)((Ints)w, word));
}
INLINE_FN TileSums t_total(const int most, TileSums sum) {
    return t_is_widened(most) ? sum : (TileSums)WIDEST(madd_epi16)((Ints)sum, WIDEST(set1_epi16)(1));
}
#undef WIDEST
#endif

/* Left to itself, the compiler reorders a tile's steps and runs out of registers. t_keep() is applied to each new sum,
 * and t_end_step() to the sums of R rows after step i. */
#if defined(__ARM_FEATURE_DOTPROD)
enum { WORDS_ALIGNMENT = 16 }; /* bytes, because four words are loaded at once */
INLINE_FN TileSums t_keep(TileSums sum) { return sum; }
INLINE_FN void t_end_step(const int R, const int i, const int steps, TileSums (*sums)[PARTS]) {
    if (steps > 4 && i % 2 && i + 1 < steps) {
        UNROLL
        for (int j = 0; j < R * PARTS; j++) {
            __asm__ volatile("" : "+w"(sums[j / PARTS][j % PARTS]));
        }
        __asm__ volatile("" ::: "memory");
    }
}
#else
enum { WORDS_ALIGNMENT = 4 };
INLINE_FN TileSums t_keep(TileSums sum) {
    __asm__("" : "+v"(sum));
    return sum;
}
INLINE_FN void t_end_step(const int R, const int i, const int steps, TileSums (*sums)[PARTS]) {}
#endif
#endif
