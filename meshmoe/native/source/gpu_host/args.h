/* Arguments of kernels, passed by value: the host writes them (gpu_host/layer.h), the card reads them (../card). All addresses are the
 * card's. */
#pragma once
#include "blocks/router.h"

/* -- sizes that host and kernels agree on ------------------------------------------------------------------------------------ */

CONSTEXPR_FN int has_super_blocks(int kind) { return head_bytes(kind) && !is_int(kind); }
/* Bytes in shared memory of a run: up to 8 blocks of a panel, with their heads. */
CONSTEXPR_FN int run_bytes(int kind, int blocks) {
    return blocks * block_bytes(kind) + (is_int(kind) ? blocks : 1) * head_bytes(kind);
}
/* Products that a block of 32 inputs adds to an output. */
CONSTEXPR_FN int terms_per_block(int kind) { return scales_per_block(kind) * (1 + has_min(kind)); }

/* ../kernels/matmul.h. It reads the first Q8_BYTES of a Q8Block; the rows of a tile lie in different banks. */
enum {
    RUN_BLOCKS = 8,
    MATVEC_THREADS = 512,
    MATMUL_WARPS = 4,
    Q8_BYTES = 48,
    RUN_ROW_BYTES = RUN_BLOCKS * Q8_BYTES + 32
};
CONSTEXPR_FN int has_matvec_kernel(int kind) { return 8 * PANEL * terms_per_block(kind) <= block_bytes(kind); }
/* Scales that take long to unpack are unpacked once for a warp. */
CONSTEXPR_FN int matmul_scales_bytes(int kind) {
    return head_bytes(kind) || terms_per_block(kind) > 1 ? MATMUL_WARPS * RUN_BLOCKS * PANEL * 4 * terms_per_block(kind)
                                                         : 0;
}
CONSTEXPR_FN int matmul_stage_bytes(int kind, int rows) {
    return MATMUL_WARPS * run_bytes(kind, RUN_BLOCKS) + rows * RUN_ROW_BYTES;
}

/* ../kernels/prefill.h */
enum { PREFILL_PANELS = 16, PREFILL_ROWS = 64, PREFILL_BLOCKS = 4 };
CONSTEXPR_FN int has_prefill_kernel(int kind) { return !is_float(kind) && terms_per_block(kind) <= 2; }
/* Bytes of 32 inputs of PREFILL_ROWS rows. */
CONSTEXPR_FN int packed_bytes(int kind) { return PREFILL_ROWS * (has_min(kind) ? 40 : 36); }
CONSTEXPR_FN int prefill_stage_bytes(int kind) {
    return PREFILL_PANELS * run_bytes(kind, PREFILL_BLOCKS) + PREFILL_BLOCKS * packed_bytes(kind);
}
CONSTEXPR_FN int prefill_stages(int kind) { return 3 * prefill_stage_bytes(kind) <= 99 << 10 ? 3 : 2; }

/* ../kernels/prefill_attention.h: floats of the keys and values of a chunk and a head. */
enum { QUERY_TILE = 64, VALUE_TILE = 128 };
CONSTEXPR_FN int unpacked_floats(int head_dim, int value_dim) {
    return CHUNK * (head_dim + (value_dim + VALUE_TILE - 1) / VALUE_TILE * VALUE_TILE);
}

/* ../kernels/decode_attention.h */
enum { CHUNK_WORDS = 4, PIECE_PADDING = CHUNK / PAGE * 64 };
CONSTEXPR_FN int decode_smem_bytes(int heads) { return 4 * ((2 * heads + 6) * CHUNK + heads * CHUNK_WORDS); }

/* ../kernels/routing.h: what choose() works in. */
CONSTEXPR_FN int route_floats(int experts, int top_k) { return (3 * experts + PANEL + 2 * top_k + 3) / 4 * 4; }

/* -- arguments --------------------------------------------------------------------------------------------------------------- */

typedef struct {          /* a row of the batch */
    const int64_t *pages; /* addresses of the text's blocks */
    uint8_t *state;
    uint8_t *snapshot;
    const float *rotations[4];
    const int32_t *topk_indices; /* which positions it sees, counted by `picked_every`; 0 for all up to its own */
    int32_t position;
    int32_t first; /* `first` of `run` rows of its text that follow each other */
    int32_t run;
    float scale;
} GpuRow;

typedef struct {
    const float *x;
    const int32_t *perm;
    Q8Block *to;
    int64_t stride;
    int32_t n;
    int32_t room;
} GpuRounding;
typedef struct {
    float *logits;
    int64_t count;
    float cap;
    int32_t room;
} GpuCap;

