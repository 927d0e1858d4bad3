// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4: a connection that its member does not take goes to another one.
 *
 * gale keeps no SYN. It forgets the flow and notes the attempt, so the client's next SYN opens a flow elsewhere
 * (member_selection.c). A node's reset becomes an ACK of something that the client never sent, as from a half-open
 * connection (RFC 9293, 3.5.1). Linux then repeats its first SYN within milliseconds, and other systems after their
 * usual wait.
 *
 * Only a node's own reset marks it as refusing. Clients can cause silence and ICMP errors, so these ask for a probe.
 */

enum failure { REFUSED, SAID_TO_REFUSE, SILENT };

struct failed {
    union address client;
    __be16 client_port;
    __u16 listener, node;
    __u8 version, failure;
};

static __always_inline void mark_member(struct member member, const struct failed *failed, __u32 now) {
    struct mark mark = {.since = now, .listener = failed->listener, .refusing = failed->failure == REFUSED};

    if (mark.refusing ? !is_refusing(member, now) : !marks.lookup(&member))
        marks.update(&member, &mark);
}

/* Notes the failure. True: another member gets the client's next SYN, once the flow is forgotten. */
long may_retry(struct failed *failed) {
    const struct node *node = failed ? node_at(failed->node) : NULL;

    if (!node)
        return false;

    const struct listener *listener = listener_at(failed->listener);
    struct choosing choosing = {.listener = failed->listener, .version = failed->version};
    struct member member = member_of(failed->node, node, listener, failed->version);
    struct attempts *made = &choosing.attempts;
    bool in_range = listener->options & IN_RANGE; /* most such ports are closed on healthy nodes */

    begin_choosing(&choosing, &failed->client, failed->client_port);
    recall_attempts(&choosing);
    if (!DRY) {
        *doubt_of(failed->node) = *doubt_of(choosing.drawn) = choosing.now | 1;
        if (!in_range)
            mark_member(member, failed, choosing.now);
    }
    /* Neither a lost packet nor a closed data port takes a client from its node. */
    if (listener->affinity && (in_range || (failed->failure == SILENT && !is_refusing(member, choosing.now))))
        return false;
    *made = (struct attempts){{failed->node, made->nodes[0], made->nodes[1]}, made->count + 1, choosing.now};
    if (made->count > (in_range ? 1 : RETRIES) || !best_member(&choosing))
        return false;
    return DRY || !attempts.update(&choosing.flow, made);
}

/* No handshake has got anywhere. A derived flow has a number from its start. */
static __always_inline bool is_unanswered(const struct return_path *path, __u64 word) {
    return !(word & ANSWERED) && !path->isn;
}

/* Late packets of the node then reach no client. */
static __always_inline void abandon(struct return_path *path, __u64 word) {
    if (!DRY && lock_entry(&path->word, word)) {
        CALL(forget_flow, path);
        unlock_entry(&path->word, 0);
    }
}

/* For a SYN. True: it had a flow whose node has not answered, and opens another one. */
long retry_silent(struct facts *facts) {
    struct found found;
    __u64 word;

    if (!facts || !find_flow(&facts->source, facts->source_port, facts->listener, &found))
        return false;

    const struct node *node = node_of(&found);
    struct return_path *path = node ? path_of(&found, &facts->source, facts->source_port, listener_at(facts->listener),
                                              facts->listener, IPPROTO_TCP, node, facts->version, &word)
                                    : NULL;
    __u32 now = bpf_jiffies64();

    if (!path || !is_unanswered(path, word) || word_age(word, now) < SILENT_AFTER || life_over(word, IPPROTO_TCP, now))
        return false;

    struct failed failed = {facts->source, facts->source_port, facts->listener, found.node, facts->version, SILENT};

    if (!CALL(may_retry, &failed))
        return false;
    abandon(path, word);
    return true;
}

static __always_inline bool find_answer_to(const struct facts *facts, struct answer *answer) {
    return facts && find_answer(&facts->source, facts->source_port, &facts->destination, facts->destination_port,
                                IPPROTO_TCP, facts->version, answer);
}

/* On one interface, a client can send from a node's address, but not from its MAC address. */
static __always_inline bool is_from_node(const struct packet *packet, __u32 number) {
    const struct node *node = node_at(number);
    const struct hop *hop = node ? hop_to(node, packet->version) : NULL;

    return UPLINK->mac != UPLINK->private ||
           (hop && hop->on_link && mac_number(hop->macs) == mac_number(packet->eth->h_source));
}

static __always_inline bool is_unreachable(const struct icmp_header *icmp, int version) {
    return version == 4 ? icmp->type == 3 && icmp->code != 4 : icmp->type == 1; /* 4: fragmentation needed */
}

/* For a reset or an ICMP error of the private side. True: it refuses a SYN that another member will get. */
long see_refusal(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct facts *facts = call.values;
    struct answer answer;
    struct packet packet;

    if (!find_answer_to(facts, &answer) || !resume(&packet, facts, FRAME(skb), FRAME_END(skb), EITHER_VERSION))
        return false;

    const struct node *node = node_at(answer.node);

    if (!node || node->birth != word_birth(answer.word)) /* its number has gone to another node */
        return false;
    /* A client may use its port again while its last flow is still here. */
    if (!is_unanswered(answer.path, answer.word) && (is_error(facts) || !(answer.word & (ENDED | BOTH_FINS))))
        return false;
    /* A closed port answers from sequence number 0 (RFC 9293, 3.10.7.1). */
    if (is_error(facts) ? !is_unreachable(packet.transport, facts->version) : ((struct tcphdr *)packet.transport)->seq)
        return false;

    struct failed failed = {answer.client, answer.client_port, answer.listener, answer.node, facts->version};

    bool genuine = skb->ifindex == HAIRPIN->far || is_from_node(&packet, answer.node);

    failed.failure = !is_error(facts) && genuine ? REFUSED : SAID_TO_REFUSE;
    return CALL(may_retry, &failed);
}

/* The facts go on saying that it is a reset. */
long turn_into_ack(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    if (!resume(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ||
        packet.transport + sizeof(struct tcphdr) > packet.end)
        return 0;

    __be16 *ack = packet.transport + 8, *flags = packet.transport + 12;
    __be16 far = *ack ^ bpf_htons(0x4000), bare = *flags & ~bpf_htons(TCP_RST);
    __u64 change = csum_change16(*ack, far) + csum_change16(*flags, bare);

    *ack = far;
    *flags = bare;
    return bpf_l4_csum_replace(skb, transport_at(&packet) + TCP_CHECK, 0, csum_fold(change), 0);
}

long abandon_refused(struct facts *facts) {
    struct answer answer;

    if (find_answer_to(facts, &answer))
        abandon(answer.path, answer.word);
    return 0;
}

static __always_inline bool is_retried(struct __sk_buff *skb, struct facts *facts) {
    bool refuses = is_error(facts) ? facts->flow_protocol == IPPROTO_TCP : facts->tcp_flags == (TCP_RST | TCP_ACK);

    return refuses && facts->fragment == WHOLE && facts->hops > 1 && CALL_ON(see_refusal, skb, facts);
}

static __always_inline enum verdict retry_refused(struct __sk_buff *skb, struct facts *facts) {
    bool asked = false;

    if (!is_error(facts)) {
        CALL_ON(turn_into_ack, skb, facts);
        asked = CALL_ON(nat_send_back, skb, facts) == RETURNED;
    }
    CALL(abandon_refused, facts);
    return asked ? RETRY_ASKED : RETRY_AWAITED;
}
