// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file implements floating addresses in the kernel. It decides which load balancer answers for an address, and
 * what the others do with its packets.
 *
 * 1. The holder of an address replies to ARP requests and neighbour solicitations for it, until its lease ends. These
 *    programs send the replies and the kernel never does, so a gale-lb that hangs gives up its addresses without having
 *    to act. The last gale-lb to stop leaves a lease that lasts until another load balancer announces the address
 *    (UNTIL_REPLACED).
 * 2. TCP segments, and l4 packets without a flow, are the holder's job. Other load balancers forward them to the
 *    holder's MAC address, which they learn from its announcements, unless the packets already came from a load
 *    balancer. For LEASE_GRACE after a lease has ended, and while no other machine has announced the address, the last
 *    holder keeps opening flows. So a leader election delays no client.
 * 3. Every load balancer translates the remaining packets of flows that it knows, whether or not it holds the address.
 *    It uses the floating SNAT address, so nodes reply to the holder.
 * 4. The new holder normally has every flow already (replication.h). For AWAIT_PERIOD after an address has arrived,
 *    packets without a flow are dropped all the same, instead of being reset. The former holder may still be sending
 *    flows, if it runs an older version or its kernel's messages are blocked.
 *
 * If routers spread clients over all load balancers (ROUTED), only the SNAT addresses float. A flow is opened with one
 * that this load balancer holds, so nodes reply here. The flow's entry names that address, for the other load balancers
 * too.
 */
#if WITH_FLOATING

#define LEASE_GRACE (2 * SECOND)
#define AWAIT_PERIOD ((__s64)(2 * SECOND))
#define FRESH_LEASE (SECOND / 5) /* A lease that is renewed on time always has this much left. */
#define UNKNOWN_MAC 1            /* In `holders`, this is a holder that has only been heard on a further interface. */

/* A frame with one of these verdicts may be ARP or neighbour discovery, and gets a second look. */
#define NEIGHBOUR_VERDICTS (ONLY(OTHER_HOST) | ONLY(NOT_IP) | ONLY(OTHER_PROTOCOL) | ONLY(NOT_A_REPLY))

/* Return the floating address that an IP address belongs to, or NULL. */
static __always_inline const struct floating *floating_at(const union address *address) {
    union address key = *address;

    return floating_addresses.lookup(&key);
}

/*
 * Return true for a service address inside a floating range. The kernel does not have such an address, so it has no
 * connections there and sends no resets.
 */
static __always_inline bool is_range_address(const union address *address) {
    union address key = *address;

    return ranged_addresses.lookup(&key);
}

/* Return the lease of the floating address with this number. */
static __always_inline const struct lease *lease_of(__u32 number) {
    return leases.lookup(&number);
}

/* This is what an ARP or neighbour discovery message says about an address. */
struct neighbour_event {
    struct claim claim;
    __u8 side;
    __u8 claims;    /* The sender says that it has the address. */
    __u8 marked;    /* The message carries PEER_MARK. */
    __u8 announces; /* The message has the form of a load balancer's announcement. */
    __u32 link;     /* This says where the message has arrived, as in struct floating. */
};

/*
 * Learn the MAC addresses of other load balancers and of holders from a message, and queue any claim for gale-lb, which
 * defends its addresses.
 *
 * Routers also probe for addresses and answer for them, so a load balancer is recognised by PEER_MARK. But replies have
 * no space for the mark, and version 0.3.0 does not send it. So a message in the form of an announcement counts too,
 * unless the address is held here.
 */
long learn_neighbour(struct neighbour_event *event) {
    const struct floating *floating = event ? floating_at(&event->claim.address) : NULL;

    if (!floating || floating->side != event->side || (event->side == FURTHER_SIDE && floating->link != event->link))
        return 0;

    __u32 number = floating->number;
    struct lease *lease = leases.lookup(&number);
    __u64 mac = mac_number(event->claim.mac), now = bpf_ktime_get_ns();

    if (!lease || is_local_mac(mac, event->side))
        return 0;

    __u64 *peer_until = load_balancer_at(mac),
          until = now + (event->marked ? PEER_LIFETIME_MARKED : PEER_LIFETIME_UNMARKED);
    bool open_ended = lease->until >= UNTIL_REPLACED, not_held = open_ended || now >= lease->until;
    __u8 one = 1;

    if ((event->marked || (event->announces && not_held)) && (!peer_until || *peer_until < until)) {
        *GLOBAL_ARRAY(__u8, mac_hints, mac) = 1;
        load_balancers.update(&mac, &until);
    }
    if (!event->claims)
        return 0;
    if (load_balancer_at(mac)) {
        event->claim.of_load_balancer = 1;
        if (floating->tells || (event->side == FURTHER_SIDE && !*HOLDER(number)))
            *HOLDER(number) = floating->tells ? mac : UNKNOWN_MAC;
        if (open_ended)
            lease->until = 0;
    }

    struct claim claim = event->claim; /* Linux 6.1 does not accept a map key in a parameter. */

    claims.update(&claim, &one);
    return 0;
}

