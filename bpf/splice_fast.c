// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the fast path for a client's segments in the middle of a spliced connection. It takes those that change
 * no state and have no TCP option other than timestamps, and leaves all others unchanged to the full path.
 */

/* Translate and send a segment of the flow in `match`, which belongs to `listener`. */
static __always_inline enum verdict send_spliced(struct xdp_md *ctx, struct packet *packet,
                                                 const struct listener *listener, const struct flow_match *match,
                                                 const int version) {
    const struct node *node = node_of(match);

    if (unlikely(!node || !fits(packet, node, version)))
        return UNDECIDED;

    const struct splice *splice = splice_of(listener, node, match->source, match->source_port, version);
    struct tcphdr *tcp = packet->transport;
    __be32 *options = (__be32 *)(tcp + 1);

    if (unlikely(!splice || splice->state != SPLICE_OPEN || (void *)options > packet->end))
        return UNDECIDED;
    if (unlikely(uses_proxy_protocol(listener)) && !(match->word & COOKIES_EXPIRED) &&
        could_lead_to_header(tcp, payload_size(&packet->meta, tcp), packet->end) &&
        may_be_cookie(node->address, match->source_port, cookie_offset(tcp) + splice->seq_delta))
        return UNDECIDED;

    __u64 change = 0;

    if (tcp->doff != 5) {
        if (unlikely(tcp->doff != STAMPED_HEADER_WORDS || (void *)(options + 3) > packet->end ||
                     options[0] != TIMESTAMPS))
            return UNDECIDED;
        change = add_to_field(options + 2, splice->stamp_delta);
    }
    change += renumber_client_header(tcp, splice);
    tcp->check = csum_apply(tcp->check, change);
    copy_flow_to_meta(&packet->meta, match);
    return translate(ctx, packet, listener, node, FORWARDED, version);
}

/*
 * Forward a plain segment of the spliced flow at `args->index`.
 */
static __always_inline enum verdict forward_spliced(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;
    struct flow_match match;

    if (!load_plain_packet(&packet, ctx, args, version) || packet.protocol != IPPROTO_TCP ||
        (packet.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST | TCP_ACK)) != TCP_ACK ||
        !read_flow(args->index, &packet.source, packet.source_port, packet.listener, &match))
        return UNDECIDED;

    const struct listener *listener = listener_at(packet.listener);

    if ((match.word & (SPLICED | ENDED)) != SPLICED || !needs_no_update(&packet, match.word, bpf_jiffies64()) ||
        listener->options & LOGGED || unlikely(!allowed_by_list(&packet.source, listener, version)))
        return UNDECIDED;
    return finish_plain_send(send_spliced(ctx, &packet, listener, &match, version), &packet, args);
}

/* This is forward_spliced() as a global function for IPv4. */
long forward_spliced4(struct call call) {
    return forward_spliced(call.ctx, call.values, 4);
}

/* This is forward_spliced() as a global function for IPv6. */
long forward_spliced6(struct call call) {
    return SERVES_IPV6 ? forward_spliced(call.ctx, call.values, 6) : UNDECIDED;
}

/* Find a client's flow at a front, whose number `search` has. Return its listener << 32 | its index, or NO_INDEX. */
long search_behind_front(struct flow_search *search) {
    if (!search)
        return NO_INDEX;

    struct named_search named = {search->client, search->client_port, search->listener};
    __u64 number = (__u16)CALL(find_named_listener, &named) ?: search->listener;

    return number << 32 | search_set(first_index(&search->client, search->client_port, number), 0, &search->client,
                                     search->client_port, number);
}

/* Call forward_spliced() for the flow of this listener at this index. */
static __always_inline enum verdict spliced_fast(struct xdp_md *ctx, struct packet *packet, __u16 listener, __u32 index,
                                                 const int version) {
    struct plain_args args = {.index = index, .listener = listener, .tags = packet->tags, .version = version};
    enum verdict verdict = version == 4 ? CALL_ON(forward_spliced4, ctx, &args) : CALL_ON(forward_spliced6, ctx, &args);

    packet->tc_handover = args.tc_handover;
    return verdict;
}

/* Forward a plain segment that has arrived at a front. */
static __always_inline enum verdict front_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *front,
                                               const int version) {
    __u32 index = flow_index(&packet->source, packet->source_port, NO_LISTENER);
    const struct flow *flow = flows.lookup(&index);

    if (likely(flow && flow->word & USED && is_named_flow(flow, &packet->source, packet->source_port, front)))
        return spliced_fast(ctx, packet, flow->listener, index, version);
    if (packet->tcp_flags & TCP_SYN)
        return UNDECIDED;

    struct flow_search search = {packet->source, packet->source_port, packet->listener};
    __u64 found = CALL(search_behind_front, &search);

    return spliced_fast(ctx, packet, found >> 32, found, version);
}
