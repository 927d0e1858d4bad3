// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file picks the TCP connections of mode l4 whose outcome gale-lb judges (gale/core/flows/outcomes.py). These are
 * each member's first few connections in every second.
 *
 * An entry of `followed` only says where the connection's state is, and where its numbers began. gale-lb then reads
 * from `returns` and `sequences` who has sent data and who has closed, so packets in the middle of a flow pay nothing.
 * The entry also notes what those tables do not keep: retransmitted SYNs, failed attempts and the node's reset.
 */

/* Return the entry of `followed` for a flow's hash, whether or not it has that flow. */
static __always_inline struct followed *followed_at(__u64 hash) {
    __u64 index = (__u32)hash;

    asm("" : "+r"(index)); /* LLVM would drop the array's mask, which the verifier of Linux 6.1 needs. */
    return GLOBAL_ARRAY(struct followed, followed, index);
}

/* Return the key that such an entry has while it follows that flow. */
static __always_inline __u32 followed_key(__u64 hash) {
    return hash >> 32 | 1;
}

/* Return true if a member's next new connection is to be followed, and count it. */
static __always_inline bool is_next_followed(struct member_counts *member) {
    if (likely(member->followed >= FOLLOWED_PER_S >> (GLOBALS->fewer_followed & 7)))
        return false;
    member->followed++;
    return true;
}

/* Complete the description of a SYN from its return path. This is a function of its own, because stack is short. */
long describe_followed(struct followed_syn *syn) {
    if (!syn)
        return 0;

    __u32 index = syn->index;
    const struct return_path *path = returns.lookup(&index);

    if (!path)
        return 0;
    syn->version = (path->word & VERSION_MASK) / WORD_VERSION;
    syn->node = path->number;
    syn->kind = handshake_kind(listener_at(path->listener), IPPROTO_TCP, is_mapped(&path->client) ? 4 : 6);
    syn->hash = flow_hash(&path->client, path->client_port, path->listener);
    return 0;
}

/* Follow a SYN's connection if its entry is free. If it is followed already, move on to its latest attempt. */
long record_followed(struct followed_syn *syn) {
    if (!syn)
        return 0;

    struct followed *entry = followed_at(syn->hash);

    if (entry->key && entry->key != followed_key(syn->hash))
        return 0;
    entry->is_repeated = entry->key && entry->sequence == syn->sequence;
    if (!entry->is_repeated)
        entry->started = bpf_jiffies64();
    if (!entry->is_repeated || entry->index != syn->index || entry->version != syn->version)
        entry->error = NO_ATTEMPT_ERROR;
    entry->sequence = syn->sequence;
    entry->index = syn->index;
    entry->version = syn->version;
    entry->kind = syn->kind;
    entry->node = syn->node;
    asm volatile("" : : : "memory"); /* gale-lb may read the entry as soon as it has a key. */
    entry->key = followed_key(syn->hash);
    return 0;
}

/* Follow the connection of a SYN, of which only the index and the sequence number are filled in. */
static __always_inline void follow_connection(struct followed_syn *syn) {
    CALL(describe_followed, syn);
    CALL(record_followed, syn);
}

/* Call follow_connection() for a SYN on the full path, whose flow is in the metadata. */
long follow_on_full_path(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    const struct node *node = meta ? node_at(meta->node) : NULL;

    if (!node)
        return 0;

    const struct tcphdr *tcp = FRAME(ctx) + segment_offset(meta);
    struct flow_match match = {.source_port = meta->nat_port, .source = meta->nat_source};
    __u64 word;
    const struct return_path *path = path_of(&match, &meta->source, meta->source_port, listener_at(meta->listener),
                                             meta->listener, IPPROTO_TCP, node, meta->version, &word);

    if (path && (void *)(tcp + 1) <= FRAME_END(ctx))
        follow_connection(&(struct followed_syn){index_of_path(path), tcp->seq});
    return 0;
}

/* Count an l4 packet that has opened its flow, or that is another SYN on an existing one. */
long count_started(struct call call) {
    struct packet_meta *meta = call.values;
    const struct listener *listener = meta ? listener_at(meta->listener) : NULL;
    struct handshake_counts *counts = listener ? handshake_counts_of(listener, meta->protocol, meta->version) : NULL;

    if (!counts)
        return 0;
    counts->begun++;

    struct member_counts *member = meta->opens ? add_to_member(handshake_kind(listener, meta->protocol, meta->version),
                                                               meta->node, MEMBER_COUNTER(begun))
                                               : NULL;

    if (meta->protocol != IPPROTO_TCP)
        return 0;
    note_routed_client(&meta->source);

    __u64 hash = flow_hash(&meta->source, meta->source_port, meta->listener);

    if (followed_at(hash)->key == followed_key(hash) || (member && is_next_followed(member)))
        CALL_ON(follow_on_full_path, call.ctx, meta);
    return 0;
}

/* Note what has happened to a connection, if it is followed. */
static __always_inline void note_attempt_error(const union address *client, __be16 client_port, __u16 listener,
                                               enum attempt_error error) {
    __u64 hash = flow_hash(client, client_port, listener);
    struct followed *entry = followed_at(hash);

    if (!DRY_RUN && entry->key == followed_key(hash))
        entry->error = error;
}

/* Note that a node has reset a connection that it had accepted, and that its client had not closed. */
long note_node_reset(struct return_path *path) {
    if (path)
        note_attempt_error(&path->client, path->client_port, path->listener, CONNECTION_RESET);
    return 0;
}
