// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file forwards clients' packets in TC, for hairpin.c and public_tc.c. In TC a packet may consist of many merged
 * segments (GSO, GRO), and its checksum may be unfinished. XDP accepts neither, so the kernel would have to cut such a
 * packet up, and then sum and copy each piece. Here it stays whole, and counts as one packet.
 *
 * This path takes the packets of known l4 flows, and those of l2 and l3 slots that have not moved. It makes its
 * decisions with the same functions as XDP. For every other packet it returns UNDECIDED and leaves the packet
 * unchanged, and the caller sends it to the XDP program through a veth pair. So XDP alone opens flows, inserts PROXY
 * headers, refuses clients and reports packets that are too big.
 */
#ifndef WITH_EXPLAIN

/* Return true if a packet's headers, the bans and its listener's access list allow TC to forward it. */
static __always_inline bool is_ordinary_client_packet(struct packet_meta *meta) {
    if (meta->tags || meta->fragment != UNFRAGMENTED || is_error_packet(meta) || !meta->ttl ||
        (meta->version == 6 && is_mapped(&meta->source)))
        return false;
    return !(listener_at(meta->listener)->access | GLOBALS->ban_filter.any) || CALL(check_client, meta) == UNDECIDED;
}

/* Return true if a hop is usable, and each of the packet's segments fits it together with `outer` more bytes. */
static __always_inline bool segments_fit(const struct __sk_buff *skb, const struct packet *packet,
                                         const struct hop *hop, __u32 outer) {
    return hop->link != NO_LINK && wire_length(skb, packet) + outer <= hop->mtu;
}

/* This names one of a node's two hops. */
struct hop_choice {
    __u32 node, version;
};

/*
 * Give a frame the MAC addresses and the VLAN tag of a hop, and redirect it. Return false if the hop has just become
 * unusable. A frame for this machine enters through lo, which also discards the route that a local client gave it.
 */
long redirect_to_hop(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct hop_choice *choice = call.values;
    const struct node *node = choice ? node_at(choice->node) : NULL;
    void *frame = FRAME(skb);

    if (!node || frame + ETH_HLEN > FRAME_END(skb))
        return false;

    const struct hop *hop = hop_to(node, choice->version);
    __u32 index = hop->link, ifindex;
    __be16 vlan = hop->vlan;

    if (index == HANDED_OVER) {
        index = 2 * choice->node + (choice->version == 6);

        const struct handover *handover = handovers.lookup(&index);

        if (!handover)
            return false;
        set_macs(frame, handover->macs);
        ifindex = handover->ifindex;
    } else {
        const __u32 *link = link_indexes.lookup(&index);

        if (!link)
            return false;
        set_macs(frame, hop->macs);
        ifindex = *link;
    }
    if (!ifindex || (skb->vlan_present && bpf_skb_vlan_pop(skb)) ||
        (vlan && bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), bpf_ntohs(vlan))))
        return false;
    return bpf_redirect(ifindex, ifindex == LOOPBACK_IFINDEX ? BPF_F_INGRESS : 0) == TC_ACT_REDIRECT;
}

/*
 * Return true if the full path does more for a flow's first and last packets than track_flow() does. TC then takes only
 * those in between.
 */
static __always_inline bool needs_full_path_at_ends(const struct listener *listener, __u64 word) {
    return listener->options & FULL_PATH_TRACKS || (SPLICING && word & SPLICED);
}

/*
 * Do what proxy_guard() does in the middle of a flow with the PROXY protocol. Return false if the flow's return path
 * says that it is not established.
 */
long confirm_proxy_flow(struct packet_meta *meta) {
    const struct node *node = meta ? node_at(meta->node) : NULL;

    if (!node)
        return false;

    struct flow_match match = {.source_port = meta->nat_port, .source = meta->nat_source};
    __u64 word;
    struct return_path *path = path_of(&match, &meta->source, meta->source_port, listener_at(meta->listener),
                                       meta->listener, IPPROTO_TCP, node, meta->version, &word);

    if (!path || (word & (ESTABLISHED | ENDED)) != ESTABLISHED)
        return false;
    CALL(update_cookie_flag, path);
    return true;
}

