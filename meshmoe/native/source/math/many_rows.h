/* The CPU's matmul of quantized weights and many rows, as in prefill. It has the same bits as matmul_quantized(), which
 * unpacks the weights again for every few rows.
 *
 * The loops are blocked for the caches, as in Goto and van de Geijn, "Anatomy of High-Performance Matrix
 * Multiplication". A call computes a *band* of rows for some panels, and takes the inputs a *stretch* at a time:
 *
 *     for each stretch of inputs:
 *         copy the band's inputs, which then stay in the second-level cache
 *         for each panel:
 *             unpack its weights, which then stay in the first-level cache
 *             for each tile of rows: add its products to its sums */
#pragma once
#include "math/float_tiles.h"
#include "math/simd_tiles.h"

#if defined(HAS_TILES)

enum {
    STRETCH = SUPER_BLOCK / BLOCK, /* blocks */
    BAND_TILES = 128 / TILE_ROWS,
    BAND_ROWS = BAND_TILES * TILE_ROWS,
    BAND_PANELS = 24,
};

/* -- unpacked blocks ----------------------------------------------------------------------------------------------- */

/* One block of a panel. The scales and minima are those of each half, if the format has two. */
typedef struct {
    Floats scale[2][PARTS];
    Floats least[2][PARTS];
    TileBytes codes[][PARTS]; /* for each step */
} WeightBlock;
/* One block of a row. Those of a tile's rows are adjacent. */
typedef struct {
    float scale;
    float scaled_sum[2];                       /* what the minima are multiplied by */
    uint32_t offset[2];                        /* the sum of the inputs times offset_of() */
    _Alignas(WORDS_ALIGNMENT) int32_t words[]; /* for each step */
} InputBlock;

INLINE_FN int is_widened(int kind) { return t_is_widened(most_of(form_of(kind))); }
INLINE_FN int steps_of(int kind) { return is_widened(kind) ? BLOCK / 2 : BLOCK / 4; }
INLINE_FN int shift_of(int kind) { return t_shift(most_of(form_of(kind)), zero_point(kind)); }
/* Return what must be added to an unpacked code to get its value. */
INLINE_FN int offset_of(int kind) { return shift_of(kind) - zero_point(kind); }
INLINE_FN size_t weight_block_bytes(int kind) {
    return sizeof(WeightBlock) + steps_of(kind) * sizeof(TileBytes[PARTS]);
}
INLINE_FN size_t input_block_bytes(int kind) { return sizeof(InputBlock) + steps_of(kind) * sizeof(int32_t); }

/* Unpack `count` blocks of a panel, from block `first` on. Widened codes have the even inputs first. */
INLINE_FN void unpack_weights(const int kind, const uint8_t *panel, int group, int first, int count, uint8_t *to) {
    const int each = group_blocks(kind, group);
    const int64_t group_bytes = head_bytes(kind) + (int64_t)each * block_bytes(kind);
    const uint8_t *head = panel + first / each * group_bytes;
    for (int within = first % each; count; count--, within++, to += weight_block_bytes(kind)) {
        if (within == each) {
            head += group_bytes;
            within = 0;
        }
        const uint8_t *block = head + head_bytes(kind) + within * block_bytes(kind);
        WeightBlock *w = (void *)to;
#pragma GCC unroll 1 /* compiles faster */
        for (int p = 0; p < PARTS; p++) {
            Bytes code[8];
            codes_of(form_of(kind), block + scale_bytes(kind), p, code);
            UNROLL
            for (int g = 0; g < 8; g++) {
                if (is_widened(kind)) {
                    w->codes[g][p] = (TileBytes)(((TileShorts)code[g] & 255) - (int16_t)shift_of(kind));
                    w->codes[8 + g][p] = (TileBytes)((TileShorts)b_right(code[g], 8) - (int16_t)shift_of(kind));
                } else {
                    w->codes[g][p] = (TileBytes)code[g] - (uint8_t)shift_of(kind);
                }
            }
            UNROLL
            for (int h = 0; h < scales_per_block(kind); h++) {
                const Floats scale = scale_of(kind, head, block, h, LANES * p);
                w->scale[h][p] = scale;
                if (has_min(kind)) {
                    w->least[h][p] = block_min(kind, head, block, h, scale, LANES * p);
                }
            }
        }
    }
}

