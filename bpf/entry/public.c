// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the XDP program of the public side, where clients' packets arrive. It parses a frame, finds its
 * listener, and hands it to the code for the listener's mode: dsr.c for l2 and l3, or nat.c for l4.
 *
 * The fast path forwards most plain packets, and those of open flows within a single function. It leaves all others
 * unchanged to the full path, which consists of global functions and can handle every packet.
 *
 * A packet that is not for a service is passed to the kernel unchanged, unless it is a node's reply (private_xdp.c). An
 * ICMP error goes to the sender of the packet that it quotes.
 */

/* Return true if the frame's destination MAC address is not one of this machine's. The hairpin is exempt. */
static __always_inline bool for_another_host(const struct xdp_md *ctx) {
    const void *frame = FRAME(ctx);

    return likely(frame + ETH_ALEN <= FRAME_END(ctx)) && unlikely(!for_this_machine(frame)) &&
           ctx->ingress_ifindex != HAIRPIN->far;
}

/* Find a plain packet's listener, and forward it. Return GO_ON to leave it to the full path. */
static __always_inline enum step forward_plain(struct xdp_md *ctx, struct packet *packet, const int version) {
    if (unlikely(!ttl_of(packet, version)))
        return GO_ON;
    if (version == 6 && unlikely(!packet->source.halves[0] || !packet->destination.halves[0]))
        return GO_ON; /* It may be an IPv4-mapped address, which the full path handles. */

    const struct listener *listener = find_listener_fast(&packet->meta);

    if (unlikely(!listener))
        return packet->listener == NO_LISTENER ? decided(NO_SERVICE) : GO_ON;
    if (unlikely(!is_allowed_fast(&packet->source, listener, version)))
        return GO_ON;
    if (listener->mode == L4) /* If this listener has the flow, the previous listener does not matter. */
        return nat_fast(ctx, packet, listener, version);
    if (unlikely(listener->earlier))
        return GO_ON;
    return is_limited_syn(&packet->meta) ? CHECK_LIMITS : dsr_fast(ctx, packet, listener, version);
}

/* This is parse_packet() as a global function for XDP. */
enum verdict parse_public(struct call call) {
    struct xdp_md *ctx = call.ctx;

    return parse_packet(call.values, FRAME(ctx), FRAME_END(ctx), FRAME_END(ctx) - FRAME(ctx));
}

/* This is parse_icmp_error() as a global function for XDP. */
enum verdict parse_public_error(struct call call) {
    struct xdp_md *ctx = call.ctx;

    return parse_icmp_error(call.values, FRAME(ctx), FRAME_END(ctx));
}

/* Parse any packet and find its listener. If the result is UNDECIDED, its tuple and listener are in the metadata. */
static __always_inline enum verdict classify(struct xdp_md *ctx, struct packet_meta *meta) {
    enum verdict verdict = parse_link_layer(meta, FRAME(ctx), FRAME_END(ctx));

    if (verdict == UNDECIDED)
        verdict = CALL_ON(parse_public, ctx, meta);
    if (verdict == OTHER_PROTOCOL)
        verdict = CALL_ON(parse_public_error, ctx, meta);
    else if (verdict == LATER_FRAGMENT)
        verdict = CALL(recall_ports, meta);
    if (verdict != UNDECIDED)
        return verdict;
    meta->listener = CALL(find_listener, meta);
    if (meta->listener == NO_LISTENER || is_for_local_server(meta))
        return is_error_packet(meta) ? UNRELATED_ERROR : NO_SERVICE;
    /* A server would take ::ffff:a.b.c.d for the IPv4 client, whose bans and lists do not apply to IPv6 packets. */
    return meta->version == 6 && is_mapped(&meta->source) ? MALFORMED : UNDECIDED;
}

