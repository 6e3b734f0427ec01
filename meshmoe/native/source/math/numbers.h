/* Scalar code that CPUs and GPUs share: rounding, activations, RoPE, and the layout of a KV cache page. */
#pragma once
#include "quant/weights.h"

enum { SILU, CLAMPED_SWIGLU, GELU, RELU_SQUARED, LIMITED_SILU, CLAMPED_SILU, CAPPED_SILU };
enum { UNGATED_SILU = -1, UNGATED_GELU = -2, UNGATED_ERF_GELU = -3, UNGATED_TANH = -4, CLAMP = -5 };
enum { RMS, LAYER_NORM, NO_NORM };
enum { SOFTMAX, SOFTMAX_OF_CHOSEN, SIGMOID, SPARSEMIXER, SIGMOID_OF_INPUT, ROOT_SOFTPLUS, NO_ROUTER };
enum { NORM_SILU, NORM_SIGMOID, SILU_NORM }; /* library.py's Gating: the order of norm and gate in a recurrent layer */

/* The KV cache has pages (called blocks in Python) of 32 positions; attention/codes.h describes their records. A
 * float32 cache has none. There, a layer's part of a page is [2][kv heads]: keys [dim][32], then values [32][dim].
 * Latent attention stores only [32][dim], which serves as both. Float32 attention and indexers process chunks of 256
 * positions, counted from the start of the sequence. */
enum { PAGE = 32, CHUNK = 256 };
enum { STREAMS_MAX = 8 }; /* of hyper-connections */
enum { SUMS_MAX = 64 };   /* the most vectors that a token has with attention residuals */

/* Round to the nearest value of a dtype. */
INLINE_FN float rounded(int dtype, float x) {
    uint32_t u = bits_of(x);
    if (dtype == F32) {
        return x;
    }
#if __CUDA_ARCH__ >= 800
    if (dtype == BF16) {
        asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(u) : "f"(x), "f"(0.f));
        return float_of(u);
    }
#endif
    if (dtype == BF16) {
        return float_of((u + 0x7fff + (u >> 16 & 1)) & 0xffff0000u);
    }
    float size = float_of(u & 0x7fffffff);
    if (size < 0x1p-14f) {
        size = (size + 0.5f) - 0.5f; /* steps of 2^-24 */
    } else if (size < 65520.f) {
        size = float_of((bits_of(size) + 0xfff + (bits_of(size) >> 13 & 1)) & ~0x1fffu);
    } else {
        size = INFINITY;
    }
    return float_of(bits_of(size) | (u & 0x80000000u));
}
/* Store a value that has already been through rounded(). */
INLINE_FN void put_number(int dtype, uint8_t *to, int64_t at, float x) {
    uint32_t u = bits_of(x);
    if (dtype == F32) {
        memcpy(to + 4 * at, &x, 4);
        return;
    }
    if (dtype == F16) {
        float size = float_of(u & 0x7fffffff);
        uint32_t h = size < 0x1p-14f ? bits_of(size + 0.5f) - bits_of(0.5f) : (bits_of(size) >> 13) - (112 << 10);
        u = (u >> 16 & 0x8000) | (size > 65504.f ? 0x7c00 : h);
    } else {
        u >>= 16;
    }
    uint16_t v = (uint16_t)u;
    memcpy(to + 2 * at, &v, 2);
}

/* Return the bytes that d dimensions of a page's 32 positions take as floats. */
CONSTEXPR_FN int64_t kept_bytes(int dtype, int64_t d) { return PAGE * d * float_bytes(dtype); }
/* Store a key as floats, at slot `place` of a page's [dim][32]. */
INLINE_FN void store_column(const int dtype, uint8_t *to, int place, const float *x, int d) {
    for (int i = 0; i < d; i++) {
        put_number(dtype, to, (int64_t)i * PAGE + place, rounded(dtype, x[i]));
    }
}

/* The activation between an expert's projections. GELU is the tanh approximation, written as a sigmoid. */
INLINE_FN float apply_activation(const int activation, float gate, float up, float limit, float alpha) {
    if (activation == CLAMPED_SWIGLU) {
        float v = gate < limit ? gate : limit;
        float u = up < limit ? up : limit;
        return ((u > -limit ? u : -limit) + 1.f) * (v * sigmoid_of(v * alpha));
    }
    if (activation == CLAMPED_SILU) {
        const float v = gate < limit ? gate : limit;
        const float u = up < limit ? up : limit;
        return v * sigmoid_of(v) * (u > -limit ? u : -limit);
    }
    if (activation == RELU_SQUARED) {
        return up > 0 ? up * up : 0;
    }
    if (activation == GELU) {
        return up * (gate * sigmoid_of(1.5957691216f * fma_one(0.044715f * gate * gate, gate, gate)));
    }
    const float opened = gate * sigmoid_of(gate);
    if (activation == LIMITED_SILU) {
        return fminf(opened, limit) * fminf(fmaxf(up, -limit), limit);
    }
    return opened * up;
}
/* Apply RoPE (arXiv 2104.09864) to one pair of a head's dimensions, i and half + i. */
INLINE_FN void rope_pair(float *head, const float *cos, const float *sin, int half, int i) {
    float low = head[i];
    float high = head[half + i];
    head[i] = fma_one(low, cos[i], -(high * sin[i]));
    head[half + i] = fma_one(high, cos[half + i], low * sin[half + i]);
}
/* Return the first position that a token attends to. A positive window is a sliding window that includes the token
 * itself. A negative one, -n, means chunked attention within chunks of n positions (Llama 4). 0 means full
 * attention. */
