/* The kernels' arguments, passed by value. The host code in this directory fills them in, and the kernels in
 * ../../kernels read them. All pointers are GPU addresses unless noted. */
#pragma once
#include "attention/codes.h"
#include "blocks/router.h"
#include "math/race.h"

/* -- sizes that the host and the kernels share --------------------------------------------------------------------- */

/* Whether 8 blocks share a head, so that a panel consists of whole runs. */
CONSTEXPR_FN int has_super_blocks(int kind) { return !is_int(kind) && group_blocks(kind, 0) == 8; }
/* Return the number of blocks after each head of a run. */
CONSTEXPR_FN int blocks_per_head(int kind) { return group_blocks(kind, BLOCK); }
/* Return the shared memory for a run, which is up to 8 consecutive blocks of a panel with their heads. */
CONSTEXPR_FN int run_bytes(int kind, int blocks) {
    return blocks * block_bytes(kind) + (blocks + blocks_per_head(kind) - 1) / blocks_per_head(kind) * head_bytes(kind);
}
/* Return the number of float products that a block of 32 inputs adds to an output. */
CONSTEXPR_FN int terms_per_block(int kind) { return scales_per_block(kind) * (1 + has_min(kind)); }

/* For kernels/matmul.h. It reads the first Q8_BYTES of a Q8Block, and pads a tile's rows to avoid bank conflicts. */
enum {
    RUN_BLOCKS = 8,
    MATVEC_THREADS = 512,
    MATMUL_WARPS = 4,
    Q8_BYTES = 48,
    RUN_ROW_BYTES = RUN_BLOCKS * Q8_BYTES + 32
};
CONSTEXPR_FN int has_matvec_kernel(int kind) { return 8 * PANEL * terms_per_block(kind) <= block_bytes(kind); }
/* Scales that are slow to unpack are unpacked once per warp, into shared memory. */
CONSTEXPR_FN int matmul_scales_bytes(int kind) {
    return head_bytes(kind) || terms_per_block(kind) > 1 ? MATMUL_WARPS * RUN_BLOCKS * PANEL * 4 * terms_per_block(kind)
                                                         : 0;
}
CONSTEXPR_FN int matmul_stage_bytes(int kind, int rows) {
    return MATMUL_WARPS * run_bytes(kind, RUN_BLOCKS) + rows * RUN_ROW_BYTES;
}

/* With no more shared memory than this, kernels have compact forms, which fit in 32 KiB and add in the same order. */
enum { COMPACT_SHARED_BYTES = 64 << 10 };
/* Covers the few static words of the kernels that size their dynamic shared memory by the limit. */
enum { STATIC_SMEM_BYTES = 128 };

/* For kernels/prefill.h: a tile's size, and the blocks per stage. The compact form has shorter stages, and stores fewer
 * rows at a time. */
enum { PREFILL_PANELS = 16, PREFILL_ROWS = 64, PREFILL_BLOCKS = 4, COMPACT_BLOCKS = 2, COMPACT_ROWS = 16 };
CONSTEXPR_FN int has_prefill_kernel(int kind) { return !is_float(kind) && terms_per_block(kind) <= 2; }
/* Return the packed size of 32 inputs for PREFILL_ROWS rows. */
CONSTEXPR_FN int packed_bytes(int kind) { return PREFILL_ROWS * (has_min(kind) ? 40 : 36); }
CONSTEXPR_FN int prefill_stage_bytes(int kind, int blocks) {
    return PREFILL_PANELS * run_bytes(kind, blocks) + blocks * packed_bytes(kind);
}
CONSTEXPR_FN int prefill_stages(int kind) { return 3 * prefill_stage_bytes(kind, PREFILL_BLOCKS) <= 99 << 10 ? 3 : 2; }
/* Return the shared memory that multiply_prefill() needs, in its full form or in the compact one. */
CONSTEXPR_FN int prefill_smem(int kind, int compact) {
    const int outputs_bytes = 4 * (compact ? COMPACT_ROWS : PREFILL_ROWS) * (PREFILL_PANELS * PANEL + 8);
    const int stages_bytes = compact ? prefill_stage_bytes(kind, COMPACT_BLOCKS)
                                     : prefill_stages(kind) * prefill_stage_bytes(kind, PREFILL_BLOCKS);
    return stages_bytes > outputs_bytes ? stages_bytes : outputs_bytes;
}

