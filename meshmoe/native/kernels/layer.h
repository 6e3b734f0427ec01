/* The kernels between a layer's matrix multiplications: norms, activations, and the sum of the experts' outputs. They
 * mirror ../source/blocks/experts.h. */
#pragma once
#include "products.h"

/* Decode kernels are specialized for one model, because code that runs only once costs several cycles per instruction.
 * These macros write the values common to all layers into a copy of the arguments, so that unused branches are compiled
 * out. */
#if !defined(KNOWN_NORM)
#define KNOWN_NORM(args)
#define KNOWN_JOIN(args)
#define KNOWN_ROUTING(args)
#endif
#if !defined(KNOWN_ATTENTION)
#define KNOWN_ATTENTION(args)
#endif

/* -- norms, by a whole thread block: the row is in shared memory, and each thread takes four elements at a time ---- */

#define FOR_EACH_FOUR(i, n)                                                                                            \
    NO_UNROLL                                                                                                          \
    for (int from_ = 0; from_ < (n); from_ += 4 * (int)blockDim.x)                                                     \
        if (const int i = from_ + 4 * (int)threadIdx.x; i < (n))

/* Run `work` on the first warp, and broadcast its result to the block. */
template <class Work> INLINE_FN float by_first_warp(Work work) {
    __shared__ float shared;
    __syncthreads();
    if (uniform(warp_index()) == 0) {
        const float found = work();
        if (threadIdx.x == 0) {
            shared = found;
        }
    }
    __syncthreads();
    return shared;
}
INLINE_FN float mean_of(const float *x, int n) {
    return by_first_warp([&] {
        float s = 0;
        for (int i = lane_of(); i < n; i += PANEL) {
            s += x[i];
        }
        return sum_lanes(s) / (float)n;
    });
}
INLINE_FN float norm_factor(const float *x, float mean, int n, float eps) {
    return by_first_warp([&] { return 1.f / sqrtf(warp_sum_squares<16, 128>(x, mean, n) / (float)n + eps); });
}
/* RMSNorm in place, if there are weights. */
INLINE_FN void norm_own(const float *weight, float eps, float *x, int n) {
    if (!weight) {
        return;
    }
    const float factor = norm_factor(x, 0, n, eps);
    for (int i = (int)threadIdx.x; i < n; i += (int)blockDim.x) {
        x[i] = x[i] * factor * weight[i];
    }
    __syncthreads();
}

