// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the kernel's part of flow synchronisation between load balancers (gale/dataplane/flows/sharing.py). When
 * a floating address moves, its l4 flows continue on the new holder, to the same node and from the same port.
 *
 * These programs are not attached to an interface. gale-lb runs them many times in a row on a frame of its own, and
 * each run continues where the last one stopped:
 *
 * - gale_export scans `flows`, and writes the flows of addresses that are held here into the frame, together with those
 *   that were opened here while an address was moving away.
 * - gale_import inserts flows from the frame into both tables.
 * - gale_expire ends the flows of selected addresses that their holder has not sent recently. Those flows ended while
 *   this load balancer was disconnected.
 * - gale_cookie adds another load balancer's SYN cookies from the frame to the filter of syn_cookies.c.
 */
#if WITH_FLOATING && !defined(WITH_EXPLAIN)

/*
 * An entry of `flows` records which of its states have been exported. It borrows two flags that otherwise only return
 * paths use.
 */
#define EXPORTED_ESTABLISHED ANSWERED
#define EXPORTED_ENDED NODE_FIRST
/* An open flow has this flag if it was exported only after its address had moved on. */
#define EXPORTED_LATE EXPORTED_ENDED
#define LATE_EXPORT_PERIOD (2 * LEASE_GRACE) /* LATE_EXPORT_MS in gale/core/floating/flow_sharing.py mirrors this. */
#define ENTRIES_PER_RUN 128                  /* One run scans this many entries. */

#define KILLED_BY_HOLDER 2 /* gale-lb sets this in shared_flow.ended for a flow that only the holder could end. */

/* This is a flow as load balancers exchange it. */
struct shared_flow {
    union address client;
    __be16 client_port;
    __u16 listener; /* In transit, this is the listener's number on the sending load balancer. */
    __u16 node;
    __be16 source_port;
    __be32 node_address; /* This guards against a node number that has been reused. */
    __u8 ended;          /* This is 0 for an open flow, 1 for one that its ends have closed, or KILLED_BY_HOLDER. */
    __u8 source;         /* In transit, this number of the SNAT address is the sender's too. */
    __u16 variant;       /* gale-lb records here which listener settings the flow began with, or 0 if unknown. */

    /* This is the return route (client_routes.c), or all zeroes if it is unknown. Messages carry it separately. */
    __u8 mac[6];
    __be16 vlan[2];
    __u8 tags;
    __u8 unused[5];

    /* Its state is SPLICE_OPEN for a spliced flow, and otherwise it is all zeroes. Messages carry it separately too. */
    struct splice splice;
};
_Static_assert(sizeof(struct shared_flow) == 32 + 16 + 16, "the size must match gale/types.py");

/* This header precedes the records in the frame. It holds the cursor and the results from one run to the next. */
struct sync_header {
    __u32 next;  /* This is the next index in `flows` (export), the frame (import) or `returns` (expire). */
    __u32 count; /* This counts the flows that were exported, could not be imported, or have expired. */
    __u32 all;   /* If this is set, open flows are exported even if they have been exported before. */
    __u32 idle;  /* A flow expires if it has been idle for this many jiffies. */
};

/* Return the number of the floating address that a flow depends on. Only the routed build uses `source_number`. */
static __always_inline __u32 floating_of(const struct listener *listener, __u32 source_number) {
#if WITH_ROUTED
    const struct source *source = sources.lookup(&source_number);

    return source ? source->floating : NOT_FLOATING;
#else
    return listener->floating;
#endif
}

/* Return true if this load balancer holds the floating address that a flow depends on. */
static __always_inline bool is_held(const struct listener *listener, __u32 source_number) {
    __u32 number = floating_of(listener, source_number);

    if (number == NOT_FLOATING)
        return false;

    const struct lease *lease = leases.lookup(&number);

    return lease && bpf_ktime_get_ns() < lease->until;
}

/*
 * Return true for an open flow that no holder has exported, although its address has moved on. A former holder keeps
 * opening flows until the next one announces itself, and the next one cannot derive a flow whose client only waits.
 *
 * The routed build cannot derive flows at all, so it exports such a flow even after gale-lb has stalled for a long
 * time. Peers often reconnect after a stall, so the flow is also part of each pass over all flows, until the new holder
 * has sent it back.
 */
