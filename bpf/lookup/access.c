// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides which clients are served. Bans apply to all services, and `allow` and `deny` lists to one. Every
 * packet is checked, including those of open flows. A listener refers to its access list by a digest. A client that
 * matches no rule of that list is denied, so a list that is missing or only half written never admits a client that the
 * complete list would deny.
 */

/* Return true if the ban filter says that a ban may cover this client. */
static __always_inline bool may_be_banned(const union address *client, const int version) {
    __u32 block = version == 4 ? bpf_ntohl(client->words[3]) >> 9
                               : BAN_BLOCKS | (bpf_ntohll(client->halves[0]) >> 17 & (BAN_BLOCKS - 1));

    return GLOBALS->ban_filter.blocks[block / 8 & (2 * BAN_BLOCKS / 8 - 1)] >> block % 8 & 1;
}

/*
 * Return the rule of a list with the longest prefix that matches the client, or NULL. Its value is 1 to allow and 0 to
 * deny.
 */
static __always_inline const __u8 *lookup_access_rule(const union address *client, __u64 list, const int version) {
    struct access_key key = {
        .bits = 8 * (sizeof(key.list) + sizeof(key.client)),
        .list = {list + version, list >> 32},
        .client = {client->halves[0], client->halves[0] >> 32, client->halves[1], client->halves[1] >> 32},
    };

    return access_rules.lookup(&key);
}

/* Return true if the listener has no access list, or if its list allows the client. */
static __always_inline bool allowed_by_list(const union address *client, const struct listener *listener,
                                            const int version) {
    __u64 list = *(const volatile __u64 *)&listener->access;
    const __u8 *rule;

    return !list || ((rule = lookup_access_rule(client, list, version)) && *rule);
}

/*
 * Return true if the fast path may serve this client. A client that might be banned is left to the full path, which
 * searches the bans.
 */
static __always_inline bool is_allowed_fast(const union address *client, const struct listener *listener,
                                            const int version) {
    if (GLOBALS->ban_filter.any && unlikely(may_be_banned(client, version)))
        return false;
    return likely(!listener->access) || allowed_by_list(client, listener, version);
}

static __always_inline bool is_endpoint(const union address *address, __be16 port, __u8 protocol); /* host_traffic.c */

/* Return true if a load balancer has masqueraded the packet, after checking its real source (container_clients.c). */
static __always_inline bool is_from_checked_guest(const struct packet_meta *meta) {
    return WITH_FLOATING && meta->ttl == CHECKED_TTL && listener_at(meta->listener)->floating &&
           (is_own_address(&meta->source, meta->version) || is_endpoint(&meta->source, 0, PEER_ADDRESS));
}

/* Check the packet's source against the bans and the listener's access list. Return BANNED, DENIED or UNDECIDED. */
static __always_inline enum verdict check_source(const struct packet_meta *meta) {
    if (may_be_banned(&meta->source, meta->version) && lookup_access_rule(&meta->source, BAN_LIST, meta->version))
        return BANNED;

    const struct listener *listener = listener_at(meta->listener);

    if (listener->splicing & OWN_LIST) /* splice_client.c applies the right list once it knows the service. */
        return UNDECIDED;
    return allowed_by_list(&meta->source, listener, meta->version) ? UNDECIDED : DENIED;
}

/* Call check_source(), unless the source only stands for a guest. */
enum verdict check_client(struct packet_meta *meta) {
    return !meta ? DENIED : is_from_checked_guest(meta) ? UNDECIDED : check_source(meta);
}

/*
 * Apply bans and access lists on the full path, before anything else is done for the packet. Return UNDECIDED if the
 * client is served.
 */
static __always_inline enum verdict enforce_access(struct xdp_md *ctx, struct packet_meta *meta,
                                                   const struct listener *listener) {
    enum verdict verdict = listener->access | GLOBALS->ban_filter.any ? CALL(check_client, meta) : UNDECIDED;

    if (verdict == UNDECIDED)
        return verdict;
    if (DRY_RUN)
        explain_listener(meta->listener, listener);
    if (meta->fragment == FIRST_FRAGMENT)
        CALL(remember_fragment, meta); /* The following fragments have to be dropped too. */
    if (listener->mode == L4 && (meta->protocol == IPPROTO_UDP || meta->tcp_flags & (TCP_ACK | TCP_RST)) &&
        CALL_ON(is_host_datagram, ctx, meta))
        return NO_FLOW; /* The packet belongs to this machine or is a node's reply, so it is not a client's. */
    if (listener->mode == L4 && CALL(is_killed_client_segment, meta))
        return NO_FLOW; /* The connection was open when the ban began, and gets a reset. */
    return verdict;
}
