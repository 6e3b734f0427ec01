/* Code common to the GPU's matrix multiplications, and the kernel for float weights with few rows. Sums match the CPU's
 * bit for bit: the integer products within a block of 32 inputs are added in any order, and the blocks in sequence. */
#pragma once
#include "warp.h"

/* Return the offset of a thread's 16 bytes in what a warp copies at once. */
INLINE_FN int own_offset(void) { return 16 * warp_lane(); }

/* A run: BLOCKS consecutive blocks of a panel in shared memory, with the heads that they share. In formats with a variable
 * group size (such as INT4), each block has its own copy of the head. */
template <int KIND, int BLOCKS> struct Run {
    enum { HEAD = head_bytes(KIND), SIZE = block_bytes(KIND), BYTES = run_bytes(KIND, BLOCKS) };
    enum { EACH = HEAD && blocks_per_head(KIND) < BLOCKS ? blocks_per_head(KIND) : BLOCKS };
    static HERE_IN int earlier_heads(int b) { return EACH < BLOCKS ? (int)((unsigned)b / EACH) : 0; }
    static HERE_IN int head_at(int b) { return earlier_heads(b) * (HEAD + EACH * SIZE); }
    static HERE_IN int block_at(int b) { return (earlier_heads(b) + 1) * HEAD + b * SIZE; }

    /* Start copying the run that begins at block `begin`, stopping at the end of the panel. Called by a whole warp, whose
     * threads pass both addresses with their own_offset(). ONCE means that the weights will not be read again soon. */
    template <bool ONCE> static HERE_IN void copy(const Matrix &m, const uint8_t *panel, int begin, SmemPointer to) {
        const unsigned each = (unsigned)group_blocks(KIND, m.group);
        const int count = has_super_blocks(KIND) ? BLOCKS : min_int(BLOCKS, (m.inputs + BLOCK - 1) / BLOCK - begin);
        const int left = block_at(is_int(KIND) ? 0 : count - 1) + SIZE - own_offset();
        NO_UNROLL
        for (int b = 0; b < (is_int(KIND) ? count : 1); b++) {
            const uint8_t *head = panel + (unsigned)(begin + b) / each * (HEAD + each * SIZE);
            const uint8_t *blocks = head + (unsigned)(begin + b) % each * SIZE;
            UNROLL
            for (int i = 0; i < (is_int(KIND) ? HEAD + SIZE : BYTES); i += 16 * 32) {
                if (left <= i) {
                    continue;
                }
                const uint8_t *from = (i + own_offset() < HEAD ? head : blocks) + i;
                if (ONCE) {
                    cp_async_streaming(to + head_at(b), i, from);
                } else {
                    cp_async_to(to + head_at(b) + i, from);
                }
            }
        }
    }
};
#if !defined(VULKAN)
/* Like mma_s8_from(), where inputs_of(lane) returns the two words of inputs that a lane supplies. */
template <bool PLAIN, class Read>
INLINE_FN void mma_s8_reading(int32_t from, int32_t *c, const uint32_t *a, Read inputs_of) {
    const uint2 x = inputs_of(warp_lane());
    const uint32_t b[2] = {x.x, x.y};
    mma_s8_from<PLAIN>(from, c, a, b);
}
#endif

/* Load a block's codes as an mma_s8() fragment: thread 4 g + t gets inputs 8 t to 8 t + 7 of outputs 2 g and 2 g +
 * 1. */
template <int KIND> INLINE_FN void load_fragment(const uint8_t *block, Bytes *fragment) {
    const uint8_t *codes = block + scale_bytes(KIND) + warp_lane() / 4 * 8;
    UNROLL
    for (int o = 0; o < 2; o++) {
        Bytes both[2];
        codes_at(form_of(KIND), codes + 4 * o, warp_lane() % 4, both);
        fragment[o] = both[0];
        fragment[2 + o] = both[1];
    }
}
INLINE_FN float load_half(int kind, const uint8_t *p, int at) { /* F16 or BF16 */
    const uint16_t u = ((const uint16_t *)(const void *)p)[at];
    return kind == BF16 ? float_of((uint32_t)u << 16) : half_to_float(u);
}

/* Wait for the oldest of `stages` - 1 groups of copies. */
INLINE_FN void wait_for_stage(int stages) {
    if (stages >= 4) {
        cp_async_wait<2>();
    } else if (stages == 3) {
        cp_async_wait<1>();
    } else {
        cp_async_wait<0>();
    }
}

