// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the fast path of mode l4 on the public side. It begins at nat_fast(), at the end of the file, which
 * forwards a busy flow's packet without any further call. For all other packets, it names a step: global functions
 * search for flows, open them, and handle the packets that change their state. Each either forwards the packet as the
 * full path would, or leaves it unchanged.
 */

/* The fast path requires a lease to last this much longer, so that it needs to read the clock only once per tick. */
#define LEASE_MARGIN (4 * TICK_NS)

/*
 * Return true if the listener's address does not float, or is certainly held here. In the routed build, this sets
 * `source` as admit_floating() does.
 */
static __always_inline bool is_held_fast(struct packet *packet, const struct listener *listener, struct cpu_state *cpu,
                                         __u32 *source) {
#if WITH_FLOATING
    if (!listener->floating)
        return true;
    if (WITH_ROUTED)
        return admit_floating(packet, listener->floating, source, packet->version) == OPENED;

    const struct lease *lease = lease_of(listener->floating);
    __u64 tick = bpf_jiffies64();

    if (!lease)
        return false;
    if (cpu->tick != tick) {
        cpu->clock = bpf_ktime_get_ns();
        cpu->tick = tick;
    }
    return cpu->clock + LEASE_MARGIN < lease->until;
#else
    return true;
#endif
}

/*
 * Return true if an entry of `returns` is free, or holds a TCP connection that has ended and whose port is reusable.
 * Those are the usual cases of rank_of_path().
 */
static __always_inline bool is_plainly_reusable(const struct return_path *path, __u64 word, __u32 now) {
    if (!(word & USED))
        return !(word & ENDED); /* A killed UDP flow may keep its port. */
    return word & ENDED && path->protocol == IPPROTO_TCP &&
           word_age(word, now) >= (word & NODE_FIRST ? PORT_REUSE_DELAY_TCP : TIMEOUT_ENDED);
}

/* Return true if a new flow may take its entry of `returns`, whose word is in `new_flow`, without any further work. */
long is_reusable_path(struct new_flow *new_flow) {
    const struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;

    return path && new_flow->word & USED && may_leave_stale_entry(path, new_flow->word, new_flow->now) &&
           rank_of_expired(path, has_same_port(path, &new_flow->path), new_flow->word, new_flow->now) >= RANK(REUSABLE);
}

/* Return the first or second entry of a new flow's set if it is vacant, and store its word. Otherwise return NULL. */
static __always_inline struct flow *vacant_flow(const struct new_flow *new_flow, __u32 index, __u64 *word) {
    struct flow *flow = flows.lookup(&index);

    if (!flow || is_vacant(flow, *word = read_word(&flow->word), new_flow->now))
        return flow;
    if (flow->client_port == new_flow->path.client_port) /* Another CPU may just have inserted the same flow. */
        return NULL;
    index = way_index(index, 1);
    flow = flows.lookup(&index);
    return flow && is_vacant(flow, *word = read_word(&flow->word), new_flow->now) ? flow : NULL;
}

/*
 * Insert a flow that has no entry yet, if `path` and one of its first two entries in `flows` are free. Otherwise return
 * false.
 */
static __always_inline bool insert_fast(struct new_flow *new_flow, struct return_path *path, __u32 first) {
    __u64 flow_word = 0, word = new_flow->word = read_word(&path->word);
    __u32 now = new_flow->now;

    if (has_address_just_arrived(now) || !(is_plainly_reusable(path, word, now) || CALL(is_reusable_path, new_flow)))
        return false;

    struct flow *flow = vacant_flow(new_flow, first, &flow_word);

    if (!flow)
        return false;
    if (!lock_entry(&path->word, word))
        return false;
    if (!lock_entry(&flow->word, flow_word)) {
        unlock_entry(&path->word, 0);
        return false;
    }

    __u64 updated = make_word(now, new_flow->generation, USED);

    __builtin_memcpy(path, &new_flow->path, __builtin_offsetof(struct return_path, word));
    write_flow(flow, &new_flow->path);
    unlock_entry(&flow->word, updated);
    unlock_entry(&path->word, updated);
    return true;
}

