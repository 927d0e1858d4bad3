// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * When a flow may be taken for over, and who makes room when there is none.
 *
 * Rule: a flow is over once it has been quiet, on both sides, for as long as its state asks for. The short wait after
 * an end lets the last acknowledgements through. tcp_sequences.c decides whether a RST or FIN counts as an end.
 *
 * A flow is ESTABLISHED once its client has shown that it gets the answers: in TCP by acknowledging the sequence number
 * that the node has chosen, in UDP by going on after an answer. Nobody who forges source addresses comes that far, so
 * a flood of opening flows takes room from other opening flows, and from no established one that is at work: where all
 * places that a new flow may have are held by such, it is the new one that has to wait.
 *
 * Times come in by argument, as the low 32 bits of jiffies; differences are right across a wrap.
 */
#pragma once
#include "flow.h"

/* A node may send this much before its client's first acknowledgement arrives, with TCP Fast Open: 10 segments. */
#define NODE_FIRST_FLIGHT 16384

#define TIMEOUT_ENDED (JIFFIES_PER_S / 2)
#define TIMEOUT_OPENING (60 * JIFFIES_PER_S)       /* SYN/ACKs are up to 32 s apart */
#define TIMEOUT_ESTABLISHED (7440 * JIFFIES_PER_S) /* two hours and four minutes, RFC 5382 REQ-5 */
#define EVICT_OPENING_AFTER (3 * JIFFIES_PER_S)    /* of an opening flow, when there is no other port to be had */
#define EVICT_HANDSHAKE_AFTER (JIFFIES_PER_S / 2)  /* the same of a handshake: forged SYNs hold ports for so long */
#define EVICT_ESTABLISHED_AFTER                                                                                        \
    (60 * JIFFIES_PER_S)                        /* of an established flow, when there is no other room to be had       \
                                                 */
#define TIMEOUT_UNANSWERED (30 * JIFFIES_PER_S) /* UDP */
#define TIMEOUT_ANSWERED (180 * JIFFIES_PER_S)

#define PORT_REUSE_DELAY_TCP (60 * JIFFIES_PER_S) /* while a node that closed first may hold the port in TIME-WAIT */
#define PORT_REUSE_DELAY_UDP (120 * JIFFIES_PER_S)

/*
 * Of a flow that is over: another client may get its port without harm. Sooner it gets it only while there is no other
 * (RFC 5382 REQ-5, RFC 4787 REQ-5): the node would refuse its SYN, or what comes late would go to the wrong client.
 */
static __always_inline bool is_port_reusable(__u64 word, __u8 protocol, __u32 now) {
    if (protocol == IPPROTO_UDP)
        return word_age(word, now) >= PORT_REUSE_DELAY_UDP;
    return !(word & NODE_FIRST) || word_age(word, now) >= PORT_REUSE_DELAY_TCP;
}

/* A living flow's packets renew its stamps this often; between them they write nothing. */
static __always_inline __u32 refresh_interval(__u64 word) {
    return word & ENDED ? 1 : JIFFIES_PER_S;
}

static __always_inline bool is_expired(__u64 word, __u8 protocol, __u32 now) {
    __u32 idle = word_age(word, now);

    if (word & ENDED)
        return idle >= TIMEOUT_ENDED;
    if (protocol == IPPROTO_UDP)
        return idle >= (word & (ANSWERED | ESTABLISHED) ? TIMEOUT_ANSWERED : TIMEOUT_UNANSWERED);
    return idle >= (word & ESTABLISHED ? TIMEOUT_ESTABLISHED : TIMEOUT_OPENING);
}

/* Who makes room: the greatest of these, and among equals the one that has been quiet longest. */
enum eviction_class { NOT_EVICTABLE, IDLE_ESTABLISHED, HALF_OPEN, RECENTLY_EXPIRED, REUSABLE, FREE, SAME_FLOW };

#define RANK(kind) ((__u64)(kind) << 32)

static __always_inline __u64 eviction_rank(enum eviction_class kind, __u64 word, __u32 now) {
    return RANK(kind) | word_age(word, now);
}

/* Of a flow that is not over. */
static __always_inline __u64 rank_of_live(__u64 word, __u32 now) {
    if (!(word & ESTABLISHED))
        return eviction_rank(HALF_OPEN, word, now);
    return word_age(word, now) < EVICT_ESTABLISHED_AFTER ? RANK(NOT_EVICTABLE)
                                                         : eviction_rank(IDLE_ESTABLISHED, word, now);
}
