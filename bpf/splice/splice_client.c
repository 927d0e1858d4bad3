// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file handles the client's side of a spliced connection (splice.h), on the public side (XDP). splice_node.c has
 * the node's side. A connection goes through these steps:
 *
 * 1. gale answers the SYN with a cookie, and keeps nothing (splice_cookies.c).
 * 2. An ACK with a valid cookie gets an entry in `hellos`, which keeps the client's first bytes (hello_store.c).
 * 3. At a dispatcher, gale acknowledges these bytes until they contain the server name, which selects the listener.
 * 4. The segment that has decided is turned into a SYN. It takes the path of any client's SYN, so it gets a member, a
 *    flow, retries and room for the PROXY header in the usual way.
 * 5. When the node answers, it gets the bytes that were kept. From then on segments are only translated
 *    (splice_numbers.c).
 *
 * The packet path has no timer, so the deciding segment is not acknowledged, and the client's retransmissions drive all
 * retries. A client that has sent no data retransmits nothing, so gale-lb prompts it with a keepalive.
 */

#define SYN_INTERVAL TICKS(0.1)   /* The client's segments repeat the node's SYN at most this often. */
#define CONNECT_TIMEOUT TICKS(10) /* The client is reset if no node has taken its connection within this time. */
#define NODE_TURNS 3              /* Each segment of the client lets gale reply to this many of the node's. */

/* Return true if the flow is spliced, and its node has not taken over yet. */
static __always_inline bool is_opening(__u8 state) {
    return state == SPLICE_SYN_SENT || state == SPLICE_OWING;
}

/* Return true if the client's segment belongs to the connection for which its flow was spliced, and is an early one. */
static __always_inline bool acknowledges_flow_cookie(const struct splice_work *work) {
    return work->state != NOT_SPLICED && work->segment.ack == work->cookie;
}

/* Return the step for a segment that has nothing to do with a handshake of gale's. */
static __always_inline enum step ordinary_step(const struct splice_work *work) {
    return work->state == NOT_SPLICED ? GO_ON : work->state == SPLICE_OPEN ? RENUMBER : decided(SPLICE_AWAITED);
}

/* Return true if a sequence number lies among the client's first bytes, or is that of a keepalive before them. */
static __always_inline bool is_in_first_flight(const struct hello *hello, __u32 seq) {
    return seq + 1 - hello->first <= 2 * HELLO_LIMIT;
}

/* Return the window scale that the client has announced, plus one, or 0. */
static __always_inline __u8 client_scale_of(const struct opening *opening) {
    return (opening->cookie - 1) & COOKIE_SCALE;
}

/* Describe an ACK for the client. */
static __always_inline void plan_client_ack(struct own_segment *own, const struct hello *hello) {
    const struct opening *opening = &hello->opening;
    __u32 is_scaled = is_less(0, client_scale_of(opening));

    *own = (struct own_segment){.seq = opening->cookie, .ack = hello->first + opening->acked, .flags = TCP_ACK};
    own->stamp = opening->cookie;
    own->echo = opening->client_stamp;
    own->stamped = opening->stamped;
    own->window = offered_window(hello->listener, is_scaled) >> is_scaled * OUR_SCALE;
}

/* Describe the SYN for the node. It has the client's own sequence number and options. */
static __always_inline void plan_node_syn(struct own_segment *own, const struct hello *hello, int version) {
    const struct opening *opening = &hello->opening;
    __u8 scale = client_scale_of(opening);

    *own = (struct own_segment){.seq = hello->first - 1, .stamp = opening->client_stamp, .flags = TCP_SYN};
    own->stamped = opening->stamped;
    own->window = rescaled(opening->window, scale - is_less(0, scale), 0);
    own->mss = cookie_mss(opening->cookie - 1, version);
    own->sack = (opening->cookie - 1) / COOKIE_SACK & 1;
    own->scale = scale;
}

