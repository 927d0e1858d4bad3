// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4, from a node to the client of its flow (private side, TC): the client sees the service.
 *
 * Helpers of the kernel change the checksums, because only the kernel knows whether a sum is whole. Segments of a local
 * sender and merged segments carry the pseudo header's sum alone, without ports (CHECKSUM_PARTIAL). The helpers take
 * half of such a packet's time. So gale skips them where the card has verified the sum (CHECKSUM_UNNECESSARY).
 */

/* `source`: the address that the node sees as its client's. */
static __always_inline bool find_answer(const union address *node, __be16 node_port, const union address *source,
                                        __be16 source_port, __u8 protocol, const int version, struct answer *answer) {
    if (!WITH_FLOATING && !is_own(source, version))
        return false;

    __u64 print = path_print(node, source, version);
    __u32 place = return_place(return_base(print, node_port, protocol), source_port);
    struct return_path *path = returns.lookup(&place);

    if (!path)
        return false;

    __u64 word = read_word(&path->word);

    if (!(word & USED) || !is_return_path(path, print, node_port, source_port, protocol))
        return false;
    answer->path = path;
    answer->place = place;
    answer->word = word;
    load_address(&answer->client, &path->client);
    answer->client_port = path->client_port;
    answer->listener = path->listener;
    answer->node = path->number;
    answer->tags = path->tags;
    *(__u32 *)answer->vlan = *(const __u32 *)path->vlan;
    for (int word32 = 0; word32 < 3; word32++)
        answer->macs[word32] = ((const __u32 *)path->macs)[word32];
    return same_version(word, read_word(&path->word));
}

/*
 * A SYN/ACK with a number of its own begins a life: the flow's key may have been in use before. One that is sent again
 * does not.
 */
static __always_inline void see_synack(const struct packet *packet, const struct answer *answer, __u32 now) {
    const struct tcphdr *tcp = packet->transport;
    struct return_path *path = answer->path;

    if ((void *)(tcp + 1) > packet->end)
        return;

    __be32 isn = bpf_htonl(bpf_ntohl(tcp->seq) + 1);
    __u64 fresh =
        (answer->word & ~(ESTABLISHED | ENDED | CLIENT_FIN | NODE_FIN | NODE_FIRST | WORD_STAMP)) | ANSWERED | now;

    if (answer->word & ANSWERED && path->isn == isn)
        return;
    path->isn = isn;
    __sync_val_compare_and_swap(&path->word, answer->word, fresh);
    if (answer->word & (ESTABLISHED | ENDED))
        CALL(restart_flow, path);
}

/* Return the word as it is afterwards. If another processor has changed it, the next packet tries again. */
static __always_inline __u64 clear_flags(__u64 *word, __u64 seen, __u64 flags) {
    return __sync_val_compare_and_swap(word, seen, seen & ~flags) == seen ? seen & ~flags : seen;
}

/* Follows a flow by a packet of its node. */
static __always_inline void see_answer(const struct packet *packet, const struct answer *answer, __u32 now) {
    __u64 word = answer->word, shown = packet->protocol == IPPROTO_UDP ? ANSWERED : 0;
    const struct tcphdr *tcp = packet->transport;
    __u32 place = answer->place;
    struct sequences *numbers = packet->tcp_flags ? sequences.lookup(&place) : NULL;

    if (numbers && (void *)(tcp + 1) <= packet->end) {
        if (likely((packet->tcp_flags & (TCP_ACK | TCP_RST)) == TCP_ACK))
            record_sequences(numbers, packet, tcp);
        else if (packet->tcp_flags & TCP_RST && is_plausible_reset(tcp, numbers, word))
            shown = ENDED;
    }
    if (packet->tcp_flags & TCP_SYN) {
        see_synack(packet, answer, now);
        return;
    }
    if (unlikely(packet->tcp_flags & TCP_RST)) {
        /* With the PROXY protocol, any reset stops the client's segments until the node proves alive
         * (proxy_protocol.c). */
        if (sends_header(listener_at(answer->listener))) {
            shown = ENDED;
            word = clear_flags(&answer->path->word, word, BOTH_FINS);
        }
    } else if (unlikely(may_revive(word)) && packet->tcp_flags & TCP_ACK) {
        word = clear_flags(&answer->path->word, word, ENDED);
        CALL(revive_flow, answer->path);
    } else if (WITH_FLOATING && !(word & ANSWERED) && packet->protocol == IPPROTO_TCP && hears(packet, answer->path) &&
               !sends_header(listener_at(answer->listener))) {
        shown |= ANSWERED | ESTABLISHED;
    }
    if (packet->tcp_flags & TCP_FIN)
        shown |= word & CLIENT_FIN ? NODE_FIN : NODE_FIN | NODE_FIRST;
    if (note(&answer->path->word, word, shown, now, renewal(word)) & ENDED & ~word)
        CALL(end_flow, answer->path);
}

