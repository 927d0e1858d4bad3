// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file counts the packets that arrive, and answers them as clients and servers would. The numbers of an answer
 * follow from the packet itself, so only bulk transfers have to look up their connection.
 */
#define MARK_BITS 0xff000000
#define RANDOM_BITS 0x007f0000

static __always_inline void answer(struct state *state, const struct packet *packet, __u16 flags, __u16 payload) {
    enqueue(state, &(struct segment){packet->end, packet->side, flags, payload});
}

/* Return the first byte of a server's sequence numbers. It shows if a flow's server or source port has changed. */
static __always_inline __u32 server_mark(const struct end *end) {
    __u32 addresses = bpf_ntohl(end->local.words[3]) * 65599 + bpf_ntohl(end->remote.words[3]);

    return (addresses * 65599 + end->remote_port) * SCATTER & MARK_BITS;
}

/* Remember an end of a new connection. Once the list is full, it replaces the oldest, which its client closes. */
static __always_inline void record(struct state *state, const struct packet *packet) {
    __u64 number = state->tally.recorded[packet->side & 1]++;
    struct end *entry = end_at(&state->plan, packet->side, number % state->plan.flows);

    if (!entry)
        return;
    if (packet->side == CLIENT && number >= state->plan.flows)
        enqueue(state, &(struct segment){*entry, CLIENT, FIN | ACK});
    *entry = packet->end;
}

static __always_inline void answer_as_server(struct state *state, struct packet *packet) {
    struct end *end = &packet->end;

    if (packet->flags & SYN) {
        end->seq = server_mark(end) | (bpf_get_prandom_u32() & RANDOM_BITS);
        answer(state, packet, SYN | ACK, 0);
    } else if (packet->payload) {
        if (packet->protocol == PROTOCOL_TCP && (end->seq & MARK_BITS) != server_mark(end))
            state->tally.misdirected++;
        else
            answer(state, packet, PSH | ACK, MESSAGE);
    } else if (packet->flags & FIN) {
        answer(state, packet, FIN | ACK, 0);
    } else if (state->plan.activity == OPEN && (end->seq & 0xffff) == 1) { /* This ACK completes the handshake. */
        record(state, packet);
        state->tally.done++;
    }
}

/* Send one request as soon as the connection is open, and close it after the response. */
static __always_inline void answer_as_brief_client(struct state *state, const struct packet *packet) {
    if (packet->flags & SYN) {
        answer(state, packet, PSH | ACK, MESSAGE);
    } else if (packet->flags & FIN) {
        answer(state, packet, ACK, 0);
        state->tally.done++;
    } else if (packet->payload) {
        answer(state, packet, FIN | ACK, 0);
    }
}

static __always_inline void answer_as_lasting_client(struct state *state, const struct packet *packet) {
    if (packet->flags & SYN && state->plan.activity == OPEN)
        record(state, packet);
    if (packet->flags & (SYN | FIN)) {
        answer(state, packet, ACK, 0);
    } else if (packet->payload == MESSAGE) {
        __u32 host = bpf_ntohl(packet->end.local.words[3]) - FIRST_CLIENT;
        __u64 *is_answered = answered.lookup(&host);

        if (is_answered)
            *is_answered = 1;
        state->tally.done++;
    }
}

/* Note the progress of a bulk transfer. Like a receiver with GRO, acknowledge a burst as a whole. */
static __always_inline void answer_in_bulk(struct state *state, const struct packet *packet) {
    const struct end *seen = &packet->end;

    for (int flow = 0; flow < BULK_FLOWS; flow++) {
        struct end *end = end_at(&state->plan, packet->side, flow);

        if (!end || end->local.words[3] != seen->local.words[3] || end->local_port != seen->local_port ||
            end->remote_port != seen->remote_port)
            continue;
        end->acked = seen->acked;
        end->window_end = seen->window_end;
        if (packet->payload && (__s32)(seen->ack - end->ack) > 0) {
            state->tally.bytes += packet->payload;
            state->tally.done = state->tally.bytes / MSS;
            end->ack = seen->ack;
        }
        if (packet->flags & PSH || packet->payload > MSS)
            enqueue(state, &(struct segment){*end, packet->side, ACK});
        return;
    }
}

/* Work out what a packet acknowledges and allows, and which number acknowledges the packet itself. */
static __always_inline void follow_sequence(struct state *state, struct packet *packet) {
    __u64 *scale = &state->window_scales[packet->side & 1];
    __u32 option = bpf_ntohl(packet->last_option); /* Linux puts the window scale last, and so does writing.c. */
    struct end *end = &packet->end;

    if (packet->flags & SYN)
        *scale = (option & ~0xff) == OPTION_WINDOW_SCALE ? option & 0xf : 0;
    end->ack += packet->payload + !!(packet->flags & (SYN | FIN));
    end->acked = end->seq;
    end->window_end = end->seq + (packet->window << (packet->flags & SYN ? 0 : *scale));
}

static __always_inline void handle_packet(struct state *state, struct packet *packet) {
    __u64 activity = state->plan.activity;

    state->tally.frames++;
    if (activity == STREAM) {
        state->tally.done += packet->payload == SMALL_PAYLOAD;
        return;
    }
    follow_sequence(state, packet);
    if (activity == RESET) {
        state->tally.done += packet->side == SERVER && packet->flags & (RST | FIN);
        if (packet->flags & FIN) /* A proxy would otherwise keep its connection to the server. */
            answer(state, packet, RST | ACK, 0);
    } else if (activity == IDLE || packet->flags & RST) {
        return;
    } else if (activity == BULK) {
        answer_in_bulk(state, packet);
    } else if (packet->side == SERVER) {
        answer_as_server(state, packet);
    } else if (activity == CONNECT) {
        answer_as_brief_client(state, packet);
    } else {
        answer_as_lasting_client(state, packet);
    }
}
