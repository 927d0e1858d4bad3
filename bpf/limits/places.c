// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file counts the open l4 flows of each member and each client, in services that limit them.
 *
 * Each entry of `returns` has a place, which names the counters that include its flow. settle_place() works out from
 * the flow's state what the place should be, and moves the counts if it differs. A counter therefore always equals the
 * number of places that name it, and a call too many does no harm. The packet path settles a flow when it opens, is
 * imported or closes. gale-lb has all flows settled about once a second, which covers timeouts, evictions, changes of
 * the configuration and any call that was missed.
 *
 * A handshake holds its places briefly, so that a burst cannot exceed a limit. But a few forged SYNs could then fill
 * every member. So while many handshakes are abandoned, only established flows count at the members.
 */

/* A flow that is not established loses its place after this much silence, which covers one retransmission. */
#define HANDSHAKE_HOLD TICKS(1.5)
#define ABANDONED_FOR TICKS(10) /* An abandoned handshake is evidence of a SYN flood for this long. */
#define COPY_AGE_MAX TICKS(900) /* A flow's holder sends it again within this time, so an older copy is outdated. */

/* Return the number of a member's entry, or 0 if it has no maximum. dataplane/balancing/limits.py has the same hash. */
static __always_inline __u32 find_member_limit(__u16 listener, __u16 node) {
    __u32 key = CONNECTION_COUNT_KEY(listener_at(listener)->service, node);
    __u32 index = FIRST_MEMBER + (key * 0x9e3779b1 >> (32 - MEMBER_BITS));
    const struct member_limit *line = limit_line(index);

#pragma unroll
    for (int position = 0; position < LINE_ENTRIES; position++)
        if (line && line[position].key == key)
            return unknown_to_verifier(index * LINE_ENTRIES + position);
    return 0;
}

/* Return the place for an index of `returns`, or NULL. */
static __always_inline __u64 *place_at(__u32 index) {
    __u64 *line = limit_line(FIRST_PLACE + index / 8);

    return line ? line + (unknown_to_verifier(index) & 7) : NULL;
}

/* Return true if a flow's server still has to serve it, as far as its state word tells. */
static __always_inline bool occupies_server(const struct return_path *path, __u64 word) {
    if ((word & (USED | ENDED)) != USED || (path->protocol == IPPROTO_TCP && word & NODE_FIN))
        return false;
    if (path->protocol == IPPROTO_UDP && is_finished(word) && is_dns(listener_at(path->listener)))
        return false;

    const struct node *node = node_at(path->number);
    __u32 now = bpf_jiffies64();

    if (!node || node->birth != word_generation(word))
        return false;
    if (word_age(word, now) < HANDSHAKE_HOLD)
        return true;
#if WITH_FLOATING
    if (path->protocol == IPPROTO_TCP && word_age(word, now) >= COPY_AGE_MAX &&
        !is_served_here(path->listener, FLOW_SOURCE(path)))
        return false;
#endif
    return word & ESTABLISHED && !is_expired(word, path->protocol, path->listener, now);
}

/* Return a flow's client and listener. This is client_key() for a flow, which stores no IP version. */
static __always_inline struct applicant applicant_of(const struct return_path *path) {
    return (struct applicant){path->client.halves[0] ?: path->client.halves[1], path->listener};
}

/* Return the place of an open flow. `client` is the number of its client's entry, or 0 if it does not count there. */
static __always_inline union place place_for(const struct return_path *path, const struct service_limits *rules,
                                             __u64 word, __u32 client) {
    const struct client_usage *usage = client && rules->client_connections ? limit_entry(client) : NULL;
    union place place = {};

    if (usage) {
        place.client = client;
        place.generation = generation_of(usage->word);
        if (open_flows_of(usage->word) + 1 >= rules->client_connections)
            set_mark(client, true);
    }
    if (rules->has_maxima && (word & ESTABLISHED || !rules->ignores_handshakes))
        place.member = find_member_limit(path->listener, path->number);
    if (WITH_FLOATING && rules->peers && path->protocol == IPPROTO_TCP && !(word & ANSWERED))
        place.is_pending = true;
    return (union place){unknown_to_verifier(place.whole)};
}

/* Return the place that a flow should have. A client's FIN frees its own count, because it may reconnect at once. */
static __always_inline union place wanted_place(const struct return_path *path, __u64 word, const bool creates) {
    const struct service_limits *rules = occupies_server(path, word) ? limits_of(path->listener) : NULL;

    if (!rules)
        return (union place){};

    struct applicant applicant = applicant_of(path);
    bool counts = rules->client_connections && !(path->protocol == IPPROTO_TCP && word & CLIENT_FIN);

    return place_for(path, rules, word, counts ? usage_of(&applicant, creates) : 0);
}

/* Add 1 or -1 to the count of a place's client, and return the result. Return 0 if its entry has gone to another. */
static __always_inline __s64 count_at_client(union place place, const __s64 change) {
    struct client_usage *usage = place.client ? limit_entry(place.client) : NULL;

    if (!usage || generation_of(usage->word) != place.generation)
        return 0;

    __u64 before = fetch_and_add(&usage->word, (__u64)change << USAGE_OPEN);

    if (generation_of(before) == place.generation && open_flows_of(before) + change >= 0)
        return open_flows_of(before) + change;
    __sync_fetch_and_add(&usage->word, (__u64)-change << USAGE_OPEN);
    return 0;
}

