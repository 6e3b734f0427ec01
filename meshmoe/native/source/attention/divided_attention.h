/* Integer attention for batches with too few tiles to keep all threads busy, above all for decoding.
 *
 * A chunk's exact sums depend on no other chunk. So the threads first compute the chunks of all tiles in any order, and
 * then add them to the outputs in the order of attend_integers(), which gives the same bits. A long context takes
 * several such waves, so that the sums stay in the cores' caches. */
#pragma once
#include "attention/integer_attention.h"

enum { SLICE = 4 * COLUMNS }; /* the dimensions of one query's output that a thread adds up at a time */

/* A slice of an output, over the chunks so far. */
typedef struct {
    _Alignas(64) float out[SLICE];
    Softmax softmax;
} OutputSlice;
/* The slices of a tile whose chunks continue in the next wave. */
typedef OutputSlice UnfinishedTile[TILE_QUERIES * HEAD_MAX / SLICE];

/* The chunks are numbered through all tiles. */
typedef struct {
    const LayerContext *of;
    const int *starts; /* [tiles + 1]: each tile's first chunk */
    int queries;       /* of the largest tile */
    int slices;        /* per query */
    int begin;         /* the wave's first chunk */
    int end;
    int first_tile;                    /* the tile of the first chunk */
    OutputSlice *earlier;              /* from the previous wave, for that tile */
    OutputSlice *later;                /* for the next wave */
    ChunkWeights *weights;             /* [chunks of the wave][queries, padded] */
    float *sums;                       /* [chunks of the wave][queries][value dim, padded] */
    int ranges;                        /* of consecutive chunks: one for each thread */
    _Atomic int next[HELPERS_MAX + 1]; /* each range's first chunk that no thread has taken */
} Wave;

static ChunkWeights *weights_of_chunk(const Wave *w, int chunk) {
    return w->weights + (chunk - w->begin) * padded(w->queries);
}
static float *sums_of_chunk(const Wave *w, int chunk) {
    return w->sums + (int64_t)(chunk - w->begin) * w->queries * output_dims(w->of->l);
}

static int range_begin(const Wave *w, int range) { return w->begin + (w->end - w->begin) * range / w->ranges; }

/* Compute the weights and exact sums of the chunks that are left in a range. */
static void sum_range(Wave *w, int range) {
    const LayerContext *s = w->of;
    IntegerTile t;
    int tile = w->first_tile;
    int prefetched = -1;
    const int end = range_begin(w, range + 1);
    for (int chunk; (chunk = atomic_fetch_add(w->next + range, 1)) < end;) {
        if (prefetched < 0 || chunk >= w->starts[tile + 1]) {
            while (chunk >= w->starts[tile + 1]) {
                tile++;
            }
            open_tile(s->m, s->l, s->b, s->queries[tile], &t);
            t.ahead_end = first_chunk_at(&t) + (end - w->starts[tile]) * CODE_CHUNK;
            prefetched = -1;
        }
        const int at = first_chunk_at(&t) + (chunk - w->starts[tile]) * CODE_CHUNK;
        if (chunk != prefetched) {
            aim_prefetcher(&t, at);
        }
        prefetched = chunk + 1;
        weigh_chunk(s->m, s->l, s->b, &t, at, weights_of_chunk(w, chunk));
        float *sums = sums_of_chunk(w, chunk);
        for (int column = 0; column < output_dims(s->l); column += COLUMNS) {
            sum_values(&t, column);
            for (int i = 0; i < t.count; i++) {
                memcpy(sums + i * output_dims(s->l) + column, t.sums[i], sizeof t.sums[i]);
            }
        }
    }
}
/* A thread takes consecutive chunks, so that it rounds the queries once and can prefetch. Then it helps slower ones. */
static void sum_chunks(void *what, int begin, int end) {
    Wave *w = what;
    for (int range = begin; range < end; range++) {
        sum_range(w, range);
    }
    for (int i = 0; i < w->ranges; i++) {
        const int range = (end + i) % w->ranges;
        const int next = atomic_load(w->next + range);
        if (range_begin(w, range) < next && next < range_begin(w, range + 1)) {
            sum_range(w, range);
        }
    }
}

