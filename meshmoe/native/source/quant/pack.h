/* Packs checkpoint weights into panels, and unpacks rows to float32. Packing is lossless, unless the user asked to
 * quantize float weights to Q4_0 or Q8_0. The block formats are GGUF's (ggml-common.h). */
#pragma once
#include "quant/expand.h"
#include "quant/weights.h"

/* The storage format in the checkpoint: meshmoe.native.matrix.Scheme. The values match `Kind`. Where GGUF lays a
 * format out differently, its value is FROM_GGUF more. */
typedef enum {
    FROM_F32,
    FROM_F16,
    FROM_BF16,
    FROM_FP8,
    FROM_Q4_0,
    FROM_Q4_1,
    FROM_Q5_0,
    FROM_Q5_1,
    FROM_Q8_0,
    FROM_Q4_K,
    FROM_Q5_K,
    FROM_Q6_K,
    FROM_MXFP4,
    FROM_NVFP4,
    FROM_INT4,
    FROM_INT8,
    FROM_Q2_K,
    FROM_Q3_K,
    FROM_IQ4_NL,
    FROM_IQ4_XS,
    FROM_IQ3_XXS,
    FROM_IQ3_S,
    FROM_IQ2_XXS,
    FROM_IQ2_XS,
    FROM_IQ2_S,
    FROM_IQ1_S,
    FROM_IQ1_M,
    FROM_TQ1_0,
    FROM_TQ2_0,
    FROM_AFFINE4,
    FROM_AFFINE6,
    FROM_AFFINE8,
    FROM_Q2_0,
    FROM_Q1_0,
    FROM_GGUF = 256,
    FROM_GGUF_MXFP4 = FROM_GGUF + MXFP4,
    FROM_GGUF_NVFP4 = FROM_GGUF + NVFP4
} Scheme;

typedef struct {
    const uint8_t *codes;  /* [outputs][row_bytes] */
    const uint8_t *scales; /* [outputs][scales_row_bytes]: float32, or the scheme's own format */
    const uint8_t *zeros;  /* [outputs][groups]: zero points, or float32 minima for AFFINE; may be null */
    int64_t row_bytes;
    int64_t scales_row_bytes;
    int32_t scheme;
    int32_t room;
} Published;

/* An unpacked block of 32 inputs of one row, with one code per byte. */
typedef struct {
    uint8_t codes[BLOCK];
    uint8_t scales[4]; /* as the panel stores them: one or two halves, or bytes */
    uint8_t head[8];
} Block;

static float float_at(int scheme, const uint8_t *p, int i) {
    uint32_t u = 0;
    if (scheme == FROM_F32) {
        return float_of((uint32_t)four_bytes(p + 4 * i));
    }
    memcpy(&u, p + 2 * i, 2);
    if (scheme == FROM_BF16) {
        return float_of(u << 16);
    }
    return float_of((u & 0x8000) << 16 | bits_of(float_of((u & 0x7fff) << 13) * 0x1p112f));
}
/* Round to float16. Scales are never too large for it. */
static uint16_t half_of(float x) {
    uint32_t u = bits_of(x);
    uint32_t sign = u >> 16 & 0x8000;
    float size = float_of(u & 0x7fffffff);
    if (size < 0x1p-14f) {
        return (uint16_t)(sign | (bits_of(size + 0.5f) - bits_of(0.5f)));
    }
    u = bits_of(size) + 0xfff + (bits_of(size) >> 13 & 1);
    return (uint16_t)(sign | ((u >> 13) - (112 << 10)));
}

/* Quantize 32 float weights. Q8_0 follows ggml. Q4_0 uses the best of seven candidate scales by squared error. */
static void round_block(int kind, const float *v, Block *b) {
    float most = 0;
    float extreme = 0;
    for (int i = 0; i < BLOCK; i++) {
        if (fabsf(v[i]) > most) {
            most = fabsf(v[i]);
            extreme = v[i];
        }
    }
    uint16_t best = 0;
    if (kind == Q8_0) {
        float scale = most / 127.f;
        float back = scale > 0 ? 1.f / scale : 0;
        for (int i = 0; i < BLOCK; i++) {
            b->codes[i] = (uint8_t)(128 + (int)roundf(v[i] * back));
        }
        best = half_of(scale);
    } else {
        float least = INFINITY;
        static const float DIVISORS[] = {-8.f, -8.5f, -7.5f, -7.f, 7.f, 7.5f, -9.f};
        for (int s = 0; s < 7; s++) {
            uint16_t half = half_of(extreme / DIVISORS[s]);
            float scale = float_at(FROM_F16, (const uint8_t *)&half, 0);
            float back = scale != 0 ? 1.f / scale : 0;
            float error = 0;
            uint8_t codes[BLOCK];
            for (int i = 0; i < BLOCK; i++) {
                float q = v[i] * back + 8.5f;
                q = q < 0 ? 0 : q > 15 ? 15 : q;
                codes[i] = (uint8_t)q;
                float difference = ((float)codes[i] - 8.f) * scale - v[i];
                error += difference * difference;
            }
            if (error < least) {
                least = error;
                best = half;
                memcpy(b->codes, codes, BLOCK);
            }
        }
    }
    memcpy(b->scales, &best, 2);
}

