"""Explains what would happen to a packet (`gale-ctl explain`), by running the packet path on one (bpf/explain.h).

The programs that run here are compiled to change nothing. They are loaded at the first request, which takes seconds.
"""

import socket
import struct
from collections.abc import Sequence

from gale.dataplane.flows.entry_state import flags
from gale.dataplane.next_hops.resolver import NextHop
from gale.dataplane.own_ports import conflicts
from gale.dataplane.packets import build, dissect
from gale.dataplane.programs.program import Program, load_source
from gale.dataplane.settings import MODES, DataplaneSettings, ListenerOption
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import Action, verdicts
from gale.linux.bpf.test_run import run_program
from gale.types import Explanation, FlowEntry, Header, PacketQuery

# bpf/explain.h
_MARKED = struct.Struct("=QI")
_FOUND_LISTENER, _FOUND_SLOT, _FOUND_NODE, _FOUND_FLOW = 0x1, 0x2, 0x4, 0x8


def explainers(program: Program, text: bytes | None = None) -> Program:
    """Load the explaining programs over the maps of `program`. Takes a second or more. Raises DataplaneError.

    `text`: the source that `program` was compiled from, if it is not the present packet path.
    """
    programs = {"gale_explain_public": "xdp"}
    if program.private_fd is not None:
        programs["gale_explain_private"] = "tc"
    cflags = [*program.cflags, "-DWITH_EXPLAIN"]
    return load_source(text or source(), cflags, programs, program.maps, program.load_constants)


def explain(
    program: Program, settings: DataplaneSettings, question: PacketQuery, macs: bytes, names: Sequence[str] = ()
) -> Explanation:
    """`program`: from `explainers`. `macs`: the start of the frame. Raises DataplaneError.

    `names`: of the services by number, if that is not their order in the settings. The caller fills in the interface.
    """
    side = _side(settings, question)
    name = f"gale_explain_{side}"
    if name not in program.fds:
        raise DataplaneError(f"{question.destination} is this load balancer's own: no service is of mode l4")
    try:
        # A test run in TC has the loopback interface, whose address is all zeros.
        run = run_program(program.fds[name], build(question, macs if side == "public" else bytes(len(macs))))
    except OSError as error:
        raise DataplaneError(f"{name} cannot be run on a packet: {error.strerror}") from error
    found = program.maps["explanation"][0]
    verdict = verdicts()[found.verdict]
    leaves = verdict.action in (Action.REDIRECT, Action.REPLY)
    modes, services = {number: mode for mode, number in MODES.items()}, dict(enumerate(names or settings.services))
    to = question.destination, question.destination_port, question.protocol
    listeners = [each for each in settings.listeners if to == (each.address, each.port, each.protocol)]
    shared = [*conflicts(listeners)]
    if leaves and any(each.options & ListenerOption.PROXY_PROTOCOL for each in listeners):
        shared.append("new connections tell the node their client in a PROXY header")
    return Explanation(
        verdict=verdict.name,
        action=verdict.action.value,
        meaning="; ".join((verdict.meaning, *shared)),
        side=side,
        mode=modes.get(found.mode, ""),
        service=services.get(found.service, "") if found.found & _FOUND_LISTENER else "",
        slot=found.slot if found.found & _FOUND_SLOT else None,
        node=found.node if found.found & _FOUND_NODE else None,
        passed_over=found.passed_over,
        flow=_flow(found.source_port, found.flags, found.age) if found.found & _FOUND_FLOW else None,
        headers=_headers(program, run.packet) if leaves else (),
    )


def egress_interface(answer: Explanation, public_interface: str, next_hops: Sequence[NextHop]) -> str:
    """The name of the interface that the packet leaves by. `ways`: the next hops of its node."""
    if not answer.headers:
        return ""
    if answer.side == "private" or answer.action == "reply" or answer.node is None:
        return public_interface
    if answer.mode == "l2":  # the IP version of the packet does not matter
        next_hops = [next_hop for next_hop in next_hops if next_hop.is_reachable]
    elif next(header.name for header in answer.headers if header.name in ("ipv4", "ipv6")) == "ipv6":
        next_hops = next_hops[-1:]
    return next_hops[0].interface if next_hops else ""


def explain_unserved(
    question: PacketQuery, own: bool, settings: DataplaneSettings, interface_to: str
) -> Explanation | None:
    """The explanation for a packet of l2 or l3 that does not arrive on the public side.

    own       its source is an address of this machine
    interface_to  the interface that its source is reached by, if that is a node; else empty
    """
    to = question.destination, question.destination_port, question.protocol
    if not any(each.mode != "l4" and to == (each.address, each.port, each.protocol) for each in settings.listeners):
        return None
    if own:
        words = "a process of this load balancer asks, which only mode l4 serves: the kernel refuses it"
    elif interface_to == settings.private_interface != settings.public_interface:
        words = "a node asks through the private side, which only mode l4 serves: the kernel refuses it"
    else:
        return None
    return Explanation("no_service", Action.PASS.value, f"{words}, unless a program of this machine listens there")


def _headers(program: Program, frame: bytes) -> tuple[Header, ...]:
    """The headers of the outgoing frame. If it has a mark for bpf/handover.c, TC will replace that, as is done here."""
    mark, place = _MARKED.unpack_from(frame)
    if mark != program.load_constants["HANDOVER_MARK"]:
        return dissect(frame)
    macs = bytes(program.maps["handovers"][place].macs)
    headers = dissect(macs + frame[len(macs) :])
    return headers if any(macs) else headers[1:]


def _side(settings: DataplaneSettings, question: PacketQuery) -> str:
    """The side on which the packet arrives. With one interface, a service may have the address that nodes answer to."""
    to = question.destination, question.destination_port, question.protocol
    served = any(to == (each.address, each.port, each.protocol) for each in settings.listeners)
    floating = [source for each in settings.floating for source in each.source]
    answer = question.destination in (settings.source_address, settings.source_address6, *floating)
    return "private" if answer and not served else "public"


def _flow(source_port: int, bits: int, age: int) -> FlowEntry:
    state = next((name for name in ("ended", "established") if bits & flags()[name]), "opening")
    return FlowEntry(socket.ntohs(source_port), state, age / jiffies.per_second())
