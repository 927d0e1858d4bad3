"""Reads what `ipvsadm -S -n` prints."""

import shlex
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field

from gale.core.config.service import Service
from gale.importers import addresses
from gale.importers.addresses import host_and_ports, is_ip, ports
from gale.importers.model import BoundAddress, Effect, ForeignServer, ForeignService, Imported, Ledger
from gale.importers.scheduling import (
    DEFAULT_SCHEDULER,
    FIREWALL_MARKS,
    IP_IN_IP,
    LOWER_THRESHOLD,
    NO_SCTP,
    ONE_MODE,
    ONE_PACKET,
    PERSISTENCE,
    UNCHECKED,
    scheduled,
    scheduler,
)

_COMMANDS = {"-A": "-A", "--add-service": "-A", "-a": "-a", "--add-server": "-a"}
_PROTOCOLS = {"-t": "tcp", "--tcp-service": "tcp", "-u": "udp", "--udp-service": "udp"}
_MARKS = ("-f", "--fwmark-service")
FWMARK = "fwmark"
_MODES = {"-g": "l2", "--gatewaying": "l2", "-i": "l3", "--ipip": "l3", "-m": "l4", "--masquerading": "l4"}
_OPTIONS = {"-s": "--scheduler", "-r": "--real-server", "-w": "--weight", "-b": "--sched-flags", "-p": "--persistent"}
_OPTIONS["-x"] = "--u-threshold"
_DIFFERENT = {
    **dict.fromkeys(("-M", "--netmask"), "gale's affinity works on single addresses, not on networks"),
    **dict.fromkeys(("-y", "--l-threshold"), LOWER_THRESHOLD),
    **dict.fromkeys(("-o", "--ops"), ONE_PACKET),
    **dict.fromkeys(("--tun-type", "--tun-port", "--tun-nocsum", "--tun-csum", "--tun-remcsum"), IP_IN_IP),
    "--pe": "gale does not read SIP",
}


@dataclass(slots=True)
class _Virtual:
    """A _Virtual collects the real servers of one virtual service while the file is read."""

    line: int
    endpoint: BoundAddress
    affinity: bool
    scheduler: str
    servers: list[ForeignServer] = field(default_factory=list)
    modes: list[str] = field(default_factory=list)


def read_ipvsadm(file: str, text: str) -> Imported:
    """Read IPVS rules, either as `ipvsadm -S -n` prints them or as a script of ipvsadm commands."""
    ledger = Ledger(file)
    virtual: dict[str, _Virtual] = {}
    for number, words in _commands(text, ledger):
        command, key, options = _parsed(words)
        span = _ports(host_and_ports(key.partition(" ")[2])[1])
        if words[0] in ("-C", "--clear", "-R", "--restore"):
            ledger.note(number, " ".join(words), "gale-lb always starts from its configuration", Effect.NOTHING)
        elif command is None:
            ledger.note(number, " ".join(words), "import the output of ipvsadm -S -n", Effect.LOST)
        elif key.startswith(FWMARK):
            ledger.note(number, " ".join(words), FIREWALL_MARKS, Effect.LOST)
        elif not key:
            ledger.note(number, " ".join(words), NO_SCTP, Effect.LOST)
        elif command == "-A" and key in virtual:
            ledger.note(number, key, "ipvsadm would refuse this duplicate service", Effect.NOTHING)
        elif command == "-A":
            _add_service(ledger, number, key, span, options, virtual)
        elif key not in virtual:
            ledger.note(number, " ".join(words), "its service is not imported", Effect.LOST)
        else:
            _add_server(ledger, number, options, virtual[key])
        for option, value in options.items() if key in virtual and command else ():
            if option not in (*_OPTIONS.values(), *_MODES) and value != "ipip":
                advice = _DIFFERENT.get(option, "gale has no such option")
                ledger.note(number, f"{option} {value}".strip(), advice, Effect.DIFFERS)
    bound = tuple(entry.endpoint for entry in virtual.values())
    return Imported(tuple(_services(ledger, virtual)), notes=ledger.close(), virtual_servers=bound)


def _ports(text: str) -> tuple[int, int] | None:
    """Parse a port or a range. Service names such as "https" are accepted, since ipvsadm prints them without -n."""
    try:
        number = socket.getservbyname(text) if text.isalpha() and text.isascii() else None
    except OSError:
        return None
    return (number, number) if number else ports(text)


