/* Matrix multiplication for many rows. The sums are those of products.h, but the tiles are large enough that weights
 * are unpacked only once per 64 rows. */
#pragma once
#include "products.h"
#if defined(MATRIX_M)
#include "vulkan/matrix_units.h"
#endif

/* Quantized weights.
 *
 * A warp takes P panels and 8 T rows. Each output needs three float instructions per block of 32 inputs: convert the
 * integer sum, multiply the two scales, and accumulate the product. */

/* The layout of quantized inputs. For each tile of 64 rows and each 32 inputs, it has the codes, then the scales, then
 * for some formats the sums. They are stored in the order in which threads load them: thread 4 g + t takes inputs 8 t
 * to 8 t + 7 of rows 8 i + g, and the scales of rows 8 i + 2 t and 8 i + 2 t + 1, for two values of i at once. */
INLINE_FN int packed_q(int row, int octet) { return ((row / 16 * 8 + row % 8) * 4 + octet) * 16 + row / 8 % 2 * 8; }
INLINE_FN int packed_scale(int row) {
    return PREFILL_ROWS * 32 + ((row / 16 * 4 + row % 8 / 2) * 4 + row / 8 % 2 * 2 + row % 2) * 4;
}

/* Repack rows into that layout. A block of 256 threads takes one tile (y) and 32 inputs (x). */
INLINE_FN void pack_rows(const GpuPacking &p) {
    grid_dependency_wait();
    launch_dependents();
    int row = (int)blockIdx.y * PREFILL_ROWS;
    int rows = p.rows;
    const int32_t *from = 0;
    if (p.tiles.tiles) {
        const GpuTile &tile = p.tiles.tiles[blockIdx.y];
        from = p.tiles.from ? p.tiles.from + row : 0;
        row = from ? 0 : tile.begin;
        rows = row + tile.rows;
    }
    if (rows == row) {
        return;
    }
    uint8_t *to = p.to + ((int64_t)blockIdx.y * p.blocks + blockIdx.x) * p.bytes;
    const int thread = (int)threadIdx.x;
    const int own = thread / 32 / 2 * 16 + thread % 2 * 8 + thread / 32 % 2 * 4 + thread % 32 / 8;
    const int at = min_int(row + own, rows - 1);
    const Q8Block *x = p.from + (int64_t)(from ? from[at] : at) * p.blocks + blockIdx.x;
    const int octet = thread / 2 % 4;
    *(uint2 *)(void *)(to + packed_q(own, octet)) = *(const uint2 *)(const void *)(x->q + 8 * octet);
    if (octet == 0) {
        *(float *)(void *)(to + packed_scale(own)) = x->scale;
    }
    if (octet == 1 && p.bytes > PREFILL_ROWS * 36) {
        *(float *)(void *)(to + PREFILL_ROWS * 4 + packed_scale(own)) = x->scaled_sum;
    }
}

INLINE_FN Bytes less(int zero, Bytes a) { /* codes minus `zero`, as signed bytes */
    return zero ? (a + (uint32_t)(128 - zero) * 0x01010101u) ^ 0x80808080u : a;
}

/* A tile's sums are staged in shared memory, [row][260], so that whole rows are stored with coalesced writes. */
enum { OUTPUT_STRIDE = PREFILL_PANELS * PANEL + 4, INNER_STRIDE = PREFILL_PANELS / 2 * PANEL + 4 };
/* The compact form of the kernel fits in 32 KiB of shared memory. It has one short stage, and stores COMPACT_ROWS rows
 * at a time. Its GPUs have no asynchronous copies that further stages could hide. It is unrolled less, or AMD's
 * registers spill. */
