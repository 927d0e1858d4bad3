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
#define WEIGHED 8

struct choosing {
    __u64 flow; /* flow_hash() */
    struct attempts attempts;
    __u32 chance, now;
    __u32 open, slots; /* of `best` */
    __u16 listener, version;
    __u16 drawn, best;
    __u16 weighed[WEIGHED]; /* by the low bits of their numbers: few members come up again and again */
};

static __always_inline struct member member_of(__u16 number, const struct node *node, const struct listener *listener,
                                               __u8 version) {
    return (struct member){number, port_on(node, listener), node->birth, version};
}

static __always_inline bool is_refusing(struct member member, __u32 now) {
    const struct mark *mark = marks.lookup(&member);

    return mark && mark->refusing && now + JIFFIES_PER_S - mark->since < JIFFIES_PER_S + MARKED_FOR;
}

static __always_inline struct load *load_of(const struct listener *listener, __u16 node) {
    __u32 key = LOAD_KEY(listener->service, node);

    return listener->options & LEAST_CONNECTIONS ? loads.lookup(&key) : NULL;
}

/* The drawn member becomes the best one, if it can take the flow and is better. */
long weigh_member(struct choosing *choosing) {
    const struct node *node = choosing ? node_at(choosing->drawn) : NULL;

    if (!node || hop_to(node, choosing->version)->link == NO_LINK)
        return 0;

    const struct listener *listener = listener_at(choosing->listener);
    __u16 number = choosing->drawn;

#pragma unroll
    for (int attempt = 0; attempt < RETRIES; attempt++)
        if (choosing->attempts.nodes[attempt] == number)
            return 0;
    if (listener->protocol == IPPROTO_TCP && is_doubted(number) &&
        is_refusing(member_of(number, node, listener, choosing->version), choosing->now))
        return 0;

    const struct load *load = load_of(listener, number);
    __u64 open = load ? load->open : 0, slots = load ? load->slots : 0;

    if (!choosing->best || open * choosing->slots < choosing->open * slots) {
        choosing->best = number;
        choosing->open = open;
        choosing->slots = slots;
    }
    return 0;
}

long draw_members(struct choosing *choosing) {
    if (!choosing)
        return 0;

    __u32 service = listener_at(choosing->listener)->service, *word = active.lookup(&service);

    if (!word)
        return 0;
    for (int draw = 0; draw < DRAWS; draw++) {
        choosing->chance = chance_next(choosing->chance);

        __u16 number = owner_in(*(volatile __u32 *)word, choosing->chance >> 16);

        if (choosing->weighed[number % WEIGHED] == number)
            continue;
        choosing->weighed[number % WEIGHED] = choosing->drawn = number;
        CALL(weigh_member, choosing);
    }
    return 0;
}

/* Behind begin_choosing(). NO_OWNER: no member can take the flow. */
static __always_inline __u16 best_member(struct choosing *choosing) {
    if (choosing->drawn == NO_OWNER)
        return NO_OWNER;
    CALL(weigh_member, choosing);
    if (listener_at(choosing->listener)->options & LEAST_CONNECTIONS)
        CALL(draw_members, choosing);
    for (int round = 0; round < ROUNDS && !choosing->best; round++)
        CALL(draw_members, choosing);
    return choosing->best;
}

/* `choosing` has listener and version. The slot's owner is drawn first. */
static __always_inline void begin_choosing(struct choosing *choosing, const union address *client, __be16 client_port) {
    const struct listener *listener = listener_at(choosing->listener);
    struct slot slot;

    if (find_slot(listener, client, client_port, choosing->version, &slot, false)) {
        choosing->drawn = slot.owner & ~MOVED;
        choosing->chance = listener->affinity ? hash_client(client) : slot.hash;
    }
    choosing->now = bpf_jiffies64();
    choosing->flow = flow_hash(client, client_port, choosing->listener);
}

static __always_inline void recall_attempts(struct choosing *choosing) {
    __u64 flow = choosing->flow;
    const struct attempts *known = attempts.lookup(&flow);

    if (known && choosing->now - known->last < RETRYING_FOR)
        choosing->attempts = *known;
}

/* For a packet that opens a flow. NO_OWNER: the slot decides. */
long choose_member(struct facts *facts) {
    if (!facts)
        return NO_OWNER;

    const struct listener *listener = listener_at(facts->listener);
    struct choosing choosing = {.listener = facts->listener, .version = facts->version};

    if (listener->protocol != IPPROTO_TCP && !(listener->options & LEAST_CONNECTIONS))
        return NO_OWNER;
    begin_choosing(&choosing, &facts->source, facts->source_port);

    __u32 *doubt = doubt_of(choosing.drawn);
    const struct node *owner = node_at(choosing.drawn);

    if (!DRY && *doubt && choosing.now + JIFFIES_PER_S - *doubt > JIFFIES_PER_S + RETRYING_FOR)
        *doubt = 0;
    if (*doubt || listener->options & LEAST_CONNECTIONS)
        recall_attempts(&choosing);
    else if (owner && hop_to(owner, facts->version)->link != NO_LINK)
        return NO_OWNER;

    __u16 best = best_member(&choosing);
    struct load *load = DRY ? NULL : load_of(listener, best);

    if (load)
        __sync_fetch_and_add(&load->open, 1);
    return best;
}

#ifndef WITH_EXPLAIN
#define RECOUNTED_A_RUN 256

/* A handshake counts for a short while only, so forged SYNs weigh little. */
long recount_flow(struct return_path *path) {
    if (!path)
        return 0;

    __u64 word = read_word(&path->word);
    __u32 now = bpf_jiffies64();
    struct load *load = load_of(listener_at(path->listener), path->number);
    bool stuck = path->protocol == IPPROTO_TCP && !(word & ESTABLISHED) && word_age(word, now) >= QUIET_PRESSED;
    struct found found;

    if (load && !stuck && !life_over(word, path->protocol, now) &&
        find_flow(&path->client, path->client_port, path->listener, &found) && found.node == path->number &&
        found.source_port == path->source_port && node_of(&found))
        load->counted++;
    return 0;
}

/* Attached nowhere: gale-lb runs it many times in a row, on a frame that has the next place of `returns`. */
int gale_recount(struct __sk_buff *skb) {
    __u32 *next = FRAME(skb) + ETH_HLEN;

    if ((void *)(next + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;

    __u32 first = *next;

    *next = first + RECOUNTED_A_RUN;
    for (__u32 step = 0; step < RECOUNTED_A_RUN; step++) {
        __u32 place = first + step;
        struct return_path *path = returns.lookup(&place);

        if (!path)
            break;
        if ((path->word & (USED | ENDED)) == USED)
            CALL(recount_flow, path);
    }
    return TC_ACT_OK;
}
#endif
