"""Converts the rules of haproxy.cfg that reject a client by its `conn_rate` or `conn_cur` into a service's limits.

Each test of such a counter is tried by itself. The clients that the rules reject once it holds are limited, and all
others are exempt. A limit that would count something else in gale is left out, and gets a note.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, ip_network
from typing import NamedTuple

from gale.core.config.limits import CONNECTIONS_MAX, EXEMPT_MAX, read_rate
from gale.importers.addresses import milliseconds
from gale.importers.haproxy_access import (
    STAGES,
    AccessReader,
    CounterTest,
    Situation,
    Words,
    counter_tests,
    is_tracking,
)
from gale.importers.haproxy_lines import Line, Section
from gale.importers.model import Effect, Ledger

_CONVERTED = (
    "gale drops the SYN of a client at its limit, does not count refused attempts, counts each service separately, and"
    " treats an IPv6 /64 as one client"
)
_LAST_ADDRESS = IPv4Address("255.255.255.255")

Proxies = Sequence[tuple[Section, Sequence[Line]]]
"""This is a frontend and its backend, each with its ACLs and rules."""


class ClientLimits(NamedTuple):
    """ClientLimits holds the values of a service's keys that limit each client."""

    connections: int = 0
    rate: str = ""
    exempt: Words = ()


class _Limit(NamedTuple):
    """A _Limit is what one test of a counter allows."""

    connections: int
    rate: str  # This is empty for a limit on open connections.
    period_ms: int
    exempt: Words
    test: CounterTest
    lines: tuple[int, int]  # These are the lines of the table and of the rule that fills it.


class LimitReader:
    """A LimitReader finds the limits for the clients of each frontend, and notes how they differ in gale."""

    def __init__(self, ledger: Ledger, access: AccessReader, sections: Sequence[Section]) -> None:
        self._ledger = ledger
        self._access = access
        self._tables: Mapping[str, Line] = {
            section.name: line for section in sections for line in section.lines if line.words[0] == "stick-table"
        }
        self.converted: set[int] = set()
        """These are the lines of the tables and tracking rules that have become part of a limit."""

    def limits(self, proxies: Proxies, situation: Situation, is_http: bool) -> ClientLimits:
        """Return the lowest limit of each kind. A client that either of them spares is exempt from both."""
        candidates: list[_Limit] = []
        for section, lines in proxies:
            for test in counter_tests(lines):
                try:
                    candidates += self._limit(test, section, proxies, situation, is_http)
                except ValueError as error:
                    self._note(test, f"gale does not apply this limit: {error}")
        chosen: dict[bool, _Limit] = {}
        exempt: dict[str, None] = {}
        for limit in sorted(candidates, key=lambda limit: limit.connections / (limit.period_ms or 1)):
            if bool(limit.rate) in chosen:
                self._note(limit.test, "gale does not apply this limit: a service has only the lowest of each kind")
            elif len({*exempt, *limit.exempt}) > EXEMPT_MAX:
                self._note(limit.test, f"gale does not apply this limit: it exempts more than {EXEMPT_MAX} networks")
            else:
                chosen[bool(limit.rate)] = limit
                exempt |= dict.fromkeys(limit.exempt)
        for limit in chosen.values():
            self.converted.update(limit.lines)
            self._note(limit.test, _CONVERTED)
            if len(limit.exempt) < len(exempt):
                self._note(limit.test, "the clients that are exempt from the other limit are exempt from this one too")
        connections = chosen[False].connections if False in chosen else 0
        return ClientLimits(connections, chosen[True].rate if True in chosen else "", tuple(exempt))

    def _limit(
        self, test: CounterTest, section: Section, proxies: Proxies, situation: Situation, is_http: bool
    ) -> Iterator[_Limit]:
        """Yield the limit of a test in this section, unless it concerns no client here. Raises ValueError."""
        track, table_name, tracker_lines, is_counted = _tracking(test, section, proxies)
        stages = {track.words[1], test.rule.words[1]}
        if situation.proxied and stages != {"connection"}:
            raise ValueError("it counts by the address in the PROXY header")
        if section is not proxies[0][0] and test.rule.words[1] != "content":
            return  # HAProxy runs only the content rules of a backend.
        if is_http and track.words[1] == "content":
            raise ValueError("in mode http, tcp-request content tracks requests and not connections")
        table = self._tables.get(table_name, Line(0, ()))
        text = " ".join(table.words)
        kind = re.search(r" type (ip|ipv6)\b", text)
        stored = re.search(r"\bconn_rate\((\w+)\)" if test.is_rate else r"\bconn_cur\b", text)
        if not kind or not stored:
            raise ValueError("it needs a stick-table of type ip or ipv6 that stores this counter")
        rules = [lines for _, lines in proxies]

        def exempt_if(*exceeded: CounterTest) -> Words | None:
            assumed = replace(situation, exceeded=frozenset(exceeded), asked={})
            return self._access.exempt(rules, track, tracker_lines, assumed, kind[1] == "ipv6")

        exempt = exempt_if(test)
        if exempt is None:
            together = (other for lines in rules for other in counter_tests(lines) if other.rule == test.rule)
            if exempt_if(*together) is not None:
                raise ValueError("it holds only together with another counter")
            return
        if any(_LAST_ADDRESS in ip_network(network) for network in exempt):
            raise ValueError("it is only for some networks")
        connections = test.lowest - is_counted
        if not 1 <= connections <= CONNECTIONS_MAX:
            raise ValueError(f"a limit is 1 to {CONNECTIONS_MAX} connections")
        period_ms, rate = 0, ""
        if test.is_rate:
            period_ms = milliseconds(stored[1])
            if expire := re.search(r" expire (\w+)", text):  # HAProxy forgets a client that pauses for this long.
                period_ms = min(period_ms, milliseconds(expire[1]) or period_ms)
            rate = read_rate(f"{connections}/{period_ms}ms")
        yield _Limit(connections, rate, period_ms, exempt, test, (table.number, track.number))

    def _note(self, test: CounterTest, advice: str) -> None:
        self._ledger.note(test.rule.number, " ".join(test.words), advice, Effect.DIFFERS)


def _tracking(test: CounterTest, section: Section, proxies: Proxies) -> tuple[Line, str, Sequence[Line], bool]:
    """Find the rule that counts the connections for a test in this section. Raises ValueError.

    Return it with its table's name, the lines of its section, and whether it counts a connection before the test does.
    """
    counters: set[str] = set()
    is_before = True
    for position, (proxy, lines) in enumerate(proxies):
        for stage in ("content",) if position else STAGES:  # A backend runs only the last stage.
            for line in (line for line in lines if line.words[:2] == ("tcp-request", stage)):
                is_before = is_before and line != test.rule
                # HAProxy ignores a second rule for the same counter.
                if not is_tracking(line.words) or (counter := line.words[2].removeprefix("track-sc")) in counters:
                    continue
                counters.add(counter)
                table = line.words[5] if line.words[4:5] == ("table",) and line.words[5:] else proxy.name
                # A sample such as sc0_conn_rate has no value until its counter is tracked.
                is_read = test.counter == counter and is_before if test.counter else True
                named = test.table or (table if test.counter else section.name)
                if is_read and named == table and line.words[3] == "src":
                    return line, table, lines, is_before
    raise ValueError("no tcp-request rule of this service tracks src for it in time")
