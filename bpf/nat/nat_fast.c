// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file is the fast path of mode l4 on the public side. A packet in the middle of a flow is forwarded without any
 * further call. Global functions open flows, refresh their timestamps, and handle the packets that change their state.
 * Each either does exactly what the full path would do, or leaves the packet and its flow unchanged.
 */

/* These are the arguments that the fast path passes to its global functions, here and in dsr.c. */
struct plain_args {
    __u32 index; /* This is the flow's index in `flows`, or the first one that a new flow tries. */
    __u16 listener;
    __u8 tags : 2, version : 6;
    __u8 tc_handover; /* The function returns packet.tc_handover here. */
};

/* Start a packet with the link layer of a frame that the fast path has parsed. */
static __always_inline bool load_plain_frame(struct packet *packet, struct xdp_md *ctx, const struct plain_args *args) {
    *packet = (struct packet){.data = FRAME(ctx), .end = FRAME_END(ctx)};
    if (!args || packet->data + LINK_HEADER_MAX > packet->end)
        return false;

    const struct vlan_tag *tags = packet->data + ETH_HLEN;

    packet->eth = packet->data;
    packet->listener = args->listener;
    packet->tags = args->tags;
    packet->tpid = frame_protocol(packet->eth);
    /* These avoid branches, because the verifier would follow each one. */
    packet->vlan[0] = tags[0].control * ((packet->tags + 1) / 2);
    packet->vlan[1] = tags[1].control * (packet->tags / 2);
    packet->ip = packet->data + ip_offset(&packet->meta);
    return true;
}

/* Parse a plain packet again inside a global function, which is cheaper than passing all of its metadata. */
static __always_inline bool load_plain_packet(struct packet *packet, struct xdp_md *ctx, const struct plain_args *args,
                                              const int version) {
    return load_plain_frame(packet, ctx, args) && parse_plain(packet, 0xffff, version);
}

/* Report to the fast path whether TC has to send the frame, and return the verdict. */
static __always_inline enum verdict finish_plain_send(enum verdict verdict, const struct packet *packet,
                                                      struct plain_args *args) {
    args->tc_handover = packet->tc_handover;
    return verdict;
}

/* The fast path requires a lease to last this much longer, so that it needs to read the clock only once per tick. */
#define LEASE_MARGIN (4 * TICK_NS)

/*
 * Return true if the listener's address does not float, or is certainly held here. In the routed build, this sets
 * `source` as admit_floating() does.
 */
