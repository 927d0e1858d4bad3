// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4 for servers on this machine, and for clients that do not come by the public interface.
 *
 * The hairpin is a veth pair whose far end runs the programs of both sides. gale_hairpin (TC) leads packets there and
 * back. On real interfaces it is the last of gale's filters, so no forwarded packet meets it.
 *
 *     client -> entrance (lo, private, ...) -> near end -> far end, public side -> node
 *     client <- entrance <- near end <- private side <- node
 *     public side -> handover.c -> lo -> server -> lo -> far end, private side
 *
 * A client's frames have the number of its entrance as their source MAC address. Its flow remembers that as any other.
 *
 * Every load balancer has the floating addresses on lo. So the kernel would keep packets that are for their holder,
 * and refuse the holder's as martians. This program carries both between lo and the wire.
 */
#ifndef WITH_EXPLAIN

static __always_inline bool address_frame(struct __sk_buff *skb, __u16 to, __u16 from) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return false;
    write_hairpin_mac(eth->h_dest, to);
    write_hairpin_mac(eth->h_source, from);
    return true;
}

/* Lowers the segment size of a SYN: on lo it is 64 KiB. Stacks put that option first. */
long clamp_segments(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct facts *facts = call.values;
    struct {
        struct tcphdr tcp;
        __be16 option, size;
    } syn;

    if (!facts || !(facts->tcp_flags & TCP_SYN) || is_error(facts))
        return 0;

    __u32 at = ETH_HLEN + facts->transport_offset;
    __u16 most = HAIRPIN->mtu - facts->transport_offset - sizeof(syn.tcp);
    __be16 size = bpf_htons(most);

    if (bpf_skb_load_bytes(skb, at, &syn, sizeof(syn)) || 4 * syn.tcp.doff < sizeof(syn) ||
        syn.option != bpf_htons(0x0204) || bpf_ntohs(syn.size) <= most)
        return 0;
    bpf_skb_store_bytes(skb, at + sizeof(syn) - sizeof(size), &size, sizeof(size), 0);
    return bpf_l4_csum_replace(skb, at + TCP_CHECK, syn.size, size, sizeof(size));
}

