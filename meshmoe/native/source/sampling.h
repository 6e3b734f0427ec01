/* Token sampling without sorting, and without computing the weights of most tokens. This finds the winner of the race
 * that meshmoe/engine/sampling/sampler.py describes: the token with the highest weight / delay.
 *
 * A token's score is (logit - maximum) / temperature, and its weight is exp(score). Delays are drawn from the top down
 * (Maddison et al. 2014, "A* Sampling"). Each tile of 128 tokens first draws its shortest delay, and the token that has
 * it. Exponential delays are memoryless, so each other token's delay is that one plus a new exponential sample. One
 * random number and the tile's highest logit thus rule out nearly every tile. */
#pragma once
#include "math/race.h"
#include "thread_pool.h"
#include <math.h>

enum { LOGITS_NOT_FINITE = -1, NO_MEMORY_TO_SAMPLE = -2 }; /* in place of a token */

/* How to sample one token. Its Adjustments follow it, for distinct tokens. In a list, the next Sampling follows those. */
typedef struct {
    uint64_t key;
    uint64_t place; /* the token's index in the output */
    double top_p;
    double min_p;
    float temperature; /* 0 is greedy */
    int32_t top_k;
    int64_t adjustments;
} Sampling;

static const Adjustment *adjustments_of(const Sampling *how) { return (const Adjustment *)(const void *)(how + 1); }
static const Sampling *next_sampling(const Sampling *how) {
    return (const Sampling *)(const void *)(adjustments_of(how) + how->adjustments);
}
/* Return whether some bytes from a peer are a list of exactly `rows` valid Samplings, for `count` logits each. */
int meshmoe_is_sampling(const Sampling *how, int64_t bytes, int rows, int count) {
    for (int row = 0; row < rows; row++, how = next_sampling(how)) {
        bytes -= (int64_t)sizeof *how;
        if (bytes < 0 || how->adjustments < 0 || how->adjustments > bytes / (int64_t)sizeof(Adjustment)) {
            return 0;
        }
        bytes -= how->adjustments * (int64_t)sizeof(Adjustment);
        const int has_temperature = !how->temperature || (how->temperature >= 1e-20f && how->temperature <= 1e20f);
        if (!has_temperature || !(how->top_p > 0 && how->top_p <= 1) || !(how->min_p >= 0 && how->min_p <= 1)) {
            return 0;
        }
        for (int64_t i = 0; i < how->adjustments; i++) {
            if (adjustments_of(how)[i].token < 0 || adjustments_of(how)[i].token >= count) {
                return 0;
            }
        }
    }
    return !bytes;
}

INLINE_FN int logit_tile_end(const Race *r, int tile) {
    return tile + 1 < r->tiles ? (tile + 1) * LOGIT_TILE : r->count;
}
/* Return a tile's logits. The last tile is copied to `padded`, and filled up with -INFINITY. */
INLINE_FN const float *logit_tile(const Race *r, int tile, float *padded) {
    const int begin = tile * LOGIT_TILE;
    if (begin + LOGIT_TILE <= r->count) {
        return r->logits + begin;
    }
    for (int i = 0; i < LOGIT_TILE; i++) {
        padded[i] = begin + i < r->count ? r->logits[begin + i] : -INFINITY;
    }
    return padded;
}

/* Fill in the tile maxima. Returns the first token with the highest logit, or a negative error. The caller frees
 * `maxima` in either case. */
static int begin_race(Race *r, const float *logits, int count) {
    const int tiles = (count + LOGIT_TILE - 1) / LOGIT_TILE;
    *r = (Race){logits, count, tiles, malloc(sizeof(float) * (size_t)tiles), -INFINITY, 1, SCORE_MIN, 0};
    if (!r->maxima) {
        return NO_MEMORY_TO_SAMPLE;
    }
    float lanes[LANES];
    float padded[LOGIT_TILE];
    Floats sums = f_set(0); /* a maximum can drop a NaN, but a sum propagates it */
    int token = 0;
    for (int tile = 0; tile < tiles; tile++) {
        const float *x = logit_tile(r, tile, padded);
        Floats most = f_load(x);
        Floats sum = most;
#pragma GCC unroll 32
        for (int i = LANES; i < LOGIT_TILE; i += LANES) {
            const Floats next = f_load(x + i);
            most = f_max(most, next);
            sum = f_add(sum, next);
        }
        sums = f_add(sums, sum);
        f_store(lanes, most);
        float maximum = lanes[0];
#pragma GCC unroll 16
        for (int i = 1; i < LANES; i++) {
            maximum = lanes[i] > maximum ? lanes[i] : maximum;
        }
        r->maxima[tile] = maximum;
        if (maximum > r->maximum) {
            r->maximum = maximum;
            token = tile * LOGIT_TILE;
        }
    }
    f_store(lanes, sums);
    for (int i = 0; i < LANES; i++) {
        if (isnan(lanes[i]) || !isfinite(r->maximum)) {
            return LOGITS_NOT_FINITE;
        }
    }
    while (logits[token] != r->maximum) {
        token++;
    }
    return token;
}

