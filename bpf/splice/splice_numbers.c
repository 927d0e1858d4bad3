// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file translates the numbers in the segments of spliced connections (struct splice). The node has chosen its own
 * initial sequence number, timestamps and window scale, while the client goes by those of gale's SYN/ACK.
 *
 * A client's segment is translated before all other steps, and a node's segment after them. So connection tracking, the
 * PROXY protocol and the connection log see only the node's numbers, as they do for any other flow.
 */

#define WINDOW_MAX 0xffff

/* Return a window in another scale. It is rounded down, so that no end is promised more than the other offers. */
static __always_inline __u16 rescaled(__u16 window, __u8 from_scale, __u8 to_scale) {
    __u32 scaled = (__u32)window << (from_scale & 15) >> (to_scale & 15);

    return scaled < WINDOW_MAX ? scaled : WINDOW_MAX;
}

/* Change the scale of a segment's window, and return the change to the checksum. */
static __always_inline __u64 rescale_window(struct tcphdr *tcp, __u8 from_scale, __u8 to_scale) {
    __be16 before = tcp->window, after = bpf_htons(rescaled(bpf_ntohs(before), from_scale, to_scale));

    tcp->window = after;
    return csum_change16(before, after);
}

/* Translate the fixed part of a client's TCP header, and return the change to the checksum. */
static __always_inline __u64 renumber_client_header(struct tcphdr *tcp, const struct splice *splice) {
    __u64 change = add_to_field(&tcp->ack_seq, splice->seq_delta);

    return unlikely(splice->client_scale) ? change + rescale_window(tcp, splice->client_scale, 0) : change;
}

/* Translate the fixed part of a node's TCP header, and return the change to the checksum. */
static __always_inline __u64 renumber_node_header(struct tcphdr *tcp, const struct splice *splice) {
    return add_to_field(&tcp->seq, -splice->seq_delta) + rescale_window(tcp, splice->node_scale, splice->our_scale);
}

/* Return the sum over the bytes that can hold options. */
static __always_inline __u16 options_sum(struct tcp_options *options) {
    return csum_fold((__u32)bpf_csum_diff(NULL, 0, (__be32 *)options->bytes, OPTIONS_MAX, 0));
}

/* Translate a client's segment after note_segment(). Return UNDECIDED on success. */
enum verdict renumber_for_node(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return MALFORMED;
    if (!(meta->tcp_flags & TCP_ACK))
        return UNDECIDED;

    __u32 index = work->index;
    const struct splice *splice = splices.lookup(&index);
    struct tcp_options *options = &work->options;

    if (!splice || !load_client_options(ctx, meta, work))
        return MALFORMED;

    /* An option may start at an odd offset, so the change to the checksum is taken over all of them. */
    __u16 before = options_sum(options);

    options->add_echo = splice->stamp_delta;
    options->add_sack = splice->seq_delta;
    walk_options(options);
    if (options->size && frame_store(ctx, segment_offset(meta) + sizeof(struct tcphdr), options->bytes,
                                     bounded_size(options->size, OPTIONS_MAX)))
        return MALFORMED;

    __u64 change = csum_change16(before, options_sum(options));
    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return MALFORMED;
    change += renumber_client_header(tcp, splice);
    tcp->check = csum_apply(tcp->check, change);
    return UNDECIDED;
}

/*
 * Translate the sequence number that an ICMP error quotes from a node's segment, because the node would otherwise
 * ignore the error. Errors for the client need nothing, since its own numbers are not changed.
 */
enum verdict renumber_quoted(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return MALFORMED;

    __u32 index = work->index;
    const struct splice *splice = splices.lookup(&index);
    struct icmp_header *icmp = FRAME(ctx) + segment_offset(meta);
    struct tcphdr *quoted = (void *)(icmp + 1) + (meta->quoted_offset & OFFSET_MASK);

    if (!splice || (void *)(icmp + 1) > FRAME_END(ctx) || (void *)quoted + QUOTED_BYTES > FRAME_END(ctx))
        return MALFORMED;
    icmp->check = csum_apply(icmp->check, add_to_field(&quoted->seq, splice->seq_delta));
    return UNDECIDED;
}

/*
 * Translate a node's segment, and return the change to its checksum. Its SACK blocks count the client's bytes, so they
 * stay. This calls no helper that moves the packet, so the caller's pointers remain valid.
 */
long renumber_for_client(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct spliced_reply *reply = call.values;

    if (!reply)
        return 0;

    __u32 index = reply->index;
    const struct splice *splice = splices.lookup(&index);
    struct tcphdr *tcp = FRAME(skb) + (reply->offset & OFFSET_MASK);
    __be32 *words = (__be32 *)(tcp + 1);

    if (!splice || (void *)words > FRAME_END(skb))
        return 0;

    __u64 change = renumber_node_header(tcp, splice);

    if (tcp->doff < STAMPED_HEADER_WORDS || (void *)(words + 3) > FRAME_END(skb))
        return change;
    if (likely(words[0] == TIMESTAMPS))
        return change + add_to_field(words + 1, -splice->stamp_delta);

    struct splice_work *work = current_work();

    if (!work)
        return change;
    read_node_options(skb, &work->options, reply->offset, 4 * tcp->doff);

    __u64 at = work->options.stamp_at;
    __be32 *stamp = (void *)words + at;

    if (!at || (void *)(stamp + 1) > FRAME_END(skb))
        return change;

    __u16 stamp_change = csum_fold(add_to_field(stamp, -splice->stamp_delta));

    return change + (at & 1 ? __builtin_bswap16(stamp_change) : stamp_change);
}

/* Return true if a node's segment has the timestamps as its first option, or no room for them. */
static __always_inline bool has_usual_options(const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;
    const __be32 *words = (const __be32 *)(tcp + 1);

    return (void *)words <= packet->end &&
           (tcp->doff < STAMPED_HEADER_WORDS || ((void *)(words + 3) <= packet->end && words[0] == TIMESTAMPS));
}

/* Do what renumber_for_client() does. The fast path needs no call for the usual options, and XDP gets no others. */
static __always_inline __u64 renumber_reply(struct __sk_buff *skb, const struct packet *packet, __u32 index) {
    if (!packet->in_xdp && !(packet->on_fast_path && likely(has_usual_options(packet))))
        return CALL_ON(renumber_for_client, skb, (&(struct spliced_reply){index, transport_frame_offset(packet)}));

    const struct splice *splice = splices.lookup(&index);
    struct tcphdr *tcp = packet->transport;
    __be32 *words = (__be32 *)(tcp + 1);

    if (!splice || (void *)words > packet->end)
        return 0;

    __u64 change = renumber_node_header(tcp, splice);

    if (tcp->doff < STAMPED_HEADER_WORDS || (void *)(words + 3) > packet->end)
        return change;
    return change + add_to_field(words + 1, -splice->stamp_delta);
}
