// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* The private side (TC), for l4: frame -> IP -> ports -> return path -> client. It has two paths, as public.c has. */

/* So much of a packet is always made readable: some drivers leave headers outside of the part that is. */
#define HEADERS 256

static __always_inline void pull_headers(struct __sk_buff *skb) {
    __u32 readable = FRAME_END(skb) - FRAME(skb);

    if (unlikely(readable < HEADERS && readable < skb->len))
        bpf_skb_pull_data(skb, skb->len < HEADERS ? skb->len : HEADERS);
}

long parse_private(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return parse_packet(call.values, FRAME(skb), FRAME_END(skb), skb->len);
}

long parse_private_error(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return parse_icmp_error(call.values, FRAME(skb), FRAME_END(skb));
}

/* Find the addresses and ports of a packet's flow. This returns UNDECIDED if it has them. */
static __always_inline enum verdict parse_flow_tc(struct __sk_buff *skb, struct packet_meta *meta) {
    enum verdict verdict = parse_link_layer(meta, FRAME(skb), FRAME_END(skb));

    if (verdict == UNDECIDED)
        verdict = CALL_ON(parse_private, skb, meta);
    if (verdict == OTHER_PROTOCOL)
        return CALL_ON(parse_private_error, skb, meta);
    return verdict == LATER_FRAGMENT ? CALL(recall_ports, meta) : verdict;
}

static __always_inline enum verdict private_verdict(struct __sk_buff *skb) {
    pull_headers(skb);

    const void *frame = FRAME(skb);

    if (frame + ETH_ALEN <= FRAME_END(skb) && !for_this_machine_tc(skb, frame))
        return OTHER_HOST;

    struct packet_meta meta = {};
    enum verdict verdict = parse_flow_tc(skb, &meta);

    if (verdict != UNDECIDED)
        return NOT_A_REPLY;
    if (!is_error_packet(&meta) && CALL_ON(is_host_reply, skb, &meta))
        return NOT_A_REPLY;
    if (is_retried(skb, &meta))
        return retry_refused(skb, &meta);
    if (is_error_packet(&meta)) {
        CALL_ON(proxy_raise_quoted, skb, &meta);
        return CALL_ON(nat_error_to_client, skb, &meta);
    }
    if (meta.fragment == FIRST_FRAGMENT)
        CALL_ON(remember_reply_fragment, skb, &meta);
    verdict = proxy_to_client(skb, &meta);
    if (verdict == UNDECIDED)
        verdict = CALL_ON(nat_send_reply, skb, &meta);
#if WITH_FLOATING
    if (verdict == FLOW_AWAITED && CALL(is_killed_node_packet, &meta))
        return NOT_A_REPLY; /* the kernel resets it */
#endif
    return verdict == TOO_BIG ? CALL_ON(send_too_big_tc, skb, &meta) : verdict;
}

#ifdef WITH_EXPLAIN
int gale_explain_private(struct __sk_buff *skb) {
    clear_explanation();
    explain_verdict(private_verdict(skb));
    return TC_ACT_SHOT;
}
#else
#if WITH_FLOATING
long private_neighbour(struct call call) {
    return call.values ? handle_neighbour_tc(call.ctx, *(enum verdict *)call.values) : NOT_HELD;
}
#endif

/* Counts the verdict, and returns its action. What is passed goes to the filters behind this one as well. */
static __always_inline int finish_tc(enum verdict verdict) {
    count(verdict);
    if (likely((REDIRECTED | REPLIED) >> verdict & 1))
        return TC_ACT_REDIRECT;
    return PASSED >> verdict & 1 ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

/* Count a packet for which the public side has left that to this one (COUNTED_IN_TC in public.c). */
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
    if (COUNTED_IN_TC >> verdict & 1)
        count(verdict);
    return 0;
}

static __always_inline bool is_shared_interface(const struct __sk_buff *skb) {
    return UPLINK->shared && skb->ifindex == PUBLIC_IFINDEX;
}

/* On an interface of both sides, a packet that this side passes keeps its verdict of the public side. */
static __always_inline int finish_private(const struct __sk_buff *skb, enum verdict verdict) {
    return unlikely(PASSED >> verdict & 1) && is_shared_interface(skb) ? TC_ACT_UNSPEC : finish_tc(verdict);
}

static __always_inline enum verdict private_plain(struct __sk_buff *skb, struct packet *packet, const int version) {
    if (!parse_plain(packet, skb->len - ETH_HLEN, version) || unlikely(packet->tcp_flags == (TCP_RST | TCP_ACK)))
        return UNDECIDED;
    return nat_return(skb, packet, version, false);
}

/* The kernel has taken the outer VLAN tag out of the frame. Frames with another one take the full path. */
long private_fast(struct __sk_buff *skb) {
    pull_headers(skb);

    void *frame = FRAME(skb);
    struct packet packet = {.data = frame, .end = FRAME_END(skb), .eth = frame, .ip = frame + ETH_HLEN};
    enum verdict verdict = UNDECIDED;

    if (unlikely(frame + ETH_HLEN > packet.end || !for_this_machine_tc(skb, frame)))
        return NO_ACTION;
    if (likely(frame_protocol(frame) == bpf_htons(ETH_P_IP)))
        verdict = private_plain(skb, &packet, 4);
    else if (frame_protocol(frame) == bpf_htons(ETH_P_IPV6) && SERVES_IPV6)
        verdict = private_plain(skb, &packet, 6);
    if (verdict == UNDECIDED || verdict == TOO_BIG || (WITH_FLOATING && verdict == FLOW_AWAITED))
        return NO_ACTION;
    return finish_private(skb, verdict);
}

long private_full(struct __sk_buff *skb) {
    enum verdict verdict = private_verdict(skb);

#if WITH_FLOATING
    if (NEIGHBOUR_VERDICTS >> verdict & 1)
        verdict = CALL_ON(private_neighbour, skb, &(enum verdict){verdict});
#endif
    return finish_private(skb, verdict);
}

static __always_inline int private_side(struct __sk_buff *skb) {
    if (!PRIVATE_ETHERNET && skb->ifindex != HAIRPIN->far && !add_ethernet(skb))
        return TC_ACT_UNSPEC;

    long action = CALL_CTX(private_fast, skb);

    if (likely(action == TC_ACT_REDIRECT))
        return action;
    if (action == NO_ACTION)
        action = CALL_CTX(private_full, skb);
    if ((int)action == TC_ACT_UNSPEC && is_shared_interface(skb))
        CALL_CTX(count_for_public_side, skb);
    if ((int)action == TC_ACT_UNSPEC && skb->ifindex == HAIRPIN->far && skb->pkt_type == PACKET_HOST)
        return to_this_machine(skb);
    return action;
}

int gale_private(struct __sk_buff *skb) {
    return private_side(skb);
}
#endif
