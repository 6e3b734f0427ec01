/* The MoE router on a GPU: scores, expert selection, and the sorting of rows into per-expert tiles. */
#pragma once
#include "narrow.h"

/* Select a row's experts and their weights, using route_floats() of scratch space at `room`. Called by a whole warp.
 * Returns the selected experts within that scratch space. */
INLINE_FN const int32_t *route_row(const Routing &by, const float *scores, float *room, float *weights,
                                   int32_t *chosen) {
    float *own_weights = room + 3 * by.experts + PANEL;
    int32_t *own_chosen = (int32_t *)(void *)(own_weights + by.most);
    FOR_EACH_LANE (i, 0, (by.experts + 3) / 4) {
        ((uint4 *)(void *)room)[i] = load_volatile(scores + 4 * i);
    }
    __syncwarp();
    choose(&by, room, own_weights, own_chosen);
    FOR_EACH_LANE (i, 0, by.most) {
        weights[i] = own_weights[i];
        chosen[i] = own_chosen[i];
    }
    return own_chosen;
}

/* dot_in_order() for the group of inputs at `begin`, with an output's weights where they are in GPU memory. */
INLINE_FN float dot_with_panel(const float *x, const Matrix &m, int output, int begin) {
    const uint8_t *weights =
        m.panels + output / PANEL * m.panel_bytes + (begin * PANEL + output % PANEL) * float_bytes(m.kind);
    float sum = 0;
    auto add_all = [&](auto weight) {
        pipelined_loop<16, 16>(
            min_int(ROUTER_GROUP, m.inputs - begin), [&](int i) { return make_float2(x[i], weight(i * PANEL)); },
            [&](float2 term) { sum = fma_one(term.x, term.y, sum); });
    };
    if (m.kind == F32) {
        add_all([&](int at) { return ((const float *)(const void *)weights)[at]; });
    } else {
        add_all([&](int at) { return load_half(m.kind, weights, at); });
    }
    return sum;
}

/* Return whether this is the last of `warps` warps to arrive, and so sees the writes of all of them. `counter` is 0
 * before and after. */
INLINE_FN bool is_last(int32_t *counter, int warps) {
    __threadfence();
    __syncwarp();
    const bool last = warp_lane() == 0 && atomicAdd(counter, 1) == warps - 1;
    if (last) {
        *counter = 0;
    }
    return __ballot_sync(ALL_LANES, last);
}

/* The norm before the experts, fused with the router's scores, for few rows and float weights. A thread block takes
 * four experts (x) and up to eight rows (y), and each thread sums one group of a score's inputs. With a single row per
 * block, each block normalizes the row itself, and extra blocks store the inputs of the experts. With `s.top_k`, the last block to finish
 * selects the experts. The compact form keeps only the rows in shared memory, and no weights. */
