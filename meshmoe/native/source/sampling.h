/* Token sampling without sorting. This finds the winner of the Gumbel-max "race" that
 * meshmoe/engine/sampling/sampler.py defines. One pass finds the maximum of each tile of logits, and later passes skip
 * the tiles that cannot matter.
 *
 * A token's score is (logit - maximum) / temperature, and its weight is exp(score). */
#pragma once
#include "thread_pool.h"
#include <math.h>

enum { LOGIT_TILE = 128, LOGIT_TILES_MAX = 4096, RACE_PIECES = 32, UNDECIDED = -1 };

typedef struct {
    uint64_t key;
    double top_p;
    double min_p;
    float temperature; /* 0 is greedy */
    int32_t top_k;
    const float *logits;
    uint64_t place; /* the token's index in the output */
    int32_t count;  /* number of logits */
    int32_t token;  /* the result */
} Sampling;

typedef struct {
    double speed; /* weight / delay */
    int token;
} Runner;

typedef struct {
    const Sampling *how;
    const float *logits;
    int count;
    int tiles;
    float maximum;
    float floor; /* tokens with a lower score are excluded */
    Runner likeliest;
    Runner winners[RACE_PIECES];
    float maxima[LOGIT_TILES_MAX];
} Race;

INLINE_FN float token_score(const Race *r, float logit) { return (logit - r->maximum) / r->how->temperature; }
INLINE_FN int logit_tile_end(const Race *r, int tile) {
    return tile + 1 < r->tiles ? (tile + 1) * LOGIT_TILE : r->count;
}

/* Fill in the tile maxima. Returns the first token with the highest logit, or UNDECIDED if a logit may be NaN. */
static int find_likeliest(Race *r) {
    float lanes[LANES];
    Floats sums = f_set(0); /* a maximum can drop a NaN, but a sum propagates it */
    const int full = r->count / LOGIT_TILE;
    for (int tile = 0; tile < full; tile++) {
        const float *x = r->logits + tile * LOGIT_TILE;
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
    }
    f_store(lanes, sums);
    r->maxima[full] = -INFINITY;
    for (int i = full * LOGIT_TILE; i < r->count; i++) {
        r->maxima[full] = r->logits[i] > r->maxima[full] ? r->logits[i] : r->maxima[full];
        lanes[0] += r->logits[i];
    }
    int token = 0;
    float maximum = -INFINITY;
    for (int tile = 0; tile < r->tiles; tile++) {
        if (r->maxima[tile] > maximum) {
            maximum = r->maxima[tile];
            token = tile * LOGIT_TILE;
        }
    }
    for (int i = 0; i < LANES; i++) {
        if (isnan(lanes[i]) || !isfinite(maximum)) {
            return UNDECIDED;
        }
    }
    while (r->logits[token] != maximum) {
        token++;
    }
    r->maximum = maximum;
    return token;
}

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

/* Return the total weight of the tokens whose score is at least `least`. */
static double weight_from(const Race *r, float least) {
    double total = 0;
    for (int tile = 0; tile < r->tiles; tile++) {
        if (token_score(r, r->maxima[tile]) < least) {
            continue;
        }
        const float *x = r->logits + tile * LOGIT_TILE;
        const int n = logit_tile_end(r, tile) - tile * LOGIT_TILE;
        float weights[LOGIT_TILE];
        for (int i = 0; i < n; i++) {
            const float score = token_score(r, x[i]);
            weights[i] = score < least ? -INFINITY : score;
        }
        for (int i = n; i < LOGIT_TILE; i++) {
            weights[i] = -INFINITY;
        }
        for (int i = 0; i < LOGIT_TILE; i++) {
            weights[i] = exp_of(weights[i]);
        }
        float sums[16];
        for (int lane = 0; lane < 16; lane += LANES) {
            Floats sum = f_set(0);
            for (int at = lane; at < LOGIT_TILE; at += 16) {
                sum = f_add(sum, f_load(weights + at));
            }
            f_store(sums + lane, sum);
        }
        total += sum_of(sums);
    }
    return total;
}

/* Draw 53 random bits for each of four adjacent tokens, with Philox 4x64-10 (Salmon et al. 2011) and numpy's
 * counter. */
INLINE_FN void draw_four(const Race *r, int token, uint64_t *to) {
    uint64_t c[4] = {(uint64_t)token / 4 + 1, r->how->place, 0, 0};
#pragma GCC unroll 10
    for (uint64_t round = 0; round < 10; round++) {
        const unsigned __int128 first = (unsigned __int128)0xD2E7470EE14C6C93u * c[0];
        const unsigned __int128 second = (unsigned __int128)0xCA5A826395121157u * c[2];
        c[0] = (uint64_t)(second >> 64) ^ c[1] ^ (r->how->key + round * 0x9E3779B97F4A7C15u);
        c[2] = (uint64_t)(first >> 64) ^ c[3] ^ round * 0xBB67AE8584CAA73Bu;
        c[1] = (uint64_t)second;
        c[3] = (uint64_t)first;
    }
#pragma GCC unroll 4
    for (int i = 0; i < 4; i++) {
        to[i] = c[i] >> 11;
    }
}
static Runner runner_of(int token, float score, uint64_t bits) {
    return (Runner){exp(score) / -log1p(bits ? (double)bits * -0x1p-53 : -0x1p-54), token};
}
static Runner faster_of(Runner a, Runner b) { return b.speed > a.speed ? b : a; }