/* The rows of a tile of float weights. A large one converts each weight for four times as many rows. */
enum { PLAIN_ROWS = 32, PLAIN_LARGE_ROWS = 128 };

/* For kernels/kv_pieces.h, on a GPU with `shared_bytes` of shared memory per thread block. */
CONSTEXPR_FN int piece_dims(int shared_bytes) { return shared_bytes < 64 << 10 ? 32 : 64; }
CONSTEXPR_FN int piece_bytes(int shared_bytes) { return 2 * CODE_CHUNK * (piece_dims(shared_bytes) + 8); }
/* Return the size of a rounded query: see write_query(). */
CONSTEXPR_FN int query_bytes(int key_dim, int latent_dim) {
    return 16 + 64 * ((key_dim + 31) / 32 + (latent_dim + 31) / 32);
}

/* Return the shared memory of a warp of clip_heads(), in floats. */
CONSTEXPR_FN int clipped_floats(int head_dim, int state_size) {
    return state_size > head_dim ? (state_size + 3) / 4 * 4 : head_dim;
}

/* For kernels/prefill_attention.h. */
enum { QUERY_TILE = 128, VALUE_TILE = 256, STEPS_BYTES = 8 * CODE_CHUNK };
CONSTEXPR_FN int prefill_stage_pieces(int shared_bytes) {
    const int fit = (shared_bytes - 2 * STEPS_BYTES) / (2 * piece_bytes(shared_bytes));
    return fit >= 4 ? 4 : fit >= 2 ? 2 : 1;
}

/* For kernels/decode_attention.h. */
enum {
    DECODE_HEADS = 8,
    PART_SUMS = 4,
    FUSED_DIM_MAX = 256,
    DECODE_SMEM_BYTES = STEPS_BYTES + DECODE_HEADS * (4 * (CODE_CHUNK + 4) + 2 * (CODE_CHUNK + 8) + 4 * PART_SUMS)
};
CONSTEXPR_FN int fused_smem_bytes(int record_bytes, int widest) {
    return record_bytes + 4 * (4 * FUSED_DIM_MAX + DECODE_HEADS * widest);
}

/* For kernels/narrow.h: the floats between two vectors of n in shared memory, padded to avoid bank conflicts. */
enum { NARROW_ROWS = 8 };
CONSTEXPR_FN int narrow_stride(int n) { return (n + PANEL - 1) / PANEL * PANEL + 4; }

/* For kernels/recurrent.h: the columns of S, and the threads, in a thread block of recur(). */
enum { RECUR_COLUMNS = 32, RECUR_THREADS = 128 };

/* For kernels/routing.h: the static shared memory of route(), and the scratch space of choose() in floats. */
enum { TILING_SMEM_BYTES = 4 * EXPERTS_MAX + STATIC_SMEM_BYTES };
CONSTEXPR_FN int route_floats(int experts, int top_k) { return (3 * experts + PANEL + 2 * top_k + 3) / 4 * 4; }

/* -- arguments ----------------------------------------------------------------------------------------------------- */

