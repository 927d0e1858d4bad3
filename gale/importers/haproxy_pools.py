"""Reads the servers of a backend in haproxy.cfg, and the settings that say how clients are spread over them."""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gale.core.config.service import RESET, STAY, Service
from gale.importers.addresses import is_ip, milliseconds, number
from gale.importers.checks import IN_A_ROW_MAX, MAY_FIND_PRIMARY
from gale.importers.haproxy_addresses import servers
from gale.importers.haproxy_advice import ACCESS_OPTIONS
from gale.importers.haproxy_lines import Line, Section
from gale.importers.haproxy_settings import Settings, server_options, whole_seconds
from gale.importers.model import Effect, ForeignServer, Ledger, in_order

SERVER_KEYWORDS = ("server", "server-template", "dispatch")
_STAYS = 'it becomes on_recovery = "stay": clients return to this server if you drain the backup, or if that fails'
_NO_QUEUE = (
    "gale has no ordered queue and no timeout queue: while all servers are full, clients repeat their SYN, first after"
    " a second; max_connections holds for the whole cluster, but for each service separately"
)
_COUNTS_REQUESTS = "in mode http it limits requests, and gale would count idle connections too: it sets no limit"

_Entry = tuple[ForeignServer, Mapping[str, str]]  # This is a server with its options.


class Pool(NamedTuple):
    """A Pool is what a backend contributes to a service."""

    servers: tuple[ForeignServer, ...]
    keys: Service

    @property
    def has_choice(self) -> bool:
        """Return whether clients can get different servers. A host name may have several addresses."""
        return len(self.servers) > 1 or not all(is_ip(server.host) for server in self.servers)

    def with_fallback(self, other: "Pool") -> "Pool":
        """Add the servers of another pool, which get clients only when none of this pool is healthy."""
        first = 1 + max(server.priority for server in self.servers)
        later = (replace(server, priority=first + server.priority) for server in other.servers)
        return self._replace(servers=(*self.servers, *later))

    def with_chosen(self, chosen: Sequence[str], choosable: Container[str]) -> "Pool":
        """Return the pool for clients whose `use-server` rules name the `chosen` servers, in this order.

        HAProxy takes the first of those that is up, or else balances as usual. `choosable` has the servers of all such
        rules, which often have the weight 0 to keep other clients away.
        """
        by_name = {server.name: server for server in self.servers}
        first: list[ForeignServer] = []
        for name in chosen:
            if name not in by_name:
                return self._replace(servers=tuple(first))
            first.append(replace(by_name[name], weight=1, priority=len(first)))
            if not by_name[name].on_failure:  # A server without a check is always up.
                return self._replace(servers=tuple(first))
        others = (
            replace(server, priority=len(first) + server.priority)
            for server in self.servers
            if server.name not in chosen and (server.weight or server.name not in choosable)
        )
        return self._replace(servers=(*first, *others))


def read_pool(ledger: Ledger, backend: Section, settings: Settings, defaults: Settings) -> Pool:
    """Read a backend. All its servers must agree with the first one about the PROXY header."""
    entries: list[_Entry] = []
    lines = list(_server_lines(ledger, backend, defaults.server_options))
    stays = settings.one_server and not all("non-stick" in options for _, options in lines[1:])
    has_one_primary = len(lines) > 1 == sum("backup" not in options for _, options in lines)
    for line, given in lines:
        options = dict(given)
        if (
            has_one_primary
            and options.keys() & {"check", "backup"} == {"check"}
            and number(options.get("rise", ""), 0) > IN_A_ROW_MAX
        ):
            stays = True
            ledger.note(line.number, f"rise {options.pop('rise')}", _STAYS, Effect.DIFFERS)
        if entries and _header_version(options) != _header_version(entries[0][1]):
            advice = "all nodes of a service get the same PROXY header, or none: set it up like the first server"
            ledger.note(line.number, line.text, advice, Effect.LOST)
        else:
            for server in servers(ledger, line, settings, options):
                if maximum := _maximum(line, options):
                    ledger.note(
                        line.number, "maxconn", _COUNTS_REQUESTS if settings.http else _NO_QUEUE, Effect.DIFFERS
                    )
                entries.append((replace(server, max_connections=0 if settings.http else maximum), options))
    has_template = any(line.words[0] == "server-template" for line in backend.lines)
    if (len(entries) > 1 or has_template) and (cause := _lost_test(settings, entries)):
        ledger.note(backend.head.number, f"{cause} of {backend.title}", MAY_FIND_PRIMARY, Effect.LOST)
        entries = []
    if any(ACCESS_OPTIONS & options.keys() for _, options in lines):  # `server_options` has added the notes.
        entries = []
    is_limited = any(_maximum(line, options) for line, options in lines)
    one_server = settings.one_server or (settings.balance == "first" and not is_limited)
    active = tuple(server for server, _ in entries if not server.priority)
    backups = tuple(server for server, _ in entries if server.priority)
    if one_server:
        if settings.balance == "first":
            ids = _server_ids(lines)
            active = tuple(sorted(active, key=lambda server: ids[server.line]))
            backups = tuple(sorted(backups, key=lambda server: ids[server.line])) if settings.all_backups else backups
        members = in_order((*active, *backups))
    else:
        members = active + (backups if settings.all_backups else in_order(backups, first=1))
    members = tuple(sorted(members, key=lambda server: server.line))
    version = _header_version(entries[0][1]) if entries else 0
    keys = Service(
        "",
        affinity="client" if settings.affinity else "none",
        slow_start_ms=whole_seconds(max((milliseconds(given.get("slowstart", "")) for _, given in entries), default=0)),
        balance="hash" if one_server else settings.algorithm,
        proxy_protocol=version > 0,
        proxy_version=1 if version == 1 else 0,
    )
    if stays and len(members) > 1:
        keys = replace(keys, on_recovery=STAY)
    elif backups and _resets_backups(ledger, entries, members):
        keys = replace(keys, on_recovery=RESET)
    return Pool(members, keys)


