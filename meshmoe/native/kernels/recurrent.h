/* Recurrent layers on a GPU. They mirror ../source/attention/recurrence.h. */
#pragma once
#include "layer.h"

/* Compile-time constants common to a model's recurrent layers: the key dim, and whether each key dimension has its own
 * decay. */
#if !defined(STATE_DIM)
#define STATE_DIM 128
#define EACH_KEY_DECAYS 0
#endif
enum { TAKEN_BACK = 17, TAPS_MAX = 8 };

struct GpuState {
    int64_t *from;
    float *inputs;
    float *s;
    float *decays;
    float *keys;
    float *changes;
};
INLINE_FN GpuState state_of(const GpuRecurrence &c, uint8_t *text) {
    uint8_t *t = text + c.state_at;
    return {(int64_t *)(void *)t,
            (float *)(void *)(t + c.inputs_at),
            (float *)(void *)(t + c.s_at),
            (float *)(void *)(t + c.decays_at),
            (float *)(void *)(t + c.keys_at),
            (float *)(void *)(t + c.changes_at)};
}

INLINE_FN int channels_of(const GpuRecurrence &c) { return 2 * c.kv_heads * c.head_dim + c.heads * c.value_dim; }

/* The causal convolution, with one thread per channel (x) and TAPS_MAX rows (y). Only the thread with a sequence's
 * first rows reads and writes its state. */
INLINE_FN void convolve(const GpuRecurrence &c) {
    const int wide = c.kv_heads * c.head_dim;
    const int before = c.tap_count - 1;
    const int all = channels_of(c);
    const int channel = (int)(blockIdx.x * 256 + threadIdx.x);
    const GpuRow own = c.rows[blockIdx.y];
    const int begin = (int)blockIdx.y - own.first;
    if (channel >= all || begin % TAPS_MAX) {
        return;
    }
    const int part = channel < wide ? 0 : channel < 2 * wide ? 1 : 2;
    const int64_t stride = part < 2 ? c.q_stride : c.v_stride;
    const int64_t at = own.first * stride + channel - part * wide;
    const float *x = (part == 0 ? c.q : part == 1 ? c.k : c.v) + at;
    const GpuState state = state_of(c, own.state);
    const float bias = c.taps_bias ? c.taps_bias[channel] : 0.f;
    auto input = [&](int r) { return wide ? x[r * stride] : x[r * stride] * c.q[at + r * stride]; };
    /* index j belongs to the row j before the current one */
    float taps[TAPS_MAX];
    float past[TAPS_MAX];
    const int64_t known = !begin && own.position ? own.position - *state.from + before : 0;
    UNROLL
    for (int j = 0; j < TAPS_MAX; j++) {
        taps[j] = j <= before ? c.conv_weight[(before - j) * all + channel] : 0.f;
        past[j] = !begin && j && j <= before && j <= own.position ? state.inputs[(known - j) * all + channel] : 0.f;
    }
    grid_dependency_wait();
    launch_dependents();
    auto store_past = [&](float *inputs) {
        UNROLL
        for (int j = 1; j < TAPS_MAX; j++) {
            if (j <= before) {
                inputs[(before - j) * all + channel] = past[j];
            }
        }
    };
    UNROLL
    for (int j = 1; j < TAPS_MAX && begin; j++) {
        past[j] = j <= before ? input(begin - j) : 0.f;
    }
    const int kept = own.run <= TAKEN_BACK ? 0 : own.run;
    if (!begin && !kept) {
        store_past(state.inputs);
    }
    NO_UNROLL
    for (int r = max_int(0, kept - before); r < own.run && !begin; r++) {
        state.inputs[(int64_t)(r - kept + before) * all + channel] = input(r);
    }
    NO_UNROLL
    for (int r = begin; r < min_int(begin + TAPS_MAX, own.run); r++) {
        uint8_t *snapshot = r == begin ? own.snapshot : c.rows[own.first + r].snapshot;
        float sum = bias;
        past[0] = input(r);
        UNROLL
        for (int j = TAPS_MAX - 1; j >= 0; j--) {
            sum = j <= before ? fma_one(taps[j], past[j], sum) : sum;
            past[j] = j ? past[j - 1] : 0.f;
        }
        c.convolved[(int64_t)(own.first + r) * all + channel] = sum * (wide ? sigmoid_of(sum) : c.k[at + r * stride]);
        if (snapshot) {
            store_past(state_of(c, snapshot).inputs);
        }
    }
}