/* From the start of the frame. */
static __always_inline __u32 transport_at(const struct packet *packet) {
    return sizeof(struct ethhdr) + packet->tags * sizeof(struct vlan_tag) + packet->transport_offset;
}

/* A hop less in the sum over an IPv6 header, which has no checksum to make up for it. */
#define HOP_TAKEN csum_change16(bpf_htons(0x0001), 0)

/*
 * The transport checksum. The packet's pointers may be stale behind this.
 *
 * Some cards sum up the whole packet (CHECKSUM_COMPLETE), and the receiver compares. What changes a checksum as well
 * leaves that sum alone; what has none is added to it. The kernel takes the change of `addresses` off when it mends the
 * transport checksum, as if the header of IPv6 had a checksum too.
 */
static __always_inline void apply_changes_back(struct __sk_buff *skb, const struct packet *packet,
                                               struct csum_changes changes, const int version) {
    bool udp = packet->protocol == IPPROTO_UDP, later = packet->fragment == LATER;
    __u32 check_at = transport_at(packet) + (udp ? UDP_CHECK : TCP_CHECK);
    __u64 zero_stays = udp ? BPF_F_MARK_MANGLED_0 : 0, unsummed = version == 6 ? changes.addresses + HOP_TAKEN : 0;

    if (bpf_csum_level(skb, BPF_CSUM_LEVEL_QUERY) >= 0) {
        apply_changes(packet, changes);
        return;
    }
    if (unlikely(udp && !later && !((const struct udphdr *)packet->transport)->check))
        unsummed += changes.ports;
    if (likely(!later)) {
        bpf_l4_csum_replace(skb, check_at, 0, csum_fold(changes.addresses), BPF_F_PSEUDO_HDR | zero_stays);
        if (!csum_unchanged(changes.ports))
            bpf_l4_csum_replace(skb, check_at, 0, csum_fold(changes.ports), zero_stays);
    }
    if (unsummed)
        bpf_csum_update(skb, csum_fold(unsummed));
}

/* BCC's own declaration lacks a parameter. */
static long (*redirect_neigh)(__u32 ifindex, void *next_hop, int size, __u64 flags) = (void *)BPF_FUNC_redirect_neigh;

/* VLAN tags as the client's frames have them, and out. */
static __always_inline bool send_to_client(struct __sk_buff *skb, const struct packet *packet,
                                           const struct answer *answer) {
    __u32 on = packet->tags + !!skb->vlan_present, off = answer->tags & TAGS;

#pragma unroll
    for (__u32 tag = 0; tag <= TAGS_MAX; tag++)
        if (tag < on && bpf_skb_vlan_pop(skb))
            return false;
    if (off > 1 && bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), bpf_ntohs(answer->vlan[1])))
        return false;
    if (off && bpf_skb_vlan_push(skb, bpf_htons(answer->tags & OUTER_8021AD ? ETH_P_8021AD : ETH_P_8021Q),
                                 bpf_ntohs(answer->vlan[0])))
        return false;
    if (unlikely(is_hairpin_mac(answer->macs)))
        return bpf_redirect(HAIRPIN->near, BPF_F_INGRESS) == TC_ACT_REDIRECT;
    if (WITH_FLOATING && unlikely(!(answer->macs[0] | answer->macs[1]))) /* the kernel looks for the client */
        return redirect_neigh(PUBLIC_IFINDEX, NULL, 0, 0) == TC_ACT_REDIRECT;
    return bpf_redirect(PUBLIC_IFINDEX, 0) == TC_ACT_REDIRECT;
}

