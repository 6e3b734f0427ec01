/* What nodes ask of each other for every token, without an interpreter: what passes between them. relay/ask.h asks it,
 * relay/compute.h computes it.
 *
 * Two things are asked for: layers of a decode step (pipeline parallelism), and single experts of a layer (expert parallelism).
 * Whatever is not plain (an unknown text, a missing expert, another version) is refused, and home asks again by Python's way.
 *
 * Two threads take part. The receiving one (meshmoe_relay_receive) only puts messages aside; the compute thread does all else. */
#pragma once
#include "math/products.h"
#include <errno.h>

enum {
    RELAY_MAGIC = 0x31594c52,
    RELAY_TEXTS = 128,
    RELAY_PEERS = 256,
    RELAY_ROWS = 64,      /* of a step, and of steps that are computed together */
    RELAY_STEPS = 16,     /* that are computed together */
    RELAY_WAITING = 1024, /* messages; more are dropped, and home asks again */
    RELAY_NODES = 64,     /* of one pipeline */
    NAME_BYTES = 64,      /* of a node, with a 0 behind it */
    KEY_BYTES = 65,       /* 64 hex digits and a 0 */
    ZMQ_MESSAGE_BYTES = 64,
    ZMQ_DO_NOT_WAIT = 1,
};
enum { RELAY_STEP, RELAY_DONE, RELAY_REFUSED, RELAY_EXPERTS };

typedef struct { /* of the libzmq that pyzmq has loaded */
    int (*msg_init)(void *message);
    int (*msg_recv)(void *message, void *socket, int flags);
    void *(*msg_data)(void *message);
    size_t (*msg_size)(const void *message);
    int (*msg_more)(const void *message);
    const char *(*msg_gets)(const void *message, const char *property);
    int (*msg_close)(void *message);
    int (*send)(void *socket, const void *from, size_t size, int flags);
} Zmq;

/* A step is this; for each node that has yet to compute a RelayHop, and for each text a RelayText; the rows' tokens (int32) where
 * the next layer is the first, else their hidden states; the experts chosen so far, int16 [MoE layers][rows][top k]. An answer is
 * this, and what was asked for. */
typedef struct {
    uint32_t magic;
    int32_t kind;
    uint64_t version; /* digest of weights and arithmetic: both ends must have the same */
    uint64_t call;    /* home's number; those of a text only grow */
    int32_t rows;
    int32_t texts;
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
} RelayText;

/* Asks for experts: this; their numbers, int32 [experts]; where the rows of each begin, int32 [experts + 1]; which rows those are,
 * int32 [pairs]; the rows' hidden states. The answer has the nanoseconds that it took (int64), and the output for each pair. */
typedef struct {
    uint32_t magic;
    int32_t kind;
    uint64_t version;
    uint64_t call;
    int32_t layer; /* counted among those with experts */
    int32_t rows;
    int32_t experts;
    int32_t pairs;
    char home[NAME_BYTES];
} ExpertsHead;

/* A text that Python has prepared. */
typedef struct {
    char home[NAME_BYTES];
    uint64_t name;
    uint64_t call; /* the last one */
    int32_t begin;
    int32_t end;
    int32_t known;  /* 0: this place is free */
    int32_t length; /* tokens whose keys and values are there */
    int32_t first;  /* position of rows[0] */
    int32_t least;  /* a recurrent state does not go back further */
    Row rows[PAGE];
} PreparedText;

typedef struct RelayMessage {
    struct RelayMessage *next;
    char sender[NAME_BYTES];
    int64_t arrived_ns; /* CLOCK_MONOTONIC */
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
    void *socket; /* 0: this place is free */
    int64_t sent_bytes;
    int64_t received_bytes;
} RelayPeer;

typedef int (*RunLayers)(const void *of, Workspace *b, int begin, int end);
typedef int (*ServeExperts)(const void *of, Workspace *b, int at, const Expert *const *experts, const int32_t *starts,
                            int count, const int32_t *from, const float *x, float *y);
