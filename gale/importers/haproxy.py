"""Reads haproxy.cfg, and converts each frontend that only forwards connections into a service with its servers."""

from collections.abc import Container, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import groupby
from typing import NamedTuple

from gale.importers.haproxy_access import AccessReader, NotByAddressError, Situation, is_tracking
from gale.importers.haproxy_addresses import BEHIND, bind_options, endpoints, listened
from gale.importers.haproxy_advice import (
    GRANTS_ACCESS,
    difference,
    global_advice,
    has_counterpart,
    is_for_http,
    needs_haproxy,
)
from gale.importers.haproxy_files import JoinedFiles
from gale.importers.haproxy_limits import ClientLimits, LimitReader
from gale.importers.haproxy_lines import Line, Section, note_unset, sections
from gale.importers.haproxy_name_routes import (
    OTHER_NAME,
    WITHOUT_NAME,
    NameRules,
    most_specific,
    names_text,
    reads_names,
)
from gale.importers.haproxy_names import Hello
from gale.importers.haproxy_pools import SERVER_KEYWORDS, Pool, read_pool
from gale.importers.haproxy_settings import defaults_of, idle_timeout_ms
from gale.importers.keepalived_blocks import ReadIncluded
from gale.importers.model import NAMES_LOST, BoundAddress, Effect, ForeignServer, ForeignService, Imported, Ledger

_NEEDS_HAPROXY = f"{BEHIND}, because of the lines that need it"
_UNSET = "it depends on a variable that is not set"
_NOBODY = ("0.0.0.0/0", "::/0")


def read_haproxy(files: JoinedFiles, environment: Mapping[str, str], included: ReadIncluded) -> Imported:
    """Read a configuration. `environment` has the variables that it may use, and `included` reads its ACL files."""
    ledger = Ledger(files.names[0])
    all_sections = sections(files, environment, ledger, needs_haproxy)
    backends = dict.fromkeys(section.name for section in all_sections if section.kind in ("backend", "listen"))
    proxies = _Proxies(ledger, files, all_sections, AccessReader(ledger.file, included, backends))
    frontends = [section for section in all_sections if section.kind in ("frontend", "listen")]
    services = tuple(files.service(service) for section in frontends for service in proxies.services_of(section))
    proxies.report_other_sections()
    notes = tuple(note for joined in ledger.close() for note in files.notes(joined))
    return Imported(services, (), notes, proxy_ports=tuple(proxies.ports), status_ports=tuple(proxies.status_ports))


class _Route(NamedTuple):
    """A _Route says what happens to the connections that arrive at some of a frontend's addresses and ports."""

    # These are the first lines of the backends. Each is used only when those before it have no healthy server.
    backends: tuple[int, ...]
    allow: tuple[str, ...]
    deny: tuple[str, ...]
    proxied: bool  # The `bind` line has `accept-proxy`.
    limits: ClientLimits
    servers: tuple[str, ...] = ()  # `use-server` rules choose the first healthy one of these.
    names: tuple[str, ...] = ()  # The route is only for these server names. Without any, it is for all others.


