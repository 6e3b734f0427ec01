/* Hyper-connections, n-gram embeddings and attention residuals on a GPU. They mirror hyper_connections.h, ngrams.h and
 * residuals.h in ../source/blocks. All kernels take one row (y), and most have 256 threads. */
#pragma once
#include "layer.h"

INLINE_FN int own_element(void) { return (int)(blockIdx.x * 256 + threadIdx.x); }
/* Return the index of a stream's first element, in an array like `streams`. */
INLINE_FN int64_t stream_at(const GpuStreams &s, int stream) {
    return ((int64_t)blockIdx.y * s.count + stream) * s.hidden;
}
INLINE_FN float *weights_of(const GpuStreams &s) { return s.weights + (int64_t)blockIdx.y * s.weights_stride; }

/* -- hyper-connections --------------------------------------------------------------------------------------------- */

/* Divide the rows, or the columns, of an n x n matrix by their sums. Called by a whole warp. */
INLINE_FN void sinkhorn_step(float *w, int n, int each, int next, float floor) {
    __syncwarp();
    if (warp_lane() >= n) {
        return;
    }
    w += warp_lane() * each;
    float sum = 0;
    for (int j = 0; j < n; j++) {
        sum += w[j * next];
    }
    for (int j = 0; j < n; j++) {
        w[j * next] /= sum + floor;
    }
}
/* Turn the logits of the weights that write and mix the streams into those weights. Called by a whole warp. */
INLINE_FN void balance_weights(const GpuStreams &s, float *w) {
    const int n = s.count;
    float *mix = w + 2 * n;
    if (warp_lane() < n) {
        float *own = mix + warp_lane() * n;
        float most = own[0];
        float sum = 0;
        for (int j = 1; j < n; j++) {
            most = own[j] > most ? own[j] : most;
        }
        for (int j = 0; j < n; j++) {
            own[j] = exp_of(own[j] - most);
            sum += own[j];
        }
        for (int j = 0; j < n; j++) {
            own[j] = own[j] / sum + s.floor;
        }
        w[n + warp_lane()] = 2.f * sigmoid_of(w[n + warp_lane()]);
    }
    sinkhorn_step(mix, n, 1, n, s.floor);
    NO_UNROLL
    for (int i = 1; i < s.rounds; i++) {
        sinkhorn_step(mix, n, n, 1, s.floor);
        sinkhorn_step(mix, n, 1, n, s.floor);
    }
}
/* Finish a row's weights, and compute x, the weighted sum of its streams. Without a matrix, x is the mean. */
INLINE_FN void read_streams(const GpuStreams &s) {
    __shared__ float w[STREAMS_MAX * (STREAMS_MAX + 2)];
    grid_dependency_wait();
    launch_dependents();
    const int n = s.count;
    const int thread = (int)threadIdx.x;
    const float *in = s.streams + stream_at(s, 0);
    const float factor = norm_factor(in, 0, n * s.hidden, s.eps);
    if (thread < s.outputs) {
        const float logit = fma_one(weights_of(s)[thread] * factor, s.scale[min_int(thread / n, 2)], s.base[thread]);
        w[thread] = thread < n ? sigmoid_of(logit) + s.floor : logit;
    } else if (thread < n) {
        w[thread] = 1.f / (float)n;
    }
    __syncthreads();
    if (uniform(warp_index()) == 0 && s.outputs > n) {
        balance_weights(s, w);
    }
    for (int i = thread; i < s.hidden; i += 256) {
        float x = 0;
        for (int k = 0; k < n; k++) {
            x = fma_one(w[k], in[k * s.hidden + i], x);
        }
        s.x[(int64_t)blockIdx.y * s.hidden + i] = x;
    }
    __syncthreads();
    if (thread < s.outputs) {
        weights_of(s)[thread] = w[thread];
    }
}

