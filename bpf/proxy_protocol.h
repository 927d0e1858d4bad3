// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* The header of the PROXY protocol, version 2, and what gale keeps of a handshake that carries it (proxy_protocol.c).
 */
#pragma once
#include "abi.h"
#include "packet.h"

#define HANDSHAKES 65536
#define TCP_PSH 0x08
#define TCP_URG 0x20

/* With the node's number in it, an entry is of one connection, however often the ports are used. */
struct handshake_key {
    __be32 isn;
    __be16 client_port, source_port;
};

/* Both sides write without a lock. A lost write costs a retransmission, and lets nothing through. */
struct handshake {
    __u32 first;   /* sequence number of the client's first byte; if `missed`, of the byte that the node awaits */
    __be16 window; /* the client's latest */
    __u8 missed;   /* this load balancer has not seen the SYN/ACK */
    __u8 sent;     /* the header is on its way */
    __u8 overtook; /* since then, a segment has gone without it */
    __u8 reset;    /* the node has reset such a segment, as it does with SYN cookies */
    __u8 turns;    /* so many of the node's segments may turn round: each of the client's grants some */
    __u8 zero;
};

#define PENDING_HEADERS 16384
#define PROXY_WORDS 13

/*
 * This is a header that a client's bare ACK has carried, and that the node has not acknowledged yet. No client repeats
 * a bare ACK, and a node that has answered with a SYN cookie does not repeat its SYN/ACK. So if such a node drops the
 * segment, because its accept queue is full, gale-lb has to send it again (gale/dataplane/flows/pending_headers.py).
 */
struct pending_header {
    union address source, node;
    __u32 place;  /* of the flow in `returns` */
    __u32 since;  /* in jiffies */
    __u8 tcp[60]; /* the segment's TCP header, still with the ports of client and service */
    __u8 header[4 * PROXY_WORDS];
};

static __always_inline struct handshake_key handshake_key(const struct return_path *path, __be32 isn) {
    return (struct handshake_key){isn, path->client_port, path->source_port};
}

static __always_inline bool uses_proxy_protocol(const struct listener *listener) {
    return listener->options & PROXY_PROTOCOL;
}

#define SIGNATURE_1 0x50524f58 /* how each version begins: "PROX" */
#define SIGNATURE_2 0x0d0a0d0a

static __always_inline __u32 proxy_header_size(int version) {
    return version == 4 ? 28 : 4 * PROXY_WORDS;
}

static __always_inline void write_proxy_header(__be32 *words, const union address *client, __be16 client_port,
                                               const struct listener *listener, const int version) {
    const int address_words = version == 4 ? 1 : 4;
    __be16 *ports = (__be16 *)(words + 4 + 2 * address_words);

    words[0] = bpf_htonl(SIGNATURE_2);
    words[1] = bpf_htonl(0x000d0a51);
    words[2] = bpf_htonl(0x5549540a);
    words[3] = bpf_htonl(version == 4 ? 0x2111000c : 0x21210024); /* version and command, family, length */
    for (int word = 0; word < address_words; word++) {
        words[4 + word] = client->words[4 - address_words + word];
        words[4 + address_words + word] = listener->address.words[4 - address_words + word];
    }
    ports[0] = client_port;
    ports[1] = listener->port;
}