/* Count a flow that has just been inserted, and send its first packet. `index` is that of its return path. */
static __always_inline enum verdict send_first(struct xdp_md *ctx, struct packet *packet,
                                               const struct listener *listener, const struct node *node,
                                               struct new_flow *new_flow, __u32 index, const int version) {
    struct handshake_counts *counts = handshake_counts_of(listener, packet->protocol, version);

    if (!counts)
        return UNDECIDED;
    counts->begun++;
    if (packet->protocol == IPPROTO_TCP) {
        note_routed_client(&packet->source);
        if (WITH_FLOATING && listener->floating)
            expect_synack(packet, index);
    }

    const struct tcphdr *tcp = packet->transport;
    struct member_counts *member = add_to_member(handshake_kind(listener, packet->protocol, version),
                                                 new_flow->path.number, MEMBER_COUNTER(begun));

    if (packet->protocol == IPPROTO_TCP && member && is_next_followed(member) && (void *)(tcp + 1) <= packet->end) {
        struct followed_syn *syn = &((struct scratch *)new_flow)->followed_syn; /* `new_flow` is its first field. */

        syn->index = return_index_of(new_flow);
        syn->sequence = tcp->seq;
        follow_connection(syn);
    }
    packet->node = new_flow->path.number;
    packet->nat_source = FLOW_SOURCE(&new_flow->path);
    packet->nat_port = new_flow->path.source_port;
    return translate(ctx, packet, listener, node, OPENED, version);
}

/*
 * Start to load all that a new TCP flow needs from the tables: its set in `flows`, its return path, and the entry of
 * `sequences` at the same index. None is likely to be cached, and the misses overlap only if the loads are close
 * together. Loading more than the set's first entry here gains nothing.
 */
static __always_inline void prefetch_tables(const volatile struct return_path *path, __u32 index, __u32 first,
                                            bool with_sequences) {
    prefetch_flow(first);
    (void)path->word;
    if (with_sequences)
        prefetch_sequences(index);
}

/* Open a flow for a plain packet, with the slot's owner and its first choice of port, and send the packet. */
static __always_inline enum step open_plain(struct xdp_md *ctx, struct plain_args *args, const int version,
                                            const bool usual) {
    struct packet packet;
    __u32 number, source = 0;

    if (!args || !(usual ? load_usual_packet(&packet, ctx) : load_plain_packet(&packet, ctx, args, version)))
        return GO_ON;
    packet.listener = args->listener;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = choose_node(listener, &packet.source, packet.source_port, version, &number, false);

    if (!node || is_suspect(number) || HAIRPIN->shares_port || !can_reach_over(node, version) ||
        !fits(&packet, node, version))
        return GO_ON;

    struct scratch *scratch = this_scratch();

    if (!scratch || !is_held_fast(&packet, listener, &scratch->cpu_state, &source))
        return GO_ON;

    const union address *routed = routed_source(&source, version);
    struct new_flow *new_flow = &scratch->new_flow;

    if (WITH_ROUTED && !routed)
        return GO_ON;
    packet.node = number;
    packet.nat_source = source;
    describe_flow(new_flow, &packet.meta, listener, node, routed, version);

    learn_return_route(&new_flow->path, &packet);

    __u32 index = return_index_of(new_flow);
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return GO_ON;
    new_flow->is_hurried = false;
    if (is_limited(packet.listener) && !CALL(prepare_places, new_flow))
        return GO_ON;
    /* For a datagram, search_other_ways() has searched the set already. */
    if (packet.protocol == IPPROTO_TCP) {
        new_flow->skips_sockets = may_skip_sockets(new_flow, hop_to(node, version));
        if (unlikely(lacks_free_ports(demand_at(&new_flow->path), new_flow->now))) {
            new_flow->is_hurried = true; /* find_port_at_once() reads the set, together with several ports. */
            return OPEN_AFTER_COLLISION;
        }
        prefetch_tables(path, index, args->index, WITH_FLOATING && listener->floating);
        if (may_be_in_set(args->index, &packet.source, packet.source_port))
            return GO_ON;
    } else if (WITH_FLOATING && *habits_of(&new_flow->path) & SENDS_LATE) {
        return GO_ON; /* The flow may have to be established at once. */
    }
    if (is_port_of_socket(ctx, new_flow) || !insert_fast(new_flow, path, args->index))
        return OPEN_AFTER_COLLISION;
    if (is_limited(packet.listener))
        return SEND_INSERTED;
    return decided(
        finish_plain_send(send_first(ctx, &packet, listener, node, new_flow, index, version), &packet, args));
}

/* This is open_plain() as a global function for IPv4. */
enum step open_plain4(struct call call) {
    return open_plain(call.ctx, call.values, 4, false);
}

/* This is open_plain() as a global function for IPv6. */
enum step open_plain6(struct call call) {
    return SERVES_IPV6 ? open_plain(call.ctx, call.values, 6, false) : GO_ON;
}