/* Unpack 32 codes of 4 bits. In GGUF inputs i and i + 16 share a byte; elsewhere inputs 2 i and 2 i + 1 do. */
INLINE_FN void unpack_nibbles(const uint8_t *q, uint8_t *codes) {
    for (int i = 0; i < 16; i++) {
        codes[i] = q[i] & 15;
        codes[i + 16] = q[i] >> 4;
    }
}
INLINE_FN void unpack_nibble_pairs(const uint8_t *q, uint8_t *codes) {
    for (int i = 0; i < 16; i++) {
        codes[2 * i] = q[i] & 15;
        codes[2 * i + 1] = q[i] >> 4;
    }
}
INLINE_FN void fifth_bits(const uint8_t *q, uint8_t *codes) {
    uint32_t bits = (uint32_t)four_bytes(q);
    for (int i = 0; i < BLOCK; i++) {
        codes[i] |= (uint8_t)((bits >> i & 1) << 4);
    }
}

/* Where TQ1_0 has the code of an input. Codes are base-3 digits: 5 per byte in 32 + 16 bytes, then 4 in each of 4. */
typedef struct {
    int byte;
    int digit;
} TernaryPlace;
INLINE_FN TernaryPlace ternary_place(int at, int i) {
    if (at < 5) {
        return (TernaryPlace){i, at};
    }
    if (at < 7 || i < 16) {
        return (TernaryPlace){32 + i % 16, 2 * at - 10 + i / 16};
    }
    return (TernaryPlace){48 + i % 4, i / 4 - 4};
}

/* Unpack block b of a row from its checkpoint format. The schemes that end in _K, IQ4_XS and the TQ ones have
 * super-blocks of 8 blocks (256 inputs): `in` is the super-block, and `at` is the block's index in it. */
