// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4, the PROXY protocol, from a client to its node. proxy_protocol_return.c has the other direction.
 *
 * The header takes the sequence numbers before the client's first byte. gale lowers the SYN's number by the header's
 * size, and the client's next segment carries the header. From then on both sides agree on every number.
 *
 * A flow is ESTABLISHED when its node has acknowledged the header. Until then no client can write its own:
 *
 * 1. A SYN loses its data, and reaches the node only while the flow is not established. Fragments never do.
 * 2. Other segments begin at the first byte or behind, and acknowledge exactly the SYN/ACK. With another
 *    acknowledgement, a SYN cookie is valid for another first byte.
 * 3. Where the handshake was missed, as after a failover, the node is asked which byte it awaits. Only a segment that
 *    begins there passes, unless it begins like a header.
 *
 * One more rule holds in every state, because the node may have closed the connection a moment ago:
 *
 * 4. No segment opens a second connection by replaying a SYN cookie (syn_cookies.c), unless its own data already begins
 *    that connection with something other than a header.
 */

#define CLIENT_FLIGHT (1 << 20) /* more than a client sends before its first byte is acknowledged */
#define FAR_OFF (1 << 30)       /* outside of every window */
#define COOKIE_STEPS 16         /* so many cells of the cookie filter are tried for a bare ACK */
#define HEADERS_MAX 160         /* bytes of a frame before the segment's data */

/* Beside UNDECIDED: what is left to do with a segment. */
#define CUT_DATA 0x100
#define ADD_HEADER 0x200
#define AVOID_COOKIES 0x400
#define KEEP_HEADER 0x800

static __always_inline __u32 segment_offset(const struct facts *facts) {
    return ip_offset(facts) + (facts->transport_offset & OFFSET_MASK);
}

/* Negative if the header is longer than the packet. */
static __always_inline int data_size(const struct facts *facts, const struct tcphdr *tcp) {
    return facts->length - facts->transport_offset - 4 * tcp->doff;
}

static __always_inline __u64 pseudo_sum(const struct facts *facts, __u16 size) {
    /* The ffff of a mapped IPv4 address adds nothing. */
    return address_sum(&facts->source) + address_sum(&facts->destination) + bpf_htons(IPPROTO_TCP + size);
}

static __always_inline void renumber(struct tcphdr *tcp, __u32 sequence, __be32 acknowledged, __u8 flags) {
    __be32 *words = (__be32 *)tcp;
    __u64 change = csum_change32(tcp->seq, bpf_htonl(sequence)) + csum_change32(tcp->ack_seq, acknowledged);
    __be32 flagged = (words[3] & bpf_htonl(0xff00ffff)) | bpf_htonl(flags << 16);

    tcp->check = csum_apply(tcp->check, change + csum_change32(words[3], flagged));
    tcp->seq = bpf_htonl(sequence);
    tcp->ack_seq = acknowledged;
    words[3] = flagged;
}

/*
 * Turn the segment into a probe. A node answers it with the number that it awaits, or with a reset if it lacks the
 * connection. The probe's `ack - seq` is fixed, so that a client cannot use it to try SYN cookies.
 */
static __always_inline long ask_node(struct tcphdr *tcp) {
    __be32 acknowledged = tcp->syn ? 0 : tcp->ack_seq;

    renumber(tcp, bpf_ntohl(acknowledged) - FAR_OFF, acknowledged, TCP_ACK);
    return UNDECIDED | CUT_DATA;
}

static __always_inline long guard_syn(struct tcphdr *tcp, const struct facts *facts, struct return_path *path,
                                      __u64 word, const struct handshake *handshake) {
    const __u64 life = ESTABLISHED | ENDED | ANSWERED | BOTH_FINS | NODE_FIRST;
    __u32 sequence = bpf_ntohl(tcp->seq);

    if (!may_begin(facts))
        return PROXY_REFUSED;
    if ((word & (ESTABLISHED | ENDED)) == ESTABLISHED)
        return ask_node(tcp);

    bool repeated = !(word & ENDED) && handshake && !handshake->missed && handshake->first == sequence + 1;

    if (!DRY && !repeated && (word & life || path->isn)) {
        if (__sync_val_compare_and_swap(&path->word, word, word & ~life) != word)
            return PROXY_AWAITED;
        path->isn = 0;
        CALL(restart_flow, path);
    }
    renumber(tcp, sequence - proxy_size(facts->version), tcp->ack_seq, facts->tcp_flags & ~TCP_URG);
    return UNDECIDED | CUT_DATA;
}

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