/* This is open_plain() as a global function for the usual frames (plain.h). */
enum step open_usual(struct call call) {
    return open_plain(call.ctx, call.values, 4, true);
}

/* Call the right one of those three. */
static __always_inline enum step open_fast(struct xdp_md *ctx, struct plain_args *args) {
    const void *frame = FRAME(ctx);

    if (frame + ETH_HLEN + USUAL_HEADERS <= FRAME_END(ctx) && is_usual_frame(frame))
        return CALL_ON(open_usual, ctx, args);
    return args->version == 4 ? CALL_ON(open_plain4, ctx, args) : CALL_ON(open_plain6, ctx, args);
}

/* Send the first packet of current_new_flow(), which is in the tables. */
static __always_inline enum verdict send_inserted(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct new_flow *new_flow = current_new_flow();
    const struct node *node = new_flow ? node_at(new_flow->path.number) : NULL;
    struct packet packet;

    if (!node || !load_plain_packet(&packet, ctx, args, version))
        return UNDECIDED;
    return finish_plain_send(
        send_first(ctx, &packet, listener_at(packet.listener), node, new_flow, return_index_of(new_flow), version),
        &packet, args);
}

/* This is send_inserted() as a global function for IPv4. */
enum verdict send_inserted4(struct call call) {
    return send_inserted(call.ctx, call.values, 4);
}

/* This is send_inserted() as a global function for IPv6. */
enum verdict send_inserted6(struct call call) {
    return SERVES_IPV6 ? send_inserted(call.ctx, call.values, 6) : UNDECIDED;
}

/*
 * Count current_new_flow() for its service's limits, and send its packet unless they withdraw it. In the other order, a
 * withdrawn flow would look like a SYN that its member has not answered.
 */
static __always_inline enum verdict count_and_send(struct xdp_md *ctx, struct plain_args *args) {
    enum verdict verdict = is_limited(args->listener) ? take_places() : OPENED;

    if (verdict != OPENED)
        return verdict;
    return args->version == 4 ? CALL_ON(send_inserted4, ctx, args) : CALL_ON(send_inserted6, ctx, args);
}

/* Insert a flow that insert_fast() has turned down or would hardly find a port for. */
enum step open_after_collision(struct call call) {
    struct plain_args *args = call.values;
    struct new_flow *new_flow = current_new_flow();

    if (!args || !new_flow)
        return GO_ON;

    enum step step = new_flow->is_hurried ? CALL_ON(find_port_at_once, call.ctx, new_flow) : SEARCH_AGAIN;

    if (step == EXAMINE_FLOW)
        return GO_ON;

    enum verdict failure =
        step == GO_ON ? verdict_of(insert_at_port(new_flow)) : insert_with_any_port(call.ctx, new_flow);

    if (failure == UNDECIDED)
        return SEND_INSERTED;

    struct unserved packet = {args->listener, new_flow->path.number, new_flow->path.protocol, args->version, failure};

    CALL(count_unserved, &packet);
    return decided(failure);
}

/* Update a known flow's state with a plain packet, and send the packet. */
static __always_inline enum verdict track_plain(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;
    struct flow_match match;

    if (!load_plain_packet(&packet, ctx, args, version) || packet.tcp_flags & TCP_SYN ||
        !read_flow(args->index, &packet.source, packet.source_port, packet.listener, &match))
        return UNDECIDED;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = node_of(&match);

    if (!node || !fits(&packet, node, version) ||
        !track_flow(&packet, listener, packet.listener, &match, node, bpf_jiffies64(), version, false))
        return UNDECIDED;
    copy_flow_to_meta(&packet.meta, &match);
    return finish_plain_send(translate(ctx, &packet, listener, node, FORWARDED, version), &packet, args);
}

/* This is track_plain() as a global function for IPv4. */
enum verdict track_plain4(struct call call) {
    return track_plain(call.ctx, call.values, 4);
}

/* This is track_plain() as a global function for IPv6. */
enum verdict track_plain6(struct call call) {
    return SERVES_IPV6 ? track_plain(call.ctx, call.values, 6) : UNDECIDED;
}

/* Return true if a plain datagram must not open a flow (is_host_datagram), or cannot be parsed. */
long is_host_plain(struct call call) {
    struct xdp_md *ctx = call.ctx;
    const struct plain_args *args = call.values;
    struct packet packet;

    if (!args ||
        !(args->version == 4 ? load_plain_packet(&packet, ctx, args, 4) : load_plain_packet(&packet, ctx, args, 6)))
        return true;

    struct packet_meta meta = packet.meta;

    return CALL_ON(is_host_datagram, ctx, &meta);
}

