/* The serving side of the relay: see relay.h.
 *
 * Python prepares each sequence once per page of 32 positions, with its block table and RoPE tables. Until that page is
 * full, this code computes the sequence's steps and forwards them to the next node. */
#pragma once
#include "relay/experts.h"

/* Compute with `count` GPUs, whose layers end at `ends`, or with 0 on the CPU. Returns 0 if memory runs out. */
int meshmoe_relay_compute(Relay *r, const Model *model, Gpu *const *gpus, const int32_t *ends, int count,
                          ThreadPool *threads) {
    RelayDevice *devices = malloc(sizeof *devices * (size_t)(count + 1));
    free(r->devices);
    r->devices = devices;
    r->model = devices ? model : 0;
    r->b.threads = threads;
    if (!devices) {
        return 0;
    }
    for (int i = 0; i < count; i++) {
        devices[i] = (RelayDevice){(RunLayers)meshmoe_gpu_run, (ServeExperts)meshmoe_gpu_serve, gpus[i], ends[i]};
    }
    devices[count] = (RelayDevice){(RunLayers)meshmoe_run, serve_on_processor, model, model->layer_count};
    return 1;
}

/* -- layers of a decode step --------------------------------------------------------------------------------------- */

/* A parsed step. */
typedef struct {
    RelayMessage *message;
    RelayHead head;
    const RelayHop *hops;
    const RelaySequence *sequences;
    const RelayOutcome *outcome;
    const uint8_t *rows;
    const uint8_t *chosen;
    int64_t times_bytes; /* of the earlier nodes' times, which end the message */
    PreparedSequence *known[RELAY_ROWS];
} RelayStep;

static int moe_between(const Model *m, int begin, int end) {
    int count = 0;
    for (int i = begin; i < end; i++) {
        count += m->layers[i].moe >= 0;
    }
    return count;
}
static int samples_here(const RelayStep *s) { return s->head.hops == 1 && s->outcome->sampling_bytes; }
/* Parse a step. Returns 0 if the message is malformed. */
static int read_step(const Relay *r, RelayMessage *message, RelayStep *s) {
    const int64_t size = message->size;
    const uint8_t *next = message->data;
    if (size < (int64_t)sizeof s->head) {
        return 0;
    }
    memcpy(&s->head, next, sizeof s->head);
    const RelayHead *h = &s->head;
    if (h->magic != RELAY_MAGIC || h->kind != RELAY_STEP || h->home[NAME_BYTES - 1] || h->rows < 1 ||
        h->rows > RELAY_ROWS || h->sequences < 1 || h->sequences > h->rows || h->hops < 1 || h->hops > RELAY_NODES ||
        h->moe_layers < 0 || h->moe_layers > 4096) {
        return 0;
    }
    s->message = message;
    s->hops = (const RelayHop *)(const void *)(next + sizeof *h);
    s->sequences = (const RelaySequence *)(const void *)(s->hops + h->hops);
    s->outcome = (const RelayOutcome *)(const void *)(s->sequences + h->sequences);
    const uint8_t *sampling = (const uint8_t *)(s->outcome + 1);
    if (sampling - next > size || s->outcome->sampling_bytes < 0 ||
        s->outcome->sampling_bytes > size - (sampling - next)) {
        return 0;
    }
    s->rows = sampling + s->outcome->sampling_bytes;
    const int64_t before = s->rows - next;
    if (samples_here(s) &&
        (s->hops->end != r->model->layer_count ||
         !meshmoe_is_sampling((const void *)sampling, s->outcome->sampling_bytes, h->rows, r->model->head.outputs))) {
        return 0;
    }
    int rows = 0;
    for (int i = 0; i < h->sequences; i++) {
        if (s->sequences[i].rows < 1 || s->sequences[i].rows > h->rows) {
            return 0;
        }
        rows += s->sequences[i].rows;
    }
    const int64_t row_bytes = s->hops->begin ? wire_row_bytes(r->model) : 4;
    s->chosen = s->rows + h->rows * row_bytes;
    s->times_bytes = size - before - h->rows * (row_bytes + 2LL * h->moe_layers * r->model->top_k);
    return rows == h->rows && s->times_bytes >= 0 && s->times_bytes < 4 * RELAY_NODES && !(s->times_bytes % 4) &&
           !s->hops->node[NAME_BYTES - 1];
}
/* Look up a step's sequences. Returns 0 unless Python has prepared all of them for exactly these positions. */
static int find_prepared(Relay *r, RelayStep *s) {
    for (int i = 0; i < s->head.sequences; i++) {
        const RelaySequence *t = s->sequences + i;
        s->known[i] = 0;
        for (PreparedSequence *p = r->sequences; p < r->sequences + RELAY_SEQUENCES && !s->known[i]; p++) {
            if (p->known && p->name == t->name && p->begin == s->hops->begin && p->end == s->hops->end &&
                !strcmp(p->home, s->head.home)) {
                s->known[i] = p;
            }
        }
        const PreparedSequence *p = s->known[i];
        if (!p || s->head.call <= p->call || t->length > p->length || t->length < p->first || t->length < p->least ||
            t->length + t->rows > p->first + PAGE || (p->least >= 0 && t->rows > TAKEN_BACK)) {
            return 0;
        }
        for (int j = 0; j < i; j++) {
            if (s->known[j] == p) {
                return 0;
            }
        }
    }
    return 1;
}

