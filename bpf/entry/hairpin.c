// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file makes mode l4 work for servers on the load balancer itself, and for clients that do not arrive through the
 * public interface. The packets of both would otherwise never meet the programs that translate them.
 *
 * The hairpin is a veth pair whose far end runs the programs of both sides. The TC program gale_hairpin redirects
 * packets into the pair and out of it again. On real interfaces it is the last of gale's filters, so forwarded packets
 * never reach it.
 *
 *     client -> entrance (lo, private, ...) -> near end -> far end, public side -> node
 *     client <- entrance <- near end <- private side <- node
 *     public side -> handover.c -> lo -> server -> lo -> far end, private side
 *
 * In the middle of a flow, a client's packets skip the pair, and go from the entrance to the node (tc_forwarding.c).
 *
 * An entrance is an interface on which such clients arrive. Their frames get the entrance's number as their source MAC
 * address, and the flow stores that as its return route, like any other MAC address. The bridges of containers and the
 * host's macvlans are entrances too. The folder hairpin/ has what is special about those, and about published ports.
 *
 * Every load balancer has the floating addresses on lo. Its kernel would therefore keep packets that are meant for the
 * holder, and reject the holder's packets as martians. This program carries both kinds between lo and the network.
 *
 * Transit clients are those that this machine routes, as from a VPN. Their packets pass the kernel's firewall and NAT
 * in both directions, and a route then puts them on lo, in frames for another host (gale/dataplane/host/transit.py).
 */
#ifndef WITH_EXPLAIN

#if WITH_FLOATING
/* Return the number of the floating address that has this SNAT address, or NOT_FLOATING. */
static __always_inline __u32 source_number(const union address *address) {
    const struct floating *floating = floating_at(address);

    return floating && floating->side == PRIVATE_SIDE ? floating->number : NOT_FLOATING;
}

/*
 * Return the private MAC address of the load balancer that holds a SNAT address. Return 0 if this load balancer holds
 * it, or if no holder is known.
 */
long other_holder(union address *source) {
    if (!source)
        return 0;

    union address key = *source;
    __u32 number = source_number(&key);
    __u64 *mac = source_holders.lookup(&key);

    return number && mac && !may_open(number, bpf_ktime_get_ns()) ? *mac : 0;
}

/* Send a frame to the holder's MAC address, through an interface that has the address `own`. */
static __always_inline int redirect_to_holder(struct __sk_buff *skb, __u64 holder, __u32 ifindex, __u64 own) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;
    write_mac(eth->h_dest, holder);
    write_mac(eth->h_source, own);
    count(TO_HOLDER);
    return bpf_redirect(ifindex, 0);
}

/* Send a client's packet to the holder on a public or further interface. Return NO_ACTION if none is known. */
long to_public_holder(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;

    if (!meta)
        return NO_ACTION;

    union address address = listener_at(meta->listener)->address;
    __u32 number = listener_at(meta->listener)->floating;
    const struct floating *floating = floating_addresses.lookup(&address);
    const __u64 *further = source_holders.lookup(&address), *public = HOLDER(number);
    bool knows_public = *public > UNKNOWN_MAC;

    if (floating && floating->side == FURTHER_SIDE && further && (floating->link == skb->ifindex || !knows_public))
        return redirect_to_holder(skb, *further, floating->link, floating->mac);
    return knows_public ? redirect_to_holder(skb, *public, PUBLIC_IFINDEX, UPLINK->mac) : NO_ACTION;
}
#else
#define source_number(address) NOT_FLOATING
#endif

/*
 * A role says what a packet on an entrance has to do with gale. TO_CLIENT and TO_SERVER come from another load
 * balancer, and are for a program on this machine.
 */
enum role { UNRELATED, FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SERVER };

/*
 * Return true if a packet is from a client of an l4 listener, and not part of a connection of this machine. This sets
 * `meta->listener`.
 */
long is_from_client(struct call call) {
    struct packet_meta *meta = call.values;
    struct flow_match match;

    if (!meta)
        return false;
    meta->listener = CALL(find_listener, meta);
    if (meta->listener == NO_LISTENER || listener_at(meta->listener)->mode != L4 || is_for_local_server(meta))
        return false;
    return find_flow(&meta->source, meta->source_port, meta->listener, &match) ||
           !is_connected(CALL_ON(find_socket, call.ctx, meta));
}

