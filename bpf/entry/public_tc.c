// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the public side as a TC program, for interfaces on which that is cheaper than XDP. It answers for
 * floating addresses, passes the machine's own traffic, and forwards most packets of services (tc_forwarding.c).
 *
 * The remaining packets take the detour, which is a veth pair whose far end runs the XDP program. The kernel segments
 * them on the way, finishes their checksums and puts their VLAN tag back, so XDP sees what a NIC would have shown it.
 * Whatever XDP does with a frame, TC carries it out:
 *
 *     public interface -> near end -> far end, XDP -> marked for a node -> handover.c -> node
 *                                                  -> sent back by XDP_TX -> near end -> out of the interface
 *                                                  -> passed -> into the public interface again, and on to the kernel
 *
 * For that, gale-lb makes every hop HANDED_OVER (gale/dataplane/host/public_hook.py).
 */
#ifndef WITH_EXPLAIN

/* A frame that XDP has passed has this value in `tc_index`, so that it does not take the detour again. */
#define BACK_FROM_DETOUR ((__u16)(HANDOVER_MARK >> 16) | 1)

/*
 * Find a packet's listener, as classify() does in XDP. Return UNDECIDED if it has one. XDP may not have seen a packet's
 * first fragment yet when the second arrives, so this keeps its own record of their ports.
 */
static __always_inline enum verdict classify_tc(struct __sk_buff *skb, struct packet_meta *meta) {
    enum verdict verdict = parse_link_layer(meta, FRAME(skb), FRAME_END(skb));

    if (verdict == UNDECIDED)
        verdict = CALL_ON(parse_private, skb, meta);
    if (verdict == OTHER_PROTOCOL)
        verdict = CALL_ON(parse_private_error, skb, meta);
    if (verdict != UNDECIDED && (verdict != LATER_FRAGMENT || !CALL(track_hairpin_fragments, meta)))
        return verdict;
    meta->listener = CALL(find_listener, meta);
    if (meta->listener == NO_LISTENER || is_for_local_server(meta))
        return verdict == LATER_FRAGMENT ? verdict : is_error_packet(meta) ? UNRELATED_ERROR : NO_SERVICE;
    if (meta->fragment == FIRST_FRAGMENT)
        CALL(track_hairpin_fragments, meta);
    return UNDECIDED;
}

#if WITH_FLOATING
/* Handle a frame that may be ARP, neighbour discovery or the reply to a probe. */
enum verdict public_neighbour_tc(struct call call) {
    if (CALL_CTX(observe_neighbour_tc, call.ctx))
        return PROBE_ANSWERED;
    return call.values ? handle_neighbour_tc(call.ctx, PUBLIC_SIDE, *(enum verdict *)call.values) : NOT_HELD;
}
#endif

/* Finish a frame that is not for a service, and return its TC action. */
static __always_inline int finish_unrelated(struct __sk_buff *skb, enum verdict verdict) {
#if WITH_FLOATING
    if (is_among(verdict, NEIGHBOUR_VERDICTS))
        verdict = CALL_ON(public_neighbour_tc, skb, &(enum verdict){verdict});
#endif
    return is_among(verdict, COUNTED_IN_TC) && UPLINK->shared ? TC_ACT_UNSPEC : finish_tc(verdict);
}

/* Handle a frame that arrives on the public interface. `pair` describes the detour. */
static __always_inline int at_public_interface(struct __sk_buff *skb, const struct detour *pair) {
    pull_only_headers(skb);

    void *frame = FRAME(skb);
    struct packet_meta *meta = new_meta();

    if (!meta || frame + ETH_HLEN > FRAME_END(skb))
        return finish_tc(MALFORMED);
    if (is_between_macvlans(frame, FRAME_END(skb), PUBLIC_SIDE))
        return finish_tc(OTHER_HOST);

    bool foreign = !accept_frame(frame, PUBLIC_SIDE), has_inner_tag = is_tag(frame_protocol(frame));
    enum verdict verdict = foreign && !is_multicast_frame(frame, FRAME_END(skb)) ? OTHER_HOST : classify_tc(skb, meta);

    /* Further tags may hide a client's packet, which hides_behind_priority_tags() finds out in XDP. */
    if (is_among(verdict, PASSED) && !(verdict == NOT_IP && has_inner_tag))
        return finish_unrelated(skb, foreign ? OTHER_HOST : verdict);
    if (verdict != UNDECIDED || foreign) {
        if (skb->gso_size || skb->len <= ETH_HLEN + pair->mtu)
            return bpf_redirect(pair->near, 0);
        return finish_tc(TOO_BIG_QUIET);
    }
    if (listener_at(meta->listener)->mode == L4)
        verdict = nat_in_tc(skb, meta);
    else if (is_ordinary_client_packet(meta))
        verdict = CALL_ON(dsr_in_tc, skb, meta);
    if (verdict != UNDECIDED)
        return finish_tc(verdict);
    meta->mtu = pair->mtu;
    if (meta->length > (HAIRPIN->mtu ?: IPV6_MINIMUM_MTU) && CALL_ON(fragment_for_pair, skb, meta))
        return TC_ACT_SHOT;
    if (meta->length > meta->mtu && CALL_ON(length_on_wire, skb, meta) > meta->mtu)
        return finish_tc(CALL_ON(send_too_big_tc, skb, meta));
    return redirect_to_xdp(skb, pair->near);
}

/* This is the TC program of the public interface, and of both ends of the detour. */
int gale_public_tc(struct __sk_buff *skb) {
    __u32 zero = 0;
    const struct detour *pair = detour.lookup(&zero);

    if (!pair)
        return TC_ACT_SHOT;
    if (skb->ifindex == pair->near)
        return bpf_redirect(PUBLIC_IFINDEX, 0);
    if (skb->ifindex != PUBLIC_IFINDEX) {
        skb->tc_index = BACK_FROM_DETOUR;
        return bpf_redirect(PUBLIC_IFINDEX, BPF_F_INGRESS);
    }
    if (skb->tc_index == BACK_FROM_DETOUR) {
        skb->tc_index = 0;
        return TC_ACT_UNSPEC;
    }
    enter_tc(skb);
    return leave_tc(skb, unknown_to_verifier(at_public_interface(skb, pair)));
}
#endif
