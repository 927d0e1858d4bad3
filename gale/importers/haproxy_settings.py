"""Works out the effective settings of a proxy in haproxy.cfg, including those that it inherits from `defaults`."""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gale.importers.haproxy_access import is_access_rule
from gale.importers.haproxy_advice import CONSTANTS, SERVER, SERVER_VALUES, needs_haproxy
from gale.importers.haproxy_checks import CheckRules
from gale.importers.haproxy_lines import Line, Section
from gale.importers.model import Effect, Ledger


@dataclass(slots=True)
class Settings:
    """Settings holds the values of a frontend, backend or `defaults` section that matter for the import."""

    rules: CheckRules = field(default_factory=CheckRules)
    check_timeout: str = ""
    drains: bool = False
    balance: str = ""
    leastconn: int = 0  # This is the line number of `balance leastconn`, or 0.
    sticks: bool = False  # This is set if clients stick to a server by a cookie or a stick table.
    one_server: bool = False
    all_backups: bool = False
    disabled: bool = False
    default_backend: str = ""
    used_backend: str = ""
    server_options: Mapping[str, str] = field(default_factory=dict)
    access: tuple[Line, ...] = ()  # These are the ACLs, and the rules that accept or reject.
    obstacle: Line | None = None  # This is the first line that keeps the proxy from being imported.

    @property
    def affinity(self) -> bool:
        return self.sticks or self.balance.startswith(("source", "hash src", "rdp-cookie"))

    def with_lines(self, ledger: Ledger, lines: Sequence[Line]) -> "Settings":
        """Return a copy of these settings, with a section's lines applied."""
        changed = replace(self, rules=self.rules.with_lines(ledger, lines))
        changed.access += tuple(
            line for line in lines if is_access_rule(line.words) or (line.words[0] == "acl" and line.words[2:])
        )
        for line in lines:
            changed._apply(ledger, line)
        return changed

    def _apply(self, ledger: Ledger, line: Line) -> None:
        """Update the settings from one line. Lines that set none of them are ignored."""
        match line.words:
            case ("disabled" | "enabled" as word,):
                self.disabled = word == "disabled"
            case ("default_backend", name, *_):
                self.default_backend = name
            case ("use_backend", name) if "%[" not in name:
                self.used_backend = self.used_backend or name
            case ("default-server", *options):
                self.server_options = server_options(ledger, line, options, self.server_options)
            case ("balance", *algorithm):
                self.balance = " ".join(algorithm)
                self.leastconn = line.number if self.balance == "leastconn" else 0
            case ("stick", _, sample, *_) if sample.partition("(")[0] in CONSTANTS:
                self.one_server = True
            case ("cookie" | "appsession" | "stick", *_):
                self.sticks = True
            case ("option", "allbackups") | ("no", "option", "allbackups"):
                self.all_backups = line.words[0] != "no"
            case ("timeout", "check", time):
                self.check_timeout = time
            case ("http-check", "disable-on-404"):
                self.drains = True
            case words if needs_haproxy(words):
                self.obstacle = self.obstacle or line


def server_options(ledger: Ledger, line: Line, own: Iterable[str], inherited: Mapping[str, str]) -> dict[str, str]:
    """Merge the options of a `server` or `default-server` line into the inherited ones. Note the unsupported ones."""
    options = dict(inherited)
    words = deque(own)
    while words:
        option = words.popleft()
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
            ledger.note(section.head.number, section.head.text, "this file has no such defaults", Effect.DIFFERS)
        if section.kind == "defaults":
            last = by_name[section.name] = (named or Settings()).with_lines(ledger, section.lines)
        defaults[section.head.number] = named or last
    return defaults
