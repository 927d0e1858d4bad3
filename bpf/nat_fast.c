// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4, the fast path of the public side. Packets in the middle of a flow are sent without a call. One function
 * opens flows, and one takes packets that change a flow's state or renew its stamps. Each does what the full path
 * would do, or returns UNDECIDED with the packet and its flow unchanged.
 */

#define FULL_PATH_OPTIONS (PROXY_PROTOCOL | LEAST_CONNECTIONS)

/* What the fast path tells its functions, here and in dsr.c. */
struct plain_args {
    __u32 index; /* in `flows`: that of the flow, or the first that a new one tries */
    __u16 listener;
    __u8 tags : 2, version : 6;
    __u8 tc_handover; /* their answer, beside the verdict */
};

static __always_inline bool load_plain_packet(struct packet *packet, struct xdp_md *ctx, const struct plain_args *args,
                                              const int version) {
    *packet = (struct packet){.data = FRAME(ctx), .end = FRAME_END(ctx)};
    if (!args || packet->data + LINK_HEADER_MAX > packet->end)
        return false;

    const struct vlan_tag *tags = packet->data + ETH_HLEN;

    packet->eth = packet->data;
    packet->listener = args->listener;
    packet->tags = args->tags;
    packet->tpid = frame_protocol(packet->eth);
    packet->vlan[0] = tags[0].control * ((packet->tags + 1) / 2); /* no branches: the verifier would follow each */
    packet->vlan[1] = tags[1].control * (packet->tags / 2);
    packet->ip = packet->data + ip_offset(&packet->meta);
    return parse_plain(packet, 0xffff, version);
}

static __always_inline enum verdict finish_plain_send(enum verdict verdict, const struct packet *packet,
                                                      struct plain_args *args) {
    args->tc_handover = packet->tc_handover;
    return verdict;
}

/* A lease has to last this long. Then a clock that is read once a tick will do. */
#define LEASE_MARGIN (4 * SECOND / JIFFIES_PER_S)

/* True if the address is held here, or does not float. `source`: as for admit_floating(). */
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

