// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Flows of floating addresses, as load balancers tell them to each other (gale/dataplane/flows/sharing.py). So a flow
 * goes on where its address goes: to the same node, from the same port. These programs are attached nowhere: gale-lb
 * runs them on frames of its own, many times in a row, and each run goes on where the last one has ended.
 *
 *     gale_export    reads `flows`, and writes those of addresses that are held here into the frame
 *     gale_import   enters flows from the frame in both tables
 *     gale_expire  ends those of some addresses that their holder has not told lately: they ended while this load
 * balancer was away gale_cookie  adds another load balancer's SYN cookies from the frame to the filter of syn_cookies.c
 *
 * An entry of `flows` remembers what of it has been told: only return paths use ANSWERED and NODE_FIRST.
 */
#if WITH_FLOATING

#define EXPORTED_ESTABLISHED ANSWERED
#define EXPORTED_ENDED NODE_FIRST
#define ENTRIES_PER_RUN 128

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
struct sync_header {
    __u32 next;  /* tell: place in `flows`; adopt: number of the flow; expire: place in `returns` */
    __u32 count; /* tell: flows in the frame; adopt: flows that found no room; expire: flows that it has ended */
    __u32 all;   /* tell: established flows, whether or not they have been told */
    __u32 idle;  /* expire: for so many jiffies */
};

/* The number of a flow's floating address. `place`: of its source. */
static __always_inline __u32 floating_of(const struct listener *listener, __u32 source_number) {
#if WITH_ROUTED
    const struct source *source = sources.lookup(&source_number);

    return source ? source->floating : NOT_FLOATING;
#else
    return listener->floating;
#endif
}

static __always_inline bool is_held(const struct listener *listener, __u32 source_number) {
    __u32 number = floating_of(listener, source_number);

    if (number == NOT_FLOATING)
        return false;

    const struct lease *lease = leases.lookup(&number);

    return lease && bpf_ktime_get_ns() < lease->until;
}

/* What is to be told of an entry: its word with that noted, or 0. */
static __always_inline __u64 word_after_export(__u64 word, __u8 protocol, __u32 now, bool all) {
    __u64 state = (word & ESTABLISHED ? EXPORTED_ESTABLISHED : 0) | (word & ENDED ? EXPORTED_ENDED : 0);
    __u64 updated = (word & ~(EXPORTED_ESTABLISHED | EXPORTED_ENDED)) | state;

    if (all)
        return word & ENDED || is_expired(word & ~ANSWERED, protocol, now) ? 0 : word;
    return updated == word ? 0 : updated;
}

static __always_inline void export_return_route(struct shared_flow *exported, const struct listener *listener,
                                                const struct node *node) {
    struct flow_match match = {.source_port = exported->source_port, .source = exported->source};
    __u64 word;
    const struct return_path *path =
        path_of(&match, &exported->client, exported->client_port, listener, exported->listener, listener->protocol,
                node, is_mapped(&exported->client) ? 4 : 6, &word);

    if (!path)
        return;
    __builtin_memcpy(exported->mac, path->macs, sizeof(exported->mac));
    __builtin_memcpy(exported->vlan, path->vlan, sizeof(exported->vlan));
    exported->tags = path->tags & FRAME_TAGS;
}

struct export_step {
    struct shared_flow exported;
    __u32 index, now;
    __u64 all;
};

/* True if there is something to tell of the flow at this place. */
long export_flow(struct export_step *export) {
    if (!export)
        return false;

    __u32 index = export->index;
    struct flow *flow = flows.lookup(&index);

    if (!flow)
        return false;

    struct shared_flow *exported = &export->exported;
    __u64 word = read_word(&flow->word);

    if (!(word & USED) || word & LOCKED)
        return false;

    const struct listener *listener = listener_at(flow->listener);
    __u32 number = flow->node;
    const struct node *node = nodes.lookup(&number);

    if (!listener || !node || node->birth != word_generation(word) || !is_held(listener, FLOW_SOURCE(flow)))
        return false;

    __u64 updated = word_after_export(word, listener->protocol, export->now, export->all);

    if (!updated)
        return false;
    __builtin_memset(exported, 0, sizeof(*exported));
    exported->client.halves[0] = flow->client.halves[0];
    exported->client.halves[1] = flow->client.halves[1];
    exported->client_port = flow->client_port;
    exported->listener = flow->listener;
    exported->node = flow->node;
    exported->source_port = flow->source_port;
    exported->node_address = node->address;
    exported->ended = !!(word & ENDED);
    exported->source = FLOW_SOURCE(flow);
    if (!exported->ended)
        export_return_route(exported, listener, node);
    if (export->all)
        return same_version(word, read_word(&flow->word));
    return __sync_val_compare_and_swap(&flow->word, word, updated) == word; /* else it is told next time */
}