INLINE_FN bool is_compact(const GpuProducts &p) {
#if __CUDA_ARCH__ >= 800
    return false;
#elif defined(VULKAN)
    return true;
#else
    return p.stages == 1;
#endif
}
INLINE_FN int staged_rows(const GpuProducts &p) { return is_compact(p) ? COMPACT_ROWS : PREFILL_ROWS; }
/* Store rows [begin, end) of the tile. */
INLINE_FN void store_rows(const Job &job, const float *out, int begin, int end) {
    const int side = (int)threadIdx.x % 32;
    const int first = (int)blockIdx.x * PREFILL_PANELS * PANEL + side * 4;
    const int all = (job.m.outputs + PANEL - 1) / PANEL * PANEL;
    const bool more = job.m.factor != 1.f || job.m.bias;
#pragma unroll 4
    for (int r = begin + (int)threadIdx.x / 32; r < end; r += (int)blockDim.x / 32) {
        float *to = job.y + (job.to ? job.to[r] : r) * job.y_stride + first;
        UNROLL
        for (int i = 0; i < PREFILL_PANELS * PANEL; i += 128) {
            if (first + i >= all) {
                continue;
            }
            float4 four = load_four(out + (r - begin) * OUTPUT_STRIDE + side * 4 + i);
            if (more) {
                four = float4{
                    scale_and_add_bias(job, first + i, four.x), scale_and_add_bias(job, first + i + 1, four.y),
                    scale_and_add_bias(job, first + i + 2, four.z), scale_and_add_bias(job, first + i + 3, four.w)};
            }
            *(float4 *)(void *)(to + i) = four;
        }
    }
}
/* Apply the activation to the up and gate sums, each [row][132], and pack the resulting 128 elements per row as the
 * input of the down projection. */
INLINE_FN void store_activated(const GpuProducts &of, const Job &job, float *out, int begin) {
    const int thread = (int)threadIdx.x;
    const int r = begin + thread % staged_rows(of);
    const int b = thread / staged_rows(of);
    const int first = (int)blockIdx.x * PREFILL_PANELS / 2 * PANEL + b * BLOCK;
    if (b >= PREFILL_PANELS / 2 * PANEL / BLOCK || r >= job.rows || first >= job.m.outputs) {
        return;
    }
    const Job gate = take_job(of, GATE);
    out += (r - begin) * INNER_STRIDE + b * BLOCK;
    float *gates = out + staged_rows(of) * INNER_STRIDE;
    float max_abs = 0;
#pragma unroll 1
    for (int i = 0; i < BLOCK; i += 4) {
        const float4 up4 = load_four(out + i);
        const float4 gate4 = load_four(gates + i);
        const float up_sums[4] = {up4.x, up4.y, up4.z, up4.w};
        const float gate_sums[4] = {gate4.x, gate4.y, gate4.z, gate4.w};
        float y[4];
        UNROLL
        for (int k = 0; k < 4; k++) {
            const int at = first + i + k;
            y[k] = at < job.m.outputs ? activated(of.activation, scale_and_add_bias(gate, at, gate_sums[k]),
                                                  scale_and_add_bias(job, at, up_sums[k]), of.limit, of.alpha)
                                      : 0.f;
            max_abs = fmaxf(fabsf(y[k]), max_abs);
        }
        store_four(out + i, y);
    }
    const float back = back_of(max_abs);
    uint8_t *to =
        of.inner + ((int64_t)blockIdx.y * ((job.m.outputs + BLOCK - 1) / BLOCK) + first / BLOCK) * of.inner_bytes;
    Q8Block block;
    int sums[2] = {0, 0};
#pragma unroll 1
    for (int e = 0; e < 4; e++) {
        uint32_t w[2] = {0, 0};
        int all = 0;
        UNROLL
        for (int i = 0; i < 8; i++) {
            const int q = q8_of(out[8 * e + i], back);
            w[i / 4] |= (uint32_t)(q & 255) << i % 4 * 8;
            all += q;
        }
        sums[0] += e < 2 ? all : 0;
        sums[1] += e < 2 ? 0 : all;
        *(uint2 *)(void *)(to + packed_q(r, e)) = uint2{w[0], w[1]};
    }
    sum_q8(&block, max_abs, sums[0], sums[1]);
    *(float *)(void *)(to + packed_scale(r)) = block.scale;
    if (of.inner_bytes > PREFILL_ROWS * 36) {
        *(float *)(void *)(to + PREFILL_ROWS * 4 + packed_scale(r)) = block.scaled_sum;
    }
}

