// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides which segment is sent next. Nothing is retransmitted. Instead, a window keeps fewer frames in
 * flight than a veth's ring holds.
 */
#define SMALL_PAYLOAD 6      /* This fills the shortest Ethernet frame. */
#define BURST 44             /* A sender with TSO sends this many segments of a flow in a row, which is 64 KB. */
#define CATCH_UP_NS 50000000 /* A paced sender makes up for a delay of up to this long. */
#define CLIENT_PREFIX6 bpf_htonl(0x20010002)
#define EPHEMERAL_FIRST 32768
#define EPHEMERAL_COUNT 28232
#define SCATTER 2654435761u /* Multiplying by this odd number scatters consecutive numbers. */

/* Count one more piece of work as started, if the plan's limit, window and rate allow it. */
static __always_inline bool start_work(const struct plan *plan, struct tally *tally) {
    __s64 in_flight = tally->started - tally->done - tally->given_up;

    if (tally->started >= plan->limit)
        return false;
    if (in_flight >= (__s64)plan->window) {
        if (bpf_jiffies64() - tally->last_start > plan->patience)
            tally->given_up += in_flight;
        return false;
    }
    if (in_flight < 0) /* Some work was only late. */
        tally->given_up += in_flight;
    if (plan->interval_ns) {
        __u64 now = bpf_ktime_get_ns();

        if (now < tally->next_start_ns)
            return false;
        if (now > tally->next_start_ns + CATCH_UP_NS)
            tally->next_start_ns = now;
        tally->next_start_ns += plan->interval_ns;
    }
    tally->last_start = bpf_jiffies64();
    tally->started++;
    return true;
}

static __always_inline void advance_flow(const struct plan *plan, struct tally *tally) {
    tally->sent_in_burst = 0;
    if (++tally->next_flow >= plan->flows)
        tally->next_flow = 0;
}

/* Choose a new client. An address comes again, with another port, only after all others have been used. */
static __always_inline void choose_client(struct state *state, struct end *end) {
    __u32 number = state->next_client++;
    __u32 host = number * SCATTER % CLIENT_COUNT;
    __u32 port = ((host * SCATTER >> 12) + number / CLIENT_COUNT) % EPHEMERAL_COUNT;

    end->local.words[0] = state->route.is_ipv6 ? CLIENT_PREFIX6 : 0;
    end->local.words[3] = bpf_htonl(FIRST_CLIENT + host);
    end->local_port = bpf_htons(EPHEMERAL_FIRST + port);
    end->remote = state->route.service;
    end->remote_port = bpf_htons(state->route.port);
    end->seq = bpf_get_prandom_u32() << 16;
}

/* Return true if the receiver's window and the plan's have room for a burst of this end. */
static __always_inline bool has_room_for_burst(const struct plan *plan, const struct end *end) {
    __u32 in_flight = 0;

#pragma unroll
    for (int flow = 0; flow < BULK_FLOWS; flow++) {
        const struct end *other = end_at(plan, plan->sender, flow);

        if (other)
            in_flight += other->seq - other->acked;
    }
    /* A proxy begins with a small window, which grows only once data arrives. */
    return in_flight + BURST * MSS <= plan->window * MSS &&
           (__s32)(end->window_end - end->seq) >= (end->seq == end->acked ? MSS : BURST * MSS);
}

static __always_inline bool next_in_bulk(const struct plan *plan, struct tally *tally, struct segment *next) {
    struct end *end = end_at(plan, plan->sender, tally->next_flow);

    if (!end || tally->started >= plan->limit)
        return false;
    if (!tally->sent_in_burst && !has_room_for_burst(plan, end)) {
        advance_flow(plan, tally);
        return false;
    }
    *next = (struct segment){*end, plan->sender, ACK, MSS};
    end->seq += MSS;
    tally->started++;
    if (++tally->sent_in_burst >= BURST || (__s32)(end->window_end - end->seq) < MSS) {
        next->flags |= PSH;
        advance_flow(plan, tally);
    }
    return true;
}

/* Describe a small packet, a request or a reset on the next flow. */
static __always_inline bool next_on_flow(struct state *state, struct segment *next) {
    const struct plan *plan = &state->plan;
    struct end *end = end_at(plan, plan->sender, state->tally.next_flow);

    if (!end)
        return false;
    advance_flow(plan, &state->tally);
    if (!end->remote_port) /* This flow needs no handshake, so it begins with its first packet. */
        choose_client(state, end);
    *next = (struct segment){*end, plan->sender, PSH | ACK};
    if (plan->activity == RESET) {
        next->flags = RST | ACK;
    } else if (plan->activity == REQUEST) {
        next->payload = MESSAGE;
        end->ack += MESSAGE; /* The flow's next request acknowledges the response. */
    } else {
        next->payload = SMALL_PAYLOAD;
    }
    end->seq += next->payload;
    return true;
}

/* Describe the segment that is due, or return false if there is none. Answers go before new work. */
static __always_inline bool next_segment(struct state *state, struct segment *next) {
    __u64 activity = state->plan.activity;

    if (dequeue(state, next))
        return true;
    if (activity == BULK)
        return next_in_bulk(&state->plan, &state->tally, next);
    if (activity == IDLE || !start_work(&state->plan, &state->tally))
        return false;
    if (activity != OPEN && activity != CONNECT)
        return next_on_flow(state, next);
    *next = (struct segment){.side = CLIENT, .flags = SYN};
    choose_client(state, &next->end);
    return true;
}
