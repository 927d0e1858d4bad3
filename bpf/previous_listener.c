// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * A service whose mode or target port has changed: what was open goes on as it began, and new connections are the
 * present listener's, with all of their packets.
 *
 * l4 knows its flows by their entries, until they are over, for then the client may have used the port again. l2 and l3
 * have no state. So connections of TCP are told apart in `strays`, like those of a slot that has moved
 * (pinned_connections.h):
 *
 * 1. For LEARNING after the change, one that is not known was open before. It is entered as the earlier listener's, and
 *    stays that until it ends. Later, it is the present one's.
 * 2. A SYN goes to the present listener. What it opens is that one's from the first packet on that continues it.
 *
 * Datagrams have no connection: they go to the present listener at once. When no connection is the earlier listener's
 * any more, gale-lb takes that away (gale/dataplane/flows/pinned_connections.py).
 */

static __always_inline __u32 changed_at(const struct directory *directory, __u16 listener) {
    return ((const __u32 *)directory->changed)[listener & (LISTENERS - 1)];
}

/* Whose a connection is that may be one of l2 or l3. */
static __always_inline __u16 dsr_connection_listener(const struct directory *directory, const union address *client,
                                                     __be16 client_port, const struct packet *packet, bool is_segment,
                                                     __u16 current, __u16 previous, const bool dry_run) {
    const struct listener *listener = &directory->listeners[current & (LISTENERS - 1)];
    const struct tcphdr *tcp = packet->transport;
    __u32 now = bpf_jiffies64();
    bool learning = now - changed_at(directory, current) < LEARNING;
    struct stray entry = {.seen = now};
    struct stray_key key = {
        .client = *client,
        .address = listener->address,
        .client_port = client_port,
        .port = listener->port,
        .zero = KEY_PINS_LISTENER,
    };
    struct stray *pinned = strays.lookup(&key);

    is_segment = is_segment && (void *)(tcp + 1) <= packet->end;
    if (is_segment && opens_flow(packet)) {
        entry.opening = bpf_ntohl(tcp->seq) + 1;
        entry.next = current;
        if (pinned && !dry_run) {
            pinned->opening = entry.opening;
            pinned->next = current;
        } else if (learning && !dry_run) {
            strays.update(&key, &entry);
        }
        return current;
    }
    if (pinned && is_segment && continues_syn(tcp, pinned)) {
        entry.node = pinned->next;
    } else if (pinned && pinned->node != NO_LISTENER) {
        if (is_segment && !dry_run)
            refresh_pinned(pinned, packet, now);
        return pinned->node == previous ? previous : current;
    } else if (learning) {
        entry.node = previous;
        if (pinned) {
            entry.opening = pinned->opening;
            entry.next = pinned->next;
        }
    } else {
        return current;
    }
    entry.ended = is_segment && packet->tcp_flags & TCP_FIN;
    if (is_segment && !dry_run && !(packet->tcp_flags & TCP_RST))
        strays.update(&key, &entry);
    return entry.node == previous ? previous : current;
}

enum flow_entry { NO_ENTRY, EXPIRED_ENTRY, LIVE_ENTRY };

/* Return what kind of entry an l4 listener has for this client and port. */
static __always_inline enum flow_entry entry_at_listener(const struct directory *directory, const union address *client,
                                                         __be16 client_port, __u32 protocol, __u16 number) {
    struct flow_match match;

    if (directory->listeners[number & (LISTENERS - 1)].mode != L4 || !find_flow(client, client_port, number, &match))
        return NO_ENTRY;
    return is_expired(match.word, protocol, bpf_jiffies64()) ? EXPIRED_ENTRY : LIVE_ENTRY;
}

/* The listener of a flow, by its number. `tells`: not by an error about the flow, or a later fragment. */
static __always_inline __u16 current_or_previous(const struct directory *directory, const union address *client,
                                                 __be16 client_port, __u32 protocol, const struct packet *packet,
                                                 bool is_segment, __u16 current, const bool dry_run) {
    __u16 previous = directory->listeners[current & (LISTENERS - 1)].earlier & (LISTENERS - 1);
    bool previous_is_dsr = directory->listeners[previous].mode != L4;

    if (protocol == IPPROTO_TCP && is_segment && opens_flow(packet) &&
        (!previous_is_dsr || directory->listeners[current].mode == L4))
        return current;

    enum flow_entry at_current = entry_at_listener(directory, client, client_port, protocol, current);

    if (at_current == LIVE_ENTRY)
        return current;

    enum flow_entry at_previous = entry_at_listener(directory, client, client_port, protocol, previous);

    if (at_previous == LIVE_ENTRY)
        return previous;
    /*
     * A late segment, such as the ACK for a retransmitted FIN, still belongs to the expired flow. If the client had
     * used its port again, the present listener would have an entry.
     */
    if (at_previous == EXPIRED_ENTRY && at_current == NO_ENTRY && protocol == IPPROTO_TCP &&
        directory->listeners[current].mode == L4)
        return previous;
    if (previous_is_dsr && protocol == IPPROTO_TCP)
        return dsr_connection_listener(directory, client, client_port, packet, is_segment, current, previous, dry_run);
    return current;
}

/* Of a packet whose listener has an earlier one: the number of the one that its flow belongs to. */
long choose_listener(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct packet_meta *meta = call.values;
    struct packet packet;

    if (!load_packet(&packet, meta, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return NO_LISTENER;
    return current_or_previous(DIRECTORY, &meta->source, packet.source_port, packet.flow_protocol, &packet,
                               !is_error_packet(meta) && packet.fragment != NON_FIRST_FRAGMENT,
                               packet.listener & (LISTENERS - 1), DRY_RUN);
}
