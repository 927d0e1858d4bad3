// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file rewrites a packet's addresses and ports for NAT, in the same way for both directions. It keeps the IPv4
 * header checksum correct. The caller updates the transport checksum from the returned struct csum_changes, because XDP
 * and TC have to do that differently.
 */
#pragma once
#include "lib/csum.h"
#include "lib/packet.h"

/*
 * These are the changes to a transport checksum. They are kept apart because the addresses enter it only through the
 * pseudo header.
 */
struct csum_changes {
    __u64 addresses;
    __u64 ports;
};

/* A tuple holds the addresses and ports that a packet should get. */
struct tuple {
    union address source, destination;
    __be16 source_port, destination_port;
};

/*
 * Replace both addresses in an IPv6 header, and return the change to the checksum, which is a sum of 32-bit words. BPF
 * needs several instructions to isolate the lower word of a 64-bit half. So this adds whole halves, and then takes the
 * sum of the upper words out and adds it at the bottom.
 */
static __always_inline __u64 replace_addresses6(struct ipv6hdr *ip6, const struct tuple *tuple) {
    __u64 *halves = (__u64 *)&ip6->saddr, whole = 0, upper = 0;

#pragma unroll
    for (int half = 0; half < 4; half++) {
        __u64 from = ~halves[half], to = (half < 2 ? &tuple->source : &tuple->destination)->halves[half % 2];

        halves[half] = to;
        whole += from + to;
        upper += (from >> 32) + (to >> 32);
    }
    return whole - (upper << 32) + upper;
}

/*
 * Replace both addresses in the IP header, and return the change that its checksum needs. packet->source and
 * packet->destination keep the original addresses.
 */
static __always_inline __u64 replace_addresses(const struct packet *packet, const struct tuple *tuple,
                                               const int version) {
    if (version == 6)
        return replace_addresses6(packet->ip6, tuple);

    struct iphdr *ip = packet->ip;
    __u64 change =
        csum_change((__u64)ip->saddr + ip->daddr, (__u64)tuple->source.words[3] + tuple->destination.words[3]);

    ip->saddr = tuple->source.words[3];
    ip->daddr = tuple->destination.words[3];
    return change;
}

/* Call replace_addresses(), update the IPv4 header checksum, and return the change. */
static __always_inline __u64 rewrite_addresses(const struct packet *packet, const struct tuple *tuple,
                                               const int version) {
    __u64 change = replace_addresses(packet, tuple, version);

    if (version == 4)
        packet->ip->check = csum_apply(packet->ip->check, change);
    return change;
}

/* Replace both ports, and return the change to the checksum. */
static __always_inline __u64 rewrite_ports(const struct packet *packet, const struct tuple *tuple) {
    __be16 *ports = packet->transport;
    __u64 change = csum_change(*(const __be32 *)ports, (__u64)tuple->source_port + tuple->destination_port);

    ports[0] = tuple->source_port;
    ports[1] = tuple->destination_port;
    return change;
}

/*
 * Decrement the TTL or hop limit, and update the IPv4 checksum both for that and for an earlier `change` of the header.
 * For the checksum, the TTL is the first byte of its 16-bit word.
 */
static __always_inline void finish_ip_header(const struct packet *packet, __u64 change, const int version) {
    if (version == 4) {
        packet->ip->ttl--;
        packet->ip->check = csum_apply(packet->ip->check, change + csum_change16(bpf_htons(0x0100), 0));
    } else {
        packet->ip6->hop_limit--;
    }
}

/* Decrement the TTL or hop limit. */
static __always_inline void decrement_ttl(const struct packet *packet, const int version) {
    finish_ip_header(packet, 0, version);
}

/*
 * Give a packet new addresses and ports, and decrement its TTL. A non-first fragment has no ports, and the transport
 * checksum in the first fragment covers it.
 */
static __always_inline struct csum_changes rewrite(const struct packet *packet, const struct tuple *tuple,
                                                   const int version) {
    struct csum_changes changes = {.addresses = replace_addresses(packet, tuple, version)};

    finish_ip_header(packet, changes.addresses, version);
    if (likely(packet->fragment != NON_FIRST_FRAGMENT))
        changes.ports = rewrite_ports(packet, tuple);
    return changes;
}

#define TCP_CHECK 16 /* This and the next are the offsets of the checksums in their headers. */
#define UDP_CHECK 6

/* Update a UDP checksum. Zero means that the packet has none, so a result of zero is sent as 0xffff (RFC 768). */
static __always_inline void update_udp_checksum(__be16 *check, __u64 change) {
    if (*check)
        *check = csum_apply(*check, change) ?: 0xffff;
}

/* Update the transport checksum of a packet in which it is complete, that is, not left for the NIC to finish. */
static __always_inline void update_l4_checksum(const struct packet *packet, struct csum_changes changes) {
    if (unlikely(packet->fragment == NON_FIRST_FRAGMENT))
        return;
    if (packet->protocol == IPPROTO_UDP) {
        update_udp_checksum(packet->transport + UDP_CHECK, changes.addresses + changes.ports);
    } else {
        __be16 *check = packet->transport + TCP_CHECK;

        if ((void *)(check + 1) <= packet->end) /* The verifier may have forgotten this bound. */
            *check = csum_apply(*check, changes.addresses + changes.ports);
    }
}

/* Clear an IPv4 header's checksum field, and return the correct value for it. */
static __always_inline __be16 ip_header_checksum(struct iphdr *ip) {
    ip->check = 0;
    return ~csum_fold((__u32)bpf_csum_diff(NULL, 0, (void *)ip, sizeof(*ip), 0));
}
