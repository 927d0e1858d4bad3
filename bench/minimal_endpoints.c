// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Plays either end of TCP connections at the TC ingress hook, for bench/minimal_endpoints.py. An end replies to every
 * segment that carries data, so a connection exchanges requests and responses forever.
 *
 * It keeps no state, and derives each reply from the received segment alone: the reply's sequence number is the
 * received acknowledgement number, and it acknowledges exactly what was received. So a retransmitted segment gets the
 * same reply again, and a proxy between the two ends sees valid TCP.
 *
 * The server replies to a SYN. The client's first SYNs are sent from user space, and it sends its first request when
 * the SYN-ACK arrives.
 *
 * PORT_FIELD is the field of the TCP header that has the service's port: dest on the server, and source on the client.
 * PORT is that port, in network byte order. With CLOSES, the client closes each connection after the first response,
 * and opens a new one from the next address. If REQUEST_BYTES is not 0, the payload is that many bytes from the map
 * `bench_request`, whose 16-bit words add up to REQUEST_SUM.
 */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

#define PAYLOAD_BYTES 64 /* They are all zero, so that they change no checksum. */
#define FIRST_SEQUENCE 1
#define WINDOW 0xffff

enum { FIN = 1, SYN = 2, PSH = 8, ACK = 16 };
#define FLAGS_AT 13

struct segment {
    __u16 unused; /* This aligns the headers after the Ethernet header. */
    struct ethhdr eth;
    struct iphdr ip;
    struct tcphdr tcp;
    __u8 payload[PAYLOAD_BYTES];
};

struct pseudo {
    __be32 source, destination, protocol_length;
};

#define FRAME_BYTES(payload) (sizeof(struct segment) - sizeof(__u16) - PAYLOAD_BYTES + (payload))

struct request {
    __u8 bytes[1400];
};

BPF_PERCPU_ARRAY(bench_received, __u64, 1);
BPF_ARRAY(bench_request, struct request, 1);

static __always_inline __u16 folded(__u64 sum) {
    sum = (sum & 0xffffffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    return ~sum;
}

/* Overwrite the frame with this segment, after filling in its flags, length and checksums. */
static __always_inline long write_segment(struct __sk_buff *skb, struct segment *segment, __u8 flags) {
    __u32 payload = flags & PSH ? REQUEST_BYTES ?: PAYLOAD_BYTES : 0, zero = 0;
    struct pseudo pseudo = {
        .source = segment->ip.saddr,
        .destination = segment->ip.daddr,
        .protocol_length = bpf_htonl(IPPROTO_TCP << 16 | (sizeof(segment->tcp) + payload)),
    };
    __s64 sum = bpf_csum_diff(0, 0, (__be32 *)&pseudo, sizeof(pseudo), payload ? REQUEST_SUM : 0);

    ((__u8 *)&segment->tcp)[FLAGS_AT] = flags;
    segment->ip.tot_len = bpf_htons(sizeof(segment->ip) + sizeof(segment->tcp) + payload);
    segment->ip.check = segment->tcp.check = 0;
    segment->ip.check = folded(bpf_csum_diff(0, 0, (__be32 *)&segment->ip, sizeof(segment->ip), 0));
    segment->tcp.check = folded(bpf_csum_diff(0, 0, (__be32 *)&segment->tcp, sizeof(segment->tcp), sum));
    if (bpf_skb_change_tail(skb, FRAME_BYTES(payload), 0) ||
        bpf_skb_store_bytes(skb, 0, &segment->eth, FRAME_BYTES(REQUEST_BYTES ? 0 : payload), 0))
        return -1;
    if (!REQUEST_BYTES || !payload)
        return 0;

    struct request *request = bench_request.lookup(&zero);

    return !request || bpf_skb_store_bytes(skb, FRAME_BYTES(0), request->bytes, REQUEST_BYTES, 0);
}

static __always_inline int send_segment(struct __sk_buff *skb, struct segment *segment, __u8 flags) {
    return write_segment(skb, segment, flags) ? TC_ACT_SHOT : bpf_redirect(skb->ifindex, 0);
}

int bench_endpoint(struct __sk_buff *skb) {
    struct segment reply = {};
    struct ethhdr *eth = (void *)(long)skb->data;
    struct iphdr *ip = (void *)(eth + 1);
    struct tcphdr *tcp = (void *)(ip + 1);
    __u32 zero = 0;

    if ((void *)(tcp + 1) > (void *)(long)skb->data_end)
        return TC_ACT_OK;
    if (eth->h_proto != bpf_htons(ETH_P_IP) || ip->ihl != 5 || ip->protocol != IPPROTO_TCP || tcp->PORT_FIELD != PORT)
        return TC_ACT_OK;

    __u32 received = bpf_ntohs(ip->tot_len) - sizeof(*ip) - 4 * tcp->doff;
    __u32 is_syn = tcp->syn && !tcp->ack;

    if (tcp->rst || !(tcp->syn || tcp->fin || received))
        return TC_ACT_SHOT;

    __builtin_memcpy(reply.eth.h_dest, eth->h_source, ETH_ALEN);
    __builtin_memcpy(reply.eth.h_source, eth->h_dest, ETH_ALEN);
    reply.eth.h_proto = eth->h_proto;
    reply.ip.version = 4;
    reply.ip.ihl = 5;
    reply.ip.ttl = 64;
    reply.ip.protocol = IPPROTO_TCP;
    reply.ip.saddr = ip->daddr;
    reply.ip.daddr = ip->saddr;
    reply.tcp.source = tcp->dest;
    reply.tcp.dest = tcp->source;
    reply.tcp.seq = is_syn ? bpf_htonl(FIRST_SEQUENCE) : tcp->ack_seq;
    reply.tcp.ack_seq = bpf_htonl(bpf_ntohl(tcp->seq) + received + tcp->syn + tcp->fin);
    reply.tcp.doff = 5;
    reply.tcp.window = bpf_htons(WINDOW);

    __u64 *count = bench_received.lookup(&zero);

    if (count && received)
        (*count)++;
    if (is_syn)
        return send_segment(skb, &reply, SYN | ACK);
    if (CLOSES && tcp->fin) {
        if (!write_segment(skb, &reply, ACK))
            bpf_clone_redirect(skb, skb->ifindex, 0);
        reply.ip.saddr = bpf_htonl(bpf_ntohl(reply.ip.saddr) + 1);
        reply.tcp.ack_seq = 0;
        return send_segment(skb, &reply, SYN);
    }
    if (tcp->fin || (CLOSES && received))
        return send_segment(skb, &reply, FIN | ACK);
    return send_segment(skb, &reply, PSH | ACK);
}
