/* Quantized matrix multiplication for few rows: decode steps, draft verification and short prompts.
 *
 * A decode step is a chain of short kernels, so each one starts loading its weights before it waits for the previous
 * one. */
#pragma once
#include "products.h"

template <int K> struct KindTag {
    enum { KIND = K };
};
/* Call work(KindTag<kind>), turning a run-time format into a compile-time one. Its bit must be set in KINDS. */
template <uint64_t KINDS, int K = 0, class Work> INLINE_FN void with_kind(int kind, Work work) {
    if constexpr (KINDS >> K == 1) {
        work(KindTag<K>());
    } else {
        if constexpr (KINDS >> K & 1) {
            if (kind == K) {
                return work(KindTag<K>());
            }
        }
        with_kind<KINDS, K + 1>(kind, work);
    }
}

/* Vulkan's copies are synchronous, so all loads of a run must be in flight together. That takes a contiguous run. */
#if defined(VULKAN)
CONSTEXPR_FN bool loads_whole_run(int kind) { return !is_int(kind); }
#else
CONSTEXPR_FN bool loads_whole_run(int) { return false; }
#endif
/* Copy a run through a warp's registers, and call meanwhile() while the loads are in flight. */
template <int KIND, class Work>
INLINE_FN void load_whole_run(const Matrix &m, const uint8_t *panel, int run, uint8_t *to, Work meanwhile) {
    enum { BYTES = Run<KIND, RUN_BLOCKS>::BYTES, STEP = 16 * 32, WORDS = (BYTES + STEP - 1) / STEP };
    /* Loads stop at the end without a branch, at which compilers would wait for the earlier ones. */
    const int last = min_int((int)m.panel_bytes, (run + 1) * BYTES) - 16;
    uint4 words[WORDS];
    UNROLL
    for (int i = 0; i < WORDS; i++) {
        words[i] = *(const uint4 *)(const void *)(panel + min_int(run * BYTES + STEP * i + own_offset(), last));
    }
    meanwhile();
    UNROLL
    for (int i = 0; i < WORDS; i++) {
        if (STEP * (i + 1) <= BYTES || STEP * i + own_offset() < BYTES) {
            ((uint4 *)(void *)to)[32 * i + warp_lane()] = words[i];
        }
    }
}

/* Matrix-vector products, for matrices with too few panels to fill a GPU at one warp per panel.
 *
 * A thread block holds whole panels in shared memory. All threads compute the terms of the sums, which overwrite the
 * weights. Then one thread per output adds its terms in order. */

/* Return the terms that a block of 32 inputs adds to an output: x y, and for most formats also z w. */
template <int KIND> INLINE_FN float4 terms_of(const uint8_t *head, const uint8_t *block, const Q8Block &x) {
    constexpr int halves = scales_per_block(KIND);
    Bytes codes[8];
    float terms[4] = {0, 0, 0, 0};
    codes_of(form_of(KIND), block + scale_bytes(KIND) + 4 * lane_of(), 0, codes);
    UNROLL
    for (int h = 0; h < halves; h++) {
        const float scale = scale_of(KIND, head, block, h, lane_of());
        terms[2 * h] = f_ints(dot(most_of(form_of(KIND)), zero_point(KIND), codes + 4 * h, 8 / halves, x.q + 16 * h,
                                  x.sum + (halves == 2 ? h : 2)));
        terms[2 * h + 1] = f_mul(scale, x.scale);
        if (has_min(KIND)) {
            terms[2] = block_min(KIND, head, block, h, scale, lane_of());
            terms[3] = f_mul(x.scale, (float)x.sum[2]);
        }
    }
    return float4{terms[0], terms[1], terms[2], terms[3]};
}