/* Forward one step's results to the next node, or back to its home node. Its rows start at row `first` of the batch.
 * `tokens` are those that have been sampled for it. */
static void send_on(Relay *r, const RelayStep *s, int first, const int32_t *tokens, float took_s) {
    const Model *m = r->model;
    const Workspace *b = &r->b;
    const int width = between_width(m);
    const int begin = s->hops->begin;
    const int own = moe_between(m, begin, s->hops->end);
    const int rows = s->head.rows;
    const int last = s->head.hops == 1;
    const int64_t row_bytes = (int64_t)width * (int64_t)float_bytes(m->dtype);
    const int64_t picks_before = 2LL * s->head.moe_layers * rows * m->top_k;
    const int64_t most = s->message->size + rows * (row_bytes + 4) + 2LL * own * rows * m->top_k + 4;
    uint8_t *made = malloc((size_t)most);
    uint8_t *next = made;
    if (!made) {
        refuse(r, &s->head);
        return;
    }
    RelayHead head = s->head;
    head.kind = last ? RELAY_DONE : RELAY_STEP;
    head.hops--;
    head.sequences = last ? 0 : head.sequences;
    head.moe_layers += own;
    memcpy(next, &head, sizeof head);
    next += sizeof head;
    if (!last) {
        const size_t passed_bytes = (size_t)(s->rows - (const uint8_t *)(s->hops + 1));
        memcpy(next, s->hops + 1, passed_bytes);
        next += passed_bytes;
    }
    for (int i = 0; i < rows && samples_here(s); i++, next += 4) {
        /* A quantized head turns NaN into zeros, so the token would not show it. */
        const int is_finite = all_finite(F32, (const uint8_t *)between_layers(m, b, first + i), width);
        const int32_t token = is_finite ? tokens[i] : LOGITS_NOT_FINITE;
        memcpy(next, &token, 4);
    }
    for (int i = first; i < first + rows && (!last || s->outcome->wants_hidden); i++, next += row_bytes) {
        put_numbers(m->dtype, next, between_layers(m, b, i), width);
    }
    memcpy(next, s->chosen, (size_t)picks_before);
    next += picks_before;
    for (int l = begin; l < s->hops->end; l++) {
        const int32_t *chosen = b->chosen + ((int64_t)m->layers[l].moe * b->count + first) * m->top_k;
        for (int i = 0; i < rows * m->top_k && m->layers[l].moe >= 0; i++, next += 2) {
            const int16_t expert = (int16_t)chosen[i];
            memcpy(next, &expert, 2);
        }
    }
    memcpy(next, s->chosen + picks_before, (size_t)s->times_bytes);
    next += s->times_bytes;
    memcpy(next, &took_s, 4);
    next += 4;
    if (!relay_send(r, last ? head.home : s->hops[1].node, made, next - made)) {
        refuse(r, &s->head);
    }
    free(made);
}

