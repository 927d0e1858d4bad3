// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file implements direct server return, which is modes l2 and l3. The packet reaches the node with the service's
 * address as its destination, and the node replies to the client directly.
 *
 * These modes are stateless. Every packet's hash selects a slot, and the slot selects a node. The result is the same on
 * every load balancer, so any of them can handle any packet of a flow. The exceptions are nodes without an agent and
 * slots that have moved, whose open connections stay pinned to their node (pinned_connections.h).
 *
 * Mode l2 changes only the MAC addresses, like a bridge, so the node must be on the same link. Mode l3 encapsulates the
 * packet (encap.h), so the node can be anywhere, and the load balancer counts as one hop.
 *
 * An ICMP error about a node's packet goes to that node. Its flow is that of the quoted packet, with source and
 * destination swapped.
 */

/* Return the IP version of the hop that l2 uses. That is the node's IPv6 hop only if it has none for IPv4. */
static __always_inline int l2_hop_version(const struct node *node) {
    return likely(node->hop4.link != NO_LINK) ? 4 : 6;
}

/* Send a frame to an on-link node by rewriting its MAC addresses. */
static __always_inline enum verdict forward_l2(struct xdp_md *ctx, struct packet *packet, const struct node *node,
                                               const int version) {
    const struct hop *hop = hop_to(node, l2_hop_version(node));

    if (unlikely(!prepare_egress(packet, hop)))
        return NO_NEIGHBOUR;
    if (unlikely(!hop->on_link))
        return NOT_ON_LINK;
    if (unlikely(packet->length > hop->mtu) &&
        !may_fragment(packet, 2 * packet->node + (hop == &node->hop6), 0, version))
        return too_big(packet, hop->mtu);
    return likely(set_next_hop(ctx, packet, hop->macs, hop->vlan)) ? BRIDGED : NO_HEADROOM;
}

/* Send a packet to a node through a tunnel whose outer header has the IP version `outer`. */
static __always_inline enum verdict encapsulate(struct xdp_md *ctx, struct packet *packet, const struct node *node,
                                                __u32 hash, const int outer, const int version) {
    const struct hop *hop = outer == 4 ? &node->hop4 : &node->hop6;
    const __u32 header = outer == 4 ? sizeof(struct iphdr) : sizeof(struct ipv6hdr);
    __u32 inner_length = packet->length;

    if (unlikely(!prepare_egress(packet, hop)))
        return NO_NEIGHBOUR;
    if (unlikely(inner_length + header > hop->mtu) &&
        !may_fragment(packet, 2 * packet->node + (outer == 6), header, version))
        return too_big(packet, hop->mtu - header);

    __u8 class = traffic_class(packet, version);

    decrement_inner_ttl(packet, version);
    if (unlikely(bpf_xdp_adjust_head(ctx, head_adjustment(packet, hop->vlan) - (int)header)))
        return NO_HEADROOM;

    void *end = FRAME_END(ctx);
    void *start = write_link_header(FRAME(ctx), end, hop->macs, hop->vlan, ether_type(outer));

    if (!start || start + header > end)
        return MALFORMED;
    if (outer == 4)
        write_outer4(start, class, hash, inner_length, inner_protocol(version), node);
    else
        write_outer6(start, class, hash, inner_length, inner_protocol(version), node);
    return TUNNELLED;
}

/* Return the IP version of a tunnel. It is the configured one, or IPv4 if either end has no IPv6 address. */
static __always_inline int outer_version(__u8 configured, const struct node *node) {
    return HAS_SOURCE6 && configured == 6 && has_address(node, 6) ? 6 : 4;
}

/* Send a packet through a tunnel. */
static __always_inline enum verdict forward_l3(struct xdp_md *ctx, struct packet *packet, __u8 tunnel_version,
                                               const struct node *node, __u32 hash, const int version) {
    if (outer_version(tunnel_version, node) == 6)
        return encapsulate(ctx, packet, node, hash, 6, version);
    return encapsulate(ctx, packet, node, hash, 4, version);
}

