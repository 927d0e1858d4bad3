// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file sends resets for l4 segments that XDP has passed as NO_FLOW or NODE_GONE (RFC 9293, 3.10.7.1), so that
 * their clients do not hang. The kernel would send them too, but not if its firewall drops the segment or it has no
 * route to the client. These resets go back the way that the segment came.
 *
 * The program runs late among gale's TC filters on the public interface, so forwarded packets never reach it. It runs
 * in TC because TC can send out of every kind of interface, which XDP cannot. The segment has already been counted.
 * The same program sends the SYN/ACKs of cookie_mirror.c. The file ends with the refusals that XDP sends.
 */

#ifndef WITH_EXPLAIN
#define FAMILY_4 2  /* AF_INET has this value. */
#define FAMILY_6 10 /* AF_INET6 has this value. */

/*
 * Return true if IP forwarding is enabled. The machine may then have connections without a socket, such as those of its
 * own NAT, of IPVS, or of containers.
 */
static __always_inline bool machine_forwards(struct __sk_buff *skb, int version) {
    struct bpf_fib_lookup route = {.family = version == 4 ? FAMILY_4 : FAMILY_6, .ifindex = skb->ifindex};

    return bpf_fib_lookup(skb, &route, sizeof(route), 0) != BPF_FIB_LKUP_RET_FWD_DISABLED;
}

/* Return true if neither a node nor this machine has the segment's connection. */
long is_orphan(struct call call) {
    struct packet_meta *meta = call.values;
    const struct listener *listener = meta ? listener_at(meta->listener) : NULL;
    struct flow_match match;

    if (!listener || listener->mode != L4)
        return false;
    if (find_flow(&meta->source, meta->source_port, meta->listener, &match) && !node_of(&match))
        return true;
    if (is_range_address(&meta->destination) || CALL(is_killed_client_segment, meta))
        return true;
    return socket_state(call.ctx, meta) == NO_SOCKET && !machine_forwards(call.ctx, meta->version);
}

/*
 * Turn a segment into its reset, and send it back. The kernel's helper writes the checksum, for the reason given in
 * output/to_client.c.
 */
static __always_inline int turn_into_reset(struct __sk_buff *skb, struct packet_meta *meta, const int version) {
    const __u32 header = ip_header_size(version), length = header + sizeof(struct tcphdr);
    struct packet packet;

    if (meta->transport_offset != header || !is_unicast(&meta->source, version) ||
        !load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version))
        return TC_ACT_UNSPEC;

    const __u8 *sender = previous_hop_mac(&packet);
    __u64 to = sender && !(*sender & 1) ? mac_number(sender) : 0;

    if (!to || bpf_skb_change_tail(skb, ip_offset(meta) + length, 0))
        return TC_ACT_UNSPEC;
    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version) || (void *)packet.ip + length > packet.end)
        return TC_ACT_SHOT;

    __u16 *macs = (__u16 *)packet.eth;
    struct tcphdr *tcp = (void *)packet.ip + header;
    __u64 addresses = version == 4 ? (__u64)meta->source.words[3] + meta->destination.words[3]
                                   : address_sum(&meta->source) + address_sum(&meta->destination);

    for (int half = 0; half < 3; half++)
        macs[half + 3] = macs[half];
    write_mac(macs, to);
    write_reflected_ip(packet.ip, meta, sizeof(*tcp), IPPROTO_TCP, version);
    *tcp = (struct tcphdr){.source = tcp->dest, .dest = tcp->source, .seq = tcp->ack_seq, .doff = 5, .rst = 1};

    __u32 check_at = ip_offset(meta) + header + TCP_CHECK, sum = bpf_csum_diff(NULL, 0, (void *)tcp, sizeof(*tcp), 0);

    bpf_l4_csum_replace(skb, check_at, 0, csum_fold(addresses + bpf_htons(IPPROTO_TCP + sizeof(*tcp))),
                        BPF_F_PSEUDO_HDR);
    bpf_l4_csum_replace(skb, check_at, 0, sum, 0);
    if (to >> 16 == HAIRPIN_PREFIX)
        /* The load is volatile, because LLVM would otherwise merge it with the one from the context below. */
        return bpf_redirect(*(volatile __u32 *)&HAIRPIN->near, BPF_F_INGRESS);
    return bpf_redirect(skb->ifindex, 0);
}

/* This is turn_into_reset() as a global function. */
enum verdict send_reset(struct call call) {
    return BY_VERSION(turn_into_reset, call);
}

/* Call send_reset(), and show the reset to the taps. */
static __always_inline int reset_connection(struct __sk_buff *skb, struct packet_meta *meta) {
    enter_tc(skb);

    int action = CALL_ON(send_reset, skb, meta);

    if (IS_TAPPED && action == TC_ACT_REDIRECT)
        note_verdict(TAP_RESET);
    return leave_tc(skb, action);
}