INLINE_FN void read_block(const int scheme, const Published *p, const int kind, int row, int b, int inputs, int group,
                          Block *to) {
    const uint8_t *q = p->codes + row * p->row_bytes;
    const uint8_t *s = p->scales ? p->scales + row * p->scales_row_bytes : 0;
    const uint8_t *in;
    int at = b % 8;
    int left = inputs - b * BLOCK < BLOCK ? inputs - b * BLOCK : BLOCK;
    switch (scheme) {
    case FROM_F32:
    case FROM_F16:
    case FROM_BF16: {
        float v[BLOCK] = {0};
        for (int i = 0; i < left; i++) {
            v[i] = float_at(scheme, q, b * BLOCK + i);
        }
        round_block(kind, v, to);
        break;
    }
    case FROM_Q4_0:
        in = q + 18 * b;
        memcpy(to->scales, in, 2);
        unpack_nibbles(in + 2, to->codes);
        break;
    case FROM_Q4_1:
        in = q + 20 * b;
        memcpy(to->scales, in, 4);
        unpack_nibbles(in + 4, to->codes);
        break;
    case FROM_Q5_0:
        in = q + 22 * b;
        memcpy(to->scales, in, 2);
        unpack_nibbles(in + 6, to->codes);
        fifth_bits(in + 2, to->codes);
        break;
    case FROM_Q5_1:
        in = q + 24 * b;
        memcpy(to->scales, in, 4);
        unpack_nibbles(in + 8, to->codes);
        fifth_bits(in + 4, to->codes);
        break;
    case FROM_Q8_0:
        in = q + 34 * b;
        memcpy(to->scales, in, 2);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = in[2 + i] ^ 0x80;
        }
        break;
    case FROM_IQ4_NL:
        in = q + 18 * b;
        memcpy(to->scales, in, 2);
        unpack_nibbles(in + 2, to->codes);
        break;
    case FROM_IQ4_XS: {
        in = q + 136 * (b / 8);
        int scale = (in[4 + at / 2] >> 4 * (at % 2) & 15) | (in[2 + at / 4] >> 2 * (at % 4) & 3) << 4;
        memcpy(to->head, in, 2);
        to->scales[0] = (uint8_t)(scale - 32);
        unpack_nibbles(in + 8 + 16 * at, to->codes);
        break;
    }
    case FROM_TQ1_0: {
        static const uint8_t POWERS[] = {1, 3, 9, 27, 81};
        in = q + 54 * (b / 8);
        for (int i = 0; i < BLOCK; i++) {
            const TernaryPlace place = ternary_place(at, i);
            to->codes[i] = (uint8_t)((uint8_t)(in[place.byte] * POWERS[place.digit]) * 3 >> 8);
        }
        memcpy(to->head, in + 52, 2);
        break;
    }
    case FROM_TQ2_0:
        in = q + 66 * (b / 8);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = in[32 * (at / 4) + i] >> 2 * (at % 4) & 3;
        }
        memcpy(to->head, in + 64, 2);
        break;
    case FROM_Q2_0:
        in = q + 18 * (b / 2);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = in[2 + 8 * (b % 2) + i / 4] >> 2 * (i % 4) & 3;
        }
        memcpy(to->head, in, 2);
        break;
    case FROM_Q1_0:
        in = q + 18 * (b / 4);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = in[2 + 4 * (b % 4) + i / 8] >> i % 8 & 1;
        }
        memcpy(to->head, in, 2);
        break;
    case FROM_Q2_K:
    case FROM_Q3_K: {
        const int three = scheme == FROM_Q3_K;
        in = q + (three ? 110 : 84) * (b / 8);
        const uint8_t *low = in + (three ? 32 : 16) + 32 * (at / 4);
        const uint8_t *k = in + 96;
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = low[i] >> 2 * (at % 4) & 3;
            if (three) {
                to->codes[i] |= (uint8_t)((in[i] >> at & 1) << 2);
            }
        }
        if (three) {
            for (int h = 0; h < 2; h++) {
                int n = 2 * at + h;
                int four = k[n % 8] >> 4 * (n / 8) & 15;
                to->scales[h] = (uint8_t)((four | (k[8 + n % 4] >> 2 * (n / 4) & 3) << 4) - 32);
            }
            memcpy(to->head, in + 108, 2);
        } else {
            memcpy(to->scales, in + 2 * at, 2);
            memcpy(to->head, in + 80, 4);
            to->head[3] ^= 0x80;
        }
        break;
    }
    case FROM_Q4_K:
    case FROM_Q5_K: {
        const int five = scheme == FROM_Q5_K;
        /* GGUF's block_q4_K: halves d and dmin, 12 bytes with 8 scales and 8 minima of 6 bits each, 128 bytes of
         * nibbles. Q5_K has 32 bytes of high bits before the nibbles. A weight is d scale code - dmin min; the panel
         * adds minima, hence the other sign. */
        in = q + (five ? 176 : 144) * (b / 8);
        memcpy(to->head, in, 4);
        to->head[3] ^= 0x80;
        const uint8_t *k = in + 4;
        const uint8_t *low = in + (five ? 48 : 16) + 32 * (at / 2);
        const uint8_t *high = in + 16;
        to->scales[0] = at < 4 ? k[at] & 63 : (uint8_t)((k[at + 4] & 15) | (k[at - 4] >> 6) << 4);
        to->scales[1] = at < 4 ? k[at + 4] & 63 : (uint8_t)(k[at + 4] >> 4 | (k[at] >> 6) << 4);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = at % 2 ? low[i] >> 4 : low[i] & 15;
            if (five) {
                to->codes[i] |= (uint8_t)((high[i] >> at & 1) << 4);
            }
        }
        break;
    }
    case FROM_Q6_K: {
        in = q + 210 * (b / 8);
        const uint8_t *low = in + 64 * (at / 4) + 32 * (at % 2);
        const uint8_t *high = in + 128 + 32 * (at / 4);
        for (int i = 0; i < BLOCK; i++) {
            to->codes[i] = (uint8_t)((at % 4 < 2 ? low[i] & 15 : low[i] >> 4) | (high[i] >> 2 * (at % 4) & 3) << 4);
        }
        memcpy(to->scales, in + 192 + 2 * at, 2);
        memcpy(to->head, in + 208, 2);
        break;
    }
    case FROM_GGUF_MXFP4:
        in = q + 17 * b;
        to->scales[0] = in[0];
        unpack_nibbles(in + 1, to->codes);
        break;
    case FROM_GGUF_NVFP4:
        in = q + 36 * (b / 2);
        for (int h = 0; h < 2; h++) {
            const int part = 2 * (b % 2) + h;
            const uint8_t *nibbles = in + 4 + 8 * part;
            to->scales[h] = in[part] == 0x7f ? 0 : in[part] & 0x7f; /* ggml reads NaN as 0, and ignores the sign */
            for (int i = 0; i < 8; i++) {
                to->codes[16 * h + i] = nibbles[i] & 15;
                to->codes[16 * h + 8 + i] = nibbles[i] >> 4;
            }
        }
        break;
    case FROM_MXFP4:
        to->scales[0] = s[b];
        unpack_nibble_pairs(q + 16 * b, to->codes);
        break;
    case FROM_NVFP4:
        memcpy(to->scales, s + 2 * b, 2);
        unpack_nibble_pairs(q + 16 * b, to->codes);
        break;
    case FROM_INT4:
    case FROM_INT8:
    case FROM_AFFINE4:
    case FROM_AFFINE6:
    case FROM_AFFINE8: {
        const int four = scheme == FROM_INT4 || scheme == FROM_AFFINE4;
        const int g = b * BLOCK / group;
        const int64_t at = row * (int64_t)((inputs + group - 1) / group) + g;
        if (left < BLOCK) {
            memset(to->codes, 0, BLOCK);
        }
        for (int i = 0; i < left; i++) {
            to->codes[i] = four ? q[b * 16 + i / 2] >> 4 * (i % 2) & 15 : q[b * BLOCK + i];
        }
        memcpy(to->head, s + 4 * g, 4);
        if (is_affine(kind)) {
            memcpy(to->head + 4, p->zeros + 4 * at, 4);
        } else {
            to->head[4] = p->zeros ? p->zeros[at] : four ? 8 : 128;
        }
        break;
    }
    }
}

