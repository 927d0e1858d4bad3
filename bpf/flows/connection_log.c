// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps one record for each l4 connection of a listener with the option LOGGED. It sees the packets that
 * change a flow's state. The fast paths count the others in byte_counters.c, and the record catches up with its counter
 * whenever it is used.
 *
 * A record is created in `logged_flows` when the client completes the TCP handshake, so spoofed SYNs leave none, or
 * when a datagram opens a flow. Packets then only add their bytes and note who closes first. gale-lb regularly runs
 * gale_log over the keys of that map. It moves the records whose flows are over to `finished`, which gale-lb empties
 * (gale/dataplane/flows/records.py). A packet moves a record only if a new connection needs its key.
 *
 * Nothing here waits. If a map is full, the record is counted in `log_drops`, and the packet is forwarded as usual.
 */
#ifndef WITH_EXPLAIN

#define KEYS_PER_FRAME 128 /* One run of gale_log examines at most this many keys. */
#define SECOND_NS 1000000000ULL
/* While no other holder is known, a record stays this long after its last packet, in case the lease returns. */
#define MOVED_AFTER_NS (3 * SECOND_NS)

enum closing { CLOSING_FIN = 1, CLOSING_RST = 2 };

/* This describes one packet of a flow for log_packet(). */
struct log_step {
    struct logged_key key;
    __u64 word; /* This is the state word of the flow's return path. */
    __u32 sequence, acknowledged;
    __be32 handshake_ack;
    __u32 size; /* This is the size of the payload. */
    __u16 node;
    __be16 source_port;
    __u8 source;
    __u8 direction; /* This is an enum direction. */
    __u8 closing;   /* These are bits of enum closing. */
    __u8 opens;     /* This is 1 for the packet that establishes the connection. */
};

/* Count a connection that gets no record. */
static __always_inline void count_dropped_record(void) {
    __u32 zero = 0;
    __u64 *dropped = log_drops.lookup(&zero);

    if (dropped)
        __sync_fetch_and_add(dropped, 1);
}

/* Return true if a RST or the second FIN has been seen. */
static __always_inline bool is_closed(const struct logged_flow *logged) {
    return (logged->closing[IN] | logged->closing[OUT]) & CLOSING_RST || (logged->closing[IN] && logged->closing[OUT]);
}

/* Return the lease that a flow depends on, or NULL if it depends on none. */
static __always_inline const struct lease *lease_of_flow(const struct listener *listener, __u32 source) {
#if WITH_FLOATING
    __u32 number = floating_of(listener, source);

    return number == NOT_FLOATING ? NULL : lease_of(number);
#else
    return NULL;
#endif
}

/* Return true if another machine has announced the floating address that a flow depends on. */
static __always_inline bool has_other_holder(const struct listener *listener, __u32 source) {
#if WITH_FLOATING
    return *HOLDER(floating_of(listener, source));
#else
    return false;
#endif
}

/* Return why a flow has vanished from the tables, when neither its two ends nor gale-lb have ended it. */
static __always_inline __u8 ending_of_vanished(const struct logged_flow *logged, __u64 clock) {
    const struct connection_record *record = &logged->record;
    const struct node *node = node_at(record->node);
    __u32 now = bpf_jiffies64();
    /* The flow's own timestamp is not refreshed by every packet (refresh.c), so it may be older than the last packet.
     */
    __u32 idle = (clock + 2 * SECOND_NS - record->end) / TICK_NS;
    __u64 flags = record->protocol == IPPROTO_TCP ? ESTABLISHED : record->bytes[OUT] ? ANSWERED : 0;

    if (is_expired(make_word(now - idle, 0, flags), record->protocol, record->listener, now))
        return WENT_IDLE;
    return node && node->birth == record->generation ? EVICTED : MEMBER_LOST;
}

/*
 * Count a record's bytes in one direction up to a position, and return how many were new. There are none if the
 * position is FIN_WINDOW or more ahead, which includes those that lie behind.
 */
static __always_inline __u32 count_up_to(struct logged_flow *logged, __u64 side, __u32 position) {
#pragma unroll
    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 seen = read_word((__u64 *)logged->next);
        __u32 added = position - (__u32)(seen >> 32 * side);
        __u64 updated = seen ^ (__u64)(position ^ (position - added)) << 32 * side;

        if (!added || added >= FIN_WINDOW)
            break;
        if (__sync_val_compare_and_swap((__u64 *)logged->next, seen, updated) == seen) {
            __sync_fetch_and_add(&logged->record.bytes[side], added);
            return added;
        }
    }
    return 0;
}

