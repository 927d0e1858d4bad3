// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides when an l4 flow expires, and which flow is evicted when the tables are full.
 *
 * A flow expires when both directions have been idle for the timeout of its state. The short timeout after a close lets
 * the last ACKs through. tcp_sequences.c decides whether a RST or FIN counts as a close.
 *
 * A flow is ESTABLISHED once its client has proved that it receives the replies. In TCP it does so by acknowledging the
 * node's initial sequence number, and udp_life.h has the rule for UDP. A sender of spoofed packets does not get
 * that far, so a flood of half-open flows evicts other half-open flows, but never an active established one. If all
 * entries that a new flow could use hold active established flows, the new flow has to wait.
 *
 * A service's `idle_timeout` replaces both timeouts of UDP. For TCP, gale-lb enforces it, because both ends need a
 * reset (gale/dataplane/flows/idle.py). Here it is added to the timeout of established flows, so that their entries
 * are still there when gale-lb comes to them. It does not protect a flow from eviction.
 *
 * Times are passed as arguments. They are the low 32 bits of jiffies, and their differences stay correct when the
 * counter wraps.
 */
#pragma once
#include "flows/flow.h"

/* With TCP Fast Open, a node may send this many bytes (10 segments) before the client's first ACK arrives. */
#define NODE_FIRST_FLIGHT 16384

/* These are the idle timeouts of the states. gale/dataplane/flows/entry_state.py reads them from this file. */
#define TIMEOUT_ENDED TICKS(0.5)
#define TIMEOUT_OPENING TICKS(60)       /* Retransmitted SYN/ACKs are up to 32 s apart. */
#define TIMEOUT_ESTABLISHED TICKS(7440) /* This is two hours and four minutes (RFC 5382 REQ-5). */
#define TIMEOUT_UNANSWERED TICKS(30)    /* This is for UDP before the first reply. */
#define TIMEOUT_ANSWERED TICKS(180)     /* This is for UDP after a reply. */

/* If nothing else is free, a flow may be evicted once it has been idle for this long. */
#define EVICT_HANDSHAKE_AFTER TICKS(0.5)  /* A spoofed SYN holds its port only for this long. */
#define EVICT_ESTABLISHED_AFTER TICKS(60) /* This is for an established flow. */

#define LONGEST_FAILOVER TICKS(4) /* An address moves within this time, even if two load balancers die. */

#define PORT_REUSE_DELAY_TCP TICKS(60) /* A node that closed first may be in TIME-WAIT this long. */
#define PORT_REUSE_DELAY_UDP TICKS(120)

/*
 * Return true if the port of an expired flow can safely go to another client. Before that, the port is reused only if
 * there is no other (RFC 5382 REQ-5, RFC 4787 REQ-5), because the node might refuse the new SYN, or late packets might
 * reach the wrong client.
 */
static __always_inline bool is_port_reusable(__u64 word, __u8 protocol, __u32 now) {
    if (protocol == IPPROTO_UDP)
        return word_age(word, now) >= PORT_REUSE_DELAY_UDP;
    return !(word & NODE_FIRST) || word_age(word, now) >= PORT_REUSE_DELAY_TCP;
}

/* Return how often a flow's packets update its timestamps, in jiffies. The packets in between write nothing. */
static __always_inline __u32 refresh_interval(__u64 word) {
    return word & ENDED ? 1 : JIFFIES_PER_S;
}

static __always_inline const struct listener *listener_at(__u32 number); /* common.c defines this. */

/* Return `own`, or `otherwise` if that is 0. This has no branch, because each one costs the verifier thousands of
 * steps. */
static __always_inline __u64 own_or_default(__u64 own, __u64 otherwise) {
    __s64 is_unset = own - 1;

    asm("" : "+r"(is_unset));
    is_unset >>= 63;
    asm("" : "+r"(is_unset)); /* LLVM would turn the mask into a branch. */
    return own | (otherwise & is_unset);
}

/* Return true if a flow has been idle for longer than the timeout of its state. `listener` is its listener's number. */
static __always_inline bool is_expired(__u64 word, __u8 protocol, __u16 listener, __u32 now) {
    __u32 idle = word_age(word, now);

    if (word & ENDED)
        return idle >= TIMEOUT_ENDED;
    if (protocol == IPPROTO_UDP)
        return idle >= own_or_default(listener_at(listener)->idle_timeout,
                                      word & (ANSWERED | ESTABLISHED) ? TIMEOUT_ANSWERED : TIMEOUT_UNANSWERED);
    return idle >= (word & ESTABLISHED ? TIMEOUT_ESTABLISHED + listener_at(listener)->idle_timeout : TIMEOUT_OPENING);
}

/*
 * These classes say how suitable an entry is for a new flow, from worst to best. A rank combines the class with the
 * idle time. The entry with the highest rank is taken, so within a class it is the one that has been idle longest.
 * RECENTLY_EXPIRED and REUSABLE differ in is_port_reusable(), and SAME_FLOW is an older entry of the new flow itself.
 */
enum eviction_class { NOT_EVICTABLE, IDLE_ESTABLISHED, HALF_OPEN, RECENTLY_EXPIRED, REUSABLE, FREE, SAME_FLOW };

#define RANK(kind) ((__u64)(kind) << 32)

/* Return the rank of an entry of this class. */
static __always_inline __u64 eviction_rank(enum eviction_class kind, __u64 word, __u32 now) {
    return RANK(kind) | word_age(word, now);
}

/* Return the rank of an entry whose flow has not expired. */
static __always_inline __u64 rank_of_live(__u64 word, __u32 now) {
    if (!(word & ESTABLISHED))
        return eviction_rank(HALF_OPEN, word, now);
    return word_age(word, now) < EVICT_ESTABLISHED_AFTER ? RANK(NOT_EVICTABLE)
                                                         : eviction_rank(IDLE_ESTABLISHED, word, now);
}
