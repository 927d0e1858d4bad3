// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file lists the steps. A verdict says how a packet has ended, while a step says what its caller has to do next.
 * A function returns a step instead of making the next call itself, so that the two do not share the stack.
 *
 * A function that returns steps can also end a packet, with decided(). Its caller first runs every step that the
 * function may ask for, and then takes verdict_of() the result. The compiler refuses any other conversion.
 */
#pragma once
#include "verdict.h"

#pragma clang diagnostic error "-Wenum-conversion"

enum step {
    GO_ON = UNDECIDED, /* Nothing special remains to be done. Lower numbers stand for the verdicts. */

    /* The fast path asks for these, and run_fast_step() in public.c runs them. */
    EXAMINE_FLOW, /* The flow is missing from its first entry or does not exist, or it needs more than a translation. */
    TRACK_FLOW,
    CHECK_LIMITS,     /* The packet begins a connection of a service with limits. */
    FORWARD_ADMITTED, /* In l2 or l3, it has passed them, or its node IS_UNREPORTED. */
    OPEN_FLOW,
    OPEN_UNLESS_HOST_REPLY, /* First check that the datagram is not a reply to this machine. */
    OPEN_AFTER_COLLISION,   /* The new flow cannot simply take its first choices in the tables. */
    SEND_INSERTED,          /* The new flow is in the tables, but its packet is not sent yet. */
    FORWARD_SPLICED,
    FORWARD_IN_MOVED_SLOT,

    /* The search for a port has to be repeated, usually among more ports (port_search.c). */
    SEARCH_AGAIN,

    /* proxy_guard() asks for these, and proxy_to_node() runs them. */
    STRIP_PAYLOAD,
    AVOID_COOKIES,
    ADD_HEADER,
    SAVE_AND_ADD_HEADER, /* gale-lb may have to retransmit this segment. */
    REPLACE_PAYLOAD_BY_HEADER,

    /* splice_from_client() runs these. */
    RENUMBER, /* Translate the segment, and forward it. */
    ANSWER_SYN,
    FIND_OPENING,
    CHECK_COOKIE,
    ADVANCE_OPENING,
    SEND_SYN,

    /* splice_from_node() runs these. */
    FIND_CLIENT,
    JOIN_NODE,       /* The node has accepted the connection. */
    REPLAY_HELLO,    /* Send the kept bytes again, from `replay.from`. */
    RETRY_ELSEWHERE, /* The node has refused the connection. */
    RESET_CLIENT,    /* The connection has failed. */
    RESEND_SYN,      /* The node has an old connection with these ports, usually in TIME-WAIT. */
    DISMISS_NODE,    /* The client has gone. */
};

/* Return the step that ends a packet with this verdict. UNDECIDED becomes GO_ON. */
static __always_inline enum step decided(enum verdict verdict) {
    return (enum step)verdict;
}

/* Return true if a step asks for no call, so that it has a verdict_of(). */
static __always_inline bool is_last_step(enum step step) {
    return step <= GO_ON;
}

/* Return the verdict of a last step. GO_ON becomes UNDECIDED. */
static __always_inline enum verdict verdict_of(enum step step) {
    return (enum verdict)step;
}
