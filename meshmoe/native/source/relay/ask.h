/* The calling side of the relay: see relay.h. Calls are built straight from a batch's workspace, and replies are
 * validated and stored there, so no row passes through Python. Python only chooses the peer and waits. All of this runs
 * on the compute thread. */
#pragma once
#include "relay/compute.h"

/* -- layers of a decode step --------------------------------------------------------------------------------------- */

/* Send a batch's rows to the first node of a pipeline. `sampling` is the list that `outcome` announces. Returns
 * the bytes sent, or 0 if the connection did not accept them. */
int64_t meshmoe_relay_ask_layers(Relay *r, const Workspace *b, const RelayHop *hops, int hop_count,
                                 const RelaySequence *sequences, int sequence_count, const RelayOutcome *outcome,
                                 const uint8_t *sampling, uint64_t call) {
    const Model *m = r->model;
    const int width = between_width(m);
    const size_t row_bytes = hops->begin ? (size_t)width * float_bytes(m->dtype) : 4;
    const size_t hops_bytes = sizeof *hops * (size_t)hop_count;
    const size_t sequences_bytes = sizeof *sequences * (size_t)sequence_count;
    const size_t outcome_bytes = sizeof *outcome + (size_t)outcome->sampling_bytes;
    RelayHead *h = malloc(sizeof *h + hops_bytes + sequences_bytes + outcome_bytes + row_bytes * (size_t)b->count);
    if (!h) {
        return 0;
    }
    *h = (RelayHead){RELAY_MAGIC, RELAY_STEP, r->version, call, b->count, sequence_count, hop_count, 0, {0}};
    memcpy(h->home, r->node, NAME_BYTES);
    uint8_t *next = (uint8_t *)(h + 1);
    memcpy(next, hops, hops_bytes);
    memcpy(next + hops_bytes, sequences, sequences_bytes);
    next += hops_bytes + sequences_bytes;
    memcpy(next, outcome, sizeof *outcome);
    memcpy(next + sizeof *outcome, sampling, (size_t)outcome->sampling_bytes);
    next += outcome_bytes;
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

/* Copy the tokens, hidden states and selected experts from a reply's body into the workspace. `pairs` receives the number of
 * (row, expert) pairs that each node computed. Returns 0, leaving the hidden states unchanged, if the reply does not
 * match the call. */
int meshmoe_relay_take_layers(const Relay *r, Workspace *b, const RelayHop *hops, int hop_count,
                              const RelayOutcome *outcome, const uint8_t *answer, int64_t size, int32_t *pairs) {
    const Model *m = r->model;
    const int width = between_width(m);
    const int64_t picks = (int64_t)b->count * m->top_k;
    const int64_t row_bytes = (int64_t)width * (int64_t)float_bytes(m->dtype);
    const int64_t picks_bytes = 2 * picks * moe_between(m, hops->begin, hops[hop_count - 1].end);
    const int sampled = outcome->sampling_bytes ? b->count : 0;
    const int returned = outcome->wants_hidden ? b->count : 0;
    const uint8_t *hidden = answer + 4 * sampled;
    if (size != 4 * sampled + returned * row_bytes + picks_bytes + 4 * hop_count ||
        !all_finite(m->dtype, hidden, (int64_t)returned * width)) {
        return 0;
    }
    for (int i = 0; i < sampled; i++) {
        memcpy(b->tokens + i, answer + 4 * i, 4);
        if (b->tokens[i] < 0 || b->tokens[i] >= m->head.outputs) {
            return 0;
        }
    }
    const int16_t *expert = (const int16_t *)(const void *)(hidden + returned * row_bytes);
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
    for (int i = 0; i < returned; i++) {
        take_numbers(m->dtype, hidden + i * row_bytes, width, between_layers(m, b, i));
    }
    return 1;
}
