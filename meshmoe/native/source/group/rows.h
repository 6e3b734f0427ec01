/* How a group divides a prefill chunk: by rows (sequence parallelism).
 *
 * Each row has an owner, which computes the whole layer for it except for its experts. The members exchange only keys
 * and values, the experts' inputs, and the layer's output. An expert's output goes to the row's owner alone, which adds
 * the outputs in the usual order.
 *
 * Later rows attend to more positions. So a member owns one range of rows in the first half of the batch, and its
 * mirror image in the second. During a layer, all buffers except `x` have their rows sorted by owner. `x` changes only
 * after the layer's last exchange, so a member can start the layer again when one fails. */
#pragma once
#include "attention/context.h"

typedef struct RowOwners {
    Group *g;
    const Model *m;
    const Layer *l;
    Workspace *b;               /* the whole batch */
    int begin[MEMBERS_MAX + 1]; /* each member's first sorted row */
    Row *rows;                  /* sorted */
    float *x;                   /* the hidden states of this member's rows */
    int32_t *chosen;            /* room for the selected experts of all rows */
} RowOwners;

/* Return where one of a member's sorted rows is in the batch. */
static int64_t batch_row(const RowOwners *o, int member, int row) {
    const int begin = o->begin[member];
    const int end = o->begin[member + 1];
    const int in_first_half = end / 2 - begin / 2;
    const int second_half_end = o->b->count - (begin - begin / 2);
    return row - begin < in_first_half ? begin / 2 + (row - begin) : second_half_end - (end - row);
}
#define EACH_ROW_OF(row, o, member) for (int row = (o)->begin[member]; row < (o)->begin[(member) + 1]; row++)

/* Give each member that takes part its share of the rows, and at least one. Returns 0 if the group has failed. */
static int assign_rows(RowOwners *o) {
    Group *g = o->g;
    const Workspace *b = o->b;
    const int spare = b->count - 1 - __builtin_popcount(others_of(g));
    for (int member = 0, taking_part = 0; member < MEMBERS_MAX; member++) {
        taking_part += member < g->size && g->shares[member];
        o->begin[member + 1] = taking_part + share_begin(g, member + 1, spare);
    }
    const int64_t stride = padded(o->m->hidden);
    const int64_t rows_bytes = b->count * (int64_t)sizeof(Row);
    const int64_t x_bytes = 4 * stride * (o->begin[g->rank + 1] - o->begin[g->rank]);
    if (!grow_buffer(g, &g->owned, &g->owned_capacity, rows_bytes + x_bytes + 4LL * b->count * o->m->top_k)) {
        return 0;
    }
    o->rows = (Row *)(void *)g->owned;
    o->x = (float *)(void *)(g->owned + rows_bytes);
    o->chosen = (int32_t *)(void *)(g->owned + rows_bytes + x_bytes);
    EACH_MEMBER(member, ~0u) {
        EACH_ROW_OF(row, o, member) { o->rows[row] = b->rows[batch_row(o, member, row)]; }
    }
    EACH_ROW_OF(row, o, g->rank) {
        memcpy(o->x + (row - o->begin[g->rank]) * stride, b->x + batch_row(o, g->rank, row) * stride,
               4 * (size_t)stride);
    }
    return 1;
}

/* Return a view of this member's rows, which it computes as if it were alone. What the members exchange is in its place
 * among all sorted rows. The view does not own its buffers, and is invalid once one of them has grown. */
static Workspace own_rows(const RowOwners *o) {
    const int64_t first = o->begin[o->g->rank];
    const int64_t k = o->m->top_k;
    Workspace own = *o->b;
    own.group = 0;
    own.count = o->begin[o->g->rank + 1] - (int)first;
    own.rows = o->rows + first;
    own.x = o->x;
    own.k += first * padded(o->l->k.outputs);
    own.v += first * padded(o->l->v.outputs);
    own.normed += first * padded(o->m->hidden);
    own.q8 += first * blocks_of(o->m->hidden);
    if (o->l->moe >= 0) {
        own.outputs += first * k * padded(o->m->hidden);
        own.chosen += (o->l->moe * (int64_t)(o->b->count - own.count) + first) * k; /* a layer has `count` rows */
    }
    return own;
}
/* Return the selected experts of all rows. */
static int32_t *all_chosen(const RowOwners *o) { return o->b->chosen + (int64_t)o->l->moe * o->b->count * o->m->top_k; }

