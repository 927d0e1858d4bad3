// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file masquerades containers and guests of this machine that connect to a floating address. Their addresses mean
 * nothing to the other load balancers, which may even have containers with the same ones. So such a client gets this
 * machine's private address and a port from `container_ports`. From then on it is like a program of the host, and its
 * connection survives a move of the address.
 *
 * The kernel's masquerading cannot do this, because it never forwards a packet whose destination is on lo. Transit
 * clients that the kernel has masqueraded get a port here too, because it does not know which ones are taken. Their
 * interface is lo.
 *
 * Bans and access lists are applied here, to the guest's own address. Its packets then get CHECKED_TTL, which exempts
 * them at the holder (access.c). If the services behind a dispatcher have different lists, only the holder learns which
 * one a new connection is for. It then checks this machine's address, and the guest's is checked once the flow is
 * known.
 *
 * A client's port is one of CONTAINER_PROBES candidates that follow from a hash, so one table serves both directions.
 * Ports that the kernel gives to the host's own connections are never used.
 */
#if WITH_FLOATING && !defined(WITH_EXPLAIN)

#define CONTAINER_PROBES 16
#define CONTAINER_STRIPE ((65536 - PORT_LOW) / CONTAINER_PROBES) /* Each candidate lies in a stripe of its own. */

/*
 * A port stays with its client while it has an open flow, and for this long after its last packet. UDP gets longer,
 * because a standby never learns of a flow that has a single question.
 */
#define KEEP_TCP_PORT TICKS(3)
#define KEEP_UDP_PORT TICKS(30)

/* These flags of `word` say that the client and the server have closed a TCP connection. They are not in any tag. */
#define CLIENT_CLOSED (0x40ULL << 32)
#define SERVER_CLOSED (0x80ULL << 32)
#define BOTH_CLOSED (CLIENT_CLOSED | SERVER_CLOSED)
#define TAG_MASK (~(WORD_TIMESTAMP | BOTH_CLOSED))

/* Return the tag of a service's address, port and protocol, for the upper half of `word`. It ends with the protocol. */
static __always_inline __u64 service_tag(const union address *address, __be16 port, __u8 protocol) {
    return (__u64)((hash_flow(address, address, port, port, protocol, 6) & ~0xff) | protocol) << 32;
}

/* Return the entry of a port if it belongs to a client of the service with this tag, and otherwise NULL. */
static __always_inline struct container_port *container_port_at(__u32 port, __u64 tag) {
    struct container_port *entry = container_ports.lookup(&port);

    return entry && (read_word(&entry->word) & TAG_MASK) == tag ? entry : NULL;
}

/* Note that a port has had a packet with these TCP flags. `side` is CLIENT_CLOSED or SERVER_CLOSED. */
static __always_inline void touch_container_port(struct container_port *entry, __u64 tag, __u8 flags,
                                                 const __u64 side) {
    __u64 word = read_word(&entry->word), closed = flags & TCP_SYN ? 0 : word & BOTH_CLOSED;
    __u32 now = bpf_jiffies64();

    /* A client may ignore a reset, so only its own counts. */
    closed |= flags & TCP_RST && side == CLIENT_CLOSED ? BOTH_CLOSED : flags & TCP_FIN ? side : 0;
    if ((word & TAG_MASK) == tag && (closed != (word & BOTH_CLOSED) || word_age(word, now) >= JIFFIES_PER_S / 2))
        __sync_val_compare_and_swap(&entry->word, word, tag | closed | now);
}

/* Return how long an entry has been unused. */
static __always_inline __u32 container_idle_time(__u64 word) {
    return word ? word_age(word, bpf_jiffies64()) : ~0U;
}

/* These are the arguments of has_own_flow_at(). */
struct own_flow {
    __be16 port;
    __u16 listener;
    __u8 version, protocol, zero[2];
};

/* Return true if the listener with this number has a live flow from this machine's private address and this port. */
long has_own_flow_at(struct own_flow *flow) {
    if (!flow)
        return false;

    struct named_search search = {own_address(flow->version), flow->port, flow->listener};
    __u16 listener = flow->listener;
    struct flow_match match;

    if (SPLICING && listener_at(listener)->splicing & READS_NAMES)
        listener = CALL(find_named_listener, &search) ?: listener;
    return find_flow(&search.client, flow->port, listener, &match) &&
           !is_expired(match.word, flow->protocol, listener, bpf_jiffies64());
}

/* Call has_own_flow_at() for a listener, and for the previous one that keeps its older flows. */
static __always_inline bool has_own_flow(struct own_flow *flow) {
    if (CALL(has_own_flow_at, flow))
        return true;
    flow->listener = listener_at(flow->listener)->earlier;
    return flow->listener != NO_LISTENER && CALL(has_own_flow_at, flow);
}

