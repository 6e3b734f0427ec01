/* The connections between the members of a group (see shares.h): one TCP connection per pair, with encrypted frames.
 *
 * A member `post`s one frame to some others, and `collect`s one frame from each of some others. While it waits it
 * polls, because waking a thread takes longer than a frame needs on a wire. If a peer is late, it sleeps.
 *
 * A frame is encrypted once, whatever the number of its receivers. Each sender has a key of its own, and the number of
 * its earlier frames is the nonce.
 *
 * Any error is final. It sets `failure`, and the connections are never read again, so a stream needs no
 * resynchronization. Python opens and closes the sockets, and provides the keys and one of libsodium's ciphers. */
#pragma once
#include "system.h"

enum { MEMBERS_MAX = 8, FRAME_BYTES_MAX = 1 << 30, ANY_SIZE = -1 };
enum { NONCE_WORDS = 4 }; /* enough for the cipher with the longest nonce */
enum { NO_FAILURE, PEER_CLOSED, PEER_LATE, BAD_FRAME, GROUP_NO_MEMORY, NOT_FINITE };
enum { POLL_NS_MIN = 50000, POLL_NS_MAX = 1000000 }; /* a member polls this long, and longer after much work */

typedef int (*Encrypt)(uint8_t *to, void *size, const uint8_t *from, uint64_t bytes, const void *head,
                       uint64_t head_bytes, const void *unused, const void *nonce, const uint8_t *key);
typedef int (*Decrypt)(uint8_t *to, void *size, void *unused, const uint8_t *from, uint64_t bytes, const void *head,
                       uint64_t head_bytes, const void *nonce, const uint8_t *key);

/* It is followed by the encrypted content and a tag, which covers the head too. */
typedef struct {
    uint32_t bytes;  /* of the content */
    uint32_t to;     /* the mask of its receivers */
    uint64_t number; /* the nonce */
    /* How many earlier frames went to each member, modulo 2^16. A member does not get all numbers, so only this shows
     * that a frame was removed. No member gets that far ahead without an answer. */
    uint16_t earlier[MEMBERS_MAX];
    /* On an emulated link, each receiver holds the frame back for its delay after `sent_ns`. */
    int64_t sent_ns;
    uint32_t delay_us[MEMBERS_MAX];
} FrameHead;

typedef struct {
    int64_t bytes;   /* of the whole frame; 0 while an incoming head is incomplete */
    int64_t done;    /* bytes sent or received */
    uint64_t frames; /* before this one, on this connection */
    int64_t at;      /* where an outgoing frame begins in the group's buffer */
} Direction;

typedef struct {
    int64_t socket;
    int64_t latency_ns; /* emulated, one way */
    double byte_ns;     /* emulated */
    Direction out;
    Direction in;
    uint8_t *frame; /* the incoming one */
    int64_t frame_capacity;
    uint8_t key[32];      /* of the frames that this member sends */
    uint64_t next_number; /* the least number that its next frame may have */
    /* From the member's latest vote: the total work that it has done for the group, and how long that took. */
    int64_t work;
    int64_t work_ns;
    uint8_t *held; /* a bitmap of its resident experts, [MoE layers][EXPERTS_MAX] */
} Member;

enum { UPCOMING_MAX = 3, PREFETCH_BYTES = 32 << 10 };
typedef struct {
    const uint8_t *begin;
    const uint8_t *end;
} Span;

