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
/* A thread's weights of a norm. The first few are loaded ahead, so that they arrive while the squares are added. */
struct NormWeights {
    enum { AHEAD = 4 };
    const float *all;
    float first[AHEAD];

    HERE_IN NormWeights(const float *weight, int n) : all(weight) {
        UNROLL
        for (int k = 0; k < AHEAD; k++) {
            first[k] = all ? all[min_int(index(k), n - 1)] : 0.f;
        }
    }
    static HERE_IN int index(int k) { return (int)(threadIdx.x + k * blockDim.x); }
    /* Multiply this thread's elements of x by a factor, and then by their weights. */
    HERE_IN void scale(float *x, int n, float factor) const {
        UNROLL
        for (int k = 0; k < AHEAD; k++) {
            if (index(k) < n) {
                x[index(k)] = x[index(k)] * factor * first[k];
            }
        }
        for (int i = index(AHEAD); i < n; i += (int)blockDim.x) {
            x[i] = x[i] * factor * all[i];
        }
    }
};
/* RMSNorm in place, if there are weights. */
INLINE_FN void norm_own(const NormWeights &weights, float eps, float *x, int n) {
    if (!weights.all) {
        return;
    }
    weights.scale(x, n, norm_factor(x, 0, n, eps));
    __syncthreads();
}
/* x = RMSNorm(x) + RMSNorm(y), where y is `apart` floats after x. The halves of a warp add the squares of one each. */
INLINE_FN void add_normed(const NormWeights &of_x, const NormWeights &of_y, float eps, float *x, int apart, int n) {
    __shared__ float factors[2];
    __syncthreads();
    if (uniform(warp_index()) == 0) {
        const int half = warp_lane() / PANEL;
        const float squares = warp_sum_squares<16, 128>(x + half * apart, 0, n);
        if (lane_of() == 0) {
            factors[half] = 1.f / sqrtf(squares / (float)n + eps);
        }
    }
    __syncthreads();
    of_x.scale(x, n, factors[0]);
    if (of_y.all) {
        of_y.scale(x + apart, n, factors[1]);
    }
    for (int i = (int)threadIdx.x; i < n; i += (int)blockDim.x) {
        x[i] += x[apart + i];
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
INLINE_FN int64_t block_number(void) { return ((int64_t)blockIdx.z * gridDim.y + blockIdx.y) * gridDim.x + blockIdx.x; }
/* Call work() with the thread block's scratch space: its shared memory, or else its part of `spill`. */
template <class Work> INLINE_FN void with_scratch(const GpuSpill &spill, Work work) {
    DYNAMIC_SMEM(smem);
    if (CAN_BE_COMPACT && spill.floats) {
        share_global_memory();
        work(spill.floats + block_number() * spill.stride);
    } else {
        work((float *)(void *)smem);
    }
}
/* Load a row into x, adding `of.sum` to it if there is one. */
INLINE_FN void load_row(const GpuNorm &of, int row, float *x, bool keep) {
    const float *from = of.x + (of.from ? of.from[row] : row) * of.stride;
    const float *sum = of.sum + row * of.stride;
    if (of.sum_norm) {
        const NormWeights weights(of.sum_norm, of.n);
        FOR_EACH_FOUR (i, of.n) {
            *(float4 *)(void *)(x + i) = load_four(sum + i);
        }
        norm_own(weights, of.sum_eps, x, of.n);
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

/* Apply the activation to a row (x), turning `up` into the input of the down projection. A thread takes four elements. */
INLINE_FN void activate(const GpuActivation &a) {
    grid_dependency_wait();
    launch_dependents();
    const int i = 4 * (int)(blockIdx.y * 256 + threadIdx.x);
    const int blocks = (a.width + BLOCK - 1) / BLOCK;
    if (i / 128 * 128 >= a.width) {
        return;
    }
    const int64_t at = (int64_t)blockIdx.x * a.stride + i;
    float y[4] = {0, 0, 0, 0};
    float gate[4] = {0, 0, 0, 0};
    if (i < a.width) {
        load_four(a.up + at, y);
    }
    if (i < a.width && a.gate) {
        load_four(a.gate + at, gate);
    }
    UNROLL
    for (int c = 0; c < 4; c++) {
        const float found = a.activation < 0 ? apply_ungated(a.activation, y[c], a.limit, a.alpha)
                                             : activated(a.activation, gate[c], y[c], a.limit, a.alpha);
        y[c] = i + c < a.width ? found : 0.f;
    }
    if (a.inner) {
        quantize_fours(y, i / BLOCK < blocks ? a.inner + (int64_t)blockIdx.x * blocks + i / BLOCK : 0);
    } else if (i < a.width) {
        store_four(a.up + at, y);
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
/* Return one input of the token that is `back` positions before a row. */
INLINE_FN const float *earlier_input(const GpuRing &ring, int row, int back, const int which = 0) {
    const GpuRow &own = ring.rows[row];
    if (row - back >= own.first) {
        return ring.inputs[which] + (row - back) * ring.strides[which];
    }
    return ring_slot(ring, own.state, own.position - back) + which * ring.widths[0];
}
/* Compute a row's outputs y of a short convolution for four channels from i on, which belong to a head. */
INLINE_FN void convolve_four(const GpuConvolution &c, int row, int head, int i, float *y) {
    enum { AT_ONCE = 4 };
    const int lags = min_int(c.taps, c.ring.rows[row].position + 1);
    load_four(earlier_input(c.ring, row, 0) + i, y);
    NO_UNROLL
    for (int first = 0; first < lags; first += AT_ONCE) {
        float inputs[AT_ONCE][4];
        float weights[AT_ONCE][4];
        float added[AT_ONCE];
        UNROLL
        for (int k = 0; k < AT_ONCE; k++) {
            const int lag = min_int(first + k, lags - 1);
            load_four(earlier_input(c.ring, row, lag) + i, inputs[k]);
            load_four(c.weights + lag * c.ring.widths[0] + i, weights[k]);
            added[k] = c.dynamic ? c.dynamic[(int64_t)row * c.dynamic_stride + head * c.taps + lag] : 0.f;
        }
        UNROLL
        for (int j = 0; j < 4 * AT_ONCE; j++) {
            const float more = fma_one(weights[j / 4][j % 4] + added[j / 4], inputs[j / 4][j % 4], y[j % 4]);
            y[j % 4] = first + j / 4 < lags ? more : y[j % 4];
        }
    }
    const float divisor = sqrtf((float)((c.dynamic ? 2 : 1) * c.taps + 1));
    UNROLL
    for (int j = 0; j < 4; j++) {
        y[j] /= divisor;
    }
}
/* Store the last tokens of the sequence that begins at a row (y) in a ring buffer (z), and in snapshots of it. A thread
 * takes one element (x) of every slot. They move as integers, because one may be a token's id. */
INLINE_FN void store_ring(const GpuRings &rings) {
    enum { SCANNED = 8 }; /* rows in which each thread looks for a snapshot at a time */
    const GpuRing &ring = rings.of[blockIdx.z];
    const int first = (int)blockIdx.y;
    const GpuRow own = ring.rows[first];
    grid_dependency_wait();
    launch_dependents();
    if (uniform(own.first) != first) {
        return;
    }
    const int i = (int)(blockIdx.x * 256 + threadIdx.x);
    const int slots = i < ring.widths[0] + ring.widths[1] ? ring.slots : 0;
    const bool is_second = i >= ring.widths[0];
    const float *from = is_second ? ring.inputs[1] + i - ring.widths[0] : ring.inputs[0] + i;
    const int64_t stride = is_second ? ring.strides[1] : ring.strides[0];
    auto word_at = [&](uint8_t *sequence, int position) {
        return (uint32_t *)(void *)ring_slot(ring, sequence, position) + i;
    };
    auto store = [&](uint8_t *sequence, int rows) {
        NO_UNROLL
        for (int r = max_int(0, rows - slots); r < rows; r++) {
            *word_at(sequence, own.position + r) = *(const uint32_t *)(const void *)(from + (first + r) * stride);
        }
    };
    const int run = uniform(own.run);
    NO_UNROLL
    for (int begin = 0; begin < run; begin += 32 * SCANNED) { /* snapshots first, since they start as the old state */
        bool has_any = false;
        UNROLL
        for (int k = 0; k < SCANNED; k++) {
            has_any |= ring.rows[first + min_int(begin + SCANNED * warp_lane() + k, run - 1)].snapshot != 0;
        }
        const uint32_t lanes = __ballot_sync(ALL_LANES, has_any);
        NO_UNROLL
        for (int r = begin; lanes && r < min_int(begin + 32 * SCANNED, run); r++) {
            uint8_t *snapshot = lanes >> (r - begin) / SCANNED & 1 ? ring.rows[first + r].snapshot : 0;
            if (!snapshot) {
                continue;
            }
            NO_UNROLL
            for (int slot = 0; slot < (r + 1 < slots ? slots : 0); slot++) {
                *word_at(snapshot, slot) = *word_at(own.state, slot);
            }
            store(snapshot, r + 1);
        }
    }
    store(own.state, run);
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
INLINE_FN void convert_row(const GpuConversion &c) {
    float *floats = c.floats + (c.widens ? (int)blockIdx.x : c.rows[blockIdx.x]) * c.stride;
    const int64_t first = (int64_t)blockIdx.x * c.n;
    grid_dependency_wait();
    launch_dependents();
    for (int i = (int)threadIdx.x; i < c.stride; i += (int)blockDim.x) {
        if (!c.widens && i < c.n) {
            put_number(c.dtype, c.wire, first + i, rounded(c.dtype, floats[i]));
        } else if (i >= c.n) {
            floats[i] = 0;
        } else if (c.dtype == F32) {
            floats[i] = ((const float *)(const void *)c.wire)[first + i];
        } else {
            const uint16_t half = ((const uint16_t *)(const void *)c.wire)[first + i];
            floats[i] = c.dtype == BF16 ? float_of((uint32_t)half << 16) : half_to_float(half);
        }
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
    const int dense_at = (is_compact(to) ? 1 : 2) * (int)to.stride;
    const float *weight = stage_weights(to, x);
    const NormWeights of_experts(j.experts_norm, n);
    const NormWeights of_dense(j.experts_norm ? j.dense_norm : 0, n);
    const NormWeights of_output(j.out_norm, n);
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
            store_four(x + dense_at + i, sum);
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
        add_normed(of_experts, of_dense, to.sum_eps, x, dense_at, n);
    }
    norm_own(of_output, to.sum_eps, x, n);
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