/* Copy `count` blocks of a row to its place in a tile. `offset` is the weights' offset_of(). */
INLINE_FN void copy_inputs(const int kind, int offset, const Q8Block *from, int count, uint8_t *to) {
    typedef int16_t Signed __attribute__((vector_size(BLOCK)));
    typedef uint16_t Unsigned __attribute__((vector_size(BLOCK)));
    const int halves = scales_per_block(kind);
    for (const Q8Block *a = from; a < from + count; a++, to += TILE_ROWS * input_block_bytes(kind)) {
        InputBlock *x = (void *)to;
        if (is_widened(kind)) {
            Signed pairs;
            memcpy(&pairs, a->q, BLOCK);
            const Signed even = (Signed)((Unsigned)pairs << 8) >> 8;
            const Signed odd = pairs >> 8;
            memcpy(x->words, &even, BLOCK);
            memcpy(x->words + 8, &odd, BLOCK);
        } else {
            memcpy(x->words, a->q, BLOCK);
        }
        x->scale = a->scale;
        UNROLL
        for (int h = 0; h < halves; h++) {
            if (offset_of(kind)) {
                x->offset[h] = (uint32_t)offset * (uint32_t)a->sum[halves == 2 ? h : 2];
            }
            if (has_min(kind)) {
                x->scaled_sum[h] = halves == 2 ? a->scale * (float)a->sum[h] : a->scaled_sum;
            }
        }
    }
}

/* -- tiles --------------------------------------------------------------------------------------------------------- */

/* What is left to prefetch of the weights that are unpacked next. */
typedef struct {
    const uint8_t *at;
    ptrdiff_t bytes;
} NextWeights;

/* Prefetch a few cache lines. All of them at once would stall the CPU. */
INLINE_FN void prefetch_weights(NextWeights *next) {
    enum { LINE = 64, AT_ONCE = 4 * LINE };
    if (next->bytes > 0) {
        UNROLL
        for (int i = 0; i < AT_ONCE; i += LINE) {
            __builtin_prefetch(next->at + i, 0, 2);
        }
        next->at += AT_ONCE;
        next->bytes -= AT_ONCE;
    }
}
/* Compute the integer products of R rows and a block, or one half of it if it has two scales. */
INLINE_FN void dot_tile(const int kind, const int R, const int half, const WeightBlock *w, const uint8_t *inputs,
                        TileSums total[TILE_ROWS][PARTS]) {
    const int most = most_of(form_of(kind));
    const int steps = steps_of(kind) / scales_per_block(kind);
    const int chain = t_chain(most) < steps ? t_chain(most) : steps;
    const int starts_at_offset = offset_of(kind) && t_chain(most) == STEPS_MAX;
    TileSums partial[TILE_ROWS][PARTS];
    UNROLL
    for (int i = 0; i < steps; i++) {
        const int step = half * steps + i;
        UNROLL
        for (int r = 0; r < R; r++) {
            const InputBlock *x = (const void *)(inputs + r * input_block_bytes(kind));
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                if (i % chain == 0) {
                    partial[r][p] = (TileSums){0} + (starts_at_offset ? x->offset[half] : 0);
                }
                partial[r][p] = t_keep(t_step(most, partial[r][p], w->codes[step][p], x->words, step));
                if ((i + 1) % chain == 0) {
                    const TileSums whole = t_total(most, partial[r][p]);
                    total[r][p] = t_keep(i < chain ? whole : total[r][p] + whole);
                }
                if (i + 1 == steps && offset_of(kind) && !starts_at_offset) {
                    total[r][p] += x->offset[half];
                }
            }
        }
        t_end_step(R, i, steps, partial);
    }
}
/* Add `count` blocks to the sums of R rows. The sums stay in memory, because the integers need the registers. */
INLINE_FN void add_tile(const int kind, const int R, const uint8_t *weights, const uint8_t *inputs, int count,
                        Floats (*sums)[PARTS], NextWeights *next) {
    for (; count; count--, weights += weight_block_bytes(kind), inputs += TILE_ROWS * input_block_bytes(kind)) {
        const WeightBlock *w = (const void *)weights;
        prefetch_weights(next);
        UNROLL
        for (int h = 0; h < scales_per_block(kind); h++) {
            TileSums total[TILE_ROWS][PARTS];
            Floats added[TILE_ROWS][PARTS];
            dot_tile(kind, R, h, w, inputs, total);
            UNROLL
            for (int r = 0; r < R; r++) {
                const InputBlock *x = (const void *)(inputs + r * input_block_bytes(kind));
                UNROLL
                for (int p = 0; p < PARTS; p++) {
                    const Floats scale = f_mul(w->scale[h][p], f_set(x->scale));
                    const Floats sum = f_fma(f_ints((Ints)total[r][p]), scale, sums[r][p]);
                    added[r][p] = has_min(kind) ? f_fma(w->least[h][p], f_set(x->scaled_sum[h]), sum) : sum;
                }
            }
            UNROLL
            for (int i = 0; i < R * PARTS; i++) { /* last, because no load can move ahead of these stores */
                sums[i / PARTS][i % PARTS] = added[i / PARTS][i % PARTS];
            }
            __asm__ volatile("" ::: "memory"); /* or the compiler would move the sums to registers, and spill */
        }
    }
}
/* The same for any number of rows. The last tile may be partly filled. */
INLINE_FN void add_tiles(const int kind, const uint8_t *weights, const uint8_t *inputs, int count, int rows,
                         Floats (*sums)[PARTS], NextWeights next) {
    const size_t tile_bytes = STRETCH * TILE_ROWS * input_block_bytes(kind);
    for (; rows >= TILE_ROWS; rows -= TILE_ROWS, sums += TILE_ROWS, inputs += tile_bytes) {
        add_tile(kind, TILE_ROWS, weights, inputs, count, sums, &next);
    }
    for (; rows >= 2; rows -= 2, sums += 2, inputs += 2 * input_block_bytes(kind)) {
        add_tile(kind, 2, weights, inputs, count, sums, &next);
    }
    if (rows) {
        add_tile(kind, 1, weights, inputs, count, sums, &next);
    }
}

