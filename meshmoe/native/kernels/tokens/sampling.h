/* Samples the token that ../../source/sampling.h would draw from the same logits, with one thread block for each row.
 *
 * The race is decided by comparing numbers that both compute alike. Only top-p's sums have another order here. If that
 * could matter, or if the logits are not finite, the row is left UNDECIDED, and the CPU samples it. */
#pragma once
#include "warp.h"

enum { NO_TOKEN = 0x7fffffff };
#define LOGIT_MAX 1e30f    /* the CPU's sum of such logits cannot overflow */
#define TOP_P_MARGIN 1e-3f /* ten times the rounding error of the sums */

INLINE_FN Rank warp_best(Rank own) {
    const float logit = warp_max_float(own.logit);
    return Rank{logit, (int)~warp_max(own.logit == logit ? ~(uint32_t)own.token : 0u)};
}
INLINE_FN Rank block_best(Rank own) {
    __shared__ float logits[32];
    __shared__ int tokens[32];
    own = warp_best(own);
    __syncthreads();
    if (warp_lane() == 0) {
        logits[warp_index()] = own.logit;
        tokens[warp_index()] = own.token;
    }
    __syncthreads();
    const int warp = 32 * warp_lane() < (int)blockDim.x ? warp_lane() : 0;
    return warp_best(Rank{logits[warp], tokens[warp]});
}

/* Call visit(logit, token) for this thread's four tokens of a tile. */
template <class Visit> INLINE_FN void visit_tile(const Race &r, int tile, Visit visit) {
    const int first = tile * LOGIT_TILE + 4 * warp_lane();
    float logits[4];
    if (first < r.count) {
        load_four(r.logits + first, logits);
    }
    UNROLL
    for (int i = 0; i < 4; i++) {
        if (first + i < r.count) {
            visit(logits[i], first + i);
        }
    }
}
#define FOR_WARPS_TILES(tile, r) for (int tile = warp_index(); tile < (r).tiles; tile += (int)(blockDim.x / 32))

/* Fill in the tile maxima, and return the likeliest token. Its logit is above LOGIT_MAX if any is, or is NaN. */
INLINE_FN Rank find_likeliest(const Race &r, float *maxima) {
    Rank best = {-INFINITY, NO_TOKEN};
    FOR_WARPS_TILES (tile, r) {
        float most = -INFINITY;
        visit_tile(r, tile, [&](float logit, int token) {
            logit = (bits_of(logit) & 0x7fffffffu) > 0x7f800000u ? INFINITY : logit;
            most = logit > most ? logit : most;
            best = logit > best.logit ? Rank{logit, token} : best;
        });
        most = warp_max_float(most);
        if (warp_lane() == 0) {
            maxima[tile] = most;
        }
    }
    return block_best(best);
}

/* Return the k-th largest of at least k numbers, eight bits at a time. each(add) calls add() for this thread's share. */
template <class Each> INLINE_FN float kth_largest(int k, Each each) {
    __shared__ int32_t counts[256];
    __shared__ int32_t digit;
    __shared__ int32_t rest;
    uint32_t found = 0;
    NO_UNROLL
    for (int shift = 24; shift >= 0; shift -= 8) {
        for (int i = (int)threadIdx.x; i < 256; i += (int)blockDim.x) {
            counts[i] = 0;
        }
        __syncthreads();
        each([&](float x) {
            const uint32_t key = in_order(bits_of(x));
            if ((key ^ found) >> shift < 256) {
                atomicAdd(counts + (key >> shift & 255), 1);
            }
        });
        __syncthreads();
        for (int i = (int)threadIdx.x; i < 256; i += (int)blockDim.x) {
            int higher = 0;
            for (int above = i + 1; above < 256 && counts[i]; above++) {
                higher += counts[above];
            }
            if (higher < k && higher + counts[i] >= k) {
                digit = i;
                rest = k - higher;
            }
        }
        __syncthreads();
        found |= (uint32_t)digit << shift;
        k = rest;
    }
    return float_of(found >> 31 ? found & 0x7fffffffu : ~found);
}
/* Return the k-th largest logit. The k-th largest tile maximum is a lower bound for it. */
INLINE_FN float kth_logit(const Race &r, const float *maxima, int k) {
    float least = -INFINITY;
    if (k <= r.tiles) {
        least = kth_largest(k, [&](auto add) {
            for (int tile = (int)threadIdx.x; tile < r.tiles; tile += (int)blockDim.x) {
                add(maxima[tile]);
            }
        });
    }
    return kth_largest(k, [&](auto add) {
        FOR_WARPS_TILES (tile, r) {
            if (maxima[tile] >= least) {
                visit_tile(r, tile, [&](float logit, int) {
                    if (logit >= least) {
                        add(logit);
                    }
                });
            }
        }
    });
}

