// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file finds and marks the flows of spliced connections.
 *
 * A flow is stored under the listener that serves it, so everything else treats it like any other flow. But when
 * services share a port, a client's packet leads only to their dispatcher, and does not say which name it came with. So
 * the flows of all NAMED listeners are placed in `flows` by client address and port alone (flow.h). The right one is
 * the entry whose listener has the packet's destination.
 */

/* Return true if two listeners have the same address and port. */
static __always_inline bool same_destination(const struct listener *one, const struct listener *other) {
    return one->port == other->port && address_equal(&one->address, &other->address);
}

/* Return true if an entry of `flows` has a key with this client, and with a NAMED listener behind this dispatcher. */
static __always_inline bool is_named_flow(const struct flow *flow, const union address *client, __be16 client_port,
                                          const struct listener *dispatcher) {
    const struct listener *listener = listener_at(flow->listener);

    return flow->client_port == client_port && address_equal(&flow->client, client) && listener->splicing & NAMED &&
           same_destination(listener, dispatcher);
}

/* These are the arguments of find_named_listener(). */
struct named_search {
    union address client;
    __be16 client_port;
    __u16 dispatcher;
    __u32 killed; /* If this is 1, the search is for a flow that was killed recently (kill.c). */
};

static __always_inline bool is_killed(__u64 word, __u32 now); /* kill.c defines this. */

/* Return the NAMED listener behind a dispatcher that has a flow of this client, or NO_LISTENER. */
long find_named_listener(struct named_search *search) {
    if (!search)
        return NO_LISTENER;

    __u32 first = flow_index(&search->client, search->client_port, NO_LISTENER);

#pragma unroll
    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 index = way_index(first, way);
        const struct flow *flow = flows.lookup(&index);

        if (flow && is_named_flow(flow, &search->client, search->client_port, listener_at(search->dispatcher)) &&
            (search->killed ? is_killed(flow->word, bpf_jiffies64()) : !!(flow->word & USED)))
            return flow->listener;
    }
    return NO_LISTENER;
}

/* Call find_named_listener() for a client's packet. */
static __always_inline __u16 named_listener_of(const struct packet_meta *meta, __u16 dispatcher, bool killed) {
    struct named_search search = {meta->source, meta->source_port, dispatcher, killed};

    return CALL(find_named_listener, &search);
}

/* Return the struct splice at the index of a flow's return path, or NULL. */
static __always_inline const struct splice *splice_of(const struct listener *listener, const struct node *node,
                                                      __u32 source_number, __be16 source_port, const int version) {
    const union address *routed = routed_source(&source_number, version);

    if (WITH_ROUTED && !routed)
        return NULL;

    union address address = node_address(node, version), source = snat_address(listener, routed, version);
    __u64 base = return_base(path_fingerprint(&address, &source, version), target_port_of(node, listener), IPPROTO_TCP);
    __u32 index = return_index(base, source_port);

    return splices.lookup(&index);
}

/* Return the cookie in the struct splice that an entry of `flows` leads to, or 0. */
long cookie_of_flow(struct flow *flow) {
    const struct node *node = flow ? node_at(flow->node) : NULL;

    if (!flow || !node)
        return 0;

    const struct splice *splice = splice_of(listener_at(flow->listener), node, FLOW_SOURCE(flow), flow->source_port,
                                            is_mapped(&flow->client) ? 4 : 6);

    return splice ? splice->cookie : 0;
}

/*
 * Return true if gale-lb has killed the flow that this very cookie opened, so that the cookie must not open it again. A
 * killed entry keeps its key, its node and its port, which lead to its struct splice.
 */
long was_killed_with_cookie(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u16 number = named_listener_of(meta, work->dispatcher, true) ?: work->dispatcher;
    __u32 first = first_index(&meta->source, meta->source_port, number), now = bpf_jiffies64();

#pragma unroll
    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 index = way_index(first, way);
        struct flow *flow = flows.lookup(&index);

        if (flow && is_killed(flow->word, now) && is_flow(flow, &meta->source, meta->source_port, number))
            return (__u32)CALL(cookie_of_flow, flow) == work->segment.ack;
    }
    return false;
}

/* Describe a flow in the scratch space, by the index and the state word of its return path. */
static __always_inline void note_flow(struct splice_work *work, const struct return_path *path, __u32 index,
                                      __u64 word) {
    const struct splice *splice = word & SPLICED ? splices.lookup(&index) : NULL;

    work->word = word;
    work->index = index;
    work->handshake_ack = bpf_ntohl(HANDSHAKE_ACK(path));
    work->state = splice ? splice->state : NOT_SPLICED;
    work->cookie = splice ? splice->cookie : 0;
}

