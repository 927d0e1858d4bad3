// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4: the member for a new flow, where that may be another than its slot's owner.
 *
 * Further slots are drawn by the flow's hash. So members come up in proportion to their weights, backups and draining
 * nodes never do, and with client affinity all flows of a client draw alike. The first member that can take the flow
 * gets it. With least_connections it is the least loaded one of a whole round of draws.
 */

#define DRAWS 16  /* in a round */
#define ROUNDS 64 /* they miss a last member with 1 % of the slots for one flow in 30,000 */
#define SEEN_MEMBERS 8

struct selection {
    __u64 flow; /* flow_hash() */
    struct attempts attempts;
    __u32 random, now;
    __u32 open, slots; /* of `best` */
    __u16 listener, version;
    __u16 drawn, best;
    __u16 seen[SEEN_MEMBERS]; /* by the low bits of their numbers: few members come up again and again */
};

static __always_inline struct member member_of(__u16 number, const struct node *node, const struct listener *listener,
                                               __u8 version) {
    return (struct member){number, target_port_of(node, listener), node->birth, version};
}

static __always_inline bool is_ejected(struct member member, __u32 now) {
    const struct outlier *outlier = outliers.lookup(&member);

    return outlier && outlier->ejected && now + JIFFIES_PER_S - outlier->since < JIFFIES_PER_S + EJECTION_TIME;
}

static __always_inline struct connection_count *connection_count_of(const struct listener *listener, __u16 node) {
    __u32 key = CONNECTION_COUNT_KEY(listener->service, node);

    return listener->options & LEAST_CONNECTIONS ? connection_counts.lookup(&key) : NULL;
}

/* The drawn member becomes the best one, if it can take the flow and is better. */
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

    const struct connection_count *connections = connection_count_of(listener, number);
    __u64 open = connections ? connections->open : 0, slots = connections ? connections->slots : 0;

    if (!selection->best || open * selection->slots < selection->open * slots) {
        selection->best = number;
        selection->open = open;
        selection->slots = slots;
    }
    return 0;
}

long draw_members(struct selection *selection) {
    if (!selection)
        return 0;

    __u32 service = listener_at(selection->listener)->service, *table = active.lookup(&service);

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

/* Behind start_selection(). NO_OWNER: no member can take the flow. */
static __always_inline __u16 best_member(struct selection *selection) {
    if (selection->drawn == NO_OWNER)
        return NO_OWNER;
    CALL(consider_member, selection);
    if (listener_at(selection->listener)->options & LEAST_CONNECTIONS)
        CALL(draw_members, selection);
    for (int round = 0; round < ROUNDS && !selection->best; round++)
        CALL(draw_members, selection);
    return selection->best;
}

/* `choosing` has listener and version. The slot's owner is drawn first. */
static __always_inline void start_selection(struct selection *selection, const union address *client,
                                            __be16 client_port) {
    const struct listener *listener = listener_at(selection->listener);
    struct slot slot;

    if (find_slot(listener, client, client_port, selection->version, &slot, false)) {
        selection->drawn = slot.owner & ~MOVED;
        selection->random = listener->affinity ? hash_client(client) : slot.hash;
    }
    selection->now = bpf_jiffies64();
    selection->flow = flow_hash(client, client_port, selection->listener);
}

static __always_inline void load_attempts(struct selection *selection) {
    __u64 flow = selection->flow;
    const struct attempts *previous_attempts = attempts.lookup(&flow);

    if (previous_attempts && selection->now - previous_attempts->last < RETRY_MEMORY)
        selection->attempts = *previous_attempts;
}

/* For a packet that opens a flow. NO_OWNER: the slot decides. */
long select_member(struct packet_meta *meta) {
    if (!meta)
        return NO_OWNER;

    const struct listener *listener = listener_at(meta->listener);
    struct selection selection = {.listener = meta->listener, .version = meta->version};

    if (listener->protocol != IPPROTO_TCP && !(listener->options & LEAST_CONNECTIONS))
        return NO_OWNER;
    start_selection(&selection, &meta->source, meta->source_port);

    __u32 *suspect = suspect_since(selection.drawn);
    const struct node *owner = node_at(selection.drawn);

    if (!DRY_RUN && *suspect && selection.now + JIFFIES_PER_S - *suspect > JIFFIES_PER_S + RETRY_MEMORY)
        *suspect = 0;
    if (*suspect || listener->options & LEAST_CONNECTIONS)
        load_attempts(&selection);
    else if (owner && hop_to(owner, meta->version)->link != NO_LINK)
        return NO_OWNER;

    __u16 best = best_member(&selection);
    struct connection_count *connections = DRY_RUN ? NULL : connection_count_of(listener, best);

    if (connections)
        __sync_fetch_and_add(&connections->open, 1);
    return best;
}

#ifndef WITH_EXPLAIN
#define COUNTED_PER_RUN 256

/* A handshake counts for a short while only, so forged SYNs weigh little. */
long count_flow(struct return_path *path) {
    if (!path)
        return 0;

    __u64 word = read_word(&path->word);
    __u32 now = bpf_jiffies64();
    struct connection_count *connections = connection_count_of(listener_at(path->listener), path->number);
    bool stuck = path->protocol == IPPROTO_TCP && !(word & ESTABLISHED) && word_age(word, now) >= EVICT_OPENING_AFTER;
    struct flow_match match;

    if (connections && !stuck && !is_expired(word, path->protocol, now) &&
        find_flow(&path->client, path->client_port, path->listener, &match) && match.node == path->number &&
        match.source_port == path->source_port && node_of(&match))
        connections->counted++;
    return 0;
}

/* Attached nowhere: gale-lb runs it many times in a row, on a frame that has the next place of `returns`. */
int gale_count_flows(struct __sk_buff *skb) {
    __u32 *next = FRAME(skb) + ETH_HLEN;

    if ((void *)(next + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;

    __u32 first = *next;

    *next = first + COUNTED_PER_RUN;
    for (__u32 step = 0; step < COUNTED_PER_RUN; step++) {
        __u32 index = first + step;
        struct return_path *path = returns.lookup(&index);

        if (!path)
            break;
        if ((path->word & (USED | ENDED)) == USED)
            CALL(count_flow, path);
    }
    return TC_ACT_OK;
}
#endif
