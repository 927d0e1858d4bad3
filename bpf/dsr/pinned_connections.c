// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file finds the node for an l2 or l3 packet whose slot has moved, and maintains the table of pinned connections.
 * That keeps established TCP connections on their node when slots are reassigned. pinned_connections.h explains the
 * rules, and why the map and its structs are called `strays` and `stray`.
 *
 * Other releases read these structs, so their fields keep names that are easy to misread:
 *
 * - `birth` is not a time, but the generation of a node's number.
 * - `opening` is the sequence number after the last SYN, and `next` is the node that got that SYN.
 * - In a move, `since` is when the slot was flagged, `began` is when its learning period started, and `earlier` is the
 *   node that owned it before.
 */

/*
 * Return the node with this number and generation. Return NULL if it has been removed, even if another node has its
 * number now.
 */
static __always_inline struct node *node_with_generation(__u32 number, __u8 generation) {
    struct node *node = node_at(number);

    return node && node->birth == generation ? node : NULL;
}

/*
 * Record that a SYN has gone to the slot's owner. New entries are created only during the learning period, or for the
 * port of a reported connection, so a SYN flood cannot fill the table at other times.
 */
static __always_inline void record_syn(const struct stray_key *key, struct stray *pinned, const struct slot *slot,
                                       const struct node *owner, const struct tcphdr *tcp, __u32 now, bool may_create) {
    __u32 next_seq = bpf_ntohl(tcp->seq) + 1;

    if (pinned) {
        pinned->opening = next_seq;
        pinned->next_birth = owner->birth;
        pinned->next = slot->owner & ~MOVED;
    } else if (may_create) {
        struct stray entry = {
            .seen = now,
            .opening = next_seq,
            .slot = slot->full_index,
            .next = slot->owner & ~MOVED,
            .next_birth = owner->birth,
        };

        strays.update(key, &entry);
    }
}

/*
 * Pin a connection to a node, unless the packet is a RST. If `existing` is given, its pending SYN is kept, because this
 * packet is not the one that continues it.
 */
static __always_inline void pin_connection(const struct stray_key *key, const struct stray *existing,
                                           const struct slot *slot, __u16 number, const struct node *node,
                                           const struct packet *packet, __u32 now) {
    struct stray entry = {
        .seen = now,
        .slot = slot->full_index,
        .node = number,
        .birth = node->birth,
        .ended = !!(packet->tcp_flags & TCP_FIN),
    };

    if (packet->tcp_flags & TCP_RST)
        return;
    if (existing) {
        entry.opening = existing->opening;
        entry.next = existing->next;
        entry.next_birth = existing->next_birth;
    }
    strays.update(key, &entry);
}

/* Update a pinned connection's timestamp, and record a FIN or RST. */
static __always_inline void refresh_pinned(struct stray *pinned, const struct packet *packet, __u32 now) {
    if (packet->tcp_flags & (TCP_FIN | TCP_RST))
        pinned->ended = 1;
    if (raw_age(pinned->seen, now) >= (pinned->ended ? 1 : PINNED_REFRESH_INTERVAL))
        pinned->seen = now;
}

/* Return the node whose agent has reported this connection and store its number, or return NULL. */
static __always_inline struct node *reported_node(struct stray_key *key, __u32 *number, __u32 now, bool refresh) {
    struct reported_socket *socket = reported.lookup(key);

    if (!socket)
        return NULL;
    if (refresh && raw_age(socket->seen, now) >= PINNED_REFRESH_INTERVAL)
        socket->seen = now;
    *number = socket->node;
    return node_with_generation(*number, socket->birth);
}

/*
 * Return the node for a packet whose slot is MOVED, or NULL if there is none. `number` receives the node's number, with
 * the flag MOVED if that node is not the slot's owner. An ICMP error or a non-first fragment follows its connection,
 * but does not change the table.
 */
