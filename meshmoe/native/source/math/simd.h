/* SIMD primitives, implemented once per instruction set. All other arithmetic is built from them.
 *
 * Each lane holds one output (or position), and accumulates its inputs sequentially. The order of a sum therefore does
 * not depend on the vector width, and results are bit-identical everywhere. Multiply-adds are explicitly fused on every
 * CPU. The compiler must not fuse or reorder on its own: use -ffp-contract=off, and never -ffast-math.
 *
 * Floats holds LANES floats, Ints holds LANES integers, and Bytes holds 4 bytes per lane. */
#pragma once
#include <stdint.h>
#include <string.h>

/* Before version 13, gcc offers the dot products only to code for Armv8.2, which every CPU that has them runs. */
#if defined(__ARM_FEATURE_DOTPROD) && !defined(__clang__) && !defined(__CUDACC__) && __GNUC__ < 13
#pragma GCC target("arch=armv8.2-a+dotprod")
#endif

#if defined(__CUDACC__) || defined(GPU)
#define ON_GPU
#define INLINE_FN static __device__ __forceinline__
#define TABLE static __constant__ const __align__(16)
#define CONSTEXPR_FN static constexpr __host__ __device__ /* evaluated at compile time */
#else
#define INLINE_FN static inline __attribute__((always_inline, unused))
#define TABLE static const
#define CONSTEXPR_FN INLINE_FN
#endif

#if defined(__clang__) || defined(__CUDACC__)
#define UNROLL _Pragma("unroll")
#elif defined(ON_GPU) /* the GPU emulator, which compiles faster without unrolling */
#define UNROLL
#else
#define UNROLL _Pragma("GCC unroll 16")
#endif

INLINE_FN uint32_t bits_of(float x) {
    uint32_t u;
    memcpy(&u, &x, 4);
    return u;
}
INLINE_FN float float_of(uint32_t u) {
    float x;
    memcpy(&x, &u, 4);
    return x;
}
#if !defined(ON_GPU)
INLINE_FN int32_t four_bytes(const void *p) {
    int32_t v;
    memcpy(&v, p, 4);
    return v;
}
#endif