/* Start copying a norm's weights to shared memory, and return their address there, or null if `from` is null. */
INLINE_FN const float *stage_floats(const float *from, int n, float *to) {
    FOR_EACH_FOUR (i, from ? n : 0) {
        cp_async(to + i, from + i);
    }
    cp_async_commit();
    return from ? to : 0;
}
/* stage_floats() for the weights that follow a row. In the compact form, they stay where they are. */
INLINE_FN bool is_compact(const GpuNorm &of) { return CAN_BE_COMPACT && of.compact; }
INLINE_FN const float *stage_weights(const GpuNorm &of, float *x) {
    return is_compact(of) ? of.weight : stage_floats(of.weight, of.n, x + of.stride);
}
/* Call work() with the thread block's scratch space: its shared memory, or else its part of `spill`. */
template <class Work> INLINE_FN void with_scratch(const GpuSpill &spill, Work work) {
    DYNAMIC_SMEM(smem);
    if (CAN_BE_COMPACT && spill.floats) {
        share_global_memory();
        work(spill.floats + ((int64_t)blockIdx.y * gridDim.x + blockIdx.x) * spill.stride);
    } else {
        work((float *)(void *)smem);
    }
}
/* Load a row into x, adding `of.sum` to it if there is one. */
INLINE_FN void load_row(const GpuNorm &of, int row, float *x, bool keep) {
    const float *from = of.x + (of.from ? of.from[row] : row) * of.stride;
    const float *sum = of.sum + row * of.stride;
    if (of.sum_norm) {
        FOR_EACH_FOUR (i, of.n) {
            *(float4 *)(void *)(x + i) = load_four(sum + i);
        }
        norm_own(of.sum_norm, of.sum_eps, x, of.n);
        sum = x;
    }
    FOR_EACH_FOUR (i, of.n) {
        const float4 v = load_four(from + i);
        const float4 more = of.sum ? load_four(sum + i) : float4{-0.f, -0.f, -0.f, -0.f};
        const float y[4] = {v.x + more.x, v.y + more.y, v.z + more.z, v.w + more.w};
        store_four(x + i, y);
        if (keep && of.kept) {
            store_four(of.kept + row * of.stride + i, y);
        }
    }
}
INLINE_FN void round_four(int dtype, float *x) {
    UNROLL
    for (int c = 0; c < 4; c++) {
        x[c] = rounded(dtype, x[c]);
    }
}
/* Normalize a row in place. `weight` is the result of stage_floats(). */
INLINE_FN void normalise(const GpuNorm &of, const float *weight, float *x) {
    const float mean = of.kind == LAYER_NORM ? mean_of(x, of.n) : 0.f;
    const float factor = of.kind == NO_NORM ? 1.f : norm_factor(x, mean, of.n, of.eps);
    cp_async_wait<0>();
    FOR_EACH_FOUR (i, of.n) {
        float y[4];
        float w[4] = {1, 1, 1, 1};
        float bias[4] = {-0.f, -0.f, -0.f, -0.f};
        load_four(x + i, y);
        if (weight) {
            load_four(weight + i, w);
        }
        if (weight && of.bias) {
            load_four(of.bias + i, bias);
        }
        UNROLL
        for (int c = 0; c < 4; c++) {
            y[c] = i + c < of.n ? fma_one((y[c] - mean) * factor, w[c], bias[c]) : 0.f;
        }
        round_four(of.dtype, y);
        store_four(x + i, y);
    }
}
/* Store a normalized row, and its 8-bit copy, as the input of the next kernel. */
INLINE_FN void store_normed(const GpuNorm &to, int row, const float *x) {
    const int blocks = (to.n + BLOCK - 1) / BLOCK;
    FOR_EACH_FOUR (i, (to.n + 127) / 128 * 128) {
        float y[4] = {0, 0, 0, 0};
        if (i < to.n) {
            load_four(x + i, y);
            store_four(to.normed + row * to.stride + i, y);
        }
        quantize_fours(y, to.q8 && i / BLOCK < blocks ? to.q8 + (int64_t)row * blocks + i / BLOCK : 0);
    }
}
INLINE_FN void norm_row_in(const GpuNorm &to, float *x) {
    const float *weight = stage_weights(to, x);
    grid_dependency_wait();
    launch_dependents();
    load_row(to, (int)blockIdx.x, x, true);
    if (to.normed) {
        normalise(to, weight, x);
        store_normed(to, (int)blockIdx.x, x);
    }
}
INLINE_FN void norm_row(const GpuNorm &to) {
    with_scratch(to.spill, [&](float *x) { norm_row_in(to, x); });
}

/* -- before and after the experts ---------------------------------------------------------------------------------- */

/* Apply the activation, turning `up` into the input of the down projection. */
INLINE_FN void activate(const GpuActivation &a) {
    grid_dependency_wait();
    launch_dependents();
    const int i = (int)(blockIdx.y * 256 + threadIdx.x);
    const int width = a.width;
    if (i / 32 * 32 >= width) {
        return;
    }
    const int64_t at = (int64_t)blockIdx.x * a.stride + i;
    float y = 0;
    if (i < width && a.activation == UNGATED_SILU) {
        y = a.up[at] * sigmoid_of(a.up[at]);
    } else if (i < width && a.activation == CAPPED_SILU) {
        y = capped_silu(a.gate[at], a.up[at], a.limit, a.alpha);
    } else if (i < width) {
        y = apply_activation(a.activation, a.gate ? a.gate[at] : 0.f, a.up[at], a.limit, a.alpha);
    }
    if (i < width && !a.inner) {
        a.up[at] = y;
    }
    if (a.inner) {
        quantize_block(y, a.inner + (int64_t)blockIdx.x * ((width + BLOCK - 1) / BLOCK) + i / 32);
    }
}

INLINE_FN void give_row(const GpuGiving &g) {
    share_global_memory();
    grid_dependency_wait();
    launch_dependents();
    const int row = (int)blockIdx.x;
    const int thread = (int)threadIdx.x;
    const float weight = g.weights ? g.weights[row] : 1.f;
    __syncthreads();
    if (g.weights && thread == 0) {
        g.weights[row] = 1;
    }
    for (int i = thread; i < (g.n + BLOCK - 1) / BLOCK * BLOCK; i += 1024) {
        const float y = i < g.n ? rounded(g.dtype, g.x[row * g.stride + i] * weight) : 0.f;
        if (i < g.n) {
            g.to[row * g.stride + i] = y;
        }
        quantize_block(y, g.q8 + (int64_t)row * ((g.n + BLOCK - 1) / BLOCK) + i / BLOCK);
    }
}

