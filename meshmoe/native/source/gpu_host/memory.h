/* GPU memory: the model's trunk, and the working buffers.
 *
 * The trunk's vectors are small, and always on the GPU. Its matrices are uploaded and freed in parts. A part is a
 * layer, or the head, which has the number after the last layer's. meshmoe.engine.backends.native.gpu decides which. */
#pragma once
#include "gpu_host/args.h"
#include "gpu_host/driver.h"
#include "attention/mixers.h"
#include <time.h>

/* The working buffers in GPU memory. */
enum {
    IN_ROWS,
    IN_X,
    SUM,
    NORMED,
    Q,
    K,
    V,
    WIDE,
    ATTENDED,
    GATES_OF,
    LOW,
    DECAY,
    BETA,
    SCORES,
    WEIGHTS,
    CHOSEN,
    OUTPUTS,
    RESIDUAL,
    UPS,
    GATED,
    DENSE,
    SHARE,
    LOGITS,
    Q8,
    Q8_ON,
    Q8_INNER,
    Q8_ORDERED,
    PARTS_OF = Q8_ORDERED + PRODUCTS,
    TILES,
    RANKED,
    FINISHED,
    ASKED,
    GUESTS,
    WORTH,
    PICKED,
    SEEN,
    PICKED_PAGES,
    GIVEN,
    Q8_GIVEN,
    DENSE_IN,
    Q8_DENSE,
    NARROW,
    ADDED,
    LAYER_INPUTS,
    STREAMS,
    NGRAMS,
    PACKED_INNER,
    QUERIES,
    SPILLED,
    DRAFT_INPUTS,
    DRAFT_PAIRS,
    REPLAYED,
    ENCODER_PAGES,
    WIRE,
    PACKED,
    USES = PACKED + PRODUCTS
};

/* Those that a pass still needs when it has launched a layer's experts: see offload/passes.h. */
static const int OWN_BUFFERS[] = {RESIDUAL, OUTPUTS,      DENSE,  SHARE,  WEIGHTS, CHOSEN,
                                  STREAMS,  LAYER_INPUTS, PICKED, NGRAMS, REPLAYED};
enum { OWN_USES = sizeof OWN_BUFFERS / sizeof *OWN_BUFFERS };

/* The staging buffers in pinned host memory. */
enum {
    STAGED_ROWS,
    STAGED_BACK,
    STAGED_ROUTING,
    STAGED_GUESTS,
    STAGED_OUTPUTS,
    STAGED_NGRAMS,
    STAGED_ENTRIES,
    STAGED_UPLOADS,
    STAGED_REPLAYED,
    STAGED_DRAWS,
    STAGED_RESULT_ROWS,
    STAGED_USES
};

/* The key of a captured graph: the rows, layers and buffer generation of its pass. */
typedef struct {
    int32_t rows;
    int32_t begin;
    int32_t end;
    int32_t logits;
    int32_t last;
    int32_t has_runs;
    int32_t picks_known;
    int32_t ram_eighths;
    int32_t pass; /* the number of the Pass whose buffers it uses */
    int32_t memory;
} Shape;
typedef struct {
    Shape of;
    void **segments; /* the driver's graphs, between which the host works; none until the second pass of this shape */
    int32_t count;
} Graph;
enum { GRAPHS = 128 };
enum { LAUNCHING, RECORDING, REPLAYING };

/* The state of a pass, which outlasts a pause: see offload/passes.h. */
typedef struct Pass {
    struct Pass *next;
    int32_t number;
    const Workspace *paused_for; /* null unless it is paused */
    const Workspace *holder;     /* the same, if that workspace is going to resume it */
    /* The arguments with which it began. */
    int32_t begin;
    int32_t end;
    int32_t first_visit;
    int32_t ram_eighths; /* the GPU's share of the called experts that it can read in RAM */
    Shape shape;         /* its `memory` is -1 if no graph suits the pass */
    /* The Gpu's fields of these names at the pause. */
    int32_t segment;
    int32_t picks_gpu;
    /* [rows][top k]: whether the host provides a pair's output in the current layer, from the CPU or from a peer. */
    int8_t *on_host;
    int32_t host_pairs;
    int32_t pairs_max;
    /* Its OWN_BUFFERS, while the Gpu has another pass's. */
    uint64_t buffers[OWN_USES];
    int64_t sizes[OWN_USES];
} Pass;

