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
 * address, and the flow stores that as its return route, like any other MAC address.
 *
 * Every load balancer has the floating addresses on lo. Its kernel would therefore keep packets that are meant for the
 * holder, and reject the holder's packets as martians. This program carries both kinds between lo and the network.
 */
#ifndef WITH_EXPLAIN

/* Give a frame the hairpin's MAC addresses for a receiver and a sender. Return false if it is too short. */
static __always_inline bool set_hairpin_macs(struct __sk_buff *skb, __u16 to, __u16 from) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return false;
    write_hairpin_mac(eth->h_dest, to);
    write_hairpin_mac(eth->h_source, from);
    return true;
}

/*
 * Lower the MSS of a SYN to what the hairpin carries, because on lo it is 64 KiB. Only the first TCP option is checked,
 * since that is where TCP stacks put the MSS.
 */
long clamp_mss(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct {
        struct tcphdr tcp;
        __be16 option, size;
    } syn;

    if (!meta || !(meta->tcp_flags & TCP_SYN) || is_error_packet(meta))
        return 0;

    __u32 at = ETH_HLEN + meta->transport_offset;
    __u16 max_mss = HAIRPIN->mtu - meta->transport_offset - sizeof(syn.tcp);
    __be16 size = bpf_htons(max_mss);

    if (bpf_skb_load_bytes(skb, at, &syn, sizeof(syn)) || 4 * syn.tcp.doff < sizeof(syn) ||
        syn.option != bpf_htons(0x0204) || bpf_ntohs(syn.size) <= max_mss)
        return 0;
    bpf_skb_store_bytes(skb, at + sizeof(syn) - sizeof(size), &size, sizeof(size), 0);
    return bpf_l4_csum_replace(skb, at + TCP_CHECK, syn.size, size, sizeof(size));
}

/* This is wire_length() as a global function. */
long length_on_wire(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    return load_packet(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ? wire_length(skb, &packet)
                                                                                         : 0;
}

/*
 * Remember the ports of a first fragment, or give them to a following one, so that all fragments take the same path.
 * Return false if the first fragment has not been seen.
 */
long track_hairpin_fragments(struct packet_meta *meta) {
    if (!meta)
        return false;

    __u64 key = hash_mix(flow_hash(&meta->source, meta->protocol, NO_LISTENER) + meta->fragment_id) ^
                flow_hash(&meta->destination, 0, NO_LISTENER);
    __u32 ports = (__u32)meta->source_port << 16 | meta->destination_port;

    if (meta->fragment == FIRST_FRAGMENT)
        hairpin_notes.update(&key, &ports);

    __u32 *stored = hairpin_notes.lookup(&key);

    if (!stored)
        return false;
    meta->source_port = *stored >> 16;
    meta->destination_port = *stored;
    meta->flow_protocol = meta->protocol;
    return true;
}

/* Return the l4 listener whose address and port are the packet's source, or NO_LISTENER. */
long find_source_listener(struct packet_meta *meta) {
    if (!meta)
        return NO_LISTENER;

    struct packet_meta reversed = {.destination_port = meta->source_port, .flow_protocol = meta->flow_protocol};

    reversed.destination = meta->source;

    __u32 number = CALL(find_listener, &reversed);

    return listener_at(number)->mode == L4 ? number : NO_LISTENER;
}

/* This is socket_state() as a global function. */
long find_socket(struct call call) {
    return call.values ? socket_state(call.ctx, call.values) : NO_SOCKET;
}

#if WITH_FLOATING
/* Write the addresses and ports from the metadata into the packet, and decrement its TTL. */
static __always_inline long rewrite_from_meta(struct __sk_buff *skb, struct packet_meta *meta, const int version) {
    struct tuple tuple = {meta->source, meta->destination, meta->source_port, meta->destination_port};
    struct packet packet;

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version))
        return 0;
    if (!is_error_packet(meta))
        update_l4_checksum_tc(skb, &packet, rewrite(&packet, &tuple, version), version);
    else if (rewrite_error(&packet, &tuple, version) && version == 6)
        bpf_csum_update(skb, csum_fold(HOP_LIMIT_CHANGE));
    return 0;
}

/* This is rewrite_from_meta() as a global function. */
enum verdict rewrite_hairpin(struct call call) {
    return BY_VERSION(rewrite_from_meta, call);
}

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

