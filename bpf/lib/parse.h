// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file parses the headers of a frame. The fast path calls parse_frame() and then parse_plain(), which accepts only
 * ordinary packets. The full path calls parse_link_layer() and then parse_packet(), which handles all packets. A step
 * that returns a verdict returns UNDECIDED if processing should continue.
 *
 * The same steps parse the packet that an ICMP error quotes. That packet may be truncated after the first 8 bytes of
 * its transport header, which hold the ports.
 */
#pragma once
#include "lib/functions.h"
#include "load_constants.h"
#include "lib/packet.h"
#include "verdict.h"
#include "lib/verifier.h"

/*
 * parse_frame() returns this for a truncated frame. It is a single bit that no EtherType has, because a verifier may
 * merge it with NOT_IP_FRAME.
 */
#define MALFORMED_FRAME 0x10000
#define NOT_IP_FRAME 0 /* This is one of several results that mean "not IP". */
#define QUOTED_BYTES 8 /* An ICMP error quotes at least this much of the transport header. */

/* This is the part of a VLAN tag that follows its TPID. */
struct vlan_tag {
    __be16 control;
    __be16 protocol; /* This is the EtherType of what follows. */
};

/* Return true if an EtherType introduces a VLAN tag. */
static __always_inline bool is_tag(__be16 protocol) {
    return protocol == bpf_htons(ETH_P_8021Q) || protocol == bpf_htons(ETH_P_8021AD);
}

/* Return the frame's EtherType with one load. struct ethhdr is packed, so LLVM would load it byte by byte. */
static __always_inline __be16 frame_protocol(const struct ethhdr *eth) {
    return ((const __be16 *)eth)[ETH_ALEN];
}

/* Classify a frame that is too short for TAGS_MAX tags, and therefore also too short for an IP header. */
static __always_inline int parse_short_frame(const struct packet *packet) {
    const struct ethhdr *eth = packet->data;
    const struct vlan_tag *tag = (void *)(eth + 1);

    if ((void *)tag > packet->end)
        return MALFORMED_FRAME;

    __be16 protocol = frame_protocol(eth);

    if (is_tag(protocol)) {
        if ((void *)(tag + 1) > packet->end)
            return MALFORMED_FRAME;
        protocol = tag->protocol;
    }
    if (is_tag(protocol) || protocol == bpf_htons(ETH_P_IP) || (SERVES_IPV6 && protocol == bpf_htons(ETH_P_IPV6)))
        return MALFORMED_FRAME;
    return NOT_IP_FRAME;
}

/*
 * Parse the Ethernet header and up to TAGS_MAX VLAN tags. Return the EtherType that follows them, in network byte
 * order, or MALFORMED_FRAME.
 */
static __always_inline int parse_frame(struct packet *packet) {
    struct ethhdr *eth = packet->data;
    struct vlan_tag *tags = (void *)(eth + 1);

    if (unlikely((void *)(tags + TAGS_MAX) > packet->end))
        return parse_short_frame(packet);

    __be16 protocol = frame_protocol(eth);
    __u32 count = 0;

    packet->eth = eth;
    packet->tpid = protocol;
    packet->vlan[0] = packet->vlan[1] = 0;
    if (unlikely(is_tag(protocol))) {
        packet->vlan[0] = tags[0].control;
        protocol = tags[0].protocol;
        count = 1;
        if (is_tag(protocol)) {
            packet->vlan[1] = tags[1].control;
            protocol = tags[1].protocol;
            count = 2;
        }
    }
    packet->tags = unknown_to_verifier(count) & 3; /* It would check the rest of the program for each count. */
    packet->ip = packet->data + sizeof(*eth) + packet->tags * sizeof(*tags);
    return protocol;
}