template <int KIND> INLINE_FN void matvec_panels(const GpuProduct &of, int first, int panels) {
    typedef Run<KIND, RUN_BLOCKS> Weights;
    constexpr bool two_terms = terms_per_block(KIND) == 2;
    DYNAMIC_SMEM(smem);
    const int thread = (int)threadIdx.x;
    const int blocks = (of.m.inputs + BLOCK - 1) / BLOCK;
    const int runs = (blocks + RUN_BLOCKS - 1) / RUN_BLOCKS;
    const int output = (first + warp_index()) * PANEL + lane_of();
    uint8_t *inputs = smem + panels * runs * Weights::BYTES;
    NO_UNROLL
    for (int r = uniform(warp_index()); r < panels * runs; r += (int)blockDim.x / 32) {
        const uint8_t *panel = of.m.panels + (first + r / runs) * of.m.panel_bytes;
        if constexpr (loads_whole_run(KIND)) {
            load_whole_run<KIND>(of.m, panel, r % runs, smem + r * Weights::BYTES, [] {});
        } else {
            Weights::template copy<true>(of.m, panel + own_offset(), r % runs * RUN_BLOCKS,
                                         smem_pointer(smem + r * Weights::BYTES + own_offset()));
        }
    }
    const float bias = bias_of(of.m, output);
    launch_dependents(); /* early, because this kernel is too short to hide the next one's weight loads */
    grid_dependency_wait();
    NO_UNROLL
    for (int i = thread; i < 4 * blocks; i += (int)blockDim.x) {
        cp_async(inputs + 16 * i, (const uint8_t *)(of.q8 + blockIdx.y * of.stride) + 16 * i);
    }
    cp_async_commit();
    cp_async_wait<0>();
    __syncthreads();

    /* The halves of a warp take blocks that are two apart, which avoids bank conflicts. */
    NO_UNROLL
    for (int b = thread / 64 * 4 + thread / 32 % 2 + thread / 16 % 2 * 2; b < runs * RUN_BLOCKS;
         b += (int)blockDim.x / PANEL) {
        union {
            uint4 words[4];
            Q8Block block;
        } x;
        UNROLL
        for (int i = 0; i < 3; i++) {
            x.words[i] = ((const uint4 *)(const void *)inputs)[4 * min_int(b, blocks - 1) + i];
        }
        uint8_t *run = smem + b / RUN_BLOCKS * Weights::BYTES;
        NO_UNROLL
        for (int p = 0; p < panels; p++, run += runs * Weights::BYTES) {
            uint8_t *block = run + Weights::block_at(b % RUN_BLOCKS);
            const float4 terms = has_super_blocks(KIND) || b < blocks
                                     ? terms_of<KIND>(run + Weights::head_at(b % RUN_BLOCKS), block, x.block)
                                     : float4{0, 0, 0, 0};
            __syncwarp();
            if (two_terms) {
                ((float4 *)(void *)block)[lane_of()] = terms;
            } else {
                ((float2 *)(void *)block)[lane_of()] = make_float2(terms.x, terms.y);
            }
        }
    }
    __syncthreads();
    if (warp_index() >= panels || warp_lane() >= PANEL) {
        return;
    }

    const uint8_t *run = smem + warp_index() * runs * Weights::BYTES + lane_of() * (two_terms ? 16 : 8);
    auto load = [&](int b) {
        const void *at = run + Weights::block_at(b);
        const float2 one = *(const float2 *)at;
        return two_terms ? *(const float4 *)at : float4{one.x, one.y, 0, 0};
    };
    float4 terms[RUN_BLOCKS];
    float sum = 0;
    UNROLL
    for (int b = 0; b < RUN_BLOCKS; b++) {
        terms[b] = load(b);
    }
#pragma unroll 4
    for (int r = 1; r <= runs; r++) {
        run += r < runs ? Weights::BYTES : 0;
        UNROLL
        for (int b = 0; b < RUN_BLOCKS; b++) {
            sum = f_fma(terms[b].x, terms[b].y, sum);
            sum = two_terms ? f_fma(terms[b].z, terms[b].w, sum) : sum;
            terms[b] = load(b);
        }
    }
    of.y[blockIdx.y * of.y_stride + output] = with_bias(of.m, bias, sum);
}
/* A thread block takes one row (y) and `p.panels` panels (x). The x index runs through the matrices in turn. */
template <uint64_t KINDS> INLINE_FN void matvec(const GpuProducts &p) {
    int first = (int)blockIdx.x * p.panels;
    int which = 0;
    int panels;
    while (panels = (p.of[which].m.outputs + PANEL - 1) / PANEL, first >= panels) {
        first -= (panels + p.panels - 1) / p.panels * p.panels;
        which++;
    }
    with_kind<KINDS>(p.of[which].m.kind, [&](auto tag) {
        if constexpr (has_matvec_kernel(decltype(tag)::KIND)) {
            matvec_panels<decltype(tag)::KIND>(p.of[which], first, min_int(p.panels, panels - first));
        }
    });
}

