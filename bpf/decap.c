// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * What a node needs for mode l3, in place of the kernel's ipip and sit modules: two programs, and no more than they
 * must do. gale-node attaches them and fills the maps.
 *
 * gale_decap (XDP, on the interface that tunnels arrive at) takes the outer header off a packet that a load balancer
 * sent to this node, and leaves the packet inside to this machine's kernel, which has the service's address. Both
 * headers may be IPv4 or IPv6. A packet is touched only if all four hold; everything else passes as it came:
 *
 *   1. it is IP in IP, whole, and its outer header has no options;
 *   2. its outer destination is an address of this node: a flooded frame of somebody else's is not taken;
 *   3. its outer source is a load balancer: who forges clients' addresses must at least forge one of these;
 *   4. its inner destination is a service that this node serves: nothing else gets in by the tunnel.
 *
 * Congestion that a router marked on the outer header is carried to the inner one (RFC 6040). VLAN tags stay.
 *
 * gale_decap_tc does the same by TC, for interfaces without Ethernet (WireGuard): XDP would take the start of a packet
 * for an Ethernet header there.
 *
 * gale_clamp (TC, on the interfaces that answers leave by) lowers the largest segment (MSS) that the node announces to
 * clients to what fits the tunnel, so that a packet too big for it is an exception. It looks at SYN and SYN/ACK only.
 */
/* What the kernel is told. It lends its helpers to "GPL", and has no word for "Apache-2.0 OR GPL-2.0-only". */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include "address.h"
#include "csum.h"
#include "functions.h"

/* As in verdict.h; gale/linux/bpf/headers.py reads this list too. Packets that are neither tunnelled nor clamped
 * do not count: most of a node's are not. */
#define DECAP_VERDICTS(VERDICT)                                                                                        \
    VERDICT(DECAPSULATED, PASS, "the packet in a load balancer's tunnel, to this machine's kernel")                    \
    VERDICT(CLAMPED, PASS, "SYN or SYN/ACK of a service: announces a segment that fits the tunnel")                    \
    VERDICT(NOT_THIS_NODE, PASS, "IP in IP, but its outer destination is not this node's address")                     \
    VERDICT(NOT_A_LOAD_BALANCER, PASS, "IP in IP to this node, but its outer source is not a load balancer")           \
    VERDICT(NOT_SERVED, PASS, "in a load balancer's tunnel, but for no service of this node")                          \
    VERDICT(MALFORMED, DROP, "in a load balancer's tunnel, but lengths, version or checksum do not fit")               \
    VERDICT(TTL_EXPIRED, DROP, "in a load balancer's tunnel, but no time to live is left inside or outside")           \
    VERDICT(CONGESTED, DROP, "congestion was marked on the tunnel of a packet whose sender could not be told")

enum verdict {
#define NAME(name, action, meaning) name,
    DECAP_VERDICTS(NAME)
#undef NAME
        VERDICT_COUNT,
    UNTOUCHED = VERDICT_COUNT, /* does not count */
};

enum action { PASS, DROP };
#define IF_DROP(name, act, meaning) | ((__u32)((act) == DROP) << (name))
enum { DROPPED = 0 DECAP_VERDICTS(IF_DROP) };
_Static_assert(VERDICT_COUNT < 32, "a set of verdicts is 32 bits");

/* Written by gale-node. The key of each is an address of 16 bytes: address.h. */
BPF_HASH(load_balancers, union address, __u32, 64); /* their private addresses */
BPF_HASH(own_addresses, union address, __u32, 64);  /* this node's, which load balancers tunnel to */
BPF_HASH(segments, union address, __u32, 1024);     /* a service of mode l3 -> the largest segment; 0: any */

/* Written here. */
BPF_PERCPU_ARRAY(decap_verdicts, __u64, VERDICT_COUNT);

static __always_inline int count(enum verdict verdict) {
    __u32 index = verdict;
    __u64 *packets = decap_verdicts.lookup(&index);

    if (packets)
        ++*packets;
    return DROPPED >> verdict & 1;
}

#define TAGS_MAX 2

struct vlan_tag {
    __be16 control;
    __be16 type; /* of what follows */
};

/* Steps over VLAN tags; NULL if what follows them is not IP. */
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

/* What the programs ask of an IP header, of either version. */
struct header {
    union address source, destination;
    __u32 length;       /* of this header */
    __u32 total_length; /* length of the packet */
    __u8 version, protocol, ttl, ecn;
};

