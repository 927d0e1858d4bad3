"""Converts HAProxy's `tcp-request ... accept` and `reject` rules on `src` into a service's `allow` or `deny`.

The rules are evaluated on sets of client addresses. Such a set is a sorted tuple of numbers, which are alternately the
start of a range and its end (exclusive). IPv6 addresses are numbered after all IPv4 addresses.
"""

import glob
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_network, summarize_address_range

from gale.core.access.networks import network
from gale.errors import ConfigError
from gale.importers.haproxy_lines import Line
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


class NotByAddressError(ValueError):
    """This error means that a condition needs more than the client's address, or that its addresses are unreadable."""

    line: Line


def is_access_rule(words: Words) -> bool:
    match words:
        case ("tcp-request", stage, "accept" | "reject" | "silent-drop", *_):
            return stage in STAGES
    return False


class AccessReader:
    """An AccessReader evaluates the access rules of one file, within a limit on the total work."""

    def __init__(self, file: str, included: ReadIncluded) -> None:
        self._file = file
        self._included = included
        self._work = 0
        self._sources: dict[Words, Clients] = {}

    def lists(self, proxies: Iterable[Sequence[Line]], proxied: bool) -> tuple[Words, Words]:
        """Return the service's `allow` and `deny` lists, of which at least one is empty.

        `proxies` has the ACLs and rules of a frontend, and those of its backend. `proxied` says that the frontend has
        `accept-proxy`. Raises NotByAddressError.
        """
        denied: Clients = ()
        for lines in proxies:
            self._spend(len(lines))
            acls: dict[str, list[Words]] = {}
            for line in lines:
                if line.words[0] == "acl":
                    acls.setdefault(line.words[1], []).append(line.words[2:])
            for stage in STAGES:
                rules = [line for line in lines if line.words[:2] == ("tcp-request", stage)]
                denied = self._union(denied, self._rejected(rules, acls, proxied and stage != "connection"))
        allowed = _complement(denied)
        # If the very last address is rejected, the rules are an allow list.
        if allowed and denied[-1:] == EVERYBODY[1:]:
            return self._networks(allowed), ()
        return (), self._networks(denied)

    def _rejected(self, rules: Sequence[Line], acls: dict[str, list[Words]], proxied: bool) -> Clients:
        """Return the clients that a list of rules rejects.

        The first matching rule decides, so the rules are applied in reverse order and each one overrides the later
        ones.
        """
        denied: Clients = ()
        for line in reversed(rules):
            accepts = line.words[2] == "accept"
            if accepts and not denied:
                continue
            try:
                if proxied:
                    raise NotByAddressError("gale reads no PROXY header, so it cannot see the address in this rule")
                matching = self._condition(line.words[3:], acls)
            except NotByAddressError as error:
                error.line = line
                raise
            denied = self._intersection(denied, _complement(matching)) if accepts else self._union(denied, matching)
        return denied

    def _condition(self, condition: Words, acls: dict[str, list[Words]]) -> Clients:
        """Return the clients for which an `if` or `unless` condition holds. Terms are joined by "or", and ACLs by
        "and".
        """
        keyword = condition[0] if condition else "if"
        words = deque(condition[1:])
        result = Clients()
        term = EVERYBODY
        negated = False
        while words:
            word = words.popleft()
            name = word.lstrip("!")
            negated ^= (len(word) - len(name)) % 2 == 1
            if name.lower() in ("or", "||"):
                result = self._union(result, term)
                term = EVERYBODY
            elif name:
                inline: list[Words] = [tuple(iter(words.popleft, "}"))] if name == "{" and "}" in words else []
                tests = inline or acls.get(name) or _PREDEFINED.get(name) or [(name,)]
                matching = self._union(*map(self._test, tests))
                term = self._intersection(term, _complement(matching) if negated else matching)
                negated = False
        result = self._union(result, term)
        return _complement(result) if keyword == "unless" else result

    def _test(self, words: Words) -> Clients:
        """Return the clients that one line of an ACL matches."""
        match words:
            case ("always_true" | "always_false" as word,):
                return EVERYBODY if word == "always_true" else ()
            case ("src", *patterns):
                if words not in self._sources:
                    self._sources[words] = self._union(*map(_clients, self._patterns(deque(patterns))))
                return self._sources[words]
        raise NotByAddressError("gale can filter clients by their address only")

    def _patterns(self, words: deque[str]) -> Iterator[str]:
        """Yield the address patterns of a `src` test, including those in files given with -f."""
        while words:
            word = words.popleft()
            value = words.popleft() if word in ("-f", "-m", "-u") and words else ""
            if word == "-f":
                texts = [text for _, text in self._included(self._file, glob.escape(value))]
                if not texts:
                    raise NotByAddressError(f"{value} is not on this machine: import the file where HAProxy runs")
                self._spend(len(texts[0]) // 4)
                yield from filter(None, (line.partition("#")[0].strip() for line in texts[0].split("\n")))
            elif word not in ("-i", "-n", "-u", "--") and (word, value) != ("-m", "ip"):
                yield word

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
            raise ConfigError(f"{self._file}: its rules by src are too many: collect their addresses in one acl")


def _spans(clients: Clients) -> Iterator[tuple[int, int]]:
    return zip(clients[::2], clients[1::2], strict=True)


def _complement(clients: Clients) -> Clients:
    first, last = EVERYBODY
    clients = clients[1:] if clients[:1] == (first,) else (first, *clients)
    return clients[:-1] if clients[-1:] == (last,) else (*clients, last)


def _clients(pattern: str) -> Clients:
    """Return the clients that a pattern matches. HAProxy also matches IPv4 clients as ::ffff:a.b.c.d."""
    try:
        parsed = ip_network(pattern, strict=False)
    except ValueError:
        raise NotByAddressError(f"{pattern[:64]} is not an address or a network: fix it, and import again") from None
    first = int(parsed.network_address)
    size = parsed.num_addresses
    if parsed.version == 4 or parsed.network_address in _MAPPED:
        return first % _IPV6, first % _IPV6 + size
    all_ipv4 = (0, _IPV6) if _MAPPED.network_address in parsed else ()
    return (*all_ipv4, _IPV6 + first, _IPV6 + first + size)
