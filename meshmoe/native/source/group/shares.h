/* Tensor parallelism: the members of a group run the same layers on the same rows, in lockstep.
 *
 * A peer is like another thread. Each member computes its share of a step's outputs (panels of a matmul, attention
 * heads, or experts), and all exchange their results. No sum is split, so the bits are those of a single node. Every
 * decision depends only on the batch and on the terms that the leader has sent, so all members make the same ones.
 * Prefill chunks are divided by rows instead, where the layer allows it: see rows.h.
 *
 * Every member has the whole trunk and the whole KV cache of these layers. So when an exchange fails, a member computes
 * the missing shares itself, and carries on alone. */
#pragma once
#include "group/exchange.h"
#include "workspace.h"

enum { ROWS_PER_READ = 8 }; /* computing this many rows takes about as long as reading the weights */

static int in_group(const Workspace *b) { return b->group && !b->group->failure; }
/* Return the mask of the other members that take part in this run. */
static uint32_t others_of(const Group *g) {
    uint32_t mask = 0;
    for (int member = 0; member < g->size; member++) {
        mask |= (uint32_t)(g->shares[member] && member != g->rank) << member;
    }
    return mask;
}
/* Return where a member's share of `count` things begins. */
static int share_begin(const Group *g, int member, int count) {
    int64_t before = 0;
    int64_t total = 0;
    for (int i = 0; i < g->size; i++) {
        before += i < member ? g->shares[i] : 0;
        total += g->shares[i];
    }
    return (int)((count * before + total / 2) / total);
}

/* Return the work of multiplying some rows by a matrix. */
static int64_t work_of(const Matrix *m, int rows) {
    return padded(m->outputs) / PANEL * m->panel_bytes * (ROWS_PER_READ - 1 + rows) / ROWS_PER_READ;
}
/* Whether splitting some work saves more time than the exchange of its results takes. */
static int is_worth_sharing(const Workspace *b, int64_t work, int64_t result_bytes) {
    if (!in_group(b)) {
        return 0;
    }
    const int others = __builtin_popcount(others_of(b->group));
    return (work - b->group->byte_work * result_bytes) * others / (others + 1) > b->group->exchange_work ||
           !b->group->exchange_work;
}
/* Record that this member has done `own` of `all` work since `began`. The leader sets the shares from this. */
static void count_work(Group *g, int64_t began, int64_t own, int64_t all) {
    g->own_ns += now_ns() - began;
    g->own_work += own;
    g->all_work += all;
}

/* Name a matrix that is read after the next exchange, as the n-th. Only this member's share of it is prefetched. */
static void expect_reading(Workspace *b, int n, const Matrix *m) {
    Group *g = b->group;
    if (m->outputs && in_group(b)) {
        const int panels = (int)(padded(m->outputs) / PANEL);
        g->upcoming[n].begin = m->panels + share_begin(g, g->rank, panels) * m->panel_bytes;
        g->upcoming[n].end = m->panels + share_begin(g, g->rank + 1, panels) * m->panel_bytes;
    }
}

/* -- exchanging results -------------------------------------------------------------------------------------------- */

enum { COUNT_RESULTS, PUT_RESULTS, CHECK_RESULTS, TAKE_RESULTS };
/* A frame's content, while results are counted, copied to it, checked, or copied from it. */
typedef struct {
    int action;
    uint8_t *data;
    int64_t bytes;
    int not_finite;
} Cursor;
/* Visits one member's results in a fixed order, with copy_bytes, copy_floats or copy_rounded. */
typedef void (*CopyResults)(const void *what, int member, Cursor *cursor);

static void copy_bytes(Cursor *c, void *results, int64_t bytes) {
    if (c->action == TAKE_RESULTS) {
        memcpy(results, c->data + c->bytes, (size_t)bytes);
    } else if (c->action == PUT_RESULTS) {
        memcpy(c->data + c->bytes, results, (size_t)bytes);
    }
    c->bytes += bytes;
}
static void copy_floats(Cursor *c, float *results, int64_t n) {
    c->not_finite |= c->action == CHECK_RESULTS && !all_finite(F32, c->data + c->bytes, n);
    copy_bytes(c, results, 4 * n);
}
/* For values that are only ever used after rounding to a dtype. */
static void copy_rounded(Cursor *c, int dtype, float *results, int n) {
    c->not_finite |= c->action == CHECK_RESULTS && !all_finite(dtype, c->data + c->bytes, n);
    if (c->action == TAKE_RESULTS) {
        take_numbers(dtype, c->data + c->bytes, n, results);
    } else if (c->action == PUT_RESULTS) {
        put_numbers(dtype, c->data + c->bytes, results, n);
    }
    c->bytes += (int64_t)n * float_bytes(dtype);
}
static int64_t result_bytes(CopyResults copy, const void *what, int member) {
    Cursor counter = {COUNT_RESULTS};
    copy(what, member, &counter);
    return counter.bytes;
}
/* Start sending this member's results to the members in a mask. */
static void post_results(Group *g, uint32_t to, CopyResults copy, const void *what) {
    if (to && grow_buffer(g, &g->content, &g->content_capacity, 1 + result_bytes(copy, what, g->rank))) {
        Cursor cursor = {PUT_RESULTS, g->content};
        copy(what, g->rank, &cursor);
        post(g, to, g->content, cursor.bytes);
    }
}
/* Store the results of the members in a mask. Returns 0, and stores nothing, if the group has failed. */
static int collect_results(Group *g, uint32_t from, CopyResults copy, const void *what) {
    int64_t expected[MEMBERS_MAX];
    EACH_MEMBER(member, from) { expected[member] = result_bytes(copy, what, member); }
    if (!collect(g, from, expected)) {
        return 0;
    }
    EACH_MEMBER(member, from) {
        Cursor checked = {CHECK_RESULTS, content_from(g, member)};
        copy(what, member, &checked);
        if (checked.not_finite) { /* a faulty machine must not spoil the others' KV caches */
            return fail_group(g, NOT_FINITE, member);
        }
    }
    EACH_MEMBER(member, from) { copy(what, member, &(Cursor){TAKE_RESULTS, content_from(g, member)}); }
    return 1;
}
static int all_gather(Group *g, CopyResults copy, const void *what) {
    post_results(g, others_of(g), copy, what);
    return collect_results(g, others_of(g), copy, what);
}