/* Maps the host's addresses of KV blocks or recurrent states to this GPU's part of each, which holds its layers. */
typedef struct {
    uint64_t from;
    uint64_t from_bytes; /* size of a block; 0 if the host's addresses are used unchanged */
    uint64_t count;
    const uint64_t *to; /* [count]: the address of each block, since they may lie in several allocations */
} GpuBlocks;

/* Experts of one size are stored in slabs of several slots, because the driver rounds each allocation up to 2 MiB. An
 * evicted expert leaves a hole for the next one. meshmoe_gpu_trim() closes the holes, so that everything except part of
 * the last slab can be released to other programs. */
enum { HOLE = -1 };
typedef struct {
    uint64_t address;
    int32_t layer; /* or HOLE */
    int32_t expert;
} Slot;
typedef struct Slabs {
    struct Slabs *next;
    int64_t slot_bytes;
    int32_t slots_per_slab;
    int32_t used; /* with the holes */
    int32_t holes;
    Slot slots[];
} Slabs;

/* How many of a layer's experts its launches expect on the GPU. SOME_EXPERTS is right for any number. */
enum { NO_EXPERTS, SOME_EXPERTS, ALL_EXPERTS };
typedef struct {
    int32_t there; /* the number of its experts on this GPU */
    int32_t expected;
    int32_t steady_passes; /* since when it has had all or none */
    const Expert **pinned; /* [experts]: those whose weights are pinned in RAM, and otherwise null */
    GpuExpert *in_ram;     /* [experts]: how kernels reach those; empty if they cannot */
    int32_t readable;      /* the number of such entries */
    int32_t reachable;     /* the number of experts that are on this GPU or have one */
    int32_t expected_ram;  /* NO_EXPERTS if none is readable, ALL_EXPERTS if all are reachable */
} LayerExperts;

/* The ring of buffers in GUESTS through which prefill streams experts: see offload/guests.h. */
enum { GUEST_BUFFERS_MAX = 8 };
typedef struct {
    int64_t bytes_max; /* of the whole ring */
    int64_t buffer_bytes;
    int32_t buffers;
    uint32_t next; /* the number of groups so far */
    void *uploaded[2];
    void *computed[GUEST_BUFFERS_MAX];
} Guests;

/* What has been measured about experts that are not on the GPU. Mirrored by meshmoe.native.gpu_model. */
typedef struct {
    /* The best seconds per byte of an expert so far: for uploading it, and for computing one row on the CPU in prefill.
     * 0 until measured. */
    double send_s;
    double read_s;
    /* The CPU's total time for experts in decode, and their total size. */
    double decode_s;
    double decode_bytes;
    int64_t arrived; /* the uploads of meshmoe_gpu_upload() that have ended */
    /* A bit for each optional staging buffer that the driver has refused to pin. Clearing it allows another try. */
    int64_t refused_stages;
    /* The recent seconds per byte in which kernels read experts in RAM. 0 until measured. */
    double link_s;
    /* Totals of the passes with few rows, in the layers that lack experts on the GPU: the rows of all those layers,
     * the size of the experts in RAM that they have called, and about how much of that the GPU has read. */
    double layer_rows;
    double missed_bytes;
    double link_bytes;
    int64_t cpu_pairs; /* the (row, expert) pairs that the CPU has computed */
} OffloadMeasures;

/* A matrix of the trunk, or one for each attention head, whose panels are on the GPU while its part is. */
typedef struct {
    Matrix *there;       /* the description that launches use */
    const Matrix *heads; /* [count], on the host; null for a single matrix */
    const uint8_t *panels;
    int64_t bytes; /* of each matrix */
    uint64_t address;
    int32_t count;
    int32_t part;
} TrunkMatrix;

