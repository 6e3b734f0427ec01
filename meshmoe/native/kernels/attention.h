/* Attention on a GPU: the preparation of Q, K and V, and the end of an output. This mirrors
 * ../source/attention/attention.h. The sums are in prefill_attention.h, decode_attention.h and float_attention.h. */
#pragma once
#include "layer.h"

/* The KV cache's dtype. It is defined at compile time, because a model has only one. */
#if !defined(NUMBER)
#define NUMBER F32
#endif

INLINE_FN uint8_t *page_of(const GpuAttention &a, const GpuRow &row, int position) {
    return (uint8_t *)row.pages[position / PAGE] + a.cache_at;
}
/* Return the position in the KV cache of the `at`-th position that a row attends to. */
INLINE_FN int cached_position(const GpuRow &row, int at) { return row.topk_indices ? row.topk_indices[at] : at; }
/* Return the last position that the query at `position` sees, in the sequence of `row`. */
INLINE_FN int last_seen(const GpuAttention &a, const GpuRow &row, int position) {
    return a.ahead ? min_int(position + a.ahead, row.run - 1) : position;
}
/* Return the rows as a KV head sees them. */
INLINE_FN const GpuRow *rows_of(const GpuAttention &a, int kv) {
    return a.rows + (a.sights ? kv * a.sights / a.kv_heads * a.row_count : 0);
}
/* Return the offset, in floats, of a KV head's keys or values within a layer's part of a float32 page. */
INLINE_FN int float_part_of(const GpuAttention &a, bool values, int head) {
    return a.latent ? 0 : PAGE * (values ? a.kv_heads * a.head_dim + head * a.value_dim : head * a.head_dim);
}
/* Return the dimensions of a record's key. */
INLINE_FN int key_dim_of(const GpuAttention &a) { return a.latent ? a.head_dim - a.value_dim : a.head_dim; }
INLINE_FN int record_bytes_of(const GpuAttention &a) { return record_bytes(NUMBER, key_dim_of(a), a.value_dim); }
INLINE_FN uint8_t *record_in(const GpuAttention &a, uint8_t *page, int kv, int position) {
    return page + (kv * PAGE + position % PAGE) * record_bytes_of(a);
}

/* -- rounding to codes: a warp holds one vector in shared memory --------------------------------------------------- */

/* Return step_of() for a vector. `norm_codes` is 0 for a value that is never a key. */
INLINE_FN float vector_step(const float *x, int d, int norm_codes, int most_codes) {
    int most = 0;
    FOR_EACH_LANE (i, 0, d) {
        most = max_int(most, (int)(bits_of(x[i]) & 0x7fffffffu));
    }
    const float squares = norm_codes ? warp_sum_squares<8>(x, 0, d) : 0.f;
    return step_of(squares, norm_codes ? norm_codes : NORM_CODES, float_of(warp_max((uint32_t)most)), most_codes);
}
/* Write the key's or the value's half of a record. */
INLINE_FN void write_record(const GpuAttention &a, bool is_value, const float *x, uint8_t *record) {
    const int d = is_value ? a.value_dim : key_dim_of(a);
    const int most_codes = is_value ? VALUE_CODES : KEY_CODES;
    const int norm_codes = is_value && !a.latent ? 0 : NUMBER == Q8_0 ? Q8_NORM_CODES : NORM_CODES;
    const int codes_at = is_value ? value_codes_at(NUMBER, key_dim_of(a)) : 0;
    const int steps = steps_at(NUMBER, key_dim_of(a), a.value_dim);
    const float step = vector_step(x, d, norm_codes, most_codes);
    const float back = 1.f / step;
    FOR_EACH_LANE (i, 0, code_dims(NUMBER, d)) {
        const float v = i < d ? x[i] : 0.f;
        if (NUMBER != Q8_0) {
            ((uint16_t *)(void *)(record + codes_at))[i] = code_bits(nearest(v * back));
            continue;
        }
        const int multiplier = multiplier_of(float_of(warp_max(bits_of(v) & 0x7fffffffu)) * back, most_codes);
        record[codes_at + i] = (uint8_t)nearest(v * (back / (float)multiplier));
        if (warp_lane() == 0) {
            record[steps + 8 + (codes_at + i) / BLOCK] = (uint8_t)multiplier;
        }
    }
    if (warp_lane() == 0) {
        ((float *)(void *)(record + steps))[is_value] = step;
    }
    FOR_EACH_LANE (i, steps + 8 + (NUMBER == Q8_0 ? steps / BLOCK : 0), is_value ? record_bytes_of(a) : 0) {
        record[i] = 0;
    }
}