/* Broadcast an integer times a constant, using shifts because vector multiplication is slower. */
#define TIMES(P, times, at)                                                                                            \
    ((times) == 0    ? P##set1_epi32(0)                                                                                \
     : (times) == 12 ? P##add_epi32(P##slli_epi32(P##set1_epi32(*(at)), 3), P##slli_epi32(P##set1_epi32(*(at)), 2))    \
                     : P##slli_epi32(P##set1_epi32(*(at)), __builtin_ctz((times) | 256)))

/* Integer dot products for CPUs without a 4-way dot product instruction. Products are accumulated in 16 bits while they
 * cannot overflow, then in 32. For 8-bit weights, which are signed, the sign moves to the input. */
#define SHORT_DOT(P, T, S)                                                                                             \
    const T ones = P##set1_epi16(1);                                                                                   \
    T all = P##set1_epi32(0);                                                                                          \
    if (most <= 127) {                                                                                                 \
        const int room = most <= 15 ? 8 : most <= 31 ? 4 : most <= 63 ? 2 : 1, together = room < n ? room : n;         \
        UNROLL                                                                                                         \
        for (int from = 0; from < n; from += together) {                                                               \
            T pairs = P##maddubs_epi16((T)w[from], P##set1_epi32(four_bytes(a + 4 * from)));                           \
            UNROLL                                                                                                     \
            for (int g = from + 1; g < from + together; g++)                                                           \
                pairs = P##add_epi16(pairs, P##maddubs_epi16((T)w[g], P##set1_epi32(four_bytes(a + 4 * g))));          \
            all = P##add_epi32(all, P##madd_epi16(pairs, ones));                                                       \
        }                                                                                                              \
        return (Ints)P##sub_epi32(all, TIMES(P, zero, sum));                                                           \
    }                                                                                                                  \
    UNROLL                                                                                                             \
    for (int g = 0; g < n; g++) {                                                                                      \
        T v = P##xor_##S((T)w[g], P##set1_epi8((char)0x80)), x = P##set1_epi32(four_bytes(a + 4 * g));                 \
        all = P##add_epi32(all, P##madd_epi16(P##maddubs_epi16(P##abs_epi8(v), P##sign_epi8(x, v)), ones));            \
    }                                                                                                                  \
    return (Ints)P##add_epi32(all, TIMES(P, 128 - zero, sum));

#if defined(ON_GPU) /* on a GPU, each thread holds one lane and passes that lane's address */
#define KIND_OF_PROCESSOR "gpu"
enum { LANES = 16, ROWS = 8 };
typedef float Floats;
typedef int32_t Ints;
typedef uint32_t Bytes;
INLINE_FN int32_t four_bytes(const void *p) { return *(const int32_t *)p; }
INLINE_FN Floats f_set(float x) { return x; }
INLINE_FN Floats f_load(const void *p) { return *(const float *)p; }
INLINE_FN Floats f_add(Floats a, Floats b) { return __fadd_rn(a, b); }
INLINE_FN Floats f_sub(Floats a, Floats b) { return __fsub_rn(a, b); }
INLINE_FN Floats f_mul(Floats a, Floats b) { return __fmul_rn(a, b); }
INLINE_FN Floats f_fma(Floats a, Floats b, Floats c) { return __fmaf_rn(a, b, c); }
INLINE_FN Floats f_max(Floats a, Floats b) { return a > b ? a : b; }
INLINE_FN Floats f_abs(Floats a) { return fabsf(a); }
INLINE_FN Floats f_ints(Ints a) { return (float)a; }
INLINE_FN Floats f_half(const void *p) { return half_to_float(*(const uint16_t *)p); }
INLINE_FN Floats f_bf16(const void *p) { return float_of((uint32_t)*(const uint16_t *)p << 16); }
INLINE_FN Floats f_u8(const void *p) { return (float)*(const uint8_t *)p; }
INLINE_FN Floats f_i8(const void *p) { return (float)*(const int8_t *)p; }
INLINE_FN Floats f_e8m0(const void *p) { return float_of((uint32_t)*(const uint8_t *)p << 23); }
INLINE_FN Floats f_e4m3(const void *p) { /* read as a half, giving 1/256 of the value */
    const uint32_t u = *(const uint8_t *)p;
    return half_to_float((uint16_t)((u & 0x7f) << 7 | (u & 0x80) << 8));
}
INLINE_FN Bytes b_load(const uint8_t *p) { return *(const uint32_t *)p; }
INLINE_FN Bytes b_and(Bytes a, int m) { return a & (uint32_t)m * 0x01010101u; }
INLINE_FN Bytes b_or(Bytes a, Bytes b) { return a | b; }
INLINE_FN Bytes b_left(Bytes a, int n) { return a << n; } /* callers mask out bits from the next byte */
INLINE_FN Bytes b_right(Bytes a, int n) { return a >> n; }
INLINE_FN Bytes b_look(const uint8_t *table, Bytes a) {
    /* 255 where the fourth bit is set */
    const uint32_t *t = (const uint32_t *)table;
    const uint32_t at = a & 0x07070707;
    const uint32_t high = spread_signs(a << 4);
    return (choose_bytes(t[0], t[1], at) & ~high) | (choose_bytes(t[2], t[3], at) & high);
}
INLINE_FN Ints dot(const int most, const int zero, const Bytes *w, const int n, const int8_t *a, const int32_t *sum) {
    const int wide = most > 127; /* these become signed */
    Ints all = ((wide ? 128 : 0) - zero) * *sum;
    UNROLL
    for (int g = 0; g < n; g++) {
        all = __dp4a((int)(wide ? w[g] ^ 0x80808080u : w[g]), four_bytes(a + 4 * g), all);
    }
    return all;
}

#elif defined(__AVX512F__) && defined(__AVX512BW__)
#include <immintrin.h>
#if defined(__AVX512VNNI__)
#define KIND_OF_PROCESSOR "avx512vnni"
#else
#define KIND_OF_PROCESSOR "avx512"
#endif
enum { LANES = 16, ROWS = 8 };
typedef __m512 Floats;
typedef __m512i Ints, Bytes;
INLINE_FN Floats f_set(float x) { return _mm512_set1_ps(x); }
INLINE_FN Floats f_load(const float *p) { return _mm512_loadu_ps(p); }
INLINE_FN void f_store(float *p, Floats x) { _mm512_storeu_ps(p, x); }
INLINE_FN Floats f_add(Floats a, Floats b) { return _mm512_add_ps(a, b); }
INLINE_FN Floats f_sub(Floats a, Floats b) { return _mm512_sub_ps(a, b); }
INLINE_FN Floats f_mul(Floats a, Floats b) { return _mm512_mul_ps(a, b); }
INLINE_FN Floats f_fma(Floats a, Floats b, Floats c) { return _mm512_fmadd_ps(a, b, c); }
INLINE_FN Floats f_max(Floats a, Floats b) { return _mm512_max_ps(a, b); }
INLINE_FN Floats f_abs(Floats a) { return _mm512_abs_ps(a); }
INLINE_FN Floats f_half(const void *p) { return _mm512_cvtph_ps(_mm256_loadu_si256(p)); }
INLINE_FN Floats f_bf16(const void *p) {
    return _mm512_castsi512_ps(_mm512_slli_epi32(_mm512_cvtepu16_epi32(_mm256_loadu_si256(p)), 16));
}
INLINE_FN Floats f_u8(const void *p) { return _mm512_cvtepi32_ps(_mm512_cvtepu8_epi32(_mm_loadu_si128(p))); }
INLINE_FN Floats f_i8(const void *p) { return _mm512_cvtepi32_ps(_mm512_cvtepi8_epi32(_mm_loadu_si128(p))); }
INLINE_FN Floats f_e8m0(const void *p) {
    return _mm512_castsi512_ps(_mm512_slli_epi32(_mm512_cvtepu8_epi32(_mm_loadu_si128(p)), 23));
}
INLINE_FN Floats f_e4m3(const void *p) { /* read as a half, giving 1/256 of the value */
    __m256i x = _mm256_cvtepu8_epi16(_mm_loadu_si128(p));
    __m256i h = _mm256_or_si256(_mm256_slli_epi16(_mm256_and_si256(x, _mm256_set1_epi16(0x7f)), 7),
                                _mm256_slli_epi16(_mm256_and_si256(x, _mm256_set1_epi16(0x80)), 8));
    return _mm512_cvtph_ps(h);
}
INLINE_FN Floats f_ints(Ints a) { return _mm512_cvtepi32_ps(a); }
INLINE_FN Bytes b_load(const uint8_t *p) { return _mm512_loadu_si512(p); }
INLINE_FN Bytes b_and(Bytes a, int m) { return _mm512_and_si512(a, _mm512_set1_epi8((char)m)); }
INLINE_FN Bytes b_or(Bytes a, Bytes b) { return _mm512_or_si512(a, b); }
INLINE_FN Bytes b_left(Bytes a, int n) { return _mm512_slli_epi16(a, n); }
INLINE_FN Bytes b_right(Bytes a, int n) { return _mm512_srli_epi16(a, n); }
INLINE_FN Bytes b_look(const uint8_t *table, Bytes a) {
    return _mm512_shuffle_epi8(_mm512_broadcast_i32x4(_mm_loadu_si128((const __m128i *)table)), a);
}
INLINE_FN Ints dot(const int most, const int zero, const Bytes *w, const int n, const int8_t *a, const int32_t *sum) {
#if defined(__AVX512VNNI__)
    Ints all = _mm512_sub_epi32(_mm512_set1_epi32(0), TIMES(_mm512_, zero, sum));
    (void)most;
    UNROLL
    for (int g = 0; g < n; g++) {
        all = _mm512_dpbusd_epi32(all, w[g], _mm512_set1_epi32(four_bytes(a + 4 * g)));
    }
    return all;
#else
#define _mm512_sign_epi8(x, v) _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(v), _mm512_setzero_si512(), x)
    SHORT_DOT(_mm512_, __m512i, si512)
#endif
}

#elif defined(__AVX2__) && defined(__FMA__)
#include <immintrin.h>
#if defined(__AVXVNNI__)
#define KIND_OF_PROCESSOR "avxvnni"
#else
#define KIND_OF_PROCESSOR "avx2"
#endif
enum { LANES = 8, ROWS = 4 };
typedef __m256 Floats;
typedef __m256i Ints, Bytes;
INLINE_FN Floats f_set(float x) { return _mm256_set1_ps(x); }
INLINE_FN Floats f_load(const float *p) { return _mm256_loadu_ps(p); }
INLINE_FN void f_store(float *p, Floats x) { _mm256_storeu_ps(p, x); }
INLINE_FN Floats f_add(Floats a, Floats b) { return _mm256_add_ps(a, b); }
INLINE_FN Floats f_sub(Floats a, Floats b) { return _mm256_sub_ps(a, b); }
INLINE_FN Floats f_mul(Floats a, Floats b) { return _mm256_mul_ps(a, b); }
INLINE_FN Floats f_fma(Floats a, Floats b, Floats c) { return _mm256_fmadd_ps(a, b, c); }
INLINE_FN Floats f_max(Floats a, Floats b) { return _mm256_max_ps(a, b); }
INLINE_FN Floats f_abs(Floats a) { return _mm256_andnot_ps(_mm256_set1_ps(-0.f), a); }
INLINE_FN Floats f_half(const void *p) { return _mm256_cvtph_ps(_mm_loadu_si128(p)); }
INLINE_FN Floats f_bf16(const void *p) {
    return _mm256_castsi256_ps(_mm256_slli_epi32(_mm256_cvtepu16_epi32(_mm_loadu_si128(p)), 16));
}
INLINE_FN Floats f_u8(const void *p) { return _mm256_cvtepi32_ps(_mm256_cvtepu8_epi32(_mm_loadl_epi64(p))); }
INLINE_FN Floats f_i8(const void *p) { return _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(_mm_loadl_epi64(p))); }
INLINE_FN Floats f_e8m0(const void *p) {
    return _mm256_castsi256_ps(_mm256_slli_epi32(_mm256_cvtepu8_epi32(_mm_loadl_epi64(p)), 23));
}
INLINE_FN Floats f_e4m3(const void *p) { /* read as a half, giving 1/256 of the value */
    __m128i x = _mm_cvtepu8_epi16(_mm_loadl_epi64(p));
    __m128i h = _mm_or_si128(_mm_slli_epi16(_mm_and_si128(x, _mm_set1_epi16(0x7f)), 7),
                             _mm_slli_epi16(_mm_and_si128(x, _mm_set1_epi16(0x80)), 8));
    return _mm256_cvtph_ps(h);
}
INLINE_FN Floats f_ints(Ints a) { return _mm256_cvtepi32_ps(a); }
INLINE_FN Bytes b_load(const uint8_t *p) { return _mm256_loadu_si256((const __m256i *)p); }
INLINE_FN Bytes b_and(Bytes a, int m) { return _mm256_and_si256(a, _mm256_set1_epi8((char)m)); }
INLINE_FN Bytes b_or(Bytes a, Bytes b) { return _mm256_or_si256(a, b); }
INLINE_FN Bytes b_left(Bytes a, int n) { return _mm256_slli_epi16(a, n); }
INLINE_FN Bytes b_right(Bytes a, int n) { return _mm256_srli_epi16(a, n); }
INLINE_FN Bytes b_look(const uint8_t *table, Bytes a) {
    return _mm256_shuffle_epi8(_mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)table)), a);
}
INLINE_FN Ints dot(const int most, const int zero, const Bytes *w, const int n, const int8_t *a, const int32_t *sum) {
#if defined(__AVXVNNI__)
    Ints all = _mm256_sub_epi32(_mm256_set1_epi32(0), TIMES(_mm256_, zero, sum));
    UNROLL
    for (int g = 0; g < n; g++) {
        all = _mm256_dpbusd_avx_epi32(all, w[g], _mm256_set1_epi32(four_bytes(a + 4 * g)));
    }
    return all;
#else
    SHORT_DOT(_mm256_, __m256i, si256)
#endif
}

