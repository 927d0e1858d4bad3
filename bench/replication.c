// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * These programs generate the segments of many connections for bench/replication.py. Each test run restores the frame,
 * gives it the addresses and ports of the next connection, and jumps into the program of a running load balancer.
 */
#include <uapi/linux/bpf.h>

#define FIRST_PORT 1024
#define PORTS (65536 - FIRST_PORT)
#define FIRST_CLIENT 0x64400000 /* 100.64.0.0 */
#define SOURCE_AT 26
#define PORTS_AT 34

struct generator {
    __u8 frame[56];
    __u32 number; /* This counts the connections. */
    __u32 zero;
};
BPF_ARRAY(generator, struct generator, 1);
BPF_PROG_ARRAY(to_xdp, 1);
BPF_PROG_ARRAY(to_tc, 1);

/* Write the next connection's frame. A flow keeps its client's port, so that is also the port of the node's reply. */
static __always_inline int next_frame(__u8 *frame, void *end, int is_reply) {
    __u32 zero = 0;
    struct generator *state = generator.lookup(&zero);

    if (!state || (void *)(frame + sizeof(state->frame)) > end)
        return 0;

    __u32 number = state->number++;

    __builtin_memcpy(frame, state->frame, sizeof(state->frame));
    *(__u16 *)(frame + PORTS_AT + 2 * is_reply) = __builtin_bswap16(FIRST_PORT + number % PORTS);
    if (!is_reply)
        *(__u32 *)(frame + SOURCE_AT) = __builtin_bswap32(FIRST_CLIENT + number % (32 * PORTS));
    return 1;
}

int from_clients(struct xdp_md *ctx) {
    if (next_frame((void *)(long)ctx->data, (void *)(long)ctx->data_end, 0))
        to_xdp.call(ctx, 0);
    return XDP_DROP;
}

int from_node(struct __sk_buff *skb) {
    if (next_frame((void *)(long)skb->data, (void *)(long)skb->data_end, 1))
        to_tc.call(skb, 0);
    return 0;
}