int gale_export(struct __sk_buff *ctx) {
    struct sync_header *header = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(header + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow *first = (struct shared_flow *)(header + 1);
    __u32 index = header->next;
    struct export_step export = {.now = bpf_jiffies64(), .all = header->all};

    for (int step = 0; step < ENTRIES_PER_RUN; step++, index++) {
        struct flow *flow = flows.lookup(&index);

        if (!flow)
            break;
        if (likely(!(flow->word & ESTABLISHED)))
            continue;

        struct shared_flow *exported = first + (header->count & 127);

        asm volatile("" : "+r"(exported)); /* LLVM would compute it again behind the check */
        if ((void *)(exported + 1) > end)
            break;
        export.index = index;
        if (CALL(export_flow, &export)) {
            *exported = export.exported;
            header->count++;
        }
    }
    header->next = index;
    return TC_ACT_OK;
}

/* The same flow is here already: only what is new about it is noted. */
static __always_inline bool refresh_if_known(struct return_path *path, const struct return_path *remote, __u64 word,
                                             __u32 now) {
    struct flow_match match;

    if (!(word & USED) || word & (LOCKED | ENDED) || !(word & ESTABLISHED) ||
        !is_for_client(path, &remote->client, remote->client_port, remote->listener) ||
        !is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol) ||
        !find_flow(&remote->client, remote->client_port, remote->listener, &match) || match.node != remote->number ||
        match.source_port != remote->source_port)
        return false;
    if (mac_number(remote->macs)) {
        __builtin_memcpy(path->macs, remote->macs, sizeof(path->macs));
        __builtin_memcpy(path->vlan, remote->vlan, sizeof(path->vlan));
        path->tags = remote->tags;
    }
    update_word(&path->word, word, 0, now, JIFFIES_PER_S);
    update_word(&match.entry->word, match.word, 0, now, JIFFIES_PER_S);
    return true;
}

/*
 * A place has one flow at the load balancer that holds the address. So what is here of the same address is over, though
 * this one was cut off when it ended.
 */
static __always_inline bool is_stale(__u16 listener, __u32 source, const struct return_path *remote) {
    const struct listener *local_listener = listener_at(listener), *remote_listener = listener_at(remote->listener);

    return local_listener && remote_listener && local_listener->floating == remote_listener->floating &&
           source == FLOW_SOURCE(remote) && !is_held(local_listener, source);
}

/* The holder's flows fit into a set, so those that were left behind make room: the one that was told longest ago. */
static __always_inline void evict_stale_flow(const struct return_path *remote, __u32 now) {
    __u32 first = flow_index(&remote->client, remote->client_port, remote->listener);
    struct flow *oldest = NULL;
    __u64 oldest_word = 0;

    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 index = way_index(first, way);
        struct flow *flow = flows.lookup(&index);

        if (!flow)
            return;

        __u64 word = read_word(&flow->word);

        if (rank_of_flow(flow, remote, word, now))
            return;
        if (is_stale(flow->listener, FLOW_SOURCE(flow), remote) &&
            (!oldest || word_age(word, now) > word_age(oldest_word, now))) {
            oldest = flow;
            oldest_word = word;
        }
    }
    if (oldest)
        __sync_val_compare_and_swap(&oldest->word, oldest_word, freed_word(oldest_word));
}

/* Enters a flow that another load balancer has opened. False if there is no room. */
static __always_inline bool insert_imported(const struct return_path *remote, __u8 generation, __u32 now) {
    __u32 index = return_index(return_base(remote->node, remote->node_port, remote->protocol), remote->source_port);
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return false;

    __u64 word = read_word(&path->word);

    if (refresh_if_known(path, remote, word, now)) {
        forget_sequences(remote);
        return true;
    }

    /* Who holds the address knows whose the port is. */
    bool same_port = is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol);

    if (!(same_port || rank_of_path(path, remote, word, now) || is_stale(path->listener, FLOW_SOURCE(path), remote)) ||
        !lock_entry(&path->word, word))
        return false;
    if (word & USED)
        update_flow(path, 0, 0, true);
    __builtin_memcpy(path, remote, __builtin_offsetof(struct return_path, word));
    forget_sequences(remote);
    evict_stale_flow(remote, now);

    bool entered = insert_flow(remote, generation, now, false);

    if (entered)
        update_flow(remote, ESTABLISHED | EXPORTED_ESTABLISHED, 0, false);
    unlock_entry(&path->word, entered ? make_word(now, generation, USED | ANSWERED | ESTABLISHED) : 0);
    return entered;
}

static __always_inline void end_imported(const struct return_path *remote, __u32 now) {
    __u32 index = return_index(return_base(remote->node, remote->node_port, remote->protocol), remote->source_port);
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return;

    __u64 word = read_word(&path->word);

    if (!(word & USED) || word & (LOCKED | ENDED) ||
        !is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol) ||
        !is_for_client(path, &remote->client, remote->client_port, remote->listener))
        return;
    update_word(&path->word, word, ENDED, now, 0);
    update_flow(remote, ENDED | EXPORTED_ENDED, 0, false);
}

