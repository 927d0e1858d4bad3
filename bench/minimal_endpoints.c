// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Both ends of TCP connections, for bench/minimal_endpoints.py, at the TC hook where frames arrive: whoever hears
 * something says something back, for ever. An end remembers nothing. What it says next follows from what it heard: its
 * sequence number is the other's acknowledgement, its acknowledgement what it heard and no more. So a segment that is
 * sent again is answered again, and a proxy between the two finds TCP that it can talk to.
 *
 * The node answers a SYN; the client's SYNs come from outside, and it begins to speak when they are answered.
 *
 * OURS: which port is ours, dest or source; PORT: its number, in network byte order.
 * CLOSES: this client closes after the first answer, and the next address opens a connection.
 */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

#define SAID 64 /* bytes, all zero, so that they change no checksum */
#define FIRST_SEQUENCE 1
#define WINDOW 0xffff

enum { FIN = 1, SYN = 2, PSH = 8, ACK = 16 };
#define FLAGS_AT 13

struct segment {
    __u16 unused; /* what follows Ethernet's header is aligned */
    struct ethhdr eth;
    struct iphdr ip;
    struct tcphdr tcp;
    __u8 said[SAID];
};

struct pseudo {
    __be32 source, destination, protocol_length;
};

#define FRAME_BYTES(said) (sizeof(struct segment) - sizeof(__u16) - SAID + (said))

BPF_PERCPU_ARRAY(bench_heard, __u64, 1);

static __always_inline __u16 folded(__u64 sum) {
    sum = (sum & 0xffffffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    return ~sum;
}

/* Makes the frame this segment. */
static __always_inline long put(struct __sk_buff *skb, struct segment *it, __u8 flags) {
    __u32 said = flags & PSH ? SAID : 0;
    struct pseudo pseudo = {
        .source = it->ip.saddr,
        .destination = it->ip.daddr,
        .protocol_length = bpf_htonl(IPPROTO_TCP << 16 | (sizeof(it->tcp) + said)),
    };
    __s64 sum = bpf_csum_diff(0, 0, (__be32 *)&pseudo, sizeof(pseudo), 0);

    ((__u8 *)&it->tcp)[FLAGS_AT] = flags;
    it->ip.tot_len = bpf_htons(sizeof(it->ip) + sizeof(it->tcp) + said);
    it->ip.check = it->tcp.check = 0;
    it->ip.check = folded(bpf_csum_diff(0, 0, (__be32 *)&it->ip, sizeof(it->ip), 0));
    it->tcp.check = folded(bpf_csum_diff(0, 0, (__be32 *)&it->tcp, sizeof(it->tcp), sum));
    return bpf_skb_change_tail(skb, FRAME_BYTES(said), 0) ||
           bpf_skb_store_bytes(skb, 0, &it->eth, FRAME_BYTES(said), 0);
}

static __always_inline int say(struct __sk_buff *skb, struct segment *it, __u8 flags) {
    return put(skb, it, flags) ? TC_ACT_SHOT : bpf_redirect(skb->ifindex, 0);
}

int bench_talk(struct __sk_buff *skb) {
    struct segment answer = {};
    struct ethhdr *eth = (void *)(long)skb->data;
    struct iphdr *ip = (void *)(eth + 1);
    struct tcphdr *tcp = (void *)(ip + 1);
    __u32 zero = 0;

    if ((void *)(tcp + 1) > (void *)(long)skb->data_end)
        return TC_ACT_OK;
    if (eth->h_proto != bpf_htons(ETH_P_IP) || ip->ihl != 5 || ip->protocol != IPPROTO_TCP || tcp->OURS != PORT)
        return TC_ACT_OK;

    __u32 heard = bpf_ntohs(ip->tot_len) - sizeof(*ip) - 4 * tcp->doff;
    __u32 opening = tcp->syn && !tcp->ack;

    if (tcp->rst || !(tcp->syn || tcp->fin || heard))
        return TC_ACT_SHOT;

    __builtin_memcpy(answer.eth.h_dest, eth->h_source, ETH_ALEN);
    __builtin_memcpy(answer.eth.h_source, eth->h_dest, ETH_ALEN);
    answer.eth.h_proto = eth->h_proto;
    answer.ip.version = 4;
    answer.ip.ihl = 5;
    answer.ip.ttl = 64;
    answer.ip.protocol = IPPROTO_TCP;
    answer.ip.saddr = ip->daddr;
    answer.ip.daddr = ip->saddr;
    answer.tcp.source = tcp->dest;
    answer.tcp.dest = tcp->source;
    answer.tcp.seq = opening ? bpf_htonl(FIRST_SEQUENCE) : tcp->ack_seq;
    answer.tcp.ack_seq = bpf_htonl(bpf_ntohl(tcp->seq) + heard + tcp->syn + tcp->fin);
    answer.tcp.doff = 5;
    answer.tcp.window = bpf_htons(WINDOW);

    __u64 *count = bench_heard.lookup(&zero);

    if (count && heard)
        (*count)++;
    if (opening)
        return say(skb, &answer, SYN | ACK);
    if (CLOSES && tcp->fin) {
        if (!put(skb, &answer, ACK))
            bpf_clone_redirect(skb, skb->ifindex, 0);
        answer.ip.saddr = bpf_htonl(bpf_ntohl(answer.ip.saddr) + 1);
        answer.tcp.ack_seq = 0;
        return say(skb, &answer, SYN);
    }
    if (tcp->fin || (CLOSES && heard))
        return say(skb, &answer, FIN | ACK);
    return say(skb, &answer, PSH | ACK);
}
