// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Defines the programs of bench/turns.py. Within one test run, they pass TURN_PACKETS packets to one program, the next
 * TURN_PACKETS to another, and so on. They record the time at which each turn starts.
 */
#include <uapi/linux/bpf.h>

BPF_ARRAY(packets, __u64, 1);
BPF_ARRAY(starts, __u64, TURNS + 1);
BPF_PROG_ARRAY(sides_xdp, 2);
BPF_PROG_ARRAY(sides_tc, 2);

/* Count a packet, and return the number of the program whose turn it is. */
static __always_inline __u32 next_side(void) {
    __u32 zero = 0;
    __u64 *count = packets.lookup(&zero);

    if (!count)
        return 0;

    __u32 turn = *count / TURN_PACKETS;
    __u64 *start = (*count)++ % TURN_PACKETS ? NULL : starts.lookup(&turn);

    if (start)
        *start = bpf_ktime_get_ns();
    return turn % 2;
}

int turns_xdp(struct xdp_md *ctx) {
    __u32 side = next_side();

    sides_xdp.call(ctx, side);
    return XDP_ABORTED;
}

int turns_tc(struct __sk_buff *skb) {
    __u32 side = next_side();

    sides_tc.call(skb, side);
    return 0;
}