/* The last block (x) computes a row's (y) decay for the state S, and its beta, the weight of v. The other blocks
 * normalize the delta rule's queries and keys, with one warp each. */
INLINE_FN void weigh_row(const GpuRecurrence &c) {
    grid_dependency_wait();
    launch_dependents();
    const int row = (int)blockIdx.y;
    const int d = c.head_dim;
    const int h = (int)blockIdx.x * 8 + warp_index();
    if (blockIdx.x + 1 < gridDim.x) {
        if (h >= 2 * c.kv_heads) {
            return;
        }
        float *x = c.convolved + (int64_t)row * channels_of(c) + h * d;
        const float unit = 1.f / sqrtf(warp_sum_squares<4>(x, 0, d) + 1e-6f);
        const float factor = h < c.kv_heads ? unit / sqrtf((float)d) : unit;
        __syncwarp();
        FOR_EACH_LANE (i, 0, d) {
            x[i] *= factor;
        }
        return;
    }
    float *decay = c.decay + row * c.decay_stride;
    float *beta = c.beta + row * c.beta_stride;
    for (int i = 255 - (int)threadIdx.x; i < c.heads && c.corrects; i += 256) {
        beta[i] = sigmoid_of(beta[i]);
    }
    for (int i = (int)threadIdx.x; i < c.decays; i += 256) {
        const float step = softplus_of(decay[i] + c.dt_bias[i]);
        if (!c.corrects) {
            beta[i] = step;
        }
        decay[i] = exp_of(c.decay_rate[i / (c.decays / c.heads)] * step);
    }
}

/* Scan the rows of one sequence (y) through 32 columns (x) of a head's S (z), with one warp. Each thread keeps one
 * column in registers. Negative steps replay the changes that the previous pass logged. */
INLINE_FN void recur(const GpuRecurrence &c) {
    enum { D = STATE_DIM, STEPS = 8 };
    struct __align__(16) Step {
        float decays[D];
        float key[D];
        float query[D];
        float values[32]; /* for a logged step, the changes */
        uint8_t *snapshot;
        float beta;
    };
    __shared__ Step steps[STEPS];
    const int row = (int)blockIdx.y;
    const GpuRow first = c.rows[row];
    if (first.first != row) {
        return;
    }
    const GpuState state = state_of(c, first.state);
    const int lane = warp_lane();
    const int head = (int)blockIdx.z;
    const bool stores = (int)blockIdx.x * 32 + lane < c.value_dim;
    const int column = head * c.value_dim + (stores ? (int)blockIdx.x * 32 + lane : 0);
    const int wide = c.kv_heads * D;
    const int values = c.heads * c.value_dim;
    const int key_at = head / (c.heads / c.kv_heads) * D;
    const bool logs = first.run <= TAKEN_BACK;
    const int logged = first.position ? (int)(first.position - *state.from) : 0;
    const int64_t at = (int64_t)(column / PANEL) * PANEL * D + column % PANEL;
    float s[D];
    UNROLL
    for (int i = 0; i < D; i++) {
        s[i] = first.position ? state.s[at + i * PANEL] : 0.f;
    }
    auto stage = [&](int begin, int count) {
        const bool old = begin < 0;
        const float *convolved = c.convolved + (int64_t)(row + begin) * channels_of(c);
        const float *decay =
            (old ? state.decays + (logged + begin) * c.decays : c.decay + (row + begin) * c.decay_stride) +
            (EACH_KEY_DECAYS ? head * D + lane : head);
        const float *key = (old ? state.keys + (logged + begin) * wide : convolved + wide) + key_at + lane;
        const float *value = (old ? state.changes + (logged + begin) * values : convolved + 2 * wide) + column;
        __syncwarp();
        NO_UNROLL
        for (Step *step = steps; step < steps + count; step++) {
            const SmemPointer to = smem_pointer(step->decays + lane);
            UNROLL
            for (int i = 0; i < D; i += 32) {
                if (i + lane < D) {
                    if (EACH_KEY_DECAYS || !i) {
                        cp_async_word_to(to + 4 * i, decay + i);
                    }
                    cp_async_word_to(to + 4 * (D + i), key + i);
                    cp_async_word_to(to + 4 * (2 * D + i), key + i - (old ? 0 : wide));
                }
            }
            cp_async_word_to(to + 4 * 3 * D, value);
            decay += old ? c.decays : c.decay_stride;
            key += old ? wide : channels_of(c);
            value += old ? values : channels_of(c);
        }
        cp_async_commit();
        if (lane < count) {
            steps[lane].beta = old ? 0.f : c.beta[(row + begin + lane) * c.beta_stride + head];
            steps[lane].snapshot = old ? 0 : c.rows[row + begin + lane].snapshot;
        }
        cp_async_wait<0>();
        __syncwarp();
    };
    auto store = [&](uint8_t *text) {
        float *to = state_of(c, text).s + at;
        UNROLL
        for (int i = 0; i < D; i++) {
            if (stores) {
                to[i * PANEL] = s[i];
            }
        }
    };
    const float skip = c.skip ? c.skip[head] : 0.f;
    NO_UNROLL
    for (int r = -logged;;) {
        if (r == (logs ? 0 : first.run)) {
            store(first.state);
        }
        if (r == first.run) {
            return;
        }
        if (r == 0) {
            grid_dependency_wait();
            launch_dependents();
        }
        const int count = min_int(STEPS, r < 0 ? -r : first.run - r);
        stage(r, count);
        NO_UNROLL
        for (const Step *step = steps; step < steps + count; step++, r++) {
            const float value = step->values[lane];
            float known = 0;
            UNROLL
            for (int i = 0; i < D; i++) {
                s[i] *= step->decays[EACH_KEY_DECAYS ? i : 0];
                known = fma_one(s[i], step->key[i], known);
            }
            const float change = r < 0 ? value : (value - (c.corrects ? known : 0.f)) * step->beta;
            float sum = 0;
            __syncwarp(); /* forces the key to be reloaded, which saves registers */
            UNROLL
            for (int i = 0; i < D; i++) {
                s[i] = fma_one(step->key[i], change, s[i]);
                sum = fma_one(s[i], step->query[i], sum);
            }
            if (r >= 0 && stores) {
                c.attn_out[(int64_t)(row + r) * values + column] = c.skip ? fma_one(skip, value, sum) : sum;
            }
            if (r >= 0 && stores && logs) {
                state.changes[r * values + column] = change;
            }
            if (step->snapshot) {
                store(step->snapshot);
            }
        }
    }
}

