// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the scratch space that the steps of splicing share while they handle one packet. It is a per-CPU
 * map, because the stack has no room for it.
 */
#pragma once
#include "splice/hello.h"
#include "load_constants.h"
#include "lib/packet.h"

#define OPTIONS_MAX 40 /* TCP options take at most this many bytes. */

/* This holds the options of a segment while tcp_options.c reads or changes them. */
struct tcp_options {
    __u32 size, at;           /* The options have `size` bytes, and the next one starts at `at`. */
    __u32 add_echo, add_sack; /* These are added to the echoed timestamp and to the edges of SACK blocks. */
    __u32 stamp;              /* This and the following fields are the results. They are 0 without the option. */
    __u16 mss;
    __u8 stamp_at; /* This is the offset of the timestamp within the options. */
    __u8 scale;    /* This is the window scale plus one. */
    __u8 sack, zero[7];
    __u8 bytes[2 * OPTIONS_MAX]; /* The size is doubled so that the verifier can see that every access fits. */
};

/* This describes the TCP segment that has arrived. */
struct arrived_segment {
    __u32 seq, ack;
    __u16 window;
    __u16 header; /* This is the size of its TCP header. */
    __u32 size;   /* This is the size of its data. */
};

/* This describes a TCP segment that gale is about to send itself (own_segments.c). */
struct own_segment {
    __u32 seq, ack;
    __u32 stamp, echo;        /* These are sent if `stamped` is 1. */
    __u32 sack_from, sack_to; /* This is a SACK block, unless the two are equal. */
    __u16 window;
    __u16 size; /* This is the size of its data. */
    __u8 flags, stamped;
    __u8 sack, scale; /* These and `mss` are the options of a SYN, as in struct tcp_options. */
    __u16 mss;
    __u8 zero[6];
};

/* These are the headers of such a segment. An IPv4 header takes the second half of `ip`. */
struct own_headers {
    __u8 ip[40];
    __u8 tcp[20];
    __u8 options[68]; /* The excess lets the verifier see that every access fits. */
};

/* This is the progress of sending a client's first bytes to its node. Offsets count from the PROXY header's start. */
struct replay {
    __u32 from, to;    /* This range is being sent. */
    __u16 header_size; /* This is the size of the PROXY header, or 0. */
    __u8 run;          /* This many runs of bytes behind a gap have been started. */
    __u8 fin;          /* This is 1 if the client's FIN follows the range. */
    __u32 ready;       /* This is 1 if the packet holds a complete segment that has not been sent yet. */
};

struct splice_work {
    __u64 word;          /* This is the state word of the flow's return path, or 0 if the packet has no usable flow. */
    __u64 cache_tag;     /* This is the result of cache_tag() for the flow. */
    __u32 flow_index;    /* This is the flow's index in `flows`. */
    __u32 index;         /* This is its index in `returns` and `splices`. */
    __u32 handshake_ack; /* This is HANDSHAKE_ACK() of the return path, in host byte order. */
    __u32 cookie;        /* This and `state` are copied from the flow's struct splice. */
    __u32 ticket;        /* This is the connection's ticket for `hellos`. */
    __u16 dispatcher;    /* This is the listener in the hash chain for the packet's address and port. */
    __u16 owner;         /* This is the listener that has an entry in `flows` for the client, or NO_LISTENER. */
    __u8 state;          /* This is NOT_SPLICED unless the packet has a spliced flow. */
    __u8 displaced;      /* This is 1 if the connection has taken another one's entry in `hellos`. */
    __u8 zero[6];
    __u8 macs[16]; /* The first 12 bytes are the MAC addresses for gale's own segment in XDP. */
    struct arrived_segment segment;
    struct replay replay;
    struct own_segment own;
    struct own_headers headers;
    struct tcp_options options;
    struct summed_part summed;
};

/* This counts how often a segment has come that may carry a cookie, but cannot prove it (splice_cookies.c). */
struct unproved_segment {
    __u32 fingerprint;
    __u32 since; /* This is when it first came, in jiffies. */
    __u32 count;
};
#define UNPROVED_SEGMENTS 4096
#define SPENT_COOKIES (1 << 18)

/* These are the arguments of renumber_for_client(). */
struct spliced_reply {
    __u32 index;  /* This is the flow's index in `splices`. */
    __u32 offset; /* This is where the TCP header starts in the frame. */
};

/* Return true if the packet is a SYN that gale has built for a spliced connection. */
static __always_inline bool is_own_syn(const struct packet_meta *meta) {
    return SPLICING && meta->cookie;
}