/* Tiles of up to 16 rows.
 *
 * A warp takes one panel and processes its blocks in order, while the next runs of blocks are loading. Tensor cores
 * compute the integer products. Thread 4 g + t accumulates outputs 2 g and 2 g + 1 for ROWS / 4 rows. */

/* A thread block takes four panels (x) of a matrix (z). If the launch is `paired`, it takes two panels each of UP and
 * GATE. */
INLINE_FN int matrix_of_warp(const GpuProducts &p) { return p.paired ? uniform(warp_index() / 2) : matrix_of_block(p); }
INLINE_FN int panels_per_block(const GpuProducts &p) { return p.paired ? 2 : MATMUL_WARPS; }
INLINE_FN int first_panel(const GpuProducts &p) { return (int)blockIdx.x * panels_per_block(p); }
INLINE_FN int panel_of_warp(const GpuProducts &p) {
    return first_panel(p) + (warp_index() & (panels_per_block(p) - 1));
}
/* Whether this launch computes GATE after one for UP. It runs beside that one, whose outputs it needs only at its end. */
INLINE_FN bool follows_up(const GpuProducts &p) { return p.inner && !p.paired; }
INLINE_FN int own_output(const GpuProducts &p) { return panel_of_warp(p) * PANEL + warp_lane() / 4 * 2; }
/* Return the tile row of a thread's i-th row. A four-row tile uses every second MMA column, so each thread has one
 * row. */
template <int ROWS> INLINE_FN int own_row(int i) {
    const int t = (int)threadIdx.x % 4;
    return ROWS == 4 ? t : i / 2 * 8 + 2 * t + i % 2;
}

/* Unpack a run's scales and minima to floats, [block][half][output][1 or 2]. Called by a whole warp. */
template <int KIND> INLINE_FN void unpack_scales(const uint8_t *run, float *to) {
    typedef Run<KIND, RUN_BLOCKS> Weights;
    constexpr int halves = scales_per_block(KIND);
    constexpr int each = RUN_BLOCKS * halves / 2;
    const int side = warp_lane() / PANEL;
    const int half = halves == 2 ? side : 0;
    float2 found[each];
    UNROLL
    for (int i = 0; i < each; i++) {
        const int b = halves == 2 ? i : 2 * i + side;
        const uint8_t *head = run + Weights::head_at(b);
        const uint8_t *block = run + Weights::block_at(b);
        const float scale = scale_of(KIND, head, block, half, lane_of());
        const float least = has_min(KIND) ? block_min(KIND, head, block, half, scale, lane_of()) : 0.f;
        found[i] = make_float2(scale, least);
    }
    UNROLL
    for (int i = 0; i < each; i++) {
        if (has_min(KIND)) {
            ((float2 *)(void *)to)[32 * i + warp_lane()] = found[i];
        } else {
            to[32 * i + warp_lane()] = found[i].x;
        }
    }
    __syncwarp();
}