/* Add a wave's chunks to some slices, which are numbered through its tiles. Stores those that are then complete. */
static void add_chunks(void *what, int begin, int end) {
    const Wave *w = what;
    const Layer *l = w->of->l;
    for (int at = begin; at < end; at++) {
        const int tile = w->first_tile + at / (w->queries * w->slices);
        const int slice = at % (w->queries * w->slices);
        const int query = slice / w->slices;
        const int column = slice % w->slices * SLICE;
        const int width = output_dims(l) - column < SLICE ? output_dims(l) - column : SLICE;
        const QueryTile of = w->of->queries[tile];
        if (query >= of.rows * of.heads) {
            continue;
        }
        const int continued = w->starts[tile] < w->begin;
        const int complete = w->starts[tile + 1] <= w->end;
        const int till = complete ? w->starts[tile + 1] : w->end;
        OutputSlice sum = continued ? w->earlier[slice] : (OutputSlice){{0}, {NOTHING_SEEN, 0}};
        for (int chunk = continued ? w->begin : w->starts[tile]; chunk < till; chunk++) {
            const int64_t offset = query * output_dims(l) + column;
            for (int j = 0; j < width && chunk + 4 < till; j += PANEL) { /* another core has written them */
                __builtin_prefetch(sums_of_chunk(w, chunk + 4) + offset + j);
            }
            const ChunkShares shares = add_weights(&sum.softmax, weights_of_chunk(w, chunk)[query]);
            add_sums(sum.out, sums_of_chunk(w, chunk) + offset, width, shares);
        }
        if (complete) {
            store_output(l, w->of->b, of, query, sum.softmax, sum.out, column, width);
        } else {
            w->later[slice] = sum;
        }
    }
}

/* Whether whole tiles would take an eighth longer than the same chunks spread evenly over the threads. */
static int is_worth_dividing(const int *starts, int tiles, int threads) {
    const int64_t chunks = starts[tiles];
    const int rounds = (tiles + threads - 1) / threads;
    int64_t longest = 0;
    for (int i = 0; i < tiles; i++) {
        update_max(&longest, starts[i + 1] - starts[i]);
    }
    int64_t undivided = rounds * chunks / tiles;
    update_max(&undivided, longest);
    return longest > 1 && 8 * undivided * threads > 9 * chunks;
}
static void run_waves(const LayerContext *s, const int *starts, int tiles, int queries, UnfinishedTile *scratch) {
    ThreadPool *threads = s->b->threads;
    const int64_t chunk_bytes = padded(queries) * (int64_t)sizeof(ChunkWeights) + 4 * queries * output_dims(s->l);
    const int64_t free_bytes = active_threads(threads) * (int64_t)SCRATCH_BYTES - 2 * (int64_t)sizeof *scratch;
    const int chunks_max = (int)(free_bytes / chunk_bytes);
    const int waves = (starts[tiles] + chunks_max - 1) / chunks_max;
    Wave w = {s, starts, queries, (output_dims(s->l) + SLICE - 1) / SLICE};
    w.weights = (ChunkWeights *)(scratch + 2);
    w.sums = (float *)(w.weights + chunks_max * padded(queries));
    for (int wave = 0; wave < waves; wave++) {
        w.begin = w.end;
        w.end = (int)((int64_t)starts[tiles] * (wave + 1) / waves);
        w.earlier = scratch[wave % 2];
        w.later = scratch[1 - wave % 2];
        while (starts[w.first_tile + 1] <= w.begin) {
            w.first_tile++;
        }
        int end_tile = w.first_tile;
        while (starts[end_tile] < w.end) {
            end_tile++;
        }
        w.ranges = w.end - w.begin < active_threads(threads) ? w.end - w.begin : active_threads(threads);
        for (int range = 0; range < w.ranges; range++) {
            atomic_init(w.next + range, range_begin(&w, range));
        }
        parallel_for(threads, sum_chunks, &w, w.ranges);
        parallel_for(threads, add_chunks, &w, (end_tile - w.first_tile) * queries * w.slices);
    }
}

/* Compute the first `tiles` tiles of `s->queries` and return 1, or return 0 if they should be computed whole. */
static int attend_divided(const LayerContext *s, int tiles) {
    const int threads = active_threads(s->b->threads);
    int *starts = threads > 1 && tiles ? malloc(sizeof(int) * (size_t)(tiles + 1)) : 0;
    if (!starts) {
        return 0;
    }
    int64_t queries = 0;
    starts[0] = 0;
    for (int i = 0; i < tiles; i++) {
        const QueryTile of = s->queries[i];
        const int first = first_seen(s->l->window, s->b->rows[of.row].position);
        starts[i + 1] = starts[i] + (tile_end(s->l, s->b, of) - 1) / CODE_CHUNK - first / CODE_CHUNK + 1;
        update_max(&queries, of.rows * of.heads);
    }
    UnfinishedTile *scratch = is_worth_dividing(starts, tiles, threads) ? pool_scratch(s->b->threads) : 0;
    if (scratch) {
        run_waves(s, starts, tiles, (int)queries, scratch);
    }
    free(starts);
    return scratch != 0;
}
