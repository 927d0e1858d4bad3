"""Reads haproxy.cfg, and converts each frontend that only forwards connections into a service with its servers."""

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
    """Read a haproxy.cfg. `environment` has the variables that it may use, and `included` reads its ACL files."""
    ledger = Ledger(file)
    all_sections = sections(text, environment, ledger)
    proxies = _Proxies(ledger, all_sections, AccessReader(file, included))
    frontends = [section for section in all_sections if section.kind in ("frontend", "listen")]
    services = tuple(service for section in frontends for service in proxies.services_of(section))
    proxies.report_other_sections()
    return Imported(services, notes=ledger.close())


class _Proxies:
    """_Proxies converts the frontends, backends and listen sections of one file into services."""

    def __init__(self, ledger: Ledger, all_sections: Sequence[Section], access: AccessReader) -> None:
        self._access = access
        self._ledger = ledger
        self._sections = all_sections
        self._defaults = defaults_of(ledger, all_sections)
        self._settings = {
            section.head.number: self._defaults[section.head.number].with_lines(ledger, section.lines)
            for section in all_sections
            if section.kind in ("frontend", "backend", "listen")
        }
        self._backends: dict[str, Section] = {}
        for section in all_sections:
            if section.kind in ("backend", "listen"):
                self._backends.setdefault(section.name, section)
        self._pools: dict[int, _Pool] = {}
        # This has the first line number of each section whose lines have all been converted or noted.
        self._done: set[int] = set()

    def services_of(self, section: Section) -> Iterator[ForeignService]:
        """Yield the service for a frontend or listen section, or note why it cannot become one."""
        settings = self._settings[section.head.number]
        backend_name = settings.used_backend or settings.default_backend
        backend = self._backends.get(backend_name) if backend_name or not _has_servers(section) else section
        backend_settings = self._settings[(backend or section).head.number]
        words = {word for line in section.lines for word in line.words[:3]}
        if backend is not section and _has_servers(section):
            own = [line.number for line in section.lines if line.words[0] in _SERVERS]
            self._ledger.note(
                own, section.title, f"its clients go to {backend_name}, not to these servers", Effect.NOTHING
            )
        if settings.disabled or backend_settings.disabled:
            self._skip(section, "it is disabled", Effect.NOTHING)
        elif not backend_name and not backend and words & {"prometheus-exporter", "monitor-uri"}:
            self._skip(section, "point your monitoring at /metrics and /readyz on port 5556", Effect.DIFFERS)
        elif not backend_name and not backend and "stats" in words:
            self._skip(section, "the status page on port 5556 and gale-ctl top show this", Effect.NOTHING)
        elif settings.obstacle or backend_settings.obstacle:
            self._skip(section, _NEEDS_HAPROXY, Effect.LOST)
        elif backend is None:
            self._skip(section, "it has no backend with servers", Effect.LOST)
        else:
            yield from self._service(section, backend)

    def report_other_sections(self) -> None:
        """Add notes for all sections that have not been handled as part of a service."""
        lines = [line.words for section in self._sections for line in section.lines]
        used = {words[1] for words in lines if words[0] in ("use_backend", "default_backend") and words[1:]}
        # A file without frontends is one of several, and its backends may be used by the others.
        has_frontends = any(section.kind in ("frontend", "listen") for section in self._sections)
        # A backend may also be used through a computed name, or by a filter or Lua code in another file.
        indirect = any("%[" in name for name in used) or any(words[0].startswith(("filter", "lua-")) for words in lines)
        for section in self._sections:
            if section.head.number in self._done:
                continue
            if section.kind == "global":
                self._ledger.keep(section.head.number)
                for line in section.lines:
                    effect, advice = global_advice(line.words[0])
                    self._ledger.note(line.number, line.words[0], advice, effect)
            elif section.kind == "defaults":
                self._keep(section)
            elif section.kind == "backend" and has_frontends and section.name not in used and not indirect:
                self._skip(section, "no frontend of this file uses it", Effect.NOTHING)
            elif section.kind == "backend":
                self._skip(section, "no imported frontend uses it as its only backend", Effect.LOST)
            elif section.kind in ("log-forward", "program"):
                self._skip(section, "gale does not do this: keep HAProxy for it", Effect.LOST)
            else:
                self._skip(section, "gale needs no such section", Effect.NOTHING)

    def _service(self, section: Section, backend: Section) -> Iterator[ForeignService]:
        """Yield the service for a frontend and its backend, if gale can express its rules, addresses and servers."""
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
        if proxied:  # The client's own PROXY header is passed on to the servers.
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
        """Return the servers and settings of a backend. It is read only once, even if several frontends share it."""
        if backend.head.number not in self._pools:
            ledger = self._ledger
            settings = self._settings[backend.head.number]
            inherited = self._defaults[backend.head.number].server_options
            members: list[ForeignServer] = []
            slow_ms = 0
            limited = False
            header = False
            for line in backend.lines:
                if line.words[0] == "default-server":  # This applies to the servers below it.
                    inherited = server_options(ledger, line, line.words[1:], inherited)
                elif line.words[0] in _SERVERS:
                    options = server_options(
                        ledger, line, line.words[3:] if line.words[0] == "server" else (), inherited
                    )
                    sends = any(option.startswith("send-proxy") for option in options)
                    if members and sends != header:
                        advice = "all nodes of a service get the PROXY header, or none: set it up like the first server"
                        ledger.note(line.number, line.text, advice, Effect.LOST)
                        continue
                    header = sends
                    members += servers(ledger, line, settings, options)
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
                tuple(members), keys, one_server, not settings.all_backups, settings.leastconn
            )
            self._keep(backend)
        return self._pools[backend.head.number]

    def _skip(self, section: Section, why: str, effect: Effect) -> None:
        """Leave a section out of the result, with a note that says why."""
        self._done.add(section.head.number)
        for line in section.lines if effect is Effect.LOST else ():
            if needs_haproxy(line.words) and (advice := difference(line.words)):
                self._ledger.note(line.number, line.text, advice[1], advice[0])
        self._ledger.note(self._ledger.unhandled(section.numbers), section.title, why, effect)

    def _keep(self, section: Section) -> None:
        """Add a note for each line of an imported section that has no equivalent. Unknown lines stay unhandled."""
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
    """A _Pool is what a backend contributes to a service."""

    servers: tuple[ForeignServer, ...]
    keys: Service
    one_server: bool
    one_backup: bool
    balance_line: int


def _has_servers(section: Section) -> bool:
    return section.kind == "listen" and any(line.words[0] in _SERVERS for line in section.lines)


def _binds(section: Section) -> Iterator[Line]:
    """Yield the `bind` lines of a section. Very old files have the address in the section's first line."""
    if len(section.head.words) > 2 and ":" in section.head.words[2]:
        yield Line(section.head.number, ("bind", *section.head.words[2:]))
    yield from (line for line in section.lines if line.words[0] == "bind")
