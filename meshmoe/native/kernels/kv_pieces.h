/* Copies a KV head's records to shared memory, as float16 tiles for tensor cores.
 *
 * A piece has PIECE_DIMS dimensions of the keys or values of one chunk, so heads of any size need the same shared
 * memory. A chunk's pieces come in the order of their use: latents (in latent attention), keys, then values. They are
 * copied in stages of several pieces, into two buffers in turn where there is room for two. */
#pragma once
#include "attention.h"
#include "half_products.h"

enum { PIECE_DIMS = piece_dims(SHARED_BYTES), PIECE_PITCH = PIECE_DIMS + 8, PIECE_BYTES = piece_bytes(SHARED_BYTES) };

INLINE_FN int pieces_of(int dims) { return (dims + PIECE_DIMS - 1) / PIECE_DIMS; }

/* The steps of a chunk's positions. */
struct ChunkSteps {
    float key[CODE_CHUNK];
    float value[CODE_CHUNK];
};

/* cp_async(), or 16 bytes of zeros unless `exists`. */
INLINE_FN void cp_async_or_zeros(void *to, const void *from, bool exists) {
#if __CUDA_ARCH__ >= 800
    asm volatile("{.reg .pred p; setp.eq.u32 p, %2, 0; cp.async.cg.shared.global.L2::128B [%0], [%1], 16, p;}" ::"r"(
                     (uint32_t)__cvta_generic_to_shared(to)),
                 "l"(__cvta_generic_to_global(from)), "r"((uint32_t)exists)
                 : "memory");
#elif defined(EMULATED_ASYNC_COPIES)
    static const uint4 zeros = {0, 0, 0, 0};
    cp_async(to, exists ? from : &zeros);
#else
    *(uint4 *)to = exists ? *(const uint4 *)from : uint4{0, 0, 0, 0};
#endif
}
/* Expand eight Q8_0 codes to 16 bits. */
INLINE_FN uint4 expand_codes(uint2 bytes, int multiplier) {
    uint32_t pairs[4] = {0, 0, 0, 0};
    UNROLL
    for (int i = 0; i < 8; i++) {
        const int code = (int8_t)((i < 4 ? bytes.x : bytes.y) >> i % 4 * 8) * multiplier;
        pairs[i / 2] |= (uint32_t)code_bits(code) << i % 2 * 16;
    }
    return uint4{pairs[0], pairs[1], pairs[2], pairs[3]};
}

/* One thread's share of the copying, in a block of 256: eight dimensions of each piece, for SLOTS positions. Positions
 * and dimensions that do not exist become zeros, because a weight of 0 would not cancel a NaN. */
struct KvPieces {
    enum { SEGMENTS = PIECE_DIMS / 8, SLOTS = SEGMENTS / 2 };
    const GpuAttention &a;
    int latent_pieces;
    int key_pieces;
    int first_column; /* of the first piece of values */
    const uint8_t *records[SLOTS];
    bool exists[SLOTS];

    /* Return the place in the chunk of one of this thread's positions. A warp's positions are in one page. */
    static HERE_IN int place_of(int slot) {
        return warp_index() * 16 + slot * (32 / SEGMENTS) + warp_lane() / SEGMENTS;
    }
    /* Return the page of this warp's positions in the chunk at `begin`, of a row that sees positions before `end`. */
    HERE_IN uint8_t *page_at(const GpuRow &row, int begin, int end) const {
        return (uint8_t *)row.pages[min_int(begin + warp_index() * 16, end - 1) / PAGE];
    }
    /* Choose the chunk at `begin`, of which only positions in [from, till) are read. `page` is from page_at(). */
    HERE_IN void select(const GpuRow &row, bool gathers, int kv, int begin, int from, int till, uint8_t *page) {
        const uint8_t *first = record_in(a, page + a.cache_at, kv, place_of(0));
        UNROLL
        for (int slot = 0; slot < SLOTS; slot++) {
            const int at = begin + place_of(slot);
            exists[slot] = at >= from && at < till;
            records[slot] = first + slot * (32 / SEGMENTS) * record_bytes_of(a);
            if (gathers && exists[slot]) {
                const int position = cached_position(row, at);
                records[slot] = record_in(a, page_of(a, row, position), kv, position);
            }
        }
    }
    /* Set `at` to the index of this thread's first code of a piece in a record. Returns whether there is one. */
    HERE_IN bool find_code(int piece, int *at) const {
        const int key_codes = code_dims(NUMBER, key_dim_of(a));
        const int key_piece = piece - latent_pieces;
        const bool is_key = key_piece >= 0 && key_piece < key_pieces;
        const int first = is_key          ? key_piece * PIECE_DIMS
                          : key_piece < 0 ? piece * PIECE_DIMS
                                          : first_column + (key_piece - key_pieces) * PIECE_DIMS;
        const int left = (is_key ? key_codes : code_dims(NUMBER, a.value_dim)) - first;
        const int own = warp_lane() % SEGMENTS * 8;
        *at = (is_key ? 0 : key_codes) + first + own;
        return left >= PIECE_DIMS || own < left;
    }
    /* Read eight codes of a record, in 16 bits each. */
    HERE_IN uint4 codes_of(const uint8_t *record, int at) const {
        if (NUMBER != Q8_0) {
            return *(const uint4 *)(const void *)(record + 2 * at);
        }
        const int multiplier = record[steps_at(NUMBER, key_dim_of(a), a.value_dim) + 8 + at / BLOCK];
        return expand_codes(*(const uint2 *)(const void *)(record + at), multiplier);
    }
    static HERE_IN uint4 *target_in(uint8_t *piece, int place) {
        return (uint4 *)(void *)(piece + 2 * PIECE_PITCH * place) + warp_lane() % SEGMENTS;
    }
    /* Start copying a piece of the chosen chunk. */
    HERE_IN void copy(int piece, uint8_t *to) const {
        int at;
        const bool has_codes = find_code(piece, &at);
        UNROLL
        for (int slot = 0; slot < SLOTS; slot++) {
            uint4 *target = target_in(to, place_of(slot));
            if (NUMBER == Q8_0) {
                *target = has_codes && exists[slot] ? codes_of(records[slot], at) : uint4{0, 0, 0, 0};
            } else {
                cp_async_or_zeros(target, records[slot] + 2 * at, has_codes && exists[slot]);
            }
        }
    }
    /* Start copying the steps of the chosen chunk. Those of unread positions stay undefined. */
    HERE_IN void copy_steps(ChunkSteps &to) const {
        const int which = warp_lane() % SEGMENTS;
        const int at = steps_at(NUMBER, key_dim_of(a), a.value_dim) + 4 * which;
        UNROLL
        for (int slot = 0; slot < SLOTS; slot++) {
            if (which < 2 && exists[slot]) {
                cp_async_word_to(smem_pointer((which ? to.value : to.key) + place_of(slot)), records[slot] + at);
            }
        }
    }
    /* Insert a record that is in shared memory into a copied piece. The threads that zeroed its place do this. */
    HERE_IN void insert(int piece, uint8_t *to, int place, const uint8_t *record) const {
        int at;
        if (warp_index() == place / 16 && warp_lane() / SEGMENTS == place % (32 / SEGMENTS) && find_code(piece, &at)) {
            *target_in(to, place) = codes_of(record, at);
        }
    }
};

/* Return the 16 by 16 tile of a piece that starts at a place in the chunk and at a dimension. */
INLINE_FN const uint16_t *tile_in(const uint8_t *piece, int place, int dim) {
    return (const uint16_t *)(const void *)piece + place * PIECE_PITCH + dim;
}
