// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4, the fast path of the public side. Packets in the middle of a flow are sent without a call. One function
 * opens flows, and one takes packets that change a flow's state or renew its stamps. Each does what the full path
 * would do, or returns UNDECIDED with the packet and its flow unchanged.
 */

#define FULL_PATH_OPTIONS (PROXY_PROTOCOL | LEAST_CONNECTIONS)

/* What the fast path tells its functions, here and in dsr.c. */
struct plain {
    __u32 place; /* in `flows`: that of the flow, or the first that a new one tries */
    __u16 listener;
    __u8 tags : 2, version : 6;
    __u8 by_tc; /* their answer, beside the verdict */
};

static __always_inline bool resume_plain(struct packet *packet, struct xdp_md *ctx, const struct plain *plain,
                                         const int version) {
    *packet = (struct packet){.data = FRAME(ctx), .end = FRAME_END(ctx)};
    if (!plain || packet->data + FRAME_START > packet->end)
        return false;

    const struct vlan_tag *tags = packet->data + ETH_HLEN;

    packet->eth = packet->data;
    packet->listener = plain->listener;
    packet->tags = plain->tags;
    packet->tpid = frame_protocol(packet->eth);
    packet->vlan[0] = tags[0].control * ((packet->tags + 1) / 2); /* no branches: the verifier would follow each */
    packet->vlan[1] = tags[1].control * (packet->tags / 2);
    packet->ip = packet->data + ip_offset(&packet->facts);
    return parse_plain(packet, 0xffff, version);
}

static __always_inline enum verdict sent_plain(enum verdict verdict, const struct packet *packet, struct plain *plain) {
    plain->by_tc = packet->by_tc;
    return verdict;
}

/* A lease has to last this long. Then a clock that is read once a tick will do. */
#define LEASE_MARGIN (4 * SECOND / JIFFIES_PER_S)

/* True if the address is held here, or does not float. `source`: as for begin_floating(). */
static __always_inline bool surely_held(struct packet *packet, const struct listener *listener, __u32 *source) {
#if WITH_FLOATING
    if (!listener->floating)
        return true;
    if (WITH_ROUTED)
        return begin_floating(packet, listener->floating, source, packet->version) == OPENED;

    const struct lease *lease = lease_of(listener->floating);
    struct recent *seen = recent_here();
    __u64 tick = bpf_jiffies64();

    if (!lease || !seen)
        return false;
    if (seen->tick != tick) {
        seen->clock = bpf_ktime_get_ns();
        seen->tick = tick;
    }
    return seen->clock + LEASE_MARGIN < lease->until;
#else
    return true;
#endif
}

/* Enters a flow that has no entry yet, if the first places of both tables are nobody's. */
static __always_inline bool enter_at_once(const struct opening *opening, struct return_path *path, __u32 first) {
    struct flow *flow = flows.lookup(&first);

    if (!flow)
        return false;

    __u64 flow_word = read_word(&flow->word), word = read_word(&path->word);
    __u32 now = opening->now;

    if (!is_vacant(flow_word, now) ||
        (word & USED &&
         (!stays_behind(word, path->protocol, now) || room_of_path(path, &opening->path, word, now) < ROOM(OF_RESTED))))
        return false;
    if (!lock_entry(&path->word, word))
        return false;
    if (!lock_entry(&flow->word, flow_word)) {
        unlock_entry(&path->word, 0);
        return false;
    }

    __u64 fresh = word_of(now, opening->birth, USED);

    __builtin_memcpy(path, &opening->path, __builtin_offsetof(struct return_path, word));
    write_flow(flow, &opening->path);
    unlock_entry(&flow->word, fresh);
    unlock_entry(&path->word, fresh);
    return true;
}

/* Counts a flow that has been entered, and sends its packet. */
static __always_inline enum verdict send_first(struct xdp_md *ctx, struct packet *packet,
                                               const struct listener *listener, const struct node *node,
                                               const struct opening *opening, const int version) {
    struct opening_counts *counts = openings_of(listener, packet->protocol, version);

    if (!counts)
        return UNDECIDED;
    counts->begun++;
    if (packet->protocol == IPPROTO_TCP)
        watch_syn(counts, packet);
    packet->node = opening->path.number;
    packet->nat_source = FLOW_SOURCE(&opening->path);
    packet->nat_port = opening->path.source_port;
    return translate(ctx, packet, listener, node, OPENED, version);
}

