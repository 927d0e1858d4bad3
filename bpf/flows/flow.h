// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the connection tracking tables of mode l4. They are plain arrays that gale manages itself, because
 * the kernel's hash maps offer neither a choice of which entry to evict (flow_timeout.h) nor insertion without a shared
 * lock.
 *
 * - `flows` is looked up by the client's packets. It is set-associative: a hash of the key selects FLOW_WAYS entries
 *   of one set, and the flow is in one of them, usually the first.
 * - `returns` is looked up by the node's packets. It is direct-mapped: each SNAT port towards a node has exactly one
 *   entry. The flow that holds the entry owns the port, so no two flows look the same to a node.
 *
 * Each entry has a 64-bit state word with a version, flags, the node's generation and the time of the last packet. The
 * word works like a seqlock. A writer that reuses an entry atomically replaces the word with one that is LOCKED and has
 * the next version, writes the entry, and then stores the final word. A reader loads the word before and after the
 * other fields. If the version is the same and the word is not LOCKED, the fields belong together. A reader never
 * waits, because an entry that is being rewritten no longer holds the flow that it is looking for.
 *
 * The hashes are keyed with random secrets (SECRET_0, SECRET_1), so that an attacker cannot aim at one set.
 *
 * These savings were rejected:
 *
 * - With fewer possible entries for each flow, more flows are evicted, and new ones become only slightly cheaper.
 * - In a smaller `returns`, the ports of different nodes collide, and a failover from an older release cuts flows off.
 * - Shorter entries for IPv4 need two layouts everywhere, to save about a tenth of a packet's time and some memory.
 * - Marking the sets that have overflowed would shorten the search. But the state word has no bit left, and every
 *   release that takes over the tables would have to maintain the mark.
 */
#pragma once
#include "abi.h"
#include "lib/atomics.h"
#include "lib/hash.h"
#include "load_constants.h"
#include "lib/verifier.h"

/*
 * A flow may use this many of the 16 entries in its set. At the configured capacity a set holds four flows on average,
 * and fewer than one flow in a million finds no entry. Each new flow reads them all, so more would cost time.
 */
#define FLOW_WAYS 14
#define FLOW_SET 16

/*
 * From its lowest bit, the state word has a 32-bit timestamp in jiffies, the node's 8-bit generation, 10 flags, a
 * 13-bit version and the flag SPLICED.
 */
#define WORD_TIMESTAMP 0xffffffffULL /* This is the mask of the timestamp. */
#define WORD_GENERATION 32           /* This is the shift of the generation. */
#define WORD_FLAGS 40                /* This is the shift of the flags. */
#define WORD_VERSION (1ULL << 50)    /* Adding this increments the version. */
#define VERSION_MASK (0x1fff * WORD_VERSION)

/*
 * This flag says that the flow has an entry in `splices` (splice.h). Older releases used the bit for the version, so it
 * means nothing if the state of that entry is NOT_SPLICED.
 */
#define SPLICED (1ULL << 63)

/*
 * These are the flags. gale/dataplane/flows/entry_state.py reads their names from this file. ENDED without USED has a
 * meaning of its own: gale-lb has killed the flow (kill.c).
 */
#define USED (1ULL << (WORD_FLAGS + 0))        /* The entry holds a flow. */
#define LOCKED (1ULL << (WORD_FLAGS + 1))      /* A writer is changing the entry. */
#define ESTABLISHED (1ULL << (WORD_FLAGS + 2)) /* Both ends have proved that they reach each other. */
#define ENDED (1ULL << (WORD_FLAGS + 3))       /* A RST or the second FIN has closed the connection. */
#define ANSWERED (1ULL << (WORD_FLAGS + 4))    /* The node has replied. Only `returns` uses this and the rest. */
#define CLIENT_FIN (1ULL << (WORD_FLAGS + 5))  /* The client has sent a FIN. */
#define NODE_FIN (1ULL << (WORD_FLAGS + 6))    /* The node has sent a FIN. */
#define NODE_FIRST (1ULL << (WORD_FLAGS + 7))  /* The node's FIN came before the client's. */