/* These are masks for iphdr.frag_off, and for the corresponding field of an IPv6 fragment header. */
#define MORE_FRAGMENTS bpf_htons(0x2000)
#define FRAGMENT_OFFSET bpf_htons(0x1fff)
#define MORE_FRAGMENTS_6 bpf_htons(0x0001)
#define FRAGMENT_OFFSET_6 bpf_htons(0xfff8)
#define SEGMENTS_LEFT bpf_htons(0x00ff) /* This is the mask for "segments left" in a routing header. */

/*
 * Return true if a packet is made of merged segments, and too long for its length field (BIG TCP). That field is 0
 * then, and the packet fills its frame. The fast paths leave such packets to the full path.
 */
static __always_inline bool is_big_tcp(__be16 length_field, __u32 left) {
    return unlikely(!length_field) && left > 0xffff;
}

/*
 * Parse an IPv4 header. A frame may be longer than its packet because of padding, but not shorter. A quoted packet is
 * exempt from that check, because it is usually truncated.
 */
static __always_inline enum verdict parse_ip4(struct packet_meta *meta, const struct iphdr *ip, const void *end,
                                              __u32 left, const bool quoted) {
    if ((void *)(ip + 1) > end || ip->version != 4 || ip->ihl < 5)
        return MALFORMED;
    meta->transport_offset = ip->ihl * 4;
    meta->length = is_big_tcp(ip->tot_len, left) ? left : bpf_ntohs(ip->tot_len);
    if (meta->length < meta->transport_offset || (!quoted && meta->length > left))
        return MALFORMED;
    meta->protocol = ip->protocol;
    meta->ttl = ip->ttl;
    meta->fragment = ip->frag_off & FRAGMENT_OFFSET  ? NON_FIRST_FRAGMENT
                     : ip->frag_off & MORE_FRAGMENTS ? FIRST_FRAGMENT
                                                     : UNFRAGMENTED;
    meta->fragment_id = ip->id;
    meta->source = address4(ip->saddr);
    meta->destination = address4(ip->daddr);
    return UNDECIDED;
}

#define EXTENSIONS_MAX 6   /* A packet with more IPv6 extension headers than this is dropped. */
#define OFFSET_MASK 0x3fff /* Masking an offset with this proves its bounds to the verifier. */
_Static_assert(40 + EXTENSIONS_MAX * 8 * 256 <= OFFSET_MASK, "the mask must cover every offset");

/* Every IPv6 extension header that gale skips starts like this, and is at least 8 bytes long. */
struct extension {
    __u8 next;
    __u8 length;   /* This is in units of 8 bytes, without the first 8. A fragment header has no length. */
    __be16 offset; /* This and the next field are those of a fragment header. */
    __be32 id;
};

/* Return true for the IPv6 extension headers that gale skips. */
static __always_inline bool is_extension(__u32 protocol) {
    return protocol == IPPROTO_HOPOPTS || protocol == IPPROTO_DSTOPTS || protocol == IPPROTO_ROUTING ||
           protocol == IPPROTO_FRAGMENT;
}

/* Skip the IPv6 extension headers, and record the transport protocol, its offset and any fragment header. */
static __always_inline enum verdict parse_extensions(struct packet_meta *meta, const struct ipv6hdr *ip,
                                                     const void *end) {
    __u32 offset = sizeof(struct ipv6hdr);
    __u32 next = ip->nexthdr;

    meta->fragment = UNFRAGMENTED;
    meta->fragment_id = 0;
    /* Linux 6.1 rejects the loop that LLVM would generate, because its end falls through to its start. */
#pragma unroll
    for (int count = 0; count <= EXTENSIONS_MAX && is_extension(next); count++) {
        struct extension *extension = (void *)ip + offset;

        if (count == EXTENSIONS_MAX)
            return EXTENSIONS;
        if (offset + sizeof(*extension) > meta->length || (void *)(extension + 1) > end)
            return MALFORMED;

        if (next == IPPROTO_ROUTING && extension->offset & SEGMENTS_LEFT)
            break; /* This machine is not the final destination, so the rest is not for it (RFC 8200, 4.4). */

        bool fragment = next == IPPROTO_FRAGMENT;
        __u32 begin = offset;

        next = extension->next;
        offset += sizeof(*extension) * (fragment ? 1 : extension->length + 1);
        if (!fragment)
            continue;
        meta->fragment_id = extension->id;
        meta->fragment_offset = begin;
        if (extension->offset & FRAGMENT_OFFSET_6) {
            meta->fragment = NON_FIRST_FRAGMENT;
            break;
        }
        meta->fragment = extension->offset & MORE_FRAGMENTS_6 ? FIRST_FRAGMENT : UNFRAGMENTED;
    }
    meta->transport_offset = offset;
    meta->protocol = next;
    return UNDECIDED;
}

