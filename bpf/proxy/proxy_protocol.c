// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file inserts the PROXY protocol header into l4 connections, in the direction from the client to the node.
 * proxy_protocol_return.c handles the other direction, and proxy_header.c builds the header.
 *
 * The header uses the sequence numbers just before the client's first byte. gale lowers the SYN's sequence number by
 * the size of the header, and inserts the header into the client's next segment. From then on both ends agree on every
 * number, so later segments need no adjustment.
 *
 * A flow is ESTABLISHED when its node has acknowledged the header. Until then, these rules prevent a client from
 * sending a forged header of its own:
 *
 * 1. A SYN is stripped of its data, and reaches the node only while the flow is not established. Fragments never reach
 *    the node.
 * 2. Every other segment must start at or after the client's first byte, and must acknowledge exactly the SYN/ACK. With
 *    another acknowledgement number, a SYN cookie would be valid for another first byte. A segment that goes without
 *    the header may match a cookie by chance, so its own data must start with something other than a header.
 * 3. If this load balancer has missed the handshake, for example after a failover, it probes the node for the byte that
 *    it expects. Only a segment that starts there is forwarded, and only if it does not look like a header.
 *
 * One more rule holds in every state, because the node may have closed the connection a moment ago:
 *
 * 4. No segment may open a second connection by replaying a SYN cookie (syn_cookies.c), unless its own data already
 *    starts that connection with something other than a header.
 *
 * Rule 4 knows only the cookies that have passed gale. A client can still guess another one, from the moment when the
 * node drops an established connection until its first reset arrives here. gale cannot tell such a guess from an honest
 * bare ACK that is followed by data, and has no buffer in which the data could wait.
 */

#define CLIENT_FLIGHT (1 << 20) /* A client sends less than this before its first byte is acknowledged. */
#define OUT_OF_WINDOW (1 << 30) /* A sequence number this far away is outside every window. */
#define COOKIE_STEPS 16         /* At most this many cells of the cookie filter are tried for one segment. */
#define HEADERS_MAX 160         /* A frame may have at most this many bytes before the segment's data. */

/*
 * Turn the segment into a probe. A node replies to it with the number that it expects, or with a reset if it does not
 * have the connection. The probe's `ack - seq` has one of two values, so that a client cannot use it to guess SYN
 * cookies. The one is chosen that puts `seq` in the past, because a NAT in front of the node would reset the other.
 */
static __always_inline enum step turn_into_probe(struct tcphdr *tcp) {
    __be32 acknowledged = tcp->syn ? 0 : tcp->ack_seq;
    __u32 sequence = bpf_ntohl(acknowledged) - OUT_OF_WINDOW;

    sequence ^= ~(sequence - bpf_ntohl(tcp->seq)) & 1U << 31;
    renumber(tcp, sequence, acknowledged, TCP_ACK);
    return STRIP_PAYLOAD;
}

/*
 * Handle a client's SYN (rule 1). Reset the flow's state unless the SYN is a retransmission, and lower the sequence
 * number to make space for the header.
 */
static __always_inline enum step guard_syn(struct tcphdr *tcp, const struct packet_meta *meta, struct return_path *path,
                                           __u64 word, const struct handshake *handshake, __u32 header_size) {
    const __u64 state_flags = ESTABLISHED | ENDED | ANSWERED | BOTH_FINS | NODE_FIRST;
    __u32 sequence = bpf_ntohl(tcp->seq);

    if (!can_open_flow(meta))
        return decided(PROXY_REFUSED);
    if ((word & (ESTABLISHED | ENDED)) == ESTABLISHED)
        return turn_into_probe(tcp);

    bool repeated = !(word & ENDED) && handshake && !handshake->missed && handshake->first == sequence + 1;

    if (!DRY_RUN && !repeated && (word & state_flags || HANDSHAKE_ACK(path))) {
        if (__sync_val_compare_and_swap(&path->word, word, word & ~state_flags) != word)
            return decided(PROXY_AWAITED);
        HANDSHAKE_ACK(path) = 0;
        CALL(restart_flow, path);
    }
    renumber(tcp, sequence - header_size, tcp->ack_seq, meta->tcp_flags & ~TCP_URG);
    return STRIP_PAYLOAD;
}