typedef struct {
    Member members[MEMBERS_MAX];
    Encrypt encrypt;
    Decrypt decrypt;
    int64_t tag_bytes;
    int32_t rank; /* this member's index; the leader's is 0 */
    int32_t size;
    int32_t failure;
    int32_t culprit;     /* the member whose connection has failed */
    int64_t patience_ns; /* the least time that a peer is given */
    /* The terms of the current run, which are the same on all members. Work is counted in bytes of weights read. */
    int32_t shares[MEMBERS_MAX]; /* relative; 0 for a member that takes no part */
    int64_t exchange_work;       /* the work that takes as long as an exchange of a few bytes */
    int64_t byte_work;           /* the same for each further byte on the wire */
    int64_t by_rows;             /* whether the members divide the rows: see rows.h */
    /* Totals. */
    int64_t own_work;
    int64_t own_ns;
    int64_t all_work; /* of all members */
    int64_t waited_ns;
    int64_t sent_bytes;
    /* Python does not read the remaining fields. */
    int64_t collected_ns; /* when the last exchange ended */
    int64_t moved_bytes;  /* sent or received */
    int64_t longest_ns;   /* the longest time between two exchanges of this run */
    int64_t poll_ns;
    Span upcoming[UPCOMING_MAX]; /* weights that are read right after the next exchange */
    int64_t wire_free_ns;        /* when the emulated network card has sent everything */
    uint8_t *content;            /* the next frame's, before encryption */
    int64_t content_capacity;
    uint8_t *frame; /* the outgoing ones */
    int64_t frame_capacity;
    uint8_t *owned; /* the buffers of RowOwners */
    int64_t owned_capacity;
    uint8_t *member_of; /* the buffer of an Assignment */
    int64_t member_of_capacity;
} Group;

#define EACH_MEMBER(member, mask)                                                                                      \
    for (int member = 0; member < MEMBERS_MAX; member++)                                                               \
        if ((mask) >> member & 1)

static int fail_group(Group *g, int failure, int member) {
    if (!g->failure) {
        g->failure = failure;
        g->culprit = member;
    }
    return 0;
}
/* Grow a buffer, keeping its contents. Returns 0 if the group has failed. */
static int grow_buffer(Group *g, uint8_t **data, int64_t *capacity, int64_t bytes) {
    if (bytes > *capacity && !g->failure) {
        uint8_t *larger = realloc(*data, (size_t)bytes);
        if (!larger) {
            return fail_group(g, GROUP_NO_MEMORY, g->rank);
        }
        *data = larger;
        *capacity = bytes;
    }
    return !g->failure;
}
static int64_t frame_bytes(const Group *g, int64_t content_bytes) {
    return (int64_t)sizeof(FrameHead) + content_bytes + g->tag_bytes;
}
/* Return the content of the frame that was last collected from a member. */
static uint8_t *content_from(const Group *g, int member) { return g->members[member].frame + sizeof(FrameHead); }

/* Send what the socket takes. Returns whether the frame is complete. */
static int send_some(Group *g, int member) {
    Direction *out = &g->members[member].out;
    if (out->done < out->bytes) {
        const uint8_t *rest = g->frame + out->at + out->done;
        const int64_t sent = socket_send(g->members[member].socket, rest, out->bytes - out->done);
        if (sent < 0) {
            return fail_group(g, PEER_CLOSED, member);
        }
        out->done += sent;
        g->moved_bytes += sent;
    }
    return out->done == out->bytes;
}
/* Receive what has arrived of a frame with `expected` bytes of content. Returns whether the frame is complete. */
static int receive_some(Group *g, int member, int64_t expected) {
    Member *peer = g->members + member;
    Direction *in = &peer->in;
    while (!in->bytes || in->done < in->bytes) {
        const int64_t first = expected == ANY_SIZE ? (int64_t)sizeof(FrameHead) : frame_bytes(g, expected);
        const int64_t wanted = in->bytes ? in->bytes : first;
        if (!grow_buffer(g, &peer->frame, &peer->frame_capacity, wanted)) {
            return 0;
        }
        const int64_t got = socket_receive(peer->socket, peer->frame + in->done, wanted - in->done);
        if (got <= 0) {
            return got ? fail_group(g, PEER_CLOSED, member) : 0;
        }
        in->done += got;
        g->moved_bytes += got;
        if (!in->bytes && in->done >= (int64_t)sizeof(FrameHead)) {
            const int64_t bytes = ((const FrameHead *)(const void *)peer->frame)->bytes;
            if (bytes > FRAME_BYTES_MAX || (expected != ANY_SIZE && bytes != expected)) {
                return fail_group(g, BAD_FRAME, member);
            }
            in->bytes = frame_bytes(g, bytes);
        }
    }
    return 1;
}
/* Decrypt a complete frame in place, and return when it arrives on an emulated link. */
static int64_t open_frame(Group *g, int member) {
    Member *peer = g->members + member;
    const FrameHead head = *(const FrameHead *)(const void *)peer->frame;
    const uint64_t nonce[NONCE_WORDS] = {head.number};
    const uint64_t sealed_bytes = head.bytes + (uint64_t)g->tag_bytes;
    const int is_ours = head.to >> g->rank & 1;
    const int is_next = head.number >= peer->next_number && head.earlier[g->rank] == (uint16_t)peer->in.frames;
    uint8_t *content = content_from(g, member);
    if (!is_ours || !is_next ||
        g->decrypt(content, 0, 0, content, sealed_bytes, &head, sizeof head, nonce, peer->key)) {
        return fail_group(g, BAD_FRAME, member);
    }
    peer->next_number = head.number + 1;
    peer->in = (Direction){0, 0, peer->in.frames + 1};
    /* On another machine, `sent_ns` is from another clock. */
    const int64_t now = now_ns();
    return (head.sent_ns < now ? head.sent_ns : now) + 1000LL * head.delay_us[g->rank];
}