/* Return true if the access list of the listener in the metadata allows the client. */
long is_allowed_behind_dispatcher(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    const struct listener *listener = listener_at(meta->listener);

    if (!(listener_at(work->dispatcher)->splicing & OWN_LIST) &&
        (!(listener->splicing & NAMED) || is_from_checked_guest(meta)))
        return true; /* enforce_access() has applied the dispatcher's list. */
    return allowed_by_list(&meta->source, listener, meta->version);
}

/* Decide what a SYN leads to. It may be forged, so it never ends a flow that may still be in use. */
static __always_inline enum step sort_syn(struct packet_meta *meta, const struct splice_work *work, bool is_open) {
    const struct listener *dispatcher = listener_at(work->dispatcher);

    if (!can_open_flow(meta))
        return work->state == NOT_SPLICED ? GO_ON : decided(SPLICE_AWAITED);
    if (is_open && !is_expired(work->word, IPPROTO_TCP, meta->listener, bpf_jiffies64()))
        return GO_ON; /* The node knows how to respond (flows.c). */

    bool must_answer =
        dispatcher->splicing & (READS_NAMES | COOKIES_ALWAYS) || (is_opening(work->state) && !(work->word & ENDED));
    bool answered = dispatcher->splicing && wants_cookie(work->dispatcher, must_answer);

    if (answered ? is_open : work->state != NOT_SPLICED || work->owner != work->dispatcher)
        CALL(forget_client_flow, meta);
    meta->listener = work->dispatcher;
    return answered ? ANSWER_SYN : GO_ON;
}

/* Decide what a client's segment leads to, after its flow has been described. */
enum step sort_client_segment(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return decided(MALFORMED);
    if (work->state == NOT_SPLICED && !listener_at(work->dispatcher)->splicing &&
        !listener_at(meta->listener)->splicing)
        return GO_ON;
    if (!note_segment(work, meta, FRAME(ctx), FRAME_END(ctx)))
        return decided(MALFORMED);

    bool is_open = (work->word & (ESTABLISHED | ENDED)) == ESTABLISHED && !is_opening(work->state);

    if (meta->tcp_flags & TCP_SYN)
        return sort_syn(meta, work, is_open);
    if (is_open || (work->state == SPLICE_OPEN && acknowledges_flow_cookie(work)))
        return ordinary_step(work);
    if (work->state == NOT_SPLICED && work->word & ANSWERED &&
        work->segment.ack - work->handshake_ack < NODE_FIRST_FLIGHT)
        return GO_ON; /* The client has made its handshake with the node. */
    return FIND_OPENING;
}

static __always_inline struct hello_key client_hello_key(const struct packet_meta *meta,
                                                         const struct splice_work *work) {
    return (struct hello_key){.client = meta->source, .client_port = meta->source_port, .listener = work->dispatcher};
}

/* Return true if the flow's node has taken over since the flow was described. Its entry of `hellos` is gone then. */
static __always_inline bool has_just_opened(const struct splice_work *work) {
    __u32 index = work->index;
    const volatile struct splice *splice = splices.lookup(&index);

    return splice && splice->state == SPLICE_OPEN;
}

/* Decide about a segment that has no open flow, by looking for its connection in `hellos`, and then for a cookie. */
enum step find_opening(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return decided(MALFORMED);

    struct hello_key key = client_hello_key(meta, work);
    const struct hello *hello = hello_at(work->ticket = CALL(find_hello, &key));
    const struct listener *dispatcher = listener_at(work->dispatcher);

    if (meta->tcp_flags & TCP_RST) {
        if (!hello || !is_in_first_flight(hello, work->segment.seq))
            return ordinary_step(work);
        if (!DRY_RUN)
            release_hello(work->ticket);
        return work->state == NOT_SPLICED ? decided(HELLO_KEPT) : RENUMBER;
    }
    if (!(meta->tcp_flags & TCP_ACK))
        return ordinary_step(work);

    bool has_flow = acknowledges_flow_cookie(work);

    if (hello && hello->opening.cookie == work->segment.ack && !(has_flow && work->word & ENDED))
        return is_in_first_flight(hello, work->segment.seq) ? ADVANCE_OPENING : decided(SPLICE_AWAITED);
    if (has_flow)
        return has_just_opened(work) ? RENUMBER : decided(SPLICE_FAILED);
    if (!(dispatcher->splicing & (READS_NAMES | COOKIES_ALWAYS)) &&
        !(dispatcher->splicing && accepts_cookies(dispatcher)))
        return ordinary_step(work);
    return CALL(has_cookie_tag, meta) ? CHECK_COOKIE : ordinary_step(work);
}