#else /* four lanes: Arm, and x86-64 without AVX2 */
enum { LANES = 4, ROWS = 4 };
typedef float Floats __attribute__((vector_size(16), aligned(4)));
typedef int32_t Ints __attribute__((vector_size(16), aligned(4)));
typedef uint8_t Bytes __attribute__((vector_size(16), aligned(1)));
typedef uint16_t Shorts __attribute__((vector_size(16)));
INLINE_FN Floats f_set(float x) { return (Floats){x, x, x, x}; }
INLINE_FN Floats f_load(const float *p) {
    Floats x;
    memcpy(&x, p, 16);
    return x;
}
INLINE_FN void f_store(float *p, Floats x) { memcpy(p, &x, 16); }
INLINE_FN Floats f_add(Floats a, Floats b) { return a + b; }
INLINE_FN Floats f_sub(Floats a, Floats b) { return a - b; }
INLINE_FN Floats f_mul(Floats a, Floats b) { return a * b; }
INLINE_FN Floats f_max(Floats a, Floats b) { return (Floats)(((Ints)a & (Ints)(a > b)) | ((Ints)b & ~(Ints)(a > b))); }
INLINE_FN Floats f_abs(Floats a) { return (Floats)((Ints)a & 0x7fffffff); }
INLINE_FN Floats f_ints(Ints a) { return __builtin_convertvector(a, Floats); }
INLINE_FN Bytes b_load(const uint8_t *p) {
    Bytes x;
    memcpy(&x, p, 16);
    return x;
}
INLINE_FN Bytes b_and(Bytes a, int m) { return a & (uint8_t)m; }
INLINE_FN Bytes b_or(Bytes a, Bytes b) { return a | b; }
INLINE_FN Bytes b_left(Bytes a, int n) { return (Bytes)((Shorts)a << n); }
INLINE_FN Bytes b_right(Bytes a, int n) { return (Bytes)((Shorts)a >> n); }
#if defined(__ARM_NEON)
#include <arm_neon.h>
#if defined(__ARM_FEATURE_DOTPROD)
#define KIND_OF_PROCESSOR "neon with dot products"
#else
#define KIND_OF_PROCESSOR "neon"
#endif
INLINE_FN Floats f_fma(Floats a, Floats b, Floats c) {
    return (Floats)vfmaq_f32((float32x4_t)c, (float32x4_t)a, (float32x4_t)b);
}
/* Move each of four bytes to byte `at` of its lane, whose other bytes become 0. */
INLINE_FN Ints spread_bytes(const void *p, const uint32_t at) {
    const uint32_t others = ~(255u << 8 * at); /* an index beyond the table selects 0 */
    const uint32x4_t places = {others, others | 1u << 8 * at, others | 2u << 8 * at, others | 3u << 8 * at};
    const int32x4_t four = vdupq_n_s32(four_bytes(p));
    return (Ints)vqtbl1q_u8(vreinterpretq_u8_s32(four), vreinterpretq_u8_u32(places));
}
INLINE_FN Floats f_u8(const uint8_t *p) { return f_ints(spread_bytes(p, 0)); }
INLINE_FN Floats f_i8(const int8_t *p) { return (Floats)vcvtq_n_f32_s32((int32x4_t)spread_bytes(p, 3), 24); }
INLINE_FN Floats f_e8m0(const uint8_t *p) { return (Floats)(spread_bytes(p, 0) << 23); }
INLINE_FN Floats f_bf16(const uint16_t *p) { return (Floats)vshll_n_u16(vld1_u16(p), 16); }
INLINE_FN Floats f_half(const uint16_t *p) { return (Floats)vcvt_f32_f16(vreinterpret_f16_u16(vld1_u16(p))); }
INLINE_FN Bytes b_look(const uint8_t *table, Bytes a) { return (Bytes)vqtbl1q_u8(vld1q_u8(table), (uint8x16_t)a); }
INLINE_FN Ints dot(const int most, const int zero, const Bytes *w, const int n, const int8_t *a, const int32_t *sum) {
    const int wide = most > 127;                                                        /* these become signed */
    int32x4_t all = vdupq_n_s32((int32_t)(((wide ? 128 : 0) - zero) * (uint32_t)*sum)); /* wraps, as on x86 */
#define SIGNED(g) (int8x16_t)(wide ? w[g] ^ 0x80 : w[g])
#if defined(__ARM_FEATURE_DOTPROD)
    UNROLL
    for (int g = 0; g < n; g += 4) { /* one load serves four products, each of which takes one lane of it */
        const int8x16_t x = vld1q_s8(a + 4 * g);
        all = vdotq_laneq_s32(all, SIGNED(g), x, 0);
        all = vdotq_laneq_s32(all, SIGNED(g + 1), x, 1);
        all = vdotq_laneq_s32(all, SIGNED(g + 2), x, 2);
        all = vdotq_laneq_s32(all, SIGNED(g + 3), x, 3);
    }
    return (Ints)all;
#else
    int32x4_t low = vdupq_n_s32(0);
    int32x4_t high = low;
    for (int g = 0; g < n; g++) {
        const int8x16_t x = vreinterpretq_s8_s32(vdupq_n_s32(four_bytes(a + 4 * g)));
        low = vpadalq_s16(low, vmull_s8(vget_low_s8(SIGNED(g)), vget_low_s8(x)));
        high = vpadalq_s16(high, vmull_high_s8(SIGNED(g), x));
    }
    return (Ints)vaddq_s32(all, vpaddq_s32(low, high));
#endif
#undef SIGNED
}
#else
#include <tmmintrin.h>
#define KIND_OF_PROCESSOR "ssse3"
INLINE_FN Floats f_u8(const uint8_t *p) { return (Floats){p[0], p[1], p[2], p[3]}; }
INLINE_FN Floats f_i8(const int8_t *p) { return (Floats){p[0], p[1], p[2], p[3]}; }
INLINE_FN Floats f_e8m0(const uint8_t *p) { return (Floats)((Ints){p[0], p[1], p[2], p[3]} << 23); }
INLINE_FN Floats f_bf16(const uint16_t *p) { return (Floats)((Ints){p[0], p[1], p[2], p[3]} << 16); }
/* Software FMA. The product is exact in 53 bits and the sum is rounded to odd, so rounding again to 24 bits gives the
 * correctly rounded result (Boldo and Melquiond 2008, "Emulation of a FMA"). */
