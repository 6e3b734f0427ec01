/* Computes the input of a drafter's first matrix: see ../../source/gpu_host/drafts.h. The served model verifies every
 * draft token, so this need not have the CPU's bits. */
#pragma once
#include "warp.h"

/* A thread takes eight consecutive elements of a row, and always the same ones. */
#define FOR_OWN_EIGHTS(first, n)                                                                                       \
    NO_UNROLL                                                                                                          \
    for (int first = 8 * (int)threadIdx.x; first < (n); first += 8 * (int)blockDim.x)

/* Dequantize up to eight weights of a matrix's row, from input `first` on, like the CPU's unpack_row(). */
INLINE_FN void unpack_eight(const Matrix &m, int row, int first, float factor, float *to) {
    const uint8_t *panel = m.panels + row / PANEL * m.panel_bytes;
    const int kind = m.kind;
    const int lane = row % PANEL;
    const int end = min_int(first + 8, m.inputs);
    if (is_float(kind)) {
        const int groups = kind == FP8 ? (m.inputs + m.group - 1) / m.group : 0;
        const float *scales = (const float *)(const void *)panel + lane;
        for (int i = first; i < end; i++) {
            const float value = floats_of(kind, panel + 4 * groups * PANEL + (i * PANEL + lane) * float_bytes(kind));
            to[i] = value * (groups ? 256 * scales[i / m.group * PANEL] : 1.f) * factor;
        }
        return;
    }
    const int each = group_blocks(kind, m.group);
    const uint8_t *head = panel + first / BLOCK / each * (head_bytes(kind) + each * block_bytes(kind));
    const uint8_t *block = head + head_bytes(kind) + first / BLOCK % each * block_bytes(kind);
    const int half = first % BLOCK * scales_per_block(kind) / BLOCK;
    const float scale = scale_of(kind, head, block, half, lane);
    const float least = has_min(kind) ? block_min(kind, head, block, half, scale, lane) : 0.f;
    Bytes codes[2];
    codes_at(form_of(kind), block + scale_bytes(kind) + 4 * lane, first % BLOCK / 8, codes);
    for (int i = first; i < end; i++) {
        const int code = (i % 8 < 4 ? codes[0] : codes[1]) >> 8 * (i % 4) & 255;
        to[i] = fma_one((float)(code - zero_point(kind)), scale, least) * factor;
    }
}
/* RMSNorm in place, if there are weights. */
INLINE_FN void norm_eights(const float *weight, float eps, float *x, int n) {
    if (!weight) {
        return;
    }
    float squares = 0;
    FOR_OWN_EIGHTS(first, n) {
        for (int i = first; i < min_int(first + 8, n); i++) {
            squares = fma_one(x[i], x[i], squares);
        }
    }
    const float factor = 1.f / sqrtf(block_total(squares) / (float)n + eps);
    FOR_OWN_EIGHTS(first, n) {
        for (int i = first; i < min_int(first + 8, n); i++) {
            x[i] *= factor * weight[i];
        }
    }
}
/* For a row (x) and a stream (y), write the token's embedding (z is 0) or the hidden state (z is 1). */
INLINE_FN void begin_draft(const GpuDraftInput &in) {
    grid_dependency_wait();
    launch_dependents();
    const int n = in.embedding.inputs;
    const int64_t row = blockIdx.x;
    const int stream = (int)blockIdx.y;
    float *x = in.to + (row * gridDim.y + stream) * in.stride + blockIdx.z * n;
    if (blockIdx.z == 0) {
        FOR_OWN_EIGHTS(first, n) {
            unpack_eight(in.embedding, in.tokens[row], first, in.embedding.factor * in.embedding_scale, x);
        }
        norm_eights(in.embedding_norm, in.eps, x, n);
        return;
    }
    FOR_OWN_EIGHTS(first, n) {
        for (int i = first; i < min_int(first + 8, n); i++) {
            x[i] = in.hidden[row * in.hidden_stride + stream * n + i];
        }
    }
    norm_eights(in.final_norm, in.eps, x, n);
    norm_eights(in.hidden_norm ? in.hidden_norm + stream * n : 0, in.eps, x, n);
}