/* The fast path calls this for each segment of a young flow. If it returns true, the full path has to decide. */
static __always_inline bool may_replay_cookie(const struct packet *packet, __be32 node) {
    const struct tcphdr *tcp = packet->transport;

    if ((void *)(tcp + 1) > packet->end || tcp->doff < 5)
        return true;
    return could_lead_to_header(tcp, data_size(&packet->facts, tcp), packet->end) &&
           may_be_cookie(node, packet->nat_port, cookie_offset(tcp));
}

/*
 * Lower the `ack - seq` of a dangerous segment until it matches no cookie. A bare ACK gets a later sequence number,
 * which is still in the node's window. Data has to keep its place, so it acknowledges a few bytes less. At worst the
 * node sends these bytes again, and the client acknowledges them with a bare ACK.
 */
long avoid_cookies(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;
    const struct node *node = facts ? node_at(facts->node) : NULL;

    if (!node)
        return PROXY_REFUSED;

    struct tcphdr *tcp = FRAME(ctx) + segment_offset(facts);

    if ((void *)(tcp + 1) > FRAME_END(ctx) || tcp->doff < 5)
        return PROXY_REFUSED;
    if (!could_lead_to_header(tcp, data_size(facts, tcp), FRAME_END(ctx)))
        return UNDECIDED;

    __u32 offset = cookie_offset(tcp), safe = offset;

#pragma unroll
    for (int step = 0; may_be_cookie(node->address, facts->nat_port, safe); step++) {
        if (step == COOKIE_STEPS)
            return PROXY_REFUSED;
        safe = (safe & ~(COOKIE_CELL - 1)) - 1;
    }
    if (safe == offset)
        return UNDECIDED;
    if (data_size(facts, tcp) || tcp->fin)
        renumber(tcp, bpf_ntohl(tcp->seq), bpf_htonl(bpf_ntohl(tcp->seq) + safe), facts->tcp_flags);
    else
        renumber(tcp, bpf_ntohl(tcp->ack_seq) - safe, tcp->ack_seq, facts->tcp_flags);
    return UNDECIDED;
}

/* Record in the flow's entry whether the fast path still has to look for cookies. */
long note_cookies(struct return_path *path) {
    const struct node *node = path ? node_at(path->number) : NULL;

    if (!node)
        return false;

    bool has_cookies = port_has_cookies(node->address, path->source_port);

    if (!DRY)
        change_flow(path, has_cookies ? 0 : COOKIES_EXPIRED, COOKIES_EXPIRED, false);
    return has_cookies;
}

/* `fits`: with the header in front of its data. Else the node's duplicate ACK fetches the header. */
static __always_inline long guard_handshake(struct tcphdr *tcp, const struct facts *facts, __be32 isn,
                                            struct handshake *handshake, bool fits) {
    __u32 behind = bpf_ntohl(tcp->seq) - handshake->first, start = handshake->first - proxy_size(facts->version);

    if (tcp->ack_seq != isn || behind >= CLIENT_FLIGHT)
        return PROXY_REFUSED;

    bool carries = !behind && fits && (handshake->reset || !handshake->sent || !data_size(facts, tcp));
    bool yields = !carries && handshake->reset;

    if (!DRY) {
        handshake->window = tcp->window;
        handshake->turns = 2;
        handshake->sent |= carries || yields;
        handshake->overtook = !carries && !yields;
    }
    if (!carries && !yields)
        return UNDECIDED | AVOID_COOKIES;
    renumber(tcp, start, isn, (yields ? TCP_ACK : facts->tcp_flags) | TCP_PSH);
    if (yields)
        return UNDECIDED | ADD_HEADER | CUT_DATA;
    return UNDECIDED | ADD_HEADER | (data_size(facts, tcp) || tcp->fin ? 0 : KEEP_HEADER);
}

