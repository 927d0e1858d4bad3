// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file removes the l4 flows that gale-lb ends (gale/dataplane/flows/ending.py), and recognises their last packets.
 *
 * The program gale_kill is not attached to an interface. gale-lb runs it on a frame whose payload is a list of flows,
 * and gets the frame back with the results. It locks each entry of `returns`, just as the packet path does.
 *
 * Both entries of a flow become free at once. But until another flow reuses them, they keep their key, the flag ENDED
 * and the time of the removal. From that the packet path knows which packets should get a reset instead of being
 * dropped.
 */

#define KILLS_PER_FRAME 16      /* One frame lists at most this many flows. */
#define KILLED_MEMORY TICKS(60) /* A killed flow is recognised for this long. */

/* Return true if a state word belongs to an entry that was killed recently. Such a word has ENDED without USED. */
static __always_inline bool is_killed(__u64 word, __u32 now) {
    return (word & (USED | LOCKED | ENDED)) == ENDED && word_age(word, now) < KILLED_MEMORY;
}

/* Return true if the packet's flow at this listener has an entry that was killed recently. */
static __always_inline bool has_killed_entry(const struct packet_meta *meta, __u16 listener, __u32 now) {
    __u32 first = flow_index(&meta->source, meta->source_port, listener);

#pragma unroll
    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 index = way_index(first, way);
        const struct flow *flow = flows.lookup(&index);

        if (flow && is_killed(flow->word, now) && is_flow(flow, &meta->source, meta->source_port, listener))
            return true;
    }
    return false;
}

/* Return true if a client's packet is a TCP segment of a recently killed flow, and should get a reset. */
long is_killed_client_segment(struct packet_meta *meta) {
    if (!meta || meta->protocol != IPPROTO_TCP || meta->fragment != UNFRAGMENTED ||
        (meta->tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return false;

    __u16 previous = listener_at(meta->listener)->earlier;
    __u32 now = bpf_jiffies64();

    return has_killed_entry(meta, meta->listener, now) || (previous && has_killed_entry(meta, previous, now)) ||
           (SPLICING && named_listener_of(meta, meta->listener, true));
}

#ifndef WITH_EXPLAIN
/* This asks for the removal of one flow. If the entry holds another flow by now, it is left alone. */
struct kill_request {
    __u64 word;   /* This is the entry's state word from when gale-lb selected it. */
    __u32 place;  /* This is the index in `returns`. */
    __u16 ending; /* This is the reason for the connection log. */
    __u16 killed; /* The program sets this to 1 if it has removed the flow. */
};

/* Free the entry in `flows` that leads to this return path, and give it the state `killed`. */
static __always_inline void kill_entry(const struct return_path *path, __u64 killed) {
    struct flow_match match;

    /* `match.node` and `path->number` are both node numbers. `path->node` is a fingerprint of addresses. */
    if (!find_flow(&path->client, path->client_port, path->listener, &match) || match.node != path->number ||
        match.source_port != path->source_port || match.source != FLOW_SOURCE(path))
        return;
    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 current = __sync_val_compare_and_swap(&match.entry->word, match.word, freed_word(match.word) | killed);

        if (current == match.word || !same_version(current, match.word))
            return;
        match.word = current;
    }
}

/* connection_log.c defines this. */
static __always_inline void log_killed(const struct return_path *path, __u64 word, __u8 ending);

/* Remove both entries of a flow, and return true if it was still there. */
long kill_flow(struct kill_request *request) {
    __u32 index = request ? request->place : NO_INDEX;
    struct return_path *path = returns.lookup(&index);

    if (!request || !path)
        return false;

    __u64 killed = make_word(bpf_jiffies64(), 0, ENDED);

    for (int attempt = 0; attempt < CAS_ATTEMPTS; attempt++) {
        __u64 word = read_word(&path->word);

        if (!(word & USED) || !same_version(word, request->word))
            return false;
        if (lock_entry(&path->word, word)) {
            log_killed(path, word, request->ending);
            kill_entry(path, killed);
            if (path->protocol == IPPROTO_UDP && !(word & ESTABLISHED)) /* It keeps its port no longer than before. */
                killed = ENDED | (word & (QUESTIONS | WORD_TIMESTAMP));
            unlock_entry(&path->word, killed | (word & (ESTABLISHED | ANSWERED))); /* These decide its port's hold. */
            return true;
        }
    }
    return false;
}

/* Remove the flows that the frame lists, and write each result into the frame. */
int gale_kill(struct xdp_md *ctx) {
    /* `slot` points to the current request in the frame. It is unrelated to the slots of a service. */
    struct kill_request *slot = (void *)(long)ctx->data + ETH_HLEN;

#pragma unroll
    for (int number = 0; number < KILLS_PER_FRAME; number++, slot++) {
        if ((void *)(slot + 1) > (void *)(long)ctx->data_end)
            break;

        struct kill_request request = *slot;

        slot->killed = CALL(kill_flow, &request);
    }
    return XDP_PASS;
}
#endif
