// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file tells the other load balancers about a SYN cookie before its client gets it. A client that waits for a
 * greeting sends its ACK only once, and would hang if that were lost with the holder. So every load balancer keeps the
 * cookie in `pending_cookies` until a node accepts the connection, and the one that has the address prompts the client
 * (gale/dataplane/flows/pending_cookies.py).
 *
 * Nothing is sent or kept during a SYN flood, and so only `syn_cookies = "always"` needs this. At a port with server
 * names, the client speaks first, and repeats that by itself.
 *
 * Only TC can send copies of a packet (flow_mirror.c). So XDP appends a secret mark to its SYN/ACK and passes it, and
 * gale_reset sends the messages and then the SYN/ACK. The mark is HANDOVER_MARK plus the number of VLAN tags.
 */
#if WITH_FLOATING && !defined(WITH_EXPLAIN)

#define MIRRORED_TAGS_MAX 1 /* send_to_peers() cannot remove a second VLAN tag. */

/* Append the mark to gale's SYN/ACK if its cookie has to be mirrored. Return true if it has the mark. */
long mark_cookie(struct call call) {
    struct xdp_md *ctx = call.ctx;
    const struct packet_meta *meta = call.values;

    if (!meta || meta->tags > MIRRORED_TAGS_MAX || ctx->ingress_ifindex == HAIRPIN->far)
        return false;

    const struct listener *listener = listener_at(meta->listener);
    __u64 mark = HANDOVER_MARK + meta->tags;

    if (!listener->floating || (listener->splicing & (COOKIES_ALWAYS | READS_NAMES)) != COOKIES_ALWAYS ||
        is_flooded(listener) || bpf_xdp_adjust_tail(ctx, sizeof(mark)))
        return false;
    return !frame_store(ctx, ip_offset(meta) + meta->length, &mark, sizeof(mark));
}

/* Return true if XDP must pass a frame with this verdict to TC instead of sending it. */
static __always_inline bool leaves_cookie_to_tc(struct xdp_md *ctx, struct packet_meta *meta, enum verdict verdict) {
    return SPLICING && verdict == COOKIE_SENT && CALL_ON(mark_cookie, ctx, meta);
}

/* Restore the SYN/ACK that XDP has built. Return false if the frame has no mark. */
long unmark_cookie(struct __sk_buff *skb) {
    __u64 mark;

    if (bpf_skb_load_bytes(skb, skb->len - sizeof(mark), &mark, sizeof(mark)))
        return false;

    __u64 tags = mark - HANDOVER_MARK;
    const void *frame = FRAME(skb);

    if (tags > MIRRORED_TAGS_MAX || frame + ETH_HLEN > FRAME_END(skb))
        return false;
    /* A further tag is the one that the NIC has stripped from the client's SYN. */
    if (skb->vlan_present && is_tag(frame_protocol(frame)) == tags && bpf_skb_vlan_pop(skb))
        return false;
    return !bpf_skb_change_tail(skb, skb->len - sizeof(mark), 0);
}

/* Describe the cookie of gale's SYN/ACK in the message, and keep it here too. Return false on failure. */
long describe_cookie(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;
    struct mirror_work *work = current_mirror_work();
    struct tcphdr tcp;

    if (!meta || !work || bpf_skb_load_bytes(skb, segment_offset(meta), &tcp, sizeof(tcp)))
        return false;

    struct mirror_message *message = &work->message;
    struct shared_flow *flow = &message->flow;

    *message = (struct mirror_message){.first = bpf_ntohl(tcp.ack_seq), .is_cookie = true, .magic = MIRROR_MAGIC};
    message->address = meta->source;
    message->port = meta->source_port;
    flow->client = meta->destination;
    flow->client_port = meta->destination_port;
    flow->splice.cookie = bpf_ntohl(tcp.seq) + 1;
    bpf_skb_load_bytes(skb, 0, flow->mac, sizeof(flow->mac));
    if (skb->vlan_present) {
        flow->vlan[0] = bpf_htons(skb->vlan_tci);
        flow->tags = 1 | (skb->vlan_proto == bpf_htons(ETH_P_8021AD) ? OUTER_8021AD : 0);
    }
    CALL(keep_cookie, message);
    return true;
}

enum verdict parse_private(struct call call); /* private.c defines this. */

/* Mirror the cookie of a frame that XDP has marked. Return true if it is one, and must go to its client now. */
static __always_inline bool mirror_marked_cookie(struct __sk_buff *skb, struct packet_meta *meta) {
    if (!SPLICING || !CALL_CTX(unmark_cookie, skb))
        return false;
    if (parse_link_layer(meta, FRAME(skb), FRAME_END(skb)) == UNDECIDED &&
        CALL_ON(parse_private, skb, meta) == UNDECIDED && CALL_ON(describe_cookie, skb, meta))
        CALL_ON(send_to_peers, skb, meta);
    return true;
}
#else
/* Without floating addresses, these are stubs that the compiler removes. */
static __always_inline bool leaves_cookie_to_tc(struct xdp_md *ctx, struct packet_meta *meta, enum verdict verdict) {
    return false;
}

static __always_inline bool mirror_marked_cookie(struct __sk_buff *skb, struct packet_meta *meta) {
    return false;
}
#endif
