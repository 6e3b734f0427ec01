/* Launches matrix multiplications and norms on a GPU: picks the kernel, and sizes its grid and shared memory. */
#pragma once
#include "gpu_host/launches.h"

enum { FEW_ROWS = 32 }; /* up to this size, a pass is a chain of short kernels and launch overhead matters */

static int64_t dynamic_smem_max(const Gpu *c) { return c->driver.shared_bytes - STATIC_SMEM_BYTES; }
/* Return the shared memory per thread block if all `blocks` are to be resident at once, with at most `most` per
 * multiprocessor. */
static int64_t smem_share(const Gpu *c, int64_t blocks, int most) {
    const int64_t each = (blocks + c->driver.multiprocessors - 1) / c->driver.multiprocessors;
    return (c->driver.shared_bytes + 1024) / (each < most ? each : most) - 1024;
}
static int has_little_smem(const Gpu *c) { return c->driver.shared_bytes <= COMPACT_SHARED_BYTES; }
static int must_take_large_tiles(const Gpu *c, int rows) {
    return c->driver.large_tiles_rows && rows >= c->driver.large_tiles_rows;
}

/* Return the rows per tile, which also selects the kernel, for matrices like `m` with `rows` rows each and `panels`
 * panels in total. */
static int tile_rows(const Gpu *c, const Matrix *m, int rows, int64_t panels) {
    const int multiprocessors = (int)c->driver.multiprocessors;
    if (is_float(m->kind)) {
        return rows == 1 ? 1 : rows > FEW_ROWS && m->kind != FP8 && m->inputs % 4 == 0 ? PLAIN_ROWS : 16;
    }
    const int fills_gpu = 2 * panels * divide_up(rows, PREFILL_ROWS) >= PREFILL_PANELS * multiprocessors;
    const int would_spill = c->driver.few_registers && !c->driver.cooperative_matrices;
    if (rows > 16 && has_prefill_kernel(m->kind) && !would_spill && (fills_gpu || must_take_large_tiles(c, rows)) &&
        prefill_smem(m->kind, has_little_smem(c)) <= c->driver.shared_bytes) {
        return PREFILL_ROWS;
    }
    /* Smaller tiles finish sooner, as long as multiprocessors are idle. */
    int size = 4;
    while (size < 16 && size < rows && panels * divide_up(rows, size) > 8 * multiprocessors) {
        size *= 2;
    }
    return size;
}