/* Normalize a stream (x) of gated hyper-connections into `normed`. */
INLINE_FN void norm_stream(const GpuStreams &s) {
    grid_dependency_wait();
    launch_dependents();
    const int64_t at = stream_at(s, (int)blockIdx.x);
    const float factor = norm_factor(s.streams + at, 0, s.hidden, s.eps);
    for (int i = (int)threadIdx.x; i < s.hidden; i += 256) {
        const float y = s.streams[at + i] * factor * s.base[blockIdx.x * s.hidden + i];
        s.normed[at + i] = y;
        if (s.q8) { /* set only if streams are whole blocks of 32 */
            quantize_block(y, s.q8 + (at + i) / BLOCK);
        }
    }
}
/* Compute x, the mean of the normalized streams times their gates, and each stream's share of the output. */
INLINE_FN void gate_streams(const GpuStreams &s) {
    grid_dependency_wait();
    launch_dependents();
    const int i = own_element();
    if (i >= s.hidden) {
        return;
    }
    float x = 0;
    for (int k = 0; k < s.count; k++) {
        x = fma_one(sigmoid_of(s.gates[stream_at(s, k) + i]), s.normed[stream_at(s, k) + i], x);
    }
    s.x[(int64_t)blockIdx.y * s.hidden + i] = x / (float)s.count;
    if (i < s.outputs) {
        weights_of(s)[s.count + i] = 2.f * sigmoid_of(weights_of(s)[i]);
    }
}

/* Mix the streams, add each one's share of the sublayer's output x, and round them. */
INLINE_FN void write_streams(const GpuStreams &s) {
    grid_dependency_wait();
    launch_dependents();
    const int i = own_element();
    const int n = s.count;
    if (i >= s.hidden) {
        return;
    }
    const float computed = s.x[(int64_t)blockIdx.y * s.hidden + i];
    const float *share = weights_of(s) + n;
    const float *mix = share + n;
    float in[STREAMS_MAX];
    UNROLL
    for (int k = 0; k < STREAMS_MAX; k++) {
        in[k] = k < n ? s.streams[stream_at(s, k) + i] : 0.f;
    }
    NO_UNROLL
    for (int k = 0; k < n; k++) {
        float *to = s.streams + stream_at(s, k) + i;
        float out = s.is_gated ? fma_one(share[k], computed, *to) : share[k] * computed;
        UNROLL
        for (int j = 0; j < STREAMS_MAX; j++) {
            if (j < n && !s.is_gated) {
                out = fma_one(mix[j * n + k], in[j], out);
            }
        }
        *to = rounded(s.dtype, out);
    }
}

/* -- n-gram embeddings: `x` has the values, and `gates` the keys --------------------------------------------------- */

/* Compute a stream's (x) gate for the value, and overwrite its key with the convolution's input. */
INLINE_FN void gate_ngram(const GpuNgrams &g) {
    share_global_memory();
    grid_dependency_wait();
    launch_dependents();
    const GpuStreams &s = g.of;
    const int thread = (int)threadIdx.x;
    const int wide = s.hidden;
    const int at = (int)blockIdx.x * wide;
    float *key = s.gates + stream_at(s, (int)blockIdx.x);
    const float *stream = s.streams + stream_at(s, (int)blockIdx.x);
    const float key_factor = norm_factor(key, 0, wide, s.eps);
    const float stream_factor = norm_factor(stream, 0, wide, s.eps);
    const float product = by_first_warp([&] {
        float sum = 0;
#pragma unroll 8
        for (int i = lane_of(); i < wide; i += PANEL) {
            const float normed_key = key[i] * key_factor * g.key_norm[at + i];
            sum = fma_one(normed_key, stream[i] * stream_factor * g.stream_norm[at + i], sum);
        }
        return sum_lanes(sum);
    });
    const float share = ngram_gate(product, wide);
    for (int i = thread; i < wide; i += 256) {
        key[i] = share * s.x[(int64_t)blockIdx.y * wide + i];
    }
    norm_own(NormWeights(g.taps_norm + at, wide), s.eps, key, wide);
    if (thread == 0) {
        weights_of(s)[blockIdx.x] = share;
    }
}
/* Add the gated value and the convolution to the streams. */
INLINE_FN void add_ngrams(const GpuNgrams &g) {
    grid_dependency_wait();
    launch_dependents();
    const GpuStreams &s = g.of;
    const int all = s.count * s.hidden;
    const int i = own_element();
    if (i >= all) {
        return;
    }
    const GpuRow &row = g.ring.rows[blockIdx.y];
    float sum = 0;
    NO_UNROLL
    for (int t = 0; t < g.tap_count; t++) {
        const int back = (g.tap_count - 1 - t) * g.size;
        if (back <= row.position) {
            sum = fma_one(g.conv_weight[t * all + i], earlier_input(g.ring, (int)blockIdx.y, back)[i], sum);
        }
    }
    const float value = s.x[(int64_t)blockIdx.y * s.hidden + i % s.hidden];
    s.streams[stream_at(s, 0) + i] += fma_one(weights_of(s)[i / s.hidden], value, sum * sigmoid_of(sum));
}

