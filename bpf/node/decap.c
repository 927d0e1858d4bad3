// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the programs that a node needs for mode l3. They replace the kernel's ipip and sit modules, and do only
 * what gale requires. gale-node attaches them and fills their maps.
 *
 * gale_decap (XDP) runs on the interface where tunnel packets arrive. It removes the outer header from a packet that a
 * load balancer has sent to this node, and passes the inner packet to the kernel, which has the service's address. Each
 * header may be IPv4 or IPv6. A packet is changed only if all of the following hold, and every other packet passes
 * untouched:
 *
 * 1. It is IP in IP, it is not fragmented, and its outer header has no options.
 * 2. Its outer destination is an address of this node, so a flooded frame for another machine is not accepted.
 * 3. Its outer source is a load balancer, or in one's `tunnel_source`, so an attacker who spoofs client addresses has
 * to spoof that address too.
 * 4. Its inner destination is a service of this node, so nothing else can enter through the tunnel.
 *
 * A congestion mark on the outer header is copied to the inner one (RFC 6040). VLAN tags are kept.
 *
 * gale_decap_tc does the same in TC, for interfaces without Ethernet such as WireGuard. There, XDP would mistake the
 * start of the packet for an Ethernet header.
 *
 * gale_clamp (TC) runs on the interfaces through which replies leave. It lowers the MSS that the node announces to
 * clients to what fits the tunnel, so that oversized packets are rare. It looks only at SYN and SYN/ACK segments.
 */
/* The kernel offers its helpers to programs with the licence "GPL", and cannot express "Apache-2.0 OR GPL-2.0-only". */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include "lib/address.h"
#include "lib/csum.h"
#include "lib/functions.h"
#include "lib/verifier.h"

/*
 * This list has the same form as the one in verdict.h, and gale/linux/bpf/headers.py reads it too. Packets that are
 * neither tunnelled nor clamped, which are most of a node's packets, are not counted.
 */
#define DECAP_VERDICTS(VERDICT)                                                                                        \
    /* If the server gets nothing, see [In modes l2 and l3](docs/TROUBLESHOOTING.md#in-modes-l2-and-l3). */            \
    VERDICT(DECAPSULATED, PASS, "the packet came through a load balancer's tunnel, and was passed to the kernel")      \
    VERDICT(CLAMPED, PASS, "the MSS in a service's SYN or SYN/ACK was lowered to fit the tunnel")                      \
    VERDICT(NOT_THIS_NODE, PASS, "the packet is IP in IP, but its outer destination is not this node's address")       \
    /* If the sender is one, add it to `node.toml`. */                                                                 \
    VERDICT(NOT_A_LOAD_BALANCER, PASS, "the packet is IP in IP, but its outer source is not a load balancer")          \
    /* This is normal while services change. Otherwise read the agent's log. */                                        \
    VERDICT(NOT_SERVED, PASS, "the tunnelled packet is not for a service of this node")                                \
    /* Look for a NAT or firewall on the path that changes packets. */                                                 \
    VERDICT(MALFORMED, DROP, "the tunnelled packet has a wrong length, version or checksum")                           \
    /* Look for a routing loop. */                                                                                     \
    VERDICT(TTL_EXPIRED, DROP, "the inner or outer TTL of the tunnelled packet has run out")                           \
    /* Nothing. TCP slows down. */                                                                                     \
    VERDICT(CONGESTED, DROP, "the outer header has a congestion mark, but the inner packet does not support ECN")      \
    /* Nothing. */                                                                                                     \
    VERDICT(NO_HEADROOM, PASS, "the packet was unwrapped by copying, because the driver leaves no headroom")

enum verdict {
#define NAME(name, action, meaning) name,
    DECAP_VERDICTS(NAME)
#undef NAME
        VERDICT_COUNT,
    UNTOUCHED = VERDICT_COUNT, /* This result is not counted. */
};

/* DROPPED is the bit set of the verdicts whose action is DROP. */
enum action { PASS, DROP };
#define IF_DROP(name, act, meaning) | ((__u32)((act) == DROP) << (name))
enum { DROPPED = 0 DECAP_VERDICTS(IF_DROP) };
_Static_assert(VERDICT_COUNT < 32, "a set of verdicts must fit into 32 bits");