/* Forward an l4 packet on the full path: find or open its flow, apply the PROXY protocol, and translate it. */
static __always_inline enum verdict nat_full(struct xdp_md *ctx, struct packet_meta *meta) {
    enum verdict verdict;

    if (is_error_packet(meta)) {
        verdict = CALL(find_error_flow, meta);
        return verdict == UNDECIDED ? CALL_ON(nat_error_to_node, ctx, meta) : verdict;
    }

    bool retried = meta->protocol == IPPROTO_TCP && can_open_flow(meta) && CALL(retry_silent, meta);

    if (meta->protocol == IPPROTO_TCP)
        log_from_client(ctx, meta);
    verdict = retried ? NO_FLOW : CALL_ON(nat_track, ctx, meta);
    /* At a floating address, a node's segment that was mistaken for a client's would be dropped after a move. */
    if (verdict == NO_FLOW &&
        (meta->protocol == IPPROTO_UDP ||
         (WITH_FLOATING && meta->tcp_flags & TCP_ACK && listener_at(meta->listener)->floating)) &&
        CALL_ON(is_host_datagram, ctx, meta))
        return NO_FLOW;
    if (verdict == NO_FLOW || verdict == NODE_GONE)
        verdict = nat_open(ctx, meta, verdict);
    if (verdict != FORWARDED && verdict != OPENED)
        return verdict;
    if (verdict == OPENED || meta->tcp_flags & TCP_SYN)
        CALL_ON(count_started, ctx, meta);
    if (meta->protocol == IPPROTO_UDP)
        log_from_client(ctx, meta);
    if (!DRY_RUN && AFFINITIES > 1)
        CALL(offer_if_proven, meta);
    return uses_proxy_protocol(listener_at(meta->listener)) ? proxy_to_node(ctx, meta) : CALL_ON(nat_send, ctx, meta);
}

/* Run the steps of the full path, and return the packet's verdict. */
static __always_inline enum verdict public_verdict(struct xdp_md *ctx, struct packet_meta *meta) {
    bool foreign = for_another_host(ctx);

    if (foreign && !is_multicast_frame(FRAME(ctx), FRAME_END(ctx)))
        return OTHER_HOST;
    if (hides_behind_priority_tags(FRAME(ctx), FRAME_END(ctx)))
        return MALFORMED;

    enum verdict verdict = classify(ctx, meta);
    const struct listener *listener = listener_at(meta->listener);

    if (verdict == UNDECIDED)
        verdict = enforce_access(ctx, meta, listener);
    /*
     * gale forwards no broadcast or multicast frame. But the kernel accepts them, so they are dropped if they are for a
     * service that refuses their client, or if their destination lies behind too many extension headers.
     */
    if (foreign && verdict != EXTENSIONS &&
        (meta->listener == NO_LISTENER || verdict == UNDECIDED || is_among(verdict, PASSED)))
        return OTHER_HOST;
    if (verdict != UNDECIDED)
        return verdict;

    bool opens_in_l4 = listener->mode == L4;

    if (listener->earlier) {
        meta->listener = CALL_ON(choose_listener, ctx, meta);
        listener = listener_at(meta->listener);
    }
    if (meta->listener == NO_LISTENER)
        return MALFORMED;
    if (DRY_RUN)
        explain_listener(meta->listener, listener);
    if (meta->fragment == FIRST_FRAGMENT)
        CALL(remember_fragment, meta);
    if (!meta->ttl)
        return TTL_EXPIRED;
#if WITH_FLOATING && !WITH_ROUTED
    if (listener->mode == L4 && (verdict = CALL_ON(leave_to_holder, ctx, meta)) != UNDECIDED)
        return verdict;
#endif
    if (takes_bypass(meta))
        return !WITH_FLOATING || (verdict = CALL_ON(nat_admit, ctx, meta)) == OPENED ? NO_FLOW : verdict;
    /* After a change of mode, either listener may be the one that splices. */
    if (SPLICING && meta->flow_protocol == IPPROTO_TCP && (opens_in_l4 || listener->mode == L4)) {
        verdict = CALL_ON(splice_from_client, ctx, meta);
        listener = listener_at(meta->listener);
        if (DRY_RUN)
            explain_listener(meta->listener, listener);
        if (verdict != UNDECIDED)
            return verdict;
    }
    verdict = listener->mode == L4 ? nat_full(ctx, meta) : dsr_full(ctx, meta);
    if (is_among(verdict, UNSERVED_VERDICTS) && can_open_flow(meta))
        CALL(count_unserved, (&(struct unserved){meta->listener, meta->node, meta->protocol, meta->version, verdict}));
    return verdict == TOO_BIG ? CALL_ON(send_too_big, ctx, meta) : verdict;
}