/*
 * Return true if a packet on lo is a local server's reply in a flow, either of this load balancer or of the one that
 * holds the SNAT address.
 */
long is_from_server(struct call call) {
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!meta)
        return false;

    bool floats = source_number(&meta->destination);

    if (!find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                         meta->flow_protocol, meta->version, &reply) &&
        !(floats && is_endpoint(&meta->source, meta->source_port, meta->flow_protocol)))
        return false;
    /* If the server has a listener's address and port, a connected socket belongs to a client. */
    return !is_connected(CALL_ON(find_socket, call.ctx, meta)) || (!floats && meta->listener != NO_LISTENER);
}

/* Classify a packet that has arrived on an entrance. `local` is true on lo. */
static __always_inline enum role role_of(struct __sk_buff *skb, struct packet_meta *meta, bool local) {
    if (local)
        CALL_ON(restore_reply_source, skb, meta);
    meta->listener = CALL(find_source_listener, meta);
    if (local) {
        if (CALL_ON(is_from_server, skb, meta))
            return FROM_SERVER;
    } else if (skb->ifindex != LOOPBACK_IFINDEX) {
        bool from_holder = skb->ifindex == HAIRPIN->private && source_number(&meta->source);

        /* With one address for both sides, a flow's SNAT port may also be a listener's port. */
        if (from_holder && is_endpoint(&meta->destination, meta->destination_port, meta->flow_protocol))
            return TO_SERVER;
        if (meta->listener != NO_LISTENER && listener_at(meta->listener)->floating)
            return TO_CLIENT;
        if (from_holder)
            return UNRELATED;
        if (skb->ifindex == PUBLIC_IFINDEX || is_own_address(&meta->source, meta->version))
            return UNRELATED;
    }
    return CALL_ON(is_from_client, skb, meta) ? FROM_CLIENT : UNRELATED;
}

/* These are the arguments of route_interface(). */
struct route_query {
    union address address;
    __u32 version;
    __u32 length; /* The route must fit this many bytes. Zero stands for the length of the packet. */
};

/* Return the interface of the kernel's route to an address, 0 if there is none, or -1 if forwarding is off. */
long route_interface(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct route_query *query = call.values;

    if (!query)
        return 0;

    struct bpf_fib_lookup route = {.family = query->version == 4 ? FAMILY_4 : FAMILY_6, .ifindex = skb->ifindex};

    route.tot_len = query->length;
    if (query->version == 4)
        route.ipv4_dst = query->address.words[3];
    else
        __builtin_memcpy(route.ipv6_dst, &query->address, sizeof(route.ipv6_dst));

    long result = bpf_fib_lookup(skb, &route, sizeof(route), 0);

    if (result == BPF_FIB_LKUP_RET_FWD_DISABLED)
        return -1;
    return result == BPF_FIB_LKUP_RET_SUCCESS || result == BPF_FIB_LKUP_RET_NO_NEIGH ? route.ifindex : 0;
}

/* Call route_interface() for an address, whatever the packet's size. */
static __always_inline long interface_to(struct __sk_buff *skb, const union address *address, __u32 version) {
    return CALL_ON(route_interface, skb, (&(struct route_query){*address, version, .length = 1}));
}

/*
 * Return true if a packet would open a flow from an address that does not belong behind its interface. gale takes it
 * before the kernel's reverse path filter, and a container could otherwise choose one that an access list allows.
 */
static __always_inline bool opens_from_elsewhere(struct __sk_buff *skb, const struct packet_meta *meta) {
    long back = can_open_flow(meta) ? interface_to(skb, &meta->source, meta->version) : -1;

    return back >= 0 && back != skb->ifindex;
}

