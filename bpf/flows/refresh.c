// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file refreshes an established flow on the fast path, when its client's packet finds a timestamp that is older
 * than a second. Many connections are so quiet that this applies to most of their requests.
 *
 * A full refresh also visits the flow's entry in `returns`, which costs a second cache miss. It does three things
 * there, none of which a TCP flow usually needs:
 *
 * - It writes the timestamp. But the node acknowledges the client's data, and that reply writes it too.
 * - It learns the return route from the frame. That is the same as before, unless frames now arrive differently.
 * - It checks the state. But code that needs to see the client's next segment clears the flag PATH_CHECKED in `flows`.
 *
 * So a TCP flow with that flag gets a full refresh only once in each FULL_REFRESH_PERIOD, or if its client's link has
 * changed. The timestamp in `returns` lags by at most that period, and only while the node does not answer. Services
 * with an `idle_timeout` need the exact time, so their flows always get a full refresh. So do flows with the PROXY
 * protocol or a previous listener, and those that TC forwards, all of which use track_flow() instead of this file.
 */

/* These are the arguments of the global functions below. */
struct refresh_args {
    struct plain_args plain;
    __u64 word;   /* This is the state word with which the fast path has found the flow. */
    __u64 length; /* This is the packet's length. */
};

/*
 * Return a fingerprint of a client's link: its frame's MAC addresses and VLAN tags. It also covers the machine-wide
 * facts that a full refresh depends on, so that new routes or the arrival of a floating address count as a change.
 */
static __always_inline __u32 link_fingerprint(const struct packet *packet, __u32 now) {
    const void *frame = packet->data;
    __u64 routes = UPLINK->ways | ((UPLINK->ways_until - now) & 1U << 31);
    __u64 tags = (__u32)packet->vlan[0] << 16 | packet->vlan[1];
    __u64 mixed = hash_mix(*(const __u64 *)frame ^ SECRET_0) + *(const __u64 *)(frame + ETH_ALEN);

    if (WITH_ROUTED)
        routes |= GLOBALS->routing.source << 8;
    if (WITH_FLOATING)
        mixed += GLOBALS->address_arrived * HASH_SEED;
    return ((mixed ^ mixed >> 32) * HASH_SEED ^ tags << 32 ^ routes) * (SECRET_1 | 1) >> 32;
}

/*
 * Record the link of a client's frame, and return for how many jiffies it has stayed the same. Clients share the
 * entries of `client_links`, so the result may be too small, which only costs a full refresh.
 */
static __always_inline __u32 age_of_link(const struct packet *packet, const union address *client, int version,
                                         __u32 now) {
    /* The two IP versions often have different routers, so they share no entry. */
    __u64 index = client->words[3] * HASH_SEED >> 54 << 1 | (version >> 1 & 1);

    asm("" : "+r"(index)); /* LLVM would drop the array's mask, which the verifier of Linux 6.1 needs. */

    volatile __u64 *entry = GLOBAL_ARRAY(__u64, client_links, index);
    __u64 known = *entry, fingerprint = link_fingerprint(packet, now);

    if (likely(known >> 32 == fingerprint))
        return ticks_since(known, now);
    *entry = fingerprint << 32 | now;
    return 0;
}

/* Return true if a client's packet has to refresh its established flow. */
static __always_inline bool is_refresh_due(__u64 word) {
    __u32 now = bpf_jiffies64();

    return raw_age(word, now) >= JIFFIES_PER_S || predates_move(word, now);
}

/* Return true if a flow's listener and its pauses allow it to go without full refreshes at all. */
static __always_inline bool may_skip_path(const struct listener *listener, __u32 age) {
    return listener->protocol == IPPROTO_TCP && !(listener->idle_timeout | listener->earlier) &&
           age < FULL_REFRESH_PERIOD;
}

/* Refresh only the entry in `flows`, and return true, unless a full refresh is due. */
long refresh_flow_only(struct call call) {
    const struct refresh_args *args = call.values;

    if (!args)
        return false;

    __u32 index = args->plain.index;
    struct flow *flow = flows.lookup(&index);
    __u32 now = bpf_jiffies64(), age = raw_age(args->word, now);
    struct packet packet;

    if (!flow || !may_skip_path(listener_at(flow->listener), age) || !load_plain_frame(&packet, call.ctx, &args->plain))
        return false;
    /* The link is recorded even without the flag, because the full refresh that follows may set it. */
    if (age_of_link(&packet, &flow->client, args->plain.version, now) <= age || !(args->word & PATH_CHECKED))
        return false;
    /* A new period may have begun since the last refresh. The port keeps the flows' periods out of step. */
    if (((now + flow->source_port) & (FULL_REFRESH_PERIOD - 1)) < age || read_word(&flow->word) != args->word)
        return false;
    set_timestamp(&flow->word, now);
    return true;
}

