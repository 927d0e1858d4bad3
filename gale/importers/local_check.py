"""Turns the scripts and processes that keepalived tracks into the table [local_check]."""

import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from math import ceil
from typing import NamedTuple

from gale.core.config.check import ADDRESS
from gale.core.config.keys import duration_text
from gale.importers import scripts
from gale.importers.addresses import is_ip, ports
from gale.importers.checks import IN_A_ROW_MAX, TIME_MIN_MS
from gale.importers.floating import HaproxyPorts
from gale.importers.machine import Machine
from gale.importers.model import BoundAddress, Effect, Imported, PlanNotes, Tracker, VrrpAddress
from gale.importers.scripts import Words
from gale.importers.written_files import note_written_files

_TIME_MAX_MS = 3_600_000
_LOCAL = r"(?:localhost|127\.0\.0\.1)"
_PROCESS = re.compile(
    r"(?:(?:killall|pkill)(?: -[qxe])* -(?:s )?0(?: -[qxe])*|pgrep(?: -[xf])?|pidof(?: -[sqx])?|ps -C)"
    r" (?:/\S+/)?(\w[\w.-]*)"
)
_PORT = re.compile(rf"< ?/dev/tcp/{_LOCAL}/([0-9]+)")
_URL = re.compile(r"\bhttp(s?)://(?:[^\s/@]*@)?([\w.-]+)(?::([0-9]{1,5}))?(?![\w.:-])")
_HOST_AND_PORT = re.compile(r"\b(localhost|[0-9]+(?:\.[0-9]+){3})(?:[:/ ]| -[pP] ?)([0-9]{1,5})\b")
_THIS_MACHINE = re.compile(r"\[::1\]|(?<= )::1\b|\b0\.0\.0\.0|(\$\(|`)hostname( -\w)?[)`]|\$\{?HOSTNAME\b\}?")
_NO_EFFECT = re.compile(r"( [12&]?> ?(/dev/null|&[12]))*(( && exit 0)? \|\| exit 1)?$")
_STOPS_KEEPALIVED = re.compile(r"\b(stop|killall|pkill)( +-\S+)* +keepalived\b|\bkeepalived +stop\b")
_JOINED = (
    "gale has one check, which runs these in turn and reacts as late as the slowest of them; while one fails on every"
    " machine, the others move nothing"
)
_BY_HAND = "write [local_check] yourself, such as tcp = 443"


class _Probe(NamedTuple):
    """A _Probe is the test of one tracker. `port` is set if a TCP connection can replace the command."""

    tracker: Tracker
    words: Words
    port: int = 0


def local_check(
    files: Sequence[Imported],
    moved: Collection[VrrpAddress],
    haproxy: HaproxyPorts,
    machine: Machine,
    notes: PlanNotes,
) -> dict[str, object]:
    """Return the keys of [local_check] for the addresses that gale moves, or none. Every tracker gets a note."""
    probes = []
    trackers = [tracker for file in files for tracker in file.trackers]
    binds = [bound for file in files for bound in (*file.proxy_ports, *file.status_ports)]
    needed = {(tracker.file, tracker.line) for tracker in trackers if any(vip in moved for vip in tracker.vips)}
    for tracker in trackers:
        words = _simplified(tracker.words)
        is_moved = any(vip in moved for vip in tracker.vips)
        if not is_moved and (tracker.file, tracker.line) in needed:
            continue  # Another instance tracks it too, and that one decides about its notes.
        if haproxy.is_replaced_at(tracker.vips) and _watches_haproxy(tracker, words, binds, machine):
            advice = "gale watches itself" if is_moved else "let keepalived track gale-lb (docs/HIGH-AVAILABILITY.md)"
            notes.about(tracker, f"it watches the HAProxy that gale replaces: {advice}", Effect.DIFFERS)
        elif not is_moved:
            notes.about(tracker, "gale moves no address that depends on it: it stays with keepalived", Effect.DIFFERS)
        elif probe := _probe(tracker, words, haproxy, machine, notes):
            probes.append(probe)
    covered: dict[Words, set[VrrpAddress]] = {}
    for probe in probes:
        covered.setdefault(probe.words, set()).update(probe.tracker.vips)
    for probe in probes:
        for advice in _differences(probe.tracker, covered[probe.words].issuperset(moved)):
            notes.about(probe.tracker, advice, Effect.DIFFERS)
    return _keys(probes, notes) if probes else {}