/* x [+ norm(sum)]; then normalised, and rounded to 8 bits. */
typedef struct {
    float *x;              /* [rows][apart] */
    const float *sum;      /* what is added to it; or none */
    const float *sum_norm; /* what that is normalised with before; or none */
    float *kept;           /* gets the two together; or none */
    float *normed;         /* or none */
    Q8Block *q8;           /* or none */
    const float *weight;
    const float *bias;
    const int32_t *from; /* which rows of x; none for the first ones */
    int64_t stride;
    int32_t n;
    int32_t kind;
    int32_t dtype;
    float eps;
    float sum_eps; /* epsilon of `sum_norm`, and of the norms in a GpuJoin */
    int32_t room;
} GpuNorm;

/* Rows with a matrix. */
typedef struct {
    Matrix m;
    const Q8Block *q8; /* the rows, in the form that the matrix takes */
    const float *x;
    float *y;
    /* from row to row, in blocks or floats; in floats */
    int64_t stride;
    int64_t y_stride;
    const uint8_t *packed; /* the rows as passes of many take them: see ../kernels/prefill.h */
} GpuProduct;

/* An expert's weights; without panels it is elsewhere. */
enum { UP, GATE, DOWN, PARTS_OF_EXPERT };
typedef struct {
    const uint8_t *panels[PARTS_OF_EXPERT];
    const float *bias[PARTS_OF_EXPERT];
    float factor[PARTS_OF_EXPERT];
    int32_t room;
} GpuExpert;
/* Some of the rows that have chosen an expert. Between UP and DOWN they lie behind each other, from `begin` on. */
typedef struct __attribute__((aligned(16))) {
    GpuExpert expert;
    int32_t begin;
    int32_t rows; /* 0 for a tile that is not needed */
} GpuTile;
/* The rows of a product, in `count` tiles of `rows` at most. */
typedef struct {
    GpuTile *tiles; /* of experts; none for the rows of the batch in their order */
    /* [count][rows]: row of the inputs, and place among the outputs */
    int32_t *from;
    int32_t *to;
    int32_t count;
    int32_t rows;
} GpuTiles;

/* In place of tiles for a single row: see ../kernels/top_k.h. */
enum { TOP_K_EXPERTS = 256 };
typedef struct {
    const GpuExpert *experts; /* or none */
    float *scores;            /* what experts are ranked by */
    float *guesses;
    int32_t *confirmed; /* [top_k]: experts by rank */
    int32_t expert_count;
    int32_t top_k;
} GpuTopK;

enum { PRODUCTS = 6 };
typedef struct {
    GpuProduct of[PRODUCTS]; /* of experts: UP, GATE, DOWN, whose panels the tiles tell */
    GpuTiles tiles;
    GpuTopK top_k;
    /* of `heads` matrices behind each other, as of[0] */
    int64_t panels_stride;
    int64_t x_stride;
    int64_t y_next;
    int32_t rows;
    int32_t heads;
    int32_t first;          /* of the products that this launch computes */
    int32_t panels;         /* of a block of threads: see matvec() */
    int32_t stages;         /* in shared memory: see matmul() */
    int32_t prefetch_bytes; /* of a panel that are asked for at once */
    /* Where UP and GATE make `inner`, the input of DOWN, in the same launch: */
    int32_t activation;
    float limit;
    float alpha;
    uint8_t *inner;
    int64_t inner_bytes;
} GpuProducts;

/* Rows in the order in which passes of many rows take them. */
typedef struct {
    const Q8Block *from;
    uint8_t *to;
    GpuTiles tiles;
    int64_t bytes; /* of 32 inputs of a tile */
    int32_t blocks;
    int32_t rows;
} GpuPacking;

typedef struct { /* up becomes the input of the projection down */
    float *up;
    const float *gate;
    Q8Block *inner; /* or none */
    int64_t stride;
    int32_t width;
    int32_t activation;
    float limit;
    float alpha;
} GpuActivation;

typedef struct {
    /* [rows][..._apart] */
    float *q;
    float *k;
    float *v;
    float *attn_out;    /* [rows][heads][value dim] */
    Q8Block *q8;        /* the same in 8 bits; or none */
    const float *gates; /* [rows][gates apart]; or none */
    const GpuRow *rows;
    const float *q_norm;
    const float *k_norm;
    const float *sinks;
    int64_t q_stride;
    int64_t k_stride;
    int64_t v_stride;
    int64_t gates_stride;
    int64_t cache_at;
    int32_t heads;
    int32_t kv_heads;
    int32_t head_dim;
    int32_t value_dim;
    int32_t rotary_dim;
    int32_t rotary;
    int32_t each_normed;
    int32_t values_normed;
    int32_t latent;
    int32_t window;
    int32_t key_inputs;
    int32_t piece_bytes; /* see KvPieces */
    int32_t placed;      /* whether place_head() has run */
    int32_t near;        /* pages that a block of threads has near at once */
    float eps;
    float scale;
    float clip;
    float soft_cap;
    float *parts;   /* see words_of(), part_at() or unpack_kv() */
    float *queries; /* see transpose_queries() */
    int64_t part_stride;
    int32_t chunks;
    int32_t value_stride; /* numbers between the values of two positions */
    int32_t gate_each;    /* values of a head that have a gate together */
    int32_t softplus_gate;
    int32_t shares_kv; /* whether an earlier layer has stored the keys and values */
    int32_t tempered;
    int32_t picked_every;
    int32_t
        sights; /* sets of heads of which each sees something else: `rows` has the batch for each; 0 where all see the same */
} GpuAttention;

