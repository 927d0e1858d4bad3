// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4: removes the flows that gale-lb ends (gale/dataplane/flows/ending.py), and recognises their last packets.
 *
 * gale_kill is attached nowhere. gale-lb runs it on a frame that lists flows instead of a payload, and the frame comes
 * back with the results. It takes each entry of `returns` under its lock, as the packet path does.
 *
 * Both entries become free at once. Until another flow takes their place, they keep their key, the flag ENDED and the
 * time. So the packet path knows which packets must get a reset, where it would otherwise drop them.
 */

#define CHOICES 16                      /* in one frame, at most */
#define KILLED_FOR (60 * JIFFIES_PER_S) /* as long as DERIVING in floating.c */

static __always_inline bool is_killed(__u64 word, __u32 now) {
    return (word & (USED | LOCKED | ENDED)) == ENDED && word_age(word, now) < KILLED_FOR;
}

static __always_inline bool has_killed_entry(const struct facts *facts, __u16 listener, __u32 now) {
    __u32 first = flow_place(&facts->source, facts->source_port, listener);

#pragma unroll
    for (__u32 way = 0; way < FLOW_WAYS; way++) {
        __u32 place = flow_way(first, way);
        const struct flow *flow = flows.lookup(&place);

        if (flow && is_killed(flow->word, now) && is_flow(flow, &facts->source, facts->source_port, listener))
            return true;
    }
    return false;
}

/* Tells whether a client's packet is a TCP segment of a flow that was killed a moment ago, and asks for a reset. */
long is_of_killed_client(struct facts *facts) {
    if (!facts || facts->protocol != IPPROTO_TCP || facts->fragment != WHOLE ||
        (facts->tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK)) != TCP_ACK)
        return false;

    __u16 earlier = listener_at(facts->listener)->earlier;
    __u32 now = bpf_jiffies64();

    return has_killed_entry(facts, facts->listener, now) || (earlier && has_killed_entry(facts, earlier, now));
}

#if WITH_FLOATING
/* Tells whether a node's packet belongs to a flow that was killed a moment ago. */
long is_of_killed_node(struct facts *facts) {
    if (!facts)
        return false;

    __u64 print = path_print(&facts->source, &facts->destination, facts->version);
    __u32 place = return_place(return_base(print, facts->source_port, facts->protocol), facts->destination_port);
    const struct return_path *path = returns.lookup(&place);

    return path && is_killed(path->word, bpf_jiffies64()) &&
           is_return_path(path, print, facts->source_port, facts->destination_port, facts->protocol);
}
#endif

#ifndef WITH_EXPLAIN
/* `word` is the entry's word from when gale-lb chose it. A place that has another flow by now is left alone. */
struct kill_choice {
    __u64 word;
    __u32 place;
    __u32 killed;
};

/* Frees the entry in `flows` that leads to this return path. */
static __always_inline void kill_entry(const struct return_path *path, __u64 killed) {
    struct found found;

    if (!find_flow(&path->client, path->client_port, path->listener, &found) || found.node != path->number ||
        found.source_port != path->source_port || found.source != FLOW_SOURCE(path))
        return;
    for (int attempt = 0; attempt < NOTE_TRIES; attempt++) {
        __u64 held = __sync_val_compare_and_swap(&found.entry->word, found.word, forgotten(found.word) | killed);

        if (held == found.word || !same_version(held, found.word))
            return;
        found.word = held;
    }
}

/* Returns whether the flow was still there. */
long kill_flow(struct kill_choice *choice) {
    __u32 place = choice ? choice->place : NO_PLACE;
    struct return_path *path = returns.lookup(&place);

    if (!choice || !path)
        return false;

    __u64 killed = word_of(bpf_jiffies64(), 0, ENDED);

    for (int attempt = 0; attempt < NOTE_TRIES; attempt++) {
        __u64 word = read_word(&path->word);

        if (!(word & USED) || !same_version(word, choice->word))
            return false;
        if (lock_entry(&path->word, word)) {
#if WITH_FLOATING
            __u64 flow = flow_hash(&path->client, path->client_port, path->listener), now = bpf_ktime_get_ns();

            killed_flows.update(&flow, &now);
#endif
            kill_entry(path, killed);
            unlock_entry(&path->word, killed);
            return true;
        }
    }
    return false;
}

int gale_kill(struct xdp_md *ctx) {
    struct kill_choice *listed = (void *)(long)ctx->data + ETH_HLEN;

#pragma unroll
    for (int number = 0; number < CHOICES; number++, listed++) {
        if ((void *)(listed + 1) > (void *)(long)ctx->data_end)
            break;

        struct kill_choice choice = *listed;

        listed->killed = CALL(kill_flow, &choice);
    }
    return XDP_PASS;
}
#endif
