// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the state of connection limits. clients.c tracks what each client uses, places.c counts the open
 * flows, and admission.c decides about new ones. gale/dataplane/balancing/limits.py writes the limits, and reads the
 * results.
 *
 * All tables share the map `limits`, because a program may use only 64 maps. The map is an array of cache lines, and it
 * has a single one unless the programs are loaded with LIMITING. Each start begins with an empty map, and counts the
 * flows before it forwards.
 */
#pragma once
#include "abi.h"

/* These are the limits of one service. 0 stands for no limit. */
struct service_limits {
    __u64 exempt; /* This is the digest of an access list that allows the exempt clients. */
    /* A connection adds `interval` to its client's debt, which may be at most `period`. Both are in RATE_UNITS. */
    __u64 interval, period;
    __u32 client_connections;
    __u32 is_enforced, has_maxima;
    /* The counts are trusted until this time in jiffies. Without gale-lb's scans, they would only grow. */
    __u32 counted_until;
    __u32 full_at[2]; /* For IPv4 and IPv6, no member had room in this jiffy. */
    __u32 abandoned;  /* A scan adds up the recent handshakes that were never completed (places.c). */
    /* gale-lb sets this while they are many. Only established flows then count at the members. */
    __u32 ignores_handshakes;
    __u32 peers;      /* This many other load balancers open flows of the service too. */
    __u32 refused_at; /* A packet was last refused in this jiffy. */
};
#define RATE_UNITS 65536 /* A jiffy has this many. */

/* This counts the open flows of a member. gale-lb writes only the last two fields. */
struct member_limit {
    __u64 counts; /* The lower half counts its open flows, and the upper half those of them that are pending. */
    __u32 key;    /* This is CONNECTION_COUNT_KEY, or 0 if the entry is free. */
    __u32 maximum;
};

/* This is what one client uses of one service. */
struct client_usage {
    /* From its lowest bit, this has the client's 32-bit fingerprint, a 10-bit generation and its open flows. */
    __u64 word;
    /* The lowest byte counts the connections in its debt, and the rest is the time at which the debt is paid. */
    __u64 debt;
};
#define USAGE_GENERATION 32 /* These two are shifts. */
#define USAGE_OPEN 42

/* This records that a limit has refused a client, or would have. */
struct refusal {
    __u64 client; /* This is the result of client_key(). */
    __u32 time;
    __u16 service, verdict;
};

/* This says which counters include the flow at the same index of `returns`. */
union place {
    __u64 whole;
    struct {
        /* These are the numbers of the two entries among all 16-byte entries of the map, or 0. */
        __u64 member : 20, client : 20;
        __u64 generation : 10; /* The client's entry counts the flow only as long as it has this generation. */
        __u64 is_pending : 1;  /* The node has not answered the SYN yet, so the peers do not know the flow. */
    };
};

/* This describes the client of a connection that may be refused. */
struct applicant {
    __u64 client; /* This is the result of client_key(). */
    __u16 listener;
    __u8 version;
    __u8 verdict; /* A limit asks for this one. */
};

struct limit_line {
    __u8 bytes[64];
};
#define LINE_ENTRIES 4 /* A line has this many members, clients or refusals, and twice as many places. */
#define REFUSAL_LINES 256
#define MEMBER_BITS 14
#define CLIENT_LINES 65536

/* Each table begins at one of these lines. That of the services comes first. */
#define FIRST_REFUSAL SERVICES
#define FIRST_MEMBER (FIRST_REFUSAL + REFUSAL_LINES)
#define FIRST_CLIENT (FIRST_MEMBER + (1 << MEMBER_BITS))
#define FIRST_MARK (FIRST_CLIENT + CLIENT_LINES) /* Each line of clients has a byte, with a bit for each of them. */
#define FIRST_PLACE (FIRST_MARK + CLIENT_LINES / 64)

/* Return what identifies a client: the upper half of an IPv6 address, or the lower half of an IPv4-mapped one. */
static __always_inline __u64 client_key(const union address *address, const int version) {
    return version == 6 ? address->halves[0] : address->halves[1];
}
