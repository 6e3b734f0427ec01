/* Launches the attention kernels for rows whose Q, K and V have been projected. */
#pragma once
#include "gpu_host/products.h"

/* Return the batch's highest position, rounded up. Launches may depend only on this rounded value, so that graphs can
 * be reused: see forward_with_graph(). A context of one chunk has its own value, because it saves a kernel. */
static int last_of(const Workspace *b) {
    enum { GRAPH_POSITIONS = 256 };
    int last = 0;
    for (int r = 0; r < b->count; r++) {
        at_least_int(&last, b->rows[r].position);
    }
    return last | (last < CODE_CHUNK ? CODE_CHUNK - 1 : GRAPH_POSITIONS - 1);
}
/* Count the consecutive rows of one sequence, starting at row r. */
static int run_at(const Workspace *b, int r) {
    const Row *first = b->rows + r;
    int run = 1;
    while (r + run < b->count && first[run].pages == first->pages && first[run].position == first->position + run) {
        run++;
    }
    return run;
}
/* Whether any sequence has more than one row. */
static int has_runs(const Workspace *b) {
    int r = 0;
    while (r < b->count && run_at(b, r) == 1) {
        r++;
    }
    return r < b->count;
}

/* Store the batch's rows in one or two ring buffers of the same width, after all kernels that read earlier rows there.
 * `other` may be null. */
static void store_rings_gpu(Gpu *c, const GpuRing *ring, const GpuRing *other, int rows) {
    const GpuRings rings = {{*ring, other ? *other : *ring}};
    launch_kernel(c, STORE_RING, divide_up(ring->widths[0] + ring->widths[1], 256), rows, other ? 2 : 1, 256, 0,
                  &rings);
}

static int key_dim_of(const GpuAttention *a) { return a->latent ? a->head_dim - a->value_dim : a->head_dim; }
static int query_bytes_of(const GpuAttention *a) { return query_bytes(key_dim_of(a), a->latent ? a->value_dim : 0); }

static int place_smem(const GpuAttention *a) {
    return a->latent ? 4 * a->head_dim : 4 * 8 * greater_of(a->head_dim, a->value_dim);
}
/* Prepare all rows' queries, and store their keys and values in the KV cache. */
static void place_gpu(Gpu *c, GpuAttention *a) {
    if (c->model->kv_dtype != F32) {
        room_for_use(c, QUERIES, (int64_t)a->row_count * a->heads * query_bytes_of(a));
        a->queries = AT(uint8_t, QUERIES);
    }
    if (a->latent) {
        launch_kernel(c, PLACE_LATENT, 1 + a->heads, a->row_count, 1, 32, place_smem(a), a);
    } else {
        launch_kernel(c, PLACE, divide_up(a->heads + 2 * a->kv_heads, 8), a->row_count, 1, 256, place_smem(a), a);
    }
    a->placed = 1;
}

/* Return the SHARED_BYTES that the attention kernels were compiled with, which sets the size of their pieces. */
static int compiled_shared_bytes(const Gpu *c) {
    return (int)(c->driver.compiled_bytes ? c->driver.compiled_bytes : c->driver.shared_bytes);
}

/* Return the multiply-adds of `queries` that each see up to `last` + 1 positions. */
static int64_t work_of_queries(const GpuAttention *a, int64_t queries, int last) {
    const int seen = a->window ? least_of_two(last + 1, abs(a->window) + a->ahead + CODE_CHUNK) : last + 1;
    return queries * seen * (a->head_dim + a->value_dim);
}
static void expect_attention(const Gpu *c, const GpuAttention *a, int64_t queries, int last) {
    expect_work(c, work_of_queries(a, queries, last));
}
/* Return how many of `tiles` one launch may have, so that a display's watchdog does not reset the GPU. A tile has
 * `parts` thread blocks. Every multiprocessor gets as many blocks, because fewer would not end sooner. */
static int tiles_per_launch(const Gpu *c, int tiles, int parts, int64_t block_work) {
    if (!c->driver.attention_work_max) {
        return tiles;
    }
    const int64_t rounds = c->driver.attention_work_max / block_work;
    const int64_t fitting = (rounds ? rounds : 1) * c->driver.multiprocessors / parts;
    return fitting < tiles ? greater_of(1, (int)fitting) : tiles;
}
static void attend_prefill_gpu(Gpu *c, const Workspace *b, GpuAttention *a, int last) {
    const int shared_bytes = compiled_shared_bytes(c);
    const int group = a->heads / a->kv_heads;
    a->tile_heads = least_of_two(group, QUERY_TILE);
    a->tile_rows = a->is_sparse ? 1 : QUERY_TILE / a->tile_heads; /* sparse rows see different positions */
    int tiles = 0;
    for (int r = 0, run; r < b->count; r += run) {
        run = run_at(b, r);
        tiles += divide_up(run, a->tile_rows);
    }
    const int parts = a->kv_heads * divide_up(group, a->tile_heads) * divide_up(a->value_dim, VALUE_TILE);
    const int smem_bytes = 2 * (prefill_stage_pieces(shared_bytes) * piece_bytes(shared_bytes) + STEPS_BYTES);
    const int64_t block_work = work_of_queries(a, QUERY_TILE, last);
    const int at_once = tiles_per_launch(c, tiles, parts, block_work);
    for (a->first_row = 0; a->first_row < tiles; a->first_row += at_once) {
        const int some = least_of_two(at_once, tiles - a->first_row);
        expect_work(c, block_work * parts * some);
        launch_kernel(c, ATTEND_PREFILL, parts, some, 1, 256, smem_bytes, a);
    }
}