typedef struct {
    Driver driver;
    Graph graphs[GRAPHS];
    /* the next graph to replace; a generation number that grows with each allocation */
    int32_t graph_at;
    int32_t memory;
    int32_t graph_use; /* LAUNCHING, RECORDING or REPLAYING `graph` */
    int32_t segment;   /* the next one to replay */
    int32_t is_muted;  /* whether launches are left out, because a graph has them */
    int32_t is_capturing;
    Graph *graph;
    Pass first_pass;
    Pass *pass;           /* the one whose buffers are in `buffers` */
    int32_t is_unsettled; /* whether a pass has paused since the host last waited for the GPU */
    void *const *kernels; /* GENERAL, then OF_KIND per format; null for formats that the model lacks */
    const Model *model;   /* with host addresses */
    Layer *layers;        /* with GPU addresses */
    GpuExpert **experts;  /* [layers][experts]: the host's copy of `tables` */
    uint64_t *tables;     /* [layers]: the expert tables in GPU memory */
    /* All tables are in one allocation, with `table_stride` entries for each layer. `stale` lists the entries that have
     * changed only on the host. */
    uint64_t all_tables;
    int32_t table_stride;
    int32_t stale_count;
    int32_t *stale;
    uint8_t *is_stale;
    Expert *forms; /* [layers]: the shapes and formats common to a layer's experts */
    GpuBlocks pages;
    GpuBlocks states;
    /* IN_ROWS has `layer_rows` rows for each layer from `rows_begin` on, or with 0 the same rows for all layers. */
    int32_t rows_begin;
    int32_t layer_rows;
    float norms_eps;
    uint64_t norm;
    uint64_t norm_bias;
    const float *head_query;
    Matrix head;
    uint64_t buffers[USES];
    int64_t sizes[USES];
    uint64_t *kept; /* allocations that live as long as this struct */
    int64_t kept_count;
    TrunkMatrix *trunk;
    int32_t trunk_count;
    int32_t part;      /* the part that keep_matrix() adds to */
    uint8_t *has_part; /* [layers + 1] */
    uint8_t *staged[STAGED_USES];
    int64_t staged_sizes[STAGED_USES];
    Slabs *slabs;            /* a linked list with one entry per expert size */
    LayerExperts *held;      /* [layers] */
    struct Uploads *uploads; /* null until the first: see offload/uploads.h */
    Guests guests;
    /* See meshmoe_gpu_divide_misses(). */
    int32_t ram_eighths;
    int32_t undivided_rows_max;
    int32_t timed_layer; /* the last one of meshmoe_gpu_time_link() */
    OffloadMeasures measures;
    /* For benchmarks: [replayed_rows][MoE layers][top k], the experts that replace the router's at each position. */
    const int32_t *replayed;
    int32_t replayed_rows;
    int picks_gpu;    /* whether a layer of this pass has made a top-k selection for the next one */
    int32_t streamed; /* layers whose expert streaming has been timed, up to STREAM_TRIALS */
    uint64_t kinds;   /* a bit for each weight format in the layers of the trunk */
    int error;        /* the driver's error code for the first call that failed */
} Gpu;

#define TRY(call)                                                                                                      \
    do {                                                                                                               \
        int found_ = (call);                                                                                           \
        if (found_ && !c->error)                                                                                       \
            c->error = found_;                                                                                         \
    } while (0)
#define AT(TYPE, use) ((TYPE *)(uintptr_t)c->buffers[use])
#define SEND(use, from, bytes) TRY(c->driver.send(c->buffers[use], from, (size_t)(bytes), c->driver.stream))
#define FETCH(to, use, from, bytes)                                                                                    \
    TRY(c->driver.fetch(to, c->buffers[use] + (uint64_t)(from), (size_t)(bytes), c->driver.stream))

