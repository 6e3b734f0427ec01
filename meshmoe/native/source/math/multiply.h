/* The CPU's matrix multiplication kernels that read packed weights directly. Each call handles a few rows and a few
 * panels of weights. many_rows.h has the kernel for prefill. */
#pragma once
#include "quant/expand.h"
#include "quant/weights.h"

/* Multiply R rows by one panel of quantized weights. Weights are unpacked in registers, and inputs are 8-bit. With each
 * block, `step` further bytes are prefetched from `next`. */
INLINE_FN void matmul_quantized(const int kind, const int R, const Matrix *m, const uint8_t *w, const Q8Block *const *x,
                                float *const *y, const uint8_t *next, int step) {
    const int form = form_of(kind);
    const int most = most_of(form);
    const int zero = zero_point(kind);
    const int halves = scales_per_block(kind);
    const int each = group_blocks(kind, m->group);
    const int blocks = (m->inputs + BLOCK - 1) / BLOCK;
    Floats sum[ROWS][PARTS];
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int p = 0; p < PARTS; p++) {
            sum[r][p] = f_set(0);
        }
    }
    for (int b = 0; b < blocks;) {
        const uint8_t *head = w;
        w += head_bytes(kind);
        for (int end = b + each < blocks ? b + each : blocks; b < end; b++, w += block_bytes(kind)) {
            UNROLL
            for (int i = 0; i < block_bytes(kind); i += 64) {
                if (i < step) {
                    __builtin_prefetch(next + i);
                }
            }
            next += step;
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                Bytes code[8];
                codes_of(form, w + scale_bytes(kind), p, code);
#if !defined(__ARM_FEATURE_DOTPROD) || !defined(__clang__) /* on Arm, clang would spill the sums instead */
                /* Stops the compiler from keeping inputs in registers across parts, which would spill. */
                __asm__ volatile("" ::: "memory");
#endif
                UNROLL
                for (int h = 0; h < halves; h++) {
                    Floats scale = scale_of(kind, head, w, h, LANES * p);
                    Floats least = scale;
                    if (has_min(kind)) {
                        least = block_min(kind, head, w, h, scale, LANES * p);
                    }
                    UNROLL
                    for (int r = 0; r < R; r++) {
                        const Q8Block *a = x[r] + b;
                        Ints in =
                            dot(most, zero, code + 4 * h, 8 / halves, a->q + 16 * h, a->sum + (halves == 2 ? h : 2));
                        sum[r][p] = f_fma(f_ints(in), f_mul(scale, f_set(a->scale)), sum[r][p]);
                        float all = halves == 2 ? a->scale * (float)a->sum[h] : a->scaled_sum;
                        if (has_min(kind)) {
                            sum[r][p] = f_fma(least, f_set(all), sum[r][p]);
                        }
                    }
                }
            }
        }
    }
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int p = 0; p < PARTS; p++) {
            f_store(y[r] + LANES * p, sum[r][p]);
        }
    }
}

enum { ACROSS = 4 * PARTS }; /* the most output vectors that are accumulated at once */

/* Panels of 16 outputs: the address of the first, and the byte strides between panels and between inputs. */
typedef struct {
    const uint8_t *at;
    ptrdiff_t panel;
    ptrdiff_t input;
} Panels;

/* sum[r][v] += x[r][i] * w[i][v] for R rows and T panels, with i ascending. */
INLINE_FN void add_products(const int kind, const int R, const int T, Panels w, int n, const float *const *x,
                            Floats sum[ROWS][ACROSS]) {
    for (int i = 0; i < n; i++, w.at += w.input) {
        Floats v[ACROSS];
        UNROLL
        for (int t = 0; t < T; t++) {
            UNROLL
            for (int p = 0; p < PARTS; p++) {
                v[t * PARTS + p] = floats_of(kind, w.at + t * w.panel + p * LANES * float_bytes(kind));
            }
        }
        UNROLL
        for (int r = 0; r < R; r++) {
            Floats a = f_set(x[r][i]);
            UNROLL
            for (int j = 0; j < T * PARTS; j++) {
                sum[r][j] = f_fma(a, v[j], sum[r][j]);
            }
        }
    }
}
INLINE_FN void set_0(const int R, const int V, Floats sum[ROWS][ACROSS]) {
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int j = 0; j < V; j++) {
            sum[r][j] = f_set(0);
        }
    }
}