/* Return true if a packet without a flow may be a reply to this machine's own socket. */
static __always_inline bool may_be_host_reply(const struct listener *listener, __u8 protocol) {
    return protocol == IPPROTO_UDP && (!listener->floating || is_own_source(listener));
}

/* Return the step for a packet that opens a flow, once it has passed the limits. */
static __always_inline enum step step_to_open(const struct listener *listener, __u8 protocol) {
    if (listener->options & FULL_PATH_OPENS)
        return GO_ON;
    return may_be_host_reply(listener, protocol) ? OPEN_UNLESS_HOST_REPLY : OPEN_FLOW;
}

/* Return the step for a packet that opens or updates a flow. If `known` is true, the flow is at `index`. */
static __always_inline enum step open_or_track(struct packet *packet, const struct listener *listener, __u32 index,
                                               const bool known) {
    if (known && listener->options & FULL_PATH_TRACKS)
        return GO_ON;
    packet->index = index;
    if (known)
        return TRACK_FLOW;
    return is_limited(packet->listener) ? CHECK_LIMITS : step_to_open(listener, packet->protocol);
}

/* These are the arguments of search_other_ways(). */
struct flow_search {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 first;
};

/*
 * Return the index of a flow that is not in the first entry of its set, or NO_INDEX. A datagram that gets here will
 * probably open a new flow, so its entry of `returns` is prefetched while the CPU is still waiting for `flows`. The
 * routed build cannot do that, because there the entry depends on a SNAT address that is chosen later.
 */
long search_other_ways(struct flow_search *search) {
    if (!search)
        return NO_INDEX;

    const struct listener *listener = listener_at(search->listener);

    if (!WITH_ROUTED && listener->protocol == IPPROTO_UDP) {
        __u32 number, version = listener->address.halves[0] ? 6 : 4;
        const struct node *node = choose_node(listener, &search->client, search->client_port, version, &number, false);

        if (node) {
            union address address = node_address(node, version);
            __u64 fingerprint = path_fingerprint(&address, &listener->source, version);
            __be16 port = uses_port_share(listener)
                              ? port_in_own_share(port_hash(&search->client, search->client_port, 0))
                              : shifted_port(&search->client, search->client_port);

            if (!listener->floating)
                port = first_port(port, UPLINK->machine_ports);

            __u32 index = return_index(return_base(fingerprint, target_port_of(node, listener), IPPROTO_UDP), port);
            const volatile struct return_path *path = returns.lookup(&index);

            if (path)
                (void)path->word;
        }
    }
    return search_set(search->first, 1, &search->client, search->client_port, search->listener);
}

/* splice_fast.c defines these two. */
static __always_inline enum step dispatcher_fast(struct xdp_md *ctx, struct packet *packet, const int version);
static __always_inline enum step spliced_fast(struct xdp_md *ctx, struct packet *packet, __u32 index,
                                              const int version);

/*
 * Find a packet's flow, starting at the index `first`. Forward the packet if it does not change
 * the flow's state, and otherwise return the next step.
 */
static __always_inline enum step examine_flow(struct xdp_md *ctx, struct packet *packet, __u32 first,
                                              const int version) {
    const struct listener *listener = listener_at(packet->listener);
    const union address *client = &packet->source;
    __u64 index = first;
    struct flow_match match;

    if (SPLICING && listener->splicing & READS_NAMES) {
        struct named_search search = {*client, packet->source_port, packet->listener};

        index = (__u32)CALL(search_behind_dispatcher, &search);
        return index == NO_INDEX || has_tcp_holder_elsewhere(listener) ? GO_ON
                                                                       : spliced_fast(ctx, packet, index, version);
    }
    if (!read_flow(first, client, packet->source_port, packet->listener, &match)) {
        struct flow_search search = {*client, packet->source_port, packet->listener, first};

        index = CALL(search_other_ways, &search);
        if (index == NO_INDEX)
            return opens_flow(packet) && !has_ring_note(&packet->meta) ? open_or_track(packet, listener, first, false)
                                                                       : GO_ON;
        if (!read_flow(index, client, packet->source_port, packet->listener, &match))
            return GO_ON;
    }
    if (has_tcp_holder_elsewhere(listener))
        return GO_ON;
    if (unlikely(match.word & (ENDED | SPLICED))) {
        if (match.word & ENDED)
            return GO_ON;
        if (SPLICING && packet->protocol == IPPROTO_TCP)
            return spliced_fast(ctx, packet, index, version);
    }
#if WITH_ROUTED
    if (unlikely(may_be_outdated(packet, &match)) && listener->floating)
        return GO_ON;
#endif
    if (!is_mid_flow(packet, match.word))
        return open_or_track(packet, listener, index, true);

    const struct node *node = node_of(&match);

    if (unlikely(!node || !fits(packet, node, version)))
        return GO_ON;
    if (is_refresh_due(match.word) && !refresh_fast(ctx, packet, index, match.word, version))
        return open_or_track(packet, listener, index, true);
    copy_flow_to_meta(&packet->meta, &match);
    if (uses_proxy_protocol(listener) && !(match.word & COOKIES_EXPIRED) && may_replay_cookie(packet, node->address))
        return GO_ON;
    if (listener->options & LOGGED && !count_logged(packet, client, packet->source_port, packet->listener, IN))
        return GO_ON;
    return decided(translate(ctx, packet, listener, node, FORWARDED, version));
}