/* Store one output's block in lane `lane` of a panel. */
INLINE_FN void put_block(const int kind, const Block *b, int lane, uint8_t *head, uint8_t *to) {
    const int form = form_of(kind);
    if (is_affine(kind)) {
        memcpy(head + 4 * lane, b->head, 4);
        memcpy(head + 64 + 4 * lane, b->head + 4, 4);
    } else if (is_int(kind)) {
        memcpy(head + 4 * lane, b->head, 4);
        head[64 + lane] = b->head[4];
    } else if (head_bytes(kind)) {
        memcpy(head + 2 * lane, b->head, 2);
    }
    if (head_bytes(kind) == 64) {
        memcpy(head + 32 + 2 * lane, b->head + 2, 2);
    }
    switch (kind) {
    case Q2_K:
    case Q3_K:
    case Q4_K:
    case Q5_K:
    case Q6_K:
    case NVFP4:
        to[lane] = b->scales[0];
        to[16 + lane] = b->scales[1];
        break;
    case MXFP4:
    case IQ4_XS:
        to[lane] = b->scales[0];
        break;
    case INT4:
    case INT8:
    case TQ1_0:
    case TQ2_0:
    case AFFINE4:
    case AFFINE6:
    case AFFINE8:
    case Q2_0:
    case Q1_0:
        break;
    default:
        memcpy(to + 2 * lane, b->scales, 2);
        if (has_min(kind)) {
            memcpy(to + 32 + 2 * lane, b->scales + 2, 2);
        }
    }
    uint8_t *q = to + scale_bytes(kind) + 4 * lane;
    uint32_t c[8];
    memcpy(c, b->codes, BLOCK);
    if (form == BYTES) {
        for (int g = 0; g < 8; g++) {
            memcpy(q + 64 * g, &c[g], 4);
        }
        return;
    }
    if (form == BITS) {
        uint32_t bits = 0;
        for (int g = 0; g < 8; g++) {
            bits |= c[g] << g;
        }
        memcpy(q, &bits, 4);
        return;
    }
    if (form == PAIRS || code_bytes(form) == 192) {
        uint32_t low[2] = {0};
        uint32_t third = 0;
        for (int g = 0; g < 8; g++) {
            low[g / 4] |= (c[g] & 0x03030303u) << 2 * (g % 4);
            third |= (c[g] >> 2 & 0x01010101u) << g;
        }
        memcpy(q, &low[0], 4);
        memcpy(q + 64, &low[1], 4);
        if (form != PAIRS) {
            memcpy(q + 128, &third, 4);
        }
        return;
    }
    uint32_t high = 0;
    uint32_t more[2] = {0};
    for (int g = 0; g < 8; g++) {
        high |= (c[g] >> 4 & 0x01010101u) << g;
        more[g / 4] |= (c[g] >> 4 & 0x03030303u) << 2 * (g % 4);
    }
    for (int j = 0; j < 4; j++) {
        uint32_t both = (c[2 * j] & 0x0f0f0f0fu) | (c[2 * j + 1] & 0x0f0f0f0fu) << 4;
        memcpy(q + 64 * j, &both, 4);
    }
    if (form == NIBBLES_1) {
        memcpy(q + 256, &high, 4);
    }
    if (form == NIBBLES_2) {
        memcpy(q + 256, &more[0], 4);
        memcpy(q + 320, &more[1], 4);
    }
}