/* Add to a record what its counter has seen since the last call. */
long catch_up(struct logged_key *wanted) {
    if (!wanted)
        return 0;

    struct logged_key key = *wanted;
    const struct byte_counter *counter = counter_of(&key.client, key.client_port, key.listener);

    if (!counter)
        return 0;

    __u32 in = counter->next[IN], out = counter->next[OUT], seen = counter->seen;
    struct logged_flow *logged = logged_flows.lookup(&key);

    /* Another CPU may have given the counter to another connection while it was read. */
    if (!logged || logged->record.ending || !counter_of(&key.client, key.client_port, key.listener))
        return 0;

    __u64 idle = (__u64)((__u32)bpf_jiffies64() - seen) * TICK_NS, last = bpf_ktime_get_ns() - idle;

    count_up_to(logged, IN, in);
    count_up_to(logged, OUT, out);
    if ((__s64)(last - logged->record.end) > (__s64)TICK_NS) /* Within a jiffy, the record's own time is better. */
        logged->record.end = last;
    return 0;
}

/* Take a connection's counter away, if it has one. Its record must have caught up. */
static __always_inline void release_counter(const struct logged_key *key) {
    struct byte_counter *counter = counter_of(&key->client, key->client_port, key->listener);

    if (counter)
        counter->word = 0;
}

/* Give a connection its counter, unless an active connection has it. */
long claim_counter(struct logged_key *wanted) {
    if (!wanted)
        return 0;

    struct logged_key key = *wanted;
    struct byte_counter *counter = counter_for(&key.client, key.client_port, key.listener);

    if (!counter)
        return 0;

    struct byte_counter old = {.word = read_word(&counter->word)}, new = {.seen = bpf_jiffies64()};

    if (old.word && new.seen - old.seen < COUNTER_IDLE)
        return 0;
    if (old.listener != NO_LISTENER)
        CALL(catch_up, (&(struct logged_key){counter->client, old.client_port, old.listener}));

    const struct logged_flow *logged = logged_flows.lookup(&key);

    /* Until the last store, the counter belongs to nobody and looks active, so no other CPU uses or takes it. */
    if (!logged || __sync_val_compare_and_swap(&counter->word, old.word, new.word) != old.word)
        return 0;
    counter->client = key.client;
    counter->next[IN] = logged->next[IN];
    counter->next[OUT] = logged->next[OUT];
    new.client_port = key.client_port;
    new.listener = key.listener;
    __sync_lock_test_and_set(&counter->word, new.word);
    return 0;
}

/*
 * Complete the record of a flow that is over, and move it to `finished`. Return false if that map is full. The record's
 * start is its key there, so two CPUs that finish it at the same moment leave one copy.
 */
long finish_record(struct logged_key *wanted) {
    if (!wanted)
        return true;

    struct logged_key key = *wanted; /* Linux 6.1 does not accept a function's argument as the key of a map. */
    struct logged_flow *logged = logged_flows.lookup(&key);

    if (!logged)
        return true;

    struct connection_record *record = &logged->record;
    __u64 identity = record->start ^ flow_hash(&key.client, key.client_port, key.listener);

    CALL(catch_up, &key);
    release_counter(&key);
    if (!record->ending && is_closed(logged))
        record->ending = logged->first;
    if (!record->ending)
        record->ending = ending_of_vanished(logged, bpf_ktime_get_ns());
    if (finished.update(&identity, record))
        return false;
    logged_flows.delete(&key);
    return true;
}