/* Run examine_flow(), and pass its results on in `args`. */
static __always_inline enum step examine_plain(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;

    if (!load_plain_packet(&packet, ctx, args, version))
        return GO_ON;

    enum step step = examine_flow(ctx, &packet, args->index, version);

    args->index = packet.index;
    args->egress = packet.egress;
    return step;
}

/* This is examine_plain() as a global function for IPv4. */
enum step examine_flow4(struct call call) {
    return examine_plain(call.ctx, call.values, 4);
}

/* This is examine_plain() as a global function for IPv6. */
enum step examine_flow6(struct call call) {
    return SERVES_IPV6 ? examine_plain(call.ctx, call.values, 6) : GO_ON;
}

/*
 * Forward a packet in mid-flow, and return the next step for any other l4 packet. Each further case here would
 * take registers from all packets, and through public_usual() it would take stack from all other functions.
 */
static __always_inline enum step nat_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *listener,
                                          const int version) {
    if (SPLICING && unlikely(listener->splicing & READS_NAMES))
        return may_have_holder_elsewhere(listener) ? EXAMINE_FLOW : dispatcher_fast(ctx, packet, version);

    __u32 first = packet->index = flow_index_fast(&packet->source, packet->source_port, packet->listener, version);

    if (unlikely(packet->tcp_flags & TCP_SYN)) /* It reads no table here, because open_plain() reads all at once. */
        return !opens_flow(packet)            ? GO_ON
               : is_limited(packet->listener) ? CHECK_LIMITS
                                              : step_to_open(listener, IPPROTO_TCP);
    if (unlikely(listener->options & LOGGED))
        return EXAMINE_FLOW;

    struct flow *flow = flows.lookup(&first);

    if (!flow)
        return GO_ON;

    __u64 word = read_word(&flow->word);

    if (unlikely(!is_flow(flow, &packet->source, packet->source_port, packet->listener) ||
                 may_have_holder_elsewhere(listener)))
        return EXAMINE_FLOW;
    if (unlikely((word & (USED | ESTABLISHED | ENDED | SPLICED)) != (USED | ESTABLISHED) ||
                 packet->tcp_flags & (TCP_FIN | TCP_RST))) {
        /* All these steps read the entry again, and may still leave the packet to the full path. */
        if ((word & (USED | ENDED)) != USED || (WITH_ROUTED && packet->protocol == IPPROTO_UDP))
            return EXAMINE_FLOW;
        if (SPLICING && word & SPLICED && packet->protocol == IPPROTO_TCP)
            return FORWARD_SPLICED;
        return word & SPLICED ? EXAMINE_FLOW : open_or_track(packet, listener, packet->index, true);
    }

    struct flow_match match = {flow, word, flow->node, flow->source_port, FLOW_SOURCE(flow)};

    if (unlikely(read_word(&flow->word) != word || (uses_proxy_protocol(listener) && !(word & COOKIES_EXPIRED))))
        return EXAMINE_FLOW;
#if WITH_ROUTED
    if (unlikely(may_be_outdated(packet, &match)))
        return EXAMINE_FLOW;
#endif
    asm("" : "+r"(word)); /* LLVM would keep two copies of it on the stack. */
    match.word = word;
    if (unlikely(is_refresh_due(word)) && !refresh_fast(ctx, packet, packet->index, word, version))
        return open_or_track(packet, listener, packet->index, true);

    const struct node *node = node_of(&match);

    if (unlikely(!node))
        return GO_ON;
    copy_flow_to_meta(&packet->meta, &match);
    return decided(translate(ctx, packet, listener, node, FORWARDED, version));
}