typedef struct {
    PreparedText texts[RELAY_TEXTS];
    volatile int32_t steps_waiting;
    volatile int32_t answers_waiting; /* and whatever else Python has to look at */
    int64_t steps;                    /* computed for others */
    int64_t refused;
    int64_t computed_ns;
    int64_t pairs; /* of a row and an expert, computed for others */
    /* What the last rows of peers' steps have chosen, [MoE layers][RELAY_ROWS][top k]; Python's memory. */
    int32_t *chosen;
    int64_t chosen_rows; /* ever */
    /* from here on known here alone */
    Zmq zmq;
    char node[NAME_BYTES];
    uint64_t version;
    volatile int32_t *stop; /* set to have the compute thread look */
    const Model *model;
    RunLayers run;
    ServeExperts serve;
    const void *run_of; /* the model, or the card that has it */
    Workspace b;
    pthread_mutex_t lock; /* for all below */
    pthread_cond_t there;
    int roused;
    RelayQueue arrived; /* what others ask for */
    RelayQueue answers;
    RelayPeer peers[RELAY_PEERS];
    struct {
        char key[KEY_BYTES];
        char node[NAME_BYTES];
    } *members;
    int member_count; /* -1 where connections have no keys */
} Relay;

static int64_t relay_now_ns(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000000000LL + t.tv_nsec;
}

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
    free(r);
}
/* -- who is there: on any thread ------------------------------------------------------------------------------------- */

/* Send to a node by this socket from now on, or by none (0). Afterwards nobody uses the old one. Returns whether there was a place. */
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
/* With the lock; 0 for a node to which there is no socket. */
static RelayPeer *find_peer(Relay *r, const char *node) {
    for (RelayPeer *p = r->peers; p < r->peers + RELAY_PEERS; p++) {
        if (p->socket && !strcmp(p->node, node)) {
            return p;
        }
    }
    return 0;
}
/* Add the bytes that were sent to a node, and received from it, since this was last asked. */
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
/* Listen to these alone: keys and names, each `count` times, as in `members`. Returns whether there was the memory. */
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
/* Have meshmoe_relay_wait come back. */
void meshmoe_relay_rouse(Relay *r) {
    pthread_mutex_lock(&r->lock);
    r->roused = 1;
    pthread_cond_signal(&r->there);
    pthread_mutex_unlock(&r->lock);
}

/* -- receiving ------------------------------------------------------------------------------------------------------- */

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
/* What a message asks for: RELAY_STEP, RELAY_EXPERTS, or -1 for nothing. */
static int asks_for(const RelayMessage *m) {
    const RelayHead *h = (const RelayHead *)(const void *)m->data;
    const int whole = m->size >= (int64_t)sizeof *h && h->magic == RELAY_MAGIC;
    return whole && (h->kind == RELAY_STEP || h->kind == RELAY_EXPERTS) ? h->kind : -1;
}
/* Who has sent it, by the key of its connection, or by the connection's name where there are no keys; an empty name for nobody. */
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
    m->arrived_ns = relay_now_ns();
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
    pthread_cond_signal(&r->there); /* without the lock, for which the compute thread would go to sleep again */
    free(m);
}
/* Receive on the data lane's socket. Connections whose name begins with r are for the relay, and what they bring is put aside. Returns
 * when another one has brought something: the size of its name, which is in `connection` (256 bytes); the other frames of that
 * message are the caller's. -1 if the socket fails. */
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

/* -- sending --------------------------------------------------------------------------------------------------------- */

/* Returns the bytes that a connection to that node has taken: all, or 0. */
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
    answer.rows = answer.texts = answer.hops = answer.moe_layers = 0;
    r->refused++;
    relay_send(r, answer.home, &answer,
               sizeof answer); /* if it does not get there, home waits no longer than for a dead node */
}