/* Add the sender and the side to an event, and pass it to learn_neighbour(). */
static __always_inline void report_neighbour(struct neighbour_event *event, const struct ethhdr *eth,
                                             const enum side side) {
    __builtin_memcpy(event->claim.mac, eth->h_source, ETH_ALEN);
    event->side = side;
    CALL(learn_neighbour, event);
    if (side != PUBLIC_SIDE && event->claim.of_load_balancer) { /* The side is a constant, so XDP needs no such map. */
        __u64 mac = mac_number(event->claim.mac);

        source_holders.update(&event->claim.address, &mac);
    }
}

/*
 * Return the verdict for an ARP request whose sender has a floating address. It is dropped, because the kernel has the
 * address too and would log the sender as a martian. If both sides share an interface, a claim for a SNAT address is
 * passed, so that the private side's TC program sees it. So is one that may be for a macvlan, whose containers
 * have to learn the holder's MAC address.
 */
static __always_inline enum verdict claim_verdict(const struct floating *floating, const struct ethhdr *eth,
                                                  const enum side side, enum verdict verdict) {
    if (side == FURTHER_SIDE || floating->side == FURTHER_SIDE) /* The hairpin's program runs last. */
        return floating->side == side ? ADDRESS_CLAIMED : verdict;
    if (GLOBALS->has_macvlans && mac_number(eth->h_dest) != (side == PUBLIC_SIDE ? UPLINK->mac : UPLINK->private))
        return verdict;
    return side == PUBLIC_SIDE && floating->side != side && UPLINK->mac == UPLINK->private ? verdict : ADDRESS_CLAIMED;
}

/*
 * Decide whether to reply to a request for an address. Return ADDRESS_ANSWERED and set `mac` to this side's MAC address
 * if the address floats on this side and is held here. Return NOT_HELD if it floats but must not be answered for, and
 * otherwise return `verdict` unchanged.
 */
static __always_inline enum verdict may_answer_for(const union address *address, const struct ethhdr *eth,
                                                   const enum side side, __u32 link, enum verdict verdict, __u64 *mac) {
    const struct floating *floating = floating_at(address);

    if (!floating || floating->side != side || (floating->link && floating->link != link))
        return verdict;

    const struct lease *lease = lease_of(floating->number);

    if (!lease || bpf_ktime_get_ns() >= lease->until)
        return NOT_HELD;
    *mac = side == FURTHER_SIDE ? floating->mac : side == PUBLIC_SIDE ? UPLINK->mac : UPLINK->private;
    /*
     * A reply to a unicast request only confirms what the neighbour knows, so it cannot draw it away from another
     * holder.
     */
    if (lease->until >= UNTIL_REPLACED_QUIETLY && mac_number(eth->h_dest) != *mac)
        return NOT_HELD;
    return *mac ? ADDRESS_ANSWERED : NOT_HELD;
}

/*
 * Learn from an ARP packet, and turn it into a reply if it asks for an address that is held here. `verdict` is the
 * result for a packet that has nothing to do with floating addresses.
 */
static __always_inline enum verdict handle_arp(const struct packet *packet, const enum side side, __u32 link,
                                               enum verdict verdict) {
    struct arp *arp = (void *)packet->ip;
    __u64 mac = 0;

    if ((void *)(arp + 1) > packet->end || !is_arp(arp))
        return verdict;

    union address sender = address4(arp->sender), target = address4(arp->target);
    const struct floating *claimed = floating_at(&sender);
    bool is_request = arp->operation == ARP_REQUEST, gratuitous = arp->sender == arp->target;
    struct neighbour_event event = {
        .claim.address = address4(arp->sender ?: arp->target),
        .claims = !!arp->sender,
        .marked = is_request && mac_number(arp->target_mac) == PEER_MARK,
        .announces = !is_request && gratuitous && mac_number(arp->target_mac) == BROADCAST_MAC,
        .link = link,
    };

    report_neighbour(&event, packet->eth, side);
    if (!is_request) /* The kernel needs the holder's replies if it routes clients there. */
        return verdict;
    if (claimed)
        return claim_verdict(claimed, packet->eth, side, verdict);
    verdict = may_answer_for(&target, packet->eth, side, link, verdict, &mac);
    if (verdict == ADDRESS_ANSWERED)
        write_arp_reply(packet->eth, arp, mac, GLOBALS->is_searching);
    return verdict;
}

