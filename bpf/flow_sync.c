// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Flows of floating addresses, as load balancers tell them to each other (gale/dataplane/flows/sharing.py). So a flow
 * goes on where its address goes: to the same node, from the same port. These programs are attached nowhere: gale-lb
 * runs them on frames of its own, many times in a row, and each run goes on where the last one has ended.
 *
 *     gale_tell    reads `flows`, and writes those of addresses that are held here into the frame
 *     gale_adopt   enters flows from the frame in both tables
 *     gale_expire  ends those of some addresses that their holder has not told lately: they ended while this load
 * balancer was away gale_cookie  adds another load balancer's SYN cookies from the frame to the filter of syn_cookies.c
 *
 * An entry of `flows` remembers what of it has been told: only return paths use ANSWERED and NODE_FIRST.
 */
#if WITH_FLOATING

#define TOLD_ESTABLISHED ANSWERED
#define TOLD_ENDED NODE_FIRST
#define PLACES_A_RUN 128

struct shared_flow {
    union address client;
    __be16 client_port;
    __u16 listener; /* on its way, its number at the load balancer that tells it */
    __u16 node;
    __be16 source_port;
    __be32 node_address; /* a number that went to another node misleads nobody */
    __u8 ended;
    __u8 source;   /* likewise a number of who tells it */
    __u16 variant; /* gale-lb notes here which settings of its listener the flow began with; 0: unknown */

    /* The way to the client (client_routes.c); all zeroes: unknown. Messages carry it apart from the rest. */
    __u8 mac[6];
    __be16 vlan[2];
    __u8 tags;
    __u8 unused[5];
};
_Static_assert(sizeof(struct shared_flow) == 32 + 16, "as in gale/types.py");

/* In the frame, in front of the flows. */
struct sharing {
    __u32 next;  /* tell: place in `flows`; adopt: number of the flow; expire: place in `returns` */
    __u32 count; /* tell: flows in the frame; adopt: flows that found no room; expire: flows that it has ended */
    __u32 all;   /* tell: established flows, whether or not they have been told */
    __u32 quiet; /* expire: for so many jiffies */
};

/* The number of a flow's floating address. `place`: of its source. */
static __always_inline __u32 floating_of(const struct listener *listener, __u32 place) {
#if WITH_ROUTED
    const struct source *source = sources.lookup(&place);

    return source ? source->floating : NOT_FLOATING;
#else
    return listener->floating;
#endif
}

static __always_inline bool is_held(const struct listener *listener, __u32 place) {
    __u32 number = floating_of(listener, place);

    if (number == NOT_FLOATING)
        return false;

    const struct lease *lease = leases.lookup(&number);

    return lease && bpf_ktime_get_ns() < lease->until;
}

/* What is to be told of an entry: its word with that noted, or 0. */
static __always_inline __u64 news_of(__u64 word, __u8 protocol, __u32 now, bool all) {
    __u64 state = (word & ESTABLISHED ? TOLD_ESTABLISHED : 0) | (word & ENDED ? TOLD_ENDED : 0);
    __u64 noted = (word & ~(TOLD_ESTABLISHED | TOLD_ENDED)) | state;

    if (all)
        return word & ENDED || life_over(word & ~ANSWERED, protocol, now) ? 0 : word;
    return noted == word ? 0 : noted;
}

static __always_inline void tell_way(struct shared_flow *told, const struct listener *listener,
                                     const struct node *node) {
    struct found found = {.source_port = told->source_port, .source = told->source};
    __u64 word;
    const struct return_path *path = path_of(&found, &told->client, told->client_port, listener, told->listener,
                                             listener->protocol, node, is_mapped(&told->client) ? 4 : 6, &word);

    if (!path)
        return;
    __builtin_memcpy(told->mac, path->macs, sizeof(told->mac));
    __builtin_memcpy(told->vlan, path->vlan, sizeof(told->vlan));
    told->tags = path->tags & FRAME_TAGS;
}

