// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file updates UDP flows with their datagrams. It counts the questions of short flows, and establishes the lasting
 * ones (udp_life.h). In a cluster, the holder also confirms each active flow from time to time, by exporting it again.
 */

/* Add a datagram to a short flow. `before` is the state word that the datagram has found. */
static __always_inline void count_datagram(struct return_path *path, __u64 before, const bool is_answer) {
    __u32 now = bpf_jiffies64(), age = raw_age(before, now); /* The word was read before the clock. */
    __u64 seen = read_word(&path->word), set = 0, clear = QUESTIONS;

    if (is_answer)
        note_habits(path, ANSWERS | is_finished(before) * FOLLOWS_UP);
    if (is_answer && !(before & ANSWERED)) { /* The first answer is not further activity, however late it is. */
        set = ANSWERED | now;
        clear |= WORD_TIMESTAMP;
    } else if (age >= JIFFIES_PER_S) {
        set = activity_after(path, before, age, now) | now;
        clear |= ACTIVE_SECONDS | WORD_TIMESTAMP;
    }
#pragma unroll
    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 expected = seen, updated = (seen & ~clear) | set | questions_after(seen, is_answer);

        if (updated == seen || seen & ESTABLISHED || !same_version(before, seen))
            return;
        seen = __sync_val_compare_and_swap(&path->word, expected, updated);
        if (seen == expected)
            return;
    }
}

/* Add a node's datagram to its flow, if that is a short one. */
long count_answer(struct return_path *path) {
    __u64 word = path ? read_word(&path->word) : 0;

    if (path && word & USED && path->protocol == IPPROTO_UDP)
        count_datagram(path, word, true);
    return 0;
}

/* Return the return path of a datagram, or NULL. */
static __always_inline struct return_path *path_of_datagram(const struct client_packet *packet) {
    __u32 index = packet ? packet->index : NO_INDEX;

    return returns.lookup(&index);
}

/* Return true if a datagram establishes its short flow. One in one direction needs that only to be replicated. */
long has_become_lasting(struct client_packet *packet) {
    const struct return_path *path = path_of_datagram(packet);

    if (!packet || !path)
        return false;

    bool follows_answer = !packet->is_indirect && packet->word & ANSWERED;

    return (follows_answer || uses_port_share(listener_at(path->listener))) &&
           is_lasting(path, packet->word, bpf_jiffies64(), follows_answer);
}

/* Return true if the next holder would have to keep a short flow's port, and might want it for another client. */
long must_be_replicated(struct client_packet *packet) {
    const struct return_path *path = path_of_datagram(packet);

    return path && may_get_late_datagram(path) && uses_port_share(listener_at(path->listener)) &&
           is_recent(demand_at(path)->crowded, bpf_jiffies64());
}

/* Return true if a datagram's established flow has to be exported again. A first answer may extend its life. */
long needs_confirmation(struct client_packet *packet) {
    const struct return_path *path = path_of_datagram(packet);

    return packet && path && listener_at(path->listener)->floating &&
           (packet->word & ~path->word & ANSWERED || is_confirmation_due(path, packet->word, bpf_jiffies64()));
}

/* Give a datagram's flow its lifetime. Return false if the flow is gone. */
long extend_lifetime(struct client_packet *packet) {
    struct return_path *path = path_of_datagram(packet);

    if (!packet || !path || !same_version(packet->word, read_word(&path->word)))
        return false;

    const struct listener *listener = listener_at(path->listener);
    __u32 now = bpf_jiffies64();

    /* Without copies, a lifetime only serves to free the port earlier in a shortage. */
    if (!uses_port_share(listener) && (listener->idle_timeout || !is_recent(demand_at(path)->exhausted, now)))
        return true;

    __u32 lifetime = next_lifetime(path, packet->word, now);

    if (lifetime > lifetime_of(path)) /* It never shrinks, because some copy may have the longer one. */
        UDP_LIFETIME_S(path) = bpf_htonl(lifetime / JIFFIES_PER_S);
    return true;
}

