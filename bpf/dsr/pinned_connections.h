// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file explains how established connections stay on their node in modes l2 and l3 when their slot moves.
 *
 * These modes normally keep no state, and a flow's slot alone selects its node. If a slot simply got a new owner, its
 * open connections would reach a node that does not know them, and would be reset. So gale-lb flags the slot as MOVED
 * and records its previous owner. Packets in other slots pay nothing for this. TCP packets in a moved slot consult the
 * table of pinned connections, an LRU map whose stored name is `strays`, by these rules:
 *
 * 1. A connection that has an entry goes to the node in that entry, as long as the node exists. So does one that is in
 *    the map `reported`, where gale-lb keeps what the agents know from their sockets (socket_reports.py).
 * 2. During the LEARNING period after the move, every new connection gets an entry. An unknown connection must
 *    therefore be older than the move, and is pinned to the previous owner. After that period, an unknown connection
 *    goes to the current owner. gale-lb ends the period as soon as the previous owner has reported its connections.
 * 3. A SYN always goes to the current owner, and does not change the pinned node, because its source address may be
 *    spoofed. The entry records the SYN separately. The connection moves to the SYN's node only when a later packet
 *    continues from the SYN's sequence number. A spoofer does not know the real client's numbers, so that client's
 *    packets do not continue a forged SYN.
 * 4. While such a SYN is pending, a RST without the ACK flag goes to the SYN's node too, and changes no entry. If that
 *    node still has a socket of an older connection from the same port, it answers the SYN with an ACK for that
 *    connection. The client replies with this RST, which has the old connection's sequence number, and the node accepts
 *    the SYN only after it has got the RST (RFC 9293, section 3.5.1). The price is that a spoofed SYN can divert the
 *    real client's RST, and the real node then keeps its socket until it next sends something.
 *
 * If the slot moves again during the learning period, the previous owner and the start time stay as they are, so a
 * connection without an entry still belongs to the first owner. However often slots move, a connection keeps its node
 * if it is reported, or if its client sends something within LEARNING of a move. Any other goes to the current owner.
 * gale-lb clears the flag when no connection needs it any more (gale/dataplane/flows/pinned_connections.py). Entries
 * that are older than the flag are ignored.
 *
 * For a node that IS_UNREPORTED, the packet path writes `reported` itself, in all slots. It remembers a connection from
 * its second segment to its FIN or RST, so a flood from random sources adds nothing, and SYNs never do. That map evicts
 * nothing. While the packet path's half of it is full, further connections have only rule 2.
 *
 * UDP has no connections, so datagrams go to the new owner at once. ICMP errors follow their connection, and never
 * change an entry.
 *
 * Load balancers with floating addresses replicate these entries to each other
 * (gale/dataplane/flows/pinned_sharing.py).
 *
 * Times are the low 32 bits of jiffies, and their differences stay correct when the counter wraps.
 */
#pragma once
#include "abi.h"
#include "lib/packet.h"

#define PINNED_REFRESH_INTERVAL JIFFIES_PER_S /* Packets update their entry's timestamp this often. */
#define CLIENT_FIRST_FLIGHT 16384 /* A client may send this many bytes after its SYN before the owner has seen any. */

/*
 * This key identifies a pinned TCP connection. It is built from the packet alone, so it does not depend on numbers that
 * a particular start of gale-lb assigns. The name of the struct is part of the stored layout.
 */
struct stray_key {
    union address client, address;
    __be16 client_port, port;
    __u32 zero; /* Use PIN_KIND(). */
};
/* This is 0 in the key of a pin to a node, and KEY_PINS_LISTENER in that of a pin to a listener. */
#define PIN_KIND(key) ((key)->zero)

/* An entry with this key pins a connection to a listener (previous_listener.c). Its `node` and `next` are listener
 * numbers. */
#define KEY_PINS_LISTENER 1

/*
 * This is a pinned connection. A new gale-lb takes the map over from the running one, so the names of the struct and
 * its fields cannot change (abi.h).
 */
struct stray {
    __u32 seen;      /* This is the time of the last packet, in jiffies. */
    __u32 opening;   /* This is the sequence number that follows the last SYN. */
    __u32 slot;      /* This is the connection's slot, as an index into a table of the largest size. */
    __u16 node;      /* This is the pinned node, or NO_OWNER if only a SYN has been seen. */
    __u16 next;      /* This is the node that got the last SYN, or NO_OWNER if no SYN is pending. */
    __u8 birth;      /* This is the generation of `node`. */
    __u8 next_birth; /* This is the generation of `next`. */
    __u8 ended;      /* This is 1 if the client has sent a FIN or RST. */
    __u8 zero;
};

/* This is a connection that a node's agent has reported. The fields mean the same as in `struct stray`. */
struct reported_socket {
    __u32 seen, slot;
    __u32 session; /* This identifies the agent's stream of reports, or is 0 if the packet path made the entry. */
    __u16 node;
    __u8 birth, ended;
};

/* Return true if the segment belongs to the connection that the last SYN started, by rule 3 or 4. */
static __always_inline bool continues_syn(const struct tcphdr *tcp, __u8 flags, const struct stray *pinned) {
    if (pinned->next == NO_OWNER)
        return false;
    return bpf_ntohl(tcp->seq) - pinned->opening < CLIENT_FIRST_FLIGHT || (flags & (TCP_RST | TCP_ACK)) == TCP_RST;
}