class _Proxies:
    """_Proxies converts the frontends, backends and listen sections of a configuration into services."""

    def __init__(
        self, ledger: Ledger, files: JoinedFiles, all_sections: Sequence[Section], access: AccessReader
    ) -> None:
        self._access = access
        self._files = files
        self._ledger = ledger
        self._limits = LimitReader(ledger, access, all_sections)
        self._sections = {section.head.number: section for section in all_sections}
        self._defaults = defaults_of(ledger, all_sections)
        self._settings = {
            section.head.number: self._defaults[section.head.number].with_lines(ledger, section.lines)
            for section in all_sections
            if section.kind in ("frontend", "backend", "listen")
        }
        # Backends are found by their file and name. The file None stands for any file.
        self._backends: dict[tuple[int | None, str], Section] = {}
        for section in all_sections:
            if section.kind in ("backend", "listen"):
                for file in (files.index(section.head.number), None):
                    self._backends.setdefault((file, section.name), section)
        self._global_lines = [line for section in all_sections if section.kind == "global" for line in section.lines]
        self.ports: list[BoundAddress] = []
        self.status_ports: list[BoundAddress] = []
        self._pools: dict[int, Pool] = {}
        self._name_rules: dict[int, NameRules] = {}
        # This has the first line number of each section whose lines have all been converted or noted.
        self._done: set[int] = set()
        self._http_defaults: set[int] = set()  # An imported section with mode http inherits from these.

    def services_of(self, section: Section) -> Iterator[ForeignService]:
        """Yield the services for a frontend or listen section, or note why it cannot become one."""
        settings = self._settings[section.head.number]
        words = {word for line in section.lines for word in line.words[:3]}
        forwards = settings.default_backend or words & {"use_backend", *SERVER_KEYWORDS}
        is_status = not forwards and words & {"prometheus-exporter", "monitor-uri", "stats"}
        for line in () if settings.disabled else _binds(section):
            (self.status_ports if is_status else self.ports).extend(listened(line))
        if settings.disabled:
            self._skip(section, "it is disabled", Effect.NOTHING)
        elif not forwards and words & {"prometheus-exporter", "monitor-uri"}:
            self._skip(section, "point your monitoring at /metrics and /readyz on port 5556", Effect.DIFFERS)
        elif not forwards and "stats" in words:
            self._skip(section, "the status page on port 5556 and gale-ctl top show this", Effect.NOTHING)
        elif section.head.unset:
            note_unset(self._ledger, section.head)
            self._skip(section, _UNSET, Effect.LOST)
        elif settings.obstacle:
            self._skip(section, _why_left_out(settings.obstacle), Effect.LOST)
        elif not forwards:
            self._skip(section, "it has no backend with servers", Effect.LOST)
        else:
            yield from self._services(section)

    def report_other_sections(self) -> None:
        """Add notes for all sections that have not been handled as part of a service."""
        lines = [line.words for section in self._sections.values() for line in section.lines]
        used = {words[1] for words in lines if words[0] in ("use_backend", "default_backend") and words[1:]}
        # A file without frontends is one of several, and its backends may be used by the others.
        has_frontends = any(section.kind in ("frontend", "listen") for section in self._sections.values())
        # A backend may also be used through a computed name, or by a filter or Lua code in another file.
        indirect = any("%[" in name for name in used) or any(words[0].startswith(("filter", "lua-")) for words in lines)
        # The defaults come last, because a section that is left out adds notes about lines that it inherits.
        for section in sorted(self._sections.values(), key=lambda section: section.kind == "defaults"):
            if section.head.number in self._done:
                continue
            if section.kind == "global":
                self._ledger.keep(section.head.number)
                for line in section.lines:
                    effect, advice = global_advice(line.words[0])
                    self._ledger.note(line.number, line.words[0], advice, effect)
            elif section.kind == "defaults":
                self._keep(section)
            elif section.kind == "backend" and section.name not in used and self._limits.converted & {*section.numbers}:
                self._skip(section, "gale needs no table for its limits", Effect.NOTHING)
            elif section.kind == "backend" and has_frontends and section.name not in used and not indirect:
                self._skip(section, "no frontend uses it", Effect.NOTHING)
            elif section.kind == "backend":
                self._skip(section, "no imported frontend uses it", Effect.LOST)
            elif section.kind in ("log-forward", "program"):
                self._skip(section, "gale does not do this: keep HAProxy for it", Effect.LOST)
            elif section.kind == "resolvers":
                self._skip(section, "gale asks the name servers in /etc/resolv.conf", Effect.DIFFERS)
            else:
                self._skip(section, "gale needs no such section", Effect.NOTHING)

    def _services(self, section: Section) -> Iterator[ForeignService]:
        """Yield a service for each group of a frontend's addresses and ports that its rules treat alike."""
        routes: dict[_Route, list[BoundAddress]] = {}
        refusal = ""
        for line in _binds(section):
            proxied = "accept-proxy" in bind_options(line)
            for endpoint in endpoints(self._ledger, line):
                try:
                    for route, part in list(self._routes(section, endpoint, proxied)):
                        routes.setdefault(route, []).append(part)
                except NotByAddressError as error:
                    refusal = self._note_obstacle(error)
                    self._ledger.note(line.number, section.title, refusal, Effect.LOST)
        services = [service for route, bound in routes.items() for service in self._service(section, route, bound)]
        if not services:
            why = "it has no server that gale can use" if routes else "it has no address that gale can serve"
            self._skip(section, refusal or why, Effect.LOST)
            return
        own = [line.number for line in section.lines if line.words[0] in SERVER_KEYWORDS]
        if not any(section.head.number in route.backends for route in routes):
            self._ledger.note(own, section.title, "its clients go to a backend, not to these servers", Effect.NOTHING)
        self._keep(section)
        yield from services

    def _note_obstacle(self, error: NotByAddressError) -> str:
        """Report the line that gale cannot follow, and return the advice for what is left out because of it."""
        if not error.line.unset:  # Such a line has a note already.
            self._ledger.note(error.line.number, error.line.text, str(error), Effect.LOST)
        return _why_left_out(error.line)

    def _routes(self, section: Section, endpoint: BoundAddress, proxied: bool) -> Iterator[tuple[_Route, BoundAddress]]:
        """Split an endpoint into the ranges of ports that have the same route. Raises NotByAddressError."""

        def routes(port: int) -> list[_Route]:
            situation = Situation(endpoint.address, port, proxied)
            if self._rules_by_name(section).names and not proxied:
                return self._routes_by_name(section, situation, endpoint.line)
            return [self._route(section, situation)]

        if endpoint.first_port == endpoint.last_port or not self._tests_ports:
            yield from ((route, endpoint) for route in routes(endpoint.first_port))
            return
        for common, same in groupby(range(endpoint.first_port, endpoint.last_port + 1), routes):
            ports = list(same)
            yield from ((route, replace(endpoint, first_port=ports[0], last_port=ports[-1])) for route in common)

    def _rules_by_name(self, section: Section) -> NameRules:
        """Return the index of the rules by server name of a frontend, and of the backends that it may use."""
        number = section.head.number
        if number not in self._name_rules:
            settings = self._settings[number]
            names = [
                settings.default_backend,
                *(line.words[1] for line in settings.access if line.words[0] == "use_backend"),
            ]
            backends = [backend for name in names if (backend := self._backend(section, name))]
            if any("%[" in name for name in names):
                backends += self._backends.values()
            proxies = {proxy: self._settings[proxy].access for proxy in (number, *_numbers(backends))}
            self._name_rules[number] = NameRules(self._access.names, proxies)
        return self._name_rules[number]

    def _routes_by_name(self, section: Section, situation: Situation, bind: int) -> list[_Route]:
        """Return the routes of an address and port whose rules read the server name. Raises NotByAddressError.

        If only some names have a route that gale cannot follow, these get a note and the others are imported.
        """
        ledger, rules = self._ledger, self._rules_by_name(section)
        known: dict[Hashable, _Route | NotByAddressError | None] = {}

        def route_of(hello: Hello) -> _Route | NotByAddressError | None:
            if (results := rules.results(hello)) not in known:
                try:
                    route = self._route(section, replace(situation, hello=hello))
                    known[results] = route if route.backends and route.deny != _NOBODY else None
                except NotByAddressError as error:
                    known[results] = error
            return known[results]

        routes: dict[str, _Route | None] = {}
        lost: dict[NotByAddressError, list[str]] = {}
        for name in rules.names:
            if isinstance(outcome := route_of(Hello.matching(name)), NotByAddressError):
                lost.setdefault(outcome, []).append(name)
            else:
                routes[name] = outcome
        outcomes = {"clients with other server names": route_of(OTHER_NAME)}
        outcomes |= {clients: route_of(hello) for clients, hello in WITHOUT_NAME.items()}
        rest = next((outcome for outcome in outcomes.values() if outcome), None)
        if isinstance(rest, NotByAddressError):
            lost.setdefault(rest, [])
            rest = None
        if lost and not rest and not any(routes.values()):
            raise next(iter(lost))
        for error, names in lost.items():
            refusal = self._note_obstacle(error)
            if names:
                ledger.note(bind, names_text(names), f"{refusal}; {NAMES_LOST}", Effect.LOST)
        for clients, outcome in outcomes.items():
            if outcome != rest:
                fate = f"sends them to {self._sections[rest.backends[0]].title}" if rest else "resets them"
                advice = f"gale treats all clients alike that match no server name, and {fate}"
                ledger.note(bind, clients, advice, Effect.DIFFERS if rest else Effect.LOST)
        for line, advice in rules.differences:
            ledger.note(line.number, line.text, advice, Effect.DIFFERS)
        named = most_specific(routes, rest, lambda route: route._replace(allow=(), deny=_NOBODY))
        if named:
            self._note_waiting(section, bind, serves_silent=isinstance(route_of(Hello(is_tls=False)), _Route))
        return [*filter(None, [rest]), *(route._replace(names=tuple(sorted(names))) for route, names in named.items())]

    def _note_waiting(self, section: Section, bind: int, serves_silent: bool) -> None:
        """Say how gale differs in waiting for a client's first bytes."""
        settings = self._settings[section.head.number]
        waiting = [settings]
        if not reads_names(settings.access):
            waiting += (self._settings[number] for number in self._rules_by_name(section).sections)
        delay = next((proxy.inspect_delay for proxy in waiting if proxy.waits_for_content), None)
        if delay is None:
            advice = (
                "without tcp-request inspect-delay and a tcp-request content rule, HAProxy may choose before the name"
                " has arrived, but gale always waits for it"
            )
            self._ledger.note(bind, section.title, advice, Effect.DIFFERS)
        elif serves_silent:
            advice = "gale does not pass on clients that send nothing, so a server that speaks first gets none"
            self._ledger.note(delay.number, delay.text, advice, Effect.DIFFERS)

    @cached_property
    def _tests_ports(self) -> bool:
        return any("dst_port" in line.words for section in self._sections.values() for line in section.lines)

    def _route(self, section: Section, situation: Situation) -> _Route:
        """Evaluate the rules of a frontend, first with all backends up, and then with each chosen one down."""
        settings = self._settings[section.head.number]
        chain: dict[str, Section] = {}

        def rules_of(number: int) -> Sequence[Line]:
            lines = self._settings[number].access
            return (
                lines
                if situation.hello is None
                else self._rules_by_name(section).relevant(number, lines, situation.hello)
            )

        while True:
            assumed = replace(situation, down=frozenset(chain), asked={})
            name = self._access.backend(rules_of(section.head.number), assumed) or settings.default_backend
            backend = self._backend(section, name)
            if backend is None or backend.name in chain:
                break
            if obstacle := self._settings[backend.head.number].obstacle:
                raise NotByAddressError((difference(obstacle.words) or ("", _NEEDS_HAPROXY))[1], obstacle)
            chain[backend.name] = backend
            _require_known(assumed, chain)
        rules = {number: rules_of(number) for number in (section.head.number, *_numbers(chain.values()))}
        for backend in list(chain.values())[1:]:
            for line in rules[backend.head.number] if backend is not section else ():
                if not is_tracking(line.words):
                    raise NotByAddressError("gale has the same access list for a service and its backups", line)
        allow, deny = self._access.lists(rules.values(), situation)
        backends = _numbers(chain.values())
        servers = self._access.servers(rules[backends[0]], situation) if backends else ()
        _require_known(situation, chain if len(chain) == 1 else ())
        numbers = dict.fromkeys((section.head.number, *backends[:1]))
        is_http = any(self._settings[number].http for number in numbers)
        limits = self._limits.limits(
            [(self._sections[number], rules[number]) for number in numbers], situation, is_http
        )
        return _Route(backends, allow, deny, situation.proxied, limits, servers)

    def _backend(self, frontend: Section, name: str) -> Section | None:
        """Return the backend of that name, preferably from the frontend's file. A `listen` is its own default."""
        if not name:
            return frontend if frontend.kind == "listen" else None
        return self._backends.get((self._files.index(frontend.head.number), name)) or self._backends.get((None, name))

    def _service(self, section: Section, route: _Route, bound: Sequence[BoundAddress]) -> Iterator[ForeignService]:
        """Yield the service for some addresses of a frontend, or note why they have none."""
        ledger = self._ledger
        lines = dict.fromkeys(endpoint.line for endpoint in bound)
        backends = [self._sections[number] for number in route.backends if not self._settings[number].disabled]
        pools = [self._pool(backend) for backend in backends]
        if pools and pools[0].servers:
            access = self._settings[backends[0].head.number].access
            choosable = {line.words[1] for line in access if line.words[0] == "use-server"}
            pools[0] = pools[0].with_chosen(route.servers, choosable)
            if not (pools[0].servers or route.servers or route.names):
                return  # All its servers are for certain names, and HAProxy refuses the other clients too.
        if not pools or not pools[0].servers:
            if route.names:
                advice = f"it has no server that gale can use; {NAMES_LOST}"
                ledger.note(lines, names_text(route.names), advice, Effect.LOST)
            else:
                ledger.note(lines, section.title, "it has no server that gale can use", Effect.LOST)
            return
        pool = pools[0]
        for backend, fallback in zip(backends[1:], pools[1:], strict=True):
            if fallback.keys != pool.keys:
                advice = f"its servers become backups of {backends[0].title}, and get the settings of that section"
                ledger.note(backend.head.number, backend.title, advice, Effect.DIFFERS)
            pool = pool.with_fallback(fallback)
        settings = self._settings[section.head.number]
        backend_settings = self._settings[backends[0].head.number]
        has_ipv6 = any(":" in endpoint.address for endpoint in bound)
        keys = replace(
            pool.keys,
            client_max_connections=route.limits.connections,
            client_max_rate=route.limits.rate,
            exempt_clients=tuple(network for network in route.limits.exempt if has_ipv6 or ":" not in network),
            allow=route.allow,
            deny=route.deny,
            server_names=route.names,
            idle_timeout_ms=idle_timeout_ms(settings, backend_settings),
            log=settings.logs_connections(self._global_lines),
        )
        if route.proxied:
            if keys.proxy_protocol and any(map(_check_needs_header, pool.servers)):
                advice = f"gale would pass on the client's PROXY header, but its checks could send none: {BEHIND}"
                ledger.note(lines, "accept-proxy", advice, Effect.LOST)
                return
            advice = "gale does not read the PROXY protocol: the header is passed to the servers, which must accept it"
            ledger.note(lines, "accept-proxy", advice, Effect.DIFFERS)
            keys = replace(keys, proxy_protocol=False, proxy_version=0)
        if line := backend_settings.http:
            advice = "gale spreads connections and not requests, and sends no error pages"
            ledger.note(line, "mode http", advice, Effect.DIFFERS)
        name = section.name or backends[0].name
        if route.names:
            name = "refused" if route.deny == _NOBODY else next(iter(route.servers), backends[0].name)
        number = section.head.number
        balance_line = backend_settings.balance_line
        yield ForeignService(ledger.file, number, name, tuple(bound), pool.servers, keys, balance_line)

    def _pool(self, backend: Section) -> Pool:
        """Return the servers and settings of a backend. It is read only once, even if several frontends share it."""
        number = backend.head.number
        if number not in self._pools:
            settings = self._settings[number]
            pool = read_pool(self._ledger, backend, settings, self._defaults[number])
            users = [self._table_users.get(table or backend.name) for table in settings.stick_tables]
            other = next((user for user in users if user is not backend), None)
            if other and settings.sticks and pool.has_choice:
                advice = (
                    f"it shares a stick table with {other.title}, but each service of gale chooses a client's server by"
                    ' itself: give one service the ports of both, and affinity = "client"'
                )
                self._ledger.note(number, backend.title, advice, Effect.LOST)
                self._skip(backend, advice, Effect.LOST)
                pool = pool._replace(servers=())
            self._pools[number] = pool
            self._keep(backend)
        return self._pools[number]

    @cached_property
    def _table_users(self) -> Mapping[str, Section]:
        """Return the one section that may keep using each stick table.

        That is a section that only fills the table, because the others follow its choice, or else the first one.
        """
        users: dict[str, Section] = {}
        for number, settings in sorted(self._settings.items(), key=lambda entry: entry[1].sticks):
            for table in () if settings.disabled else settings.stick_tables:
                users.setdefault(table or self._sections[number].name, self._sections[number])
        return users

    def _skip(self, section: Section, why: str, effect: Effect) -> None:
        """Leave a section out of the result, with a note that says why."""
        self._done.add(section.head.number)
        settings = self._settings.get(section.head.number)
        own = (line for line in section.lines if difference(line.words) != GRANTS_ACCESS)
        for line in (*own, *(settings.identifying if settings else ())) if effect is Effect.LOST else ():
            if needs_haproxy(line.words) and (advice := difference(line.words)):
                self._ledger.note(line.number, line.text, advice[1], advice[0])
        self._ledger.note(self._ledger.unhandled(section.numbers), section.title, why, effect)

    def _keep(self, section: Section) -> None:
        """Add a note for each line of an imported section that has no equivalent. Unknown lines stay unhandled."""
        if section.head.number in self._done:
            return
        self._done.add(section.head.number)
        self._ledger.keep(section.head.number)
        settings = self._settings.get(section.head.number)
        by_name = settings and reads_names(settings.access)
        if settings and settings.http:
            self._http_defaults.update(settings.inherited)
        is_http = settings.http if settings else section.head.number in self._http_defaults
        for line in section.lines:
            # An inherited rule that decides about requests counts in any mode, as in Settings.with_lines.
            decides = not settings and (needs_haproxy(line.words) or has_counterpart(line.words))
            is_name_delay = by_name and line.words[:2] == ("tcp-request", "inspect-delay")
            if difference(line.words) == GRANTS_ACCESS:
                unused = self._ledger.unhandled([line.number])
                self._ledger.note(unused, line.text, "it has no effect on an imported service", Effect.NOTHING)
            elif is_for_http(line.words) and not is_http and not decides:
                self._ledger.note(line.number, line.text, "HAProxy ignores it in mode tcp", Effect.NOTHING)
            elif has_counterpart(line.words) or is_name_delay or line.number in self._limits.converted:
                self._ledger.keep(line.number)
            elif advice := difference(line.words):
                self._ledger.note(line.number, line.text, advice[1], advice[0])


def _why_left_out(obstacle: Line) -> str:
    return _UNSET if obstacle.unset else _NEEDS_HAPROXY


def _numbers(backends: Iterable[Section]) -> tuple[int, ...]:
    return tuple(backend.head.number for backend in backends)


def _require_known(situation: Situation, backends: Container[str]) -> None:
    """Raise NotByAddressError if a rule has tested the health of any other than these backends."""
    for name, line in situation.asked.items():
        if name not in backends:
            raise NotByAddressError(f"in gale, a service cannot depend on the health of {name} in this way", line)


def _check_needs_header(server: ForeignServer) -> bool:
    """Return whether a server's check sends data to the port at which the server expects a PROXY header."""
    check = server.check and server.check.on(server.port or 1)
    return bool(check and check.header_version({str(server.port or 1): 1}))


def _binds(section: Section) -> Iterator[Line]:
    """Yield the `bind` lines of a section. Very old files have the address in the section's first line."""
    if len(section.head.words) > 2 and ":" in section.head.words[2]:
        yield Line(section.head.number, ("bind", *section.head.words[2:]))
    yield from (line for line in section.lines if line.words[0] == "bind")
