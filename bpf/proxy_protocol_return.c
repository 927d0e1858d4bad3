// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4, the PROXY protocol (proxy_protocol.c), from a node to its client.
 *
 * No client sends a lost header again. So a segment that shows the loss turns round, and carries it to the node.
 */

#define TIMESTAMPS bpf_htonl(0x0101080a) /* two NOPs and the option's start, as RFC 7323 suggests */
#define NOPS 0x01010101

struct turned {
    struct tcphdr tcp;
    __be32 options[3];
    __be32 header[PROXY_WORDS];
};

static __always_inline bool answer_of(const struct facts *facts, struct answer *answer) {
    return facts && facts->flow_protocol == IPPROTO_TCP && facts->hops > 1 &&
           find_answer(&facts->source, facts->source_port, &facts->destination, facts->destination_port, IPPROTO_TCP,
                       facts->version, answer) &&
           sends_header(listener_at(answer->listener));
}

/* For the answer to a lowered SYN. */
static __always_inline enum verdict raise_ack(struct __sk_buff *skb, const struct facts *facts, struct tcphdr *tcp) {
    __be32 before = tcp->ack_seq, after = bpf_htonl(bpf_ntohl(before) + proxy_size(facts->version));

    tcp->ack_seq = after;
    bpf_l4_csum_replace(skb, segment_offset(facts) + TCP_CHECK, before, after, sizeof(after));
    return UNDECIDED;
}

long establish_flow(struct return_path *path) {
    if (!path)
        return 0;

    struct handshake_key key = handshake_key(path, path->isn);

    change_flow(path, ESTABLISHED, 0, false);
    pending_headers.delete(&key);
    return 0;
}

/* UNDECIDED: the segment is as its client may get it. PROXY_REPEATED: it has to turn round. */
long proxy_watch(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct facts *facts = call.values;
    struct answer answer;

    if (!answer_of(facts, &answer) || facts->fragment == LATER)
        return UNDECIDED;

    struct tcphdr *tcp = FRAME(skb) + segment_offset(facts);

    if ((void *)(tcp + 1) > FRAME_END(skb) || (answer.word & ESTABLISHED && !tcp->syn))
        return UNDECIDED;

    __u32 awaited = bpf_ntohl(tcp->ack_seq), size = proxy_size(facts->version);
    struct handshake_key key =
        handshake_key(answer.path, tcp->syn ? bpf_htonl(bpf_ntohl(tcp->seq) + 1) : answer.path->isn);
    struct handshake *handshake = key.isn ? handshakes.lookup(&key) : NULL, fresh = {};

    if (tcp->syn) {
        const struct node *node = node_at(answer.node);
        struct cookie cookie = {node ? node->address : 0, bpf_ntohl(key.isn) - awaited, facts->destination_port};

        fresh.first = awaited + size;
        if (!DRY) {
            if (!CALL(remember_cookie, &cookie))
                return PROXY_AWAITED;
            publish_cookie(&cookie);
            handshakes.update(&key, &fresh);
        }
        return raise_ack(skb, facts, tcp);
    }
    if (tcp->rst && tcp->ack)
        return raise_ack(skb, facts, tcp);
    if (tcp->rst && handshake && handshake->overtook) {
        if (!DRY)
            handshake->reset = true;
        return PROXY_AWAITED;
    }
    if (!tcp->ack || !key.isn)
        return UNDECIDED;
    if (!handshake) {
        fresh = (struct handshake){.first = awaited, .missed = true};
        if (!DRY)
            handshakes.update(&key, &fresh);
        return UNDECIDED;
    }
    if (awaited - handshake->first - handshake->missed < FAR_OFF) {
        if (!DRY && note(&answer.path->word, answer.word, ANSWERED | ESTABLISHED, bpf_jiffies64(), 0) & ESTABLISHED)
            CALL(establish_flow, answer.path);
        return UNDECIDED;
    }
    if (handshake->missed)
        return UNDECIDED;

    __u8 turns = handshake->turns;

    if (!turns || facts->fragment != WHOLE || facts->transport_offset != ip_header_size(facts->version))
        return PROXY_AWAITED;
    if (!DRY)
        handshake->turns = turns - 1;
    return PROXY_REPEATED;
}