static __always_inline bool may_be_known_only_here(const struct listener *listener, __u32 source_number, __u64 word) {
    __u32 number = floating_of(listener, source_number);

    if (word & (EXPORTED_ESTABLISHED | ENDED) || number == NOT_FLOATING)
        return false;

    const struct lease *lease = leases.lookup(&number);

    return WITH_ROUTED || (lease && lease->until && bpf_ktime_get_ns() - lease->until < LATE_EXPORT_PERIOD);
}

/*
 * Return 0 if a flow does not need to be exported. Otherwise return the state word that it should have afterwards. With
 * `all`, every open flow is exported, and its word does not change.
 */
static __always_inline __u64 word_after_export(__u64 word, __u8 protocol, __u16 listener, __u32 now, bool all) {
    __u64 state = (word & ESTABLISHED ? EXPORTED_ESTABLISHED : 0) | (word & ENDED ? EXPORTED_ENDED : 0);
    __u64 updated = (word & ~(EXPORTED_ESTABLISHED | EXPORTED_ENDED)) | state;

    if (all)
        return word & ENDED || is_expired(word & ~ANSWERED, protocol, listener, now) ? 0 : word;
    return updated == word ? 0 : updated;
}

/* Return the entry of `splices` that belongs to a return path. Return NULL if these programs do not splice. */
static __always_inline struct splice *splice_beside(const struct return_path *path) {
    __u32 index = index_of_path(path);

    return SPLICING ? splices.lookup(&index) : NULL;
}

/*
 * Add a flow's return route and its splice to its exported form. Return false for a spliced flow whose splice is not
 * complete, because the other load balancers would forward its segments with the wrong numbers.
 */
static __always_inline bool export_return_path(struct shared_flow *exported, const struct listener *listener,
                                               const struct node *node, bool is_spliced) {
    struct flow_match match = {.source_port = exported->source_port, .source = exported->source};
    __u64 word;
    struct return_path *path = path_of(&match, &exported->client, exported->client_port, listener, exported->listener,
                                       listener->protocol, node, is_mapped(&exported->client) ? 4 : 6, &word);

    if (!path)
        return !is_spliced;
    __builtin_memcpy(exported->mac, path->macs, sizeof(exported->mac));
    __builtin_memcpy(exported->vlan, path->vlan, sizeof(exported->vlan));
    exported->tags = path->tags & FRAME_TAGS;

    const struct splice *splice = word & SPLICED ? splice_beside(path) : NULL;

    if (!splice || splice->state == NOT_SPLICED)
        return true;
    if (splice->state != SPLICE_OPEN)
        return false;
    read_word(&path->word); /* The numbers must be loaded after the state. */
    exported->splice = *splice;
    return same_version(word, read_word(&path->word));
}

/* These are the arguments and the result of export_flow(). */
struct export_step {
    struct shared_flow exported;
    __u32 index, now;
    __u64 all;
};

/* Export the flow at an index of `flows`. Return false if there is nothing to send about it. */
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

    if (!listener || !node || node->birth != word_generation(word))
        return false;

    bool held = is_held(listener, FLOW_SOURCE(flow));

    if (!held && !may_be_known_only_here(listener, FLOW_SOURCE(flow), word))
        return false;

    __u64 updated = word_after_export(word, listener->protocol, flow->listener, export->now, export->all);

    if (!held && !export->all)
        updated = word & EXPORTED_LATE ? 0 : word | EXPORTED_LATE;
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
    if (!exported->ended && !export_return_path(exported, listener, node, word & SPLICED))
        return false;
    if (export->all)
        return same_version(word, read_word(&flow->word));
    /* If the word has changed meanwhile, the next scan exports the flow. */
    return __sync_val_compare_and_swap(&flow->word, word, updated) == word;
}

/* Scan the next part of `flows`, and append the established flows that need to be sent to the frame. */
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

        asm volatile("" : "+r"(exported)); /* LLVM would compute the pointer again after the check. */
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

/* If an imported flow is here already, refresh its timestamps and its return route, and return true. */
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
    update_flow_word(&match.entry->word, match.word, WITH_ROUTED ? EXPORTED_ESTABLISHED : 0, now, JIFFIES_PER_S);
    return true;
}

