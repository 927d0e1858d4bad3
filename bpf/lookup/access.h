// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the keys and values of the maps that decide which clients are served. access.c reads them, and
 * gale/dataplane/listening/access.py writes them.
 */
#pragma once
#include "lib/address.h"

/*
 * This has to hold the bans, and the access lists from both before and after a change. Only entries in use take memory.
 */
#define ACCESS_RULES (1 << 20)
#define BAN_LIST 0 /* Bans use this value where other rules have the digest of their list. */

/* This is the key for a longest-prefix match in `access_rules`. */
struct access_key {
    __u32 bits;       /* This is the prefix length. */
    __u32 list[2];    /* This is the list's digest plus the IP version, so that ::/0 matches no IPv4 client. */
    __be32 client[4]; /* This is a union address. */
};

/*
 * The ban filter has one bit for each block of addresses, which is set if a ban may cover part of the block. It saves
 * most clients the lookup in the trie. Each IP version has this many blocks. An IPv4 block is a /23, and an IPv6 block
 * consists of all /47 prefixes that end in the same 23 bits.
 */
#define BAN_BLOCKS (1 << 23)
struct ban_filter {
    __u64 any; /* This is 0 if there are no bans at all. */
    __u8 blocks[2 * BAN_BLOCKS / 8];
};