/* Repack rows into the layout that multiply_prefill() reads. */
static const uint8_t *pack_gpu(Gpu *c, int use, const GpuProducts *all, const GpuProduct *of) {
    const int blocks = blocks_of(of->m.inputs);
    const int64_t bytes = packed_bytes(of->m.kind);
    room_for_use(c, use, all->tiles.count * bytes * blocks);
    GpuPacking packing = {of->q8, AT(uint8_t, use), all->tiles, bytes, blocks, all->rows};
    if (all->first == DOWN) {
        packing.tiles.from = 0;
    }
    launch_kernel(c, PACK, blocks, all->tiles.count, 1, 256, 0, &packing);
    return packing.to;
}
static int kernel_for(const GpuProduct *of, int count, int kernel) {
    int kind = of->m.kind;
    for (int i = 1; i < count; i++) {
        kind = of[i].m.kind == kind ? kind : MIXED_KINDS;
    }
    return GENERAL + kind * OF_KIND + kernel;
}
/* Reading a weight takes about as long as multiplying four rows by it. */
static void expect_products(const Gpu *c, const GpuProducts *all, int count) {
    int64_t weights = 0;
    for (const GpuProduct *of = all->of + all->first; of < all->of + all->first + count; of++) {
        weights += (int64_t)of->m.inputs * of->m.outputs * greater_of(1, all->heads);
    }
    expect_work(c, weights * all->tiles.count * greater_of(4, all->tiles.rows));
}
/* Launch matvec(). Returns 0 if the matrices are too large for it. */
static int launch_matvec(Gpu *c, GpuProducts *all, int count, int panels) {
    enum { PANELS_MAX = 6 }; /* panels times rows per multiprocessor */
    int blocks = 0;
    int64_t smem = 0;
    all->panels = divide_up(panels, (int)c->driver.multiprocessors);
    for (const GpuProduct *of = all->of; of < all->of + count; of++) {
        const int64_t runs = divide_up(of->m.inputs, RUN_BLOCKS * BLOCK);
        if (!has_matvec_kernel(of->m.kind)) {
            return 0;
        }
        blocks += divide_up(panels_of(of->m.outputs), all->panels);
        update_max(&smem, runs * (all->panels * run_bytes(of->m.kind, RUN_BLOCKS) + RUN_BLOCKS * (int)sizeof(Q8Block)));
    }
    if (all->panels * all->rows > PANELS_MAX || smem * all->rows > c->driver.shared_bytes) {
        return 0;
    }
    if (all->panels == 1) { /* reserve enough that no multiprocessor takes more than its share of blocks */
        update_max(&smem, c->driver.shared_bytes / (all->rows + 1));
    }
    launch_kernel(c, kernel_for(all->of, count, MATVEC), blocks, all->rows, 1, MATVEC_THREADS / (all->rows > 2 ? 2 : 1),
                  smem, all);
    return 1;
}
/* Return the shared memory of matmul() with this many stages. */
static int matmul_smem(const GpuProducts *all, int count, int stages) {
    int most = 0;
    for (int i = all->first; i < all->first + count; i++) {
        const int kind = all->of[i].m.kind;
        at_least_int(&most, matmul_scales_bytes(kind) + stages * matmul_stage_bytes(kind, all->tiles.rows));
    }
    return most;
}
static void launch_matmul(Gpu *c, GpuProducts *all, int count, int widest, int panels) {
    enum { PREFETCH_BYTES = 128 << 10 }; /* of the L2 cache, for each multiprocessor */
    const GpuProduct *of = all->of + all->first;
    const int launches = all->beside ? 2 : 1;
    const int64_t blocks = (int64_t)divide_up(panels, MATMUL_WARPS) * all->tiles.count * launches;
    int stage_bytes = 0;
    int scales_bytes = 0;
    int runs = 0;
    for (int i = 0; i < count; i++) {
        at_least_int(&stage_bytes, matmul_stage_bytes(of[i].m.kind, all->tiles.rows));
        at_least_int(&scales_bytes, matmul_scales_bytes(of[i].m.kind));
        at_least_int(&runs, divide_up(of[i].m.inputs, RUN_BLOCKS * BLOCK));
    }
    /* One stage is always being filled, unless all runs fit at once. The kernels use 512 bytes themselves. */
    const int fit = (int)((smem_share(c, blocks, all->tiles.rows == 4 ? 5 : 4) - 512 - scales_bytes) / stage_bytes);
    all->stages = fit >= runs ? runs + 1 : greater_of(2, least_of_two(fit, all->tiles.tiles ? 4 : 8));
    if (all->top_k.experts) { /* the UP and DOWN kernels are resident at the same time */
        all->stages = least_of_two(all->stages, greater_of(4, runs - 4));
    }
    /* In the compact form, copies and products take turns. Vulkan's copies are synchronous, so it loses nothing there. */
    const int is_vulkan = c->driver.compiled_bytes > 0;
    if (is_vulkan || matmul_smem(all, count, least_of_two(all->stages, runs)) > c->driver.shared_bytes - 512) {
        all->stages = 1;
    }
    const int may_read_ram = all->top_k.experts && c->pass->ram_eighths; /* a prefetch could cross PCIe twice */
    all->prefetch_bytes = all->tiles.tiles || may_read_ram
                              ? 0
                              : (int)(PREFETCH_BYTES * c->driver.multiprocessors / (blocks * MATMUL_WARPS) / 16 * 16);
    const int kernel = all->top_k.experts ? MATMUL_TOP_K : all->tiles.rows == 4 ? MATMUL_4 : MATMUL_16;
    const int matrices = all->heads ? all->heads : all->inner ? 1 : count;
    expect_products(c, all, count);
    launch_kernel(c, kernel_for(of, count, kernel), divide_up(widest, all->paired ? 2 : MATMUL_WARPS), all->tiles.count,
                  matrices, 32 * MATMUL_WARPS, matmul_smem(all, count, least_of_two(all->stages, runs)), all);
}
static void launch_prefill(Gpu *c, GpuProducts *all, int count, int widest) {
    GpuProduct *of = all->of + all->first;
    for (int i = 0; i < count; i++) {
        if (!of[i].packed) {
            of[i].packed = i && of[i].q8 == of[i - 1].q8 ? of[i - 1].packed : pack_gpu(c, PACKED + i, all, of + i);
        }
    }
    all->stages = has_little_smem(c) ? 1 : prefill_stages(of->m.kind);
    expect_products(c, all, count);
    launch_kernel(c, kernel_for(of, count, TILES_PREFILL), divide_up(widest, PREFILL_PANELS / (all->inner ? 2 : 1)),
                  all->tiles.count, all->inner ? 1 : count, 256, prefill_smem(of->m.kind, has_little_smem(c)), all);
}
/* Launch multiply_narrow(). Returns 0 if the matrices do not suit it. */
static int launch_narrow(Gpu *c, GpuProducts *all, int count, int widest, int panels) {
    const GpuProduct *of = all->of + all->first;
    const int64_t vector_bytes = 4 * narrow_stride(of->m.inputs);
    const int fitting_rows = (int)(c->driver.shared_bytes / vector_bytes) - 4;
    int suits = !all->tiles.tiles && !all->heads && all->rows <= FEW_ROWS && fitting_rows > 0 &&
                2 * panels <= c->driver.multiprocessors && of->m.kind != FP8 && of->m.inputs % 4 == 0;
    for (int i = 0; i < count; i++) {
        suits &= of[i].m.group >= of[i].m.inputs;
    }
    if (!suits) {
        return 0;
    }
    all->tiles.count = divide_up(all->rows, least_of_two(fitting_rows, NARROW_ROWS));
    all->tiles.rows = divide_up(all->rows, all->tiles.count);
    expect_products(c, all, count);
    launch_kernel(c, kernel_for(of, 1, PLAIN_NARROW), widest * PANEL / 4, all->tiles.count, count, 512,
                  (4 + all->tiles.rows) * vector_bytes, all);
    return 1;
}
static void launch_plain(Gpu *c, GpuProducts *all, int count, int widest) {
    const GpuProduct *of = all->of + all->first;
    const int64_t input_bytes = PANEL * float_bytes(of->m.kind);
    all->stages = has_little_smem(c) ? 2 : all->tiles.rows >= PLAIN_ROWS ? 3 : 4;
    /* PLAIN_1 keeps a whole row in shared memory. Where that does not fit, PLAIN_16 adds in the same order. */
    const int64_t row_smem = least_of_two(all->stages * 256, of->m.inputs) * input_bytes + 4 * padded(of->m.inputs);
    const int tiles = all->tiles.count;
    const int matrices = all->heads ? all->heads : count;
    expect_products(c, all, count);
    if (all->tiles.rows >= PLAIN_ROWS) {
        const int kernel = all->tiles.rows == PLAIN_ROWS ? PLAIN_PREFILL : PLAIN_LARGE;
        launch_kernel(c, kernel_for(of, 1, kernel), divide_up(widest, 4), tiles, matrices, 256,
                      all->stages * (all->tiles.rows * 36 * 4 + 4 * 33 * input_bytes), all);
    } else if (all->tiles.rows == 1 && row_smem <= c->driver.shared_bytes) {
        launch_kernel(c, kernel_for(of, 1, PLAIN_1), widest, tiles, matrices, 256, row_smem, all);
    } else {
        launch_kernel(c, kernel_for(of, 1, PLAIN_16), widest, tiles, matrices, 256,
                      least_of_two(all->stages * 128, of->m.inputs) * input_bytes + 16 * 512, all);
    }
}
/* Return whether products that suit tiles of PLAIN_ROWS still give every multiprocessor work with large tiles. */
static int suits_large_plain_tiles(const Gpu *c, const GpuProducts *all, int count, int panels) {
    enum { SMEM_BYTES = 80 << 10 };
    const int fills_gpu = (int64_t)panels * (all->rows / PLAIN_LARGE_ROWS) >= 4 * c->driver.multiprocessors;
    int suits = c->driver.shared_bytes >= SMEM_BYTES && !c->driver.few_registers &&
                (fills_gpu || must_take_large_tiles(c, all->rows));
    for (const GpuProduct *of = all->of + all->first; of < all->of + all->first + count; of++) {
        suits &= of->m.group >= of->m.inputs;
    }
    return suits;
}
/* Launch `count` products with the same input width together, starting at all->first. Experts come with their tiles. */
static void launch_products(Gpu *c, GpuProducts *all, int count) {
    const GpuProduct *of = all->of + all->first;
    int widest = 0;
    int panels = 0;
    for (int i = 0; i < count; i++) {
        at_least_int(&widest, panels_of(of[i].m.outputs));
        panels += panels_of(of[i].m.outputs) * greater_of(1, all->heads);
    }
    if (!all->tiles.count) {
        const int small = all->heads || all->inner || all->rows <= FEW_ROWS;
        all->tiles.rows = least_of_two(tile_rows(c, &of->m, all->rows, panels), small ? 16 : PREFILL_ROWS);
        if (is_float(of->m.kind) && all->tiles.rows == PLAIN_ROWS && suits_large_plain_tiles(c, all, count, panels)) {
            all->tiles.rows = PLAIN_LARGE_ROWS;
        }
        all->tiles.count = divide_up(all->rows, all->tiles.rows);
    }
    if (is_float(of->m.kind)) {
        if (!launch_narrow(c, all, count, widest, panels)) {
            launch_plain(c, all, count, widest);
        }
    } else if (all->tiles.rows == PREFILL_ROWS) {
        launch_prefill(c, all, count, widest);
    } else if (all->tiles.tiles || all->top_k.experts || all->heads || all->inner || all->beside ||
               !launch_matvec(c, all, count, panels)) {
        launch_matmul(c, all, count, widest, panels);
    }
}