/*
 * Turn a frame with a neighbour solicitation into the advertisement. The caller has already resized the frame, and
 * `start` is the length of its link-layer header.
 */
static __always_inline enum verdict advertise(void *frame, const void *end, __u32 start, __u64 mac) {
    struct advertisement *reply = frame + (start & 31);

    if (frame + sizeof(struct ethhdr) > end || (void *)(reply + 1) > end)
        return NOT_HELD;
    reply_to_frame(frame, mac);
    write_advertisement(frame, reply, mac, GLOBALS->is_searching);
    return ADDRESS_ANSWERED;
}

/*
 * Learn from a neighbour discovery message. Return ADDRESS_ANSWERED and set `mac` if it is a solicitation that the
 * caller should reply to.
 */
static __always_inline enum verdict handle_discovery(const struct packet *packet, const enum side side, __u32 link,
                                                     enum verdict verdict, __u64 *mac) {
    const struct discovery *message = (void *)packet->ip;
    union address target;

    if ((void *)(message + 1) > packet->end || message->ip.nexthdr != IPPROTO_ICMPV6 ||
        message->ip.hop_limit != DISCOVERY_HOPS)
        return verdict;
    load_address(&target, &message->target);

    const struct advertisement *with_option = (void *)message;
    struct neighbour_event event = {
        .claim.address = target, .claims = message->icmp.type == ADVERTISEMENT, .link = link};

    event.announces = event.claims && message->icmp.rest == OVERRIDE;
    if (message->icmp.type == SOLICITATION && (void *)(with_option + 1) <= packet->end)
        event.marked = with_option->option == NONCE && mac_number(with_option->mac) == PEER_MARK;
    report_neighbour(&event, packet->eth, side);
    return message->icmp.type == SOLICITATION ? may_answer_for(&target, packet->eth, side, link, verdict, mac)
                                              : verdict;
}

/* Handle ARP and neighbour discovery in XDP, on the public side. */
static __always_inline enum verdict handle_neighbour_xdp(struct xdp_md *ctx, enum verdict verdict) {
    struct packet packet = {.data = (void *)(long)ctx->data, .end = (void *)(long)ctx->data_end};
    int protocol = parse_frame(&packet);
    __u32 vlan = bpf_ntohs(packet.vlan[0]) & 0x0fff;
    __u64 mac = 0;

    if (protocol == bpf_htons(ETH_P_ARP))
        return handle_arp(&packet, PUBLIC_SIDE, vlan, verdict);
    if (!SERVES_IPV6 || protocol != bpf_htons(ETH_P_IPV6))
        return verdict;
    verdict = handle_discovery(&packet, PUBLIC_SIDE, vlan, verdict, &mac);
    if (verdict != ADDRESS_ANSWERED)
        return verdict;

    __u32 start = (void *)packet.ip - packet.data;
    int growth = (int)(start + sizeof(struct advertisement)) - (int)(packet.end - packet.data);

    if (growth && bpf_xdp_adjust_tail(ctx, growth))
        return NOT_HELD;
    return advertise((void *)(long)ctx->data, (void *)(long)ctx->data_end, start, mac);
}