#ifdef WITH_EXPLAIN /* This is a separate build, because forwarding does not need it. */
/*
 * This program explains what the public side would do with a packet (explain.h). It sends nothing. The caller finds the
 * verdict in the map `explanation`, and the rewritten packet in the frame.
 */
int gale_explain_public(struct xdp_md *ctx) {
    struct packet_meta meta = {};

    clear_explanation();
    explain_verdict(public_verdict(ctx, &meta));
    return XDP_DROP;
}
#else
#if WITH_FLOATING
/* This is handle_neighbour_xdp() as a global function. */
enum verdict public_neighbour(struct call call) {
    return call.values ? handle_neighbour_xdp(call.ctx, *(enum verdict *)call.values) : NOT_HELD;
}
#endif

/*
 * If both sides share an interface, the nodes' replies get one of these verdicts here, and their real one on the
 * private side. So the private side counts these packets, once it knows that they are not replies.
 */
#define COUNTED_IN_TC (ONLY(NO_SERVICE) | ONLY(UNRELATED_ERROR) | ONLY(LATER_FRAGMENT))

/* Return true unless the private side counts a packet with this verdict. On a bond, `ingress_ifindex` is a port's. */
static __always_inline bool is_counted_here(const struct xdp_md *ctx, enum verdict verdict) {
    return !(is_among(verdict, COUNTED_IN_TC) && UPLINK->shared && ctx->ingress_ifindex != HAIRPIN->far);
}

/* Count the verdict, and return its XDP action. */
static __always_inline int finish_xdp(struct xdp_md *ctx, enum verdict verdict, __u64 egress) {
    if (is_counted_here(ctx, verdict))
        count_only(verdict);
    if (is_among(verdict, REPLIED) || (!WITH_ROUTED && verdict == TO_HOLDER))
        return XDP_TX;
    if (likely(is_among(verdict, REDIRECTED)))
        return egress_action(ctx, egress);
    return is_among(verdict, PASSED) ? XDP_PASS : XDP_DROP;
}

/* finish_fast() recognises a forwarded packet with one comparison, so the verdicts up to STAYED must all redirect. */
_Static_assert(STAYED < __builtin_ctzll(~REDIRECTED) && FORWARDED < STAYED && TUNNELLED < STAYED,
               "the verdicts of forwarded packets must come first");

/* Return the XDP action for a verdict of the fast path or of its next step, or NO_ACTION. */
static __always_inline long finish_fast(struct xdp_md *ctx, enum verdict verdict, __u64 egress) {
    if (unlikely(verdict > STAYED)) {
        if ((verdict >= MEMBERS_FULL && verdict <= CLIENT_TOO_FAST) || verdict == NO_HEADROOM) {
            count(verdict);
            return XDP_DROP;
        }
        return verdict == NO_SERVICE || verdict == NO_PORT || verdict == NO_ROOM ? finish_xdp(ctx, verdict, 0)
                                                                                 : NO_ACTION;
    }
    count_only(verdict);
    return XDP_REDIRECT - egress;
}

/*
 * The fast path returns either an action or the arguments of its next step, in one register. The step is stored in the
 * last byte, `args.egress`, so the number is then larger than any action.
 */
union fast_result {
    __u64 action;
    struct plain_args args;
};

/* Return the union fast_result for a step of the fast path. */
static __always_inline long fast_result_of(struct xdp_md *ctx, const struct packet *packet, enum step step) {
    if (likely(is_last_step(step)))
        return finish_fast(ctx, verdict_of(step), packet->egress);
    return (union fast_result){.args = {packet->index, packet->listener, packet->tags, packet->version, step}}.action;
}