static GpuProduct product_gpu(const Matrix *m, const float *x, int64_t stride, const Q8Block *q8, float *y) {
    return (GpuProduct){*m, q8, x, y, stride, padded(m->outputs)};
}
/* Describe a product whose input is the normalized hidden states. */
static GpuProduct of_normed(Gpu *c, const Matrix *m, float *y) {
    return product_gpu(m, AT(float, NORMED), padded(c->model->hidden), AT(Q8Block, Q8), y);
}
static int takes_q8(const Matrix *m) { return !is_float(m->kind) && !m->perm; }
/* Prepare the input of a launch's i-th product, quantizing it unless `q8` already holds a suitable copy. */
static GpuProduct with_inputs(Gpu *c, GpuProduct of, int i, int rows) {
    const int blocks = blocks_of(of.m.inputs);
    if (is_float(of.m.kind)) {
        return of;
    }
    if (of.m.perm || !of.q8) {
        room_for_use(c, Q8_ORDERED + i, (int64_t)sizeof(Q8Block) * rows * blocks);
        const GpuRounding rounding = {of.x, of.m.perm, AT(Q8Block, Q8_ORDERED + i), of.stride, of.m.inputs, 0};
        launch_kernel(c, ROUND, rows, divide_up(blocks, 8), 1, 256, 0, &rounding);
        of.q8 = rounding.to;
    }
    of.stride = blocks;
    return of;
}
/* Multiply the same rows by several matrices. Each weight format takes one launch, except that with few rows all
 * quantized formats share one, if that kernel is loaded. */
