/* Decode attention: few rows, in a single launch for any context length.
 *
 * A block of 256 threads takes 2 Q heads that share a KV head (x), one chunk of positions (y) and one row (z). Even
 * warps take the first Q heads, and odd warps the rest. Keys and then values stream through two shared memory buffers
 * in pieces, and the first pieces load while the previous kernel is still running.
 *
 * A chunk's softmax needs the maximum score of the earlier chunks, and the last chunk's block combines all chunks in
 * order. So a block spins on words that lower-numbered blocks publish, relying on the GPU starting those blocks first
 * (as in Merrill and Garland's decoupled look-back). A word holds the complement of a float's bits, and is 0 until
 * written. The last block clears the words for the next launch. */
#pragma once
#include "attention.h"

/* The words that a head publishes for a chunk: these, followed by the weighted sum of values. */
enum { WORD_HIGHEST, WORD_RESCALE, WORD_TOTAL };
INLINE_FN uint32_t *words_of(const GpuAttention &a, int head, int chunk) {
    return (uint32_t *)(void *)a.parts + (((int64_t)blockIdx.z * a.heads + head) * gridDim.y + chunk) * a.part_stride;
}
INLINE_FN void publish(uint32_t *word, float x) { *(volatile uint32_t *)word = ~bits_of(x) ? ~bits_of(x) : 1; }
INLINE_FN float receive(const uint32_t *word) {
    uint32_t found;
    do {
        found = *(const volatile uint32_t *)word;
    } while (!found);
    return float_of(~found);
}

/* sum[q][c] += factors[q][i] kv[i][c] for Q heads and two columns, for i in [0, 4 * fours), in order. */
template <int Q>
INLINE_FN void add_products(const float *factors, const uint8_t *kv, int kv_stride, int fours, float (*sum)[2]) {
    struct Terms {
        float factor[Q][4];
        uint32_t kv[4][NEAR == F32 ? 2 : 1];
    };
    auto load = [&](int i) {
        Terms t;
        UNROLL
        for (int q = 0; q < Q; q++) {
            load_four(factors + q * CHUNK + 4 * i, t.factor[q]);
        }
        UNROLL
        for (int j = 0; j < 4; j++) {
            const uint32_t *at = (const uint32_t *)(const void *)(kv + (4 * i + j) * kv_stride);
            t.kv[j][0] = at[0];
            t.kv[j][NEAR == F32] = at[NEAR == F32];
        }
        return t;
    };
    pipelined_loop<2, Q == 4 ? 4 : 8>(fours, load, [&](const Terms &t) {
        UNROLL
        for (int j = 0; j < 4; j++) {
            const uint32_t both = t.kv[j][0];
            const float2 x = NEAR == F32 ? make_float2(float_of(both), float_of(t.kv[j][NEAR == F32]))
                             : NEAR == BF16
                                 ? make_float2(float_of(both << 16), float_of(both & 0xffff0000u))
                                 : make_float2(half_to_float((uint16_t)both), half_to_float((uint16_t)(both >> 16)));
            UNROLL
            for (int q = 0; q < Q; q++) {
                sum[q][0] = fma_one(t.factor[q][j], x.x, sum[q][0]);
                sum[q][1] = fma_one(t.factor[q][j], x.y, sum[q][1]);
            }
        }
    });
}

/* The part of the KV cache that a thread block reads. Each warp copies one page. A piece of keys has some dimensions of
 * all pages, and a piece of values has some whole pages. */
struct KvPieces {
    enum { SIZE = float_bytes(NEAR) };
    const GpuAttention &a;
    uint8_t *buffers;
    uint8_t *keys; /* of this warp's page; null if it has none */
    uint8_t *values;
    int begin; /* the first position, at the start of a page */
    int count; /* number of positions */
    int dims;  /* dimensions per piece of keys */
    int pages; /* pages per piece of values */
    int key_pieces;
    int pieces;

