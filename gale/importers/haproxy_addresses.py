"""Reads the `bind` and `server` lines of haproxy.cfg."""

import re
from collections import deque
from collections.abc import Iterator, Mapping

from gale.core.config.service import KEEP, RESET
from gale.importers.addresses import host_and_ports, number, ports, usual_spelling
from gale.importers.checks import WEAKER_CHECK, make_check
from gale.importers.haproxy_checks import timing_of
from gale.importers.haproxy_lines import Line
from gale.importers.haproxy_settings import Settings
from gale.importers.model import BoundAddress, Effect, ForeignServer, Ledger

BEHIND = "leave it to HAProxy, behind gale"
_NO_TLS = f"gale does not decrypt TLS: {BEHIND}"
_NOT_IP = ("unix", "abns", "abnsz", "fd", "sockpair", "uxst", "uxdg", "rhttp")
_BIND_KEPT = frozenset({"interface", "name", "id", "v4v6", "v6only", "transparent", "accept-proxy"})
_BIND_VALUES = frozenset(
    {
        "interface",
        "name",
        "id",
        "namespace",
        "mss",
        "maxconn",
        "backlog",
        "process",
        "thread",
        "proto",
        "alpn",
        "tcp-ut",
    }
)


def bind_options(line: Line) -> dict[str, str]:
    """Return the options of a `bind` line with their values. They apply to the addresses of that line only."""
    options = {}
    words = deque(line.words[2:])
    while words:
        option = words.popleft()
        options[option] = words.popleft() if option in _BIND_VALUES and words else ""
    return options


def _parts(address: str) -> tuple[str, str, str]:
    """Split an address into its family, such as "ipv4" or "unix", its host and its ports."""
    prefix, _, plain = address.rpartition("@")
    host, port = host_and_ports(plain)
    return "unix" if plain.startswith("/") else prefix.rpartition("+")[2], usual_spelling(host), port


def endpoints(ledger: Ledger, line: Line) -> Iterator[BoundAddress]:
    """Yield the addresses and ports of a `bind` line, and add notes for those that gale cannot serve."""
    options = bind_options(line)
    interface = options.get("interface", "")
    if "ssl" in options:
        ledger.note(line.number, line.text, _NO_TLS, Effect.LOST)
        return
    for option in options:
        if option not in _BIND_KEPT:
            ledger.note(line.number, option, "gale has no such option", Effect.DIFFERS)
    for address in "".join(line.words[1:2]).removesuffix(",").split(","):
        family, host, port = _parts(address)
        span = ports(port)
        if family in _NOT_IP or span is None:
            advice = "gale does not serve Unix sockets" if family in _NOT_IP else "gale needs an IP address and a port"
            ledger.note(line.number, address, advice, Effect.LOST)
        elif "quic" in family:
            ledger.note(line.number, address, _NO_TLS, Effect.LOST)
        elif host == "::" or (host in ("", "*") and family.endswith("6")):
            if "v6only" not in options:
                yield BoundAddress(line.number, "", *span, interface=interface)
            advice = "only IPv4 is served: list the service's addresses in lb.toml, and give it nodes with IPv6"
            ledger.note(line.number, address, advice, Effect.LOST if "v6only" in options else Effect.DIFFERS)
        else:
            yield BoundAddress(line.number, "" if host in ("", "*", "0.0.0.0") else host, *span, interface=interface)


def listened(line: Line) -> Iterator[BoundAddress]:
    """Yield the TCP addresses and ports of a `bind` line, whether or not gale can serve them."""
    options = bind_options(line)
    for address in "".join(line.words[1:2]).split(","):
        family, host, port = _parts(address)
        if (span := ports(port)) and family not in _NOT_IP and "quic" not in family and "v6only" not in options:
            host = "" if host in ("*", "0.0.0.0", "::") else host
            yield BoundAddress(line.number, host, *span, interface=options.get("interface", ""))


def servers(ledger: Ledger, line: Line, settings: Settings, options: Mapping[str, str]) -> Iterator[ForeignServer]:
    """Yield the server of a `server`, `server-template` or `dispatch` line, or note why gale cannot use it."""
    words = line.words
    if words[0] == "dispatch" and len(words) > 1:
        words = ("server", "", *words[1:])
    if words[0] == "server-template":  # gale takes all addresses of the name, whatever the number of servers.
        words = ("server", *words[1:2], *words[3:])
    if len(words) < 3:
        ledger.note(line.number, line.text, "it has no address", Effect.LOST)
        return
    family, host, port = _parts(words[2])
    span = ports(port)
    is_offset = re.fullmatch(r"[-+][0-9]{1,5}|0", port)
    if family in _NOT_IP:
        ledger.note(line.number, words[2], "gale reaches nodes by IP, not by Unix sockets", Effect.LOST)
    elif port and not is_offset and (span is None or span[0] != span[1]):
        advice = "gale sends connections to one port of a node, or to the port that clients use"
        ledger.note(line.number, words[2], advice, Effect.LOST)
    elif "ssl" in options:
        ledger.note(line.number, line.text, f"gale does not encrypt what it sends to nodes: {BEHIND}", Effect.LOST)
    elif "socks4" in options or "redir" in options or "namespace" in options:
        ledger.note(line.number, line.text, "gale forwards packets directly to its nodes", Effect.LOST)
    elif "disabled" in options:
        advice = "it is disabled: add it to the service's nodes when it is ready"
        ledger.note(line.number, line.text, advice, Effect.LOST)
    else:
        check = None
        resets = options.get("on-marked-down") == "shutdown-sessions"
        if "check" not in options:
            advice = "HAProxy does not check this server itself, but gale does, with a TCP connection"
            ledger.note(line.number, words[1] or host, advice, Effect.DIFFERS)
        elif options.get("addr", host) != host:
            ledger.note(line.number, f"addr {options['addr']}", WEAKER_CHECK, Effect.DIFFERS)
            check = make_check(ledger, line.number, {"tcp": True}, timing_of(options))
        else:
            check = settings.rules.of_server(ledger, line.number, options, settings.check_timeout, settings.drains)
            if "check-send-proxy" in options and options.get("port", port) != port:
                advice = "gale's check sends the PROXY header only to the port of the service"
                ledger.note(line.number, "check-send-proxy", advice, Effect.DIFFERS)
        yield ForeignServer(
            ledger.file,
            line.number,
            words[1],
            "0.0.0.0" if host in ("", "*") else host,
            span[0] if span else None,
            number(options.get("weight", ""), 1),
            int("backup" in options),
            check,
            (RESET if resets else KEEP) if options.keys() & {"check", "track"} else "",
            port_offset=int(port) if is_offset else 0,
        )
