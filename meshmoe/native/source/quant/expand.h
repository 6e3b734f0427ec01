/* Packs GGUF's IQ1, IQ2 and IQ3 formats, whose files store indices into a codebook. A panel stores the entries
 * themselves, so it is 25% to 104% larger than its rows in the file.
 *
 * Where memory is short, a matrix is therefore kept *compact*: each panel is just its 16 rows as the file has them, and
 * is expanded into the CPU's cache whenever it is multiplied. The kernels see the same panel either way.
 *
 * A panel is expanded in two steps, a super-block of 256 inputs at a time. Scalar code looks up each row's entries, and
 * vector code then moves the bits of all 16 rows into place. The block formats are GGUF's (ggml-common.h). */
#pragma once
#include "quant/codebooks.h"
#include "quant/weights.h"

enum { SUPER_BLOCK = 256 };
enum { COMPACT_INPUTS_MAX = 16384 }; /* an expanded panel must fit on a thread's stack */

CONSTEXPR_FN int has_codebook(int kind) { return kind >= IQ3_XXS && kind <= IQ1_M; }
/* The size of a super-block in a file. */
CONSTEXPR_FN int super_block_bytes(int kind) {
    switch (kind) {
    case IQ3_XXS:
        return 98;
    case IQ3_S:
        return 110;
    case IQ2_XXS:
        return 66;
    case IQ2_XS:
        return 74;
    case IQ2_S:
        return 82;
    case IQ1_S:
        return 50;
    default:
        return 56;
    }
}
/* Return the size of a compact panel, or 0 if such a matrix has no compact form. */
static int64_t compact_panel_bytes(int kind, int inputs) {
    const int is_possible = has_codebook(kind) && inputs <= COMPACT_INPUTS_MAX;
    return is_possible ? (int64_t)PANEL * (inputs / SUPER_BLOCK) * super_block_bytes(kind) : 0;
}
INLINE_FN int is_compact(const Matrix *m) {
    return has_codebook(m->kind) && m->panel_bytes == compact_panel_bytes(m->kind, m->inputs);
}

typedef struct {
    const uint16_t *entries;
    int size;
} Codebook;
INLINE_FN Codebook codebook_of(const int kind) {
    switch (kind) {
    case IQ3_XXS:
        return (Codebook){IQ3_XXS_GRID, 256};
    case IQ3_S:
        return (Codebook){IQ3_S_GRID, 512};
    case IQ2_XXS:
        return (Codebook){IQ2_XXS_GRID, 256};
    case IQ2_XS:
        return (Codebook){IQ2_XS_GRID, 512};
    case IQ2_S:
        return (Codebook){IQ2_S_GRID, 1024};
    case IQ1_S:
    case IQ1_M:
        return (Codebook){IQ1_GRID, 2048};
    default:
        return (Codebook){0, 0};
    }
}

/* -- step 1: one row at a time ------------------------------------------------------------------------------------- */

INLINE_FN uint32_t two_bytes(const uint8_t *p) {
    uint16_t both;
    memcpy(&both, p, 2);
    return both;
}

/* Return the codebook index number j of block `at` in the super-block `in`. IQ3 has 8 of them, and the others 4. */
INLINE_FN uint32_t index_of(const int kind, const uint8_t *in, int at, const int j) {
    switch (kind) {
    case IQ3_S:
        return in[2 + 8 * at + j] | (in[66 + at] >> j & 1) << 8;
    case IQ2_XS:
        return two_bytes(in + 2 + 8 * at + 2 * j) & 511;
    case IQ2_S:
        return in[2 + 4 * at + j] | (in[66 + at] >> 2 * j & 3) << 8;
    case IQ1_S:
        return in[2 + 4 * at + j] | (two_bytes(in + 34 + 2 * at) >> 3 * j & 7) << 8;
    case IQ1_M:
        return in[4 * at + j] | (two_bytes(in + 32 + 2 * at) >> 4 * j & 7) << 8;
    default:
        return in[2 + 8 * at + j];
    }
}