static __always_inline void set_way(const struct packet *packet, const struct answer *answer) {
    __u32 *eth = (__u32 *)packet->eth;

    for (int word = 0; word < 3; word++)
        eth[word] = answer->macs[word];
}

/* A packet of a node, to the client of its flow. */
static __always_inline enum verdict nat_return(struct __sk_buff *skb, struct packet *packet, const int version,
                                               const bool dry) {
    __u32 now = bpf_jiffies64();
    struct answer answer;

    if (!find_answer(&packet->source, packet->source_port, &packet->destination, packet->destination_port,
                     packet->protocol, version, &answer))
        return unexpected(&packet->destination,
                          packet->tcp_flags & TCP_SYN && bpf_ntohs(packet->destination_port) < PORT_LOW);

    const struct listener *listener = listener_at(answer.listener);

    if (packet->plain && unlikely(word_age(answer.word, now) >= renewal(answer.word)) &&
        life_over(answer.word, packet->protocol, now))
        return UNDECIDED; /* the full path asks whether the machine has the port by now */
    if (packet->plain && unlikely(!(answer.word & ESTABLISHED) || packet->tcp_flags & TCP_SYN) &&
        sends_header(listener))
        return UNDECIDED; /* proxy_protocol_return.c */
    if (hops_left(packet, version) <= 1)
        return TTL_EXPIRED;
    follow_ways(&answer, dry);

    __u16 carried = exceeded(skb, packet);

    if (dry) {
        explain_listener(answer.listener, listener);
        explain_flow(answer.node, packet->destination_port, answer.word);
    }
    if (unlikely(carried))
        return too_big(packet, carried);
    set_way(packet, &answer);
    if (!dry) {
        if (unlikely(!(answer.word & ANSWERED)))
            count_answer(listener, packet, version);
        see_answer(packet, &answer, now);
        count_traffic(listener->service, answer.node, OUT, packet->length, false);
    }

    struct ends ends = {
        .source = listener->address,
        .destination = answer.client,
        .source_port = listener->port,
        .destination_port = answer.client_port,
    };
    struct csum_changes changes = rewrite(packet, &ends, version);

    __u64 renumbered = likely(packet->fragment == WHOLE) ? 0 : set_identification(packet, version);

    apply_changes_back(skb, packet, changes, version);
    if (unlikely(renumbered))
        bpf_csum_update(skb, csum_fold(renumbered));
    return send_to_client(skb, packet, &answer) ? RETURNED : NO_ROOM;
}

/* Of a first fragment that will be sent to its client. */
long remember_fragment_back(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct facts *facts = call.values;
    struct packet packet;
    struct answer answer;

    if (resume(&packet, facts, FRAME(skb), FRAME_END(skb), EITHER_VERSION) && facts->hops > 1 &&
        !exceeded(skb, &packet) &&
        find_answer(&facts->source, facts->source_port, &facts->destination, facts->destination_port, facts->protocol,
                    facts->version, &answer))
        remember_ports(facts, true, DRY);
    return 0;
}

static __always_inline enum verdict return_any(struct __sk_buff *skb, struct facts *facts, const int version) {
    struct packet packet;

    if (!resume(&packet, facts, FRAME(skb), FRAME_END(skb), version))
        return NOT_A_REPLY;
    return sent(nat_return(skb, &packet, version, DRY), &packet, facts);
}

/* The same for the full path. */
long nat_send_back(struct call call) {
    return BY_VERSION(return_any, call);
}