INLINE_FN float fma_of(float a, float b, float c) {
    double p = (double)a * b;
    double s = p + c;
    double t = s - p;
    double rest = (p - (s - t)) + (c - t);
    int64_t u;
    memcpy(&u, &s, 8);
    if (rest != 0 && !(u & 1)) {
        u += (rest > 0) == (s > 0) ? 1 : -1;
    }
    memcpy(&s, &u, 8);
    return (float)s;
}
static __attribute__((noinline)) Floats f_fma(Floats a, Floats b, Floats c) {
    return (Floats){fma_of(a[0], b[0], c[0]), fma_of(a[1], b[1], c[1]), fma_of(a[2], b[2], c[2]),
                    fma_of(a[3], b[3], c[3])};
}
INLINE_FN Floats f_half(const uint16_t *p) {
    Ints h = {p[0], p[1], p[2], p[3]};
    Floats size = (Floats)((h & 0x7fff) << 13) * 0x1p112f;
    return (Floats)((Ints)size | (h & 0x8000) << 16);
}
INLINE_FN Bytes b_look(const uint8_t *table, Bytes a) {
    return (Bytes)_mm_shuffle_epi8(_mm_loadu_si128((const __m128i *)table), (__m128i)a);
}
INLINE_FN Ints dot(const int most, const int zero, const Bytes *w, const int n, const int8_t *a,
                   const int32_t *sum){SHORT_DOT(_mm_, __m128i, si128)}
