// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the hash that maps a flow to its slot. The result must be the same on every load balancer, so that any
 * of them can handle any packet. That is why the seed is fixed, and why fields are converted to host byte order, which
 * makes the result independent of the CPU's endianness.
 *
 * The hash consists of rounds of the splitmix64 finaliser, in which every input bit flips every output bit with a
 * probability of one half. An attacker can aim at a slot, but gains nothing by it: a slot only selects a node, and
 * nodes can already be told apart by their replies.
 */
#pragma once
#include "lib/packet.h"

#define HASH_SEED 0x9e3779b97f4a7c15ULL

/* Apply one round of the splitmix64 finaliser. */
static __always_inline __u64 hash_mix(__u64 x) {
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9ULL;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebULL;
    return x ^ (x >> 31);
}

/* Return the first 64 bits of an address as a number. */
static __always_inline __u64 high_half(const union address *address) {
    return bpf_ntohll(address->halves[0]);
}

/* Return the last 64 bits of an address as a number. */
static __always_inline __u64 low_half(const union address *address) {
    return bpf_ntohll(address->halves[1]);
}

/* Return the hash for services with client affinity. It is the same for all flows of a client. */
static __always_inline __u32 hash_client(const union address *client) {
    return hash_mix(hash_mix(HASH_SEED ^ high_half(client)) ^ low_half(client));
}

/* Return the hash of a flow's 5-tuple. The client always comes first, even for a packet that a node has sent. */
static __always_inline __u32 hash_flow(const union address *client, const union address *address, __be16 client_port,
                                       __be16 port, __u8 protocol, const int version) {
    __u64 ports = (__u64)protocol << 32 | (__u32)bpf_ntohs(client_port) << 16 | bpf_ntohs(port);

    if (version == 4) {
        __u64 addresses = (__u64)bpf_ntohl(client->words[3]) << 32 | bpf_ntohl(address->words[3]);

        return hash_mix(hash_mix(HASH_SEED ^ addresses) ^ ports);
    }

    __u64 to = low_half(address) + high_half(address) * HASH_SEED;

    return hash_mix(hash_mix(hash_mix(HASH_SEED ^ high_half(client)) ^ low_half(client) ^ to) ^ ports);
}