/* Return the address of a position's slot in a ring buffer of the state `sequence`. */
INLINE_FN float *ring_slot(const GpuRing &ring, uint8_t *sequence, int position) {
    return (float *)(void *)(sequence + ring.state_at) + (int64_t)(position % ring.slots) * ring.slot_floats;
}
/* Return element i of one input of the token that is `back` positions before a row. */
INLINE_FN float earlier_input(const GpuRing &ring, int row, int back, const int which, int i) {
    const GpuRow &own = ring.rows[row];
    if (row - back >= own.first) {
        return ring.inputs[which][(row - back) * ring.strides[which] + i];
    }
    return ring_slot(ring, own.state, own.position - back)[which * ring.widths[0] + i];
}
/* Return a row's output of a short convolution for channel i, which belongs to a head. */
INLINE_FN float convolved(const GpuConvolution &c, int row, int head, int i) {
    const int lags = min_int(c.taps, c.ring.rows[row].position + 1);
    float y = earlier_input(c.ring, row, 0, 0, i);
    NO_UNROLL
    for (int lag = 0; lag < lags; lag++) {
        const float added = c.dynamic ? c.dynamic[(int64_t)row * c.dynamic_stride + head * c.taps + lag] : 0.f;
        y = fma_one(c.weights[lag * c.ring.widths[0] + i] + added, earlier_input(c.ring, row, lag, 0, i), y);
    }
    return y / sqrtf((float)((c.dynamic ? 2 : 1) * c.taps + 1));
}
/* Store the last tokens of the sequence that begins at a row (y) in its ring buffer, and in snapshots of it. A thread
 * takes one element (x) of every slot. They move as integers, because one may be a token's id. */
INLINE_FN void store_ring(const GpuRing &ring) {
    grid_dependency_wait();
    launch_dependents();
    const int first = (int)blockIdx.y;
    const int i = (int)(blockIdx.x * 256 + threadIdx.x);
    const GpuRow &own = ring.rows[first];
    if (own.first != first || i >= ring.widths[0] + ring.widths[1]) {
        return;
    }
    const bool is_second = i >= ring.widths[0];
    const float *from = is_second ? ring.inputs[1] + i - ring.widths[0] : ring.inputs[0] + i;
    const int64_t stride = is_second ? ring.strides[1] : ring.strides[0];
    auto word_at = [&](uint8_t *sequence, int position) {
        return (uint32_t *)(void *)ring_slot(ring, sequence, position) + i;
    };
    auto store = [&](uint8_t *sequence, int rows) {
        NO_UNROLL
        for (int r = max_int(0, rows - ring.slots); r < rows; r++) {
            *word_at(sequence, own.position + r) = *(const uint32_t *)(const void *)(from + (first + r) * stride);
        }
    };
    NO_UNROLL
    for (int r = 0; r < own.run; r++) { /* snapshots first, because they start as copies of the old state */
        uint8_t *snapshot = ring.rows[first + r].snapshot;
        if (!snapshot) {
            continue;
        }
        NO_UNROLL
        for (int slot = 0; slot < ring.slots; slot++) {
            *word_at(snapshot, slot) = *word_at(own.state, slot);
        }
        store(snapshot, r + 1);
    }
    store(own.state, own.run);
}

/* Perform one copy (y). For a few kilobytes, a kernel is faster than the GPU's copy engine. */
INLINE_FN void copy_words(const GpuCopies &all) {
    const auto copy = all.of[blockIdx.y];
    const int at = (int)(blockIdx.x * 256 + threadIdx.x);
    grid_dependency_wait();
    if (4 * at < copy.bytes) {
        ((uint32_t *)copy.to)[at] = ((const uint32_t *)copy.from)[at];
    }
}
INLINE_FN void scatter_row(const GpuScatter &s) {
    const int place = s.places[blockIdx.x];
    grid_dependency_wait();
    launch_dependents();
    FOR_EACH_FOUR (i, s.stride) {
        *(float4 *)(void *)(s.to + place * s.stride + i) = load_four(s.from + blockIdx.x * s.stride + i);
    }
}