/* Send a frame to the holder's MAC address, through the interface of the given side. */
static __always_inline int redirect_to_holder(struct __sk_buff *skb, __u64 holder, const enum side side) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;
    write_mac(eth->h_dest, holder);
    write_mac(eth->h_source, side == PUBLIC_SIDE ? UPLINK->mac : UPLINK->private);
    count(TO_HOLDER);
    return bpf_redirect(side == PUBLIC_SIDE ? PUBLIC_IFINDEX : HAIRPIN->private, 0);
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
    meta->listener = CALL(find_source_listener, meta);
    if (local) {
        if (CALL_ON(is_from_server, skb, meta))
            return FROM_SERVER;
    } else {
        if (meta->listener != NO_LISTENER && listener_at(meta->listener)->floating)
            return TO_CLIENT;
        if (skb->ifindex == HAIRPIN->private && source_number(&meta->source))
            return is_endpoint(&meta->destination, meta->destination_port, meta->flow_protocol) ? TO_SERVER : UNRELATED;
        if (skb->ifindex == PUBLIC_IFINDEX || is_own_address(&meta->source, meta->version))
            return UNRELATED;
    }
    return CALL_ON(is_from_client, skb, meta) ? FROM_CLIENT : UNRELATED;
}

/*
 * Return the key in `hairpin_notes` that records that a local socket has sent datagrams from this port to this
 * listener.
 */
static __always_inline __u64 udp_request_key(const union address *client, __be16 port, __u16 listener) {
    return flow_hash(client, port, listener);
}

/* Send a client's packet to its node, into the hairpin, or to the holder if its address is held elsewhere. */
static __always_inline int from_client(struct __sk_buff *skb, struct packet_meta *meta, __u16 entrance) {
    const struct listener *listener = listener_at(meta->listener);
    bool local = entrance == THIS_MACHINE;

    /*
     * The kernel connects to a floating address from that same address. Use the private address instead, so that the
     * load balancers can be told apart.
     */
    if (local && listener->floating && address_equal(&meta->source, &meta->destination))
        meta->source = own_address(meta->version);
    if (local && is_own_address(&meta->source, meta->version))
        entrance = PRIVATE_ENTRANCE;
    if (local && meta->protocol == IPPROTO_UDP) {
        __u64 key = udp_request_key(&meta->source, meta->source_port, meta->listener);
        __u32 nothing = 0;

        if (!hairpin_notes.lookup(&key))
            hairpin_notes.update(&key, &nothing);
    }
#if WITH_FLOATING
    if (listener->floating && entrance <= PRIVATE_ENTRANCE) {
        __u32 number = listener->floating;
        __u64 holder = CALL(other_holder, (union address *)&listener->source), *public = holders.lookup(&number);

        if (meta->ttl <= 1)
            return finish_tc(TTL_EXPIRED); /* This prevents forwarding loops. */
        CALL_ON(rewrite_hairpin, skb, meta);
        if (holder && entrance == PRIVATE_ENTRANCE)
            return redirect_to_holder(skb, holder, PRIVATE_SIDE);
        if (holder && public && *public)
            return redirect_to_holder(skb, *public, PUBLIC_SIDE);
    }
#endif
    if (!set_hairpin_macs(skb, FOR_PUBLIC_SIDE, entrance))
        return TC_ACT_SHOT;

    enum verdict verdict = nat_in_tc(skb, meta);

    return verdict == UNDECIDED ? bpf_redirect(HAIRPIN->near, 0) : finish_tc(verdict);
}

/*
 * Redirect a local server's reply to the private side, or to the holder of its SNAT address. It bypasses the veth pair
 * and its XDP program, so that GSO packets stay in one piece.
 */
static __always_inline int from_server(struct __sk_buff *skb, struct packet_meta *meta) {
#if WITH_FLOATING
    __u64 holder = CALL(other_holder, &meta->destination);

    if (holder)
        return redirect_to_holder(skb, holder, PRIVATE_SIDE);
#endif
    return set_hairpin_macs(skb, FOR_PRIVATE_SIDE, THIS_MACHINE) ? bpf_redirect(HAIRPIN->far, BPF_F_INGRESS)
                                                                 : TC_ACT_SHOT;
}

/*
 * Deliver a listener's packet to a client on this machine. Firewalls trust lo, so the packet must not reach a socket
 * that did not ask for it.
 */
