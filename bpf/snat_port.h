// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the parameters of SNAT port allocation, which find_port() in nat_open.c carries out. A flow keeps the
 * client's own port if that is free, and otherwise gets a pseudo-random one.
 *
 * The kernel is not consulted. If this machine itself connects to a node's service from SOURCE_ADDRESS and a port that
 * a flow has, its replies would go to that flow's client (see host_traffic.c for the safeguards).
 *
 * If a fraction u of the ports towards a node is in use, all probes fail with a probability of u^PORT_PROBES. That is
 * one new flow in 160 at 90 %, and one in a million at 75 %. Each probe costs a cache miss, so searches are cut short
 * while most of them fail.
 */
#pragma once
#include <linux/types.h>

#define PORT_PROBES 48 /* A search tries at most this many ports. */
/* After the first, this many probes are equal on all load balancers and releases. */
#define PORT_PROBES_SHARED 8
#define CROWDED_AFTER 4        /* After this many recent failed searches, one of the next two limits applies. */
#define PORT_PROBES_FLOOD 4    /* This is the limit if a half-open flow can be evicted. */
#define PORT_PROBES_CROWDED 16 /* This is the limit otherwise. */
#define PORT_LOW 1024          /* Random ports range from this one to 65535. */

/* Scale a random number to a port. */
static __always_inline __be16 random_port(__u32 random) {
    return bpf_htons(PORT_LOW + ((__u64)random * (65536 - PORT_LOW) >> 32));
}

/* Return the next number of a linear congruential generator with Knuth's constants for 32 bits. Any seed will do. */
static __always_inline __u32 next_random(__u32 random) {
    return random * 1664525 + 1013904223;
}