/* Create the record for a packet's flow, unless another CPU has just done so. Return true if it was created. */
long start_record(struct log_step *step) {
    const struct node *node = step ? node_at(step->node) : NULL;

    if (!node)
        return false;

    const struct listener *listener = listener_at(step->key.listener);
    const struct lease *lease = lease_of_flow(listener, step->source);
    __u64 clock = bpf_ktime_get_ns(), start = clock;

    if (lease && !step->opens) {
        if (clock >= lease->until) /* This is a copy of a flow, which the holder of its address logs. */
            return false;
        if (listener->protocol == IPPROTO_TCP && is_copied(step->word)) /* The connection came with the address. */
            start = lease->since;
    }

    struct logged_flow logged = {
        .record.client = step->key.client,
        .record.address = listener->address,
        .record.start = start,
        .record.end = clock,
        .record.node = step->node,
        .record.generation = word_generation(step->word),
        .record.node_address = node->address,
        .record.client_port = step->key.client_port,
        .record.port = listener->port,
        .record.node_port = target_port_of(node, listener),
        .record.source_port = step->source_port,
        .record.listener = step->key.listener,
        .record.protocol = listener->protocol,
        .record.resumed = !step->opens,
        .next[IN] = step->direction == IN ? step->sequence : step->acknowledged,
        .next[OUT] = step->direction == IN ? step->acknowledged : step->sequence,
        .isn = step->handshake_ack,
        .source = step->source,
    };
    struct logged_key key = step->key;

    release_counter(&key); /* An older release may have finished an earlier record, and left its counter. */
    return !logged_flows.insert(&key, &logged);
}

/*
 * Add a packet to its record. TCP's bytes are counted by sequence number, so retransmissions do not count, and a FIN
 * makes up for the bytes that went through another load balancer. A side that sends new data has not closed the
 * connection, so its earlier FIN or RST was forged or ignored.
 */
static __always_inline void add_to_record(struct logged_flow *logged, const struct log_step *step) {
    __u64 side = step->direction & 1;
    __u8 closing = step->closing;

    logged->record.end = bpf_ktime_get_ns();
    if (logged->record.protocol != IPPROTO_TCP) {
        __sync_fetch_and_add(&logged->record.bytes[side], step->size);
    } else if ((step->size || closing == CLOSING_FIN) && count_up_to(logged, side, step->sequence + step->size)) {
        logged->closing[side] = 0;
        if (!logged->closing[side ^ 1])
            logged->first = STILL_OPEN;
    }
    if (!closing)
        return;
    logged->closing[side] |= closing;
    if (!logged->first)
        logged->first = (closing & CLOSING_RST ? CLIENT_RESET : CLIENT_CLOSED) + side;
}

/*
 * Add a packet to its record, and keep the connection's counter in step. Only an established connection that is not
 * closing has a counter, because after a FIN or RST the record has to see whether more data follows.
 */
long record_packet(struct log_step *step) {
    if (!step)
        return 0;

    struct logged_key key = step->key;
    struct logged_flow *logged = logged_flows.lookup(&key);
    struct byte_counter *counter = counter_of(&key.client, key.client_port, key.listener);
    __u64 side = step->direction & 1;

    if (!logged || logged->record.ending)
        return 0;
    if (counter) {
        counter->seen = bpf_jiffies64();              /* From now on, no other connection takes it. */
        if (logged->record.protocol != IPPROTO_TCP) { /* The running total has to get past COUNTER_SPAN. */
            __sync_fetch_and_add(&counter->next[side], step->size);
            step->size = 0;
        }
        CALL(catch_up, &key);
    }
    add_to_record(logged, step);
    counter = counter_of(&key.client, key.client_port, key.listener);
    if (logged->closing[IN] | logged->closing[OUT])
        release_counter(&key);
    else if (!counter && step->word & ESTABLISHED)
        CALL(claim_counter, &key);
    else if (counter && step->size && logged->record.protocol == IPPROTO_TCP)
        counter->next[side] = logged->next[side];
    return 0;
}

/* Find or create the record for a packet, and add the packet to it. */
static __always_inline void log_packet(struct log_step *step, bool may_resume) {
    const volatile struct byte_counter *counter =
        counter_for(&step->key.client, step->key.client_port, step->key.listener);

    if (counter)
        (void)counter->word; /* Start this load now, so that its cache miss overlaps with those of the lookup. */

    struct logged_flow *logged = logged_flows.lookup(&step->key);

    /* A new connection has the ports of an earlier one. UDP has no handshake, and opens a flow only once. */
    if (logged && step->opens && (!step->handshake_ack || step->handshake_ack != HANDSHAKE_ACK(logged))) {
        if (!CALL(finish_record, &step->key)) {
            logged_flows.delete(&step->key);
            count_dropped_record();
        }
        logged = NULL;
    }
    if (!logged) {
        if (!step->opens && !may_resume)
            return;
        if (!CALL(start_record, step) && step->opens && !logged_flows.lookup(&step->key))
            count_dropped_record();
    }
    CALL(record_packet, step);
}

