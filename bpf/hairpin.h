// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* What gale-lb and the other parts know of the hairpin (hairpin.c). gale/dataplane/hairpin/ has the same numbers. */
#pragma once
#include "address.h"

struct hairpin {
    __u32 near, far; /* the ends of the veth pair; 0: there is none */
    __u32 private;
    __u16 mtu; /* what fits the pair, the public and the private interface */
    __u16 pair_mtu;
    __u32 shares_port; /* 1: a server of this machine has the address and port of a listener */
};

/* An interface by which clients come. In `entrances` by its index, and by its number with BY_NUMBER. */
struct entrance {
    __u32 ifindex;
    __u16 number;
    __u16 bare; /* 1: its packets have no Ethernet header */
};
#define BY_NUMBER (1U << 31)

/* A server of this machine or, with neither port nor protocol, another load balancer. */
struct endpoint {
    union address address;
    __be16 port;
    __u16 protocol;
    __u32 zero;
};

/* MAC addresses on the hairpin are four fixed bytes and a number: that of an entrance, or of a receiver. */
#define HAIRPIN_PREFIX bpf_htonl(0x0667616c)
enum { THIS_MACHINE, PRIVATE_ENTRANCE, FOR_NODE = 0x8000, FOR_PUBLIC_SIDE = 0xfffe, FOR_PRIVATE_SIDE };

#define LOOPBACK_IFINDEX 1

static __always_inline bool is_hairpin_mac(const void *mac) {
    return *(const __u32 *)mac == HAIRPIN_PREFIX;
}

static __always_inline __u16 hairpin_number(const void *mac) {
    return bpf_ntohs(*(const __be16 *)(mac + 4));
}

static __always_inline void write_hairpin_mac(void *mac, __u16 number) {
    *(__u32 *)mac = HAIRPIN_PREFIX;
    *(__be16 *)(mac + 4) = bpf_htons(number);
}
