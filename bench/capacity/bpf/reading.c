// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file parses a frame, and verifies it.
 *
 * Every checksum is verified, on the assumption that the payload follows the pattern. A sample of the payloads is
 * copied, so that reflector.py can verify that assumption.
 */
#define SAMPLE_EVERY 251 /* A prime number does not keep choosing the same flows. */

/* A packet is described as its receiver sees it, so `end.seq` is the number that the packet acknowledges. */
struct packet {
    struct end end;
    __u32 side, protocol, flags, window;
    __u32 payload, payload_at; /* These are its length, and its offset in the frame. */
    __u32 length;              /* This includes the header of TCP or UDP. */
    __u32 last_option;
    __u64 header_sum;
    __u16 checksum;
    bool has_bad_ip_checksum;
};

/* Parse the IP header, and return its end, or NULL for anything but plain IPv4 and IPv6. */
static __always_inline void *read_ip(struct packet *packet, struct ethernet *ethernet, void *frame_end) {
    struct ipv4 *ipv4 = (void *)(ethernet + 1);
    struct ipv6 *ipv6 = (void *)(ethernet + 1);

    if ((void *)(ipv4 + 1) > frame_end)
        return NULL;
    if (ethernet->type == TYPE_IPV4 && ipv4->version == 0x45) {
        packet->end.local.words[3] = ipv4->destination;
        packet->end.remote.words[3] = ipv4->source;
        packet->protocol = ipv4->protocol;
        packet->length = bpf_ntohs(ipv4->length) - sizeof(*ipv4);
        packet->payload_at = sizeof(*ethernet) + sizeof(*ipv4);
        packet->has_bad_ip_checksum = fold(sum_of(ipv4, sizeof(*ipv4))) != 0xffff;
        return ipv4 + 1;
    }
    if (ethernet->type != TYPE_IPV6 || (void *)(ipv6 + 1) > frame_end)
        return NULL;
    packet->end.local = ipv6->destination;
    packet->end.remote = ipv6->source;
    packet->protocol = ipv6->protocol;
    packet->length = bpf_ntohs(ipv6->length);
    packet->payload_at = sizeof(*ethernet) + sizeof(*ipv6);
    return ipv6 + 1;
}

/* Parse a TCP header, and return its size, or 0 if the frame is too short. */
static __always_inline __u32 read_tcp(struct packet *packet, const struct tcp *tcp, void *frame_end) {
    const __u32 *options = (void *)(tcp + 1);

    if ((void *)options > frame_end)
        return 0;

    __u32 size = (tcp->offset >> 4) * 4;

    packet->end.seq = bpf_ntohl(tcp->ack);
    packet->end.ack = bpf_ntohl(tcp->seq);
    packet->flags = tcp->flags;
    packet->window = bpf_ntohs(tcp->window);
    packet->checksum = tcp->checksum;
    packet->header_sum = sum_of(tcp, sizeof(*tcp));
#pragma unroll
    for (int word = 0; word < OPTION_WORDS_MAX; word++) {
        if (sizeof(*tcp) + 4 * word >= size || (void *)(options + word + 1) > frame_end)
            break;
        packet->last_option = options[word];
        packet->header_sum += options[word];
    }
    return size;
}

/* Parse a frame. Return false unless it is TCP or UDP. */
static __always_inline bool read_packet(struct packet *packet, void *frame, void *frame_end) {
    const struct udp *udp = read_ip(packet, frame, frame_end);
    __u32 header = 0;

    if (!udp || (void *)(udp + 1) > frame_end)
        return false;
    packet->end.local_port = udp->destination_port; /* TCP has its ports in the same place. */
    packet->end.remote_port = udp->source_port;
    if (packet->protocol == PROTOCOL_TCP) {
        header = read_tcp(packet, (void *)udp, frame_end);
    } else if (packet->protocol == PROTOCOL_UDP) {
        header = sizeof(*udp);
        packet->checksum = udp->checksum;
        packet->header_sum = sum_of(udp, sizeof(*udp));
    }
    packet->payload = packet->length - header;
    packet->payload_at += header;
    packet->side = is_client(packet->end.local.words[3]) ? CLIENT : SERVER;
    return header;
}

/* Return false for the machines' own traffic, such as health checks, Raft, and gale's probes from low ports. */
static __always_inline bool is_test_traffic(const struct packet *packet, const struct route *route) {
    const struct end *end = &packet->end;

    if (packet->side == CLIENT || is_client(end->remote.words[3]))
        return true;
    return end->remote.words[3] == route->source.words[3] && end->local_port == bpf_htons(SERVER_PORT) &&
           bpf_ntohs(end->remote_port) >= 1024;
}

static __always_inline long load(void *ctx, const bool is_xdp, __u32 offset, void *to, __u32 length) {
    return is_xdp ? bpf_xdp_load_bytes(ctx, offset, to, length) : bpf_skb_load_bytes(ctx, offset, to, length);
}

static __always_inline void take_sample(void *ctx, const bool is_xdp, struct checks *checks,
                                        const struct packet *packet) {
    __u32 index = checks->sampled % SAMPLES;
    struct sample *sample = samples.lookup(&index);
    __u64 last = packet->payload - 1;

    asm volatile("" : "+r"(last));
    if (last >= MSS)
        last = MSS - 1;
    if (sample && !load(ctx, is_xdp, packet->payload_at, sample->bytes, last + 1)) {
        sample->length = last + 1;
        checks->sampled++;
    }
}

/*
 * Return true if a packet's checksums are right. A kernel that leaves the checksum to the card writes only the sum of
 * the pseudo-header. A veth never completes it, so that is accepted too.
 */
static __always_inline bool verify(void *ctx, const bool is_xdp, struct checks *checks, const struct packet *packet) {
    const struct pattern *pattern = the_pattern();
    __u64 sum = pseudo_header_sum(&packet->end, packet->protocol, packet->length);
    bool is_left_to_card = packet->checksum == fold(sum);
    __u8 first = 0;

    if (pattern && packet->payload && !load(ctx, is_xdp, packet->payload_at, &first, 1)) {
        sum += payload_sum(pattern, first, packet->payload);
        if (checks->payloads++ % SAMPLE_EVERY == 0)
            take_sample(ctx, is_xdp, checks, packet);
    }
    if (!packet->has_bad_ip_checksum && (is_left_to_card || fold(sum + packet->header_sum) == 0xffff))
        return true;
    checks->bad_checksums++;
    return false;
}

/* Remove the outer header that mode l3 has put before a client's packet, and verify its checksum. */
static __always_inline void decapsulate(struct xdp_md *ctx, struct checks *checks) {
    struct ethernet *ethernet = (void *)(long)ctx->data;
    struct ipv4 *outer = (void *)(ethernet + 1), *inner = outer + 1;

    if ((void *)(inner + 1) > (void *)(long)ctx->data_end || ethernet->type != TYPE_IPV4 ||
        outer->protocol != PROTOCOL_IPIP || !is_client(inner->source))
        return;
    checks->bad_checksums += fold(sum_of(outer, sizeof(*outer))) != 0xffff;
    ((struct ethernet *)inner - 1)->type = TYPE_IPV4;
    bpf_xdp_adjust_head(ctx, sizeof(*outer));
}