/* Mark a datagram's flow as established, and have it exported. */
long confirm_udp_flow(struct client_packet *packet) {
    struct return_path *path = path_of_datagram(packet);

    if (!packet || !path)
        return 0;

    __u32 now = bpf_jiffies64();
    __u64 word = update_word(&path->word, packet->word, ESTABLISHED, now, 0);

    if (!(word & ESTABLISHED))
        return 0;
    if (word & SHORT_FLOW_STATE)
        clear_flags(&path->word, word, SHORT_FLOW_STATE);
    update_flow(path, ESTABLISHED | WITH_FLOATING * EXPORT_DUE | now, WORD_TIMESTAMP, false);
    return 0;
}

/* Establish or confirm a flow if its latest datagram calls for that. The steps are separate functions to save stack. */
static __always_inline void confirm_if_due(struct client_packet *packet) {
    bool is_due = packet->word & ESTABLISHED
                      ? WITH_FLOATING && CALL(needs_confirmation, packet)
                      : CALL(has_become_lasting, packet) || (WITH_FLOATING && CALL(must_be_replicated, packet));

    if (is_due && CALL(extend_lifetime, packet))
        CALL(confirm_udp_flow, packet);
}

/* Establish a flow that has just been opened, if its server's habits call for that. */
long establish_new_flow(struct new_flow *new_flow) {
    const struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;

    if (path && may_get_late_datagram(path))
        confirm_if_due(&(struct client_packet){.word = read_word(&path->word), .index = return_index_of(new_flow)});
    return 0;
}

/*
 * Count a new flow that takes the port of an unexpired one. The time of the old flow's last datagram goes into the
 * port's entry of `sequences`, which has no numbers in UDP.
 */
long note_reuse(struct new_flow *new_flow) {
    if (!new_flow || !keeps_ports(listener_at(new_flow->path.listener)))
        return 0;

    const struct return_path *path = &new_flow->path;
    bool is_early = word_age(new_flow->word, new_flow->now) < PORT_HOLD;
    struct sequences *former = sequences_of(path);
    struct handshake_counts *counts =
        handshake_counts_of(listener_at(path->listener), IPPROTO_UDP, is_mapped(&path->client) ? 4 : 6);

    if (counts)
        counts->reused++;
    if (former && !(is_early && new_flow->word & ANSWERED)) { /* The exception is for a reserve. */
        former->awaited = new_flow->word;
        note_habits(path, HAD_REUSE | is_early * HAD_EARLY_REUSE);
    }
    return 0;
}

/* Learn from a node's datagram on the full path. Return true if it may be for the port's former client. */
long examine_datagram(struct return_path *path) {
    if (!path || !keeps_ports(listener_at(path->listener)))
        return false;

    const struct listener *listener = listener_at(path->listener);
    const struct sequences *former = sequences_of(path);
    __u64 word = read_word(&path->word);
    __u32 now = bpf_jiffies64(), age = word_age(word, now);
    bool is_late = age >= ANSWER_WAIT && age < arrival_age(now); /* An inherited flow has gone on elsewhere. */

    if (!DRY_RUN)
        note_habits(path, is_late ? ANSWERS | FOLLOWS_UP | SENDS_LATE : ANSWERS);
    if (!former || !(*habits_of(path) & HAD_REUSE))
        return false;
    /* A server's very first late datagram may meet a new flow, and then looks like its first follow-up. */
    if ((is_late || is_finished(word)) &&
        (*habits_of(path) & SENDS_LATE || (!(*habits_of(path) & FOLLOWS_UP) && age >= RESERVE_WAIT)))
        return was_within(former->awaited, now, own_or_default(listener->idle_timeout, TIMEOUT_ANSWERED));
    return !(word & ANSWERED) && was_within(former->awaited, now, at_most_timeout(PORT_HOLD, listener));
}

/* Count a client's datagram, after its flow was refreshed. Return false if another load balancer has the address. */
long note_client_datagram(struct client_packet *packet) {
    struct return_path *path = path_of_datagram(packet);

    if (!packet || !path)
        return false;
    if (!(packet->word & ESTABLISHED))
        count_datagram(path, packet->word, false);
#if WITH_FLOATING
    __u32 number = floating_of(listener_at(path->listener), FLOW_SOURCE(path));

    if (*HOLDER(number) && !may_open(number, bpf_ktime_get_ns())) {
        /* The holder has not seen this datagram, so it must not keep a copy alive. */
        if (!GLOBALS->cluster.has_older_versions)
            set_timestamp(&path->word, packet->word);
        if (WITH_ROUTED)
            update_flow(path, EXPORT_DUE, 0, false);
        return false;
    }
#endif
    return true;
}
