// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the packet formats for floating addresses, and builds the replies to ARP requests (RFC 826) and IPv6
 * neighbour solicitations (RFC 4861). floating.c decides when to reply.
 */
#pragma once
#include "lib/csum.h"
#include "lib/packet.h"

#define ARP_REQUEST bpf_htons(1)
#define ARP_REPLY bpf_htons(2)

/* This is an ARP packet for IPv4 over Ethernet. */
struct arp {
    __be16 hardware, protocol;
    __u8 hardware_size, protocol_size;
    __be16 operation;
    __u8 sender_mac[ETH_ALEN];
    __be32 sender;
    __u8 target_mac[ETH_ALEN];
    __be32 target;
} __attribute__((packed));
_Static_assert(sizeof(struct arp) == 28, "it must match the wire format");

/* These are the ICMPv6 types, flags and options of neighbour discovery. */
#define SOLICITATION 135
#define ADVERTISEMENT 136
#define DISCOVERY_HOPS 255 /* A message with any other hop limit has come through a router. */
#define SOLICITED bpf_htonl(0x40000000)
#define OVERRIDE bpf_htonl(0x20000000)
#define TARGET_MAC bpf_htons(0x0201) /* This starts the 8-byte option "target link-layer address". */

/* Neighbour solicitations and advertisements both start like this. */
struct discovery {
    struct ipv6hdr ip;
    struct icmp_header icmp;
    union address target;
};

/* This is a neighbour discovery message with one 8-byte option. */
struct advertisement {
    struct discovery about;
    __be16 option;
    __u8 mac[ETH_ALEN];
} __attribute__((packed));
_Static_assert(sizeof(struct advertisement) == 72, "it must match the wire format");

#define NONCE bpf_htons(0x0e01) /* This starts the 8-byte nonce option (RFC 7527). */
#define BROADCAST_MAC 0xffffffffffffULL

/*
 * Load balancers recognise each other by this value. They put it where other machines ignore it: in the target MAC
 * address of ARP requests, and in the nonce of neighbour solicitations.
 */
#define PEER_MARK ((__u64)bpf_htonl(0x0267616c) << 16 | bpf_htons(0x6501))

#define SECOND 1000000000ULL /* This is in nanoseconds. */
/* A MAC address counts as a load balancer's for this long after a message with or without PEER_MARK. */
#define PEER_LIFETIME_MARKED (300 * SECOND)
#define PEER_LIFETIME_UNMARKED (30 * SECOND)

/*
 * A gale-lb that stops when no other one can take over writes one of these values as the end of its lease. The lease
 * then lasts until another load balancer announces the address. gale/core/floating/without_quorum.py has the same
 * numbers.
 */
#define UNTIL_REPLACED (10000000000ULL * SECOND)
#define UNTIL_REPLACED_QUIETLY (15000000000ULL * SECOND) /* Only unicast requests get a reply. */

/*
 * A load balancer appends this trailer to a packet that it forwards to the holder. It carries the MAC address that the
 * frame originally came from. Other machines take it for padding.
 */
struct trailer {
    __u8 sender[ETH_ALEN];
    __be16 mark;
};
#define TRAILER_MARK bpf_htons(0x6761)
/* Only packets up to this size get a trailer, so that both fit any path. For others, the holder needs its own route. */
#define TRAILER_PACKET_MAX (1280 - sizeof(struct trailer))

/* Store a MAC address that is given as a number (mac_number() in packet.h). */
static __always_inline void write_mac(void *to, __u64 mac) {
    *(__u16 *)to = mac >> 16;
    *(__u16 *)(to + 2) = mac >> 32;
    *(__u16 *)(to + 4) = mac;
}

/* Append a trailer with the sender's MAC address, if it fits. This invalidates all pointers into the packet. */
static __always_inline void add_trailer(struct xdp_md *ctx, const struct packet_meta *meta, __u64 sender) {
    __u64 at = ETH_HLEN + 4 * meta->tags + meta->length;

    if (meta->length > TRAILER_PACKET_MAX ||
        bpf_xdp_adjust_tail(ctx, at + sizeof(struct trailer) - bpf_xdp_get_buff_len(ctx)))
        return;

    struct trailer *trailer = FRAME(ctx) + (at & 0x7ff);

    if ((void *)(trailer + 1) > FRAME_END(ctx))
        return;
    write_mac(trailer->sender, sender);
    trailer->mark = TRAILER_MARK;
}