static int64_t panel_bytes_of(int kind, int inputs, int group) {
    if (kind == FP8) {
        return ((int64_t)(inputs + group - 1) / group * 4 + inputs) * PANEL;
    }
    if (is_float(kind)) {
        return (int64_t)inputs * PANEL * float_bytes(kind);
    }
    int blocks = (inputs + BLOCK - 1) / BLOCK;
    int each = group_blocks(kind, group);
    return (int64_t)(blocks + each - 1) / each * head_bytes(kind) + (int64_t)blocks * block_bytes(kind);
}

/* Fill a panel with quantized rows. This is specialized for each scheme, which makes it 10x as fast. */
INLINE_FN void pack_panel(const int scheme, const int kind, const Published *p, const Matrix *m, int first, int lanes,
                          uint8_t *to) {
    const int inputs = m->inputs;
    const int each = group_blocks(kind, m->group);
    uint8_t *head = to;
    for (int b = 0; b * BLOCK < inputs; b++, to += block_bytes(kind)) {
        if (b % each == 0) {
            head = to;
            to += head_bytes(kind);
        }
        for (int l = 0; l < lanes; l++) {
            Block block;
            read_block(scheme, p, kind, first + l, b, inputs, m->group, &block);
            put_block(kind, &block, l, head, to);
        }
    }
}

/* One 32-bit word of each of a panel's rows. */
typedef uint32_t RowWords[PANEL];

/* Write the two scale bytes of block `at` for all rows. `w` has the rows' super-blocks. */
INLINE_FN void put_k_scales(const int kind, const RowWords *w, int at, uint8_t *to) {
    uint8_t scales[2][PANEL];
    for (int l = 0; l < PANEL; l++) {
        if (kind == Q6_K) {
            const uint32_t both = w[48 + at / 2][l] >> 16 * (at % 2);
            scales[0][l] = (uint8_t)both;
            scales[1][l] = (uint8_t)(both >> 8);
        } else {
            const uint32_t scale = w[1][l] >> 8 * (at % 4);
            const uint32_t least = w[2][l] >> 8 * (at % 4);
            const uint32_t rest = w[3][l] >> 8 * (at % 4);
            scales[0][l] = (uint8_t)(at < 4 ? scale & 63 : (rest & 15) | (scale >> 2 & 48));
            scales[1][l] = (uint8_t)(at < 4 ? least & 63 : (rest >> 4 & 15) | (least >> 2 & 48));
        }
    }
    memcpy(to, scales, sizeof scales);
}

/* Write the codes of block `at` for all rows. */
INLINE_FN void put_k_codes(const int kind, const RowWords *w, int at, uint8_t *to) {
    const RowWords *low = kind == Q6_K ? w + 16 * (at / 4) + 8 * (at % 2) : w + (kind == Q5_K ? 12 : 4) + 8 * (at / 2);
    const int shift = kind == Q6_K ? 4 * (at % 4 / 2) : 4 * (at % 2);
    RowWords codes[6];
    for (int l = 0; l < PANEL; l++) {
        uint32_t high[2] = {0};
#pragma GCC unroll 8
        for (int g = 0; g < 8; g++) {
            const uint32_t nibbles = low[g][l] >> shift & 0x0f0f0f0fu;
            codes[g / 2][l] = g % 2 ? codes[g / 2][l] | nibbles << 4 : nibbles;
            if (kind == Q5_K) {
                high[0] |= (w[4 + g][l] >> at & 0x01010101u) << g;
            } else if (kind == Q6_K) {
                high[g / 4] |= (w[32 + 8 * (at / 4) + g][l] >> 2 * (at % 4) & 0x03030303u) << 2 * (g % 4);
            }
        }
        codes[4][l] = high[0];
        codes[5][l] = high[1];
    }
    memcpy(to, codes, (size_t)code_bytes(form_of(kind)));
}

