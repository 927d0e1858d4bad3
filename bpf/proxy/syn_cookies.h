// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the maps that record the SYN/ACKs of nodes. Any of them may carry a SYN cookie, which a client must
 * not be able to replay. syn_cookies.c explains why.
 */
#pragma once
#include <linux/types.h>

#define RECENT_COOKIES (1 << 16) /* This is the size of the ring that is replicated to other load balancers. */

/* A cookie describes one SYN/ACK that a node has sent to a client of a service with the PROXY protocol. */
struct cookie {
    __be32 node;  /* This is the node's IPv4 address, even for a connection over IPv6. */
    __u32 offset; /* This is `ack - seq` of the segment that completes the handshake. */
    __be16 port;  /* This is the SNAT port. */
    __u8 zero[2];
    __u32 seen; /* This is when the SYN/ACK passed, in jiffies. */
};
_Static_assert(sizeof(struct cookie) == 16, "the size must match gale/types.py");