/* Multiply R rows by T panels of float weights. With a single row, several panels are needed to hide the latency of
 * dependent additions. */
INLINE_FN void matmul_float(const int kind, const int R, const int T, const Matrix *m, const uint8_t *w,
                            const float *const *x, float *const *y) {
    const int group = m->group;
    const int size = PANEL * float_bytes(kind);
    Floats sum[ROWS][ACROSS];
    set_0(R, T * PARTS, sum);
    if (kind != FP8 && group >= m->inputs) {
        add_products(kind, R, T, (Panels){w, m->panel_bytes, size}, m->inputs, x, sum);
    } else {
        const int groups = (m->inputs + group - 1) / group;
        const float *scales = (const float *)(const void *)w;
        const uint8_t *codes = w + (kind == FP8 ? (ptrdiff_t)groups * 4 * PANEL : 0);
        for (int g = 0; g < groups; g++, scales += PANEL) {
            Floats in[ROWS][ACROSS];
            const float *from[ROWS];
            set_0(R, T * PARTS, in);
            UNROLL
            for (int r = 0; r < R; r++) {
                from[r] = x[r] + g * group;
            }
            add_products(kind, R, T, (Panels){codes + (ptrdiff_t)g * group * size, m->panel_bytes, size},
                         m->inputs - g * group < group ? m->inputs - g * group : group, from, in);
            UNROLL
            for (int t = 0; t < T; t++) {
                UNROLL
                for (int p = 0; p < PARTS; p++) {
                    const Floats scale =
                        kind == FP8 ? f_mul(f_load(scales + t * m->panel_bytes / 4 + p * LANES), f_set(256)) : f_set(1);
                    UNROLL
                    for (int r = 0; r < R; r++) {
                        sum[r][t * PARTS + p] = f_fma(in[r][t * PARTS + p], scale, sum[r][t * PARTS + p]);
                    }
                }
            }
        }
    }
    UNROLL
    for (int r = 0; r < R; r++) {
        UNROLL
        for (int j = 0; j < T * PARTS; j++) {
            f_store(y[r] + j * LANES, sum[r][j]);
        }
    }
}