INLINE_FN void norm_and_score(const GpuScoring &s) {
    DYNAMIC_SMEM(smem);
    const int extra = (int)blockIdx.x - ((int)gridDim.x - s.stored);
    const bool stores = extra >= 0;
    GpuNorm norm = s.norms[stores ? 1 + extra : 0];
    KNOWN_NORM(norm);
    const int n = norm.n;
    const int warp = uniform(warp_index());
    const int row = (int)blockIdx.y * s.rows_per_block;
    const int rows = min_int(s.rows_per_block, s.rows - row);
    const int stride = narrow_stride(n);
    const bool routed = 4 * (int)blockIdx.x < s.of[0].m.outputs;
    const GpuProduct &of = s.of[!routed];
    const int own = (int)threadIdx.x % 4;
    const int groups = (n + ROUTER_GROUP - 1) / ROUTER_GROUP;
    const int first = routed ? 4 * (int)blockIdx.x : 0;
    const bool selects = KERNELS_OVERLAP && s.top_k.experts;
    const bool ranks = routed && selects && first + own < of.m.outputs;
    float *weights = (float *)(void *)smem;
    const bool compact = CAN_BE_COMPACT && norm.compact;
    const bool has_scores = (int)gridDim.x > s.stored;
    float *x = weights + (compact || !has_scores ? 0 : 4) * stride;
    float *sums = x + max_int(compact ? 1 : 2, s.rows_per_block) * stride; /* [rows][groups][4] */
    const float *norm_weight =
        compact ? norm.weight : stage_floats(s.rows_per_block == 1 ? norm.weight : 0, n, x + stride);
    const float bias = bias_of(of.m, first + own);
    const float correction = ranks && s.by.correction ? s.by.correction[first + own] : 0.f;
    auto ranked = [&](float score) { return s.by.router == SIGMOID ? sigmoid_of(score) + correction : score; };
    if (!stores) {
        transpose_weights(of.m, first, compact ? 0 : n, weights, stride);
    } else if (warp == 0) {
        prefetch_l2((const uint8_t *)s.top_k.experts, s.top_k.expert_count * (int)sizeof(GpuExpert));
    }
    grid_dependency_wait();
    if (!s.top_k.scores) { /* the next kernel waits for this one */
        launch_dependents();
    }
    if (s.rows_per_block == 1) {
        load_row(norm, row, x, stores);
        normalise(norm, norm_weight, x);
    } else {
        NO_UNROLL
        for (int r = 0; r < rows; r++) {
            stage_floats(norm.normed + (row + r) * norm.stride, n, x + r * stride);
        }
        cp_async_wait<0>();
    }
    __syncthreads();
    if (stores) {
        store_normed(norm, row, x);
    }
    NO_UNROLL
    for (int i = (int)threadIdx.x; i < rows * groups * 4 && !stores; i += (int)blockDim.x) {
        const int r = rows == 1 ? 0 : i / 4 / groups;
        const int begin = (i / 4 - r * groups) * ROUTER_GROUP;
        sums[i] = compact ? dot_with_panel(x + r * stride + begin, of.m, first + own, begin)
                          : dot_in_order(x + r * stride + begin, weights + own * stride + begin,
                                         min_int(ROUTER_GROUP, n - begin) / 4);
    }
    __syncthreads();
    if (!stores && warp == 0 && warp_lane() / 4 < rows) {
        const float *terms = sums + warp_lane() / 4 * groups * 4 + own;
        float sum = 0;
        pipelined_loop<8, 32>(groups, [&](int i) { return terms[4 * i]; }, [&](float term) { sum += term; });
        const float score = with_bias(of.m, bias, sum);
        of.y[(row + warp_lane() / 4) * of.y_stride + first + own] = score;
        if (ranks) {
            s.top_k.scores[first + own] = ranked(score);
        }
    }
    if (selects && s.top_k.scores) { /* matmul_top_k() reads the row and the scores at its launch */
        __threadfence();
        __syncthreads();
    }
    launch_dependents();
    if (!selects || warp != 0) {
        return;
    }
    if (s.top_k.scores ? routed && is_last(s.finished, (s.of[0].m.outputs + 3) / 4) : extra == 0) {
        Routing by = s.by;
        KNOWN_ROUTING(by);
        route_row(by, s.of[0].y, sums + groups * 4, s.weights, s.chosen);
    }
}

/* Sorts (row, expert) pairs into tiles, within one thread block. The order of rows in a tile does not affect the
 * results. */
struct Tiling {
    enum { ELSEWHERE = -(1 << 30), UNDIVIDED = 1 << 29 };
    /* An expert's pair count, then its next slot; negative if this GPU does not compute it. Until divide() has decided
     * that, the count begins at UNDIVIDED. */
    int32_t next[EXPERTS_MAX];
    int32_t tiles;
    int32_t pairs;