/* Update the state of a packet's flow. Return false if the full path has to look at the flow instead. */
long track_in_tc(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct packet packet;
    struct flow_match match;

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ||
        !read_flow(meta->hash, &meta->source, meta->source_port, meta->listener, &match))
        return false;

    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_of(&match);

    if (!node || listener->earlier)
        return false;
    if (skb->vlan_present) { /* The kernel has taken the tag out of the frame, but the return route needs it. */
        packet.tags = 1;
        packet.tpid = skb->vlan_proto;
        packet.vlan[0] = bpf_htons(skb->vlan_tci);
    }
    return track_flow(&packet, listener, packet.listener, &match, node, bpf_jiffies64(), packet.version, false);
}

/* match_in_tc() adds this bit to a flow's state word if the packet has to update the flow. */
#define NEEDS_UPDATE LOCKED

/*
 * Find the flow of a packet that TC may forward, and copy it to the metadata, with its index in `hash`. Return the
 * flow's state word, or 0 if the packet is for XDP.
 */
long match_in_tc(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct packet packet;
    struct flow_match match;

    if (!meta)
        return 0;
    meta->hash = search_set(first_index(&meta->source, meta->source_port, meta->listener), 0, &meta->source,
                            meta->source_port, meta->listener);
    if (!read_flow(meta->hash, &meta->source, meta->source_port, meta->listener, &match) || match.word & ENDED)
        return 0;

    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_of(&match);

    if (has_tcp_holder_elsewhere(listener))
        return 0;
    if (needs_full_path_at_ends(listener, match.word) &&
        (!(match.word & ESTABLISHED) ||
         (meta->protocol == IPPROTO_TCP && (meta->tcp_flags & (TCP_FIN | TCP_RST | TCP_ACK)) != TCP_ACK)))
        return 0;
    if (SPLICING && listener->splicing && !allowed_by_list(&meta->source, listener, meta->version))
        return 0; /* check_client() has seen only the dispatcher's list. */
    if (!node || !load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ||
        !segments_fit(skb, &packet, hop_to(node, meta->version), 0))
        return 0;
    copy_flow_to_meta(meta, &match);
    return needs_no_update(&packet, match.word, bpf_jiffies64()) ? match.word : match.word | NEEDS_UPDATE;
}

#define MERGED_MAX 64 /* may_hide_header() looks at this many segments. 64 KiB make 46 at the usual MTU. */

/*
 * Return true if any segment of a merged packet could begin a PROXY header. Each segment reaches the node with its own
 * sequence number, so each could replay a SYN cookie, and XDP has to check them one by one (proxy_protocol.c, rule 4).
 */
long may_hide_header(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;

    if (!meta)
        return true;

    const struct tcphdr *tcp = FRAME(skb) + segment_offset(meta);
    __u32 size = skb->gso_size, end = skb->len;
    __be32 start;

    if ((void *)(tcp + 1) > FRAME_END(skb) || tcp->urg || size < sizeof(start))
        return true;

    __u32 at = segment_offset(meta) + 4 * tcp->doff;

#pragma unroll
    for (int segment = 0; segment < MERGED_MAX; segment++, at += size) {
        if (at >= end)
            return false;
        if (bpf_skb_load_bytes(skb, at, &start, sizeof(start)) || start == bpf_htonl(SIGNATURE_1) ||
            start == bpf_htonl(SIGNATURE_2))
            return true;
    }
    return true;
}

/* Return true if admit_segment() may refuse a segment of a spliced flow. */
static __always_inline bool may_be_first_bytes_at_standby(struct packet *packet, const struct listener *listener,
                                                          const struct splice *splice) {
#if WITH_FLOATING
    const struct tcphdr *tcp = packet->transport;

    return listener->floating && (void *)(tcp + 1) <= packet->end && bpf_ntohl(tcp->ack_seq) == splice->cookie &&
           !may_open(floating_of(listener, GLOBALS->routing.source), bpf_ktime_get_ns());
#else
    return false;
#endif
}

