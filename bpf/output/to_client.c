// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the last steps of an l4 reply, which differ between XDP and TC: it updates the transport checksum and
 * the VLAN tags, and sends the frame to the client. nat_return.c decides everything else in the same way for both.
 *
 * In TC, checksums are normally updated through the kernel's helpers, because only the kernel knows whether a checksum
 * is complete. Segments from a local sender and merged (GRO) segments carry only the pseudo header's sum, which does
 * not cover the ports (CHECKSUM_PARTIAL). The helpers take half of a packet's processing time, so gale skips them when
 * the NIC has verified the checksum (CHECKSUM_UNNECESSARY).
 */

/* Return the offset of the transport header from the start of the frame. */
static __always_inline __u32 transport_frame_offset(const struct packet *packet) {
    return sizeof(struct ethhdr) + packet->tags * sizeof(struct vlan_tag) + packet->transport_offset;
}

/* This is how decrementing the hop limit changes the sum over an IPv6 header, which has no checksum to compensate. */
#define HOP_LIMIT_CHANGE csum_change16(bpf_htons(0x0001), 0)

/*
 * Apply both changes to a TCP checksum at the offset `check_at`. The helper moves a complete checksum in one direction
 * and a partial one in the other. So its first result can show that the checksum is complete, which saves a second
 * call.
 */
static __always_inline void update_tcp_checksum_tc(struct __sk_buff *skb, const struct packet *packet, __u32 check_at,
                                                   __u16 addresses, __u16 ports) {
    __be16 *check = packet->transport + TCP_CHECK;
    __be16 if_complete = (void *)(check + 1) <= packet->end ? csum_apply(*check, addresses) : 0;

    bpf_l4_csum_replace(skb, check_at, 0, addresses, BPF_F_PSEUDO_HDR);
    check = FRAME(skb) + (check_at & OFFSET_MASK);
    if (if_complete && !csum_unchanged(addresses) && (void *)(check + 1) <= FRAME_END(skb) && *check == if_complete)
        *check = csum_apply(if_complete, ports);
    else
        bpf_l4_csum_replace(skb, check_at, 0, ports, 0);
}

/*
 * Update the transport checksum in TC. This may invalidate the packet's pointers.
 *
 * Some NICs sum the whole packet (CHECKSUM_COMPLETE), and the receiving stack compares that sum. A change that a
 * checksum compensates for leaves the sum alone, and any other change has to be added to it. When the kernel updates
 * the transport checksum, it subtracts the change of the addresses from the sum, as if the IPv6 header had a checksum
 * too. So for IPv6 that change is added back.
 */
static __always_inline void update_l4_checksum_tc(struct __sk_buff *skb, const struct packet *packet,
                                                  struct csum_changes changes, const int version) {
    if (bpf_csum_level(skb, BPF_CSUM_LEVEL_QUERY) >= 0) {
        update_l4_checksum(packet, changes);
        return;
    }

    bool udp = packet->protocol == IPPROTO_UDP, later = packet->fragment == NON_FIRST_FRAGMENT;
    __u32 check_at = transport_frame_offset(packet) + (udp ? UDP_CHECK : TCP_CHECK);
    __u64 zero_stays = udp ? BPF_F_MARK_MANGLED_0 : 0,
          unsummed = version == 6 ? changes.addresses + HOP_LIMIT_CHANGE : 0;

    if (unlikely(udp && !later && !((const struct udphdr *)packet->transport)->check))
        unsummed += changes.ports;
    if (packet->on_fast_path && !udp && !csum_unchanged(changes.ports)) {
        update_tcp_checksum_tc(skb, packet, check_at, csum_fold(changes.addresses), csum_fold(changes.ports));
    } else if (likely(!later)) {
        bpf_l4_csum_replace(skb, check_at, 0, csum_fold(changes.addresses), BPF_F_PSEUDO_HDR | zero_stays);
        if (!csum_unchanged(changes.ports))
            bpf_l4_csum_replace(skb, check_at, 0, csum_fold(changes.ports), zero_stays);
    }
    if (unsummed)
        bpf_csum_update(skb, csum_fold(unsummed));
}

/* This declares bpf_redirect_neigh(), because BCC's own declaration is missing a parameter. */
static long (*redirect_neigh)(__u32 ifindex, void *next_hop, int size, __u64 flags) = (void *)BPF_FUNC_redirect_neigh;