struct telling {
    struct shared_flow told;
    __u32 place, now;
    __u64 all;
};

/* True if there is something to tell of the flow at this place. */
long tell_flow(struct telling *telling) {
    if (!telling)
        return false;

    __u32 place = telling->place;
    struct flow *flow = flows.lookup(&place);

    if (!flow)
        return false;

    struct shared_flow *told = &telling->told;
    __u64 word = read_word(&flow->word);

    if (!(word & USED) || word & LOCKED)
        return false;

    const struct listener *listener = listener_at(flow->listener);
    __u32 number = flow->node;
    const struct node *node = nodes.lookup(&number);

    if (!listener || !node || node->birth != word_birth(word) || !is_held(listener, FLOW_SOURCE(flow)))
        return false;

    __u64 noted = news_of(word, listener->protocol, telling->now, telling->all);

    if (!noted)
        return false;
    __builtin_memset(told, 0, sizeof(*told));
    told->client.halves[0] = flow->client.halves[0];
    told->client.halves[1] = flow->client.halves[1];
    told->client_port = flow->client_port;
    told->listener = flow->listener;
    told->node = flow->node;
    told->source_port = flow->source_port;
    told->node_address = node->address;
    told->ended = !!(word & ENDED);
    told->source = FLOW_SOURCE(flow);
    if (!told->ended)
        tell_way(told, listener, node);
    if (telling->all)
        return same_version(word, read_word(&flow->word));
    return __sync_val_compare_and_swap(&flow->word, word, noted) == word; /* else it is told next time */
}

int gale_tell(struct __sk_buff *ctx) {
    struct sharing *sharing = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(sharing + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow *first = (struct shared_flow *)(sharing + 1);
    __u32 place = sharing->next;
    struct telling telling = {.now = bpf_jiffies64(), .all = sharing->all};

    for (int step = 0; step < PLACES_A_RUN; step++, place++) {
        struct flow *flow = flows.lookup(&place);

        if (!flow)
            break;
        if (likely(!(flow->word & ESTABLISHED)))
            continue;

        struct shared_flow *told = first + (sharing->count & 127);

        asm volatile("" : "+r"(told)); /* LLVM would compute it again behind the check */
        if ((void *)(told + 1) > end)
            break;
        telling.place = place;
        if (CALL(tell_flow, &telling)) {
            *told = telling.told;
            sharing->count++;
        }
    }
    sharing->next = place;
    return TC_ACT_OK;
}

/* The same flow is here already: only what is new about it is noted. */
static __always_inline bool is_known(struct return_path *path, const struct return_path *told, __u64 word, __u32 now) {
    struct found found;

    if (!(word & USED) || word & (LOCKED | ENDED) || !(word & ESTABLISHED) ||
        !leads_to(path, &told->client, told->client_port, told->listener) ||
        !is_return_path(path, told->node, told->node_port, told->source_port, told->protocol) ||
        !find_flow(&told->client, told->client_port, told->listener, &found) || found.node != told->number ||
        found.source_port != told->source_port)
        return false;
    if (mac_number(told->macs)) {
        __builtin_memcpy(path->macs, told->macs, sizeof(path->macs));
        __builtin_memcpy(path->vlan, told->vlan, sizeof(path->vlan));
        path->tags = told->tags;
    }
    note(&path->word, word, 0, now, JIFFIES_PER_S);
    note(&found.entry->word, found.word, 0, now, JIFFIES_PER_S);
    return true;
}

/*
 * A place has one flow at the load balancer that holds the address. So what is here of the same address is over, though
 * this one was cut off when it ended.
 */
static __always_inline bool is_left_behind(__u16 listener, __u32 source, const struct return_path *told) {
    const struct listener *here = listener_at(listener), *there = listener_at(told->listener);

    return here && there && here->floating == there->floating && source == FLOW_SOURCE(told) && !is_held(here, source);
}

/* The holder's flows fit into a set, so those that were left behind make room: the one that was told longest ago. */
static __always_inline void make_room(const struct return_path *told, __u32 now) {
    __u32 first = flow_place(&told->client, told->client_port, told->listener);
    struct flow *oldest = NULL;
    __u64 oldest_word = 0;

    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 place = flow_way(first, way);
        struct flow *flow = flows.lookup(&place);

        if (!flow)
            return;

        __u64 word = read_word(&flow->word);

        if (room_of_flow(flow, told, word, now))
            return;
        if (is_left_behind(flow->listener, FLOW_SOURCE(flow), told) &&
            (!oldest || word_age(word, now) > word_age(oldest_word, now))) {
            oldest = flow;
            oldest_word = word;
        }
    }
    if (oldest)
        __sync_val_compare_and_swap(&oldest->word, oldest_word, forgotten(oldest_word));
}