/* Give a connection an entry in `hellos` if its segment proves the cookie. */
enum step check_cookie(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return decided(MALFORMED);
    if (!CALL(has_cookie_proof, meta)) {
        /*
         * The last ACK of a flow that has just ended may have a tag by chance. Any other flow is probably left from an
         * earlier connection, because the SYN went to another load balancer, and must not get the segment.
         */
        bool is_last_ack = work->word & ENDED && word_age(work->word, bpf_jiffies64()) < TIMEOUT_ENDED &&
                           !work->segment.size && !(meta->tcp_flags & TCP_FIN);

        if (is_last_ack || CALL(is_killed_client_segment, meta))
            return ordinary_step(work);
        return DRY_RUN || CALL(may_be_proved_later, meta) ? decided(COOKIE_UNPROVED) : ordinary_step(work);
    }
    if (CALL(was_killed_with_cookie, meta) ||
        is_spent(segment_hash(&meta->source, meta->source_port, work->segment.seq, work->segment.ack)))
        return ordinary_step(work);
    if (DRY_RUN)
        return decided(HELLO_KEPT);

    const struct listener *dispatcher = listener_at(work->dispatcher);
    struct hello_key key = client_hello_key(meta, work);

    key.first = work->segment.seq;
    key.wants_name = dispatcher->splicing / READS_NAMES & 1;
    work->ticket = CALL(open_hello, &key);

    struct hello *hello = hello_entry(work->ticket);

    if (work->ticket == NO_TICKET || !hello)
        return decided(SPLICE_AWAITED);
    hello->opening.cookie = work->segment.ack;
    unlock_hello(hello);
    work->displaced = key.displaced;
    count_completed(dispatcher);
    return ADVANCE_OPENING;
}

/* Call note_served_client() for a segment that has proved its cookie. */
long note_spliced_client(struct call call) {
    struct xdp_md *ctx = call.ctx;
    const struct packet_meta *meta = call.values;
    const struct ethhdr *eth = FRAME(ctx);

    if (meta && (void *)(eth + 1) <= FRAME_END(ctx))
        note_served_client(listener_at(meta->listener), meta->version, eth->h_source);
    return 0;
}

/* Acknowledge the bytes of an incomplete ClientHello. A SACK block lets the client fill a gap without a timeout. */
static __always_inline enum verdict acknowledge_hello(struct splice_work *work, struct hello *hello) {
    struct byte_run run = hello_run(hello, 0);

    hello->opening.acked = hello->have;
    plan_client_ack(&work->own, hello);
    if ((hello->opening.cookie - 1) & COOKIE_SACK) {
        work->own.sack_from = hello->first + run.from;
        work->own.sack_to = hello->first + run.to;
    }
    return HELLO_ACKED;
}

