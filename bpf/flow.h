// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * The two tables that hold flows, as memory of gale's own: what a hash table of the kernel does not offer is to choose
 * who makes room (flow_timeout.h), and to take a place without a lock that is shared by all.
 *
 * - `flows`: a flow has a set of FLOW_WAYS places, by a hash of its key. One of them, usually the first tried, is its.
 * - `returns`: a port of a node has one place. Whoever holds the place owns the port, so no two flows look alike to a
 *   node.
 *
 * Each entry has a word that says what the rest is worth: its version, flags, the birth of its node, and when the flow
 * was last seen. Who changes what an entry stands for swaps the word for one that is LOCKED and has the next version,
 * writes, and puts the new word in its place. Who reads takes the word before and after: the same version, and not
 * LOCKED, means that what lies between belongs together. A reader never waits; what is being changed is no longer what
 * it looks for.
 *
 * Hashes are keyed with random bits (SECRET_0, SECRET_1): nobody outside can aim at one set.
 */
#pragma once
#include "abi.h"
#include "hash.h"
#include "load_constants.h"

#define FLOW_WAYS 8

/* The word, from its low end: 32 bits of jiffies, 8 of the node's birth, 8 flags, 16 of version. */
#define WORD_TIMESTAMP 0xffffffffULL
#define WORD_GENERATION 32
#define WORD_FLAGS 40
#define WORD_VERSION (1ULL << 48)

#define USED (1ULL << (WORD_FLAGS + 0))
#define LOCKED (1ULL << (WORD_FLAGS + 1))
#define ESTABLISHED (1ULL << (WORD_FLAGS + 2)) /* both sides have shown that they hear each other */
#define ENDED (1ULL << (WORD_FLAGS + 3))
#define ANSWERED (1ULL << (WORD_FLAGS + 4)) /* this and the next two: of return paths only */
#define CLIENT_FIN (1ULL << (WORD_FLAGS + 5))
#define NODE_FIN (1ULL << (WORD_FLAGS + 6))
#define NODE_FIRST (1ULL << (WORD_FLAGS + 7)) /* of return paths: the node's FIN came before the client's */

/* Entries of `flows` record no FINs. There the same bit says that a flow needs no guard against SYN cookies any more.
 */
#define COOKIES_EXPIRED CLIENT_FIN

static __always_inline __u64 make_word(__u32 now, __u8 generation, __u64 flags) {
    return now | (__u64)generation << WORD_GENERATION | flags;
}

static __always_inline __u8 word_generation(__u64 word) {
    return word >> WORD_GENERATION;
}

static __always_inline __u32 word_age(__u64 word, __u32 now) {
    return now - (__u32)word;
}

/* Words of one version, neither of them locked, speak of the same flow. */
static __always_inline bool same_version(__u64 before, __u64 after) {
    return !((before ^ after) / WORD_VERSION) && !((before | after) & LOCKED);
}

/*
 * Loaded here and now: what stands before and behind in the program is loaded before and after. Some processors do not
 * keep that order by themselves; an exchange that changes nothing makes them.
 */
static __always_inline __u64 read_word(__u64 *word) {
#ifdef __x86_64__
    asm volatile("" ::: "memory");

    __u64 value = *(const volatile __u64 *)word;

    asm volatile("" ::: "memory");
    return value;
#else
    return __sync_val_compare_and_swap(word, 0, 0);
#endif
}

/* Of an entry that stands for nothing any more. */
static __always_inline __u64 freed_word(__u64 word) {
    return (word & ~(WORD_VERSION - 1)) + WORD_VERSION;
}

/* Takes an entry from what it stood for. The caller then writes it, and unlocks it. */
static __always_inline bool lock_entry(__u64 *word, __u64 seen) {
    __u64 locked = (seen & ~(WORD_VERSION - 1)) + WORD_VERSION + LOCKED;

    return !(seen & LOCKED) && __sync_val_compare_and_swap(word, seen, locked) == seen;
}

/* `fresh`: all but the version, which is that of the lock. */
static __always_inline void unlock_entry(__u64 *word, __u64 new_word) {
    __u64 locked = read_word(word);

    new_word |= locked & ~(WORD_VERSION - 1);
#ifdef __x86_64__
    *(volatile __u64 *)word = new_word;
#else
    __sync_lock_test_and_set(word, new_word);
#endif
}