/* Enters a flow that another load balancer has opened. False if there is no room. */
static __always_inline bool enter_told(const struct return_path *told, __u8 birth, __u32 now) {
    __u32 place = return_place(return_base(told->node, told->node_port, told->protocol), told->source_port);
    struct return_path *path = returns.lookup(&place);

    if (!path)
        return false;

    __u64 word = read_word(&path->word);

    if (is_known(path, told, word, now)) {
        forget_sequences(told);
        return true;
    }

    /* Who holds the address knows whose the port is. */
    bool same_port = is_return_path(path, told->node, told->node_port, told->source_port, told->protocol);

    if (!(same_port || room_of_path(path, told, word, now) ||
          is_left_behind(path->listener, FLOW_SOURCE(path), told)) ||
        !lock_entry(&path->word, word))
        return false;
    if (word & USED)
        change_flow(path, 0, 0, true);
    __builtin_memcpy(path, told, __builtin_offsetof(struct return_path, word));
    forget_sequences(told);
    make_room(told, now);

    bool entered = enter_flow(told, birth, now, false);

    if (entered)
        change_flow(told, ESTABLISHED | TOLD_ESTABLISHED, 0, false);
    unlock_entry(&path->word, entered ? word_of(now, birth, USED | ANSWERED | ESTABLISHED) : 0);
    return entered;
}

static __always_inline void end_told(const struct return_path *told, __u32 now) {
    __u32 place = return_place(return_base(told->node, told->node_port, told->protocol), told->source_port);
    struct return_path *path = returns.lookup(&place);

    if (!path)
        return;

    __u64 word = read_word(&path->word);

    if (!(word & USED) || word & (LOCKED | ENDED) ||
        !is_return_path(path, told->node, told->node_port, told->source_port, told->protocol) ||
        !leads_to(path, &told->client, told->client_port, told->listener))
        return;
    note(&path->word, word, ENDED, now, 0);
    change_flow(told, ENDED | TOLD_ENDED, 0, false);
}

/* Routes may still overrule it, with the first answer. */
static __always_inline void adopt_way(struct return_path *path, const struct shared_flow *flow) {
    if (!UPLINK->mac || !mac_number(flow->mac) || (flow->tags & TAGS) > TAGS_MAX)
        return;
    __builtin_memcpy(path->macs, flow->mac, sizeof(flow->mac));
    write_mac(path->macs + ETH_ALEN, UPLINK->mac);
    __builtin_memcpy(path->vlan, flow->vlan, sizeof(path->vlan));
    path->tags = (flow->tags & FRAME_TAGS) | TOLD_WAY;
}

