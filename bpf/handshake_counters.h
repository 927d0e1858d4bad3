// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* What became of a service's new flows. By these counts gale/core/unanswered.py notices that clients get nothing. */
#pragma once

#define HANDSHAKE_KINDS 4 /* of each service: TCP, then UDP, each over IPv4, then IPv6 */

/* A count that wraps is missing for one second. */
struct handshake_counts {
    __u32 begun;     /* SYNs that went to a node; l4: first datagrams too */
    __u32 answered;  /* l4: of these, those whose flow the node has answered */
    __u32 refused;   /* l4: resets in their place */
    __u32 confirmed; /* l4: packets of clients that follow a SYN/ACK */
    __u32 watched;   /* a sample of the SYNs */
    __u32 repeated;  /* of the sample, those that came again */
    __u32 dropped;   /* the sum of the following verdicts */
    __u32 no_node, no_neighbour, not_on_link, no_address6, no_room;
};

/* A SYN keeps its place for SAMPLE_LIFETIME. So a flood only reads the table, which stays in the processors' caches. */
struct sampled_syn {
    __u32 fingerprint; /* the lowest bit: it came again */
    __u32 seen;        /* jiffies */
};
#define SAMPLED_SYNS 1024
#define SAMPLE_LIFETIME (4 * JIFFIES_PER_S)
