// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the TC program of the private side, which handles the replies of nodes in mode l4. It parses a frame,
 * looks up its return path, and sends it to the client. Like public.c, it has a fast path for plain packets and a full
 * path for all others. Where the cards allow it, private_xdp.c has already forwarded most of the plain ones.
 */

/* A packet for a floating address gets one of these verdicts if its flow may exist, but is not known here. */
#define MISSING_FLOW (ONLY(FLOW_AWAITED) | ONLY(NOT_HELD))

/* This is parse_packet() as a global function for TC. */
enum verdict parse_private(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return parse_packet(call.values, FRAME(skb), FRAME_END(skb), skb->len);
}

/* This is parse_icmp_error() as a global function for TC. */
enum verdict parse_private_error(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return parse_icmp_error(call.values, FRAME(skb), FRAME_END(skb));
}

/* Find the addresses and ports of a packet's flow. Return UNDECIDED if they are in the metadata. */
static __always_inline enum verdict parse_flow_tc(struct __sk_buff *skb, struct packet_meta *meta) {
    enum verdict verdict = parse_link_layer(meta, FRAME(skb), FRAME_END(skb));

    if (verdict == UNDECIDED)
        verdict = CALL_ON(parse_private, skb, meta);
    if (verdict == OTHER_PROTOCOL)
        return CALL_ON(parse_private_error, skb, meta);
    return verdict == LATER_FRAGMENT ? CALL(recall_ports, meta) : verdict;
}

#if WITH_FLOATING
/*
 * Return true for a client's packet that only looks like a reply whose flow is missing, because its floating address is
 * also the SNAT address. It is for a program on this machine, or a container sends it to a service over a macvlan.
 */
long only_looks_like_reply(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return false;
    if (is_between_macvlans(FRAME(skb), FRAME_END(skb), PRIVATE_SIDE) && CALL(find_listener, meta) != NO_LISTENER)
        return true;
    return socket_state(skb, meta) != NO_SOCKET;
}
#endif

/*
 * Run the steps of the full path, and return the packet's verdict, or UNDECIDED if fragments have replaced it. With
 * `is_expected`, the fast path has found that the packet is for the client of its flow.
 */
static __always_inline enum verdict private_verdict(struct __sk_buff *skb, bool is_expected) {
    pull_headers(skb);

    void *frame = FRAME(skb);

    if (frame + ETH_ALEN <= FRAME_END(skb) && !accept_frame(frame, PRIVATE_SIDE) && skb->pkt_type != PACKET_HOST)
        return OTHER_HOST;

    struct packet_meta *meta = new_meta();

    if (!meta)
        return NOT_A_REPLY;

    enum verdict verdict = parse_flow_tc(skb, meta);

    if (verdict != UNDECIDED)
        return NOT_A_REPLY;
    if (!is_expected && !is_error_packet(meta) && CALL_ON(is_host_reply, skb, meta))
        return NOT_A_REPLY;
    if (is_superseded(meta))
        return WRONG_CONNECTION;
    verdict = splice_from_node(skb, meta);
    if (verdict == UNDECIDED && !is_expected)
        verdict = check_recipient(skb, meta);
    if (verdict != UNDECIDED)
        return verdict;
    if (is_retried(skb, meta))
        return retry_refused(skb, meta);
    if (is_error_packet(meta)) {
        CALL_ON(proxy_raise_quoted, skb, meta);
        return CALL_ON(nat_error_to_client, skb, meta);
    }
    if (meta->fragment == FIRST_FRAGMENT)
        CALL_ON(remember_reply_fragment, skb, meta);
    verdict = proxy_to_client(skb, meta);
    if (verdict == UNDECIDED) {
        if (meta->tcp_flags & TCP_SYN)
            mirror_flow(skb, meta);
        log_from_node(skb, meta);
        verdict = CALL_ON(nat_send_reply, skb, meta);
    }
#if WITH_FLOATING
    if (is_among(verdict, MISSING_FLOW) && CALL_ON(only_looks_like_reply, skb, meta))
        return NOT_A_REPLY;
#endif
    if (verdict != TOO_BIG)
        return verdict;
    return !DRY_RUN && CALL_ON(fragment_reassembled, skb, meta) ? UNDECIDED : CALL_ON(send_too_big_tc, skb, meta);
}

