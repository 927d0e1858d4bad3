"""Evaluates those conditions of HAProxy's rules that gale has an equivalent for.

Rules that accept or reject become a service's `allow` or `deny`, and `use_backend` and `use-server` choose its servers.
A condition may test the client's address, the address and port that it connected to, its TLS server name, and whether a
backend has a healthy server. A rule that rejects may also test the counters that haproxy_limits.py converts.

The rules are evaluated on sets of client addresses. Such a set is a sorted tuple of numbers, which are alternately the
start of a range and its end (exclusive). IPv6 addresses are numbered after all IPv4 addresses.
"""

import glob
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv6Address, ip_network, summarize_address_range
from typing import NamedTuple

from gale.core.config.networks import network
from gale.errors import ConfigError
from gale.importers.addresses import is_ip
from gale.importers.haproxy_lines import Line
from gale.importers.haproxy_names import Hello, NameReader, is_computed_from_name, reads_hello
from gale.importers.keepalived_blocks import ReadIncluded

Clients = tuple[int, ...]
Words = tuple[str, ...]

_IPV6 = 1 << 32
_MAPPED = ip_network("::ffff:0:0/96")
EVERYBODY: Clients = (0, _IPV6 + (1 << 128))
STAGES = ("connection", "session", "content")
WORK_MAX = 5_000_000  # The rules of one file may process this many range bounds, which takes a few seconds.
_PREDEFINED: dict[str, list[Words]] = {
    "TRUE": [("always_true",)],
    "FALSE": [("always_false",)],
    "LOCALHOST": [("src", "127.0.0.0/8", "::1")],
}


_COUNTS = range(1, 1_001)  # A backend that is up has one of these numbers of healthy servers.
_COUNTER_TEST = re.compile(
    r"(?:src_|sc(?P<counter>[0-9])_|sc_(?=\w+\((?P<argument>[0-9])))conn_(?P<kind>cur|rate)"
    r"(?:\((?(argument)[0-9],?)(?P<table>[^(),]*)\))? (?:-m int )?(?P<operator>gt|ge) (?P<value>[0-9]{1,9})"
)


class CounterTest(NamedTuple):
    """A CounterTest is a test such as `sc0_conn_rate gt 10`, in a rule that rejects."""

    rule: Line
    words: Words
    counter: str  # This is the number of the sticky counter. It is empty if the test looks up the client's address.
    table: str
    is_rate: bool
    lowest: int  # The test holds from this value on.


@dataclass(frozen=True, slots=True)
class Situation:
    """A Situation is what a condition can depend on, apart from the client's address."""

    address: str  # Clients connect to this address. It is empty for a wildcard.
    port: int
    proxied: bool  # Connections begin with a PROXY header, which replaces the addresses.
    hello: Hello | None = None  # This is None if the frontend has no rule that tells server names apart.
    down: frozenset[str] = frozenset()  # These backends have no healthy server.
    exceeded: frozenset[CounterTest] = frozenset()  # These tests of counters hold, and no others.
    asked: dict[str, Line] = field(default_factory=dict)  # Evaluation adds each backend whose health a line tests.


class NotByAddressError(ValueError):
    """This error means that a condition needs more than the client's address, or that its addresses are unreadable."""

    def __init__(self, advice: str, line: Line) -> None:
        super().__init__(advice)
        self.line = line


def is_access_rule(words: Words) -> bool:
    match words:
        case ("tcp-request", stage, "accept" | "reject" | "silent-drop", *_):
            return stage in STAGES
        case ("http-request", "allow" | "deny" | "reject" | "silent-drop", *_):
            return True
    return False


def is_tracking(words: Words) -> bool:
    return words[0] == "tcp-request" and len(words) > 3 and words[2].startswith("track-sc")


def _counter_test(rule: Line, words: Words) -> CounterTest | None:
    """Parse a test, if it is an upper limit on a client's connections and its rule rejects them."""
    rejects = rule.words[0] == "tcp-request" and rule.words[2:4] in (("reject", "if"), ("silent-drop", "if"))
    if not (match := rejects and _COUNTER_TEST.fullmatch(" ".join(words))):
        return None
    counter, lowest = match["counter"] or match["argument"] or "", int(match["value"]) + (match["operator"] == "gt")
    return CounterTest(rule, words, counter, match["table"] or "", match["kind"] == "rate", lowest)


def counter_tests(lines: Sequence[Line]) -> Iterator[CounterTest]:
    """Yield the tests of counters in a section's rules, including those in the ACLs that they use."""
    acls = _acls(lines)
    for line in lines:
        for operand in operands(condition_of(line)[1:]) if line.words[0] == "tcp-request" else ():
            tests = [operand] if isinstance(operand, tuple) else acls.get(operand, [])
            yield from filter(None, (_counter_test(line, words) for words in tests))