/* Return true if the segment's data, as far as there is any, matches the start of a PROXY header of either version. */
static __always_inline bool begins_like_header(const struct tcphdr *tcp, int size, const void *end) {
    const __u8 *data = (void *)tcp + 4 * tcp->doff;
    __u32 first = 0, second = 0;

#pragma unroll
    for (int at = 0; at < 4; at++) {
        if (at >= size || (void *)(data + at + 1) > end)
            break;
        first |= data[at] ^ (__u8)(SIGNATURE_1 >> (24 - 8 * at));
        second |= data[at] ^ (__u8)(SIGNATURE_2 >> (24 - 8 * at));
    }
    return size && (!first || !second);
}

/* Return the segment's `ack - seq`, by which a node validates a SYN cookie. */
static __always_inline __u32 cookie_offset(const struct tcphdr *tcp) {
    return bpf_ntohl(tcp->ack_seq) - bpf_ntohl(tcp->seq);
}

/*
 * Return true if the segment would be dangerous as the first one of a connection. An empty one leaves the first bytes
 * to later segments, and so does one whose first byte may be urgent. A bare FIN lets no data follow.
 */
static __always_inline bool could_lead_to_header(const struct tcphdr *tcp, int size, const void *end) {
    return tcp->urg || (size ? begins_like_header(tcp, size, end) : !tcp->fin);
}

/*
 * Return true if a segment might replay a SYN cookie, so that the full path has to decide. The fast path calls this for
 * each segment of a young flow.
 */
static __always_inline bool may_replay_cookie(const struct packet *packet, __be32 node) {
    const struct tcphdr *tcp = packet->transport;

    if ((void *)(tcp + 1) > packet->end || tcp->doff < 5)
        return true;
    return could_lead_to_header(tcp, payload_size(&packet->meta, tcp), packet->end) &&
           may_be_cookie(node, packet->nat_port, cookie_offset(tcp));
}

/*
 * Lower the `ack - seq` of a dangerous segment until it matches no cookie. A bare ACK gets a later sequence number,
 * which is still in the node's window. Data has to keep its position, so it acknowledges a few bytes less. At worst the
 * node sends these bytes again, and the client acknowledges them with a bare ACK.
 */
enum verdict avoid_cookies(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    const struct node *node = meta ? node_at(meta->node) : NULL;

    if (!node)
        return PROXY_REFUSED;

    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(ctx) || tcp->doff < 5)
        return PROXY_REFUSED;
    if (!could_lead_to_header(tcp, payload_size(meta, tcp), FRAME_END(ctx)))
        return UNDECIDED;

    __u32 offset = cookie_offset(tcp), safe = offset;

#pragma unroll
    for (int step = 0; may_be_cookie(node->address, meta->nat_port, safe); step++) {
        if (step == COOKIE_STEPS)
            return PROXY_REFUSED;
        safe = (safe & ~(COOKIE_CELL - 1)) - 1;
    }
    if (safe == offset)
        return UNDECIDED;
    if (payload_size(meta, tcp) || tcp->fin)
        renumber(tcp, bpf_ntohl(tcp->seq), bpf_htonl(bpf_ntohl(tcp->seq) + safe), meta->tcp_flags);
    else
        renumber(tcp, bpf_ntohl(tcp->ack_seq) - safe, tcp->ack_seq, meta->tcp_flags);
    return UNDECIDED;
}

/* Return true if cookies may still be valid for the flow's port, and record that in its entry for the fast path. */
long update_cookie_flag(struct return_path *path) {
    const struct node *node = path ? node_at(path->number) : NULL;

    if (!node)
        return false;

    bool has_cookies = port_has_cookies(node->address, path->source_port);

    if (!DRY_RUN)
        update_flow(path, has_cookies ? 0 : COOKIES_EXPIRED, COOKIES_EXPIRED, false);
    return has_cookies;
}