def _server_lines(
    ledger: Ledger, backend: Section, inherited: Mapping[str, str]
) -> Iterator[tuple[Line, Mapping[str, str]]]:
    """Yield each line that defines servers, with their options. `default-server` applies to the lines below it."""
    for line in backend.lines:
        if line.words[0] == "default-server":
            inherited = server_options(ledger, line, line.words[1:], inherited)
        elif line.words[0] in SERVER_KEYWORDS:
            first_option = 4 if line.words[0] == "server-template" else 3
            yield line, server_options(ledger, line, line.words[first_option:], inherited)


def _maximum(line: Line, options: Mapping[str, str]) -> int:
    """Return the most connections that HAProxy opens to one address of a server's line, or 0 if it has no limit."""
    maximum = max(number(options.get(option, ""), 0) for option in ("minconn", "maxconn"))
    if line.words[0] == "server-template" and "resolvers" not in options:  # All its servers have the same address.
        first, _, last = "".join(line.words[2:3]).rpartition("-")
        maximum *= max(1, number(last, 1) - number(first, 1) + 1)
    return maximum


def _server_ids(lines: Sequence[tuple[Line, Mapping[str, str]]]) -> dict[int, int]:
    """Return the id of each server by its line. HAProxy numbers those without one by position, and skips used ids."""
    given = {line.number: number(options.get("id", ""), 0) for line, options in lines}
    used = set(given.values())
    ids, next_id = {}, 1
    for line_number, own in given.items():
        while not own and next_id in used:
            next_id += 1
        ids[line_number] = own or next_id
        next_id += 1
    return ids


def _lost_test(settings: Settings, entries: Sequence[_Entry]) -> str:
    """Name the test that decides which servers get clients and that gale cannot run, if there is one."""
    options = {option for _, given in entries for option in given}
    if "check" in options and settings.rules.incomplete:
        return settings.rules.incomplete
    if any("check" in given and given.get("addr", server.host) != server.host for server, given in entries):
        return "the check at another addr"
    if "check" in options and settings.rules.kind == "external-check":
        return "external-check"
    return next((option for option in ("agent-check", "track") if option in options), "")


def _header_version(options: Mapping[str, str]) -> int:
    """Return the version of the PROXY header that a server gets, or 0 for none."""
    if any(option.startswith("send-proxy-v2") for option in options):
        return 2
    return int("send-proxy" in options)


def _resets_backups(ledger: Ledger, entries: Sequence[_Entry], members: Sequence[ForeignServer]) -> bool:
    """Return whether a returning server ends the connections of backups. HAProxy lets only active servers do that."""
    active = [(server, options) for server, options in entries if not server.priority]
    asking = [server for server, options in active if options.get("on-marked-up") == "shutdown-backup-sessions"]
    if asking and (len(asking) < len(active) or any(server.priority > 1 for server in members)):
        advice = "with on_recovery, every server that returns resets the connections of those with a later priority"
        ledger.note(asking[0].line, "on-marked-up", advice, Effect.DIFFERS)
    return bool(asking)
