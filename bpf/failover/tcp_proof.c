// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps a node's TCP data from reaching the wrong client. At a floating address, any entry may be outdated:
 * another load balancer may have given its SNAT port to a new client, and the message about that may have been lost.
 *
 * So a node's segment is delivered only if it continues the flow's numbers in `sequences`. Those always go back to the
 * flow's own client. They come from its SYN, from the last segment that was delivered to it here or by the former
 * holder, or from its latest segment.
 *
 * - In nearly every segment, the sequence or the acknowledgement number is exactly the expected one. The fast path
 *   checks that (continues_flow()).
 * - If data is lost in both directions at once, both may differ. That is accepted only in an active flow that has had
 *   an exact match since the address arrived.
 * - Any other segment makes the flow UNPROVEN, as every copy is from the start. The segment is replaced by a probe, so
 *   that even a client that only listens sends its numbers. Its segments still reach the node, so the node's next
 *   retransmission begins exactly at the byte that the real client expects. That proves the flow.
 *
 * If routers spread clients over all load balancers, a client's segments may never pass the holder of the SNAT address.
 * The load balancer that forwards them then reports their numbers in its stream to that holder (flow_sync.c).
 */
#if WITH_FLOATING

#define LIKELY_PROGRESS (4 * EXPORTED_BYTES) /* A client has usually sent less since its numbers were exported. */
#define SYN_DATA_MAX 1460                    /* A node may acknowledge this much data of a SYN (TCP Fast Open). */
#define PROXY_HEADER_MAX 107                 /* gale may have lowered the SYN's number by this much. */

static __always_inline bool is_within(__u32 number, __u32 other, __u32 distance) {
    return number - other + distance <= 2 * distance;
}

/* Return true if a position in the client's bytes is close to the known one, or if none is known. */
static __always_inline bool is_near_awaited(const struct sequences *known, __u32 number, __u32 distance) {
    return !known->awaited || is_within(number, known->awaited, distance);
}

/* Return true if the numbers are the client's. An entry of an older version has none, but may have the flag. */
static __always_inline bool is_claimed(__u64 word, const struct sequences *known) {
    return word & CLAIMED && known->awaited;
}

/* Return true if a flow has had no exact match since it was copied, or since its address arrived. */
static __always_inline bool needs_proof(const struct return_path *path, __u64 word) {
    return word & UNPROVEN || has_arrived_within(floating_of(listener_at(path->listener), FLOW_SOURCE(path)),
                                                 word_age(word, bpf_jiffies64()));
}

/* Set and clear flags in a state word, unless its entry has gone to another flow since it was `seen`. */
static __always_inline void change_flags(__u64 *word, __u64 seen, __u64 set, __u64 clear) {
    __u64 current = read_word(word);

    if (same_version(seen, current))
        __sync_val_compare_and_swap(word, current, (current & ~clear) | set);
}

/* Return a timestamp for an entry of `flows` that keeps the client's next segment off the fast path. */
static __always_inline __u32 due_for_refresh(void) {
    return bpf_jiffies64() - JIFFIES_PER_S;
}

/* Make sure that note_client_segment() sees the next segment of a flow's client. */
long watch_client(struct return_path *path) {
    if (path)
        update_flow(path, due_for_refresh(), WORD_TIMESTAMP, false);
    return 0;
}

/*
 * Store the numbers of a client's segment, which the node's next one has to match. The client could have made them up,
 * so replacing `awaited` marks the flow as CLAIMED, and its probes then hide the node's numbers. A standby therefore
 * replaces `awaited` only if it is far off. In an ended flow it is never replaced.
 */
static __always_inline void store_client_numbers(struct return_path *path, __u64 word, struct sequences claim,
                                                 bool is_holder) {
    struct sequences *known = sequences_of(path);
    __u64 flags = UNPROVEN;

    if (!known)
        return;
    known->next = claim.next;
    if (!(word & ENDED) && (is_holder || !is_near_awaited(known, claim.awaited, LIKELY_PROGRESS))) {
        known->awaited = claim.awaited ?: 1; /* 0 would mean "unknown". */
        flags |= CLAIMED;
    }
    change_flags(&path->word, word, flags, 0);
}

