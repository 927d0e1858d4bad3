// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* Mode l4: a client's packet that has no flow. May it open one, to which node, and from which port? */

/* Both ends of a node's way have an address of this version. */
static __always_inline bool can_reach_over(const struct node *node, const int version) {
    return has_address(node, version) && (version == 4 || HAS_SOURCE6);
}

/* While a start converts the tables, a flow may only seem to be missing. */
static __always_inline bool taking_over(__u32 now) {
    __u32 zero = 0;
    __u32 *until = takeover.lookup(&zero);

    return until && *until && (__s32)(*until - now) > 0;
}

/* What the client of a derived flow has heard of its node up to now (floating.c). */
static __always_inline __be32 acknowledged(const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;

    return (void *)(tcp + 1) <= packet->end ? tcp->ack_seq : 0;
}

/* OPENED or DERIVED if the packet may open a flow, and then the facts have its source. Else its verdict. */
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
    if (verdict == TO_HOLDER)
        add_trailer(ctx, meta, sender);
    meta->nat_source = source;
    return verdict == OPENED && !opens_flow(&packet) ? packet.verdict : verdict;
}

static __always_inline struct new_flow *current_new_flow(void) {
    __u32 index = DRY_RUN;

    return new_flows.lookup(&index);
}

static __always_inline struct cpu_state *this_cpu_state(void) {
    __u32 zero = 0;

    return cpu_state.lookup(&zero);
}

/* All but the way to the client. The flow asks for its client's port. `from`: of routed_source(). */
static __always_inline void describe_flow(struct new_flow *new_flow, const struct packet_meta *meta,
                                          const struct listener *listener, const struct node *node,
                                          const union address *routed, const int version) {
    union address address = node_address(node, version), source = snat_address(listener, routed, version);
    struct return_path *path = &new_flow->path;

    __builtin_memset(new_flow, 0, sizeof(*new_flow));
    new_flow->now = bpf_jiffies64();
    new_flow->generation = node->birth;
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

/* Chooses the node, and describes the flow in current_new_flow(), all but its port. UNDECIDED if the packet can get
 * there.
 */
long nat_choose(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return MALFORMED;

    const struct listener *listener = listener_at(meta->listener);

    __u32 number, version = meta->version, source_number = meta->nat_source;
    const struct node *node = choose_node(listener, &meta->source, meta->source_port, version, &number, DRY_RUN);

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
    if (WITH_FLOATING && packet.verdict == DERIVED) {
        new_flow->flags = packet.tcp_flags & TCP_FIN ? CLIENT_FIN : 0;
        new_flow->path.isn = acknowledged(&packet);
    }
    learn_return_route(&new_flow->path, &packet);
    return UNDECIDED;
}

static __always_inline struct return_path *return_entry_of(const struct new_flow *new_flow) {
    __u32 index = return_index(new_flow->base, new_flow->path.source_port);

    return returns.lookup(&index);
}

/* Looks at the place of the path's port. True: it is free or has rested, and is locked now. Else it may be the best. */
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
 * Finds a port, and locks its place of `returns`: the client's own if that is to be had, else one by chance. While none
 * is free or has rested, one whose flow is over, or the flow of another node that can best be done without.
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

    if (WITH_FLOATING) /* on every load balancer the same: a flow may have to be opened once more at another one */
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
        if (probe % PORT_PROBES_FLOOD == 0 && probe <= PORT_PROBES_CROWDED && failed_searches >= CROWDED_AFTER &&
            (probe == PORT_PROBES_CROWDED || new_flow->rank >= RANK(HALF_OPEN)))
            break;
        if (WITH_FLOATING && probe == PORT_PROBES_SHARED)
            random ^= now; /* so that a client that tries again has other ports */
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
 * The flow of a return path is over. Its entry in `flows` may stay when the port goes to another flow, because follow()
 * looks at the return path before anybody sends by it. To find the entry would take as long as the rest of a new flow.
 */
static __always_inline bool may_leave_stale_entry(__u64 word, __u8 protocol, __u32 now) {
    return (word & ENDED || !(word & ESTABLISHED)) && is_expired(word, protocol, now);
}

long insert_new_flow(struct new_flow *new_flow) {
    return new_flow && insert_flow(&new_flow->path, new_flow->generation, new_flow->now, DRY_RUN);
}

/* Enters a flow in both tables. UNDECIDED: its path has its port. */
long insert_both(struct new_flow *new_flow) {
    enum verdict failure = new_flow ? find_port(new_flow) : NO_ROOM;

    if (failure != UNDECIDED)
        return failure;

    struct return_path *path = return_entry_of(new_flow);

    if (!path)
        return NO_PORT;
    if (!DRY_RUN) {
        if (new_flow->word & USED && !may_leave_stale_entry(new_flow->word, path->protocol, new_flow->now))
            CALL(delete_flow, path);
        __builtin_memcpy(path, &new_flow->path, __builtin_offsetof(struct return_path, word));
    }

    bool entered = CALL(insert_new_flow, new_flow);

    if (!DRY_RUN)
        unlock_entry(&path->word, entered ? make_word(new_flow->now, new_flow->generation, USED | new_flow->flags) : 0);
    else if (entered)
        explain_flow(new_flow->path.number, new_flow->port, 0);
    return entered ? UNDECIDED : NO_ROOM;
}

/* The same for current_new_flow(). UNDECIDED: the facts have its port. */
static __always_inline enum verdict nat_insert(struct packet_meta *meta) {
    struct new_flow *new_flow = current_new_flow();

    if (!new_flow)
        return NO_ROOM;

    enum verdict failure = CALL(insert_both, new_flow);

    meta->nat_port = new_flow->port;
    return failure;
}

/* `facts->verdict`: why the packet has no flow. UNDECIDED: now it has one, and that verdict is OPENED or DERIVED. */
static __always_inline enum verdict nat_open(struct xdp_md *ctx, struct packet_meta *meta) {
    enum verdict verdict = !WITH_FLOATING && can_open_flow(meta) ? OPENED : CALL_ON(nat_admit, ctx, meta);

    if (verdict != OPENED && verdict != DERIVED)
        return verdict;
    meta->verdict = verdict;
    meta->node = verdict == OPENED ? CALL(select_member, meta) : NO_OWNER;
    verdict = CALL_ON(nat_choose, ctx, meta);
    return verdict == UNDECIDED ? nat_insert(meta) : verdict;
}