/* the_opening() needs enter_both(). The stack has no room to call that from here. */
#define PLACE_TAKEN (UNDECIDED + 1)

static __always_inline enum verdict open_plain(struct xdp_md *ctx, struct plain *plain, const int version) {
    struct packet packet;
    __u32 number, source = 0;

    if (!resume_plain(&packet, ctx, plain, version))
        return UNDECIDED;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = choose_node(listener, &packet.source, packet.source_port, version, &number, false);

    if (!node || is_doubted(number) || HAIRPIN->shares_port || !surely_held(&packet, listener, &source))
        return UNDECIDED;

    const union address *from = source_at(&source, version);
    struct opening *opening = the_opening();

    if (!opening || (WITH_ROUTED && !from))
        return UNDECIDED;
    packet.node = number;
    packet.nat_source = source;
    describe_flow(opening, &packet.facts, listener, node, from, version);

    struct return_path *path = place_of(opening);

    if (!path)
        return UNDECIDED;
    /* Neither table is in a cache, and memory takes longer than all the rest. So both are asked before one answers. */
    (void)*(volatile __u64 *)&path->word;
    if (seek_flow(plain->place, 0, &packet.source, packet.source_port, packet.listener) != NO_PLACE ||
        !both_have(node, version) || !fits(&packet, node, version))
        return UNDECIDED;
    remember_way(&opening->path, &packet);
    if (!enter_at_once(opening, path, plain->place))
        return PLACE_TAKEN;
    return sent_plain(send_first(ctx, &packet, listener, node, opening, version), &packet, plain);
}

long open_plain4(struct call call) {
    return open_plain(call.ctx, call.values, 4);
}

long open_plain6(struct call call) {
    return SERVES_IPV6 ? open_plain(call.ctx, call.values, 6) : UNDECIDED;
}

/* Behind enter_both(). */
static __always_inline enum verdict send_entered(struct xdp_md *ctx, struct plain *plain, const int version) {
    const struct opening *opening = the_opening();
    const struct node *node = opening ? node_at(opening->path.number) : NULL;
    struct packet packet;

    if (!node || !resume_plain(&packet, ctx, plain, version))
        return UNDECIDED;
    return sent_plain(send_first(ctx, &packet, listener_at(packet.listener), node, opening, version), &packet, plain);
}

long send_entered4(struct call call) {
    return send_entered(call.ctx, call.values, 4);
}

long send_entered6(struct call call) {
    return SERVES_IPV6 ? send_entered(call.ctx, call.values, 6) : UNDECIDED;
}

/* Behind PLACE_TAKEN. */
long open_elsewhere(struct call call) {
    struct plain *plain = call.values;
    struct opening *opening = the_opening();

    if (!plain || !opening)
        return UNDECIDED;

    enum verdict refused = CALL(enter_both, opening);

    if (refused == UNDECIDED)
        return plain->version == 4 ? CALL_ON(send_entered4, call.ctx, plain) : CALL_ON(send_entered6, call.ctx, plain);

    struct opening_counts *counts = openings_of(listener_at(plain->listener), opening->path.protocol, plain->version);

    if (counts) {
        counts->dropped++;
        counts->no_room++;
    }
    return refused;
}

static __always_inline enum verdict follow_plain(struct xdp_md *ctx, struct plain *plain, const int version) {
    struct packet packet;
    struct found found;

    if (!resume_plain(&packet, ctx, plain, version) || packet.tcp_flags & TCP_SYN ||
        !read_flow(plain->place, &packet.source, packet.source_port, packet.listener, &found))
        return UNDECIDED;

    const struct listener *listener = listener_at(packet.listener);
    const struct node *node = node_of(&found);

    if (!node || !fits(&packet, node, version) ||
        !follow(&packet, listener, packet.listener, &found, node, bpf_jiffies64(), version, false))
        return UNDECIDED;
    take_flow(&packet.facts, &found);
    return sent_plain(translate(ctx, &packet, listener, node, FORWARDED, version), &packet, plain);
}