/* Return true if the client of a port's entry may still need it. `word` was read from the entry. */
static __always_inline bool is_container_port_busy(const struct container_port *entry, __u64 word, __u16 port) {
    __u8 protocol = (word & TAG_MASK) >> 32;
    struct own_flow flow = {bpf_htons(port), entry->listener, is_mapped(&entry->client) ? 4 : 6, protocol};

    return word && (container_idle_time(word) < (protocol == IPPROTO_TCP ? KEEP_TCP_PORT : KEEP_UDP_PORT) ||
                    ((word & BOTH_CLOSED) != BOTH_CLOSED && has_own_flow(&flow)));
}

/* Return true if a service or a server listens at `meta->nat_port`, or a UDP client of the host has chosen it. */
long is_port_of_host(struct packet_meta *meta) {
    if (!meta)
        return true;

    struct packet_meta reply = {.destination_port = meta->nat_port, .flow_protocol = meta->protocol};

    reply.destination = own_address(meta->version);

    __u64 request = udp_request_key(&reply.destination, meta->nat_port, meta->listener);

    return CALL(find_listener, &reply) != NO_LISTENER ||
           is_endpoint(&reply.destination, meta->nat_port, meta->protocol) || hairpin_notes.lookup(&request);
}

/* Return true if a new client of the packet's listener may get the port `meta->nat_port`. */
long is_container_port_free(struct packet_meta *meta) {
    if (!meta)
        return false;

    __u32 port = bpf_ntohs(meta->nat_port);
    struct container_port *entry = container_ports.lookup(&port);

    if (!entry || (__u16)(port - UPLINK->machine_ports.first) < UPLINK->machine_ports.count ||
        is_container_port_busy(entry, read_word(&entry->word), port))
        return false;

    /* A standby may still have a copy of a closed flow, but that cannot be the host's (collides_with_container). */
    if (can_open_flow(meta) &&
        (entry->word & TAG_MASK) == service_tag(&meta->destination, meta->destination_port, meta->protocol))
        return true;

    struct own_flow flow = {meta->nat_port, meta->listener, meta->version, meta->protocol};

    return !CALL(is_port_of_host, meta) && !has_own_flow(&flow);
}

/* Return the candidate with this number, for a client with this hash. */
static __always_inline __u32 container_candidate(__u32 hash, __u32 probe) {
    return PORT_LOW + probe * CONTAINER_STRIPE + ((hash_mix(hash + probe) >> 32) * CONTAINER_STRIPE >> 32);
}

/* Return the hash from which a client's candidates follow. It is the same for every start of gale-lb. */
static __always_inline __u32 container_hash(const struct packet_meta *meta) {
    return hash_flow(&meta->source, &meta->destination, meta->source_port, meta->destination_port, meta->flow_protocol,
                     6);
}

/* Return the port that a container's client already has, or 0. */
long find_container_port(struct call call) {
    const struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;

    if (!meta)
        return 0;

    __u64 tag = service_tag(&meta->destination, meta->destination_port, meta->flow_protocol);
    __u32 hash = container_hash(meta), ifindex = skb->ifindex;

#pragma unroll
    for (__u32 probe = 0; probe < CONTAINER_PROBES; probe++) {
        __u32 port = container_candidate(hash, probe);
        struct container_port *entry = container_port_at(port, tag);

        if (entry && entry->client_port == meta->source_port && entry->ifindex == ifindex &&
            address_equal(&entry->client, &meta->source))
            return port;
    }
    return 0;
}

/* Give a container's client the free candidate that has been unused for longest, and return it. Return 0 if none is. */
long claim_container_port(struct call call) {
    const struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return 0;

    __u32 hash = container_hash(meta), now = bpf_jiffies64();
    __u64 best = 0; /* This has the idle time in its upper half, and the port in its lower half. */

#pragma unroll
    for (__u32 probe = 0; probe < CONTAINER_PROBES; probe++) {
        __u32 port = container_candidate(hash, probe);
        struct container_port *entry = container_ports.lookup(&port);
        __u64 word = entry ? read_word(&entry->word) : 0;
        __u64 rank = unknown_to_verifier((__u64)container_idle_time(word) << 32 | port);

        meta->nat_port = bpf_htons(port);
        if (rank >> 32 > best >> 32 && CALL(is_container_port_free, meta))
            best = rank;
    }

    __u32 port = best;
    struct container_port *entry = container_ports.lookup(&port);
    __u64 word = entry ? read_word(&entry->word) : 0, locked = 1ULL << 32 | now;

    /* No service has the tag of `locked`, so the entry matches no packet while it is written. Another CPU may have
     * taken it meanwhile. */
    if (!best || !entry || container_idle_time(word) < KEEP_TCP_PORT ||
        __sync_val_compare_and_swap(&entry->word, word, locked) != word)
        return 0;
    entry->client = meta->source;
    entry->client_port = meta->source_port;
    entry->ifindex = skb->ifindex;
    entry->listener = meta->listener;
    __sync_val_compare_and_swap(&entry->word, locked,
                                service_tag(&meta->destination, meta->destination_port, meta->protocol) | now);
    return port;
}

