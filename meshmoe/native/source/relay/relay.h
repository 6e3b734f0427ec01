/* The relay, which handles the per-token calls between nodes without Python. This file has its messages, queues and
 * sockets. ask.h makes calls for layers, compute.h serves them, and experts.h does both for single experts.
 *
 * There are two kinds of call: a layer range of a decode step (pipeline parallelism), and individual experts of one
 * layer (expert parallelism). Anything unusual, such as an unknown sequence, a missing expert or another version, is
 * refused. The request's home node then repeats the call through Python.
 *
 * Two threads are involved. The receiving thread (meshmoe_relay_receive) only queues messages, and the compute thread
 * does everything else. */
#pragma once
#include "math/products.h"
#include "system.h"
#include <errno.h>

enum {
    RELAY_MAGIC = 0x31594c52,
    RELAY_SEQUENCES = 128,
    RELAY_PEERS = 256,
    RELAY_ROWS = 64,      /* the most rows per step, and per batch of steps */
    RELAY_STEPS = 16,     /* the most steps per batch */
    RELAY_WAITING = 1024, /* the most queued messages; further ones are dropped, and the home node retries */
    RELAY_NODES = 64,     /* the most nodes per pipeline */
    NAME_BYTES = 64,      /* a node's name, including the terminating 0 */
    KEY_BYTES = 65,       /* 64 hex digits and a 0 */
    ZMQ_MESSAGE_BYTES = 64,
    ZMQ_DO_NOT_WAIT = 1,
};
enum { RELAY_STEP, RELAY_DONE, RELAY_REFUSED, RELAY_EXPERTS };

typedef struct { /* functions of the libzmq that pyzmq has loaded */
    int (*msg_init)(void *message);
    int (*msg_recv)(void *message, void *socket, int flags);
    void *(*msg_data)(void *message);
    size_t (*msg_size)(const void *message);
    int (*msg_more)(const void *message);
    const char *(*msg_gets)(const void *message, const char *property);
    int (*msg_close)(void *message);
    int (*send)(void *socket, const void *from, size_t size, int flags);
} Zmq;

/* The header of a step. It is followed by a RelayHop for each remaining node, a RelaySequence for each sequence, a
 * RelayOutcome with its list of Samplings, the rows' hidden states (or int32 token ids, if the next layer is the first),
 * the experts selected so far as int16 [MoE layers][rows][top k], and the float32 seconds that each earlier node has
 * computed, or 0 if the step shared its pass. A reply is this header, the int32 tokens and the hidden states as far as
 * the RelayOutcome has asked for them, and the last two. */
typedef struct {
    uint32_t magic;
    int32_t kind;
    uint64_t version; /* digest of the weights and arithmetic; both ends must match */
    uint64_t call;    /* the home node's call id, which increases within a sequence */
    int32_t rows;
    int32_t sequences;
    int32_t hops;
    int32_t moe_layers;
    char home[NAME_BYTES];
} RelayHead;
typedef struct {
    char node[NAME_BYTES];
    int32_t begin;
    int32_t end;
} RelayHop;
typedef struct {
    uint64_t name;
    int32_t length; /* tokens before these rows */
    int32_t rows;
} RelaySequence;
/* What the last node returns. */
typedef struct {
    int32_t sampling_bytes; /* of the Samplings that follow, one for each row; with 0, it computes no head */
    int32_t wants_hidden;
} RelayOutcome;

/* The header of an expert call. It is followed by the expert indices, int32 [experts]; the start of each expert's
 * pairs, int32 [experts + 1]; each pair's row, int32 [pairs]; and the rows' hidden states. The reply has the compute
 * time in nanoseconds (int64), then the output of each pair. */
typedef struct {
    uint32_t magic;
    int32_t kind;
    uint64_t version;
    uint64_t call;
    int32_t layer; /* index among the MoE layers */
    int32_t rows;
    int32_t experts;
    int32_t pairs;
    char home[NAME_BYTES];
} ExpertsHead;