/* Replace the packet's VLAN tags with those of the return route, and redirect it towards the client. */
static __always_inline bool send_to_client(struct __sk_buff *skb, const struct packet *packet,
                                           const struct reply_flow *reply) {
    __u32 tags_in = packet->tags + !!skb->vlan_present, tags_out = reply->tags & TAG_COUNT_MASK;

#pragma unroll
    for (__u32 tag = 0; tag <= TAGS_MAX; tag++)
        if (tag < tags_in && bpf_skb_vlan_pop(skb))
            return false;
    if (tags_out > 1 && bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), bpf_ntohs(reply->vlan[1])))
        return false;
    if (tags_out && bpf_skb_vlan_push(skb, bpf_htons(reply->tags & OUTER_8021AD ? ETH_P_8021AD : ETH_P_8021Q),
                                      bpf_ntohs(reply->vlan[0])))
        return false;
    if (unlikely(is_hairpin_mac(reply->macs)))
        return bpf_redirect(HAIRPIN->near, BPF_F_INGRESS) == TC_ACT_REDIRECT;
    /* The kernel has to find the next hop. */
    if (WITH_FLOATING && unlikely(!(reply->macs[0] | reply->macs[1])))
        return redirect_neigh(PUBLIC_IFINDEX, NULL, 0, 0) == TC_ACT_REDIRECT;
    return bpf_redirect(PUBLIC_IFINDEX, 0) == TC_ACT_REDIRECT;
}

/* Write the MAC addresses of the return route into the frame. */
static __always_inline void write_return_macs(const struct packet *packet, const struct reply_flow *reply) {
    __u32 *eth = (__u32 *)packet->eth;

    for (int word = 0; word < 3; word++)
        eth[word] = reply->macs[word];
}

/*
 * Return true if a packet's checksum is only the sum of its pseudo header. A sender on the same host leaves it like
 * that, and a virtual card may pass it on. XDP would send such a packet without anybody completing the checksum.
 *
 * One complete checksum in 65,536 has the same value by chance. Those are verified, because a packet that took the
 * path through TC would be overtaken by the following ones, and its sender would slow down.
 */
static __always_inline bool has_partial_checksum(struct xdp_md *ctx, const struct packet *packet, const int version) {
    const __be16 *check = packet->transport + (packet->protocol == IPPROTO_UDP ? UDP_CHECK : TCP_CHECK);
    __u32 size = packet->length - packet->transport_offset;
    __u64 pseudo = version == 4 ? (__u64)packet->source.words[3] + packet->destination.words[3]
                                : address_sum(&packet->source) + address_sum(&packet->destination);

    pseudo += (__u64)(size + packet->protocol) << 8; /* In such a sum, the shift gives network byte order. */
    if ((void *)(check + 1) > packet->end)
        return true;
    if (likely(*check != csum_fold(pseudo)))
        return false;

    struct frame_range range = {transport_frame_offset(packet), size, {*check}};

    return !has_valid_checksum(ctx, &range);
}

/* Return true if a reply's route leads out of the public card, to a known next hop, with at most an ordinary tag. */
static __always_inline bool is_route_for_xdp(const struct reply_flow *reply) {
    __u32 tags = reply->tags & FRAME_TAGS;

    return (likely(!tags) || (tags == 1 && reply->vlan[0])) && reply->macs[0] | reply->macs[1] &&
           !is_hairpin_mac(reply->macs);
}

/* These are the arguments of retag_reply(). */
struct retagging {
    __u8 tags, version;
    __be16 vlan;
};

/* Replace the VLAN tags of a frame that has its MAC addresses already. Return false if there is no headroom. */
long retag_reply(struct call call) {
    struct xdp_md *ctx = call.ctx;
    const struct retagging *wanted = call.values;
    struct packet packet = {.eth = FRAME(ctx)};
    __u64 macs[2];

    if (!wanted || (void *)(packet.eth + 1) > FRAME_END(ctx))
        return false;
    packet.tags = wanted->tags;
    packet.version = wanted->version;
    set_macs(macs, packet.eth->h_dest);
    return set_next_hop(ctx, &packet, (const __u8 *)macs, wanted->vlan);
}

/* Update a translated reply's checksum and VLAN tags in XDP. Return false if the frame is unusable. */
static __always_inline bool finish_reply_xdp(struct xdp_md *ctx, const struct packet *packet,
                                             const struct reply_flow *reply, struct csum_changes changes) {
    update_l4_checksum(packet, changes);
    if (likely(!packet->tags && !(reply->tags & TAG_COUNT_MASK)))
        return true;

    struct retagging wanted = {packet->tags, packet->version, reply->tags & TAG_COUNT_MASK ? reply->vlan[0] : 0};

    return CALL_ON(retag_reply, ctx, &wanted);
}