/* Run layers for the relay's batch, on each device in turn. Returns 0 on failure. */
static int run_on_devices(Relay *r, int begin, int end) {
    while (begin < end) {
        const RelayDevice *device = device_of(r, begin);
        const int stop = least_of_two(end, device->end);
        if (device->run(device->of, &r->b, begin, stop) != stop) {
            return 0;
        }
        begin = stop;
    }
    return 1;
}
/* Like run_on_devices(), and then sample for the steps that ask for it. */
static int run_and_sample(Relay *r, const RelayStep *steps, int count) {
    size_t bytes = 0;
    for (const RelayStep *s = steps; s < steps + count; s++) {
        bytes += samples_here(s) ? (size_t)s->outcome->sampling_bytes : 0;
    }
    uint8_t *list = malloc(bytes + 1);
    uint8_t *next = list;
    for (const RelayStep *s = steps; s < steps + count && list; s++) {
        if (samples_here(s)) {
            memcpy(next, s->outcome + 1, (size_t)s->outcome->sampling_bytes);
            next += s->outcome->sampling_bytes;
        }
    }
    r->b.sampling = (const Sampling *)(const void *)list;
    const int done = list && run_on_devices(r, steps->hops->begin, steps->hops->end);
    r->b.sampling = 0;
    free(list);
    return done;
}
/* Run several steps for the same layer range as one batch. Returns 0 on failure. */
static int compute_steps(Relay *r, RelayStep *steps, int count, int rows) {
    const Model *m = r->model;
    Workspace *b = &r->b;
    const int begin = steps->hops->begin;
    const int width = between_width(m);
    int sampled = 0;
    for (const RelayStep *s = steps; s < steps + count; s++) {
        sampled += samples_here(s) * s->head.rows;
    }
    if (!meshmoe_fit(b, m, rows, sampled)) {
        return 0;
    }
    int at = 0;
    for (RelayStep *s = steps; s < steps + count; s++) {
        const uint8_t *given = s->rows;
        for (int t = 0; t < s->head.sequences; t++) {
            const PreparedSequence *p = s->known[t];
            for (int i = 0; i < s->sequences[t].rows; i++, at++) {
                b->rows[at] = p->rows[s->sequences[t].length + i - p->first];
                b->rows[at].wants_logits = samples_here(s);
                if (begin) {
                    take_numbers(m->dtype, given, width, between_layers(m, b, at));
                    given += (int64_t)width * (int64_t)float_bytes(m->dtype);
                } else {
                    memcpy(&b->rows[at].token, given, 4);
                    given += 4;
                    if (b->rows[at].token < 0 || b->rows[at].token >= m->embedding.outputs) {
                        return 0;
                    }
                }
            }
        }
    }
    return run_and_sample(r, steps, count);
}

static int same_layers(const RelayHop *a, const RelayHop *b) { return a->begin == b->begin && a->end == b->end; }

/* Dequeue steps for one layer range, refusing those that the relay cannot handle. Returns the number of steps taken. */
static int gather_steps(Relay *r, RelayStep *steps, int *rows) {
    int count = 0;
    *rows = 0;
    while (count < RELAY_STEPS) {
        RelayStep *s = steps + count;
        pthread_mutex_lock(&r->lock);
        RelayMessage *m = r->arrived.first;
        const int is_one = m && read_step(r, m, s);
        if (m && asks_for(m) == RELAY_EXPERTS) {
            m = 0; /* handled after these steps */
        }
        if (is_one && count && (*rows + s->head.rows > RELAY_ROWS || !same_layers(s->hops, steps->hops))) {
            m = 0; /* left for the next batch */
        }
        if (m) {
            take_first(&r->arrived);
            r->steps_waiting = r->arrived.count;
        }
        if (m && !is_one) { /* malformed: Python reports the sender */
            append(&r->answers, m);
            r->answers_waiting = r->answers.count;
        }
        pthread_mutex_unlock(&r->lock);
        if (!m) {
            break;
        }
        if (!is_one) {
            continue;
        }
        if (s->head.version != r->version || strcmp(s->hops->node, r->node) || s->hops->begin < 0 ||
            s->hops->end <= s->hops->begin || s->hops->end > r->model->layer_count || !find_prepared(r, s)) {
            refuse(r, &s->head);
            free(m);
            continue;
        }
        for (int i = 0; i < s->head.sequences; i++) {
            s->known[i]->call = s->head.call;
        }
        *rows += s->head.rows;
        count++;
    }
    return count;
}

