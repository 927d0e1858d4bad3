// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the state of spliced connections. gale splices a connection when it answers the client's handshake
 * itself, and opens the node's connection only afterwards. It does that to read a TLS server name first, and to keep
 * forged SYNs from the nodes. splice_client.c describes the steps.
 *
 * The node measures its first round trip to gale instead of to the client. That can slow the start of BBR, but not of
 * CUBIC.
 *
 * A new gale-lb compares the layouts of maps with those of the running one by name, so the struct and field names must
 * not change (abi.h).
 */
#pragma once
#include <linux/types.h>
#include "abi.h"

enum splice_state {
    NOT_SPLICED,
    SPLICE_SYN_SENT, /* gale has sent the node a SYN. */
    SPLICE_OWING,    /* The node has answered, but has not acknowledged all that the client will not send again. */
    SPLICE_OPEN,     /* Segments only need to be translated. The struct no longer changes. */
};

/*
 * This translates between the handshake that the client has seen and the one that the node has made. It has the same
 * index as the flow's return path, and belongs to that flow only while its state words have the flag SPLICED (flow.h).
 * The client's own sequence numbers and timestamps need no translation.
 */
struct splice {
    __u32 seq_delta;   /* This is the node's sequence number minus the one that the client sees. */
    __u32 stamp_delta; /* This is the same for the node's timestamps. */
    __u32 cookie;      /* This is the number with which the client acknowledged gale's SYN/ACK. */
    __u8 state;        /* This is an enum splice_state. */
    __u8 node_scale;   /* This is the window scale that the node announced, or 0. */
    __u8 our_scale;    /* This is the window scale that gale announced to the client, or 0. */
    __u8 client_scale; /* This is the client's window scale if the node does not know about it, and otherwise 0. */
};
_Static_assert(sizeof(struct splice) == 16, "load balancers exchange it in this size");

/* This is a copy of what a client's segments need from a struct splice, at the flow's index in `flows`. */
struct cached_splice {
    /* The copy belongs to the flow only while this equals the result of cache_tag(). */
    union {
        __u64 tag;
        struct {
            __u32 node_and_port;
            __u16 dispatcher, version;
        };
    };
    __u32 seq_delta, stamp_delta;
};

/* This is what gale must remember about a client until its node has taken over. It is part of a struct hello. */
struct opening {
    __u64 answered;     /* This is 1 once a node has sent its SYN/ACK. It is accessed atomically. */
    __u32 cookie;       /* This is as in struct splice. It also holds the options of the client's SYN. */
    __u32 place;        /* This is the index in `returns` of the flow that the latest SYN has opened. */
    __u32 client_stamp; /* This is the client's latest timestamp. */
    __u32 first_call;   /* This is when the first SYN went to a node, in jiffies, or 0. */
    __u32 called;       /* This is the same for the latest SYN. */
    __u32 node_awaits;  /* This is the latest acknowledgement number of that node. */
    __u16 acked;        /* gale has acknowledged this many of the client's bytes. */
    __u16 window;       /* This is the client's latest receive window. */
    __u16 listener;     /* This is the listener that serves the connection, or NO_LISTENER until that is known. */
    __u8 stamped;       /* This is 1 if the client uses timestamps. */
    __u8 turns;         /* gale replies to this many more of the node's segments. Each client segment renews it. */
    __u16 node_mss;     /* This is the segment size that the node has announced. */
    __u8 zero[6];       /* The first byte is LATER_SEGMENTS. */
};
/* This counts the segments that a node has got behind its first one, less its bare resets (sort_bare_reset()). */
#define LATER_SEGMENTS(opening) ((opening)->zero[0])
_Static_assert(sizeof(struct opening) % 8 == 0, "open_hello() clears whole words");

/*
 * This limits what gale offers a client to what all servers behind the port support. gale-lb asks them beforehand
 * (gale/lb/checks/splice_offers.py). A field that is 0 sets no limit.
 */
struct offer {
    __u16 mss, window;
    __u16 lacks; /* These are bits of enum lacking_option. */
};
enum lacking_option { LACKS_SACK = 1, LACKS_STAMPS = 2, LACKS_SCALE = 4 };

/* gale-lb writes these settings for spliced connections. */
struct splice_control {
    __u16 mtu;       /* gale announces a segment size that fits this MTU. With 0, it is 1500. */
    __u16 explained; /* If this is not NO_LISTENER, a dry run opens a flow of this listener instead of sending a cookie.
                      */
    __u8 offers[6 * LISTENERS]; /* This has a struct offer for each listener that a client's SYN can arrive at. */
};