/* One matrix and one tile of rows, like the CPU's Product. */
struct Job {
    Matrix m;
    const Q8Block *q8;
    const float *x;
    /* indices of the input rows and output rows; null for 0, 1, 2 ... */
    const int32_t *from;
    const int32_t *to;
    float *y;
    int64_t stride;
    int64_t y_stride;
    int32_t begin;
    int32_t rows; /* 0 if there is nothing to do */
};
/* A thread block takes some panels (x), a tile of rows (y), and a matrix or a head (z). */
INLINE_FN int matrix_of_block(const GpuProducts &p) { return p.heads ? 0 : p.first + (int)blockIdx.z; }
INLINE_FN Job take_job(const GpuProducts &p, int which) {
    const GpuProduct &of = p.of[which];
    const int row = (int)blockIdx.y * p.tiles.rows;
    Job job = {of.m, of.q8, of.x, 0, 0, of.y, of.stride, of.y_stride, row, min_int(p.tiles.rows, p.rows - row)};
    if (p.tiles.tiles) {
        const READ_EARLY GpuTile &tile = p.tiles.tiles[blockIdx.y]; /* may be read before grid_dependency_wait() */
        job.m.panels = tile.expert.panels[which];
        job.m.bias = tile.expert.bias[which];
        job.m.factor = tile.expert.factor[which];
        job.begin = tile.begin;
        job.rows = tile.rows;
        job.from = which == DOWN ? 0 : p.tiles.from + row;
        job.to = which == DOWN ? p.tiles.to + row : 0;
    }
    const int64_t input = blockIdx.z * p.x_stride + (job.from ? 0 : job.begin * of.stride);
    job.m.panels += blockIdx.z * p.panels_stride;
    job.q8 += input;
    job.x += input;
    job.y += blockIdx.z * p.y_next + (job.to ? 0 : job.begin * of.y_stride);
    return job;
}
INLINE_FN const float *input_row(const Job &job, int row) {
    return job.x + (job.from ? job.from[row] : row) * job.stride;
}
INLINE_FN float bias_of(const Matrix &m, int output) { return m.bias && output < m.outputs ? m.bias[output] : 0.f; }
INLINE_FN float with_bias(const Matrix &m, float bias, float sum) { return fma_one(sum, m.factor, bias); }
INLINE_FN float scale_and_add_bias(const Job &job, int output, float sum) {
    return with_bias(job.m, bias_of(job.m, output), sum);
}
INLINE_FN void finish(const Job &job, int row, int output, float sum) {
    job.y[(job.to ? job.to[row] : row) * job.y_stride + output] = scale_and_add_bias(job, output, sum);
}

/* apply_activation(), for all activations that have a gate. */
INLINE_FN float activated(int activation, float gate, float up, float limit, float alpha) {
    return activation == CAPPED_SILU ? capped_silu(gate, up, limit, alpha)
                                     : apply_activation(activation, gate, up, limit, alpha);
}

/* Multiply by float weights. One thread accumulates each output, in input order. All 256 threads copy weights to shared
 * memory, several stages ahead. A single row's inputs are loaded up front; with several rows, inputs are loaded stage
 * by stage. The compact form has two stages instead of four. */