static uint64_t upload(Gpu *c, const void *what, int64_t bytes) { /* freed only by meshmoe_gpu_free() */
    uint64_t at = 0;
    if (!what || bytes <= 0 || c->error) {
        return 0;
    }
    TRY(c->driver.allocate(&at, (size_t)bytes + 256));
    if (c->error) {
        return 0;
    }
    TRY(c->driver.send(at, what, (size_t)bytes, c->driver.stream));
    TRY(c->driver.wait(c->driver.stream));
    if (c->kept_count % 256 == 0) {
        c->kept = realloc(c->kept, sizeof(uint64_t) * (size_t)(c->kept_count + 256));
    }
    c->kept[c->kept_count++] = at;
    return at;
}
static const float *keep_floats(Gpu *c, const float *x, int64_t n) {
    return (const float *)(uintptr_t)upload(c, x, 4 * n);
}
static int64_t matrix_bytes(const Matrix *m) { return m->panel_bytes * ((m->outputs + PANEL - 1) / PANEL); }
static void add_to_trunk(Gpu *c, Matrix *there, const Matrix *heads, int count) {
    if (c->trunk_count % 256 == 0) {
        TrunkMatrix *larger = realloc(c->trunk, sizeof *larger * (size_t)(c->trunk_count + 256));
        if (!larger) {
            c->error = -1;
            return;
        }
        c->trunk = larger;
    }
    c->trunk[c->trunk_count++] = (TrunkMatrix){there, heads, there->panels, matrix_bytes(there), 0, count, c->part};
    c->kinds |= 1ull << there->kind;
    there->panels = 0;
}
/* Turn a copy of a host matrix into the GPU's. It must stay at its address. meshmoe_gpu_load() uploads its panels. */
static void keep_matrix(Gpu *c, Matrix *m) {
    if (!m->outputs) {
        return;
    }
    m->bias = keep_floats(c, m->bias, m->outputs);
    m->perm = (const int32_t *)(uintptr_t)upload(c, m->perm, 4 * (int64_t)m->inputs);
    if (m->panels) {
        add_to_trunk(c, m, 0, 1);
    }
}

