// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines counters for the outcome of each service's new connections. gale/core/unanswered.py uses them to
 * notice that clients get no replies, and to name the likely cause.
 */
#pragma once

#define HANDSHAKE_KINDS 4 /* Each service has counters for TCP and then UDP, each over IPv4 and then IPv6. */

/*
 * These are the counters of one service, protocol and IP version. Python reads them by their field names. When a
 * counter wraps, it is missing from the statistics for one second.
 */
struct handshake_counts {
    __u32 begun;     /* This counts SYNs sent to a node and, in l4, first datagrams too. */
    __u32 answered;  /* In l4, this counts those to which the node has replied. */
    __u32 refused;   /* In l4, this counts those to which the node has replied with a RST. */
    __u32 confirmed; /* In l4, this counts client packets that follow a SYN/ACK. */
    __u32 watched;   /* This counts the SYNs that were sampled. */
    __u32 repeated;  /* This counts the sampled SYNs that were retransmitted. */
    __u32 dropped;   /* This is the sum of the following counters, which are named after verdicts. */
    __u32 no_node, no_neighbour, not_on_link, no_address6, no_room;
};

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
