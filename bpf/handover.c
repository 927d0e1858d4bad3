// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * To interfaces that take no frames from XDP: bonds, bridges, VLANs, tunnels. XDP decides and rewrites as for any
 * other, writes a mark where the MAC addresses will stand, and passes the frame. The program gale_handover (TC, public
 * interface) sends it on before the kernel's IP sees it.
 *
 * The mark is HANDOVER_MARK, 62 random bits that nobody outside knows, and a place in `handovers`. It is made from the
 * secrets that outlive gale-lb, so the next start's program knows frames that the earlier one has marked.
 */

/* XDP hands the frame over itself, or leaves it to gale_handover. False: there is no way. */
static __always_inline bool prepare_redirect(struct packet *packet, const struct hop *hop) {
    if (links.redirect_map(hop->link, 0) & XDP_REDIRECT) /* else it returns its flags, 0 */
        return true;
    packet->tc_handover |= HANDED_OVER;
    return hop->link & HANDED_OVER;
}

/* How a function that sends ends: the facts get what the steps behind it need. */
static __always_inline enum verdict finish_send(enum verdict verdict, const struct packet *packet,
                                                struct packet_meta *meta) {
    meta->tc_handover = packet->tc_handover;
    meta->mtu = packet->mtu;
    return verdict;
}

#ifndef WITH_EXPLAIN
/* A tag that the card has taken off is of the client's network. The kernel takes the Ethernet header off for interfaces
 * that have none. */
int gale_handover(struct __sk_buff *skb) {
    void *frame = FRAME(skb);

    if (frame + sizeof(struct ethhdr) > FRAME_END(skb) || *(const __u64 *)frame != HANDOVER_MARK)
        return TC_ACT_UNSPEC;

    __u32 index = *(const __u32 *)(frame + 8);

    if (index & FRAGMENT_IN_TC)
        return send_in_fragments(skb, index);
    struct handover *handover = handovers.lookup(&index);

    if (!handover || !handover->ifindex)
        return TC_ACT_UNSPEC; /* the filter of an earlier start may know it; the kernel drops it */
    set_macs(frame, handover->macs);
    if (unlikely(skb->vlan_present) && bpf_skb_vlan_pop(skb))
        return TC_ACT_SHOT;
    return bpf_redirect(handover->ifindex, 0);
}

/*
 * XDP on the hairpin redirects nothing, because it is native there while the cards may have no XDP at all. It writes
 * the node's number in the place of the source MAC address, and hairpin.c sends the frame.
 */
static __always_inline int leave_hairpin(struct xdp_md *ctx, enum verdict verdict, __u16 node) {
    struct ethhdr *eth = FRAME(ctx);

    if ((void *)(eth + 1) <= FRAME_END(ctx) && REDIRECTED >> verdict & 1)
        write_hairpin_mac(eth->h_source, FOR_NODE | (verdict == TO_HOLDER ? NO_OWNER : node));
    return XDP_PASS;
}

/* Through lo, the only interface that takes packets from the machine's own addresses whatever rp_filter says. */
static __always_inline int to_this_machine(struct __sk_buff *skb) {
    void *frame = FRAME(skb);

    if (frame + ETH_HLEN > FRAME_END(skb))
        return TC_ACT_SHOT;
    write_hairpin_mac(frame, THIS_MACHINE);
    return bpf_redirect(LOOPBACK_IFINDEX, BPF_F_INGRESS);
}
#endif

/* What comes from an interface without Ethernet gets a header, so that the rest is the same for all. */
static __always_inline bool add_ethernet(struct __sk_buff *skb) {
    __be16 type = skb->protocol;

    if (bpf_skb_change_head(skb, sizeof(struct ethhdr), 0))
        return false;

    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return false;
    eth->h_proto = type;
    return true;
}