static __always_inline __u64 flow_hash(const union address *client, __be16 client_port, __u16 listener) {
    __u64 port_and_listener = ((__u64)client_port << 16 | listener) * (SECRET_1 | 1);

    return hash_mix((hash_mix(SECRET_0 ^ client->halves[0]) ^ client->halves[1]) + port_and_listener);
}

/* Where a flow's search for a port begins, if its floating address may move to another load balancer. */
static __always_inline __u32 port_hash(const union address *client, __be16 client_port, __be16 node_port) {
    __u64 ports = (__u64)bpf_ntohs(client_port) << 16 | bpf_ntohs(node_port);

    return hash_mix(hash_mix(PORT_KEY ^ high_half(client)) ^ low_half(client) ^ ports << 32) >> 32;
}

/* Which place of its set a flow tries first. */
static __always_inline __u32 flow_index(const union address *client, __be16 client_port, __u16 listener) {
    return flow_hash(client, client_port, listener) & (FLOW_ENTRIES - 1);
}

/* The places of a set, from the one tried first: two share a cache line. Earlier versions use the first four. */
static __always_inline __u32 way_index(__u32 index, __u32 way) {
    return index ^ way;
}

static __always_inline bool is_flow(const struct flow *flow, const union address *client, __be16 client_port,
                                    __u16 listener) {
    return flow->client_port == client_port && flow->listener == listener && address_equal(&flow->client, client);
}

/* What a node's address is known by in `returns`. Of IPv6, no two of one network have the same: the factor is odd. */
static __always_inline __u64 node_fingerprint(const union address *node, const int version) {
    return version == 4 ? bpf_ntohl(node->words[3]) : high_half(node) * HASH_SEED + low_half(node) * (SECRET_0 | 1);
}

/* Of a floating address, which nodes see as the client's. It does not depend on the load balancer. */
static __always_inline __u64 source_fingerprint(const union address *source) {
    return hash_mix(low_half(source) + high_half(source) * HASH_SEED);
}

/*
 * Where the ports of a node and a protocol are: the place of port 0 in the lower half, the way from one port to the
 * next in the upper one. It is odd, so no two ports have one place where there are as many places as ports; and each
 * node has its own, so that the ports of some nodes do not crowd one part of the table. Flows that 0.2.0 has opened
 * keep its rule, a way of 1: by another one, some of them would meet in one place. Another rule is another PLACEMENT
 * (gale/dataplane/programs/program.py).
 */
static __always_inline __u64 return_base(__u64 node, __be16 node_port, __u8 protocol) {
    return hash_mix(SECRET_1 ^ node ^ (__u64)node_port << 32 ^ (__u64)protocol << 48);
}

static __always_inline __u32 return_index(__u64 base, __be16 source_port) {
    __u32 step = ((__u32)(base >> 32) & RETURN_STEP_MASK) | 1;

    return ((__u32)base + bpf_ntohs(source_port) * step) & (RETURN_ENTRIES - 1);
}

static __always_inline bool is_return_path(const struct return_path *path, __u64 node, __be16 node_port,
                                           __be16 source_port, __u8 protocol) {
    return path->node == node && path->node_port == node_port && path->source_port == source_port &&
           path->protocol == protocol;
}

static __always_inline bool is_for_client(const struct return_path *path, const union address *client,
                                          __be16 client_port, __u16 listener) {
    return path->client_port == client_port && path->listener == listener && address_equal(&path->client, client);
}

/*
 * Adds to a word what a packet shows, and when. Most show nothing new, and write nothing. Tries are bounded: what is
 * lost here, the next packet shows. Returns the word as it is then. A flow ends with the second FIN: which one that is
 * shows here alone, for two processors may have met one each at the same moment.
 */
#define CAS_ATTEMPTS 4
#define BOTH_FINS (CLIENT_FIN | NODE_FIN)

static __always_inline __u64 update_word(__u64 *word, __u64 seen, __u64 flags, __u32 now, __u32 refresh_interval) {
    if ((seen & flags) == flags && word_age(seen, now) < refresh_interval)
        return seen;
    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 updated = (seen & ~WORD_TIMESTAMP) | flags | now;

        if ((updated & BOTH_FINS) == BOTH_FINS)
            updated |= ENDED;

        __u64 current = __sync_val_compare_and_swap(word, seen, updated);

        if (current == seen)
            return updated;
        if (!same_version(current, seen))
            break;
        seen = current;
    }
    return seen;
}
