// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Which clients are served: bans hold for all services, `allow` and `deny` for one. Every packet is judged, also those
 * of open flows. A listener names its list by a digest. A client without a rule there is denied, so a list that is
 * missing or half written admits nobody whom the whole one would keep out.
 */

static __always_inline bool may_be_banned(const union address *client, const int version) {
    __u32 block =
        version == 4 ? bpf_ntohl(client->words[3]) >> 9 : BLOCKS | (bpf_ntohll(client->halves[0]) >> 17 & (BLOCKS - 1));

    return BAN_FILTER->blocks[block / 8 & (2 * BLOCKS / 8 - 1)] >> block % 8 & 1;
}

/* The rule with the longest prefix: 1 admits, 0 keeps out. */
static __always_inline const __u8 *rule_for(const union address *client, __u64 list, const int version) {
    struct access_key key = {
        .bits = 8 * (sizeof(key.list) + sizeof(key.client)),
        .list = {list + version, list >> 32},
        .client = {client->halves[0], client->halves[0] >> 32, client->halves[1], client->halves[1] >> 32},
    };

    return access_rules.lookup(&key);
}

static __always_inline bool passes_list(const union address *client, const struct listener *listener,
                                        const int version) {
    __u64 list = *(const volatile __u64 *)&listener->access;
    const __u8 *rule;

    return !list || ((rule = rule_for(client, list, version)) && *rule);
}

/* The fast path. It leaves the search among bans to the full path. */
static __always_inline bool surely_admitted(const union address *client, const struct listener *listener,
                                            const int version) {
    if (BAN_FILTER->any && unlikely(may_be_banned(client, version)))
        return false;
    return likely(!listener->access) || passes_list(client, listener, version);
}

/* BANNED, DENIED or UNDECIDED. */
long judge_client(struct facts *facts) {
    if (!facts)
        return DENIED;
    if (may_be_banned(&facts->source, facts->version) && rule_for(&facts->source, BANS, facts->version))
        return BANNED;
    return passes_list(&facts->source, listener_at(facts->listener), facts->version) ? UNDECIDED : DENIED;
}

/* The full path, before anything else is done for the packet. UNDECIDED: the client is served. */
static __always_inline enum verdict keep_out(struct xdp_md *ctx, struct facts *facts, const struct listener *listener) {
    enum verdict verdict = listener->access | BAN_FILTER->any ? CALL(judge_client, facts) : UNDECIDED;

    if (verdict == UNDECIDED)
        return verdict;
    if (DRY)
        explain_listener(facts->listener, listener);
    if (facts->fragment == FIRST)
        CALL(remember_fragment, facts); /* so that the later ones are dropped too */
    if (listener->mode == L4 && (facts->protocol == IPPROTO_UDP || facts->tcp_flags & (TCP_ACK | TCP_RST)) &&
        CALL_ON(is_own_datagram, ctx, facts))
        return NO_FLOW; /* it is no client's */
    if (listener->mode == L4 && CALL(is_of_killed_client, facts))
        return NO_FLOW; /* its connection was open when the ban began, and gets a reset */
    return verdict;
}
