// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file handles packets that exceed the MTU towards their node or their client. It decides whether the sender gets
 * an ICMP error, limits the rate of those errors, and sends them. pmtu.h builds the packets.
 */

/* Return true if an ICMP error may be sent about this packet, and count it towards the rate limit. */
static __always_inline bool may_send_too_big(const struct packet *packet, const int version, const bool dry_run) {
    struct scratch *scratch = this_scratch();

    if (!scratch || packet->fragment == NON_FIRST_FRAGMENT || is_icmp(packet->protocol, version))
        return false;
    return dry_run || rate_allows(&scratch->answer_rate, bpf_jiffies64());
}

/*
 * Record that the packet is too big, and that its sender may send at most `mtu` bytes. The packet must still be
 * unchanged, because a later step quotes it in the error.
 */
static __always_inline enum verdict too_big(struct packet *packet, __u16 mtu) {
    packet->mtu = mtu;
    return TOO_BIG;
}

/* Turn a client's oversized packet into an ICMP error. IPv6 senders are never told less than the minimum MTU. */
static __always_inline enum verdict too_big_to_client(struct xdp_md *ctx, const struct packet_meta *meta,
                                                      const int version) {
    struct packet packet;
    __u16 mtu = meta->mtu;

    if (version == 6 && mtu < IPV6_MINIMUM_MTU) {
        if (meta->length <= IPV6_MINIMUM_MTU)
            return TOO_NARROW;
        mtu = IPV6_MINIMUM_MTU;
    }
    if (!load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), version) ||
        !may_send_too_big(&packet, version, DRY_RUN))
        return TOO_BIG_QUIET;
    return write_too_big_xdp(ctx, &packet, mtu, version);
}

/* This is too_big_to_client() as a global function. */
enum verdict send_too_big(struct call call) {
    return BY_VERSION(too_big_to_client, call);
}

#define ALWAYS_FITS IPV6_MINIMUM_MTU /* The MTU is not checked for replies up to this size. */

/* Return the public interface's MTU if a node's packet exceeds it, and otherwise 0. */
static __always_inline __u16 exceeded_public_mtu(void *ctx, const struct packet *packet) {
    __u32 mtu = 0;

    if (likely(packet->length <= ALWAYS_FITS) || bpf_check_mtu(ctx, PUBLIC_IFINDEX, &mtu, 0, 0) < 0)
        return 0;
    return (packet->in_xdp ? packet->length : wire_length(ctx, packet)) > mtu ? mtu : 0;
}

/* Turn an oversized packet in TC into an ICMP error, and send that back out of the same interface. */
static __always_inline enum verdict too_big_to_node(struct __sk_buff *skb, const struct packet_meta *meta,
                                                    const int version) {
    struct packet packet;

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version) ||
        !may_send_too_big(&packet, version, DRY_RUN) || !write_too_big_tc(skb, &packet, meta->mtu, version))
        return TOO_BIG_QUIET;
    return DRY_RUN || bpf_redirect(skb->ifindex, 0) == TC_ACT_REDIRECT ? TOO_BIG : TOO_BIG_QUIET;
}

/* This is too_big_to_node() as a global function. */
enum verdict send_too_big_tc(struct call call) {
    return BY_VERSION(too_big_to_node, call);
}