static __always_inline bool is_held_fast(struct packet *packet, const struct listener *listener, __u32 *source) {
#if WITH_FLOATING
    if (!listener->floating)
        return true;
    if (WITH_ROUTED)
        return admit_floating(packet, listener->floating, source, packet->version) == OPENED;

    const struct lease *lease = lease_of(listener->floating);
    struct cpu_state *cpu = this_cpu_state();
    __u64 tick = bpf_jiffies64();

    if (!lease || !cpu)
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

/* Insert a flow that has no entry yet, if its first choices in both tables are free. Otherwise return false. */
static __always_inline bool insert_fast(const struct new_flow *new_flow, struct return_path *path, __u32 first) {
    struct flow *flow = flows.lookup(&first);

    if (!flow)
        return false;

    __u64 flow_word = read_word(&flow->word), word = read_word(&path->word);
    __u32 now = new_flow->now;

    if (!is_vacant(flow, flow_word, now) || may_still_deliver(flow_word, now) ||
        (word & USED && (!may_leave_stale_entry(path, word, now) ||
                         rank_of_used_path(path, &new_flow->path, word, now) < RANK(REUSABLE))))
        return false;
    if (WITH_FLOATING && (word & (USED | ENDED)) == ENDED) /* A killed flow may keep its port (port_shares.h). */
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

/* Count a flow that has just been inserted, and send its first packet. */
static __always_inline enum verdict send_first(struct xdp_md *ctx, struct packet *packet,
                                               const struct listener *listener, const struct node *node,
                                               const struct new_flow *new_flow, const int version) {
    struct handshake_counts *counts = handshake_counts_of(listener, packet->protocol, version);

    if (!counts)
        return UNDECIDED;
    counts->begun++;
    if (packet->protocol == IPPROTO_TCP) {
        sample_syn(counts, packet);
        if (WITH_FLOATING && listener->floating)
            expect_synack(packet, new_flow);
    }
    packet->node = new_flow->path.number;
    packet->nat_source = FLOW_SOURCE(&new_flow->path);
    packet->nat_port = new_flow->path.source_port;
    return translate(ctx, packet, listener, node, OPENED, version);
}

/* Open a flow for a plain packet, with the slot's owner and its first choice of port, and send the packet. */
static __always_inline enum step open_plain(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;
    __u32 number, source = 0;

    if (!load_plain_packet(&packet, ctx, args, version))
        return GO_ON;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = choose_node(listener, &packet.source, packet.source_port, version, &number, false);

    if (!node || is_suspect(number) || HAIRPIN->shares_port || !is_held_fast(&packet, listener, &source))
        return GO_ON;

    const union address *routed = routed_source(&source, version);
    struct new_flow *new_flow = current_new_flow();

    if (!new_flow || (WITH_ROUTED && !routed))
        return GO_ON;
    packet.node = number;
    packet.nat_source = source;
    describe_flow(new_flow, &packet.meta, listener, node, routed, version);

    struct return_path *path = return_entry_of(new_flow);

    if (!path)
        return GO_ON;
    /*
     * Neither table is likely to be cached, and a miss takes longer than all the rest. So start this load before the
     * search in `flows`, and let the two overlap.
     */
    (void)*(volatile __u64 *)&path->word;
    if (WITH_FLOATING && packet.protocol == IPPROTO_TCP && listener->floating)
        prefetch_sequences(new_flow);
    if (search_set(args->index, 0, &packet.source, packet.source_port, packet.listener) != NO_INDEX ||
        !can_reach_over(node, version) || !fits(&packet, node, version))
        return GO_ON;
    learn_return_route(&new_flow->path, &packet);
    if (has_socket(ctx, new_flow) || !insert_fast(new_flow, path, args->index))
        return OPEN_AFTER_COLLISION;
    return decided(finish_plain_send(send_first(ctx, &packet, listener, node, new_flow, version), &packet, args));
}

/* This is open_plain() as a global function for IPv4. */
enum step open_plain4(struct call call) {
    return open_plain(call.ctx, call.values, 4);
}

/* This is open_plain() as a global function for IPv6. */
enum step open_plain6(struct call call) {
    return SERVES_IPV6 ? open_plain(call.ctx, call.values, 6) : GO_ON;
}

/* Send the first packet of a flow that insert_both() has inserted. */
static __always_inline enum verdict send_inserted(struct xdp_md *ctx, struct plain_args *args, const int version) {
    const struct new_flow *new_flow = current_new_flow();
    const struct node *node = new_flow ? node_at(new_flow->path.number) : NULL;
    struct packet packet;

    if (!node || !load_plain_packet(&packet, ctx, args, version))
        return UNDECIDED;
    return finish_plain_send(send_first(ctx, &packet, listener_at(packet.listener), node, new_flow, version), &packet,
                             args);
}

/* This is send_inserted() as a global function for IPv4. */
enum verdict send_inserted4(struct call call) {
    return send_inserted(call.ctx, call.values, 4);
}

/* This is send_inserted() as a global function for IPv6. */
enum verdict send_inserted6(struct call call) {
    return SERVES_IPV6 ? send_inserted(call.ctx, call.values, 6) : UNDECIDED;
}

/* Open a flow whose first bucket is occupied, and send its packet. */
enum verdict open_after_collision(struct call call) {
    struct plain_args *args = call.values;
    struct new_flow *new_flow = current_new_flow();

    if (!args || !new_flow)
        return UNDECIDED;

    enum verdict failure = insert_with_any_port(call.ctx, new_flow);

    if (failure == UNDECIDED)
        return args->version == 4 ? CALL_ON(send_inserted4, call.ctx, args) : CALL_ON(send_inserted6, call.ctx, args);

    struct handshake_counts *counts =
        handshake_counts_of(listener_at(args->listener), new_flow->path.protocol, args->version);

    if (counts) {
        counts->dropped++;
        counts->no_room++;
    }
    return failure;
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

/* These are the arguments of refresh_flow(). */
struct refresh_args {
    struct plain_args plain;
    __u64 word;   /* This is the state word with which the fast path has found the flow. */
    __u32 length; /* This is the length of the IP packet. */
    __u32 zero;
};

/*
 * Refresh the timestamps and the return route of an established flow, for a packet that changes nothing else. Return
 * false if there is more to do than that, and change nothing then.
 */
static __always_inline bool refresh_plain(struct xdp_md *ctx, const struct refresh_args *args, const int version) {
    __u32 index = args->plain.index, now = bpf_jiffies64();
    struct flow *flow = flows.lookup(&index);
    struct packet packet;

    if (!flow || !load_plain_frame(&packet, ctx, &args->plain))
        return false;
    packet.length = args->length;

    struct flow_match match = {flow, args->word, flow->node, flow->source_port, FLOW_SOURCE(flow)};
    const struct listener *listener = listener_at(flow->listener);
    const struct node *node = node_of(&match);
    __u64 word;

    /* With the PROXY protocol, the full path also has to check the flow's flag COOKIES_EXPIRED. */
    if (!node || !fits(&packet, node, version) || listener->earlier || uses_proxy_protocol(listener))
        return false;

    struct return_path *path = path_of(&match, &flow->client, flow->client_port, listener, flow->listener,
                                       listener->protocol, node, version, &word);

    if (!path || (word & (ESTABLISHED | ENDED)) != ESTABLISHED || (word & BOTH_FINS) == BOTH_FINS ||
        is_expired(word, listener->protocol, flow->listener, now) || !same_version(match.word, read_word(&flow->word)))
        return false;
    if (concerns_replication(listener, path, word, now))
        return false;
    refresh_return_route(path, &packet, now);
    if (word_age(word, now) >= JIFFIES_PER_S)
        set_timestamp(&path->word, now);
    set_timestamp(&flow->word, now);
    return true;
}

/* This is refresh_plain() as a global function. */
long refresh_flow(struct call call) {
    const struct refresh_args *args = call.values;

    if (!args)
        return false;
    return args->plain.version == 4 ? refresh_plain(call.ctx, args, 4)
                                    : SERVES_IPV6 && refresh_plain(call.ctx, args, 6);
}

/* Call refresh_flow() for the flow at an index of `flows`, which has the state word `word`. */
static __always_inline bool refresh_fast(struct xdp_md *ctx, const struct packet *packet, __u32 index, __u64 word,
                                         const int version) {
    struct refresh_args args = {{index, packet->listener, packet->tags, version}, word, packet->length};

    return CALL_ON(refresh_flow, ctx, &args);
}

/* Return true if a plain datagram must not open a flow (is_host_datagram), or cannot be parsed. */
long is_host_plain(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet packet;

    if (!load_plain_packet(&packet, ctx, call.values, 4) && !load_plain_packet(&packet, ctx, call.values, 6))
        return true;

    struct packet_meta meta = packet.meta;

    return CALL_ON(is_host_datagram, ctx, &meta);
}

/* Return the step for a packet that opens or updates a flow. If `known` is true, the flow is at `index`. */
static __always_inline enum step open_or_track(struct packet *packet, const struct listener *listener, __u32 index,
                                               const bool known) {
    if (listener->options & (known ? FULL_PATH_TRACKS : FULL_PATH_OPENS))
        return GO_ON;
    packet->index = index;
    if (known)
        return TRACK_FLOW;
    return packet->protocol == IPPROTO_UDP && (!listener->floating || is_own_source(listener)) ? OPEN_UNLESS_HOST_REPLY
                                                                                               : OPEN_FLOW;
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
            __be16 port =
                listener->floating ? search->client_port : first_port(search->client_port, UPLINK->machine_ports);

            if (uses_port_share(listener))
                port = port_in_own_share(port_hash(&search->client, search->client_port, 0));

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

/* Forward an l4 packet on the fast path. Return GO_ON to leave it to the full path. */
static __always_inline enum step nat_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *listener,
                                          const int version) {
    if (has_tcp_holder_elsewhere(listener))
        return GO_ON;
    if (unlikely(listener->splicing & READS_NAMES) && SPLICING)
        return dispatcher_fast(ctx, packet, version);

    const union address *client = &packet->source;
    __u64 first = flow_index(client, packet->source_port, packet->listener), index = first;
    bool syn = packet->tcp_flags & TCP_SYN; /* A SYN reads no table here, because open_plain() reads both. */
    struct flow_match match;

    if (unlikely(syn || !read_flow(first, client, packet->source_port, packet->listener, &match))) {
        index = NO_INDEX;
        if (!syn) {
            struct flow_search search = {*client, packet->source_port, packet->listener, first};

            index = CALL(search_other_ways, &search);
        }
        if (index == NO_INDEX)
            return opens_flow(packet) ? open_or_track(packet, listener, first, false) : GO_ON;
        if (!read_flow(index, client, packet->source_port, packet->listener, &match))
            return GO_ON;
    }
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
    if (unlikely(!needs_no_update(packet, match.word, bpf_jiffies64())) &&
        (!is_mid_flow(packet, match.word) || !refresh_fast(ctx, packet, index, match.word, version)))
        return open_or_track(packet, listener, index, true);

    const struct node *node = node_of(&match);

    if (unlikely(!node))
        return GO_ON;
    copy_flow_to_meta(&packet->meta, &match);
    if (unlikely(uses_proxy_protocol(listener)) && !(match.word & COOKIES_EXPIRED) &&
        may_replay_cookie(packet, node->address))
        return GO_ON;
    if (unlikely(listener->options & LOGGED) &&
        !(fits(packet, node, version) && count_logged(packet, client, packet->source_port, packet->listener, IN)))
        return GO_ON;
    return decided(translate(ctx, packet, listener, node, FORWARDED, version));
}