/* Like `pack_panel`, for a full panel in one of the formats that most GGUF files consist of. The super-blocks of its
 * rows are transposed first, so that the compiler can vectorize the rest across the rows. */
INLINE_FN void pack_k_panel(const int kind, const uint8_t *rows, int64_t row_bytes, int inputs, uint8_t *to) {
    const int super_bytes = kind == Q4_K ? 144 : kind == Q5_K ? 176 : 210;
    for (int begin = 0; begin < inputs / 256 * super_bytes; begin += super_bytes) {
        RowWords w[52];
        for (int l = 0; l < PANEL; l++) {
            const uint8_t *in = rows + l * row_bytes + begin;
#pragma GCC unroll 52
            for (int i = 0; i < super_bytes / 4; i++) {
                memcpy(&w[i][l], in + 4 * i, 4);
            }
            memcpy(to + 2 * l, kind == Q6_K ? in + 208 : in, 2);
            if (kind != Q6_K) {
                to[32 + 2 * l] = in[2];
                to[33 + 2 * l] = in[3] ^ 0x80;
            }
        }
        to += head_bytes(kind);
#pragma GCC unroll 8
        for (int at = 0; at < 8; at++, to += block_bytes(kind)) {
            put_k_scales(kind, w, at, to);
            put_k_codes(kind, w, at, to + scale_bytes(kind));
        }
    }
}

/* Fill the panels of a matrix. The last panel is padded with zeros. */
static void pack(const Published *p, const Matrix *m, uint8_t *to) {
    const int inputs = m->inputs;
    const int size = is_float(m->kind) ? float_bytes(m->kind) : 0;
    for (int first = 0; first < m->outputs; first += PANEL, to += m->panel_bytes) {
        int lanes = m->outputs - first < PANEL ? m->outputs - first : PANEL;
        if (lanes < PANEL || inputs % BLOCK) {
            memset(to, 0, (size_t)m->panel_bytes);
        }
        if (is_compact(m)) {
            memcpy(to, p->codes + first * p->row_bytes, (size_t)(lanes * p->row_bytes));
            continue;
        }
        if (has_codebook(m->kind)) {
            expand_panel(m->kind, p->codes + first * p->row_bytes, lanes, inputs, 0, inputs, to);
            continue;
        }
        if (size) {
            int groups = m->kind == FP8 ? (inputs + m->group - 1) / m->group : 0;
            for (int l = 0; l < lanes; l++) {
                const uint8_t *q = p->codes + (first + l) * p->row_bytes;
                uint8_t *codes = to + (int64_t)groups * PANEL * 4 + l * size;
                for (int g = 0; g < groups; g++) {
                    memcpy(to + 4 * (g * PANEL + l), p->scales + (first + l) * p->scales_row_bytes + 4 * g, 4);
                }
                if (size == 4) {
                    for (int i = 0; i < inputs; i++) {
                        memcpy(codes + 64 * (int64_t)i, q + 4 * i, 4);
                    }
                } else if (size == 2) {
                    for (int i = 0; i < inputs; i++) {
                        memcpy(codes + 32 * (int64_t)i, q + 2 * i, 2);
                    }
                } else {
                    for (int i = 0; i < inputs; i++) {
                        codes[16 * (int64_t)i] = q[i];
                    }
                }
            }
            continue;
        }
#define FROM(scheme, kind)                                                                                             \
    case scheme:                                                                                                       \
        pack_panel(scheme, kind, p, m, first, lanes, to);                                                              \
        break
#define FROM_K(scheme, kind)                                                                                           \
    case scheme:                                                                                                       \
        if (lanes == PANEL) {                                                                                          \
            pack_k_panel(kind, p->codes + first * p->row_bytes, p->row_bytes, inputs, to);                             \
        } else {                                                                                                       \
            pack_panel(scheme, kind, p, m, first, lanes, to);                                                          \
        }                                                                                                              \
        break
        switch (p->scheme) {
            FROM(FROM_Q4_0, Q4_0);
            FROM(FROM_Q4_1, Q4_1);
            FROM(FROM_Q5_0, Q5_0);
            FROM(FROM_Q5_1, Q5_1);
            FROM(FROM_Q8_0, Q8_0);
            FROM_K(FROM_Q4_K, Q4_K);
            FROM_K(FROM_Q5_K, Q5_K);
            FROM_K(FROM_Q6_K, Q6_K);
            FROM(FROM_GGUF_MXFP4, MXFP4);
            FROM(FROM_MXFP4, MXFP4);
            FROM(FROM_GGUF_NVFP4, NVFP4);
            FROM(FROM_NVFP4, NVFP4);
            FROM(FROM_INT4, INT4);
            FROM(FROM_INT8, INT8);
            FROM(FROM_Q2_K, Q2_K);
            FROM(FROM_Q3_K, Q3_K);
            FROM(FROM_IQ4_NL, IQ4_NL);
            FROM(FROM_IQ4_XS, IQ4_XS);
            FROM(FROM_TQ1_0, TQ1_0);
            FROM(FROM_TQ2_0, TQ2_0);
            FROM(FROM_AFFINE4, AFFINE4);
            FROM(FROM_AFFINE6, AFFINE6);
            FROM(FROM_AFFINE8, AFFINE8);
            FROM(FROM_Q2_0, Q2_0);
            FROM(FROM_Q1_0, Q1_0);
        default:
            pack_panel(p->scheme, m->kind, p, m, first, lanes, to); /* float weights to be quantized */
        }
#undef FROM
#undef FROM_K
    }
}

