/* The calling side of the relay: see relay.h. Calls are built straight from a batch's workspace, and replies are
 * validated and stored there, so no row passes through Python. Python only chooses the peer and waits. All of this runs
 * on the compute thread. */
#pragma once
#include "relay/compute.h"

/* -- layers of a decode step --------------------------------------------------------------------------------------- */

/* Send a batch's rows to the first node of a pipeline. Returns the bytes sent, or 0 if the connection did not accept
 * them. */
int64_t meshmoe_relay_ask_layers(Relay *r, const Workspace *b, const RelayHop *hops, int hop_count,
                                 const RelaySequence *sequences, int sequence_count, uint64_t call) {
    const Model *m = r->model;
    const int width = width_of(m);
    const size_t row_bytes = hops->begin ? (size_t)width * float_bytes(m->dtype) : 4;
    const size_t hops_bytes = sizeof *hops * (size_t)hop_count;
    const size_t sequences_bytes = sizeof *sequences * (size_t)sequence_count;
    RelayHead *h = malloc(sizeof *h + hops_bytes + sequences_bytes + row_bytes * (size_t)b->count);
    if (!h) {
        return 0;
    }
    *h = (RelayHead){RELAY_MAGIC, RELAY_STEP, r->version, call, b->count, sequence_count, hop_count, 0, {0}};
    memcpy(h->home, r->node, NAME_BYTES);
    uint8_t *next = (uint8_t *)(h + 1);
    memcpy(next, hops, hops_bytes);
    memcpy(next + hops_bytes, sequences, sequences_bytes);
    next += hops_bytes + sequences_bytes;
    for (int i = 0; i < b->count; i++, next += row_bytes) {
        if (hops->begin) {
            put_numbers(m->dtype, next, between_layers(m, b, i), width);
        } else {
            memcpy(next, &b->rows[i].token, 4);
        }
    }
    const int64_t sent = relay_send(r, hops->node, h, next - (uint8_t *)h);
    free(h);
    return sent;
}

/* Copy the hidden states and selected experts from a reply's body into the workspace. `pairs` receives the number of
 * (row, expert) pairs that each node computed. Returns 0, leaving the hidden states unchanged, if the reply does not
 * match the call. */
int meshmoe_relay_take_layers(const Relay *r, Workspace *b, const RelayHop *hops, int hop_count, const uint8_t *answer,
                              int64_t size, int32_t *pairs) {
    const Model *m = r->model;
    const int width = width_of(m);
    const int64_t picks = (int64_t)b->count * m->top_k;
    const int64_t row_bytes = (int64_t)width * (int64_t)float_bytes(m->dtype);
    const int64_t picks_bytes = 2 * picks * moe_between(m, hops->begin, hops[hop_count - 1].end);
    if (size != b->count * row_bytes + picks_bytes + 4 * hop_count ||
        !all_finite(m->dtype, answer, (int64_t)b->count * width)) {
        return 0;
    }
    const int16_t *expert = (const int16_t *)(const void *)(answer + b->count * row_bytes);
    for (int hop = 0; hop < hop_count; hop++) {
        pairs[hop] = 0;
        for (const Layer *l = m->layers + hops[hop].begin; l < m->layers + hops[hop].end; l++) {
            for (int i = 0; i < picks && l->moe >= 0; i++, expert++) {
                if (*expert < -1 || *expert >= l->expert_count) {
                    return 0;
                }
                b->chosen[l->moe * picks + i] = *expert;
                pairs[hop] += *expert >= 0;
            }
        }
    }
    for (int i = 0; i < b->count; i++) {
        take_numbers(m->dtype, answer + i * row_bytes, width, between_layers(m, b, i));
    }
    return 1;
}

/* -- single experts ------------------------------------------------------------------------------------------------ */

/* List the expert of each (row, expert) pair whose expert is not resident, and return the count. */
int meshmoe_relay_lacking(const Relay *r, const Workspace *b, int moe, int32_t *to) {
    const Layer *l = r->model->layers + layer_with_experts(r->model, moe);
    const int picks = b->count * r->model->top_k;
    const int32_t *chosen = b->chosen + (int64_t)moe * picks;
    int count = 0;
    for (int i = 0; i < picks; i++) {
        if (chosen[i] >= 0 && !l->experts[chosen[i]]) {
            to[count++] = chosen[i];
        }
    }
    return count;
}

