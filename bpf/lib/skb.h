// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file handles what is special about packets in TC. Only the linear part of such a packet can be read directly,
 * and it may consist of many merged segments.
 */
#pragma once
#include "lib/packet.h"

/* This many bytes of a packet are made readable, because some drivers leave headers outside the linear part. */
#define HEADERS 256

/* Return true if some of a packet's first HEADERS bytes are outside its linear part. */
static __always_inline bool is_partly_unreadable(struct __sk_buff *skb) {
    __u32 readable = FRAME_END(skb) - FRAME(skb);

    return readable < HEADERS && readable < skb->len;
}

/* Make the packet's headers and the beginning of its payload directly readable. */
static __always_inline void pull_headers(struct __sk_buff *skb) {
    if (unlikely(is_partly_unreadable(skb)))
        bpf_skb_pull_data(skb, skb->len < HEADERS ? skb->len : HEADERS);
}

#define NOT_SUMMED (-524) /* bpf_csum_update() returns this, ENOTSUPP, for a packet without such a sum as below. */

/*
 * Redirect a packet into a veth pair whose far end runs XDP. A sum that the NIC or connection tracking has taken over
 * the whole packet (CHECKSUM_COMPLETE) would not follow XDP's changes, and a receiver on this machine would trust it.
 * The kernel discards that sum when the packet's length changes.
 */
static __always_inline int redirect_to_xdp(struct __sk_buff *skb, __u32 near_end) {
    __u32 length = skb->len;

    if (!skb->gso_size && bpf_csum_update(skb, 0) != NOT_SUMMED && !bpf_skb_change_tail(skb, length + 1, 0))
        bpf_skb_change_tail(skb, length, 0);
    return bpf_redirect(near_end, 0);
}

#define JUMBO_HEADER_SIZE 8

/*
 * Return the length that a node's packet will have on the wire. For a merged (GRO) packet, that is the length of one of
 * its original segments. Some kernels give a merged IPv6 packet above 64 KiB a hop-by-hop header with its length, and
 * remove that header again when they cut the packet up.
 */
static __always_inline __u32 wire_length(const struct __sk_buff *skb, const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;

    if (!skb->gso_size)
        return packet->length;
    if (packet->protocol == IPPROTO_UDP)
        return packet->transport_offset + sizeof(struct udphdr) + skb->gso_size;

    __u32 headers = packet->transport_offset;

    if (unlikely(headers == sizeof(struct ipv6hdr) + JUMBO_HEADER_SIZE) && packet->version == 6 &&
        packet->length > 0xffff)
        headers -= JUMBO_HEADER_SIZE;
    return (void *)(tcp + 1) > packet->end ? 0 : headers + 4 * tcp->doff + skb->gso_size;
}