template <int KIND, int R> INLINE_FN void multiply_plain(const GpuProducts &p) {
    enum { INPUTS_AT_ONCE = R == 1 ? 256 : 128, BYTES = INPUTS_AT_ONCE * PANEL * float_bytes(KIND) };
    DYNAMIC_SMEM(smem);
    const int turns = CAN_BE_COMPACT && p.stages == 2 ? 2 : 4;
    if (p.tiles.tiles) {
        grid_dependency_wait();
    }
    const Job job = take_job(p, matrix_of_block(p));
    if (!job.rows || (int)blockIdx.x * PANEL >= job.m.outputs) {
        return;
    }
    const int thread = (int)threadIdx.x;
    const int lane = lane_of();
    const int r = thread / PANEL;
    const int n = job.m.inputs;
    const int group = job.m.group;
    const uint8_t *panel = job.m.panels + (int64_t)blockIdx.x * job.m.panel_bytes;
    const float *scales = (const float *)(const void *)panel + lane;
    if (KIND == FP8) {
        panel += (int64_t)(n + group - 1) / group * PANEL * 4;
    }
    float *x = (float *)(void *)smem;
    uint8_t *room = smem + 4 * (R == 1 ? (n + PANEL - 1) / PANEL * PANEL : R * INPUTS_AT_ONCE);
    auto prefetch = [&](int begin, int turn) {
        const int size = begin < n ? min_int(n - begin, INPUTS_AT_ONCE) * PANEL * float_bytes(KIND) : 0;
        for (int i = thread * 16; i < size; i += 256 * 16) {
            cp_async(room + turn * BYTES + i, panel + (int64_t)begin * PANEL * float_bytes(KIND) + i);
        }
        cp_async_commit();
    };
    for (int t = 0; t < turns - 1; t++) {
        prefetch(t * INPUTS_AT_ONCE, t);
    }
    grid_dependency_wait();
    launch_dependents();
    const int rows = job.rows;
    if (R == 1) {
#pragma unroll 8
        for (int i = thread; i < n; i += 256) {
            x[i] = input_row(job, 0)[i];
        }
    }
    float sum = 0;
    float in = 0;
    for (int begin = 0, turn = 0; begin < n; begin += INPUTS_AT_ONCE, turn = (turn + 1) % turns) {
        const int count = min_int(n - begin, INPUTS_AT_ONCE);
        if (R > 1) {
            if (begin) {
                __syncthreads(); /* the previous inputs have been read */
            }
            for (int i = thread; i < rows * INPUTS_AT_ONCE; i += 256) {
                if (i % INPUTS_AT_ONCE < count) {
                    x[i] = input_row(job, i / INPUTS_AT_ONCE)[begin + i % INPUTS_AT_ONCE];
                }
            }
        }
        wait_for_stage(turns);
        __syncthreads();
        prefetch(begin + (turns - 1) * INPUTS_AT_ONCE, (turn + turns - 1) % turns);
        if (r >= rows) {
            continue;
        }
        const uint8_t *w = room + turn * BYTES + lane * float_bytes(KIND);
        const float *a = R == 1 ? x + begin : x + r * INPUTS_AT_ONCE;
        if (KIND == FP8) {
            for (int i = 0; i < count; i++) {
                in = f_fma(a[i], floats_of(KIND, w + i * PANEL), in);
                if ((begin + i + 1) % group == 0 || begin + i + 1 == n) {
                    sum = f_fma(in, f_mul(f_load(scales + (begin + i) / group * PANEL), f_set(256)), sum);
                    in = 0;
                }
            }
            continue;
        }
        NO_UNROLL
        for (int i = 0; i < count;) {
            const int end = group < n ? min_int(count, i + group) : count; /* a stage has whole groups */
#pragma unroll 8
            for (; i + 4 <= end; i += 4) {
                const float4 four = *(const float4 *)(const void *)(a + i);
                const uint8_t *at = w + i * PANEL * float_bytes(KIND);
                in = f_fma(four.x, floats_of(KIND, at), in);
                in = f_fma(four.y, floats_of(KIND, at + PANEL * float_bytes(KIND)), in);
                in = f_fma(four.z, floats_of(KIND, at + 2 * PANEL * float_bytes(KIND)), in);
                in = f_fma(four.w, floats_of(KIND, at + 3 * PANEL * float_bytes(KIND)), in);
            }
            for (; i < end; i++) {
                in = f_fma(a[i], floats_of(KIND, w + i * PANEL * float_bytes(KIND)), in);
            }
            if (group < n || begin + i == n) {
                sum += in;
                in = 0;
            }
        }
    }
    cp_async_wait<0>();
    if (r < rows) {
        finish(job, r, (int)blockIdx.x * PANEL + lane, sum);
    }
}

/* Quantize rows to 8 bits, with one warp per block of 32. */
INLINE_FN void round_all(const GpuRounding &r) {
    grid_dependency_wait();
    launch_dependents();
    const int blocks = (r.n + BLOCK - 1) / BLOCK;
    const int b = (int)(blockIdx.y * blockDim.x + threadIdx.x) / 32;
    const int at = b * BLOCK + (int)threadIdx.x % 32;
    const int row = (int)blockIdx.x; /* in x, because rows times heads can exceed the limit of y */
    if (b >= blocks) {
        return;
    }
    quantize_block(at < r.n ? r.x[row * r.stride + (r.perm ? r.perm[at] : at)] : 0.f, r.to + (int64_t)row * blocks + b);
}