/*
 * These two flags are for the TCP flows of floating addresses (tcp_proof.c). Versions before 0.7.0 used their bits for
 * the version, so the entries of a table that was taken over may have them by chance. In TCP, the next
 * reply that is delivered clears UNPROVEN. In an established UDP flow it may stay, and only makes packets a little
 * slower.
 */
#define UNPROVEN (1ULL << (WORD_FLAGS + 8)) /* The node may have another client's connection at this port. */
#define CLAIMED (1ULL << (WORD_FLAGS + 9))  /* The client has replaced both numbers in `sequences` with its own. */

/* Short UDP flows have their own use for the last four flags (udp_life.h). */

/*
 * Entries of `flows` do not record FINs. There, the same bit means that the flow no longer needs to be guarded against
 * replayed SYN cookies.
 */
#define COOKIES_EXPIRED CLIENT_FIN

/*
 * In `flows`, this bit marks the flows of NAMED listeners. A packet does not reveal which of them it belongs to, so
 * their index is computed with NO_LISTENER in place of their listener.
 */
#define NAMED_FLOW NODE_FIN

/*
 * In `flows`, these two bits say what gale-lb has streamed to the other load balancers (flow_sync.c). EXPORTED means
 * that all of them have the flow as it is. EXPORT_OUTDATED means that some may have it, or an earlier connection in its
 * place, so they have to learn of its end.
 */
#define EXPORTED ANSWERED
#define EXPORT_OUTDATED NODE_FIRST
#define EXPORT_DUE UNPROVEN /* The flow is the same, but the others need its latest numbers or its idle time. */

/*
 * In `flows`, this bit says that the return path needed nothing but a timestamp when refresh.c last looked at it. Both
 * update_flow() and update_flow_word() clear it.
 */
#define PATH_CHECKED CLAIMED

/*
 * In `returns`, NODE_FIRST without NODE_FIN marks a TCP connection that another load balancer has opened. Nobody knows
 * here who will have closed it first, so the flag also has its usual effect on the reuse of the port.
 */
#define COPIED NODE_FIRST

/* Return true if a word of `returns` has that mark. The node's FIN hides it. */
static __always_inline bool is_copied(__u64 word) {
    return (word & (COPIED | NODE_FIN)) == COPIED;
}

/* Return a state word with version 0. */
static __always_inline __u64 make_word(__u32 now, __u8 generation, __u64 flags) {
    return now | (__u64)generation << WORD_GENERATION | flags;
}

/* Return the generation that the flow's node had when the flow was opened. */
static __always_inline __u8 word_generation(__u64 word) {
    return word >> WORD_GENERATION;
}

/*
 * Return the jiffies since a time. Another CPU or gale-lb may store a later time after a packet has read the clock, so
 * the result is 0 for a time that is up to CLOCK_LEAD ahead. Any other time is in the past, even if it is weeks ago.
 */
#define CLOCK_LEAD (1U << 16) /* This is a minute or more. */
static __always_inline __u32 ticks_since(__u32 time, __u32 now) {
    __u64 ticks = now - time, is_ahead = (ticks + CLOCK_LEAD) >> 32;

    asm("" : "+r"(is_ahead)); /* LLVM would turn the mask into a branch, which unrolled loops cannot afford. */
    return ticks & (is_ahead - 1);
}

/* Return true if a time is less than `period` jiffies ago. The time 0 stands for never. */
static __always_inline bool was_within(__u32 time, __u32 now, __u32 period) {
    return time && now - time + CLOCK_LEAD < period + CLOCK_LEAD;
}

/* Return how long ago the entry was last updated, in jiffies. */
static __always_inline __u32 word_age(__u64 word, __u32 now) {
    return ticks_since(word, now);
}

/* This quicker word_age() takes a time that is ahead for very old. Use it only where that just costs a slower path. */
static __always_inline __u32 raw_age(__u64 word, __u32 now) {
    return now - (__u32)word;
}

/* Return true if two readings of a word describe the same flow: they have one version, and neither is locked. */
static __always_inline bool same_version(__u64 before, __u64 after) {
    return !((before ^ after) / WORD_VERSION) && !((before | after) & LOCKED);
}