/* The IP header of a segment of `size` bytes that goes back to the sender. */
static __always_inline void write_turned_ip(void *header, const struct facts *facts, __u16 size, const int version) {
    struct iphdr *ip = header;
    struct ipv6hdr *ip6 = header;

    if (version == 4) {
        *ip = (struct iphdr){.version = 4, .ihl = 5, .tot_len = bpf_htons(sizeof(*ip) + size), .ttl = ANSWER_TTL};
        ip->protocol = IPPROTO_TCP;
        ip->saddr = facts->destination.words[3];
        ip->daddr = facts->source.words[3];
        ip->check = header_check(ip);
    } else {
        *(__be32 *)ip6 = bpf_htonl(0x60000000);
        ip6->payload_len = bpf_htons(size);
        ip6->hop_limit = ANSWER_TTL;
        *(union address *)&ip6->saddr = facts->destination;
        *(union address *)&ip6->daddr = facts->source;
    }
}

/* The kernel's helper writes the checksum, for the reason in nat_return.c. */
static __always_inline enum verdict turn_round(struct __sk_buff *skb, struct facts *facts, const int version) {
    const __u32 size = __builtin_offsetof(struct turned, header) + proxy_size(version);
    __u32 at = ip_offset(facts) + ip_header_size(version);
    struct answer answer;

    if (!answer_of(facts, &answer))
        return PROXY_AWAITED;

    struct handshake_key key = handshake_key(answer.path, answer.path->isn);
    const struct handshake *handshake = handshakes.lookup(&key);

    if (!handshake || bpf_skb_change_tail(skb, at + size, 0))
        return PROXY_AWAITED;

    __u16 *macs = FRAME(skb);
    void *ip = (void *)macs + ip_offset(facts);
    struct turned *turned = ip + ip_header_size(version);

    if ((void *)macs + ETH_HLEN > FRAME_END(skb) || (void *)turned + size > FRAME_END(skb))
        return PROXY_AWAITED;
    for (int half = 0; half < 3; half++) {
        __u16 own = macs[half];

        macs[half] = macs[half + 3];
        macs[half + 3] = own;
    }
    write_turned_ip(ip, facts, size, version);

    bool stamped = turned->tcp.doff >= 8 && turned->options[0] == TIMESTAMPS;
    __be32 of_node = turned->options[1];

    turned->options[0] = stamped ? TIMESTAMPS : NOPS;
    turned->options[1] = stamped ? turned->options[2] : NOPS;
    turned->options[2] = stamped ? of_node : NOPS;
    turned->tcp = (struct tcphdr){
        .source = facts->destination_port,
        .dest = facts->source_port,
        .seq = bpf_htonl(handshake->first - proxy_size(version)),
        .ack_seq = key.isn,
        .doff = 8,
        .psh = 1,
        .ack = 1,
        .window = handshake->window,
    };
    write_proxy_header(turned->header, &answer.client, answer.client_port, listener_at(answer.listener), version);

    __u32 sum = bpf_csum_diff(NULL, 0, (void *)turned, size, 0);

    bpf_l4_csum_replace(skb, at + TCP_CHECK, 0, csum_fold(pseudo_sum(facts, size)), BPF_F_PSEUDO_HDR);
    bpf_l4_csum_replace(skb, at + TCP_CHECK, 0, sum, 0);
    bpf_redirect(skb->ifindex, 0);
    return PROXY_REPEATED;
}

long repeat_header(struct call call) {
    return BY_VERSION(turn_round, call);
}

/* The step before nat_send_back. */
static __always_inline enum verdict proxy_to_client(struct __sk_buff *skb, struct facts *facts) {
    enum verdict verdict = CALL_ON(proxy_watch, skb, facts);

    return verdict == PROXY_REPEATED ? CALL_ON(repeat_header, skb, facts) : verdict;
}

/* An ICMP error may quote a lowered number, and its client would ignore it. Only the checksum of ICMP is mended. */
long proxy_raise_quoted(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct facts *facts = call.values;
    struct answer answer;

    if (!answer_of(facts, &answer) || answer.word & ESTABLISHED)
        return 0;

    struct handshake_key key = handshake_key(answer.path, answer.path->isn);
    const struct handshake *handshake = handshakes.lookup(&key);
    struct icmp_header *icmp = FRAME(skb) + segment_offset(facts);
    struct tcphdr *quoted = (void *)(icmp + 1) + (facts->quoted_offset & OFFSET_MASK);

    if ((void *)(icmp + 1) > FRAME_END(skb) || (void *)quoted + QUOTED_BYTES > FRAME_END(skb))
        return 0;

    __u32 raised = bpf_ntohl(quoted->seq) + proxy_size(facts->version);

    if (key.isn && (!handshake || handshake->first - raised > 1))
        return 0;
    icmp->check = csum_apply(icmp->check, csum_change32(quoted->seq, bpf_htonl(raised)));
    quoted->seq = bpf_htonl(raised);
    return 0;
}
