// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps the UDP flows of different load balancers apart. A datagram does not show which client it is meant
 * for, so two usable entries must never give one SNAT port to different clients, however much replication has lost:
 *
 * 1. At a floating address, each load balancer opens UDP flows only from its own share of the ports. So its entry for
 *    such a port is always the latest one. Any other entry is a copy.
 * 2. A flow gets a lifetime before it is exported (udp_flows.c). A copy forwards nothing once it has been idle for that
 *    long. Both times come from the holder, so a copy does not outlive its original, even if timeouts are changed.
 * 3. A port stays reserved until all copies of its flow have expired, even if ports are scarce or the flow was killed.
 * 4. A flow may go on at another holder while its confirmations are lost. So during a gap in the replication, the
 *    flows from the own share that were open when the gap began count as active (flow_sync.c).
 *
 * A load balancer that has lost its tables and never received the flows again does not know which of its ports are in
 * use. So ports are chosen by a hash instead of being preserved, and those to which a node still sends are avoided.
 */
#pragma once
#include "flows/flow_timeout.h"

/* This allows for the gaps that are too short for rule 4, and for delays that gale-lb does not report on import. */
#define STREAM_DELAY_MAX TICKS(10)
#define CONFIRMATIONS 8 /* An active flow is exported this many times within its lifetime. */

/* Return true if a listener's flows are limited to this load balancer's share. A single one has all ports. */
static __always_inline bool uses_port_share(const struct listener *listener) {
    return WITH_FLOATING && listener->protocol == IPPROTO_UDP && listener->floating && GLOBALS->cluster.udp_ports.count;
}

static __always_inline bool is_in_own_share(__be16 port) {
    return (__u16)(bpf_ntohs(port) - GLOBALS->cluster.udp_ports.first) < GLOBALS->cluster.udp_ports.count;
}

/* Scale a random number to a port of this load balancer's share. */
static __always_inline __be16 port_in_own_share(__u32 random) {
    return bpf_htons(GLOBALS->cluster.udp_ports.first + ((__u64)random * GLOBALS->cluster.udp_ports.count >> 32));
}

/* Return the lifetime of a UDP flow in jiffies, or 0 if it has none. Its return path has it in `isn`, in seconds. */
static __always_inline __u32 lifetime_of(const struct return_path *path) {
    return bpf_ntohl(path->isn) * JIFFIES_PER_S;
}

/* Return the lifetime that a flow's next confirmation gives it. A short one keeps retried questions cheap. */
static __always_inline __u32 next_lifetime(const struct return_path *path, __u64 word) {
    return own_or_default(listener_at(path->listener)->idle_timeout,
                          word & ANSWERED ? TIMEOUT_ANSWERED : TIMEOUT_UNANSWERED);
}

/*
 * Return true for a UDP entry of `returns` that rule 2 applies to. That includes one whose port was in another share
 * after its last packet. Older versions confirm their flows too rarely for the rule.
 */
static __always_inline bool is_udp_copy(const struct return_path *path, __u64 word, __u32 now) {
    const struct cluster *cluster = &GLOBALS->cluster;

    if (!listener_at(path->listener)->floating || cluster->has_older_versions)
        return false;
    return (cluster->udp_ports.count && !is_in_own_share(path->source_port)) ||
           (cluster->share_changed && word_age(word, now) > now - cluster->share_changed);
}

/* Return true if a UDP flow has been idle for its whole lifetime. A flow without a lifetime never has. */
static __always_inline bool is_past_lifetime(const struct return_path *path, __u64 word, __u32 now) {
    return word_age(word, now) > lifetime_of(path) - 1; /* 0 wraps around to the largest age. */
}

/* Return true if a flow's packet is the first in a new period. The port keeps the flows' periods out of step. */
static __always_inline bool is_confirmation_due(const struct return_path *path, __u64 word, __u32 now) {
    __u32 lifetime = next_lifetime(path, word), age = word_age(word, now);

    return age >= JIFFIES_PER_S && GLOBALS->cluster.udp_ports.count &&
           (lifetime_of(path) < lifetime || (now + path->source_port) % (lifetime / CONFIRMATIONS) < age);
}

/* Return how long after its last known packet a UDP flow's port is reserved. The holder may have seen later ones. */
static __always_inline __u32 reservation_of(const struct return_path *path) {
    __u32 lifetime = lifetime_of(path);

    return lifetime + lifetime / CONFIRMATIONS + STREAM_DELAY_MAX;
}

/* Return true if rule 3 applies to a UDP entry of `returns` that is in use or killed. */
static __always_inline bool is_reserved(const struct return_path *path, __u64 word, __u32 now) {
    return path->isn && word_age(word, now) < reservation_of(path);
}
