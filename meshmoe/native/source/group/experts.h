/* How a group divides a layer's selected experts, and the vote with which its members agree on who holds which. */
#pragma once
#include "blocks/experts.h"

/* The outputs of many rows are sent in up to this many parts, each while the next is computed. */
enum { EXPERT_PARTS_MAX = 4 };
enum { SPLIT_ROWS_MIN = 2 * ROWS_PER_READ }; /* for each holder that reads the same expert */
enum { HELD_BYTES = EXPERTS_MAX / 8 };       /* per layer */

static uint32_t holders_of(const Group *g, int moe, int expert) {
    uint32_t mask = 0;
    for (int member = 0; member < g->size; member++) {
        if (g->shares[member]) {
            mask |= (uint32_t)(g->members[member].held[moe * HELD_BYTES + expert / 8] >> expert % 8 & 1) << member;
        }
    }
    return mask;
}

/* Which member computes each pair of a row and one of its selected experts, and when. */
typedef struct {
    const LayerContext *s;
    const int32_t *chosen;
    int pairs;
    const int *owned; /* each member's first row, if rows have owners */
    int parts;
    int part;                  /* the one that is being exchanged */
    int receiver;              /* of the frame that is being written or read, if rows have owners */
    int8_t *member_of;         /* [pairs]: the member, plus MEMBERS_MAX times the part; -1 for no expert */
    int64_t rows[MEMBERS_MAX]; /* each member's work, in rows; reading an expert counts as several */
} Assignment;

/* Return the member in a mask that would finish some more work first. */
static int first_to_finish(const Group *g, const Assignment *a, uint32_t holders, int64_t cost) {
    int best = __builtin_ctz(holders);
    EACH_MEMBER(member, holders) {
        if ((a->rows[member] + cost) * g->shares[best] < (a->rows[best] + cost) * g->shares[member]) {
            best = member;
        }
    }
    return best;
}
/* Assign the pairs of the experts that several holders compute, given those holders by expert. A pair goes to its
 * row's owner, which then sends nothing, unless that lacks the expert or has its share of all work already. */
static void assign_split_experts(const Group *g, Assignment *a, const uint8_t *split, int split_pairs) {
    const int k = a->s->m->top_k;
    int64_t total = split_pairs;
    EACH_MEMBER(member, ~0u) { total += a->rows[member]; }
    EACH_MEMBER(owner, ~0u) {
        const int enough = share_begin(g, owner + 1, (int)total) - share_begin(g, owner, (int)total);
        for (int i = a->owned[owner] * k; i < a->owned[owner + 1] * k; i++) {
            const uint32_t holders = a->chosen[i] < 0 ? 0 : split[a->chosen[i]];
            if (holders >> owner & 1 && a->rows[owner] < enough) {
                a->member_of[i] = (int8_t)owner;
                a->rows[owner]++;
            }
        }
    }
    for (int i = 0; i < a->pairs; i++) {
        if (a->chosen[i] >= 0 && a->member_of[i] < 0) {
            a->member_of[i] = (int8_t)first_to_finish(g, a, split[a->chosen[i]], 1);
            a->rows[a->member_of[i]]++;
        }
    }
}
/* Give each selected expert to the holder that would finish it first, beginning with those that have the fewest
 * holders. If rows have owners, the holders of an expert with many rows divide those. Returns 0 if no member holds one
 * of the experts. */