/* Classify a packet from a container or a guest of this machine. It is never trusted to come from a load balancer. */
long role_of_container(struct call call) {
    struct packet_meta *meta = call.values;

    if (!meta || is_own_address(&meta->source, meta->version))
        return UNRELATED;

    const __u8 *flags = endpoint_flags(&meta->source, meta->source_port, meta->flow_protocol);

    meta->listener = NO_LISTENER;
    if (flags && *flags & IN_CONTAINER && CALL_ON(is_from_server, call.ctx, meta))
        return FROM_SERVER;
    if (!CALL_ON(is_from_client, call.ctx, meta))
        return UNRELATED;

    __u32 ifindex = ((struct __sk_buff *)call.ctx)->ifindex;
    const struct entrance *entrance = entrances.lookup(&ifindex);

    /* A macvlan is on the same link as other machines, and the host needs no route to a client there. */
    return entrance && !entrance->mac && opens_from_elsewhere(call.ctx, meta) ? UNRELATED : FROM_CLIENT;
}

#if WITH_FLOATING
/* Return true for a packet on lo of a transit client that the kernel has masqueraded, or for an ICMP error about one.
 */
long is_masqueraded_transit(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (meta && skb->pkt_type == PACKET_OTHERHOST)
        return interface_to(skb, &meta->source, meta->version) <= 0;
    return meta && is_error_packet(meta) && CALL_ON(find_container_port, skb, meta);
}

/* Return true if a packet's address is held elsewhere, and the kernel would forward it there. */
long is_routed_to_holder(struct call call) {
    const struct packet_meta *meta = call.values;

    return meta && CALL(other_holder, (union address *)&listener_at(meta->listener)->source) &&
           interface_to(call.ctx, &meta->destination, meta->version) == PUBLIC_IFINDEX;
}
#endif

/* Note that a local socket has sent a datagram to a listener, so that to_client() delivers the reply. */
long note_udp_request(struct packet_meta *meta) {
    __u64 key = meta ? udp_request_key(&meta->source, meta->source_port, meta->listener) : 0;
    __u32 nothing = 0;

    return hairpin_notes.lookup(&key) ? 0 : hairpin_notes.update(&key, &nothing);
}

/* Send a client's packet to its node, into the hairpin, or to the holder if its address is held elsewhere. */
static __always_inline int from_client(struct __sk_buff *skb, struct packet_meta *meta, __u16 entrance) {
    const struct listener *listener = listener_at(meta->listener);

#if WITH_FLOATING
    struct ethhdr *eth = FRAME(skb);

    /* A datagram in the ring (nat_open.c) keeps its sender's MAC address, by which the public side recognises it. */
    if (WITH_ROUTED && entrance == PRIVATE_ENTRANCE && meta->protocol == IPPROTO_UDP && meta->ttl <= RING_START_TTL &&
        (void *)(eth + 1) <= FRAME_END(skb) && load_balancer_at(mac_number(eth->h_source))) {
        write_hairpin_mac(eth->h_dest, FOR_PUBLIC_SIDE);
        return redirect_to_xdp(skb, HAIRPIN->near);
    }
    if (skb->ifindex == LOOPBACK_IFINDEX && CALL_ON(is_masqueraded_transit, skb, meta))
        entrance = UNLISTED_ENTRANCE;
#endif

    bool local = entrance == THIS_MACHINE;

    /*
     * The kernel connects to a floating address from that same address. Use the private address instead, so that the
     * load balancers can be told apart.
     */
    if (local && listener->floating && address_equal(&meta->source, &meta->destination))
        meta->source = own_address(meta->version);
    if (local && is_own_address(&meta->source, meta->version))
        entrance = PRIVATE_ENTRANCE;
#if WITH_FLOATING
    bool is_guest = entrance >= UNLISTED_ENTRANCE && skb->ifindex != LOOPBACK_IFINDEX;

    if (listener->floating && local && entrance == PRIVATE_ENTRANCE && CALL(collides_with_container, meta))
        return finish_tc(NO_PORT);
    if (listener->floating && entrance >= UNLISTED_ENTRANCE) {
        enum verdict refusal = CALL_ON(masquerade, skb, meta);

        if (refusal != UNDECIDED)
            return finish_tc(refusal);
        entrance = PRIVATE_ENTRANCE;
    }
#endif
    if (local && meta->protocol == IPPROTO_UDP)
        CALL(note_udp_request, meta);
#if WITH_FLOATING
    const struct floating *floating = listener->floating ? floating_at(&listener->address) : NULL;
    bool at_home = floating && floating->side == FURTHER_SIDE && floating->link == skb->ifindex;

    if (listener->floating && (entrance <= PRIVATE_ENTRANCE || entrance == TRANSIT_ENTRANCE || at_home)) {
        __u64 holder = CALL(other_holder, (union address *)&listener->source);

        if (meta->ttl <= 1)
            return finish_tc(TTL_EXPIRED); /* This prevents forwarding loops. */
        /* Another load balancer's guest keeps its mark, unless the packet has to be passed on. */
        bool is_checked = is_guest || (!holder && skb->ifindex != LOOPBACK_IFINDEX && is_from_checked_guest(meta));

        CALL_ON(rewrite_hairpin, skb, meta);
        meta->ttl--;
        if (is_checked)
            CALL_ON(mark_as_checked, skb, meta);
        if (holder && entrance == PRIVATE_ENTRANCE)
            return redirect_to_holder(skb, holder, HAIRPIN->private, UPLINK->private);

        long action = holder ? CALL_ON(to_public_holder, skb, meta) : NO_ACTION;

        if (action != NO_ACTION)
            return action;
    }
#endif
    if (!set_hairpin_macs(skb, FOR_PUBLIC_SIDE, entrance))
        return TC_ACT_SHOT;

    enum verdict verdict = nat_in_tc(skb, meta);

    return verdict == UNDECIDED ? redirect_to_xdp(skb, HAIRPIN->near) : finish_tc(verdict);
}