/* Tensor cores read every 16-bit code as the code times 2^-24, so their sums lack this factor. */
#define PRODUCT_SCALE 0x1p48f

/* A rounded query has the size query_bytes(). First comes the step of each part, then the codes of the part that
 * multiplies keys, and in latent attention those of the part that multiplies latents. Each 32 codes are ordered so
 * that the eight which a thread passes to mma_f16() are adjacent. */
INLINE_FN int query_bytes_of(const GpuAttention &a) { return query_bytes(key_dim_of(a), a.latent ? a.value_dim : 0); }
INLINE_FN int query_codes_at(const GpuAttention &a, bool of_latent) {
    return query_bytes(of_latent ? key_dim_of(a) : 0, 0);
}
INLINE_FN void write_query(const GpuAttention &a, bool of_latent, const float *x, uint8_t *query) {
    const int d = of_latent ? a.value_dim : key_dim_of(a);
    const float step = vector_step(x, d, NORM_CODES, KEY_CODES);
    const float back = 1.f / step;
    uint16_t *codes = (uint16_t *)(void *)(query + query_codes_at(a, of_latent));
    FOR_EACH_LANE (i, 0, (d + 31) / 32 * 32) {
        codes[i / 32 * 32 + i % 8 / 2 * 8 + i % 32 / 8 * 2 + i % 2] = code_bits(i < d ? nearest(x[i] * back) : 0);
    }
    if (warp_lane() == 0) {
        ((float *)(void *)query)[of_latent] = step * LOG2_E * PRODUCT_SCALE;
    }
}
/* Return the address of a query that place_head() or place_latent() has rounded. */
INLINE_FN uint8_t *query_of(const GpuAttention &a, int row, int head) {
    return a.queries + ((int64_t)row * a.heads + head) * query_bytes_of(a);
}

/* -- preparing Q, K and V: a warp holds one head in shared memory -------------------------------------------------- */

enum { QUERY, KEY, VALUE };
struct HeadTables {
    const float *q_norm;
    const float *k_norm;
    const float *cos;
    const float *sin;
    float query_scale;

    /* Copy the tables to shared memory. Called by 256 threads. */
    HERE_IN HeadTables staged(const GpuAttention &a, float (*to)[FUSED_DIM_MAX]) const {
        const int i = (int)threadIdx.x;
        const float found[4] = {q_norm && i < a.head_dim ? q_norm[i] : 1.f, k_norm && i < a.head_dim ? k_norm[i] : 1.f,
                                i < a.rotary_dim ? cos[i] : 0.f, i < a.rotary_dim ? sin[i] : 0.f};
        UNROLL
        for (int table = 0; table < 4; table++) {
            to[table][i] = found[table];
        }
        return {to[0], to[1], to[2], to[3], query_scale};
    }
};
INLINE_FN HeadTables head_tables(const GpuAttention &a, const GpuRow &row) {
    return {a.q_norm, a.k_norm, row.rotations[2 * a.rotary], row.rotations[2 * a.rotary + 1],
            a.scale * (a.tempered ? row.scale : 1.f)};
}
INLINE_FN int dim_of(const GpuAttention &a, int part) { return part == VALUE ? a.value_dim : a.head_dim; }
INLINE_FN float *head_of(const GpuAttention &a, int row, int part, int head) {
    float *q = a.q + row * a.q_stride;
    float *k = a.k + row * a.k_stride;
    float *v = a.v + row * a.v_stride;
    return (part == QUERY ? q : part == KEY ? k : v) + head * dim_of(a, part);
}
INLINE_FN void load_head(const GpuAttention &a, int row, int part, int head, float *x) {
    FOR_EACH_LANE (i, 0, dim_of(a, part) / 4) {
        ((float4 *)(void *)x)[i] = load_four(head_of(a, row, part, head) + 4 * i);
    }
    __syncwarp();
}
/* x = x * factor * weight, where `weight` may be null. */
INLINE_FN void scale_head(float *x, int d, float factor, const float *weight) {
    FOR_EACH_LANE (i, 0, d / 4) {
        const float4 v = load_four(x + 4 * i);
        const float4 w = weight ? load_four(weight + 4 * i) : float4{1, 1, 1, 1};
        ((float4 *)(void *)x)[i] =
            float4{v.x * factor * w.x, v.y * factor * w.y, v.z * factor * w.z, v.w * factor * w.w};
    }
    __syncwarp();
}
/* Apply clipping, the QK norm, RoPE and the key factors to a head of KV head `kv`, and the attention scale to a
 * query. */
