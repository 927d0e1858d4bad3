// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the entries of the connection log (connection_log.c). gale-lb copies a struct connection_record to
 * the disk as it is, so its layout and the numbers of the endings belong to a stored format
 * (gale/core/flows/connection_log.py).
 */
#pragma once
#include "lib/address.h"

/* An ending says who or what ended a connection. gale-lb has further numbers for the flows that it ends itself. */
enum ending {
    STILL_OPEN,
    CLIENT_CLOSED, /* This and the next three are in the order of enum direction. */
    SERVER_CLOSED,
    CLIENT_RESET,
    SERVER_RESET,
    WENT_IDLE,
    EVICTED,
    ADDRESS_MOVED,
    LOG_DISABLED,
    MEMBER_LOST,
};

/* This is the key of a flow in `logged_flows`. It does not depend on the size or the secrets of the flow tables. */
struct logged_key {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 zero;
};

/* This is what the log keeps of one connection. The times use the clock of bpf_ktime_get_ns(). */
struct connection_record {
    union address client;
    union address address; /* The client connected to this address. */
    __u64 start;
    __u64 end;      /* While the connection is open, this is the time of its last packet. */
    __u64 bytes[2]; /* This counts the payload in each enum direction. */
    __u16 node;
    __u16 generation;
    __be32 node_address;
    __be16 client_port, port, node_port, source_port;
    __u16 listener;
    __u8 protocol;
    __u8 ending;  /* This is an enum ending. */
    __u8 resumed; /* This is 1 if the connection was already open at `start`. */
    __u8 zero[3];
};
_Static_assert(sizeof(struct connection_record) == 88, "the size must match gale/core/flows/connection_log.py");

/* This is the record of an open connection, with the state that is needed to complete it. */
struct logged_flow {
    struct connection_record record;
    __u32 next[2];   /* In each direction, this is the position after the last byte that was counted. */
    __be32 isn;      /* HANDSHAKE_ACK() distinguishes connections with the same ports. */
    __u8 closing[2]; /* In each direction, this says whether a FIN or a RST was seen. */
    __u8 first;      /* This is the ending that the first FIN or RST stands for. */
    __u8 source;     /* This is the number of the flow's SNAT address. */
};

/* This counts the bytes of an active connection until they are added to its record (byte_counters.c). */
struct byte_counter {
    union address client;
    union {
        __u64 word; /* A connection takes the counter by exchanging this atomically. */
        struct {
            __be16 client_port;
            __u16 listener; /* This is NO_LISTENER while no connection has the counter. */
            __u32 seen;     /* This is the time of the last packet, in jiffies. */
        };
    };
    __u32 next[2]; /* These run ahead of the fields of the same name in struct logged_flow. */
};
_Static_assert(sizeof(struct byte_counter) == 32, "it must fill half a cache line");
