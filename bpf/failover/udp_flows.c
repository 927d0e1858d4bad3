// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides when the UDP flows of floating addresses are exported, and enforces the expiry of their copies
 * (port_shares.h).
 *
 * Only established flows are exported. Here a flow also becomes established if either end still sends after a second,
 * so syslog and subscriptions are replicated, and a DNS question with its answer is not. While a flow is active, the
 * holder confirms it by exporting it again from time to time. A load balancer that is alone does none of this.
 */
#if WITH_FLOATING

/* Establish and export a flow if its latest datagram calls for that. `before` is the state word that it has found. */
static __always_inline void confirm_if_due(struct return_path *path, __u64 before) {
    __u64 word = read_word(&path->word);
    __u32 now = bpf_jiffies64(), lifetime = next_lifetime(path, before);
    bool is_due = before & ESTABLISHED ? is_confirmation_due(path, before, now)
                                       : word & ESTABLISHED || word_age(before, now) >= JIFFIES_PER_S;

    if (!is_due || !GLOBALS->cluster.udp_ports.count || !same_version(before, word))
        return;
    if (lifetime > lifetime_of(path)) /* It never shrinks, because some copy may have the longer one. */
        path->isn = bpf_htonl(lifetime / JIFFIES_PER_S);
    update_word(&path->word, word, ESTABLISHED, now, 0);
    update_flow(path, ESTABLISHED | EXPORT_DUE | now, WORD_TIMESTAMP, false);
}

/* Handle a client's datagram after track_flow() has refreshed its flow. */
long note_client_datagram(struct client_packet *packet) {
    __u32 index = packet ? packet->index : NO_INDEX;
    struct return_path *path = returns.lookup(&index);

    if (!packet || !path)
        return 0;

    __u32 number = floating_of(listener_at(path->listener), FLOW_SOURCE(path));
    const __u64 *holder = holders.lookup(&number);

    if (!holder || !*holder || may_open(number, bpf_ktime_get_ns())) {
        confirm_if_due(path, packet->word);
        return 0;
    }
    /* The holder has not seen this datagram, so it must not keep a copy alive. */
    if (is_udp_copy(path, packet->word, bpf_jiffies64()))
        set_timestamp(&path->word, packet->word);
    if (WITH_ROUTED)
        update_flow(path, EXPORT_DUE, 0, false);
    return 0;
}

/* Mark the port of a node's datagram that has no usable flow, as if its flow had just been killed (kill.c). */
long mark_port_in_use(struct packet_meta *meta) {
    if (!meta || !is_for_own_share(&meta->destination, meta->destination_port))
        return 0;

    struct return_path mark = {.node_port = meta->source_port, .source_port = meta->destination_port};

    mark.node = path_fingerprint(&meta->source, &meta->destination, meta->version);
    mark.protocol = IPPROTO_UDP;

    __u32 index = index_of_path(&mark), now = bpf_jiffies64();
    struct return_path *path = returns.lookup(&index);

    if (!path)
        return 0;

    __u64 word = read_word(&path->word);
    bool is_marked = !(word & USED) && has_same_port(path, &mark) && !path->isn;

    if (!(is_marked || rank_of_path(path, &mark, word, now) >= RANK(REUSABLE)) || !lock_entry(&path->word, word))
        return 0;
    __builtin_memcpy(path, &mark, __builtin_offsetof(struct return_path, word));
    unlock_entry(&path->word, make_word(now, 0, ENDED));
    return 0;
}

/* Decide about a node's datagram, or an ICMP error of a UDP flow. Return UNDECIDED if it may go on. */
enum verdict check_node_datagram(struct packet_meta *meta) {
    struct reply_flow reply;

    if (!meta)
        return UNDECIDED;

    bool is_tracked = !DRY_RUN && !is_error_packet(meta);
    bool has_flow = find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                                    IPPROTO_UDP, meta->version, &reply);

    if (!has_flow || is_expired_copy(reply.path, reply.word, bpf_jiffies64())) {
        if (is_tracked)
            CALL(mark_port_in_use, meta);
        return has_flow ? COPY_EXPIRED : UNDECIDED;
    }
    if (is_tracked && reply.word & ANSWERED && listener_at(reply.listener)->floating)
        confirm_if_due(reply.path, reply.word);
    return UNDECIDED;
}
#endif
