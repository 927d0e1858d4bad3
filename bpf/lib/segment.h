// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file reads and changes a TCP segment that has been parsed. */
#pragma once
#include "lib/csum.h"
#include "lib/parse.h"
#include "lib/rewrite.h"

#define TIMESTAMPS bpf_htonl(0x0101080a) /* This is two NOPs and the option's start, as RFC 7323 suggests. */
#define NOPS 0x01010101
#define STAMPED_HEADER_WORDS 8 /* This is the size of a TCP header whose only option is the timestamps. */

/* Return the offset of the transport header in the frame, with bounds that the verifier can follow. */
static __always_inline __u32 segment_offset(const struct packet_meta *meta) {
    return ip_offset(meta) + (meta->transport_offset & OFFSET_MASK);
}

/* Return the size of the segment's data. It is negative if the TCP header is longer than the packet. */
static __always_inline int payload_size(const struct packet_meta *meta, const struct tcphdr *tcp) {
    return meta->length - meta->transport_offset - 4 * tcp->doff;
}

/* Return the sum of the TCP pseudo header for a segment of this size. */
static __always_inline __u64 pseudo_sum(const struct packet_meta *meta, __u16 size) {
    /* The 0xffff in an IPv4-mapped address adds nothing to the sum. */
    return address_sum(&meta->source) + address_sum(&meta->destination) + bpf_htons(IPPROTO_TCP + size);
}

/* Give a segment a new sequence number, acknowledgement number and flags, and update its checksum. */
static __always_inline void renumber(struct tcphdr *tcp, __u32 sequence, __be32 acknowledged, __u8 flags) {
    __be32 *words = (__be32 *)tcp;
    __u64 change = csum_change32(tcp->seq, bpf_htonl(sequence)) + csum_change32(tcp->ack_seq, acknowledged);
    __be32 flagged = (words[3] & bpf_htonl(0xff00ffff)) | bpf_htonl(flags << 16);

    tcp->check = csum_apply(tcp->check, change + csum_change32(words[3], flagged));
    tcp->seq = bpf_htonl(sequence);
    tcp->ack_seq = acknowledged;
    words[3] = flagged;
}

/*
 * Set the length in the IP header and in the metadata. The packet must have a complete TCP header, so that one bounds
 * check serves both IP versions.
 */
static __always_inline bool set_length(void *frame, const void *end, struct packet_meta *meta, __u16 length) {
    struct iphdr *ip = frame + ip_offset(meta);

    if ((void *)(ip + 1) > end)
        return false;
    if (meta->version == 4) {
        ip->check = csum_apply(ip->check, csum_change16(ip->tot_len, bpf_htons(length)));
        ip->tot_len = bpf_htons(length);
    } else {
        ((struct ipv6hdr *)ip)->payload_len = bpf_htons(length - sizeof(struct ipv6hdr));
    }
    meta->length = length;
    return true;
}