/* A peer's sequence that Python has handed to the relay. */
typedef struct {
    char home[NAME_BYTES];
    uint64_t name;
    uint64_t call; /* the id of its latest call */
    int32_t begin;
    int32_t end;
    int32_t known;  /* 0 if this slot is free */
    int32_t length; /* tokens in the KV cache */
    int32_t first;  /* position of rows[0] */
    int32_t least;  /* the smallest length that its recurrent state can be rolled back to */
    Row rows[PAGE];
} PreparedSequence;

typedef struct RelayMessage {
    struct RelayMessage *next;
    char sender[NAME_BYTES];
    int64_t arrived_ns; /* by now_ns */
    int64_t size;
    uint8_t data[];
} RelayMessage;
typedef struct {
    RelayMessage *first;
    RelayMessage *last;
    int count;
} RelayQueue;

typedef struct {
    char node[NAME_BYTES];
    void *socket; /* null if this slot is free */
    int64_t sent_bytes;
    int64_t received_bytes;
} RelayPeer;

typedef int (*RunLayers)(const void *of, Workspace *b, int begin, int end);
typedef int (*ServeExperts)(const void *of, Workspace *b, int at, const Expert *const *experts, const int32_t *starts,
                            int count, const int32_t *from, const float *x, float *y);
/* The CPU or a GPU, which computes the layers after those of the previous device. */
typedef struct {
    RunLayers run;
    ServeExperts serve;
    const void *of; /* the Model, or the Gpu that holds it */
    int end;
} RelayDevice;
typedef struct {
    PreparedSequence sequences[RELAY_SEQUENCES];
    volatile int32_t steps_waiting;
    volatile int32_t answers_waiting; /* replies, and other messages that Python must handle */
    int64_t steps;                    /* steps computed for peers */
    int64_t refused;
    int64_t computed_ns;
    int64_t pairs; /* (row, expert) pairs computed for peers */
    /* The experts selected by the latest rows of peers' steps, [MoE layers][RELAY_ROWS][top k]. Python owns this
     * memory. */
    int32_t *chosen;
    int64_t chosen_rows;   /* total rows recorded in `chosen` */
    int64_t reports_steps; /* whether Python wants `chosen` after every step, to choose the experts for a GPU */
    /* The layers and the time of the steps with a single row, which show this machine's speed. Python resets them. */
    int64_t lone_layers;
    int64_t lone_ns;
    int32_t *called; /* like `chosen`, for the expert calls of a peer's step that may not have ended yet */
    /* Python does not read the remaining fields. */
    int32_t called_rows;
    Zmq zmq;
    char node[NAME_BYTES];
    uint64_t version;
    volatile int32_t *stop; /* the stop flag, set to get the compute thread's attention */
    const Model *model;
    RelayDevice *devices; /* in the order of their layers */
    Workspace b;
    pthread_mutex_t lock; /* protects the fields below */
    pthread_cond_t there;
    int roused;
    RelayQueue arrived; /* calls from peers */
    RelayQueue answers;
    RelayPeer peers[RELAY_PEERS];
    struct {
        char key[KEY_BYTES];
        char node[NAME_BYTES];
    } *members;
    int member_count; /* -1 if connections are not authenticated */
} Relay;

Relay *meshmoe_relay_new(const Zmq *zmq, const char *node, uint64_t version, volatile int32_t *stop) {
    Relay *r = calloc(1, sizeof *r);
    if (r) {
        r->zmq = *zmq;
        r->version = version;
        r->stop = stop;
        r->member_count = -1;
        strncpy(r->node, node, NAME_BYTES - 1);
        pthread_mutex_init(&r->lock, 0);
        pthread_cond_init(&r->there, 0);
    }
    return r;
}
static void drop_all(RelayQueue *queue) {
    while (queue->first) {
        RelayMessage *next = queue->first->next;
        free(queue->first);
        queue->first = next;
    }
    *queue = (RelayQueue){0};
}
void meshmoe_relay_free(Relay *r) {
    drop_all(&r->arrived);
    drop_all(&r->answers);
    meshmoe_clear(&r->b);
    free(r->members);
    free(r->devices);
    free(r);
}
static const RelayDevice *device_of(const Relay *r, int layer) {
    const RelayDevice *device = r->devices;
    while (layer >= device->end) {
        device++;
    }
    return device;
}
/* -- peers; safe on any thread ------------------------------------------------------------------------------------- */