long length_on_wire(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    return resume(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ? length_out(skb, &packet) : 0;
}

/* Later fragments get the ports of their first one, and so take its way. False: it did not come here. */
long follow_fragments(struct facts *facts) {
    if (!facts)
        return false;

    __u64 key = hash_mix(flow_hash(&facts->source, facts->protocol, NO_LISTENER) + facts->fragment_id) ^
                flow_hash(&facts->destination, 0, NO_LISTENER);
    __u32 ports = (__u32)facts->source_port << 16 | facts->destination_port;

    if (facts->fragment == FIRST)
        hairpin_notes.update(&key, &ports);

    __u32 *noted = hairpin_notes.lookup(&key);

    if (!noted)
        return false;
    facts->source_port = *noted >> 16;
    facts->destination_port = *noted;
    facts->flow_protocol = facts->protocol;
    return true;
}

/* The l4 listener that has the packet's source, or NO_LISTENER. */
long find_sender(struct facts *facts) {
    if (!facts)
        return NO_LISTENER;

    struct facts turned = {.destination_port = facts->source_port, .flow_protocol = facts->flow_protocol};

    turned.destination = facts->source;

    __u32 number = CALL(find_listener, &turned);

    return listener_at(number)->mode == L4 ? number : NO_LISTENER;
}

long find_socket(struct call call) {
    return call.values ? socket_state(call.ctx, call.values) : NO_SOCKET;
}

#if WITH_FLOATING
static __always_inline long write_ends(struct __sk_buff *skb, struct facts *facts, const int version) {
    struct ends ends = {facts->source, facts->destination, facts->source_port, facts->destination_port};
    struct packet packet;

    if (!resume(&packet, facts, FRAME(skb), FRAME_END(skb), version))
        return 0;
    if (!is_error(facts))
        apply_changes_back(skb, &packet, rewrite(&packet, &ends, version), version);
    else if (rewrite_error(&packet, &ends, version) && version == 6)
        bpf_csum_update(skb, csum_fold(HOP_TAKEN));
    return 0;
}

/* Gives the packet the addresses of its facts, and takes a hop. */
long readdress(struct call call) {
    return BY_VERSION(write_ends, call);
}

/* The number of the floating address that has this source, or NOT_FLOATING. */
static __always_inline __u32 source_number(const union address *address) {
    const struct floating *floating = floating_at(address);

    return floating && floating->side == PRIVATE_SIDE ? floating->number : NOT_FLOATING;
}

/* The private MAC address of the load balancer that holds this source; 0: this one does, or none is known. */
long other_holder(union address *source) {
    if (!source)
        return 0;

    union address key = *source;
    __u32 number = source_number(&key);
    const struct lease *lease = lease_of(number);
    __u64 *mac = source_holders.lookup(&key), *holder = holders.lookup(&number);

    return number && mac && lease && holder && !may_open(lease, *holder, bpf_ktime_get_ns()) ? *mac : 0;
}

static __always_inline int leave_for(struct __sk_buff *skb, __u64 holder, const enum side side) {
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

enum role { BYSTANDER, FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SERVER };

/* Whether a packet is a client's, and not of a connection of the machine. Sets `facts->listener`. */
long is_from_client(struct call call) {
    struct facts *facts = call.values;
    struct found found;

    if (!facts)
        return false;
    facts->listener = CALL(find_listener, facts);
    if (facts->listener == NO_LISTENER || listener_at(facts->listener)->mode != L4 || is_for_own_server(facts))
        return false;
    return find_flow(&facts->source, facts->source_port, facts->listener, &found) ||
           !is_connected(CALL_ON(find_socket, call.ctx, facts));
}

/* Whether a packet on lo is a server's answer to a flow, of this load balancer or of its source's holder. */
long is_from_server(struct call call) {
    struct facts *facts = call.values;
    struct answer answer;

    if (!facts)
        return false;

    bool floats = source_number(&facts->destination);

    if (!find_answer(&facts->source, facts->source_port, &facts->destination, facts->destination_port,
                     facts->flow_protocol, facts->version, &answer) &&
        !(floats && is_endpoint(&facts->source, facts->source_port, facts->flow_protocol)))
        return false;
    /* Where the server has a listener's address and port, the socket is that of a client. */
    return !is_connected(CALL_ON(find_socket, call.ctx, facts)) || (!floats && facts->listener != NO_LISTENER);
}

static __always_inline enum role role_of(struct __sk_buff *skb, struct facts *facts, bool local) {
    facts->listener = CALL(find_sender, facts);
    if (local) {
        if (CALL_ON(is_from_server, skb, facts))
            return FROM_SERVER;
    } else {
        if (facts->listener != NO_LISTENER && listener_at(facts->listener)->floating)
            return TO_CLIENT;
        if (skb->ifindex == HAIRPIN->private && source_number(&facts->source))
            return is_endpoint(&facts->destination, facts->destination_port, facts->flow_protocol) ? TO_SERVER
                                                                                                   : BYSTANDER;
        if (skb->ifindex == PUBLIC_IFINDEX || is_own(&facts->source, facts->version))
            return BYSTANDER;
    }
    return CALL_ON(is_from_client, skb, facts) ? FROM_CLIENT : BYSTANDER;
}

/* In `hairpin_notes`: a program of this machine has sent datagrams from this port to this listener. */
static __always_inline __u64 asked_key(const union address *client, __be16 port, __u16 listener) {
    return flow_hash(client, port, listener);
}

static __always_inline int from_client(struct __sk_buff *skb, struct facts *facts, __u16 entrance) {
    const struct listener *listener = listener_at(facts->listener);
    bool local = entrance == THIS_MACHINE;

    /* The kernel connects to a floating address from that address. The private one tells the load balancers apart. */
    if (local && listener->floating && address_equal(&facts->source, &facts->destination))
        facts->source = own_address(facts->version);
    if (local && is_own(&facts->source, facts->version))
        entrance = PRIVATE_ENTRANCE;
    if (local && facts->protocol == IPPROTO_UDP) {
        __u64 key = asked_key(&facts->source, facts->source_port, facts->listener);
        __u32 nothing = 0;

        if (!hairpin_notes.lookup(&key))
            hairpin_notes.update(&key, &nothing);
    }
#if WITH_FLOATING
    if (listener->floating && entrance <= PRIVATE_ENTRANCE) {
        __u32 number = listener->floating;
        __u64 holder = CALL(other_holder, (union address *)&listener->source), *public = holders.lookup(&number);

        if (facts->hops <= 1)
            return conclude_back(TTL_EXPIRED); /* so none goes round for ever */
        CALL_ON(readdress, skb, facts);
        if (holder && entrance == PRIVATE_ENTRANCE)
            return leave_for(skb, holder, PRIVATE_SIDE);
        if (holder && public && *public)
            return leave_for(skb, *public, PUBLIC_SIDE);
    }
#endif
    return address_frame(skb, FOR_PUBLIC_SIDE, entrance) ? bpf_redirect(HAIRPIN->near, 0) : TC_ACT_SHOT;
}

/* Past the pair and its XDP program, so merged segments stay whole. */
static __always_inline int from_server(struct __sk_buff *skb, struct facts *facts) {
#if WITH_FLOATING
    __u64 holder = CALL(other_holder, &facts->destination);

    if (holder)
        return leave_for(skb, holder, PRIVATE_SIDE);
#endif
    return address_frame(skb, FOR_PRIVATE_SIDE, THIS_MACHINE) ? bpf_redirect(HAIRPIN->far, BPF_F_INGRESS) : TC_ACT_SHOT;
}

/* A listener's packet, to a program of this machine. Firewalls trust lo, so it must not reach one that did not ask. */
static __always_inline int to_client(struct __sk_buff *skb, struct facts *facts, bool by_wire) {
    __u64 key = asked_key(&facts->destination, facts->destination_port, facts->listener);
    __u32 state = CALL_ON(find_socket, skb, facts);
    bool own = is_own(&facts->destination, facts->version);
    bool renamed = own && state == NO_SOCKET && listener_at(facts->listener)->floating;

    if (renamed) {
        facts->destination = facts->source;
        state = CALL_ON(find_socket, skb, facts);
    }
    if (state == BPF_TCP_LISTEN || (state == BPF_TCP_CLOSE && !hairpin_notes.lookup(&key)) ||
        (state == NO_SOCKET && by_wire && !own))
        return TC_ACT_UNSPEC;
#if WITH_FLOATING
    if (renamed)
        CALL_ON(readdress, skb, facts);
#endif
    return to_this_machine(skb);
}

/* By the kernel's route out of that entrance. Another load balancer may have told one that this one lacks. */
static __always_inline int to_entrance(__u16 number) {
    __u32 key = BY_NUMBER | number;
    const struct entrance *entrance = entrances.lookup(&key);

    return redirect_neigh(entrance ? entrance->ifindex : PUBLIC_IFINDEX, NULL, 0, 0);
}

static __always_inline bool is_loopback(const union address *address, int version) {
    return version == 4 ? address->bytes[12] == 127 : !address->halves[0];
}

/* False: the packet can belong to no flow. */
static __always_inline bool parse_hairpin(struct __sk_buff *skb, struct facts *facts) {
    pull_headers(skb);
    if (parse_start(facts, FRAME(skb), FRAME_END(skb)) != UNDECIDED || facts->tags)
        return false;

    enum verdict verdict = CALL_ON(parse_private, skb, facts);

    if (verdict == OTHER_PROTOCOL)
        verdict = CALL_ON(parse_private_error, skb, facts);
    if (verdict != UNDECIDED && verdict != LATER_FRAGMENT)
        return false;
    return !is_loopback(&facts->source, facts->version) && (facts->fragment == WHOLE || CALL(follow_fragments, facts));
}

/* The kernel ignores priority tags (VLAN 0), so they must not lead a client past gale. False: there are too many. */
static __always_inline bool remove_priority_tags(struct __sk_buff *skb) {
#pragma unroll
    for (int tag = 0; skb->vlan_present && !(skb->vlan_tci & 0x0fff); tag++)
        if (tag == TAGS_MAX || bpf_skb_vlan_pop(skb))
            return false;
    return true;
}

/* gale forwards no broadcast or multicast frame, but the kernel would give it to a server on this machine. */
static __always_inline int judge_group_frame(struct facts *facts) {
    facts->listener = CALL(find_listener, facts);

    enum verdict verdict = facts->listener == NO_LISTENER ? UNDECIDED : CALL(judge_client, facts);

    return verdict == UNDECIDED ? TC_ACT_UNSPEC : conclude_back(verdict);
}

long at_entrance(struct __sk_buff *skb) {
    __u32 ifindex = skb->ifindex;
    const struct entrance *entrance = entrances.lookup(&ifindex);
    struct facts facts = {};

    if (!entrance || skb->pkt_type == PACKET_OTHERHOST)
        return TC_ACT_UNSPEC;
    if (!remove_priority_tags(skb))
        return conclude_back(MALFORMED);
    if (skb->vlan_present || (entrance->bare && !add_ethernet(skb)) || !parse_hairpin(skb, &facts))
        return TC_ACT_UNSPEC;
    if (skb->pkt_type != PACKET_HOST)
        return judge_group_frame(&facts);

    bool local = ifindex == LOOPBACK_IFINDEX;
    enum role role = role_of(skb, &facts, local);

    if (role == BYSTANDER)
        return TC_ACT_UNSPEC;
    if (role == TO_CLIENT)
        return to_client(skb, &facts, true);
    if (role == TO_SERVER)
        return to_this_machine(skb);
    facts.mtu = local ? HAIRPIN->mtu : HAIRPIN->pair_mtu;
    if (facts.length > facts.mtu && CALL_ON(length_on_wire, skb, &facts) > facts.mtu) {
        if (local)
            address_frame(skb, THIS_MACHINE, THIS_MACHINE);
        if (facts.version == 6 && facts.mtu > LEAST_MTU_6)
            facts.mtu--; /* for an address of a card, the kernel ignores that card's own MTU */
        return conclude_back(CALL_ON(answer_too_big_back, skb, &facts));
    }
    CALL_ON(clamp_segments, skb, &facts);
    return role == FROM_SERVER ? from_server(skb, &facts) : from_client(skb, &facts, entrance->number);
}

long at_near_end(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    struct facts facts = {};

    if (frame + ETH_HLEN > FRAME_END(skb) || !is_hairpin_mac(frame))
        return TC_ACT_SHOT;

    __u16 entrance = hairpin_number(frame);

    if (!parse_hairpin(skb, &facts))
        return TC_ACT_SHOT;
    CALL_ON(clamp_segments, skb, &facts);
    if (entrance != THIS_MACHINE && !is_own(&facts.destination, facts.version))
        return to_entrance(entrance);
    facts.listener = CALL(find_sender, &facts);
    return facts.listener == NO_LISTENER ? to_this_machine(skb) : to_client(skb, &facts, false);
}

/* A frame that leave_hairpin() has marked. NO_OWNER: it is for the holder of its floating address. */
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

/* The first filter there. It sends what the public side has decided, and resets what that has passed. */
long at_far_end(struct __sk_buff *skb) {
    struct ethhdr *eth = FRAME(skb);
    struct facts facts = {};

    if ((void *)(eth + 1) > FRAME_END(skb) || !is_hairpin_mac(eth->h_source))
        return TC_ACT_UNSPEC;

    __u16 from = hairpin_number(eth->h_source);

    if (from == FOR_PUBLIC_SIDE) /* an answer of its own */
        return bpf_redirect(skb->ifindex, 0);
    if (from & FOR_NODE)
        return send_marked(skb, eth, from & ~FOR_NODE);
    if (hairpin_number(eth->h_dest) != FOR_PUBLIC_SIDE)
        return TC_ACT_UNSPEC;
    if (!parse_hairpin(skb, &facts) || facts.fragment != WHOLE ||
        (facts.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return TC_ACT_SHOT;
    return CALL_ON(send_reset, skb, &facts) == TC_ACT_REDIRECT ? TC_ACT_REDIRECT : TC_ACT_SHOT;
}

int gale_hairpin(struct __sk_buff *skb) {
    const void *frame = FRAME(skb);
    const struct iphdr *ip = frame + ETH_HLEN;

    if (skb->ifindex == LOOPBACK_IFINDEX && (void *)(ip + 1) <= FRAME_END(skb)) {
        if (is_hairpin_mac(frame)) { /* the kernel's own frames have zeroes there */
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