template <int KIND, int ROWS>
INLINE_FN void add_block(const uint8_t *run, int b, const float *scales, const uint8_t *inputs, float (*sum)[2]) {
    constexpr int halves = scales_per_block(KIND);
    constexpr int whole = 0x4b400000; /* the float 12582912, to whose bits integers can be added exactly */
    const int g = warp_lane() / 4;
    const uint8_t *block = run + Run<KIND, RUN_BLOCKS>::block_at(b);
    Bytes codes[4];
    load_fragment<KIND>(block, codes);
    inputs += b * Q8_BYTES;
    UNROLL
    for (int i = 0; i < (ROWS + 7) / 8 * halves; i++) {
        const int eight = i / halves;
        const int h = i % halves;
        const int at = (b * halves + h) * 8 + g;
        float both[4]; /* scale and minimum of each output */
        if (has_min(KIND)) {
            load_four(scales + 4 * at, both);
        } else {
            const float2 two = matmul_scales_bytes(KIND) ? ((const float2 *)(const void *)scales)[at]
                                                         : make_float2(scale_of(KIND, run, block, h, 2 * g),
                                                                       scale_of(KIND, run, block, h, 2 * g + 1));
            both[0] = two.x;
            both[2] = two.y;
        }
        int32_t dots[4];
        mma_s8_reading<true>(whole, dots, codes, [&](int lane) {
            const int row = ROWS == 4 ? lane / 8 : 8 * eight + lane / 4;
            const uint2 x = ((const uint2 *)(const void *)(inputs + row * RUN_ROW_BYTES))[lane % 4];
            const bool counts = halves == 1 || lane % 4 / 2 == h;
            return uint2{counts ? x.x : 0, counts ? x.y : 0};
        });
        UNROLL
        for (int c = 0; c < (ROWS == 4 ? 1 : 2); c++) {
            const int r = 2 * eight + c;
            const uint4 numbers = *(const uint4 *)(const void *)(inputs + own_row<ROWS>(r) * RUN_ROW_BYTES + BLOCK);
            const float x_scale = float_of(numbers.x);
            const uint32_t x_sum = halves == 1 ? numbers.w : h ? numbers.z : numbers.y;
            const float zero = float_of(whole + zero_point(KIND) * x_sum);
            UNROLL
            for (int o = 0; o < 2; o++) {
                sum[r][o] = f_fma(float_of((uint32_t)dots[2 * o + c]) - zero, f_mul(both[2 * o], x_scale), sum[r][o]);
                if (has_min(KIND)) {
                    sum[r][o] = f_fma(both[2 * o + 1], f_mul(x_scale, (float)(int)x_sum), sum[r][o]);
                }
            }
        }
    }
}
/* Call add_block() for a run's blocks, but for at most `count` of them. */
template <int KIND, int ROWS>
INLINE_FN void add_run(const uint8_t *run, int count, float *scales, const uint8_t *inputs, float (*sum)[2]) {
    if (matmul_scales_bytes(KIND)) {
        unpack_scales<KIND>(run, scales);
    }
    if (has_super_blocks(KIND) || count >= RUN_BLOCKS) {
        UNROLL
        for (int b = 0; b < RUN_BLOCKS; b++) {
            add_block<KIND, ROWS>(run, b, scales, inputs, sum);
        }
        return;
    }
    NO_UNROLL
    for (int b = 0; b < count; b++) {
        add_block<KIND, ROWS>(run, b, scales, inputs, sum);
    }
}

/* Streams a warp's panel into shared memory, run by run. Each stage holds one run per warp, followed by the inputs. */
template <int KIND> struct PanelStream {
    typedef Run<KIND, RUN_BLOCKS> Weights;
    const uint8_t *panel;
    const uint8_t *from; /* this thread's first bytes of the next run */
    uint8_t *run;        /* in the first stage */
    SmemPointer to;
    int next; /* index of the next run */

    HERE_IN void begin(const Matrix &m, int index, uint8_t *stages) {
        panel = m.panels + min_int(index, (m.outputs - 1) / PANEL) * m.panel_bytes;
        from = panel + own_offset();
        run = stages + warp_index() * Weights::BYTES;
        to = smem_pointer(run + own_offset());
        next = 0;
    }
    HERE_IN void copy(const Matrix &m, int stage_at) {
        if (has_super_blocks(KIND) || (!is_int(KIND) && (next + 1) * RUN_BLOCKS * BLOCK <= m.inputs)) {
            UNROLL
            for (int i = 0; i < Weights::BYTES; i += 16 * 32) {
                if (i + 16 * 32 <= Weights::BYTES || i + own_offset() < Weights::BYTES) {
                    cp_async_streaming(to + stage_at, i, from + i);
                }
            }
        } else {
            Weights::template copy<true>(m, panel + own_offset(), next * RUN_BLOCKS, to + stage_at);
        }
        from += Weights::BYTES;
        next++;
    }
};