/* gale-node writes these maps. Each key is a 16-byte address (address.h). */
BPF_HASH(load_balancers, union address, __u32, 64); /* These are the load balancers' private addresses. */
BPF_HASH(own_addresses, union address, __u32, 64);  /* These are this node's tunnel endpoints. */
BPF_HASH(segments, union address, __u32, 1024);     /* This has each l3 service's MSS, or 0 for no limit. */

/* This is a prefix of a load balancer's `tunnel_source`. The flag of the map is BPF_F_NO_PREALLOC. */
struct prefix {
    __u32 bits;
    __u32 words[4];
};
BPF_F_TABLE("lpm_trie", struct prefix, __u32, tunnel_sources, 256, 1U << 0);

/* The programs count their verdicts in this map. */
BPF_PERCPU_ARRAY(decap_verdicts, __u64, VERDICT_COUNT);

/* Count a packet with this verdict, and return true if it has to be dropped. */
static __always_inline int count(enum verdict verdict) {
    __u32 index = verdict;
    __u64 *packets = decap_verdicts.lookup(&index);

    if (packets)
        ++*packets;
    return DROPPED >> verdict & 1;
}

#define TAGS_MAX 2 /* At most this many VLAN tags are skipped. */

/* This is the part of a VLAN tag that follows its TPID. */
struct vlan_tag {
    __be16 control;
    __be16 type; /* This is the EtherType of what follows. */
};

/*
 * Skip the VLAN tags and return the IP header, or NULL if the frame is not IP. `type` receives the address of the last
 * EtherType.
 */
static __always_inline void *find_ip(void *frame, void *end, __be16 **type) {
    struct ethhdr *eth = frame;
    struct vlan_tag *tag = (void *)(eth + 1);

    if ((void *)tag > end)
        return NULL;
    *type = &eth->h_proto;
    for (int tags = 0; tags < TAGS_MAX; tags++) {
        if (**type != bpf_htons(ETH_P_8021Q) && **type != bpf_htons(ETH_P_8021AD))
            break;
        if ((void *)(tag + 1) > end)
            return NULL;
        *type = &tag->type;
        tag++;
    }
    return **type == bpf_htons(ETH_P_IP) || **type == bpf_htons(ETH_P_IPV6) ? tag : NULL;
}

/* These are the fields that the programs need from an IP header of either version. */
struct header {
    union address source, destination;
    __u32 length;       /* This is the length of the header. */
    __u32 total_length; /* This is the length of the packet, including the header. */
    __u8 version, protocol, ttl, ecn;
};

/*
 * Parse an IPv4 header. Only packets in the form that gale sends count as tunnel packets, so `protocol` is set to 0 for
 * a fragment or a header with options.
 */
static __always_inline bool parse_ip4(struct iphdr *ip, void *end, struct header *header) {
    if ((void *)(ip + 1) > end || ip->version != 4)
        return false;
    *header = (struct header){
        .source = address4(ip->saddr),
        .destination = address4(ip->daddr),
        .length = sizeof(*ip),
        .total_length = bpf_ntohs(ip->tot_len),
        .version = 4,
        .protocol = ip->ihl == 5 && !(ip->frag_off & bpf_htons(0x3fff)) ? ip->protocol : 0,
        .ttl = ip->ttl,
        .ecn = ip->tos & 3,
    };
    return true;
}

/* Parse an IPv6 header. Extension headers are not skipped. */
static __always_inline bool parse_ip6(struct ipv6hdr *ip, void *end, struct header *header) {
    if ((void *)(ip + 1) > end || ip->version != 6)
        return false;
    *header = (struct header){
        .source = *(union address *)&ip->saddr,
        .destination = *(union address *)&ip->daddr,
        .length = sizeof(*ip),
        .total_length = sizeof(*ip) + bpf_ntohs(ip->payload_len),
        .version = 6,
        .protocol = ip->nexthdr,
        .ttl = ip->hop_limit,
        .ecn = ip->flow_lbl[0] >> 4 & 3,
    };
    return true;
}