INLINE_FN void prepare_head(const GpuAttention &a, const HeadTables &tables, int part, int kv, float *x) {
    const int d = dim_of(a, part);
    auto norm = [&]() {
        const float factor = 1.f / sqrtf(warp_sum_squares<8>(x, 0, d) / (float)d + a.eps);
        __syncwarp();
        scale_head(x, d, factor, part == QUERY ? tables.q_norm : part == KEY ? tables.k_norm : 0);
    };
    if (a.clip > 0) {
        FOR_EACH_LANE (i, 0, d) {
            x[i] = fminf(fmaxf(x[i], -a.clip), a.clip);
        }
        __syncwarp();
    }
    if (part == VALUE ? a.values_normed : a.each_normed == 1) {
        norm();
    }
    FOR_EACH_LANE (i, 0, part == VALUE ? 0 : a.rotary_dim / 2) {
        rope_pair(x, tables.cos, tables.sin, a.rotary_dim / 2, i);
    }
    __syncwarp();
    if (part != VALUE && a.each_normed == 2) {
        norm();
    }
    if (part == QUERY) {
        scale_head(x, d, tables.query_scale, 0);
    }
    if (part != VALUE && a.key_factors) {
        FOR_EACH_LANE (i, 0, d) {
            const float factor = a.key_factors[kv * d + i];
            x[i] = part == QUERY ? x[i] * factor : x[i] / factor;
        }
        __syncwarp();
    }
}
/* Store a key or a value in the KV cache. */
INLINE_FN void store_head(const GpuAttention &a, const GpuRow &row, int part, int kv, const float *x) {
    uint8_t *page = page_of(a, row, row.position);
    if (NUMBER != F32) {
        write_record(a, part == VALUE, x, record_in(a, page, kv, row.position));
        return;
    }
    float *to = (float *)(void *)page + float_part_of(a, part == VALUE, kv);
    const int d = dim_of(a, part);
    const int at = row.position % PAGE;
    FOR_EACH_LANE (i, 0, d) {
        to[part == KEY ? i * PAGE + at : at * d + i] = x[i];
    }
}
/* Prepare and store eight heads (x) of a row (y). */
INLINE_FN void place_head(GpuAttention a) {
    KNOWN_ATTENTION(a);
    DYNAMIC_SMEM(smem);
    const int h = (int)blockIdx.x * 8 + uniform(warp_index());
    const int row = (int)blockIdx.y;
    const int part = h < a.heads ? QUERY : h < a.heads + a.kv_heads ? KEY : VALUE;
    const int head = part == QUERY ? h : h - a.heads - (part == VALUE ? a.kv_heads : 0);
    const GpuRow &place = a.rows[row];
    const HeadTables tables = head_tables(a, place);
    float *x = (float *)(void *)smem + warp_index() * max_int(a.head_dim, a.value_dim);
    grid_dependency_wait();
    launch_dependents();
    if (h >= a.heads + (a.shares_kv ? 0 : 2 * a.kv_heads)) {
        return;
    }
    load_head(a, row, part, head, x);
    prepare_head(a, tables, part, part == QUERY ? head / (a.heads / a.kv_heads) : head, x);
    if (part != QUERY) {
        store_head(a, place, part, head, x);
    } else if (NUMBER != F32) {
        write_query(a, false, x, query_of(a, row, head));
    } else {
        FOR_EACH_LANE (i, 0, a.head_dim / 4) {
            store_four(head_of(a, row, part, head) + 4 * i, x + 4 * i);
        }
    }
}
/* Latent attention, with one warp per block. Block 0 stores a row's latent and shared key in the KV cache. Each other
 * block appends a query's RoPE part to its projection into the latent space. q is [rows][heads][key_inputs +
 * shared_dim], and v is [rows][heads][head dim]. */
