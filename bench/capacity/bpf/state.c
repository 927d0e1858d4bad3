// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * The files of this folder are joined into one program, which plays all clients and servers. This one declares the
 * state that they share with reflector.py. Everything runs on one core, so nothing needs a lock.
 */
#define BPF_LICENSE GPL
#include <uapi/linux/bpf.h>

#define MMAPABLE (1U << 10)
#define QUEUE_SIZE 1024
#define CLIENT_BITS 17
#define CLIENT_COUNT (1 << CLIENT_BITS)
#define PERIOD 256 /* A stream's byte is its sequence number modulo this. */

enum side { CLIENT, SERVER };
enum activity { IDLE, OPEN, STREAM, REQUEST, CONNECT, BULK, RESET }; /* reflector.py explains these. */

/* An IPv4 address is the last word, and the others are 0. */
struct address {
    __u32 words[4];
};

/* This is one end of a connection. Addresses and ports are in network order. */
struct end {
    struct address local, remote;
    __u16 local_port, remote_port;
    __u32 seq, ack;
    __u32 acked;      /* The other end has acknowledged everything before this number. */
    __u32 window_end; /* The other end's window allows sending up to this number. */
    __u32 padding[3];
};

struct segment {
    struct end end;
    __u16 side, flags, payload, padding;
};

/* These are the destination and the source of a frame. */
struct macs {
    __u32 words[3];
};

/* A route says where the frames go. */
struct route {
    __u32 ifindexes[2]; /* These are the switch's ports for each side. */
    struct macs client_macs, server_macs;
    struct address service; /* Clients connect to this address. */
    struct address source;  /* Servers see this address, unless they see the client's own. */
    __u32 port, is_ipv6, is_udp;
};

/* A plan says what to send. A piece of work is a packet, a request or a connection. */
struct plan {
    __u64 activity, sender;
    __u64 limit;       /* No more than this many pieces of work are started. */
    __u64 window;      /* No more than this many are in flight. */
    __u64 patience;    /* After this many jiffies with a full window, the work in flight counts as lost. */
    __u64 interval_ns; /* Unless this is 0, it is the time between two pieces of work. */
    __u64 first_end[2], flows;
};

/* A tally records the progress of one plan. */
struct tally {
    __u64 started, done, given_up, frames;
    __u64 bytes;       /* This counts the payload that has arrived in a bulk transfer. */
    __u64 misdirected; /* This counts the requests that reached another server or port than their connection. */
    __u64 recorded[2];
    __u64 next_flow, sent_in_burst, last_start, next_start_ns;
};

struct checks {
    __u64 bad_checksums, payloads, sampled;
};

struct state {
    struct route route;
    struct plan plan;
    struct tally tally;
    struct checks checks;
    __u64 next_client, queue_head, queue_tail, window_scales[2];
    __u64 spare_frames; /* This many frames are in the carousel. */
    __u64 spins_left;   /* The carousel stops after this many more frames, even if reflector.py has died. */
};

struct pattern {
    __u8 bytes[PERIOD + MSS];
    __u32 sums[PERIOD + MSS + 2]; /* Entry n is the sum of the bytes n - 2, n - 4, and so on. */
};

struct sample {
    __u32 length;
    __u8 bytes[MSS];
};

BPF_F_TABLE("array", __u32, struct state, states, 1, MMAPABLE);
BPF_F_TABLE("array", __u32, struct pattern, patterns, 1, MMAPABLE);
BPF_F_TABLE("array", __u32, struct end, ends, ENDS, MMAPABLE);
BPF_F_TABLE("array", __u32, struct sample, samples, SAMPLES, MMAPABLE);
BPF_F_TABLE("array", __u32, __u64, answered, CLIENT_COUNT, MMAPABLE); /* This is 1 once a client has a response. */
BPF_ARRAY(queue, struct segment, QUEUE_SIZE);                         /* These answers wait for a frame. */

static __always_inline struct state *the_state(void) {
    __u32 zero = 0;

    return states.lookup(&zero);
}

static __always_inline struct pattern *the_pattern(void) {
    __u32 zero = 0;

    return patterns.lookup(&zero);
}

static __always_inline struct end *end_at(const struct plan *plan, __u32 side, __u32 flow) {
    __u32 index = plan->first_end[side & 1] + flow;

    return ends.lookup(&index);
}

static __always_inline void enqueue(struct state *state, const struct segment *segment) {
    __u32 index = state->queue_head % QUEUE_SIZE;
    struct segment *slot = queue.lookup(&index);

    if (slot && state->queue_head - state->queue_tail < QUEUE_SIZE) {
        *slot = *segment;
        state->queue_head++;
    }
}

static __always_inline bool dequeue(struct state *state, struct segment *segment) {
    __u32 index = state->queue_tail % QUEUE_SIZE;
    struct segment *slot = queue.lookup(&index);

    if (!slot || state->queue_head == state->queue_tail)
        return false;
    *segment = *slot;
    state->queue_tail++;
    return true;
}

/* Return true for the last word of a client's address, which is the same in IPv4 and IPv6. */
static __always_inline bool is_client(__u32 word) {
    return bpf_ntohl(word) >> CLIENT_BITS == FIRST_CLIENT >> CLIENT_BITS;
}