    HERE_IN void begin(const GpuTiling &g) {
        for (int e = (int)threadIdx.x; e < g.expert_count; e += (int)blockDim.x) {
            const int in_ram = g.ram_eighths == EIGHTHS ? 0 : g.ram_eighths ? (int)UNDIVIDED : (int)ELSEWHERE;
            next[e] = g.experts[e].is_in_ram ? in_ram : g.experts[e].panels[UP] ? 0 : (int)ELSEWHERE;
        }
        if (threadIdx.x == 0) {
            tiles = 0;
            pairs = 0;
        }
        __syncthreads();
    }
    HERE_IN void count(int expert) {
        if (expert >= 0) {
            atomicAdd(next + expert, 1);
        }
    }
    /* Leave the CPU its share of the called experts in RAM. A thread has at most 32 experts. */
    HERE_IN void divide(const GpuTiling &g) {
        uint32_t taken = 0;
        NO_UNROLL
        for (int e = (int)threadIdx.x, bit = 0; e < g.expert_count; e += (int)blockDim.x, bit++) {
            const int earlier = next[e] > UNDIVIDED ? e : 0;
            int rank = 0;
#pragma unroll 8
            for (int other = 0; other < earlier; other++) {
                rank += next[other] > UNDIVIDED;
            }
            taken |= (uint32_t)gpu_takes(rank, g.ram_eighths) << bit;
        }
        __syncthreads();
        NO_UNROLL
        for (int e = (int)threadIdx.x; e < g.expert_count; e += (int)blockDim.x, taken >>= 1) {
            if (next[e] >= UNDIVIDED) {
                next[e] = taken & 1 ? next[e] - UNDIVIDED : (int)ELSEWHERE;
            }
        }
    }
    HERE_IN void make_tiles(const GpuTiling &g) {
        const int size = g.to.rows;
        __syncthreads();
        if (g.ram_eighths % EIGHTHS) {
            divide(g);
        }
        NO_UNROLL
        for (int e = (int)threadIdx.x; e < g.expert_count; e += (int)blockDim.x) {
            const int rows = next[e];
            if (rows <= 0) {
                continue;
            }
            const GpuExpert expert = g.experts[e];
            const int first = atomicAdd(&pairs, rows);
            int tile = atomicAdd(&tiles, (rows + size - 1) / size);
            next[e] = tile * size;
            NO_UNROLL
            for (int r = 0; r < rows; r += size) {
                g.to.tiles[tile++] = {expert, first + r, min_int(size, rows - r)};
            }
        }
        __syncthreads();
        NO_UNROLL
        for (int tile = tiles + (int)threadIdx.x; tile < g.to.count; tile += (int)blockDim.x) {
            g.to.tiles[tile].rows = 0;
        }
    }
    HERE_IN void place(const GpuTiling &g, int expert, int row, int pair) {
        const int at = expert < 0 ? -1 : atomicAdd(next + expert, 1);
        if (at >= 0) {
            g.to.from[at] = row;
            g.to.to[at] = pair;
        }
    }
};

static_assert(sizeof(Tiling) <= TILING_SMEM_BYTES, "the host knows the size");

INLINE_FN void tile_pairs(const GpuTiling &g) {
    __shared__ Tiling tiling;
    grid_dependency_wait();
    launch_dependents();
    tiling.begin(g);
#pragma unroll 8
    for (int i = (int)threadIdx.x; i < g.pairs; i += 1024) {
        tiling.count(g.chosen[i]);
    }
    tiling.make_tiles(g);
#pragma unroll 8
    for (int i = (int)threadIdx.x; i < g.pairs; i += 1024) {
        tiling.place(g, g.chosen[i], g.rows ? g.rows[i] : i / g.top_k, i);
    }
}

/* Select experts and their weights, with one warp per row. If a single thread block has all rows, it also builds the
 * tiles. */
INLINE_FN void route(GpuRouting r) {
    KNOWN_ROUTING(r.by);
    DYNAMIC_SMEM(smem);
    __shared__ Tiling tiling;
    const bool alone = gridDim.x == 1;
    const int row = (int)(blockIdx.x * blockDim.x / 32) + uniform(warp_index());
    const int most = r.by.most;
    float *room = (float *)(void *)smem + warp_index() * route_floats(r.by.experts, most);
    if (alone) {
        tiling.begin(r.tiling);
    }
    grid_dependency_wait();
    launch_dependents();
    const int32_t *chosen = row < r.rows ? route_row(r.by, r.scores + row * r.stride, room, r.weights + row * most,
                                                     r.tiling.chosen + row * most)
                                         : 0;
    if (!alone) {
        return;
    }
    FOR_EACH_LANE (i, 0, most) {
        tiling.count(row < r.rows ? chosen[i] : -1);
    }
    tiling.make_tiles(r.tiling);
    FOR_EACH_LANE (i, 0, most) {
        tiling.place(r.tiling, row < r.rows ? chosen[i] : -1, row, row * most + i);
    }
}