/*
 * Handle a client's segment between the SYN/ACK and the node's ACK of the header (rule 2), and decide whether it
 * carries the header. `fits` says whether the segment is within the MTU with the header added. If it is not, it goes
 * without, and the node's duplicate ACK fetches the header. If the node has reset such a segment, or if it `is_risky`
 * as the first one of a connection, the header is sent in place of the data.
 */
static __always_inline enum step guard_handshake(struct tcphdr *tcp, const struct packet_meta *meta,
                                                 __be32 handshake_ack, struct handshake *handshake, __u32 header_size,
                                                 bool fits, bool is_risky) {
    __u32 offset = bpf_ntohl(tcp->seq) - handshake->first, start = handshake->first - header_size;

    if (tcp->ack_seq != handshake_ack || offset >= CLIENT_FLIGHT)
        return decided(PROXY_REFUSED);

    bool needs_header = is_risky || handshake->reset;
    bool carries = !offset && fits && (needs_header || !handshake->sent || !payload_size(meta, tcp));
    bool replaces_data = !carries && needs_header;

    if (!DRY_RUN) {
        handshake->window = tcp->window;
        handshake->turns = 2;
        handshake->sent |= carries || replaces_data;
        /* The node resets each segment of a flight, so more resets may come until the client starts over. */
        if (!offset || !replaces_data)
            handshake->overtook = !carries && !replaces_data;
    }
    if (!carries && !replaces_data)
        return GO_ON;
    renumber(tcp, start, handshake_ack, (replaces_data ? TCP_ACK : meta->tcp_flags) | TCP_PSH);
    if (replaces_data)
        return REPLACE_PAYLOAD_BY_HEADER;
    return payload_size(meta, tcp) || tcp->fin ? ADD_HEADER : SAVE_AND_ADD_HEADER;
}

/*
 * Apply the rules at the top of this file to a segment whose flow is in the metadata. This may change its numbers and
 * flags.
 */
enum step proxy_guard(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta || meta->fragment != UNFRAGMENTED)
        return decided(PROXY_REFUSED);

    const struct node *node = node_at(meta->node);
    struct flow_match match = {.source_port = meta->nat_port, .source = meta->nat_source};
    __u64 word = 0;

    if (!node)
        return decided(PROXY_AWAITED);

    struct return_path *path = path_of(&match, &meta->source, meta->source_port, listener_at(meta->listener),
                                       meta->listener, IPPROTO_TCP, node, meta->version, &word);
    struct new_flow *new_flow = DRY_RUN && meta->opens ? current_new_flow() : NULL;

    if (new_flow) { /* A dry run has not inserted the flow, so use its description. */
        path = &new_flow->path;
        word = 0;
    }
    if (!path)
        return decided(PROXY_AWAITED);
    if (!(meta->tcp_flags & (TCP_SYN | TCP_RST)) && (word & (ESTABLISHED | ENDED)) == ESTABLISHED)
        return CALL(update_cookie_flag, path) ? AVOID_COOKIES : GO_ON;

    __u32 header_size = prepare_header(&meta->source, meta->source_port, meta->listener, meta->version);
    struct handshake_key key = handshake_key(path, HANDSHAKE_ACK(path));
    struct handshake *handshake = HANDSHAKE_ACK(&key) ? handshakes.lookup(&key) : NULL;
    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(ctx) || tcp->doff < 5 || payload_size(meta, tcp) < 0 ||
        segment_offset(meta) + 4 * tcp->doff > HEADERS_MAX)
        return decided(PROXY_REFUSED);
    if (meta->tcp_flags & TCP_SYN)
        return guard_syn(tcp, meta, path, word, handshake, header_size);
    if (meta->tcp_flags & TCP_RST)
        return STRIP_PAYLOAD;
    if (word & is_guess(bpf_ntohl(tcp->ack_seq)) * UNPROVEN) /* The node's reset would be ignored (tcp_proof.c). */
        return decided(PROXY_REFUSED);
    if (may_revive(word)) /* The node has probably lost the connection, so a client could try cookies at leisure. */
        return turn_into_probe(tcp);
    if (word & ESTABLISHED)
        return AVOID_COOKIES;
    if (!HANDSHAKE_ACK(&key) || word & ENDED || (meta->tcp_flags & (TCP_ACK | TCP_URG)) != TCP_ACK)
        return decided(PROXY_REFUSED);
    if (WITH_FLOATING && is_copied(word) && tcp->ack_seq != HANDSHAKE_ACK(&key))
        return turn_into_probe(tcp); /* The connection got further on the former holder, as the node will confirm. */
    if (handshake && !handshake->missed)
        return guard_handshake(tcp, meta, HANDSHAKE_ACK(&key), handshake, header_size,
                               meta->length + header_size <= hop_to(node, meta->version)->mtu,
                               could_lead_to_header(tcp, payload_size(meta, tcp), FRAME_END(ctx)));
    if (!handshake || bpf_ntohl(tcp->seq) != handshake->first)
        return turn_into_probe(tcp);
    return begins_like_header(tcp, payload_size(meta, tcp), FRAME_END(ctx)) ? decided(PROXY_REFUSED) : AVOID_COOKIES;
}