/* Set the socket for sending to a node, or remove it if `socket` is null. The old socket is not used after this
 * returns. Returns 0 if the peer table is full. */
int meshmoe_relay_peer(Relay *r, const char *node, void *socket) {
    int free_at = -1;
    int at = 0;
    pthread_mutex_lock(&r->lock);
    for (; at < RELAY_PEERS && strcmp(r->peers[at].node, node); at++) {
        if (free_at < 0 && !r->peers[at].socket) {
            free_at = at;
        }
    }
    at = at < RELAY_PEERS ? at : free_at;
    if (at >= 0) {
        strncpy(r->peers[at].node, node, NAME_BYTES - 1);
        r->peers[at].socket = socket;
    }
    pthread_mutex_unlock(&r->lock);
    return at >= 0;
}
/* Find a peer, or return null if it has no socket. The caller must hold the lock. */
static RelayPeer *find_peer(Relay *r, const char *node) {
    for (RelayPeer *p = r->peers; p < r->peers + RELAY_PEERS; p++) {
        if (p->socket && !strcmp(p->node, node)) {
            return p;
        }
    }
    return 0;
}
/* Add the bytes sent to a node and received from it since the last call of this function. */
void meshmoe_relay_traffic(Relay *r, const char *node, int64_t *sent_and_received) {
    pthread_mutex_lock(&r->lock);
    RelayPeer *p = find_peer(r, node);
    if (p) {
        sent_and_received[0] += p->sent_bytes;
        sent_and_received[1] += p->received_bytes;
        p->sent_bytes = p->received_bytes = 0;
    }
    pthread_mutex_unlock(&r->lock);
}
/* Accept messages only from these `count` members, laid out as in `members`. Returns 0 if memory runs out. */
int meshmoe_relay_members(Relay *r, const char *keys_and_nodes, int count) {
    const size_t size = (KEY_BYTES + NAME_BYTES) * (size_t)(count > 0 ? count : 0);
    void *members = malloc(size + 1);
    if (!members) {
        return 0;
    }
    memcpy(members, keys_and_nodes, size);
    pthread_mutex_lock(&r->lock);
    void *old = r->members;
    r->members = members;
    r->member_count = count;
    pthread_mutex_unlock(&r->lock);
    free(old);
    return 1;
}
/* Make meshmoe_relay_wait return. */
void meshmoe_relay_rouse(Relay *r) {
    pthread_mutex_lock(&r->lock);
    r->roused = 1;
    pthread_cond_signal(&r->there);
    pthread_mutex_unlock(&r->lock);
}

/* -- receiving ----------------------------------------------------------------------------------------------------- */

static void append(RelayQueue *queue, RelayMessage *m) {
    m->next = 0;
    if (queue->last) {
        queue->last->next = m;
    } else {
        queue->first = m;
    }
    queue->last = m;
    queue->count++;
}
static RelayMessage *take_first(RelayQueue *queue) {
    RelayMessage *m = queue->first;
    if (m) {
        queue->first = m->next;
        queue->last = m->next ? queue->last : 0;
        queue->count--;
    }
    return m;
}
/* Return RELAY_STEP or RELAY_EXPERTS if the message is a call, and -1 otherwise. */
static int asks_for(const RelayMessage *m) {
    const RelayHead *h = (const RelayHead *)(const void *)m->data;
    const int whole = m->size >= (int64_t)sizeof *h && h->magic == RELAY_MAGIC;
    return whole && (h->kind == RELAY_STEP || h->kind == RELAY_EXPERTS) ? h->kind : -1;
}
/* Identify the sender by its connection's key, or by the connection's name if there are no keys. An unknown sender gets
 * an empty name. */