/* Handle ARP and neighbour discovery in TC. */
static __always_inline enum verdict handle_neighbour_tc(struct __sk_buff *skb, const enum side side,
                                                        enum verdict verdict) {
    struct packet packet = {.data = (void *)(long)skb->data, .end = (void *)(long)skb->data_end};
    int protocol = parse_frame(&packet);
    __u32 link = side == FURTHER_SIDE ? skb->ifindex : skb->vlan_present * (skb->vlan_tci & 0x0fff);
    __u64 mac = 0;

    if (is_between_macvlans(packet.data, packet.end, side))
        return verdict;
    if (protocol == bpf_htons(ETH_P_ARP)) {
        verdict = handle_arp(&packet, side, link, verdict);
    } else if (SERVES_IPV6 && protocol == bpf_htons(ETH_P_IPV6)) {
        verdict = handle_discovery(&packet, side, link, verdict, &mac);
        if (verdict == ADDRESS_ANSWERED) {
            __u32 start = (void *)packet.ip - packet.data, whole = start + sizeof(struct advertisement);

            if (bpf_skb_change_tail(skb, whole, 0) || bpf_skb_pull_data(skb, whole))
                return NOT_HELD;
            verdict = advertise((void *)(long)skb->data, (void *)(long)skb->data_end, start, mac);
        }
    }
    if (verdict == ADDRESS_ANSWERED && bpf_redirect(skb->ifindex, 0) != TC_ACT_REDIRECT)
        return NOT_HELD;
    return verdict;
}

/*
 * Return the verdict for a node's packet that matches no flow. The kernel resets connections that it does not know, so
 * it may see packets for a floating address only on the holder, and only once no flows can be missing.
 */
static __always_inline enum verdict unmatched_reply_verdict(const union address *destination,
                                                            bool may_be_health_check) {
    const struct floating *floating = floating_at(destination);

    if (!floating || floating->side != PRIVATE_SIDE)
        return NOT_A_REPLY;

    const struct lease *lease = lease_of(floating->number);
    __u64 now = bpf_ktime_get_ns();

    if (!lease || now >= lease->until)
        return NOT_HELD;
    /* Health checks come from low ports. So do a few clients, but their open flows receive no SYN/ACK. */
    return (__s64)(now - lease->since) < AWAIT_PERIOD && !may_be_health_check ? FLOW_AWAITED : NOT_A_REPLY;
}

/*
 * Return true if this load balancer may open flows at an address: during its lease, or during the grace period
 * afterwards while no other holder is known.
 */
static __always_inline bool may_open(__u32 number, __u64 now) {
    const struct lease *lease = leases.lookup(&number);

    return lease && (now < lease->until || (lease->until && !*HOLDER(number) && now - lease->until < LEASE_GRACE));
}

/* Return the number of the floating address that a flow depends on. Only the routed build uses `source_number`. */
static __always_inline __u32 floating_of(const struct listener *listener, __u32 source_number) {
#if WITH_ROUTED
    const struct source *source = sources.lookup(&source_number);

    return source ? source->floating : NOT_FLOATING;
#else
    return listener->floating;
#endif
}

/* Return true if this load balancer forwards the replies of a flow with this listener and SNAT address. */
static __always_inline bool is_served_here(__u16 listener, __u32 source) {
    __u32 number = floating_of(listener_at(listener), source);

    return number == NOT_FLOATING || may_open(number, bpf_ktime_get_ns());
}

/* Return true if another load balancer has announced a listener's address since this one last did. */
static __always_inline bool may_have_holder_elsewhere(const struct listener *listener) {
    return !WITH_ROUTED && *HOLDER(listener->floating);
}

/*
 * Return true for a TCP listener whose address another load balancer has announced. That one has to see the clients'
 * segments, because it may need their numbers before it delivers the nodes' replies (tcp_proof.c).
 */
static __always_inline bool has_tcp_holder_elsewhere(const struct listener *listener) {
    return unlikely(may_have_holder_elsewhere(listener)) && listener->protocol == IPPROTO_TCP &&
           !may_open(listener->floating, bpf_ktime_get_ns());
}

/* Return true if a floating address has arrived here within this many jiffies. */
static __always_inline bool has_arrived_within(__u32 number, __u64 jiffies) {
    const struct lease *lease = lease_of(number);
    __u64 since = lease ? lease->since : 0; /* It is read before the clock, so it cannot be ahead. */

    return lease && (bpf_ktime_get_ns() - since) / (SECOND / 1000) * JIFFIES_PER_S < jiffies * 1000;
}

/* Return true for a SNAT address whose UDP flows other load balancers may have opened. */
static __always_inline bool is_shared_source(const union address *source) {
    return GLOBALS->cluster.udp_ports.count && !is_own_address(source, 4) && floating_at(source);
}

#if WITH_ROUTED
/*
 * Decide what to do with a packet that has no flow, in the routed build. OPENED means that it is treated as it would be
 * without floating addresses, and for a new flow `source` is set to a SNAT address that is held here. Any other result
 * is the packet's verdict.
 */