/*
 * Check a segment for a replayed SYN cookie, and translate its numbers if its flow is spliced. Return false and leave
 * it unchanged if the full path has to do that.
 */
long guard_in_tc(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct packet packet;
    struct flow_match match;
    __u64 change;

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ||
        !read_flow(meta->hash, &meta->source, meta->source_port, meta->listener, &match))
        return false;

    const struct node *node = node_of(&match);

    if (!node)
        return false;
    if (!SPLICING || !(match.word & SPLICED))
        return !may_replay_cookie(&packet, node->address);

    const struct listener *listener = listener_at(meta->listener);
    const struct splice *splice = splice_of(listener, node, match.source, match.source_port, meta->version);

    if (!splice || splice->state != SPLICE_OPEN || splice->client_scale ||
        may_be_first_bytes_at_standby(&packet, listener, splice) ||
        !renumber_plain(&packet, listener, node, &match, splice->seq_delta, splice->stamp_delta, &change))
        return false;
    bpf_l4_csum_replace(skb, segment_offset(meta) + TCP_CHECK, 0, csum_fold(change), 0);
    return true;
}

/* Translate and count a packet whose flow is in the metadata. */
static __always_inline enum verdict translate_skb(struct __sk_buff *skb, struct packet_meta *meta, const int version) {
    const struct listener *listener = listener_at(meta->listener);
    const struct node *node = node_at(meta->node);
    __u32 source = meta->nat_source;
    const union address *routed = routed_source(&source, version);
    struct packet packet;

    if (!node || (WITH_ROUTED && !routed) || !load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version))
        return NO_NODE;

    struct tuple tuple = tuple_to_node(&packet, listener, node, routed, version);

    packet.fragment = UNFRAGMENTED; /* This lets the compiler leave out the code for fragments. */
    count_traffic(listener->service, packet.node, IN, packet.length, false);
    update_l4_checksum_tc(skb, &packet, rewrite(&packet, &tuple, version), version);
    return FORWARDED;
}

/* This is translate_skb() as a global function. */
enum verdict translate_in_tc(struct call call) {
    return BY_VERSION(translate_skb, call);
}

/* This is log_client_frame() as a global function for TC. */
long log_in_tc(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return log_client_frame(call.values, FRAME(skb), FRAME_END(skb));
}

/* This is count_logged() as a global function for TC. */
long count_in_tc(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    return load_packet(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) &&
           count_logged(&packet, &packet.source, packet.source_port, packet.listener, IN);
}

/* Forward a packet of an l4 listener, and return its verdict. Return UNDECIDED to leave it to XDP. */
static __always_inline enum verdict nat_in_tc(struct __sk_buff *skb, struct packet_meta *meta) {
    if (meta->tcp_flags & TCP_SYN || !is_ordinary_client_packet(meta))
        return UNDECIDED;
    if (SPLICING && listener_at(meta->listener)->splicing & READS_NAMES)
        meta->listener = named_listener_of(meta, meta->listener, false) ?: meta->listener;

    __u64 word = CALL_ON(match_in_tc, skb, meta);
    const struct listener *listener = listener_at(meta->listener);

    if (!word)
        return UNDECIDED;
    if (word & NEEDS_UPDATE &&
        ((uses_proxy_protocol(listener) && !CALL(confirm_proxy_flow, meta)) || !CALL_ON(track_in_tc, skb, meta)))
        return UNDECIDED;

    bool has_cookies = uses_proxy_protocol(listener) && !(word & COOKIES_EXPIRED);

    if (has_cookies)
        pull_headers(skb); /* guard_in_tc() reads the beginning of the payload. */
    if (has_cookies && skb->gso_size && CALL_ON(may_hide_header, skb, meta))
        return UNDECIDED;
    if ((has_cookies || (SPLICING && word & SPLICED)) && !CALL_ON(guard_in_tc, skb, meta))
        return UNDECIDED;
    if (listener->options & LOGGED && !CALL_ON(count_in_tc, skb, meta))
        CALL_ON(log_in_tc, skb, meta);
    if (CALL_ON(translate_in_tc, skb, meta) != FORWARDED)
        return NO_NODE;
    return CALL_ON(redirect_to_hop, skb, (&(struct hop_choice){meta->node, meta->version})) ? FORWARDED : NO_NEIGHBOUR;
}