/* Parse an IP header, and return false if it is truncated or has the wrong version. */
static __always_inline bool parse_ip(void *ip, void *end, bool version6, struct header *header) {
    return version6 ? parse_ip6(ip, end, header) : parse_ip4(ip, end, header);
}

/*
 * Return true if the checksum of an outer IPv4 header is correct. The kernel cannot check it, because it never sees
 * that header.
 */
static __always_inline bool checksum_is_valid(const struct iphdr *ip) {
    const __u32 *words = (const void *)ip;
    __u64 sum = 0;

    for (int word = 0; word < 5; word++)
        sum += words[word];
    return csum_fold(sum) == 0xffff;
}

#define ECN_NONE 0
#define ECN_CONGESTED 3

/* Set the ECN field of a header to "congestion experienced". */
static __always_inline void mark_congested(void *ip, const struct header *header) {
    __u16 *start = ip; /* In both versions, the ECN bits are in the first 16 bits. */
    __u16 before = *start;

    *start |= header->version == 4 ? bpf_htons(ECN_CONGESTED) : bpf_htons(ECN_CONGESTED << 4);
    if (header->version == 4)
        ((struct iphdr *)ip)->check = csum_apply(((struct iphdr *)ip)->check, csum_change16(before, *start));
}

/*
 * Copy the Ethernet header and its tags so that they end where the inner packet begins. `length` must be a compile-time
 * constant.
 */
static __always_inline void move_link_header(void *frame, void *inside, const int length) {
    __u16 *from = frame, *to = inside - length;

    for (int word = length / 2 - 1; word >= 0; word--)
        to[word] = from[word];
}

/* Return true if a load balancer sends tunnel packets from this address. */
static __always_inline bool is_load_balancer(union address *source) {
    if (load_balancers.lookup(source))
        return true;

    struct prefix key = {.bits = 128};

    __builtin_memcpy(key.words, source, sizeof(key.words));
    return tunnel_sources.lookup(&key);
}

/*
 * Check a tunnel packet, copy its congestion mark inwards, and return DECAPSULATED if the outer header may be removed.
 * `length` counts all bytes from that header on, including any that are not directly readable.
 */
static __always_inline enum verdict check_tunnel(void *ip, void *end, __u64 length, bool version6,
                                                 struct header *outer) {
    struct header inner;

    if (!parse_ip(ip, end, version6, outer) || (outer->protocol != IPPROTO_IPIP && outer->protocol != IPPROTO_IPV6))
        return UNTOUCHED;
    if (!own_addresses.lookup(&outer->destination))
        return NOT_THIS_NODE;
    if (!is_load_balancer(&outer->source))
        return NOT_A_LOAD_BALANCER;

    void *inside = outer->version == 6 ? ip + sizeof(struct ipv6hdr) : ip + sizeof(struct iphdr);

    if (!parse_ip(inside, end, outer->protocol == IPPROTO_IPV6, &inner))
        return MALFORMED;
    if (!segments.lookup(&inner.destination))
        return NOT_SERVED;
    if (outer->total_length > length || outer->total_length < outer->length + inner.total_length ||
        (outer->version == 4 && !checksum_is_valid(ip)))
        return MALFORMED;
    if (!outer->ttl || !inner.ttl)
        return TTL_EXPIRED;
    if (outer->ecn == ECN_CONGESTED) {
        if (inner.ecn == ECN_NONE)
            return CONGESTED;
        mark_congested(inside, &inner);
    }
    return DECAPSULATED;
}

/* These are bpf_xdp_load_bytes() and bpf_xdp_store_bytes(), which BCC 0.26 may not know. */
static long (*frame_load)(void *ctx, __u32 offset, void *to, __u64 size) = (void *)189;
static long (*frame_store)(void *ctx, __u32 offset, void *from, __u64 size) = (void *)190;

#define FRAME_MAX 16384 /* This is more than a jumbo frame. */