static __always_inline struct node *node_in_moved_slot(const struct packet *packet, const union address *client,
                                                       __be16 client_port, const struct listener *listener,
                                                       const struct slot *slot, __u32 *number, const bool dry_run) {
    const struct tcphdr *tcp = packet->transport;
    const struct move *move = slot_move(slot);
    __u32 owner_number = slot->owner & ~MOVED, pinned_to = NO_OWNER, now = bpf_jiffies64();
    struct node *owner = node_at(owner_number), *node = NULL;

    *number = owner_number;
    if (listener->protocol != IPPROTO_TCP || !move)
        return owner;

    bool learning = ticks_since(move->began, now) < LEARNING;
    bool is_segment =
        packet->protocol == IPPROTO_TCP && packet->fragment != NON_FIRST_FRAGMENT && (void *)(tcp + 1) <= packet->end;
    struct stray_key key = {
        .client = *client,
        .address = listener->address,
        .client_port = client_port,
        .port = listener->port,
    };
    struct stray *pinned = strays.lookup(&key);

    if (pinned && (__s32)(pinned->seen - move->since) < 0)
        pinned = NULL;
    asm("" : "+r"(pinned)); /* LLVM would test a flag instead of the pointer, which the verifier cannot follow. */
    if (is_segment && opens_flow(packet)) {
        if (owner && !dry_run)
            record_syn(&key, pinned, slot, owner, tcp, now, learning || reported.lookup(&key));
        return owner;
    }
    if (pinned && is_segment && continues_syn(tcp, packet->tcp_flags, pinned)) {
        pinned_to = pinned->next;
        node = node_with_generation(pinned_to, pinned->next_birth);
        if (node && !dry_run)
            pin_connection(&key, NULL, slot, pinned_to, node, packet, now);
    } else if (pinned && pinned->node != NO_OWNER) {
        pinned_to = pinned->node;
        node = node_with_generation(pinned_to, pinned->birth);
        if (is_segment && !dry_run)
            refresh_pinned(pinned, packet, now);
    } else {
        node = reported_node(&key, &pinned_to, now, is_segment && !dry_run);
        if (!node && learning) {
            pinned_to = move->earlier;
            node = node_at(pinned_to);
        }
        /* The other load balancers learn of a remembered connection only from its pin. */
        if (node && (learning || (IS_UNREPORTED(node) && pinned_to != owner_number)) && is_segment && !dry_run)
            pin_connection(&key, pinned, slot, pinned_to, node, packet, now);
    }
    if (!node || pinned_to == owner_number)
        return owner;
    *number = pinned_to | MOVED;
    return node;
}

#define LAST_SENDER(hash) GLOBAL_ARRAY(__u32, last_senders, (hash) >> 16)

/* Return the fingerprint that a connection with this hash leaves in its LAST_SENDER. */
static __always_inline __u32 sender_mark(const union address *client, __u32 hash) {
    return (hash + (client->words[0] ^ client->words[1] ^ client->words[2] ^ client->words[3])) | 1;
}

/*
 * Add, refresh or end the entry in `reported` for a segment that goes to this node. meta->node has the flag MOVED if
 * that is not the slot's owner. Until a connection has an entry, it has only its fingerprint. A FIN or RST
 * clears the lowest bit of that, so that the last ACKs do not bring the entry back.
 */
static __always_inline void remember(const struct packet_meta *meta, const struct listener *listener,
                                     const struct node *node) {
    struct stray_key key = {meta->source, listener->address, meta->source_port, listener->port};
    struct reported_socket *known = meta->tcp_flags & TCP_SYN ? NULL : reported.lookup(&key);
    struct reported_socket entry = {bpf_jiffies64(), .node = meta->node & ~MOVED, .birth = node->birth};
    bool ends = meta->tcp_flags & (TCP_FIN | TCP_RST), has_stayed = meta->node & MOVED;
    bool is_same = known && known->node == entry.node && known->birth == entry.birth;
    bool is_current = is_same && !known->ended && raw_age(known->seen, entry.seen) < PINNED_REFRESH_INTERVAL;

    if (known && (known->session || (ends ? !is_same : is_current)))
        return;

    __u32 *last = LAST_SENDER(meta->hash), open = sender_mark(&key.client, meta->hash);

    entry.slot = (listener->affinity ? hash_client(&key.client) : meta->hash) & SLOT_MASK;
    if (known && (has_stayed || !ends)) { /* The last ACKs need the entry to find their node, so gale-lb deletes it. */
        entry.ended = ends || (has_stayed && is_same && known->ended);
        *known = entry;
    } else if (ends) {
        *last = open - 1;
        if (known && !reported.delete(&key))
            __sync_fetch_and_add(&GLOBALS->remembered, -1);
    } else if (meta->tcp_flags & TCP_SYN || (*last | 1) != open) {
        *last = open;
    } else if (*last == open && GLOBALS->remembered < REPORTED_SOCKETS / 2 && !reported.insert(&key, &entry)) {
        __sync_fetch_and_add(&GLOBALS->remembered, 1);
    }
}

/* This is remember() as a global function, for any packet. */
long remember_connection(struct packet_meta *meta) {
    const struct node *node = meta && !DRY_RUN ? node_at(meta->node & ~MOVED) : NULL;

    if (node && IS_UNREPORTED(node) && meta->protocol == IPPROTO_TCP && meta->fragment != NON_FIRST_FRAGMENT)
        remember(meta, listener_at(meta->listener), node);
    return 0;
}