/* Fill in what a packet itself says. Return false if it has nothing for the log, as a SYN has not. */
static __always_inline bool describe_packet(struct log_step *step, const struct packet_meta *meta, void *frame,
                                            const void *end) {
    const struct tcphdr *tcp = frame + segment_offset(meta);
    bool has_header = meta->fragment != NON_FIRST_FRAGMENT;

    if (meta->protocol == IPPROTO_UDP) {
        step->size = meta->length - meta->transport_offset - has_header * sizeof(struct udphdr);
        return true;
    }
    if (!has_header || (void *)(tcp + 1) > end || tcp->syn || payload_size(meta, tcp) < 0)
        return false;
    step->size = tcp->rst ? 0 : payload_size(meta, tcp);
    step->sequence = bpf_ntohl(tcp->seq);
    step->acknowledged = bpf_ntohl(tcp->ack_seq);
    step->closing = tcp->rst * CLOSING_RST | tcp->fin * CLOSING_FIN;
    return true;
}

/* Return true if a packet may start the record of a flow that was open before it was logged here. */
static __always_inline bool may_resume(const struct packet_meta *meta, __u64 word) {
    return meta->protocol == IPPROTO_UDP ||
           (meta->tcp_flags & TCP_ACK && (word & (ESTABLISHED | ENDED)) == ESTABLISHED);
}

/* Fill in what the tables say about the flow with the step's key. Return false if it has no entries. */
long describe_logged_flow(struct log_step *step) {
    struct flow_match match;

    if (!step || !find_flow(&step->key.client, step->key.client_port, step->key.listener, &match))
        return false;

    const struct listener *listener = listener_at(step->key.listener);
    const struct node *node = node_of(&match);
    __u64 word = 0;

    step->word = match.word;
    step->node = match.node;
    step->source_port = match.source_port;
    step->source = match.source;
    if (!node) /* gale-lb is about to end the flow, and to say why. */
        return true;

    const struct return_path *path =
        path_of(&match, &step->key.client, step->key.client_port, listener, step->key.listener, listener->protocol,
                node, is_mapped(&step->key.client) ? 4 : 6, &word);

    if (!path)
        return false;
    step->word = word;
    step->handshake_ack = HANDSHAKE_ACK(path);
    return true;
}

/*
 * Log a client's packet. TCP calls this before the packet has updated its flow, and UDP after it has found or opened
 * one.
 */
static __always_inline long log_client_frame(const struct packet_meta *meta, void *frame, const void *end) {
    if (!meta)
        return 0;

    struct log_step step = {.key = {meta->source, meta->source_port, meta->listener}, .direction = IN};

    if (!describe_packet(&step, meta, frame, end) || !CALL(describe_logged_flow, &step))
        return 0;

    bool completes = (meta->tcp_flags & (TCP_ACK | TCP_RST)) == TCP_ACK &&
                     (step.word & (ANSWERED | ESTABLISHED | ENDED)) == ANSWERED &&
                     step.acknowledged - bpf_ntohl(step.handshake_ack) < NODE_FIRST_FLIGHT;

    /* The former holder has probably logged the start of a copied flow. */
    step.opens = meta->protocol == IPPROTO_UDP ? meta->opens : completes && !is_copied(step.word);
    log_packet(&step, completes || may_resume(meta, step.word));
    return 0;
}

/* This is log_client_frame() as a global function for XDP. */
long log_client_packet(struct call call) {
    struct xdp_md *ctx = call.ctx;

    return log_client_frame(call.values, FRAME(ctx), FRAME_END(ctx));
}