/* Bring a little more of the upcoming weights into the CPU's caches. Decoding is limited by memory bandwidth, which is
 * otherwise unused during a wait. */
static void prefetch_some(Group *g) {
    for (Span *span = g->upcoming; span < g->upcoming + UPCOMING_MAX; span++) {
        if (span->begin < span->end) {
            const uint8_t *till = span->end - span->begin > PREFETCH_BYTES ? span->begin + PREFETCH_BYTES : span->end;
            for (; span->begin < till; span->begin += 64) {
                __builtin_prefetch(span->begin, 0, 2);
            }
            return;
        }
    }
}

/* Finish sending, and receive one frame from each member in the mask `from`. `expected` has the size of each one's
 * content, or is null if any size will do. Returns 0 if the group has failed. */
static int collect(Group *g, uint32_t from, const int64_t *expected) {
    const int64_t began = now_ns();
    const int64_t worked_ns = g->collected_ns ? began - g->collected_ns : 0;
    /* A peer's work takes about as long as this member's, however large the batch is. The last step alone does not show
     * that, because this member may hold none of the selected experts. */
    g->longest_ns = g->collected_ns && g->longest_ns > worked_ns ? g->longest_ns : worked_ns;
    const int64_t patience_ns = g->patience_ns + 10 * g->longest_ns;
    int64_t deadline = began + patience_ns;
    const int64_t poll_ns = g->poll_ns + worked_ns / 4;
    uint32_t sending = (1u << g->size) - 1;
    int64_t arrival = 0;
    int64_t now = began;
    while (!g->failure) {
        SocketWait waits[2 * MEMBERS_MAX];
        const int64_t moved_bytes = g->moved_bytes;
        int count = 0;
        EACH_MEMBER(member, sending) {
            if (send_some(g, member)) {
                sending &= ~(1u << member);
            } else {
                waits[count++] = socket_wait(g->members[member].socket, 1);
            }
        }
        EACH_MEMBER(member, from) {
            if (receive_some(g, member, expected ? expected[member] : ANY_SIZE)) {
                const int64_t arrives = open_frame(g, member);
                arrival = arrives > arrival ? arrives : arrival;
                g->culprit = g->failure || arrives < arrival ? g->culprit : member;
                from &= ~(1u << member);
            } else {
                waits[count++] = socket_wait(g->members[member].socket, 0);
            }
        }
        now = now_ns();
        if (g->failure || (!count && now >= arrival)) {
            break;
        }
        if (g->moved_bytes > moved_bytes) { /* a large frame on a slow link is not silence */
            deadline = now + patience_ns;
        }
        if (now > deadline) {
            fail_group(g, PEER_LATE, count ? __builtin_ctz(from | sending) : g->culprit);
        } else if (now - began > poll_ns) {
            const int64_t until = count || arrival > deadline ? deadline + 1000000 : arrival;
            sleep_on_sockets(waits, count, (int)((until - now) / 1000000));
        } else {
            prefetch_some(g);
        }
    }
    /* Polling in vain may keep a peer on this machine, or another program, from the core. */
    g->poll_ns = now - began > poll_ns ? g->poll_ns / 2 : g->poll_ns + (now - began) * 2;
    g->poll_ns = g->poll_ns > POLL_NS_MAX ? POLL_NS_MAX : g->poll_ns < POLL_NS_MIN ? POLL_NS_MIN : g->poll_ns;
    memset(g->upcoming, 0, sizeof g->upcoming);
    g->waited_ns += now - began;
    g->collected_ns = now;
    return !g->failure;
}