/* Compute a thread's outputs `y`. `from` has the indices of the input rows that its warp copies. */
template <int KIND, int ROWS>
INLINE_FN void multiply_tile(const GpuProducts &p, const Job &job, PanelStream<KIND> &weights, const int *from,
                             float2 *y) {
    enum { INPUTS_AT = matmul_scales_bytes(KIND) + MATMUL_WARPS * run_bytes(KIND, RUN_BLOCKS) };
    DYNAMIC_SMEM(smem);
    const int warp = warp_index();
    const int lane = warp_lane();
    const int blocks = uniform((job.m.inputs + BLOCK - 1) / BLOCK);
    const int runs = (blocks + RUN_BLOCKS - 1) / RUN_BLOCKS;
    const int output = own_output(p);
    const int stage_bytes = matmul_stage_bytes(KIND, p.tiles.rows);
    float *scales = (float *)(void *)(smem + warp * (matmul_scales_bytes(KIND) / MATMUL_WARPS));
    const SmemPointer inputs_to =
        smem_pointer(smem + INPUTS_AT + warp * RUN_ROW_BYTES + lane / 4 * Q8_BYTES + lane % 4 * 16);
    const int copied_rows = lane % 4 < Q8_BYTES / 16 ? job.rows - warp : 0;
    const uint8_t *inputs[ROWS / 4];
    UNROLL
    for (int i = 0; i < ROWS / 4; i++) {
        inputs[i] = (const uint8_t *)(job.q8 + from[i] * job.stride) + 16 * lane;
    }
    auto copy_inputs = [&](int stage_at) { /* copies whole runs; buffers are padded after their last row */
                                           UNROLL
                                           for (int i = 0; i < ROWS / 4; i++) {
                                               if (4 * i < copied_rows) {
                                                   cp_async_to(inputs_to + stage_at + 4 * i * RUN_ROW_BYTES, inputs[i]);
                                               }
                                               inputs[i] += RUN_BLOCKS * sizeof(Q8Block);
                                           }
    };
    NO_UNROLL
    for (int r = 0; r < p.stages - 1; r++) {
        copy_inputs(r * stage_bytes);
        if (r == weights.next) {
            weights.copy(job.m, r * stage_bytes);
        }
        cp_async_commit();
    }
    const float bias[2] = {bias_of(job.m, output), bias_of(job.m, output + 1)};
    float sum[ROWS / 4][2] = {};
    const int last_at = (p.stages - 1) * stage_bytes;
    NO_UNROLL
    for (int r = 0, full_at = 0, empty_at = last_at; r < runs; r++) {
        wait_for_stage(p.stages);
        __syncthreads();
        if (r + p.stages <= runs) {
            if constexpr (loads_whole_run(KIND)) {
                load_whole_run<KIND>(job.m, weights.panel, r + p.stages - 1, weights.run + empty_at,
                                     [&] { copy_inputs(empty_at); });
            } else {
                copy_inputs(empty_at);
                weights.copy(job.m, empty_at);
            }
        }
        cp_async_commit();
        if (CAN_BE_COMPACT && p.stages == 1) { /* the run that was just copied is the one to add */
            cp_async_wait<0>();
            __syncthreads();
        }
        add_run<KIND, ROWS>(weights.run + full_at, blocks - r * RUN_BLOCKS, scales, smem + INPUTS_AT + full_at, sum);
        empty_at = full_at;
        full_at = full_at == last_at ? 0 : full_at + stage_bytes;
    }
    UNROLL
    for (int i = 0; i < ROWS / 4; i++) {
        y[i] = make_float2(with_bias(job.m, bias[0], sum[i][0]), with_bias(job.m, bias[1], sum[i][1]));
    }
}
/* Store outputs in the rows `to`. With `p.inner`, they overwrite the weights in shared memory instead, for
 * activate_tile(). */
