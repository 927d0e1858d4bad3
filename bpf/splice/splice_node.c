// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file handles the node's side of a spliced connection until the node has taken over, on the private side (TC).
 * splice_client.c has the overview.
 *
 * Towards the node, gale is the client. It completes the handshake, and sends the PROXY header and the bytes that it
 * has kept. XDP can send only one packet for each that it receives, while TC can send copies, so the node's own
 * segments fetch these bytes. The client never repeats what gale has acknowledged, so gale repeats it until the node
 * has acknowledged it too. Until then, no segment of the node reaches the client.
 */

#define REPLAY_PIECE_MIN 256 /* A segment may have this much data whatever the node's MSS, so a PROXY header fits. */
#define REPLAY_SEGMENTS_MAX (HELLO_LIMIT / REPLAY_PIECE_MIN + HELLO_RUNS + 2)
#define DEFAULT_MSS 536

/*
 * Handle a SYN/ACK with a new sequence number on an open flow. Either it is a late answer to a repeated SYN, or the
 * node has lost the connection and answers the client's next one. Deleting the flow lets that client's next SYN start
 * anew.
 */
static __always_inline enum verdict sort_unexpected_synack(const struct reply_flow *reply,
                                                           const struct splice_work *work) {
    const struct sequences *known = sequences_of(reply->path);

    if (!known || known->awaited - work->segment.ack >= CLIENT_FLIGHT)
        abandon(reply->path, reply->word);
    return SPLICE_AWAITED;
}

/* Describe the flow of a node's packet in the scratch space. Return GO_ON if the packet only needs translation. */
enum step sort_node_packet(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();
    struct reply_flow reply;

    if (!meta || !work || meta->flow_protocol != IPPROTO_TCP || !find_tcp_reply_flow(meta, &reply) ||
        !(reply.word & SPLICED))
        return GO_ON;
    note_flow(work, reply.path, reply.index, reply.word);
    work->owner = reply.listener;
    if (work->state == NOT_SPLICED || (work->state == SPLICE_OPEN && !(meta->tcp_flags & TCP_SYN)))
        return GO_ON;
    if (is_error_packet(meta)) {
        const struct icmp_header *icmp = FRAME(skb) + segment_offset(meta);

        if (work->state != SPLICE_SYN_SENT)
            return GO_ON;
        return (void *)(icmp + 1) <= FRAME_END(skb) && is_unreachable(icmp, meta->version) && !DRY_RUN
                   ? FIND_CLIENT
                   : decided(SPLICE_AWAITED);
    }
    if (meta->fragment != UNFRAGMENTED || !note_segment(work, meta, FRAME(skb), FRAME_END(skb)))
        return decided(SPLICE_AWAITED);
    if (work->state == SPLICE_OPEN) /* The client answers a repeated SYN/ACK with the ACK that the node is missing. */
        return work->segment.seq + 1 == work->handshake_ack ? GO_ON : decided(sort_unexpected_synack(&reply, work));
    return DRY_RUN ? decided(HELLO_KEPT) : FIND_CLIENT;
}

#ifndef WITH_EXPLAIN
/* Return the return path of the flow that is described in the scratch space. */
static __always_inline struct return_path *described_path(const struct splice_work *work) {
    __u32 index = work->index;

    return returns.lookup(&index);
}

/* Return its struct splice. */
static __always_inline struct splice *described_splice(const struct splice_work *work) {
    __u32 index = work->index;

    return splices.lookup(&index);
}

/* Return the listener in the hash chain that has a listener's address and port. */
long find_dispatcher(__u32 *number) {
    if (!number)
        return NO_LISTENER;

    const struct listener *listener = listener_at(*number);
    struct packet_meta meta = {.destination_port = listener->port, .flow_protocol = IPPROTO_TCP};

    meta.destination = listener->address;
    return CALL(find_listener, &meta);
}

/* Find the flow's entry in `hellos`, and build its PROXY header if it has one. */
long find_node_opening(struct packet_meta *meta) {
    struct splice_work *work = current_work();
    const struct return_path *path = work ? described_path(work) : NULL;

    if (!meta || !work || !path)
        return 0;

    __u32 owner = work->owner;
    struct hello_key key = {.client = path->client, .client_port = path->client_port};

    key.listener = CALL(find_dispatcher, &owner);
    work->ticket = CALL(find_hello, &key);
    work->replay = (struct replay){};
    if (uses_proxy_protocol(listener_at(work->owner)))
        work->replay.header_size = prepare_header(&key.client, key.client_port, work->owner, meta->version);
    return 0;
}