static Runner race_tile(const Race *r, int tile, Runner best) {
    const float most = token_score(r, r->maxima[tile]);
    if (most < r->floor) {
        return best;
    }
    /* A delay always exceeds its uniform sample, so most tokens are ruled out by their random bits alone. */
    const double bound = 1.001 * exp_of(most) / best.speed;
    const uint64_t bits_max = bound < 1 ? (uint64_t)(bound * 0x1p53) : UINT64_MAX;
    const int end = bound < 0x1p-54 ? 0 : logit_tile_end(r, tile);
    uint32_t runs[LOGIT_TILE] = {0};
    for (int i = 0; i < end - tile * LOGIT_TILE; i++) {
        runs[i] = token_score(r, r->logits[tile * LOGIT_TILE + i]) >= r->floor;
    }
    for (int at = tile * LOGIT_TILE; at < end; at += 4) {
        const uint32_t *own = runs + at % LOGIT_TILE;
        if (!(own[0] | own[1] | own[2] | own[3])) {
            continue;
        }
        uint64_t bits[4];
        draw_four(r, at, bits);
#pragma GCC unroll 4
        for (int i = 0; i < 4; i++) {
            if (bits[i] <= bits_max && own[i]) {
                best = faster_of(best, runner_of(at + i, token_score(r, r->logits[at + i]), bits[i]));
            }
        }
    }
    return best;
}
static void race_pieces(void *what, int begin, int end) {
    Race *r = what;
    Runner best = r->likeliest;
    for (int piece = begin; piece < end; piece++) {
        for (int tile = piece * r->tiles / RACE_PIECES; tile < (piece + 1) * r->tiles / RACE_PIECES; tile++) {
            best = race_tile(r, tile, best);
        }
        r->winners[piece] = best;
    }
}
static int race_winner(ThreadPool *threads, Race *r) {
    /* Waking other threads pays off only for a large, unfiltered vocabulary. */
    parallel_for(r->floor == -INFINITY && r->tiles >= 256 ? threads : 0, race_pieces, r, RACE_PIECES);
    Runner best = r->likeliest;
    for (int piece = 0; piece < RACE_PIECES; piece++) {
        best = faster_of(best, r->winners[piece]);
    }
    return best.token;
}

/* Sample one token. Returns UNDECIDED for NaN logits, and if the winner is so close to the top-p or min-p boundary that
 * rounding or tie-breaking decides whether it qualifies. */
int meshmoe_sample(ThreadPool *threads, const Sampling *how) {
    const float *logits = how->logits;
    const int count = how->count;
    const float near = 2e-5f;
    Race r; /* its arrays are written before they are read */
    r.how = how;
    r.logits = logits;
    r.count = count;
    r.tiles = (count + LOGIT_TILE - 1) / LOGIT_TILE;
    const int likeliest = r.tiles < LOGIT_TILES_MAX ? find_likeliest(&r) : UNDECIDED;
    if (likeliest == UNDECIDED || !how->temperature) {
        return likeliest;
    }
    uint64_t bits[4];
    draw_four(&r, likeliest, bits);
    r.likeliest = runner_of(likeliest, 0, bits[likeliest % 4]);
    const int left = 0 < how->top_k && how->top_k < count ? how->top_k : count;
    const float top_k_floor = left < count ? token_score(&r, kth_logit(&r, left)) : -INFINITY;
    if (isnan(top_k_floor)) {
        return UNDECIDED;
    }
    const float min_p_floor = how->min_p > 0 ? (float)log(how->min_p) : -INFINITY;
    const double doubt = near + left * 0x1p-26; /* the rounding error of a four-lane float32 sum */
    const double beyond = 1 - how->top_p - doubt;
    /* All tokens with a weight below 2^-40 together weigh less than `doubt`. */
    const double total = how->top_p < 1 ? weight_from(&r, fmaxf(top_k_floor, -28)) : 0;
    const float top_p_floor = beyond > 0 ? (float)log(beyond * total / count) - near : -INFINITY;
    r.floor = fmaxf(fmaxf(top_k_floor, top_p_floor), min_p_floor - near);
    /* The winner is within top-p if the likelier tokens weigh less than top-p. If it is not, rerun the race with only
     * those tokens. */
    for (;;) {
        const int token = race_winner(threads, &r);
        const float score = token_score(&r, logits[token]);
        if (score < 0 && score < min_p_floor + near) {
            return UNDECIDED;
        }
        const double before = total ? weight_from(&r, score - near) - exp_of(score) : 0;
        if (!total || (!score && !before) || before < (how->top_p - doubt) * total) {
            return token;
        }
        if (weight_from(&r, score + near) < (how->top_p + doubt) * total) {
            return UNDECIDED;
        }
        r.floor = nextafterf(score, 0);
    }
}

static void sample_some(void *what, int begin, int end) {
    Sampling **rows = what;
    for (int i = begin; i < end; i++) {
        rows[i]->token = meshmoe_sample(0, rows[i]);
    }
}
/* Sample for several requests in parallel, since their logits do not fit in one core's cache. */
void meshmoe_sample_rows(ThreadPool *threads, Sampling **rows, int count) {
    parallel_for(threads, sample_some, rows, count);
}
