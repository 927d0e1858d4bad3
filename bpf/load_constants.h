// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Late constants: known when a program is loaded, not when it is compiled, so that what was compiled once serves every
 * start. Each is a number of 64 bits that the compiler cannot see through; gale/linux/bpf/bpf_object.py finds it
 * in the instructions and puts the value there. For the verifier and for the processor it is a constant like any other.
 */
#pragma once

#define LATE_MARK 0x67616c656c617400ULL

#define LOAD_CONST(number)                                                                                             \
    ({                                                                                                                 \
        __u64 value;                                                                                                   \
        asm("%0 = %1 ll" : "=r"(value) : "i"(LATE_MARK + (number)));                                                   \
        value;                                                                                                         \
    })

/* Of 32 bits: the compiler may rely on the upper half being empty. */
#define LOAD_CONST32(number)                                                                                           \
    ({                                                                                                                 \
        __u64 whole = LOAD_CONST(number);                                                                              \
        if (whole >> 32)                                                                                               \
            __builtin_unreachable();                                                                                   \
        (__u32) whole;                                                                                                 \
    })

#define SECRET_0 LOAD_CONST(0) /* 64 random bits each, which place flows in their tables */
#define SECRET_1 LOAD_CONST(1)
#define SOURCE_ADDRESS LOAD_CONST32(2) /* a __be32: the load balancer's own address, which nodes see and answer to */
#define SOURCE6_0 LOAD_CONST(3)        /* the halves of its IPv6 address (`union address`), if HAS_SOURCE6 */
#define SOURCE6_1 LOAD_CONST(4)
#define PUBLIC_IFINDEX LOAD_CONST32(5)   /* the interface answers leave by */
#define HANDOVER_MARK LOAD_CONST(6)      /* the start of frames that XDP leaves to handover.c */
#define RETURN_STEP_MASK LOAD_CONST32(7) /* all bits; 0 with tables that 0.2.0 has made (flow.h) */
#define PORT_KEY LOAD_CONST(8)           /* the same on all load balancers: which ports flows try (flows.c) */
#define LEARNING LOAD_CONST32(9)         /* for how many ticks a slot that has moved learns (pinned_connections.h) */

/* 1 or 0. The verifier removes the branch that is not taken. */
#define LOAD_SWITCH(number) LOAD_CONST(number)
#define SERVES_IPV6 LOAD_SWITCH(10)      /* some listener or floating address is of IPv6 */
#define HAS_SOURCE6 LOAD_SWITCH(11)      /* the load balancer has an IPv6 address of its own */
#define PRIVATE_ETHERNET LOAD_SWITCH(12) /* 0: the private interface has no Ethernet, as WireGuard */

/* Entries of the maps that are SIZED_AT_LOAD (maps.h): powers of two. */
#define FLOW_ENTRIES LOAD_CONST32(13)
#define RETURN_ENTRIES LOAD_CONST32(14)
#define PINNED_CONNECTIONS LOAD_CONST32(15)

/* The value of an array with one entry. Its address needs no lookup, and is never NULL. */
#define LOAD_VALUE(number, map) ((struct map *)LOAD_CONST(number))
#define BAN_FILTER LOAD_VALUE(127, ban_filter)
#define DIRECTORY LOAD_VALUE(128, directory)
#define SUSPECTS LOAD_VALUE(140, suspects)
#define HAIRPIN LOAD_VALUE(133, hairpin)
#define UPLINK LOAD_VALUE(129, uplink)