/* Store the staged rows, the first of which is row `begin` of the tile. */
INLINE_FN void store_staged(const GpuProducts &p, int which, int begin) {
    DYNAMIC_SMEM(smem);
    const Job job = take_job(p, which); /* recomputed, to save registers during the main loop */
    if (p.inner) {
        store_activated(p, job, (float *)(void *)smem, begin);
    } else {
        const int end = is_compact(p) ? min_int(job.rows, begin + staged_rows(p)) : job.rows;
        store_rows(job, (const float *)(const void *)smem, begin, end);
    }
}

#if !defined(MATRIX_M) /* vulkan/matrix_units.h has its own versions of these three */
/* Start copying 16 bytes of packed inputs to offset `at` of a stage's inputs. */
template <int KIND> INLINE_FN void copy_inputs(SmemPointer to, int at, const uint8_t *from) {
    cp_async_to(to + at, from);
}

/* Multiply the unpacked codes of P panels by 8 T rows of inputs, and add the scaled results. In formats with two scales
 * per block, only the codes of one `half` are not zero. */
template <int KIND, int P, int T>
INLINE_FN void add_scaled_products(const Bytes (*codes)[4], const float (*scale)[2], const float (*least)[2], int half,
                                   const uint8_t *inputs, float (*sum)[T][4]) {
    const float *numbers = (const float *)(const void *)(inputs + PREFILL_ROWS * BLOCK) + 4 * (warp_lane() % 4);
    UNROLL
    for (int i = 0; i < T; i += 2) {
#if !defined(VULKAN)
        const uint4 in = ((const uint4 *)(const void *)inputs)[16 * i + warp_lane()];
        const uint32_t both[2][2] = {{in.x, in.y}, {in.z, in.w}};
#endif
        float scales[4];
        float sums[4];
        load_four(numbers + 8 * i, scales);
        load_four(numbers + 8 * i + (has_min(KIND) ? PREFILL_ROWS : 0), sums);
        UNROLL
        for (int k = 0; k < 2; k++) {
            UNROLL
            for (int p = 0; p < P; p++) {
                int32_t dots[4];
#if defined(VULKAN)
                mma_s8_reading<zero_point(KIND) == 0>(0, dots, codes[p], [&](int lane) {
                    const uint4 in = ((const uint4 *)(const void *)inputs)[16 * i + lane];
                    return k ? uint2{in.z, in.w} : uint2{in.x, in.y};
                });
#else
                mma_s8_from<zero_point(KIND) == 0>(0, dots, codes[p], both[k]);
#endif
                UNROLL
                for (int j = 0; j < 4; j++) {
                    float *to = &sum[p][i + k][j];
                    *to = f_fma((float)dots[j], f_mul(scale[p][j / 2], scales[2 * k + j % 2]), *to);
                    if (has_min(KIND)) {
                        *to = f_fma(least[p][j / 2], sums[2 * k + j % 2], *to);
                    }
                }
            }
        }
    }
}

/* Write a panel's sums for 16 rows to shared memory, where rows are `pitch` floats apart. */
INLINE_FN void stage_sums(const float (*sums)[4], float *to, int pitch) {
    to += warp_lane() % 4 * 2 * pitch + warp_lane() / 4 * 2;
    UNROLL
    for (int i = 0; i < 4; i++) {
        *(float2 *)(void *)(to + (i / 2 * 8 + i % 2) * pitch) = make_float2(sums[i / 2][i % 2], sums[i / 2][2 + i % 2]);
    }
}
#endif