def is_switch(words: Words) -> bool:
    """Return whether a line chooses a backend or a server by a fixed name, or a backend by the server name."""
    if words[0] not in ("use_backend", "use-server") or len(words) < 2:
        return False
    return "%[" not in words[1] or (words[0] == "use_backend" and is_computed_from_name(words[1]))


def condition_of(line: Line) -> Words:
    """Return the words of a rule from its `if` or `unless` on. A rule without a condition has none."""
    return next((line.words[at:] for at, word in enumerate(line.words) if at > 1 and word in ("if", "unless")), ())


def operands(condition: Words) -> Iterator[str | Words]:
    """Yield the parts of a condition: "!", "or", the name of an ACL, or the words of a test in braces."""
    words = deque(condition)
    while words:
        word = words.popleft()
        name = word.lstrip("!")
        yield from "!" * (len(word) - len(name))
        if name == "{" and "}" in words:
            yield tuple(iter(words.popleft, "}"))
        elif name:
            yield name


def acl_lines(lines: Sequence[Line]) -> dict[str, list[Line]]:
    """Return the lines of each ACL, by its name."""
    acls: dict[str, list[Line]] = {}
    for line in lines:
        if line.words[0] == "acl":
            acls.setdefault(line.words[1], []).append(line)
    return acls


def _acls(lines: Sequence[Line]) -> dict[str, list[Words]]:
    return {name: [line.words[2:] for line in same] for name, same in acl_lines(lines).items()}