/* Select the listener for a connection whose entry is locked. Return UNDECIDED once it is in the entry. */
static __always_inline enum verdict select_listener(struct packet_meta *meta) {
    struct splice_work *work = current_work();
    struct hello *hello = work ? hello_entry(work->ticket) : NULL;

    if (!meta || !work || !hello)
        return MALFORMED;

    const struct listener *dispatcher = listener_at(work->dispatcher);
    long outcome = CALL(read_hello, &work->ticket);

    if (outcome == HELLO_INCOMPLETE) {
        if (work->segment.size || work->segment.seq + 1 == hello->first + hello->opening.acked)
            return acknowledge_hello(work, hello);
        return work->displaced ? HELLO_DISPLACED : HELLO_KEPT;
    }

    __u16 number = outcome == HELLO_MATCHED             ? hello->chosen
                   : dispatcher->splicing & READS_NAMES ? dispatcher->rest
                                                        : work->dispatcher;

    if (number == NO_LISTENER)
        return UNKNOWN_NAME;
    meta->listener = number;
    if (!CALL(is_allowed_behind_dispatcher, meta))
        return NAME_DENIED;
    hello->opening.listener = number;
    return UNDECIDED;
}

/* Decide whether a segment becomes a SYN for the node. The connection's entry is locked, and has its listener. */
static __always_inline enum step plan_connect(struct packet_meta *meta, struct splice_work *work, struct hello *hello) {
    struct opening *opening = &hello->opening;
    const struct listener *listener = listener_at(opening->listener);
    __u32 now = bpf_jiffies64();

    if (!opening->first_call)
        opening->first_call = now ?: -1;
    /* The listener may have been removed since it was selected. */
    if (now - opening->first_call > CONNECT_TIMEOUT || listener->protocol != IPPROTO_TCP || listener->mode != L4 ||
        !same_destination(listener, listener_at(work->dispatcher)))
        return decided(SPLICE_FAILED);
    if (acknowledges_flow_cookie(work) && now - opening->called < SYN_INTERVAL)
        return decided(HELLO_KEPT);
    opening->called = now ?: -1;
    plan_node_syn(&work->own, hello, meta->version);
    meta->listener = opening->listener;
    meta->cookie = opening->cookie;
    return SEND_SYN;
}

/* Keep a segment's bytes and its options in a locked entry. Return false if its checksum is wrong. */
long keep_client_segment(struct call call) {
    struct packet_meta *meta = call.values;
    const struct splice_work *work = current_work();
    struct hello *hello = work ? hello_entry(work->ticket) : NULL;

    if (!meta || !work || !hello)
        return false;

    struct opening *opening = &hello->opening;
    struct hello_segment segment = {.ticket = work->ticket, .seq = work->segment.seq, .offset = segment_offset(meta)};

    segment.header = work->segment.header;
    segment.size = work->segment.size;
    segment.pseudo = csum_fold(pseudo_sum(meta, segment.header + segment.size));
    segment.fin = meta->tcp_flags & TCP_FIN;
    if (CALL_ON(keep_segment, call.ctx, &segment) == SEGMENT_DAMAGED)
        return false;
    opening->window = work->segment.window;
    opening->turns = NODE_TURNS;
    if (work->options.stamp_at && (!opening->stamped || (__s32)(work->options.stamp - opening->client_stamp) > 0)) {
        opening->client_stamp = work->options.stamp;
        opening->stamped = true;
    }
    return true;
}

/* Note that the node gets a segment which does not begin with the connection's first byte. */
static __always_inline void count_later_segment(struct opening *opening) {
    LATER_SEGMENTS(opening) += is_less(LATER_SEGMENTS(opening), 0xff);
}

/* Handle a segment of a connection that has an entry in `hellos`. */
enum step advance_opening(struct call call) {
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (DRY_RUN)
        return decided(HELLO_KEPT);
    if (!meta || !work)
        return decided(MALFORMED);

    struct hello *hello = lock_hello(work->ticket);
    enum step step = GO_ON;