/* Leave the connection to its two ends. The state changes first, so that nobody misses the entry of `hellos`. */
static __always_inline void finish_opening(const struct splice_work *work, struct splice *splice, struct hello *hello) {
    *(volatile __u8 *)&splice->state = SPLICE_OPEN;
    hello->opening.called = 0; /* If the entry is locked and stays, gale-lb must not take its node for overdue. */
    release_hello(work->ticket);
}

/* Return `step` if gale may reply to another of the node's segments. The limit prevents endless exchanges. */
static __always_inline enum step take_node_turn(struct opening *opening, enum step step) {
    __u8 turns = opening->turns;

    if (!turns)
        return decided(SPLICE_AWAITED);
    opening->turns = turns - 1;
    return step;
}

/*
 * Decide about a reset without ACK. A node that has closed the connection answers every segment with one. A node that
 * uses SYN cookies and has missed the first segment answers only the later ones, and needs the first one again. The
 * resets look alike, so the connection has failed once there are more of them than later segments.
 */
static __always_inline enum step sort_bare_reset(struct opening *opening) {
    __u8 later = LATER_SEGMENTS(opening);

    if (!later || ticks_since(opening->first_call, bpf_jiffies64()) > CONNECT_TIMEOUT)
        return RESET_CLIENT;
    LATER_SEGMENTS(opening) = later - 1;
    return take_node_turn(opening, REPLAY_HELLO);
}

/* Decide about a segment from a node that has accepted the connection. `start` is where the PROXY header begins. */
static __always_inline enum step sort_while_owing(const struct packet_meta *meta, struct splice_work *work,
                                                  struct splice *splice, struct hello *hello, __u32 start) {
    struct opening *opening = &hello->opening;
    const struct arrived_segment *segment = &work->segment;

    if (meta->tcp_flags & TCP_SYN)
        return segment->seq + 1 == work->handshake_ack ? REPLAY_HELLO : decided(SPLICE_AWAITED);
    if (meta->tcp_flags & TCP_RST) {
        if (!is_near(segment->seq, work->handshake_ack))
            return decided(SPLICE_AWAITED);
        return meta->tcp_flags & TCP_ACK ? RESET_CLIENT : sort_bare_reset(opening);
    }
    if (!(meta->tcp_flags & TCP_ACK))
        return decided(SPLICE_AWAITED);
    if (segment->ack - hello->first - opening->acked < CLIENT_FLIGHT) {
        finish_opening(work, splice, hello);
        return GO_ON;
    }
    if (segment->ack != opening->node_awaits) {
        opening->node_awaits = segment->ack;
        return segment->size ? decided(SPLICE_AWAITED) : decided(HELLO_KEPT);
    }
    if (segment->ack - hello->first < opening->acked)
        work->replay.from = segment->ack - start;
    return take_node_turn(opening, REPLAY_HELLO);
}

/*
 * Return true if a node's answer to gale's SYN acknowledges the client's first bytes. Another load balancer has then
 * sent them, and its message was lost. Replacing that connection would repeat the request.
 */
static __always_inline bool has_got_first_bytes(const struct packet_meta *meta, const struct splice_work *work,
                                                const struct hello *hello) {
    return WITH_FLOATING && listener_at(work->owner)->floating && !(meta->tcp_flags & TCP_SYN) &&
           work->segment.ack - hello->first - 1 < RESET_WINDOW;
}

/* Decide about a node's packet after find_node_opening(). */
enum step sort_opening_reply(struct packet_meta *meta) {
    struct splice_work *work = current_work();
    struct splice *splice = work ? described_splice(work) : NULL;

    if (!meta || !work || !splice)
        return decided(SPLICE_AWAITED);
    if (work->word & ENDED)
        return (meta->tcp_flags & (TCP_ACK | TCP_RST)) == TCP_ACK ? DISMISS_NODE : decided(SPLICE_AWAITED);

    struct hello *hello = hello_at(work->ticket);

    if (!hello || hello->opening.cookie != work->cookie) {
        work->ticket = NO_TICKET;
        return has_just_opened(work) ? GO_ON : RESET_CLIENT;
    }
    if (is_error_packet(meta))
        return RETRY_ELSEWHERE;

    __u32 start = hello->first - work->replay.header_size;