/* Return the entry of `cached_splices` for an index of `flows`. */
static __always_inline struct cached_splice *cached_splice_at(__u32 index) {
    index &= SPLICES - 1;
    return cached_splices.lookup(&index);
}

/*
 * Return the tag of the flow at an index, whose client's packets arrive at the listener `dispatcher`. `word` is its
 * state word. Two entries of `flows` share each copy, and count their versions separately, so the tag tells them apart.
 */
static __always_inline __u64 cache_tag(const struct flow *flow, __u32 index, __u64 word, __u16 dispatcher) {
    __u64 is_upper_half = ((__u64)(index & SPLICES) + 0xffffffff) >> 32;

    _Static_assert(LISTENERS <= 1 << 15, "a listener's number must leave a bit free");
    return (word & (SPLICED | VERSION_MASK)) | is_upper_half << 47 | (__u64)dispatcher << 32 |
           *(const __u32 *)&flow->node;
}

/* Let the fast path handle the flow that the scratch space describes, unless its windows need translation. */
long cache_splice(struct splice_work *work) {
    if (!work)
        return 0;

    __u32 splice_index = work->index;
    const struct splice *splice = splices.lookup(&splice_index);
    struct cached_splice *cached = cached_splice_at(work->flow_index);

    if (!splice || !cached || splice->client_scale || work->state != SPLICE_OPEN || !(work->cache_tag & SPLICED))
        return 0;
    cached->seq_delta = splice->seq_delta;
    cached->stamp_delta = splice->stamp_delta;
    __sync_lock_test_and_set(&cached->tag, work->cache_tag);
    return 0;
}

/* Describe the flow that `meta->listener` has for a client's packet in the scratch space. Return false if it has none.
 */
long describe_client_flow(struct packet_meta *meta) {
    struct splice_work *work = current_work();
    struct flow_match match;
    __u64 word;

    if (!meta || !work)
        return false;

    __u32 index = search_set(first_index(&meta->source, meta->source_port, meta->listener), 0, &meta->source,
                             meta->source_port, meta->listener);

    if (!read_flow(index, &meta->source, meta->source_port, meta->listener, &match))
        return false;
    work->owner = meta->listener;

    const struct node *node = node_of(&match);
    const struct return_path *path =
        node ? path_of(&match, &meta->source, meta->source_port, listener_at(meta->listener), meta->listener,
                       IPPROTO_TCP, node, meta->version, &word)
             : NULL;

    if (path)
        note_flow(work, path, index_of_path(path), word);
    work->flow_index = index;
    work->cache_tag = cache_tag(match.entry, index, match.word, work->dispatcher);
    return true;
}

/* Delete the flow that describe_client_flow() has found, because it belongs to an earlier or a failed connection. */
long forget_client_flow(struct packet_meta *meta) {
    const struct splice_work *work = current_work();
    struct flow_match match;

    if (DRY_RUN || !meta || !work || work->owner == NO_LISTENER)
        return 0;
    if (find_flow(&meta->source, meta->source_port, work->owner, &match))
        __sync_val_compare_and_swap(&match.entry->word, match.word, freed_word(match.word));

    __u32 index = work->index;
    struct return_path *path = returns.lookup(&index);

    if (path && work->word && lock_entry(&path->word, work->word))
        unlock_entry(&path->word, 0);
    return 0;
}

/* Mark the flow that gale's own SYN has just opened as spliced. Return false if it is gone again. */
long mark_spliced(struct packet_meta *meta) {
    if (DRY_RUN)
        return true;

    const struct new_flow *new_flow = current_new_flow();

    if (!meta || !new_flow)
        return false;

    __u32 index = return_index(new_flow->base, meta->nat_port);
    struct return_path *path = returns.lookup(&index);
    struct splice *splice = splices.lookup(&index);

    if (!path || !splice)
        return false;

    __u64 word = read_word(&path->word);

    if (!(word & USED) || !is_for_client(path, &meta->source, meta->source_port, meta->listener))
        return false;

    const struct splice_work *work = current_work();
    struct hello *hello = work ? hello_at(work->ticket) : NULL;

    if (hello)
        hello->opening.place = index;
    *splice = (struct splice){.cookie = meta->cookie, .state = SPLICE_SYN_SENT};
    update_flow(path, SPLICED, 0, false);
    return __sync_val_compare_and_swap(&path->word, word, word | SPLICED) == word;
}