    if (!hello)
        return acknowledges_flow_cookie(work) && has_just_opened(work) ? RENUMBER : decided(SPLICE_AWAITED);
    if (!CALL_ON(keep_client_segment, call.ctx, meta))
        step = decided(BAD_CHECKSUM);
    /*
     * This side stores the bytes and then reads the flag, and the private side does the opposite. The atomic operations
     * keep that order, so at least one side sends the bytes to the node.
     */
    else if (__sync_val_compare_and_swap(&hello->opening.answered, 0, 0))
        step = acknowledges_flow_cookie(work) ? RENUMBER : decided(SPLICE_FAILED);
    else if (hello->opening.listener == NO_LISTENER)
        step = decided(select_listener(meta));
    if (step == GO_ON)
        step = plan_connect(meta, work, hello);
    if (step == RENUMBER)
        count_later_segment(&hello->opening);
    unlock_hello(hello);
    return step;
}

/* Return UNDECIDED if this load balancer may accept new connections at the packet's address, or else its verdict. */
static __always_inline enum verdict admit_connection(struct xdp_md *ctx, struct packet_meta *meta) {
    __u8 flags = meta->tcp_flags;

    if (!WITH_FLOATING)
        return UNDECIDED;
    meta->tcp_flags = TCP_SYN;

    enum verdict verdict = CALL_ON(nat_admit, ctx, meta);

    meta->tcp_flags = flags;
    return verdict == OPENED ? UNDECIDED : verdict;
}

/*
 * Decide about a segment of a spliced flow before it is translated, and let the fast path take the following ones.
 * Return UNDECIDED if it may go to the node.
 *
 * A client's first bytes can open a connection at any load balancer that has missed the flow. So one that has lost its
 * address must not forward them too. The node's ACK would go elsewhere and be lost, and the client would repeat them.
 */
static __always_inline enum verdict admit_segment(struct xdp_md *ctx, struct packet_meta *meta,
                                                  struct splice_work *work) {
    bool is_early = WITH_FLOATING && listener_at(meta->listener)->floating && acknowledges_flow_cookie(work);

    if (is_early && !work->segment.size)
        return UNDECIDED; /* The fast path would not stop the first bytes. */

    enum verdict verdict = is_early ? admit_connection(ctx, meta) : UNDECIDED;

    if (!DRY_RUN && verdict == UNDECIDED)
        CALL(cache_splice, work);
    return verdict;
}

/* Describe the SYN/ACK for a SYN. An explanation can ask for the SYN that a listener's node would get instead. */
static __always_inline enum verdict answer_syn(struct xdp_md *ctx, struct packet_meta *meta) {
    if (!is_unicast(&meta->source, meta->version))
        return MALFORMED;
    if (DRY_RUN && SPLICE_CONTROL->explained != NO_LISTENER) {
        meta->listener = SPLICE_CONTROL->explained;
        meta->cookie = 1;
        return CALL(is_allowed_behind_dispatcher, meta) ? UNDECIDED : NAME_DENIED;
    }
    CALL_ON(read_client_options, ctx, meta);
    CALL(plan_cookie, meta);
    return COOKIE_SENT;
}

/*
 * Return true if the planned SYN/ACK has the cookie of the client's ended flow. That happens to one in 65,536 SYNs that
 * reuse a port within an epoch. The flow must go, or the new connection's segments would count as late copies of its
 * own.
 */
static __always_inline bool repeats_ended_cookie(const struct splice_work *work) {
    return work->state != NOT_SPLICED && work->word & ENDED && work->own.seq + 1 == work->cookie;
}

/* These verdicts end a connection with a reset to its client. */
#define RESETTING_VERDICTS (ONLY(UNKNOWN_NAME) | ONLY(NAME_DENIED) | ONLY(SPLICE_FAILED))

/* Forget a connection, and describe a reset for its client. */
long plan_client_reset(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    const struct hello *hello = hello_at(work->ticket);

    if (!DRY_RUN && hello && hello->opening.cookie == work->segment.ack)
        release_hello(work->ticket);
    if (acknowledges_flow_cookie(work))
        CALL(forget_client_flow, meta);
    work->own = (struct own_segment){.seq = work->segment.ack, .flags = TCP_RST};
    return 0;
}