/* Record the experts that these layers selected, so that the most used ones can be kept on the GPU. */
static void note_chosen(Relay *r, const RelayHop *layers) {
    const int64_t k = r->model->top_k;
    for (int row = 0; row < r->b.count; row++, r->chosen_rows++) {
        for (int l = layers->begin; l < layers->end; l++) {
            const int moe = r->model->layers[l].moe;
            if (moe >= 0) {
                memcpy(r->chosen + (moe * RELAY_ROWS + r->chosen_rows % RELAY_ROWS) * k,
                       r->b.chosen + (moe * r->b.count + row) * k, 4 * (size_t)k);
            }
        }
    }
}

/* Compute and forward one batch of queued steps. Returns whether there were any. */
static int run_steps(Relay *r) {
    RelayStep steps[RELAY_STEPS];
    int rows;
    const int count = gather_steps(r, steps, &rows);
    const int64_t began = now_ns();
    const int done = count && compute_steps(r, steps, count, rows);
    const int64_t took = now_ns() - began;
    r->computed_ns += took;
    if (done) {
        note_chosen(r, steps->hops);
    }
    if (done && rows == 1) {
        r->lone_layers += steps->hops->end - steps->hops->begin;
        r->lone_ns += took;
    }
    int sampled = 0;
    for (int i = 0, first = 0; i < count; first += steps[i++].head.rows) {
        RelayStep *s = steps + i;
        for (int t = 0; t < s->head.sequences; t++) {
            PreparedSequence *p = s->known[t];
            p->length = s->sequences[t].length + (done ? s->sequences[t].rows : 0);
            p->least = p->least < 0 ? p->least : s->sequences[t].length;
        }
        if (done) {
            send_on(r, s, first, r->b.tokens + sampled, count == 1 ? 1e-9f * (float)took : 0.f);
            sampled += samples_here(s) * s->head.rows;
        } else {
            refuse(r, &s->head);
        }
        r->steps += done;
        free(s->message);
    }
    return count > 0;
}

/* -- entry points -------------------------------------------------------------------------------------------------- */

/* Serve all queued calls. This runs on the compute thread, while Python is not using any of the prepared sequences. */
void meshmoe_relay_run(Relay *r) {
    while (r->model && (run_experts(r) || run_steps(r))) {
    }
}

/* Serve calls as they arrive, until a reply arrives, meshmoe_relay_rouse is called, or there are steps to report. The
 * compute thread runs this while it is idle. */
void meshmoe_relay_wait(Relay *r) {
    for (int over = 0; !over;) {
        pthread_mutex_lock(&r->lock);
        while (!r->roused && !r->answers.first && !(r->model && r->arrived.first)) {
            pthread_cond_wait(&r->there, &r->lock);
        }
        over = r->roused || r->answers.first;
        r->roused = 0;
        pthread_mutex_unlock(&r->lock);
        if (!over) {
            meshmoe_relay_run(r);
            over = r->reports_steps && r->chosen_rows;
        }
    }
}
/* Return the next message that Python must handle, or null. Free it with meshmoe_relay_forget. */
RelayMessage *meshmoe_relay_take(Relay *r) {
    pthread_mutex_lock(&r->lock);
    RelayMessage *m = take_first(&r->answers);
    r->answers_waiting = r->answers.count;
    pthread_mutex_unlock(&r->lock);
    return m;
}
void meshmoe_relay_forget(RelayMessage *m) { free(m); }
