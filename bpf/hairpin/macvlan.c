// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file lets containers on a macvlan find the addresses of their own host. Their frames never reach the parent
 * interface's MAC address, so a host that talks to them has a macvlan of its own. gale replies there to ARP requests
 * and neighbour solicitations for the parent's addresses, and for floating addresses that it holds. The kernel would do
 * the same for IPv4, if gale had not made its ARP strict (gale/dataplane/host/arp.py).
 */
#ifndef WITH_EXPLAIN

/* Return true if a frame comes from a macvlan of this machine, and not from the wire. */
static __always_inline bool is_from_macvlan(struct __sk_buff *skb) {
    const struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return false;

    __u64 sender = mac_number(eth->h_source);

    return is_local_mac(sender, PUBLIC_SIDE) || is_local_mac(sender, PRIVATE_SIDE);
}

/* Return true if this machine answers for an address on the parent of the macvlan with this MAC address. */
static __always_inline bool has_on_parent(const union address *address, __u64 mac) {
#if WITH_FLOATING
    const struct floating *floating = floating_at(address);
    const struct lease *lease = floating ? lease_of(floating->number) : NULL;

    if (floating && floating->side == FURTHER_SIDE &&
        (floating->link != HAIRPIN->private || !is_local_mac(mac, PRIVATE_SIDE)))
        return false;
    if (floating)
        return lease && bpf_ktime_get_ns() < lease->until;
#endif
    return is_endpoint(address, 0, PARENT_ADDRESS);
}

/* Turn a request for one of those addresses into its reply from the MAC address in the values. Return whether it was.
 */
long answer_on_macvlan(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const __u64 *mac = call.values;
    struct ethhdr *eth = FRAME(skb);
    struct arp *arp = (void *)(eth + 1);
    const struct discovery *message = (void *)(eth + 1);
    union address target;

    if (!mac || (void *)(arp + 1) > FRAME_END(skb))
        return false;
    if (eth->h_proto == bpf_htons(ETH_P_ARP)) {
        target = address4(arp->target);
        if (!is_arp(arp) || arp->operation != ARP_REQUEST || !has_on_parent(&target, *mac))
            return false;
        write_arp_reply(eth, arp, *mac, false);
        return true;
    }
    if (eth->h_proto != bpf_htons(ETH_P_IPV6) || (void *)(message + 1) > FRAME_END(skb) ||
        message->ip.nexthdr != IPPROTO_ICMPV6 || message->ip.hop_limit != DISCOVERY_HOPS ||
        message->icmp.type != SOLICITATION)
        return false;
    load_address(&target, &message->target);
    if (!has_on_parent(&target, *mac) || bpf_skb_change_tail(skb, ETH_HLEN + sizeof(struct advertisement), 0))
        return false;
    eth = FRAME(skb);

    struct advertisement *reply = (void *)(eth + 1);

    if ((void *)(reply + 1) > FRAME_END(skb))
        return false;
    reply_to_frame(eth, *mac);
    write_advertisement(eth, reply, *mac, false);
    return true;
}

/* Send a reply to a container on a macvlan. It is on the link, although the host may have no route to it there. */
static __always_inline int to_macvlan(__u32 ifindex, const struct packet_meta *meta) {
    struct {
        __u32 family;
        union address address;
    } __attribute__((packed)) hop = {FAMILY_6};

    hop.address = meta->destination;
    if (meta->version == 4) {
        hop.family = FAMILY_4;
        hop.address.words[0] = meta->destination.words[3];
    }
    return redirect_neigh(ifindex, &hop, sizeof(hop), 0);
}
#endif