/*
 * Drop the first bytes of a frame by copying the rest over them. The kernel refuses to move the start of a frame that
 * has no headroom, even forwards.
 */
enum verdict copy_to_front(struct call call) {
    const __u32 *dropped = call.values;
    __u8 piece[256] = {};

    for (__u64 at = 0; dropped && at < FRAME_MAX; at += sizeof(piece)) {
        long left = bpf_xdp_get_buff_len(call.ctx) - *dropped - at;
        __u64 size = bounded_size(left, sizeof(piece));

        if (left <= 0)
            return bpf_xdp_adjust_tail(call.ctx, -*dropped) ? MALFORMED : NO_HEADROOM;
        if (frame_load(call.ctx, at + *dropped, piece, size) || frame_store(call.ctx, at, piece, size))
            break;
    }
    return MALFORMED;
}

/* Remove the outer header from a frame in XDP, if it is a valid tunnel packet. */
static __always_inline enum verdict decapsulate(struct xdp_md *ctx) {
    void *frame = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
    struct header outer;
    __be16 *type;
    void *ip = find_ip(frame, end, &type);

    if (!ip)
        return UNTOUCHED;

    enum verdict verdict = check_tunnel(ip, end, end - ip, *type == bpf_htons(ETH_P_IPV6), &outer);

    if (verdict != DECAPSULATED)
        return verdict;

    bool inner6 = outer.protocol == IPPROTO_IPV6;
    __u32 start = ip - frame;
    void *inside = outer.version == 6 ? ip + sizeof(struct ipv6hdr) : ip + sizeof(struct iphdr);

    if (inside > end)
        return MALFORMED;
    *type = inner6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP);
    if (start == sizeof(struct ethhdr))
        move_link_header(frame, inside, sizeof(struct ethhdr));
    else if (start == sizeof(struct ethhdr) + sizeof(struct vlan_tag))
        move_link_header(frame, inside, sizeof(struct ethhdr) + sizeof(struct vlan_tag));
    else
        move_link_header(frame, inside, sizeof(struct ethhdr) + 2 * sizeof(struct vlan_tag));
    return bpf_xdp_adjust_head(ctx, outer.length) ? CALL_ON(copy_to_front, ctx, &outer.length) : DECAPSULATED;
}

/* This is the XDP program for Ethernet interfaces. */
int gale_decap(struct xdp_md *ctx) {
    enum verdict verdict = decapsulate(ctx);

    return verdict != UNTOUCHED && count(verdict) ? XDP_DROP : XDP_PASS;
}

#define HEADERS 80 /* This is the size of two IPv6 headers. */

/*
 * Remove the outer header on an interface without Ethernet. A packet that the kernel has merged (GRO) keeps its segment
 * size.
 */
static __always_inline enum verdict decapsulate_tc(struct __sk_buff *skb) {
    struct header outer;

    if (skb->protocol != bpf_htons(ETH_P_IP) && skb->protocol != bpf_htons(ETH_P_IPV6))
        return UNTOUCHED;
    if (skb->data_end - skb->data < HEADERS)
        bpf_skb_pull_data(skb, skb->len < HEADERS ? skb->len : HEADERS);

    enum verdict verdict = check_tunnel((void *)(long)skb->data, (void *)(long)skb->data_end, skb->len,
                                        skb->protocol == bpf_htons(ETH_P_IPV6), &outer);

    if (verdict != DECAPSULATED)
        return verdict;

    bool inner6 = outer.protocol == IPPROTO_IPV6;
    /* This many bytes remain to be removed, because bpf_skb_change_proto() handles the difference in header size. */
    int length = inner6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);

    /* Before Linux 6.4, this is the only way to tell the kernel that the IP version changes. */
    if ((outer.version == 6) != inner6 &&
        bpf_skb_change_proto(skb, inner6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP), 0))
        return MALFORMED;
    return bpf_skb_adjust_room(skb, -length, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO) ? MALFORMED : DECAPSULATED;
}