/* Log a node's packet, if it belongs to a flow that is logged. */
long log_node_packet(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;

    if (!meta)
        return 0;

    __u64 fingerprint = path_fingerprint(&meta->source, &meta->destination, meta->version);
    __u32 index = return_index(return_base(fingerprint, meta->source_port, meta->protocol), meta->destination_port);
    struct return_path *path = returns.lookup(&index);

    if (!path || !(listener_at(path->listener)->options & LOGGED))
        return 0;

    struct log_step step = {.word = read_word(&path->word), .direction = OUT};

    step.key = (struct logged_key){path->client, path->client_port, path->listener};
    step.handshake_ack = HANDSHAKE_ACK(path);
    step.node = path->number;
    step.source_port = path->source_port;
    step.source = FLOW_SOURCE(path);
    if (step.word & USED &&
        is_return_path(path, fingerprint, meta->source_port, meta->destination_port, meta->protocol) &&
        same_version(step.word, read_word(&path->word)) && describe_packet(&step, meta, FRAME(skb), FRAME_END(skb)))
        log_packet(&step, may_resume(meta, step.word));
    return 0;
}

/* Note that gale-lb ends a flow, and why. `word` is the state word of its return path. */
static __always_inline void log_killed(const struct return_path *path, __u64 word, __u8 ending) {
    struct logged_key key = {path->client, path->client_port, path->listener};
    struct logged_flow *logged = logged_flows.lookup(&key);
    __u32 now = bpf_jiffies64();

    if (!logged || logged->record.ending || logged->record.source_port != path->source_port || word & ENDED ||
        (path->protocol == IPPROTO_UDP && is_expired(word, IPPROTO_UDP, path->listener, now)))
        return;
    CALL(catch_up, &key);
    logged->record.ending = ending;
    logged->record.end = bpf_ktime_get_ns();
}

/* Finish the record with this key if its flow is over. */
long sweep_record(struct logged_key *key) {
    if (!key)
        return 0;

    struct log_step step = {.key = *key};
    struct logged_flow *logged = logged_flows.lookup(&step.key);

    if (!logged)
        return 0;

    CALL(catch_up, key);

    struct connection_record *record = &logged->record;
    const struct listener *listener = listener_at(key->listener);
    const struct lease *lease = lease_of_flow(listener, logged->source);
    bool present =
        CALL(describe_logged_flow, &step) && step.node == record->node && step.source_port == record->source_port;
    bool expired = present && is_expired(step.word, record->protocol, key->listener, (__u32)bpf_jiffies64());
    __u64 clock = bpf_ktime_get_ns();

    if (record->ending || (is_closed(logged) && (!present || (expired && step.word & ENDED))))
        return CALL(finish_record, key);
    if (lease && clock >= lease->until) {
        if (!has_other_holder(listener, logged->source) &&
            ((__s64)(clock - record->end) < (__s64)MOVED_AFTER_NS || (present && !expired)))
            return 0;
        record->ending = ADDRESS_MOVED;
        if (lease->until) /* Otherwise it was released, which gale-lb has done a moment ago. */
            clock = lease->until > record->end ? lease->until : record->end;
    } else if (!present) {
        record->ending = ending_of_vanished(logged, clock);
    } else if (expired) {
        record->ending = WENT_IDLE;
    } else if (!(listener->options & LOGGED)) {
        record->ending = LOG_DISABLED;
    } else {
        return 0;
    }
    /* A TCP connection was open until now, although it was quiet. A UDP flow ends with its last datagram. */
    if (record->protocol == IPPROTO_TCP)
        record->end = clock;
    return CALL(finish_record, key);
}

/* Sweep the records whose keys are in the frame. This program is not attached to an interface. gale-lb runs it. */
int gale_log(struct xdp_md *ctx) {
    struct logged_key *next = FRAME(ctx) + ETH_HLEN;

#pragma unroll
    for (int number = 0; number < KEYS_PER_FRAME; number++, next++) {
        if ((void *)(next + 1) > FRAME_END(ctx))
            break;

        struct logged_key key;

        __builtin_memcpy(&key, next, sizeof(key));
        CALL(sweep_record, &key);
    }
    return XDP_PASS;
}
#endif

/* Log a client's packet if its listener is logged. */
static __always_inline void log_from_client(struct xdp_md *ctx, struct packet_meta *meta) {
#ifndef WITH_EXPLAIN
    if (listener_at(meta->listener)->options & LOGGED)
        CALL_ON(log_client_packet, ctx, meta);
#endif
}

/* Log a node's packet. */
static __always_inline void log_from_node(struct __sk_buff *skb, struct packet_meta *meta) {
#ifndef WITH_EXPLAIN
    CALL_ON(log_node_packet, skb, meta);
#endif
}
