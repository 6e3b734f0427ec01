/* Prefill's products with Vulkan's cooperative matrices. meshmoe.native.vulkan.matrices defines MATRIX_M, MATRIX_N and
 * MATRIX_K as the shape that the driver offers. half_products.h and prefill.h describe the functions, and have versions
 * for the other platforms.
 *
 * Vulkan does not say which elements of a matrix a thread holds, only that this is the same for all matrices of a type.
 * So factors and scales are loaded from shared memory, and sums stay in the driver's order until they are stored. */
#pragma once
#include "warp.h"

#define ALWAYS_UNROLL _Pragma("unroll") /* a matrix cannot be kept in an array that is indexed at run time */

/* The translator turns these numbers into SPIR-V's matrices. Types and indices must be constants. */
typedef int CooperativeMatrix;
enum Element { OF_S8, OF_F16, OF_S32, OF_F32 };
enum Use { AS_LEFT, AS_RIGHT, AS_SUMS };
BUILT_IN CooperativeMatrix vk_matrix_zeros(Element, Use, int rows, int columns);
BUILT_IN CooperativeMatrix vk_matrix_load(Element, Use, int rows, int columns, const void *, int pitch_bytes,
                                          bool by_columns);
BUILT_IN void vk_matrix_store(CooperativeMatrix, void *, int pitch_bytes, bool by_columns);
BUILT_IN CooperativeMatrix vk_matrix_multiply_add(CooperativeMatrix, CooperativeMatrix, CooperativeMatrix);
BUILT_IN CooperativeMatrix vk_matrix_to_floats(CooperativeMatrix), vk_matrix_insert(CooperativeMatrix, int at, float);
BUILT_IN float vk_matrix_extract(CooperativeMatrix, int at);

/* -- a warp's tile of 16 by 16 sums, of which each thread holds 8 -------------------------------------------------- */

/* It consists of TILE_PARTS matrices, one below the other. Lavapipe's warp is four subgroups, which take a quarter each. */
#if defined(EMULATED_WARPS)
enum { TILE_PARTS = 1 };
static_assert(MATRIX_M == 8 && MATRIX_N == 8, "a subgroup takes a quarter");
INLINE_FN int first_row(int part) { return warp_lane() / 8 % 2 * 8; }
INLINE_FN int first_column(void) { return warp_lane() / 16 * 8; }
#else
enum { TILE_PARTS = 16 / MATRIX_M };
static_assert(MATRIX_N == 16, "all parts share their right factor");
INLINE_FN int first_row(int part) { return part * MATRIX_M; }
INLINE_FN int first_column(void) { return 0; }
#endif
enum { PART_ELEMENTS = 8 / TILE_PARTS };

INLINE_FN void extract_part(CooperativeMatrix from, int part, float (*to)[4]) {
    ALWAYS_UNROLL
    for (int i = 0; i < PART_ELEMENTS; i++) {
        const int at = part * PART_ELEMENTS + i;
        to[at / 4][at % 4] = vk_matrix_extract(from, i);
    }
}
INLINE_FN CooperativeMatrix part_of(const float (*sums)[4], int part) {
    CooperativeMatrix found = vk_matrix_zeros(OF_F32, AS_SUMS, MATRIX_M, MATRIX_N);
    ALWAYS_UNROLL
    for (int i = 0; i < PART_ELEMENTS; i++) {
        const int at = part * PART_ELEMENTS + i;
        found = vk_matrix_insert(found, i, sums[at / 4][at % 4]);
    }
    return found;
}
template <bool BY_COLUMNS> INLINE_FN void store_sums(const float (*sums)[4], float *to, int pitch) {
    ALWAYS_UNROLL
    for (int part = 0; part < TILE_PARTS; part++) {
        const int at = BY_COLUMNS ? first_column() * pitch + first_row(part) : first_row(part) * pitch + first_column();
        vk_matrix_store(part_of(sums, part), to + at, 4 * pitch, BY_COLUMNS);
    }
}
/* Give each sum's holder the one of 16 numbers that belongs to the sum's row, or to its column. */
template <bool OF_ROWS> INLINE_FN void spread(const float *numbers, float (*to)[4]) {
    ALWAYS_UNROLL
    for (int part = 0; part < TILE_PARTS; part++) {
        const float *own = numbers + (OF_ROWS ? first_row(part) : first_column());
        extract_part(vk_matrix_load(OF_F32, AS_SUMS, MATRIX_M, MATRIX_N, own, 0, OF_ROWS), part, to);
    }
}