/* Return a flow's return path, or NULL if that needs more than a refresh, or if the packet cannot be forwarded. */
static __always_inline struct return_path *path_to_refresh(const struct refresh_args *args, struct flow *flow,
                                                           const int version) {
    const struct node *node = node_of(&(struct flow_match){flow, args->word, flow->node});
    struct flow_match match = {.source_port = flow->source_port, .source = FLOW_SOURCE(flow)};
    const struct listener *listener = listener_at(flow->listener);
    __u64 word = 0; /* Without a value, LLVM may copy an unset register, which the verifier rejects. */

    /* With the PROXY protocol, the full path also has to check the flow's flag COOKIES_EXPIRED. */
    if (!node || listener->earlier || uses_proxy_protocol(listener) ||
        !fits(&(struct packet){.length = args->length}, node, version))
        return NULL;

    struct return_path *path = path_of(&match, &flow->client, flow->client_port, listener, flow->listener,
                                       listener->protocol, node, version, &word);
    __u32 now = bpf_jiffies64();

    if (!path || (word & (ESTABLISHED | ENDED)) != ESTABLISHED || (word & BOTH_FINS) == BOTH_FINS ||
        is_expired(word, listener->protocol, flow->listener, now))
        return NULL;
    return concerns_replication(listener, path, word, now) ? NULL : path;
}

/* Refresh both entries and the return route. Return false if nothing was changed. */
static __always_inline bool refresh_both(struct xdp_md *ctx, const struct refresh_args *args, const int version) {
    __u32 index = args->plain.index;
    struct flow *flow = flows.lookup(&index);
    struct return_path *path = flow ? path_to_refresh(args, flow, version) : NULL;
    __u32 now = bpf_jiffies64();
    __u64 seen = args->word;
    struct packet packet;

    if (!path || !same_version(seen, read_word(&flow->word)) || !load_plain_frame(&packet, ctx, &args->plain))
        return false;
    if (may_be_load_balancer(mac_number(packet.eth->h_source)))
        return false; /* The return route may then be in the frame's trailer. */
    if (raw_age(path->word, now) >= JIFFIES_PER_S)
        set_timestamp(&path->word, now);
    if (follows_frames(path, now))
        store_return_route(path, &packet, packet.eth->h_source);

    /* If the flow has not seen the latest routes, its next reply may replace what was learned here. */
    bool has_routes = path->tags >> ROUTES_VERSION_SHIFT == UPLINK->ways;
    __u64 checked = has_routes && may_skip_path(listener_at(flow->listener), word_age(seen, now)) ? PATH_CHECKED : 0;

    if ((seen & PATH_CHECKED) == checked)
        set_timestamp(&flow->word, now);
    else /* If another CPU has changed the word, the next packet tries again. */
        __sync_val_compare_and_swap(&flow->word, seen, (seen & ~(PATH_CHECKED | WORD_TIMESTAMP)) | checked | now);
    return true;
}

/* This is refresh_both() as a global function for IPv4. */
long refresh_both4(struct call call) {
    return call.values && refresh_both(call.ctx, call.values, 4);
}

/* This is refresh_both() as a global function for IPv6. */
long refresh_both6(struct call call) {
    return SERVES_IPV6 && call.values && refresh_both(call.ctx, call.values, 6);
}

/* Refresh the flow at an index of `flows`, which has the state word `word`. Return false if track_flow() has to. */
static __always_inline bool refresh_fast(struct xdp_md *ctx, const struct packet *packet, __u32 index, __u64 word,
                                         const int version) {
    struct refresh_args args = {{index, packet->listener, packet->tags, version}, word, packet->length};

    return CALL_ON(refresh_flow_only, ctx, &args) ||
           (version == 4 ? CALL_ON(refresh_both4, ctx, &args) : CALL_ON(refresh_both6, ctx, &args));
}