/* Run the fast path for an IP packet behind this many VLAN tags, and return a union fast_result. */
static __always_inline long public_plain(struct xdp_md *ctx, const __u8 *tags, const int version) {
    struct packet packet = {.data = FRAME(ctx), .end = FRAME_END(ctx)};

    if (!tags || packet.data + LINK_HEADER_MAX > packet.end)
        return NO_ACTION;
    packet.eth = packet.data;
    packet.tags = *tags & 3;
    packet.ip = packet.data + ip_offset(&packet.meta);
    if (!parse_plain(&packet, packet.end - (void *)packet.ip, version))
        return NO_ACTION;
    return fast_result_of(ctx, &packet, forward_plain(ctx, &packet, version));
}

/* This is public_plain() as a global function for IPv4. */
long public_plain4(struct call call) {
    return public_plain(call.ctx, call.values, 4);
}

/* This is public_plain() as a global function for IPv6. */
long public_plain6(struct call call) {
    return SERVES_IPV6 ? public_plain(call.ctx, call.values, 6) : NO_ACTION;
}

/* This is public_plain() for the usual frames (plain.h). It is small enough to be part of the program's own function.
 */
static __always_inline long public_usual(struct xdp_md *ctx) {
    struct packet packet;

    if (unlikely(!load_usual_packet(&packet, ctx) || !is_plain_ip(&packet, 4) || packet.length < USUAL_HEADERS ||
                 packet.length > packet.end - (void *)packet.ip))
        return NO_ACTION;
    return fast_result_of(ctx, &packet, forward_plain(ctx, &packet, 4));
}

/* Run the fast path for any frame, and return a union fast_result. */
static __always_inline long public_fast(struct xdp_md *ctx) {
    struct packet packet = {.data = FRAME(ctx), .end = FRAME_END(ctx)};

    if (unlikely(packet.data + ETH_HLEN + sizeof(struct iphdr) > packet.end || !accept_frame(packet.data, PUBLIC_SIDE)))
        return NO_ACTION;
    if (likely(is_usual_frame(packet.data)))
        return public_usual(ctx);

    int protocol = frame_protocol(packet.data);
    __u8 tags = 0;

    if (unlikely(is_tag(protocol))) {
        protocol = parse_frame(&packet);
        tags = packet.tags;
    }
    if (protocol == bpf_htons(ETH_P_IP))
        return CALL_ON(public_plain4, ctx, &tags);
    return protocol == bpf_htons(ETH_P_IPV6) ? CALL_ON(public_plain6, ctx, &tags) : NO_ACTION;
}

/* Run the step that the fast path has asked for, and return an XDP action or NO_ACTION. */
static __always_inline long run_fast_step(struct xdp_md *ctx, struct plain_args *args, const bool tapped) {
    enum step step = args->egress;
    bool is4 = args->version == 4;
    enum verdict verdict;

    args->egress = 0;
    if (step == EXAMINE_FLOW)
        step = is4 ? CALL_ON(examine_flow4, ctx, args) : CALL_ON(examine_flow6, ctx, args);
    if (LIMITING && step == CHECK_LIMITS)
        step = CALL_ON(check_plain_limits, ctx, args);
    if (is_last_step(step))
        verdict = verdict_of(step);
    else if (step == TRACK_FLOW)
        verdict = is4 ? CALL_ON(track_plain4, ctx, args) : CALL_ON(track_plain6, ctx, args);
    else if (step == FORWARD_IN_MOVED_SLOT)
        verdict = is4 ? CALL_ON(dsr_moved4, ctx, args) : CALL_ON(dsr_moved6, ctx, args);
    else if (step == FORWARD_ADMITTED)
        verdict = is4 ? CALL_ON(dsr_admitted4, ctx, args) : CALL_ON(dsr_admitted6, ctx, args);
    else if (SPLICING && step == FORWARD_SPLICED)
        verdict = is4 ? CALL_ON(forward_spliced4, ctx, args) : CALL_ON(forward_spliced6, ctx, args);
    else if (step == OPEN_UNLESS_HOST_REPLY && CALL_ON(is_host_plain, ctx, args))
        return NO_ACTION;
    else {
        step = open_fast(ctx, args);
        if (step == OPEN_AFTER_COLLISION)
            step = CALL_ON(open_after_collision, ctx, args);
        verdict = step == SEND_INSERTED ? count_and_send(ctx, args) : verdict_of(step);
    }
    if (tapped && (verdict <= STAYED || verdict == NO_PORT))
        note_verdict(verdict);
    return finish_fast(ctx, unknown_to_verifier(verdict), args->egress);
}

