// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the maps and the MAC addresses of the hairpin, which entry/hairpin.c explains.
 * gale/dataplane/hairpin/ uses the same numbers. A new gale-lb compares the layouts of maps with those of the running
 * one by name, so the struct and field names must not change (abi.h).
 */
#pragma once
#include "lib/address.h"

/* This describes the hairpin's veth pair. */
struct hairpin {
    __u32 near, far;   /* These are the ifindexes of the pair's two ends, or 0 if there is no pair. */
    __u32 private;     /* This is the ifindex of the private interface. */
    __u16 mtu;         /* This is the MTU that fits the pair, the public interface and the private interface. */
    __u16 pair_mtu;    /* This is the MTU of the pair itself. */
    __u32 shares_port; /* This is 1 if a local server has the same address and port as a listener. */
};

/* This describes a second veth pair, through which public_tc.c passes frames to the XDP program. */
struct detour {
    __u32 near; /* This is the ifindex of the end that frames are sent into. */
    __u32 mtu;
};

/*
 * An entrance is an interface on which clients' packets enter the hairpin. `entrances` has it under two keys: its
 * ifindex, and its number combined with BY_NUMBER.
 */
struct entrance {
    __u32 ifindex;
    __u16 number;
    __u16 bare; /* This is 1 if its packets have no Ethernet header. */
    __u64 mac;  /* This is the interface's MAC address if it is a macvlan for reaching containers, and otherwise 0. */
    __u64
        bridge; /* This is 1 for a bridge, on which connection tracking reassembles fragments before gale sees them. */
};
#define BY_NUMBER (1U << 31)

/*
 * An endpoint is a server on this machine or in one of its containers. If the port and the protocol are 0, it is
 * another load balancer. With the protocol PARENT_ADDRESS, it is an address for macvlan.c. With PEER_ADDRESS, it is
 * the address under which another load balancer sends its guests' packets (gale/dataplane/flows/guests.py).
 */
struct endpoint {
    union address address;
    __be16 port;
    __u16 protocol;
    __u32 zero;
};
#define PARENT_ADDRESS 255
#define PEER_ADDRESS 254

/* A masqueraded packet has this TTL if its real source is allowed. No router can deliver such a packet (RFC 5082). */
#define CHECKED_TTL 255

/* These are flags in the values of `endpoints`. The packet path sets PUBLISHED (published_ports.c). */
enum { PUBLISHED = 2, IN_CONTAINER = 4 };

/* This says which client in a container has a port of this machine's address (container_clients.c). */
struct container_port {
    __u64 word; /* The upper half has a tag of the service and flags, and the lower half is the last packet's time in
                   jiffies. */
    union address client;
    __u32 ifindex;
    __be16 client_port;
    __u16 listener;
};

/*
 * A MAC address on the hairpin consists of these four bytes and a 16-bit number. The number identifies an entrance or
 * the frame's receiver. FOR_NODE is a flag that is combined with a node's number.
 */
#define HAIRPIN_PREFIX bpf_htonl(0x0667616c)
enum {
    THIS_MACHINE,
    PRIVATE_ENTRANCE,
    TRANSIT_ENTRANCE = 0x3ffd,  /* The kernel has forwarded the packet (gale/dataplane/host/transit.py). */
    MACVLAN_ENTRANCE = 0x3ffe,  /* This is on the public interface, and the next number on the private one. */
    UNLISTED_ENTRANCE = 0x4000, /* The numbers from here on follow from an ifindex, and differ between machines. */
    FOR_NODE = 0x8000,
    FROM_ALIAS = 0xfffd,
    FOR_PUBLIC_SIDE,
    FOR_PRIVATE_SIDE,
};

#define LOOPBACK_IFINDEX 1

/* Return true if this is one of the hairpin's MAC addresses. */
static __always_inline bool is_hairpin_mac(const void *mac) {
    return *(const __u32 *)mac == HAIRPIN_PREFIX;
}

/* Return the number in one of the hairpin's MAC addresses. */
static __always_inline __u16 hairpin_number(const void *mac) {
    return bpf_ntohs(*(const __be16 *)(mac + 4));
}

/* Store the hairpin's MAC address for a number. */
static __always_inline void write_hairpin_mac(void *mac, __u16 number) {
    *(__u32 *)mac = HAIRPIN_PREFIX;
    *(__be16 *)(mac + 4) = bpf_htons(number);
}
