// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps connections working when a service changes in a way that they cannot follow: its mode, in l4 its
 * target port, SNAT address or PROXY setting, and in l2 and l3 its affinity. The service then has a current listener
 * and a previous one, which the field `earlier` names. Connections that were open continue with the previous listener,
 * and all packets of new connections go to the current one.
 *
 * In l4, a flow's entry says which listener it belongs to. That holds until the flow expires, because by then the
 * client may have reused its port. Modes l2 and l3 have no such state, so their TCP connections are pinned in the map
 * `strays`, in the same way as connections in a moved slot (pinned_connections.h):
 *
 * 1. During the LEARNING period after the change, an unknown connection must be older than the change. It is pinned to
 *    the previous listener until it ends. After that period, unknown connections belong to the current listener.
 * 2. A SYN goes to the current listener. The connection belongs to that listener from the first packet that continues
 *    the SYN.
 *
 * UDP in l2 and l3 has no connections, so datagrams go to the current listener at once. gale-lb removes the previous
 * listener when it has no connections left (gale/dataplane/flows/pinned_connections.py).
 */

/* Return when a listener replaced its previous one, in jiffies. */
static __always_inline __u32 changed_at(const struct directory *directory, __u16 listener) {
    return ((const __u32 *)directory->changed)[listener & (LISTENERS - 1)];
}

/*
 * Return the listener that owns a DSR connection: the current or the previous one. This also updates its pin. In such a
 * pin, `node` and `next` hold listener numbers.
 */
static __always_inline __u16 dsr_connection_listener(const struct directory *directory, const union address *client,
                                                     __be16 client_port, const struct packet *packet, bool is_segment,
                                                     __u16 current, __u16 previous, const bool dry_run) {
    const struct listener *listener = &directory->listeners[current & (LISTENERS - 1)];
    const struct tcphdr *tcp = packet->transport;
    __u32 now = bpf_jiffies64();
    bool learning = ticks_since(changed_at(directory, current), now) < LEARNING;
    struct stray entry = {.seen = now};
    struct stray_key key = {
        .client = *client,
        .address = listener->address,
        .client_port = client_port,
        .port = listener->port,
    };
    PIN_KIND(&key) = KEY_PINS_LISTENER;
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
    if (pinned && is_segment && continues_syn(tcp, packet->tcp_flags, pinned)) {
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

/* This says whether a listener has an entry for a flow, and whether that entry has expired. */
enum flow_entry { NO_ENTRY, EXPIRED_ENTRY, LIVE_ENTRY };

/* These are the arguments of entry_at_listener(). */
struct entry_search {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 protocol;
};

/* Return what kind of entry an l4 listener has for a client and port, as an enum flow_entry. */
long entry_at_listener(struct entry_search *search) {
    struct flow_match match;

    if (!search || listener_at(search->listener)->mode != L4 ||
        !find_flow(&search->client, search->client_port, search->listener, &match))
        return NO_ENTRY;
    return is_expired(match.word, search->protocol, search->listener, bpf_jiffies64()) ? EXPIRED_ENTRY : LIVE_ENTRY;
}

/*
 * Return the number of the listener that a flow belongs to. `is_segment` is false for an ICMP error or a non-first
 * fragment, which must not change any state.
 */
static __always_inline __u16 current_or_previous(const struct directory *directory, const union address *client,
                                                 __be16 client_port, __u32 protocol, const struct packet *packet,
                                                 bool is_segment, __u16 current, const bool dry_run) {
    __u16 previous = directory->listeners[current & (LISTENERS - 1)].earlier & (LISTENERS - 1);
    bool previous_is_dsr = directory->listeners[previous].mode != L4;

    if (protocol == IPPROTO_TCP && is_segment && opens_flow(packet) &&
        (!previous_is_dsr || directory->listeners[current].mode == L4))
        return current;

    struct entry_search search = {*client, client_port, current, protocol};
    enum flow_entry at_current = CALL(entry_at_listener, &search);

    if (at_current == LIVE_ENTRY)
        return current;
    search = (struct entry_search){*client, client_port, previous, protocol};

    enum flow_entry at_previous = CALL(entry_at_listener, &search);

    if (at_previous == LIVE_ENTRY)
        return previous;
    /*
     * A late segment, such as the ACK for a retransmitted FIN, still belongs to the expired flow. If the client had
     * reused its port, the current listener would have an entry.
     */
    if (at_previous == EXPIRED_ENTRY && at_current == NO_ENTRY && protocol == IPPROTO_TCP &&
        directory->listeners[current].mode == L4)
        return previous;
    if (previous_is_dsr && protocol == IPPROTO_TCP)
        return dsr_connection_listener(directory, client, client_port, packet, is_segment, current, previous, dry_run);
    return current;
}

/* Return the number of the listener that should handle a packet whose listener has a previous one. */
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