/*
 * Replace a place, and move its counts. Return MEMBERS_FULL if that takes a member beyond its maximum, CLIENT_FULL if
 * it takes a client beyond `client_maximum`, and otherwise OPENED.
 */
static __always_inline enum verdict replace_place(__u64 *stored, union place old, union place new,
                                                  __u32 client_maximum) {
    enum verdict verdict = OPENED;

    if (old.whole == new.whole || __sync_val_compare_and_swap(stored, old.whole, new.whole) != old.whole)
        return OPENED;
    if (old.client != new.client || old.generation != new.generation) {
        count_at_client(old, -1);
        if (count_at_client(new, 1) > client_maximum)
            verdict = CLIENT_FULL;
    }

    __u64 removed = 1 | (__u64)old.is_pending << 32, added = 1 | (__u64)new.is_pending << 32;
    struct member_limit *member = old.member ? limit_entry(old.member) : NULL;

    if (member) {
        struct service_limits *rules = limit_line(member->key >> 16 & (SERVICES - 1));

        __sync_fetch_and_add(&member->counts, (old.member == new.member) * added - removed);
        if (rules && rules->full_at[0] | rules->full_at[1])
            rules->full_at[0] = rules->full_at[1] = 0;
    }
    member = new.member && new.member != old.member ? limit_entry(new.member) : NULL;
    return member && (__s32)fetch_and_add(&member->counts, added) >= (__s32)member->maximum ? MEMBERS_FULL : verdict;
}

/* Bring a flow's place up to date. With `creates`, its client gets an entry if it has none. */
static __always_inline void move_place(struct return_path *path, const __u32 *index, const bool creates) {
    __u64 word = read_word(&path->word);
    union place new = wanted_place(path, word, creates);
    __u64 *stored = place_at(index ? *index : index_of_path(path));

    if (!stored)
        return;

    union place old = {read_word(stored)};

    /* A CPU that has changed the flow's state in the meantime settles it too. */
    if (!((word ^ read_word(&path->word)) & ~WORD_TIMESTAMP))
        replace_place(stored, old, new, 0);
}

/* This is move_place() as a global function, for an index of `returns`. */
long settle_place(__u32 *index) {
    __u32 key = index ? *index : NO_INDEX;
    struct return_path *path = returns.lookup(&key);

    if (path)
        move_place(path, &key, true);
    return 0;
}

/* This does the same for a flow that has been counted before, and needs less stack. */
long update_place(struct return_path *path) {
    if (path)
        move_place(path, NULL, false);
    return 0;
}

/* Have a connection streamed again, because one end has closed it. Its copies would otherwise keep their places. */
long share_half_close(struct return_path *path) {
#if WITH_FLOATING
    if (path && path->protocol == IPPROTO_TCP && listener_at(path->listener)->floating &&
        is_served_here(path->listener, FLOW_SOURCE(path)))
        update_flow(path, EXPORT_DUE, 0, false);
#endif
    return 0;
}

#ifndef WITH_EXPLAIN
/*
 * Count a flow that is not established if its client has fallen silent. A copy counts less, because its end may only be
 * late. During a flood, flows may lose their port before they are as old as HANDSHAKE_HOLD.
 */
long count_abandoned(struct return_path *path) {
    struct service_limits *rules = path ? limits_of(path->listener) : NULL;

    if (!rules || !rules->has_maxima)
        return 0;

    __u64 word = read_word(&path->word);
    __u32 age = word_age(word, bpf_jiffies64());

    if (age < (rules->ignores_handshakes ? EVICT_HANDSHAKE_AFTER / 2 : HANDSHAKE_HOLD) || age >= ABANDONED_FOR)
        return 0;
    if (path->protocol == IPPROTO_UDP || word & ANSWERED)
        rules->abandoned += path->protocol == IPPROTO_TCP && is_copied(word) ? 1 : 4;
    return 0;
}

/* Do the work of a scan for one index of `returns`. */
long settle_entry(__u32 *index) {
    __u32 key = index ? *index : NO_INDEX;
    struct return_path *path = returns.lookup(&key);

    if (!path)
        return 0;
    CALL(settle_place, &key);
    if ((path->word & (USED | ENDED | ESTABLISHED)) == USED)
        CALL(count_abandoned, path);
    return 0;
}

/* Do that for the eight entries from an index on. Most have neither an open flow nor a place, and need no call. */
long settle_line(__u32 *first) {
    const __u64 *places = first ? limit_line(FIRST_PLACE + *first / 8) : NULL;

#pragma unroll
    for (int step = 0; step < 8 && places; step++) {
        __u32 index = *first + step;
        const struct return_path *path = returns.lookup(&index);

        if (path && (places[step] || (path->word & (USED | ENDED)) == USED))
            CALL(settle_entry, &index);
    }
    return 0;
}

/* Settle the next part of `returns`. gale-lb runs this program as it runs gale_count_flows (member_selection.c). */
int gale_settle(struct __sk_buff *skb) {
    __u32 *next = FRAME(skb) + ETH_HLEN;

    if ((void *)(next + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;

    __u32 first = *next;

    *next = first + COUNTED_PER_RUN;
    for (__u32 step = 0; step < COUNTED_PER_RUN; step += 8)
        CALL(settle_line, &(__u32){first + step});
    return TC_ACT_OK;
}
#endif