    HERE_IN KvPieces(const GpuAttention &a, const GpuRow &row, int position, int kv, int chunk, uint8_t *buffers)
        : a(a), buffers(buffers) {
        begin = max_int(chunk * CHUNK, first_seen(a.window, position) / PAGE * PAGE);
        count = min_int(position + 1, (chunk + 1) * CHUNK) - begin;
        const int all = (count + PAGE - 1) / PAGE;
        keys = warp_index() < all ? page_of(a, row, begin + warp_index() * PAGE) + part_of(a, 0, kv) : 0;
        values = keys + (part_of(a, 1, kv) - part_of(a, 0, kv));
        dims = min_int(a.head_dim, a.piece_bytes / (all * PAGE * SIZE) / 16 * 16);
        pages = a.piece_bytes / (PAGE * a.value_dim * SIZE);
        key_pieces = (a.head_dim + dims - 1) / dims;
        pieces = key_pieces + (all + pages - 1) / pages;
    }
    HERE_IN uint8_t *buffer(int piece) const { return buffers + piece % 2 * (a.piece_bytes + PIECE_PADDING); }
    HERE_IN uint8_t *keys_in(int piece, int page) const { return buffer(piece) + page * (dims * PAGE * SIZE + 64); }
    HERE_IN int dims_of(int piece) const { return min_int(dims, a.head_dim - piece * dims); }
    HERE_IN int first_page(int piece) const { return (piece - key_pieces) * pages; }
    /* Return the address of this warp's page in a piece, or null if the piece does not contain it. */
    HERE_IN uint8_t *own(int piece) const {
        const int page = warp_index() - first_page(piece);
        return !keys                       ? 0
               : piece < key_pieces        ? keys_in(piece, warp_index())
               : page >= 0 && page < pages ? buffer(piece) + page * PAGE * a.value_dim * SIZE
                                           : 0;
    }
    HERE_IN void copy(int piece) const {
        uint8_t *to = own(piece);
        const uint8_t *from = piece < key_pieces ? keys + piece * dims * PAGE * SIZE : values;
        const int bytes = !to ? 0 : (piece < key_pieces ? dims_of(piece) : a.value_dim) * PAGE * SIZE;
#pragma unroll 4
        for (int i = 16 * warp_lane(); i < bytes; i += 16 * 32) {
            cp_async(to + i, from + i);
        }
    }
    HERE_IN void prefetch_values() const { prefetch_l2(values, keys && pieces > 2 ? a.value_dim * PAGE * SIZE : 0); }
    /* Insert the row's own key or value into a loaded piece, and zero the padding after the last value. */
    HERE_IN void complete(int piece, bool of_keys, const float *x) const {
        uint8_t *to = own(piece);
        const int at = (count - 1) % PAGE;
        if (!to || warp_index() != (count - 1) / PAGE) {
            return;
        }
        __syncwarp();
        if (of_keys) {
            FOR_EACH_LANE (i, 0, a.head_dim) {
                if (!a.placed && i < dims_of(piece)) {
                    store_number(to, i * PAGE + at, x[piece * dims + i]);
                }
            }
            return;
        }
        FOR_EACH_LANE (i, 0, a.value_dim) {
            if (!a.placed) {
                store_number(to, at * a.value_dim + i, x[i]);
            }
        }
        FOR_EACH_LANE (i, 0, 3 * a.value_dim * SIZE / 8) {
            if (i < (3 - at % 4) * a.value_dim * SIZE / 8) {
                ((uint2 *)(void *)(to + (at + 1) * a.value_dim * SIZE))[i] = uint2{0, 0};
            }
        }
    }
};

/* Turn a head's scores into softmax weights, like online_softmax(). Called by a whole warp. The first `hidden` of the
 * `count` scores are outside the sliding window. `numbers` receives the running maximum, the rescale factor for earlier
 * chunks, and the sum of the weights. */
INLINE_FN void softmax_chunk(const GpuAttention &a, int head, bool last, int hidden, int count, float *scores,
                             float *numbers) {
    const int lane = warp_lane();
    uint32_t *words = words_of(a, head, (int)blockIdx.y);
    float highest = -INFINITY;
    float before = -INFINITY;
    float s[CHUNK / 32];
    FOR_EACH_LANE (t, 0, a.soft_cap > 0 ? count : 0) {
        scores[t] = capped(scores[t], a.soft_cap);
    }
    UNROLL
    for (int i = 0; i < CHUNK / 32; i++) {
        s[i] = lane + 32 * i >= hidden && lane + 32 * i < count ? scores[lane + 32 * i] : -INFINITY;
        highest = fmaxf(highest, s[i]);
    }
    highest = warp_max_float(highest);
    if (!last && lane == 0) {
        publish(words + WORD_HIGHEST, highest);
    }
    NO_UNROLL
    FOR_EACH_LANE (chunk, 0, (int)blockIdx.y) {
        before = fmaxf(before, receive(words_of(a, head, chunk) + WORD_HIGHEST));
    }
    before = warp_max_float(before);
    highest = fmaxf(highest, before);
    float total = 0;
    UNROLL
    for (int i = 0; i < CHUNK / 32; i++) {
        const float weight = exp_negative(s[i] - highest);
        scores[lane + 32 * i] = weight;
        total = total + weight + __shfl_xor_sync(ALL_LANES, weight, 16); /* in order for the first 16 threads */
    }
    total = sum_lanes(total);
    const float rescale = exp_negative(before - highest);
    if (lane == 0) {
        numbers[WORD_HIGHEST] = highest;
        numbers[WORD_RESCALE] = rescale;
        numbers[WORD_TOTAL] = total;
    }
    if (lane == 0 && !last) {
        publish(words + WORD_RESCALE, rescale);
        publish(words + WORD_TOTAL, total);
    }
}