/* Return a copy of a host struct, which meshmoe_gpu_free() frees. Returns null if `from` is null or memory runs out. */
static void *copy_struct(Gpu *c, const void *from, size_t bytes) {
    void *to = from ? malloc(bytes) : 0;
    if (from && !to) {
        c->error = -1;
    }
    return to ? memcpy(to, from, bytes) : 0;
}
/* The matrices of all heads lie contiguously. They have the same format, because they are slices of one matrix. */
static const Matrix *keep_heads(Gpu *c, const Matrix *m, int heads) {
    Matrix *there = copy_struct(c, m, sizeof *m);
    if (!there) {
        return 0;
    }
    for (int h = 0; h < heads; h++) {
        if (m[h].kind != m->kind || m[h].factor != m->factor || m[h].panel_bytes != m->panel_bytes || m[h].perm ||
            m[h].bias) {
            c->error = -2;
        }
    }
    add_to_trunk(c, there, m, heads);
    return there;
}
static const Blocks *keep_blocks(Gpu *c, const Layer *l) {
    const Blocks *b = l->blocks;
    Blocks *there = copy_struct(c, b, sizeof *b);
    if (!there) {
        return 0;
    }
    keep_matrix(c, &there->q);
    keep_matrix(c, &there->k);
    there->q_norm = keep_floats(c, b->q_norm, b->k.outputs);
    there->k_norm = keep_floats(c, b->k_norm, b->k.outputs);
    if (b->near && l->kv_heads % (b->q.outputs / b->k.outputs)) {
        c->error = -2;
    }
    return there;
}
/* Upload the part of an indexer that pools keys (GLM-5.3-Flash). */
static const Compressed *keep_pooling(Gpu *c, const Compressed *f) {
    Compressed *there = copy_struct(c, f, sizeof *f);
    if (there) {
        keep_matrix(c, &there->index.gate);
        there->index.bias = keep_floats(c, f->index.bias, (int64_t)f->rate * f->index.kv.outputs);
    }
    return there;
}
/* Upload all of n-gram embeddings but their table, which the host reads. */
static const Ngrams *keep_ngrams(Gpu *c, const Ngrams *g) {
    Ngrams *there = copy_struct(c, g, sizeof *g);
    if (there) {
        keep_matrix(c, &there->key);
        keep_matrix(c, &there->value);
        there->key_norm = keep_floats(c, g->key_norm, g->key.outputs);
        there->stream_norm = keep_floats(c, g->stream_norm, g->key.outputs);
        there->taps_norm = keep_floats(c, g->taps_norm, g->key.outputs);
        there->conv_weight = keep_floats(c, g->conv_weight, (int64_t)g->tap_count * g->key.outputs);
    }
    return there;
}
static void keep_connection(Gpu *c, HyperConnection *of, int streams) {
    keep_matrix(c, &of->mix);
    keep_matrix(c, &of->up);
    keep_matrix(c, &of->share);
    of->base = keep_floats(c, of->base, of->up.outputs ? of->up.outputs : of->mix.outputs);
    of->scale = keep_floats(c, of->scale, of->mix.outputs > streams ? 3 : 1);
}
static const Streams *keep_streams(Gpu *c, const Streams *f, int is_last) {
    Streams *there = copy_struct(c, f, sizeof *f);
    if (there) {
        keep_connection(c, &there->mixer_in, f->count);
        keep_connection(c, &there->experts_in, f->count);
        there->ngrams = keep_ngrams(c, f->ngrams);
        there->end = is_last ? f->end : (HyperConnection){0};
        c->part += is_last; /* only the logits need it, so it belongs to the head */
        keep_connection(c, &there->end, f->count);
        c->part -= is_last;
    }
    return there;
}
static const Relative *keep_relative(Gpu *c, const Layer *l) {
    const Relative *f = l->relative;
    Relative *there = copy_struct(c, f, sizeof *f);
    if (there) {
        keep_matrix(c, &there->states);
        keep_matrix(c, &there->sinks);
        keep_matrix(c, &there->k_dynamic);
        keep_matrix(c, &there->v_dynamic);
        there->k_taps = keep_floats(c, f->k_taps, (int64_t)l->tap_count * l->k.outputs);
        there->v_taps = keep_floats(c, f->v_taps, (int64_t)l->tap_count * l->v.outputs);
        there->q_scale = keep_floats(c, f->q_scale, l->q.outputs);
        there->state_scale = keep_floats(c, f->state_scale, f->states.outputs);
        there->profiles = keep_floats(c, f->profiles, (int64_t)f->size * (f->extent + 2 * PANEL));
    }
    return there;
}
static const Residuals *keep_residuals(Gpu *c, const Layer *l) {
    const Residuals *f = l->residuals;
    const int n = c->model->hidden;
    Residuals *there = copy_struct(c, f, sizeof *f);
    if (!there) {
        return 0;
    }
    for (int i = 0; i < INPUTS; i++) {
        LayerInput *of = there->inputs + i;
        of->query = keep_floats(c, of->query, n);
        of->norm = keep_floats(c, of->norm, n);
        of->message_query = keep_floats(c, of->message_query, n);
        keep_matrix(c, &of->down);
        keep_matrix(c, &of->forget);
        keep_matrix(c, &of->gain);
    }
    there->mixer_taps = keep_floats(c, f->mixer_taps, (int64_t)l->tap_count * n);
    there->experts_taps = keep_floats(c, f->experts_taps, (int64_t)l->tap_count * n);
    return there;
}

