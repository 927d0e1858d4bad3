// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file copies packets for `gale-ctl capture`, and samples them for `gale-ctl client top`.
 *
 * While a tap is on, each program calls an arrival function before it handles a packet, and a departure function
 * afterwards. In between, the packet takes its usual path, and count() notes its verdict. A packet gets a record where
 * it gets its verdict, so it has only one, however many programs it passes. Each tap has a ring for its records.
 *
 * The taps are on until the time `tap_until`, which gale-lb keeps moving ahead. They also have a budget that only
 * gale-lb refills. Beyond it, a capture counts the packets that it misses, and sampling lowers each packet's chance.
 * A sample records the chance that it had, so the weighted sum is unbiased even if the traffic comes in bursts.
 */
#ifndef WITH_EXPLAIN

/* These are the verdicts of the packets that pass between a client and a node. */
#define SAMPLED                                                                                                        \
    (ONLY(FORWARDED) | ONLY(RETURNED) | ONLY(OPENED) | ONLY(BRIDGED) | ONLY(TUNNELLED) | ONLY(STAYED) |                \
     ONLY(PROXY_SENT))
#define IS_CAPTURING (GLOBALS->taps_in_use & ((1 << CAPTURING_TAPS) - 1))

/* The programs of the two sides define these. */
enum verdict parse_public(struct call call);
enum verdict parse_public_error(struct call call);
enum verdict parse_private(struct call call);
enum verdict parse_private_error(struct call call);
static __always_inline void pull_only_headers(struct __sk_buff *skb);

/* Return this CPU's work space, or NULL. */
static __always_inline struct tap_work *current_tap_work(void) {
    struct scratch *scratch = this_scratch();

    if (!scratch)
        return NULL;
    asm volatile("" : "+r"(scratch)); /* LLVM would add the offset before the test, which older verifiers refuse. */
    return &scratch->tap_work;
}

/* Draw lots for a packet whose chance was halved this often, and return true if it loses. */
static __always_inline bool is_left_out(__u8 halvings) {
    return halvings && bpf_get_prandom_u32() & ((1U << halvings) - 1);
}

/* Start the record of a frame, and parse its link layer. Return NULL if the taps have expired or leave it out. */
static __always_inline struct tap_work *begin_record(void *frame, void *end, __u32 length) {
    struct tap_work *work = current_tap_work();
    __u32 now = bpf_jiffies64();

    if ((__s32)(GLOBALS->tap_until - now) < 0)
        GLOBALS->tap_until = 0;
    if (!work || !GLOBALS->tap_until)
        return NULL;
    work->arrivals = work->tick == now ? work->arrivals + 1 : 0;
    work->tick = now;
    work->halvings = IS_CAPTURING ? 0 : work->arrivals < 6 * HALVING_ARRIVALS ? work->arrivals / HALVING_ARRIVALS : 6;
    if (is_left_out(work->halvings))
        return NULL;

    struct packet packet = {.data = frame, .end = end};
    int protocol = parse_frame(&packet);

    work->has_arrived = true;
    work->record.sample = (struct tap_sample){.before_length = length, .verdict = UNDECIDED};
    work->meta = (struct packet_meta){.tags = packet.tags};
    work->meta.version = protocol == bpf_htons(ETH_P_IP) ? 4 : protocol == bpf_htons(ETH_P_IPV6) ? 6 : 0;
    return work;
}

/* Find the client and the listener of the packet that has arrived. `parsed` is the result of parsing it. */
long identify_tapped(enum verdict *parsed) {
    struct tap_work *work = current_tap_work();
    struct reply_flow reply;

    if (!work || !parsed)
        return 0;

    struct packet_meta *meta = &work->meta;
    struct tap_sample *sample = &work->record.sample;

    sample->client = meta->source;
    sample->length = meta->length;
    if (*parsed != MALFORMED && meta->fragment != NON_FIRST_FRAGMENT)
        sample->headers = ip_offset(meta) + meta->transport_offset;
    if (*parsed != UNDECIDED && (*parsed != LATER_FRAGMENT || CALL(recall_ports, meta) != UNDECIDED))
        return 0;
    if (!find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                         meta->flow_protocol, meta->version, &reply))
        return meta->listener = CALL(find_listener, meta);
    sample->is_reply = true;
    sample->client = reply.client;
    return meta->listener = reply.listener;
}