/* Return the word that has a block's signs, in a form that signs_of understands. */
INLINE_FN uint32_t sign_word(const int kind, const uint8_t *in, int at) {
    switch (kind) {
    case IQ3_XXS:
        return (uint32_t)four_bytes(in + 66 + 4 * at);
    case IQ3_S:
        return (uint32_t)four_bytes(in + 74 + 4 * at);
    case IQ2_XXS:
        return (uint32_t)four_bytes(in + 6 + 8 * at);
    case IQ2_XS: { /* the 7 high bits of four 16-bit words */
        uint64_t words;
        memcpy(&words, in + 2 + 8 * at, 8);
        return (uint32_t)((words >> 9 & 0x7f) | (words >> 18 & 0x3f80) | (words >> 27 & 0x1fc000) |
                          (words >> 57 << 21));
    }
    case IQ2_S:
        return (uint32_t)four_bytes(in + 34 + 4 * at);
    case IQ1_M:
        return two_bytes(in + 32 + 2 * at);
    default:
        return 0;
    }
}

INLINE_FN uint8_t odd_scale(uint32_t bits) { return (uint8_t)(2 * bits + 1); }

/* Store a block's scale, and that of its second half 16 bytes later if it has two. */
INLINE_FN void put_scales(const int kind, const uint8_t *in, int at, uint8_t *to) {
    switch (kind) {
    case IQ3_XXS:
    case IQ2_XXS:
        to[0] = odd_scale(sign_word(kind, in, at) >> 28);
        break;
    case IQ3_S:
        to[0] = odd_scale(in[106 + at / 2] >> 4 * (at % 2) & 15);
        break;
    case IQ2_XS:
    case IQ2_S: {
        const uint32_t both = in[(kind == IQ2_S ? 74 : 66) + at];
        to[0] = odd_scale(both & 15);
        to[16] = odd_scale(both >> 4);
        break;
    }
    case IQ1_S: {
        const uint32_t high = in[35 + 2 * at];
        const int scale = odd_scale(high >> 4 & 7);
        to[0] = (uint8_t)(scale * (1 - 2 * (int)(high >> 7)));
        break;
    }
    default: { /* IQ1_M has four 16-bit words, each with four scales and 4 bits of the shared one */
        const uint32_t both = two_bytes(in + 48 + at / 2 * 2) >> 6 * (at % 2);
        to[0] = odd_scale(both & 7);
        to[16] = odd_scale(both >> 3 & 7);
    }
    }
}

/* Store the float16 scale that a super-block's blocks share. */
INLINE_FN void put_shared_scale(const int kind, const uint8_t *in, uint8_t *to) {
    if (kind == IQ1_M) {
        to[0] = (uint8_t)(in[49] >> 4 | (in[51] & 0xf0));
        to[1] = (uint8_t)(in[53] >> 4 | (in[55] & 0xf0));
    } else {
        memcpy(to, in, 2);
    }
}

/* A block of 16 rows between the two steps. Each word of `entries` has two entries of the codebook. */
typedef struct {
    uint32_t entries[4][PANEL];
    uint32_t signs[PANEL];
} LookedUp;

/* -- step 2: all rows at once -------------------------------------------------------------------------------------- */

typedef uint32_t Words __attribute__((vector_size(4 * LANES), aligned(1), may_alias));

/* Exchange the bits in `mask` with those that are `distance` bits higher. */
INLINE_FN Words swap_bits(Words v, const int distance, const uint32_t mask) {
    const Words differ = (v ^ v >> distance) & mask;
    return v ^ differ ^ differ << distance;
}

/* Turn the results of sign_word into the panel's order, in which bit g of byte i is the sign of input 4 g + i. */
INLINE_FN Words signs_of(const int kind, Words v) {
    if (kind == IQ1_M) { /* bit 4 j + 3 is the sign of the offset of inputs 8 j to 8 j + 7 */
        v = (v >> 3 & 1) | (v >> 5 & 4) | (v >> 7 & 16) | (v >> 9 & 64);
        v |= v << 1;
        v |= v << 8;
        return v | v << 16;
    }
    if (kind != IQ3_S && kind != IQ2_S) { /* of 8 signs only 7 are stored, and the last is their even parity */
        v = (v & 0x7f) | (v << 1 & 0x7f00) | (v << 2 & 0x7f0000) | (v << 3 & 0x7f000000);
        Words parity = v ^ v << 4;
        parity ^= parity << 2;
        parity ^= parity << 1;
        v |= parity & 0x80808080u;
    }
    v = swap_bits(swap_bits(v, 3, 0x0a0a0a0a), 6, 0x00cc00cc);
    return swap_bits(swap_bits(v, 12, 0x0000f0f0), 8, 0x0000ff00);
}