static int assign_experts(const Group *g, Assignment *a) {
    const Layer *l = a->s->l;
    int32_t rows[EXPERTS_MAX];
    int16_t called[EXPERTS_MAX];
    uint8_t holders[EXPERTS_MAX];
    int8_t whole[EXPERTS_MAX]; /* the member that computes all rows of an expert; -1 if there are several */
    int count = 0;
    int split_pairs = 0;
    memset(rows, 0, sizeof *rows * (size_t)l->expert_count);
    for (int i = 0; i < a->pairs; i++) {
        const int expert = a->chosen[i];
        if (expert >= 0 && !rows[expert]++) {
            holders[expert] = (uint8_t)holders_of(g, l->moe, expert);
            if (!holders[expert]) {
                return 0;
            }
            called[count++] = (int16_t)expert;
        }
    }
    for (int copies = 1; copies <= g->size; copies++) {
        for (int i = 0; i < count; i++) {
            const int expert = called[i];
            if (__builtin_popcount(holders[expert]) != copies) {
                continue;
            }
            if (a->owned && copies > 1 && rows[expert] >= copies * SPLIT_ROWS_MIN) {
                whole[expert] = -1;
                split_pairs += rows[expert];
                EACH_MEMBER(member, holders[expert]) { a->rows[member] += ROWS_PER_READ - 1; }
            } else {
                const int64_t cost = ROWS_PER_READ - 1 + rows[expert];
                whole[expert] = (int8_t)first_to_finish(g, a, holders[expert], cost);
                a->rows[whole[expert]] += cost;
            }
        }
    }
    for (int i = 0; i < a->pairs; i++) {
        a->member_of[i] = a->chosen[i] < 0 ? -1 : whole[a->chosen[i]];
    }
    if (split_pairs) {
        assign_split_experts(g, a, holders, split_pairs);
    }
    return 1;
}
/* Cut a member's pairs into parts of about equal size, each with whole experts. */
static void assign_parts(Assignment *a, int member) {
    const int experts = a->s->l->expert_count;
    int32_t rows[EXPERTS_MAX];
    int8_t part_of[EXPERTS_MAX];
    int64_t total = 0;
    memset(rows, 0, sizeof *rows * (size_t)experts);
    for (int i = 0; i < a->pairs; i++) {
        if (a->member_of[i] == member) {
            rows[a->chosen[i]]++;
            total++;
        }
    }
    for (int64_t expert = 0, before = 0; expert < experts && total; before += rows[expert++]) {
        part_of[expert] = (int8_t)((before + rows[expert] / 2) * a->parts / total);
    }
    for (int i = 0; i < a->pairs; i++) {
        if (a->member_of[i] == member) {
            a->member_of[i] += MEMBERS_MAX * part_of[a->chosen[i]];
        }
    }
}

static void copy_expert_outputs(const void *what, int member, Cursor *cursor) {
    const Assignment *a = what;
    const Model *m = a->s->m;
    const int n = expert_hidden(m, a->s->l);
    const int begin = a->owned ? a->owned[a->receiver] * m->top_k : 0;
    const int end = a->owned ? a->owned[a->receiver + 1] * m->top_k : a->pairs;
    for (int i = begin; i < end; i++) {
        if (a->member_of[i] == member + MEMBERS_MAX * a->part) {
            copy_rounded(cursor, m->dtype, a->s->b->outputs + i * padded(n), n);
        }
    }
}
/* Start sending the outputs of the current part: each to its row's owner if there is one, or else to all members. */
static void post_expert_outputs(Group *g, Assignment *a) {
    if (!a->owned) {
        post_results(g, others_of(g), copy_expert_outputs, a);
        return;
    }
    EACH_MEMBER(member, others_of(g)) {
        a->receiver = member;
        post_results(g, 1u << member, copy_expert_outputs, a);
    }
    a->receiver = g->rank;
}
/* Return the bytes of one of a layer's experts, or 0 if none is resident. */
static int64_t bytes_per_expert(const Layer *l) {
    for (int i = 0; i < l->expert_count; i++) {
        if (l->experts[i]) {
            return work_of(&l->experts[i]->gate, 1) + work_of(&l->experts[i]->up, 1) + work_of(&l->experts[i]->down, 1);
        }
    }
    return 0;
}

/* Compute a layer's selected experts together. If rows have owners, `owned` has each member's first row, and a member
 * gets only the outputs for its own. Returns 0 if no member holds one of the experts, or if the group has failed. */