/* Return the delay of a frame on the emulated link to a peer. All frames share one wire, and packet headers add 6%. */
static uint32_t emulated_delay_us(Group *g, const Member *peer, const FrameHead *head) {
    if (!peer->latency_ns && peer->byte_ns <= 0) {
        return 0;
    }
    const int64_t start = g->wire_free_ns > head->sent_ns ? g->wire_free_ns : head->sent_ns;
    g->wire_free_ns = start + (int64_t)(1.06 * peer->byte_ns * (double)frame_bytes(g, head->bytes));
    return (uint32_t)((g->wire_free_ns - head->sent_ns + peer->latency_ns) / 1000);
}

/* Start sending a frame to each member in the mask `to`. All earlier frames to those must have been sent. */
static void post(Group *g, uint32_t to, const uint8_t *content, int64_t bytes) {
    const int64_t began = now_ns();
    if (bytes > FRAME_BYTES_MAX) {
        fail_group(g, GROUP_NO_MEMORY, g->rank);
    }
    int64_t at = 0; /* after the frames that are still being sent to other members */
    EACH_MEMBER(member, ~0u) {
        const Direction *out = &g->members[member].out;
        at = out->done < out->bytes && out->at + out->bytes > at ? out->at + out->bytes : at;
    }
    if (!to || !grow_buffer(g, &g->frame, &g->frame_capacity, at + frame_bytes(g, bytes))) {
        return;
    }
    Member *own = g->members + g->rank;
    FrameHead head = {.bytes = (uint32_t)bytes, .to = to, .number = own->next_number++, .sent_ns = began};
    EACH_MEMBER(member, to) {
        Member *peer = g->members + member;
        head.earlier[member] = (uint16_t)peer->out.frames;
        head.delay_us[member] = emulated_delay_us(g, peer, &head);
        peer->out = (Direction){frame_bytes(g, bytes), 0, peer->out.frames + 1, at};
    }
    const uint64_t nonce[NONCE_WORDS] = {head.number};
    memcpy(g->frame + at, &head, sizeof head);
    g->encrypt(g->frame + at + sizeof head, 0, content, (uint64_t)bytes, &head, sizeof head, 0, nonce, own->key);
    EACH_MEMBER(member, to) {
        g->sent_bytes += frame_bytes(g, bytes);
        send_some(g, member);
    }
    g->waited_ns += now_ns() - began;
}

/* -- entry points -------------------------------------------------------------------------------------------------- */

/* Send one frame to the members in the mask `to`, and receive one of any size from those in `from`. Returns 0 if the
 * group has failed. */
int meshmoe_group_trade(Group *g, uint32_t to, const uint8_t *content, int64_t bytes, uint32_t from) {
    g->collected_ns = 0;
    g->poll_ns = POLL_NS_MAX;
    post(g, to, content, bytes);
    return collect(g, from, 0);
}
/* Wait up to `wait_ns` for data from a member, but no longer once `*stop` is set. Returns whether there is any. */
int meshmoe_group_ready(const Group *g, int member, int64_t wait_ns, const volatile int32_t *stop) {
    const int64_t deadline = now_ns() + wait_ns;
    SocketWait wait = socket_wait(g->members[member].socket, 0);
    while (!sleep_on_sockets(&wait, 1, 0)) {
        if (*stop || now_ns() > deadline) {
            return 0;
        }
        sched_yield(); /* on a machine that the leader shares, it is sampling and sending a token meanwhile */
    }
    return 1;
}
void meshmoe_group_clear(Group *g) {
    EACH_MEMBER(member, ~0u) {
        free(g->members[member].frame);
        free(g->members[member].held);
    }
    free(g->content);
    free(g->frame);
    free(g->owned);
    free(g->member_of);
    memset(g, 0, sizeof *g);
    g->failure = PEER_CLOSED;
}