/* Return the word that marks an entry as free. It has the next version, so that readers notice the change. */
static __always_inline __u64 freed_word(__u64 word) {
    return (word + WORD_VERSION) & VERSION_MASK;
}

/*
 * Lock an entry if its word still equals `seen`, and return true on success. The flow in it ceases to exist. The caller
 * then writes the entry and unlocks it.
 */
static __always_inline bool lock_entry(__u64 *word, __u64 seen) {
    __u64 locked = freed_word(seen) | LOCKED;

    return !(seen & LOCKED) && __sync_val_compare_and_swap(word, seen, locked) == seen;
}

/* Unlock an entry by storing its new word. `new_word` has no version, because the version of the lock is kept. */
static __always_inline void unlock_entry(__u64 *word, __u64 new_word) {
    write_word(word, new_word | (read_word(word) & VERSION_MASK));
}

/* Finish flow_hash(), whose first round has turned the upper half of the client's address into `prefix`. */
static __always_inline __u64 finish_flow_hash(__u64 prefix, const union address *client, __be16 client_port,
                                              __u16 listener) {
    return hash_mix((prefix ^ client->halves[1]) + ((__u64)client_port << 16 | listener) * (SECRET_1 | 1));
}

/* Return the keyed hash of a flow's key. */
static __always_inline __u64 flow_hash(const union address *client, __be16 client_port, __u16 listener) {
    return finish_flow_hash(hash_mix(SECRET_0 ^ client->halves[0]), client, client_port, listener);
}

/*
 * Return the seed for a flow's search for a SNAT port. It is the same on all load balancers, so that a flow that was
 * not replicated usually finds the same port again after its floating address has moved.
 */
static __always_inline __u32 port_hash(const union address *client, __be16 client_port, __be16 node_port) {
    __u64 ports = (__u64)bpf_ntohs(client_port) << 16 | bpf_ntohs(node_port);

    return hash_mix(hash_mix(PORT_KEY ^ high_half(client)) ^ low_half(client) ^ ports << 32) >> 32;
}

/* Return the index in `flows` that a flow tries first. */
static __always_inline __u32 flow_index(const union address *client, __be16 client_port, __u16 listener) {
    return flow_hash(client, client_port, listener) & (FLOW_ENTRIES - 1);
}

/* This is flow_index() for a known IP version. All IPv4 addresses have the same first round. */
static __always_inline __u64 flow_index_fast(const union address *client, __be16 client_port, __u16 listener,
                                             const int version) {
    if (version == 6)
        return flow_index(client, client_port, listener);
    return finish_flow_hash(MIXED_SECRET_0, client, client_port, listener) & ((__u64)FLOW_ENTRIES - 1);
}

/*
 * Return the index of the nth entry of a set, counted from the one that is tried first. The first two share a cache
 * line. Older releases use only the first four or eight.
 */
static __always_inline __u32 way_index(__u32 index, __u32 way) {
    return index ^ way;
}

/* Return true if an entry of `flows` has this key. */
static __always_inline bool is_flow(const struct flow *flow, const union address *client, __be16 client_port,
                                    __u16 listener) {
    return flow->client_port == client_port && flow->listener == listener && address_equal(&flow->client, client);
}

/*
 * Return the 64 bits that stand for a node's address in `returns`. Two IPv6 addresses in one /64 never collide, because
 * the factor is odd.
 */
static __always_inline __u64 node_fingerprint(const union address *node, const int version) {
    return version == 4 ? bpf_ntohl(node->words[3]) : high_half(node) * HASH_SEED + low_half(node) * (SECRET_0 | 1);
}

/* Return the fingerprint of a floating SNAT address. It is the same on all load balancers. */
static __always_inline __u64 source_fingerprint(const union address *source) {
    return hash_mix(low_half(source) + high_half(source) * HASH_SEED);
}