/* This is the TC program that resets orphaned connections. It looks only at ACK segments without SYN or RST. */
int gale_reset(struct __sk_buff *skb) {
    pull_only_headers(skb);

    struct packet_meta meta = {};

    if (mirror_marked_cookie(skb, &meta))
        return bpf_redirect(PUBLIC_IFINDEX, 0);

    const void *frame = FRAME(skb);

    if (frame + ETH_ALEN > FRAME_END(skb) || !for_this_machine(frame) ||
        is_between_macvlans(frame, FRAME_END(skb), PUBLIC_SIDE) ||
        parse_link_layer(&meta, FRAME(skb), FRAME_END(skb)) != UNDECIDED ||
        CALL_ON(parse_private, skb, &meta) != UNDECIDED)
        return TC_ACT_UNSPEC;
    if (meta.fragment != UNFRAGMENTED || (meta.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return TC_ACT_UNSPEC;
    meta.listener = CALL(find_listener, &meta);
    if (meta.listener == NO_LISTENER ? !is_range_address(&meta.destination) : !CALL_ON(is_orphan, skb, &meta))
        return TC_ACT_UNSPEC;
    return reset_connection(skb, &meta);
}

/* Turn a datagram into the error about it, which quotes only its headers. Return false if none may be sent. */
static __always_inline bool turn_into_unreachable(struct xdp_md *ctx, struct packet_meta *meta, const int version) {
    const __u32 header = ip_header_size(version), added = header + sizeof(struct icmp_header);
    __u32 quoted = meta->transport_offset + QUOTED_BYTES, size = sizeof(struct icmp_header) + quoted;
    struct scratch *scratch = this_scratch();

    if (!scratch || quoted > sizeof(struct own_headers) || !rate_allows(&scratch->refusal_rate, bpf_jiffies64()))
        return false;

    void *copy = &scratch->splice_work.headers;

    CALL_ON(note_client_macs, ctx, meta);
    if (frame_load(ctx, ip_offset(meta), copy, bounded_size(quoted, sizeof(struct own_headers))) ||
        bpf_xdp_adjust_tail(ctx, ip_offset(meta) + quoted - bpf_xdp_get_buff_len(ctx)) ||
        bpf_xdp_adjust_head(ctx, -(int)added))
        return false;

    void *frame = FRAME(ctx), *ip = frame + ip_offset(meta);
    __u64 sum = (__u32)bpf_csum_diff(NULL, 0, copy, bounded_size(quoted, sizeof(struct own_headers)), 0);

    if (frame + added + LINK_HEADER_MAX > FRAME_END(ctx) || ip + added > FRAME_END(ctx))
        return false;
    move_and_swap_macs(frame, added);
    write_mac(frame, mac_number(scratch->splice_work.macs + ETH_ALEN));
    write_reflected_ip(ip, meta, size, version == 4 ? IPPROTO_ICMP : IPPROTO_ICMPV6, version);
    if (version == 6)
        sum += address_sum(&meta->source) + address_sum(&meta->destination) + bpf_htons(IPPROTO_ICMPV6 + size);
    write_icmp_header(ip + header, version == 4 ? 3 : 1, version == 4 ? 3 : 4, 0, sum, sizeof(struct icmp_header));
    return true;
}

/*
 * Replace a packet that counts as NO_NODE by a refusal, and return true if XDP has to send that back. Only new clients
 * of a service without members get one, and only after five seconds, because retransmissions bridge shorter gaps.
 */
long refuse_client(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work || !can_open_flow(meta) || !is_unicast(&meta->source, meta->version))
        return false;

    const struct listener *listener = listener_at(meta->listener);
    __u32 since = *GLOBAL_ARRAY(__u32, empty_since, unknown_to_verifier(nat_table(listener, meta->version)));
    const struct ethhdr *eth = FRAME(ctx);
    const struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if (!since || ticks_since(since, bpf_jiffies64()) < TICKS(5) || (void *)(eth + 1) > FRAME_END(ctx) ||
        eth->h_source[0] & 1)
        return false;
#if WITH_FLOATING
    if (!is_served_here(meta->listener, meta->nat_source)) /* In l2 and l3, a standby gets here too. */
        return false;
#endif
    if (meta->protocol == IPPROTO_UDP)
        return BY_VERSION(turn_into_unreachable, call);
    if (listener->mode == L4 && is_own_syn(meta)) /* gale has answered this client's handshake already. */
        return reply_to_client(ctx, meta, work, SPLICE_FAILED) == SPLICE_FAILED;
    if ((void *)tcp + QUOTED_BYTES > FRAME_END(ctx))
        return false;
    work->dispatcher = meta->listener;
    work->own = (struct own_segment){.ack = bpf_ntohl(tcp->seq) + 1, .flags = TCP_RST | TCP_ACK};
    return reply_to_client(ctx, meta, work, NO_NODE) == NO_NODE;
}
#endif