static int share_experts(const LayerContext *s, const int *owned) {
    Group *g = s->b->group;
    const int64_t pairs = (int64_t)s->b->count * s->m->top_k;
    const int64_t wire_work = g->byte_work * pairs * s->m->hidden * float_bytes(s->m->dtype);
    const int64_t parts = g->exchange_work ? wire_work / (4 * g->exchange_work) : 2;
    if (!grow_buffer(g, &g->member_of, &g->member_of_capacity, pairs)) {
        return 0;
    }
    Assignment a = {s, s->b->chosen + s->l->moe * pairs, (int)pairs, owned, .member_of = (int8_t *)g->member_of};
    a.parts = parts < 1 ? 1 : parts > EXPERT_PARTS_MAX ? EXPERT_PARTS_MAX : (int)parts;
    if (!assign_experts(g, &a)) {
        return 0;
    }
    for (int member = 0; member < g->size && a.parts > 1; member++) {
        assign_parts(&a, member);
    }
    for (int part = 0; part < a.parts; part++) {
        const int64_t began = now_ns();
        if (compute_experts(s->m, s->b, s->l, a.member_of, g->rank + MEMBERS_MAX * part) < 0) {
            return fail_group(g, GROUP_NO_MEMORY, g->rank);
        }
        count_work(g, began, 0, 0);
        if (part && !collect_results(g, others_of(g), copy_expert_outputs, &a)) {
            return 0;
        }
        a.part = part;
        post_expert_outputs(g, &a);
    }
    const int64_t row_work = bytes_per_expert(s->l) / ROWS_PER_READ;
    g->own_work += a.rows[g->rank] * row_work;
    EACH_MEMBER(member, ~0u) { g->all_work += a.rows[member] * row_work; }
    const Layer *next = s->l + 1;
    if (!owned && next < s->m->layers + s->m->layer_count) {
        expect_reading(s->b, 0, &next->q);
        expect_reading(s->b, 1, &next->k);
        expect_reading(s->b, 2, &next->v);
    }
    return collect_results(g, others_of(g), copy_expert_outputs, &a);
}

/* -- the vote ------------------------------------------------------------------------------------------------------ */

typedef struct {
    Group *g;
    const Model *m;
    int begin;
    int end;
} Vote;
static void copy_vote(const void *what, int member, Cursor *cursor) {
    const Vote *v = what;
    Member *voter = v->g->members + member;
    copy_bytes(cursor, v->g->shares + member, sizeof *v->g->shares);
    copy_bytes(cursor, &voter->work, sizeof voter->work);
    copy_bytes(cursor, &voter->work_ns, sizeof voter->work_ns);
    for (const Layer *l = v->m->layers + v->begin; l < v->m->layers + v->end; l++) {
        if (l->moe >= 0) {
            copy_bytes(cursor, voter->held + l->moe * HELD_BYTES, (l->expert_count + 7) / 8);
        }
    }
}

/* Before a run of layers [begin, end), tell the other members which experts this one holds, and whether it takes part.
 * A member that declines gets a share of 0. The experts must stay resident during the run. Returns 0 if the group has
 * failed. */
int meshmoe_group_vote(Group *g, const Model *m, int begin, int end, int takes_part) {
    const uint32_t others = others_of(g);
    Member *own = g->members + g->rank;
    for (Member *member = g->members; member < g->members + g->size; member++) {
        if (!member->held && !(member->held = calloc((size_t)m->layer_count, HELD_BYTES))) {
            return fail_group(g, GROUP_NO_MEMORY, g->rank);
        }
    }
    for (const Layer *l = m->layers + begin; l < m->layers + end; l++) {
        if (l->moe >= 0) {
            uint8_t *held = memset(own->held + l->moe * HELD_BYTES, 0, HELD_BYTES);
            for (int i = 0; i < l->expert_count; i++) {
                held[i / 8] |= (uint8_t)((l->experts[i] != 0) << i % 8);
            }
        }
    }
    int32_t offered[MEMBERS_MAX];
    memcpy(offered, g->shares, sizeof offered);
    g->shares[g->rank] *= takes_part != 0;
    own->work = g->own_work;
    own->work_ns = g->own_ns;
    g->collected_ns = 0;
    g->poll_ns = POLL_NS_MAX;
    const Vote vote = {g, m, begin, end};
    post_results(g, others, copy_vote, &vote);
    collect_results(g, others, copy_vote, &vote);
    EACH_MEMBER(member, others) {
        if (g->shares[member] != offered[member] && (g->shares[member] || !member)) {
            fail_group(g, BAD_FRAME, member);
        }
    }
    return !g->failure;
}