def _commands(text: str, ledger: Ledger) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the arguments of each line. A leading "ipvsadm", as in scripts, is removed."""
    for number, line in enumerate(text.split("\n"), 1):
        try:
            words = shlex.split(line, comments=True) if "'" in line or '"' in line else line.partition("#")[0].split()
        except ValueError:
            words = line.split()
        while words and (words[0] in ("sudo", "$", "#") or words[0].endswith("ipvsadm")):
            del words[0]
        if words:
            ledger.enter(number, " ".join(words))
            yield number, [part for word in words for part in word.split("=", word.startswith("--"))]


def _parsed(words: list[str]) -> tuple[str | None, str, dict[str, str]]:
    """Return the command, the service as "tcp ADDRESS:PORT", and all other options with their values."""
    options: dict[str, str] = {}
    command = None
    key = ""
    position = 0
    while position < len(words):
        word = words[position]
        value = words[position + 1] if position + 1 < len(words) and not words[position + 1].startswith("-") else ""
        if word in _COMMANDS:
            command = _COMMANDS[word]
        elif word in _PROTOCOLS or word in _MARKS:
            key = f"{_PROTOCOLS.get(word, FWMARK)} {value}"
        else:
            options[_OPTIONS.get(word, word)] = value
        position += 2 if value and word not in _COMMANDS else 1
    return command, key, options


def _add_service(
    ledger: Ledger,
    number: int,
    key: str,
    span: tuple[int, int] | None,
    options: dict[str, str],
    virtual: dict[str, _Virtual],
) -> None:
    """Add the virtual service of an -A command, or note why gale cannot serve it."""
    protocol, _, address = key.partition(" ")
    host, _ = host_and_ports(address)
    if not is_ip(host) or span is None:
        advice = "gale needs an IP address and a port: name each port, and save the rules with -n"
        ledger.note(number, key, advice, Effect.LOST)
        return
    name = options.get("--scheduler", DEFAULT_SCHEDULER)
    by_client, different = scheduler(name, options.get("--sched-flags", "").split(","))
    if different:
        ledger.note(number, f"-s {name}", different, Effect.DIFFERS)
    ledger.keep(number)
    if "--persistent" in options:
        ledger.note(number, "-p", PERSISTENCE, Effect.DIFFERS)
    affinity = by_client or "--persistent" in options
    virtual[key] = _Virtual(number, BoundAddress(number, host, *span, protocol), affinity, name)


def _add_server(ledger: Ledger, number: int, options: dict[str, str], virtual: _Virtual) -> None:
    """Add the real server of an -a command to its virtual service."""
    address = options.get("--real-server", "")
    host, port = host_and_ports(address)
    span = _ports(port)
    if not is_ip(host):
        ledger.note(number, address, "gale needs the server's IP address: save with -n", Effect.LOST)
        return
    ledger.keep(number)
    if virtual.endpoint.protocol == "tcp":
        ledger.note(number, host, UNCHECKED, Effect.DIFFERS)
    weight = addresses.number(options.get("--weight", ""), 1)
    virtual.modes.append(next((mode for flag, mode in _MODES.items() if flag in options), "l2"))
    maximum = addresses.number(options.get("--u-threshold", ""), 0)
    virtual.servers.append(
        ForeignServer(ledger.file, number, "", host, span[0] if span else None, weight, max_connections=maximum)
    )


def _services(ledger: Ledger, virtual: dict[str, _Virtual]) -> Iterator[ForeignService]:
    """Yield the services that have servers. Each gets the forwarding mode of its first server."""
    for entry in virtual.values():
        name = f"{entry.endpoint.address}-{entry.endpoint.first_port}".replace(":", "-")
        if not entry.servers:
            ledger.note(entry.line, name, "it has no real server", Effect.LOST)
            continue
        mode = entry.modes[0]
        for server, other in zip(entry.servers, entry.modes, strict=True):
            if other != mode:
                advice = ONE_MODE.format(mode)
                ledger.note(server.line, server.host, advice, Effect.DIFFERS)
        keys = Service("", mode=mode, affinity="client" if entry.affinity else "none")
        service = ForeignService(ledger.file, entry.line, name, (entry.endpoint,), tuple(entry.servers), keys)
        yield scheduled(ledger, service, entry.scheduler)