static void drop_graph(Gpu *c, Graph *graph) {
    for (int i = 0; i < graph->count; i++) {
        c->driver.drop_graph(graph->segments[i]);
    }
    free(graph->segments);
    graph->segments = 0;
    graph->count = 0;
}
static void drop_graphs(Gpu *c) {
    for (Graph *one = c->graphs; one < c->graphs + GRAPHS; one++) {
        drop_graph(c, one);
    }
}
static void drop_events(Gpu *c, void **events, int count) {
    for (int i = 0; i < count; i++) {
        if (events[i]) {
            c->driver.drop_event(events[i]);
        }
    }
}
static void free_passes(Gpu *c) {
    for (Pass *pass = &c->first_pass, *next; pass; pass = next) {
        next = pass->next;
        for (int i = 0; i < OWN_USES; i++) {
            if (pass->buffers[i]) {
                c->driver.release(pass->buffers[i]);
            }
        }
        free(pass->on_host);
        free(pass->number ? pass : 0);
    }
}
/* Free all but the uploads, which meshmoe_gpu_free() ends first. */
static void free_gpu(Gpu *c) {
    drop_events(c, c->guests.uploaded, 2);
    drop_events(c, c->guests.computed, GUEST_BUFFERS_MAX);
    drop_graphs(c);
    free_passes(c);
    for (int64_t i = 0; i < c->kept_count; i++) {
        c->driver.release(c->kept[i]);
    }
    for (int i = 0; i < c->trunk_count; i++) {
        if (c->trunk[i].address) {
            c->driver.release(c->trunk[i].address);
        }
    }
    for (int i = 0; i < USES; i++) {
        if (c->buffers[i]) {
            c->driver.release(c->buffers[i]);
        }
    }
    for (int i = 0; c->layers && i < c->model->layer_count; i++) {
        free((void *)c->layers[i].w_uk);
        free((void *)c->layers[i].w_uv);
        free((void *)c->layers[i].blocks);
        free((void *)c->layers[i].compressed);
        free(c->layers[i].streams ? (void *)c->layers[i].streams->ngrams : 0);
        free((void *)c->layers[i].streams);
        free((void *)c->layers[i].relative);
        free((void *)c->layers[i].residuals);
        free(c->experts[i]);
        free(c->held[i].pinned);
        free(c->held[i].in_ram);
    }
    while (c->slabs) {
        Slabs *slabs = c->slabs;
        for (int i = 0; i < slabs->used; i += slabs->slots_per_slab) {
            c->driver.release(slabs->slots[i].address);
        }
        c->slabs = slabs->next;
        free(slabs);
    }
    free(c->layers);
    free(c->experts);
    free(c->tables);
    free(c->forms);
    free(c->kept);
    free(c->trunk);
    free(c->has_part);
    free(c->held);
    free(c->stale);
    free(c->is_stale);
    for (int i = 0; i < STAGED_USES; i++) {
        if (c->staged[i]) {
            c->driver.unpin(c->staged[i]);
        }
    }
    free(c);
}
/* Allocate the layers' expert tables, without any expert. */
static void make_tables(Gpu *c) {
    const size_t entries = (size_t)c->model->layer_count * (size_t)c->table_stride;
    if (!entries || c->error) {
        return;
    }
    GpuExpert *empty = calloc(entries, sizeof *empty);
    c->stale = calloc(entries, sizeof *c->stale);
    c->is_stale = calloc(entries, 1);
    if (!empty || !c->stale || !c->is_stale) {
        c->error = -1;
    }
    c->all_tables = upload(c, empty, (int64_t)(entries * sizeof *empty));
    for (int i = 0; i < c->model->layer_count; i++) {
        c->tables[i] = c->all_tables + sizeof *empty * (uint64_t)(i * c->table_stride);
    }
    free(empty);
}
/* Whether both layer `at` and the one before it are looped. */
static int is_within_loop(const Model *m, int at) { return at > m->loop_begin && at < m->loop_end; }
/* Prepare a GPU for layers [begin, end) of a model, with the head if they include the last layer. No part of the trunk
 * is uploaded yet. `kernels` and `m` must outlive the result. Returns null on failure, and stores the driver's error
 * code in `error`. */
