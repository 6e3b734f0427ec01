/* The relay's calls for single experts of a layer, at both ends: see relay.h. All of this runs on the compute thread. */
#pragma once
#include "relay/relay.h"

/* -- serving ------------------------------------------------------------------------------------------------------- */

static int serve_on_processor(const void *of, Workspace *b, int at, const Expert *const *experts, const int32_t *starts,
                              int count, const int32_t *from, const float *x, float *y) {
    (void)at;
    return meshmoe_serve(of, b, experts, starts, count, from, x, y);
}

static int layer_with_experts(const Model *m, int moe) {
    int at = 0;
    while (at < m->layer_count && m->layers[at].moe != moe) {
        at++;
    }
    return at < m->layer_count && moe >= 0 ? at : -1;
}

/* Move the calls of a step that has ended to `chosen`. Python gets them at times even if it has not asked, so that it
 * notices when a GPU begins to offload. */
static void end_called_step(Relay *r) {
    const size_t row_bytes = 4 * (size_t)r->model->top_k;
    for (int row = 0; row < r->called_rows; row++, r->chosen_rows++) {
        for (int64_t moe = 0; moe < r->b.moe_layers; moe++) {
            int32_t *from = r->called + (moe * RELAY_ROWS + row) * r->model->top_k;
            memcpy(r->chosen + (moe * RELAY_ROWS + r->chosen_rows % RELAY_ROWS) * r->model->top_k, from, row_bytes);
            memset(from, -1, row_bytes);
        }
    }
    r->called_rows = 0;
    r->reports_steps |= r->chosen_rows >= RELAY_ROWS / 2;
}
/* Record a call like a router's choices, for the GPU's cache. Which of its rows has called an expert does not matter. A
 * second call for a layer begins another step. */
static void note_called(Relay *r, const ExpertsHead *h, const int32_t *numbers, const int32_t *starts) {
    int32_t *called = r->called + (int64_t)h->layer * RELAY_ROWS * r->model->top_k;
    if (*called >= 0) {
        end_called_step(r);
    }
    for (int i = 0; i < h->experts; i++) {
        for (int pair = starts[i]; pair < starts[i + 1]; pair++) {
            called[pair] = numbers[i];
        }
    }
    r->called_rows = h->rows > r->called_rows ? h->rows : r->called_rows;
}

/* Compute the experts that a message asks for, and reply. Returns 0 if the message is malformed. */
static int serve_experts(Relay *r, const RelayMessage *message) {
    const Model *m = r->model;
    const ExpertsHead *h = (const ExpertsHead *)(const void *)message->data;
    const int at = layer_with_experts(m, h->layer);
    const int32_t *numbers = (const int32_t *)(const void *)(h + 1);
    if (h->version != r->version || strcmp(message->sender, h->home)) {
        refuse(r, (const RelayHead *)(const void *)h);
        return 1;
    }
    if (at < 0 || h->rows < 1 || h->rows > RELAY_ROWS || h->experts < 1 || h->experts > h->pairs ||
        h->pairs > h->rows * m->top_k) {
        return 0;
    }
    const int32_t *starts = numbers + h->experts;
    const int32_t *from = starts + h->experts + 1;
    const uint8_t *rows = (const uint8_t *)(from + h->pairs);
    const Layer *l = m->layers + at;
    const int n = expert_hidden(m, l);
    const int64_t row_bytes = (int64_t)n * (int64_t)float_bytes(m->dtype);
    if (message->size != rows - message->data + h->rows * row_bytes || starts[0] || starts[h->experts] != h->pairs) {
        return 0;
    }
    const Expert *experts[RELAY_ROWS * CHOSEN_MAX];
    const RelayDevice *device = device_of(r, at);
    int here = meshmoe_fit(&r->b, m, h->rows, 0);
    for (int i = 0; i < h->experts; i++) {
        if (numbers[i] < 0 || numbers[i] >= l->expert_count || starts[i + 1] <= starts[i] || starts[i + 1] > h->pairs) {
            return 0;
        }
        experts[i] = l->experts[numbers[i]];
        here = here && experts[i];
    }
    for (int i = 0; i < h->pairs; i++) {
        if (from[i] < 0 || from[i] >= h->rows) {
            return 0;
        }
    }
    const int64_t began = now_ns();
    for (int i = 0; i < h->rows && here; i++) {
        float *x = r->b.normed + i * padded(n);
        take_numbers(m->dtype, rows + i * row_bytes, n, x);
        memset(x + n, 0, 4 * (size_t)(padded(n) - n));
    }
    const int64_t size = (int64_t)sizeof(RelayHead) + 8 + h->pairs * row_bytes;
    uint8_t *made = here ? malloc((size_t)size) : 0;
    if (!made || !device->serve(device->of, &r->b, at, experts, starts, h->experts, from, r->b.normed, r->b.outputs)) {
        free(made);
        refuse(r, (const RelayHead *)(const void *)h);
        return 1;
    }
    RelayHead head = {RELAY_MAGIC, RELAY_DONE, r->version, h->call, h->pairs, 0, 0, 0, {0}};
    uint8_t *next = made + sizeof head + 8;
    for (int i = 0; i < h->pairs; i++, next += row_bytes) {
        put_numbers(m->dtype, next, r->b.outputs + i * padded(n), n);
    }
    const int64_t took = now_ns() - began;
    memcpy(made, &head, sizeof head);
    memcpy(made + sizeof head, &took, 8);
    r->computed_ns += took;
    r->pairs += h->pairs;
    relay_send(r, message->sender, made, size); /* if this is lost, the home node retries */
    free(made);
    note_called(r, h, numbers, starts);
    return 1;
}
/* Serve the next queued message if it is an expert call. Returns whether it was. */
static int run_experts(Relay *r) {
    pthread_mutex_lock(&r->lock);
    RelayMessage *m = r->arrived.first;
    m = m && asks_for(m) == RELAY_EXPERTS ? take_first(&r->arrived) : 0;
    r->steps_waiting = r->arrived.count;
    pthread_mutex_unlock(&r->lock);
    if (m && !serve_experts(r, m)) { /* malformed: Python reports the sender */
        pthread_mutex_lock(&r->lock);
        append(&r->answers, m);
        r->answers_waiting = r->answers.count;
        pthread_mutex_unlock(&r->lock);
        return 1;
    }
    free(m);
    return m != 0;
}

/* -- calling ------------------------------------------------------------------------------------------------------- */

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
    meshmoe_store_outputs(m, b, layer_with_experts(m, moe), answer + 8, p.places, p.count);
    int64_t took;
    memcpy(&took, answer, 8);
    return took;
}
