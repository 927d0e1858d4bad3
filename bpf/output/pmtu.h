// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file builds the ICMP errors for path MTU discovery: "fragmentation needed" (RFC 792, 1191) and ICMPv6 "packet
 * too big" (RFC 4443). gale sends one when a packet does not fit the path to its node or its client, so that the sender
 * switches to smaller packets. The error comes from the address that the packet was sent to, because that is the only
 * one the sender knows. It returns the way the packet came, with swapped MAC addresses and the same VLAN tags.
 *
 * The error quotes the start of the packet. That has to include the ports, which can follow up to 60 bytes of IPv4
 * header or several IPv6 extension headers. An IPv4 packet without "don't fragment" is fragmented instead
 * (ip_fragmentation.c), unless it has options.
 *
 * No error is sent about another error (RFC 1122, 3.2.2), or about a non-first fragment, which the sender could not
 * match to a connection. ICMP_ERRORS_PER_S limits the rate.
 */
#pragma once
#include "lib/csum.h"
#include "lib/packet.h"
#include "output/vlan.h"

#define IPV6_MINIMUM_MTU 1280  /* Every IPv6 link carries this many bytes, and senders go no lower (RFC 8200, 5). */
#define QUOTED_4 128           /* An ICMP error quotes this many bytes of an IPv4 packet. */
#define QUOTED_6 1232          /* An ICMPv6 error quotes as much as fits into the minimum MTU. */
#define CSUM_CHUNK 512         /* bpf_csum_diff() sums at most this many bytes in one call. */
#define ICMP_ERRORS_PER_S 1000 /* This limit applies to each CPU. */
#define REPLY_TTL 64           /* This is the TTL of packets that gale generates. */
#define ICMP_ERROR_CLASS 0xc0  /* This is the precedence "internetwork control" (RFC 1812, 4.3.2.5). */

/* This is a complete ICMP "fragmentation needed" packet. */
struct too_big4 {
    struct iphdr ip;
    struct icmp_header icmp;
    __u8 quoted[QUOTED_4];
};

/* This is a complete ICMPv6 "packet too big" packet. */
struct too_big6 {
    struct ipv6hdr ip;
    struct icmp_header icmp;
    __u8 quoted[QUOTED_6];
};

/* This counts the ICMP errors that one CPU has been asked to send in the second that began at `start`. */
struct answer_rate {
    __u32 start; /* This is in jiffies. */
    __u32 answers;
};

/* Count an ICMP error, and return true if it is within the rate limit. */
static __always_inline bool rate_allows(struct answer_rate *rate, __u32 now) {
    if (now - rate->start >= JIFFIES_PER_S) {
        rate->start = now;
        rate->answers = 0;
    }
    return rate->answers++ < ICMP_ERRORS_PER_S;
}

/* Return an address's contribution to a checksum. */
static __always_inline __u64 address_sum(const union address *address) {
    return (__u64)address->words[0] + address->words[1] + address->words[2] + address->words[3];
}

/*
 * Write the ICMP header and its checksum. `pseudo_sum` is the sum of the pseudo header, which only ICMPv6 has. `length`
 * must be a compile-time constant.
 */
static __always_inline void write_icmp_header(struct icmp_header *icmp, __u8 type, __u8 code, __u16 mtu,
                                              __u64 pseudo_sum, const __u32 length) {
    __u64 sum = pseudo_sum;

    *icmp = (struct icmp_header){.type = type, .code = code, .rest = bpf_htonl(mtu)};
    for (__u32 at = 0; at < length; at += CSUM_CHUNK)
        sum += (__u32)bpf_csum_diff(NULL, 0, (void *)icmp + at, length - at < CSUM_CHUNK ? length - at : CSUM_CHUNK, 0);
    icmp->check = ~csum_fold(sum);
}

/* Write the IPv4 and ICMP headers in front of the quoted packet. */
static __always_inline void write_too_big4(struct too_big4 *reply, const struct packet *packet, __u16 mtu) {
    const __be16 first = bpf_htons(0x4500 | ICMP_ERROR_CLASS), length = bpf_htons(sizeof(*reply));
    const __be16 ttl_and_protocol = bpf_htons(REPLY_TTL << 8 | IPPROTO_ICMP);
    __be32 source = packet->destination.words[3], destination = packet->source.words[3];

    *(__be16 *)&reply->ip = first;
    reply->ip.tot_len = length;
    *(__be32 *)&reply->ip.id = 0; /* This clears the flags too. */
    *(__be16 *)&reply->ip.ttl = ttl_and_protocol;
    reply->ip.check = ~csum_fold((__u64)first + length + ttl_and_protocol + source + destination);
    reply->ip.saddr = source;
    reply->ip.daddr = destination;
    write_icmp_header(&reply->icmp, 3, 4, mtu, 0, sizeof(*reply) - sizeof(reply->ip));
}