/* -- the exchanges ------------------------------------------------------------------------------------------------- */

static void copy_keys_and_values(const void *what, int member, Cursor *cursor) {
    const RowOwners *o = what;
    EACH_ROW_OF(row, o, member) {
        copy_floats(cursor, o->b->k + row * padded(o->l->k.outputs), o->l->k.outputs);
        if (o->l->mixer == ATTENTION) {
            copy_floats(cursor, o->b->v + row * padded(o->l->v.outputs), o->l->v.outputs);
        }
    }
}
/* Write a batch's projected keys and values to the KV cache with `store`. If the batch is a view of a member's rows,
 * this includes those of the other members. */
static void store_all_rows(const LayerContext *s, Work store) {
    const RowOwners *o = s->owners;
    if (!o) {
        parallel_for(s->b->threads, store, (void *)s, s->b->count);
    } else if (all_gather(o->g, copy_keys_and_values, o)) {
        Workspace all = *o->b;
        all.rows = o->rows;
        parallel_for(all.threads, store, &(LayerContext){s->m, s->l, &all}, all.count);
    }
}

static void copy_expert_inputs(const void *what, int member, Cursor *cursor) {
    const RowOwners *o = what;
    const int64_t k = o->m->top_k;
    const int64_t rows = o->begin[member + 1] - o->begin[member];
    copy_bytes(cursor, all_chosen(o) + o->begin[member] * k, 4 * rows * k);
    EACH_ROW_OF(row, o, member) {
        copy_rounded(cursor, o->m->dtype, o->b->normed + row * padded(o->m->hidden), o->m->hidden);
    }
}
/* Exchange the experts' inputs and the routers' choices. Returns 0 if the group has failed. */
static int gather_expert_inputs(const RowOwners *o) {
    if (!all_gather(o->g, copy_expert_inputs, o)) {
        return 0;
    }
    const int n = o->m->hidden;
    EACH_MEMBER(member, others_of(o->g)) {
        const int64_t first = o->begin[member];
        const int rows = o->begin[member + 1] - o->begin[member];
        const int32_t *chosen = all_chosen(o) + first * o->m->top_k;
        for (int i = 0; i < rows * o->m->top_k; i++) {
            if (chosen[i] < -1 || chosen[i] >= o->l->expert_count) {
                return fail_group(o->g, BAD_FRAME, member);
            }
        }
        Rounding inputs = {o->b->normed + first * padded(n), padded(n), n, 0, o->b->q8 + first * blocks_of(n)};
        parallel_for(o->b->threads, round_some, &inputs, rows);
    }
    return 1;
}

static void copy_hidden_states(const void *what, int member, Cursor *cursor) {
    const RowOwners *o = what;
    const int64_t stride = padded(o->m->hidden);
    EACH_ROW_OF(row, o, member) {
        float *x = member == o->g->rank ? o->x + (row - o->begin[member]) * stride
                                        : o->b->x + batch_row(o, member, row) * stride;
        copy_rounded(cursor, o->m->dtype, x, o->m->hidden);
    }
}
/* Exchange the layer's output, and leave it and the selected experts in the order of the batch. Returns 0, with `x`
 * unchanged, if the group has failed. */
static int gather_hidden_states(const RowOwners *o) {
    const int rank = o->g->rank;
    const int64_t stride = padded(o->m->hidden);
    const size_t k = (size_t)o->m->top_k;
    if (!all_gather(o->g, copy_hidden_states, o)) {
        return 0;
    }
    EACH_ROW_OF(row, o, rank) {
        memcpy(o->b->x + batch_row(o, rank, row) * stride, o->x + (row - o->begin[rank]) * stride, 4 * (size_t)stride);
    }
    if (o->l->moe >= 0) {
        memcpy(o->chosen, all_chosen(o), 4 * k * (size_t)o->b->count);
        EACH_MEMBER(member, ~0u) {
            EACH_ROW_OF(row, o, member) {
                memcpy(all_chosen(o) + batch_row(o, member, row) * k, o->chosen + row * k, 4 * k);
            }
        }
    }
    return 1;
}