/* Run the full path, and return an XDP action. */
static __always_inline int run_full_path(struct xdp_md *ctx) {
    struct packet_meta *meta = new_meta();

    if (!meta)
        return XDP_DROP;

    enum verdict verdict = unknown_to_verifier(public_verdict(ctx, meta));

#if WITH_FLOATING
    if (is_among(verdict, NEIGHBOUR_VERDICTS))
        verdict = CALL_CTX(observe_neighbour_xdp, ctx) ? PROBE_ANSWERED
                                                       : CALL_ON(public_neighbour, ctx, &(enum verdict){verdict});
#endif
    if (leaves_cookie_to_tc(ctx, meta, verdict)) {
        count(COOKIE_SENT);
        return XDP_PASS;
    }
    if (IS_TAPPED && is_counted_here(ctx, verdict))
        note_verdict(verdict);

    int action = finish_xdp(ctx, verdict, meta->egress);

    if (verdict == NO_NODE && CALL_ON(refuse_client, ctx, meta))
        action = XDP_TX;
    if (action < XDP_TX)
        return action;
    if (unlikely(ctx->ingress_ifindex == HAIRPIN->far))
        return leave_hairpin(ctx, verdict, meta->node);
    return action == XDP_TX ? reply_action(ctx) : action;
}

/* This is run_full_path() as a function to jump to. */
long public_full(struct xdp_md *ctx) {
    return leave_xdp(ctx, unknown_to_verifier(run_full_path(ctx)));
}

/* This is public_fast() without its own copy for the usual frames, which would need too much stack here. */
static __always_inline long public_fast_by_call(struct xdp_md *ctx) {
    struct packet packet = {.data = FRAME(ctx), .end = FRAME_END(ctx)};

    if (packet.data + LINK_HEADER_MAX > packet.end || !accept_frame(packet.data, PUBLIC_SIDE))
        return NO_ACTION;

    int protocol = parse_frame(&packet);
    __u8 tags = packet.tags;

    if (protocol == bpf_htons(ETH_P_IP))
        return CALL_ON(public_plain4, ctx, &tags);
    return protocol == bpf_htons(ETH_P_IPV6) ? CALL_ON(public_plain6, ctx, &tags) : NO_ACTION;
}

/* This is the public side while a tap is on. It is a copy, so that the fast path tests for taps only once. */
long public_tapped(struct xdp_md *ctx) {
    CALL_CTX(tap_arrival_xdp, ctx);

    union fast_result result = {unknown_to_verifier(public_fast_by_call(ctx))};
    long action =
        unknown_to_verifier(result.action <= NO_ACTION ? result.action : run_fast_step(ctx, &result.args, true));

    if (action == NO_ACTION)
        return JUMP(public_full, ctx);
    if (action == XDP_PASS && !is_handed_over(ctx)) {
        if (is_counted_here(ctx, NO_SERVICE))
            note_verdict(NO_SERVICE);
        return leave_xdp(ctx, return_tapped(ctx, PUBLIC_CARD));
    }
    note_fast_verdict(action);
    return leave_xdp(ctx, action);
}

/* This is the XDP program of the public interface. */
int gale_public(struct xdp_md *ctx) {
    JUMP_IF(GLOBALS->tap_until, public_tapped, ctx);

    union fast_result result = {unknown_to_verifier(public_fast(ctx))};
    long action = likely(result.action <= NO_ACTION) ? result.action : run_fast_step(ctx, &result.args, false);

    if (likely(action == XDP_TX || action == XDP_REDIRECT))
        return action;
    if (action == XDP_PASS)
        return return_in_xdp(ctx, PUBLIC_CARD);
    return action != NO_ACTION ? action : JUMP(public_full, ctx);
}
#endif
