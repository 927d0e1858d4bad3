// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file describes the life of a UDP flow. UDP has no close, and a node has only 64,512 SNAT ports, which last for
 * 13 seconds at 5,000 new flows a second. So gale has to infer which flows are over.
 *
 * A flow begins as a short one. It is not replicated, and it counts its open questions: each datagram of the client is
 * a question, and each of the node an answer. It stays until it expires, unless its node has no free port left. Its
 * port may then go to another client, but only after a silence that depends on the server's habits (port_hold in
 * flows.c). Until then, new flows are refused. A server may change its habits: it gives its first answer after all, or
 * sends late for the first time. Some of its ports have then changed hands too early, and examine_datagram() drops the
 * datagrams that may be for their former clients.
 *
 * A flow that lasts becomes ESTABLISHED. It is then replicated, and keeps its port for its whole lifetime. A client
 * that happens to reuse its own port looks like a lasting flow with long pauses. That mistake is harmless while ports
 * are plentiful, so a flow needs more evidence at a crowded node, and most of all if its client uses many ports there.
 * At a crowded server that sends late, every flow is established at once, so that the next holder knows its port.
 */
#pragma once
#include "flows/flow_timeout.h"
#include "nat/snat_port.h"

/* These count from a flow's timestamp, which may lag by a second. So the manual promises one second less. */
#define PORT_HOLD TICKS(31)     /* A flow usually keeps its port this long, as it does with conntrack. */
#define ANSWER_WAIT TICKS(7)    /* This is for DNS, whose resolvers wait five seconds. A later datagram is late. */
#define FINISHED_WAIT TICKS(2)  /* This is for DNS without an open question, because the exchange may go on. */
#define RESERVE_WAIT TICKS(0.1) /* This replaces FINISHED_WAIT in the few ports of a reserve (port_shares.h). */

/*
 * These bits say what a server has ever done. Each start takes them over from the previous one, and the first three
 * travel to the other load balancers with the server's established flows.
 */
enum habit {
    ANSWERS = 1,
    FOLLOWS_UP = 2,      /* It has sent a datagram when no question was open, or a late one. */
    SENDS_LATE = 4,      /* It has sent a datagram after a silence of ANSWER_WAIT. */
    HAD_EARLY_REUSE = 8, /* A flow has lost its port before PORT_HOLD, because the server had never answered. */
    HAD_REUSE = 16       /* A flow has lost its port before it expired. */
};
#define SHARED_HABITS (ANSWERS | FOLLOWS_UP | SENDS_LATE)

/* Return the habits of a return path's server. Servers with different ports may share an entry, but rarely do. */
static __always_inline __u8 *habits_of(const struct return_path *path);

/* Add to them. All CPUs read the entry, so it is written only if it changes. */
static __always_inline void note_habits(const struct return_path *path, __u8 habits) {
    if (habits & ~*habits_of(path))
        *habits_of(path) |= habits;
}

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

/* Return true if a listener is taken for DNS, whose flows are over once they are finished. */
static __always_inline bool is_dns(const struct listener *listener) {
    return listener->port == bpf_htons(53) && !listener->idle_timeout;
}

/* Return true for a UDP listener outside DNS, whose servers may send at any time. */
static __always_inline bool keeps_ports(const struct listener *listener) {
    return listener->protocol == IPPROTO_UDP && listener->port != bpf_htons(53);
}

/* Return a period, or the listener's idle_timeout if that is shorter. */
static __always_inline __u32 at_most_timeout(__u32 period, const struct listener *listener) {
    return listener->idle_timeout - 1 < period ? listener->idle_timeout : period; /* 0 wraps around. */
}

/* Return true if a flow's server sends late, and the flow lives long enough for that to matter. */
static __always_inline bool may_get_late_datagram(const struct return_path *path) {
    const struct listener *listener = listener_at(path->listener);

    return *habits_of(path) & SENDS_LATE && keeps_ports(listener) && listener->idle_timeout - 1 >= ANSWER_WAIT;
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