/* -- filters ------------------------------------------------------------------------------------------------------- */

/* Keep the k largest values in a min-heap. */
static void keep_largest(float *heap, int k, const float *x, int count, float least) {
    for (int i = 0; i < count; i++) {
        if (x[i] < least || x[i] <= heap[0]) {
            continue;
        }
        int at = 0;
        for (int child = 1; child < k; child = 2 * at + 1) {
            child += child + 1 < k && heap[child + 1] < heap[child];
            if (heap[child] >= x[i]) {
                break;
            }
            heap[at] = heap[child];
            at = child;
        }
        heap[at] = x[i];
    }
}
/* Return the k-th largest logit, or NaN if memory runs out. The k-th largest tile maximum is a lower bound for it. */
static float kth_logit(const Race *r, int k) {
    float *heaps = malloc(2 * sizeof(float) * (size_t)k);
    if (!heaps) {
        return NAN;
    }
    for (int i = 0; i < 2 * k; i++) {
        heaps[i] = -INFINITY;
    }
    keep_largest(heaps, k, r->maxima, r->tiles, -INFINITY);
    for (int tile = 0; tile < r->tiles; tile++) {
        const int begin = tile * LOGIT_TILE;
        if (r->maxima[tile] >= heaps[0]) {
            keep_largest(heaps + k, k, r->logits + begin, logit_tile_end(r, tile) - begin, heaps[0]);
        }
    }
    const float found = heaps[k];
    free(heaps);
    return found;
}

typedef struct {
    double before;
    double rest;
} TokenWeights;

/* Add a tile's numbers in a fixed order. */
INLINE_FN float tile_sum(const float *x) {
    float sums[16];
    UNROLL
    for (int lane = 0; lane < 16; lane += LANES) {
        Floats sum = f_load(x + lane);
        UNROLL
        for (int at = lane + 16; at < LOGIT_TILE; at += 16) {
            sum = f_add(sum, f_load(x + at));
        }
        f_store(sums + lane, sum);
    }
    return sum_of(sums);
}
/* Of the tokens with a logit of at least `least`, weigh those that rank before `end`, and the rest. */
INLINE_FN TokenWeights weigh_tokens(const Race *r, float least, Rank end, const int roughly) {
    TokenWeights found = {0, 0};
    for (int tile = 0; tile < r->tiles; tile++) {
        if (!tile_has_weight(r, r->maxima[tile], least)) {
            continue;
        }
        float padded[LOGIT_TILE];
        float before[LOGIT_TILE];
        float rest[LOGIT_TILE];
        const float *x = logit_tile(r, tile, padded);
        for (int i = 0; i < LOGIT_TILE; i++) {
            const uint32_t counts = -(uint32_t)((x[i] >= least) & (token_score(r, x[i]) > SCORE_MIN));
            const uint32_t is_before = -(uint32_t)ranks_before(x[i], tile * LOGIT_TILE + i, end);
            const float score = float_of(bits_of(token_score(r, x[i])) & counts);
            const uint32_t weight = bits_of(roughly ? rough_exp(score) : exp_inside(score));
            before[i] = float_of(weight & counts & is_before);
            rest[i] = float_of(weight & counts & ~is_before);
        }
        found.before += tile_sum(before);
        found.rest += tile_sum(rest);
    }
    return found;
}
/* Return whether the tokens that rank before a token have less than the share `top_p` of the weight. Rough weights
 * settle all but the closest cases. */
static int within_top_p(const Race *r, float least, Rank token, double top_p) {
    const double margin = 1.07;
    TokenWeights w = weigh_tokens(r, least, token, 1);
    const double odds = w.before * (1 - top_p) / (w.rest * top_p);
    if (odds < margin && odds * margin > 1) {
        w = weigh_tokens(r, least, token, 0);
    }
    return w.before * (1 - top_p) < w.rest * top_p;
}

