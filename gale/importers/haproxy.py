"""Reads haproxy.cfg: the frontends that only forward connections, with their servers."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gale.core.services.service import Service
from gale.importers.addresses import milliseconds
from gale.importers.haproxy_access import AccessReader, NotByAddressError
from gale.importers.haproxy_addresses import BEHIND, endpoints, servers
from gale.importers.haproxy_advice import difference, global_advice, has_counterpart, needs_haproxy
from gale.importers.haproxy_lines import Line, Section, sections
from gale.importers.haproxy_settings import defaults_of, server_options
from gale.importers.keepalived_blocks import ReadIncluded
from gale.importers.model import Effect, ForeignServer, ForeignService, Imported, Ledger

_NEEDS_HAPROXY = f"{BEHIND}, because of the lines that need it"
_SERVERS = ("server", "server-template", "dispatch")


def read_haproxy(file: str, text: str, environment: Mapping[str, str], included: ReadIncluded) -> Imported:
    """`environment`: variables that the file may use. `included` reads its files of addresses."""
    ledger = Ledger(file)
    found = sections(text, environment, ledger)
    proxies = _Proxies(ledger, found, AccessReader(file, included))
    facing_clients = [section for section in found if section.kind in ("frontend", "listen")]
    services = tuple(service for section in facing_clients for service in proxies.services_of(section))
    proxies.report_other_sections()
    return Imported(services, notes=ledger.close())


class _Proxies:
    def __init__(self, ledger: Ledger, found: Sequence[Section], access: AccessReader) -> None:
        self._access = access
        self._ledger = ledger
        self._found = found
        self._defaults = defaults_of(ledger, found)
        self._settings = {
            section.head.number: self._defaults[section.head.number].with_lines(ledger, section.lines)
            for section in found
            if section.kind in ("frontend", "backend", "listen")
        }
        self._backends: dict[str, Section] = {}
        for section in found:
            if section.kind in ("backend", "listen"):
                self._backends.setdefault(section.name, section)
        self._pools: dict[int, _Pool] = {}
        # The first lines of the sections whose lines are all kept or named.
        self._done: set[int] = set()

    def services_of(self, section: Section) -> Iterator[ForeignService]:
        """One service, or none."""
        settings = self._settings[section.head.number]
        named = settings.used_backend or settings.default_backend
        backend = self._backends.get(named) if named or not _has_servers(section) else section
        behind = self._settings[(backend or section).head.number]
        words = {word for line in section.lines for word in line.words[:3]}
        if backend is not section and _has_servers(section):
            own = [line.number for line in section.lines if line.words[0] in _SERVERS]
            self._ledger.note(own, section.title, f"its clients go to {named}, not to these servers", Effect.NOTHING)
        if settings.disabled or behind.disabled:
            self._skip(section, "it is disabled", Effect.NOTHING)
        elif not named and not backend and words & {"prometheus-exporter", "monitor-uri"}:
            self._skip(section, "let your monitoring ask /metrics and /readyz at port 5556", Effect.DIFFERS)
        elif not named and not backend and "stats" in words:
            self._skip(section, "the status page at port 5556 and gale-ctl top show this", Effect.NOTHING)
        elif settings.obstacle or behind.obstacle:
            self._skip(section, _NEEDS_HAPROXY, Effect.LOST)
        elif backend is None:
            self._skip(section, "it has no backend with servers", Effect.LOST)
        else:
            yield from self._service(section, backend)

    def report_other_sections(self) -> None:
        """Sections that are no service."""
        lines = [line.words for section in self._found for line in section.lines]
        used = {words[1] for words in lines if words[0] in ("use_backend", "default_backend") and words[1:]}
        alone = any(
            section.kind in ("frontend", "listen") for section in self._found
        )  # else it is one of several files
        # A name may be computed, and a filter or Lua has files of its own.
        hidden = any("%[" in name for name in used) or any(words[0].startswith(("filter", "lua-")) for words in lines)
        for section in self._found:
            if section.head.number in self._done:
                continue
            if section.kind == "global":
                self._ledger.keep(section.head.number)
                for line in section.lines:
                    effect, advice = global_advice(line.words[0])
                    self._ledger.note(line.number, line.words[0], advice, effect)
            elif section.kind == "defaults":
                self._keep(section)
            elif section.kind == "backend" and alone and section.name not in used and not hidden:
                self._skip(section, "no frontend of this file uses it", Effect.NOTHING)
            elif section.kind == "backend":
                self._skip(section, "no frontend that gale takes over sends connections to it alone", Effect.LOST)
            elif section.kind in ("log-forward", "program"):
                self._skip(section, "gale does not do this: keep HAProxy for it", Effect.LOST)
            else:
                self._skip(section, "gale needs no such section", Effect.NOTHING)

    def _service(self, section: Section, backend: Section) -> Iterator[ForeignService]:
        proxied = any("accept-proxy" in line.words for line in _binds(section))
        rules = [self._settings[number].access for number in dict.fromkeys((section.head.number, backend.head.number))]
        try:
            allow, deny = self._access.lists(rules, proxied)
        except NotByAddressError as error:
            self._ledger.note(error.line.number, error.line.text, str(error), Effect.LOST)
            self._skip(section, _NEEDS_HAPROXY, Effect.LOST)
            return
        served = tuple(endpoint for line in _binds(section) for endpoint in endpoints(self._ledger, line))
        pool = self._pool(backend)
        keys = replace(pool.keys, allow=allow, deny=deny)
        if proxied:  # the client's own header reaches the servers
            keys = replace(keys, proxy_protocol=False)
        self._keep(section)
        if served and pool.servers:
            name = section.name or backend.name
            number = section.head.number
            yield ForeignService(self._ledger.file, number, name, served, *pool._replace(keys=keys))
            return
        what = "server that gale can reach" if served else "address that gale can serve"
        self._ledger.note(section.head.number, section.title, f"it has no {what}", Effect.LOST)

    def _pool(self, backend: Section) -> "_Pool":
        """Read once, though several frontends may share it."""
        if backend.head.number not in self._pools:
            ledger, settings = self._ledger, self._settings[backend.head.number]
            usual = self._defaults[backend.head.number].server_options
            found, slow_ms, limited = list[ForeignServer](), 0, False
            header = False
            for line in backend.lines:
                if line.words[0] == "default-server":  # holds for the servers below it
                    usual = server_options(ledger, line, line.words[1:], usual)
                elif line.words[0] in _SERVERS:
                    options = server_options(ledger, line, line.words[3:] if line.words[0] == "server" else (), usual)
                    sends = any(option.startswith("send-proxy") for option in options)
                    if found and sends != header:
                        advice = "all nodes of a service get the PROXY header, or none: set it up like the first server"
                        ledger.note(line.number, line.text, advice, Effect.LOST)
                        continue
                    header = sends
                    found += servers(ledger, line, settings, options)
                    slow_ms = max(slow_ms, milliseconds(options.get("slowstart", "")))
                    limited |= "maxconn" in options
            one_server = settings.one_server or (settings.balance == "first" and not limited)
            keys = Service(
                "",
                affinity="client" if settings.affinity else "none",
                slow_start_ms=-(-slow_ms // 1_000) * 1_000,  # rounded up to whole seconds
                balance="least_connections" if settings.leastconn else "hash",
                proxy_protocol=header,
            )
            self._pools[backend.head.number] = _Pool(
                tuple(found), keys, one_server, not settings.all_backups, settings.leastconn
            )
            self._keep(backend)
        return self._pools[backend.head.number]

    def _skip(self, section: Section, why: str, effect: Effect) -> None:
        self._done.add(section.head.number)
        for line in section.lines if effect is Effect.LOST else ():
            if needs_haproxy(line.words) and (advice := difference(line.words)):
                self._ledger.note(line.number, line.text, advice[1], advice[0])
        self._ledger.note(self._ledger.unhandled(section.numbers), section.title, why, effect)

    def _keep(self, section: Section) -> None:
        """Name each line that has no counterpart. One that nobody knows stays open."""
        if section.head.number in self._done:
            return
        self._done.add(section.head.number)
        self._ledger.keep(section.head.number)
        for line in section.lines:
            if has_counterpart(line.words):
                self._ledger.keep(line.number)
            elif advice := difference(line.words):
                self._ledger.note(line.number, line.text, advice[1], advice[0])


class _Pool(NamedTuple):
    """What a backend adds to a service."""

    servers: tuple[ForeignServer, ...]
    keys: Service
    one_server: bool
    one_backup: bool
    balance_line: int


def _has_servers(section: Section) -> bool:
    return section.kind == "listen" and any(line.words[0] in _SERVERS for line in section.lines)


def _binds(section: Section) -> Iterator[Line]:
    """Very old files have the address in the first line."""
    if len(section.head.words) > 2 and ":" in section.head.words[2]:
        yield Line(section.head.number, ("bind", *section.head.words[2:]))
    yield from (line for line in section.lines if line.words[0] == "bind")