/*
 * Return true if a local entry that collides with an imported flow must be stale. On the holder, an entry has only one
 * flow. So a colliding flow of the same floating address has ended, and this load balancer has missed its end.
 */
static __always_inline bool is_stale(__u16 listener, __u32 source, const struct return_path *remote) {
    const struct listener *local_listener = listener_at(listener), *remote_listener = listener_at(remote->listener);

    return local_listener && remote_listener && local_listener->floating == remote_listener->floating &&
           source == FLOW_SOURCE(remote) && !is_held(local_listener, source);
}

/*
 * Free an entry for an imported flow if its set is full. The holder's flows all fit into the set, so the stale flow
 * that was imported longest ago is evicted.
 */
long evict_stale_flow(struct return_path *remote) {
    if (!remote)
        return 0;

    __u32 first = first_index(&remote->client, remote->client_port, remote->listener), now = bpf_jiffies64();
    struct flow *oldest = NULL;
    __u64 oldest_word = 0;

    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 index = way_index(first, way);
        struct flow *flow = flows.lookup(&index);

        if (!flow)
            return 0;

        __u64 word = read_word(&flow->word);

        if (rank_of_flow(flow, remote, word, now))
            return 0;
        if (is_stale(flow->listener, FLOW_SOURCE(flow), remote) &&
            (!oldest || word_age(word, now) > word_age(oldest_word, now))) {
            oldest = flow;
            oldest_word = word;
        }
    }
    if (oldest)
        __sync_val_compare_and_swap(&oldest->word, oldest_word, freed_word(oldest_word));
    return 0;
}

/*
 * Return true if an entry translates sequence numbers as an imported flow needs it. If it does not, it is left from an
 * earlier connection with the same ports.
 */
static __always_inline bool has_same_splice(__u64 word, const struct splice *local, const struct splice *remote) {
    if (!local || !(word & SPLICED))
        return remote->state == NOT_SPLICED;
    return local->state == remote->state && local->cookie == remote->cookie && local->seq_delta == remote->seq_delta;
}

/*
 * Return true if the holder has just seen an imported flow end. The copy then comes from the former holder, which has
 * missed that end, and it must not open the flow again.
 */
static __always_inline bool has_just_ended_here(const struct return_path *path, const struct return_path *remote,
                                                __u64 word, __u32 now) {
    return (word & (USED | ENDED)) == (USED | ENDED) && word_age(word, now) < LATE_EXPORT_PERIOD / TICK_NS &&
           is_for_client(path, &remote->client, remote->client_port, remote->listener) &&
           is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol) &&
           is_held(listener_at(remote->listener), FLOW_SOURCE(remote));
}

/*
 * Insert a flow that another load balancer has opened. Return false if there is no space for it, or if it is spliced
 * and these programs cannot splice.
 */
static __always_inline bool insert_imported(const struct return_path *remote, const struct splice *remote_splice,
                                            __u8 generation, __u32 now) {
    __u32 index = return_index(return_base(remote->node, remote->node_port, remote->protocol), remote->source_port);
    struct return_path *path = returns.lookup(&index);
    struct splice *splice = splice_beside(remote);
    __u64 spliced = remote_splice->state == NOT_SPLICED ? 0 : SPLICED;

    if (!path || (spliced && !splice))
        return false;

    __u64 word = read_word(&path->word);

    if (has_same_splice(word, splice, remote_splice) && refresh_if_known(path, remote, word, now)) {
        forget_sequences(remote);
        return true;
    }
    if (has_just_ended_here(path, remote, word, now))
        return true;

    /* The address's holder decides which flow owns a port. A routed flow may also come from a former holder. */
    bool same_port = is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol) &&
                     !(WITH_ROUTED && is_held(listener_at(remote->listener), FLOW_SOURCE(remote)));

    if (!(same_port || rank_of_path(path, remote, word, now) || is_stale(path->listener, FLOW_SOURCE(path), remote)) ||
        !lock_entry(&path->word, word))
        return false;
    if (word & USED)
        update_flow(path, 0, 0, true);
    __builtin_memcpy(path, remote, __builtin_offsetof(struct return_path, word));
    if (splice)
        *splice = *remote_splice;
    forget_sequences(remote);
    CALL(evict_stale_flow, path);

    bool entered = insert_flow(remote, generation, now, false);

    if (entered)
        update_flow(remote, ESTABLISHED | EXPORTED_ESTABLISHED | spliced, 0, false);
    unlock_entry(&path->word, entered ? make_word(now, generation, USED | ANSWERED | ESTABLISHED | spliced) : 0);
    return entered;
}

