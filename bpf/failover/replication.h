// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file explains how l4 flows are replicated between load balancers, and defines the messages. When a floating
 * address moves, its flows continue on the new holder, to the same node and from the same port.
 *
 * 1. The kernel mirrors a TCP flow when its node accepts it, before the client can see the connection (flow_mirror.c).
 *    Each other load balancer inserts a half-open copy, so a SYN flood can never displace established flows there.
 *    Most connections are short, and this is all that they cost. Their ends travel with later messages.
 * 2. gale-lb streams the flows that are established when it scans the table, and later their ends (flow_sync.c). That
 *    turns the copies of lasting connections into established ones, and also covers UDP and lost messages.
 * 3. After a takeover, the first packets of a connection establish its copy. gale-lb probes both ends of the flows that
 *    stay silent, because they may have closed unnoticed (gale/dataplane/flows/inherited.py).
 *
 * flow_import.c inserts the copies from both sources. Any message may be lost, so a copy may be outdated. tcp_proof.c
 * and port_shares.h make sure that it then delivers nothing.
 */
#pragma once
#include "abi.h"
#include "lib/packet.h"
#include "splice/splice.h"

#define KILLED_BY_HOLDER 2 /* gale-lb sets this in shared_flow.ended for a flow that only the holder could end. */

#define SHARED_FINS_SHIFT (WORD_FLAGS - 1) /* This shifts BOTH_FINS into `tags`, where 0.8.0 ignores them. */
#define SHARED_HABITS_SHIFT 3              /* This does so for SHARED_HABITS, which 0.9.0 ignores. */

/* This is a flow as load balancers exchange it. */
struct shared_flow {
    union address client;
    __be16 client_port;
    __u16 listener; /* In transit, this is the listener's number on the sending load balancer. */
    __u16 node;
    __be16 source_port;
    __be32 node_address; /* This guards against a node number that has been reused. */
    __u8 ended;          /* This is 0 for an open flow, 1 for one that its ends have closed, or KILLED_BY_HOLDER. */
    __u8 source;         /* In transit, this number of the SNAT address is the sender's too. */
    __u16 variant;       /* gale-lb records here which listener settings the flow began with, or 0 if unknown. */

    /* This is the return route (client_routes.c), or all zeroes if it is unknown. Messages carry it separately. */
    __u8 mac[6];
    __be16 vlan[2];
    __u8 tags;              /* The higher bits have the FINs of a TCP connection, or a UDP server's habits. */
    __u8 is_report;         /* This is 1 if the sender is not the holder, and only reports a packet of the client. */
    __be32 ack_or_lifetime; /* This is ACK_OR_LIFETIME(), or 0 if it is unknown. It travels with the route. */

    /* Its state is SPLICE_OPEN for a spliced flow, and otherwise it is all zeroes. Messages carry it separately too. */
    struct splice splice;
};
_Static_assert(sizeof(struct shared_flow) == 32 + 16 + 16, "the size must match gale/types.py");

/* This says how far a flow has got. Versions before 0.7.0 leave it all zeroes. */
union progress {
    struct sequences numbers; /* This is for TCP. */
    __u64 idle_ms;            /* This is for UDP. */
};

/* This identifies a TCP connection that has ended, by the key of its return path. */
struct flow_end {
    __u64 node;
    __be16 node_port, source_port;
    __be32 handshake_ack; /* This is 0 in an unused entry. */
};
#define RECENT_ENDS 256    /* This many ends can wait for a message. */
#define ENDS_PER_MESSAGE 2 /* Connections end as often as they open, so a backlog shrinks. */

/* This is the end of every datagram of flow_mirror.c. A new layout needs a new value of MIRROR_MAGIC. */
struct mirror_message {
    __u64 token;  /* The receiver has chosen this for the sender. It selects the entry in `peers`. */
    __u64 serial; /* This counts the sender's messages to this receiver. */
    struct shared_flow flow;