/* Store a block's codes. Entries have their weights in the order of the inputs, and panels have input i in byte i % 4. */
INLINE_FN void put_codes(const int kind, const LookedUp *found, uint8_t *to) {
    for (int lane = 0; lane < PANEL; lane += LANES, to += 4 * LANES) {
        const Words signs = signs_of(kind, *(const Words *)(found->signs + lane));
        if (kind == IQ3_XXS || kind == IQ3_S) {
            UNROLL
            for (int j = 0; j < 4; j++) {
                const Words entries = *(const Words *)(found->entries[j] + lane);
                const Words nibbles = swap_bits(swap_bits(entries, 12, 0x0000f0f0), 8, 0x0000ff00);
                const Words two = signs >> 2 * j;
                *(Words *)(to + 64 * j) = nibbles | (two << 3 & 0x08080808u) | (two << 6 & 0x80808080u);
            }
            continue;
        }
        UNROLL
        for (int j = 0; j < 2; j++) {
            const Words entries = *(const Words *)(found->entries[j] + lane);
            *(Words *)(to + 64 * j) = swap_bits(swap_bits(entries, 6, 0x00cc00cc), 12, 0x0000f0f0);
        }
        if (kind != IQ1_S) {
            *(Words *)(to + 128) = signs;
        }
    }
}

/* -- both ---------------------------------------------------------------------------------------------------------- */

INLINE_FN void expand_rows(const int kind, const uint8_t *restrict rows, int lanes, int inputs, int first, int n,
                           uint8_t *restrict to) {
    const uint16_t *book = codebook_of(kind).entries;
    const int size = super_block_bytes(kind);
    const int count = inputs / SUPER_BLOCK;
    const uint8_t *next = rows + (int64_t)PANEL * (count + first / SUPER_BLOCK) * size;
    LookedUp found[8];
    if (lanes < PANEL) {
        memset(found, 0, sizeof found);
        memset(to, 0, (size_t)(n / SUPER_BLOCK) * (head_bytes(kind) + 8 * block_bytes(kind)));
    }
    for (int s = first / SUPER_BLOCK; s < (first + n) / SUPER_BLOCK;
         s++, to += head_bytes(kind) + 8 * block_bytes(kind)) {
        uint8_t *blocks = to + head_bytes(kind);
        for (int lane = 0; lane < lanes; lane++, next += size) {
            const uint8_t *in = rows + ((int64_t)lane * count + s) * size;
            __builtin_prefetch(next); /* the CPU does not foresee reads that alternate between 16 rows */
            __builtin_prefetch(next + size / 2);
            put_shared_scale(kind, in, to + 2 * lane);
            UNROLL
            for (int at = 0; at < 8; at++) {
                UNROLL
                for (int j = 0; j < (kind == IQ3_XXS || kind == IQ3_S ? 4 : 2); j++) {
                    const uint32_t second = book[index_of(kind, in, at, 2 * j + 1)];
                    found[at].entries[j][lane] = book[index_of(kind, in, at, 2 * j)] | second << 16;
                }
                found[at].signs[lane] = sign_word(kind, in, at);
                put_scales(kind, in, at, blocks + at * block_bytes(kind) + lane);
            }
        }
        for (int at = 0; at < 8; at++) {
            put_codes(kind, found + at, blocks + at * block_bytes(kind) + scale_bytes(kind));
        }
    }
}

/* Fill a panel from up to 16 consecutive rows of a file, with their n inputs from `first` on. Both numbers are whole
 * super-blocks. Missing rows become zeros. */
static void expand_panel(int kind, const uint8_t *rows, int lanes, int inputs, int first, int n, uint8_t *to) {
    switch (kind) {
    case IQ3_XXS:
        return expand_rows(IQ3_XXS, rows, lanes, inputs, first, n, to);
    case IQ3_S:
        return expand_rows(IQ3_S, rows, lanes, inputs, first, n, to);
    case IQ2_XXS:
        return expand_rows(IQ2_XXS, rows, lanes, inputs, first, n, to);
    case IQ2_XS:
        return expand_rows(IQ2_XS, rows, lanes, inputs, first, n, to);
    case IQ2_S:
        return expand_rows(IQ2_S, rows, lanes, inputs, first, n, to);
    case IQ1_S:
        return expand_rows(IQ1_S, rows, lanes, inputs, first, n, to);
    default:
        return expand_rows(IQ1_M, rows, lanes, inputs, first, n, to);
    }
}
