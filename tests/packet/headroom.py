"""Imitate drivers that leave XDP little room in front of a frame, by copying each frame to the front of its buffer."""

import socket

from gale.dataplane.programs.program import Program, load_source
from gale.linux.netlink.attach import attach_filter, attach_xdp
from tests.packet.network import Network, namespace, wait_for_carrier

SOUND = 152
"""ixgbe leaves this many usable bytes, which is the least among the drivers that get native XDP."""

_SOURCE = b"""
#define BPF_LICENSE GPL
#include <uapi/linux/bpf.h>

struct copy {
    __u8 bytes[2048];
};
struct setup {
    __u32 room, near, card, is_tagged;
};
BPF_ARRAY(setups, struct setup, 1);
BPF_PROG_ARRAY(next_program, 1);
BPF_PERCPU_ARRAY(copies, struct copy, 1);

static long (*frame_load)(void *ctx, __u32 offset, void *to, __u64 size) = (void *)189;
static long (*frame_store)(void *ctx, __u32 offset, void *from, __u64 size) = (void *)190;

int squeeze(struct xdp_md *ctx) {
    __u32 zero = 0;
    struct setup *setup = setups.lookup(&zero);
    void *copy = copies.lookup(&zero);
    __u64 last = bpf_xdp_get_buff_len(ctx) - 1;

    asm volatile("" : "+r"(last));
    last &= 2047;
    asm volatile("" : "+r"(last));
    if (!setup || !copy || frame_load(ctx, 0, copy, last + 1))
        return XDP_ABORTED;
    for (int step = 256; step; step /= 2)
        bpf_xdp_adjust_head(ctx, -step);
    if (bpf_xdp_adjust_head(ctx, setup->room) || bpf_xdp_adjust_tail(ctx, last + 1 - bpf_xdp_get_buff_len(ctx)) ||
        frame_store(ctx, 0, copy, last + 1))
        return XDP_ABORTED;
    next_program.call(ctx, 0);
    return bpf_redirect(setup->card, 0);
}

int divert(struct __sk_buff *skb) {
    __u32 zero = 0;
    struct setup *setup = setups.lookup(&zero);

    if (setup && setup->is_tagged)
        bpf_skb_vlan_push(skb, bpf_htons(0x8100), 1 << 13);
    return bpf_redirect(setup ? setup->near : 0, 0);
}
"""


def _squeezer(**setup: int) -> Program:
    program = load_source(_SOURCE, [], {"squeeze": "xdp", "divert": "tc"})
    program.maps["setups"].update(0, program.maps["setups"].Leaf(**setup))
    return program


def in_front_of(descriptor: int, room: int) -> Program:
    """Return programs of which `squeeze` runs another XDP program with this many usable bytes of headroom."""
    program = _squeezer(room=room)
    program.maps["next_program"].update(0, descriptor)
    return program


def limit_headroom(net: Network, sender: str, card: str, room: int, is_tagged: bool = False) -> None:
    """Make a host's frames reach a card of the load balancer with this headroom, and optionally with a priority tag.

    They take a detour through a veth pair, from whose far end XDP sends them as they are.
    """
    net.ip(sender, "link", "add", "near", "type", "veth", "peer", "name", "far")
    net.offload(sender, "tx", "off", "txvlan", "off", interface="near")
    net.offload(net.balancer, "gro", "on", interface=card)
    with namespace(sender):
        near, own = map(socket.if_nametoindex, ("near", "eth0"))
        program = _squeezer(room=room, near=near, card=own, is_tagged=is_tagged)
        attach_xdp("far", program.fds["squeeze"], "squeeze")
        for end in ("far", "near"):
            net.address(sender, end, ())
        wait_for_carrier(sender, "near")
        attach_filter("eth0", program.fds["divert"], "divert", "egress")