typedef struct {          /* a row of the batch */
    const int64_t *pages; /* the sequence's block table */
    uint8_t *state;
    uint8_t *snapshot;
    const float *rotations[4];
    const int32_t *topk_indices; /* the visible positions; null for all */
    int32_t position;
    int32_t first; /* its sequence has `run` consecutive rows, starting at row `first` */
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

/* Scratch space in GPU memory, for rows that do not fit in shared memory. */
typedef struct {
    float *floats; /* [thread blocks][stride]; null if they fit */
    int64_t stride;
} GpuSpill;

/* Add norm(sum) to x if there is a sum, then normalize the result and quantize it to 8 bits. */
typedef struct {
    float *x;              /* [rows][stride] */
    const float *sum;      /* added to x; may be null */
    const float *sum_norm; /* the norm applied to `sum` first; may be null */
    float *kept;           /* receives x plus sum; may be null */
    float *normed;         /* may be null */
    Q8Block *q8;           /* may be null */
    const float *weight;
    const float *bias;
    const int32_t *from; /* indices of the rows of x; null for 0, 1, 2 ... */
    int64_t stride;
    int32_t n;
    int32_t kind;
    int32_t dtype;
    float eps;
    float sum_eps;   /* epsilon of `sum_norm`, and of the norms in a GpuJoin */
    int32_t compact; /* whether weights are not copied to shared memory */
    GpuSpill spill;
} GpuNorm;

/* The product of some rows and one matrix. */
typedef struct {
    Matrix m;
    const Q8Block *q8; /* the quantized rows, if the matrix needs them */
    const float *x;
    float *y;
    /* row strides: of the input in blocks or floats, and of the output in floats */
    int64_t stride;
    int64_t y_stride;
    const uint8_t *packed; /* the rows in the prefill layout: see kernels/prefill.h */
} GpuProduct;

/* An expert's weights. The panels are null if this GPU cannot reach it. */
enum { UP, GATE, DOWN, PARTS_OF_EXPERT };
typedef struct {
    const uint8_t *panels[PARTS_OF_EXPERT];
    const float *bias[PARTS_OF_EXPERT];
    float factor[PARTS_OF_EXPERT];
    int32_t is_in_ram; /* whether those addresses lead to pinned host memory */
} GpuExpert;
/* Of the called experts that are in RAM, the GPU reads some eighths across PCIe, and the CPU computes the others. Return
 * whether the GPU takes the one that has `rank` such experts before it. */
enum { EIGHTHS = 8 };
CONSTEXPR_FN int gpu_takes(int rank, int eighths) {
    return (rank * eighths + EIGHTHS / 2) % EIGHTHS + eighths >= EIGHTHS;
}
/* Some of the rows routed to one expert. Between UP and DOWN they are stored contiguously, from row `begin` on. */
typedef struct __attribute__((aligned(16))) {
    GpuExpert expert;
    int32_t begin;
    int32_t rows; /* 0 for an unused tile */
} GpuTile;
/* The rows of a product, as `count` tiles of at most `rows` rows. */
typedef struct {
    GpuTile *tiles; /* for experts; null for the batch's rows in order */
    /* [count][rows]: each row's input index and output index */
    int32_t *from;
    int32_t *to;
    int32_t count;
    int32_t rows;
} GpuTiles;

/* Replaces the tiles when the batch has a single row: see kernels/matmul.h. */
enum { TOP_K_EXPERTS = 256 };
typedef struct {
    const GpuExpert *experts; /* null if this path is not used */
    float *scores;            /* the scores by which experts are ranked; null for the slices of a dense layer */
    int32_t *by_rank;         /* [top_k]: the selected experts, best first */
    int32_t expert_count;
    int32_t top_k;
} GpuTopK;

enum { PRODUCTS = 6 };
typedef struct {
    GpuProduct of[PRODUCTS]; /* for experts: UP, GATE and DOWN, with the panels in the tiles */
    GpuTiles tiles;
    GpuTopK top_k;
    /* strides between `heads` consecutive matrices like of[0] */
    int64_t panels_stride;
    int64_t x_stride;
    int64_t y_next;
    int32_t rows;
    int32_t heads;
    int32_t first;          /* the first product that this launch computes */
    int32_t panels;         /* per thread block: see matvec() */
    int32_t stages;         /* pipeline stages in shared memory: see matmul() */
    int32_t prefetch_bytes; /* per panel, prefetched into the L2 cache */
    int32_t beside;         /* whether UP and GATE have a launch each, and the two run at the same time */
    /* For a launch of GATE that also produces `inner`, the input of DOWN: */
    int32_t paired; /* whether it computes UP too, or else reads the outputs of the previous launch */
    int32_t activation;
    float limit;
    float alpha;
    uint8_t *inner;
    int64_t inner_bytes;
} GpuProducts;

/* Repacks rows into the layout of the prefill kernels. */
typedef struct {
    const Q8Block *from;
    uint8_t *to;
    GpuTiles tiles; /* without `from`, a tile's rows are those from its `begin` on */
    int64_t bytes;  /* for 32 inputs of a tile */
    int32_t blocks;
    int32_t rows;
} GpuPacking;

typedef struct { /* turns `up` into the input of the down projection */
    float *up;
    const float *gate;
    Q8Block *inner; /* may be null */
    int64_t stride;
    int32_t width;
    int32_t activation;
    float limit;
    float alpha;
} GpuActivation;

/* A relative position bias: see ../attention/relative.h. */
typedef struct {
    float *states; /* [rows][stride] */
    const float *profiles;
    int32_t stride;
    int32_t size;
    int32_t extent; /* 0 without a bias */
    int32_t room;
} GpuBias;

typedef struct {
    /* [rows][..._stride] */
    float *q;
    float *k;
    float *v;
    float *attn_out;    /* [rows][heads][value dim] */
    Q8Block *q8;        /* `attn_out` in 8 bits; may be null */
    const float *gates; /* [rows][gates_stride]; may be null */
    const GpuRow *rows;
    const float *q_norm;
    const float *k_norm;
    const float *key_factors;
    const float *sinks; /* [rows][sinks_stride]; all rows share them if that is 0 */
    GpuBias bias;
    uint8_t *queries; /* see query_of() */
    float *parts;     /* see part_of() */
    int64_t q_stride;
    int64_t k_stride;
    int64_t v_stride;
    int64_t gates_stride;
    int64_t sinks_stride;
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
    int32_t key_inputs; /* latent attention: the dimensions of a query without RoPE, and of the shared key */
    int32_t shared_dim;
    int32_t placed; /* whether place_head() or place_latent() has run */
    int32_t fused;  /* see kernels/decode_attention.h */
    float eps;
    float scale;
    float clip;
    float soft_cap;
    int32_t row_count;
    int32_t first_row; /* of a launch for decode; for prefill, its first tile */
    int32_t tile_rows; /* the most rows and heads of a thread block */
    int32_t tile_heads;
    int32_t chunks;       /* the most that a row sees in decode */
    int32_t stage_pieces; /* a power of two: see kernels/kv_pieces.h */
    int32_t gate_each;    /* values of a head that share a gate */
    int32_t softplus_gate;
    int32_t shares_kv; /* whether an earlier layer has stored the KV entries */
    int32_t tempered;
    int32_t is_sparse; /* whether a kernel has written `rows` */
    int32_t sights;    /* head groups with their own `rows` table; 0 if all heads share one */
    int32_t stages;    /* of pieces in decode: 1 or 2 */
    int32_t ahead;     /* the later positions that a row sees; if there are any, its whole sequence is in the batch */
} GpuAttention;

/* A ring buffer in each sequence's state. Its slots hold two inputs of each recent token, one after the other. */
typedef struct {
    const GpuRow *rows;
    const float *inputs[2]; /* [rows][stride]: those of the batch */
    int64_t strides[2];
    int64_t state_at; /* the byte offset in a sequence's state */
    int32_t widths[2];
    int32_t slots;
    int32_t slot_floats;
} GpuRing;
typedef struct {
    GpuRing of[2];
} GpuRings;

/* A short convolution of a ring's first input: see ../blocks/convolution.h. */
typedef struct {
    GpuRing ring;
    const float *weights; /* [lag][channels] */
    const float *dynamic; /* [rows][dynamic_stride]: [heads][taps]; may be null */
    int32_t dynamic_stride;
    int32_t taps;
} GpuConvolution;

/* Prepares the heads for attention with a relative position bias: see ../attention/relative.h. */
typedef struct {
    GpuAttention of;
    GpuConvolution keys; /* their outputs go to `of.k` and `of.v` */
    GpuConvolution values;
    const float *q_scale;
    const float *state_scale;
    int32_t log_floor;
    float log_alpha;
    float qk_limit;
    float state_limit;
} GpuRelative;

typedef struct { /* the indexer's top-k selection for sparse attention */
    const GpuRow *rows;
    GpuRow *seen;          /* receives the rows as attention reads them */
    float *index_scores;   /* [rows from `row` on][worth_stride] */
    int32_t *topk_indices; /* [rows][(picks + 1) * rate]: positions */
    /* [rows][..._stride] */
    float *k;
    float *q;
    const float *mix; /* null if all heads weigh the same */
    const float *norm;
    const float *q_norm;
    int64_t *pages; /* [heads][rows][selected pages], if each head selects its own blocks */
    /* row strides, then the byte offset of the index keys in a page */
    int64_t k_stride;
    int64_t q_stride;
    int64_t mix_stride;
    int64_t worth_stride;
    int64_t keys_at;
    /* For keys that stand for `rate` tokens: their byte offset in a page, and in GLM-5.3-Flash what they are made of. */
    int64_t pooled_at;
    GpuRing ring;
    const float *pool_bias;
    int32_t heads;
    int32_t dim;
    int32_t rotary_dim;
    int32_t rotary;
    int32_t picks;
    int32_t rate;
    int32_t row;
    int32_t known;     /* whether `topk_indices` is ready */
    int32_t near;      /* recent blocks that are always selected */
    int32_t row_count; /* rows in the batch */
    float eps;
} GpuPicking;

typedef struct {
    GpuNorm norms[3]; /* the router's, and those whose results are stored: for the experts, and for a dense block */
    GpuProduct of[2]; /* the router, and perhaps the gate of a shared expert */
    GpuTopK top_k;
    /* Used with `top_k`: the routing parameters, the routing outputs, and a counter of finished blocks. */
    Routing by;
    float *weights;
    int32_t *chosen;
    int32_t *finished;
    int32_t rows;
    int32_t stored;         /* how many of the last thread blocks compute one of the later norms */
    int32_t rows_per_block; /* if more than 1, the rows are already normalized */
} GpuScoring;
typedef struct {
    const GpuExpert *experts;
    int32_t *chosen;     /* [pairs]; -1 for none */
    const int32_t *rows; /* [pairs]; null if each row has `top_k` pairs */
    GpuTiles to;
    int32_t expert_count;
    int32_t pairs;
    int32_t top_k;
    int32_t ram_eighths; /* see gpu_takes() */
} GpuTiling;
typedef struct {
    const float *scores; /* [rows][stride] */
    float *weights;      /* [rows][most] */
    int64_t stride;
    Routing by;
    GpuTiling tiling;
    int32_t rows;
} GpuRouting;

/* Copies between GPU memory and pinned host memory. */
enum { COPIES = 3 };
typedef struct {
    struct {
        void *to;
        const void *from;
        int64_t bytes;
    } of[COPIES];
} GpuCopies;
/* Converts hidden states between floats and the model's dtype, in which they travel between nodes. */
typedef struct {
    float *floats;       /* [rows][stride] */
    uint8_t *wire;       /* [converted rows][n] */
    const int32_t *rows; /* in pinned host memory: the rows of `floats` that go to the wire */
    int64_t stride;
    int32_t n;
    int32_t dtype;
    int32_t widens; /* whether all rows come from the wire instead */
    int32_t room;
} GpuConversion;
/* Scatters the outputs of experts that ran on the CPU. `from` and `places` are in pinned host memory. */
typedef struct {
    const float *from;
    const int32_t *places;
    float *to;
    int64_t stride;
} GpuScatter;

/* Prepares the experts' input if it is not the normalized hidden state, but a narrower projection of it, or the hidden
 * state times the routing weight. */
typedef struct {
    const float *x;
    float *to; /* [rows][stride] */
    Q8Block *q8;
    float *weights; /* [rows], reset to 1; may be null */
    int64_t stride;
    int32_t n;
    int32_t dtype;
} GpuGiving;

/* The sum that ends a layer, fused with the next layer's first norm. */
typedef struct {
    GpuNorm to;
    const float *residual; /* [rows][to.stride] */
    const float *outputs;  /* [rows][most][stride] */
    const float *weights;
    const int32_t *chosen; /* null in a dense layer */
    int64_t stride;        /* of `outputs` */
    float *added;          /* [rows][stride]: the summed output of narrow experts; may be null */
    /* [rows][to.stride] and [rows][PANEL]; each may be null */
    const float *dense;
    const float *share;
    /* each may be null */
    const float *dense_norm;
    const float *experts_norm;
    const float *out_norm;
    int32_t most;
    int32_t dtype;
    float scale;
    int32_t only_sums; /* whether `to.x` receives the plain sum, without the residual */
} GpuJoin;

/* A hyper-connection: see kernels/streams.h. */
typedef struct {
    float *streams; /* [rows][count][hidden] */
    float *weights; /* [rows][weights_stride]: see connection_weights() */
    float *x;       /* [rows][hidden]: the sublayer's input, or its output */
    /* for gated hyper-connections, like `streams` */
    float *normed;
    Q8Block *q8; /* `normed` in 8 bits; may be null */
    float *gates;
    const float *base;
    const float *scale;
    int32_t count;
    int32_t hidden;
    int32_t weights_stride;
    int32_t outputs; /* the weights that a matrix has computed */
    int32_t rounds;
    int32_t dtype;
    int32_t is_gated;
    float floor;
    float eps;
    int32_t room;
} GpuStreams;
typedef struct {
    GpuStreams of;
    GpuRing ring; /* the convolution's inputs, and the token ids */
    const float *key_norm;
    const float *stream_norm;
    const float *taps_norm;
    const float *conv_weight;
    int32_t size;
    int32_t tap_count;
} GpuNgrams;

/* Attention residuals: see ../blocks/residuals.h. */
enum { MIXED_INPUTS = 3 };
typedef struct {
    float *sums;     /* [rows][count][hidden] */
    float *previous; /* [rows][loop_blocks][hidden] */
    /* The inputs of a layer that one launch computes. `query` and `norm` may be null. */
    struct {
        const float *query;
        const float *message_query;
        const float *norm;
    } inputs[MIXED_INPUTS];
    GpuNorm to; /* [inputs][rows], and [2] more for a mix and its message. `x` is before the norm, and may be null */
    /* [inputs][rows][2][hidden]: the mix and the message, and the logits of their gates */
    const float *pairs;
    const float *gates;
    GpuConvolution outputs; /* of one half of a layer */
    int32_t count;
    int32_t hidden;
    int32_t loop_blocks;
    /* For mix_sums(), the number of finished sums. For write_sums(), the sum that it finishes, or -1. For
     * restart_loop(), the loop's input. */
    int32_t block;
    int32_t dtype;
    /* For mix_sums(): `pieces` warps each have `piece` floats of shared memory, from byte `pieces_at` on. */
    int32_t pieces;
    int32_t piece;
    int32_t pieces_at;
} GpuSums;

typedef struct {
    float *q;
    float *k;
    float *v;
    float *convolved; /* [rows][channels]: q, k and v after the convolution */
    float *decay;
    float *beta;
    float *attn_out;
    Q8Block *q8; /* `attn_out` in 8 bits; may be null */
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
    /* byte offsets in a sequence's state */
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
    float decay_floor;
    GpuSpill spill;
} GpuRecurrence;

/* The input of a drafter's first matrix: see kernels/tokens/draft_input.h. Each of the norms may be null. */
typedef struct {
    Matrix embedding;
    const int32_t *tokens;    /* [rows] */
    const float *hidden;      /* [rows][hidden_stride]: all streams of the tokens before them */
    float *to;                /* [rows][streams][stride]: an embedding, followed by one stream */
    const float *final_norm;  /* of the model that has computed `hidden` */
    const float *hidden_norm; /* [streams][inputs of the embedding] */
    const float *embedding_norm;
    int64_t hidden_stride;
    int64_t stride;
    float embedding_scale;
    float eps;
} GpuDraftInput;
/* How to sample one row: see ../sampling.h. */
typedef struct {
    uint64_t stream;
    int32_t top_k;
    float sharpness;  /* 1 / temperature; 0 is greedy */
    float top_p_odds; /* p / (1 - p), or -1 without that filter */
    float least_score;
    int32_t first_adjustment;
    int32_t adjustments;
} GpuDraw;
enum { UNDECIDED = -3 }; /* in place of a token */
typedef struct {
    float *logits;                 /* [rows][stride] */
    const GpuDraw *rows;           /* in pinned host memory */
    const Adjustment *adjustments; /* likewise */
    int32_t *tokens;
    /* For draft tokens, which are never UNDECIDED: receives their probabilities at temperature 1. Otherwise null. */
    float *confidences;
    int64_t stride;
    int32_t count; /* of each row's logits */
    int32_t room;
} GpuDraws;
