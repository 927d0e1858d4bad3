// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* Mode l4: what makes a new flow take another member than its slot's owner (member_selection.c, retry.c). */
#pragma once
#include "abi.h"

#define RETRIES 3
#define EJECTION_TIME (3 * JIFFIES_PER_S)      /* gale-lb renews a mark while its probes fail */
#define RETRY_MEMORY (10 * JIFFIES_PER_S)      /* longer than a client waits between its first SYNs */
#define SYN_RETRANSMIT_MIN (JIFFIES_PER_S / 2) /* a SYN that comes again sooner is a duplicate */

/* A TCP port of a node, by one IP version. */
struct member {
    __u16 node;
    __be16 port;
    __u8 birth;
    __u8 version;
};

/* gale-lb probes each member that has an entry (gale/lb/checks/outlier_detection.py). */
struct outlier {
    __u32 since; /* jiffies */
    __u16 listener;
    __u16 ejected; /* 0: it is only suspected, and keeps its new flows */
};

/* Of a connection: the nodes that have not taken it, the last one first. */
struct attempts {
    __u16 nodes[RETRIES];
    __u16 count;
    __u32 last; /* jiffies */
};

/* By node: when a mark or an attempt last named it, in jiffies. With 0, its new flows look at neither. */
struct suspects {
    __u8 since[4 * NODES];
};

/* Of a member of a service with least_connections (gale/dataplane/counters.py). */
struct connection_count {
    __u32 open;    /* flows at the last recount, and all that were opened since */
    __u32 slots;   /* its weight */
    __u32 counted; /* by the recount that is under way */
};
#define CONNECTION_COUNT_KEY(service, node) ((__u32)(service) << 16 | (node))