/* The (row, expert) pairs of a call, in the order that both the call and its reply use. */
typedef struct {
    int count;
    int32_t starts[RELAY_ROWS * CHOSEN_MAX + 1]; /* the first pair of each expert */
    int32_t places[RELAY_ROWS * CHOSEN_MAX];     /* indices into [rows][top k] */
} AskedPairs;

static void find_pairs(const Model *m, const Workspace *b, int moe, const int32_t *experts, int count, AskedPairs *p) {
    const int picks = b->count * m->top_k;
    const int32_t *chosen = b->chosen + (int64_t)moe * picks;
    p->count = p->starts[0] = 0;
    for (int e = 0; e < count; e++) {
        for (int i = 0; i < picks; i++) {
            if (chosen[i] == experts[e]) {
                p->places[p->count++] = i;
            }
        }
        p->starts[e + 1] = p->count;
    }
}

/* Call a node for some of the experts selected by a batch of at most RELAY_ROWS rows. Returns the bytes sent, or 0. */
int64_t meshmoe_relay_ask_experts(Relay *r, const Workspace *b, int moe, const int32_t *experts, int count,
                                  const char *node, uint64_t call) {
    const Model *m = r->model;
    const int n = expert_hidden(m, m->layers + layer_with_experts(m, moe));
    const size_t row_bytes = (size_t)n * float_bytes(m->dtype);
    AskedPairs p;
    find_pairs(m, b, moe, experts, count, &p);
    ExpertsHead *h = malloc(sizeof *h + 4 * (size_t)(2 * count + 1 + p.count) + row_bytes * (size_t)b->count);
    if (!h) {
        return 0;
    }
    *h = (ExpertsHead){RELAY_MAGIC, RELAY_EXPERTS, r->version, call, moe, 0, count, p.count, {0}};
    memcpy(h->home, r->node, NAME_BYTES);
    int32_t *numbers = (int32_t *)(void *)(h + 1);
    int32_t *from = numbers + 2 * count + 1;
    uint8_t *next = (uint8_t *)(from + p.count);
    memcpy(numbers, experts, 4 * (size_t)count);
    memcpy(numbers + count, p.starts, 4 * (size_t)(count + 1));
    int32_t sent_as[RELAY_ROWS]; /* each row is sent only once */
    memset(sent_as, -1, sizeof sent_as);
    for (int i = 0; i < p.count; i++) {
        const int row = p.places[i] / m->top_k;
        if (sent_as[row] < 0) {
            sent_as[row] = h->rows++;
            put_numbers(m->dtype, next, b->normed + row * padded(n), n);
            next += row_bytes;
        }
        from[i] = sent_as[row];
    }
    const int64_t sent = relay_send(r, node, h, next - (uint8_t *)h);
    free(h);
    return sent;
}

/* Copy the experts' outputs from a reply into the workspace. Returns the peer's compute time in nanoseconds, or a
 * negative number if the reply does not match the call. */
int64_t meshmoe_relay_take_experts(const Relay *r, Workspace *b, int moe, const int32_t *experts, int count,
                                   const uint8_t *answer, int64_t size) {
    const Model *m = r->model;
    const int n = expert_hidden(m, m->layers + layer_with_experts(m, moe));
    const int64_t row_bytes = (int64_t)n * (int64_t)float_bytes(m->dtype);
    AskedPairs p;
    find_pairs(m, b, moe, experts, count, &p);
    if (size != 8 + p.count * row_bytes || !all_finite(m->dtype, answer + 8, (int64_t)p.count * n)) {
        return -1;
    }
    for (int i = 0; i < p.count; i++) {
        take_numbers(m->dtype, answer + 8 + i * row_bytes, n, b->outputs + p.places[i] * padded(n));
    }
    int64_t took;
    memcpy(&took, answer, 8);
    return took;
}