/* Return the shared memory of attend_decode() without its pieces. */
static int decode_own_bytes(const Gpu *c, const GpuAttention *a, int fused) {
    const int record = record_bytes(c->model->kv_dtype, key_dim_of(a), a->value_dim);
    return DECODE_SMEM_BYTES + DECODE_HEADS * query_bytes_of(a) +
           (fused ? fused_smem_bytes(record, greater_of(a->head_dim, a->value_dim)) : 0);
}
/* Return the least shared memory with which attend_decode() runs. Its compact form has a single stage. */
static int decode_least_bytes(const Gpu *c, const GpuAttention *a, int fused) {
    return decode_own_bytes(c, a, fused) + (has_little_smem(c) ? 1 : 2) * piece_bytes(compiled_shared_bytes(c));
}
/* Whether attend_decode() can prepare Q, K and V itself. */
static int can_fuse(const Gpu *c, const GpuAttention *a) {
    return c->model->kv_dtype != F32 && a->row_count <= FEW_ROWS && !a->latent &&
           greater_of(a->head_dim, a->value_dim) <= FUSED_DIM_MAX &&
           decode_least_bytes(c, a, 1) <= c->driver.shared_bytes;
}
static void attend_decode_gpu(Gpu *c, GpuAttention *a, int last) {
    enum { PARTS_BYTES_MAX = 64 << 20 }; /* limits how many rows run at a time */
    enum { MERGE_THREAD_BYTES = 4 * 36 };
    const int all = last / CODE_CHUNK + 1;
    const int group = a->heads / a->kv_heads;
    a->chunks = a->window ? least_of_two(all, divide_up(abs(a->window) - 1 + a->ahead, CODE_CHUNK) + 1) : all;
    a->fused = can_fuse(c, a);
    /* Fewer heads per block finish sooner, and more heads share their KV reads. */
    const int is_small = a->kv_heads * divide_up(group, 4) * a->chunks * a->row_count <= c->driver.multiprocessors;
    a->tile_heads = is_small ? 4 : DECODE_HEADS;
    const int parts = a->kv_heads * divide_up(group, a->tile_heads);

    const int shared_bytes = compiled_shared_bytes(c);
    const int own_bytes = decode_own_bytes(c, a, a->fused);
    const int dims = piece_dims(shared_bytes);
    const int pieces = divide_up(key_dim_of(a), dims) + (1 + a->latent) * divide_up(a->value_dim, dims);
    const int64_t fit =
        (smem_share(c, (int64_t)parts * a->chunks * a->row_count, 2) - own_bytes) / piece_bytes(shared_bytes);
    for (a->stage_pieces = 1; 2 * a->stage_pieces < pieces && least_of_two(pieces, 4 * a->stage_pieces) <= fit;) {
        a->stage_pieces *= 2;
    }
    a->stages = own_bytes + 2 * piece_bytes(shared_bytes) <= c->driver.shared_bytes ? 2 : 1;
    const int smem_bytes = own_bytes + least_of_two(pieces, a->stages * a->stage_pieces) * piece_bytes(shared_bytes);

    const int64_t row_bytes = 4 * (int64_t)a->heads * a->chunks * (PART_SUMS + a->value_dim);
    const int at_once = least_of_two(a->row_count, greater_of(1, (int)(PARTS_BYTES_MAX / row_bytes)));
    room_for_use(c, PARTS_OF, at_once * row_bytes);
    a->parts = AT(float, PARTS_OF);
    const int fitting_warps = (int)(dynamic_smem_max(c) / (32 * MERGE_THREAD_BYTES));
    const int threads = 32 * least_of_two(least_of_two(8, fitting_warps), divide_up(a->chunks, 8));
    for (a->first_row = 0; a->first_row < a->row_count; a->first_row += at_once) {
        const int rows = least_of_two(at_once, a->row_count - a->first_row);
        expect_attention(c, a, (int64_t)parts * rows * DECODE_HEADS, last);
        launch_kernel(c, ATTEND_DECODE, parts, a->chunks, rows, 256, smem_bytes, a);
        if (a->chunks > 1 || !a->fused) {
            launch_kernel(c, MERGE_CHUNKS, divide_up(a->value_dim, 32), a->heads, rows, threads,
                          MERGE_THREAD_BYTES * threads, a);
        }
    }
}

/* Attention for all rows, whose positions are at most `last`. Unless can_fuse(), place_gpu() must have run. */
static void attend_gpu(Gpu *c, const Workspace *b, GpuAttention *a, int last) {
    if (c->model->kv_dtype == F32) {
        expect_attention(c, a, (int64_t)a->heads * b->count * DECODE_HEADS, last); /* heads share no reads */
        launch_kernel(c, ATTEND_FLOATS, a->heads, b->count, 1, 256, 0, a);
    } else if (b->count > FEW_ROWS && !c->driver.few_registers) {
        attend_prefill_gpu(c, b, a, last);
    } else {
        attend_decode_gpu(c, a, last);
    }
}
