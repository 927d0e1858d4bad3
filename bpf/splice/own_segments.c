// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file builds the TCP segments that gale sends itself for spliced connections. A BPF program cannot create a
 * packet, so each one replaces the packet that has arrived. The caller describes the segment in the scratch space
 * (struct own_segment), and gives its addresses and ports in the metadata. Afterwards the metadata describes the new
 * segment, so the ordinary steps can forward it.
 */

#define DONT_FRAGMENT bpf_htons(0x4000)

/* Exchange the source and the destination in the metadata. */
static __always_inline void reverse_tuple(struct packet_meta *meta) {
    union address source = meta->source;
    __be16 port = meta->source_port;

    meta->source = meta->destination;
    meta->destination = source;
    meta->source_port = meta->destination_port;
    meta->destination_port = port;
}

/* Append a word to the options. It stays there if `wanted` is 1, and is overwritten if that is 0. */
static __always_inline void append_option(struct own_headers *headers, __u64 *size, __u32 word, __u64 wanted) {
    *(__be32 *)(headers->options + (*size & 60)) = bpf_htonl(word);
    *size += 4 * wanted;
}

/* Write a segment's options, and return their size. This has no branches, because the verifier would follow each. */
static __always_inline __u32 write_options(struct own_headers *headers, const struct own_segment *own) {
    __u64 size = 0, has_block = is_less(0, own->sack_to - own->sack_from), stamped = own->stamped & 1;

    append_option(headers, &size, 0x02040000 | own->mss, is_less(0, own->mss));
    append_option(headers, &size, 0x01010402, own->sack & 1);
    append_option(headers, &size, 0x01030300 + own->scale - 1, is_less(0, own->scale));
    append_option(headers, &size, 0x0101080a, stamped);
    append_option(headers, &size, own->stamp, stamped);
    append_option(headers, &size, own->echo, stamped);
    append_option(headers, &size, 0x0101050a, has_block);
    append_option(headers, &size, own->sack_from, has_block);
    append_option(headers, &size, own->sack_to, has_block);
    append_option(headers, &size, 0, 0); /* This clears the place where a keepalive has its byte of data. */
    return size;
}

/* Build the IP and TCP headers, without the TCP checksum, and update the metadata. Return the size of both. */
long build_headers(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    const struct own_segment *own = &work->own;
    struct own_headers *headers = &work->headers;
    struct tcphdr *tcp = (struct tcphdr *)headers->tcp;
    __u32 header = sizeof(*tcp) + write_options(headers, own), size = header + own->size;

    tcp->source = meta->source_port;
    tcp->dest = meta->destination_port;
    tcp->seq = bpf_htonl(own->seq);
    tcp->ack_seq = bpf_htonl(own->ack);
    ((__be32 *)tcp)[3] = bpf_htonl(header << 26 | own->flags << 16 | own->window);
    ((__be32 *)tcp)[4] = 0;
    if (meta->version == 4) {
        struct iphdr *ip = (struct iphdr *)tcp - 1;

        *ip = (struct iphdr){.version = 4, .ihl = 5, .frag_off = DONT_FRAGMENT, .ttl = REPLY_TTL};
        ip->tot_len = bpf_htons(sizeof(*ip) + size);
        ip->protocol = IPPROTO_TCP;
        ip->saddr = meta->source.words[3];
        ip->daddr = meta->destination.words[3];
        ip->check = ip_header_checksum(ip);
    } else {
        struct ipv6hdr *ip6 = (struct ipv6hdr *)tcp - 1;

        *(__be32 *)ip6 = bpf_htonl(0x60000000);
        ip6->payload_len = bpf_htons(size);
        ip6->nexthdr = IPPROTO_TCP;
        ip6->hop_limit = REPLY_TTL;
        *(union address *)&ip6->saddr = meta->source;
        *(union address *)&ip6->daddr = meta->destination;
    }
    meta->transport_offset = ip_header_size(meta->version);
    meta->length = meta->transport_offset + size;
    meta->fragment_offset = meta->quoted_offset = 0;
    meta->fragment = UNFRAGMENTED;
    meta->protocol = IPPROTO_TCP;
    meta->tcp_flags = own->flags;
    meta->ttl = REPLY_TTL;
    return meta->transport_offset + header;
}

#define OWN_HEADERS_MAX 104 /* The headers, with a keepalive's byte, are never longer than this. */

/* Return where the headers that build_headers() has built begin. */
static __always_inline void *built_headers(struct splice_work *work, const struct packet_meta *meta) {
    return meta->version == 4 ? work->headers.ip + sizeof(struct iphdr) : work->headers.ip;
}

/*
 * Replace an XDP frame by a segment without data. It gets the MAC addresses from the scratch space, and the VLAN tags
 * from the metadata. A frame grows at its head, because some drivers leave no room at the tail. Return false on
 * failure.
 */