/* Return the largest magnitude of a block. */
INLINE_FN float largest_of_block(const float *x) {
    float lanes[LANES];
    Floats m = f_abs(f_load(x));
    for (int i = LANES; i < BLOCK; i += LANES) {
        m = f_max(m, f_abs(f_load(x + i)));
    }
    f_store(lanes, f_max(m, f_set(0))); /* drops NaNs */
    int32_t most = 0;
#pragma GCC unroll 1 /* gcc vectorizes a maximum only of integers, and only in a loop */
    for (int i = 0; i < LANES; i++) {
        const int32_t bits = (int32_t)bits_of(lanes[i]);
        most = bits > most ? bits : most;
    }
    return float_of((uint32_t)most);
}
/* Return a value's 8-bit code plus 128. The mask matters for a NaN or an infinity, whose q8_of() is any integer. */
INLINE_FN uint32_t unsigned_q8_of(float v, float back) { return ((uint32_t)q8_of(v, back) + 128) & 255; }
/* Quantize 32 floats to 8 bits, like ggml's quantize_row_q8_0: the scale is their largest magnitude / 127. */
static void quantize_block(const float *restrict x, float most, Q8Block *restrict to) {
    const float back = back_of(most);
    uint32_t both = 0; /* the sum of each half, in 16 bits each */
#pragma GCC unroll 1
    for (int i = 0; i < BLOCK / 2; i++) {
        const uint32_t first = unsigned_q8_of(x[i], back);
        const uint32_t second = unsigned_q8_of(x[i + BLOCK / 2], back);
        to->q[i] = (int8_t)(first ^ 128);
        to->q[i + BLOCK / 2] = (int8_t)(second ^ 128);
        both += first | second << 16;
    }
    sum_q8(to, most, (int)(both & 0xffff) - 128 * BLOCK / 2, (int)(both >> 16) - 128 * BLOCK / 2);
}
/* Quantize a row of n floats, whose last block is padded with zeros. If `perm` is set, they are permuted first. */
static void quantize_row(const float *x, int n, const int32_t *perm, Q8Block *to) {
    int at = 0;
    while (!perm && at + BLOCK <= n) {
        float most[8]; /* found first, so that the CPU overlaps the latencies of several blocks */
        const int count = (n - at) / BLOCK < 8 ? (n - at) / BLOCK : 8;
        for (int b = 0; b < count; b++) {
            most[b] = largest_of_block(x + at + b * BLOCK);
        }
        for (int b = 0; b < count; b++, at += BLOCK) {
            quantize_block(x + at, most[b], to++);
        }
    }
    for (; at < n; at += BLOCK) {
        float gathered[BLOCK] = {0};
        for (int i = 0; i < BLOCK && at + i < n; i++) {
            gathered[i] = x[perm ? perm[at + i] : at + i];
        }
        quantize_block(gathered, largest_of_block(gathered), to++);
    }
}

/* A matrix product y = W x for some rows. */
typedef struct {
    const Matrix *m;
    const Q8Block *q8; /* the 8-bit rows, for quantized weights */
    const float *floats;
    const int32_t *from; /* indices of the input rows; null for 0, 1, 2 ... */
    const int32_t *to;   /* indices of the output rows; null for 0, 1, 2 ... */
    float *y;
    /* row strides, in floats or blocks */
    int64_t stride;
    int64_t y_stride;
    int32_t rows;
    int32_t panels;
} Product;

/* The rows pass over a panel a few at a time. The CPU prefetches too little by itself, and nothing across pages. One or
 * two rows wait for memory, and prefetch their own panel. With more, each pass prefetches its share of the next panel,
 * so that reading and computing overlap throughout. These return where the pass from row `first` on begins to prefetch,
 * and its bytes per block. */
INLINE_FN const uint8_t *prefetch_from(const Product *p, const uint8_t *w, int first) {
    return p->rows <= 2 ? w + AHEAD : w + p->m->panel_bytes + (int)p->m->panel_bytes / p->rows * first;
}
INLINE_FN int prefetch_step(const Product *p, const int R) {
    return (int)p->m->panel_bytes * R / (p->rows * ((p->m->inputs + BLOCK - 1) / BLOCK));
}

#define ROWS_OF(R)                                                                                                     \
    for (; r + R <= p->rows; r += R) {                                                                                 \
        float *y[R];                                                                                                   \
        for (int i = 0; i < R; i++)                                                                                    \
            y[i] = p->y + (p->to ? p->to[r + i] : r + i) * p->y_stride + at * PANEL;

#define SOME(KIND, R)                                                                                                  \
    ROWS_OF(R)                                                                                                         \
    const Q8Block *x[R];                                                                                               \
    for (int i = 0; i < R; i++)                                                                                        \
        x[i] = p->q8 + (p->from ? p->from[r + i] : r + i) * p->stride;                                                 \
    matmul_quantized(KIND, R, m, w, x, y, prefetch_from(p, w, r), prefetch_step(p, R));                                \
    }
#define SOME_FLOATS(KIND, R, T)                                                                                        \
    ROWS_OF(R)                                                                                                         \
    const float *x[R];                                                                                                 \
    for (int i = 0; i < R; i++)                                                                                        \
        x[i] = p->floats + (p->from ? p->from[r + i] : r + i) * p->stride;                                             \
    matmul_float(KIND, R, T, m, w, x, y);                                                                              \
    }
