"""Send the same frames through XDP and through TC, and require the same verdicts, bytes, counters and flows.

The fuzzer compares XDP with the oracle, so this carries its results over to the packets that TC forwards itself.
"""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

import pytest

from gale.dataplane.counters import HandshakeCounters
from gale.dataplane.programs.program import PUBLIC_TC_PROGRAM
from gale.dataplane.settings import ListenerOption
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import ACTIONS, NUMBERS, SETTINGS, TC_ACTIONS, Balancer, Outcome
from tests.packet.packets import BUILDERS, NODE_A, FrameBuilder, builder_id

CLIENT_FIRST, NODE_FIRST = 1_000, 7_000
PROXY_HEADER_SIZES = {4: 28, 6: 52}
KINDS = {
    "l4": {},
    "PROXY": {"options": ListenerOption.PROXY_PROTOCOL},
    "least connections": {"options": ListenerOption.LEAST_CONNECTIONS},
    "l2": {"mode": "l2"},
    "l3": {"mode": "l3"},
    "l3 in IPv6": {"mode": "l3", "tunnel": 6},
}

pytestmark = pytest.mark.thorough("loads more programs")


@pytest.fixture(scope="module")
def both_hooks(bpf: None) -> Balancer:
    balancer = Balancer(replace(SETTINGS, hook="tc", tunnel_sources=("10.9.0.0/24", "fd09::/120")))
    detour = balancer.table("detour")
    detour.update(0, detour.Leaf(near=1 << 30, mtu=3000))
    return balancer


def conversation(builder: FrameBuilder, rng: Random, header_size: int) -> Iterator[tuple[bool, bytes]]:
    """Yield a handshake and random packets after it, each with whether it is the client's."""
    yield True, bytes(builder.from_client("S", seq=CLIENT_FIRST - 1))
    yield False, bytes(builder.from_node("SA", seq=NODE_FIRST - 1, ack=CLIENT_FIRST - header_size))
    yield True, bytes(builder.from_client("A", seq=CLIENT_FIRST, ack=NODE_FIRST))
    yield False, bytes(builder.from_node("A", seq=NODE_FIRST, ack=CLIENT_FIRST))
    for flags in ("A", "A", *rng.choices(("A", "PA", "FA", "R", ""), (5, 5, 1, 1, 1), k=8)):
        payload = rng.randbytes(rng.choice((0, 1, 101, 1000)))
        yield True, bytes(builder.from_client(flags, seq=CLIENT_FIRST + 100, ack=NODE_FIRST, payload=payload))


def through_tc(balancer: Balancer, frame: bytes) -> Outcome | None:
    """Return what TC does with a frame, or None if it sends the frame to the XDP program."""
    before = balancer.counters()
    run = run_program(balancer.program.fds[PUBLIC_TC_PROGRAM], frame)
    counted = [name for name, count in balancer.counters().items() if count != before[name]]
    if not counted:
        assert run.packet == frame, "a frame for XDP must be unchanged"
        return None
    assert run.returned == TC_ACTIONS[ACTIONS[counted[0]]]
    return Outcome(*counted, run.packet)


@pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
@pytest.mark.parametrize("kind", KINDS)
def test_tc_does_what_xdp_does(both_hooks: Balancer, kind: str, builder: FrameBuilder) -> None:
    balancer, results, by_tc = both_hooks, [], 0
    header_size = PROXY_HEADER_SIZES[builder.version] if kind == "PROXY" else 0
    frames = list(conversation(builder, Random(f"{kind} {builder_id(builder)}"), header_size))
    listeners = tuple(
        listener if kind == "PROXY" and listener.protocol == "udp" else replace(listener, **KINDS[kind])
        for listener in SETTINGS.listeners
    )
    for uses_tc in (False, True):
        balancer.reset()
        balancer.begin(replace(balancer.settings, listeners=listeners))
        before, verdicts_before, outcomes = balancer.traffic(), balancer.counters(), []
        for is_clients, frame in frames:
            outcome = through_tc(balancer, frame) if uses_tc and is_clients else None
            by_tc += outcome is not None
            if is_clients and outcome is None:
                outcome = Outcome("", run_program(balancer.program.public_fd, frame).packet)
            outcome = outcome or balancer.private(frame)
            # In `flows`, this bit is PATH_CHECKED. It is set by whichever packet finds the timestamp old.
            flows = [entry.flags - {"claimed"} for entry in balancer.flows.entries()]
            outcomes.append((outcome.packet, flows, [entry.flags for entry in balancer.returns.entries()]))
        traffic = [[a - b for a, b in zip(now, before[who], strict=True)] for who, now in balancer.traffic().items()]
        verdicts = {name: count - verdicts_before[name] for name, count in balancer.counters().items()}
        results.append((outcomes, traffic, verdicts))
    assert results[0] == results[1]
    assert by_tc, "TC has left every frame to XDP"


@pytest.mark.parametrize("mode", ["l2", "l3"])
def test_tc_counts_a_syn_for_its_member(both_hooks: Balancer, mode: str) -> None:
    balancer = both_hooks
    balancer.begin(replace(balancer.settings, listeners=tuple(replace(own, mode=mode) for own in SETTINGS.listeners)))
    counters = HandshakeCounters(balancer.program.maps, lambda: balancer.maps.directory)
    counters.take_members()
    assert through_tc(balancer, bytes(FrameBuilder(4, "tcp").from_client("S")))
    assert [list(members) for members in counters.take_members().values()] == [[NUMBERS[NODE_A]]]