/* Normalize and gate one group (x) of a row's (y) outputs, then log what the next pass needs. */
INLINE_FN void end_recurrence(const GpuRecurrence &c) {
    DYNAMIC_SMEM(smem);
    const int row = (int)blockIdx.y;
    const int size = c.norm_group;
    const int first = (int)blockIdx.x * size;
    const int64_t at = (int64_t)row * c.heads * c.value_dim + first;
    const GpuRow own = c.rows[row];
    float *x = (float *)(void *)smem;
    const float *z = c.gates + row * c.v_stride + first;
    grid_dependency_wait();
    launch_dependents();
    NO_UNROLL
    for (int i = (int)threadIdx.x; i < size; i += 128) {
        const float gate = c.gating == NORM_SIGMOID ? sigmoid_of(z[i]) : z[i] * sigmoid_of(z[i]);
        x[i] = c.attn_out[at + i] * (c.gating == SILU_NORM ? gate : 1.f);
        x[size + i] = c.gating == SILU_NORM ? 1.f : gate;
        x[2 * size + i] = c.mixed_norm[first + i];
    }
    const float factor = norm_factor(x, 0, size, c.eps);
    NO_UNROLL
    for (int i = (int)threadIdx.x; i < size; i += 128) {
        const float y = x[i] * factor * x[2 * size + i] * x[size + i];
        c.attn_out[at + i] = y;
        if (c.q8) {
            quantize_block(y, c.q8 + (at + i) / BLOCK);
        }
    }
    const GpuState state = state_of(c, own.state);
    const int thread = (int)(blockIdx.x * 128 + threadIdx.x);
    const int wide = c.kv_heads * c.head_dim;
    const bool logs = own.run <= TAKEN_BACK;
    const int r = row - own.first;
    if (thread == 0 && r == 0) {
        *state.from = own.position + (logs ? 0 : own.run);
    }
    if (thread == 0 && own.snapshot) {
        *state_of(c, own.snapshot).from = own.position + 1;
    }
    NO_UNROLL
    for (int i = thread; i < wide + c.decays && logs; i += 128 * (int)gridDim.x) {
        if (i < wide) {
            state.keys[r * wide + i] = c.convolved[(int64_t)row * channels_of(c) + wide + i];
        } else {
            state.decays[r * c.decays + i - wide] = c.decay[row * c.decay_stride + i - wide];
        }
    }
}
