// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* Keys and values of the maps that say which clients are served (access.c, gale/dataplane/access.py). */
#pragma once
#include "address.h"

#define ACCESS_RULES (1 << 20) /* bans, and the lists before and after a change; only those in use take memory */
#define BAN_LIST 0             /* in the place of a list's digest */

struct access_key {
    __u32 bits;
    __u32 list[2];    /* a list's digest plus the IP version, so that ::/0 holds no IPv4 address */
    __be32 client[4]; /* a union address */
};

/* A bit for each block of addresses, set if a ban may touch the block. It spares most clients the search. */
#define BAN_BLOCKS (1 << 23) /* of each IP version: a /23, or every /47 with the same last 23 bits */
struct ban_filter {
    __u64 any;
    __u8 blocks[2 * BAN_BLOCKS / 8];
};
