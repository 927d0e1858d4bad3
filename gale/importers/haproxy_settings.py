"""Works out the effective settings of a proxy in haproxy.cfg, including those that it inherits from `defaults`."""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gale.core.config.service import IDLE_TIMEOUT_MAX_MS
from gale.importers.addresses import milliseconds
from gale.importers.haproxy_access import is_access_rule, is_switch, is_tracking
from gale.importers.haproxy_advice import (
    CONSTANTS,
    GRANTS_ACCESS,
    SERVER,
    SERVER_VALUES,
    difference,
    has_counterpart,
    is_for_http,
    needs_haproxy,
)
from gale.importers.haproxy_checks import CheckRules
from gale.importers.haproxy_lines import Line, Section, note_unset
from gale.importers.model import Effect, Ledger

_LEVELS = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")


@dataclass(slots=True)
class Settings:
    """Settings holds the values of a frontend, backend or `defaults` section that matter for the import."""

    rules: CheckRules = field(default_factory=CheckRules)
    check_timeout: str = ""
    drains: bool = False
    balance: str = ""
    balance_line: int = 0
    sticks: bool = False  # This is set if clients stick to a server by a stick table.
    stick_tables: tuple[str, ...] = ()  # Its `stick` rules use these tables. An empty name stands for its own.
    cookie: bool = False
    one_server: bool = False
    all_backups: bool = False
    disabled: bool = False
    default_backend: str = ""
    http: int = 0  # This is the line number of `mode http`, or 0.
    timeouts_ms: Mapping[str, int] = field(default_factory=dict)  # The keys are "client", "server" and "tunnel".
    logs: tuple[Line, ...] = ()  # These are the `log` lines.
    server_options: Mapping[str, str] = field(default_factory=dict)
    access: tuple[Line, ...] = ()  # These are the ACLs, and the rules that accept, reject, track or choose a backend.
    inspect_delay: Line | None = None
    inherited: tuple[int, ...] = ()  # These are the first lines of the `defaults` sections that it builds on.
    obstacle: Line | None = None  # This is the first line that keeps the proxy from being imported.
    identifying: tuple[Line, ...] = ()  # These lines give the servers a header or an address, and are obstacles too.

    @property
    def affinity(self) -> bool:
        by_cookie = self.cookie and bool(self.http)
        return self.sticks or by_cookie or self.balance.startswith(("source", "hash src", "rdp-cookie"))

    @property
    def waits_for_content(self) -> bool:
        """Return whether the proxy waits for a client's first bytes before it chooses a backend or a server."""
        rules = (line.words for line in self.access if not is_tracking(line.words))
        return bool(self.inspect_delay) and any(words[:2] == ("tcp-request", "content") for words in rules)

    @property
    def algorithm(self) -> str:
        """Return the value of gale's key `balance`. HAProxy's default is `roundrobin`."""
        if self.balance == "leastconn":
            return "least_connections"
        return "round_robin" if self.balance in ("", "roundrobin", "static-rr") else "hash"

    def logs_connections(self, global_lines: Sequence[Line]) -> bool:
        """Return whether a log target of this frontend takes messages of the level `info`, as connections have."""
        targets = [line for line in self.logs if line.words[1] != "global"]
        if len(targets) < len(self.logs):
            targets += [line for line in global_lines if line.words[0] == "log"]
        levels = (next((word for word in line.words[3:] if word in _LEVELS), "info") for line in targets)
        return any(level in ("info", "debug") for level in levels)

    def with_lines(self, ledger: Ledger, lines: Sequence[Line], is_defaults: bool = False) -> "Settings":
        """Return a copy of these settings, with a section's lines applied.

        HAProxy ignores lines for HTTP in mode tcp. Those of `defaults` count, because a proxy may change the mode.
        """
        changed = replace(self, rules=self.rules.with_lines(ledger, lines))
        for line in lines:
            if line.words[0] == "mode":
                changed.http = line.number if line.words[1:] == ("http",) else 0
        access = []
        for line in lines:
            if is_for_http(line.words) and not changed.http and not is_defaults:
                continue
            changed._apply(ledger, line)
            is_acl = line.words[0] == "acl" and line.words[2:]
            if is_acl or is_access_rule(line.words) or is_switch(line.words) or is_tracking(line.words):
                access.append(line)
        changed.access += tuple(access)
        if not is_defaults:
            changed.identifying = tuple(
                line for line in changed.identifying if changed.http or not is_for_http(line.words)
            )
            changed.obstacle = changed.obstacle or next(iter(changed.identifying), None)
        return changed

    def _apply(self, ledger: Ledger, line: Line) -> None:
        """Update the settings from one line. Lines that set none of them are ignored."""
        if line.unset and (has_counterpart(line.words) or line.words[0] in ("mode", "balance", "acl", "stick")):
            note_unset(ledger, line)
            self.obstacle = self.obstacle or line
        if line.words[0] == "stick":
            self.stick_tables += ("".join(line.words[4:5]) if line.words[3:4] == ("table",) else "",)
        match line.words:
            case ("disabled" | "enabled" as word,):
                self.disabled = word == "disabled"
            case ("default_backend", name, *_):
                self.default_backend = name
            case ("default-server", *options):
                self.server_options = server_options(ledger, line, options, self.server_options)
            case ("balance", *algorithm):
                self.balance = " ".join(algorithm)
                self.balance_line = line.number
            case ("stick", "store-request" | "store-response", *_):
                pass  # Only `stick on` and `stick match` read the table.
            case ("stick", _, sample, *_) if sample.partition("(")[0] in CONSTANTS:
                self.one_server = True
            case ("cookie" | "appsession", *_):
                self.cookie = True
            case ("stick", *_):
                self.sticks = True
                self.balance_line = self.balance_line or line.number
            case ("option", "allbackups") | ("no", "option", "allbackups"):
                self.all_backups = line.words[0] != "no"
            case ("timeout", "check", time):
                self.check_timeout = time
            case ("timeout", "client" | "server" | "tunnel" as side, time):
                self.timeouts_ms = {**self.timeouts_ms, side: milliseconds(time)}
            case ("clitimeout" | "srvtimeout" as keyword, time):
                side = "client" if keyword == "clitimeout" else "server"
                self.timeouts_ms = {**self.timeouts_ms, side: milliseconds(time)}
            case ("log", _, *_):
                self.logs += (line,)
            case ("tcp-request", "inspect-delay", _):
                self.inspect_delay = line
            case ("no", "log"):
                self.logs = ()
            case ("http-check", "disable-on-404"):
                self.drains = True
            case ("no", "option", name):
                self.identifying = tuple(kept for kept in self.identifying if kept.words[:2] != ("option", name))
            case words if difference(words) == GRANTS_ACCESS:
                self.identifying += (line,)
            case words if needs_haproxy(words):
                self.obstacle = self.obstacle or line