/* Write the IPv6 and ICMPv6 headers in front of the quoted packet. */
static __always_inline void write_too_big6(struct too_big6 *reply, const struct packet *packet, __u16 mtu) {
    const __be16 length = bpf_htons(sizeof(*reply) - sizeof(reply->ip));
    __u64 pseudo =
        address_sum(&packet->source) + address_sum(&packet->destination) + length + bpf_htons(IPPROTO_ICMPV6);

    *(__be32 *)&reply->ip = bpf_htonl(0x60000000 | ICMP_ERROR_CLASS << 20);
    reply->ip.payload_len = length;
    reply->ip.nexthdr = IPPROTO_ICMPV6;
    reply->ip.hop_limit = REPLY_TTL;
    *(union address *)&reply->ip.saddr = packet->destination;
    *(union address *)&reply->ip.daddr = packet->source;
    write_icmp_header(&reply->icmp, 2, 0, mtu, pseudo, sizeof(*reply) - sizeof(reply->ip));
}

#define LINK_HEADER_MAX (sizeof(struct ethhdr) + TAGS_MAX * sizeof(struct vlan_tag))

/*
 * Move the link-layer header `gap` bytes towards the front, and swap its MAC addresses. This always copies enough for
 * TAGS_MAX tags, and the IP header later overwrites any excess.
 */
static __always_inline void move_and_swap_macs(void *frame, const __u32 gap) {
    const __u16 *from = frame + gap;
    __u16 *to = frame;

    for (int word = 0; word < 3; word++) {
        to[word] = from[word + 3];
        to[word + 3] = from[word];
    }
    for (int word = 6; word < (int)LINK_HEADER_MAX / 2; word++)
        to[word] = from[word];
}

/*
 * Write all headers of the error. `start` is the length of the link-layer header. Return false if the frame is too
 * short.
 */
static __always_inline bool write_too_big_headers(void *frame, const void *end, __u64 start,
                                                  const struct packet *packet, __u16 mtu, const int version) {
    const __u32 length = version == 4 ? sizeof(struct too_big4) : sizeof(struct too_big6);
    void *reply = frame + start;

    if (frame + length > end || reply + length > end)
        return false;
    move_and_swap_macs(frame, length - (version == 4 ? QUOTED_4 : QUOTED_6));
    if (version == 4)
        write_too_big4(reply, packet, mtu);
    else
        write_too_big6(reply, packet, mtu);
    return true;
}

/* Turn a client's packet into the error about it, by truncating it and putting new headers in front. */
static __always_inline enum verdict write_too_big_xdp(struct xdp_md *ctx, const struct packet *packet, __u16 mtu,
                                                      const int version) {
    const __u32 length = version == 4 ? sizeof(struct too_big4) : sizeof(struct too_big6);
    const __u32 quoted = version == 4 ? QUOTED_4 : QUOTED_6, headers = length - quoted;
    __u64 start = sizeof(struct ethhdr) + (packet->tags & 3) * sizeof(struct vlan_tag);
    int excess = (int)(packet->end - packet->data) - (int)(start + quoted);

    if (packet->length < quoted || bpf_xdp_adjust_tail(ctx, -excess))
        return TOO_BIG_QUIET;
    if (bpf_xdp_adjust_head(ctx, -(int)headers))
        return NO_HEADROOM;
    return write_too_big_headers(FRAME(ctx), FRAME_END(ctx), start, packet, mtu, version) ? TOO_BIG : TOO_BIG_QUIET;
}

/*
 * Turn a node's packet into the error about it. The kernel keeps the outermost VLAN tag outside the frame, and sends it
 * with the error.
 */
static __always_inline bool write_too_big_tc(struct __sk_buff *skb, const struct packet *packet, __u16 mtu,
                                             const int version) {
    const __u32 length = version == 4 ? sizeof(struct too_big4) : sizeof(struct too_big6);
    const __u32 quoted = version == 4 ? QUOTED_4 : QUOTED_6, headers = length - quoted;
    __u64 start = sizeof(struct ethhdr) + (packet->tags & 3) * sizeof(struct vlan_tag);

    if (packet->length < quoted || bpf_skb_change_tail(skb, start + quoted, 0) ||
        bpf_skb_change_head(skb, headers, 0) || bpf_skb_pull_data(skb, start + length))
        return false;

    void *frame = FRAME(skb), *end = FRAME_END(skb);

    if (!write_too_big_headers(frame, end, start, packet, mtu, version) || frame + start + headers > end)
        return false;
    /* If the NIC has summed the whole packet (CHECKSUM_COMPLETE), that sum does not include the new headers yet. */
    bpf_csum_update(skb, bpf_csum_diff(NULL, 0, frame + start, headers, 0));
    return true;
}