/* Of a segment whose flow is in the facts. Changes its numbers and flags. */
long proxy_guard(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;

    if (!facts || facts->fragment != WHOLE)
        return PROXY_REFUSED;

    const struct node *node = node_at(facts->node);
    struct found found = {.source_port = facts->nat_port, .source = facts->nat_source};
    __u64 word = 0;

    if (!node)
        return PROXY_AWAITED;

    struct return_path *path = path_of(&found, &facts->source, facts->source_port, listener_at(facts->listener),
                                       facts->listener, IPPROTO_TCP, node, facts->version, &word);
    struct opening *opening = DRY && facts->verdict != FORWARDED ? the_opening() : NULL;

    if (opening) { /* an explanation enters no flow */
        path = &opening->path;
        word = 0;
    }
    if (!path)
        return PROXY_AWAITED;
    if (!(facts->tcp_flags & (TCP_SYN | TCP_RST)) && (word & (ESTABLISHED | ENDED)) == ESTABLISHED)
        return CALL(note_cookies, path) ? UNDECIDED | AVOID_COOKIES : UNDECIDED;

    struct handshake_key key = handshake_key(path, path->isn);
    struct handshake *handshake = key.isn ? handshakes.lookup(&key) : NULL;
    struct tcphdr *tcp = FRAME(ctx) + segment_offset(facts);

    if ((void *)(tcp + 1) > FRAME_END(ctx) || tcp->doff < 5 || data_size(facts, tcp) < 0 ||
        segment_offset(facts) + 4 * tcp->doff > HEADERS_MAX)
        return PROXY_REFUSED;
    if (facts->tcp_flags & TCP_SYN)
        return guard_syn(tcp, facts, path, word, handshake);
    if (facts->tcp_flags & TCP_RST)
        return UNDECIDED | CUT_DATA;
    if (may_revive(word)) /* The node has probably lost the connection, so a client could try cookies at leisure. */
        return ask_node(tcp);
    if (word & ESTABLISHED)
        return UNDECIDED | AVOID_COOKIES;
    if (!key.isn || word & ENDED || (facts->tcp_flags & (TCP_ACK | TCP_URG)) != TCP_ACK)
        return PROXY_REFUSED;
    if (handshake && !handshake->missed)
        return guard_handshake(tcp, facts, key.isn, handshake,
                               facts->length + proxy_size(facts->version) <= hop_to(node, facts->version)->mtu);
    if (!handshake || bpf_ntohl(tcp->seq) != handshake->first)
        return ask_node(tcp);
    return begins_like_header(tcp, data_size(facts, tcp), FRAME_END(ctx)) ? PROXY_REFUSED : UNDECIDED | AVOID_COOKIES;
}

/* Of a packet with a whole TCP header, so of either version. */
static __always_inline bool set_length(void *frame, const void *end, struct facts *facts, __u16 length) {
    struct iphdr *ip = frame + ip_offset(facts);

    if ((void *)(ip + 1) > end)
        return false;
    if (facts->version == 4) {
        ip->check = csum_apply(ip->check, csum_change16(ip->tot_len, bpf_htons(length)));
        ip->tot_len = bpf_htons(length);
    } else {
        ((struct ipv6hdr *)ip)->payload_len = bpf_htons(length - sizeof(struct ipv6hdr));
    }
    facts->length = length;
    return true;
}

/* BCC 0.26 may lack them. */
static long (*frame_load)(void *ctx, __u32 offset, void *to, __u64 size) = (void *)189;    /* bpf_xdp_load_bytes */
static long (*frame_store)(void *ctx, __u32 offset, void *from, __u64 size) = (void *)190; /* bpf_xdp_store_bytes */

/* The client sends the data again. */
long cut_data(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;

    if (!facts)
        return false;

    struct tcphdr *tcp = FRAME(ctx) + segment_offset(facts);

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return false;
    if (!data_size(facts, tcp))
        return true;

    __be32 header[16] = {};
    __u64 size = 4 * tcp->doff - 1;

    tcp->check = 0;
    asm volatile("" : "+r"(size));
    size = size % sizeof(header) + 1; /* Linux 6.1 forgets the bounds that a comparison gives to a saved register */
    if (frame_load(ctx, segment_offset(facts), header, size))
        return false;
    tcp->check = ~csum_fold(pseudo_sum(facts, size) + (__u32)bpf_csum_diff(NULL, 0, header, sizeof(header), 0));

    __u64 whole = FRAME_END(ctx) - FRAME(ctx);

    asm volatile("" : "+r"(whole)); /* LLVM would subtract the pointers one by one */
    return set_length(FRAME(ctx), FRAME_END(ctx), facts, facts->transport_offset + size) &&
           !bpf_xdp_adjust_tail(ctx, segment_offset(facts) + size - whole);
}

