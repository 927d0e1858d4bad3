// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps the UDP flows of different load balancers apart. A datagram does not show which client it is meant
 * for, so two usable entries must never give one SNAT port to different clients, however much replication has lost:
 *
 * 1. At a floating address, each load balancer opens UDP flows only from its own share of the ports. So its entry for
 *    such a port is always the latest one.
 * 2. An entry for any other port is a copy, and forwards nothing once it has expired. Its idle time comes from the
 *    holder (udp_flows.c), so it expires no later than the original.
 * 3. The port of a flow that may have copies stays reserved until they have expired, even if ports are scarce or the
 *    flow has been killed.
 *
 * A load balancer that has rebooted and never received the flows again does not know which of its ports are in use. So
 * ports are chosen by a hash instead of being preserved, and those to which a node still sends are avoided.
 */
#pragma once
#include "flows/flow_timeout.h"

#define STREAM_DELAY_MAX TICKS(10) /* A copy looks younger than its original by the time that it spent in transit. */
#define CONFIRMATIONS 8            /* An active flow is exported this many times within its idle timeout. */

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

static __always_inline __u32 established_udp_timeout(const struct listener *listener) {
    return own_or_default(listener->idle_timeout, TIMEOUT_ANSWERED);
}

/* Return true for an entry of `returns` that rule 2 applies to. Older versions confirm their flows too rarely. */
static __always_inline bool is_udp_copy(const struct return_path *path) {
    return uses_port_share(listener_at(path->listener)) && !is_in_own_share(path->source_port) &&
           !GLOBALS->cluster.has_older_versions;
}

/* Return true if a flow's packet is the first in a new period. The port keeps the flows' periods out of step. */
static __always_inline bool is_confirmation_due(const struct return_path *path, __u64 word, __u32 now) {
    __u32 period = established_udp_timeout(listener_at(path->listener)) / CONFIRMATIONS;

    return word_age(word, now) >= JIFFIES_PER_S && (now + path->source_port) % period < word_age(word, now);
}

/*
 * Return the eviction class of a UDP entry of `returns` whose port is reserved. FREE means that it has no reservation,
 * so that the usual rules apply. The entry may be in use, be killed, or only mark a port to which a node still sends.
 */
static __always_inline enum eviction_class reservation_of(const struct return_path *path, __u64 word, bool same_port,
                                                          __u32 now) {
    const struct listener *listener = listener_at(path->listener);
    __u32 reserved = established_udp_timeout(listener) + STREAM_DELAY_MAX;

    if (!is_in_own_share(path->source_port) || (!listener->floating && path->listener != NO_LISTENER))
        return FREE;
    if (word_age(word, now) < reserved)
        return word & ESTABLISHED ? NOT_EVICTABLE : same_port && !(word & USED) ? IDLE_ESTABLISHED : FREE;
    /* The flow may have gone on at the former holder, whose confirmations were lost. */
    return word & ESTABLISHED && now - (__u32)GLOBALS->address_arrived < reserved ? RECENTLY_EXPIRED : FREE;
}