/*
 * Write the outer header into the space that the kernel has made for it. A sum that the NIC has taken over the whole
 * packet has to follow all changes that no checksum compensates for (output/to_client.c).
 */
static __always_inline bool write_tunnel_header(struct __sk_buff *skb, const struct packet *packet,
                                                const struct node *node, __u32 hash, int outer, const int version) {
    void *frame = FRAME(skb), *start = frame + ETH_HLEN;
    __u8 class = traffic_class(packet, version);
    __u64 unsummed = version == 6 && ttl_of(packet, 6) > 1 ? HOP_LIMIT_CHANGE : 0;

    if (start + sizeof(struct ipv6hdr) > FRAME_END(skb))
        return false;
    decrement_inner_ttl(packet, version);
    ((__be16 *)frame)[ETH_ALEN] = ether_type(outer);
    if (outer == 4) {
        write_outer4(start, class, hash, packet->length, inner_protocol(version), node);
    } else {
        write_outer6(start, class, hash, packet->length, inner_protocol(version), node);
        unsummed += (__u32)bpf_csum_diff(NULL, 0, start, sizeof(struct ipv6hdr), 0);
    }
    bpf_csum_update(skb, csum_fold(unsummed));
    return true;
}

/*
 * Forward a packet of an l2 or l3 listener, and return its verdict. Return UNDECIDED to leave it to XDP. The kernel
 * learns of the tunnel header, so that it gives one to each segment if it has to cut the packet up later.
 */
static __always_inline enum verdict dsr_skb(struct __sk_buff *skb, struct packet_meta *meta, const int version) {
    const struct listener *listener = listener_at(meta->listener);
    struct packet packet;
    struct slot slot;

    if (listener->earlier || !find_slot(listener, &meta->source, meta->source_port, version, &slot, false) ||
        slot.owner & MOVED)
        return UNDECIDED;

    const struct node *node = node_at(slot.owner);

    if (!node || !load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version))
        return UNDECIDED;

    bool bridged = listener->mode == L2;
    struct hop_choice choice = {slot.owner, bridged ? l2_hop_version(node) : outer_version(listener->tunnel, node)};
    const struct hop *hop = hop_to(node, choice.version);
    __u32 header = bridged ? 0 : ip_header_size(choice.version);

    if (!segments_fit(skb, &packet, hop, header) || (bridged && !hop->on_link) || meta->length + header > 0xffff)
        return UNDECIDED;
    if (is_too_fast(meta))
        return CLIENT_TOO_FAST;
    if (!bridged) {
        __u64 kind = choice.version == 4 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV6;

        if (bpf_skb_adjust_room(skb, header, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO | kind))
            return UNDECIDED;
        if (!load_packet(&packet, meta, FRAME(skb) + header, FRAME_END(skb), version) ||
            !write_tunnel_header(skb, &packet, node, slot.hash, choice.version, version))
            return MALFORMED;
    }

    packet.node = slot.owner;

    struct handshake_counts *counts = sample_dsr_syn(&packet, listener, version);

    if (!CALL_ON(redirect_to_hop, skb, &choice))
        return NO_NEIGHBOUR;
    if (counts)
        counts->begun++;
    count_traffic(listener->service, slot.owner, IN, meta->length, counts);
    meta->node = slot.owner;
    meta->hash = slot.hash;
    if (unlikely(IS_UNREPORTED(node)))
        CALL(remember_connection, meta);
    return bridged ? BRIDGED : TUNNELLED;
}

/* This is dsr_skb() as a global function. */
enum verdict dsr_in_tc(struct call call) {
    return BY_VERSION(dsr_skb, call);
}
#endif
