/* The CPU's matmul of float weights and many rows. It has the same bits as matmul_float(): a sum is put aside after
 * each stretch of inputs and continued with the next, so it still adds its products in input order.
 *
 * The loops are blocked as in many_rows.h, which divides the rows into bands. */
#pragma once
#include "math/multiply.h"

enum {
    FLOAT_STRETCH = 128, /* inputs */
    FLOAT_BAND_ROWS = 128,
    FLOAT_BAND_PANELS = 24,
    FLOAT_ROWS_MIN = 24, /* the fewest rows that repay converting the weights */
    /* A tile's sums take three quarters of the vector registers. */
    FLOAT_TILE_PANELS = LANES == 16 ? 2 : 1,
    FLOAT_TILE_ROWS = LANES == 16 ? 12 : 6,
    FLOAT_TILE_OUTPUTS = FLOAT_TILE_PANELS * PANEL,
};

typedef float TileOutputs[FLOAT_TILE_OUTPUTS];

/* What is left to prefetch of the weights that are converted next: the same bytes of each of a tile's panels. */
typedef struct {
    const uint8_t *at;
    const uint8_t *end;
    ptrdiff_t panel_bytes;
} NextFloats;

/* Convert n inputs of a tile's panels to float32. */
INLINE_FN void convert_weights(const int kind, const uint8_t *from, ptrdiff_t panel_bytes, int n, TileOutputs *to) {
    for (int i = 0; i < n; i++, from += PANEL * float_bytes(kind)) {
        UNROLL
        for (int j = 0; j < FLOAT_TILE_OUTPUTS; j += LANES) {
            f_store(to[i] + j, floats_of(kind, from + j / PANEL * panel_bytes + j % PANEL * float_bytes(kind)));
        }
    }
}
static void convert_stretch(const Matrix *m, const uint8_t *from, int n, TileOutputs *to) {
    if (m->kind == F32) {
        convert_weights(F32, from, m->panel_bytes, n, to);
    } else if (m->kind == F16) {
        convert_weights(F16, from, m->panel_bytes, n, to);
    } else {
        convert_weights(BF16, from, m->panel_bytes, n, to);
    }
}

/* Copy n inputs of a row, and prefetch the next stretch. gcc turns a memcpy() of this length into a slow `rep movs`. */
INLINE_FN void copy_stretch(const float *from, int n, float *to) {
    if (n < FLOAT_STRETCH) {
        memcpy(to, from, 4 * (size_t)n);
        return;
    }
    UNROLL
    for (int i = 0; i < FLOAT_STRETCH; i += LANES) {
        __builtin_prefetch(from + FLOAT_STRETCH + i, 0, 2);
        f_store(to + i, f_load(from + i));
    }
}

INLINE_FN void prefetch_floats(NextFloats *next) {
    if (next->at < next->end) {
        UNROLL
        for (int t = 0; t < FLOAT_TILE_PANELS; t++) {
            __builtin_prefetch(next->at + t * next->panel_bytes, 0, 2);
        }
        next->at += 64;
    }
}
/* Add one input of R rows, which are FLOAT_STRETCH apart, times its weights. */
INLINE_FN void add_one_input(const int R, const float *weights, const float *input, Floats (*sum)[ACROSS]) {
    const float *x[FLOAT_TILE_ROWS];
    UNROLL
    for (int r = 0; r < R; r++) {
        x[r] = input + r * FLOAT_STRETCH;
    }
    add_products(F32, R, FLOAT_TILE_PANELS, (Panels){(const uint8_t *)weights, 4 * PANEL, 0}, 1, x, sum);
}
/* Add the products of n inputs to the sums of R rows. */
INLINE_FN void add_float_tile(const int R, const TileOutputs *weights, const float (*inputs)[FLOAT_STRETCH], int n,
                              TileOutputs *sums, NextFloats *next) {
    enum { VECTORS = FLOAT_TILE_OUTPUTS / LANES, AT_ONCE = 4 };
    Floats sum[FLOAT_TILE_ROWS][ACROSS];
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int j = 0; j < VECTORS; j++) {
            sum[r][j] = f_load(sums[r] + j * LANES);
        }
    }
    int i = 0;
    for (; R == FLOAT_TILE_ROWS && i + AT_ONCE <= n; i += AT_ONCE) {
        prefetch_floats(next);
        UNROLL
        for (int line = 0; line < AT_ONCE * R / 16; line++) { /* the next tile's inputs, and its sums */
            __builtin_prefetch(inputs[R] + i * R + 16 * line);
        }
        __builtin_prefetch(sums[R] + i * R * FLOAT_TILE_OUTPUTS / FLOAT_STRETCH);
        UNROLL
        for (int j = 0; j < AT_ONCE; j++) {
            add_one_input(R, weights[i + j], inputs[0] + i + j, sum);
        }
    }
    for (; i < n; i++) {
        add_one_input(R, weights[i], inputs[0] + i, sum);
    }
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int j = 0; j < VECTORS; j++) {
            f_store(sums[r] + j * LANES, sum[r][j]);
        }
    }
}
/* The same for any number of rows. */
static __attribute__((noinline)) void add_float_tiles(const TileOutputs *weights, const float (*inputs)[FLOAT_STRETCH],
                                                      int n, int rows, TileOutputs *sums, NextFloats next) {
    int r = 0;
    for (; r + FLOAT_TILE_ROWS <= rows; r += FLOAT_TILE_ROWS) {
        add_float_tile(FLOAT_TILE_ROWS, weights, inputs + r, n, sums + r, &next);
    }
    for (; r + 4 <= rows; r += 4) {
        add_float_tile(4, weights, inputs + r, n, sums + r, &next);
    }
    for (; r + 2 <= rows; r += 2) {
        add_float_tile(2, weights, inputs + r, n, sums + r, &next);
    }
    if (r < rows) {
        add_float_tile(1, weights, inputs + r, n, sums + r, &next);
    }
}