/* Learn from a client's segment after track_flow() has refreshed its flow. */
long note_client_segment(struct client_packet *packet) {
    __u32 index = packet ? packet->index : NO_INDEX;
    struct return_path *path = returns.lookup(&index);
    struct sequences *known = sequences.lookup(&index);

    if (!packet || !path || !known)
        return 0;

    bool is_holder = is_served_here(path->listener, FLOW_SOURCE(path));
    bool is_reported = WITH_ROUTED && !is_holder, needs_numbers = is_reported || needs_proof(path, packet->word);

    /* A SYN may be forged, so it must not change the number that a reset has to have. */
    if (packet->tcp_flags & TCP_SYN && known->awaited != packet->numbers.awaited)
        known->next = packet->numbers.awaited;
    if (!needs_numbers)
        return 0;
    if ((packet->tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) == TCP_ACK)
        store_client_numbers(path, packet->word, packet->numbers, is_holder);
    else
        change_flags(&path->word, packet->word, UNPROVEN, 0);

    /*
     * The holder has to see every segment, and so does a standby just after a source has moved. At other times, a
     * standby sees one a second. An ended flow needs its real timestamp, and never takes the fast path anyway.
     */
    bool is_watched = !(path->word & ENDED) && (is_holder || bpf_ktime_get_ns() < GLOBALS->routing.awaited_until);
    __u64 timestamp_mask = unknown_to_verifier(is_watched * WORD_TIMESTAMP);

    update_flow(path, unknown_to_verifier(is_reported * EXPORT_DUE) | (due_for_refresh() & timestamp_mask),
                timestamp_mask, false);
    return 0;
}

/* Return true if a node's SYN/ACK answers the latest SYN of the flow's client, or repeats the flow's own SYN/ACK. */
static __always_inline bool answers_client(const struct arrived_segment *segment, const struct reply_flow *reply,
                                           const struct sequences *known) {
    if (reply->word & ANSWERED && segment->seq + 1 == bpf_ntohl(HANDSHAKE_ACK(reply->path)))
        return true;
    if (!(known->awaited | known->next)) /* The SYN has passed programs whose numbers were not taken over. */
        return !(reply->word & ANSWERED);
    return known->awaited - segment->ack <= PROXY_HEADER_MAX ||
           segment->ack - known->next + PROXY_HEADER_MAX <= PROXY_HEADER_MAX + SYN_DATA_MAX;
}

/* Return true if a flow's client has just sent a segment that has refreshed only its entry in `flows` (refresh.c). */
long has_active_client(struct return_path *path) {
    struct flow_match match;

    return path && find_flow(&path->client, path->client_port, path->listener, &match) && match.word & PATH_CHECKED &&
           match.node == path->number && match.source_port == path->source_port && match.source == FLOW_SOURCE(path) &&
           word_generation(match.word) == word_generation(path->word) && !is_quiet(match.word, bpf_jiffies64());
}

/* Return true if any other segment belongs to the flow's connection. A keepalive begins one byte early. */
static __always_inline bool fits_connection(const struct arrived_segment *segment, const struct reply_flow *reply,
                                            const struct sequences *known) {
    if (segment->ack == known->awaited ||
        (is_within(segment->seq, known->next, 1) && is_near_awaited(known, segment->ack, FIN_WINDOW)))
        return true;
    return is_within(segment->ack, known->awaited, LIKELY_PROGRESS) &&
           is_within(segment->seq, known->next, FIN_WINDOW) &&
           (!is_quiet(reply->word, bpf_jiffies64()) || CALL(has_active_client, reply->path)) &&
           !needs_proof(reply->path, reply->word);
}

/* Have the next scan export a flow's latest numbers (flow_sync.c). */
long export_again(struct return_path *path) {
    if (path)
        update_flow(path, EXPORT_DUE, 0, false);
    return 0;
}

/* Update a flow whose node has sent a segment that fits. */
static __always_inline void accept_segment(const struct arrived_segment *segment, const struct reply_flow *reply,
                                           const struct sequences *known, bool is_synack) {
    /* Both ends have the same numbers, so a half-open copy has missed the end of its handshake. */
    bool establishes = !is_synack && reply->word & CLAIMED && may_have_missed_handshake(reply);

    if (reply->word & (UNPROVEN | CLAIMED))
        change_flags(&reply->path->word, reply->word, establishes ? ESTABLISHED : 0, UNPROVEN | CLAIMED);
    if (establishes)
        CALL(confirm_flow, reply->path);
    else if (!is_synack && (segment->ack ^ known->awaited) >= EXPORTED_BYTES)
        CALL(export_again, reply->path);
}

/*
 * Return true if a probe may have the node's own numbers. Only such a probe passes every firewall or NAT that tracks
 * windows, but a wrong client could repeat the numbers. So they must lie close to ones that the client has not chosen.
 */
static __always_inline bool may_show_numbers(const struct arrived_segment *segment, const struct reply_flow *reply,
                                             const struct sequences *known) {
    return !is_claimed(reply->word, known) && is_near_awaited(known, segment->ack, LIKELY_PROGRESS);
}

