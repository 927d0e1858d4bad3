// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file runs the private side's fast path in XDP, which saves the kernel's socket buffer. It forwards a reply or
 * passes the frame on unchanged, so TC (private.c) remains a complete path, and gale-lb can switch this one off at any
 * moment (gale/dataplane/host/reply_hook.py).
 *
 * If replies arrive on the public card, gale_public calls return_in_xdp(). Any other card runs gale_pass, which jumps
 * to gale_replies through the map `reply_program`. So a restart replaces an entry in that map, and never makes the
 * driver of the card that carries Raft replace its program. The kernel empties the map when it is no longer pinned.
 * A release that does not know it therefore disables these programs when it takes over.
 */
#ifndef WITH_EXPLAIN

/* Return true if a frame is in the private interface's VLAN. Without one, TC would also see every frame of the card. */
static __always_inline bool is_in_private_vlan(const struct packet *packet) {
    __u32 wanted = GLOBALS->reply_vlan;

    return likely(!wanted) || (packet->tags == 1 && packet->tpid == bpf_htons(ETH_P_8021Q) &&
                               (bpf_ntohs(packet->vlan[0]) & 0xfff) == wanted);
}

/* Run the fast path for a frame with this IP version, and return an XDP action. */
static __always_inline long return_frame(struct xdp_md *ctx, const int version) {
    struct packet packet = {.data = FRAME(ctx), .end = FRAME_END(ctx), .in_xdp = true};

    if (packet.data + LINK_HEADER_MAX > packet.end || !accept_frame(packet.data, PRIVATE_SIDE) ||
        parse_frame(&packet) != ether_type(version) || !is_in_private_vlan(&packet))
        return XDP_PASS;

    enum verdict verdict = return_plain(ctx, &packet, packet.end - (void *)packet.ip, version);

    if (unlikely(verdict != RETURNED && verdict != NO_HEADROOM))
        return XDP_PASS; /* The frame is unchanged, and TC counts it. */
    count_only(verdict);
    if (unlikely(verdict != RETURNED))
        return XDP_DROP;
    return GLOBALS->reply_card == PUBLIC_CARD ? XDP_TX : links.redirect_map(PUBLIC_LINK, XDP_DROP);
}

/* This is return_frame() as a global function for IPv4. */
long return_frame4(struct xdp_md *ctx) {
    return return_frame(ctx, 4);
}

/* This is return_frame() as a global function for IPv6. */
long return_frame6(struct xdp_md *ctx) {
    return SERVES_IPV6 ? return_frame(ctx, 6) : XDP_PASS;
}

/* Forward a frame if it is a routine reply, and return an XDP action. `card` is the one on which it has arrived. */
static __always_inline int return_in_xdp(struct xdp_md *ctx, const enum reply_card card) {
    const void *frame = FRAME(ctx);
    const struct vlan_tag *tag = frame + ETH_HLEN;

    if (GLOBALS->reply_card != card || (void *)(tag + 1) > FRAME_END(ctx))
        return XDP_PASS;
    if ((is_tag(frame_protocol(frame)) ? tag->protocol : frame_protocol(frame)) == bpf_htons(ETH_P_IPV6))
        return CALL_CTX(return_frame6, ctx);
    return CALL_CTX(return_frame4, ctx);
}

/* This is return_in_xdp() while a tap is on. */
static __always_inline int return_tapped(struct xdp_md *ctx, const enum reply_card card) {
    int action = return_in_xdp(ctx, card);

    if (action != XDP_PASS)
        note_verdict(action == XDP_DROP ? NO_HEADROOM : RETURNED);
    return action;
}

/* This is gale_replies while a tap is on. */
long replies_tapped(struct xdp_md *ctx) {
    CALL_CTX(tap_arrival_xdp, ctx);
    return leave_xdp(ctx, return_tapped(ctx, OTHER_CARD));
}

/* This program forwards the replies that arrive on another card than the public one. */
int gale_replies(struct xdp_md *ctx) {
    JUMP_IF(GLOBALS->tap_until, replies_tapped, ctx);
    return return_in_xdp(ctx, OTHER_CARD);
}

/* This is the XDP program of such a card. Many drivers also need it to accept redirected frames. */
int gale_pass(struct xdp_md *ctx) {
    reply_program.call(ctx, 0);
    return XDP_PASS;
}
#endif
