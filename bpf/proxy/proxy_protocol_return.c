// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file handles the PROXY protocol (proxy_protocol.c) in the direction from the node to the client. It hides the
 * header from the client by correcting acknowledgement numbers, and notices when the node has acknowledged the header.
 *
 * A client never retransmits a lost header, because it does not know about it. So a node's segment that reveals the
 * loss is reflected back to the node, with the header as its data.
 */

/* This is the TCP header of the segment that carries a retransmitted PROXY header. */
struct header_segment {
    struct tcphdr tcp;
    __be32 options[3];
};

/* Look up the flow of a node's packet, and return true if it is a TCP flow with the PROXY protocol. */
static __always_inline bool find_proxy_flow(const struct packet_meta *meta, struct reply_flow *reply) {
    return meta && meta->flow_protocol == IPPROTO_TCP && meta->ttl > 1 &&
           find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port, IPPROTO_TCP,
                           meta->version, reply) &&
           uses_proxy_protocol(listener_at(reply->listener));
}

/* Add the header's size to the acknowledgement number in a reply to a SYN, whose number proxy_protocol.c has lowered.
 */
static __always_inline enum verdict raise_ack(struct __sk_buff *skb, const struct packet_meta *meta, struct tcphdr *tcp,
                                              __u32 header_size) {
    __be32 before = tcp->ack_seq, after = bpf_htonl(bpf_ntohl(before) + header_size);

    tcp->ack_seq = after;
    bpf_l4_csum_replace(skb, segment_offset(meta) + TCP_CHECK, before, after, sizeof(after));
    return UNDECIDED;
}

/* Mark a flow as established, because its node has acknowledged the header. */
long establish_flow(struct return_path *path) {
    if (!path)
        return 0;

    struct handshake_key key = handshake_key(path, HANDSHAKE_ACK(path));

    CALL(confirm_flow, path);
    count_mirrored_completed(listener_at(path->listener));
    if (is_watched_for_floods(listener_at(path->listener), path->word))
        count_completed(listener_at(path->listener));
    pending_headers.delete(&key);
    return 0;
}

/*
 * Follow the handshake through a node's segment. Return UNDECIDED if the segment may now go to its client,
 * PROXY_REPEATED if it has to be reflected with the header, and PROXY_AWAITED if it has to be dropped.
 */
enum verdict proxy_track_reply(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!find_proxy_flow(meta, &reply) || meta->fragment == NON_FIRST_FRAGMENT)
        return UNDECIDED;

    struct tcphdr *tcp = FRAME(skb) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(skb) || (reply.word & ESTABLISHED && !tcp->syn))
        return UNDECIDED;

    __u32 size = prepare_header(&reply.client, reply.client_port, reply.listener, meta->version);
    __u32 awaited = bpf_ntohl(tcp->ack_seq);
    struct handshake_key key =
        handshake_key(reply.path, tcp->syn ? bpf_htonl(bpf_ntohl(tcp->seq) + 1) : HANDSHAKE_ACK(reply.path));
    struct handshake *handshake = HANDSHAKE_ACK(&key) ? handshakes.lookup(&key) : NULL, entry = {};

    if (tcp->syn) {
        const struct node *node = node_at(reply.node);
        struct cookie cookie = {node ? node->address : 0, bpf_ntohl(HANDSHAKE_ACK(&key)) - awaited,
                                meta->destination_port};

        entry.first = awaited + size;
        if (!DRY_RUN) {
            if (!CALL(remember_cookie, &cookie))
                return PROXY_AWAITED;
            publish_cookie(&cookie);
            handshakes.update(&key, &entry);
        }
        return raise_ack(skb, meta, tcp, size);
    }
    if (tcp->rst && tcp->ack)
        return raise_ack(skb, meta, tcp, size);
    if (tcp->rst && handshake && handshake->overtook) {
        if (!DRY_RUN)
            handshake->reset = true;
        return PROXY_AWAITED;
    }
    if (!tcp->ack || !HANDSHAKE_ACK(&key))
        return UNDECIDED;
    if (!handshake) {
        entry = (struct handshake){.first = awaited, .missed = true};
        if (!DRY_RUN)
            handshakes.update(&key, &entry);
        return UNDECIDED;
    }
    if (awaited - handshake->first - handshake->missed < OUT_OF_WINDOW) {
        if (!DRY_RUN &&
            update_word(&reply.path->word, reply.word, ANSWERED | ESTABLISHED, bpf_jiffies64(), 0) & ESTABLISHED)
            CALL(establish_flow, reply.path);
        return UNDECIDED;
    }
    if (handshake->missed)
        return UNDECIDED;

    __u8 turns = handshake->turns;

    if (!turns || meta->fragment != UNFRAGMENTED || meta->transport_offset != ip_header_size(meta->version))
        return PROXY_AWAITED;
    if (!DRY_RUN)
        handshake->turns = turns - 1;
    return PROXY_REPEATED;
}