/* Check a guest, whose port is `meta->nat_port`, against the bans and access lists. Return UNDECIDED if it is served.
 */
enum verdict check_guest(struct packet_meta *meta) {
    enum verdict verdict = meta ? check_source(meta) : DENIED;

    if (!meta || verdict != UNDECIDED || !SPLICING || !(listener_at(meta->listener)->splicing & OWN_LIST))
        return verdict;

    struct named_search search = {own_address(meta->version), meta->nat_port, meta->listener};
    __u16 listener = CALL(find_named_listener, &search) ?: meta->listener;
    struct flow_match match;

    if (!find_flow(&search.client, meta->nat_port, listener, &match) || match.word & ENDED)
        return UNDECIDED;
    return allowed_by_list(&meta->source, listener_at(listener), meta->version) ? UNDECIDED : DENIED;
}

/* Give a packet CHECKED_TTL. */
long mark_as_checked(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct iphdr *ip = FRAME(skb) + ETH_HLEN;
    __u8 ttl = CHECKED_TTL;

    if (!meta || (void *)(ip + 1) > FRAME_END(skb))
        return 0;
    meta->ttl = ttl;
    if (meta->version == 6)
        return bpf_skb_store_bytes(skb, ETH_HLEN + __builtin_offsetof(struct ipv6hdr, hop_limit), &ttl, sizeof(ttl),
                                   BPF_F_RECOMPUTE_CSUM);
    ip->check = csum_apply(ip->check, csum_change16(bpf_htons(ip->ttl << 8), bpf_htons(ttl << 8)));
    ip->ttl = ttl;
    return 0;
}

/*
 * Give the metadata of a container's packet this machine's address and the client's port. Return UNDECIDED if that has
 * worked. A packet that cannot open a flow is left to the kernel, which may have its connection, and otherwise resets
 * it. A transit client's segment gets a port without a flow instead, so that the holder resets it.
 */
enum verdict masquerade(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return NO_PORT;

    __u16 port = CALL_ON(find_container_port, skb, meta);

    meta->nat_port = bpf_htons(port);

    enum verdict refusal = skb->ifindex == LOOPBACK_IFINDEX ? UNDECIDED : CALL(check_guest, meta);

    if (refusal != UNDECIDED) /* The kernel resets a connection that was open when its guest lost access. */
        return port && (meta->tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) == TCP_ACK ? NO_FLOW : refusal;
    if (!port && !can_open_flow(meta) && (skb->ifindex != LOOPBACK_IFINDEX || meta->protocol != IPPROTO_TCP))
        return NO_FLOW;
    if (!port && !(port = CALL_ON(claim_container_port, skb, meta)))
        return NO_PORT;

    __u64 tag = service_tag(&meta->destination, meta->destination_port, meta->flow_protocol);
    struct container_port *entry = container_port_at(port, tag);

    if (!entry)
        return NO_PORT;
    if (can_open_flow(meta) && entry->listener != meta->listener)
        entry->listener = meta->listener; /* The service has changed since this client last used the port. */
    touch_container_port(entry, tag, meta->tcp_flags, CLIENT_CLOSED);
    meta->source = own_address(meta->version);
    meta->source_port = bpf_htons(port);
    return UNDECIDED;
}

/*
 * Return true if a program of the host sends from a port that a container is using for the same service. It would
 * otherwise join the container's flow. An entry that is no longer needed is removed instead.
 */
long collides_with_container(struct packet_meta *meta) {
    if (!meta)
        return false;

    __u32 port = bpf_ntohs(meta->source_port);
    struct container_port *entry =
        container_port_at(port, service_tag(&meta->destination, meta->destination_port, meta->flow_protocol));
    __u64 word = entry ? read_word(&entry->word) : 0;

    return entry &&
           (is_container_port_busy(entry, word, port) || __sync_val_compare_and_swap(&entry->word, word, 0) != word);
}

/* Send a service's packet for this machine's address on to the container that it is for, or return NO_ACTION. */
long to_container(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta || !is_own_address(&meta->destination, meta->version))
        return NO_ACTION;

    __u64 tag = service_tag(&meta->source, meta->source_port, meta->flow_protocol);
    struct container_port *entry = container_port_at(bpf_ntohs(meta->destination_port), tag);

    if (!entry)
        return NO_ACTION;
    touch_container_port(entry, tag, meta->tcp_flags, SERVER_CLOSED);
    meta->destination = entry->client;
    meta->destination_port = entry->client_port;

    __u32 ifindex = entry->ifindex;

    CALL_ON(rewrite_hairpin, skb, meta);
    return ifindex == LOOPBACK_IFINDEX ? to_transit(skb) : redirect_neigh(ifindex, NULL, 0, 0);
}
#endif
