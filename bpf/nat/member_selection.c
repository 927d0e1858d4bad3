// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file selects the member for a new l4 flow when that may be another one than the slot's owner: after a failed
 * attempt, when the owner is ejected or has no next hop, with least_connections or round_robin, and
 * when a client with affinity has open flows elsewhere (affinity.c).
 *
 * Candidates are found by drawing further slots pseudo-randomly, seeded with the flow's hash. Members therefore come up
 * in proportion to their weights, backups and draining nodes never do, and with client affinity all flows of a client
 * draw the same sequence. The first member that can take the flow gets it. With least_connections, the least loaded
 * member of a whole round of draws gets it.
 *
 * With round_robin, the first candidates come from the service's round instead. All CPUs share one counter of turns, so
 * no two flows get the same turn. A member that cannot take the flow loses its turn, and the others keep their ratios.
 */

#define SKIPPED_TURNS 16 /* After this many members have lost their turns to one flow, candidates are drawn. */
#define DRAWS 16         /* A round draws this many slots. */
#define ROUNDS 64        /* All rounds miss a last member with 1 % of the slots for one flow in 30,000. */

/* With these options, a new flow need not go to its slot's owner even if all members are healthy. */
#define BALANCING_OPTIONS (LEAST_CONNECTIONS | ROUND_ROBIN)

/* Return the key in `outliers` for a node's part in a listener. */
static __always_inline struct member member_of(__u16 number, const struct node *node, const struct listener *listener,
                                               __u8 version) {
    return (struct member){number, target_port_of(node, listener), node->birth, version};
}

/* Return true if the member is ejected. */
static __always_inline bool is_ejected(struct member member, __u32 now) {
    const struct outlier *outlier = outliers.lookup(&member);

    return outlier && outlier->ejected && ticks_since(outlier->since, now) < EJECTION_TIME;
}

/* Return a member's connection count, or NULL if its service does not use least_connections. */
static __always_inline struct connection_count *connection_count_of(const struct listener *listener, __u16 node) {
    __u64 key = CONNECTION_COUNT_KEY(listener->service, node);

    return listener->options & LEAST_CONNECTIONS ? connection_counts.lookup(&key) : NULL;
}

static __always_inline bool is_candidate_full(const struct selection *selection); /* admission.c defines this. */

/* Make the drawn member the best one, if it can take the flow and has fewer connections for its weight. */
long consider_member(struct selection *selection) {
    const struct node *node = selection ? node_at(selection->drawn) : NULL;

    if (!node || hop_to(node, selection->version)->link == NO_LINK)
        return 0;

    const struct listener *listener = listener_at(selection->listener);
    __u16 number = selection->drawn;

#pragma unroll
    for (int attempt = 0; attempt < RETRIES; attempt++)
        if (selection->attempts.nodes[attempt] == number)
            return 0;
    if (listener->protocol == IPPROTO_TCP && is_suspect(number) &&
        is_ejected(member_of(number, node, listener, selection->version), selection->now))
        return 0;
    if (LIMITING && selection->needs_room && is_candidate_full(selection))
        return 0;

    const struct connection_count *connections = connection_count_of(listener, number);
    __u64 open = connections ? connections->open : 0, slots = connections ? connections->slots : 0;

    if (!selection->best || open * selection->slots < selection->open * slots) {
        selection->best = number;
        selection->open = open;
        selection->slots = slots;
    }
    return 0;
}

/* Draw one round of slots, and consider their owners. */
long draw_members(struct selection *selection) {
    if (!selection)
        return 0;

    __u32 index = nat_table(listener_at(selection->listener), selection->version), *table = active.lookup(&index);

    if (!table)
        return 0;
    for (int draw = 0; draw < DRAWS; draw++) {
        selection->random = next_random(selection->random);

        __u16 number = owner_in(*(volatile __u32 *)table, selection->random >> 16);

        if (selection->seen[number % SEEN_MEMBERS] == number)
            continue;
        selection->seen[number % SEEN_MEMBERS] = selection->drawn = number;
        CALL(consider_member, selection);
    }
    return 0;
}

/* Make the member whose turn it is the candidate, and advance the turn. Return false if the service has no round. */
long take_turn(struct selection *selection) {
    if (!selection)
        return false;

    __u32 index = nat_table(listener_at(selection->listener), selection->version), *table = active.lookup(&index);
    __u64 *taken = GLOBAL_ARRAY(__u64, turns, index);

    if (!table)
        return false;

    __u32 page = *(volatile __u32 *)table >> 16;
    const struct round_page *round = rounds.lookup(&page);

    if (!round)
        return false;

    __u32 turn = (DRY_RUN ? *taken + selection->turns_taken++ : fetch_and_increment(taken)) % round->length;

    page += turn / PAGE_SLOTS;
    round = rounds.lookup(&page);
    if (!round)
        return false;
    selection->drawn = ((const __u16 *)round->members)[turn % PAGE_SLOTS];
    return true;
}

/* Take turns until a member can take the flow. */
static __always_inline void follow_round(struct selection *selection) {
#pragma unroll
    for (int skipped = 0; skipped < SKIPPED_TURNS; skipped++) {
        if (selection->best || !CALL(take_turn, selection))
            break;
        CALL(consider_member, selection);
    }
}

/* Return the selected node after start_selection(), or NO_OWNER if no member can take the flow. */
long best_member(struct selection *selection) {
    if (!selection || selection->drawn == NO_OWNER)
        return NO_OWNER;
    CALL(consider_member, selection);
    if (listener_at(selection->listener)->options & LEAST_CONNECTIONS)
        CALL(draw_members, selection);
    for (int round = 0; round < ROUNDS && !selection->best; round++)
        CALL(draw_members, selection);
    return selection->best;
}

