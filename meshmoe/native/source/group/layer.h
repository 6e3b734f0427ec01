/* A layer of a prefill chunk in a group, step by step. rows.h explains how the members divide it. */
#pragma once
#include "layers.h"

/* Whether the members can divide the feed-forward half of a layer by rows. That needs all of its experts, and a row
 * must carry nothing from one layer to the next except its hidden state. */
static int divides_rows(const LayerContext *s) {
    const Layer *l = s->l;
    const Group *g = s->b->group;
    if (!in_group(s->b) || !g->by_rows || s->b->count < g->size) {
        return 0;
    }
    if (l->streams || l->per_layer.up.outputs || reads_own(s->m, l)) {
        return 0;
    }
    for (int expert = 0; l->moe >= 0 && expert < l->expert_count; expert++) {
        if (!holders_of(g, l->moe, expert)) {
            return 0;
        }
    }
    return 1;
}
/* Whether a mixer needs nothing of other rows except their keys and values. Recurrent and sparse ones need more. */
static int mixes_by_rows(const Layer *l) {
    return (l->mixer == ATTENTION && !l->blocks) || (l->mixer == LATENT && !l->window);
}

/* Return the work that the owners do for a whole batch. */
static int64_t trunk_work(const LayerContext *s, int with_mixer) {
    const Layer *l = s->l;
    const Matrix *mixer[] = {&l->q_in, &l->q, &l->k, &l->v, &l->gate, &l->o};
    const Matrix *feed_forward[] = {&l->router, &l->dense.gate, &l->dense.up, &l->dense.down};
    int64_t work = with_mixer ? attention_work(l, s->b) : 0;
    for (size_t i = 0; with_mixer && i < sizeof mixer / sizeof *mixer; i++) {
        work += work_of(mixer[i], s->b->count);
    }
    for (size_t i = 0; i < sizeof feed_forward / sizeof *feed_forward; i++) {
        work += work_of(feed_forward[i], s->b->count);
    }
    return work;
}

/* Compute a layer together, or without `with_mixer` its feed-forward half. Returns 0, with `x` unchanged, if the group
 * has failed. */
static int layer_by_rows(const LayerContext *s, int with_mixer, QueryTile *queries, SequenceRows *runs) {
    Group *g = s->b->group;
    RowOwners owners = {g, s->m, s->l, s->b};
    if (!assign_rows(&owners)) {
        return 0;
    }
    Workspace own = own_rows(&owners);
    LayerContext own_layer = {s->m, s->l, &own, queries, runs, &owners};
    const int64_t work = trunk_work(s, with_mixer);
    const int64_t waited_ns = g->waited_ns;
    int64_t began = now_ns();
    if (with_mixer) {
        mixer_forward(&own_layer, queries, runs);
    }
    if (g->failure) {
        return 0;
    }
    route(&own_layer);
    count_work(g, began + (g->waited_ns - waited_ns), work * own.count / s->b->count, work);
    if (s->l->moe >= 0 && !(gather_expert_inputs(&owners) && share_experts(s, owners.begin))) {
        return 0;
    }
    began = now_ns();
    own = own_rows(&owners);
    /* meshmoe_fit has made the dense MLP's buffers large enough, so the view allocates none. */
    if (!meshmoe_join(s->m, &own, (int)(s->l - s->m->layers))) {
        return fail_group(g, GROUP_NO_MEMORY, g->rank);
    }
    count_work(g, began, 0, 0);
    return gather_hidden_states(&owners);
}

/* Compute as much of a layer as a group can divide by rows. Returns 1 if that was all of it. Otherwise, only the mixer
 * has been computed, in whichever way. */
static int mixer_or_whole_layer(LayerContext *s, QueryTile *queries, SequenceRows *runs) {
    if (mixes_by_rows(s->l) && divides_rows(s) && layer_by_rows(s, 1, queries, runs)) {
        return 1;
    }
    mixer_forward(s, queries, runs);
    /* In a parallel layer, the mixer has left the experts' input in the order of the batch. */
    return !s->l->parallel && divides_rows(s) && layer_by_rows(s, 0, queries, runs);
}
