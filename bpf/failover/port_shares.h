// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps the UDP flows of different load balancers apart. A datagram does not show which client it is meant
 * for, so two usable entries must not give one SNAT port to different clients, although short flows are never
 * replicated (udp_life.h), and replication may lose the others:
 *
 * 1. At a floating address, each load balancer opens UDP flows from its own share of the ports. Only when that is
 *    crowded does it borrow from the other shares, and its stream then says so.
 * 2. Some ports are kept in reserve: a common one, and an own one within each share, which is never borrowed. If its
 *    predecessor may have borrowed, a new holder uses both for ANSWER_WAIT, because answers may still arrive at any
 *    other port, and its stream says so. If the address moves again that soon, the next holder uses only its own.
 *    After version 0.8.0, whose common reserve is larger, it uses just the small reserve, which is port 8 of each 64.
 *    A reserve is left earlier only if it is full of flows that are established or unanswered (port_search.c).
 *    A server that sends later than ANSWER_WAIT needs no longer wait, because its flows are replicated (udp_life.h).
 * 3. An entry is a copy unless its address has been held here since its last datagram. A copy forwards nothing once it
 *    has been idle for its lifetime. An established flow gets that from the holder (udp_tracking.c), so a copy does not
 *    outlive its original, even if timeouts are changed. For a short flow it is ANSWER_WAIT, if others have borrowed.
 * 4. The port of an established flow stays reserved until all its copies have expired, even if the flow was killed.
 * 5. A flow may go on at another holder while its confirmations are lost. So a gap in the replication extends the
 *    reservations in the own share (flow_sync.c), but not the lives of the copies.
 *
 * A holder that has missed established flows does not know that their ports are in use. That matters only if it has
 * lost its tables, or if ports are borrowed. So ports are chosen by a hash instead of being preserved, and those to
 * which a node still sends are avoided.
 */
#pragma once
#include "flows/udp_life.h"

/* This allows for the gaps that are too short for rule 5, and for delays that gale-lb does not report on import. */
#define STREAM_DELAY_MAX TICKS(10)
#define CONFIRMATIONS 8 /* An active flow is exported this many times within its lifetime. */

/* Return true if a listener's flows follow these rules. A single load balancer has all ports. */
static __always_inline bool uses_port_share(const struct listener *listener) {
    return WITH_FLOATING && listener->protocol == IPPROTO_UDP && listener->floating && GLOBALS->cluster.udp_ports.count;
}

static __always_inline bool is_in_own_share(__be16 port) {
    return (__u16)(bpf_ntohs(port) - GLOBALS->cluster.udp_ports.first) < GLOBALS->cluster.udp_ports.count;
}

/* Of each 64 ports, 0 and 32 are in the common reserve, and 8, 16 and 48 in an own one. */
enum reserve { NO_RESERVE, COMMON_RESERVE, OWN_RESERVE, SMALL_RESERVE };
#define RESERVED_PORTS 0x0001000100010101ULL

/* Return true if a flow's port is in either reserve. */
static __always_inline bool is_in_reserve(const struct return_path *path) {
    return WITH_FLOATING && RESERVED_PORTS >> bpf_ntohs(path->source_port) % 64 & GLOBALS->cluster.may_borrow &&
           listener_at(path->listener)->floating;
}

/* Scale a random number to a port of a range, either in one of the reserves or outside of both. */
static __always_inline __be16 port_in_range(__u32 random, struct port_range range, enum reserve reserve) {
    __u64 port = range.first + ((__u64)random * range.count >> 32);

    if (!reserve)
        return bpf_htons(port + (RESERVED_PORTS >> port % 64 & GLOBALS->cluster.may_borrow));

    bool is_small = reserve == SMALL_RESERVE || (reserve == OWN_RESERVE && (__u16)random < 65536 / 3);
    __u64 step = is_small ? 64 : 32, offset = is_small ? 8 : reserve == OWN_RESERVE ? 16 : 0;

    port -= (port - offset) & (step - 1);
    return bpf_htons(port + is_less(port, range.first) * step);
}

/* Scale a random number to a port of this load balancer's share. */
static __always_inline __be16 port_in_own_share(__u32 random) {
    return port_in_range(random, GLOBALS->cluster.udp_ports, NO_RESERVE);
}

/* Return the lifetime of a UDP flow in jiffies, or 0 if it has none. */
static __always_inline __u32 lifetime_of(const struct return_path *path) {
    return bpf_ntohl(UDP_LIFETIME_S(path)) * JIFFIES_PER_S;
}

/*
 * Return the lifetime that a flow's next confirmation gives it. It is a short one for a flow without an answer, for a
 * newly established flow of a crowded node, and for all new flows of a node without free ports, unless that node sends
 * late.
 */
static __always_inline __u32 next_lifetime(const struct return_path *path, __u64 word, __u32 now) {
    __u32 timeout = listener_at(path->listener)->idle_timeout;

    if (timeout)
        return timeout;
    if (lifetime_of(path) > TIMEOUT_UNANSWERED || (word & ANSWERED && may_get_late_datagram(path)))
        return TIMEOUT_ANSWERED;

    const struct port_demand *demand = demand_at(path);

    if (!(word & ANSWERED) || is_recent(word & ESTABLISHED ? demand->exhausted : demand->crowded, now))
        return TIMEOUT_UNANSWERED;
    return TIMEOUT_ANSWERED;
}

/* Return true if a UDP flow has been idle for its whole lifetime. A flow without a lifetime never has. */
static __always_inline bool is_past_lifetime(const struct return_path *path, __u64 word, __u32 now) {
    return word_age(word, now) > lifetime_of(path) - 1; /* 0 wraps around to the largest age. */
}

/* Return true if a flow's packet is the first in a new period. The port keeps the flows' periods out of step. */
static __always_inline bool is_confirmation_due(const struct return_path *path, __u64 word, __u32 now) {
    if (word_age(word, now) < JIFFIES_PER_S || !GLOBALS->cluster.udp_ports.count)
        return false;

    __u32 lifetime = unknown_to_verifier(next_lifetime(path, word, now));

    return lifetime_of(path) < lifetime || (now + path->source_port) % (lifetime / CONFIRMATIONS) < word_age(word, now);
}

/* Return how long after its last known packet a UDP flow's port is reserved. The holder may have seen later ones. */
static __always_inline __u32 reservation_of(const struct return_path *path) {
    __u32 lifetime = lifetime_of(path);

    return lifetime + lifetime / CONFIRMATIONS + STREAM_DELAY_MAX;
}