/*
 * Redirect a local server's reply to the private side, or to the holder of its SNAT address. It bypasses the veth pair
 * and its XDP program, so that GSO packets stay in one piece.
 */
static __always_inline int from_server(struct __sk_buff *skb, struct packet_meta *meta) {
#if WITH_FLOATING
    __u64 holder = CALL(other_holder, &meta->destination);

    if (holder)
        return redirect_to_holder(skb, holder, HAIRPIN->private, UPLINK->private);
#endif
    return set_hairpin_macs(skb, FOR_PRIVATE_SIDE, THIS_MACHINE) ? bpf_redirect(HAIRPIN->far, BPF_F_INGRESS)
                                                                 : TC_ACT_SHOT;
}

/*
 * Deliver a packet from the holder of its SNAT address to a server on this machine, or to one in a container. The
 * kernel would not forward it there, because its source is on lo.
 */
long to_server(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;
    const __u8 *flags = meta ? endpoint_flags(&meta->destination, meta->destination_port, meta->flow_protocol) : NULL;

    if (!flags || !(*flags & IN_CONTAINER))
        return to_this_machine(skb);

    long ifindex = CALL_ON(route_interface, skb, (&(struct route_query){meta->destination, meta->version}));

    return ifindex > 0 ? redirect_neigh(ifindex, NULL, 0, 0) : finish_tc(NO_NEIGHBOUR);
}

/*
 * Deliver a listener's packet to a client on this machine. Firewalls trust lo, so the packet must not reach a socket
 * that did not ask for it.
 */
static __always_inline int to_client(struct __sk_buff *skb, struct packet_meta *meta, bool from_network) {
#if WITH_FLOATING
    long action = CALL_ON(to_container, skb, meta);

    if (action != NO_ACTION)
        return action;
#endif

    __u64 key = udp_request_key(&meta->destination, meta->destination_port, meta->listener);
    __u32 state = CALL_ON(find_socket, skb, meta);
    bool own = is_own_address(&meta->destination, meta->version);
    bool renamed = own && state == NO_SOCKET && listener_at(meta->listener)->floating;

    if (renamed) {
        meta->destination = meta->source;
        state = CALL_ON(find_socket, skb, meta);
    }
    if (state == BPF_TCP_LISTEN || (state == BPF_TCP_CLOSE && !hairpin_notes.lookup(&key)) ||
        (state == NO_SOCKET && from_network && !own))
        return TC_ACT_UNSPEC;
#if WITH_FLOATING
    if (renamed)
        CALL_ON(rewrite_hairpin, skb, meta);
#endif
    return to_this_machine(skb);
}