/* Accumulate block `b` of a stage for 8 T rows and P panels, whose runs are `run_bytes` apart. */
template <int KIND, int P, int T>
INLINE_FN void add_prefill_block(const uint8_t *runs, int run_bytes, int b, const uint8_t *inputs, float (*sum)[T][4]) {
    typedef Run<KIND, PREFILL_BLOCKS> Weights;
    constexpr int halves = scales_per_block(KIND);
    const int output = warp_lane() / 4 * 2;
    const int t = warp_lane() % 4;
    UNROLL
    for (int h = 0; h < halves; h++) {
        Bytes codes[P][4];
        float scale[P][2];
        float least[P][2];
        UNROLL
        for (int p = 0; p < P; p++) {
            const uint8_t *head = runs + p * run_bytes + Weights::head_at(b);
            const uint8_t *block = runs + p * run_bytes + Weights::block_at(b);
            load_fragment<KIND>(block, codes[p]);
            UNROLL
            for (int i = 0; i < 4; i++) {
                codes[p][i] = halves == 1 || t / 2 == h ? less(zero_point(KIND), codes[p][i]) : 0;
            }
            UNROLL
            for (int o = 0; o < 2; o++) {
                scale[p][o] = scale_of(KIND, head, block, h, output + o);
                least[p][o] = has_min(KIND) ? block_min(KIND, head, block, h, scale[p][o], output + o) : 0.f;
            }
        }
        add_scaled_products<KIND, P, T>(codes, scale, least, h, inputs, sum);
    }
}

/* Compute a tile of up to 8 T rows. Its last rows stay in shared memory, for store_staged(). */
template <int KIND, int T> INLINE_FN void multiply_prefill_tile(const GpuProducts &of, int which) {
    enum { P = PREFILL_PANELS / 8, STAGE = prefill_stage_bytes(KIND, PREFILL_BLOCKS), UNIT = packed_bytes(KIND) };
    const int step = is_compact(of) ? COMPACT_BLOCKS : PREFILL_BLOCKS;
    const int run = run_bytes(KIND, step);
    const int inputs_at = PREFILL_PANELS * run;
    DYNAMIC_SMEM(smem);
    const int thread = (int)threadIdx.x;
    const int warp = warp_index();
    const Matrix &m = of.of[which].m;
    const int blocks = (m.inputs + BLOCK - 1) / BLOCK;
    const uint8_t *inputs = kept_pointer(of.of[which].packed + (int64_t)blockIdx.y * blocks * UNIT + thread * 16);
    const SmemPointer inputs_to = smem_pointer(smem + inputs_at);
    const SmemPointer runs_to = smem_pointer(smem + warp * P * run + own_offset());
    const uint8_t *panels[P];
    UNROLL
    for (int p = 0; p < P; p++) {
        const int own = of.inner ? (int)blockIdx.x * 8 + warp : ((int)blockIdx.x * 8 + warp) * P + p;
        const int64_t at = min_int(own, (m.outputs - 1) / PANEL) * m.panel_bytes + own_offset();
        panels[p] = kept_pointer(take_job(of, of.inner ? p : which).m.panels + at);
    }
    const int stages = is_compact(of) ? 1 : prefill_stages(KIND);
    float sum[P][T][4] = {};
    NO_UNROLL
    for (int next = 0, stage = 0; next < blocks + (stages - 1) * step; next += step) {
        const int begin = next - (stages - 1) * step;
        if (begin >= 0) {
            cp_async_wait<prefill_stages(KIND) - 2>();
            __syncthreads();
        }
        const int empty_at = stage * STAGE;
        if (next < blocks) {
            UNROLL
            for (int p = 0; p < P; p++) {
                if (is_compact(of)) {
                    Run<KIND, COMPACT_BLOCKS>::template copy<false>(m, panels[p], next, runs_to + empty_at + p * run);
                } else {
                    Run<KIND, PREFILL_BLOCKS>::template copy<false>(m, panels[p], next, runs_to + empty_at + p * run);
                }
            }
            const int left = min_int(blocks - next, step) * UNIT - thread * 16;
            UNROLL
            for (int i = 0; i < step * UNIT; i += 256 * 16) {
                if (left > i) {
                    copy_inputs<KIND>(inputs_to + empty_at, i + thread * 16, inputs + (unsigned)next * UNIT + i);
                }
            }
        }
        cp_async_commit();
        if (is_compact(of)) {
            cp_async_wait<0>();
            __syncthreads();
        }
        stage = stage + 1 == stages ? 0 : stage + 1;
        const uint8_t *full = smem + stage * STAGE;
        auto add = [&](int b) {
            add_prefill_block<KIND, P, T>(full + warp * P * run, run, b, full + inputs_at + b * UNIT, sum);
        };
        if (begin >= 0 && begin + PREFILL_BLOCKS <= blocks && scales_per_block(KIND) == 1 && !is_compact(of)) {
            UNROLL
            for (int b = 0; b < PREFILL_BLOCKS; b++) {
                add(b);
            }
        } else if (begin >= 0) {
            NO_UNROLL
            for (int b = 0; b < min_int(blocks - begin, step); b++) {
                add(b);
            }
        }
    }
    const int pitch = of.inner ? INNER_STRIDE : OUTPUT_STRIDE;
    NO_UNROLL
    for (int begin = 0;; begin += COMPACT_ROWS) {
        __syncthreads();
        UNROLL
        for (int i = 0; i < T; i += 2) {
            UNROLL
            for (int p = 0; p < P; p++) {
                const int at = of.inner ? p * staged_rows(of) * INNER_STRIDE + warp * PANEL : (warp * P + p) * PANEL;
                if (!is_compact(of) || 8 * i == begin) {
                    stage_sums(sum[p] + i, (float *)(void *)smem + at + 8 * i % staged_rows(of) * pitch, pitch);
                }
            }
        }
        __syncthreads();
        if (!is_compact(of) || 8 * T == COMPACT_ROWS || begin + COMPACT_ROWS >= take_job(of, which).rows) {
            return;
        }
        store_staged(of, which, begin);
    }
}
/* A thread block takes a tile of rows (y) and 16 panels (x) of a matrix (z), or 8 panels each of UP and GATE. */
template <int KIND> INLINE_FN void multiply_prefill(const GpuProducts &p) {
    if constexpr (has_prefill_kernel(KIND)) {
        grid_dependency_wait();
        launch_dependents();
        const int which = matrix_of_block(p);
        const int rows = take_job(p, which).rows;
        if (!rows || (int)blockIdx.x * PREFILL_PANELS * PANEL / (p.inner ? 2 : 1) >= p.of[which].m.outputs) {
            return;
        }
        if (rows > 32) {
            multiply_prefill_tile<KIND, 8>(p, which);
        } else if (rows > 16) {
            multiply_prefill_tile<KIND, 4>(p, which);
        } else {
            multiply_prefill_tile<KIND, 2>(p, which);
        }
        store_staged(p, which, is_compact(p) ? (rows - 1) / COMPACT_ROWS * COMPACT_ROWS : 0);
    }
}

