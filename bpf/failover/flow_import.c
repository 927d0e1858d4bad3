// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file inserts the flows that other load balancers have opened (replication.h), and ends them.
 *
 * An address's holder decides which flow owns a port, so on a standby, a copy replaces whatever it collides with at the
 * same address. On the holder, a copy comes late and never replaces an open connection. The node's packets would
 * otherwise go to another client, or get the wrong sequence numbers.
 */
#if WITH_FLOATING && !defined(WITH_EXPLAIN)

/* Return the entry of `splices` that belongs to a return path. Return NULL if these programs do not splice. */
static __always_inline struct splice *splice_beside(const struct return_path *path) {
    __u32 index = index_of_path(path);

    return SPLICING ? splices.lookup(&index) : NULL;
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

/* Describe the return path of an imported flow. Return false if its listener, node or SNAT address is unknown here. */
static __always_inline bool describe_copy(struct import *import, const int version) {
    const struct shared_flow *flow = &import->flow;
    const struct listener *listener = listener_at(flow->listener);
    const struct node *node = node_at(flow->node);
    __u32 source = FLOW_SOURCE(flow);
    const union address *routed = routed_source(&source, version);

    if (!node || node->address != flow->node_address || listener->mode != L4 || (WITH_ROUTED && !routed))
        return false;

    struct packet_meta meta = {.source_port = flow->client_port, .listener = flow->listener, .node = flow->node};

    load_address(&meta.source, &flow->client);
    meta.protocol = listener->protocol;
    meta.nat_source = FLOW_SOURCE(flow);
    describe_flow(&import->copy, &meta, listener, node, routed, version);
    import->copy.path.source_port = flow->source_port;
    ACK_OR_LIFETIME(&import->copy.path) = flow->ack_or_lifetime;
    import_return_route(&import->copy.path, flow);
    if (listener->protocol == IPPROTO_UDP)
        note_habits(&import->copy.path, flow->tags >> SHARED_HABITS_SHIFT & SHARED_HABITS);
    return true;
}

/* This is describe_copy() as a global function. */
long describe_import(struct import *import) {
    if (!import)
        return false;
    return is_mapped(&import->flow.client) ? describe_copy(import, 4)
                                           : SERVES_IPV6 && HAS_SOURCE6 && describe_copy(import, 6);
}

/*
 * Return true if an entry holds the same connection as a copy. Versions before 0.6.0 do not send the ISN. A TCP flow
 * that no node has answered has none either, but it is a new attempt from the same port.
 */
static __always_inline bool is_same_connection(const struct return_path *path, __u64 word,
                                               const struct return_path *copy) {
    return (word & (USED | LOCKED)) == USED && has_same_port(path, copy) &&
           is_for_client(path, &copy->client, copy->client_port, copy->listener) &&
           (copy->protocol == IPPROTO_UDP || (word & ANSWERED && (HANDSHAKE_ACK(path) == HANDSHAKE_ACK(copy) ||
                                                                  !HANDSHAKE_ACK(path) || !HANDSHAKE_ACK(copy))));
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

/* Return the timestamp for a copy. A UDP flow brings its idle time along (port_shares.h). */
static __always_inline __u32 timestamp_of_copy(const struct import *import) {
    __u64 age = import->progress.idle_ms * JIFFIES_PER_S / 1000 + import->delay;

    return import->copy.now - (import->copy.path.protocol == IPPROTO_UDP ? age : 0);
}

/* Give the copy of a TCP flow the holder's numbers, and clear the times that UDP keeps in their place. */
static __always_inline void import_numbers(const struct import *import) {
    struct sequences *known = sequences_of(&import->copy.path);

    if (known)
        *known = import->copy.path.protocol == IPPROTO_TCP ? import->progress.numbers : (struct sequences){};
}

/* If a streamed flow is here already, establish it, refresh its timestamps and its return route, and return true. */
long refresh_if_known(struct import *import) {
    struct return_path *path = import ? return_entry_of(&import->copy) : NULL;

    if (!path)
        return false;

    const struct return_path *copy = &import->copy.path;
    __u64 word = read_word(&path->word);
    struct flow_match match;

    if (!is_same_connection(path, word, copy))
        return false;
    if (word & ENDED) /* A former holder that has missed the end must not open the connection again. */
        return is_served_here(path->listener, FLOW_SOURCE(path));
    if (!has_same_splice(word, splice_beside(copy), &import->flow.splice) ||
        !find_flow(&copy->client, copy->client_port, copy->listener, &match) || match.node != copy->number ||
        match.source_port != copy->source_port)
        return false;
    if (mac_number(copy->macs)) {
        __builtin_memcpy(path->macs, copy->macs, sizeof(path->macs));
        __builtin_memcpy(path->vlan, copy->vlan, sizeof(path->vlan));
        path->tags = copy->tags;
    }

    __u32 timestamp = timestamp_of_copy(import);

    if ((__s32)raw_age(word, timestamp) < 0)
        timestamp = word;
    /* The holder's own numbers are newer, unless it has had no packet of the flow yet. So are those of a due report. */
    if (copy->protocol == IPPROTO_TCP &&
        (is_served_here(path->listener, FLOW_SOURCE(path)) ? !(word & CLAIMED) && needs_proof(path, word)
                                                           : !(WITH_ROUTED && match.word & EXPORT_DUE))) {
        change_flags(&path->word, word, UNPROVEN, CLAIMED);
        import_numbers(import);
    }
    if (copy->protocol == IPPROTO_UDP && lifetime_of(copy) > lifetime_of(path))
        UDP_LIFETIME_S(path) = UDP_LIFETIME_S(copy);
    update_word(&path->word, word, ESTABLISHED, timestamp, 0);
    update_flow_word(&match.entry->word, match.word, ESTABLISHED | EXPORTED, timestamp - JIFFIES_PER_S, 0);
    return true;
}

/*
 * Return true if a local entry that collides with an imported flow must be stale. On the holder, an entry has only one
 * flow. So a colliding flow of the same floating address has ended, and this load balancer has missed its end.
 */
static __always_inline bool is_stale(__u16 listener, __u32 source, const struct return_path *remote) {
    return listener_at(listener)->floating == listener_at(remote->listener)->floating && source == FLOW_SOURCE(remote);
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
    if (oldest && !is_served_here(remote->listener, FLOW_SOURCE(remote)))
        __sync_val_compare_and_swap(&oldest->word, oldest_word, freed_word(oldest_word));
    return 0;
}

/* Return the listener under which an imported flow's client may have a flow: that of any service at the same port. */
long listener_of_client(struct return_path *remote) {
    if (!remote)
        return NO_LISTENER;

    const struct listener *listener = listener_at(remote->listener);
    struct packet_meta meta = {.source = remote->client, .source_port = remote->client_port};

    meta.destination = listener->address;
    meta.destination_port = listener->port;
    meta.flow_protocol = remote->protocol;

    __u16 dispatcher = SPLICING ? CALL(find_listener, &meta) : NO_LISTENER;

    if (!(listener_at(dispatcher)->splicing & READS_NAMES))
        return remote->listener;
    return named_listener_of(&meta, dispatcher, false) ?: dispatcher;
}

/*
 * Check the flow that an imported flow's client already has here. On the holder, return false if it is open, because it
 * must then stay. Elsewhere it is left from an earlier connection. Delete it if it belongs to another service of a
 * shared port, because the client's packets could find it first.
 */
long make_way_for_client(struct import *import) {
    if (!import)
        return false;

    const struct return_path *remote = &import->copy.path;
    __u16 listener = import->rival_listener;
    struct flow_match match;

    if (!find_flow(&remote->client, remote->client_port, listener, &match))
        return true;
    if ((match.word & (ESTABLISHED | ENDED)) == ESTABLISHED && is_served_here(listener, match.source))
        return false;
    if (listener != remote->listener)
        __sync_val_compare_and_swap(&match.entry->word, match.word, freed_word(match.word));
    return true;
}

/* Return true if a copy may take this entry of `returns`. */
static __always_inline bool may_replace(const struct return_path *path, __u64 word, const struct import *import) {
    const struct return_path *copy = &import->copy.path;
    __u64 rank = rank_of_path(path, copy, word, import->copy.now);

    if (path->protocol == IPPROTO_UDP && word & (USED | ENDED)) {
        bool is_kept = is_reserved(path, word, import->copy.now);

        if (!has_same_port(path, copy)) {
            if (is_kept && is_in_own_share(path->source_port))
                return false; /* This load balancer would give the port away too early. */
        } else if (is_served_here(copy->listener, FLOW_SOURCE(copy))) {
            /* Nobody else can have given the port of a current flow to another client. */
            return (word & USED ? is_expired_copy(path, word, import->copy.now) : !is_kept) ||
                   is_for_client(path, &copy->client, copy->client_port, copy->listener);
        }
    }
    if (!(word & USED))
        return true;
    if (is_served_here(path->listener, FLOW_SOURCE(path))) {
        if (word & ENDED)
            return true;
        if (!(word & ANSWERED)) /* The node does not answer, because it has the other connection at this port. */
            return has_same_port(path, copy) || rank >= RANK(RECENTLY_EXPIRED);
        /* If the node has just accepted a connection at this port, the one that was copied earlier is over. */
        if (import->mirrored && is_copied(word) && has_same_port(path, copy))
            return true;
        return is_expired(word, path->protocol, path->listener, import->copy.now);
    }
    /* A mirrored flow may be part of a flood, so it never evicts an established flow of another address. */
    return has_same_port(path, copy) || is_stale(path->listener, FLOW_SOURCE(path), copy) ||
           rank >= (import->mirrored ? RANK(HALF_OPEN) : RANK(IDLE_ESTABLISHED));
}

/* Return true if a copy may take its entry of `returns`, and store the entry's present word in `import`. */
long may_import(struct import *import) {
    struct return_path *path = import ? return_entry_of(&import->copy) : NULL;

    if (!path)
        return false;
    import->copy.word = read_word(&path->word);
    return may_replace(path, import->copy.word, import);
}

/* Write a copy into both tables, after may_import() has allowed it. Return false if there is no space for it. */
long insert_copy(struct import *import) {
    struct return_path *path = import ? return_entry_of(&import->copy) : NULL;

    if (!path)
        return false;

    struct new_flow *copy = &import->copy;
    struct splice *splice = splice_beside(&copy->path);
    __u64 flags = import->flow.splice.state == NOT_SPLICED ? 0 : SPLICED;

    if ((flags && !splice) || !lock_entry(&path->word, copy->word))
        return false;
    if (copy->word & USED && !may_leave_stale_entry(path, copy->word, copy->now))
        CALL(delete_flow, path);
    __builtin_memcpy(path, &copy->path, __builtin_offsetof(struct return_path, word));
    if (splice)
        *splice = import->flow.splice;
    import_numbers(import);

    __u32 timestamp = timestamp_of_copy(import);

    if (!CALL(insert_new_flow, copy)) {
        unlock_entry(&path->word, 0);
        return false;
    }
    flags = unknown_to_verifier(flags | (import->mirrored ? 0 : ESTABLISHED));
    /* The earlier timestamp keeps the client's first packet off the fast path. */
    update_flow(&copy->path, flags | (flags & ESTABLISHED ? EXPORTED : 0) | (__u32)(timestamp - JIFFIES_PER_S),
                WORD_TIMESTAMP, false);
    flags |= USED | ANSWERED | (copy->path.protocol == IPPROTO_TCP ? COPIED | UNPROVEN : 0);
    unlock_entry(&path->word, make_word(timestamp, copy->generation, flags));
    return true;
}

/* Count an imported flow for its service's limits, and return true. A new connection also uses its client's rate. */
static __always_inline bool settle_copy(struct import *import, const bool is_new) {
    if (!is_limited(import->flow.listener))
        return true;

    struct return_path *path = return_entry_of(&import->copy);
    __u64 fins = (__u64)import->flow.tags << SHARED_FINS_SHIFT & BOTH_FINS;

    if (path && fins && !is_served_here(path->listener, FLOW_SOURCE(path)))
        update_word(&path->word, read_word(&path->word), fins, import->copy.now, 0);
    CALL(settle_place, &(__u32){return_index_of(&import->copy)});
    if (is_new)
        CALL(charge_client, (&(struct applicant){applicant_of(&import->copy.path).client, import->flow.listener}));
    return true;
}

/* Insert a flow that describe_import() has described. Return false if it cannot be inserted. */
static __always_inline bool import_flow(struct import *import, const bool mirrored) {
    __u8 state = import->flow.splice.state;

    if (state != SPLICE_OPEN && (state != NOT_SPLICED || listener_at(import->flow.listener)->splicing & NAMED))
        return false;
    import->mirrored = mirrored;
    if (!mirrored && CALL(refresh_if_known, import))
        return settle_copy(import, false);
    import->rival_listener = CALL(listener_of_client, &import->copy.path);
    if (!CALL(may_import, import) || !CALL(make_way_for_client, import))
        return false;
    if (!mirrored)
        CALL(evict_stale_flow, &import->copy.path);
    return CALL(insert_copy, import) && settle_copy(import, mirrored);
}

/* Take note of a client's packet that another load balancer has forwarded. */
long import_report(struct import *import) {
    struct return_path *path = import ? return_entry_of(&import->copy) : NULL;

    if (!path)
        return 0;

    const struct return_path *copy = &import->copy.path;
    __u64 word = read_word(&path->word);

    if (!(word & USED) || !has_same_port(path, copy) ||
        !is_for_client(path, &copy->client, copy->client_port, copy->listener))
        return 0;
    if (copy->protocol == IPPROTO_TCP) {
        /* The client has answered a probe with a reset. The node never will if it has another connection here. */
        if (import->flow.ended && word & UNPROVEN && HANDSHAKE_ACK(path) == HANDSHAKE_ACK(copy))
            CALL(end_copy, path);
        else if (needs_proof(path, word))
            store_client_numbers(path, word, import->progress.numbers, false);
    } else if (is_served_here(path->listener, FLOW_SOURCE(path)) && !CALL(has_expired, path)) {
        update_word(&path->word, word, 0, import->copy.now, JIFFIES_PER_S);
        confirm_if_due(&(struct client_packet){.word = word, .index = index_of_path(path), .is_indirect = true});
    }
    return 0;
}

/* Mark a flow as ended, because another load balancer has seen its end. */
long end_copy(struct return_path *path) {
    if (!path)
        return 0;

    __u32 now = bpf_jiffies64();

    update_word(&path->word, read_word(&path->word), ENDED, now, 0);
    update_flow(path, ENDED | now, WORD_TIMESTAMP, false);
    settle(path);
    return 0;
}
#endif

#if WITH_FLOATING
#define SHORTEST_ABSENCE TICKS(0.05) /* An address cannot move away and back in less time. */

/* Return true if a node's segment is a repeated SYN/ACK, to which gale would answer with the client's first bytes. */
static __always_inline bool fetches_first_bytes(const struct packet_meta *meta, const struct reply_flow *reply) {
    __u32 index = reply->index;
    const struct splice *splice = SPLICING && reply->word & SPLICED ? splices.lookup(&index) : NULL;

    return splice && splice->state == SPLICE_OWING && meta->tcp_flags & TCP_SYN;
}

/*
 * Return true if a node's SYN/ACK or reset answers an attempt whose client may have connected through another load
 * balancer since. Either a copy of that connection has replaced the client's flow, or the address has been away. The
 * attempt must not go on, or a spliced connection would send its request to a second node. A client that still waits
 * repeats its segment, which renews the attempt.
 */
long answers_superseded_attempt(struct packet_meta *meta) {
    struct reply_flow reply;
    struct flow_match match;

    if (!find_tcp_reply_flow(meta, &reply) || !listener_at(reply.listener)->floating ||
        (reply.word & ANSWERED && !fetches_first_bytes(meta, &reply)))
        return false;
    if (!find_flow(&reply.client, reply.client_port, reply.listener, &match) || match.node != reply.node ||
        match.source_port != meta->destination_port)
        return true;

    __u32 age = word_age(reply.word, bpf_jiffies64());

    return age >= SHORTEST_ABSENCE && has_arrived_within(floating_of(listener_at(reply.listener), match.source), age);
}

static __always_inline bool is_superseded(struct packet_meta *meta) {
    return meta->tcp_flags & (TCP_SYN | TCP_RST) && CALL(answers_superseded_attempt, meta);
}
#else
/* Without floating addresses, this is a stub that the compiler removes. */
static __always_inline bool is_superseded(struct packet_meta *meta) {
    return false;
}
#endif