Gpu *meshmoe_gpu_new(const Driver *driver, void *const *kernels, const Model *m, int begin, int end, int *error) {
    Gpu *c = calloc(1, sizeof *c);
    const size_t layers = (size_t)m->layer_count;
    if (!c) {
        return 0;
    }
    c->driver = *driver;
    c->driver.upload_stream = driver->follow ? driver->upload_stream : driver->stream;
    c->model = m;
    c->kernels = kernels;
    c->pass = &c->first_pass;
    c->layers = calloc(layers, sizeof(Layer));
    c->experts = calloc(layers, sizeof(void *));
    c->tables = calloc(layers, 8);
    c->forms = calloc(layers, sizeof(Expert));
    c->held = calloc(layers, sizeof *c->held);
    c->has_part = calloc(layers + 1, 1);
    TRY(c->driver.enter(c->driver.context));
    c->norm = (uint64_t)(uintptr_t)keep_floats(c, m->norm, m->hidden);
    c->norm_bias = (uint64_t)(uintptr_t)keep_floats(c, m->norm_bias, m->hidden);
    c->head_query = keep_floats(c, m->head_query, m->hidden);
    if (is_within_loop(m, begin) || is_within_loop(m, end)) {
        c->error = -2;
    }
    if (end == m->layer_count) {
        c->part = end;
        c->head = m->head;
        keep_matrix(c, &c->head);
        c->kinds = 0;
    }
    for (int i = 0; i < m->layer_count && !c->error; i++) {
        const Layer *l = m->layers + i;
        Layer *t = c->layers + i;
        const int wide = l->heads * l->head_dim;
        const int channels = 2 * l->kv_heads * l->head_dim + l->heads * l->value_dim;
        const int all = m->qk_norm == ALL_HEADS;
        *t = *l;
        if (i < begin || i >= end) {
            t->w_uk = t->w_uv = 0;
            t->blocks = 0;
            t->compressed = 0;
            t->streams = 0;
            t->relative = 0;
            t->residuals = 0;
            continue;
        }
        if (l->mixer <= LATENT && (l->head_dim % 4 || l->value_dim % 4)) {
            c->error = -2;
        }
        c->part = i;
#define VECTOR(name, n) t->name = keep_floats(c, l->name, n);
        VECTOR(in_norm, m->hidden);
        VECTOR(in_norm_bias, m->hidden);
        VECTOR(post_norm, m->hidden);
        VECTOR(post_norm_bias, m->hidden);
        VECTOR(q_norm, all ? wide : l->head_dim);
        VECTOR(k_norm, l->mixer == LATENT ? l->value_dim : all ? l->kv_heads * l->head_dim : l->head_dim);
        VECTOR(sinks, l->heads);
        VECTOR(key_factors, l->kv_heads * l->head_dim);
        VECTOR(correction, l->expert_count);
        VECTOR(q_in_norm, l->q_in.outputs);
        VECTOR(conv_weight, (int64_t)l->tap_count * channels);
        VECTOR(taps_bias, channels);
        VECTOR(decay_rate, l->heads);
        VECTOR(dt_bias, l->decay.outputs);
        VECTOR(skip, l->heads);
        VECTOR(mixed_norm, l->mixer == LATENT ? 2 * l->decay.outputs : l->heads * l->value_dim);
        VECTOR(router_norm, m->hidden);
        VECTOR(dense_norm, m->hidden);
        VECTOR(mixer_out_norm, m->hidden);
        VECTOR(dense_out_norm, m->hidden);
        VECTOR(experts_out_norm, m->hidden);
        VECTOR(out_norm, m->hidden);
        VECTOR(expert_scale, l->expert_count);
        VECTOR(per_layer_in_norm, l->per_layer.up.outputs);
        VECTOR(per_layer_out_norm, m->hidden);
#define MATRIX(name) keep_matrix(c, &t->name)
        MATRIX(q);
        MATRIX(k);
        MATRIX(v);
        MATRIX(o);
        MATRIX(router);
        MATRIX(dense.gate);
        MATRIX(dense.up);
        MATRIX(dense.down);
        MATRIX(dense_mix);
        MATRIX(per_layer.gate);
        MATRIX(per_layer.up);
        MATRIX(per_layer.down);
        MATRIX(experts_in);
        MATRIX(experts_out);
        MATRIX(gate);
        MATRIX(q_in);
        MATRIX(gate_in);
        MATRIX(decay);
        MATRIX(decay_in);
        MATRIX(beta);
        t->w_uk = l->mixer == LATENT ? keep_heads(c, l->w_uk, l->heads) : 0;
        t->w_uv = l->mixer == LATENT ? keep_heads(c, l->w_uv, l->heads) : 0;
        t->blocks = keep_blocks(c, l);
        t->compressed = keep_pooling(c, l->compressed);
        t->streams = keep_streams(c, l->streams, i == m->layer_count - 1);
        t->relative = keep_relative(c, l);
        t->residuals = keep_residuals(c, l);
        if (l->moe < 0) {
            continue;
        }
        c->experts[i] = calloc((size_t)l->expert_count, sizeof(GpuExpert));
        c->held[i].pinned = calloc((size_t)l->expert_count, sizeof(Expert *));
        c->held[i].in_ram = calloc((size_t)l->expert_count, sizeof(GpuExpert));
        if (!c->experts[i] || !c->held[i].pinned || !c->held[i].in_ram) {
            c->error = -1;
        }
        c->table_stride = l->expert_count > c->table_stride ? l->expert_count : c->table_stride;
    }
    make_tables(c);
    *error = c->error;
    if (!c->error) {
        return c;
    }
    free_gpu(c);
    return 0;
}
/* Return the size of a part of the trunk. */
int64_t meshmoe_gpu_part_bytes(const Gpu *c, int part) {
    int64_t found = 0;
    for (const TrunkMatrix *t = c->trunk; t < c->trunk + c->trunk_count; t++) {
        found += t->part == part ? t->bytes * t->count : 0;
    }
    return found;
}
/* Free a part of the trunk. */
void meshmoe_gpu_unload(Gpu *c, int part) {
    TRY(c->driver.enter(c->driver.context));
    TRY(c->driver.wait(c->driver.stream));
    for (TrunkMatrix *t = c->trunk; t < c->trunk + c->trunk_count; t++) {
        if (t->part == part && t->address) {
            TRY(c->driver.release(t->address));
            t->address = 0;
            t->there->panels = 0;
        }
    }
    c->has_part[part] = 0;
    c->memory++; /* graphs have its addresses */
}
/* Upload a part of the trunk. After an error, some of its matrices may be on the GPU until meshmoe_gpu_unload(). */
void meshmoe_gpu_load(Gpu *c, int part) {
    TRY(c->driver.enter(c->driver.context));
    for (TrunkMatrix *t = c->trunk; t < c->trunk + c->trunk_count && !c->error; t++) {
        if (t->part != part || t->address) {
            continue;
        }
        uint64_t at = 0;
        TRY(c->driver.allocate(&at, (size_t)(t->bytes * t->count) + 256));
        t->address = c->error ? 0 : at;
        t->there->panels = (const uint8_t *)(uintptr_t)t->address;
        for (int h = 0; h < t->count && !c->error; h++) {
            const uint8_t *from = t->heads ? t->heads[h].panels : t->panels;
            TRY(c->driver.send(at + (uint64_t)(h * t->bytes), from, (size_t)t->bytes, c->driver.stream));
        }
        TRY(c->driver.wait(c->driver.stream));
    }
    c->has_part[part] = !c->error;
}
/* Whether the GPU has the parts that a pass through layers [begin, end) reads. */
static int has_trunk(const Gpu *c, int begin, int end, int has_logits) {
    int found = !has_logits || c->has_part[c->model->layer_count];
    for (int at = is_within_loop(c->model, begin) ? c->model->loop_begin : begin; at < end; at++) {
        found &= c->has_part[at];
    }
    return found;
}
/* Set this GPU's address mapping for KV blocks, or for recurrent states if `states` is set: see GpuBlocks. */
void meshmoe_gpu_keep_blocks(Gpu *c, int states, const GpuBlocks *there) {
    *(states ? &c->states : &c->pages) = *there;
}
static uint64_t block_gpu(const GpuBlocks *b, uint64_t at) {
    if (!at || !b->from_bytes) {
        return at;
    }
    const uint64_t block = (at - b->from) / b->from_bytes;
    return block < b->count ? b->to[block] : 0;
}
/* Return a row with one layer's state at its address on this GPU. Tables for single layers have such addresses. */
static Row row_gpu(const Gpu *c, int at, const Row *row) {
    Row own = row_for_layer(c->model, at, row);
    if (!row->table_stride) {
        own.state = (uint8_t *)(uintptr_t)block_gpu(&c->states, (uint64_t)(uintptr_t)row->state);
        own.snapshot = (uint8_t *)(uintptr_t)block_gpu(&c->states, (uint64_t)(uintptr_t)row->snapshot);
    }
    return own;
}
/* Return the uploaded rows as a layer reads them. */
static GpuRow *rows_gpu(const Gpu *c, const Layer *t) {
    return AT(GpuRow, IN_ROWS) + (t - c->layers - c->rows_begin) * c->layer_rows;
}
uint64_t meshmoe_gpu_kinds(const Gpu *c) { return c->kinds; }
int meshmoe_gpu_error(Gpu *c) {
    int error = c->error;
    c->error = 0;
    return error;
}
