// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file defines the taps and their records, which tap.c explains. inspection/taps.py repeats the layouts. */
#pragma once
#include "lib/packet.h"

#define TAPS 8
#define CAPTURING_TAPS 4 /* The first taps copy frames, and the others take samples. */
#define CAPTURE_RING (1 << 18)
#define SAMPLE_RING (1 << 17)
#define TAP_FRAME 224        /* A record has at most this many bytes of a frame. */
#define TAP_ANY 0xffff       /* As a tap's service or verdict, this matches every packet. */
#define TAP_NO_SERVICE 8192  /* A record has this service if its packet belongs to none. */
#define TAP_RESET 255        /* A record has this verdict for a reset of reset.c, whose segment has its own record. */
#define HALVING_SAMPLES 64   /* A packet's chance halves whenever a tap has taken this many samples on credit. */
#define HALVING_ARRIVALS 128 /* Without a capture, it also halves after this many packets on a CPU in one jiffy. */

/* A tap selects packets. Index 1 of its budget is for the samples that open a connection, and index 0 for the rest. */
struct tap {
    union address client, mask;
    __u16 service, verdict;
    __be16 named_port; /* The service has server names at this port, so it may get the connections that wait there. */
    __u16 zero;
    __u64 allowed[2]; /* gale-lb raises these as time passes. */
    __u64 taken[2];   /* These count the packets that were selected. */
    __u64 written;    /* This counts the records in the ring. */
    __u64 missed;     /* This counts the packets that a capture had no budget for. */
};
_Static_assert(sizeof(struct tap) == 88, "globals has this size");

/* A sample describes one packet, and is also the beginning of a captured packet's record. */
struct tap_sample {
    __u64 sequence; /* This is the record's number plus one. It is written last. */
    __u64 time;     /* This is the time of day in nanoseconds. */
    union address client;
    __u32 length;                      /* This is the length of the IP packet that has arrived. */
    __u32 before_length, after_length; /* These are the lengths of the frames. The second is 0 if none was sent. */
    __u16 service;
    __u16 headers; /* In the frame that has arrived, the transport header begins here. It is 0 without one. */
    __u8 verdict;
    __u8 is_reply;
    __u8 opens;
    __u8 halvings; /* The packet's chance was halved this often. */
    __u8 zero[12];
};

struct tap_record {
    struct tap_sample sample;
    __u8 before[TAP_FRAME], after[TAP_FRAME];
};
_Static_assert(sizeof(struct tap_sample) == 64 && sizeof(struct tap_record) == 512, "they must divide a ring");

/* Each CPU keeps this from a packet's arrival until its verdict. */
struct tap_work {
    struct tap_record record;
    struct packet_meta meta;
    __u32 tick, arrivals; /* This many packets have arrived in this jiffy. */
    __u8 halvings;        /* The current packet's chance to be examined at all was halved this often. */
    __u8 has_arrived;     /* This is 0 if the tap was off when the packet arrived. */
    __u8 is_unnamed;      /* The packet is at a port with server names, and no name has led to another service. */
};