/* Remember a frame that arrives in XDP. */
long tap_arrival_xdp(struct xdp_md *ctx) {
    __u32 length = FRAME_END(ctx) - FRAME(ctx);
    struct tap_work *work = begin_record(FRAME(ctx), FRAME_END(ctx), length);

    if (!work)
        return 0;
    if (IS_CAPTURING)
        frame_load(ctx, 0, work->record.before, bounded_size(length, TAP_FRAME));

    enum verdict parsed = work->meta.version ? CALL_ON(parse_public, ctx, &work->meta) : MALFORMED;

    if (parsed == OTHER_PROTOCOL)
        parsed = CALL_ON(parse_public_error, ctx, &work->meta);
    return CALL(identify_tapped, &parsed);
}

/* Remember a frame that arrives in TC. It must have an Ethernet header by now. */
long tap_arrival_tc(struct __sk_buff *skb) {
    pull_only_headers(skb);

    struct tap_work *work = begin_record(FRAME(skb), FRAME_END(skb), skb->len);

    if (!work)
        return 0;
    if (IS_CAPTURING)
        bpf_skb_load_bytes(skb, 0, work->record.before, bounded_size(skb->len, TAP_FRAME));

    enum verdict parsed = work->meta.version ? CALL_ON(parse_private, skb, &work->meta) : MALFORMED;

    if (parsed == OTHER_PROTOCOL)
        parsed = CALL_ON(parse_private_error, skb, &work->meta);
    return CALL(identify_tapped, &parsed);
}

/*
 * Return true if a tap's filter accepts a packet. A tap that names neither a client nor a verdict leaves out the
 * machine's own traffic, which includes the capture itself.
 */
static __always_inline bool tap_accepts(const struct tap *tap, const struct tap_work *work) {
    const struct tap_sample *sample = &work->record.sample;

    if ((sample->client.halves[0] & tap->mask.halves[0]) != tap->client.halves[0] ||
        (sample->client.halves[1] & tap->mask.halves[1]) != tap->client.halves[1] ||
        (tap->verdict != TAP_ANY && tap->verdict != sample->verdict))
        return false;
    if (tap->service == TAP_ANY)
        return sample->service != TAP_NO_SERVICE || tap->verdict != TAP_ANY || tap->mask.halves[0];
    return tap->service == sample->service || (work->is_unnamed && tap->named_port == work->meta.destination_port);
}

/* Write the current packet into the ring of the tap with this number, if the tap selects it. */
long offer_to_tap(__u32 *number) {
    struct tap_work *work = current_tap_work();

    if (!work || !number)
        return 0;

    __u64 index = *number & (TAPS - 1);
    struct tap *tap = (struct tap *)GLOBALS->taps + index;
    struct tap_sample *sample = &work->record.sample;
    bool captures = index < CAPTURING_TAPS;

    if (!tap_accepts(tap, work) || (!captures && !is_among(sample->verdict, SAMPLED)))
        return 0;

    __u64 kind = unknown_to_verifier(!captures && sample->opens) & 1;
    __s64 debt = tap->taken[kind] - tap->allowed[kind];

    if (captures && debt >= 0)
        return fetch_and_increment(&tap->missed);
    sample->halvings = debt < 0 ? 0 : debt < 31 * HALVING_SAMPLES ? (__u64)debt / HALVING_SAMPLES : 31;
    if (is_left_out(sample->halvings))
        return 0;
    sample->halvings += work->halvings;
    fetch_and_increment(&tap->taken[kind]);
    sample->time = bpf_ktime_get_boot_ns() + GLOBALS->clock_offset;

    __u64 sequence = fetch_and_increment(&tap->written);

    if (captures) {
        __u8 *ring = GLOBALS->tap_rings + index % CAPTURING_TAPS * CAPTURE_RING;
        struct tap_record *slot = (struct tap_record *)ring + (sequence & (CAPTURE_RING / sizeof(*slot) - 1));

        *slot = work->record;
        write_word(&slot->sample.sequence, sequence + 1);
    } else {
        __u8 *ring = GLOBALS->tap_rings + CAPTURING_TAPS * CAPTURE_RING + index % CAPTURING_TAPS * SAMPLE_RING;
        struct tap_sample *slot = (struct tap_sample *)ring + (sequence & (SAMPLE_RING / sizeof(*slot) - 1));

        *slot = *sample;
        write_word(&slot->sequence, sequence + 1);
    }
    return 0;
}

