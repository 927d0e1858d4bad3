// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file describes the life of a UDP flow. UDP has no close, and a node has only 64,512 SNAT ports, which last for
 * 13 seconds at 5,000 new flows a second. So gale has to infer which flows are over.
 *
 * A flow begins as a short one. It is not replicated, and it counts its open questions: each datagram of the client is
 * a question, and each of the node an answer. It stays until it expires, unless its node has no free port left. Its
 * port may then go to another client, soon if every question has its answer, and later otherwise (port_hold). But if
 * the node sends later than that in one flow of eight, the port is kept for such a datagram, and new flows are refused.
 *
 * A flow that lasts becomes ESTABLISHED. It is then replicated, and keeps its port for its whole lifetime. A client
 * that happens to reuse its own port looks like a lasting flow with long pauses. That mistake is harmless while ports
 * are plentiful, so a flow needs more evidence at a crowded node, and most of all if its client uses many ports there.
 */
#pragma once
#include "flows/flow_timeout.h"
#include "nat/snat_port.h"

/* These count from a flow's timestamp, which may lag by a second. So the manual promises one second less. */
#define ANSWER_WAIT TICKS(7)   /* A flow with an open question keeps its port this long. Resolvers wait five seconds. */
#define FINISHED_WAIT TICKS(2) /* A flow without one keeps its port this long, because the exchange may go on. */
#define RESERVE_WAIT TICKS(0.1) /* This replaces FINISHED_WAIT in the few ports of a reserve (port_shares.h). */
#define OFTEN_LATE 8192         /* A node whose `late` in struct port_demand is this high often sends late datagrams. */

/* In `returns`, a short flow has this state in two bits that only TCP needs. */
enum questions { ONE_OPEN, TWO_OPEN, UNCOUNTED, NONE_OPEN };
#define QUESTIONS (UNPROVEN | CLAIMED)
#define QUESTIONS_SHIFT (WORD_FLAGS + 8)

/* Two more bits count the further seconds in which it has been active. */
#define ACTIVE_SECONDS (NODE_FIN | NODE_FIRST)
#define ONE_ACTIVE_SECOND NODE_FIN
#define SHORT_FLOW_STATE (QUESTIONS | ACTIVE_SECONDS)

/* Return true for a short flow in which every question has had exactly one answer. */
static __always_inline bool is_finished(__u64 word) {
    return (word & (QUESTIONS | ESTABLISHED)) == (__u64)NONE_OPEN << QUESTIONS_SHIFT;
}

/* Return the bits QUESTIONS after a datagram. A third open question or a surplus answer ends the count for good. */
static __always_inline __u64 questions_after(__u64 word, const bool is_answer) {
    /* These are tables with two bits for each enum questions. */
    const __u64 after_question = TWO_OPEN | UNCOUNTED << 2 | UNCOUNTED << 4 | ONE_OPEN << 6;
    const __u64 after_answer = NONE_OPEN | ONE_OPEN << 2 | UNCOUNTED << 4 | UNCOUNTED << 6;

    return ((is_answer ? after_answer : after_question) >> 2 * (word >> QUESTIONS_SHIFT & 3) & 3) << QUESTIONS_SHIFT;
}

/* Return true if a flow's client has so many ports at some node that it often reuses one by chance. */
static __always_inline bool is_busy(const struct return_path *path, __u32 now) {
    return is_recent(*busy_client(&path->client), now);
}

/* Return the bits ACTIVE_SECONDS after a pause. They stop at three, and a busy client's long pause resets them. */
static __always_inline __u64 activity_after(const struct return_path *path, __u64 word, __u32 age, __u32 now) {
    __u64 seconds = word & ACTIVE_SECONDS;

    if (age >= ANSWER_WAIT && is_busy(path, now))
        return 0;
    return seconds < ACTIVE_SECONDS && age >= JIFFIES_PER_S ? seconds + ONE_ACTIVE_SECOND : seconds;
}

/* Return how long a short flow has to be silent before its port may go to another client. */
static __always_inline __u32 port_hold(__u64 word, bool is_in_reserve) {
    return !is_finished(word) ? ANSWER_WAIT : is_in_reserve ? RESERVE_WAIT : FINISHED_WAIT;
}

/* Return true if a listener is taken for DNS, whose flows are over once they are finished. */
static __always_inline bool is_dns(const struct listener *listener) {
    return listener->port == bpf_htons(53) && !listener->idle_timeout;
}

/* Return true if any short flow of a listener may yet turn out to last, so that the reuse of its port is a risk. */
static __always_inline bool may_have_lasting_flows(const struct listener *listener) {
    return listener->protocol == IPPROTO_UDP && !is_dns(listener);
}

/* Note a node's datagram if it is so late that its short flow might have lost its port by now. */
static __always_inline void note_late_datagram(const struct return_path *path, __u64 word, __u32 now) {
    if (word & ESTABLISHED || word_age(word, now) < ANSWER_WAIT || !is_recent(demand_at(path)->crowded, now))
        return;

    struct port_demand *demand = demand_at(path);
    __u32 hold = word_age(word, now) + JIFFIES_PER_S, earlier = demand->hold - demand->hold / 1024, late = demand->late;

    demand->late = late < 60000 ? late + 8 : late; /* The limit bridges a pause of about one use of every port. */
    demand->hold = hold > earlier ? hold : earlier;
}

/*
 * Return true if a datagram shows that its short flow is a lasting one. `word` is the state that it has found, and
 * `follows_answer` is true for a client's datagram after an answer.
 */
static __always_inline bool is_lasting(const struct return_path *path, __u64 word, __u32 now, bool follows_answer) {
    const struct port_demand *demand = demand_at(path);
    __u32 age = word_age(word, now);

    if (!is_recent(demand->crowded, now))
        return follows_answer || age >= JIFFIES_PER_S;

    const struct listener *listener = listener_at(path->listener);

    if (is_dns(listener))
        return !is_busy(path, now) && activity_after(path, word, age, now) == ACTIVE_SECONDS;
    if (listener->idle_timeout && follows_answer && (age < JIFFIES_PER_S || !is_busy(path, now)))
        return true; /* The operator has said how long to keep a conversation. */
    if (is_recent(demand->exhausted, now))
        return activity_after(path, word, age, now) == ACTIVE_SECONDS;
    return age >= JIFFIES_PER_S || word & ACTIVE_SECONDS;
}
