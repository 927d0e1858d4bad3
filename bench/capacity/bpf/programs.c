// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the programs that are attached to interfaces.
 *
 * `reflect` runs on the switch's ports. It turns each frame that arrives into the next segment that is due. Spare
 * frames circle in a veth pair, the carousel, where `generate` does the same, and copies them when they run short. So
 * frames reach the load balancer as a card's driver would deliver them, without a socket buffer and without a copy.
 */
#define SPARE_MIN 32
#define SPARE_MAX 128
#define BROADCAST 8
#define TC_NEXT -1
#define TC_DROP 2
#define HEADERS_MAX 128

BPF_DEVMAP(carousel, 2); /* Both entries are the same interface, so a broadcast doubles a frame. */
BPF_ARRAY(other_link, __u32, 256);

static __always_inline int send_or_park(struct xdp_md *ctx, struct state *state) {
    struct segment next;

    if (next_segment(state, &next))
        return send_segment(ctx, state, &next);
    if (state->spare_frames >= SPARE_MAX || !state->spins_left)
        return XDP_DROP;
    state->spare_frames++;
    return carousel.redirect_map(0, 0);
}

/* Handle a frame, and return false if it is not test traffic. A contestant is ignored when it is not its turn. */
static __always_inline bool receive(void *ctx, const bool is_xdp, struct state *state, void *frame, void *frame_end,
                                    __u32 ifindex) {
    struct packet packet = {};

    if (!read_packet(&packet, frame, frame_end) || !is_test_traffic(&packet, &state->route))
        return false;
    if ((ifindex == state->route.ifindexes[CLIENT] || ifindex == state->route.ifindexes[SERVER]) &&
        verify(ctx, is_xdp, &state->checks, &packet))
        handle_packet(state, &packet);
    return true;
}

int generate(struct xdp_md *ctx) {
    struct state *state = the_state();

    if (!state || !state->spins_left)
        return XDP_DROP;
    state->spins_left--;
    if (--state->spare_frames >= SPARE_MIN)
        return send_or_park(ctx, state);
    state->spare_frames += 2;
    resize(ctx, FRAME_MIN);
    return carousel.redirect_map(0, BROADCAST);
}

int reflect(struct xdp_md *ctx) {
    struct state *state = the_state();

    if (!state)
        return XDP_PASS;
    decapsulate(ctx, &state->checks);
    if (!receive(ctx, true, state, (void *)(long)ctx->data, (void *)(long)ctx->data_end, ctx->ingress_ifindex))
        return XDP_PASS;
    return send_or_park(ctx, state);
}

/* Unlike `reflect`, this program takes merged segments whole, as a card with TSO does. */
int absorb(struct __sk_buff *skb) {
    struct state *state = the_state();

    if (!state || bpf_skb_pull_data(skb, skb->len < HEADERS_MAX ? skb->len : HEADERS_MAX))
        return TC_NEXT;

    void *frame = (void *)(long)skb->data, *frame_end = (void *)(long)skb->data_end;

    return receive(skb, false, state, frame, frame_end, skb->ifindex) ? TC_DROP : TC_NEXT;
}

/* This is the contestant "bare XDP". It only writes to a client's frame, and sends it out of the other link. */
int forward(struct xdp_md *ctx) {
    struct ethernet *ethernet = (void *)(long)ctx->data;
    struct ipv4 *ipv4 = (void *)(ethernet + 1);
    struct ipv6 *ipv6 = (void *)(ethernet + 1);
    __u32 ifindex = ctx->ingress_ifindex;
    __u32 *out = other_link.lookup(&ifindex);

    if (!out || (void *)(ipv6 + 1) > (void *)(long)ctx->data_end)
        return XDP_PASS;
    if (ethernet->type == TYPE_IPV4 ? !is_client(ipv4->source) && !is_client(ipv4->destination)
                                    : !is_client(ipv6->source.words[3]) && !is_client(ipv6->destination.words[3]))
        return XDP_PASS;
    *(__u32 *)ethernet = 2;
    return bpf_redirect(*out, 0);
}