INLINE_FN void place_latent(const GpuAttention &a) {
    DYNAMIC_SMEM(smem);
    grid_dependency_wait();
    launch_dependents();
    const int head = (int)blockIdx.x - 1;
    const int row = (int)blockIdx.y;
    const int d = a.head_dim;
    const int latent = a.value_dim;
    const GpuRow &place = a.rows[row];
    const HeadTables tables = head_tables(a, place);
    const float *k = a.k + row * a.k_stride;
    const float *q = a.q + row * a.q_stride + (int64_t)head * (a.key_inputs + a.shared_dim) + a.key_inputs;
    float *projected = a.v + ((int64_t)row * a.heads + head) * d;
    float *x = (float *)(void *)smem;
    FOR_EACH_LANE (i, 0, d) {
        x[i] = i >= latent + a.shared_dim ? 0.f : head < 0 ? k[i] : i < latent ? projected[i] : q[i - latent];
    }
    __syncwarp();
    FOR_EACH_LANE (i, 0, a.rotary_dim / 2) {
        rope_pair(x + latent, tables.cos, tables.sin, a.rotary_dim / 2, i);
    }
    const float factor =
        head < 0 ? 1.f / sqrtf(warp_sum_squares<8>(x, 0, latent) / (float)latent + a.eps) : tables.query_scale;
    __syncwarp();
    scale_head(x, head < 0 ? latent : d, factor, head < 0 ? a.k_norm : 0);
    if (NUMBER == F32) {
        float *to =
            head < 0 ? (float *)(void *)page_of(a, place, place.position) + place.position % PAGE * d : projected;
        FOR_EACH_LANE (i, 0, d) {
            to[i] = x[i];
        }
        return;
    }
    NO_UNROLL
    for (int of_latent = 0; of_latent < 2; of_latent++) {
        if (head < 0) {
            store_head(a, place, of_latent ? VALUE : KEY, 0, of_latent ? x : x + latent);
        } else {
            write_query(a, of_latent, of_latent ? x : x + latent, query_of(a, row, head));
        }
    }
}

/* -- a relative position bias: this mirrors ../source/attention/relative.h ----------------------------------------- */