/*
 * Decide about a node's segment, or an ICMP error of a TCP flow. Return UNDECIDED if it may go on, and CLIENT_PROBED if
 * the probe that is described in the scratch space has to replace it.
 */
enum verdict check_node_segment(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();
    struct reply_flow reply;

    if (!meta || !work || meta->fragment == NON_FIRST_FRAGMENT || !find_tcp_reply_flow(meta, &reply))
        return UNDECIDED;
    if (!listener_at(reply.listener)->floating) {
        if (!DRY_RUN && reply.word & UNPROVEN) /* It has the flag by chance (flow.h). */
            change_flags(&reply.path->word, reply.word, 0, UNPROVEN);
        return UNDECIDED;
    }
    if (is_error_packet(meta)) /* It quotes a client's data. */
        return reply.word & ANSWERED && needs_proof(reply.path, reply.word) ? WRONG_CONNECTION : UNDECIDED;

    const struct sequences *known = sequences_of(reply.path);
    const struct arrived_segment *segment = &work->segment;
    bool is_synack = meta->tcp_flags & TCP_SYN;

    if (!known || !note_segment(work, meta, FRAME(skb), FRAME_END(skb)))
        return DRY_RUN ? UNDECIDED : WRONG_CONNECTION; /* The fast path does not check the header's size. */

    bool is_empty = !segment->size && meta->fragment == UNFRAGMENTED;

    if (meta->tcp_flags & TCP_RST && !is_synack && is_empty)
        return is_guess(segment->seq) && needs_proof(reply.path, reply.word) ? WRONG_CONNECTION : UNDECIDED;
    /* The node still has an older connection at this port. The client answers a bare ACK with the RST that ends it. */
    if (!is_synack && !(reply.word & (ANSWERED | ESTABLISHED)))
        return is_empty ? UNDECIDED : WRONG_CONNECTION;
    if ((is_synack ? answers_client(segment, &reply, known) : fits_connection(segment, &reply, known)) ||
        (WITH_ROUTED && GLOBALS->cluster.has_older_versions)) { /* Those would never report the client's numbers. */
        if (!DRY_RUN)
            accept_segment(segment, &reply, known, is_synack);
        return UNDECIDED;
    }
    if (DRY_RUN)
        return UNDECIDED; /* The segment of an explanation has no real numbers. */
    change_flags(&reply.path->word, reply.word, UNPROVEN, 0);
    if (!(reply.word & ENDED))
        CALL(watch_client, reply.path);
    /* Two ends of different connections would answer each other's ACKs for ever. */
    if (is_synack || (is_empty && !(meta->tcp_flags & TCP_FIN) && is_claimed(reply.word, known)))
        return WRONG_CONNECTION;
    work->own =
        (struct own_segment){.seq = guess_before(known->next), .ack = guess_before(known->awaited), .flags = TCP_ACK};
    if (may_show_numbers(segment, &reply, known)) {
        work->own.seq = segment->seq - 1;
        work->own.ack = segment->ack;
        work->own.window = segment->window;
        work->own.stamped = true;
    }
    return CLIENT_PROBED;
}

/* Replace a node's segment by that probe, and return false on failure. Some clients ignore it without timestamps. */
long write_client_probe(struct call call) {
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return false;
    read_node_options(call.ctx, &work->options, segment_offset(meta), work->segment.header);
    work->own.stamped &= is_less(0, work->options.stamp_at);
    work->own.stamp = work->options.stamp;
    if (!replace_packet(call.ctx, meta))
        return false;
    meta->tcp_flags = 0; /* This keeps its numbers out of the flow's state. */
    return true;
}

/* Return UNDECIDED if a node's packet may go to the client of its flow, and otherwise its verdict. */
static __always_inline enum verdict check_recipient(struct __sk_buff *skb, struct packet_meta *meta) {
    if (meta->flow_protocol == IPPROTO_UDP)
        return CALL(check_node_datagram, meta);

    enum verdict verdict = CALL_ON(check_node_segment, skb, meta);

    if (verdict != CLIENT_PROBED)
        return verdict;
    return CALL_ON(write_client_probe, skb, meta) && CALL_ON(nat_send_reply, skb, meta) == RETURNED ? CLIENT_PROBED
                                                                                                    : WRONG_CONNECTION;
}
#else
/* Without floating addresses, only a datagram can be for another client. */
static __always_inline enum verdict check_recipient(struct __sk_buff *skb, struct packet_meta *meta) {
    return meta->flow_protocol == IPPROTO_UDP ? CALL(check_node_datagram, meta) : UNDECIDED;
}
#endif
