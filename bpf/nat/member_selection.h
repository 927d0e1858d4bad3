// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the state that makes a new l4 flow go to another member than its slot's owner: outlier detection,
 * retries, least connections and round robin. member_selection.c reads this state, and retry.c records the failures.
 */
#pragma once
#include "abi.h"

#define RETRIES 3                     /* A connection is retried on at most this many other members. */
#define EJECTION_TIME TICKS(3)        /* gale-lb extends an ejection while its probes fail. */
#define RETRY_MEMORY TICKS(10)        /* This is longer than a client waits between its first SYNs. */
#define SYN_RETRANSMIT_MIN TICKS(0.5) /* A SYN that comes again sooner than this is only a duplicate. */

/* A member is one TCP port of a node, reached over one IP version. */
struct member {
    __u16 node;
    __be16 port;
    __u8 birth; /* This is the node's generation, named as in struct node. */
    __u8 version;
};

/*
 * An outlier is a member that has failed to accept a connection. gale-lb probes every member that has such an entry
 * (gale/lb/checks/outlier_detection.py).
 */
struct outlier {
    __u32 since;    /* This is when the entry was written, in jiffies. */
    __u16 listener; /* This is a listener that leads to the member. */
    __u16 ejected;  /* If this is 0, the member is only suspected and still gets new flows. */
};

/* This lists the nodes that have failed to accept one connection, with the most recent one first. */
struct attempts {
    __u16 nodes[RETRIES];
    __u16 count;
    __u32 last; /* This is the time of the last failure, in jiffies. */
};

/* This counts a member's flows for least_connections (gale/dataplane/counters.py) or for affinity (affinity.py). */
struct connection_count {
    __u32 open;       /* These are the flows at the last count, plus all that have been opened since. */
    __u32 slots;      /* This is the number of slots that the member owns, which serves as its weight. */
    __u32 counted;    /* These are the flows that the count in progress has found so far. */
    __u32 followers;  /* These flows have followed their client's anchors here. */
    __u32 is_closing; /* Its flows no longer become anchors, so that its drain ends even if they always overlap. */
};
#define CONNECTION_COUNT_KEY(service, node) ((__u32)(service) << 16 | (node))

struct affinity_key {
    union address client;
    __u64 service;
};

#define ANCHORS 15
struct affinity {
    __u32 node, anchors[ANCHORS]; /* An anchor is a flow's listener << 16 | its client port, or 0 (affinity.c). */
};

/* This is one page of the order in which the members of a service with round_robin get flows (round_robin.py). */
struct round_page {
    __u32 length;                 /* This is the number of turns in the whole round. */
    __u8 members[2 * PAGE_SLOTS]; /* Each turn has a 16-bit node number. */
};

#define SEEN_MEMBERS 8 /* This many recent candidates are remembered, so that they are not considered again. */

/* This is the state of one selection. */
struct selection {
    __u64 flow; /* This is the result of flow_hash(). */
    struct attempts attempts;
    __u32 random, now;
    __u32 open, slots; /* These are the connection count and the weight of `best`. */
    __u16 listener, version;
    __u16 drawn, best;        /* These are the current candidate and the best one so far. */
    __u16 turns_taken;        /* A dry run counts its turns here, because it must not advance the service's. */
    __u16 needs_room;         /* If this is 1, members that have their maximum of open flows are passed over. */
    __u16 seen[SEEN_MEMBERS]; /* The low bits of a number are its index. Few members come up repeatedly. */
};
