/* The short convolutions of Inkling 2, which follow the keys, the values and both halves of a layer.
 *
 *     y[t] = (x[t] + sum over lags of weight[lag] x[t - lag]) / sqrt(taps + 1)
 *
 * In a dynamic convolution, each token adds weights of its own, which all channels of a head share. The divisor is then
 * sqrt(2 taps + 1).
 *
 * A sequence's state has a ring of the latest inputs, indexed by position. The ring also holds the rows of the longest
 * step that can be rolled back, so a rollback needs no work. */
#pragma once
#include "attention/recurrence.h"
#include "attention/tiles.h"

/* One convolution over all rows of a batch. */
typedef struct {
    const Workspace *b;
    float *x;             /* [rows][channels, padded]: the inputs, which the outputs replace */
    const float *weights; /* [lag][channels] */
    const float *dynamic; /* [rows][slices * taps, padded], or null */
    int64_t ring_at;      /* the byte offset in a sequence's state */
    int taps;
    int channels;
    int width; /* channels per slice, at most HEAD_MAX. In a dynamic convolution, a slice is a head */
} Convolution;

static int ring_rows(int taps) { return taps - 1 + TAKEN_BACK; }
static int64_t ring_bytes(int taps, int channels) { return 4 * ring_rows(taps) * padded(channels); }
static int slices_of(const Convolution *c) { return (c->channels + c->width - 1) / c->width; }
/* Return the inputs of a position in a sequence's state, or in a snapshot. */
static float *ring_row(const Convolution *c, uint8_t *state, int position) {
    return (float *)(void *)(state + c->ring_at) + position % ring_rows(c->taps) * padded(c->channels);
}

static void convolve_slice(const Convolution *c, int slice, int r) {
    const Row *row = c->b->rows + r;
    const int first = slice * c->width;
    const int n = c->channels - first < c->width ? c->channels - first : c->width;
    const float *dynamic = c->dynamic ? c->dynamic + r * padded(slices_of(c) * c->taps) + slice * c->taps : 0;
    const float divisor = sqrtf((float)((dynamic ? 2 : 1) * c->taps + 1));
    float *restrict x = c->x + r * padded(c->channels) + first;
    memcpy(ring_row(c, row->state, row->position) + first, x, 4 * (size_t)n);
    for (int lag = 0; lag < c->taps && lag <= row->position; lag++) {
        const float *restrict in = ring_row(c, row->state, row->position - lag) + first;
        const float *restrict weights = c->weights + (int64_t)lag * c->channels + first;
        const float added = dynamic ? dynamic[lag] : 0.f;
        for (int i = 0; i < n; i++) {
            x[i] = fma_one(weights[i] + added, in[i], x[i]);
        }
        if (row->snapshot) {
            memcpy(ring_row(c, row->snapshot, row->position - lag) + first, in, 4 * (size_t)n);
        }
    }
    for (int i = 0; i < n; i++) {
        x[i] /= divisor;
    }
}
static void convolve_slices(void *what, int begin, int end) {
    const Convolution *c = what;
    for (int r = 0; r < c->b->count; r++) {
        for (int slice = begin; slice < end; slice++) {
            convolve_slice(c, slice, r);
        }
    }
}
static void convolve_rows(Convolution c) { parallel_for(c.b->threads, convolve_slices, &c, slices_of(&c)); }

/* -- the state of a layer ------------------------------------------------------------------------------------------ */

/* Each visit to a layer has four rings: for its keys, its values, and the outputs of its two halves. */
enum { RING_K, RING_V, RING_MIXER, RING_EXPERTS, RINGS };

/* Return the byte offset of a ring within a visit's state. With RINGS, return the size of that state. */
static int64_t ring_offset(const Layer *l, int ring) {
    int64_t offset = 0;
    for (int i = 0; i < ring; i++) {
        offset += ring_bytes(l->tap_count, i <= RING_V ? l->k.outputs : l->o.outputs);
    }
    return offset;
}
/* Return the byte offset of a ring in a sequence's state, for the current visit. */
static int64_t ring_at(const Layer *l, const Workspace *b, int ring) {
    return l->state_at + b->visit * ring_offset(l, RINGS) + ring_offset(l, ring);
}