static __always_inline bool adopt_flow(const struct shared_flow *flow, __u32 now, const int version) {
    const struct listener *listener = listener_at(flow->listener);
    __u32 number = flow->node;
    const struct node *node = nodes.lookup(&number);

    if (!listener || !node || !flow->node_address || node->address != flow->node_address || listener->mode != L4)
        return false;

    __u32 place = FLOW_SOURCE(flow);
    const union address *from = source_at(&place, version);

    if (WITH_ROUTED && !from)
        return false;

    union address address = node_address(node, version), source = source_of(listener, from, version);
    struct return_path told = {
        .node = path_print(&address, &source, version),
        .node_port = port_on(node, listener),
        .source_port = flow->source_port,
        .protocol = listener->protocol,
        .number = number,
        .client_port = flow->client_port,
        .listener = flow->listener,
#if WITH_ROUTED
        .source = flow->source,
#endif
    };

    load_address(&told.client, &flow->client);
    if (flow->ended) {
        end_told(&told, now);
        return true;
    }
    adopt_way(&told, flow);
    return enter_told(&told, node->birth, now);
}

int gale_adopt(struct __sk_buff *ctx) {
    struct sharing *sharing = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(sharing + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow *flow = (struct shared_flow *)(sharing + 1) + (sharing->next & 127);

    if ((void *)(flow + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow adopted = *flow;

    sharing->next++;
    if (!(is_mapped(&adopted.client) ? adopt_flow(&adopted, bpf_jiffies64(), 4)
                                     : SERVES_IPV6 && HAS_SOURCE6 && adopt_flow(&adopted, bpf_jiffies64(), 6)))
        sharing->count++;
    return TC_ACT_OK;
}

int gale_cookie(struct __sk_buff *ctx) {
    struct sharing *sharing = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(sharing + 1) > end)
        return TC_ACT_SHOT;

    struct cookie *next = (struct cookie *)(sharing + 1) + (sharing->next & 127);

    if ((void *)(next + 1) > end)
        return TC_ACT_SHOT;

    struct cookie cookie = *next;

    sharing->next++;
    CALL(remember_cookie, &cookie);
    return TC_ACT_OK;
}

/* `chosen` has a byte for each floating address, which is 1 if its flows may expire. */
struct expiring {
    __u32 place, now, quiet;
    __u8 chosen[FLOATING]; /* by the number of a floating address: 1 if its flows may expire */
};

/* End the flow at this place of `returns` if it has expired, and return whether it has. */
long expire_flow(struct expiring *expiring) {
    if (!expiring)
        return false;

    __u32 place = expiring->place;
    struct return_path *path = returns.lookup(&place);

    if (!path)
        return false;

    __u64 word = read_word(&path->word);
    const struct listener *listener = listener_at(path->listener);

    if (word & (LOCKED | ENDED) || !(word & USED) || word_age(word, expiring->now) < expiring->quiet ||
        !expiring->chosen[floating_of(listener, FLOW_SOURCE(path)) & (FLOATING - 1)] ||
        is_held(listener, FLOW_SOURCE(path)) || __sync_val_compare_and_swap(&path->word, word, word | ENDED) != word)
        return false;
    change_flow(path, ENDED | TOLD_ENDED, 0, false);
    return true;
}

int gale_expire(struct __sk_buff *ctx) {
    struct sharing *sharing = (void *)(long)ctx->data + ETH_HLEN;
    struct expiring expiring = {.now = bpf_jiffies64()};

    if (bpf_skb_load_bytes(ctx, ETH_HLEN + sizeof(*sharing), expiring.chosen, sizeof(expiring.chosen)) ||
        (void *)(sharing + 1) > (void *)(long)ctx->data_end)
        return TC_ACT_SHOT;

    __u32 place = sharing->next;

    expiring.quiet = sharing->quiet;
    for (int step = 0; step < PLACES_A_RUN; step++, place++) {
        struct return_path *path = returns.lookup(&place);

        if (!path)
            break;
        if (unlikely(path->word & ESTABLISHED)) {
            expiring.place = place;
            sharing->count += CALL(expire_flow, &expiring);
        }
    }
    sharing->next = place;
    return TC_ACT_OK;
}
#endif