    if (work->state == SPLICE_OWING)
        return sort_while_owing(meta, work, splice, hello, start);
    if (!(meta->tcp_flags & TCP_ACK))
        return decided(SPLICE_AWAITED);
    if (meta->tcp_flags & TCP_RST)
        return work->segment.ack == start ? RETRY_ELSEWHERE : decided(SPLICE_AWAITED);
    if (meta->tcp_flags & TCP_SYN && work->segment.ack == start)
        return JOIN_NODE;
    if (has_got_first_bytes(meta, work, hello))
        return RESET_CLIENT;
    return take_node_turn(&hello->opening, RESEND_SYN);
}

/* Work out the translation from the node's SYN/ACK, and note that the cookie is spent. */
long learn_splice(struct call call) {
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    const struct tcp_options *options = &work->options;

    read_node_options(call.ctx, &work->options, segment_offset(meta), work->segment.header);

    struct splice *splice = described_splice(work);
    struct hello *hello = hello_at(work->ticket);

    if (!splice || !hello)
        return false;

    __u32 client_scale = client_scale_of(&hello->opening), mss = options->mss ?: DEFAULT_MSS;

    work->handshake_ack = work->segment.seq + 1;
    splice->seq_delta = work->handshake_ack - work->cookie;
    splice->stamp_delta = options->stamp_at ? options->stamp - work->cookie : 0;
    if (client_scale) {
        splice->our_scale = OUR_SCALE;
        splice->node_scale = options->scale ? options->scale - 1 : 0;
        splice->client_scale = options->scale ? 0 : client_scale - 1;
    }
    hello->opening.node_awaits = work->segment.ack;
    hello->opening.node_mss = mss;
    spend_cookie(segment_hash(&hello->client, hello->client_port, hello->first, work->cookie));
    return true;
}

/*
 * Record that the node has accepted the connection. The cookie has proved that the client receives gale's packets, so
 * the flow is established, unless the node has yet to acknowledge a PROXY header.
 */
long join_node(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    struct return_path *path = described_path(work);
    struct splice *splice = described_splice(work);
    struct hello *hello = hello_at(work->ticket);

    if (!path || !splice || !hello)
        return false;

    struct sequences *tcp_state = sequences_of(path);
    const struct listener *listener = listener_at(work->owner);
    struct handshake_counts *counts = handshake_counts_of(listener, IPPROTO_TCP, meta->version);

    if (tcp_state)
        *tcp_state = (struct sequences){work->segment.ack, work->handshake_ack};
    if (counts) {
        counts->answered++;
        COUNT_MEMBER(listener, IPPROTO_TCP, meta->version, path->number, MEMBER_COUNTER(answered));
    }
    HANDSHAKE_ACK(path) = bpf_htonl(work->handshake_ack);
    *(volatile __u8 *)&splice->state = SPLICE_OWING;

    __u64 flags = work->replay.header_size ? ANSWERED : ANSWERED | ESTABLISHED;

    work->word = update_word(&path->word, work->word, flags, bpf_jiffies64(), 0);
    __sync_val_compare_and_swap(&hello->opening.answered, 0, 1); /* advance_opening() explains the order. */
    if (hello->fin)
        __sync_val_compare_and_swap(&path->word, work->word, work->word | CLIENT_FIN);
    if (work->word & ESTABLISHED)
        CALL(establish_flow, path);
    return true;
}

/* Start the record of a connection that its node has just accepted. The bytes that were kept count towards it. */
long log_spliced(struct packet_meta *meta) {
    const struct splice_work *work = current_work();
    const struct return_path *path = work ? described_path(work) : NULL;
    const struct hello *hello = work ? hello_at(work->ticket) : NULL;

    if (!path || !hello || !(listener_at(path->listener)->options & LOGGED))
        return 0;

    struct log_step step = {.word = work->word, .handshake_ack = HANDSHAKE_ACK(path), .direction = IN, .opens = true};

    step.key = (struct logged_key){path->client, path->client_port, path->listener};
    step.sequence = hello->first;
    step.acknowledged = work->handshake_ack;
    step.size = hello->have;
    step.closing = hello->fin * CLOSING_FIN;
    step.node = path->number;
    step.source_port = path->source_port;
    step.source = FLOW_SOURCE(path);
    log_packet(&step, false);
    return 0;
}

/* Send a copy of the packet to the node if it holds a segment, so that the next one can replace it. */
static __always_inline void flush_to_node(struct __sk_buff *skb, struct replay *replay) {
    if (replay->ready)
        bpf_clone_redirect(skb, skb->ifindex, 0);
    replay->ready = false;
}