/* Replace the packet by the reply that a verdict stands for. Return that verdict on success. */
static __always_inline enum verdict reply_to_client(struct xdp_md *ctx, struct packet_meta *meta,
                                                    const struct splice_work *work, enum verdict verdict) {
    if (is_among(verdict, RESETTING_VERDICTS))
        CALL(plan_client_reset, meta);
    else if (verdict == COOKIE_SENT && repeats_ended_cookie(work))
        CALL(forget_client_flow, meta);
    CALL_ON(note_client_macs, ctx, meta);
    CALL_ON(turn_to_client, ctx, meta);
    return CALL_ON(replace_frame, ctx, meta) ? verdict : NO_HEADROOM;
}

/* Replace the packet by the SYN that has been planned for the node. Return UNDECIDED on success. */
static __always_inline enum verdict turn_into_syn(struct xdp_md *ctx, struct packet_meta *meta,
                                                  const struct splice_work *work) {
    if (!acknowledges_flow_cookie(work))
        CALL(forget_client_flow, meta);
    CALL_ON(note_client_macs, ctx, meta);
    return CALL_ON(replace_frame, ctx, meta) ? UNDECIDED : NO_HEADROOM;
}

/*
 * Find the flow of a client's packet, and set `meta->listener` to its listener. Return false if that listener's access
 * list refuses the client.
 */
static __always_inline bool find_client_flow(struct packet_meta *meta, struct splice_work *work) {
    __builtin_memset(work, 0, __builtin_offsetof(struct splice_work, macs));
    work->dispatcher = CALL(find_listener, meta);
    if (!CALL(describe_client_flow, meta)) {
        __u16 named = named_listener_of(meta, work->dispatcher, false);

        if (named == NO_LISTENER)
            return true;
        meta->listener = named;
        CALL(describe_client_flow, meta);
    }
    /* The flow may be that of an earlier connection, and the next one may be for another name. */
    return !work->word || work->word & ENDED || CALL(is_allowed_behind_dispatcher, meta);
}

/*
 * Run the steps of splicing for a client's TCP packet. If the result is UNDECIDED, the ordinary steps go on with the
 * packet as it is now, and with the listener that is in the metadata.
 */
enum verdict splice_from_client(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct splice_work *work = current_work();

    if (!meta || !work)
        return MALFORMED;
    if (!find_client_flow(meta, work))
        return DENIED;
    if (is_error_packet(meta))
        return work->state == NOT_SPLICED ? UNDECIDED : CALL_ON(renumber_quoted, ctx, meta);
    if (meta->fragment == NON_FIRST_FRAGMENT)
        return UNDECIDED;

    enum step step = CALL_ON(sort_client_segment, ctx, meta);

    if (step == FIND_OPENING)
        step = CALL(find_opening, meta);
    if (step == ANSWER_SYN || step == CHECK_COOKIE) {
        enum verdict refusal = admit_connection(ctx, meta);

        if (refusal != UNDECIDED)
            return refusal;
        step = step == ANSWER_SYN ? decided(answer_syn(ctx, meta)) : CALL(check_cookie, meta);
        if (WITH_FLOATING && step == ADVANCE_OPENING)
            CALL_ON(note_spliced_client, ctx, meta);
    }
    if (step == ADVANCE_OPENING) {
        CALL_ON(read_client_options, ctx, meta);
        step = CALL_ON(advance_opening, ctx, meta);
    }
    if (step == RENUMBER) {
        enum verdict refusal = admit_segment(ctx, meta, work);

        return refusal == UNDECIDED ? CALL_ON(renumber_for_node, ctx, meta) : refusal;
    }
    if (step == SEND_SYN)
        return turn_into_syn(ctx, meta, work);

    enum verdict verdict = verdict_of(step);

    return is_among(verdict, REPLIED) ? reply_to_client(ctx, meta, work, verdict) : verdict;
}