/* A left factor of 16 rows and DEPTH columns. Its rows are 32 bytes apart in shared memory. */
template <Element ELEMENT, int DEPTH> struct LeftFactor {
    enum { STEPS = DEPTH / MATRIX_K, BYTES = ELEMENT == OF_S8 ? 1 : 2 };
    CooperativeMatrix of[TILE_PARTS][STEPS];

    HERE_IN void load(const uint8_t *rows) {
        ALWAYS_UNROLL
        for (int i = 0; i < TILE_PARTS * STEPS; i++) {
            const uint8_t *own = rows + 32 * first_row(i / STEPS) + i % STEPS * MATRIX_K * BYTES;
            of[i / STEPS][i % STEPS] = vk_matrix_load(ELEMENT, AS_LEFT, MATRIX_M, MATRIX_K, own, 32, false);
        }
    }
};
/* A right factor of DEPTH rows and 16 columns. */
template <Element ELEMENT, int DEPTH> struct RightFactor {
    typedef LeftFactor<ELEMENT, DEPTH> Left;
    CooperativeMatrix of[Left::STEPS];

    template <bool BY_COLUMNS> HERE_IN void load(const uint8_t *from, int pitch_bytes) {
        const int row_bytes = BY_COLUMNS ? Left::BYTES : pitch_bytes;
        const int column_bytes = BY_COLUMNS ? pitch_bytes : Left::BYTES;
        ALWAYS_UNROLL
        for (int k = 0; k < Left::STEPS; k++) {
            const uint8_t *own = from + k * MATRIX_K * row_bytes + first_column() * column_bytes;
            of[k] = vk_matrix_load(ELEMENT, AS_RIGHT, MATRIX_K, MATRIX_N, own, pitch_bytes, BY_COLUMNS);
        }
    }
    HERE_IN CooperativeMatrix multiply_add(const Left &left, int part, CooperativeMatrix sums) const {
        ALWAYS_UNROLL
        for (int k = 0; k < Left::STEPS; k++) {
            sums = vk_matrix_multiply_add(left.of[part][k], of[k], sums);
        }
        return sums;
    }
};

/* Return this warp's own shared memory, once the warp has read what was there. */
template <class Scratch> INLINE_FN Scratch &claim_scratch(void) {
    static __shared__ Scratch of_warps[8];
    __syncwarp();
    return of_warps[warp_index()];
}

/* -- for half_products.h ------------------------------------------------------------------------------------------- */

union __align__(16) HalfScratch {
    uint32_t pairs[16][8];
    float sums[16][16];
};
template <bool TRANSPOSE, int N, int PITCH>
INLINE_FN void add_tile_products(float (*sums)[4], const uint32_t *a, const uint16_t *tiles, int columns) {
    HalfScratch &own = claim_scratch<HalfScratch>();
    ALWAYS_UNROLL
    for (int i = 0; i < 4; i++) {
        own.pairs[warp_lane() / 4 + i % 2 * 8][warp_lane() % 4 + i / 2 * 4] = a[i];
    }
    __syncwarp();
    LeftFactor<OF_F16, 16> left;
    left.load((const uint8_t *)own.pairs);
    UNROLL
    for (int n = 0; n < N; n++) {
        if (16 * n < columns) {
            RightFactor<OF_F16, 16> right;
            right.load<!TRANSPOSE>((const uint8_t *)(tiles + 16 * n * (TRANSPOSE ? 1 : PITCH)), 2 * PITCH);
            ALWAYS_UNROLL
            for (int part = 0; part < TILE_PARTS; part++) {
                extract_part(right.multiply_add(left, part, part_of(sums + 2 * n, part)), part, sums + 2 * n);
            }
        }
    }
}
template <int N> INLINE_FN void finish_tile_products(float (&sums)[N][4]) {
    UNROLL
    for (int n = 0; n < N; n += 2) {
        HalfScratch &own = claim_scratch<HalfScratch>();
        store_sums<false>(sums + n, own.sums[0], 16);
        __syncwarp();
        ALWAYS_UNROLL
        for (int i = 0; i < 4; i++) {
            const float2 pair = ((const float2 *)own.sums[warp_lane() / 4 + i % 2 * 8])[warp_lane() % 4 + i / 2 * 4];
            sums[n + i / 2][i % 2 * 2] = pair.x;
            sums[n + i / 2][i % 2 * 2 + 1] = pair.y;
        }
    }
}

