"""Explains what would happen to a packet (`gale-ctl explain`), by running the packet path on one (bpf/explain.h).

The programs that run here use the real maps, but are compiled so that they change nothing. They are loaded at the first
request, which takes seconds.
"""

import socket
import struct
from collections.abc import Sequence

from gale.core.config.ports import ranges
from gale.core.text.listing import join_some
from gale.dataplane.balancing.limits import LIMIT_OF_VERDICT
from gale.dataplane.encoding.packets import build, dissect
from gale.dataplane.flows.entry_state import flags
from gale.dataplane.listening.directory import NO_LISTENER
from gale.dataplane.listening.own_ports import conflicts
from gale.dataplane.next_hops.resolver import NextHop
from gale.dataplane.programs.builds import EXPLAIN_FLAG
from gale.dataplane.programs.program import Program, load_source
from gale.dataplane.settings import MODES, PROTOCOLS, DataplaneSettings, Listener, ListenerOption
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import Action, verdicts
from gale.linux.bpf.test_run import run_program
from gale.types import Explanation, FlowEntry, Header, PacketQuery

# These constants mirror bpf/explain.h.
_MARKED = struct.Struct("=QI")
_FOUND_LISTENER, _FOUND_SLOT, _FOUND_NODE, _FOUND_FLOW = 0x1, 0x2, 0x4, 0x8
_UNMATCHED = ("not_a_reply", "not_held", "flow_awaited")  # The private side gives these to a packet without a flow.


def explainers(program: Program, text: bytes | None = None) -> Program:
    """Load the explaining programs with the maps of `program`. This takes a second or more, and raises DataplaneError.

    `text` is the source that `program` was compiled from, if that is not the current packet path.
    """
    programs = {"gale_explain_public": "xdp"}
    if program.private_fd is not None:
        programs["gale_explain_private"] = "tc"
    cflags = [*program.cflags, EXPLAIN_FLAG]
    return load_source(text or source(), cflags, programs, program.maps, program.load_constants)


def explain(
    program: Program,
    settings: DataplaneSettings,
    question: PacketQuery,
    macs: bytes,
    names: Sequence[str] = (),
    chosen: int = NO_LISTENER,
) -> Explanation:
    """Run an explaining program on the packet that `question` describes, and interpret the result.

    `program` comes from `explainers`, and `macs` are the first bytes of the frame. `names` has the services' names by
    number, if that differs from their order in the settings. `chosen` is the listener that a new connection's server
    name selects. The caller fills in the outgoing interface. It raises DataplaneError if the program cannot run.
    """
    listeners = _listeners_for(settings, question)
    may_be_reply = not listeners and _is_source(settings, question.destination)
    _choose_listener(program, chosen)
    # Clients and nodes may send to the same address. Only a flow tells a node's reply from a client at a wrong port.
    is_reply = may_be_reply and (not _is_public(settings, question.destination) or _has_flow(program, question, macs))
    side = "private" if is_reply else "public"
    packet = _run(program, side, question, macs)
    result = program.maps["explanation"][0]
    verdict = verdicts()[result.verdict]
    services = dict(enumerate(names or settings.services))
    service = services.get(result.service, "") if result.found & _FOUND_LISTENER else ""
    if any(listener.server_names for listener in listeners):
        listeners = [listener for listener in listeners if listener.service == service]
        if verdict.name == "cookie_sent":  # The handshake succeeds, and the reset follows the name.
            unknown = next(verdict for verdict in verdicts() if verdict.name == "unknown_name")
            return Explanation(unknown.name, unknown.action.value, unknown.meaning, side)
    leaves = verdict.action in (Action.REDIRECT, Action.REPLY)
    modes = {number: mode for mode, number in MODES.items()}
    remarks = [*conflicts(listeners)]
    if verdict.name == "no_service" and not listeners:
        remarks.append(_served_ports(settings, question.destination))
        if may_be_reply:
            remarks.append("the packet is not a node's reply in a known flow either")
    if leaves and any(listener.options & ListenerOption.PROXY_PROTOCOL for listener in listeners):
        is_text = any(listener.options & ListenerOption.PROXY_TEXT for listener in listeners)
        header = "a PROXY header of version 1" if is_text else "a PROXY header"
        remarks.append(f"new connections send the client's address to the node in {header}")
    return Explanation(
        verdict=verdict.name,
        action=verdict.action.value,
        meaning="; ".join((verdict.meaning, *remarks)),
        side=side,
        mode=modes.get(result.mode, ""),
        service=service,
        slot=result.slot if result.found & _FOUND_SLOT else None,
        node=result.node if result.found & _FOUND_NODE else None,
        passed_over=result.passed_over,
        limit=LIMIT_OF_VERDICT[verdicts()[result.limit].name] if result.limit else "",
        owner_is_full=bool(result.is_full),
        flow=_flow(result.source_port, result.flags, result.age) if result.found & _FOUND_FLOW else None,
        headers=_headers(program, packet) if leaves else (),
    )


