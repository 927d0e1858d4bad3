// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file writes a segment into a frame. For UDP, a segment is a datagram. */
#define FRAME_MIN 60
#define WINDOW_SCALE 7
#define WINDOW 0x8000 /* With its scale, this is 4 MiB. */
#define SYN_OPTIONS 8
#define DONT_FRAGMENT 0x4000
#define TTL 64

static __always_inline bool resize(struct xdp_md *ctx, int wanted) {
    int growth = wanted - (int)(ctx->data_end - ctx->data);

    return !growth || !bpf_xdp_adjust_tail(ctx, growth);
}

/* Write the IP header for `length` bytes of TCP or UDP, and return its end, or NULL if the frame is too short. */
static __always_inline void *write_ip(struct ethernet *ethernet, void *frame_end, const struct route *route,
                                      const struct end *end, __u16 length) {
    __u8 protocol = route->is_udp ? PROTOCOL_UDP : PROTOCOL_TCP;
    struct ipv4 *ipv4 = (void *)(ethernet + 1);
    struct ipv6 *ipv6 = (void *)(ethernet + 1);

    if ((void *)(ipv6 + 1) > frame_end)
        return NULL;
    if (route->is_ipv6) {
        ethernet->type = TYPE_IPV6;
        *ipv6 = (struct ipv6){bpf_htonl(6 << 28), bpf_htons(length), protocol, TTL, end->local, end->remote};
        return ipv6 + 1;
    }
    ethernet->type = TYPE_IPV4;
    *ipv4 = (struct ipv4){
        .version = 0x45,
        .length = bpf_htons(sizeof(*ipv4) + length),
        .id = bpf_htons(end->seq / MSS), /* GRO merges only segments whose IDs count up. */
        .fragment = bpf_htons(DONT_FRAGMENT),
        .ttl = TTL,
        .protocol = protocol,
        .source = end->local.words[3],
        .destination = end->remote.words[3],
    };
    ipv4->checksum = ~fold(sum_of(ipv4, sizeof(*ipv4)));
    return ipv4 + 1;
}

/* Write a UDP header. `sum` is that of the payload. */
static __always_inline bool write_udp(struct udp *udp, void *frame_end, const struct end *end, __u16 length,
                                      __u64 sum) {
    if ((void *)(udp + 1) > frame_end)
        return false;
    *udp = (struct udp){end->local_port, end->remote_port, bpf_htons(length)};
    udp->checksum = ~fold(sum + pseudo_header_sum(end, PROTOCOL_UDP, length) + sum_of(udp, sizeof(*udp)));
    if (!udp->checksum)
        udp->checksum = 0xffff;
    return true;
}

/* Write a TCP header. `sum` is that of the payload. */
static __always_inline bool write_tcp(struct tcp *tcp, void *frame_end, const struct segment *segment, __u16 length,
                                      __u64 sum) {
    const struct end *end = &segment->end;
    __u32 *options = (void *)(tcp + 1);

    if ((void *)options > frame_end)
        return false;
    *tcp = (struct tcp){
        .source_port = end->local_port,
        .destination_port = end->remote_port,
        .seq = bpf_htonl(end->seq),
        .ack = bpf_htonl(end->ack),
        .offset = (__u16)(length - segment->payload) / 4u << 4,
        .flags = segment->flags,
        .window = bpf_htons(WINDOW),
    };
    if (segment->flags & SYN) {
        if ((void *)options + SYN_OPTIONS > frame_end)
            return false;
        options[0] = bpf_htonl(OPTION_MSS | MSS);
        options[1] = bpf_htonl(OPTION_WINDOW_SCALE | WINDOW_SCALE);
        sum += sum_of(options, SYN_OPTIONS);
    }
    tcp->checksum = ~fold(sum + pseudo_header_sum(end, PROTOCOL_TCP, length) + sum_of(tcp, sizeof(*tcp)));
    return true;
}

/* Overwrite a frame with a segment, and return the action that sends it to the load balancer. */
static __always_inline int send_segment(struct xdp_md *ctx, struct state *state, const struct segment *segment) {
    const struct route *route = &state->route;
    const struct pattern *pattern = the_pattern();
    __u8 first = segment->end.seq;
    __u64 payload = segment->payload;
    __u32 header = route->is_udp ? sizeof(struct udp) : sizeof(struct tcp) + (segment->flags & SYN ? SYN_OPTIONS : 0);
    __u32 headers = sizeof(struct ethernet) + (route->is_ipv6 ? sizeof(struct ipv6) : sizeof(struct ipv4)) + header;

    if (!pattern || !resize(ctx, headers + payload < FRAME_MIN ? FRAME_MIN : headers + payload)) {
        enqueue(state, segment); /* The next frame may have a larger buffer. */
        return XDP_DROP;
    }
    asm volatile("" : "+r"(payload));
    if (payload > MSS)
        return XDP_DROP;
    asm volatile("" : "+r"(payload));
    if (payload > 0)
        bpf_xdp_store_bytes(ctx, headers, (void *)&pattern->bytes[first], payload);

    struct ethernet *ethernet = (void *)(long)ctx->data;
    void *frame_end = (void *)(long)ctx->data_end;
    void *transport = write_ip(ethernet, frame_end, route, &segment->end, header + payload);
    __u64 sum = payload_sum(pattern, first, payload);

    if (!transport || !(route->is_udp ? write_udp(transport, frame_end, &segment->end, header + payload, sum)
                                      : write_tcp(transport, frame_end, segment, header + payload, sum)))
        return XDP_DROP;

    *(struct macs *)ethernet = segment->side == SERVER ? route->server_macs : route->client_macs;
    return bpf_redirect(route->ifindexes[segment->side & 1], 0);
}