/* Describe the next segment of the range that is being replayed. */
long plan_replayed_segment(struct splice_work *work) {
    const struct hello *hello = work ? hello_at(work->ticket) : NULL;
    const struct splice *splice = work ? described_splice(work) : NULL;

    if (!work || !hello || !splice)
        return false;

    const struct opening *opening = &hello->opening;
    const struct replay *replay = &work->replay;
    struct own_segment *own = &work->own;
    __u32 size = replay->to - replay->from, most = opening->node_mss, options = opening->stamped * STAMPS_SIZE;

    /* Use all of a small MSS. If the client's segments are larger than these, Linux can overrun its own buffer. */
    most = most < REPLAY_PIECE_MIN + options ? REPLAY_PIECE_MIN : most - options;
    if (most > OWN_DATA_MAX)
        most = OWN_DATA_MAX;
    *own = (struct own_segment){.seq = hello->first - replay->header_size + replay->from, .ack = work->handshake_ack};
    own->size = size < most ? size : most;
    own->flags = TCP_ACK | (size > most ? 0 : is_less(0, size) * TCP_PSH | replay->fin * TCP_FIN);
    own->window = rescaled(opening->window, splice->client_scale, 0);
    own->stamp = opening->client_stamp;
    own->echo = work->cookie + splice->stamp_delta;
    own->stamped = opening->stamped;
    return true;
}

/* Put the next segment of that range into the packet. Return false on failure. */
long write_replayed_segment(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct splice_work *work = current_work();
    struct proxy_header *header = current_header();

    if (!call.values || !work || !header || !CALL(plan_replayed_segment, work))
        return false;

    struct packet_meta *meta = call.values;
    __u32 at = CALL_ON(start_own_segment, skb, meta), size = work->own.size;
    __u32 offset = work->replay.from - work->replay.header_size;
    struct hello *hello = hello_entry(work->ticket);

    if (!at || !hello)
        return false;
    if (work->replay.from < work->replay.header_size) {
        if (bpf_skb_store_bytes(skb, at, header->pending.header, size_of_header(header), 0))
            return false;
        at += work->replay.header_size;
        size -= work->replay.header_size;
        offset = 0;
    }
    if (size && bpf_skb_store_bytes(skb, at, hello->bytes + offset % HELLO_LIMIT, bounded_size(size, HELLO_PIECE), 0))
        return false;
    /* If the entry has gone to another connection meanwhile, these may be that client's bytes. */
    return hello_at(work->ticket) && CALL_ON(finish_own_segment, skb, meta);
}

/* Send the previous segment, and prepare the next. Return true if yet another one follows. */
long replay_segment(struct call call) {
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    struct replay *replay = &work->replay;

    flush_to_node(call.ctx, replay);
    if (!CALL_ON(write_replayed_segment, call.ctx, meta))
        return false;
    replay->ready = true;

    const struct return_path *path = described_path(work);
    struct hello *hello = hello_at(work->ticket);

    if (!path || !hello)
        return false;
    if (replay->from)
        count_later_segment(&hello->opening);
    replay->from += work->own.size;
    count_traffic(listener_at(work->owner)->service, path->number, IN, meta->length, false);
    if (replay->from < replay->to)
        return true;
    if (replay->run >= HELLO_RUNS)
        return false;

    struct byte_run run = hello_run(hello, replay->run++ % HELLO_RUNS);

    replay->from = replay->header_size + run.from;
    replay->to = replay->header_size + run.to;
    replay->fin = false;
    return run.to != 0 && hello_at(work->ticket);
}

/* Send the node the PROXY header and the kept bytes, or a bare ACK if there are none. Return the packet's verdict. */
enum verdict replay_hello(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();
    struct hello *hello = work ? hello_at(work->ticket) : NULL;
    struct splice *splice = work ? described_splice(work) : NULL;

    if (!meta || !work || !hello || !splice)
        return SPLICE_AWAITED;

    struct replay *replay = &work->replay;

    replay->fin = *(volatile __u8 *)&hello->fin; /* Once that is set, `have` no longer grows. */
    replay->to = replay->header_size + *(volatile __u16 *)&hello->have;
    if (replay->from > replay->to)
        return SPLICE_AWAITED;

    __u32 awaited = replay->to + replay->fin + hello_run(hello, 0).to;

    CALL_ON(turn_to_node, skb, meta);
    for (int i = 0; i < REPLAY_SEGMENTS_MAX && CALL_ON(replay_segment, skb, meta); i++)
        ;
    if (!replay->ready)
        return SPLICE_AWAITED;
    if (!awaited) /* The node will not acknowledge a bare ACK. */
        finish_opening(work, splice, hello);
    bpf_redirect(skb->ifindex, 0);
    return HELLO_SENT;
}

