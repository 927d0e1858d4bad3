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

static __always_inline __u32 changed_at(const struct directory *known, __u16 listener) {
    return ((const __u32 *)known->changed)[listener & (LISTENERS - 1)];
}

/* Whose a connection is that may be one of l2 or l3. */
static __always_inline __u16 listener_of_direct(const struct directory *known, const union address *client,
                                                __be16 client_port, const struct packet *packet, bool tells,
                                                __u16 present, __u16 earlier, const bool dry) {
    const struct listener *listener = &known->listeners[present & (LISTENERS - 1)];
    const struct tcphdr *tcp = packet->transport;
    __u32 now = bpf_jiffies64();
    bool learning = now - changed_at(known, present) < LEARNING;
    struct stray fresh = {.seen = now};
    struct stray_key key = {
        .client = *client,
        .address = listener->address,
        .client_port = client_port,
        .port = listener->port,
        .zero = OF_LISTENER,
    };
    struct stray *stray = strays.lookup(&key);

    tells = tells && (void *)(tcp + 1) <= packet->end;
    if (tells && opens(packet)) {
        fresh.opening = bpf_ntohl(tcp->seq) + 1;
        fresh.next = present;
        if (stray && !dry) {
            stray->opening = fresh.opening;
            stray->next = present;
        } else if (learning && !dry) {
            strays.update(&key, &fresh);
        }
        return present;
    }
    if (stray && tells && continues(tcp, stray)) {
        fresh.node = stray->next;
    } else if (stray && stray->node != NO_LISTENER) {
        if (tells && !dry)
            see_stray(stray, packet, now);
        return stray->node == earlier ? earlier : present;
    } else if (learning) {
        fresh.node = earlier;
        if (stray) {
            fresh.opening = stray->opening;
            fresh.next = stray->next;
        }
    } else {
        return present;
    }
    fresh.ended = tells && packet->tcp_flags & TCP_FIN;
    if (tells && !dry && !(packet->tcp_flags & TCP_RST))
        strays.update(&key, &fresh);
    return fresh.node == earlier ? earlier : present;
}

enum flow_entry { NO_ENTRY, EXPIRED_ENTRY, LIVE_ENTRY };

/* Return what kind of entry an l4 listener has for this client and port. */
static __always_inline enum flow_entry entry_at_listener(const struct directory *known, const union address *client,
                                                         __be16 client_port, __u32 protocol, __u16 number) {
    struct found found;

    if (known->listeners[number & (LISTENERS - 1)].mode != L4 || !find_flow(client, client_port, number, &found))
        return NO_ENTRY;
    return life_over(found.word, protocol, bpf_jiffies64()) ? EXPIRED_ENTRY : LIVE_ENTRY;
}

/* The listener of a flow, by its number. `tells`: not by an error about the flow, or a later fragment. */
static __always_inline __u16 present_or_earlier(const struct directory *known, const union address *client,
                                                __be16 client_port, __u32 protocol, const struct packet *packet,
                                                bool tells, __u16 present, const bool dry) {
    __u16 earlier = known->listeners[present & (LISTENERS - 1)].earlier & (LISTENERS - 1);
    bool direct = known->listeners[earlier].mode != L4;

    if (protocol == IPPROTO_TCP && tells && opens(packet) && (!direct || known->listeners[present].mode == L4))
        return present;

    enum flow_entry at_present = entry_at_listener(known, client, client_port, protocol, present);

    if (at_present == LIVE_ENTRY)
        return present;

    enum flow_entry at_earlier = entry_at_listener(known, client, client_port, protocol, earlier);

    if (at_earlier == LIVE_ENTRY)
        return earlier;
    /*
     * A late segment, such as the ACK for a retransmitted FIN, still belongs to the expired flow. If the client had
     * used its port again, the present listener would have an entry.
     */
    if (at_earlier == EXPIRED_ENTRY && at_present == NO_ENTRY && protocol == IPPROTO_TCP &&
        known->listeners[present].mode == L4)
        return earlier;
    if (direct && protocol == IPPROTO_TCP)
        return listener_of_direct(known, client, client_port, packet, tells, present, earlier, dry);
    return present;
}

/* Of a packet whose listener has an earlier one: the number of the one that its flow belongs to. */
long choose_listener(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct facts *facts = call.values;
    struct packet packet;

    if (!resume(&packet, facts, FRAME(ctx), FRAME_END(ctx), EITHER_VERSION))
        return NO_LISTENER;
    return present_or_earlier(DIRECTORY, &facts->source, packet.source_port, packet.flow_protocol, &packet,
                              !is_error(facts) && packet.fragment != LATER, packet.listener & (LISTENERS - 1), DRY);
}
