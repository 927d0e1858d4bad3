// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file retries an l4 connection on another member if its first member does not accept it.
 *
 * gale does not store SYNs. Instead it deletes the flow and records the failed attempt, so that the client's next SYN
 * opens a flow to another member (member_selection.c). A node's reset is turned into an ACK of something that the
 * client never sent, which looks like a half-open connection (RFC 9293, 3.5.1). Linux then retransmits its first SYN
 * within milliseconds, and other systems do so after their usual timeout.
 *
 * Only a reset that really comes from the node ejects the member. A client can provoke silence and forge ICMP errors,
 * so those only make gale-lb probe the member.
 */

/* An attempt fails by a reset from the node, by a reset or ICMP error that may be forged, or by silence. */
enum failure { REFUSED, UNVERIFIED_REFUSAL, SILENT };

/* This describes a connection attempt that a node has not accepted. */
struct failed_attempt {
    union address client;
    __be16 client_port;
    __u16 listener, node;
    __u8 version, failure; /* `failure` is an enum failure. */
};

/* Eject a member after a verified refusal, or list it as suspect after any other failure. */
static __always_inline void record_outlier(struct member member, const struct failed_attempt *failed, __u32 now) {
    struct outlier outlier = {.since = now, .listener = failed->listener, .ejected = failed->failure == REFUSED};

    if (outlier.ejected ? !is_ejected(member, now) : !outliers.lookup(&member))
        outliers.update(&member, &outlier);
}

/* Record a failed attempt. Return true if another member will get the client's next SYN once the flow is deleted. */
long may_retry(struct failed_attempt *failed) {
    const struct node *node = failed ? node_at(failed->node) : NULL;

    if (!node)
        return false;

    const struct listener *listener = listener_at(failed->listener);
    struct selection *selection = new_selection(failed->listener, failed->version);

    if (!selection)
        return false;

    start_selection(selection, &failed->client, failed->client_port);
    load_attempts(selection);

    struct member member = member_of(failed->node, node, listener, failed->version);
    struct attempts *tried = &selection->attempts;
    bool in_range = has_option(failed->listener, IN_RANGE); /* Most such ports are closed even on healthy nodes. */

    note_attempt_error(&failed->client, failed->client_port, failed->listener,
                       failed->failure == SILENT ? SYN_IGNORED : SYN_REFUSED);
    if (!DRY_RUN) {
        *suspect_since(failed->node) = *suspect_since(selection->drawn) = selection->now | 1;
        if (!in_range)
            record_outlier(member, failed, selection->now);
    }
    /* With client affinity, neither a lost packet nor a closed port in a range moves a client away from its node. */
    if (listener->affinity && (in_range || (failed->failure == SILENT && !is_ejected(member, selection->now))))
        return false;
    *tried = (struct attempts){{failed->node, tried->nodes[0], tried->nodes[1]}, tried->count + 1, selection->now};
    if (tried->count > (in_range ? 1 : RETRIES) || !CALL(best_member, selection))
        return false;
    return DRY_RUN || !attempts.update(&selection->flow, tried);
}

/* Call may_retry(), and count the retry. */
static __always_inline bool grant_retry(struct failed_attempt *failed) {
    if (!CALL(may_retry, failed))
        return false;
    if (!DRY_RUN)
        COUNT_MEMBER(listener_at(failed->listener), IPPROTO_TCP, failed->version, failed->node,
                     MEMBER_COUNTER(retried));
    return true;
}

/* Return true if the flow's handshake has made no progress. */
static __always_inline bool is_unanswered(const struct return_path *path, __u64 word) {
    return !(word & ANSWERED) && !HANDSHAKE_ACK(path);
}

/* Delete both entries of a flow, so that late packets from its node do not reach the client. */
static __always_inline void abandon(struct return_path *path, __u64 word) {
    if (!DRY_RUN && lock_entry(&path->word, word)) {
        CALL(delete_flow, path);
        unlock_entry(&path->word, 0);
        settle(path);
    }
}

/*
 * Handle a retransmitted SYN whose node has stayed silent. Return true if its flow was deleted, so that the SYN opens a
 * new one, usually to another member.
 */