/* -- attention residuals ------------------------------------------------------------------------------------------- */

/* Return a row's k-th sum, or that of the loop's previous round. */
INLINE_FN float *sum_at(const GpuSums &s, int k) { return s.sums + ((int64_t)blockIdx.y * s.count + k) * s.hidden; }
INLINE_FN float *previous_at(const GpuSums &s, int k) {
    return s.previous + ((int64_t)blockIdx.y * s.loop_blocks + k) * s.hidden;
}
/* Return a vector's sum of squares in the first half of a warp, and its product with `query` in the second half. The
 * vector passes through the warp's `piece` of shared memory, because single loads would each wait for the L2 cache. */
INLINE_FN float weigh_sum(const GpuSums &s, const float *vector, const float *query, float *piece) {
    const bool multiplies = warp_lane() >= PANEL;
    float sum = 0;
    NO_UNROLL
    for (int begin = 0; begin < s.hidden; begin += s.piece) {
        const int count = min_int(s.piece, s.hidden - begin);
        __syncwarp();
        FOR_EACH_LANE (i, 0, count / 4) {
            cp_async(piece + 4 * i, vector + begin + 4 * i);
        }
        cp_async_commit();
        cp_async_wait<0>();
        __syncwarp();
        pipelined_loop<16, 16>(
            count / PANEL,
            [&](int i) { return make_float2(piece[i * PANEL + lane_of()], query[begin + i * PANEL + lane_of()]); },
            [&](float2 both) { sum = fma_one(multiplies ? both.y : both.x, both.x, sum); });
    }
    return sum_lanes(sum);
}
/* Attend to `count` consecutive vectors and to the one at index `last`. The result replaces the query in x. */
INLINE_FN void attend_to_sums(const GpuSums &s, const float *sums, int count, int last, float *x) {
    enum { AT_ONCE = 8 };
    DYNAMIC_SMEM(smem);
    __shared__ float shares[SUMS_MAX];
    __shared__ float scores[SUMS_MAX];
    const int n = s.hidden;
    const int warp = uniform(warp_index());
    auto vector = [&](int k) { return sums + (k < count ? k : last) * n; };
    __syncthreads();
    NO_UNROLL
    for (int k = warp; k <= count && warp < s.pieces; k += s.pieces) {
        const float sum = weigh_sum(s, vector(k), x, (float *)(void *)(smem + s.pieces_at) + warp * s.piece);
        const float product = __shfl_xor_sync(ALL_LANES, sum, PANEL);
        if (warp_lane() == 0) {
            shares[k] = sum_norm_factor(sum, n);
            scores[k] = product * shares[k] / sqrtf((float)n);
        }
    }
    __syncthreads();
    for (int own = (int)threadIdx.x; own <= count; own += (int)blockDim.x) {
        float highest = -INFINITY;
        float total = 0;
        for (int k = 0; k <= count; k++) {
            highest = scores[k] > highest ? scores[k] : highest;
        }
        for (int k = 0; k <= count; k++) {
            total += exp_of(scores[k] - highest);
        }
        shares[own] *= exp_of(scores[own] - highest) / total;
    }
    __syncthreads();
    FOR_EACH_FOUR (i, n) {
        float y[4] = {0, 0, 0, 0};
        NO_UNROLL
        for (int first = 0; first <= count; first += AT_ONCE) {
            float terms[AT_ONCE][4] = {};
            UNROLL
            for (int k = 0; k < AT_ONCE; k++) {
                if (first + k <= count) {
                    load_four(vector(first + k) + i, terms[k]);
                }
            }
            UNROLL
            for (int j = 0; j < 4 * AT_ONCE; j++) {
                if (first + j / 4 <= count) {
                    y[j % 4] = fma_one(shares[first + j / 4], terms[j / 4][j % 4], y[j % 4]);
                }
            }
        }
        store_four(x + i, y);
    }
}
/* Call `fill` with a row of scratch space. Then store that row as `s.to` says, with the norm of this block's input (z). */
template <class Fill> INLINE_FN void compute_input(const GpuSums &s, Fill fill) {
    GpuNorm to = s.to;
    to.weight = s.inputs[blockIdx.z].norm;
    with_scratch(to.spill, [&](float *x) {
        const float *weight = stage_weights(to, x);
        fill(x);
        FOR_EACH_FOUR (i, to.x ? to.n : 0) {
            store_four(to.x + block_number() * to.stride + i, x + i);
        }
        if (to.normed) {
            normalise(to, weight, x);
            store_normed(to, (int)block_number(), x);
        }
    });
}
/* Mix a row's sums for an input (z). If it has a message, a second block (x) mixes that. */
INLINE_FN void mix_sums(const GpuSums &s) {
    const bool is_message = blockIdx.x == 1;
    const float *query = is_message ? s.inputs[blockIdx.z].message_query : s.inputs[blockIdx.z].query;
    compute_input(s, [&](float *x) {
        auto copy = [&](const float *from) {
            FOR_EACH_FOUR (i, s.hidden) {
                *(float4 *)(void *)(x + i) = load_four(from + i);
            }
        };
        if (query) {
            copy(query);
        }
        grid_dependency_wait();
        launch_dependents();
        if (!query) {
            copy(sum_at(s, s.count - 1));
            return;
        }
        attend_to_sums(s, is_message ? previous_at(s, 0) : sum_at(s, 0), is_message ? s.loop_blocks - 1 : s.block,
                       (is_message ? s.loop_blocks : s.count) - 1, x);
    });
}
/* An input (z) = (1 - tanh(forget)) mix + tanh(gain) message. */
INLINE_FN void gate_messages(const GpuSums &s) {
    const int64_t at = 2 * block_number() * s.hidden;
    compute_input(s, [&](float *x) {
        grid_dependency_wait();
        launch_dependents();
        FOR_EACH_FOUR (i, s.hidden) {
            float gates[2][4];
            float pairs[2][4];
            UNROLL
            for (int k = 0; k < 2; k++) {
                load_four(s.gates + at + k * s.hidden + i, gates[k]);
                load_four(s.pairs + at + k * s.hidden + i, pairs[k]);
            }
            UNROLL
            for (int c = 0; c < 4; c++) {
                x[i + c] = fma_one(tanh_of(gates[1][c]), pairs[1][c], (1.f - tanh_of(gates[0][c])) * pairs[0][c]);
            }
        }
    });
}
/* Add the convolved outputs of one half of a layer to the partial sum, and round it. A thread takes four elements. */
INLINE_FN void write_sums(const GpuSums &s) {
    grid_dependency_wait();
    launch_dependents();
    const int i = 4 * own_element();
    if (i >= s.hidden) {
        return;
    }
    float partial[4];
    float y[4];
    load_four(sum_at(s, s.count - 1) + i, partial);
    convolve_four(s.outputs, (int)blockIdx.y, 0, i, y);
    if (s.block >= 0) {
        store_four(sum_at(s, s.block) + i, partial);
    }
    UNROLL
    for (int c = 0; c < 4; c++) {
        y[c] += s.block >= 0 ? 0.f : partial[c];
    }
    round_four(s.dtype, y);
    store_four(sum_at(s, s.count - 1) + i, y);
}
/* Keep the block sums of the round that has ended, and go back to the loop's input. */
INLINE_FN void restart_loop(const GpuSums &s) {
    grid_dependency_wait();
    launch_dependents();
    const int i = own_element();
    if (i >= s.hidden) {
        return;
    }
    for (int k = 0; k < s.loop_blocks; k++) {
        previous_at(s, k)[i] = sum_at(s, k + 1 < s.loop_blocks ? s.block + k + 1 : s.count - 1)[i];
    }
    sum_at(s, s.count - 1)[i] = sum_at(s, s.block)[i];
}