/* -- float weights: a thread block takes TILE rows and 64 outputs, and a thread takes TILE / 16 by 4 of them ------- */

enum { PLAIN_SLICE = 32 };
template <int KIND, int TILE> struct PlainStage {
    float x[TILE][PLAIN_SLICE + 4];
    uint8_t w[4][(PLAIN_SLICE + 1) * PANEL * float_bytes(KIND)];
};
template <int KIND, int TILE> INLINE_FN void multiply_plain_prefill(const GpuProducts &p) {
    if constexpr (KIND != FP8) {
        enum { OWN_ROWS = TILE / 16 };
        typedef PlainStage<KIND, TILE> Stage;
        DYNAMIC_SMEM(smem);
        grid_dependency_wait();
        launch_dependents();
        const Job of = take_job(p, matrix_of_block(p));
        const int thread = (int)threadIdx.x;
        const int side = thread % 32;
        const int warp = thread / 32;
        const int n = of.m.inputs;
        const int first = (int)blockIdx.x * 4;
        const int panels = (of.m.outputs + PANEL - 1) / PANEL;
        const int own = warp % 4 * 4 + side / 16 * 2 + side % 2;
        const int place = warp / 4 * 8 + side % 16 / 2;
        if (first >= panels || !of.rows) {
            return;
        }
        const float *inputs[TILE / 32];
        UNROLL
        for (int i = 0; i < TILE / 32; i++) {
            inputs[i] = input_row(of, min_int(32 * i + thread / 8, of.rows - 1)) + thread % 8 * 4;
        }
        Stage *stages = (Stage *)(void *)smem;
        const int turns = CAN_BE_COMPACT && p.stages == 2 ? 2 : 3;
        auto prefetch = [&](int begin, int turn) {
            const int count = min_int(n - begin, PLAIN_SLICE);
            if (count > 0) {
                UNROLL
                for (int i = 0; i < TILE / 32; i++) {
                    if (thread % 8 * 4 < count) {
                        cp_async(stages[turn].x[32 * i + thread / 8] + thread % 8 * 4, inputs[i] + begin);
                    }
                }
                constexpr int each = PLAIN_SLICE * PANEL * float_bytes(KIND) / 16;
                for (int i = thread; i < 4 * each; i += 256) {
                    if (i % each * 16 < count * PANEL * float_bytes(KIND)) {
                        cp_async(stages[turn].w[i / each] + i % each * 16,
                                 of.m.panels + min_int(first + i / each, panels - 1) * of.m.panel_bytes +
                                     (int64_t)begin * PANEL * float_bytes(KIND) + i % each * 16);
                    }
                }
            }
            cp_async_commit();
        };
        UNROLL
        for (int i = 0; i < turns - 1; i++) {
            prefetch(i * PLAIN_SLICE, i);
        }
        float sum[OWN_ROWS][4]; /* of the current group */
        float total[OWN_ROWS][4];
        UNROLL
        for (int i = 0; i < 4 * OWN_ROWS; i++) {
            sum[i / 4][i % 4] = 0;
            total[i / 4][i % 4] = 0;
        }
        int group_end = min_int(of.m.group, n);
        for (int begin = 0, turn = 0; begin < n; begin += PLAIN_SLICE, turn = (turn + 1) % turns) {
            wait_for_stage(turns);
            __syncthreads();
            prefetch(begin + (turns - 1) * PLAIN_SLICE, (turn + turns - 1) % turns);
            const float *x = stages[turn].x[own];
            const uint8_t *w = stages[turn].w[place / 4] + place % 4 * 4 * float_bytes(KIND);
            const int count = min_int(n - begin, PLAIN_SLICE);
#pragma unroll 4
            for (int t = 0; t < count; t += 4) { /* the input width is a multiple of 4 */
                float4 y[OWN_ROWS];
                UNROLL
                for (int i = 0; i < OWN_ROWS; i++) {
                    y[i] = load_four(x + 16 * i * (PLAIN_SLICE + 4) + t);
                }
                UNROLL
                for (int k = 0; k < 4; k++) {
                    float v[4];
                    UNROLL
                    for (int c = 0; c < 4; c++) {
                        v[c] = KIND == F32 ? ((const float *)(const void *)(w + (t + k) * PANEL * 4))[c]
                                           : load_half(KIND, w + (t + k) * PANEL * 2, c);
                    }
                    UNROLL
                    for (int i = 0; i < OWN_ROWS; i++) {
                        const float in = k == 0 ? y[i].x : k == 1 ? y[i].y : k == 2 ? y[i].z : y[i].w;
                        UNROLL
                        for (int c = 0; c < 4; c++) {
                            sum[i][c] = fma_one(in, v[c], sum[i][c]);
                        }
                    }
                }
            }
            if (TILE == PLAIN_ROWS && begin + count == group_end) { /* large tiles have a single group */
                group_end = min_int(group_end + of.m.group, n);
                UNROLL
                for (int i = 0; i < 4 * OWN_ROWS; i++) {
                    total[i / 4][i % 4] += sum[i / 4][i % 4];
                    sum[i / 4][i % 4] = 0;
                }
            }
        }
        cp_async_wait<0>();
        UNROLL
        for (int i = 0; i < OWN_ROWS; i++) {
            UNROLL
            for (int c = 0; c < 4; c++) {
                if (own + 16 * i < of.rows && first + place / 4 < panels) {
                    finish(of, own + 16 * i, first * PANEL + place * 4 + c,
                           TILE == PLAIN_ROWS ? total[i][c] : sum[i][c]);
                }
            }
        }
    }
}