typedef struct { /* what tells which tokens are seen */
    const GpuRow *rows;
    GpuRow *seen;          /* the same as attention reads them */
    float *index_scores;   /* [rows from `row` on][worth apart] */
    int32_t *topk_indices; /* [rows][picks + 1] */
    /* [rows][..._apart] */
    float *k;
    float *q;
    const float *mix;
    const float *norm;
    const float *q_norm;
    int64_t *pages; /* [heads][rows][pages of what is picked]: where each head picks blocks for itself */
    /* the last in a page, in bytes */
    int64_t k_stride;
    int64_t q_stride;
    int64_t mix_stride;
    int64_t worth_stride;
    int64_t keys_at;
    int32_t heads;
    int32_t dim;
    int32_t rotary_dim;
    int32_t rotary;
    int32_t picks;
    int32_t rate;
    int32_t row;
    int32_t known;     /* whether `topk_indices` is ready */
    int32_t near;      /* blocks that are always seen */
    int32_t row_count; /* of the batch */
    float eps;
} GpuPicking;

typedef struct {
    GpuNorm norm;
    GpuProduct of[2]; /* the router, and perhaps the gate of a shared expert */
    GpuTopK top_k;
    /* With `top_k`: how experts are chosen, where they go, and a counter of blocks. */
    Routing by;
    float *weights;
    int32_t *chosen;
    int32_t *finished;
    int32_t rows;
    int32_t rows_per_block; /* where that is more than 1, they have been normalised */
} GpuScoring;
typedef struct {
    const GpuExpert *experts;
    int32_t *chosen;     /* [pairs]; -1 for none */
    const int32_t *rows; /* [pairs]; none where each row has `top_k` */
    GpuTiles to;
    int32_t expert_count;
    int32_t pairs;
    int32_t top_k;
} GpuTiling;
typedef struct {
    const float *scores; /* [rows][stride] */
    float *weights;      /* [rows][most] */
    int64_t stride;
    Routing by;
    GpuTiling tiling;
    int32_t rows;
} GpuRouting;

/* Copies between the card and the host's pinned memory. */
enum { COPIES = 3 };
typedef struct {
    struct {
        void *to;
        const void *from;
        int64_t bytes;
    } of[COPIES];
} GpuCopies;
/* Outputs of experts that the processor has computed. `from` and `places` are in the host's pinned memory. */
typedef struct {
    const float *from;
    const int32_t *places;
    float *to;
    int64_t stride;
} GpuScatter;

/* Prepares the experts' input where it is not the normalised hidden state: a narrower one, or one multiplied by router weights. */
typedef struct {
    const float *x;
    float *to; /* [rows][apart] */
    Q8Block *q8;
    float *weights; /* [rows], which become 1; or none */
    int64_t stride;
    int32_t n;
    int32_t dtype;
} GpuGiving;

/* The end of a layer, and what the next one reads. */
typedef struct {
    GpuNorm to;
    const float *residual; /* [rows][apart] */
    const float *outputs;  /* [rows][most][apart] */
    const float *weights;
    const int32_t *chosen; /* or none: a dense layer */
    int64_t stride;        /* of those outputs */
    float *added;          /* [rows][apart]: what experts that are narrower than the model give together; or none */
    /* [rows][apart], [rows][PANEL]; or none */
    const float *dense;
    const float *share;
    /* or none */
    const float *dense_norm;
    const float *experts_norm;
    const float *out_norm;
    int32_t most;
    int32_t dtype;
    float scale;
    int32_t room;
} GpuJoin;

typedef struct {
    float *q;
    float *k;
    float *v;
    float *convolved; /* [rows][channels]: q, k and v behind the convolution */
    float *decay;
    float *beta;
    float *attn_out;
    Q8Block *q8; /* the same in 8 bits; or none */
    const float *gates;
    const GpuRow *rows;
    const float *conv_weight;
    const float *taps_bias;
    const float *decay_rate;
    const float *dt_bias;
    const float *skip;
    const float *mixed_norm;
    int64_t q_stride;
    int64_t v_stride;
    int64_t decay_stride;
    int64_t beta_stride;
    /* of a text's state, in bytes */
    int64_t state_at;
    int64_t inputs_at;
    int64_t s_at;
    int64_t decays_at;
    int64_t keys_at;
    int64_t changes_at;
    int32_t heads;
    int32_t kv_heads;
    int32_t head_dim;
    int32_t value_dim;
    int32_t decays;
    int32_t tap_count;
    int32_t norm_group;
    int32_t gating;
    int32_t corrects;
    int32_t count;
    float eps;
    int32_t room;
} GpuRecurrence;