INLINE_FN int first_seen(int window, int position) {
    if (window < 0) {
        return position / -window * -window;
    }
    return window && position >= window ? position - window + 1 : 0;
}
/* Map a float's bits to an integer with the same ordering. -0 maps to the same integer as 0. */
INLINE_FN uint32_t in_order(uint32_t u) { return u == 1u << 31 ? u : u >> 31 ? ~u : u | 1u << 31; }
/* The gate of an n-gram embedding's value, from the dot product of a stream and its key, which have n elements. */
INLINE_FN float ngram_gate(float product, int n) {
    const float alike = product / sqrtf((float)n);
    const float size = sqrtf(fmaxf(fabsf(alike), 1e-6f));
    if (alike > 0) {
        return sigmoid_of(size);
    }
    return sigmoid_of(alike < 0 ? -size : 0);
}
/* Return the factor that normalizes a sum of attention residuals, from the sum of its n squares. */
INLINE_FN float sum_norm_factor(float squares, int n) { return 1.f / sqrtf(squares / (float)n + 1e-6f); }
/* Return `factor` times what shortens a vector to the length `limit` if it is longer, from the sum of its squares. */
INLINE_FN float clipping_factor(float squares, float limit, float factor) {
    const float ratio = limit / (sqrtf(squares) + 1e-6f);
    return ratio < 1.f ? ratio * factor : factor;
}
/* Return the factor of a position's scores, which grows with the logarithm of the position beyond `floor`, if any. */
INLINE_FN float log_scale(int position, int floor, float alpha) {
    if (!floor || position < floor) {
        return 1.f;
    }
    return fma_one(alpha, log_of((float)(position + 1) / (float)floor), 1.f);
}
/* Soft-capping: cap tanh(x / cap). */
INLINE_FN float capped(float x, float cap) { return cap * (2.f * sigmoid_of(2.f * x / cap) - 1.f); }
/* tanh(x). Near 0, where the formula of capped() loses digits, it is a Taylor series. */
INLINE_FN float tanh_of(float x) {
    const float z = x * x;
    const float series = fma_one(fma_one(fma_one(62.f / 2835.f, z, -17.f / 315.f), z, 2.f / 15.f), z, -1.f / 3.f);
    const float near = fma_one(x * z, series, x);
    const float far = 2.f * sigmoid_of(2.f * x) - 1.f;
    return z < 0.09f ? near : far;
}
/* GELU by its definition, x Phi(x). Phi follows Abramowitz and Stegun's formula 7.1.26, with an error below 1e-7. */
INLINE_FN float erf_gelu(float x) {
    const float t = 1.f / fma_one(fabsf(x), 0.231641888f, 1.f);
    float p = 0.5307027145f;
    p = fma_one(p, t, -0.7265760135f);
    p = fma_one(p, t, 0.7107068705f);
    p = fma_one(p, t, -0.142248368f);
    p = fma_one(p, t, 0.127414796f);
    const float tail = p * t * exp_of(-0.5f * x * x);
    return x * (x < 0 ? tail : 1.f - tail);
}
/* The activations that have no gate. `low` and `high` are the bounds of CLAMP. */
INLINE_FN float apply_ungated(const int activation, float x, float low, float high) {
    if (activation == UNGATED_GELU) {
        return apply_activation(GELU, x, 1.f, 0, 0);
    }
    if (activation == UNGATED_ERF_GELU) {
        return erf_gelu(x);
    }
    if (activation == UNGATED_TANH) {
        return tanh_of(x);
    }
    if (activation == CLAMP) {
        const float above = x < low ? low : x;
        return above > high ? high : above;
    }
    return x * sigmoid_of(x);
}
/* CAPPED_SILU: like SILU, but the gate's linear factor and the up projection are soft-capped (Inkling 2). */
INLINE_FN float capped_silu(float gate, float up, float gate_cap, float up_cap) {
    return gate_cap * tanh_of(gate / gate_cap) * sigmoid_of(gate) * (up_cap * tanh_of(up / up_cap));
}