/*
 * Send a reply out of the entrance with this number, using the kernel's route. A replicated flow may name an entrance
 * that this machine does not have, and then the public interface is used.
 */
static __always_inline int to_entrance(struct __sk_buff *skb, const struct packet_meta *meta, __u16 number) {
    __u32 key = BY_NUMBER | number;
    const struct entrance *entrance = entrances.lookup(&key);
    long routed = number == TRANSIT_ENTRANCE ? interface_to(skb, &meta->destination, meta->version) : 0;

    if (routed > 0 && routed != PUBLIC_IFINDEX)
        return to_transit(skb);
    if (entrance && entrance->mac)
        return to_macvlan(entrance->ifindex, meta);
    return redirect_neigh(entrance ? entrance->ifindex : PUBLIC_IFINDEX, NULL, 0, 0);
}

/*
 * Remove any priority tags (VLAN 0), and return false if there are too many. The kernel ignores these tags, so a client
 * could otherwise use them to bypass gale.
 */
static __always_inline bool remove_priority_tags(struct __sk_buff *skb) {
#pragma unroll
    for (int tag = 0; skb->vlan_present && !(skb->vlan_tci & 0x0fff); tag++)
        if (tag == TAGS_MAX || bpf_skb_vlan_pop(skb))
            return false;
    return true;
}

/*
 * Apply bans and access lists to a broadcast or multicast frame. gale does not forward such frames, but the kernel
 * would deliver them to a server on this machine.
 */
static __always_inline int filter_multicast_frame(struct packet_meta *meta) {
    meta->listener = CALL(find_listener, meta);

    enum verdict verdict = meta->listener == NO_LISTENER ? UNDECIDED : CALL(check_client, meta);

    return verdict == UNDECIDED ? TC_ACT_UNSPEC : finish_tc(verdict);
}

/* Return true if gale has put a frame on its interface: a published port's reply on lo, or one from to_transit(). */
static __always_inline bool is_reinjected(struct __sk_buff *skb) {
    const struct ethhdr *eth = FRAME(skb);

    return (void *)(eth + 1) > FRAME_END(skb) || is_hairpin_mac(eth->h_source);
}

/* Handle a packet that is larger than `meta->mtu`. Return NO_ACTION if it consists of segments that fit. */
long handle_oversized(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta || CALL_ON(length_on_wire, skb, meta) <= meta->mtu)
        return NO_ACTION;
    if (skb->ifindex == LOOPBACK_IFINDEX)
        set_hairpin_macs(skb, THIS_MACHINE, THIS_MACHINE);
    if (meta->version == 6 && meta->mtu > IPV6_MINIMUM_MTU)
        meta->mtu--; /* For an address of a NIC, the kernel ignores that NIC's own MTU. */
    return finish_tc(CALL_ON(send_too_big_tc, skb, meta));
}

/*
 * Handle a packet on lo that is neither a client's nor a server's. It may still need translating: gale-lb probes
 * clients on this machine like this, and the kernel resets the connections of servers that have no flow.
 */
long from_this_machine(struct call call) {
    struct packet_meta *meta = call.values;

    if (!meta)
        return TC_ACT_UNSPEC;
    if (WITH_FLOATING && is_own_address(&meta->destination, meta->version)) {
        meta->listener = CALL(find_source_listener, meta);
        if (meta->listener != NO_LISTENER && listener_at(meta->listener)->floating)
            return to_client(call.ctx, meta, false);
    }
    return meta->tcp_flags & TCP_RST ? CALL_ON(to_local_server, call.ctx, meta) : TC_ACT_UNSPEC;
}

/* Handle a frame that belongs to no flow. It may ask for a floating address on this interface, or announce one. */
long further_neighbour(struct __sk_buff *skb) {
#if WITH_FLOATING && !WITH_ROUTED
    enum verdict verdict = handle_neighbour_tc(skb, FURTHER_SIDE, UNDECIDED);

    if (verdict != UNDECIDED)
        return finish_tc(verdict);
#endif
    return TC_ACT_UNSPEC;
}

