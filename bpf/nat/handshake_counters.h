// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines counters for the outcome of each service's new connections. gale/core/flows/unanswered.py uses them
 * to notice that clients get no replies, and to name the likely cause.
 */
#pragma once

#define HANDSHAKE_KINDS 4 /* Each service has counters for TCP and then UDP, each over IPv4 and then IPv6. */

/*
 * These are the counters of one service, protocol and IP version. Python reads them by their field names. When a
 * counter wraps, it is missing from the statistics for one second.
 */
struct handshake_counts {
    __u32 begun;    /* This counts SYNs sent to a node and, in l4, first datagrams too. */
    __u32 answered; /* In l4, this counts those to which the node has replied. */
    __u32 watched;  /* In l2 and l3, this counts the SYNs that were sampled. */
    __u32 repeated; /* This counts the sampled SYNs that were retransmitted. */
    __u32 dropped;  /* This is the sum of the following counters, which are named after verdicts. */
    __u32 no_node, no_neighbour, not_on_link, no_address6, no_port, no_room;
    __u32 evicted; /* This counts the flows that were still in use when they lost their entry to a full table. */
    /* The ratio of these two estimates how much of `returns` is unavailable (count_port_search). */
    __u32 entries_probed, entries_taken;
    __u32 reused; /* This counts the unexpired UDP flows, outside DNS, whose port went to another client. */
    /* A service's first set counts all its attempts for which a limit has asked for these verdicts (limits.h). */
    __u32 members_full, client_full, client_too_fast;
};
_Static_assert(sizeof(struct handshake_counts) % 8 == 0, "the kernel would pad each CPU's copy");

/* This is the key of a member's counters. `kind` is the index of its service's counters. */
struct counted_member {
    __u16 kind, node;
};

/*
 * These counters say which member is at fault. gale-lb removes them as it reads them, once a second. All CPUs share
 * them, so they are written as little as possible: they stop at their maximum, and a member's first reply stops the
 * first two. An update may be lost.
 */
struct member_counts {
    __u16 begun, answered, refused;  /* These are for l4. A retransmitted SYN does not count. */
    __u16 watched, repeated;         /* These are for l2 and l3. */
    __u16 dropped;                   /* This counts the flows that were dropped after the member had been chosen. */
    __u16 retried;                   /* This counts the connections that went on to another member (retry.c). */
    __u16 followed;                  /* This counts the connections that were chosen for an entry of `followed`. */
    __u16 ports_probed, ports_taken; /* Their ratio estimates how many of its source ports are unavailable. */
};
#define PORT_SAMPLE 1024 /* After this many probes, only one search in this many is counted, and older ones fade. */

/*
 * This is a SYN that was sampled in order to detect its retransmission. It keeps its entry for SAMPLE_LIFETIME, so a
 * flood only reads the table, which then stays in the CPUs' caches.
 */
struct sampled_syn {
    __u32 fingerprint; /* The lowest bit is set once the SYN has been retransmitted. */
    __u32 seen;        /* This is when the SYN was sampled, in jiffies. */
};
#define SAMPLED_SYNS 1024
#define SAMPLE_LIFETIME TICKS(4)

/* This describes a SYN whose connection is to be followed. Most fields are as in struct followed. */
struct followed_syn {
    __u32 index;
    __be32 sequence;
    __u64 hash; /* This is its flow_hash(). */
    __u16 version, kind, node;
};

enum attempt_error { NO_ATTEMPT_ERROR, SYN_REFUSED, SYN_IGNORED, CONNECTION_RESET };

/* This is a connection whose outcome gale-lb waits for (followed_connections.c).
 */
struct followed {
    __u32 key;       /* This is 0 while the entry is free. Only gale-lb frees it. */
    __u32 started;   /* This is the time of the first SYN, in jiffies. */
    __be32 sequence; /* This is the sequence number of the client's SYN. */
    __u32 index;     /* The flow has this entry of `returns`, for as long as that has this version. */
    __u16 version;
    __u16 kind, node; /* These are as in struct counted_member. */
    __u8 is_repeated; /* The client has retransmitted its SYN. */
    __u8 error;       /* This is an enum attempt_error, for the latest attempt. */
    __u8 padding[8];
};
#define FOLLOWED 4096
#define FOLLOWED_PER_S 32 /* This is for each member. */