/* Return the sum of a segment's TCP header, or a negative number on failure. */
static __always_inline long tcp_header_sum(struct xdp_md *ctx, const struct packet_meta *meta, __u64 size) {
    __be32 header[16] = {};

    size--;
    asm volatile("" : "+r"(size));
    /* The modulo bounds the size, because Linux 6.1 forgets what a comparison says about a spilled register. */
    if (frame_load(ctx, segment_offset(meta), header, size % sizeof(header) + 1))
        return -1;
    return (__u32)bpf_csum_diff(NULL, 0, header, sizeof(header), 0);
}

/* Remove a segment's data, which the client will retransmit. Return false on failure. */
long strip_payload(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return false;

    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return false;
    if (!payload_size(meta, tcp))
        return true;

    __u64 size = 4 * tcp->doff;

    tcp->check = 0;

    long sum = tcp_header_sum(ctx, meta, size);

    if (sum < 0)
        return false;
    tcp->check = ~csum_fold(pseudo_sum(meta, size) + sum);

    __u64 whole = FRAME_END(ctx) - FRAME(ctx);

    asm volatile("" : "+r"(whole)); /* LLVM would subtract the pointers one by one. */
    return set_length(FRAME(ctx), FRAME_END(ctx), meta, meta->transport_offset + size) &&
           !bpf_xdp_adjust_tail(ctx, segment_offset(meta) + size - whole);
}

/*
 * Prepare a segment's checksum for a header of odd size. That moves each byte of the data to the other half of its
 * 16-bit word, which swaps the bytes of the data's sum. The sum follows from the checksum, so the data is not read.
 * Return false on failure.
 */
long realign_payload(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    const struct proxy_header *header = current_header();

    if (!meta || !header)
        return false;
    if (!(header->pending.size & 1))
        return true;

    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return false;

    long sum = tcp_header_sum(ctx, meta, 4 * tcp->doff);
    __u16 payload_sum = ~csum_fold(pseudo_sum(meta, meta->length - meta->transport_offset) + sum);

    tcp->check = csum_apply(tcp->check, csum_change16(payload_sum, __builtin_bswap16(payload_sum)));
    return sum >= 0;
}

/*
 * Insert the PROXY header in front of the segment's data. The frame's headers move into the headroom, so the data
 * and any padding stay where they are.
 */
