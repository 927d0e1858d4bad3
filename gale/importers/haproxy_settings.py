"""What the lines of a proxy of haproxy.cfg come to, with those of its `defaults`."""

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
    rules: CheckRules = field(default_factory=CheckRules)
    check_timeout: str = ""
    drains: bool = False
    balance: str = ""
    leastconn: int = 0  # its line
    sticks: bool = False  # by something of the client
    one_server: bool = False
    all_backups: bool = False
    disabled: bool = False
    default_backend: str = ""
    used_backend: str = ""
    server_options: Mapping[str, str] = field(default_factory=dict)
    access: tuple[Line, ...] = ()  # ACLs, and rules that accept or reject
    obstacle: Line | None = None  # the first line for which the proxy stays with HAProxy

    @property
    def affinity(self) -> bool:
        return self.sticks or self.balance.startswith(("source", "hash src", "rdp-cookie"))

    def with_lines(self, ledger: Ledger, lines: Sequence[Line]) -> "Settings":
        """These settings, changed by further lines."""
        changed = replace(self, rules=self.rules.with_lines(ledger, lines))
        if access := [
            each for each in lines if is_access_rule(each.words) or (each.words[0] == "acl" and each.words[2:])
        ]:
            changed.access += tuple(access)
        for line in lines:
            changed._apply(ledger, line)
        return changed

    def _apply(self, ledger: Ledger, line: Line) -> None:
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
    """Options of `server` or `default-server`, with their values. Those without a counterpart are named."""
    found, words = dict(inherited), deque(own)
    while words:
        option = words.popleft()
        if option in SERVER:
            found[option] = words.popleft() if option in SERVER_VALUES and words else ""
        effect, advice = SERVER.get(option, (Effect.DIFFERS, "gale has no such option"))
        if advice:
            ledger.note(line.number, option, advice, effect)
        if option == "enabled":
            found.pop("disabled", None)
        if option.startswith("no-"):
            found.pop(option.removeprefix("no-"), None)
    return found


def defaults_of(ledger: Ledger, found: Iterable[Section]) -> Mapping[int, Settings]:
    """First line of a section -> its `defaults`: those that it names, or the last before it."""
    last, by_name, held = Settings(), dict[str, Settings](), {}
    for section in found:
        words = section.head.words
        named = by_name.get(words[words.index("from") + 1]) if "from" in words[:-1] else None
        if "from" in words[:-1] and named is None:
            ledger.note(section.head.number, section.head.text, "this file has no such defaults", Effect.DIFFERS)
        if section.kind == "defaults":
            last = by_name[section.name] = (named or Settings()).with_lines(ledger, section.lines)
        held[section.head.number] = named or last
    return held