/* Handle a packet that arrives on an entrance. */
long at_entrance(struct __sk_buff *skb) {
    __u32 ifindex = skb->ifindex;
    const struct entrance *entrance = entrances.lookup(&ifindex);
    struct packet_meta *meta = new_meta();

    if (!meta || !entrance || (skb->pkt_type == PACKET_OTHERHOST && ifindex != LOOPBACK_IFINDEX))
        return TC_ACT_UNSPEC;
    if (ifindex == PUBLIC_IFINDEX && skb->pkt_type == PACKET_HOST && is_reinjected(skb))
        return TC_ACT_UNSPEC;
    if (entrance->mac && !is_from_macvlan(skb))
        return TC_ACT_UNSPEC;
    if (entrance->mac && CALL_ON(answer_on_macvlan, skb, &(__u64){entrance->mac}))
        return bpf_redirect(ifindex, 0);
    if (!remove_priority_tags(skb))
        return finish_tc(MALFORMED);
    if (skb->vlan_present || (entrance->bare && !add_ethernet(skb)))
        return TC_ACT_UNSPEC;
    enter_tc(skb);
    if (!CALL_ON(parse_for_hairpin, skb, meta))
        return CALL_CTX(further_neighbour, skb);
    if (skb->pkt_type != PACKET_HOST && skb->pkt_type != PACKET_OTHERHOST)
        return filter_multicast_frame(meta);

    bool local = ifindex == LOOPBACK_IFINDEX && skb->pkt_type == PACKET_HOST,
         unlisted = entrance->number >= MACVLAN_ENTRANCE;
    long action =
        local && is_error_packet(meta) && !is_reinjected(skb) ? CALL_ON(resend_from_alias, skb, meta) : NO_ACTION;

    if (action != NO_ACTION)
        return action;

    enum role role = unknown_to_verifier(unlisted ? CALL_ON(role_of_container, skb, meta) : role_of(skb, meta, local));

#if WITH_FLOATING
    /* The holder may have no route to the clients of a listed tunnel, so they need the kernel's masquerading. */
    if (role == FROM_CLIENT && entrance->bare && CALL_ON(is_routed_to_holder, skb, meta))
        return TC_ACT_UNSPEC;
#endif
    if (role == FROM_CLIENT && takes_bypass(meta))
        return TC_ACT_UNSPEC;
    if (role == UNRELATED)
        return local ? CALL_ON(from_this_machine, skb, meta) : TC_ACT_UNSPEC;
    meta->mtu = HAIRPIN->pair_mtu;
    if (meta->length > HAIRPIN->mtu && CALL_ON(fragment_for_pair, skb, meta))
        return TC_ACT_SHOT;
    if (role == TO_CLIENT)
        return to_client(skb, meta, true);
    if (role == TO_SERVER)
        return CALL_ON(to_server, skb, meta);
    /* These packets may go straight to another load balancer. */
    if (skb->ifindex == LOOPBACK_IFINDEX || (WITH_FLOATING && unlisted))
        meta->mtu = HAIRPIN->mtu;
    if (meta->length > meta->mtu && (action = CALL_ON(handle_oversized, skb, meta)) != NO_ACTION)
        return action;
    CALL_ON(clamp_mss, skb, meta);
    if (role == FROM_CLIENT)
        return from_client(skb, meta, skb->pkt_type == PACKET_OTHERHOST ? TRANSIT_ENTRANCE : entrance->number);
    if (local && (meta->protocol == IPPROTO_UDP || meta->tcp_flags & TCP_SYN) && !is_reinjected(skb))
        CALL_ON(note_local_socket, skb, meta);
    return from_server(skb, meta);
}

/* Handle a frame that gale has sent to lo, for a server or a client on this machine. */
long at_loopback(struct __sk_buff *skb) {
    struct packet_meta *meta = new_meta();

    bpf_skb_change_type(skb, PACKET_HOST);
    return meta && CALL_ON(parse_for_hairpin, skb, meta) ? CALL_ON(to_local_server, skb, meta) : TC_ACT_UNSPEC;
}