/* Only what has the shape that gale sends is a tunnel, so options and fragments are not parsed: `protocol` is 0 then.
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

static __always_inline bool parse_ip(void *ip, void *end, bool version6, struct header *header) {
    return version6 ? parse_ip6(ip, end, header) : parse_ip4(ip, end, header);
}

/* The kernel, which would check it, does not see this header any more. */
static __always_inline bool checksum_is_valid(const struct iphdr *ip) {
    const __u32 *words = (const void *)ip;
    __u64 sum = 0;

    for (int word = 0; word < 5; word++)
        sum += words[word];
    return csum_fold(sum) == 0xffff;
}

#define ECN_NONE 0
#define ECN_CONGESTED 3

static __always_inline void mark_congested(void *ip, const struct header *header) {
    __u16 *start = ip; /* of both headers: version, then the byte with ECN or the half of it */
    __u16 before = *start;

    *start |= header->version == 4 ? bpf_htons(ECN_CONGESTED) : bpf_htons(ECN_CONGESTED << 4);
    if (header->version == 4)
        ((struct iphdr *)ip)->check = csum_apply(((struct iphdr *)ip)->check, csum_change16(before, *start));
}

/* Moves the Ethernet header with its tags to the packet inside. `length` is known when this is compiled. */
static __always_inline void move_link_header(void *frame, void *inside, const int length) {
    __u16 *from = frame, *to = inside - length;

    for (int word = length / 2 - 1; word >= 0; word--)
        to[word] = from[word];
}

/* DECAPSULATED if the outer header may be taken off. `length`: of all from that header on, readable or not. */
static __always_inline enum verdict check_tunnel(void *ip, void *end, __u64 length, bool version6,
                                                 struct header *outer) {
    struct header inner;

    if (!parse_ip(ip, end, version6, outer) || (outer->protocol != IPPROTO_IPIP && outer->protocol != IPPROTO_IPV6))
        return UNTOUCHED;
    if (!own_addresses.lookup(&outer->destination))
        return NOT_THIS_NODE;
    if (!load_balancers.lookup(&outer->source))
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
    return bpf_xdp_adjust_head(ctx, outer.length) ? MALFORMED : DECAPSULATED;
}

int gale_decap(struct xdp_md *ctx) {
    enum verdict verdict = decapsulate(ctx);

    return verdict != UNTOUCHED && count(verdict) ? XDP_DROP : XDP_PASS;
}

#define HEADERS 80 /* two of IPv6 */

/* A packet that the kernel has merged keeps the size of its segments. */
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
    /* What remains to be taken off: the other helper gives or takes the difference between the two headers. */
    int length = inner6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);

    /* Before Linux 6.4, this is how the kernel is told that the IP version changes. */
    if ((outer.version == 6) != inner6 &&
        bpf_skb_change_proto(skb, inner6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP), 0))
        return MALFORMED;
    return bpf_skb_adjust_room(skb, -length, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO) ? MALFORMED : DECAPSULATED;
}

int gale_decap_tc(struct __sk_buff *skb) {
    enum verdict verdict = decapsulate_tc(skb);

    return verdict != UNTOUCHED && count(verdict) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

#define HEADER_MAX 60 /* of TCP: 15 words */
#define OPTION_END 0
#define OPTION_NOP 1
#define OPTION_MSS 2
#define OPTION_MSS_LENGTH 4

#define OPTIONS_MAX (HEADER_MAX - sizeof(struct tcphdr))

/* A TCP header of `length` bytes, and the option that is looked at. */
struct options {
    __u8 bytes[HEADER_MAX];
    __u16 length, at;
    __be16 mss; /* the largest segment, if that is the option; else 0 */
};

/* Goes to the next option. False at the largest segment, and at the end. */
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
 * Written through helpers: they know whether the packet's bytes are shared with the socket that may have to send them
 * again, and whether its checksum is whole, or the pseudo header's sum to be completed by the network card
 * (CHECKSUM_PARTIAL), which has no options in it.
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

    /* Each bound by itself, of this very register: LLVM would compare another number, and the verifier not know. */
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
    /* A word that begins at an odd byte is in the sum with its bytes swapped. */
    if (at & 1) {
        from = __builtin_bswap16(from);
        to = __builtin_bswap16(to);
    }
    bpf_l4_csum_replace(skb, start + __builtin_offsetof(struct tcphdr, check), from, to, sizeof(to));
    return CLAMPED;
}

int gale_clamp(struct __sk_buff *skb) {
    enum verdict verdict = clamp(skb);

    if (verdict != UNTOUCHED)
        count(verdict);
    return TC_ACT_UNSPEC;
}
