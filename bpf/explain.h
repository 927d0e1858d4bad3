// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines what the packet path reports about one packet for `gale-ctl explain`. The programs
 * gale_explain_public and gale_explain_private are the packet path itself, compiled as a dry run. They make the same
 * decisions and rewrite the packet in the same way, using the live maps, but they write to no map that forwarding
 * reads. So an explanation cannot differ from what would really happen, and it leaves no trace.
 */
#pragma once
#include <linux/types.h>

/*
 * These bits of explanation.found say which lookups succeeded, in the order of the path. The fields that belong to the
 * other lookups are 0.
 */
#define FOUND_LISTENER 0x1
#define FOUND_SLOT 0x2 /* The slot selected the node, as it does in l2, in l3 and for a new flow. */
#define FOUND_NODE 0x4
#define FOUND_FLOW 0x8

/* An explanation holds the decisions that were made about one packet. */
struct explanation {
    __u32 verdict; /* This is an enum verdict. */
    __u32 found;
    __u32 slot;
    __u32 age;     /* This is how long ago the flow was last seen, in jiffies. */
    __u16 service; /* This is the listener's service. */
    __u16 listener;
    __u16 node;
    __be16 source_port; /* In l4, this is the SNAT port. */
    __u8 mode;
    __u8 flags;        /* These are the flow's state flags (flow.h). */
    __u16 passed_over; /* This is the slot's owner, if a new flow goes to another node. */
    __u8 limit;        /* A connection limit asks for this verdict, even if it only reports. Otherwise it is 0. */
    __u8 is_full;      /* This is 1 if the member that was chosen first has its maximum of open flows. */
    __u8 zero[2];      /* This fills the struct, so that it has no implicit padding. */
};
_Static_assert(sizeof(struct explanation) == 32, "it must have no padding");