template <int ROWS> INLINE_FN void store_tile(const GpuProducts &p, const Job &job, const int *to, const float2 *y) {
    DYNAMIC_SMEM(smem);
    if (p.inner) {
        __syncthreads();
    }
    UNROLL
    for (int i = 0; i < ROWS / 4; i++) {
        if (p.inner) {
            ((float2 *)(void *)smem)[own_row<ROWS>(i) * BLOCK + (int)threadIdx.x / 4] = y[i];
        } else if (panel_of_warp(p) * PANEL < job.m.outputs && own_row<ROWS>(i) < job.rows) {
            *(float2 *)(void *)(job.y + to[i] * job.y_stride + own_output(p)) = y[i];
        }
    }
}
template <int KIND, int ROWS>
INLINE_FN void matmul_tile(const GpuProducts &p, const Job &job, PanelStream<KIND> &weights, const int *from) {
    int to[ROWS / 4];
    float2 y[ROWS / 4];
    UNROLL
    for (int i = 0; i < ROWS / 4; i++) {
        to[i] = job.to ? job.to[own_row<ROWS>(i)] : own_row<ROWS>(i);
    }
    multiply_tile<KIND, ROWS>(p, job, weights, from, y);
    store_tile<ROWS>(p, job, to, y);
}

/* Apply the activation to the outputs in shared memory, giving quantized blocks of the input of DOWN: one per row in a
 * paired launch, and otherwise two. */
INLINE_FN void activate_tile(const GpuProducts &p, const Job &job) {
    DYNAMIC_SMEM(smem);
    const int blocks = (job.m.outputs + BLOCK - 1) / BLOCK;
    const int each = p.paired ? 1 : 2;
    grid_dependency_wait();
    __syncthreads();
    NO_UNROLL
    for (int i = uniform(warp_index()); i < job.rows * each; i += MATMUL_WARPS) {
        const int r = p.paired ? i : i / 2;
        const int b = (int)blockIdx.x * each + (i & (each - 1));
        if (b >= blocks) {
            continue;
        }
        const int output = b * BLOCK + warp_lane();
        const float *own = (const float *)(const void *)smem + r * 2 * BLOCK + warp_lane();
        const float gate = own[p.paired || b % 2 ? BLOCK : 0];
        float up = own[0];
        if (!p.paired && output < job.m.outputs) {
            up = p.of[UP].y[(job.begin + r) * job.y_stride + output];
        }
        const float y = activated(p.activation, gate, up, p.limit, p.alpha);
        quantize_block(output < job.m.outputs ? y : 0.f,
                       (Q8Block *)(void *)p.inner + (int64_t)(job.begin + r) * blocks + b);
    }
}
/* Fill the pipeline stages with weights, and prefetch further weights into the L2 cache. */
template <int KIND> INLINE_FN void ask_early(const GpuProducts &p, const Job &job, PanelStream<KIND> &weights) {
    NO_UNROLL
    for (int r = 0; r < p.stages - 1; r++) {
        weights.copy(job.m, r * matmul_stage_bytes(KIND, p.tiles.rows));
    }
    const int asked_bytes = weights.next * run_bytes(KIND, RUN_BLOCKS);
    prefetch_l2(weights.panel + asked_bytes, min_int(p.prefetch_bytes, (int)job.m.panel_bytes) - asked_bytes);
}

/* Multiply a tile (y) of at most MOST rows. */
template <uint64_t KINDS, int MOST> INLINE_FN void matmul(const GpuProducts &p) {
    DYNAMIC_SMEM(smem);
    /* Later launches can read the tiles early, because that of UP waited for them before launching the next. */
    const bool waits_for_tiles = p.tiles.tiles && p.first == UP;
    if (waits_for_tiles) {
        grid_dependency_wait();
        launch_dependents();
    }
    Job job = take_job(p, matrix_of_warp(p));
    const READ_EARLY int32_t *sources = job.from;
    int from[MOST / 4];
    UNROLL
    for (int i = 0; i < MOST / 4; i++) {
        from[i] = sources && 4 * i < p.tiles.rows ? sources[warp_index() + 4 * i] : warp_index() + 4 * i;
    }
    job.rows = uniform(job.rows);
    if (!job.rows || first_panel(p) * PANEL >= job.m.outputs) {
        if (blockIdx.x + blockIdx.y == 0) {
            grid_dependency_wait(); /* no kernel may finish before the previous one */
        }
        return;
    }
    with_kind<KINDS>(job.m.kind, [&](auto tag) {
        constexpr int KIND = decltype(tag)::KIND;
        PanelStream<KIND> weights;
        weights.begin(job.m, panel_of_warp(p), smem + matmul_scales_bytes(KIND));
        if (follows_up(p)) {
            launch_dependents();
        } else if (!waits_for_tiles) {
            ask_early(p, job, weights);
            grid_dependency_wait();
            launch_dependents();
        }
        if constexpr (MOST == 4) {
            matmul_tile<KIND, 4>(p, job, weights, from);
        } else if (job.rows <= 8) {
            matmul_tile<KIND, 8>(p, job, weights, from);
        } else {
            matmul_tile<KIND, 16>(p, job, weights, from);
        }
    });
    if (p.inner) {
        activate_tile(p, job);
    }
}