/* -- for prefill.h. A tile's rows are a panel's outputs, and its columns are 16 rows of inputs. -------------------- */

/* This undoes the order of packed_q() and packed_scale(), so that rows and scales follow each other. */
template <int KIND> INLINE_FN void copy_inputs(SmemPointer to, int at, const uint8_t *from) {
    const uint4 both = *(const uint4 *)(const void *)from;
    const int own = at % packed_bytes(KIND);
    const bool has_codes = own < PREFILL_ROWS * BLOCK;
    const int apart = has_codes ? 8 * BLOCK : 8 * 4; /* the second half is of the rows that are 8 later */
    uint8_t *first = to + at - (own & (2 * apart - 1)) / 2;
    *(uint2 *)(void *)first = uint2{both.x, both.y};
    *(uint2 *)(void *)(first + apart) = uint2{both.z, both.w};
}

template <int P> struct __align__(16) PanelScratch {
    uint2 codes[P][PANEL][BLOCK / 8];
    float2 scales[2][P][PANEL / 2]; /* and minimums */
};
template <int KIND, int P, int T>
INLINE_FN void add_scaled_products(const Bytes (*codes)[4], const float (*scale)[2], const float (*least)[2], int half,
                                   const uint8_t *inputs, float (*sum)[T][4]) {
    static_assert(zero_point(KIND) || most_of(form_of(KIND)) < 128, "not all drivers multiply unsigned bytes");
    static_assert(sizeof(PanelScratch<P>) * 8 + prefill_smem(KIND, true) <= 32 << 10, "the least that drivers offer");
    enum { DEPTH = scales_per_block(KIND) == 2 && MATRIX_K < BLOCK ? BLOCK / 2 : BLOCK };
    const int first = DEPTH < BLOCK ? half * DEPTH : 0;
    const int g = warp_lane() / 4;
    const int t = warp_lane() % 4;
    PanelScratch<P> &own = claim_scratch<PanelScratch<P>>();
    ALWAYS_UNROLL
    for (int p = 0; p < P; p++) {
        own.codes[p][2 * g][t] = uint2{codes[p][0], codes[p][2]};
        own.codes[p][2 * g + 1][t] = uint2{codes[p][1], codes[p][3]};
        if (t <= has_min(KIND)) {
            own.scales[t][p][g] = t ? make_float2(least[p][0], least[p][1]) : make_float2(scale[p][0], scale[p][1]);
        }
    }
    __syncwarp();
    LeftFactor<OF_S8, DEPTH> weights[P];
    float of_weights[2][P][2][4];
    ALWAYS_UNROLL
    for (int p = 0; p < P; p++) {
        weights[p].load((const uint8_t *)own.codes[p] + first);
        ALWAYS_UNROLL
        for (int which = 0; which <= has_min(KIND); which++) {
            spread<true>((const float *)own.scales[which][p], of_weights[which][p]);
        }
    }
    UNROLL
    for (int i = 0; i < T; i += 2) {
        RightFactor<OF_S8, DEPTH> rows;
        rows.template load<true>(inputs + 8 * i * BLOCK + first, BLOCK);
        float of_rows[2][2][4];
        ALWAYS_UNROLL
        for (int which = 0; which <= has_min(KIND); which++) {
            spread<false>((const float *)(inputs + PREFILL_ROWS * BLOCK) + which * PREFILL_ROWS + 8 * i,
                          of_rows[which]);
        }
        ALWAYS_UNROLL
        for (int p = 0; p < P; p++) {
            float dots[2][4];
            ALWAYS_UNROLL
            for (int part = 0; part < TILE_PARTS; part++) {
                const CooperativeMatrix zeros = vk_matrix_zeros(OF_S32, AS_SUMS, MATRIX_M, MATRIX_N);
                extract_part(vk_matrix_to_floats(rows.multiply_add(weights[p], part, zeros)), part, dots);
            }
            ALWAYS_UNROLL
            for (int at = 0; at < 8; at++) {
                const int k = at / 4;
                const int j = at % 4;
                float *to = &sum[p][i + k][j];
                *to = f_fma(dots[k][j], f_mul(of_weights[0][p][k][j], of_rows[0][k][j]), *to);
                if (has_min(KIND)) {
                    *to = f_fma(of_weights[1][p][k][j], of_rows[1][k][j], *to);
                }
            }
        }
    }
}
INLINE_FN void stage_sums(const float (*sums)[4], float *to, int pitch) { store_sums<true>(sums, to, pitch); }