/* Complete the current packet's record, and offer it to each tap. Only now does a new flow's server name show. */
static __always_inline long offer_to_taps(struct tap_work *work) {
    struct packet_meta *meta = &work->meta;
    struct tap_sample *sample = &work->record.sample;

    work->is_unnamed = false;
    if (SPLICING && !sample->is_reply && listener_at(meta->listener)->splicing & READS_NAMES) {
        __u16 named = named_listener_of(meta, meta->listener, false);

        work->is_unnamed = !named && !is_among(sample->verdict, REDIRECTED);
        meta->listener = named ?: meta->listener;
    }

    const struct listener *listener = listener_at(meta->listener);

    sample->service = meta->listener == NO_LISTENER ? TAP_NO_SERVICE : listener->service;
    sample->opens =
        sample->verdict == OPENED || (listener->mode != L4 && meta->protocol == IPPROTO_TCP && can_open_flow(meta));
#pragma unroll
    for (__u32 tap = 0; tap < TAPS; tap++)
        if (GLOBALS->taps_in_use >> tap & 1)
            CALL(offer_to_tap, &(__u32){tap});
    return 0;
}

/* Return the work space if the current packet has got its verdict in this program, and otherwise NULL. */
static __always_inline struct tap_work *end_record(void) {
    struct tap_work *work = current_tap_work();

    if (!work || !work->has_arrived)
        return NULL;
    work->has_arrived = false;
    return work->record.sample.verdict == UNDECIDED ? NULL : work;
}

/* Return true if a capture needs the frame that gale sends for the current packet. */
static __always_inline bool captures_departure(const struct tap_work *work) {
    __u8 verdict = work->record.sample.verdict;

    return IS_CAPTURING && (verdict == TAP_RESET || is_among(verdict, REDIRECTED | REPLIED));
}

/* Record a frame that leaves XDP. */
long tap_departure_xdp(struct xdp_md *ctx) {
    struct tap_work *work = end_record();
    __u32 length = FRAME_END(ctx) - FRAME(ctx);

    if (!work)
        return 0;
    if (captures_departure(work) && !frame_load(ctx, 0, work->record.after, bounded_size(length, TAP_FRAME)))
        work->record.sample.after_length = length;
    return offer_to_taps(work);
}

/* Record a frame that leaves TC. */
long tap_departure_tc(struct __sk_buff *skb) {
    struct tap_work *work = end_record();

    if (!work)
        return 0;
    if (captures_departure(work) && !bpf_skb_load_bytes(skb, 0, work->record.after, bounded_size(skb->len, TAP_FRAME)))
        work->record.sample.after_length = skb->len;
    return offer_to_taps(work);
}

/* Note the verdict of a service's packet that the public fast path has ended. That path spends no time on it. */
static __always_inline void note_fast_verdict(long action) {
    struct tap_work *work = current_tap_work();

    if (!work || work->record.sample.verdict != UNDECIDED)
        return;

    __u8 mode = listener_at(work->meta.listener)->mode;

    work->record.sample.verdict = action == XDP_DROP ? NO_ROOM
                                  : mode == L2       ? BRIDGED
                                  : mode == L3       ? TUNNELLED
                                                     : FORWARDED;
}

/* Record a frame that leaves XDP with this action, if a tap is on. Return the action. */
static __always_inline int leave_xdp(struct xdp_md *ctx, int action) {
    if (IS_TAPPED)
        CALL_CTX(tap_departure_xdp, ctx);
    return action;
}

/* This is leave_xdp() for TC. */
static __always_inline int leave_tc(struct __sk_buff *skb, int action) {
    if (IS_TAPPED)
        CALL_CTX(tap_departure_tc, skb);
    return action;
}

/* Remember a frame that arrives in TC, if a tap is on. */
static __always_inline void enter_tc(struct __sk_buff *skb) {
    if (IS_TAPPED)
        CALL_CTX(tap_arrival_tc, skb);
}
#endif