#ifdef WITH_EXPLAIN
/* This program explains what the private side would do with a packet (explain.h). It sends nothing. */
int gale_explain_private(struct __sk_buff *skb) {
    clear_explanation();
    explain_verdict(private_verdict(skb, false));
    return TC_ACT_SHOT;
}
#else
#if WITH_FLOATING
/* This is handle_neighbour_tc() as a global function. */
enum verdict private_neighbour(struct call call) {
    return call.values ? handle_neighbour_tc(call.ctx, PRIVATE_SIDE, *(enum verdict *)call.values) : NOT_HELD;
}
#endif

/* Return true if a frame has TCP right after a plain IP header, and its TCP header is readable with all options. */
static __always_inline bool has_readable_tcp_header(const void *frame, const void *end) {
    const struct iphdr *ip4 = frame + ETH_HLEN;
    const struct ipv6hdr *ip6 = frame + ETH_HLEN;
    const struct tcphdr *tcp;

    if ((void *)(ip6 + 1) > end) /* An IPv4 header and a TCP header are together as long as this. */
        return false;
    if (frame_protocol(frame) == bpf_htons(ETH_P_IP) && *(const __u8 *)ip4 == PLAIN_IP4 && ip4->protocol == IPPROTO_TCP)
        tcp = (void *)(ip4 + 1);
    else if (frame_protocol(frame) == bpf_htons(ETH_P_IPV6) && ip6->nexthdr == IPPROTO_TCP)
        tcp = (void *)(ip6 + 1);
    else
        return false;
    return (void *)(tcp + 1) <= end && (void *)tcp + 4 * tcp->doff <= end;
}

/* Call pull_headers(), except for a large TCP segment whose headers are readable already. */
long pull_missing_headers(struct __sk_buff *skb) {
    if (skb->len <= HEADERS || !has_readable_tcp_header(FRAME(skb), FRAME_END(skb)))
        pull_headers(skb);
    return 0;
}

/*
 * Make the packet's headers directly readable, but leave a large TCP segment's payload where it is. To pull any of it,
 * the kernel would have to reallocate the linear part, and a receiving socket on this machine could then no longer join
 * the segment with its neighbours.
 */
static __always_inline void pull_only_headers(struct __sk_buff *skb) {
    if (unlikely(is_partly_unreadable(skb)))
        CALL_CTX(pull_missing_headers, skb);
}

