// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file detects SYN floods, and so decides when a service with `syn_cookies = "auto"` answers handshakes itself. It
 * needs nothing from gale-lb, which only reports what it finds here.
 *
 * A flood fills a server's backlog with half-open connections, whose SYN/ACK nobody acknowledges. So gale counts those,
 * and not the SYNs. A busy service completes its handshakes, and a dead server sends no SYN/ACK, so neither looks like
 * a flood. As in Linux, each SYN gets a cookie while the count is above a limit. Unacknowledged cookies count too,
 * which keeps the count up for as long as the flood lasts. If it was only a burst of honest clients, their ACKs bring
 * it down after one round trip.
 *
 * The counters lose a sixteenth of their value four times a second, so they cover about four seconds. The limit is
 * HALF_OPEN_MIN plus a sixteenth of the completed handshakes. An idle service therefore tolerates 128 half-open
 * connections at once, or 32 new ones per second, and a busy one also tolerates that 6 % of its clients give up.
 *
 * A fast flood could fill the backlog before the first SYN/ACK is back. So SYNs without an answer count as well, but
 * only for a few milliseconds.
 */

#define HALF_OPEN_MIN 128 /* This is a quarter of the backlog of nginx, Apache and Redis. */
#define DECAY_PERIOD TICKS(0.25)
#define DECAY_SHARE 16
#define UNANSWERED_PERIOD TICKS(0.004)
#define COOKIES_ACCEPTED TICKS(70) /* No cookie is valid for longer than this. */

/* Return the counters of a listener's service. The result is never NULL. */
static __always_inline struct flood *flood_of(const struct listener *listener) {
    return (struct flood *)FLOODS->services + (listener->service & (SERVICES - 1));
}

/* Decay the counters if that is due, and work out the limit again. Only one CPU does so. */
static __always_inline void decay_flood(struct flood *flood, __u64 now) {
    __u64 before = flood->decayed, periods = (now - before) / DECAY_PERIOD;

    if (!periods || (__s64)(now - before) < 0 || __sync_val_compare_and_swap(&flood->decayed, before, now) != before)
        return;

    __u64 lost = periods < DECAY_SHARE ? periods : DECAY_SHARE;
    __s32 half_open = flood->half_open;

    if (half_open > 0)
        __sync_fetch_and_add(&flood->half_open, -(__s32)((__u64)half_open * lost / DECAY_SHARE));
    flood->completed -= flood->completed * lost / DECAY_SHARE;
    flood->limit = HALF_OPEN_MIN + flood->completed / DECAY_SHARE;
}

/*
 * Count a SYN/ACK. The count stops at twice the limit, so that cookies end three seconds after a flood of any size, and
 * so that the CPUs only read the counters during one.
 */
static __always_inline void add_half_open(struct flood *flood) {
    if (flood->half_open < 2 * (__s32)flood->limit)
        __sync_fetch_and_add(&flood->half_open, 1);
}

/* These are the arguments of count_syn(). */
struct syn_question {
    __u16 listener;
    __u16 must_answer;
};

/* Count a SYN that has no flow. Return true if gale must answer it with a cookie. */
long count_syn(struct syn_question *question) {
    if (!question)
        return false;

    struct flood *flood = flood_of(listener_at(question->listener));
    __u64 now = bpf_jiffies64();

    if (DRY_RUN)
        return question->must_answer || (was_within(flood->decayed, now, DECAY_SHARE / 2 * DECAY_PERIOD) &&
                                         flood->half_open > (__s32)flood->limit);
    decay_flood(flood, now);
    if (!was_within(flood->tick, now, UNANSWERED_PERIOD)) {
        flood->tick = now;
        flood->unanswered = 0;
    }
    if (!question->must_answer && flood->half_open + flood->unanswered <= (__s32)flood->limit) {
        __sync_fetch_and_add(&flood->unanswered, 1);
        return false;
    }
    add_half_open(flood);
    if (flood->last_cookie != ((__u32)now | 1))
        flood->last_cookie = now | 1;
    return true;
}

/*
 * Return true if gale must answer a SYN itself. Call this once for each SYN that has no flow, at listeners that may use
 * cookies. `must_answer` is true if the listener always does.
 */
static __always_inline bool wants_cookie(__u16 listener, bool must_answer) {
    struct syn_question question = {listener, must_answer};

    return CALL(count_syn, &question);
}

/* Return true if a listener's service is under a flood. wants_cookie() must have brought its counters up to date. */
static __always_inline bool is_flooded(const struct listener *listener) {
    const struct flood *flood = flood_of(listener);

    return flood->half_open > (__s32)flood->limit;
}

/* Return true if a cookie of this listener may still be valid. At other times nobody gets the chance to guess one. */
static __always_inline bool accepts_cookies(const struct listener *listener) {
    return was_within(flood_of(listener)->last_cookie, bpf_jiffies64(), COOKIES_ACCEPTED);
}

/*
 * Return true if a flow's handshake is between its client and its node, and has to be counted here. `word` is the state
 * word of its return path. The handshake of a spliced flow was counted when its cookie came back.
 */
static __always_inline bool is_watched_for_floods(const struct listener *listener, __u64 word) {
    return SPLICING && unlikely(listener->splicing & COOKIES_AUTO) && !(word & SPLICED);
}

/* Count a handshake that its client has completed, with gale or with a node. */
static __always_inline void count_completed(const struct listener *listener) {
    struct flood *flood = flood_of(listener);

    if (DRY_RUN)
        return;
    __sync_fetch_and_add(&flood->completed, 1);
    /* The SYN/ACK may have decayed already, and late ACKs must not build up credit for a flood. */
    if (flood->half_open > 0)
        __sync_fetch_and_add(&flood->half_open, -1);
}

/* Count a node's first answer to a SYN that gale has passed on. */
static __always_inline void count_node_answer(const struct listener *listener, const struct packet *packet) {
    struct flood *flood = flood_of(listener);

    if (flood->unanswered > 0)
        __sync_fetch_and_add(&flood->unanswered, -1);
    if (packet->tcp_flags & TCP_SYN)
        add_half_open(flood);
}