/* Store a vector that a warp holds in shared memory, shortened to the length `limit` and multiplied by `factor`. */
INLINE_FN void store_clipped(const float *x, int n, float limit, float factor, float *to) {
    __syncwarp();
    const float both = clipping_factor(warp_sum_squares<8>(x, 0, n), limit, factor);
    FOR_EACH_LANE (i, 0, n) {
        to[i] = x[i] * both;
    }
    __syncwarp();
}
INLINE_FN float *relative_state(const GpuBias &bias, int row, int head) {
    return bias.states + (int64_t)row * bias.stride + head * bias.size;
}
/* Clip and scale a query and its relative state, in place. */
INLINE_FN void clip_query(const GpuRelative &g, int row, int head, float *x) {
    const int d = g.of.head_dim;
    const int size = g.of.bias.size;
    const float factor = log_scale(g.of.rows[row].position, g.log_floor, g.log_alpha);
    float *state = relative_state(g.of.bias, row, head);
    load_head(g.of, row, QUERY, head, x);
    scale_head(x, d, 1.f, g.q_scale + head * d);
    store_clipped(x, d, g.qk_limit, factor / sqrtf((float)d), head_of(g.of, row, QUERY, head));
    FOR_EACH_LANE (i, 0, size) {
        x[i] = state[i] * g.state_scale[head * size + i];
    }
    store_clipped(x, size, g.state_limit, factor, state);
}
/* Prepare eight heads (x) of a row (y) for attention: convolve keys and values, and clip queries and keys. */
INLINE_FN void clip_heads(const GpuRelative &g) {
    share_global_memory();
    DYNAMIC_SMEM(smem);
    grid_dependency_wait();
    launch_dependents();
    const GpuAttention &a = g.of;
    const int d = a.head_dim;
    const int h = (int)blockIdx.x * 8 + uniform(warp_index());
    const int row = (int)blockIdx.y;
    const int kv = (h - a.heads) % a.kv_heads;
    float *x = (float *)(void *)smem + warp_index() * clipped_floats(d, a.bias.size);
    auto convolve = [&](const GpuConvolution &of, float *to) {
        FOR_EACH_LANE (i, 0, d / 4) {
            float y[4];
            convolve_four(of, row, kv, kv * d + 4 * i, y);
            store_four(to + 4 * i, y);
        }
    };
    if (h < a.heads) {
        clip_query(g, row, h, x);
    } else if (h < a.heads + a.kv_heads) {
        convolve(g.keys, x);
        store_clipped(x, d, g.qk_limit, 1.f, head_of(a, row, KEY, kv));
    } else if (h < a.heads + 2 * a.kv_heads) {
        convolve(g.values, head_of(a, row, VALUE, kv));
    }
}
/* Add `unit` times the bias to N scores of a query, whose keys are `distances` before it. Negative distances give
 * arbitrary scores. */
template <int N>
INLINE_FN void add_bias(const GpuBias &bias, const float *state, const int *distances, float unit, float *scores) {
    int at[N];
    float sums[N];
    UNROLL
    for (int i = 0; i < N; i++) {
        at[i] = min_int(max_int(bias.extent - 1 - distances[i], 0), bias.extent - 1);
        sums[i] = 0;
    }
    const float *profile = bias.profiles + PANEL;
#pragma unroll(32 / N)
    for (int k = 0; k < bias.size; k++, profile += bias.extent + 2 * PANEL) {
        UNROLL
        for (int i = 0; i < N; i++) {
            sums[i] = fma_one(state[k], profile[at[i]], sums[i]);
        }
    }
    UNROLL
    for (int i = 0; i < N; i++) {
        scores[i] = distances[i] < bias.extent ? fma_one(sums[i], unit, scores[i]) : scores[i];
    }
}

/* -- outputs ------------------------------------------------------------------------------------------------------- */

/* Return the index of a head's first output, in `attn_out`. */
INLINE_FN int64_t output_at(const GpuAttention &a, int row, int head) {
    return ((int64_t)row * a.heads + head) * a.value_dim;
}
/* Apply the gate to N outputs, and store them. */
template <int N> INLINE_FN void store_outputs(const GpuAttention &a, int row, int head, int column, float *y) {
    UNROLL
    for (int c = 0; c < N && a.gates; c++) {
        const float gate = a.gates[row * a.gates_stride + (head * a.value_dim + column + c) / a.gate_each];
        y[c] *= a.softplus_gate ? softplus_of(gate) : sigmoid_of(gate);
    }
    float *to = a.attn_out + output_at(a, row, head) + column;
    if constexpr (N == 4) {
        store_four(to, y);
    } else {
        *to = *y;
    }
}
/* Finish N outputs after the last chunk of codes: add the attention sink, divide by the softmax's sum, and store. */
template <int N>
INLINE_FN void finish_outputs(const GpuAttention &a, int row, int head, int column, Softmax softmax, float *y) {
    const float before = a.sinks ? add_sink_chunk(&softmax, a.sinks[row * a.sinks_stride + head]) : 1.f;
    UNROLL
    for (int c = 0; c < N; c++) {
        y[c] = y[c] * before / softmax.total;
    }
    store_outputs<N>(a, row, head, column, y);
}
