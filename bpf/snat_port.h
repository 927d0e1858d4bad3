// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Which port a node sees a client at: the client's own if it is free, else one by chance. Chance comes in by argument.
 *
 * The kernel is not asked. A connection that this machine itself makes to a node's service, from SOURCE_ADDRESS and a
 * port that a flow has, would lose its answers to that flow's client.
 *
 * With a share u of the ports towards a node in use, all probes fail with a chance of u^PORT_PROBES: one new flow in
 * 160 at 90 %, one in a million at 75 %. Each probe waits for memory, so searches end sooner while most are in vain.
 */
#pragma once
#include <linux/types.h>

#define PORT_PROBES 48
#define PORT_PROBES_SHARED 8   /* after the first, those that all load balancers and versions make alike */
#define CROWDED_AFTER 4        /* searches in vain, of late; then a search ends after: */
#define PORT_PROBES_FLOOD 4    /* if an opening flow may make room */
#define PORT_PROBES_CROWDED 16 /* otherwise */
#define PORT_LOW 1024          /* the highest is 65535 */

static __always_inline __be16 random_port(__u32 random) {
    return bpf_htons(PORT_LOW + ((__u64)random * (65536 - PORT_LOW) >> 32));
}

/* The next number of a sequence that begins anywhere (a linear congruential generator, Knuth's constants for 32 bits).
 */
static __always_inline __u32 next_random(__u32 random) {
    return random * 1664525 + 1013904223;
}