/* The experts of a single row, where each warp finds its own expert.
 *
 * choose() is slow, and no weights would be read while it runs. So the experts start as soon as norm_and_score() has
 * written the scores, and choose() computes their routing weights meanwhile. */
enum { KEYS_PER_LANE = TOP_K_EXPERTS / 32 };
INLINE_FN void load_keys(const float *scores, int count, uint32_t *keys) {
    const int first = KEYS_PER_LANE * warp_lane();
    uint4 fours[KEYS_PER_LANE / 4];
    UNROLL
    for (int i = 0; i < KEYS_PER_LANE / 4; i++) {
        fours[i] = load_volatile(scores + (first < count ? first + 4 * i : 0));
    }
    UNROLL
    for (int i = 0; i < KEYS_PER_LANE; i++) {
        const uint4 four = fours[i / 4];
        const uint32_t bits = i % 4 == 0 ? four.x : i % 4 == 1 ? four.y : i % 4 == 2 ? four.z : four.w;
        keys[i] = first + i < count ? key_of(float_of(bits)) : 0;
    }
}

/* Return the expert with the given rank, where 0 is the best. */
INLINE_FN int find_ranked(const float *scores, int count, int rank) {
    __shared__ int32_t best[MATMUL_WARPS][32];
    uint32_t keys[KEYS_PER_LANE];
    load_keys(scores, count, keys);
    __syncwarp();
    best_of_keys<KEYS_PER_LANE>(keys, rank + 1, best[warp_index()]);
    __syncwarp();
    return max_int(0, best[warp_index()][rank]); /* -1 where scores are NaN */
}

/* Multiply the row by one or two matrices of its expert of rank blockIdx.y. */
template <int KIND> INLINE_FN void matmul_top_k(const GpuProducts &p) {
#if defined(VULKAN)
    return; /* launched only where kernels overlap */
#endif
    DYNAMIC_SMEM(smem);
    const GpuTopK &top = p.top_k;
    const int which = matrix_of_warp(p);
    const int rank = (int)blockIdx.y;
    const bool is_down = p.first == DOWN;
    const int from = is_down ? rank : 0;
    const GpuProduct &of = p.of[which];
    Job job = {of.m, of.q8, 0, 0, 0, of.y, of.stride, of.y_stride, rank, 1};
    PanelStream<KIND> weights;
    float2 y;
    const int expert = top.scores ? find_ranked(top.scores, top.expert_count, rank) : rank;
    int peer = TOP_K_EXPERTS; /* for DOWN: the expert whose rank is this thread's lane */
    job.m.panels = top.experts[expert].panels[which];
    job.m.bias = top.experts[expert].bias[which];
    job.m.factor = top.experts[expert].factor[which];
    weights.begin(job.m, panel_of_warp(p), smem + matmul_scales_bytes(KIND));
    const bool precedes_row = !top.scores && p.first == UP; /* slices start before the row has been normalized */
    if (!precedes_row) {
        launch_dependents();
    }
    if (is_down || precedes_row) {
        ask_early(p, job, weights);
        grid_dependency_wait();
        launch_dependents();
    }
    if (is_down && warp_lane() < top.top_k) {
        peer = top.by_rank[warp_lane()];
    }
    multiply_tile<KIND, 4>(p, job, weights, &from, &y);
    grid_dependency_wait();
    /* The outputs of DOWN are ordered by expert index. */
    const int place = is_down ? warp_sum(peer < expert + (warp_lane() < rank)) : rank;
    store_tile<4>(p, job, &place, &y);
    if (p.inner && blockIdx.x + threadIdx.x == 0) {
        top.by_rank[rank] = expert;
    }
    if (p.inner) {
        activate_tile(p, job);
    }
}