/* Dequantize one output row to float32. Embedding lookup uses this. The matrix must not be compact. */
static void unpack_row(const Matrix *m, int row, float *to) {
    const uint8_t *w = m->panels + row / PANEL * m->panel_bytes;
    const int kind = m->kind;
    const int lane = row % PANEL;
    const int part = lane / LANES;
    const int in_part = lane % LANES;
    float v[PANEL];
    if (is_float(kind)) {
        int size = float_bytes(kind);
        int groups = kind == FP8 ? (m->inputs + m->group - 1) / m->group : 0;
        const uint8_t *codes = w + (int64_t)groups * PANEL * 4 + part * LANES * size;
        for (int i = 0; i < m->inputs; i++) {
            float scale = groups ? 256 * float_of((uint32_t)four_bytes(w + 4 * (i / m->group * PANEL + lane))) : 1;
            f_store(v, floats_of(kind, codes + (int64_t)i * PANEL * size));
            to[m->perm ? m->perm[i] : i] = v[in_part] * scale * m->factor;
        }
        return;
    }
    const int each = group_blocks(kind, m->group);
    const int halves = scales_per_block(kind);
    const int zero = zero_point(kind);
    const uint8_t *head = w;
    for (int b = 0; b * BLOCK < m->inputs; b++, w += block_bytes(kind)) {
        if (b % each == 0) {
            head = w;
            w += head_bytes(kind);
        }
        Bytes code[8];
        uint8_t own[BLOCK];
        float values[BLOCK];
        codes_of(form_of(kind), w + scale_bytes(kind), part, code);
        for (int g = 0; g < 8; g++) {
            memcpy(own + 4 * g, (const uint8_t *)(code + g) + 4 * in_part, 4);
        }
        for (int h = 0; h < halves; h++) {
            Floats scale = scale_of(kind, head, w, h, LANES * part);
            Floats least = f_set(0);
            if (has_min(kind)) {
                least = block_min(kind, head, w, h, scale, LANES * part);
            }
            float s[PANEL];
            float l[PANEL];
            f_store(s, scale);
            f_store(l, least);
            for (int i = h * BLOCK / 2; i < BLOCK; i++) { /* a second half overwrites its part */
                values[i] = fma_one((float)(own[i] - zero), s[in_part], l[in_part]) * m->factor;
            }
        }
        const int count = m->inputs - b * BLOCK < BLOCK ? m->inputs - b * BLOCK : BLOCK;
        if (!m->perm) {
            memcpy(to + b * BLOCK, values, 4 * (size_t)count);
            continue;
        }
        for (int i = 0; i < count; i++) {
            to[m->perm[b * BLOCK + i]] = values[i];
        }
    }
}