long retry_silent(struct packet_meta *meta) {
    struct flow_match match;
    __u64 word = 0; /* Without a value, LLVM may copy an unset register, which the verifier rejects. */

    if (!meta || !find_flow(&meta->source, meta->source_port, meta->listener, &match))
        return false;

    const struct node *node = node_of(&match);
    struct return_path *path = node ? path_of(&match, &meta->source, meta->source_port, listener_at(meta->listener),
                                              meta->listener, IPPROTO_TCP, node, meta->version, &word)
                                    : NULL;
    __u32 now = bpf_jiffies64();

    if (!path || !is_unanswered(path, word) || word_age(word, now) < SYN_RETRANSMIT_MIN ||
        is_expired(word, IPPROTO_TCP, path->listener, now))
        return false;

    struct failed_attempt failed = {meta->source, meta->source_port, meta->listener, match.node, meta->version, SILENT};

    /* A handshake that has lost its place (places.c) has to pass the limits again. */
    if (!grant_retry(&failed) && !(is_limited(meta->listener) && word_age(word, now) >= HANDSHAKE_HOLD))
        return false;
    abandon(path, word);
    return true;
}

/* Look up the TCP flow of a node's packet. */
static __always_inline bool find_tcp_reply_flow(const struct packet_meta *meta, struct reply_flow *reply) {
    return meta && find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                                   IPPROTO_TCP, meta->version, reply);
}

/*
 * Return true if a packet can be trusted to come from the node. When both sides share an interface, a client can spoof
 * a node's IP address, but not its MAC address.
 */
static __always_inline bool is_from_node(const struct packet *packet, __u32 number) {
    const struct node *node = node_at(number);
    const struct hop *hop = node ? hop_to(node, packet->version) : NULL;

    return UPLINK->mac != UPLINK->private ||
           (hop && hop->on_link && mac_number(hop->macs) == mac_number(packet->eth->h_source));
}

/*
 * Examine a reset or an ICMP error on the private side. Return true if it refuses a SYN, and another member will get
 * the next one.
 */
long handle_refusal(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;
    struct packet packet;

    if (!find_tcp_reply_flow(meta, &reply) || !load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), EITHER_VERSION))
        return false;

    const struct node *node = node_at(reply.node);

    if (!node || node->birth != word_generation(reply.word)) /* The number belongs to another node by now. */
        return false;
    /* A client may reuse its port while its previous flow is still in the table. */
    if (!is_unanswered(reply.path, reply.word) && (is_error_packet(meta) || !(reply.word & (ENDED | BOTH_FINS))))
        return false;
    /* A closed port replies with sequence number 0 (RFC 9293, 3.10.7.1). */
    if (is_error_packet(meta) ? !is_unreachable(packet.transport, meta->version)
                              : ((struct tcphdr *)packet.transport)->seq)
        return false;

    struct failed_attempt failed = {reply.client, reply.client_port, reply.listener, reply.node, meta->version};

    bool genuine = skb->ifindex == HAIRPIN->far || is_from_node(&packet, reply.node);

    failed.failure = !is_error_packet(meta) && genuine ? REFUSED : UNVERIFIED_REFUSAL;
    return grant_retry(&failed);
}

/* Turn a node's RST/ACK into an ACK with a wrong acknowledgement number. The metadata still describes it as a reset. */
long turn_into_ack(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    if (!load_packet(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ||
        packet.transport + sizeof(struct tcphdr) > packet.end)
        return 0;

    __be16 *ack = packet.transport + 8, *flags = packet.transport + 12;
    __be16 wrong_ack = *ack ^ bpf_htons(0x4000), without_rst = *flags & ~bpf_htons(TCP_RST);
    __u64 change = csum_change16(*ack, wrong_ack) + csum_change16(*flags, without_rst);

    *ack = wrong_ack;
    *flags = without_rst;
    return bpf_l4_csum_replace(skb, transport_frame_offset(&packet) + TCP_CHECK, 0, csum_fold(change), 0);
}

/* Delete the flow that a node has refused. */
long abandon_refused(struct packet_meta *meta) {
    struct reply_flow reply;

    if (find_tcp_reply_flow(meta, &reply))
        abandon(reply.path, reply.word);
    return 0;
}

/* Return true if a packet on the private side refuses a connection that will be retried. */
static __always_inline bool is_retried(struct __sk_buff *skb, struct packet_meta *meta) {
    bool refuses = is_error_packet(meta) ? meta->flow_protocol == IPPROTO_TCP : meta->tcp_flags == (TCP_RST | TCP_ACK);

    return refuses && meta->fragment == UNFRAGMENTED && meta->ttl > 1 && CALL_ON(handle_refusal, skb, meta);
}

/* Make the client retry if the refusal is a reset, or drop it if it is an ICMP error. Then delete the flow. */
static __always_inline enum verdict retry_refused(struct __sk_buff *skb, struct packet_meta *meta) {
    bool asked = false;

    if (!is_error_packet(meta)) {
        CALL_ON(turn_into_ack, skb, meta);
        asked = CALL_ON(nat_send_reply, skb, meta) == RETURNED;
    }
    CALL(abandon_refused, meta);
    return asked ? RETRY_ASKED : RETRY_AWAITED;
}