/* This is the TC program for interfaces without Ethernet. */
int gale_decap_tc(struct __sk_buff *skb) {
    enum verdict verdict = decapsulate_tc(skb);

    return verdict != UNTOUCHED && count(verdict) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

#define HEADER_MAX 60 /* A TCP header has at most 15 words. */
#define OPTION_END 0
#define OPTION_NOP 1
#define OPTION_MSS 2
#define OPTION_MSS_LENGTH 4

#define OPTIONS_MAX (HEADER_MAX - sizeof(struct tcphdr))

/* This is a TCP header of `length` bytes, with a cursor `at` on one of its options. */
struct options {
    __u8 bytes[HEADER_MAX];
    __u16 length, at;
    __be16 mss; /* This is the MSS once the cursor has reached that option, and 0 before. */
};

/* Move the cursor to the next option. Return false at the MSS option and at the end. */
long skip_option(struct options *options) {
    if (!options)
        return false;

    __u64 at = options->at;

    if (at > HEADER_MAX - OPTION_MSS_LENGTH || at + OPTION_MSS_LENGTH > options->length)
        return false;

    const __u8 *option = options->bytes + at;

    if (option[0] == OPTION_MSS && option[1] == OPTION_MSS_LENGTH)
        options->mss = option[2] | option[3] << 8;
    if (option[0] == OPTION_MSS || option[0] == OPTION_END || (option[0] != OPTION_NOP && option[1] < 2))
        return false;
    options->at += option[0] == OPTION_NOP ? 1 : option[1];
    return true;
}

/*
 * Lower the MSS option of a service's SYN or SYN/ACK. The packet is changed through helpers, for two reasons. They know
 * whether its bytes are shared with a socket that may have to retransmit them. They also know whether its checksum is
 * complete, or is only the pseudo header's sum for the NIC to finish (CHECKSUM_PARTIAL), which does not cover options.
 */
static __always_inline enum verdict clamp(struct __sk_buff *skb) {
    void *frame = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
    struct header header;
    __be16 *type;
    void *ip = find_ip(frame, end, &type);

    if (!ip || !parse_ip(ip, end, *type == bpf_htons(ETH_P_IPV6), &header) || header.protocol != IPPROTO_TCP)
        return UNTOUCHED;

    struct tcphdr *tcp = header.version == 6 ? ip + sizeof(struct ipv6hdr) : ip + sizeof(struct iphdr);

    if ((void *)(tcp + 1) > end || !tcp->syn)
        return UNTOUCHED;

    __u32 *max_mss = segments.lookup(&header.source);
    __u64 start = (void *)tcp - frame, length = tcp->doff * 4;
    struct options options = {.length = length, .at = sizeof(*tcp)};

    /*
     * Each bound has to be checked on this very register. LLVM would compare a derived value, and the verifier would
     * learn nothing about the length.
     */
    asm volatile("" : "+r"(length));
    if (!max_mss || !*max_mss || length > HEADER_MAX)
        return UNTOUCHED;
    asm volatile("" : "+r"(length));
    if (length < sizeof(*tcp) || bpf_skb_load_bytes(skb, start, options.bytes, length))
        return UNTOUCHED;
#pragma unroll
    for (__u32 option = 0; option < OPTIONS_MAX; option++)
        if (!CALL(skip_option, &options))
            break;

    __u64 at = options.at + 2;
    __be16 from = options.mss, to = bpf_htons(*max_mss);

    if (bpf_ntohs(from) <= *max_mss || bpf_skb_store_bytes(skb, start + at, &to, sizeof(to), 0))
        return UNTOUCHED;
    /* A 16-bit value at an odd offset enters the checksum with its bytes swapped. */
    if (at & 1) {
        from = __builtin_bswap16(from);
        to = __builtin_bswap16(to);
    }
    bpf_l4_csum_replace(skb, start + __builtin_offsetof(struct tcphdr, check), from, to, sizeof(to));
    return CLAMPED;
}

/* This is the TC program that clamps the MSS. It passes every packet on to the next TCX program or filter. */
int gale_clamp(struct __sk_buff *skb) {
    enum verdict verdict = clamp(skb);

    if (verdict != UNTOUCHED)
        count(verdict);
    return TC_ACT_UNSPEC;
}
