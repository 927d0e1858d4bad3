// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file translates ICMP errors for l4 flows, in both directions. An error quotes the offending packet as the
 * reporting machine saw it, but that packet's sender knows it by other addresses and ports. So both the outer header
 * and the quoted packet are rewritten. All checksums stay correct: those of both IPv4 headers, the quoted transport
 * checksum if it is included, and the ICMP checksum, which covers the quoted bytes and in IPv6 also the outer
 * addresses.
 *
 * To its receiver, the error appears to come from its peer in the flow, which is the load balancer for a node and the
 * service for a client.
 */

/* Return the checksum field of a quoted transport header, or NULL if the quote ends before it. */
static __always_inline __be16 *quoted_check(const struct packet *error, const struct packet *quoted) {
    void *check = quoted->transport + (quoted->protocol == IPPROTO_UDP ? UDP_CHECK : TCP_CHECK);
    __u32 end = quoted->transport_offset + TCP_CHECK + sizeof(__be16) + sizeof(struct icmp_header);

    if (quoted->protocol == IPPROTO_TCP && error->transport_offset + end > error->length)
        return NULL;
    return check + sizeof(__be16) <= error->end ? check : NULL;
}

/* Rewrite the quoted packet, and return the change to the sum over all quoted bytes. */
static __always_inline __u64 rewrite_quoted(const struct packet *error, const struct packet *quoted,
                                            const struct tuple *tuple, const int version) {
    __be16 *check = quoted_check(error, quoted), before = version == 4 ? quoted->ip->check : 0;
    __u64 addresses = rewrite_addresses(quoted, tuple, version), ports = rewrite_ports(quoted, tuple);
    __u64 change = addresses + ports;

    if (version == 4)
        change += csum_change16(before, quoted->ip->check);
    if (check) {
        before = *check;
        if (quoted->protocol == IPPROTO_UDP)
            update_udp_checksum(check, addresses + ports);
        else
            *check = csum_apply(before, addresses + ports);
        change += csum_change16(before, *check);
    }
    return change;
}

/*
 * Rewrite an ICMP error. `outer` is the tuple that an ordinary packet in the same direction would get, and the quoted
 * packet gets its reverse. Return false if the quote is too short.
 */
static __always_inline bool rewrite_error(const struct packet *error, const struct tuple *outer, const int version) {
    struct icmp_header *icmp = error->transport;
    struct tuple inner = {outer->destination, outer->source, outer->destination_port, outer->source_port};
    struct packet quoted = {
        .transport_offset = error->quoted_offset,
        .protocol = error->flow_protocol,
        .ip = (void *)(icmp + 1),
        .transport = (void *)(icmp + 1) + (error->quoted_offset & OFFSET_MASK),
    };

    if ((void *)quoted.ip + ip_header_size(version) > error->end || quoted.transport + QUOTED_BYTES > error->end)
        return false;

    __u64 change = rewrite_quoted(error, &quoted, &inner, version);
    __u64 addresses = rewrite_addresses(error, outer, version);

    decrement_ttl(error, version);
    icmp->check = csum_apply(icmp->check, change + (version == 6 ? addresses : 0));
    return true;
}

/* Look up the flow of an ICMP error on the public side. If the result is UNDECIDED, the flow is in the metadata. */
enum verdict find_error_flow(struct packet_meta *meta) {
    if (!meta)
        return MALFORMED;

    const struct listener *listener = listener_at(meta->listener);
    struct flow_match match;
    __u64 word;

    if (!find_flow(&meta->source, meta->source_port, meta->listener, &match))
        return UNRELATED_ERROR;
    copy_flow_to_meta(meta, &match);
    if (DRY_RUN)
        explain_flow(match.node, match.source_port, match.word);

    const struct node *node = node_of(&match);

    if (!node)
        return NODE_GONE;
    if (!path_of(&match, &meta->source, meta->source_port, listener, meta->listener, meta->flow_protocol, node,
                 meta->version, &word))
        return UNRELATED_ERROR;
    return UNDECIDED;
}

/* Forward an error about a node's packet to that node. It may come from any machine on the way to the client. */
static __always_inline enum verdict error_to_node(struct xdp_md *ctx, struct packet_meta *meta, const int version) {
    __u32 source = meta->nat_source;
    const union address *routed = routed_source(&source, version);
    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_at(meta->node);
    struct packet packet;

    if (!node || (WITH_ROUTED && !routed) || !load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), version))
        return UNRELATED_ERROR;

    const struct hop *hop = hop_to(node, version);
    struct tuple tuple = {
        .source = snat_address(listener, routed, version),
        .destination = node_address(node, version),
        .source_port = packet.nat_port,
        .destination_port = target_port_of(node, listener),
    };

    if (hop->link == NO_LINK)
        return NO_NEIGHBOUR;
    if (!rewrite_error(&packet, &tuple, version))
        return UNRELATED_ERROR;
    if (!DRY_RUN)
        count_traffic(listener->service, meta->node, IN, meta->length, false);
    return finish_send(send_to_node(ctx, &packet, hop, ERROR_FORWARDED), &packet, meta);
}

/* This is error_to_node() as a global function. */
enum verdict nat_error_to_node(struct call call) {
    return BY_VERSION(error_to_node, call);
}

/*
 * Forward an error about a client's packet to that client. It comes from the node, or from a router on the way to it.
 */
static __always_inline enum verdict error_to_client(struct __sk_buff *skb, struct packet_meta *meta,
                                                    const int version) {
    struct reply_flow reply;
    struct packet packet;

    if (!find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                         meta->flow_protocol, version, &reply))
        return NOT_A_REPLY;

    const struct listener *listener = listener_at(reply.listener);

    if (DRY_RUN) {
        explain_listener(reply.listener, listener);
        explain_flow(reply.node, meta->destination_port, reply.word);
    }
    if (meta->ttl <= 1)
        return TTL_EXPIRED;
    check_return_route(&reply, DRY_RUN);

    struct tuple tuple = {
        .source = listener->address,
        .destination = reply.client,
        .source_port = listener->port,
        .destination_port = reply.client_port,
    };

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version) || !rewrite_error(&packet, &tuple, version))
        return NOT_A_REPLY;
    if (version == 6)
        bpf_csum_update(skb, csum_fold(HOP_LIMIT_CHANGE));
    write_return_macs(&packet, &reply);
    if (!DRY_RUN) /* It counts for no node, because a router's error must not make a dead node seem to send. */
        count_traffic(listener->service, NODES, OUT, meta->length, false);
    return send_to_client(skb, &packet, &reply) ? ERROR_RETURNED : NO_ROOM;
}

/* This is error_to_client() as a global function. */
enum verdict nat_error_to_client(struct call call) {
    return BY_VERSION(error_to_client, call);
}
