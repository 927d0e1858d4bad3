// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file writes the outer header for mode l3, which is IP in IP with either version inside either (RFC 2003, 4213,
 * 2473). The outer header copies the inner traffic class, including ECN (RFC 6040), so that routers treat the tunnel as
 * they would treat the packet. The node copies congestion marks back to the inner header. Tunnel packets must not be
 * fragmented, so oversized packets are handled before they get here (pmtu.c, ip_fragmentation.c).
 *
 * The outer source is the load balancer's own address. With `forwarding.tunnel_source`, the flow's hash selects it from
 * a prefix instead, so that the node's network card spreads flows over its receive queues.
 */
#pragma once
#include "abi.h"
#include "lib/csum.h"
#include "load_constants.h"
#include "lib/packet.h"

#define TUNNEL_TTL 64
#define DO_NOT_FRAGMENT bpf_htons(0x4000)

/* Return the byte that holds DSCP and ECN, for either IP version. */
static __always_inline __u8 traffic_class(const struct packet *packet, const int version) {
    if (version == 4)
        return packet->ip->tos;
    return bpf_ntohs(*(__be16 *)packet->ip6) >> 4;
}

/* Return the protocol number that the outer header uses for an inner packet of this IP version. */
static __always_inline __u8 inner_protocol(const int version) {
    return version == 4 ? IPPROTO_IPIP : IPPROTO_IPV6;
}

/*
 * Decrement the inner packet's TTL, unless it is 1: the node is the packet's destination, so it must still arrive (RFC
 * 1122, 3.2.1.7). For the checksum, the TTL is the first byte of its 16-bit word.
 */
static __always_inline void decrement_inner_ttl(const struct packet *packet, const int version) {
    if (unlikely(ttl_of(packet, version) <= 1))
        return;
    if (version == 6) {
        packet->ip6->hop_limit--;
        return;
    }
    packet->ip->ttl--;
    packet->ip->check = csum_apply(packet->ip->check, csum_change16(bpf_htons(0x0100), 0));
}

/*
 * Return the bits that a flow's source address adds to a prefix with `count` sources. They come from the hash's high
 * bits, on which the slot does not depend, so the flows of each node use all sources.
 */
static __always_inline __be32 source_in_prefix(__u32 hash, __u32 count) {
    return bpf_htonl(1 + ((hash >> 16) * count >> 16));
}

/* Write an outer IPv4 header. The checksum is computed from the values, because nearly all of them are constants. */
static __always_inline void write_outer4(struct iphdr *outer, __u8 class, __u32 hash, __u16 inner_length, __u8 protocol,
                                         const struct node *node) {
    __be32 source = SOURCE_ADDRESS, destination = node->address;

    if (unlikely(TUNNEL_SOURCES4) && ACCEPTS_PREFIX(node))
        source = TUNNEL_PREFIX4 | source_in_prefix(hash, TUNNEL_SOURCES4);

    __be16 first = bpf_htons(0x4500 | class), length = bpf_htons(sizeof(*outer) + inner_length);
    __be16 ttl_and_protocol = bpf_htons(TUNNEL_TTL << 8 | protocol);
    __u64 sum = (__u64)first + length + DO_NOT_FRAGMENT + ttl_and_protocol + source + destination;

    *(__be16 *)outer = first;
    outer->tot_len = length;
    outer->id = 0;
    outer->frag_off = DO_NOT_FRAGMENT;
    *(__be16 *)&outer->ttl = ttl_and_protocol;
    outer->check = ~csum_fold(sum);
    outer->saddr = source;
    outer->daddr = destination;
}

/*
 * Return the outer IPv6 flow label for a flow's hash. Routers use the label to spread tunnels over equal-cost paths
 * (RFC 6438). It comes from the hash's high bits, on which the slot depends least. It is never 0, because 0 means "no
 * label".
 */
static __always_inline __u32 flow_label(__u32 hash) {
    return hash >> 12 ?: 1;
}

/* Write an outer IPv6 header. */
static __always_inline void write_outer6(struct ipv6hdr *outer, __u8 class, __u32 hash, __u16 inner_length,
                                         __u8 protocol, const struct node *node) {
    *(__be32 *)outer = bpf_htonl(0x60000000 | (__u32) class << 20 | flow_label(hash));
    outer->payload_len = bpf_htons(inner_length);
    outer->nexthdr = protocol;
    outer->hop_limit = TUNNEL_TTL;
    load_address((union address *)&outer->saddr, &(union address){.halves = {SOURCE6_0, SOURCE6_1}});
    load_address((union address *)&outer->daddr, &node->address6);
    if (unlikely(TUNNEL_SOURCES6) && ACCEPTS_PREFIX(node)) {
        load_address((union address *)&outer->saddr, &(union address){.halves = {TUNNEL_PREFIX6_0, TUNNEL_PREFIX6_1}});
        ((__be32 *)&outer->saddr)[3] |= source_in_prefix(hash, TUNNEL_SOURCES6);
    }
}