def idle_timeout_ms(frontend: Settings, backend: Settings) -> int:
    """Return the time after which HAProxy closes a silent connection, in whole seconds and within gale's limit.

    In mode tcp, the first timeout that expires ends it. In mode http each applies to another phase, so the longest one
    is taken. A missing timeout never expires.
    """
    client = frontend.timeouts_ms.get("client") or IDLE_TIMEOUT_MAX_MS
    server = backend.timeouts_ms.get("server") or IDLE_TIMEOUT_MAX_MS
    tunnel = backend.timeouts_ms.get("tunnel", 0)
    timeout_ms = max(client, server, tunnel) if backend.http else tunnel or min(client, server)
    return min(whole_seconds(timeout_ms), IDLE_TIMEOUT_MAX_MS)


def whole_seconds(time_ms: int) -> int:
    """Round milliseconds up to whole seconds."""
    return -(-time_ms // 1_000) * 1_000


def server_options(ledger: Ledger, line: Line, own: Iterable[str], inherited: Mapping[str, str]) -> dict[str, str]:
    """Merge the options of a `server` or `default-server` line into the inherited ones. Note the unsupported ones."""
    options = dict(inherited)
    words = deque(own)
    while words:
        option = words.popleft().partition("(")[0]
        if option in SERVER:
            options[option] = words.popleft() if option in SERVER_VALUES and words else ""
        effect, advice = SERVER.get(option, (Effect.DIFFERS, "gale has no such option"))
        if advice:
            ledger.note(line.number, option, advice, effect)
        if option == "enabled":
            options.pop("disabled", None)
        if option.startswith("no-"):
            options.pop(option.removeprefix("no-"), None)
    return options


def defaults_of(ledger: Ledger, all_sections: Iterable[Section]) -> Mapping[int, Settings]:
    """Return the defaults of each section, by its first line number: those that it names, or the preceding ones."""
    last = Settings()
    by_name: dict[str, Settings] = {}
    defaults = {}
    for section in all_sections:
        words = section.head.words
        named = by_name.get(words[words.index("from") + 1]) if "from" in words[:-1] else None
        if "from" in words[:-1] and named is None:
            ledger.note(section.head.number, section.head.text, "the files have no such defaults", Effect.DIFFERS)
        if section.kind == "defaults":
            last = by_name[section.name] = (named or Settings()).with_lines(ledger, section.lines, is_defaults=True)
            last.inherited += (section.head.number,)
        defaults[section.head.number] = named or last
    return defaults
