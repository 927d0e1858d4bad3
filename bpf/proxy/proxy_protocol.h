// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the state that gale keeps about a handshake that carries a PROXY protocol header. proxy_protocol.c
 * explains the mechanism. A new gale-lb compares the layouts of maps with those of the running one by name, so the
 * struct and field names must not change (abi.h).
 */
#pragma once
#include "abi.h"
#include "lib/packet.h"

/*
 * This key identifies a handshake. It includes the node's initial sequence number, so an entry belongs to one
 * connection however often the ports are reused.
 */
struct handshake_key {
    __be32 isn; /* Use HANDSHAKE_ACK(). */
    __be16 client_port, source_port;
};

/*
 * This is the state of a handshake. Both directions write it without a lock. A lost write costs a retransmission, but
 * never lets a forbidden segment through.
 */
struct handshake {
    /*
     * This is the sequence number of the client's first byte or, if `missed` is set, of the byte that the node expects.
     */
    __u32 first;
    __be16 window; /* This is the client's latest receive window. */
    __u8 missed;   /* This load balancer has not seen the SYN/ACK. */
    __u8 sent;     /* The header has been sent. */
    __u8 overtook; /* The client's current flight has had a segment without the header. */
    __u8 reset;    /* The node has reset such a segment, as it does when it uses SYN cookies. */
    __u8 turns;    /* This many node segments may be reflected. Each client segment renews the budget. */
    __u8 zero;
};

#define HEADER_MAX 104 /* This is the size of the longest header in bytes, which is a text header for IPv6. */
#define HEADER_INDEX_MASK 127

/*
 * This is a header that was sent with a client's bare ACK, and that the node has not acknowledged yet. A client does
 * not retransmit a bare ACK, and a node that has replied with a SYN cookie does not retransmit its SYN/ACK. So if such
 * a node drops the segment because its accept queue is full, gale-lb has to send it again
 * (gale/dataplane/flows/pending_headers.py).
 */
struct pending_header {
    union address source, node;
    __u32 place;  /* This is the flow's index in `returns`. */
    __u32 since;  /* This is when the header was sent, in jiffies. */
    __u8 tcp[60]; /* This is the segment's TCP header, still with the ports from before NAT. */
    __u32 size;   /* This is the size of `header` in bytes. */
    __u8 header[HEADER_MAX];
};

/* This is the scratch space in which proxy_header.c builds a header. */
struct proxy_header {
    union address address; /* This is the client's address at first, and then the one that is being written as text. */
    __be16 client_port;
    __u16 listener;
    __u8 version; /* This is the IP version. */
    __u8 omitted; /* This is the result of omitted_groups(). */
    __u8 base, separator;
    __u64 number; /* This and the two fields before it are the arguments of append_number(). */
    struct pending_header pending;
    __u8 slack[HEADER_INDEX_MASK + 1 - HEADER_MAX]; /* This lets the verifier see that every access fits. */
};

/* Return the key of the handshake with this initial sequence number on a return path. */
static __always_inline struct handshake_key handshake_key(const struct return_path *path, __be32 handshake_ack) {
    return (struct handshake_key){handshake_ack, path->client_port, path->source_port};
}

/* Return true if the listener sends a PROXY header to its nodes. */
static __always_inline bool uses_proxy_protocol(const struct listener *listener) {
    return listener->options & PROXY_PROTOCOL;
}

#define SIGNATURE_1 0x50524f58 /* A header of version 1 starts with these bytes, "PROX". */
#define SIGNATURE_2 0x0d0a0d0a /* A header of version 2 starts with these bytes. */