def _simplified(words: Words) -> Words:
    """Remove endings such as `|| exit 1`. They change nothing in a shell, and keepalived 2 would pass them on."""
    ending = _NO_EFFECT.search(" ".join(word.replace(" ", "_") for word in words))
    return words[: len(words) - len(ending[0].split())] if ending else words


def _inner_text(words: Words) -> str:
    """Return a command as one line, without the program's directory and without `timeout` or `sh -c` around it."""
    return re.sub(rf"^{scripts.WRAPPERS}(/\S*/)?", "", _NO_EFFECT.sub("", " ".join(" ".join(words).split())))


def _asked(source: str, machine: Machine) -> list[tuple[str, int]]:
    """Return the addresses and ports that a script connects to, as far as its text shows them."""
    source = _THIS_MACHINE.sub("localhost", source)
    urls = [(host, port or (443 if secure else 80)) for secure, host, port in _URL.findall(source)]
    return [(_address(host, machine), int(port)) for host, port in (*urls, *_HOST_AND_PORT.findall(source))]


def _address(host: str, machine: Machine) -> str:
    host = "127.0.0.1" if host in ("localhost", "::1") else host
    return host if not host or is_ip(host) else machine.resolve(host) or host


def _watches_haproxy(tracker: Tracker, words: Words, binds: Sequence[BoundAddress], machine: Machine) -> bool:
    """Return whether a tracker only tests the HAProxy that has these `bind` lines."""
    if process := _PROCESS.fullmatch(_inner_text(words)):
        return process[1] == "haproxy"
    source = scripts.source_of(words, machine)
    listening = [(_address(bound.address, machine), bound) for bound in binds]
    own = {*machine.interface_with, *(vip.address for vip in tracker.vips), *(address for address, _ in listening)}
    if asked := [(host, port) for host, port in _asked(source, machine) if host in own or host.startswith("127.")]:
        return all(
            any(address in ("", host) and bound.first_port <= port <= bound.last_port for address, bound in listening)
            for host, port in asked
        )
    return "haproxy" in f"{tracker.name} {source}".lower()


def _probe(tracker: Tracker, words: Words, haproxy: HaproxyPorts, machine: Machine, notes: PlanNotes) -> _Probe | None:
    """Return a test that works under gale-lb.service, or note why there is none."""
    text = _inner_text(words)
    if (local := _PORT.fullmatch(text)) and (span := ports(local[1])):
        return _connection(tracker, span[0])
    if process := _PROCESS.fullmatch(text):
        return _process_probe(tracker, process[1], haproxy, machine, notes)
    if scripts.has_shell_syntax(words) or words[0].startswith("<"):
        refusal = f"{scripts.NO_SHELL}: put the command into a script, and import again"
    elif obstacle := scripts.obstacle(words, machine):
        refusal = f"{obstacle}, and import again, or {_BY_HAND}"
    elif tool := scripts.process_lookup(words, machine):
        refusal = f"it uses {tool}, which finds no other user's process under gale-lb.service: {_BY_HAND}"
    elif _STOPS_KEEPALIVED.search(source := scripts.source_of(words, machine)):
        refusal = "it reports a failure by stopping keepalived: let it exit with code 1 instead, and import again"
    else:
        for advice in (scripts.SANDBOX, *scripts.warnings(words, machine)):
            notes.about(tracker, advice, Effect.DIFFERS)
        if haproxy.is_replaced_at(tracker.vips) and re.search(_LOCAL, source):
            advice = "it asks 127.0.0.1, where gale serves nothing: delete [local_check] if HAProxy answered there"
            notes.about(tracker, advice, Effect.DIFFERS)
        elif haproxy.is_replaced_at(tracker.vips) and any(haproxy.listens_on(p) for _, p in _asked(source, machine)):
            notes.about(tracker, "it asks a port of HAProxy: remove that test if it means this HAProxy", Effect.DIFFERS)
        note_written_files(tracker, machine, notes)
        return _Probe(tracker, scripts.runnable(words, machine))
    notes.about(tracker, refusal, Effect.LOST)
    return None


def _connection(tracker: Tracker, port: int) -> _Probe:
    return _Probe(tracker, ("bash", "-c", f"</dev/tcp/127.0.0.1/{port}"), port)


