// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the memory through which flow_sync.c and gale-lb pass each other the flows of the stream. Its
 * arrays are the fields of a message (proto/gale/v1/flows.proto), so gale-lb copies them whole.
 */
#pragma once
#include "failover/replication.h"

#define BATCH_FLOWS 1024  /* Exporting or importing this many flows takes about a millisecond. */
#define HAS_SPLICE 0x8000 /* In a batch, this bit of a flow's listener says that the flow has the next splice. */

/* These are the first two parts of a struct shared_flow. Its splice is the third. */
struct batch_entry {
    __u64 words[4];
};
struct batch_route {
    __u64 words[2];
};
#define ENTRY_OF(flow) (*(struct batch_entry *)(flow))
#define ROUTE_OF(flow) (*(struct batch_route *)(flow)->mac)

/* Long arrays are declared as bytes (abi.h), and BATCH_ARRAY indexes them. */
struct flow_batch {
    __u8 entries[32 * BATCH_FLOWS]; /* Each entry is a struct batch_entry. */
    __u8 routes[16 * BATCH_FLOWS];  /* Each entry is a struct batch_route. */
    __u8 progress[8 * BATCH_FLOWS]; /* Each entry is a union progress. */
    __u8 splices[16 * BATCH_FLOWS]; /* Each entry is a struct splice. Only flows with HAS_SPLICE have one. */
    /* For an import, these are the local numbers of the flows' listeners. Flows with NO_LISTENER are left out. */
    __u8 listeners[2 * BATCH_FLOWS];
};
#define BATCH_ARRAY(type, batch, name, index) ((type *)(batch)->name + ((index) & (BATCH_FLOWS - 1)))