class AccessReader:
    """An AccessReader evaluates the access rules of one file, within a limit on the total work."""

    def __init__(self, file: str, included: ReadIncluded, backends: Collection[str] = ()) -> None:
        self.names = NameReader(self._read, backends)
        self._file = file
        self._included = included
        self._work = 0
        self._sources: dict[Words, Clients] = {}

    def backend(self, lines: Sequence[Line], situation: Situation) -> str:
        """Return the backend of the first `use_backend` rule that holds, if any. Raises NotByAddressError.

        If that rule computes a name that no backend has, HAProxy tries no further rule.
        """
        line = next(self._holding("use_backend", lines, situation), None)
        if line is None or "%[" not in line.words[1]:
            return line.words[1] if line else ""
        with _blaming(line):
            return self.names.backend(line.words[1]).evaluate(_hello(situation, line))

    def servers(self, lines: Sequence[Line], situation: Situation) -> Words:
        """Return the servers of all `use-server` rules that hold, in order. Raises NotByAddressError."""
        return tuple(dict.fromkeys(line.words[1] for line in self._holding("use-server", lines, situation)))

    def _holding(self, keyword: str, lines: Sequence[Line], situation: Situation) -> Iterator[Line]:
        self._spend(len(lines))
        acls = _acls(lines)
        for line in lines:
            if line.words[0] == keyword:
                matching = self._matching(line, acls, situation)
                if matching == EVERYBODY:
                    yield line
                elif matching:
                    raise NotByAddressError("gale sends all clients of an address and port to the same servers", line)

    def lists(self, proxies: Iterable[Sequence[Line]], situation: Situation) -> tuple[Words, Words]:
        """Return the service's `allow` and `deny` lists, of which at least one is empty.

        `proxies` has the ACLs and rules of a frontend, and those of its backend. Raises NotByAddressError.
        """
        denied = self._denied(proxies, situation)
        allowed = _complement(denied)
        # If the very last address is rejected, the rules are an allow list.
        if allowed and denied[-1:] == EVERYBODY[1:]:
            return self._networks(allowed), ()
        return (), self._networks(denied)

    def exempt(
        self, proxies: Sequence[Sequence[Line]], track: Line, lines: Sequence[Line], situation: Situation, ipv6: bool
    ) -> Words | None:
        """Return the clients that are served despite `situation.exceeded`, or None if that changes nothing.

        `track` is the rule that counts connections, and `lines` are those of its section. Only with `ipv6` does its
        table hold IPv6 clients. Raises NotByAddressError.
        """
        within = replace(situation, exceeded=frozenset())
        earlier = [line for line in lines[: lines.index(track)] if line.words[:3] == (*track.words[:2], "accept")]
        tracked = self._rejected([*earlier, track], _acls(lines), within)
        tracked = tracked if ipv6 else self._intersection(tracked, (0, _IPV6))
        denied = self._denied(proxies, within)
        refused = self._union(denied, self._intersection(tracked, self._denied(proxies, situation)))
        return None if refused == denied else self._networks(_complement(refused))

    def _denied(self, proxies: Iterable[Sequence[Line]], situation: Situation) -> Clients:
        denied: Clients = ()
        for lines in proxies:
            self._spend(len(lines))
            acls = _acls(lines)
            for start in (*(("tcp-request", stage) for stage in STAGES), ("http-request",)):
                rules = [line for line in lines if line.words[: len(start)] == start and not is_tracking(line.words)]
                denied = self._union(denied, self._rejected(rules, acls, situation))
        return denied

    def _rejected(self, rules: Sequence[Line], acls: dict[str, list[Words]], situation: Situation) -> Clients:
        """Return the clients that a list of rules rejects.

        The first matching rule decides, so the rules are applied in reverse order and each one overrides the later
        ones.
        """
        denied: Clients = ()
        for line in reversed(rules):
            accepts = line.words[1] == "allow" or line.words[2:3] == ("accept",)
            if accepts and not denied:
                continue
            matching = self._matching(line, acls, situation)
            denied = self._intersection(denied, _complement(matching)) if accepts else self._union(denied, matching)
        return denied

    def _matching(self, line: Line, acls: dict[str, list[Words]], situation: Situation) -> Clients:
        """Return the clients for which a rule's condition holds. Terms are joined by "or", and ACLs by "and"."""
        condition = condition_of(line)
        keyword = condition[0] if condition else "if"
        result = Clients()
        term = EVERYBODY
        negated = False
        for operand in operands(condition[1:]):
            if operand == "!":
                negated = not negated
            elif isinstance(operand, str) and operand.lower() in ("or", "||"):
                result = self._union(result, term)
                term = EVERYBODY
            else:
                tests = (
                    [operand]
                    if isinstance(operand, tuple)
                    else acls.get(operand) or _PREDEFINED.get(operand) or [(operand,)]
                )
                matching = self._union(*(self._test(test, line, situation, negated) for test in tests))
                term = self._intersection(term, _complement(matching) if negated else matching)
                negated = False
        result = self._union(result, term)
        return _complement(result) if keyword == "unless" else result

    def _test(self, words: Words, line: Line, situation: Situation, negated: bool) -> Clients:
        """Return the clients that one line of an ACL matches. `line` is the rule that uses it."""
        sample = words[0] if words else ""
        if sample in ("src", "dst", "dst_port") and situation.proxied and line.words[1] != "connection":
            raise NotByAddressError("gale reads no PROXY header, so it cannot see the address in this rule", line)
        if sample == "src":
            return self._addresses(words, line)
        if sample in ("always_true", "always_false"):
            holds = sample == "always_true"
        elif sample == "dst_port":
            holds = any(situation.port in numbers for numbers in _numbers(words[1:], line))
        elif sample == "dst" and is_ip(situation.address):
            holds = bool(self._intersection(self._addresses(words, line), _clients(situation.address, line)))
        elif sample == "dst":
            raise NotByAddressError("write the addresses into the bind line, and import again", line)
        elif reads_hello(sample):
            with _blaming(line):
                holds = bool(self.names.test(words).evaluate(_hello(situation, line)))
        elif counted := re.fullmatch(r"nbsrv\(([^()]+)\)", sample):
            situation.asked.setdefault(counted[1], line)
            holds = self._has_count(_numbers(words[1:], line), counted[1] not in situation.down, line)
        elif not negated and (test := _counter_test(line, words)):
            holds = test in situation.exceeded
        else:
            advice = (
                "gale can test only addresses, ports and TLS server names, whether a backend is up, and in tcp-request"
                " reject whether conn_rate or conn_cur is above a number"
            )
            raise NotByAddressError(advice, line)
        return EVERYBODY if holds else ()

    def _has_count(self, wanted: Sequence[range], is_up: bool, line: Line) -> bool:
        """Return whether a backend's number of healthy servers is among those wanted."""
        self._spend(len(_COUNTS) * len(wanted))
        results = {any(count in numbers for numbers in wanted) for count in (_COUNTS if is_up else (0,))}
        if len(results) > 1:
            raise NotByAddressError("gale uses other servers only when none of the first ones is healthy", line)
        return results.pop()

    def _addresses(self, words: Words, line: Line) -> Clients:
        if words not in self._sources:
            patterns = self._patterns(deque(words[1:]), line)
            self._sources[words] = self._union(*(_clients(pattern, line) for pattern in patterns))
        return self._sources[words]

    def _patterns(self, words: deque[str], line: Line) -> Iterator[str]:
        """Yield the address patterns of a `src` test, including those in files given with -f."""
        while words:
            word = words.popleft()
            value = words.popleft() if word in ("-f", "-m", "-u") and words else ""
            if word == "-f":
                with _blaming(line):
                    text = self._read(value)
                yield from filter(None, (raw.partition("#")[0].strip() for raw in text.split("\n")))
            elif word not in ("-i", "-n", "-u", "--") and (word, value) != ("-m", "ip"):
                yield word

    def _read(self, name: str) -> str:
        """Return the text of a file of patterns, or of a map. Raises ValueError."""
        texts = [text for _, text in self._included(self._file, glob.escape(name))]
        if not texts:
            raise ValueError(f"{name} is not on this machine: import the file where HAProxy runs")
        self._spend(len(texts[0]) // 4)
        return texts[0]

    def _union(self, *sets: Clients) -> Clients:
        self._spend(sum(map(len, sets)))
        bounds: list[int] = []
        for start, end in sorted(span for clients in sets for span in _spans(clients)):
            if bounds and start <= bounds[-1]:
                bounds[-1] = max(bounds[-1], end)
            else:
                bounds += start, end
        return tuple(bounds)

    def _intersection(self, first: Clients, second: Clients) -> Clients:
        return _complement(self._union(_complement(first), _complement(second)))

    def _networks(self, clients: Clients) -> Words:
        """Convert a set of clients to a list of networks."""
        networks = []
        for kind, first, limit in ((IPv4Address, 0, _IPV6), (IPv6Address, _IPV6, EVERYBODY[1])):
            for start, end in _spans(self._intersection(clients, (first, limit))):
                for block in summarize_address_range(kind(start - first), kind(end - first - 1)):
                    self._spend(10)
                    networks += [] if block.network_address in _MAPPED else [network(str(block))]
        return tuple(networks)

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > WORK_MAX:
            raise ConfigError(f"{self._file}: its rules are too many: collect their addresses or names in one acl")


@contextmanager
def _blaming(line: Line) -> Iterator[None]:
    """Turn a ValueError into a NotByAddressError about this line."""
    try:
        yield
    except ValueError as error:
        raise NotByAddressError(str(error), line) from None


def _hello(situation: Situation, line: Line) -> Hello:
    """Return what a rule sees of the client's first bytes. Raises ValueError if gale cannot see the same."""
    if situation.proxied:
        raise ValueError("gale reads no PROXY header, so it cannot find the server name behind one")
    if line.words[0] == "http-request" or line.words[:2] in (("tcp-request", "connection"), ("tcp-request", "session")):
        raise ValueError("HAProxy cannot see the server name in such a rule: use tcp-request content")
    if situation.hello is None:
        raise ValueError("gale tells TLS clients from others only by a list of their server names")
    return situation.hello


def _spans(clients: Clients) -> Iterator[tuple[int, int]]:
    return zip(clients[::2], clients[1::2], strict=True)


def _complement(clients: Clients) -> Clients:
    first, last = EVERYBODY
    clients = clients[1:] if clients[:1] == (first,) else (first, *clients)
    return clients[:-1] if clients[-1:] == (last,) else (*clients, last)


def _numbers(words: Words, line: Line) -> list[range]:
    """Return the numbers that the patterns of an integer test match, such as "80 443", "1024:" or "lt 1"."""
    limit = 1 << 32
    operator = "eq"
    ranges = []
    for word in words[2:] if words[:2] == ("-m", "int") else words:
        if word in ("eq", "lt", "le", "gt", "ge"):
            operator = word
        elif span := re.fullmatch(r"([0-9]{0,9})[-:]([0-9]{0,9})", word):
            ranges.append(range(int(span[1] or 0), int(span[2] or limit) + 1))
        elif re.fullmatch(r"[0-9]{1,9}", word):
            value = int(word)
            first = {"lt": 0, "le": 0, "gt": value + 1}.get(operator, value)
            ranges.append(range(first, {"lt": value, "gt": limit, "ge": limit}.get(operator, value + 1)))
        elif word != "-i":
            raise NotByAddressError(f"{word[:64]} is not a number: write the numbers into the rule", line)
    return ranges


def _clients(pattern: str, line: Line) -> Clients:
    """Return the clients that a pattern matches. HAProxy also matches IPv4 clients as ::ffff:a.b.c.d."""
    try:
        parsed = ip_network(pattern, strict=False)
    except ValueError:
        raise NotByAddressError(
            f"{pattern[:64]} is not an address or a network: fix it, and import again", line
        ) from None
    first = int(parsed.network_address)
    size = parsed.num_addresses
    if parsed.version == 4 or parsed.network_address in _MAPPED:
        return first % _IPV6, first % _IPV6 + size
    all_ipv4 = (0, _IPV6) if _MAPPED.network_address in parsed else ()
    return (*all_ipv4, _IPV6 + first, _IPV6 + first + size)
