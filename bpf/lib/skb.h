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

/*
 * Return the length that a node's packet will have on the wire. For a merged (GRO) packet, that is the length of one of
 * its original segments.
 */
static __always_inline __u32 wire_length(const struct __sk_buff *skb, const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;

    if (!skb->gso_size)
        return packet->length;
    if (packet->protocol == IPPROTO_UDP)
        return packet->transport_offset + sizeof(struct udphdr) + skb->gso_size;
    return (void *)(tcp + 1) > packet->end ? 0 : packet->transport_offset + 4 * tcp->doff + skb->gso_size;
}