static void multiply_gpu(Gpu *c, const GpuProduct *of, int count, int rows) {
    const int mixes = rows <= FEW_ROWS && c->kernels[GENERAL + MIXED_KINDS * OF_KIND];
    for (int kind = 0; kind <= MIXED_KINDS; kind++) {
        GpuProducts all;
        int n = 0;
        for (int i = 0; i < count; i++) {
            if (!of[i].m.outputs || kind != (mixes && !is_float(of[i].m.kind) ? MIXED_KINDS : of[i].m.kind)) {
                continue;
            }
            if (!n) {
                all = (GpuProducts){.rows = rows};
            }
            all.of[n++] = with_inputs(c, of[i], i, rows);
        }
        if (n) {
            launch_products(c, &all, n);
        }
    }
}
/* Multiply each of a row's `heads` parts by its own matrix. */
static void multiply_heads_gpu(Gpu *c, const Matrix *m, int heads, const float *x, int64_t stride, int rows, float *y,
                               int64_t y_stride) {
    const int64_t blocks = blocks_of(m->inputs);
    GpuProducts all = {.rows = rows,
                       .heads = heads,
                       .panels_stride = matrix_bytes(m),
                       .x_stride = is_float(m->kind) ? stride : blocks,
                       .y_next = y_stride};
    all.of[0] = (GpuProduct){*m, AT(Q8Block, Q8_ON), x, y, heads * all.x_stride, heads * y_stride};
    if (!is_float(m->kind)) {
        const GpuRounding rounding = {x, 0, AT(Q8Block, Q8_ON), stride, m->inputs, 0};
        launch_kernel(c, ROUND, rows * heads, divide_up((int)blocks, 8), 1, 256, 0, &rounding);
    }
    launch_products(c, &all, 1);
}

