// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* These are the sizes and values of the maps that remember possible SYN cookies. syn_cookies.c explains their purpose.
 */
#pragma once
#include <linux/types.h>

#define COOKIE_WORDS (1 << 20)
#define RECENT_COOKIES (1 << 16)

/* A cookie describes one SYN/ACK that a node has sent to a client of a service with the PROXY protocol. */
struct cookie {
    __be32 node;  /* the node's IPv4 address, also for a connection over IPv6 */
    __u32 offset; /* ack - seq of the segment that completes this handshake */
    __be16 port;  /* the source port that the node sees */
    __u8 zero[2];
    __u32 seen; /* in jiffies */
};
_Static_assert(sizeof(struct cookie) == 16, "as in gale/types.py");