long follow_plain4(struct call call) {
    return follow_plain(call.ctx, call.values, 4);
}

long follow_plain6(struct call call) {
    return SERVES_IPV6 ? follow_plain(call.ctx, call.values, 6) : UNDECIDED;
}

long is_own_plain(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet packet;

    if (!resume_plain(&packet, ctx, call.values, 4) && !resume_plain(&packet, ctx, call.values, 6))
        return true;

    struct facts facts = packet.facts;

    return CALL_ON(is_own_datagram, ctx, &facts);
}

/* The packet's pointers are stale behind this. `known`: its flow is at `place`. */
static __always_inline enum verdict nat_change(struct xdp_md *ctx, struct packet *packet,
                                               const struct listener *listener, __u32 place, const bool known,
                                               const int version) {
    struct plain plain = {.place = place, .listener = packet->listener, .tags = packet->tags, .version = version};
    enum verdict verdict;

    if (listener->options & FULL_PATH_OPTIONS || listener->earlier)
        return UNDECIDED;
    if (known)
        verdict = version == 4 ? CALL_ON(follow_plain4, ctx, &plain) : CALL_ON(follow_plain6, ctx, &plain);
    else if (packet->protocol == IPPROTO_UDP && !listener->floating && CALL_ON(is_own_plain, ctx, &plain))
        return UNDECIDED;
    else
        verdict = version == 4 ? CALL_ON(open_plain4, ctx, &plain) : CALL_ON(open_plain6, ctx, &plain);
    if (!known && verdict == PLACE_TAKEN)
        verdict = CALL_ON(open_elsewhere, ctx, &plain);
    packet->by_tc = plain.by_tc;
    return verdict;
}

struct sought {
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
long seek_further(struct sought *sought) {
    if (!sought)
        return NO_PLACE;

    const struct listener *listener = listener_at(sought->listener);

    if (!WITH_ROUTED && listener->protocol == IPPROTO_UDP) {
        __u32 number, version = listener->address.halves[0] ? 6 : 4;
        const struct node *node = choose_node(listener, &sought->client, sought->client_port, version, &number, false);

        if (node) {
            union address address = node_address(node, version);
            __u64 print = path_print(&address, &listener->source, version);
            __u32 place = return_place(return_base(print, port_on(node, listener), IPPROTO_UDP), sought->client_port);
            const volatile struct return_path *path = returns.lookup(&place);

            if (path)
                (void)path->word;
        }
    }
    return seek_flow(sought->first, 1, &sought->client, sought->client_port, sought->listener);
}

static __always_inline enum verdict nat_fast(struct xdp_md *ctx, struct packet *packet, const struct listener *listener,
                                             const int version) {
    const union address *client = &packet->source;
    __u64 first = flow_place(client, packet->source_port, packet->listener), place = first;
    bool syn = packet->tcp_flags & TCP_SYN; /* it reads no table here: open_plain() reads both at once */
    struct found found;

    if (unlikely(syn || !read_flow(first, client, packet->source_port, packet->listener, &found))) {
        place = NO_PLACE;
        if (!syn) {
            struct sought sought = {*client, packet->source_port, packet->listener, first};

            place = CALL(seek_further, &sought);
        }
        if (place == NO_PLACE)
            return opens(packet) ? nat_change(ctx, packet, listener, first, false, version) : UNDECIDED;
        if (!read_flow(place, client, packet->source_port, packet->listener, &found))
            return UNDECIDED;
    }
    if (unlikely(found.word & ENDED))
        return UNDECIDED;
    if (unlikely(!tells_nothing(packet, found.word, bpf_jiffies64())))
        return nat_change(ctx, packet, listener, place, true, version);

    const struct node *node = node_of(&found);

    if (unlikely(!node))
        return UNDECIDED;
    take_flow(&packet->facts, &found);
    if (unlikely(sends_header(listener)) && !(found.word & COOKIES_EXPIRED) && may_replay_cookie(packet, node->address))
        return UNDECIDED;
    return translate(ctx, packet, listener, node, FORWARDED, version);
}