long replace_frame(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u32 size = CALL(build_headers, meta), header = size - meta->transport_offset;
    struct tcphdr *tcp = (struct tcphdr *)work->headers.tcp;
    int growth = ip_offset(meta) + size - bpf_xdp_get_buff_len(ctx);

    tcp->check = ~csum_fold(pseudo_sum(meta, header) +
                            (__u32)bpf_csum_diff(NULL, 0, (__be32 *)tcp, bounded_size(header, 60), 0));
    if (growth > 0 ? bpf_xdp_adjust_head(ctx, -growth) : bpf_xdp_adjust_tail(ctx, growth))
        return false;

    __be16 *link = FRAME(ctx);

    if ((void *)link + LINK_HEADER_MAX > FRAME_END(ctx))
        return false;
    set_macs(link, work->macs);
    link[6] = meta->tpid;
    link[7] = meta->vlan[0];
    link[8] = bpf_htons(ETH_P_8021Q);
    link[9] = meta->vlan[1];

    __be16 type = ether_type(meta->version);

    return !frame_store(ctx, ip_offset(meta) - sizeof(type), &type, sizeof(type)) &&
           !frame_store(ctx, ip_offset(meta), built_headers(work, meta), bounded_size(size, OWN_HEADERS_MAX));
}

/* Note the MAC addresses of a client's frame, as they were before any other load balancer forwarded it. */
long note_client_macs(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct splice_work *work = current_work();
    struct packet packet;

    if (!work || !load_packet(&packet, call.values, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return 0;

    const void *sender = previous_hop_mac(&packet);

    set_macs(work->macs, (const __u8 *)packet.eth);
    if (sender)
        write_mac(work->macs + ETH_ALEN, mac_number(sender));
    return 0;
}

/*
 * Turn the metadata and the noted MAC addresses towards the client. gale's own segments take the route that the node's
 * replies will take (client_routes.c).
 */
long turn_to_client(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    struct return_route back = {.client = meta->source, .vlan = meta->vlan[0], .listener = work->dispatcher};

    back.tags = meta->tags | (meta->tpid == bpf_htons(ETH_P_8021AD) ? OUTER_8021AD : 0);
    write_mac(back.macs, mac_number(work->macs + ETH_ALEN));
    write_mac(back.macs + ETH_ALEN, mac_number(work->macs));
    if (ctx->ingress_ifindex != HAIRPIN->far)
        CALL(resolve_return_route, &back);
    set_macs(work->macs, back.macs);
    meta->tags = back.tags & TAG_COUNT_MASK;
    meta->tpid = bpf_htons(back.tags & OUTER_8021AD ? ETH_P_8021AD : ETH_P_8021Q);
    meta->vlan[0] = back.vlan;
    reverse_tuple(meta);
    return 0;
}

/* Turn a node's packet back towards that node, in the frame and in the metadata. */
long turn_to_node(struct call call) {
    struct __sk_buff *skb = call.ctx;
    __u16 *macs = FRAME(skb);

    if (!call.values || (void *)macs + ETH_HLEN > FRAME_END(skb))
        return 0;
    for (int half = 0; half < 3; half++) {
        __u16 own = macs[half];

        macs[half] = macs[half + 3];
        macs[half + 3] = own;
    }
    reverse_tuple(call.values);
    return 0;
}

/*
 * Replace a packet in TC by the headers of a segment, with room for its data. A single byte of data is set to zero.
 * Return the offset of the data, or 0 on failure. finish_own_segment() must follow.
 */
long start_own_segment(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    __u32 size = CALL(build_headers, meta);

    if (bpf_skb_change_tail(skb, ip_offset(meta) + meta->length, 0) ||
        bpf_skb_store_bytes(skb, ip_offset(meta), built_headers(work, meta),
                            bounded_size(size + (work->own.size == 1), OWN_HEADERS_MAX), 0))
        return 0;
    return ip_offset(meta) + size;
}

#define OWN_DATA_MAX 1200 /* gale's own segments have at most this much data, so they fit the MTU of any IPv6 path. */
#define OWN_SEGMENT_PARTS 3
_Static_assert(60 + OWN_DATA_MAX <= OWN_SEGMENT_PARTS * SUMMED_PART, "the whole segment must be summed");

/* This is sum_part() as a global function for TC. */
long sum_packet_part(struct call call) {
    return sum_part(call, true);
}

/*
 * Give a segment its checksum, and return false on failure. The kernel's helper writes it, for the reason given in
 * output/to_client.c.
 */
long finish_own_segment(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return false;

    __u32 size = meta->length - meta->transport_offset, check_at = segment_offset(meta) + TCP_CHECK;
    struct frame_range range = {.offset = segment_offset(meta), .size = size};

    for (int i = 0; i < OWN_SEGMENT_PARTS && CALL_ON(sum_packet_part, skb, &range); i++)
        ;
    return !range.size && !bpf_l4_csum_replace(skb, check_at, 0, csum_fold(pseudo_sum(meta, size)), BPF_F_PSEUDO_HDR) &&
           !bpf_l4_csum_replace(skb, check_at, 0, range.sum, 0);
}

/* Replace a packet in TC by a segment with at most a keepalive's byte. Return false on failure. */
static __always_inline bool replace_packet(struct __sk_buff *skb, struct packet_meta *meta) {
    return CALL_ON(start_own_segment, skb, meta) && CALL_ON(finish_own_segment, skb, meta);
}
