// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file determines the return route of an l4 flow: the next hop's MAC address and the VLAN tags for replies to the
 * client. Each flow caches its return route, so a reply needs no lookup. The route has one of three origins:
 *
 * - The map `client_routes`, which is gale-lb's copy of the kernel's routes and neighbours
 *   (gale/dataplane/next_hops/client_routes.py).
 * - The client's most recent frames, if the kernel's table names no gateway.
 * - The same frames as another load balancer saw them, if it has replicated the flow (flow_sync.c) or forwarded its
 *   packet.
 *
 * `uplink.ways` is the version of `client_routes`. A flow that has seen another version looks its route up again with
 * its next reply. If gale-lb has not confirmed the map for a while, it may be out of date, and the client's frames are
 * used instead.
 */

/* These values share return_path.tags with the bits that describe the VLAN tags. */
#define ROUTE_LEARNED 0x08           /* The client's next frame may replace the route. */
#define ROUTES_VERSION_SHIFT 4       /* The high bits hold the version that the flow has seen, or 0. */
#define ROUTE_IMPORTED ROUTE_LEARNED /* With version 0, this means that another load balancer sent it. */
#define FRAME_TAGS (TAG_COUNT_MASK | OUTER_8021AD)

/* Return true if gale-lb has recently confirmed `client_routes`. */
static __always_inline bool routes_are_fresh(const struct uplink *public_link, __u32 now) {
    return public_link->ways && (__s32)(public_link->ways_until - now) > 0;
}

/* Return false if a MAC address is not another load balancer's. This saves clients the lookup in a hash map. */
static __always_inline bool may_be_load_balancer(__u64 mac) {
    return WITH_FLOATING && *GLOBAL_ARRAY(__u8, mac_hints, mac);
}

#if WITH_FLOATING
/*
 * If a MAC address belongs to another load balancer (floating.c), return a pointer to the time at which that knowledge
 * expires. Otherwise return NULL.
 */
static __always_inline __u64 *load_balancer_at(__u64 mac) {
    __u64 *until = may_be_load_balancer(mac) ? load_balancers.lookup(&mac) : NULL;

    return until && bpf_ktime_get_ns() < *until ? until : NULL;
}
#endif

/*
 * Return the MAC address that the client's packet came from. If another load balancer has forwarded the packet, that
 * address is in its trailer, and the result is NULL if it has none.
 */
static __always_inline const void *previous_hop_mac(const struct packet *packet) {
#if WITH_FLOATING
    __u64 *until = load_balancer_at(mac_number(packet->eth->h_source));

    if (unlikely(until)) {
        __u64 length = packet->length;

        asm volatile("" : "+r"(length)); /* LLVM would drop the mask, which the verifier needs. */

        const struct trailer *trailer = (void *)packet->ip + (length & 0x7ff);

        if (packet->length > TRAILER_PACKET_MAX || (void *)(trailer + 1) > packet->end || trailer->mark != TRAILER_MARK)
            return NULL;
        if (!DRY_RUN) /* Renew the entry, because that machine keeps forwarding while its gale-lb is stopped. */
            *until = bpf_ktime_get_ns() + PEER_LIFETIME_MARKED;
        return trailer->sender;
    }
#endif
    return packet->eth->h_source;
}

/*
 * Store the reverse of a client's frame from the MAC address `source` as the flow's return route. This writes whole
 * words without a lock, so a concurrent reader may see words from two different frames.
 */
static __always_inline void store_return_route(struct return_path *path, const struct packet *packet,
                                               const void *source) {
    const void *destination = packet->eth->h_dest;

    *(__u32 *)path->macs = *(const __u32 *)source;
    *(__u16 *)(path->macs + 4) = *(const __u16 *)(source + 4);
    *(__u16 *)(path->macs + 6) = *(const __u16 *)destination;
    *(__u32 *)(path->macs + 8) = *(const __u32 *)(destination + 2);
    path->tags =
        (path->tags & ~FRAME_TAGS) | packet->tags | (packet->tpid == bpf_htons(ETH_P_8021AD) ? OUTER_8021AD : 0);
    path->vlan[0] = packet->vlan[0];
    path->vlan[1] = packet->vlan[1];
}

/* Store the return route of a client's frame, unless its real sender is unknown. */
static __always_inline void learn_return_route(struct return_path *path, const struct packet *packet) {
    const void *source = previous_hop_mac(packet);

    if (source)
        store_return_route(path, packet, source);
}

/* Return true unless a flow's return route came from a routing table that is still current. */
static __always_inline bool follows_frames(const struct return_path *path, __u32 now) {
    return path->tags & ROUTE_LEARNED || path->tags >> ROUTES_VERSION_SHIFT != UPLINK->ways ||
           !routes_are_fresh(UPLINK, now);
}

/* Learn the return route again, if it follows the client's frames. */
static __always_inline void refresh_return_route(struct return_path *path, const struct packet *packet, __u32 now) {
    if (follows_frames(path, now))
        learn_return_route(path, packet);
}

/* This is a consistent copy of the fields of a return path that a reply needs. */
struct reply_flow {
    struct return_path *path;
    __u64 word;
    union address client;
    __be16 client_port;
    __u16 listener;
    __u16 node;
    __u8 tags;
    __be16 vlan[2];
    __u32 macs[3];
    __u32 index; /* This is the index in `returns`. */
};

