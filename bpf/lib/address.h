// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines one representation for the addresses of both IP versions: 16 bytes in network byte order, with an
 * IPv4 address stored as ::ffff:a.b.c.d (RFC 4291, 2.5.5.2). Tables, hashes and comparisons therefore work the same for
 * both versions, and only the code that reads or writes headers has to distinguish them.
 */
#pragma once
#include <linux/types.h>

/* This is an IPv6 address or an IPv4-mapped address. */
union address {
    __u8 bytes[16];
    __be32 words[4];
    __u64 halves[2];
};

#define MAPPED bpf_htonl(0xffff) /* This is the third word of an IPv4-mapped address. */

/* Return true if the address is an IPv4 address. */
static __always_inline bool is_mapped(const union address *address) {
    return !address->halves[0] && address->words[2] == MAPPED;
}

/*
 * Return the IPv4-mapped form of an address. This assumes a little-endian machine. It writes 64-bit halves, because a
 * CPU stalls when it loads a half that was just stored as two 32-bit words.
 */
static __always_inline union address address4(__be32 address) {
    return (union address){.halves = {0, (__u64)address << 32 | MAPPED}};
}

/*
 * Copy an IPv6 address with two 64-bit loads. LLVM would use four, because it cannot assume alignment, and code that
 * then reads the halves would stall.
 */
static __always_inline void load_address(union address *address, const void *from) {
    address->halves[0] = ((const __u64 *)from)[0];
    address->halves[1] = ((const __u64 *)from)[1];
}

/* Return true unless the address is multicast, broadcast or unspecified. */
static __always_inline bool is_unicast(const union address *address, const int version) {
    __u8 first = address->bytes[version == 4 ? 12 : 0];

    return first && first < (version == 4 ? 224 : 0xff);
}

/* Return true if two addresses are equal. */
static __always_inline bool address_equal(const union address *a, const union address *b) {
    return a->halves[1] == b->halves[1] && a->halves[0] == b->halves[0];
}