/* Handle a reply that leaves the hairpin, by sending it to the entrance that its client came from. */
long at_near_end(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    struct packet_meta meta = {};

    if (frame + ETH_HLEN > FRAME_END(skb) || !is_hairpin_mac(frame))
        return TC_ACT_SHOT;

    __u16 entrance = hairpin_number(frame);

    if (!parse_hairpin(skb, &meta))
        return TC_ACT_SHOT;
    if (entrance == FOR_PRIVATE_SIDE) /* The kernel has routed it to an alias, and gave it the far end's own address. */
        return CALL_ON(from_published_port, skb, &meta);
    CALL_ON(clamp_mss, skb, &meta);
    if (entrance != THIS_MACHINE && !is_own_address(&meta.destination, meta.version))
        return to_entrance(skb, &meta, entrance);
    meta.listener = CALL(find_source_listener, &meta);
    return meta.listener == NO_LISTENER ? to_this_machine(skb) : to_client(skb, &meta, false);
}

/*
 * Send a frame that leave_hairpin() has marked. The number NO_OWNER means that it is for the holder of its floating
 * address.
 */
static __always_inline int send_marked(struct __sk_buff *skb, struct ethhdr *eth, __u32 number) {
    if (number == NO_OWNER) {
        write_mac(eth->h_source, UPLINK->mac);
        return bpf_redirect(PUBLIC_IFINDEX, 0);
    }

    const struct node *node = node_at(number);

    if (!node)
        return TC_ACT_SHOT;

    const struct hop *hop = hop_to(node, skb->protocol == bpf_htons(ETH_P_IP) ? 4 : 6);
    __u32 link = hop->link;
    const __u32 *ifindex = link_indexes.lookup(&link);

    set_macs(eth, hop->macs);
    return ifindex ? bpf_redirect(*ifindex, 0) : TC_ACT_SHOT;
}

/*
 * Handle a frame on the far end, where this is the first TC filter. It sends the frames that the public side has
 * translated, and resets the connections whose segments the public side has passed.
 */
long at_far_end(struct __sk_buff *skb) {
    struct ethhdr *eth = FRAME(skb);
    struct packet_meta meta = {};

    if ((void *)(eth + 1) > FRAME_END(skb) || !is_hairpin_mac(eth->h_source))
        return TC_ACT_UNSPEC;

    __u16 from = hairpin_number(eth->h_source);

    if (from == FROM_ALIAS) /* It is for the kernel, and not for the following filters. */
        return TC_ACT_OK;
    if (from == FOR_PUBLIC_SIDE) /* The public side has built this reply itself. */
        return bpf_redirect(skb->ifindex, 0);
    if (from & FOR_NODE)
        return send_marked(skb, eth, from & ~FOR_NODE);
    if (hairpin_number(eth->h_dest) != FOR_PUBLIC_SIDE)
        return TC_ACT_UNSPEC;
    if (!parse_hairpin(skb, &meta) || meta.fragment != UNFRAGMENTED ||
        (meta.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return TC_ACT_SHOT;
    return reset_connection(skb, &meta) == TC_ACT_REDIRECT ? TC_ACT_REDIRECT : TC_ACT_SHOT;
}

/* This is the hairpin's TC program. It runs on all entrances and on both ends of the pair. */
int gale_hairpin(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    const struct iphdr *ip = frame + ETH_HLEN;

    if (skb->ifindex == LOOPBACK_IFINDEX && (void *)(ip + 1) <= FRAME_END(skb)) {
        /* The kernel's own frames have zeroes there, so gale has sent this one. */
        if (is_hairpin_mac(frame))
            return CALL_CTX(at_loopback, skb);
        if (ip->version == 4 && *(const __u8 *)&ip->saddr == 127)
            return TC_ACT_UNSPEC;
    }
    if (skb->ifindex == HAIRPIN->far)
        return CALL_CTX(at_far_end, skb);
    return skb->ifindex == HAIRPIN->near ? CALL_CTX(at_near_end, skb) : leave_tc(skb, CALL_CTX(at_entrance, skb));
}
#endif