static __always_inline enum verdict admit_floating(struct packet *packet, __u8 number, __u32 *source,
                                                   const int version) {
    const struct routing *config = &GLOBALS->routing;
    __u64 now = bpf_ktime_get_ns();
    __u32 own = config->source;
    const struct source *held = sources.lookup(&own);
    const struct lease *lease = held ? lease_of(held->floating) : NULL;

    /* If the lease is not being renewed, the private link may have failed, and new flows of others would be missing. */
    if (!opens_flow(packet))
        return now < config->awaited_until || !lease || lease->until < now + FRESH_LEASE ? FLOW_AWAITED : OPENED;
    if (!own || !held || !may_open(held->floating, now))
        return NOT_HELD;
    *source = own;
    return OPENED;
}

/* Return true for a datagram whose flow no other load balancer knows, and whose SNAT address new flows do not get. */
static __always_inline bool may_be_outdated(const struct packet *packet, const struct flow_match *match) {
    return packet->protocol == IPPROTO_UDP && !(match->word & (EXPORTED | EXPORT_OUTDATED)) &&
           match->source != GLOBALS->routing.source;
}

/*
 * Return true if a packet has to open a new flow, because the SNAT address of its old one is held elsewhere. That
 * holder would drop the replies of a UDP flow that was not replicated, and the SYN/ACK of a new connection.
 */
static __always_inline bool is_outdated(const struct packet *packet, const struct flow_match *match, __u8 number) {
    return (may_be_outdated(packet, match) || match->word & ENDED) && opens_flow(packet) &&
           !may_open(floating_of(NULL, match->source), bpf_ktime_get_ns());
}
#else
/* Forward an l4 packet to the load balancer that holds its address. */
static __always_inline enum verdict send_to_holder(struct packet *packet, __u64 holder, const int version) {
    if (!UPLINK->mac)
        return NOT_HELD;
    if (ttl_of(packet, version) <= 1)
        return TTL_EXPIRED; /* This prevents forwarding loops. */
    decrement_ttl(packet, version);
    write_mac(packet->eth->h_dest, holder);
    write_mac(packet->eth->h_source, UPLINK->mac);
    return TO_HOLDER;
}

/*
 * Decide what to do with a packet for a floating address that has no flow. OPENED means that it is treated as it would
 * be at a fixed address. Any other result is the packet's verdict.
 */
static __always_inline enum verdict admit_floating(struct packet *packet, __u8 number, __u32 *source,
                                                   const int version) {
    const struct lease *lease = lease_of(number);
    __u64 now = bpf_ktime_get_ns(), *holder = HOLDER(number), from = mac_number(packet->eth->h_source);

    if (!lease)
        return NOT_HELD;
    if (may_open(number, now)) {
        bool segment = packet->protocol == IPPROTO_TCP && packet->fragment != NON_FIRST_FRAGMENT;
        bool mid_flow = segment && !(packet->tcp_flags & (TCP_SYN | TCP_RST));

        return mid_flow && (__s64)(now - lease->since) < AWAIT_PERIOD ? FLOW_AWAITED : OPENED;
    }
    if (*holder <= UNKNOWN_MAC || load_balancer_at(from))
        return NOT_HELD;
    return send_to_holder(packet, *holder, version);
}

/*
 * Return true if an entry may describe an older connection from the same client and port, because another load balancer
 * holds the address and opens the next one.
 */
static __always_inline bool is_outdated(const struct packet *packet, const struct flow_match *match, __u8 number) {
    bool begins = packet->protocol == IPPROTO_TCP && opens_flow(packet);

    return (match->word & ENDED || begins) && !may_open(number, bpf_ktime_get_ns());
}
#endif
#else
/* Without floating addresses, this function and the following ones are stubs that the compiler removes. */
static __always_inline bool is_range_address(const union address *address) {
    return false;
}

static __always_inline enum verdict unmatched_reply_verdict(const union address *destination,
                                                            bool may_be_health_check) {
    return NOT_A_REPLY;
}

static __always_inline bool is_shared_source(const union address *source) {
    return false;
}

static __always_inline bool may_have_holder_elsewhere(const struct listener *listener) {
    return false;
}

static __always_inline bool has_tcp_holder_elsewhere(const struct listener *listener) {
    return false;
}

static __always_inline enum verdict admit_floating(struct packet *packet, __u8 number, __u32 *source,
                                                   const int version) {
    return OPENED;
}

static __always_inline bool is_outdated(const struct packet *packet, const struct flow_match *match, __u8 number) {
    return false;
}
#endif