enum verdict add_header(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct proxy_header *header = current_header();

    if (!meta || !header)
        return MALFORMED;

    const __u32 size = header->pending.size;
    struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);
    __be32 bytes[HEADERS_MAX / 4] = {};

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return MALFORMED;

    __u64 headers = segment_offset(meta) + 4 * tcp->doff;

    asm volatile("" : "+r"(headers));
    if (headers > sizeof(bytes) || frame_load(ctx, 0, bytes, headers))
        return MALFORMED;
    if (bpf_xdp_adjust_head(ctx, -(int)size) || frame_store(ctx, 0, bytes, headers))
        return NO_HEADROOM;
    tcp = FRAME(ctx) + segment_offset(meta);
    if (frame_store(ctx, headers, header->pending.header, size_of_header(header)) || (void *)(tcp + 1) > FRAME_END(ctx))
        return MALFORMED;
    tcp->check = csum_apply(tcp->check, header_sum(header, bpf_htons(size)));
    return set_length(FRAME(ctx), FRAME_END(ctx), meta, meta->length + size) ? UNDECIDED : MALFORMED;
}

/* Record the segment in `pending_headers` before it gets its header, so that gale-lb can retransmit it. */
long save_pending_header(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    const struct node *node = meta ? node_at(meta->node) : NULL;
    struct proxy_header *header = current_header();

    if (DRY_RUN || !node || !header)
        return 0;

    const struct listener *listener = listener_at(meta->listener);
    __u32 number = meta->nat_source;
    const union address *routed = routed_source(&number, meta->version);

    if (WITH_ROUTED && !routed)
        return 0;

    struct pending_header *pending = &header->pending;
    __u64 size = meta->length - meta->transport_offset - 1;

    pending->since = bpf_jiffies64();
    pending->source = snat_address(listener, routed, meta->version);
    pending->node = node_address(node, meta->version);
    pending->place = return_index(return_base(path_fingerprint(&pending->node, &pending->source, meta->version),
                                              target_port_of(node, listener), IPPROTO_TCP),
                                  meta->nat_port);
    asm volatile("" : "+r"(size));
    size &= 63;
    asm volatile("" : "+r"(size)); /* The segment has no data, so at most 60 bytes are loaded. */
    if (frame_load(ctx, segment_offset(meta), pending->tcp, size + 1))
        return 0;

    struct handshake_key key = {((struct tcphdr *)pending->tcp)->ack_seq, meta->source_port, meta->nat_port};

    return pending_headers.update(&key, pending);
}

/* Run the PROXY protocol's steps for a segment, and send it to its node if they allow that. */
static __always_inline enum verdict proxy_to_node(struct xdp_md *ctx, struct packet_meta *meta) {
    enum step step = CALL_ON(proxy_guard, ctx, meta);
    bool gets_header = step == ADD_HEADER || step == SAVE_AND_ADD_HEADER || step == REPLACE_PAYLOAD_BY_HEADER;
    enum verdict verdict = is_last_step(step) ? verdict_of(step) : UNDECIDED;

    if ((step == STRIP_PAYLOAD || step == REPLACE_PAYLOAD_BY_HEADER) && !CALL_ON(strip_payload, ctx, meta))
        return MALFORMED;
    if (step == SAVE_AND_ADD_HEADER)
        CALL_ON(save_pending_header, ctx, meta);
    if (step == AVOID_COOKIES)
        verdict = CALL_ON(avoid_cookies, ctx, meta);
    else if (gets_header)
        verdict = CALL_ON(realign_payload, ctx, meta) ? CALL_ON(add_header, ctx, meta) : MALFORMED;
    if (verdict == UNDECIDED)
        verdict = CALL_ON(nat_send, ctx, meta);
    if (!DRY_RUN && gets_header && has_affinity(listener_at(meta->listener)))
        CALL(offer_anchor, ANCHOR_OF(meta)); /* The flow is not established yet, but the client has done its part. */
    return gets_header && verdict == FORWARDED ? PROXY_SENT : verdict;
}
