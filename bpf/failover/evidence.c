// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file records evidence that the public link and the floating addresses work: clients that complete a handshake,
 * neighbours that ask for an address, and replies to gale-lb's probes (gale/dataplane/floating/public_network.py).
 *
 * gale-lb has no socket for those replies. The kernel does not have the addresses of ranges, and its firewall and its
 * reverse path filter may refuse a reply although gale's clients get through.
 */

/*
 * Note that a client has completed a TCP handshake with a listener. `previous_hop` is the MAC address that its frames
 * come from. Clients on this machine or on another load balancer say nothing about the public network.
 */
static __always_inline void note_served_client(const struct listener *listener, int version, const void *previous_hop) {
#if WITH_FLOATING && !WITH_ROUTED
    __u8 *served = GLOBAL_ARRAY(__u8, served, 2 * listener->floating + (version == 6));

    /* Most handshakes only read the flag, so it stays in the caches of all CPUs. */
    if (!DRY_RUN && !*served && !is_hairpin_mac(previous_hop) && !load_balancer_at(mac_number(previous_hop)))
        *served = 1;
#endif
}

/*
 * Return true if a reply from this address has to pass TC, because gale-lb wants a sample of what the address sends
 * (gale/dataplane/floating/traffic_tap.py). A packet socket does not see the frames that XDP sends.
 */
static __always_inline bool is_sampled(const union address *source, const int version) {
    __u64 index = (__u64)bpf_ntohl(source->words[3]) << 1 | (version == 6);

    asm("" : "+r"(index)); /* LLVM would drop the array's mask, which the verifier of Linux 6.1 needs. */

    __u8 *wanted = GLOBAL_ARRAY(__u8, wanted_samples, index), left = WITH_FLOATING ? *(volatile __u8 *)wanted : 0;

    if (unlikely(left))
        *wanted = left - 1;
    return left;
}

#if WITH_FLOATING
#define ECHO_REPLY4 0
#define ECHO_REPLY6 129

/* Remember the sender of a request for `target`, if that is a public floating address. It may displace another one. */
static __always_inline void note_asker(const struct probe *request, union address *target) {
    const struct floating *floating = floating_addresses.lookup(target);

    if (WITH_ROUTED || !floating || !floating->tells || load_balancer_at(request->mac))
        return;

    __u64 hash = hash_mix(hash_mix(request->neighbour.halves[0]) ^ request->neighbour.halves[1]);

    *GLOBAL_ARRAY(struct asker, askers, hash) = (struct asker){request->neighbour, request->mac, bpf_ktime_get_ns()};
}

/* Mark the probes that a reply answers. Return true if there is one, and the kernel cannot have asked the same. */
long answer_probes(struct probe *reply) {
    __u64 is_awaited = false;

    if (!reply)
        return false;
#pragma unroll
    for (int index = 0; index < PROBES; index++) {
        struct probe *probe = (struct probe *)GLOBALS->probes + index;

        if (probe->in_use && probe->echo == reply->echo && address_equal(&probe->neighbour, &reply->neighbour) &&
            address_equal(&probe->source, &reply->source)) {
            probe->mac = reply->mac;
            is_awaited = true;
        }
    }

    union address source = reply->source; /* Linux 6.1 does not accept a map key in a parameter. */

    return is_awaited && (reply->echo || floating_addresses.lookup(&source));
}

/* Describe an ARP packet in `message`, and return true if it is a reply to this machine. A request is noted. */
static __always_inline bool observe_arp(const struct packet *packet, struct probe *message) {
    const struct arp *arp = (void *)packet->ip;

    if ((void *)(arp + 1) > packet->end || !is_arp(arp))
        return false;
    message->neighbour = address4(arp->sender);
    message->source = address4(arp->target);
    message->mac = mac_number(arp->sender_mac);
    if (arp->operation == ARP_REQUEST && is_unicast(&message->neighbour, 4) && arp->sender != arp->target)
        note_asker(message, &message->source);
    return arp->operation == ARP_REPLY && for_this_machine(arp->target_mac);
}

/* Describe an IPv4 packet in `message`, and return true if it is an echo reply to this machine. */
static __always_inline bool observe_icmp4(const struct packet *packet, struct probe *message) {
    const struct iphdr *ip = (void *)packet->ip;
    const struct icmp_header *icmp = (void *)(ip + 1);

    if ((void *)(icmp + 1) > packet->end || *(const __u8 *)ip != PLAIN_IP4 || ip->protocol != IPPROTO_ICMP)
        return false;
    message->neighbour = address4(ip->saddr);
    message->source = address4(ip->daddr);
    message->mac = mac_number(packet->eth->h_source);
    message->echo = icmp->rest;
    return icmp->type == ECHO_REPLY4 && icmp->rest && for_this_machine(packet->eth);
}

/*
 * Describe an IPv6 packet in `message`, and return true if it is an echo reply or a neighbour advertisement to this
 * machine. A solicitation is noted. gale-lb's pings are as long as a solicitation.
 */
static __always_inline bool observe_icmp6(const struct packet *packet, struct probe *message) {
    const struct discovery *header = (void *)packet->ip;
    union address target;

    if ((void *)(header + 1) > packet->end || header->ip.nexthdr != IPPROTO_ICMPV6)
        return false;
    load_address(&message->neighbour, &header->ip.saddr);
    load_address(&message->source, &header->ip.daddr);
    message->mac = mac_number(packet->eth->h_source);
    if (header->icmp.type == ECHO_REPLY6) {
        message->echo = header->icmp.rest;
        return message->echo && for_this_machine(packet->eth);
    }
    if (header->ip.hop_limit != DISCOVERY_HOPS)
        return false;
    load_address(&target, &header->target);
    if (header->icmp.type == SOLICITATION && is_unicast(&message->neighbour, 6))
        note_asker(message, &target);
    message->neighbour = target;

    const struct advertisement *with_option = (void *)header;

    if ((void *)(with_option + 1) <= packet->end && with_option->option == TARGET_MAC)
        message->mac = mac_number(with_option->mac);
    return header->icmp.type == ADVERTISEMENT && for_this_machine(packet->eth);
}

/* Record what a frame on the public side says about its sender. Return true if it is only meant for gale-lb. */
static __always_inline bool observe_neighbour(void *frame, void *end) {
    struct packet packet = {.data = frame, .end = end};
    struct probe message = {};
    int protocol = parse_frame(&packet);
    bool is_reply = false;

    if (protocol == bpf_htons(ETH_P_ARP))
        is_reply = observe_arp(&packet, &message);
    else if (protocol == bpf_htons(ETH_P_IP))
        is_reply = observe_icmp4(&packet, &message);
    else if (protocol == bpf_htons(ETH_P_IPV6))
        is_reply = observe_icmp6(&packet, &message);
    return is_reply && CALL(answer_probes, &message);
}

/* This is observe_neighbour() as a global function for XDP. */
long observe_neighbour_xdp(struct xdp_md *ctx) {
    return observe_neighbour(FRAME(ctx), FRAME_END(ctx));
}

/* This is observe_neighbour() as a global function for TC. */
long observe_neighbour_tc(struct __sk_buff *skb) {
    return observe_neighbour(FRAME(skb), FRAME_END(skb));
}
#endif
