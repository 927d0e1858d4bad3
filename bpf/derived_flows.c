// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file checks that a derived flow (floating.c) has found its connection on the node, and resets the client if it
 * has not.
 *
 * A derived flow may get another node or SNAT port than the original one had. Usually the node has no connection there,
 * and replies with a reset. But it may have another client's connection, either open or in TIME-WAIT. It then replies
 * with an ACK that carries that connection's numbers, and the two ends would ignore each other for ever.
 *
 * So until a segment from the node has confirmed the flow, each one is compared with the client's numbers. A bare ACK
 * that does not fit becomes a reset for the client. The flow is then deleted, which leaves the port to its real owner.
 * Data that does not fit is dropped, because it may be meant for another client.
 */
#if WITH_FLOATING && !WITH_ROUTED

/* Return true if a node's segment acknowledges roughly what the client has sent, or if that is not known. */
static __always_inline bool acknowledges_client(const struct tcphdr *tcp, const struct return_path *path) {
    const struct sequences *expected = sequences_of(path);

    return !expected || !expected->awaited || bpf_ntohl(tcp->ack_seq) - expected->awaited + FIN_WINDOW < 2 * FIN_WINDOW;
}

/* Turn a node's segment without data into a reset with this sequence number. This invalidates the packet's pointers. */
static __always_inline void turn_into_client_reset(struct __sk_buff *skb, struct packet_meta *meta, struct tcphdr *tcp,
                                                   __be32 sequence) {
    __be32 *words = (__be32 *)tcp, flagged = (words[3] & bpf_htonl(0xff00ffff)) | bpf_htonl(TCP_RST << 16);
    __u64 change =
        csum_change32(tcp->seq, sequence) + csum_change32(tcp->ack_seq, 0) + csum_change32(words[3], flagged);

    tcp->seq = sequence;
    tcp->ack_seq = 0;
    words[3] = flagged;
    meta->tcp_flags = TCP_RST;
    bpf_l4_csum_replace(skb, segment_offset(meta) + TCP_CHECK, 0, csum_fold(change), 0);
}

/*
 * Return UNDECIDED unless a node's segment reaches a derived flow from another connection. In that case, return
 * WRONG_CONNECTION if the segment is a reset for the client now, and FLOW_AWAITED if it has to be dropped.
 */
long check_derived_flow(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!meta || meta->protocol != IPPROTO_TCP || meta->fragment == NON_FIRST_FRAGMENT || meta->ttl <= 1 ||
        meta->tcp_flags & (TCP_SYN | TCP_RST))
        return UNDECIDED;
    if (!find_tcp_reply_flow(meta, &reply) || !is_unconfirmed_derived(reply.path, reply.word))
        return UNDECIDED;

    struct tcphdr *tcp = FRAME(skb) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(skb))
        return FLOW_AWAITED;
    if (continues_derived_flow(tcp, reply.path) && acknowledges_client(tcp, reply.path))
        return UNDECIDED;
    if (meta->fragment != UNFRAGMENTED || payload_size(meta, tcp))
        return FLOW_AWAITED;
    turn_into_client_reset(skb, meta, tcp, reply.path->isn);
    return WRONG_CONNECTION;
}

/*
 * Keep the segments of other connections from the client of a derived flow. Return UNDECIDED for all other packets.
 *
 * The client ignores the reset if it has received more since the flow was derived. Its next segment then derives the
 * flow again, and gets a reset with the current number.
 */
static __always_inline enum verdict guard_derived_flow(struct __sk_buff *skb, struct packet_meta *meta) {
    enum verdict verdict = CALL_ON(check_derived_flow, skb, meta);

    if (verdict != WRONG_CONNECTION)
        return verdict;
    verdict = CALL_ON(nat_send_reply, skb, meta);
    CALL(abandon_refused, meta);
    return verdict == RETURNED ? WRONG_CONNECTION : FLOW_AWAITED;
}
#else
static __always_inline enum verdict guard_derived_flow(struct __sk_buff *skb, struct packet_meta *meta) {
    return UNDECIDED;
}
#endif