/* Return the winner among the tokens that rank before `end`. Every warp begins with the likeliest token's tile. */
INLINE_FN int race_winner(const Race &r, const float *maxima, int likeliest, Rank end) {
    Runner best = {0, likeliest};
    auto run = [&](int tile) {
        const uint64_t bits = tile_bits(r.stream, tile);
        if (tile_may_win(&r, maxima[tile], bits, end, best)) {
            const float shortest = shortest_delay(bits);
            visit_tile(r, tile, [&](float logit, int token) {
                if (token_score(&r, logit) >= r.least_score) {
                    best = race_token(&r, bits, shortest, Rank{logit, token}, end, best);
                }
            });
        }
    };
    run(likeliest / LOGIT_TILE);
    const Rank first = warp_best(Rank{best.speed, best.token});
    best = Runner{first.logit, first.token};
    FOR_WARPS_TILES (tile, r) {
        if (maxima[tile] >= end.logit) {
            run(tile);
        }
    }
    return block_best(Rank{best.speed, best.token}).token;
}

struct TokenWeights {
    float before;
    float rest;
};
/* Of the tokens with a logit of at least `least`, weigh those that rank before `end`, and the rest. */
INLINE_FN TokenWeights weigh_tokens(const Race &r, const float *maxima, float least, Rank end) {
    float before = 0;
    float rest = 0;
    FOR_WARPS_TILES (tile, r) {
        if (tile_has_weight(&r, maxima[tile], least)) {
            visit_tile(r, tile, [&](float logit, int token) {
                const float score = token_score(&r, logit);
                const float weight = logit >= least && score > SCORE_MIN ? exp_of(score) : 0.f;
                before += ranks_before(logit, token, end) ? weight : 0.f;
                rest += ranks_before(logit, token, end) ? 0.f : weight;
            });
        }
    }
    return TokenWeights{block_total(before), block_total(rest)};
}

/* Like the CPU's function. With `guesses`, a close case counts as within top-p. */
INLINE_FN int filtered_winner(const Race &r, const float *maxima, const GpuDraw &how, int likeliest, bool guesses) {
    const float kth = 0 < how.top_k && how.top_k < r.count ? kth_logit(r, maxima, how.top_k) : -INFINITY;
    Rank end = {kth, kth > -INFINITY ? r.count : 0};
    for (;;) {
        const int token = race_winner(r, maxima, likeliest, end);
        if (token == likeliest || how.top_p_odds < 0) {
            return token;
        }
        end = Rank{r.logits[token], token};
        const TokenWeights w = weigh_tokens(r, maxima, kth, end);
        const float limit = w.rest * how.top_p_odds;
        if (w.before < limit * (1 + TOP_P_MARGIN)) {
            return w.before < limit * (1 - TOP_P_MARGIN) || guesses ? token : UNDECIDED;
        }
    }
}

INLINE_FN void draw(const GpuDraws &all) {
    DYNAMIC_SMEM(smem);
    float *maxima = (float *)(void *)smem;
    float *logits = all.logits + blockIdx.x * all.stride;
    const GpuDraw how = all.rows[blockIdx.x];
    const bool is_draft = all.confidences != 0;
    grid_dependency_wait();
    launch_dependents();
    for (int i = (int)threadIdx.x; i < how.adjustments; i += (int)blockDim.x) {
        const Adjustment one = all.adjustments[how.first_adjustment + i];
        logits[one.token] = adjusted(logits[one.token], one);
    }
    share_global_memory();
    __syncthreads();
    Race r = {logits,          all.count, (all.count + LOGIT_TILE - 1) / LOGIT_TILE, 0, 0, how.sharpness,
              how.least_score, how.stream};
    const Rank likeliest = find_likeliest(r, maxima);
    const bool is_finite = fabsf(likeliest.logit) <= LOGIT_MAX;
    r.maximum = likeliest.logit;
    int token = is_finite ? likeliest.token : is_draft ? 0 : UNDECIDED;
    if (is_finite && how.sharpness) {
        token = filtered_winner(r, maxima, how, likeliest.token, is_draft);
    }
    float confidence = 0;
    if (is_finite && is_draft) {
        r.sharpness = 1;
        confidence = exp_of(logits[token] - r.maximum) / weigh_tokens(r, maxima, -INFINITY, Rank{INFINITY, 0}).rest;
    }
    if (threadIdx.x == 0) {
        all.tokens[blockIdx.x] = token;
    }
    if (threadIdx.x == 0 && is_draft) {
        all.confidences[blockIdx.x] = confidence;
    }
}
