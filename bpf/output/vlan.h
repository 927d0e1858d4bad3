// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file writes the link-layer header of an outgoing frame: the MAC addresses and the VLAN tag of its next hop. A
 * tag says which network a frame is in, so the tags that the frame arrived with are always removed.
 *
 * In XDP the tags are part of the frame, so its start has to move when their number changes. In TC the outer tag is
 * usually stored outside the frame, and only helpers may change it (send_to_client() in to_client.c).
 *
 * Writing this header is the last step for a packet, because it invalidates the packet's pointers.
 */
#pragma once
#include "lib/parse.h"

/* Copy both MAC addresses in wide words, as the alignment of a frame allows. LLVM would copy them byte by byte. */
static __always_inline void set_macs(void *frame, const __u8 macs[12]) {
    *(__u64 *)frame = *(const __u64 *)macs;
    *(__u32 *)(frame + 8) = *(const __u32 *)(macs + 8);
}

/*
 * Write the Ethernet header, with one VLAN tag unless `vlan` is 0. Return where the IP header belongs, or NULL if the
 * frame is too short.
 */
static __always_inline void *write_link_header(void *frame, const void *end, const __u8 macs[12], __be16 vlan,
                                               __be16 type) {
    struct ethhdr *eth = frame;
    struct vlan_tag *tag = (void *)(eth + 1);

    if ((void *)(tag + 1) > end)
        return NULL;
    set_macs(eth, macs);
    if (likely(!vlan)) {
        ((__be16 *)frame)[ETH_ALEN] = type; /* This takes only one store. */
        return tag;
    }
    eth->h_proto = bpf_htons(ETH_P_8021Q);
    tag->control = vlan;
    tag->protocol = type;
    return tag + 1;
}

/* Return the EtherType for an IP version. */
static __always_inline __be16 ether_type(int version) {
    return version == 6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP);
}

/*
 * Return by how many bytes the start of the frame moves when its tags are replaced. It moves forward for each old tag,
 * and backward for the new one.
 */
static __always_inline int head_adjustment(const struct packet *packet, __be16 vlan) {
    return (packet->tags - !!vlan) * (int)sizeof(struct vlan_tag);
}

/*
 * Give a frame the MAC addresses and the VLAN tag of its next hop. If there is no headroom for a tag, return false and
 * leave the frame unchanged.
 */
static __always_inline bool set_next_hop(struct xdp_md *ctx, const struct packet *packet, const __u8 macs[12],
                                         __be16 vlan) {
    if (likely(!packet->tags && !vlan)) {
        set_macs(packet->eth, macs);
        return true;
    }

    int move = head_adjustment(packet, vlan);

    if (move && bpf_xdp_adjust_head(ctx, move))
        return false;
    return write_link_header(FRAME(ctx), FRAME_END(ctx), macs, vlan, ether_type(packet->version));
}
