// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the parameters of SNAT port allocation, which port_search.c carries out. A TCP flow keeps the
 * client's own port if that is free, and otherwise gets a pseudo-random one. A UDP flow never keeps it on purpose.
 *
 * Unless its SNAT address floats, a flow shares that address with this machine's own connections. It then skips ports
 * that have a socket (host_traffic.c), and avoids the range from which the kernel picks ports
 * (gale/dataplane/listening/own_ports.py). It borrows from that range only if it finds no other free port, and
 * host_traffic.c then sorts out the replies.
 *
 * If a fraction u of the ports towards a node is in use, all probes fail with a probability of u^PORT_PROBES. That is
 * one new flow in 2,400 at 97 %, and one in 500,000 at 95 %. Each probe costs a cache miss, so a node's searches are
 * cut short while most of them fail.
 */
#pragma once
#include "flows/flow.h"

#define PORT_PROBES 256 /* A search tries at most this many ports. */
#define PORT_PROBES_USUAL                                                                                              \
    48 /* It tries more than these only if a flow would otherwise lose its port or be refused.                         \
        */
/* After the first, this many probes are equal on all load balancers and releases. */
#define PORT_PROBES_SHARED 8
#define HURRIED_AFTER 4     /* After this many failed searches within a second, one of the next two limits applies. */
#define PORT_PROBES_FLOOD 4 /* This is the limit once a port can be reused. */
#define PORT_PROBES_HOPELESS 16 /* This is the limit if those searches have found none. */
#define PORT_LOW 1024           /* Random ports range from this one to 65535. */

#define DEMAND_MEMORY TICKS(30)

/* Return what is known about the ports of a return path's node. Now and then, two nodes share an entry. */
static __always_inline struct port_demand *demand_at(const struct return_path *path);

/* Return when a client's address was last seen to have BUSY_CLIENT_PORTS among the first ports of one search. */
static __always_inline __u32 *busy_client(const union address *client);
#define BUSY_CLIENT_PORTS 3

/* Return true if such a time, or one of struct port_demand, still applies. */
static __always_inline bool is_recent(__u32 time, __u32 now) {
    return was_within(time, now, DEMAND_MEMORY);
}

/* Return the nth port from PORT_LOW that is not avoided. This has no branch, because it is used in an unrolled loop. */
static __always_inline __be16 nth_port(__u32 n, struct port_range avoided) {
    __s64 is_above = (__s64)avoided.first - 1 - PORT_LOW - n;

    asm("" : "+r"(is_above));
    is_above >>= 63;
    asm("" : "+r"(is_above));
    return bpf_htons(PORT_LOW + n + (avoided.count & is_above));
}

/* Return the port that a flow tries first. At most half of the ports are avoided, so each has a substitute. */
static __always_inline __be16 first_port(__be16 client_port, struct port_range avoided) {
    __u16 n = bpf_ntohs(client_port) - avoided.first;

    return n < avoided.count ? nth_port(n, avoided) : client_port;
}

/*
 * Return the port that a UDP flow passes to first_port(). Many devices send from one fixed port, and would each get the
 * datagrams for the one before. So every address has its own offset.
 */
static __always_inline __be16 shifted_port(const union address *client, __be16 client_port) {
    __u16 port = bpf_ntohs(client_port) + ((high_half(client) * HASH_SEED + low_half(client)) * PORT_KEY >> 48);

    return bpf_htons(port + is_less(port, PORT_LOW) * PORT_LOW);
}

/* Scale a random number to a port. */
static __always_inline __be16 random_port(__u32 random, struct port_range avoided) {
    return nth_port((__u64)random * (65536 - PORT_LOW - avoided.count) >> 32, avoided);
}

/* Return the next number of a linear congruential generator with Knuth's constants for 32 bits. Any seed will do. */
static __always_inline __u32 next_random(__u32 random) {
    return random * 1664525 + 1013904223;
}
