// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides whether a RST or FIN really belongs to an established connection (RFC 5961).
 *
 * Both ends ignore a segment with a wrong sequence number. If gale believed it, it would give the SNAT port of a
 * working connection to another client. So gale keeps the numbers of the node's latest segment in `sequences`, at the
 * index of the flow's return path, and compares them. It forwards the segment in any case, and leaves the final
 * decision to the two ends.
 *
 * - A client's RST with exactly the number that the node expects ends the flow for good.
 * - A RST within 64 KiB of the right number ends the flow too, but the node's next ordinary segment revives it. That is
 *   the challenge ACK with which a node replies to an inexact RST.
 * - Any other RST changes nothing.
 * - A client's FIN counts if it lies at most 64 MiB ahead of what the node has acknowledged.
 *
 * The numbers are out of date after a failover, until the node sends again (tcp_proof.c). Until then any RST ends the
 * flow, and the node can revive it. The exception is a RST that answers a probe with guessed numbers. It may come from
 * a NAT machine that has refused the probe (gale/dataplane/flows/probe_numbers.py).
 */

#define RESET_WINDOW (1 << 16)
#define FIN_WINDOW (1 << 26) /* A FIN follows all the data that is still in flight. */
#define GUESS_STEP (1U << 28)
#define GUESS_MARK 0x6a1e

/* Return a number that lies 256 to 512 MiB before this one, and that is marked as a guess. */
static __always_inline __u32 guess_before(__u32 number) {
    return (number / GUESS_STEP - 1) * GUESS_STEP + GUESS_MARK;
}

/* Return 1 if a number has that mark, and otherwise 0. This has no branch, which saves the verifier steps. */
static __always_inline __u64 is_guess(__u32 number) {
    return WITH_FLOATING ? is_less((number ^ GUESS_MARK) % GUESS_STEP, 1) : 0;
}

/* Return the entry of `sequences` that belongs to a return path. */
static __always_inline struct sequences *sequences_of(const struct return_path *path) {
    __u32 index = index_of_path(path);

    return sequences.lookup(&index);
}

/* Return the numbers that a RST or FIN has to fit, or NULL if there are none. */
static __always_inline const struct sequences *usable_sequences(const struct sequences *tcp_state, __u64 word) {
    if (!(word & ESTABLISHED) || (WITH_FLOATING && word & UNPROVEN))
        return NULL;
    return tcp_state && (tcp_state->awaited | tcp_state->next) ? tcp_state : NULL;
}

/* Return the sequence number that follows a segment. */
static __always_inline __u32 end_of_segment(const struct packet *packet, const struct tcphdr *tcp) {
    return bpf_ntohl(tcp->seq) + packet->length - packet->transport_offset - 4 * tcp->doff + tcp->syn + tcp->fin;
}

/* Return an entry of `sequences`, and start to load it so that its cache miss overlaps with others. */
static __always_inline struct sequences *prefetch_sequences(__u32 index) {
    struct sequences *tcp_state = sequences.lookup(&index);

    if (tcp_state)
        (void)*(volatile __u32 *)&tcp_state->awaited;
    return tcp_state;
}

/* Store the numbers that the node may acknowledge in its answer to a new flow's SYN: with its data, or without. */
static __always_inline void expect_synack(const struct packet *packet, __u32 index) {
    const struct tcphdr *tcp = packet->transport;
    struct sequences *tcp_state = sequences.lookup(&index);

    if (tcp_state && (void *)(tcp + 1) <= packet->end)
        *tcp_state = (struct sequences){end_of_segment(packet, tcp), bpf_ntohl(tcp->seq) + 1};
}

/*
 * Store the numbers of a node's segment that ends at `end`. In the routed build, a retransmission does not move `next`
 * back. The client's segments may pass another load balancer there, so only `next` shows that the following one fits.
 */
static __always_inline void store_node_numbers(struct sequences *tcp_state, const struct tcphdr *tcp, __u32 end) {
    __u32 behind = tcp_state->next - end;

    if (WITH_ROUTED)
        end += behind * (is_less(behind, FIN_WINDOW) & !tcp->syn);
    *tcp_state = (struct sequences){bpf_ntohl(tcp->ack_seq), end};
}

#define EXPORTED_BYTES (1 << 21) /* A flow is exported again whenever its client has sent this much more. */

/* Return true if a node's segment has one of the two numbers that are expected, and no export is due. */
static __always_inline bool continues_flow(const struct sequences *tcp_state, const struct tcphdr *tcp) {
    __u32 changed = bpf_ntohl(tcp->ack_seq) ^ tcp_state->awaited;

    return !changed || (bpf_ntohl(tcp->seq) == tcp_state->next && changed < EXPORTED_BYTES);
}

/* Return true if two sequence numbers are within RESET_WINDOW of each other. */
static __always_inline bool is_near(__u32 number, __u32 other) {
    return number - other + RESET_WINDOW < 2 * RESET_WINDOW;
}

/* Return the flags that a client's RST or FIN adds to its flow. */
static __always_inline __u64 closing_flags_from_client(const struct tcphdr *tcp, const struct return_path *path,
                                                       __u64 word) {
    const struct sequences *tcp_state = usable_sequences(sequences_of(path), word);

    if (!tcp_state)
        return (tcp->rst & ~is_guess(bpf_ntohl(tcp->seq))) * ENDED | (tcp->fin ? CLIENT_FIN : 0);

    __u32 ahead = bpf_ntohl(tcp->seq) - tcp_state->awaited;

    if (!tcp->rst)
        return ahead + RESET_WINDOW < FIN_WINDOW ? CLIENT_FIN : 0;
    if (!ahead || (ahead == -1 && word & CLIENT_FIN)) /* Some systems give a RST the number of their FIN. */
        return ENDED | BOTH_FINS;
    return ahead < RESET_WINDOW ? ENDED : 0;
}

/*
 * Return true if a node's RST fits its connection. A node that aborts a connection acknowledges what it has received,
 * and one that has lost the connection takes its sequence number from the client's ACK.
 */
static __always_inline bool is_plausible_reset(const struct tcphdr *tcp, const struct sequences *tcp_state,
                                               __u64 word) {
    tcp_state = usable_sequences(tcp_state, word);
    return !tcp_state || is_near(bpf_ntohl(tcp->seq), tcp_state->next) ||
           (tcp->ack && is_near(bpf_ntohl(tcp->ack_seq), tcp_state->awaited));
}

/* Return true if only a RST has ended an established flow, and the node may have ignored it. */
static __always_inline bool may_revive(__u64 word) {
    return (word & (ESTABLISHED | ENDED)) == (ESTABLISHED | ENDED) && (word & BOTH_FINS) != BOTH_FINS;
}