/* -- the kernels of each format ------------------------------------------------------------------------------------ */

/* Once they are unpacked, many formats differ only in the value of offset_of(). These share their code, so that the
 * library compiles faster. Each line has a format, and the one that stands for it in copy_inputs() and add_tiles(). */
// clang-format off
#define TILED_KINDS(X)                                                                                                 \
    X(Q4_0, Q4_0) X(TQ1_0, Q4_0) X(TQ2_0, Q4_0) X(Q2_0, Q4_0) X(Q1_0, Q4_0)                                            \
    X(Q4_1, Q4_1) X(Q4_K, Q4_1) X(INT4, Q4_1) X(AFFINE4, Q4_1) X(IQ1_S, Q4_1)                                          \
    X(Q5_0, Q5_0) X(MXFP4, Q5_0) X(IQ3_S, Q5_0)                                                                        \
    X(Q5_1, Q5_1) X(Q5_K, Q5_1)                                                                                        \
    X(Q8_0, Q8_0) X(IQ4_NL, Q8_0) X(IQ4_XS, Q8_0)                                                                      \
    X(INT8, INT8) X(AFFINE8, INT8)                                                                                     \
    X(NVFP4, NVFP4) X(Q3_K, NVFP4) X(IQ1_M, NVFP4)                                                                     \
    X(IQ2_XS, IQ2_XS) X(IQ2_S, IQ2_XS)                                                                                 \
    X(Q2_K, Q2_K) X(Q6_K, Q6_K) X(IQ3_XXS, IQ3_XXS) X(IQ2_XXS, IQ2_XXS) X(AFFINE6, AFFINE6)
// clang-format on

typedef struct {
    void (*unpack_weights)(const uint8_t *panel, int group, int first, int count, uint8_t *to);
    void (*copy_inputs)(int offset, const Q8Block *from, int count, uint8_t *to);
    void (*add_tiles)(const uint8_t *weights, const uint8_t *inputs, int count, int rows, Floats (*sums)[PARTS],
                      NextWeights next);
} TileKernels;

/* The compiler drops the functions that the table does not name. */
#define DEFINE_KERNELS(KIND, LIKE)                                                                                     \
    static void unpack_weights_##KIND(const uint8_t *panel, int group, int first, int count, uint8_t *to) {            \
        unpack_weights(KIND, panel, group, first, count, to);                                                          \
    }                                                                                                                  \
    static inline void copy_inputs_##KIND(int offset, const Q8Block *from, int count, uint8_t *to) {                   \
        copy_inputs(KIND, offset, from, count, to);                                                                    \
    }                                                                                                                  \
    static inline void add_tiles_##KIND(const uint8_t *weights, const uint8_t *inputs, int count, int rows,            \
                                        Floats(*sums)[PARTS], NextWeights next) {                                      \
        add_tiles(KIND, weights, inputs, count, rows, sums, next);                                                     \
    }
#define LIST_KERNELS(KIND, LIKE) [KIND] = {unpack_weights_##KIND, copy_inputs_##LIKE, add_tiles_##LIKE},
TILED_KINDS(DEFINE_KERNELS)
static const TileKernels TILE_KERNELS[] = {TILED_KINDS(LIST_KERNELS)};

/* -- bands --------------------------------------------------------------------------------------------------------- */

/* Like unpack_weights(), for packed and compact panels. */
static void unpack_stretch(const Matrix *m, const uint8_t *panel, int first, int count, uint8_t *to) {
    _Alignas(64) uint8_t expanded[STRETCH * 512]; /* more than any format with a codebook needs */
    if (is_compact(m)) {
        expand_panel(m->kind, panel, PANEL, m->inputs, first * BLOCK, count * BLOCK, expanded);
        TILE_KERNELS[m->kind].unpack_weights(expanded, m->group, 0, count, to);
    } else {
        TILE_KERNELS[m->kind].unpack_weights(panel, m->group, first, count, to);
    }
}

