// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the fast path for a client's segments in the middle of a spliced connection. It takes those that change
 * no state and have no TCP option other than timestamps, and leaves all others unchanged to the full path.
 *
 * The index of a flow's struct splice follows from its entry in `flows`, so reading it would mean one cache miss after
 * another. Instead, the full path leaves a copy at the flow's own index (struct cached_splice), and the CPU waits for
 * both entries at once.
 */

/*
 * Give a segment of the flow in `match` the node's numbers, and store the change that its checksum needs. Return false
 * and leave the segment unchanged if it needs the full path. Its window must need no translation.
 */
static __always_inline bool renumber_plain(const struct packet *packet, const struct listener *listener,
                                           const struct node *node, const struct flow_match *match, __u32 seq_delta,
                                           __u32 stamp_delta, __u64 *change) {
    struct tcphdr *tcp = packet->transport;
    __be32 *options = (__be32 *)(tcp + 1);

    if (unlikely((void *)options > packet->end))
        return false;
    if (unlikely(uses_proxy_protocol(listener)) && !(match->word & COOKIES_EXPIRED) &&
        could_lead_to_header(tcp, payload_size(&packet->meta, tcp), packet->end) &&
        may_be_cookie(node->address, match->source_port, cookie_offset(tcp) + seq_delta))
        return false;

    __u8 header = ((const __u8 *)tcp)[12]; /* This has the header's size, and four bits that are normally zero. */

    if (likely(header == STAMPED_HEADER_WORDS << 4 && (void *)(options + 3) <= packet->end && options[0] == TIMESTAMPS))
        *change = add_to_field(options + 2, stamp_delta);
    else if (header == sizeof(*tcp) / 4 << 4)
        *change = 0;
    else
        return false;
    *change += add_to_field(&tcp->ack_seq, seq_delta);
    return true;
}

/* Forward a plain segment, if it belongs to the spliced flow at `args->index`. */
static __always_inline enum verdict send_spliced(struct xdp_md *ctx, struct packet *packet, struct plain_args *args,
                                                 const int version) {
    __u32 index = args->index;
    struct flow *flow = flows.lookup(&index);
    struct cached_splice *cached = cached_splice_at(index);

    if (unlikely(!flow || !cached || (packet->tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST | TCP_ACK)) != TCP_ACK))
        return UNDECIDED;

    __u64 word = read_word(&flow->word);

    if (unlikely((word & (USED | ESTABLISHED | ENDED)) != (USED | ESTABLISHED) ||
                 read_word(&cached->tag) != cache_tag(flow, args->index, word, packet->listener) ||
                 flow->client_port != packet->source_port || !address_equal(&flow->client, &packet->source)))
        return UNDECIDED;

    struct flow_match match = {flow, word, flow->node, flow->source_port, FLOW_SOURCE(flow)};
    const struct listener *listener = listener_at(flow->listener);
    __u32 seq_delta = cached->seq_delta, stamp_delta = cached->stamp_delta;

    if (unlikely(read_word(&flow->word) != word))
        return UNDECIDED;
    if (unlikely(listener->access) && !allowed_by_list(&packet->source, listener, version))
        return UNDECIDED;

    const struct node *node = node_of(&match);
    const union address *routed = routed_source(&(__u32){match.source}, version);
    __u64 change;

    if (unlikely(!node || (WITH_ROUTED && !routed) || !fits(packet, node, version)))
        return UNDECIDED;
    if (unlikely(is_refresh_due(word)) && !refresh_fast(ctx, packet, index, word, version))
        return UNDECIDED;
    if (unlikely(listener->options & LOGGED) &&
        !count_logged(packet, &packet->source, packet->source_port, flow->listener, IN))
        return UNDECIDED;
    if (unlikely(!renumber_plain(packet, listener, node, &match, seq_delta, stamp_delta, &change)))
        return UNDECIDED;

    struct tuple tuple = {snat_address(listener, routed, version), node_address(node, version), match.source_port,
                          target_port_of(node, listener)};
    struct csum_changes changes = rewrite(packet, &tuple, version);
    __be16 *check = packet->transport + TCP_CHECK;

    *check = csum_apply(*check, changes.addresses + changes.ports + change);
    count_traffic(listener->service, match.node, IN, packet->length, false);
    return finish_plain_send(send_to_node(ctx, packet, hop_to(node, version), FORWARDED), packet, args);
}

/* Run send_spliced(). This is cheaper than load_plain_packet(), because the protocol is known to be TCP. */
static __always_inline enum verdict forward_spliced(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet = {.data = FRAME(ctx), .end = FRAME_END(ctx), .version = version};

    if (!args)
        return UNDECIDED;
    packet.protocol = IPPROTO_TCP;
    packet.listener = args->listener;
    packet.tags = args->tags;
    packet.eth = packet.data;
    packet.ip = packet.data + ip_offset(&packet.meta);
    packet.transport_offset = ip_header_size(version);
    packet.transport = (void *)packet.ip + ip_header_size(version);
    if (unlikely((void *)(packet.eth + 1) > packet.end || packet.transport + sizeof(struct tcphdr) > packet.end))
        return UNDECIDED;
    if (version == 4) {
        packet.length = bpf_ntohs(packet.ip->tot_len);
        packet.source = address4(packet.ip->saddr);
    } else {
        packet.length = sizeof(struct ipv6hdr) + bpf_ntohs(packet.ip6->payload_len);
        load_address(&packet.source, &packet.ip6->saddr);
    }
    packet.source_port = *(const __be16 *)packet.transport;
    packet.tcp_flags = ((const __u8 *)packet.transport)[13];
    return send_spliced(ctx, &packet, args, version);
}

/* This is forward_spliced() as a global function for IPv4. */
enum verdict forward_spliced4(struct call call) {
    return forward_spliced(call.ctx, call.values, 4);
}

/* This is forward_spliced() as a global function for IPv6. */
enum verdict forward_spliced6(struct call call) {
    return SERVES_IPV6 ? forward_spliced(call.ctx, call.values, 6) : UNDECIDED;
}

/* Return the step for forward_spliced(). Inlining it would take registers from the packets of all other services. */
static __always_inline enum step spliced_fast(struct xdp_md *ctx, struct packet *packet, __u32 index,
                                              const int version) {
    packet->index = index;
    return FORWARD_SPLICED;
}

/* Find a client's flow at the dispatcher in `search`. Return its listener << 32 | its index, or NO_INDEX. */
long search_behind_dispatcher(struct named_search *search) {
    if (!search)
        return NO_INDEX;

    __u64 number = (__u16)CALL(find_named_listener, search) ?: search->dispatcher;

    return number << 32 | search_set(first_index(&search->client, search->client_port, number), 0, &search->client,
                                     search->client_port, number);
}

/* Forward a plain segment that has arrived at a dispatcher. Most flows are in the entry that they try first. */
static __always_inline enum step dispatcher_fast(struct xdp_md *ctx, struct packet *packet, const int version) {
    if (unlikely(packet->tcp_flags & TCP_SYN))
        return GO_ON;

    __u32 first = flow_index_fast(&packet->source, packet->source_port, NO_LISTENER, version);
    const struct flow *flow = flows.lookup(&first);
    const volatile struct cached_splice *cached = cached_splice_at(first);

    if (cached) /* Start this load now, so that its cache miss overlaps with that of the flow. */
        (void)cached->tag;
    if (likely(flow && flow->word & USED &&
               is_named_flow(flow, &packet->source, packet->source_port, listener_at(packet->listener))))
        return spliced_fast(ctx, packet, first, version);
    return EXAMINE_FLOW;
}