static void name_sender(Relay *r, const void *message, const char *connection, char *to) {
    memset(to, 0, NAME_BYTES);
    if (r->member_count < 0) {
        const char *last = strrchr(connection, '/');
        strncpy(to, last ? last + 1 : "", NAME_BYTES - 1);
        return;
    }
    const char *key = r->zmq.msg_gets(message, "User-Id");
    for (int i = 0; key && i < r->member_count; i++) {
        if (!strcmp(r->members[i].key, key)) {
            memcpy(to, r->members[i].node, NAME_BYTES);
            return;
        }
    }
}
static void put_aside(Relay *r, const char *connection, void *message) {
    const size_t size = r->zmq.msg_size(message);
    RelayMessage *m = malloc(sizeof *m + size);
    if (!m) {
        return;
    }
    m->arrived_ns = now_ns();
    m->size = (int64_t)size;
    memcpy(m->data, r->zmq.msg_data(message), size);
    pthread_mutex_lock(&r->lock);
    name_sender(r, message, connection, m->sender);
    RelayPeer *p = find_peer(r, m->sender);
    if (p) {
        p->received_bytes += m->size;
    }
    RelayQueue *queue = asks_for(m) >= 0 ? &r->arrived : &r->answers;
    if (*m->sender && queue->count < RELAY_WAITING) {
        append(queue, m);
        r->steps_waiting = r->arrived.count;
        r->answers_waiting = r->answers.count;
        *r->stop = 1;
        m = 0;
    }
    pthread_mutex_unlock(&r->lock);
    pthread_cond_signal(&r->there); /* after unlocking, so the woken thread does not block on the lock */
    free(m);
}
/* Receive on the data lane's socket, queueing messages from relay connections (those whose name begins with r). Returns
 * when a message arrives on any other connection. Its name is then in `connection` (256 bytes), the return value is the
 * name's length, and the caller must read the message's remaining frames. Returns -1 if the socket fails. */
int meshmoe_relay_receive(Relay *r, void *socket, char *connection) {
    for (;;) {
        uint64_t message[ZMQ_MESSAGE_BYTES / 8];
        r->zmq.msg_init(message);
        if (r->zmq.msg_recv(message, socket, 0) < 0) {
            r->zmq.msg_close(message);
            if (errno == EINTR) {
                continue;
            }
            return -1;
        }
        size_t size = r->zmq.msg_size(message);
        size = size < 255 ? size : 255;
        memcpy(connection, r->zmq.msg_data(message), size);
        connection[size] = 0;
        int more = r->zmq.msg_more(message);
        r->zmq.msg_close(message);
        if (!size || *connection != 'r') {
            return (int)size;
        }
        for (int first = 1; more; first = 0) {
            r->zmq.msg_init(message);
            more = r->zmq.msg_recv(message, socket, 0) >= 0 && r->zmq.msg_more(message);
            if (first && !more) {
                put_aside(r, connection, message);
            }
            r->zmq.msg_close(message);
        }
    }
}

/* -- sending ------------------------------------------------------------------------------------------------------- */

/* Send a message without blocking. Returns its size if the connection accepted it, and 0 otherwise. */
static int64_t relay_send(Relay *r, const char *node, const void *from, int64_t size) {
    pthread_mutex_lock(&r->lock);
    RelayPeer *p = find_peer(r, node);
    const int64_t sent = p && r->zmq.send(p->socket, from, (size_t)size, ZMQ_DO_NOT_WAIT) >= 0 ? size : 0;
    if (sent) {
        p->sent_bytes += sent;
    }
    pthread_mutex_unlock(&r->lock);
    return sent;
}
static void refuse(Relay *r, const RelayHead *h) {
    RelayHead answer = *h;
    answer.kind = RELAY_REFUSED;
    answer.rows = answer.sequences = answer.hops = answer.moe_layers = 0;
    r->refused++;
    relay_send(r, answer.home, &answer,
               sizeof answer); /* if this is lost, the home node times out as it would for a dead node */
}