/* Address a frame back to its sender, from the MAC address `own`. */
static __always_inline void reply_to_frame(struct ethhdr *eth, __u64 own) {
    __builtin_memcpy(eth->h_dest, eth->h_source, ETH_ALEN);
    write_mac(eth->h_source, own);
}

/* Return true if this is an ARP packet for IPv4 over Ethernet. */
static __always_inline bool is_arp(const struct arp *arp) {
    return arp->hardware == bpf_htons(1) && arp->protocol == bpf_htons(ETH_P_IP) && arp->hardware_size == ETH_ALEN &&
           arp->protocol_size == sizeof(arp->sender);
}

/*
 * Turn an ARP request into its reply, which goes to the requester's hardware address. A request from a load balancer
 * gets a broadcast announcement instead, which saves the other load balancers their own probes. With `only_to_asker`,
 * that frame is not broadcast. A machine that was cut off must not draw the neighbours away from a better holder.
 */
static __always_inline void write_arp_reply(struct ethhdr *eth, struct arp *arp, __u64 own, bool only_to_asker) {
    __be32 requested = arp->target;

    __builtin_memcpy(eth->h_dest, arp->sender_mac, ETH_ALEN);
    if (mac_number(arp->target_mac) == PEER_MARK) {
        __builtin_memset(arp->sender_mac, 0xff, ETH_ALEN);
        arp->sender = requested;
        if (!only_to_asker)
            __builtin_memset(eth->h_dest, 0xff, ETH_ALEN);
    }
    write_mac(eth->h_source, own);
    arp->operation = ARP_REPLY;
    __builtin_memcpy(arp->target_mac, arp->sender_mac, ETH_ALEN);
    arp->target = arp->sender;
    write_mac(arp->sender_mac, own);
    arp->sender = requested;
}

/* Return an address's contribution to a checksum. */
static __always_inline __u64 address_words_sum(const union address *address) {
    return (__u64)address->words[0] + address->words[1] + address->words[2] + address->words[3];
}

/*
 * Overwrite a neighbour solicitation with its advertisement. A solicitation from the unspecified address is duplicate
 * address detection, and its reply goes to all nodes on the link. `only_to_asker` is as in write_arp_reply().
 */
static __always_inline void write_advertisement(struct ethhdr *eth, struct advertisement *reply, __u64 own,
                                                bool only_to_asker) {
    const __be16 length = bpf_htons(sizeof(*reply) - sizeof(reply->about.ip));
    union address target, asker;
    __be32 flags = SOLICITED | OVERRIDE;

    load_address(&target, &reply->about.target);
    load_address(&asker, &reply->about.ip.saddr);
    if (!asker.halves[0] && !asker.halves[1]) {
        asker = (union address){.words = {bpf_htonl(0xff020000), 0, 0, bpf_htonl(1)}};
        if (!only_to_asker)
            write_mac(eth->h_dest, (__u64)bpf_htonl(0x33330000) << 16 | bpf_htons(1));
        flags = OVERRIDE;
    }
    *(__be32 *)&reply->about.ip = bpf_htonl(0x60000000);
    reply->about.ip.payload_len = length;
    reply->about.ip.nexthdr = IPPROTO_ICMPV6;
    reply->about.ip.hop_limit = DISCOVERY_HOPS;
    __builtin_memcpy(&reply->about.ip.saddr, &target, sizeof(target));
    __builtin_memcpy(&reply->about.ip.daddr, &asker, sizeof(asker));
    reply->about.icmp = (struct icmp_header){.type = ADVERTISEMENT, .rest = flags};
    reply->option = TARGET_MAC;
    write_mac(reply->mac, own);

    const __be16 *mac = (const __be16 *)reply->mac;
    __u64 sum = 2 * address_words_sum(&target) + address_words_sum(&asker) + length + bpf_htons(IPPROTO_ICMPV6);

    sum += bpf_htons(ADVERTISEMENT << 8) + (__u64)flags + TARGET_MAC + mac[0] + mac[1] + mac[2];
    reply->about.icmp.check = ~csum_fold(sum);
}