/* Start a selection whose listener and IP version are already set. The slot's owner is the first candidate. */
static __always_inline void start_selection(struct selection *selection, const union address *client,
                                            __be16 client_port) {
    const struct listener *listener = listener_at(selection->listener);
    struct slot slot;

    if (find_slot_in(listener, nat_table(listener, selection->version), client, client_port, selection->version, &slot,
                     false)) {
        selection->drawn = slot.owner & ~MOVED;
        selection->random = listener->affinity ? hash_client(client) : slot.hash;
    }
    selection->now = bpf_jiffies64();
    selection->flow = flow_hash(client, client_port, selection->listener);
}

/* Load the list of the nodes that have recently failed to accept this connection. */
static __always_inline void load_attempts(struct selection *selection) {
    __u64 flow = selection->flow;
    const struct attempts *previous_attempts = attempts.lookup(&flow);

    if (previous_attempts && ticks_since(previous_attempts->last, selection->now) < RETRY_MEMORY)
        selection->attempts = *previous_attempts;
}

/* Select the member that has the client's open flows. Return NO_OWNER if there is none that can take this one. */
long follow_anchors(struct packet_meta *meta) {
    struct selection *selection = meta ? new_selection(meta->listener, meta->version) : NULL;

    if (!selection)
        return NO_OWNER;

    struct affinity_key key = {meta->source, listener_at(meta->listener)->service};
    struct affinity *affinity = affinities.lookup(&key);

    start_selection(selection, &meta->source, meta->source_port);
    if (!affinity || affinity->node == selection->drawn || find_anchor(affinity, &meta->source, true) == ANCHORS)
        return NO_OWNER;
    meta->node = selection->drawn = affinity->node;

    struct connection_count *member = sticky_member_of(ANCHOR_OF(meta));

    if (!member) /* The anchor's port has passed to another service. */
        return NO_OWNER;
    if (!DRY_RUN)
        member->followers++;
    load_attempts(selection);
    CALL(consider_member, selection);
    return selection->best;
}

/* Count a new flow of a member for least_connections, and return the member's number. */
static __always_inline __u16 count_selected(const struct listener *listener, __u16 number) {
    struct connection_count *connections = DRY_RUN ? NULL : connection_count_of(listener, number);

    if (connections)
        __sync_fetch_and_add(&connections->open, 1);
    return number;
}

/* Select the node for a packet that opens a flow. Return NO_OWNER if the slot's owner should get it. */
long select_member(struct packet_meta *meta) {
    if (!meta)
        return NO_OWNER;

    const struct listener *listener = listener_at(meta->listener);
    __u16 anchored = has_affinity(listener) ? CALL(follow_anchors, meta) : NO_OWNER;
    struct selection *selection = new_selection(meta->listener, meta->version);

    if (!selection || (listener->protocol != IPPROTO_TCP && !(listener->options & BALANCING_OPTIONS)) || anchored)
        return anchored;
    start_selection(selection, &meta->source, meta->source_port);

    __u32 *suspect = suspect_since(selection->drawn);
    const struct node *owner = node_at(selection->drawn);

    if (!DRY_RUN && *suspect && ticks_since(*suspect, selection->now) > RETRY_MEMORY)
        *suspect = 0;
    if (*suspect || listener->options & BALANCING_OPTIONS)
        load_attempts(selection);
    else if (owner && hop_to(owner, meta->version)->link != NO_LINK)
        return NO_OWNER;
    if (listener->options & ROUND_ROBIN)
        follow_round(selection);
    return count_selected(listener, CALL(best_member, selection));
}

#ifndef WITH_EXPLAIN
#define COUNTED_PER_RUN 256

/*
 * Add a flow to its member's count if it is still open. A handshake counts only for a short time, so spoofed SYNs have
 * little effect.
 */
long count_flow(struct return_path *path) {
    if (!path)
        return 0;

    __u64 word = read_word(&path->word);
    __u32 now = bpf_jiffies64();
    struct connection_count *connections = connection_count_of(listener_at(path->listener), path->number);
    bool stuck = path->protocol == IPPROTO_TCP && !(word & ESTABLISHED) && word_age(word, now) >= TICKS(3);
    struct flow_match match;

    if (connections && !stuck && !is_expired(word, path->protocol, path->listener, now) &&
        find_flow(&path->client, path->client_port, path->listener, &match) && match.node == path->number &&
        match.source_port == path->source_port && node_of(&match))
        connections->counted++;
    return 0;
}

/* Offer a flow as an anchor if it is established. */
long offer_flow(struct return_path *path) {
    if (!path || !has_affinity(listener_at(path->listener)) || !(path->word & ESTABLISHED) ||
        is_expired(path->word, path->protocol, path->listener, bpf_jiffies64()))
        return 0;
    return CALL(offer_anchor, (&(struct anchor){path->client, path->client_port, path->listener, path->number}));
}

/*
 * Count the open flows in the next part of `returns`. This program is not attached to an interface. gale-lb runs it
 * many times in a row, on a frame that holds the next index. If a 1 follows that, it offers them as anchors instead.
 */
int gale_count_flows(struct __sk_buff *skb) {
    __u32 *next = FRAME(skb) + ETH_HLEN;

    if ((void *)(next + 2) > FRAME_END(skb))
        return TC_ACT_SHOT;

    __u32 first = *next;

    *next = first + COUNTED_PER_RUN;
    for (__u32 step = 0; step < COUNTED_PER_RUN; step++) {
        __u32 index = first + step;
        struct return_path *path = returns.lookup(&index);

        if (!path)
            break;
        if ((path->word & (USED | ENDED)) == USED)
            next[1] ? CALL(offer_flow, path) : CALL(count_flow, path);
    }
    return TC_ACT_OK;
}
#endif