/* Enters a flow that has no entry yet, if the first places of both tables are nobody's. */
static __always_inline bool insert_fast(const struct new_flow *new_flow, struct return_path *path, __u32 first) {
    struct flow *flow = flows.lookup(&first);

    if (!flow)
        return false;

    __u64 flow_word = read_word(&flow->word), word = read_word(&path->word);
    __u32 now = new_flow->now;

    if (!is_vacant(flow_word, now) ||
        (word & USED && (!may_leave_stale_entry(word, path->protocol, now) ||
                         rank_of_path(path, &new_flow->path, word, now) < RANK(REUSABLE))))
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

/* Counts a flow that has been entered, and sends its packet. */
static __always_inline enum verdict send_first(struct xdp_md *ctx, struct packet *packet,
                                               const struct listener *listener, const struct node *node,
                                               const struct new_flow *new_flow, const int version) {
    struct handshake_counts *counts = handshake_counts_of(listener, packet->protocol, version);

    if (!counts)
        return UNDECIDED;
    counts->begun++;
    if (packet->protocol == IPPROTO_TCP)
        sample_syn(counts, packet);
    packet->node = new_flow->path.number;
    packet->nat_source = FLOW_SOURCE(&new_flow->path);
    packet->nat_port = new_flow->path.source_port;
    return translate(ctx, packet, listener, node, OPENED, version);
}

/* current_new_flow() needs insert_both(). The stack has no room to call that from here. */
#define BUCKET_OCCUPIED (UNDECIDED + 1)

static __always_inline enum verdict open_plain(struct xdp_md *ctx, struct plain_args *args, const int version) {
    struct packet packet;
    __u32 number, source = 0;

    if (!load_plain_packet(&packet, ctx, args, version))
        return UNDECIDED;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = choose_node(listener, &packet.source, packet.source_port, version, &number, false);

    if (!node || is_suspect(number) || HAIRPIN->shares_port || !is_held_fast(&packet, listener, &source))
        return UNDECIDED;

    const union address *routed = routed_source(&source, version);
    struct new_flow *new_flow = current_new_flow();

    if (!new_flow || (WITH_ROUTED && !routed))
        return UNDECIDED;
    packet.node = number;
    packet.nat_source = source;
    describe_flow(new_flow, &packet.meta, listener, node, routed, version);

    struct return_path *path = return_entry_of(new_flow);

    if (!path)
        return UNDECIDED;
    /* Neither table is in a cache, and memory takes longer than all the rest. So both are asked before one answers. */
    (void)*(volatile __u64 *)&path->word;
    if (search_set(args->index, 0, &packet.source, packet.source_port, packet.listener) != NO_INDEX ||
        !can_reach_over(node, version) || !fits(&packet, node, version))
        return UNDECIDED;
    learn_return_route(&new_flow->path, &packet);
    if (!insert_fast(new_flow, path, args->index))
        return BUCKET_OCCUPIED;
    return finish_plain_send(send_first(ctx, &packet, listener, node, new_flow, version), &packet, args);
}

long open_plain4(struct call call) {
    return open_plain(call.ctx, call.values, 4);
}

long open_plain6(struct call call) {
    return SERVES_IPV6 ? open_plain(call.ctx, call.values, 6) : UNDECIDED;
}

/* Behind insert_both(). */
static __always_inline enum verdict send_inserted(struct xdp_md *ctx, struct plain_args *args, const int version) {
    const struct new_flow *new_flow = current_new_flow();
    const struct node *node = new_flow ? node_at(new_flow->path.number) : NULL;
    struct packet packet;

    if (!node || !load_plain_packet(&packet, ctx, args, version))
        return UNDECIDED;
    return finish_plain_send(send_first(ctx, &packet, listener_at(packet.listener), node, new_flow, version), &packet,
                             args);
}

long send_inserted4(struct call call) {
    return send_inserted(call.ctx, call.values, 4);
}

long send_inserted6(struct call call) {
    return SERVES_IPV6 ? send_inserted(call.ctx, call.values, 6) : UNDECIDED;
}

/* Behind BUCKET_OCCUPIED. */
long open_after_collision(struct call call) {
    struct plain_args *args = call.values;
    struct new_flow *new_flow = current_new_flow();

    if (!args || !new_flow)
        return UNDECIDED;

    enum verdict failure = CALL(insert_both, new_flow);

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

long track_plain4(struct call call) {
    return track_plain(call.ctx, call.values, 4);
}

long track_plain6(struct call call) {
    return SERVES_IPV6 ? track_plain(call.ctx, call.values, 6) : UNDECIDED;
}

long is_host_plain(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet packet;

    if (!load_plain_packet(&packet, ctx, call.values, 4) && !load_plain_packet(&packet, ctx, call.values, 6))
        return true;

    struct packet_meta meta = packet.meta;

    return CALL_ON(is_host_datagram, ctx, &meta);
}

/* The packet's pointers are stale behind this. `known`: its flow is at `place`. */
static __always_inline enum verdict open_or_track(struct xdp_md *ctx, struct packet *packet,
                                                  const struct listener *listener, __u32 index, const bool known,
                                                  const int version) {
    struct plain_args args = {.index = index, .listener = packet->listener, .tags = packet->tags, .version = version};
    enum verdict verdict;

    if (listener->options & FULL_PATH_OPTIONS || listener->earlier)
        return UNDECIDED;
    if (known)
        verdict = version == 4 ? CALL_ON(track_plain4, ctx, &args) : CALL_ON(track_plain6, ctx, &args);
    else if (packet->protocol == IPPROTO_UDP && !listener->floating && CALL_ON(is_host_plain, ctx, &args))
        return UNDECIDED;
    else
        verdict = version == 4 ? CALL_ON(open_plain4, ctx, &args) : CALL_ON(open_plain6, ctx, &args);
    if (!known && verdict == BUCKET_OCCUPIED)
        verdict = CALL_ON(open_after_collision, ctx, &args);
    packet->tc_handover = args.tc_handover;
    return verdict;
}

struct flow_search {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 first;
};

/*
 * The place of a flow that is not at its first one. A datagram will most likely open it, so the place of its port is
 * read while the processor still waits for `flows`. In routed builds that place depends on a source that is chosen
 * later.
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
            __u32 index = return_index(return_base(fingerprint, target_port_of(node, listener), IPPROTO_UDP),
                                       search->client_port);
            const volatile struct return_path *path = returns.lookup(&index);

            if (path)
                (void)path->word;
        }
    }
    return search_set(search->first, 1, &search->client, search->client_port, search->listener);
}

static __always_inline enum verdict nat_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *listener,
                                             const int version) {
    const union address *client = &packet->source;
    __u64 first = flow_index(client, packet->source_port, packet->listener), index = first;
    bool syn = packet->tcp_flags & TCP_SYN; /* it reads no table here: open_plain() reads both at once */
    struct flow_match match;

    if (unlikely(syn || !read_flow(first, client, packet->source_port, packet->listener, &match))) {
        index = NO_INDEX;
        if (!syn) {
            struct flow_search search = {*client, packet->source_port, packet->listener, first};

            index = CALL(search_other_ways, &search);
        }
        if (index == NO_INDEX)
            return opens_flow(packet) ? open_or_track(ctx, packet, listener, first, false, version) : UNDECIDED;
        if (!read_flow(index, client, packet->source_port, packet->listener, &match))
            return UNDECIDED;
    }
    if (unlikely(match.word & ENDED))
        return UNDECIDED;
    if (unlikely(!needs_no_update(packet, match.word, bpf_jiffies64())))
        return open_or_track(ctx, packet, listener, index, true, version);

    const struct node *node = node_of(&match);

    if (unlikely(!node))
        return UNDECIDED;
    copy_flow_to_meta(&packet->meta, &match);
    if (unlikely(uses_proxy_protocol(listener)) && !(match.word & COOKIES_EXPIRED) &&
        may_replay_cookie(packet, node->address))
        return UNDECIDED;
    return translate(ctx, packet, listener, node, FORWARDED, version);
}
