// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines a parsed packet: where its headers are, and the fields that the packet path needs from them. One
 * struct serves both IP versions. `version` says which kind of header `ip` points to, and most code knows the version
 * at compile time.
 */
#pragma once
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/stddef.h>
#include <linux/tcp.h>
#include <linux/udp.h>
#include "lib/address.h"

#define likely(x) __builtin_expect(!!(x), 1)
#define unlikely(x) __builtin_expect(!!(x), 0)

/*
 * Load `data` or `data_end` from a context at exactly this point. Where two branches join, LLVM might otherwise keep
 * the field as a 32-bit number and widen it with shifts, which the verifier rejects for a pointer.
 */
#define FRAME_POINTER(ctx, field)                                                                                      \
    ({                                                                                                                 \
        void *pointer;                                                                                                 \
        asm volatile("%0 = *(u32 *)(%1 + %2)"                                                                          \
                     : "=r"(pointer)                                                                                   \
                     : "r"(ctx), "i"(__builtin_offsetof(typeof(*(ctx)), field)));                                      \
        pointer;                                                                                                       \
    })
#define FRAME(ctx) FRAME_POINTER(ctx, data)
#define FRAME_END(ctx) FRAME_POINTER(ctx, data_end)

/* These declare bpf_xdp_load_bytes() and bpf_xdp_store_bytes(), which BCC 0.26 may not know. */
static long (*frame_load)(void *ctx, __u32 offset, void *to, __u64 size) = (void *)189;
static long (*frame_store)(void *ctx, __u32 offset, void *from, __u64 size) = (void *)190;

/* This says which part of a packet a frame holds. Only the first fragment has the ports. */
enum fragment_kind { UNFRAGMENTED, FIRST_FRAGMENT, NON_FIRST_FRAGMENT };

#define TAGS_MAX 2 /* gale parses at most this many VLAN tags. */

/*
 * A packet consists of metadata and of pointers into the frame. The metadata, `struct packet_meta`, has only plain
 * numbers, so global functions can pass it to each other (functions.h). Each of its fields can also be accessed
 * directly as a member of the packet.
 *
 * The addresses and ports are those of the packet's flow. An ICMP error has those of the packet that it quotes, with
 * source and destination swapped.
 */
struct packet {
    /* clang-format off */
    __struct_group(packet_meta, meta, /* no attributes */,
        union address source, destination;
        __be16 source_port, destination_port;
        __be32 fragment_id;
        __u32 length; /* This is the length of the IP packet, including its header. */
        __u16 transport_offset; /* This is counted from the IP header, and skips options and extensions. */
        __u16 fragment_offset; /* This is the offset of an IPv6 fragment header, counted likewise. */
        __be16 vlan[TAGS_MAX]; /* These are the TCIs of the VLAN tags, with the outer tag first. */
        __u16 quoted_offset; /* In an ICMP error, this is the quoted packet's transport_offset; else 0. */
        __be16 tpid; /* This is the TPID of the outer tag, if there is one. */
        __u8 tags; /* This is the number of VLAN tags in the frame. */
        __u8 version;
        __u8 protocol; /* This is the protocol after any extension headers. */
        __u8 flow_protocol; /* This is the same, or in an ICMP error the quoted packet's protocol. */
        __u8 tcp_flags;
        __u8 fragment; /* This is an enum fragment_kind. */
        __u8 ttl; /* This is the TTL or hop limit with which the packet arrived. */

        /* The steps of the packet path record their decisions in the following fields. */
        __u16 mtu; /* With the verdict TOO_BIG, this is the size that would fit. */
        /* This is an enum egress. The bits above EGRESS_BITS hold the mark of ip_fragmentation.c. */
        __u64 egress;
        __u16 listener;
        __u16 node; /* This is the number of the node that gets the packet. */
        __be16 nat_port; /* In l4, this is the SNAT port. */
        __u8 nat_source; /* In l4, this is the index of the SNAT address in `sources`. */
        bool opens; /* In l4, this is true if the packet had no flow, and is opening one. */
        union {
            __u32 hash; /* In l2 and l3, this is the hash of the flow. */
            __u32 cookie; /* In l4, this is 0 unless the packet is gale's own SYN for a spliced connection. */
        };
        __u32 identification; /* A fragment gets this ID instead of its own, unless it is 0. */
    );
    /* clang-format on */
    void *data, *end; /* These bound the readable bytes. In TC, the packet may be longer. */
    struct ethhdr *eth;
    union {
        struct iphdr *ip;
        struct ipv6hdr *ip6;
    };
    void *transport;   /* This is the TCP, UDP or ICMP header, or the data of a non-first fragment. */
    __u32 index;       /* The fast path leaves an index in `flows` here for its next step. */
    bool on_fast_path; /* This is set for plain packets, and the compiler knows its value. */
    bool in_xdp;       /* This is set likewise for a node's reply that is handled in XDP instead of TC. */
};

