// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the records of evidence.c, which are part of the map `globals`.
 * gale/dataplane/floating/evidence.py has the same layouts.
 */
#pragma once
#include "lib/address.h"

/* An asker is a neighbour that has asked for the MAC address of a public floating address. */
struct asker {
    union address address;
    __u64 mac;
    __u64 seen; /* This is when it last asked, by the clock of bpf_ktime_get_ns(). It is 0 in an unused entry. */
};
#define ASKERS 64

/* A probe is an ARP request, a neighbour solicitation or a ping whose reply gale-lb is waiting for. */
struct probe {
    union address neighbour, source;
    __be32 echo;  /* These are a ping's identifier and sequence number. Other probes have 0. */
    __u32 in_use; /* gale-lb sets this after the other fields. */
    __u64 mac;    /* This is 0 until the reply has come, and then the neighbour's MAC address. */
};
#define PROBES 32

_Static_assert(sizeof(struct asker) == 32 && sizeof(struct probe) == 48, "globals has these sizes");