/* Parse an IPv6 header and its extension headers. */
static __always_inline enum verdict parse_ip6(struct packet_meta *meta, const struct ipv6hdr *ip, const void *end,
                                              __u32 left, const bool quoted) {
    if ((void *)(ip + 1) > end || ip->version != 6)
        return MALFORMED;

    __u32 length = is_big_tcp(ip->payload_len, left) ? left : sizeof(*ip) + bpf_ntohs(ip->payload_len);

    if (!quoted && length > left)
        return MALFORMED;
    meta->length = length;
    meta->ttl = ip->hop_limit;

    enum verdict verdict = parse_extensions(meta, ip, end);

    if (verdict != UNDECIDED)
        return verdict;
    if (meta->length < meta->transport_offset)
        return MALFORMED;
    load_address(&meta->source, &ip->saddr);
    load_address(&meta->destination, &ip->daddr);
    return UNDECIDED;
}

/*
 * Parse the IP header of the version that the metadata names. `left` is the number of bytes in the frame from that
 * header on.
 */
static __always_inline enum verdict parse_ip(struct packet_meta *meta, const void *ip, const void *end, __u32 left,
                                             const bool quoted) {
    return meta->version == 4 ? parse_ip4(meta, ip, end, left, quoted) : parse_ip6(meta, ip, end, left, quoted);
}

/* Return true for TCP and UDP. */
static __always_inline bool has_ports(__u8 protocol) {
    return protocol == IPPROTO_TCP || protocol == IPPROTO_UDP;
}

/* Parse the ports and flags of a TCP or UDP header. The packet must not be a non-first fragment. */
static __always_inline enum verdict parse_ports(struct packet_meta *meta, const void *transport, const void *end,
                                                const bool quoted) {
    const __be16 *ports = transport;
    __u32 before = meta->transport_offset;

    if (!quoted && meta->protocol == IPPROTO_TCP) {
        if (unlikely(meta->length < before + sizeof(struct tcphdr) || transport + sizeof(struct tcphdr) > end))
            return MALFORMED;
        meta->tcp_flags = ((const __u8 *)ports)[13];
    } else {
        if (unlikely(meta->length < before + QUOTED_BYTES || transport + QUOTED_BYTES > end))
            return MALFORMED;
        meta->tcp_flags = 0;
    }
    meta->source_port = ports[0];
    meta->destination_port = ports[1];
    return UNDECIDED;
}