/* Return true for a SYN of a service with limits. */
static __always_inline bool is_limited_syn(const struct packet_meta *meta) {
    return unlikely((meta->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN) && is_limited(meta->listener);
}

/* Return true for such a SYN if its client's rate does not allow it. */
static __always_inline bool is_too_fast(struct packet_meta *meta) {
    return is_limited_syn(meta) && CALL(admit_dsr_syn, meta) != UNDECIDED;
}

/* If the packet is a SYN, sample it and return its service's handshake counters. Otherwise return NULL. */
static __always_inline struct handshake_counts *sample_dsr_syn(const struct packet *packet,
                                                               const struct listener *listener, const int version) {
    bool is_syn = (packet->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
    struct handshake_counts *counts = unlikely(is_syn) ? handshake_counts_of(listener, IPPROTO_TCP, version) : NULL;
    __u32 counter = unlikely(counts) ? sample_syn(packet) : 0;

    if (unlikely(counter))
        COUNT_MEMBER(listener, IPPROTO_TCP, version, packet->node, counter);
    return counts;
}

/*
 * Send a packet to its node in the listener's mode, and count it. packet->node must already hold the node's number.
 * `hash` is the hash of the flow.
 */
static __always_inline enum verdict dsr_forward(struct xdp_md *ctx, struct packet *packet,
                                                const struct listener *listener, const struct node *node, __u32 hash,
                                                const int version) {
    /* With a pointer here, the verifier would check all the rest twice. */
    __u64 is_syn = unknown_to_verifier(!!sample_dsr_syn(packet, listener, version));
    enum verdict verdict = listener->mode == L2 ? forward_l2(ctx, packet, node, version)
                                                : forward_l3(ctx, packet, listener->tunnel, node, hash, version);

    if (unlikely(verdict != BRIDGED && verdict != TUNNELLED))
        return verdict;

    /* The second condition lets the compiler remove this from dsr_moved(). */
    struct handshake_counts *counts =
        unlikely(is_syn) && packet->tcp_flags & TCP_SYN ? handshake_counts_of(listener, IPPROTO_TCP, version) : NULL;

    if (unlikely(counts))
        counts->begun++;
    if (!DRY_RUN)
        count_traffic(listener->service, packet->node, IN, packet->length, counts);
    return verdict;
}

/*
 * Forward a plain packet whose node IS_UNREPORTED or whose slot has moved, except a SYN, and a FIN or RST in such a
 * slot. Inlined into the fast path, this would take registers from all packets, and cost them a tenth of their time.
 */
static __always_inline enum verdict dsr_moved(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;
    struct slot slot;

    if (!load_plain_packet(&packet, ctx, args, version) || packet.tcp_flags & TCP_SYN)
        return UNDECIDED;
    packet.tcp_flags &= TCP_ACK | TCP_FIN | TCP_RST; /* This lets the compiler leave out the code for SYNs. */

    const struct listener *listener = listener_at(packet.listener);

    if (!find_slot(listener, &packet.source, packet.source_port, version, &slot, false))
        return UNDECIDED;

    __u32 number = slot.owner;

    if (number & MOVED &&
        (packet.tcp_flags & (TCP_FIN | TCP_RST) ||
         !node_in_moved_slot(&packet, &packet.source, packet.source_port, listener, &slot, &number, false)))
        return UNDECIDED;
    number = unknown_to_verifier(number); /* It would check the rest once for each source of this number. */
    packet.node = number;
    packet.hash = slot.hash;

    const struct node *node = node_at(number & ~MOVED);

    if (!node)
        return UNDECIDED;
    if (IS_UNREPORTED(node) && packet.protocol == IPPROTO_TCP)
        remember(&packet.meta, listener, node);
    packet.node &= ~MOVED;

    enum verdict verdict = dsr_forward(ctx, &packet, listener, node, slot.hash, version);
    bool stayed = number & MOVED && (verdict == BRIDGED || verdict == TUNNELLED);

    return finish_plain_send(stayed ? STAYED : verdict, &packet, args);
}

/* This is dsr_moved() as a global function for IPv4. */
enum verdict dsr_moved4(struct call call) {
    return dsr_moved(call.ctx, call.values, 4);
}

/* This is dsr_moved() as a global function for IPv6. */
enum verdict dsr_moved6(struct call call) {
    return SERVES_IPV6 ? dsr_moved(call.ctx, call.values, 6) : UNDECIDED;
}

/* Forward an l2 or l3 packet on the fast path. Return GO_ON to leave it to the full path. */
static __always_inline enum step dsr_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *listener,
                                          const int version) {
    struct slot slot;

    if (unlikely(!find_slot(listener, &packet->source, packet->source_port, version, &slot, false)))
        return GO_ON;
    if (unlikely(slot.owner & MOVED))
        return FORWARD_IN_MOVED_SLOT;
    packet->node = slot.owner;

    const struct node *node = node_at(packet->node);

    if (unlikely(!node))
        return GO_ON;
    if (unlikely(IS_UNREPORTED(node)) && packet->protocol == IPPROTO_TCP) {
        if (!packet->opens)
            return packet->tcp_flags & TCP_SYN ? FORWARD_ADMITTED : FORWARD_IN_MOVED_SLOT;
        *LAST_SENDER(slot.hash) = sender_mark(&packet->source, slot.hash);
    }
    return decided(dsr_forward(ctx, packet, listener, node, slot.hash, version));
}

/* Call dsr_fast() for a SYN that must be remembered, or charged to its client unless the full path gets it. */
static __always_inline enum verdict dsr_admitted(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;

    if (!load_plain_packet(&packet, ctx, args, version))
        return UNDECIDED;
    packet.opens = true; /* So only this copy of dsr_fast() leaves a fingerprint, which needs registers. */

    enum step step = dsr_fast(ctx, &packet, listener_at(packet.listener), version);

    if (step != decided(BRIDGED) && step != decided(TUNNELLED))
        return UNDECIDED;
    if (is_limited_syn(&packet.meta))
        CALL(charge_client, (&(struct applicant){client_key(&packet.source, version), packet.listener}));
    return finish_plain_send(verdict_of(step), &packet, args);
}

/* This is dsr_admitted() as a global function for IPv4. */
enum verdict dsr_admitted4(struct call call) {
    return dsr_admitted(call.ctx, call.values, 4);
}

/* This is dsr_admitted() as a global function for IPv6. */
enum verdict dsr_admitted6(struct call call) {
    return SERVES_IPV6 ? dsr_admitted(call.ctx, call.values, 6) : UNDECIDED;
}

/*
 * Choose the node on the full path, and store it in the metadata together with the flow's hash. The node's number has
 * the flag MOVED if it is not the slot's owner.
 */
enum verdict dsr_choose(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return MALFORMED;

    const struct listener *listener = listener_at(meta->listener);
    struct packet packet;
    struct slot slot;

    if (!load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;
    if (!find_slot(listener, &meta->source, packet.source_port, packet.version, &slot, DRY_RUN))
        return NO_NODE;

    __u32 number = slot.owner;

    meta->hash = slot.hash;
    if (number & MOVED &&
        !node_in_moved_slot(&packet, &meta->source, packet.source_port, listener, &slot, &number, DRY_RUN))
        return NO_NODE;
    meta->node = number;
    return UNDECIDED;
}

/* Send a packet to the node that dsr_choose() has chosen. */
static __always_inline enum verdict dsr_send_chosen(struct xdp_md *ctx, struct packet_meta *meta, const int version) {
    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_at(meta->node & ~MOVED);
    struct packet packet;

    if (!node || !load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), version))
        return NO_NODE;
    packet.node &= ~MOVED;
    if (DRY_RUN)
        explain_node(packet.node);
    return finish_send(dsr_forward(ctx, &packet, listener, node, packet.hash, version), &packet, meta);
}

/* This is dsr_send_chosen() as a global function. */
enum verdict dsr_send(struct call call) {
    return BY_VERSION(dsr_send_chosen, call);
}

/* Forward an l2 or l3 packet on the full path. */
static __always_inline enum verdict dsr_full(struct xdp_md *ctx, struct packet_meta *meta) {
    enum verdict verdict = is_too_fast(meta) ? CLIENT_TOO_FAST : CALL_ON(dsr_choose, ctx, meta);

    if (verdict == UNDECIDED)
        verdict = CALL_ON(dsr_send, ctx, meta);
    if (verdict != BRIDGED && verdict != TUNNELLED)
        return verdict;
    CALL(remember_connection, meta);
    return is_error_packet(meta) ? ERROR_FORWARDED : meta->node & MOVED ? STAYED : verdict;
}
