/* What sampling on the CPU (../sampling.h) and on a GPU have in common: penalties, the ranking of tokens, the random
 * numbers, and the rules of the race. */
#pragma once
#include "math/numbers.h"

enum { LOGIT_TILE = 128 };
enum { SCORE_MIN = -80 }; /* a token with a lower score has no weight */

/* What logit bias, suppression and the penalties do to one token. */
typedef struct {
    int32_t token;
    float bias;    /* minus infinity suppresses it */
    float factor;  /* the repetition penalty */
    float penalty; /* the frequency and presence penalties together */
} Adjustment;
INLINE_FN float adjusted(float logit, Adjustment how) {
    const float biased = logit + how.bias;
    return (biased < 0 ? biased * how.factor : biased / how.factor) - how.penalty;
}

/* A position in the ranking of tokens, which is by logit and then by id. */
typedef struct {
    float logit;
    int token;
} Rank;
INLINE_FN int ranks_before(float logit, int token, Rank other) {
    return (logit > other.logit) | ((logit == other.logit) & (token < other.token));
}

/* Return the n-th output of SplitMix64 (Steele, Lea and Flood 2014) for a seed. */
INLINE_FN uint64_t random_bits(uint64_t seed, uint64_t n) {
    uint64_t z = seed + (n + 1) * 0x9E3779B97F4A7C15u;
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9u;
    z = (z ^ z >> 27) * 0x94D049BB133111EBu;
    return z ^ z >> 31;
}
/* Turn the upper 53 bits into a uniform sample between 0 and 1. Small samples keep all their precision, because they
 * decide when unlikely tokens win. */
INLINE_FN float uniform_of(uint64_t bits) {
    const float u = (float)(int64_t)(bits >> 11 | 1) * 0x1p-53f;
    return u < 1.f ? u : 1.f - 0x1p-24f;
}
/* Turn a uniform sample into an exponential one, -log(1 - u), which is at least u. See softplus_of(). */
INLINE_FN float exponential_of(float u) {
    const float rest = 1.f - u;
    return rest == 1.f ? u : -log_of(rest) * (u / (1.f - rest));
}

/* Return the random numbers' seed for one position of a request's output. */
INLINE_FN uint64_t stream_of(uint64_t key, uint64_t place) { return random_bits(random_bits(key, 0), place); }
/* Return the random bits of a tile. They give its shortest delay, and the token that has it. */
INLINE_FN uint64_t tile_bits(uint64_t stream, int tile) { return random_bits(stream, 2 * (uint64_t)tile); }
INLINE_FN float shortest_delay(uint64_t bits) { return exponential_of(uniform_of(bits)) / LOGIT_TILE; }
/* Return the uniform sample for what a token's delay adds to the shortest one of its tile, which has these `bits`. */
INLINE_FN float added_delay(uint64_t stream, uint64_t bits, int token) {
    const int is_first = token % LOGIT_TILE == (int)(bits % LOGIT_TILE);
    return is_first ? 0.f : uniform_of(random_bits(stream, 2 * (uint64_t)token + 1));
}

typedef struct {
    const float *logits;
    int count;
    int tiles;
    float *maxima; /* [tiles] */
    float maximum;
    float sharpness;   /* 1 / temperature */
    float least_score; /* min-p excludes the tokens below it */
    uint64_t stream;   /* identifies the random numbers of one seed and position */
} Race;
typedef struct {
    float speed; /* weight / delay */
    int token;
} Runner;

INLINE_FN float token_score(const Race *r, float logit) { return (logit - r->maximum) * r->sharpness; }
/* An upper bound of exp(x) for x from -87 to 0, at most 6.3% too high. It is linear between powers of two (Schraudolph
 * 1999), and its offset has a margin for rounding errors. */
INLINE_FN float rough_exp(float x) {
    return float_of((uint32_t)(int32_t)(x * (0x1p23f * 1.44269504f) + 127.001f * 0x1p23f));
}
/* Return whether a tile with this maximum counts in the sums over the tokens with a logit of at least `least`. */
INLINE_FN int tile_has_weight(const Race *r, float maximum, float least) {
    const float negligible = -30; /* half a million tokens with this score weigh less than float32's rounding error */
    return maximum >= least && token_score(r, maximum) >= negligible;
}
/* Return whether a tile with this maximum and these `bits` can have a token that ranks before `end` and beats `best`. */
INLINE_FN int tile_may_win(const Race *r, float maximum, uint64_t bits, Rank end, Runner best) {
    const float top_score = token_score(r, maximum);
    if (maximum < end.logit || top_score < r->least_score) {
        return 0;
    }
    return uniform_of(bits) / LOGIT_TILE * best.speed <= rough_exp(top_score);
}
/* Return the faster of `best` and of a token, if that ranks before `end`. Of equally fast tokens, the first wins. */
INLINE_FN Runner race_token(const Race *r, uint64_t bits, float shortest, Rank own, Rank end, Runner best) {
    const float score = token_score(r, own.logit);
    const float u = added_delay(r->stream, bits, own.token);
    if ((shortest + u) * best.speed > rough_exp(score) || !ranks_before(own.logit, own.token, end)) {
        return best;
    }
    const Runner runner = {exp_of(score) / (shortest + exponential_of(u)), own.token};
    return runner.speed > best.speed || (runner.speed == best.speed && runner.token < best.token) ? runner : best;
}