#define QUANTIZED(KIND)                                                                                                \
    case KIND: {                                                                                                       \
        SOME(KIND, ROWS) SOME(KIND, 2) SOME(KIND, 1)                                                                   \
    }                                                                                                                  \
        return 1;
#define FLOATS(KIND)                                                                                                   \
    case KIND:                                                                                                         \
        if (panels >= 4 && p->rows < ROWS) {                                                                           \
            SOME_FLOATS(KIND, 1, 4) return 4;                                                                          \
        }                                                                                                              \
        {                                                                                                              \
            SOME_FLOATS(KIND, ROWS, 1) SOME_FLOATS(KIND, 1, 1)                                                         \
        }                                                                                                              \
        return 1;

/* Like multiply_directly, given the weights `w` of panel `at`. */
static int multiply_packed(const Product *p, const uint8_t *w, int at, int panels) {
    const Matrix *m = p->m;
    int r = 0;
    switch (m->kind) {
        QUANTIZED(Q4_0);
        QUANTIZED(Q4_1);
        QUANTIZED(Q5_0);
        QUANTIZED(Q5_1);
        QUANTIZED(Q8_0);
        QUANTIZED(Q4_K);
        QUANTIZED(Q5_K);
        QUANTIZED(Q6_K);
        QUANTIZED(MXFP4);
        QUANTIZED(NVFP4);
        QUANTIZED(INT4);
        QUANTIZED(INT8);
        QUANTIZED(Q2_K);
        QUANTIZED(Q3_K);
        QUANTIZED(IQ4_NL);
        QUANTIZED(IQ4_XS);
        QUANTIZED(IQ3_XXS);
        QUANTIZED(IQ3_S);
        QUANTIZED(IQ2_XXS);
    case IQ2_S: /* same packed format as the next */
        QUANTIZED(IQ2_XS);
        QUANTIZED(IQ1_S);
        QUANTIZED(IQ1_M);
    case TQ1_0: /* same packed format as the next */
        QUANTIZED(TQ2_0);
        QUANTIZED(AFFINE4);
        QUANTIZED(AFFINE6);
        QUANTIZED(AFFINE8);
        QUANTIZED(Q2_0);
        QUANTIZED(Q1_0);
        FLOATS(F32);
        FLOATS(F16);
        FLOATS(BF16);
        FLOATS(FP8);
    }
    return panels;
}
/* Multiply all rows by up to `panels` panels, starting at panel `at`. Returns the number of panels computed. */
static int multiply_directly(const Product *p, int at, int panels) {
    const Matrix *m = p->m;
    const uint8_t *w = m->panels + at * m->panel_bytes;
    if (!is_compact(m)) {
        return multiply_packed(p, w, at, panels);
    }
    uint8_t room[m->inputs / SUPER_BLOCK * (head_bytes(m->kind) + 8 * block_bytes(m->kind)) + 64];
    uint8_t *panel = room + -(uintptr_t)room % 64;
    expand_panel(m->kind, w, PANEL, m->inputs, 0, m->inputs, panel);
    return multiply_packed(p, panel, at, 1);
}
/* y = factor y + bias, for the panels that multiply() has computed. */
static void finish(const Product *p, int at, int panels) {
    const Matrix *m = p->m;
    if (m->factor == 1.f && !m->bias) {
        return;
    }
    const int end = (at + panels) * PANEL < m->outputs ? (at + panels) * PANEL : m->outputs;
    const float factor = m->factor;
    const float *restrict bias = m->bias;
    for (int r = 0; r < p->rows; r++) {
        float *restrict y = p->y + (p->to ? p->to[r] : r) * p->y_stride;
        for (int i = at * PANEL; i < (bias ? end : 0); i++) { /* a loop for each case, which can be vectorized */
            y[i] = fma_one(y[i], factor, bias[i]);
        }
        for (int i = at * PANEL; i < (bias ? 0 : end); i++) {
            y[i] = fma_one(y[i], factor, 0.f);
        }
    }
}