def _run(program: Program, side: str, question: PacketQuery, macs: bytes) -> bytes:
    """Run one side's program, and return the outgoing frame. Its decisions are left in the map `explanation`."""
    name = f"gale_explain_{side}"
    if name not in program.fds:
        raise DataplaneError(f"{question.destination} is this load balancer's own address, and no service uses mode l4")
    try:
        # A test run of a TC program uses the loopback interface, whose MAC address is all zeroes.
        return run_program(program.fds[name], build(question, macs if side == "public" else bytes(len(macs)))).packet
    except OSError as error:
        raise DataplaneError(f"{name} cannot be run on a packet: {error.strerror}") from error


def _has_flow(program: Program, question: PacketQuery, macs: bytes) -> bool:
    """Return whether the private side recognises the packet as a node's reply."""
    if "gale_explain_private" not in program.fds:
        return False
    _run(program, "private", question, macs)
    result = program.maps["explanation"][0]
    return bool(result.found & _FOUND_FLOW) or verdicts()[result.verdict].name not in _UNMATCHED


def _served_ports(settings: DataplaneSettings, address: str) -> str:
    """Say which ports the services have at an address."""
    here = [listener for listener in settings.listeners if listener.address == address]
    ports = [
        f"{span}/{protocol}"
        for protocol in PROTOCOLS
        for span in ranges(listener.port for listener in here if listener.protocol == protocol)
    ]
    return f"{address} serves {join_some(ports, 20)}" if ports else f"no service uses {address} at all"


def _choose_listener(program: Program, number: int) -> None:
    """Make the next dry run treat a SYN like gale's own SYN for this listener. Forwarding does not read that field."""
    control = program.maps["splice_control"]
    value = control[0]
    value.explained = number
    control.update(0, value)


def egress_interface(answer: Explanation, public_interface: str, next_hops: Sequence[NextHop]) -> str:
    """Return the name of the interface by which the packet leaves. `next_hops` are those of its node."""
    if not answer.headers:
        return ""
    if answer.side == "private" or answer.action == "reply" or answer.node is None:
        return public_interface
    if answer.mode == "l2":  # The frame is forwarded whatever its IP version is.
        next_hops = [next_hop for next_hop in next_hops if next_hop.is_reachable]
    elif next(header.name for header in answer.headers if header.name in ("ipv4", "ipv6")) == "ipv6":
        next_hops = next_hops[-1:]
    return next_hops[0].interface if next_hops else ""


def explain_unserved(
    question: PacketQuery, is_local: bool, settings: DataplaneSettings, source_interface: str
) -> Explanation | None:
    """Explain a packet for an l2 or l3 service that does not arrive on the public side. Return None for any other.

    `is_local` says that its source is an address of this machine. If its source is a node, `source_interface` is the
    interface that leads to that node.
    """
    if not any(listener.mode != "l4" for listener in _listeners_for(settings, question)):
        return None
    if is_local:
        sender = "the client is a process on this load balancer"
    elif source_interface == settings.private_interface != settings.public_interface:
        sender = "the client is a node on the private side"
    else:
        return None
    meaning = f"{sender}, which only mode l4 serves: the kernel refuses it, unless a local program listens there"
    return Explanation("no_service", Action.PASS.value, meaning)


def _listeners_for(settings: DataplaneSettings, question: PacketQuery) -> list[Listener]:
    destination = question.destination, question.destination_port, question.protocol
    return [
        listener
        for listener in settings.listeners
        if destination == (listener.address, listener.port, listener.protocol)
    ]


def _headers(program: Program, frame: bytes) -> tuple[Header, ...]:
    """Return the headers of the outgoing frame.

    A frame that XDP hands over to TC has a mark instead of its MAC addresses (bpf/output/handover.c). It is replaced
    here as TC would replace it.
    """
    mark, index = _MARKED.unpack_from(frame)
    if mark != program.load_constants["HANDOVER_MARK"]:
        return dissect(frame)
    macs = bytes(program.maps["handovers"][index].macs)
    headers = dissect(macs + frame[len(macs) :])
    return headers if any(macs) else headers[1:]


def _is_source(settings: DataplaneSettings, address: str) -> bool:
    """Return whether nodes send their replies to this address."""
    is_own = address in (settings.source_address, settings.source_address6)
    return is_own or any(address in floating.source for floating in settings.floating)


def _is_public(settings: DataplaneSettings, address: str) -> bool:
    """Return whether clients may send to this address."""
    return (
        address in settings.public_addresses
        or any(address in floating.public for floating in settings.floating)
        or any(address == listener.address for listener in settings.listeners)
    )


def _flow(source_port: int, bits: int, age: int) -> FlowEntry:
    state = next((name for name in ("ended", "established") if bits & flags()[name]), "opening")
    return FlowEntry(socket.ntohs(source_port), state, age / jiffies.per_second())
