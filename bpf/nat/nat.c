// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file translates l4 packets from a client to the node of their flow, on the public side (XDP). Mode l4 is full
 * NAT: both addresses are replaced, so the node sees the load balancer as its client. nat_open.c opens flows, and
 * nat_return.c translates the replies.
 */

/*
 * Send a translated packet to its next hop, and return `verdict` on success. This redirects through a devmap, because
 * with an ifindex the kernel would look the interface up again. That saves 6 % of the time per packet, from driver to
 * driver.
 */
static __always_inline enum verdict send_to_node(struct xdp_md *ctx, struct packet *packet, const struct hop *hop,
                                                 enum verdict verdict) {
    if (!prepare_egress(packet, hop))
        return NO_NEIGHBOUR;
    return set_next_hop(ctx, packet, hop->macs, hop->vlan) ? verdict : NO_HEADROOM;
}

/* Return UNDECIDED if the packet can take this hop, either whole or in fragments. Otherwise return its verdict. */
static __always_inline enum verdict check_hop(struct packet *packet, const struct hop *hop, const int version) {
    if (unlikely(hop->link == NO_LINK))
        return NO_NEIGHBOUR;
    if (unlikely(packet->length > hop->mtu) && !may_fragment(packet, 2 * packet->node + (version == 6), 0, version))
        return too_big(packet, hop->mtu);
    return UNDECIDED;
}

/* Copy a flow's node, SNAT port and SNAT address into the metadata. */
static __always_inline void copy_flow_to_meta(struct packet_meta *meta, const struct flow_match *match) {
    meta->node = match->node;
    meta->nat_port = match->source_port;
    meta->nat_source = match->source;
}

/* Return the addresses and ports with which a packet reaches its node. `routed` is the result of routed_source(). */
static __always_inline struct tuple tuple_to_node(const struct packet *packet, const struct listener *listener,
                                                  const struct node *node, const union address *routed,
                                                  const int version) {
    return (struct tuple){
        .source = snat_address(listener, routed, version),
        .destination = node_address(node, version),
        .source_port = packet->nat_port,
        .destination_port = target_port_of(node, listener),
    };
}

/* Translate, count and send a packet whose flow is in its metadata. Return `verdict` if it is sent. */
static __always_inline enum verdict translate(struct xdp_md *ctx, struct packet *packet,
                                              const struct listener *listener, const struct node *node,
                                              enum verdict verdict, const int version) {
    __u32 source = packet->nat_source;
    const union address *routed = routed_source(&source, version);
    const struct hop *hop = hop_to(node, version);
    enum verdict failure = WITH_ROUTED && !routed ? NOT_HELD : check_hop(packet, hop, version);

    if (failure != UNDECIDED)
        return failure;

    struct tuple tuple = tuple_to_node(packet, listener, node, routed, version);

    update_l4_checksum(packet, rewrite(packet, &tuple, version));
    if (unlikely(packet->fragment != UNFRAGMENTED))
        set_identification(packet, version);
    if (!DRY_RUN)
        count_traffic(listener->service, packet->node, IN, packet->length, verdict == OPENED);
    return send_to_node(ctx, packet, hop, verdict);
}

/*
 * Look up the packet's flow and update its state. If the result is FORWARDED, the flow is in the metadata, and the
 * packet can be translated.
 */
enum verdict nat_track(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct packet packet;
    struct flow_match match;

    if (!meta || !find_flow(&meta->source, meta->source_port, meta->listener, &match))
        return NO_FLOW;
    copy_flow_to_meta(meta, &match);
    if (DRY_RUN)
        explain_flow(match.node, match.source_port, match.word);

    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_of(&match);
    __u32 now = bpf_jiffies64();

    if (!load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;
    if (listener->floating && is_outdated(&packet, &match, listener->floating))
        return NO_FLOW;
    if (!node)
        return NODE_GONE;
    if (needs_no_update(&packet, match.word, now))
        return FORWARDED;

    bool read_only = DRY_RUN || !fits(&packet, node, packet.version);

    return track_flow(&packet, listener, packet.listener, &match, node, now, packet.version, read_only) ? FORWARDED
                                                                                                        : NO_FLOW;
}

/* Translate and send a packet on the full path. */
static __always_inline enum verdict send_translated(struct xdp_md *ctx, struct packet_meta *meta, const int version) {
    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_at(meta->node);
    struct packet packet;

    if (!node || !load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), version))
        return NODE_GONE;
    return finish_send(translate(ctx, &packet, listener, node, meta->opens ? OPENED : FORWARDED, version), &packet,
                       meta);
}

/* This is send_translated() as a global function. */
enum verdict nat_send(struct call call) {
    return BY_VERSION(send_translated, call);
}
