"""Send packets from very many clients through a Balancer's programs. A million packets take half a second."""

import socket
import struct
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from gale.dataplane.encoding.address import packed
from gale.dataplane.programs.program import load_source
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import Balancer
from tests.packet.packets import NODE_A, SIX, SPORT, VIP, WEB, WEB_ON_NODES, FrameBuilder

ANYBODY = "0.0.0.0"


class Flood:
    """A Flood generates packets in the kernel (flood.c).

    Clients are numbered, and each number always stands for the same pseudo-random address and port.
    """

    def __init__(self, balancer: Balancer) -> None:
        self._balancer = balancer
        words = {
            "ADDRESS": packed(VIP)[12:],
            **{f"ADDRESS6_{n}": packed(SIX[VIP])[4 * n : 4 * n + 4] for n in range(4)},
        }
        cflags = [f"-D{name}={int.from_bytes(word, sys.byteorder)}U" for name, word in words.items()]
        text = Path(__file__).with_suffix(".c").read_bytes()
        self._program = load_source(text, [*cflags, f"-DPORT={socket.htons(WEB)}"], {"gale_flood": "xdp"})
        self._program.maps["target"].update(0, balancer.program.public_fd)

    def send(
        self, builder: FrameBuilder, flags: str, clients: range, ack: int = 0, address: str = ANYBODY
    ) -> Counter[str]:
        """Send one packet from each client, and return the counts of their verdicts.

        If `address` is given, all clients have that address, and their number is their port.
        """
        self._program.maps["clients"].update(0, struct.pack("=I", clients.start) + packed(address)[12:])
        before = self._balancer.counters()
        frame = bytes(builder.from_client(flags, ack=ack, payload=bytes(20)))
        run_program(self._program.fds["gale_flood"], frame, repeat=len(clients))
        return Counter(self._balancer.counters()) - Counter(before)

    def answer(self, builder: FrameBuilder, nodes: Mapping[int, str]) -> None:
        """Send the node's first reply in every existing flow. `nodes` has the nodes' addresses by number."""
        assert self._balancer.program.private_fd is not None
        template = bytes(builder.from_node("SA"))
        mine = address(builder, NODE_A)
        frames = {number: bytearray(template.replace(mine, address(builder, node))) for number, node in nodes.items()}
        ports_at = template.index(struct.pack("!HH", WEB_ON_NODES, SPORT))
        for entry in self._balancer.returns.entries():
            struct.pack_into("!H", frames[entry.node], ports_at + 2, entry.source_port)
            run_program(self._balancer.program.private_fd, bytes(frames[entry.node]))


def address(builder: FrameBuilder, who: str) -> bytes:
    """Return a machine's address as it appears in a packet."""
    return packed(builder.address(who))[0 if builder.version == 6 else 12 :]
