// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file opens l4 flows. For a client's packet that has no flow, it decides whether the packet may open one, chooses
 * the node, allocates a SNAT port, and inserts the flow into both tables. nat_open() runs these steps for the full
 * path, and nat_fast.c reuses some of them.
 *
 * A step that succeeds returns UNDECIDED, which means "go on with the next step". Any other result ends the packet.
 *
 * A flow is normally OPENED by its first packet. It is DERIVED if it is picked up in mid-stream after a failover,
 * because another load balancer had opened it (floating.c).
 */

/* Return true if both the node and the load balancer have an address of this IP version. */
static __always_inline bool can_reach_over(const struct node *node, const int version) {
    return has_address(node, version) && (version == 4 || HAS_SOURCE6);
}

/* Return true while a start is converting the flow tables. A flow that seems to be missing may then still arrive. */
static __always_inline bool taking_over(__u32 now) {
    __u32 zero = 0;
    __u32 *until = takeover.lookup(&zero);

    return until && *until && (__s32)(*until - now) > 0;
}

/*
 * Describe what a derived flow knows of its connection. It stores the segment's acknowledgement number in `isn`,
 * because this load balancer has not seen the SYN/ACK (floating.c).
 */
static __always_inline void describe_derived_flow(struct new_flow *new_flow, const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;

    new_flow->flags = packet->tcp_flags & TCP_FIN ? CLIENT_FIN : 0;
    if ((void *)(tcp + 1) > packet->end)
        return;
    new_flow->path.isn = tcp->ack_seq;
    new_flow->expected = (struct sequences){bpf_ntohl(tcp->seq), bpf_ntohl(tcp->ack_seq)};
}

/* Return true if a floating address has arrived so recently that its previous holder may still send its flows. */
static __always_inline bool may_still_arrive(__u32 floating) {
#if WITH_FLOATING
    const struct lease *lease = lease_of(floating);

    return lease && bpf_ktime_get_ns() - lease->since < LEASE_GRACE;
#else
    return false;
#endif
}

/*
 * Decide whether a packet may open a flow. If the result is OPENED or DERIVED, it may, and its SNAT address is in the
 * metadata. Any other result is the packet's verdict.
 */