/* Moves the frame's headers to the front: there every driver leaves room, and data and padding stay as they are. */
static __always_inline long insert_header(struct xdp_md *ctx, struct facts *facts, const int version) {
    const __u32 size = proxy_size(version);
    struct tcphdr *tcp = FRAME(ctx) + segment_offset(facts);
    __be32 bytes[HEADERS_MAX / 4] = {};

    if ((void *)(tcp + 1) > FRAME_END(ctx))
        return MALFORMED;

    __u64 headers = segment_offset(facts) + 4 * tcp->doff;

    asm volatile("" : "+r"(headers));
    if (headers > sizeof(bytes) || frame_load(ctx, 0, bytes, headers) || bpf_xdp_adjust_head(ctx, -(int)size) ||
        frame_store(ctx, 0, bytes, headers))
        return MALFORMED;
    write_proxy_header(bytes, &facts->source, facts->source_port, listener_at(facts->listener), version);
    tcp = FRAME(ctx) + segment_offset(facts);
    if (frame_store(ctx, headers, bytes, size) || (void *)(tcp + 1) > FRAME_END(ctx))
        return MALFORMED;
    tcp->check = csum_apply(tcp->check, (__u32)bpf_csum_diff(NULL, 0, bytes, size, bpf_htons(size)));
    facts->verdict = PROXY_SENT;
    return set_length(FRAME(ctx), FRAME_END(ctx), facts, facts->length + size) ? UNDECIDED : MALFORMED;
}

long add_header(struct call call) {
    return BY_VERSION(insert_header, call);
}

/* Enter the segment in `pending_headers`, before it gets its header. */
long keep_header(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;
    const struct node *node = facts ? node_at(facts->node) : NULL;

    if (DRY || !node)
        return 0;

    const struct listener *listener = listener_at(facts->listener);
    __u32 number = facts->nat_source;
    const union address *from = source_at(&number, facts->version);

    if (WITH_ROUTED && !from)
        return 0;

    struct pending_header pending = {.since = bpf_jiffies64()};
    __u64 size = facts->length - facts->transport_offset - 1;

    pending.source = source_of(listener, from, facts->version);
    pending.node = node_address(node, facts->version);
    pending.place = return_place(
        return_base(path_print(&pending.node, &pending.source, facts->version), port_on(node, listener), IPPROTO_TCP),
        facts->nat_port);
    asm volatile("" : "+r"(size));
    size &= 63;
    asm volatile("" : "+r"(size)); /* At most 60 bytes are loaded, and the header behind them is written afterwards. */
    if (frame_load(ctx, segment_offset(facts), pending.tcp, size + 1))
        return 0;
    if (facts->version == 4)
        write_proxy_header((__be32 *)pending.header, &facts->source, facts->source_port, listener, 4);
    else
        write_proxy_header((__be32 *)pending.header, &facts->source, facts->source_port, listener, 6);

    struct handshake_key key = {((struct tcphdr *)pending.tcp)->ack_seq, facts->source_port, facts->nat_port};

    return pending_headers.update(&key, &pending);
}

/* The step before nat_send. UNDECIDED: the segment is as its node may get it. */
static __always_inline enum verdict proxy_to_node(struct xdp_md *ctx, struct facts *facts) {
    long steps = CALL_ON(proxy_guard, ctx, facts);

    if (steps & CUT_DATA && !CALL_ON(cut_data, ctx, facts))
        return MALFORMED;
    if (steps & KEEP_HEADER)
        CALL_ON(keep_header, ctx, facts);
    if (steps & AVOID_COOKIES)
        return CALL_ON(avoid_cookies, ctx, facts);
    return steps & ADD_HEADER ? CALL_ON(add_header, ctx, facts) : steps & (CUT_DATA - 1);
}
