// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* Counts what becomes of new flows (handshake_counters.h). No packet in the middle of a flow comes here. */

/* NULL in explanations, which count nothing. */
static __always_inline struct opening_counts *openings_of(const struct listener *listener, __u8 protocol, int version) {
    __u32 place = listener->service * OPENING_KINDS + 2 * (protocol == IPPROTO_UDP) + (version == 6);

    return DRY ? NULL : openings.lookup(&place);
}

/* A SYN is known by its sequence number and port. */
static __always_inline void watch_syn(struct opening_counts *counts, const struct packet *packet) {
    const struct tcphdr *tcp = packet->transport;

    if (packet->transport + QUOTED_BYTES > packet->end)
        return;

    __u64 hash = hash_mix(SECRET_0 ^ (__u64)packet->source_port << 32 ^ tcp->seq);
    __u32 place = hash % WATCHED_SYNS, print = hash >> 32 | 1, now = bpf_jiffies64();
    struct watched_syn *watched = watched_syns.lookup(&place);

    if (!watched || watched->print == print)
        return;
    if (watched->print == print - 1) {
        watched->print = print;
        counts->repeated++;
    } else if (now - watched->seen >= WATCHED_FOR) {
        *watched = (struct watched_syn){.print = print - 1, .seen = now};
        counts->watched++;
    }
}

/* l4: a packet that has opened its flow, or is a SYN again. */
long count_begun(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;
    const struct listener *listener = facts ? listener_at(facts->listener) : NULL;
    struct opening_counts *counts = listener ? openings_of(listener, facts->protocol, facts->version) : NULL;
    struct packet packet;

    if (!counts)
        return 0;
    counts->begun++;
    if (facts->protocol == IPPROTO_TCP && resume(&packet, facts, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        watch_syn(counts, &packet);
    return 0;
}

/* l4: a node's packet, of a flow that had no answer yet. */
static __always_inline void count_answer(const struct listener *listener, const struct packet *packet, int version) {
    struct opening_counts *counts = openings_of(listener, packet->protocol, version);

    if (counts && packet->tcp_flags & TCP_RST)
        counts->refused++;
    else if (counts)
        counts->answered++;
}

/* l4: a client's packet after the node's first answer. A reset confirms too: that is how others check a port. */
static __always_inline void count_after_answer(const struct listener *listener, const struct packet *packet) {
    struct opening_counts *counts = openings_of(listener, packet->protocol, packet->version);

    if (counts && packet->tcp_flags & TCP_SYN)
        counts->answered++;
    else if (counts)
        counts->confirmed++;
}

/* Verdicts for a packet that gale cannot bring to a node. */
#define UNSERVED                                                                                                       \
    (1ULL << NO_NODE | 1ULL << NO_NEIGHBOUR | 1ULL << NOT_ON_LINK | 1ULL << NO_ADDRESS6 | 1ULL << NO_PORT |            \
     1ULL << NO_ROOM)

/* `facts->verdict` is one of them. */
long count_unserved(struct facts *facts) {
    const struct listener *listener = facts && may_begin(facts) ? listener_at(facts->listener) : NULL;
    struct opening_counts *counts = listener ? openings_of(listener, facts->protocol, facts->version) : NULL;

    if (!counts)
        return 0;
    counts->dropped++;
    counts->no_node += facts->verdict == NO_NODE;
    counts->no_neighbour += facts->verdict == NO_NEIGHBOUR;
    counts->not_on_link += facts->verdict == NOT_ON_LINK;
    counts->no_address6 += facts->verdict == NO_ADDRESS6;
    counts->no_room += facts->verdict == NO_PORT || facts->verdict == NO_ROOM;
    return 0;
}