/* Count the verdict, and return its TC action. A packet that is passed also goes to any filters after this one. */
static __always_inline int finish_tc(enum verdict verdict) {
    count(verdict);
    if (likely(is_among(verdict, REDIRECTED | REPLIED)))
        return TC_ACT_REDIRECT;
    return is_among(verdict, PASSED) ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

/* Count a packet that the public side has left to this side to count (COUNTED_IN_TC in public.c). */
long count_for_public_side(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    struct packet_meta meta = {};

    if (frame + ETH_ALEN > FRAME_END(skb) || !for_this_machine(frame))
        return 0;

    enum verdict verdict = parse_flow_tc(skb, &meta);

    if (verdict == UNDECIDED) {
        meta.listener = CALL(find_listener, &meta);
        if (meta.listener == NO_LISTENER || is_for_local_server(&meta))
            verdict = is_error_packet(&meta) ? UNRELATED_ERROR : NO_SERVICE;
    }
    if (is_among(verdict, COUNTED_IN_TC))
        count(verdict);
    return 0;
}

/* Return true if the packet arrived on an interface that serves both sides. */
static __always_inline bool is_shared_interface(const struct __sk_buff *skb) {
    return UPLINK->shared && skb->ifindex == PUBLIC_IFINDEX;
}

/*
 * Finish a packet on the private side. On a shared interface, a packet that this side passes keeps the verdict that the
 * public side gave it, so it is not counted again.
 */
static __always_inline int finish_private(const struct __sk_buff *skb, enum verdict verdict) {
    return unlikely(is_among(verdict, PASSED)) && is_shared_interface(skb) ? TC_ACT_UNSPEC : finish_tc(verdict);
}

#define MIRROR_MESSAGE (NO_ACTION + 1) /* The fast path returns this for a message of flow_mirror.c. */
#define MIRRORED_SYNACK                                                                                                \
    (NO_ACTION + 2) /* It returns this for a SYN/ACK that needs the full path only to be mirrored. */

/*
 * Run the fast path, and return a TC action, NO_ACTION or one of those. The kernel has already removed the outer VLAN
 * tag from the frame, and frames with a second tag take the full path.
 */
long private_fast(struct __sk_buff *skb) {
    pull_only_headers(skb);

    void *frame = FRAME(skb);
    struct packet packet = {.data = frame, .end = FRAME_END(skb), .eth = frame, .ip = frame + ETH_HLEN};
    enum verdict verdict = UNDECIDED;

    if (unlikely(frame + ETH_HLEN > packet.end || !for_this_machine_tc(skb, frame)))
        return NO_ACTION;
    if (likely(frame_protocol(frame) == bpf_htons(ETH_P_IP)))
        verdict = return_plain(skb, &packet, skb->len - ETH_HLEN, 4);
    else if (frame_protocol(frame) == bpf_htons(ETH_P_IPV6) && SERVES_IPV6)
        verdict = return_plain(skb, &packet, skb->len - ETH_HLEN, 6);
    if (likely(verdict == RETURNED)) {
        count_only(RETURNED);
        return TC_ACT_REDIRECT;
    }
    if (verdict == UNDECIDED || verdict == TOO_BIG || (WITH_FLOATING && is_among(verdict, MISSING_FLOW)))
        return NO_ACTION;
    if (WITH_FLOATING && verdict == FLOW_MIRRORED)
        return MIRRORED_SYNACK;
    if (verdict == NOT_A_REPLY && packet.protocol == IPPROTO_UDP && is_mirror_message(skb))
        return MIRROR_MESSAGE;
    return finish_private(skb, verdict);
}

/* Run the full path, and return a TC action. */
static __always_inline long private_full(struct __sk_buff *skb, bool is_expected) {
    enum verdict verdict = private_verdict(skb, is_expected);

    if (verdict == UNDECIDED)
        return TC_ACT_SHOT;
#if WITH_FLOATING
    if (is_among(verdict, NEIGHBOUR_VERDICTS))
        verdict = CALL_ON(private_neighbour, skb, &(enum verdict){verdict});
#endif
    return finish_private(skb, verdict);
}

/* Process a packet on the private side. On the hairpin's far end, a packet that no flow claims goes to this machine. */
static __always_inline int private_side(struct __sk_buff *skb, const bool tapped) {
    if (!PRIVATE_ETHERNET && skb->ifindex != HAIRPIN->far && !add_ethernet(skb))
        return TC_ACT_UNSPEC;
    if (tapped)
        CALL_CTX(tap_arrival_tc, skb);

    long action = CALL_CTX(private_fast, skb);

    if (tapped && action == TC_ACT_REDIRECT)
        note_verdict(RETURNED);
    if (likely(action == TC_ACT_REDIRECT))
        return action;
    if (WITH_FLOATING && action == MIRROR_MESSAGE)
        return finish_tc(receive_mirrored_flow(skb));
    if (action == NO_ACTION || (WITH_FLOATING && action == MIRRORED_SYNACK))
        action = private_full(skb, unknown_to_verifier(action - NO_ACTION));
    if ((int)action == TC_ACT_UNSPEC && is_shared_interface(skb))
        CALL_CTX(count_for_public_side, skb);
    if ((int)action == TC_ACT_UNSPEC && skb->ifindex == HAIRPIN->far && skb->pkt_type == PACKET_HOST)
        return to_this_machine(skb);
    return action;
}

/* This is the private side while a tap is on. It is a copy, so that the fast path tests for taps only once. */
long private_tapped(struct __sk_buff *skb) {
    return leave_tc(skb, unknown_to_verifier(private_side(skb, true)));
}

/* This is the TC program of the private interface. */
int gale_private(struct __sk_buff *skb) {
    JUMP_IF(GLOBALS->tap_until, private_tapped, skb);
    return private_side(skb, false);
}
#endif