    /* Listeners have different numbers on each load balancer, so these fields describe the flow's listener. */
    union address address;
    __u64 service_tag; /* This is 0 unless the listener is NAMED. */
    __be16 port;
    __u8 proxy_options; /* These are the bits PROXY_PROTOCOL and PROXY_TEXT. */

    __u8 header_size;     /* This is the size of the PROXY header, which the node has not received yet. */
    __u32 first;          /* This is the sequence number of the client's first byte. */
    union address source; /* This is the SNAT address. */
    __be16 node_port;
    /* With 1, there is only a client and its cookie (cookie_mirror.c). Version 0.6.0 counts that as unusable. */
    __u8 is_cookie;
    __u8 zero[5];
    struct flow_end ends[ENDS_PER_MESSAGE];

    __u64 signature; /* This is a keyed hash of all fields before it. */
    __u64 magic;
};
#define MIRROR_MAGIC 0x01ff656c6167ff01ULL
_Static_assert(sizeof(struct mirror_message) == 184, "it must have no padding");

/* This is a SYN cookie whose connection no node has accepted yet. */
struct pending_cookie {
    struct return_path path; /* This has only the time, the client, its route, the listener and the ACK. */
    __u32 first;             /* This is the sequence number of the client's first byte. */
    __u32 zero;
};
#define PENDING_COOKIES 8192

#define MIRROR_PEERS 8
#define MIRROR_WINDOW 1024 /* A message is refused once this many later ones have overtaken it. */

/* This is the state of the messages to and from one other load balancer (gale/dataplane/flows/mirror.py). */
struct mirror_peer {
    __u64 token;   /* Messages to the peer carry this. None are sent while it is 0. */
    __u64 sent;    /* This is the last serial number, including those of messages that could not be sent. */
    __u32 ifindex; /* This is 0 while the peer's next hop is unknown. */
    __be32 source, address;
    __be16 source_port, port;
    __u8 macs[12];
    __u32 zero; /* Use HIGHEST_SEEN(). */

    __u64 own_token; /* Messages from the peer must carry this. */
    __u64 received;  /* This counts the genuine ones. */
    __u64 unusable;  /* This counts those of them whose flow could not be inserted. */
    /* This has the highest serial number received for each remainder, so that no message is accepted twice. */
    __u8 seen[8 * MIRROR_WINDOW];
};
/* This is the index of the highest serial number in `seen`. */
#define HIGHEST_SEEN(peer) ((peer)->zero)

/* The next start continues with this map, so the names of the structs and their fields must not change (abi.h). */
struct mirror {
    __u64 active; /* This is 1 while there is any peer to send to. */
    struct mirror_peer peers[MIRROR_PEERS];
};

/* These are the arguments of note_client_segment() and note_client_datagram(). */
struct client_packet {
    __u64 word;               /* The packet has found this state word in its return path. */
    struct sequences numbers; /* A node's answer would have these. A SYN's data does not count. */
    __u32 index;
    __u16 tcp_flags;
    __u16 is_indirect; /* This is 1 if only a node's datagram, or a report, shows that the UDP flow is active. */
};

/* These are the arguments of the functions in flow_import.c. */
struct import {
    struct shared_flow flow;
    union progress progress;
    struct new_flow copy; /* describe_import() fills in the path, the time and the generation. */
    __u32 mirrored;       /* This is 1 if the flow comes from flow_mirror.c. */
    __u32 rival_listener; /* This is the result of listener_of_client(). */
    __u64 delay;          /* A streamed flow has been in transit for this many jiffies longer than expected. */
};

/* These are the Ethernet, IP and UDP headers of a message. */
struct mirror_headers {
    __u16 alignment; /* This is not sent. */
    __u8 macs[12];
    __be16 protocol;
    struct iphdr ip;
    struct udphdr udp;
};
#define MIRROR_HEADERS_SIZE (sizeof(struct mirror_headers) - 2)

/* This is the scratch space of flow_mirror.c. */
struct mirror_work {
    struct mirror_message message;
    struct import import;
    struct mirror_headers headers, saved;
    struct pending_cookie cookie;
};
