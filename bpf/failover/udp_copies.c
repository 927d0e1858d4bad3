// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file enforces the expiry of the copies of UDP flows, and notices the ports of flows that this load balancer has
 * missed (port_shares.h). It also decides in every build whether a node's datagram may go to its flow's client.
 */
#if WITH_FLOATING

/* Return true for a UDP copy that must no longer forward anything. Older versions confirm their flows too rarely. */
static __always_inline bool is_expired_copy(const struct return_path *path, __u64 word, __u32 now) {
    __u32 age = word_age(word, now), borrowed = GLOBALS->others_borrowed;
    bool may_be_reused = !(word & ESTABLISHED) && age >= ANSWER_WAIT && was_within(borrowed, now, age + 1);

    if (!listener_at(path->listener)->floating || GLOBALS->cluster.has_older_versions)
        return false;
    if (!may_be_reused && !is_past_lifetime(path, word, now) && !is_expired(word, IPPROTO_UDP, path->listener, now))
        return false;

    __u32 number = floating_of(listener_at(path->listener), FLOW_SOURCE(path));

    return has_arrived_within(number, age) || !may_open(number, bpf_ktime_get_ns());
}

/*
 * Return true if a client's datagram has to open a new flow, because its short one is left over in the reserve. A
 * client that reuses its ports would otherwise still have questions open there when the next holder needs the reserve.
 */
long must_leave_reserve(struct return_path *path) {
    if (!path || path->protocol != IPPROTO_UDP || !is_in_reserve(path))
        return false;

    __u32 now = bpf_jiffies64();
    __u64 word = read_word(&path->word);

    if (word & ESTABLISHED || has_address_just_arrived(now) || is_lasting(path, word, now, word & ANSWERED))
        return false;
    return word_age(word, now) >= ANSWER_WAIT || is_dns(listener_at(path->listener)) || is_busy(path, now);
}

/* Mark the port of a node's datagram that has no usable flow, as if its flow had just been killed (kill.c). */
long mark_port_in_use(struct packet_meta *meta) {
    if (!meta || !is_shared_source(&meta->destination))
        return 0;

    struct return_path mark = {.node_port = meta->source_port, .source_port = meta->destination_port};

    mark.node = path_fingerprint(&meta->source, &meta->destination, meta->version);
    mark.protocol = IPPROTO_UDP;

    __u32 index = index_of_path(&mark), now = bpf_jiffies64();
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return 0;

    __u64 word = read_word(&path->word);
    bool is_unused = has_same_port(path, &mark) && !is_reserved(path, word, now) &&
                     (!(word & USED) || is_expired_copy(path, word, now));

    if (!(is_unused || rank_of_path(path, &mark, word, now) >= RANK(REUSABLE)) || !lock_entry(&path->word, word))
        return 0;
    __builtin_memcpy(path, &mark, __builtin_offsetof(struct return_path, word));
    unlock_entry(&path->word, make_word(now, 0, ENDED | ANSWERED));
    return 0;
}
#else
/* Without floating addresses, this is a stub that the compiler removes. */
static __always_inline bool is_expired_copy(const struct return_path *path, __u64 word, __u32 now) {
    return false;
}
#endif

/* Decide about a node's datagram, or an ICMP error of a UDP flow. Return UNDECIDED if it may go on. */
enum verdict check_node_datagram(struct packet_meta *meta) {
    struct reply_flow reply;

    if (!meta)
        return UNDECIDED;

    bool is_tracked = !DRY_RUN && !is_error_packet(meta);
    bool has_flow = find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                                    IPPROTO_UDP, meta->version, &reply);

    if (!has_flow || is_expired_copy(reply.path, reply.word, bpf_jiffies64())) {
#if WITH_FLOATING
        if (is_tracked)
            CALL(mark_port_in_use, meta);
#endif
        return has_flow ? COPY_EXPIRED : UNDECIDED;
    }
    if (!is_error_packet(meta) && CALL(examine_datagram, reply.path))
        return UNCERTAIN_CLIENT;
    if (WITH_FLOATING && is_tracked && listener_at(reply.listener)->floating &&
        (reply.word & ANSWERED || may_get_late_datagram(reply.path)))
        confirm_if_due(
            &(struct client_packet){.word = reply.word | ANSWERED, .index = reply.index, .is_indirect = true});
    return UNDECIDED;
}