/* -- the race ------------------------------------------------------------------------------------------------------ */

/* Return the fastest of `best` and of a tile's tokens that rank before `end`. */
static Runner race_tile(const Race *r, int tile, Rank end, Runner best) {
    const uint64_t bits = tile_bits(r->stream, tile);
    if (!tile_may_win(r, r->maxima[tile], bits, end, best)) {
        return best;
    }
    const float shortest = shortest_delay(bits);
    const float least_score = fmaxf(r->least_score, log_of(shortest * best.speed) - 0.001f); /* that can still win */
    for (int token = tile * LOGIT_TILE, stop = logit_tile_end(r, tile); token < stop; token++) {
        if (token_score(r, r->logits[token]) >= least_score) {
            best = race_token(r, bits, shortest, (Rank){r->logits[token], token}, end, best);
        }
    }
    return best;
}
/* Return the winner among the tokens that rank before `end`. The likeliest token's tile runs first, because a fast
 * runner rules out the most tiles. */
static int race_winner(const Race *r, int likeliest, Rank end) {
    Runner best = race_tile(r, likeliest / LOGIT_TILE, end, (Runner){0, likeliest});
    for (int tile = 0; tile < r->tiles; tile++) {
        if (tile != likeliest / LOGIT_TILE) {
            best = race_tile(r, tile, end, best);
        }
    }
    return best.token;
}

static float least_score_of(const Sampling *how) { return how->min_p > 1e-30 ? log_of((float)how->min_p) : SCORE_MIN; }
static int filtered_winner(Race *r, const Sampling *how, int likeliest) {
    r->sharpness = 1.f / how->temperature;
    r->least_score = least_score_of(how);
    r->stream = stream_of(how->key, how->place);
    const float kth = 0 < how->top_k && how->top_k < r->count ? kth_logit(r, how->top_k) : -INFINITY;
    if (isnan(kth)) {
        return NO_MEMORY_TO_SAMPLE;
    }
    /* If the winner is outside top-p, the race is run again with only the tokens that rank before it. */
    for (Rank end = {kth, kth > -INFINITY ? r->count : 0};;) {
        const int token = race_winner(r, likeliest, end);
        end = (Rank){r->logits[token], token};
        if (token == likeliest || how->top_p >= 1 || within_top_p(r, kth, end, how->top_p)) {
            return token;
        }
    }
}

static int sample_adjusted(const Sampling *how, const float *logits, int count) {
    Race r;
    int token = begin_race(&r, logits, count);
    if (token >= 0 && how->temperature) {
        token = filtered_winner(&r, how, token);
    }
    free(r.maxima);
    return token;
}
/* Sample one token, after adjusting the logits in place. Returns its id, or a negative error. */
int meshmoe_sample(const Sampling *how, float *logits, int count) {
    for (const Adjustment *one = adjustments_of(how); one < adjustments_of(how) + how->adjustments; one++) {
        logits[one->token] = adjusted(logits[one->token], *one);
    }
    return sample_adjusted(how, logits, count);
}

/* Rows of logits, each with its entry in a list of Samplings. */
typedef struct {
    const Sampling *list;
    float *logits;
    int64_t stride;
    int count;
    int32_t *tokens;
} SampledRows;
/* For parallel_for, since the logits of several rows do not fit in one core's cache. */
static void sample_rows(void *what, int begin, int end) {
    const SampledRows *rows = what;
    const Sampling *how = rows->list;
    for (int i = 0; i < end; i++, how = next_sampling(how)) {
        if (i >= begin) {
            rows->tokens[i] = meshmoe_sample(how, rows->logits + i * rows->stride, rows->count);
        }
    }
}

/* Compute the log probabilities of n tokens. Returns a negative error if it fails. */
int meshmoe_logprobs(const float *logits, int count, const int32_t *tokens, int n, float *logprobs) {
    Race r;
    const int found = begin_race(&r, logits, count);
    const float log_total = found < 0 ? 0 : log_of((float)weigh_tokens(&r, -INFINITY, (Rank){INFINITY, 0}, 0).rest);
    for (int i = 0; i < n; i++) {
        logprobs[i] = token_score(&r, logits[tokens[i]]) - log_total;
    }
    free(r.maxima);
    return found;
}