#endif
INLINE_FN Floats f_e4m3(const uint8_t *p) { /* read as a half, giving 1/256 of the value */
    uint16_t h[4];
    for (int i = 0; i < 4; i++) {
        h[i] = (uint16_t)((p[i] & 0x7f) << 7 | (p[i] & 0x80) << 8);
    }
    return f_half(h);
}
#endif

enum { PANEL = 16, PARTS = PANEL / LANES }; /* outputs per panel, and vectors per panel */

/* Scalar operations, with the same rounding. */
#if defined(ON_GPU)
INLINE_FN float fma_one(float a, float b, float c) { return __fmaf_rn(a, b, c); }
#elif defined(__FMA__) || defined(__ARM_NEON)
INLINE_FN float fma_one(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
#else
INLINE_FN float fma_one(float a, float b, float c) { return fma_of(a, b, c); }
#endif

/* e^x for x from -87 to 88: 2^n times a polynomial (Cephes' expf), accurate to 2 ulp. */
INLINE_FN float exp_inside(float inside) {
    float shifted = fma_one(inside, 1.44269504f, 12582912.f);
    float n = shifted - 12582912.f;
    float r = fma_one(n, -0.693359375f, inside);
    r = fma_one(n, 2.12194440e-4f, r);
    float p = 1.9875691500e-4f;
    p = fma_one(p, r, 1.3981999507e-3f);
    p = fma_one(p, r, 8.3334519073e-3f);
    p = fma_one(p, r, 4.1665795894e-2f);
    p = fma_one(p, r, 1.6666665459e-1f);
    p = fma_one(p, r, 5.0000001201e-1f);
    p = fma_one(p, r * r, r) + 1.f;
    return p * float_of((bits_of(shifted) - 0x4b400000u + 127u) << 23);
}
/* e^x for any x. Returns 0 below -87. */
INLINE_FN float exp_of(float x) {
    const float found = exp_inside(x < -87.f ? -87.f : x > 88.f ? 88.f : x);
    return x < -87.f ? 0.f : found;
}
INLINE_FN float sigmoid_of(float x) { return 1.f / (1.f + exp_of(-x)); }

/* The natural logarithm of a normal number above 0 (Cephes' logf). */
INLINE_FN float log_of(float x) {
    const int high = (bits_of(x) & 0x7fffff) > 0x3504f3; /* above the square root of 2 */
    float n = (float)((int)(bits_of(x) >> 23) - 127 + high);
    float r = float_of((bits_of(x) & 0x7fffff) | (high ? 0x3f000000 : 0x3f800000)) - 1.f;
    float z = r * r;
    float p = 7.0376836292e-2f;
    p = fma_one(p, r, -1.1514610310e-1f);
    p = fma_one(p, r, 1.1676998740e-1f);
    p = fma_one(p, r, -1.2420140846e-1f);
    p = fma_one(p, r, 1.4249322787e-1f);
    p = fma_one(p, r, -1.6668057665e-1f);
    p = fma_one(p, r, 2.0000714765e-1f);
    p = fma_one(p, r, -2.4999993993e-1f);
    p = fma_one(p, r, 3.3333331174e-1f);
    p = fma_one(n, -2.12194440e-4f, p * r * z) - 0.5f * z;
    return fma_one(n, 0.693359375f, r + p);
}
/* log(1 + e^x), accurate even for tiny results thanks to Kahan's correction for the rounding of 1 + e^x. */
INLINE_FN float softplus_of(float x) {
    const float e = exp_of(x);
    const float sum = 1.f + e;
    return x > 20.f ? x : sum == 1.f ? e : log_of(sum) * (e / (sum - 1.f));
}

/* Add 16 values in a fixed tree order. */
INLINE_FN float sum_of(const float *v) {
    float s[8];
    for (int i = 0; i < 8; i++) {
        s[i] = v[i] + v[i + 8];
    }
    for (int i = 0; i < 4; i++) {
        s[i] += s[i + 4];
    }
    return (s[0] + s[2]) + (s[1] + s[3]);
}