/* Multiply at most BAND_ROWS rows by at most BAND_PANELS panels. Not inlined, because its frame takes about 300 KiB. */
static __attribute__((noinline)) void multiply_band(const Product *p, int at, int panels) {
    _Alignas(64) uint8_t weights[STRETCH * (sizeof(WeightBlock) + sizeof(TileBytes[STEPS_MAX][PARTS]))];
    _Alignas(64) uint8_t inputs[BAND_ROWS * STRETCH * (sizeof(InputBlock) + sizeof(int32_t[STEPS_MAX]))];
    _Alignas(64) Floats sums[BAND_PANELS * BAND_ROWS][PARTS];
    const Matrix *m = p->m;
    const TileKernels *kernels = TILE_KERNELS + m->kind;
    const uint8_t *panel = m->panels + at * m->panel_bytes;
    const int rows = p->rows;
    const int blocks = (m->inputs + BLOCK - 1) / BLOCK;
    const int offset = offset_of(m->kind);
    const size_t input_bytes = input_block_bytes(m->kind);
    const int64_t stretch_bytes = m->panel_bytes * STRETCH / blocks;
    memset(sums, 0, sizeof *sums * panels * rows);
    for (int first = 0; first < blocks; first += STRETCH) {
        const int count = blocks - first < STRETCH ? blocks - first : STRETCH;
        for (int r = 0; r < rows; r++) {
            const Q8Block *x = p->q8 + (p->from ? p->from[r] : r) * p->stride + first;
            const int place = r / TILE_ROWS * TILE_ROWS * STRETCH + r % TILE_ROWS;
            kernels->copy_inputs(offset, x, count, inputs + place * input_bytes);
        }
        const uint8_t *stretch = panel + first / STRETCH * stretch_bytes;
        const uint8_t *after = first + count < blocks ? stretch + stretch_bytes : panel + panels * m->panel_bytes;
        for (int i = 0; i < panels; i++) {
            const uint8_t *next = i + 1 < panels ? stretch + (i + 1) * m->panel_bytes : after;
            unpack_stretch(m, panel + i * m->panel_bytes, first, count, weights);
            kernels->add_tiles(weights, inputs, count, rows, sums + i * rows, (NextWeights){next, stretch_bytes});
        }
    }
    for (int r = 0; r < rows; r++) {
        float *y = p->y + (p->to ? p->to[r] : r) * p->y_stride + at * PANEL;
        for (int i = 0; i < panels; i++) {
            memcpy(y + i * PANEL, sums[i * rows + r], sizeof *sums);
        }
    }
}

_Static_assert((int)BAND_ROWS <= (int)FLOAT_BAND_ROWS, "float weights have the same bands");
static int is_tiled(const Product *p) { return is_float(p->m->kind) ? has_float_tiles(p) : p->rows >= TILED_ROWS_MIN; }
/* Return the number of bands in which a product's rows are computed. */
static int count_bands(const Product *p) { return is_tiled(p) ? (p->rows + BAND_ROWS - 1) / BAND_ROWS : 1; }
/* Return the product of one band's rows. The bands have about the same number of whole tiles. */
static Product band_of(const Product *p, int band) {
    const int bands = count_bands(p);
    if (bands == 1) {
        return *p;
    }
    const int64_t tiles = (p->rows + TILE_ROWS - 1) / TILE_ROWS;
    const int first = (int)(tiles * band / bands) * TILE_ROWS;
    const int end = band + 1 < bands ? (int)(tiles * (band + 1) / bands) * TILE_ROWS : p->rows;
    Product part = *p;
    part.rows = end - first;
    if (p->from) {
        part.from += first;
    } else if (is_float(p->m->kind)) {
        part.floats += first * p->stride;
    } else {
        part.q8 += first * p->stride;
    }
    if (p->to) {
        part.to += first;
    } else {
        part.y += first * p->y_stride;
    }
    return part;
}
/* Multiply a band by up to `panels` panels, starting at panel `at`. Returns the number of panels computed. Many panels
 * are divided evenly among the calls. */
static int multiply(const Product *band, int at, int panels) {
    if (!is_tiled(band) || panels < TILED_PANELS_MIN) {
        return multiply_directly(band, at, panels);
    }
    if (is_float(band->m->kind)) {
        return multiply_floats(band, at, panels);
    }
    const int calls = (panels + BAND_PANELS - 1) / BAND_PANELS;
    multiply_band(band, at, panels / calls);
    return panels / calls;
}

#else
static int count_bands(const Product *p) { return 1; }
static Product band_of(const Product *p, int band) { return *p; }
static int multiply(const Product *band, int at, int panels) { return multiply_directly(band, at, panels); }
#endif
