/* What a GPU API provides to the host code: its functions, the device's limits, and the table of kernels. */
#pragma once
#include <stddef.h>
#include <stdint.h>

/* The driver's functions, with CUDA's signatures; vulkan.h implements them on Vulkan. They return 0 on success. */
typedef struct {
    int (*launch)(void *, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, void *, void **,
                  void **);
    int (*send)(uint64_t, const void *, size_t, void *);
    int (*fetch)(void *, uint64_t, size_t, void *);
    int (*wait)(void *);
    int (*allocate)(uint64_t *, size_t);
    int (*release)(uint64_t);
    int (*record)(void *, void *);
    int (*await)(void *);
    int (*enter)(void *);
    int (*pin)(void **, size_t, unsigned);
    int (*unpin)(void *);
    int (*copy)(uint64_t, uint64_t, size_t, void *);
    int (*fill)(uint64_t, unsigned char, size_t, void *);
    /* Further events. Null if unsupported; everything then goes through `stream` and `event`. */
    int (*new_event)(void **, unsigned);
    int (*drop_event)(void *);
    int (*query)(void *); /* DRIVER_NOT_READY until an event has happened */
    /* Makes a stream wait for an event. Null if there is only one stream, so that copies cannot overlap kernels. */
    int (*follow)(void *, void *, unsigned);
    /* Pin memory that exists already, undo that, and get the address by which kernels reach it. Null if unsupported. */
    int (*lock)(void *, size_t, unsigned);
    int (*unlock)(void *);
    int (*locked_address)(uint64_t *, void *, unsigned);
    int (*launch_early)(const void *, void *, void **,
                        void **); /* programmatic dependent launch; null if unsupported */
    /* Graph capture and replay. Null if unsupported. */
    int (*capture)(void *, int);
    int (*captured)(void *, void **);
    int (*make_graph)(void **, void *, unsigned long long);
    int (*repeat)(void *, void *);
    int (*drop_graph)(void *);
    int (*drop_recording)(void *);
    /* The address by which kernels reach pinned memory. Null if that is the host's own address. */
    void *(*pinned_address)(const void *, void *);
    /* Announces the next launch's work in multiply-adds. Null if launches may take any time. */
    void (*expect_work)(int64_t, void *);
    void *context;
    void *stream;
    void *event;
    void *upload_stream;    /* for experts; `stream` takes its place if there is no `follow` */
    int64_t shared_bytes;   /* the most shared memory per thread block */
    int64_t compiled_bytes; /* the kernels' SHARED_BYTES, if they were compiled for less than that; otherwise 0 */
    int64_t multiprocessors;
    int64_t plain_sums;           /* whether attention must avoid tensor cores: see kernels/half_products.h */
    int64_t cooperative_matrices; /* whether prefill uses them: see kernels/vulkan/matrix_units.h */
    int64_t large_tiles_rows;     /* unless 0, batches of this many rows take the kernels of long prompts */
    int64_t few_registers;        /* whether to avoid the kernels that keep the most sums in registers */
    int64_t attention_work_max;   /* unless 0, the most multiply-adds per multiprocessor in prefill attention */
} Driver;
enum { DRIVER_OUT_OF_MEMORY = 2, DRIVER_NOT_READY = 600 };
enum { EVENT_WITHOUT_TIMING = 2 };

/* Kernel indices, in the same order as in meshmoe.native.gpu_sources. The kernels for each weight format follow GENERAL. */
enum {
    ROUND,
    NORM,
    PACK,
    ACTIVATE,
    COPY,
    TILE_PAIRS,
    SCATTER,
    GIVE,
    ADD_NARROW,
    CAP,
    STORE_RING,
    CONVERT,
    NORM_AND_SCORE,
    ROUTE,
    JOIN,
    PLACE,
    PLACE_LATENT,
    ATTEND_DECODE,
    MERGE_CHUNKS,
    ATTEND_PREFILL,
    ATTEND_FLOATS,
    PLACE_INDEX,
    WEIGH_KEYS,
    PICK_KEYS,
    PLACE_GROUP_KEY,
    WEIGH_BLOCK,
    PICK_BLOCKS,
    AVERAGE_KEYS,
    POOL_KEYS,
    WEIGH_POOLED,
    CONVOLVE,
    WEIGH,
    RECUR,
    END_RECURRENCE,
    READ_STREAMS,
    NORM_STREAM,
    GATE_STREAMS,
    WRITE_STREAMS,
    GATE_NGRAM,
    ADD_NGRAMS,
    MIX_SUMS,
    GATE_MESSAGES,
    WRITE_SUMS,
    RESTART_LOOP,
    CLIP_HEADS,
    BEGIN_DRAFT,
    DRAW,
    GENERAL
};
enum {
    MATVEC,
    MATMUL_4,
    MATMUL_16,
    MATMUL_TOP_K,
    TILES_PREFILL,
    PLAIN_1,
    PLAIN_16,
    PLAIN_PREFILL,
    PLAIN_LARGE,
    PLAIN_NARROW,
    OF_KIND
};
enum { MIXED_KINDS = 48 }; /* after all formats: kernels that handle every quantized format of the model */