static __always_inline int to_client(struct __sk_buff *skb, struct packet_meta *meta, bool from_network) {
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
static __always_inline int to_entrance(__u16 number) {
    __u32 key = BY_NUMBER | number;
    const struct entrance *entrance = entrances.lookup(&key);

    return redirect_neigh(entrance ? entrance->ifindex : PUBLIC_IFINDEX, NULL, 0, 0);
}

/* Return true for 127.0.0.0/8, and for IPv6 addresses in ::/64, which include ::1. */
static __always_inline bool is_loopback(const union address *address, int version) {
    return version == 4 ? address->bytes[12] == 127 : !address->halves[0];
}

/* Parse a packet for the hairpin. Return false if it cannot belong to a flow. */
static __always_inline bool parse_hairpin(struct __sk_buff *skb, struct packet_meta *meta) {
    pull_only_headers(skb);
    if (parse_link_layer(meta, FRAME(skb), FRAME_END(skb)) != UNDECIDED || meta->tags)
        return false;

    enum verdict verdict = CALL_ON(parse_private, skb, meta);

    if (verdict == OTHER_PROTOCOL)
        verdict = CALL_ON(parse_private_error, skb, meta);
    if (verdict != UNDECIDED && verdict != LATER_FRAGMENT)
        return false;
    return !is_loopback(&meta->source, meta->version) &&
           (meta->fragment == UNFRAGMENTED || CALL(track_hairpin_fragments, meta));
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

/* Handle a packet that arrives on an entrance. */
long at_entrance(struct __sk_buff *skb) {
    __u32 ifindex = skb->ifindex;
    const struct entrance *entrance = entrances.lookup(&ifindex);
    struct packet_meta *meta = new_meta();

    if (!meta || !entrance || skb->pkt_type == PACKET_OTHERHOST)
        return TC_ACT_UNSPEC;
    if (!remove_priority_tags(skb))
        return finish_tc(MALFORMED);
    if (skb->vlan_present || (entrance->bare && !add_ethernet(skb)) || !parse_hairpin(skb, meta))
        return TC_ACT_UNSPEC;
    if (skb->pkt_type != PACKET_HOST)
        return filter_multicast_frame(meta);

    bool local = ifindex == LOOPBACK_IFINDEX;
    enum role role = role_of(skb, meta, local);

    if (role == UNRELATED)
        return TC_ACT_UNSPEC;
    if (role == TO_CLIENT)
        return to_client(skb, meta, true);
    if (role == TO_SERVER)
        return to_this_machine(skb);
    meta->mtu = local ? HAIRPIN->mtu : HAIRPIN->pair_mtu;
    if (meta->length > meta->mtu && CALL_ON(length_on_wire, skb, meta) > meta->mtu) {
        if (local)
            set_hairpin_macs(skb, THIS_MACHINE, THIS_MACHINE);
        if (meta->version == 6 && meta->mtu > IPV6_MINIMUM_MTU)
            meta->mtu--; /* For an address of a NIC, the kernel ignores that NIC's own MTU. */
        return finish_tc(CALL_ON(send_too_big_tc, skb, meta));
    }
    CALL_ON(clamp_mss, skb, meta);
    return role == FROM_SERVER ? from_server(skb, meta) : from_client(skb, meta, entrance->number);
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
    CALL_ON(clamp_mss, skb, &meta);
    if (entrance != THIS_MACHINE && !is_own_address(&meta.destination, meta.version))
        return to_entrance(entrance);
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

    if (from == FOR_PUBLIC_SIDE) /* The public side has built this reply itself. */
        return bpf_redirect(skb->ifindex, 0);
    if (from & FOR_NODE)
        return send_marked(skb, eth, from & ~FOR_NODE);
    if (hairpin_number(eth->h_dest) != FOR_PUBLIC_SIDE)
        return TC_ACT_UNSPEC;
    if (!parse_hairpin(skb, &meta) || meta.fragment != UNFRAGMENTED ||
        (meta.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return TC_ACT_SHOT;
    return CALL_ON(send_reset, skb, &meta) == TC_ACT_REDIRECT ? TC_ACT_REDIRECT : TC_ACT_SHOT;
}

/* This is the hairpin's TC program. It runs on all entrances and on both ends of the pair. */
int gale_hairpin(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    const struct iphdr *ip = frame + ETH_HLEN;

    if (skb->ifindex == LOOPBACK_IFINDEX && (void *)(ip + 1) <= FRAME_END(skb)) {
        /* The kernel's own frames have zeroes there, so gale has sent this one. */
        if (is_hairpin_mac(frame)) {
            bpf_skb_change_type(skb, PACKET_HOST);
            return TC_ACT_UNSPEC;
        }
        if (ip->version == 4 && *(const __u8 *)&ip->saddr == 127)
            return TC_ACT_UNSPEC;
    }
    if (skb->ifindex == HAIRPIN->far)
        return CALL_CTX(at_far_end, skb);
    return skb->ifindex == HAIRPIN->near ? CALL_CTX(at_near_end, skb) : CALL_CTX(at_entrance, skb);
}
#endif