/* Return the size of an IP header without options or extension headers. */
static __always_inline __u32 ip_header_size(const int version) {
    return version == 6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

#define PLAIN_IP4 0x45 /* This is the first byte of an IPv4 header without options. */

/* Return true if an IP header has the right version and, in IPv4, neither options nor the marks of a fragment. */
static __always_inline bool is_plain_ip(const struct packet *packet, const int version) {
    if (version == 6)
        return packet->ip6->version == 6;
    return *(__u8 *)packet->ip == PLAIN_IP4 && !(packet->ip->frag_off & (MORE_FRAGMENTS | FRAGMENT_OFFSET));
}

/* Point to the transport header of a plain packet. */
static __always_inline void locate_plain_transport(struct packet *packet, const int version) {
    packet->on_fast_path = true;
    packet->version = version;
    packet->transport_offset = ip_header_size(version);
    packet->transport = (void *)packet->ip + ip_header_size(version);
}

/* Copy the length, the protocol and the addresses from a plain packet's IP header. */
static __always_inline void read_plain_ip(struct packet *packet, const int version) {
    if (version == 4) {
        packet->length = bpf_ntohs(packet->ip->tot_len);
        packet->protocol = packet->ip->protocol;
        packet->source = address4(packet->ip->saddr);
        packet->destination = address4(packet->ip->daddr);
    } else {
        packet->length = sizeof(struct ipv6hdr) + bpf_ntohs(packet->ip6->payload_len);
        packet->protocol = packet->ip6->nexthdr;
        load_address(&packet->source, &packet->ip6->saddr);
        load_address(&packet->destination, &packet->ip6->daddr);
    }
    packet->flow_protocol = packet->protocol;
}

/*
 * Parse a packet for the fast path, and return false unless it is plain. A plain packet is well-formed TCP or UDP, is
 * not a fragment, and has neither IP options nor extension headers.
 */
static __always_inline bool parse_plain(struct packet *packet, __u64 left, const int version) {
    locate_plain_transport(packet, version);
    if (unlikely(packet->transport > packet->end || !is_plain_ip(packet, version)))
        return false;
    read_plain_ip(packet, version);
    return likely(packet->length <= left) &&
           likely(parse_ports(&packet->meta, packet->transport, packet->end, false) == UNDECIDED) &&
           likely(has_ports(packet->protocol));
}

/* Return the offset of the IP header in the frame. */
static __always_inline __u32 ip_offset(const struct packet_meta *meta) {
    return sizeof(struct ethhdr) + (meta->tags & 3) * sizeof(struct vlan_tag);
}

/* Parse the Ethernet header and the VLAN tags into the metadata, and determine the IP version. */
static __always_inline enum verdict parse_link_layer(struct packet_meta *meta, void *data, void *end) {
    struct packet packet = {.data = data, .end = end};
    int protocol = parse_frame(&packet);

    if (protocol == MALFORMED_FRAME)
        return MALFORMED;
    if (protocol != bpf_htons(ETH_P_IP) && !(SERVES_IPV6 && protocol == bpf_htons(ETH_P_IPV6)))
        return NOT_IP;
    meta->version = protocol == bpf_htons(ETH_P_IP) ? 4 : 6;
    meta->tags = packet.tags;
    meta->tpid = packet.tpid;
    meta->vlan[0] = packet.vlan[0];
    meta->vlan[1] = packet.vlan[1];
    return UNDECIDED;
}

/*
 * Return true if a frame has more VLAN tags than gale parses, and one of them is a priority tag (VLAN 0). The kernel
 * removes any number of those, so such a frame could reach a server on this machine without passing the access lists.
 */
static __always_inline bool hides_behind_priority_tags(const void *data, const void *end) {
    const struct vlan_tag *tags = data + sizeof(struct ethhdr);
    const __be16 id = bpf_htons(0x0fff);

    return (void *)(tags + TAGS_MAX + 1) <= end && is_tag(frame_protocol(data)) && is_tag(tags[0].protocol) &&
           is_tag(tags[1].protocol) && !(tags[0].control & id && tags[1].control & id && tags[2].control & id);
}

/*
 * Parse the IP and transport headers, after parse_link_layer(). `size` is the length of the frame. With the results
 * OTHER_PROTOCOL and LATER_FRAGMENT, the metadata is complete except for the ports.
 */
static __always_inline enum verdict parse_packet(struct packet_meta *meta, void *data, void *end, __u32 size) {
    if (!meta)
        return MALFORMED;

    void *ip = data + ip_offset(meta);
    enum verdict verdict = parse_ip(meta, ip, end, size - ip_offset(meta), false);

    if (verdict != UNDECIDED)
        return verdict;
    meta->flow_protocol = meta->protocol;
    if (!has_ports(meta->protocol))
        return OTHER_PROTOCOL;
    if (meta->fragment == NON_FIRST_FRAGMENT)
        return LATER_FRAGMENT;
    return parse_ports(meta, ip + (meta->transport_offset & OFFSET_MASK), end, false);
}

/*
 * Give an ICMP error the addresses and ports of the flow that it is about. The error must be unfragmented, and
 * addressed to the source of the packet that it quotes. Return OTHER_PROTOCOL for packets that are not ICMP errors.
 */
static __always_inline enum verdict parse_icmp_error(struct packet_meta *error, void *data, void *end) {
    if (!error || !is_icmp(error->protocol, error->version) || error->fragment != UNFRAGMENTED)
        return OTHER_PROTOCOL;

    const struct icmp_header *icmp = data + ip_offset(error) + (error->transport_offset & OFFSET_MASK);
    const void *ip = icmp + 1;
    __u32 before = error->transport_offset + sizeof(*icmp);
    struct packet_meta quoted = {.version = error->version};

    if (error->length < before || ip > end || !is_icmp_error(icmp->type, error->version))
        return OTHER_PROTOCOL;
    if (parse_ip(&quoted, ip, end, 0, true) != UNDECIDED || quoted.fragment == NON_FIRST_FRAGMENT ||
        !has_ports(quoted.protocol) || before + quoted.transport_offset + QUOTED_BYTES > error->length ||
        parse_ports(&quoted, ip + (quoted.transport_offset & OFFSET_MASK), end, true) != UNDECIDED ||
        !address_equal(&error->destination, &quoted.source))
        return UNRELATED_ERROR;
    error->source = quoted.destination;
    error->source_port = quoted.destination_port;
    error->destination_port = quoted.source_port;
    error->flow_protocol = quoted.protocol;
    error->quoted_offset = quoted.transport_offset;
    return UNDECIDED;
}

/* Pass this version to load_packet() in a function that uses at most the first 20 bytes of the IP header. */
#define EITHER_VERSION 0

/*
 * Rebuild a packet's pointers from its metadata, and return false if the headers are out of bounds. Global functions
 * start with this, because pointers cannot be passed to them. The packet gets a copy of the metadata, so a function has
 * to write its decisions to the original.
 */
static __always_inline bool load_packet(struct packet *packet, const struct packet_meta *meta, void *data, void *end,
                                        const int version) {
    if (!meta)
        return false;
    packet->meta = *meta;
    packet->on_fast_path = packet->in_xdp = false;
    if (version == 4) { /* This lets the compiler know three quarters of each address. */
        packet->source = address4(meta->source.words[3]);
        packet->destination = address4(meta->destination.words[3]);
    }

    /* The data of a non-first fragment is never read, and may be shorter than a header, so its offset counts as 0. */
    __u64 transport = meta->transport_offset & (meta->fragment / NON_FIRST_FRAGMENT - 1);

    packet->data = packet->eth = data;
    packet->end = end;
    packet->ip = packet->data + ip_offset(meta);
    packet->transport = (void *)packet->ip + (transport & OFFSET_MASK);
    return (void *)(packet->eth + 1) <= packet->end && (void *)packet->ip + ip_header_size(version) <= packet->end &&
           packet->transport + QUOTED_BYTES <= packet->end;
}

/*
 * This is the body of a global function that writes headers. It calls `step(ctx, meta, version)`, which is compiled
 * once for each IP version.
 */
#define BY_VERSION(step, call)                                                                                         \
    (!(call).values                                        ? MALFORMED                                                 \
     : ((struct packet_meta *)(call).values)->version == 4 ? step((call).ctx, (call).values, 4)                        \
                                                           : step((call).ctx, (call).values, 6))

/*
 * Copy the results that later steps need from a packet back to the metadata, and return the verdict. Global functions
 * that send a packet end with this.
 */
static __always_inline enum verdict finish_send(enum verdict verdict, const struct packet *packet,
                                                struct packet_meta *meta) {
    meta->egress = packet->egress;
    meta->mtu = packet->mtu;
    return verdict;
}
