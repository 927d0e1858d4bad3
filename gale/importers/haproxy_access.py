"""Turns the rules `tcp-request … accept` and `reject` by `src` into a service's `allow` or `deny`.

A set of clients is a sorted tuple of the numbers at which it begins and ends, by turns. IPv6 follows IPv4 there.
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
WORK_MAX = 5_000_000  # numbers that the rules of one file may combine, which takes seconds
_PREDEFINED: dict[str, list[Words]] = {
    "TRUE": [("always_true",)],
    "FALSE": [("always_false",)],
    "LOCALHOST": [("src", "127.0.0.0/8", "::1")],
}


class NotByAddressError(ValueError):
    """A condition depends on more than the client's address, or its addresses cannot be read."""

    line: Line


def is_access_rule(words: Words) -> bool:
    match words:
        case ("tcp-request", stage, "accept" | "reject" | "silent-drop", *_):
            return stage in STAGES
    return False


class AccessReader:
    def __init__(self, file: str, included: ReadIncluded) -> None:
        self._file, self._included, self._work = file, included, 0
        self._sources: dict[Words, Clients] = {}

    def lists(self, proxies: Iterable[Sequence[Line]], proxied: bool) -> tuple[Words, Words]:
        """`allow` and `deny`, of which one is empty. Raises NotByAddressError.

        `proxies`: the ACLs and rules of a frontend, and of its backend. `proxied`: it has `accept-proxy`.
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
        # If the very last address is rejected, the rules name those who may come.
        if allowed and denied[-1:] == EVERYBODY[1:]:
            return self._networks(allowed), ()
        return (), self._networks(denied)

    def _rejected(self, rules: Sequence[Line], acls: dict[str, list[Words]], proxied: bool) -> Clients:
        """The first rule that holds decides. So the last one is taken first, and the earlier ones overrule it."""
        denied: Clients = ()
        for line in reversed(rules):
            accepts = line.words[2] == "accept"
            if accepts and not denied:
                continue
            try:
                if proxied:
                    raise NotByAddressError("gale reads no PROXY header, and so not the address that this rule means")
                meant = self._condition(line.words[3:], acls)
            except NotByAddressError as error:
                error.line = line
                raise
            denied = self._intersection(denied, _complement(meant)) if accepts else self._union(denied, meant)
        return denied

    def _condition(self, condition: Words, acls: dict[str, list[Words]]) -> Clients:
        keyword, words = condition[0] if condition else "if", deque(condition[1:])
        found, term, negated = Clients(), EVERYBODY, False
        while words:
            word = words.popleft()
            name = word.lstrip("!")
            negated ^= (len(word) - len(name)) % 2 == 1
            if name.lower() in ("or", "||"):
                found, term = self._union(found, term), EVERYBODY
            elif name:
                inline: list[Words] = [tuple(iter(words.popleft, "}"))] if name == "{" and "}" in words else []
                tests = inline or acls.get(name) or _PREDEFINED.get(name) or [(name,)]
                meant = self._union(*map(self._test, tests))
                term, negated = self._intersection(term, _complement(meant) if negated else meant), False
        found = self._union(found, term)
        return _complement(found) if keyword == "unless" else found

    def _test(self, words: Words) -> Clients:
        match words:
            case ("always_true" | "always_false" as word,):
                return EVERYBODY if word == "always_true" else ()
            case ("src", *patterns):
                if words not in self._sources:
                    self._sources[words] = self._union(*map(_clients, self._patterns(deque(patterns))))
                return self._sources[words]
        raise NotByAddressError("gale keeps clients out by their address only")

    def _patterns(self, words: deque[str]) -> Iterator[str]:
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
        found: list[int] = []
        for begin, end in sorted(span for each in sets for span in _spans(each)):
            if found and begin <= found[-1]:
                found[-1] = max(found[-1], end)
            else:
                found += begin, end
        return tuple(found)

    def _intersection(self, one: Clients, other: Clients) -> Clients:
        return _complement(self._union(_complement(one), _complement(other)))

    def _networks(self, clients: Clients) -> Words:
        found = []
        for kind, first, limit in ((IPv4Address, 0, _IPV6), (IPv6Address, _IPV6, EVERYBODY[1])):
            for begin, end in _spans(self._intersection(clients, (first, limit))):
                for each in summarize_address_range(kind(begin - first), kind(end - first - 1)):
                    self._spend(10)
                    found += [] if each.network_address in _MAPPED else [network(str(each))]
        return tuple(found)

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > WORK_MAX:
            raise ConfigError(f"{self._file}: its rules by src are too many: gather their addresses in one acl")


def _spans(clients: Clients) -> Iterator[tuple[int, int]]:
    return zip(clients[::2], clients[1::2], strict=True)


def _complement(clients: Clients) -> Clients:
    first, last = EVERYBODY
    clients = clients[1:] if clients[:1] == (first,) else (first, *clients)
    return clients[:-1] if clients[-1:] == (last,) else (*clients, last)


def _clients(pattern: str) -> Clients:
    """HAProxy compares a client of IPv4 with patterns of IPv6 too, as ::ffff:a.b.c.d."""
    try:
        found = ip_network(pattern, strict=False)
    except ValueError:
        raise NotByAddressError(f"{pattern[:64]} is no address or network: write one, and import again") from None
    first, size = int(found.network_address), found.num_addresses
    if found.version == 4 or found.network_address in _MAPPED:
        return first % _IPV6, first % _IPV6 + size
    return (0, _IPV6) * (_MAPPED.network_address in found) + (_IPV6 + first, _IPV6 + first + size)