/* This is a return route as plain numbers, which can be passed to a global function. */
struct return_route {
    union address client;
    __u8 macs[12];
    __be16 vlan;
    __u16 listener;
    __u8 tags;
    volatile __u8 version; /* resolve_return_route() keeps the version of `client_routes` here, to save stack. */
    __u8 zero[6];
};

/* Return the longest match for an address in a view of `client_routes`, or NULL. */
static __always_inline const struct client_route *route_in(__u32 view, const union address *address) {
    struct client_route_key key = {.bits = 8 * (sizeof(key.view) + sizeof(key.client)), .view = view};

    __builtin_memcpy(key.client, address, sizeof(key.client));
    return client_routes.lookup(&key);
}

/*
 * Return true if the kernel's route should replace the flow's return route. Among several gateways, a flow stays with
 * the one that its client's frames come from, as long as that gateway is in use.
 */
static __always_inline bool route_overrides(const struct client_route *route, const struct return_route *back) {
    if (route->kind != ROUTE_MULTIPATH)
        return route->kind == ROUTE_GATEWAY || route->kind == ROUTE_NEIGHBOUR;

    __u64 current_mac = mac_number(back->macs);
    bool just_seen = current_mac && !(back->tags & ~FRAME_TAGS);

    return !just_seen && !route_in(ROUTERS_VIEW, &(union address){.halves = {current_mac}});
}

/* This is defined in flows.c. */
static __always_inline bool is_own_address(const union address *address, const int version);

/*
 * Update a return route from the current `client_routes`. If it ends up without a MAC address, send_to_client() lets
 * the kernel find the next hop.
 */
long resolve_return_route(struct return_route *back) {
    const struct listener *listener = back ? listener_at(back->listener) : NULL;

    if (!listener)
        return 0;

    back->version = UPLINK->ways;

    const struct client_route *source = route_in(SOURCES_VIEW, &listener->address);
    const struct client_route *route =
        routes_are_fresh(UPLINK, bpf_jiffies64()) ? route_in(source ? source->view : 0, &back->client) : NULL;

    if (WITH_FLOATING && (is_own_address(&back->client, 4) || is_own_address(&back->client, 6)))
        /* The previous holder reached this client over the network. */
        write_hairpin_mac(back->macs, PRIVATE_ENTRANCE);
    else if (WITH_FLOATING && unlikely(GLOBALS->has_macvlans) && is_local_mac(mac_number(back->macs), PUBLIC_SIDE))
        /* The previous holder reached this container over the network too. */
        write_hairpin_mac(back->macs, MACVLAN_ENTRANCE);
    else if (WITH_FLOATING && mac_number(back->macs) == UPLINK->mac) /* This machine is the client's router. */
        write_hairpin_mac(back->macs, TRANSIT_ENTRANCE);
    if (is_hairpin_mac(back->macs)) {
        back->tags = ROUTE_LEARNED;
    } else if (route && route_overrides(route, back)) {
        __builtin_memcpy(back->macs, route->mac, ETH_ALEN);
        back->vlan = route->vlan;
        back->tags = !!route->vlan | (route->kind == ROUTE_GATEWAY ? 0 : ROUTE_LEARNED);
    } else if (WITH_ROUTED && route && route->kind == ROUTE_NOT_COPIED &&
               (back->tags & ~FRAME_TAGS) == ROUTE_IMPORTED) {
        /* The other load balancer may be on another link. */
        __builtin_memset(back->macs, 0, sizeof(back->macs));
        back->tags = ROUTE_LEARNED;
    } else {
        back->tags = (back->tags & FRAME_TAGS) | ROUTE_LEARNED;
    }
    /*
     * Correct the source MAC address, because switches check it. It is wrong if no frame from the client has arrived
     * here, or if the interface's address has changed.
     */
    if (mac_number(back->macs) && !for_this_machine(back->macs + ETH_ALEN))
        write_mac(back->macs + ETH_ALEN, UPLINK->mac);
    back->tags |= back->version << ROUTES_VERSION_SHIFT;
    return 0;
}

/* Look up the return route for a reply, and store it in the flow unless the entry has been reused meanwhile. */
static __always_inline void update_return_route(struct reply_flow *reply, const bool dry_run) {
    struct return_route back = {.vlan = reply->vlan[0], .listener = reply->listener, .tags = reply->tags};
    struct return_path *path = reply->path;

    back.client = reply->client;
    __builtin_memcpy(back.macs, reply->macs, sizeof(back.macs));
    CALL(resolve_return_route, &back);
    __builtin_memcpy(reply->macs, back.macs, sizeof(back.macs));
    reply->vlan[0] = back.vlan;
    reply->tags = back.tags;
    if (dry_run || !same_version(reply->word, read_word(&path->word)))
        return;
    __builtin_memcpy(path->macs, reply->macs, sizeof(path->macs));
    path->vlan[0] = reply->vlan[0];
    path->tags = reply->tags;
}

/* Update the return route for a reply if `client_routes` has changed since the flow last consulted it. */
static __always_inline void check_return_route(struct reply_flow *reply, const bool dry_run) {
    if (unlikely(reply->tags >> ROUTES_VERSION_SHIFT != UPLINK->ways))
        update_return_route(reply, dry_run);
}
