// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* Mode l4: a client's packet that has no flow. May it open one, to which node, and from which port? */

/* Both ends of a node's way have an address of this version. */
static __always_inline bool both_have(const struct node *node, const int version) {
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
    struct facts *facts = call.values;

    if (!facts)
        return MALFORMED;

    const struct listener *listener = listener_at(facts->listener);
    struct packet packet;
    enum verdict verdict = OPENED;
    __u32 source = 0;

    if (!resume(&packet, facts, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;
    if (!opens(&packet) && packet.verdict == NO_FLOW && taking_over(bpf_jiffies64()))
        return TAKING_OVER;

    __u64 sender = mac_number(packet.eth->h_source);

    if (listener->floating)
        verdict = begin_floating(&packet, listener->floating, &source, packet.version);
    if (verdict == TO_HOLDER)
        add_trailer(ctx, facts, sender);
    facts->nat_source = source;
    return verdict == OPENED && !opens(&packet) ? packet.verdict : verdict;
}

static __always_inline struct opening *the_opening(void) {
    __u32 place = DRY;

    return new_path.lookup(&place);
}

static __always_inline struct recent *recent_here(void) {
    __u32 zero = 0;

    return recent.lookup(&zero);
}

/* All but the way to the client. The flow asks for its client's port. `from`: of source_at(). */
static __always_inline void describe_flow(struct opening *opening, const struct facts *facts,
                                          const struct listener *listener, const struct node *node,
                                          const union address *from, const int version) {
    union address address = node_address(node, version), source = source_of(listener, from, version);
    struct return_path *path = &opening->path;

    __builtin_memset(opening, 0, sizeof(*opening));
    opening->now = bpf_jiffies64();
    opening->birth = node->birth;
    path->node = path_print(&address, &source, version);
    path->node_port = port_on(node, listener);
    path->protocol = facts->protocol;
    opening->base = return_base(path->node, path->node_port, path->protocol);
    path->number = facts->node;
    path->client = facts->source;
    path->source_port = path->client_port = facts->source_port;
    path->listener = facts->listener;
#if WITH_ROUTED
    path->source = facts->nat_source;
#endif
}

/* Chooses the node, and describes the flow in the_opening(), all but its port. UNDECIDED if the packet can get there.
 */
long nat_choose(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;

    if (!facts)
        return MALFORMED;

    const struct listener *listener = listener_at(facts->listener);

    __u32 number, version = facts->version, source_number = facts->nat_source;
    const struct node *node = choose_node(listener, &facts->source, facts->source_port, version, &number, DRY);

    if (facts->node != NO_OWNER && facts->node != number) {
        node = node_at(number = facts->node);
        if (DRY)
            explain_detour(number);
    }
    if (!node)
        return NO_NODE;
    if (!both_have(node, version))
        return NO_ADDRESS6;
    facts->node = number;

    const union address *from = source_at(&source_number, version);
    struct opening *opening = the_opening();
    struct packet packet;

    if (!opening || !resume(&packet, facts, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return MALFORMED;

    enum verdict refused = WITH_ROUTED && !from ? NOT_HELD : check_hop(&packet, hop_to(node, version), version);

    if (refused != UNDECIDED)
        return sent(refused, &packet, facts);

    describe_flow(opening, facts, listener, node, from, version);
    if (WITH_FLOATING && packet.verdict == DERIVED) {
        opening->shown = packet.tcp_flags & TCP_FIN ? CLIENT_FIN : 0;
        opening->path.isn = acknowledged(&packet);
    }
    remember_way(&opening->path, &packet);
    return UNDECIDED;
}

static __always_inline struct return_path *place_of(const struct opening *opening) {
    __u32 place = return_place(opening->base, opening->path.source_port);

    return returns.lookup(&place);
}

/* Looks at the place of the path's port. True: it is free or has rested, and is locked now. Else it may be the best. */
long try_port(struct opening *opening) {
    struct return_path *path = opening ? place_of(opening) : NULL;

    if (!path)
        return false;

    __u64 word = read_word(&path->word), room = room_of_path(path, &opening->path, word, opening->now);
    bool taken = room >= ROOM(OF_RESTED) && (DRY || lock_entry(&path->word, word));

    if (taken || (room > opening->room && room < ROOM(OF_RESTED))) {
        opening->word = word;
        opening->room = room;
        opening->port = opening->path.source_port;
    }
    return taken;
}

/*
 * Finds a port, and locks its place of `returns`: the client's own if that is to be had, else one by chance. While none
 * is free or has rested, one whose flow is over, or the flow of another node that can best be done without.
 */
static __always_inline enum verdict find_port(struct opening *opening) {
    struct return_path *wanted = &opening->path;
    __u32 chance, now = opening->now;

    if (likely(CALL(try_port, opening)))
        return UNDECIDED;

    struct recent *seen = recent_here();

    if (!seen)
        return NO_ROOM;

    __u32 in_vain = now - seen->searched < JIFFIES_PER_S ? seen->in_vain : 0;

    if (WITH_FLOATING) /* on every load balancer the same: a flow may have to be opened once more at another one */
        chance = port_hash(&wanted->client, wanted->client_port, wanted->node_port);
    else
        chance = now ^ flow_hash(&wanted->client, wanted->client_port, wanted->listener) >> 32;
#pragma unroll
    for (int probe = 1; probe < PORT_PROBES; probe++) {
        chance = chance_next(chance);
        wanted->source_port = port_by_chance(chance);
        if (CALL(try_port, opening)) {
            if (!DRY)
                seen->in_vain = in_vain / 2;
            return UNDECIDED;
        }
        if (probe % PORT_PROBES_FLOOD == 0 && probe <= PORT_PROBES_CROWDED && in_vain >= CROWDED &&
            (probe == PORT_PROBES_CROWDED || opening->room >= ROOM(OF_OPENING)))
            break;
        if (WITH_FLOATING && probe == PORT_PROBES_SHARED)
            chance ^= now; /* so that a client that tries again has other ports */
    }
    if (!DRY) {
        seen->in_vain = in_vain + 1;
        seen->searched = now;
    }
    wanted->source_port = opening->port;

    struct return_path *best = place_of(opening);

    if (!opening->room || !best)
        return NO_PORT;
    return DRY || lock_entry(&best->word, opening->word) ? UNDECIDED : NO_ROOM;
}

/*
 * The flow of a return path is over. Its entry in `flows` may stay when the port goes to another flow, because follow()
 * looks at the return path before anybody sends by it. To find the entry would take as long as the rest of a new flow.
 */
static __always_inline bool stays_behind(__u64 word, __u8 protocol, __u32 now) {
    return (word & ENDED || !(word & ESTABLISHED)) && life_over(word, protocol, now);
}

long enter_opening(struct opening *opening) {
    return opening && enter_flow(&opening->path, opening->birth, opening->now, DRY);
}

/* Enters a flow in both tables. UNDECIDED: its path has its port. */
long enter_both(struct opening *opening) {
    enum verdict refused = opening ? find_port(opening) : NO_ROOM;

    if (refused != UNDECIDED)
        return refused;

    struct return_path *path = place_of(opening);

    if (!path)
        return NO_PORT;
    if (!DRY) {
        if (opening->word & USED && !stays_behind(opening->word, path->protocol, opening->now))
            CALL(forget_flow, path);
        __builtin_memcpy(path, &opening->path, __builtin_offsetof(struct return_path, word));
    }

    bool entered = CALL(enter_opening, opening);

    if (!DRY)
        unlock_entry(&path->word, entered ? word_of(opening->now, opening->birth, USED | opening->shown) : 0);
    else if (entered)
        explain_flow(opening->path.number, opening->port, 0);
    return entered ? UNDECIDED : NO_ROOM;
}

/* The same for the_opening(). UNDECIDED: the facts have its port. */
static __always_inline enum verdict nat_enter(struct facts *facts) {
    struct opening *opening = the_opening();

    if (!opening)
        return NO_ROOM;

    enum verdict refused = CALL(enter_both, opening);

    facts->nat_port = opening->port;
    return refused;
}

/* `facts->verdict`: why the packet has no flow. UNDECIDED: now it has one, and that verdict is OPENED or DERIVED. */
static __always_inline enum verdict nat_open(struct xdp_md *ctx, struct facts *facts) {
    enum verdict verdict = !WITH_FLOATING && may_begin(facts) ? OPENED : CALL_ON(nat_admit, ctx, facts);

    if (verdict != OPENED && verdict != DERIVED)
        return verdict;
    facts->verdict = verdict;
    facts->node = verdict == OPENED ? CALL(choose_member, facts) : NO_OWNER;
    verdict = CALL_ON(nat_choose, ctx, facts);
    return verdict == UNDECIDED ? nat_enter(facts) : verdict;
}