/* Write the IP header for a reply of `size` bytes that goes back to the packet's sender. */
static __always_inline void write_reflected_ip(void *header, const struct packet_meta *meta, __u16 size, __u8 protocol,
                                               const int version) {
    struct iphdr *ip = header;
    struct ipv6hdr *ip6 = header;

    if (version == 4) {
        *ip = (struct iphdr){.version = 4, .ihl = 5, .tot_len = bpf_htons(sizeof(*ip) + size), .ttl = REPLY_TTL};
        ip->protocol = protocol;
        ip->saddr = meta->destination.words[3];
        ip->daddr = meta->source.words[3];
        ip->check = ip_header_checksum(ip);
    } else {
        *(__be32 *)ip6 = bpf_htonl(0x60000000);
        ip6->payload_len = bpf_htons(size);
        ip6->nexthdr = protocol;
        ip6->hop_limit = REPLY_TTL;
        *(union address *)&ip6->saddr = meta->destination;
        *(union address *)&ip6->daddr = meta->source;
    }
}

/*
 * Turn a node's segment into one that carries the header, which proxy_track_reply() has built, and send it back to the
 * node. The kernel's helper writes the checksum, for the reason given in output/to_client.c.
 */
static __always_inline enum verdict reflect_with_header(struct __sk_buff *skb, struct packet_meta *meta,
                                                        const int version) {
    struct proxy_header *header = current_header();
    __u32 at = ip_offset(meta) + ip_header_size(version);
    struct reply_flow reply;

    if (!header || !find_proxy_flow(meta, &reply))
        return PROXY_AWAITED;

    __u32 size = sizeof(struct header_segment) + header->pending.size;
    struct handshake_key key = handshake_key(reply.path, HANDSHAKE_ACK(reply.path));
    const struct handshake *handshake = handshakes.lookup(&key);

    if (!handshake || bpf_skb_change_tail(skb, at + size, 0) ||
        bpf_skb_store_bytes(skb, at + sizeof(struct header_segment), header->pending.header, size_of_header(header), 0))
        return PROXY_AWAITED;

    __u16 *macs = FRAME(skb);
    void *ip = (void *)macs + ip_offset(meta);
    struct header_segment *segment = ip + ip_header_size(version);

    if ((void *)macs + ETH_HLEN > FRAME_END(skb) || (void *)(segment + 1) > FRAME_END(skb))
        return PROXY_AWAITED;
    for (int half = 0; half < 3; half++) {
        __u16 own = macs[half];

        macs[half] = macs[half + 3];
        macs[half + 3] = own;
    }
    write_reflected_ip(ip, meta, size, IPPROTO_TCP, version);

    bool has_timestamps = segment->tcp.doff >= 8 && segment->options[0] == TIMESTAMPS;
    __be32 node_timestamp = segment->options[1];

    segment->options[0] = has_timestamps ? TIMESTAMPS : NOPS;
    segment->options[1] = has_timestamps ? segment->options[2] : NOPS;
    segment->options[2] = has_timestamps ? node_timestamp : NOPS;
    segment->tcp = (struct tcphdr){
        .source = meta->destination_port,
        .dest = meta->source_port,
        .seq = bpf_htonl(handshake->first - header->pending.size),
        .ack_seq = HANDSHAKE_ACK(&key),
        .doff = 8,
        .psh = 1,
        .ack = 1,
        .window = handshake->window,
    };

    __u32 sum = header_sum(header, bpf_csum_diff(NULL, 0, (void *)segment, sizeof(*segment), 0));

    bpf_l4_csum_replace(skb, at + TCP_CHECK, 0, csum_fold(pseudo_sum(meta, size)), BPF_F_PSEUDO_HDR);
    bpf_l4_csum_replace(skb, at + TCP_CHECK, 0, sum, 0);
    bpf_redirect(skb->ifindex, 0);
    return PROXY_REPEATED;
}

/* This is reflect_with_header() as a global function. */
enum verdict repeat_header(struct call call) {
    return BY_VERSION(reflect_with_header, call);
}

/* Run the PROXY protocol's steps before nat_send_reply(). Return UNDECIDED if the segment may go to its client. */
static __always_inline enum verdict proxy_to_client(struct __sk_buff *skb, struct packet_meta *meta) {
    enum verdict verdict = CALL_ON(proxy_track_reply, skb, meta);

    return verdict == PROXY_REPEATED ? CALL_ON(repeat_header, skb, meta) : verdict;
}

/*
 * Correct a lowered sequence number that an ICMP error quotes, because the client would otherwise ignore the error.
 * Only the ICMP checksum is updated, and not the quoted TCP checksum.
 */
long proxy_raise_quoted(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!find_proxy_flow(meta, &reply) || reply.word & ESTABLISHED)
        return 0;

    __u32 header_size = prepare_header(&reply.client, reply.client_port, reply.listener, meta->version);
    struct handshake_key key = handshake_key(reply.path, HANDSHAKE_ACK(reply.path));
    const struct handshake *handshake = handshakes.lookup(&key);
    struct icmp_header *icmp = FRAME(skb) + segment_offset(meta);
    struct tcphdr *quoted = (void *)(icmp + 1) + (meta->quoted_offset & OFFSET_MASK);

    if ((void *)(icmp + 1) > FRAME_END(skb) || (void *)quoted + QUOTED_BYTES > FRAME_END(skb))
        return 0;

    __u32 raised = bpf_ntohl(quoted->seq) + header_size;

    if (HANDSHAKE_ACK(&key) && (!handshake || handshake->first - raised > 1))
        return 0;
    icmp->check = csum_apply(icmp->check, csum_change32(quoted->seq, bpf_htonl(raised)));
    quoted->seq = bpf_htonl(raised);
    return 0;
}