/*
 * Answer a node's segment with a reset, as a client without that connection would (RFC 9293, 3.10.7.3). If the client
 * is still waiting, the SYN follows again. Return the packet's verdict.
 */
enum verdict reset_node(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return SPLICE_AWAITED;
    CALL_ON(turn_to_node, skb, meta);
    work->own = (struct own_segment){.seq = work->segment.ack, .flags = TCP_RST};
    if (!replace_packet(skb, meta))
        return SPLICE_AWAITED;

    const struct hello *hello = hello_at(work->ticket);

    if (hello && !(work->word & ENDED)) {
        bpf_clone_redirect(skb, skb->ifindex, 0);
        plan_node_syn(&work->own, hello, meta->version);
        work->own.seq -= work->replay.header_size;
        if (!replace_packet(skb, meta))
            return SPLICE_AWAITED;
    }
    bpf_redirect(skb->ifindex, 0);
    return NODE_RESET;
}

/*
 * Replace a node's packet by one for the client, which nat_send_reply() can forward. If `retries` is true,
 * it is a keepalive, whose ACK will become the SYN for another member. Otherwise it is a reset. Either way, the
 * metadata describes a reset, so that the flow ends and counts as refused. Return false on failure.
 */
static __always_inline bool notify_client(struct call call, const bool retries) {
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();
    const struct splice *splice = work ? described_splice(work) : NULL;

    if (!meta || !work || !splice)
        return false;

    const struct hello *hello = hello_at(work->ticket);

    if (hello && retries) {
        plan_client_ack(&work->own, hello);
        work->own.seq--;
        work->own.size = 1; /* Linux limits the rate of its answers to keepalives without data. */
    } else {
        work->own = (struct own_segment){.seq = work->cookie + splice->seq_delta, .flags = TCP_RST};
        release_hello(work->ticket);
    }
    if (!replace_packet(call.ctx, meta))
        return false;
    meta->tcp_flags = TCP_RST;
    return true;
}

/* This is notify_client() as a global function for a connection that another member will get. */
long prompt_client(struct call call) {
    return notify_client(call, true);
}

/* This is notify_client() as a global function for a connection that has failed. */
long reset_client(struct call call) {
    return notify_client(call, false);
}

/* Carry out a step for a flow whose node has not taken over. The calls are made from here to save stack. */
static __always_inline enum verdict advance_with_node(struct __sk_buff *skb, struct packet_meta *meta) {
    CALL(find_node_opening, meta);

    enum step step = CALL(sort_opening_reply, meta);

    if (step == JOIN_NODE) {
        /* The PROXY protocol's guard has to know the SYN/ACK, although the client never sees it. */
        if (CALL_ON(proxy_track_reply, skb, meta) != UNDECIDED || !CALL_ON(learn_splice, skb, meta) ||
            !CALL(join_node, meta))
            return SPLICE_AWAITED;
        mirror_flow(skb, meta);
        CALL(log_spliced, meta);
        step = REPLAY_HELLO;
    }
    if (step == REPLAY_HELLO)
        return CALL_ON(replay_hello, skb, meta);
    if (step == RESEND_SYN || step == DISMISS_NODE)
        return CALL_ON(reset_node, skb, meta);
    if (step != RETRY_ELSEWHERE && step != RESET_CLIENT)
        return verdict_of(step);

    bool retries = step == RETRY_ELSEWHERE && is_retried(skb, meta);
    bool is_sent = (retries ? CALL_ON(prompt_client, skb, meta) : CALL_ON(reset_client, skb, meta)) &&
                   CALL_ON(nat_send_reply, skb, meta) == RETURNED;

    if (retries)
        CALL(abandon_refused, meta);
    return !is_sent ? SPLICE_AWAITED : retries ? RETRY_ASKED : SPLICE_FAILED;
}
#else
static __always_inline enum verdict advance_with_node(struct __sk_buff *skb, struct packet_meta *meta) {
    return HELLO_KEPT;
}
#endif

/* Run the steps of splicing for a node's packet. Return UNDECIDED if the ordinary steps should go on with it. */
static __always_inline enum verdict splice_from_node(struct __sk_buff *skb, struct packet_meta *meta) {
    enum step step = SPLICING ? CALL_ON(sort_node_packet, skb, meta) : GO_ON;

    return step == FIND_CLIENT ? advance_with_node(skb, meta) : verdict_of(step);
}