/*
 * Mark a flow as ended, because its holder has reported its end. A killed flow is killed here too, so that its client
 * gets a reset if its packets arrive here.
 */
static __always_inline void end_imported(const struct return_path *remote, bool is_killed, __u32 now) {
    __u32 index = return_index(return_base(remote->node, remote->node_port, remote->protocol), remote->source_port);
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return;

    __u64 word = read_word(&path->word);

    if (!(word & USED) || word & (LOCKED | ENDED) ||
        !is_return_path(path, remote->node, remote->node_port, remote->source_port, remote->protocol) ||
        !is_for_client(path, &remote->client, remote->client_port, remote->listener))
        return;
    if (is_killed) {
        struct kill_request request = {.word = word, .place = index, .ending = ADDRESS_MOVED};

        CALL(kill_flow, &request);
        return;
    }
    update_word(&path->word, word, ENDED, now, 0);
    update_flow(remote, ENDED | EXPORTED_ENDED, 0, false);
}

/*
 * Delete the flow that an imported flow's client has at another service of a shared port. It is left from an earlier
 * connection, whose end may never have been reported, and the client's packets could find it first.
 */
long drop_flow_of_other_name(struct return_path *remote) {
    if (!remote)
        return 0;

    const struct listener *listener = listener_at(remote->listener);
    struct packet_meta meta = {.source = remote->client, .source_port = remote->client_port};

    meta.destination = listener->address;
    meta.destination_port = listener->port;
    meta.flow_protocol = IPPROTO_TCP;

    __u16 dispatcher = CALL(find_listener, &meta);

    if (!(listener_at(dispatcher)->splicing & READS_NAMES))
        return 0;

    __u16 other = named_listener_of(&meta, dispatcher, false) ?: dispatcher;
    struct flow_match match;

    if (other != remote->listener && find_flow(&remote->client, remote->client_port, other, &match))
        __sync_val_compare_and_swap(&match.entry->word, match.word, freed_word(match.word));
    return 0;
}

/* Copy an imported flow's return route. The local routing table may still override it at the first reply. */
static __always_inline void import_return_route(struct return_path *path, const struct shared_flow *flow) {
    if (!UPLINK->mac || !mac_number(flow->mac) || (flow->tags & TAG_COUNT_MASK) > TAGS_MAX)
        return;
    __builtin_memcpy(path->macs, flow->mac, sizeof(flow->mac));
    write_mac(path->macs + ETH_ALEN, UPLINK->mac);
    __builtin_memcpy(path->vlan, flow->vlan, sizeof(path->vlan));
    path->tags = (flow->tags & FRAME_TAGS) | ROUTE_IMPORTED;
}

/*
 * Import one flow or its end. Return false if its listener, node or SNAT address is unknown here, or if there is no
 * space for it.
 */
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
        end_imported(&remote, flow->ended == KILLED_BY_HOLDER, now);
        return true;
    }
    if (flow->splice.state != SPLICE_OPEN && (flow->splice.state != NOT_SPLICED || listener->splicing & NAMED))
        return false;
    if (SPLICING && flow->splice.state == SPLICE_OPEN)
        CALL(drop_flow_of_other_name, &remote);
    import_return_route(&remote, flow);
    return insert_imported(&remote, &flow->splice, node->birth, now);
}

/* Import the next flow from the frame, and count it if that fails. */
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

/* Add the next SYN cookie from the frame to the filter. */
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

/* These are the arguments of expire_flow(). */
struct expiry_step {
    __u32 index, now, idle;
    __u8 chosen[FLOATING_ADDRESSES]; /* For each floating address, this is 1 if its flows may expire. */
};

/* End the flow at an index of `returns` if it has expired, and return true if it has. */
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

/* Scan the next part of `returns`, and end the imported flows that have expired. */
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