/* Return true if the packet is an ICMP error that belongs to a flow. */
static __always_inline bool is_error_packet(const struct packet_meta *meta) {
    return meta->quoted_offset;
}

/* This says how a frame for a node leaves XDP. Subtracting it from XDP_REDIRECT gives the XDP action. */
enum egress { BY_REDIRECT, BY_XDP_TX = XDP_REDIRECT - XDP_TX, BY_TC = XDP_REDIRECT - XDP_PASS };
#define EGRESS_BITS 2

/* Return a MAC address as a number: its first four bytes as they lie in memory, shifted up, and then its last two. */
static __always_inline __u64 mac_number(const void *mac) {
    return (__u64) * (const __u32 *)mac << 16 | *(const __u16 *)(mac + 4);
}

/* These are bits of the flags byte in a TCP header. */
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_PSH 0x08
#define TCP_ACK 0x10
#define TCP_URG 0x20

/* This is the 8-byte header of ICMP and ICMPv6. In an error, the start of the offending packet follows it. */
struct icmp_header {
    __u8 type, code;
    __be16 check;
    __be32 rest;
};

/* Return true if the protocol is the ICMP of this IP version. */
static __always_inline bool is_icmp(__u32 protocol, const int version) {
    return protocol == (version == 4 ? IPPROTO_ICMP : IPPROTO_ICMPV6);
}

/*
 * Return true for the ICMP types "destination unreachable" (which includes "fragmentation needed"), "time exceeded" and
 * "parameter problem", and in IPv6 also for "packet too big".
 */
static __always_inline bool is_icmp_error(__u8 type, const int version) {
    if (version == 4)
        return type == 3 || type == 11 || type == 12;
    return type >= 1 && type <= 4;
}

/* Return the TTL or hop limit that is in the packet now. */
static __always_inline __u8 ttl_of(const struct packet *packet, const int version) {
    return version == 4 ? packet->ip->ttl : packet->ip6->hop_limit;
}

/* Return true if the packet may open a flow, as a TCP SYN and any UDP packet with ports may. */
static __always_inline bool can_open_flow(const struct packet_meta *meta) {
    if (meta->protocol == IPPROTO_UDP)
        return meta->fragment != NON_FIRST_FRAGMENT;
    return (meta->tcp_flags & (TCP_SYN | TCP_ACK | TCP_FIN | TCP_RST)) == TCP_SYN;
}

/* Return can_open_flow() for a packet. */
static __always_inline bool opens_flow(const struct packet *packet) {
    return can_open_flow(&packet->meta);
}

/* Return true for an ICMP "destination unreachable" error, except for "fragmentation needed", which has code 4. */
static __always_inline bool is_unreachable(const struct icmp_header *icmp, int version) {
    return version == 4 ? icmp->type == 3 && icmp->code != 4 : icmp->type == 1;
}

/* Return true for a broadcast or multicast frame. */
static __always_inline bool is_multicast_frame(const __u8 *frame, const void *end) {
    return (void *)(frame + 1) <= end && *frame & 1;
}