/* Accumulate four columns of the earlier chunks in order, and return the sum of their weights. */
INLINE_FN float add_earlier_chunks(const GpuAttention &a, int head, int column, float *y) {
    enum { AT_ONCE = 8 };
    const int chunks = (int)blockIdx.y;
    const uint32_t *first = words_of(a, head, 0);
    float total = 0;
    NO_UNROLL
    for (int chunk = 0; chunk < chunks;) {
        uint4 numbers[AT_ONCE];
        uint4 mixed[AT_ONCE];
        UNROLL
        for (int i = 0; i < AT_ONCE; i++) {
            const uint32_t *words = first + min_int(chunk + i, chunks - 1) * (int)a.part_stride;
            numbers[i] = load_volatile(words);
            mixed[i] = load_volatile(words + CHUNK_WORDS + column);
        }
        UNROLL
        for (int i = 0; i < AT_ONCE; i++, chunk++) {
            const uint4 n = numbers[i];
            const uint4 m = mixed[i];
            if (chunk == chunks || !n.y || !n.z || !m.x || !m.y || !m.z || !m.w) {
                break;
            }
            const float rescale = float_of(~n.y);
            total = fma_one(total, rescale, float_of(~n.z));
            y[0] = fma_one(y[0], rescale, float_of(~m.x));
            y[1] = fma_one(y[1], rescale, float_of(~m.y));
            y[2] = fma_one(y[2], rescale, float_of(~m.z));
            y[3] = fma_one(y[3], rescale, float_of(~m.w));
        }
    }
    return total;
}
/* In the last chunk's block, add this chunk's weighted values to those of the others, and finish the softmax. */
INLINE_FN void combine_chunks(const GpuAttention &a, int head, int heads, const float *mixed, const float *numbers) {
    const int row = (int)blockIdx.z;
    const int all = heads * a.value_dim;
    NO_UNROLL
    for (int i = 4 * (int)threadIdx.x; i < (all + 127) / 128 * 128; i += 4 * 256) {
        float y[4] = {0, 0, 0, 0};
        if (i < all) {
            const int h = i / a.value_dim;
            const int column = i % a.value_dim;
            const float *own = numbers + h * CHUNK_WORDS;
            const float total = fma_one(add_earlier_chunks(a, head + h, column, y), own[WORD_RESCALE], own[WORD_TOTAL]);
            UNROLL
            for (int c = 0; c < 4; c++) {
                y[c] = fma_one(y[c], own[WORD_RESCALE], mixed[h * CHUNK + column + c]);
            }
            end_mixture<4>(a, row, head + h, column, y, own[WORD_HIGHEST], total);
        }
        quantize_fours(y, a.q8 && i < all ? a.q8 + ((row * a.heads + head) * a.value_dim + i) / BLOCK : 0);
    }
    if (blockIdx.y == 0) {
        return;
    }
    __syncthreads();
    uint4 *words = (uint4 *)(void *)words_of(a, head, 0);
    NO_UNROLL
    for (int i = (int)threadIdx.x; i < heads * (int)gridDim.y * (int)a.part_stride / 4; i += 256) {
        words[i] = uint4{0, 0, 0, 0};
    }
}