/* Accumulate four elements of a row's weighted expert outputs, in ascending expert order. */
INLINE_FN void add_chosen(const GpuJoin &j, int64_t row, int i, float *sum) {
    enum { AT_ONCE = 8 };
    NO_UNROLL
    for (int first = 0; first < j.most; first += AT_ONCE) {
        float outputs[AT_ONCE][4];
        float weight[AT_ONCE];
        int32_t expert[AT_ONCE];
        UNROLL
        for (int k = 0; k < AT_ONCE; k++) {
            const int pair = (int)row * j.most + min_int(first + k, j.most - 1);
            load_four(j.outputs + pair * j.stride + i, outputs[k]);
            weight[k] = j.weights[pair];
            expert[k] = j.chosen[pair];
        }
        UNROLL
        for (int k = 0; k < AT_ONCE; k++) {
            round_four(j.dtype, outputs[k]);
            UNROLL
            for (int c = 0; c < 4; c++) {
                const float more = fma_one(weight[k], outputs[k][c], sum[c]);
                sum[c] = (first + k < j.most) & (expert[k] >= 0) ? more : sum[c];
            }
        }
    }
}
INLINE_FN void add_narrow(const GpuJoin &j) {
    grid_dependency_wait();
    launch_dependents();
    FOR_EACH_FOUR (i, j.stride) {
        float sum[4] = {0, 0, 0, 0};
        add_chosen(j, blockIdx.x, i, sum);
        round_four(j.dtype, sum);
        store_four(j.added + blockIdx.x * j.stride + i, sum);
    }
}

/* Finish a layer: add the dense and expert outputs to the residual, and apply the next layer's input norm. */
INLINE_FN void join_row_in(const GpuJoin &j, float *x) {
    const GpuNorm &to = j.to;
    const int n = to.n;
    const int row = (int)blockIdx.x;
    const int64_t at = row * to.stride;
    const bool normed = j.experts_norm || j.out_norm; /* whether the layer's output has its own norms */
    float *dense = x + (is_compact(to) ? 1 : 2) * to.stride;
    const float *weight = stage_weights(to, x);
    grid_dependency_wait();
    launch_dependents();
    const float gate = j.share ? j.share[row * PANEL] : 0.f;
    auto add_residual = [&](int i, float4 residual, const float *sum) {
        if (j.only_sums) {
            store_four(to.x + at + i, sum);
            return;
        }
        float y[4] = {(residual.x + sum[0]) * j.scale, (residual.y + sum[1]) * j.scale, (residual.z + sum[2]) * j.scale,
                      (residual.w + sum[3]) * j.scale};
        round_four(j.dtype, y);
        store_four(x + i, y);
        store_four(to.x + at + i, y);
    };
    FOR_EACH_FOUR (i, n) {
        const float4 residual = load_four(j.residual + at + i);
        const float4 own = j.dense ? load_four(j.dense + at + i) : float4{0, 0, 0, 0};
        const float share = j.share ? sigmoid_of(gate) : 1.f;
        float sum[4] = {own.x * share, own.y * share, own.z * share, own.w * share};
        if (j.experts_norm) {
            store_four(dense + i, sum);
            sum[0] = sum[1] = sum[2] = sum[3] = 0;
        }
        UNROLL
        for (int c = 0; c < 4 && j.added; c++) {
            sum[c] += j.added[at + i + c];
        }
        if (j.chosen) {
            add_chosen(j, row, i, sum);
        }
        if (normed) {
            store_four(x + i, sum);
        } else {
            add_residual(i, residual, sum);
        }
    }
    if (j.experts_norm) {
        norm_own(j.dense_norm, to.sum_eps, dense, n);
        norm_own(j.experts_norm, to.sum_eps, x, n);
        for (int i = (int)threadIdx.x; i < n; i += (int)blockDim.x) {
            x[i] += dense[i];
        }
        __syncthreads();
    }
    norm_own(j.out_norm, to.sum_eps, x, n);
    FOR_EACH_FOUR (i, normed ? n : 0) {
        add_residual(i, load_four(j.residual + at + i), x + i);
    }
    if (to.normed) {
        normalise(to, weight, x);
        store_normed(to, row, x);
    }
}
INLINE_FN void join_row(GpuJoin j) {
    KNOWN_JOIN(j);
    KNOWN_NORM(j.to);
    j.to.dtype = F32;
    with_scratch(j.to.spill, [&](float *x) { join_row_in(j, x); });
}
INLINE_FN void cap_all(const GpuCap &c) {
    grid_dependency_wait();
    launch_dependents();
    const int64_t i = (int64_t)blockIdx.x * 256 + threadIdx.x;
    if (i < c.count) {
        c.logits[i] = capped(c.logits[i], c.cap);
    }
}