/*
 * Return two numbers that locate the SNAT ports for one node, port and protocol in `returns`. The lower half is the
 * index of port 0, and the upper half is the step from one port to the next.
 *
 * The step is made odd, so no two ports share an entry if the table has at least as many entries as there are ports.
 * Each node has its own step, so that the ports of several nodes do not crowd one part of the table. For tables created
 * by 0.2.0, RETURN_STEP_MASK is 0, so return_index() uses that release's step of 1. Some of their flows would collide
 * under another rule. A new rule needs a new value of PLACEMENT (gale/dataplane/programs/program.py).
 */
static __always_inline __u64 keyed_return_base(__u64 secret, __u64 node, __be16 node_port, __u8 protocol) {
    return hash_mix(secret ^ node ^ (__u64)node_port << 32 ^ (__u64)protocol << 48);
}
/* A function that is short of stack calls keyed_return_base() with SECRET_1 instead, which gives the same result. */
#define return_base(node, node_port, protocol) keyed_return_base(MOVABLE_SECRET_1, node, node_port, protocol)

/* Return the index of a SNAT port in `returns`, given the result of return_base(). */
static __always_inline __u32 return_index(__u64 base, __be16 source_port) {
    __u32 step = ((__u32)(base >> 32) & RETURN_STEP_MASK) | 1;

    return ((__u32)base + bpf_ntohs(source_port) * step) & (RETURN_ENTRIES - 1);
}

/* Return the index of a return path, which is also that of its struct splice. */
static __always_inline __u32 index_of_path(const struct return_path *path) {
    return return_index(return_base(path->node, path->node_port, path->protocol), path->source_port);
}

/* Return true if an entry of `returns` has this key. */
static __always_inline bool is_return_path(const struct return_path *path, __u64 node, __be16 node_port,
                                           __be16 source_port, __u8 protocol) {
    return path->node == node && path->node_port == node_port && path->source_port == source_port &&
           path->protocol == protocol;
}

/* Return true if a return path belongs to the flow with this client and listener. */
static __always_inline bool is_for_client(const struct return_path *path, const union address *client,
                                          __be16 client_port, __u16 listener) {
    return path->client_port == client_port && path->listener == listener && address_equal(&path->client, client);
}

/*
 * Update only the timestamp of a state word. This needs no atomic operation, which would make the CPU wait: if another
 * CPU has just changed or reused the entry, the present time is right for it too.
 */
static __always_inline void set_timestamp(__u64 *word, __u32 now) {
    *(volatile __u32 *)word = now;
}

#define CAS_ATTEMPTS 4 /* An atomic update of a word is given up after this many tries. */
#define BOTH_FINS (CLIENT_FIN | NODE_FIN)

/*
 * Add flags to a state word, update its timestamp, and return the resulting word. Most packets add no flag and come
 * within the refresh interval, so they write nothing. The number of attempts is bounded, and the next packet makes up
 * for a lost update. In a word that `records_fins`, the second FIN ends the flow. That has to be decided here, because
 * two CPUs may each be handling one of the FINs at the same moment.
 */
static __always_inline __u64 add_to_word(__u64 *word, __u64 seen, __u64 flags, __u32 now, __u32 refresh_interval,
                                         const bool records_fins) {
    const __u64 cleared = records_fins ? 0 : PATH_CHECKED;

    if ((seen & (flags | cleared)) == flags && raw_age(seen, now) < refresh_interval)
        return seen;
    flags = unknown_to_verifier(flags);
    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 updated = (seen & ~(WORD_TIMESTAMP | cleared)) | flags | now;

        if (records_fins && (updated & BOTH_FINS) == BOTH_FINS)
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

/* Call add_to_word() for an entry of `returns`. */
static __always_inline __u64 update_word(__u64 *word, __u64 seen, __u64 flags, __u32 now, __u32 refresh_interval) {
    return add_to_word(word, seen, flags, now, refresh_interval, true);
}

/* Call add_to_word() for an entry of `flows`, where the bits of the two FINs have other meanings. This clears
 * PATH_CHECKED. */
static __always_inline void update_flow_word(__u64 *word, __u64 seen, __u64 flags, __u32 now, __u32 refresh_interval) {
    add_to_word(word, seen, flags, now, refresh_interval, false);
}
