/* Formulas that processors and cards share: rounding, activations, RoPE, and how a page of the KV cache stores its
 * numbers. */
#pragma once
#include "quant/weights.h"

enum { SILU, CLAMPED_SWIGLU, GELU, RELU_SQUARED, LIMITED_SILU, CLAMPED_SILU };
enum { RMS, LAYER_NORM, NO_NORM };
enum { SOFTMAX, SOFTMAX_OF_CHOSEN, SIGMOID, SPARSEMIXER, SIGMOID_OF_INPUT, ROOT_SOFTPLUS, NO_ROUTER };
enum { NORM_SILU, NORM_SIGMOID, SILU_NORM }; /* library.py's Gating: the order of norm and gate in a recurrent layer */

/* The KV cache has pages of 32 positions. For a layer a page has [2][kv heads]: keys [dim][32], then values
 * [32][dim]. Latent attention has [32][dim] alone, which serves as both. Attention takes 256 positions at a time,
 * counted from the beginning of the sequence. */
enum { PAGE = 32, CHUNK = 256 };

/* Round to the nearest number of a dtype. */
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
/* Store an x that rounded() has rounded. */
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

/* Bytes of a page for d numbers of its 32 positions. In Q8_0, 32 numbers of a position share a scale; the scales
 * follow behind all numbers, in BF16: of keys [d / 32][32], of values [32][d / 32]. */
CONSTEXPR_FN int64_t kept_bytes(int dtype, int64_t d) {
    return dtype == Q8_0 ? (PAGE + 2) * d : PAGE * d * float_bytes(dtype);
}
/* Store numbers 32 b to 32 b + 31 of a key (`keys` is 1) or a value, at a position's place in the page. */
INLINE_FN void store_kv(const int dtype, const int keys, uint8_t *to, int place, int d, int b, const float *x) {
    const int from = b * BLOCK;
    const int till = from + BLOCK < d ? from + BLOCK : d;
    float most = 0;
    float back = 0;
    if (dtype == Q8_0) {
        for (int i = from; i < till; i++) {
            most = fabsf(x[i]) > most ? fabsf(x[i]) : most;
        }
        const uint32_t scale = (bits_of(most / 127.f) + 0xffff) >> 16; /* upwards: no number is above 127 */
        const uint16_t half = (uint16_t)scale;
        back = most > 1e-30f ? 1.f / float_of(scale << 16) : 0.f;
        memcpy(to + PAGE * d + 2 * (keys ? b * PAGE + place : place * (d / BLOCK) + b), &half, 2);
    }
    for (int i = from; i < till; i++) {
        const int64_t at = keys ? (int64_t)i * PAGE + place : (int64_t)place * d + i;
        if (dtype == Q8_0) {
            to[at] = (uint8_t)q8_of(x[i], back);
        } else {
            put_number(dtype, to, at, rounded(dtype, x[i]));
        }
    }
}

/* The activation between an expert's projections. GELU is the approximation by tanh, written as a sigmoid. */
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
/* Apply RoPE (arXiv 2104.09864) to one pair of a head's numbers, i and half + i. */
INLINE_FN void rope_pair(float *head, const float *cos, const float *sin, int half, int i) {
    float low = head[i];
    float high = head[half + i];
    head[i] = fma_one(low, cos[i], -(high * sin[i]));
    head[half + i] = fma_one(high, cos[half + i], low * sin[half + i]);
}
/* The first position that a token sees. A positive window is a sliding one, which counts the token itself. A
 * negative one, -n, means chunks of n positions (Llama 4): a token sees those of its chunk. 0 means all. */
INLINE_FN int first_seen(int window, int position) {
    if (window < 0) {
        return position / -window * -window;
    }
    return window && position >= window ? position - window + 1 : 0;
}
/* Integers that have the order of floats, from a float's bits; -0 is 0. */
INLINE_FN uint32_t in_order(uint32_t u) { return u == 1u << 31 ? u : u >> 31 ? ~u : u | 1u << 31; }
/* Soft-capping: cap tanh(x / cap). */
INLINE_FN float capped(float x, float cap) { return cap * (2.f * sigmoid_of(2.f * x / cap) - 1.f); }