def _process_probe(
    tracker: Tracker, name: str, haproxy: HaproxyPorts, machine: Machine, notes: PlanNotes
) -> _Probe | None:
    """Replace the search for a process, which always fails under the unit's ProtectProc=invisible."""
    hidden = "gale-lb.service hides other users' processes"
    staying = [bound for vip in tracker.vips for bound in haproxy.staying_at(vip.address)] if name == "haproxy" else []
    if port := next((bound.first_port for bound in staying if not bound.address and not bound.interface), 0):
        notes.about(tracker, f"{hidden}, so the check connects to HAProxy's port {port}", Effect.DIFFERS)
        return _connection(tracker, port)
    unit = machine.unit_of(name)
    if unit == "":
        notes.about(tracker, f"{hidden}, and {name} is no service of systemd here: {_BY_HAND}", Effect.LOST)
        return None
    if unit:
        notes.about(tracker, f"{hidden}, so the check asks systemd whether {unit} is active", Effect.DIFFERS)
        return _Probe(tracker, ("systemctl", "is-active", "--quiet", unit))
    advice = (
        f"{hidden}, so the check also asks systemd for {name}.service, which the import has not seen running: if"
        f" {name} runs in another service or in a container, {_BY_HAND}"
    )
    notes.about(tracker, advice, Effect.DIFFERS)
    pgrep = shlex.join(("pgrep", "-x", name[:15]))  # The kernel keeps this much of a process's name.
    return _Probe(tracker, scripts.in_shell(f"{pgrep} || systemctl is-active --quiet {name}.service"))


def _differences(tracker: Tracker, is_for_all_addresses: bool) -> Iterator[str]:
    """Yield how gale's reaction to a failure differs from keepalived's."""
    if not tracker.weight:
        yield "if it fails on every machine, keepalived gives the address up, but gale keeps it on one of them"
    elif all(vip.preempts for vip in tracker.vips):
        yield (
            f"keepalived moved the address only if the weight of {tracker.weight} outweighed the difference between the"
            " machines' priorities, but gale moves it whenever the check fails here and passes elsewhere"
        )
    else:
        yield "with nopreempt, a weight never made keepalived move the address, but gale moves it when the check fails"
    if not is_for_all_addresses:
        yield "gale has one check for all floating addresses, so a failure also moves those that did not track it"


def _keys(probes: Sequence[_Probe], notes: PlanNotes) -> dict[str, object]:
    """Join the probes into one check, which passes if all of them do."""
    distinct = list({(probe.words, probe.tracker.reverse): probe for probe in probes}.values())
    trackers = [probe.tracker for probe in distinct]
    for tracker in trackers if len(trackers) > 1 else ():
        notes.about(tracker, _JOINED, Effect.DIFFERS)
    first = distinct[0]
    keys: dict[str, object]
    if len(distinct) > 1 or first.tracker.reverse or any(ADDRESS in word for word in first.words):
        tests = ("! " * probe.tracker.reverse + scripts.shell_text(probe.words) for probe in distinct)
        keys = {"command": scripts.in_shell(" && ".join(tests))}
    else:
        keys = {"tcp": first.port} if first.port else {"command": first.words}
    return keys | _timing(trackers, notes)


def _timing(trackers: Sequence[Tracker], notes: PlanNotes) -> dict[str, object]:
    """Return the keys for the shortest interval, with as many results in a row as the slowest tracker waits for."""
    shortest_ms = min(tracker.interval_ms for tracker in trackers)
    rise_ms = max(tracker.interval_ms * (tracker.fall if tracker.reverse else tracker.rise) for tracker in trackers)
    fall_ms = max(tracker.interval_ms * (tracker.rise if tracker.reverse else tracker.fall) for tracker in trackers)
    wanted = (
        shortest_ms,
        sum(tracker.timeout_ms for tracker in trackers),
        ceil(rise_ms / shortest_ms),
        ceil(fall_ms / shortest_ms),
    )
    interval_ms, timeout_ms = (min(max(time_ms, TIME_MIN_MS), _TIME_MAX_MS) for time_ms in wanted[:2])
    rise, fall = (min(count, IN_A_ROW_MAX) for count in wanted[2:])
    for tracker in trackers if (interval_ms, timeout_ms, rise, fall) != wanted else ():
        notes.about(tracker, "its timing is beyond gale's limits, and gets the nearest values", Effect.DIFFERS)
    return {"interval": duration_text(interval_ms), "timeout": duration_text(timeout_ms), "rise": rise, "fall": fall}