long nat_admit(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return MALFORMED;

    const struct listener *listener = listener_at(meta->listener);
    struct packet packet;
    enum verdict verdict = OPENED;
    __u32 source = 0;

    if (!load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;
    if (!opens_flow(&packet) && packet.verdict == NO_FLOW && taking_over(bpf_jiffies64()))
        return TAKING_OVER;

    __u64 sender = mac_number(packet.eth->h_source);

    if (listener->floating)
        verdict = admit_floating(&packet, listener->floating, &source, packet.version);
    if (verdict == DERIVED && listener->splicing) /* The translation of a spliced flow cannot be derived. */
        verdict = may_still_arrive(listener->floating) ? FLOW_AWAITED : OPENED;
    if (verdict == TO_HOLDER)
        add_trailer(ctx, meta, sender);
    meta->nat_source = source;
    return verdict == OPENED && !opens_flow(&packet) ? packet.verdict : verdict;
}

/* Return this CPU's scratch space for the flow that is being opened. */
static __always_inline struct new_flow *current_new_flow(void) {
    struct scratch *scratch = this_scratch();

    return scratch ? &scratch->new_flow : NULL;
}

/* Return this CPU's state. */
static __always_inline struct cpu_state *this_cpu_state(void) {
    __u32 zero = 0;

    return cpu_state.lookup(&zero);
}

/*
 * Fill in a new flow, except for its return route. Its first choice for the SNAT port is the client's own port.
 * `routed` is the result of routed_source().
 */
static __always_inline void describe_flow(struct new_flow *new_flow, const struct packet_meta *meta,
                                          const struct listener *listener, const struct node *node,
                                          const union address *routed, const int version) {
    union address address = node_address(node, version), source = snat_address(listener, routed, version);
    struct return_path *path = &new_flow->path;

    __builtin_memset(new_flow, 0, sizeof(*new_flow));
    new_flow->now = bpf_jiffies64();
    new_flow->generation = node->birth;
    /* In a return path, `node` is a hash of the two addresses, and `number` is what identifies the node. */
    path->node = path_fingerprint(&address, &source, version);
    path->node_port = target_port_of(node, listener);
    path->protocol = meta->protocol;
    new_flow->base = return_base(path->node, path->node_port, path->protocol);
    path->number = meta->node;
    path->client = meta->source;
    path->source_port = path->client_port = meta->source_port;
    path->listener = meta->listener;
#if WITH_ROUTED
    path->source = meta->nat_source;
#endif
}

/*
 * Choose the node for a new flow, and describe the flow in current_new_flow(), except for its final port. Return
 * UNDECIDED if the packet can reach that node.
 */
long nat_choose(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return MALFORMED;

    const struct listener *listener = listener_at(meta->listener);

    __u32 number, version = meta->version, source_number = meta->nat_source;
    const struct node *node = choose_node(listener, &meta->source, meta->source_port, version, &number, DRY_RUN);

    /* `meta->node` is NO_OWNER unless select_member() has chosen a node, which then replaces the slot's owner. */
    if (meta->node != NO_OWNER && meta->node != number) {
        node = node_at(number = meta->node);
        if (DRY_RUN)
            explain_other_node(number);
    }
    if (!node)
        return NO_NODE;
    if (!can_reach_over(node, version))
        return NO_ADDRESS6;
    meta->node = number;

    const union address *routed = routed_source(&source_number, version);
    struct new_flow *new_flow = current_new_flow();
    struct packet packet;

    if (!new_flow || !load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;

    enum verdict failure = WITH_ROUTED && !routed ? NOT_HELD : check_hop(&packet, hop_to(node, version), version);

    if (failure != UNDECIDED)
        return finish_send(failure, &packet, meta);

    describe_flow(new_flow, meta, listener, node, routed, version);
    if (WITH_FLOATING && packet.verdict == DERIVED)
        describe_derived_flow(new_flow, &packet);
    learn_return_route(&new_flow->path, &packet);
    return UNDECIDED;
}

/* Return the entry of `returns` for the port that a new flow is trying. */
static __always_inline struct return_path *return_entry_of(const struct new_flow *new_flow) {
    __u32 index = return_index(new_flow->base, new_flow->path.source_port);

    return returns.lookup(&index);
}

/*
 * Try the new flow's current port. If its entry is free or reusable, lock it and return true. Otherwise remember the
 * entry if it is the best candidate for eviction so far.
 */
long try_port(struct new_flow *new_flow) {
    struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;

    if (!path)
        return false;

    __u64 word = read_word(&path->word), rank = rank_of_path(path, &new_flow->path, word, new_flow->now);
    bool taken = rank >= RANK(REUSABLE) && (DRY_RUN || lock_entry(&path->word, word));

    if (taken || (rank > new_flow->rank && rank < RANK(REUSABLE))) {
        new_flow->word = word;
        new_flow->rank = rank;
        new_flow->port = new_flow->path.source_port;
    }
    return taken;
}

/*
 * Allocate a SNAT port, and lock its entry of `returns`. The client's own port is tried first, and then pseudo-random
 * ones. If none is free or reusable, the entry with the highest eviction rank is taken. Return UNDECIDED on success.
 */
static __always_inline enum verdict find_port(struct new_flow *new_flow) {
    struct return_path *wanted = &new_flow->path;
    __u32 random, now = new_flow->now;

    if (likely(CALL(try_port, new_flow)))
        return UNDECIDED;

    struct cpu_state *cpu = this_cpu_state();

    if (!cpu)
        return NO_ROOM;

    __u32 failed_searches = now - cpu->last_failure < JIFFIES_PER_S ? cpu->failed_searches : 0;

    /* With floating addresses, all load balancers try the same ports, because another may have to derive the flow. */
    if (WITH_FLOATING)
        random = port_hash(&wanted->client, wanted->client_port, wanted->node_port);
    else
        random = now ^ flow_hash(&wanted->client, wanted->client_port, wanted->listener) >> 32;
#pragma unroll
    for (int probe = 1; probe < PORT_PROBES; probe++) {
        random = next_random(random);
        wanted->source_port = random_port(random);
        if (CALL(try_port, new_flow)) {
            if (!DRY_RUN)
                cpu->failed_searches = failed_searches / 2;
            return UNDECIDED;
        }
        /*
         * Give up early if recent searches have failed (snat_port.h): at every PORT_PROBES_FLOOD-th probe if a
         * half-open flow can be evicted, and at PORT_PROBES_CROWDED in any case.
         */
        if (probe % PORT_PROBES_FLOOD == 0 && probe <= PORT_PROBES_CROWDED && failed_searches >= CROWDED_AFTER &&
            (probe == PORT_PROBES_CROWDED || new_flow->rank >= RANK(HALF_OPEN)))
            break;
        if (WITH_FLOATING && probe == PORT_PROBES_SHARED)
            random ^= now; /* From here on, a client that tries again gets other ports. */
    }
    if (!DRY_RUN) {
        cpu->failed_searches = failed_searches + 1;
        cpu->last_failure = now;
    }
    wanted->source_port = new_flow->port;

    struct return_path *best = return_entry_of(new_flow);

    if (!new_flow->rank || !best)
        return NO_PORT;
    return DRY_RUN || lock_entry(&best->word, new_flow->word) ? UNDECIDED : NO_ROOM;
}

/*
 * Return true if a flow's entry in `flows` may remain when its port goes to another flow. That is safe if the flow has
 * expired and is not open, because track_flow() then checks the return path before any packet is forwarded. Finding the
 * entry in order to remove it would take as long as the rest of opening a flow.
 */
static __always_inline bool may_leave_stale_entry(const struct return_path *path, __u64 word, __u32 now) {
    return (word & ENDED || !(word & ESTABLISHED)) && is_expired(word, path->protocol, path->listener, now);
}

/* This is insert_flow() as a global function, for a new flow. */
long insert_new_flow(struct new_flow *new_flow) {
    return new_flow && insert_flow(&new_flow->path, new_flow->generation, new_flow->now, DRY_RUN);
}

/* Allocate a port for a new flow, and insert the flow into both tables. Return UNDECIDED on success. */
long insert_both(struct new_flow *new_flow) {
    enum verdict failure = new_flow ? find_port(new_flow) : NO_ROOM;

    if (failure != UNDECIDED)
        return failure;

    struct return_path *path = return_entry_of(new_flow);

    if (!path)
        return NO_PORT;
    if (!DRY_RUN) {
        if (new_flow->word & USED && !may_leave_stale_entry(path, new_flow->word, new_flow->now))
            CALL(delete_flow, path);
        __builtin_memcpy(path, &new_flow->path, __builtin_offsetof(struct return_path, word));
    }

    struct sequences *expected = !DRY_RUN && is_unconfirmed_derived(path, new_flow->flags) ? sequences_of(path) : NULL;

    if (expected)
        *expected = new_flow->expected;

    bool entered = CALL(insert_new_flow, new_flow);

    if (!DRY_RUN)
        unlock_entry(&path->word, entered ? make_word(new_flow->now, new_flow->generation, USED | new_flow->flags) : 0);
    else if (entered)
        explain_flow(new_flow->path.number, new_flow->port, 0);
    return entered ? UNDECIDED : NO_ROOM;
}

/* Insert current_new_flow(). If the result is UNDECIDED, its SNAT port is in the metadata. */
static __always_inline enum verdict nat_insert(struct packet_meta *meta) {
    struct new_flow *new_flow = current_new_flow();

    if (!new_flow)
        return NO_ROOM;

    enum verdict failure = CALL(insert_both, new_flow);

    meta->nat_port = new_flow->port;
    return failure;
}

/*
 * Open a flow on the full path. On entry, `meta->verdict` says why the packet has no flow. If the result is UNDECIDED,
 * it has one now, and `meta->verdict` is OPENED or DERIVED.
 */
static __always_inline enum verdict nat_open(struct xdp_md *ctx, struct packet_meta *meta) {
    enum verdict verdict = !WITH_FLOATING && can_open_flow(meta) ? OPENED : CALL_ON(nat_admit, ctx, meta);

    if (verdict != OPENED && verdict != DERIVED)
        return verdict;
    if (SPLICING && listener_at(meta->listener)->splicing & (NAMED | READS_NAMES) && !is_own_syn(meta))
        return SPLICE_AWAITED; /* The SYN's old flow has just been deleted, so the next one gets a cookie. */
    meta->verdict = verdict;
    meta->node = verdict == OPENED ? CALL(select_member, meta) : NO_OWNER;
    verdict = CALL_ON(nat_choose, ctx, meta);
    if (verdict == UNDECIDED)
        verdict = nat_insert(meta);
    return verdict == UNDECIDED && is_own_syn(meta) && !CALL(mark_spliced, meta) ? NO_ROOM : verdict;
}