template <int Q> struct __align__(16) DecodeSmem {
    float heads[2 * Q + 2][CHUNK]; /* the row's key and value, then the queries; finally the weighted values */
    float scores[2 * Q][CHUNK];
    float tables[4][CHUNK]; /* norms of queries and keys, cosines, sines */
    float numbers[2 * Q][CHUNK_WORDS];
};
template <int Q> INLINE_FN void attend_decode(GpuAttention a) {
    KNOWN_ATTENTION(a);
    static_assert(sizeof(DecodeSmem<Q>) == decode_smem_bytes(2 * Q), "the host knows the size");
    DYNAMIC_SMEM(smem);
    DecodeSmem<Q> &own = *(DecodeSmem<Q> *)(void *)smem;
    const int thread = (int)threadIdx.x;
    const int warp = uniform(warp_index());
    const GpuRow &row = a.rows[blockIdx.z];
    const int position = uniform(row.position);
    const int seen = first_seen(a.window, position);
    const int chunk = seen / CHUNK + (int)blockIdx.y;
    const bool last = chunk == position / CHUNK;
    if (chunk > position / CHUNK) {
        return;
    }
    const int group = a.heads / a.kv_heads;
    const int parts = (group + 2 * Q - 1) / (2 * Q);
    const int kv = (int)blockIdx.x / parts;
    const int head = kv * group + (int)blockIdx.x % parts * 2 * Q;
    const int heads = min_int(2 * Q, (kv + 1) * group - head);
    const KvPieces pieces(a, row, position, kv, chunk, smem + sizeof own);
    const HeadTables tables = head_tables(a, row).staged(a, own.tables);
    uint8_t *last_page = page_of(a, row, position);
    if (a.placed && (chunk + 1) * CHUNK > a.rows[row.first].position) {
        grid_dependency_wait(); /* the previous kernel writes to these pages */
    }
    NO_UNROLL
    for (int piece = 0; piece < 2; piece++) {
        pieces.copy(piece);
        cp_async_commit();
    }
    pieces.prefetch_values();
    __syncthreads();
    grid_dependency_wait();
    launch_dependents();

    NO_UNROLL
    for (int i = warp + (last && !a.placed ? 0 : 2); i < heads + 2; i += 8) {
        const int part = i == 0 ? KEY : i == 1 ? VALUE : QUERY;
        load_head(a, (int)blockIdx.z, part, i < 2 ? kv : head + i - 2, own.heads[i]);
        if (!a.placed) {
            prepare_head(a, tables, part, own.heads[i]);
        }
    }
    __syncthreads();

    const int first = warp % 2 * Q;                     /* this thread's first head */
    const int pair = 2 * (warp / 2 * 32 + warp_lane()); /* its first of two positions, and later of two columns */
    float sum[Q][2] = {};
    auto arrive = [&](int piece, bool of_keys) {
        cp_async_wait<1>();
        if (last) {
            pieces.complete(piece, of_keys, own.heads[!of_keys]);
        }
        __syncthreads();
    };
    auto leave = [&](int piece, float (*to)[CHUNK]) {
        UNROLL
        for (int q = 0; q < Q; q++) {
            *(float2 *)(void *)(to[first + q] + pair) = make_float2(sum[q][0], sum[q][1]);
        }
        __syncthreads();
        if (piece + 2 < pieces.pieces) {
            pieces.copy(piece + 2);
        }
        cp_async_commit();
    };
    NO_UNROLL
    for (int piece = 0; piece < pieces.key_pieces; piece++) {
        arrive(piece, true);
        if (first < heads && pair < pieces.count) {
            add_products<Q>(own.heads[2 + first] + piece * pieces.dims,
                            pieces.keys_in(piece, pair / PAGE) + pair % PAGE * KvPieces::SIZE, PAGE * KvPieces::SIZE,
                            pieces.dims_of(piece) / 4, sum);
        }
        leave(piece, own.scores);
    }
    if (7 - warp < heads) { /* uses the last warps, because the first ones load the pages of a short context */
        softmax_chunk(a, head + 7 - warp, last, seen - pieces.begin, pieces.count, own.scores[7 - warp],
                      own.numbers[7 - warp]);
    }
    if (last && !a.placed && head == kv * group && warp < 2) {
        store_head(a, last_page, position, warp ? VALUE : KEY, kv, own.heads[warp]);
    }
    UNROLL
    for (int q = 0; q < Q; q++) {
        sum[q][0] = sum[q][1] = 0;
    }
    NO_UNROLL
    for (int piece = pieces.key_pieces; piece < pieces.pieces; piece++) {
        const int at = pieces.first_page(piece) * PAGE;
        arrive(piece, false);
        if (first < heads && pair < a.value_dim) {
            add_products<Q>(own.scores[first] + at, pieces.buffer(piece) + pair * KvPieces::SIZE,
                            a.value_dim * KvPieces::SIZE, (min_int(pieces.count - at, pieces.pages * PAGE) + 3) / 4,
                            sum);
        }
        leave(piece, own.heads + 2);
    }
    if (last) {
        combine_chunks(a, head, heads, own.heads[2], own.numbers[0]);
        return;
    }
    NO_UNROLL
    for (int h = 0; h < heads && thread < a.value_dim; h++) {
        publish(words_of(a, head + h, (int)blockIdx.y) + CHUNK_WORDS + thread, own.heads[2 + h][thread]);
    }
}