/* Multiply at most FLOAT_BAND_ROWS rows by `tiles` tiles of panels, which are at most FLOAT_BAND_PANELS panels. Not
 * inlined, because its frame takes about 300 KiB. */
static __attribute__((noinline)) void multiply_float_band(const Product *p, int at, int tiles) {
    _Alignas(64) TileOutputs weights[FLOAT_STRETCH];
    _Alignas(64) float inputs[FLOAT_BAND_ROWS][FLOAT_STRETCH];
    _Alignas(64) TileOutputs sums[FLOAT_BAND_PANELS / FLOAT_TILE_PANELS * FLOAT_BAND_ROWS];
    const Matrix *m = p->m;
    const int rows = p->rows;
    const ptrdiff_t input_bytes = PANEL * float_bytes(m->kind);
    const ptrdiff_t tile_bytes = FLOAT_TILE_PANELS * m->panel_bytes;
    const uint8_t *panel = m->panels + at * m->panel_bytes;
    memset(sums, 0, sizeof *sums * tiles * rows);
    for (int first = 0; first < m->inputs; first += FLOAT_STRETCH) {
        const int n = m->inputs - first < FLOAT_STRETCH ? m->inputs - first : FLOAT_STRETCH;
        for (int r = 0; r < rows; r++) {
            copy_stretch(p->floats + (p->from ? p->from[r] : r) * p->stride + first, n, inputs[r]);
        }
        const uint8_t *stretch = panel + first * input_bytes;
        const uint8_t *after = first + n < m->inputs ? stretch + n * input_bytes : panel + tiles * tile_bytes;
        for (int i = 0; i < tiles; i++) {
            const uint8_t *next = i + 1 < tiles ? stretch + (i + 1) * tile_bytes : after;
            const NextFloats ahead = {next, next + n * input_bytes, m->panel_bytes};
            convert_stretch(m, stretch + i * tile_bytes, n, weights);
            add_float_tiles(weights, inputs, n, rows, sums + i * rows, ahead);
        }
    }
    for (int r = 0; r < rows; r++) {
        float *y = p->y + (p->to ? p->to[r] : r) * p->y_stride + at * PANEL;
        for (int i = 0; i < tiles; i++) {
            memcpy(y + i * FLOAT_TILE_OUTPUTS, sums[i * rows + r], sizeof *sums);
        }
    }
}

/* Return whether a product of float weights is computed in bands. Sums in groups, as in FP8, are not. */
static int has_float_tiles(const Product *p) {
    return p->rows >= FLOAT_ROWS_MIN && p->m->kind != FP8 && p->m->group >= p->m->inputs;
}
/* Multiply a band by up to `panels` panels, starting at panel `at`. Returns the number of panels computed. */
static int multiply_floats(const Product *band, int at, int panels) {
    const int calls = (panels + FLOAT_BAND_PANELS - 1) / FLOAT_BAND_PANELS;
    const int tiles = panels / calls / FLOAT_TILE_PANELS;
    if (!tiles) {
        return multiply_directly(band, at, panels);
    }
    multiply_float_band(band, at, tiles);
    return tiles * FLOAT_TILE_PANELS;
}