/* -- norms --------------------------------------------------------------------------------------------------------- */

/* A thread handles four elements of a row. With many rows, blocks are smaller so that several fit on a
 * multiprocessor. */
static int row_threads(int n, int rows) { return least_of_two(divide_up(n, 128) * 32, rows > FEW_ROWS ? 256 : 768); }
/* Return the shared memory for `floats` of scratch space. If that is too much, return 0, and set `spill` to GPU memory
 * for `blocks` thread blocks: see with_scratch(). */
static int64_t scratch_smem(Gpu *c, GpuSpill *spill, int64_t blocks, int64_t floats) {
    if (!has_little_smem(c) || 4 * floats <= dynamic_smem_max(c)) {
        return 4 * floats;
    }
    room_for_use(c, SPILLED, 4 * blocks * floats);
    *spill = (GpuSpill){AT(float, SPILLED), floats};
    return 0;
}
/* Choose where a norm keeps each row's `vectors` and its weights, and return the shared memory that this takes. */
static int64_t fit_norm(Gpu *c, GpuNorm *norm, int rows, int vectors) {
    norm->compact = has_little_smem(c) && 4 * (vectors + 1) * norm->stride > dynamic_smem_max(c);
    return scratch_smem(c, &norm->spill, rows, (vectors + !norm->compact) * norm->stride);
}
static void launch_norm(Gpu *c, const GpuNorm *norm, int rows) {
    GpuNorm fitted = *norm;
    const int64_t smem = fit_norm(c, &fitted, rows, 1);
    launch_kernel(c, NORM, rows, 1, 1, row_threads(norm->n, rows), smem, &fitted);
}
static GpuNorm norm_of(Gpu *c, const float *weight, const float *bias, int dtype) {
    const Model *m = c->model;
    return (GpuNorm){.x = AT(float, IN_X),
                     .normed = AT(float, NORMED),
                     .q8 = AT(Q8Block, Q8),
                     .weight = weight,
                     .bias = bias,
                     .stride = padded(m->hidden),
                     .n = m->hidden,
                     .kind = m->norm_kind,
                     .dtype = dtype,
                     .eps = m->norm_eps,
                     .sum_eps = m->out_norm_eps};
}
/* Normalize rows of any width in place. */
static void norm_gpu(Gpu *c, float *x, int64_t stride, int n, const float *weight, int rows) {
    const GpuNorm norm = {.x = x,
                          .normed = x,
                          .weight = weight,
                          .stride = stride,
                          .n = n,
                          .kind = RMS,
                          .dtype = F32,
                          .eps = c->model->qk_norm_eps};
    launch_norm(c, &norm, rows);
}