/* Routes may still overrule it, with the first answer. */
static __always_inline void import_return_route(struct return_path *path, const struct shared_flow *flow) {
    if (!UPLINK->mac || !mac_number(flow->mac) || (flow->tags & TAG_COUNT_MASK) > TAGS_MAX)
        return;
    __builtin_memcpy(path->macs, flow->mac, sizeof(flow->mac));
    write_mac(path->macs + ETH_ALEN, UPLINK->mac);
    __builtin_memcpy(path->vlan, flow->vlan, sizeof(path->vlan));
    path->tags = (flow->tags & FRAME_TAGS) | ROUTE_IMPORTED;
}

static __always_inline bool import_flow(const struct shared_flow *flow, __u32 now, const int version) {
    const struct listener *listener = listener_at(flow->listener);
    __u32 number = flow->node;
    const struct node *node = nodes.lookup(&number);

    if (!listener || !node || !flow->node_address || node->address != flow->node_address || listener->mode != L4)
        return false;

    __u32 source_number = FLOW_SOURCE(flow);
    const union address *routed = routed_source(&source_number, version);

    if (WITH_ROUTED && !routed)
        return false;

    union address address = node_address(node, version), source = snat_address(listener, routed, version);
    struct return_path remote = {
        .node = path_fingerprint(&address, &source, version),
        .node_port = target_port_of(node, listener),
        .source_port = flow->source_port,
        .protocol = listener->protocol,
        .number = number,
        .client_port = flow->client_port,
        .listener = flow->listener,
#if WITH_ROUTED
        .source = flow->source,
#endif
    };

    load_address(&remote.client, &flow->client);
    if (flow->ended) {
        end_imported(&remote, now);
        return true;
    }
    import_return_route(&remote, flow);
    return insert_imported(&remote, node->birth, now);
}

int gale_import(struct __sk_buff *ctx) {
    struct sync_header *header = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(header + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow *flow = (struct shared_flow *)(header + 1) + (header->next & 127);

    if ((void *)(flow + 1) > end)
        return TC_ACT_SHOT;

    struct shared_flow imported = *flow;

    header->next++;
    if (!(is_mapped(&imported.client) ? import_flow(&imported, bpf_jiffies64(), 4)
                                      : SERVES_IPV6 && HAS_SOURCE6 && import_flow(&imported, bpf_jiffies64(), 6)))
        header->count++;
    return TC_ACT_OK;
}

int gale_cookie(struct __sk_buff *ctx) {
    struct sync_header *header = (void *)(long)ctx->data + ETH_HLEN;
    void *end = (void *)(long)ctx->data_end;

    if ((void *)(header + 1) > end)
        return TC_ACT_SHOT;

    struct cookie *next = (struct cookie *)(header + 1) + (header->next & 127);

    if ((void *)(next + 1) > end)
        return TC_ACT_SHOT;

    struct cookie cookie = *next;

    header->next++;
    CALL(remember_cookie, &cookie);
    return TC_ACT_OK;
}

/* `chosen` has a byte for each floating address, which is 1 if its flows may expire. */
struct expiry_step {
    __u32 index, now, idle;
    __u8 chosen[FLOATING_ADDRESSES]; /* by the number of a floating address: 1 if its flows may expire */
};

/* End the flow at this place of `returns` if it has expired, and return whether it has. */
long expire_flow(struct expiry_step *expiry) {
    if (!expiry)
        return false;

    __u32 index = expiry->index;
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return false;

    __u64 word = read_word(&path->word);
    const struct listener *listener = listener_at(path->listener);

    if (word & (LOCKED | ENDED) || !(word & USED) || word_age(word, expiry->now) < expiry->idle ||
        !expiry->chosen[floating_of(listener, FLOW_SOURCE(path)) & (FLOATING_ADDRESSES - 1)] ||
        is_held(listener, FLOW_SOURCE(path)) || __sync_val_compare_and_swap(&path->word, word, word | ENDED) != word)
        return false;
    update_flow(path, ENDED | EXPORTED_ENDED, 0, false);
    return true;
}

int gale_expire(struct __sk_buff *ctx) {
    struct sync_header *header = (void *)(long)ctx->data + ETH_HLEN;
    struct expiry_step expiry = {.now = bpf_jiffies64()};

    if (bpf_skb_load_bytes(ctx, ETH_HLEN + sizeof(*header), expiry.chosen, sizeof(expiry.chosen)) ||
        (void *)(header + 1) > (void *)(long)ctx->data_end)
        return TC_ACT_SHOT;

    __u32 index = header->next;

    expiry.idle = header->idle;
    for (int step = 0; step < ENTRIES_PER_RUN; step++, index++) {
        struct return_path *path = returns.lookup(&index);

        if (!path)
            break;
        if (unlikely(path->word & ESTABLISHED)) {
            expiry.index = index;
            header->count += CALL(expire_flow, &expiry);
        }
    }
    header->next = index;
    return TC_ACT_OK;
}
#endif
