// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file defines the store for a client's first bytes, and the table of server names. When gale answers a handshake
 * itself, the client starts to send before any node has a connection. Those bytes, usually a TLS ClientHello, wait in
 * an entry of `hellos` until a node has them. hello_store.c manages the entries, and hello_name.c reads the name.
 *
 * `hellos` is set-associative like `flows`, and each entry has the same state word (flow.h). Code refers to an entry by
 * a ticket, which holds its index and its version. The version changes when the entry is released or given to another
 * connection, so an old ticket never leads to another client's bytes.
 *
 * - A writer locks the entry. The lock is only tried, and it does not change the version.
 * - A reader needs no lock. It copies what it wants, and then checks that its ticket is still valid.
 *
 * The buffer is never cleared. Only the bytes before `have` and those inside `runs` belong to the current connection.
 */
#pragma once
#include "lib/address.h"
#include "splice/splice.h"

#define HELLO_LIMIT 16384 /* gale keeps this many bytes of a connection, and the server name must end within them. */
#define HELLO_PIECE 1536  /* At most this many bytes may be copied to or from the buffer at once. */
#define HELLO_WAYS 8      /* This is the number of entries in a set. */
#define HELLO_RUNS 4      /* An entry keeps this many separate runs of bytes that have arrived out of order. */
#define NO_TICKET 0

#define SERVER_NAMES (1 << 17)
#define SERVER_NAME_MAX 253 /* This is the length of the longest name, without a trailing dot. */

/*
 * This is the key for a longest-prefix match in `server_names`, whose values are listener numbers. The name is stored
 * backwards and in lower case. An exact name ends with a zero byte, and the wildcard *.example is stored as "elpmaxe.".
 * So one lookup prefers an exact name to a wildcard, and a longer wildcard to a shorter one. It compares the names
 * themselves, so there is no hash that a client could make collide.
 */
struct server_name {
    __u32 bits;     /* This is the prefix length, which covers `listener` and the used part of `reversed`. */
    __u16 listener; /* This is the listener that the services of an address and port share. */
    __u8 reversed[SERVER_NAME_MAX + 1];
};

enum hello_outcome {
    HELLO_INCOMPLETE, /* More bytes are needed. */
    HELLO_MATCHED,    /* The name belongs to the listener `chosen`. */
    HELLO_UNMATCHED,  /* There is no valid name, no service has it, or no name is wanted. */
};

/* A run is a range of bytes behind a gap. It is empty if `to` is 0. Readers must load it with hello_run(). */
struct byte_run {
    __u16 from, to;
};

/* This is the state of the ClientHello parser, which continues where the previous segment ended. */
struct hello_reader {
    __u64 value;       /* These are the bytes of the current field that have been read so far. */
    __u32 at;          /* This is the offset of the next byte in the buffer. */
    __u32 record_left; /* This many bytes remain in the current TLS record. */
    __u32 left;        /* This many bytes remain in the enclosing structure, after the current field. */
    __u32 skip;        /* This many bytes must be skipped before the current field. */
    __u16 missing;     /* This many bytes of the current field have not been read yet. */
    __u8 field;        /* This is an enum hello_field. */
    __u8 zero[5];
};

/* This holds a connection whose first bytes have not reached a node yet. Offsets count from the client's first byte. */
struct hello {
    __u64 word; /* This is the state word. Its timestamp says when the entry was opened. */
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 first;      /* This is the sequence number of the client's first byte. */
    __u16 network;    /* This is the index of the client's network in `hello_debts`. */
    __u16 have;       /* All bytes before this offset have arrived, and they never change. */
    __u16 chosen;     /* With HELLO_MATCHED, this is the listener that has the name. */
    __u8 outcome;     /* This is an enum hello_outcome. */
    __u8 fin;         /* This is 1 if the client's FIN follows the byte before `have`. */
    __u8 name_length; /* This is the length of `name.reversed`, or 0 until a whole valid name has been read. */
    __u8 zero[7];
    struct byte_run runs[HELLO_RUNS]; /* The run that changed last comes first, as in a SACK option. */
    struct hello_reader reader;
    struct opening opening;

    /* Opening an entry clears everything before this point. */
    struct server_name name;
    __u8 name_padding[4];                  /* The name is moved in whole words. */
    __u8 bytes[HELLO_LIMIT + HELLO_PIECE]; /* The extra piece lets the verifier see that every copy fits. */
};

/* This identifies a connection. find_hello() reads only the first three fields. */
struct hello_key {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 first;     /* This is the sequence number of the client's first byte. */
    __u8 wants_name; /* If this is 0, the entry only keeps bytes. */
    __u8 displaced;  /* open_hello() sets this to 1 if it has evicted a connection that was still waiting. */
};

/* This describes a TCP segment in an XDP frame, for keep_segment(). */
struct hello_segment {
    __u32 ticket; /* The caller must have locked this entry. */
    __u32 seq;
    __u32 pseudo; /* This is the folded sum of the pseudo-header. */
    __u16 offset; /* This is where the TCP header starts in the frame. */
    __u16 header; /* This is the size of the TCP header. */
    __u16 size;   /* This is the size of the data. */
    __u8 fin;
};

enum segment_result {
    SEGMENT_KEPT,    /* The entry has gained bytes or a FIN. */
    SEGMENT_IGNORED, /* The segment is intact, but it has nothing new, or there is no room for it. */
    SEGMENT_DAMAGED, /* Its checksum is wrong, or it is too long to be verified. */
};

/* This buffer holds a part of a segment while it is summed. */
#define SUMMED_PART 512
struct summed_part {
    __u8 bytes[SUMMED_PART + 8];
};
