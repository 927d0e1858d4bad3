"""Reads the VRRP part of keepalived.conf: the addresses, what their instances track, and the scripts that they run."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address

from gale.importers.addresses import is_ip, milliseconds, number
from gale.importers.keepalived_blocks import Block
from gale.importers.keepalived_words import command_and_user
from gale.importers.model import Effect, Notifier, Tracker, VrrpAddress

_OWNER = 255  # An instance with this priority owns its addresses.
_DEFINED_BY = {"track_script": "vrrp_script", "track_process": "vrrp_track_process"}
_UNREADABLE = "keepalived cannot read this command either: look at its quotes"


class VrrpReader:
    """A VrrpReader reads the instances and sync groups among the top-level blocks of a file."""

    def __init__(self, top: Sequence[Block]) -> None:
        self.vips: list[VrrpAddress] = []
        self.trackers: list[Tracker] = []
        self.notifiers: list[Notifier] = []
        self._definitions = {(block.keyword, _name(block)): block for block in reversed(top)}
        self._defined: dict[tuple[str, str], Tracker | None] = {}
        groups = [block for block in top if block.keyword == "vrrp_sync_group"]
        group_of = {name: group for group in groups for name in _members(group)}
        of_group: dict[str, list[VrrpAddress]] = {}
        for instance in (block for block in top if block.keyword == "vrrp_instance"):
            group = group_of.get(_name(instance))
            vips = tuple(_vips(instance, group or instance))
            self.vips += vips
            priority = number(_value(instance, "priority"), 100)
            self._track(instance, vips, priority != _OWNER and (group is None or _has_weights(group)))
            self.notifiers += _notifiers(instance, vips, "INSTANCE", priority)
            if group:
                of_group.setdefault(_name(group), []).extend(vips)
        for group in groups:
            group.keep()
            vips = tuple(of_group.get(_name(group), ()))
            self._track(group, vips, _has_weights(group))
            self.notifiers += _notifiers(group, vips, "GROUP", 0)

    def _track(self, owner: Block, vips: tuple[VrrpAddress, ...], has_weights: bool) -> None:
        """Add the scripts and processes that an instance or a group tracks."""
        for tracked in owner.all(*_DEFINED_BY):
            tracked.keep()
            for entry in tracked.inner:
                key = (_DEFINED_BY[tracked.keyword], entry.keyword)
                if key not in self._definitions:
                    entry.note(f"there is no {key[0]} of this name, so keepalived ignores it too", Effect.DIFFERS)
                    continue
                entry.keep()
                if key not in self._defined:
                    self._defined[key] = _tracker(self._definitions[key])
                if not (tracker := self._defined[key]):
                    continue
                if entry.words[1:2] == ("weight",):
                    tracker = _weighted(tracker, entry.words[2:])
                if tracker.weight and not has_weights:
                    advice = "keepalived ignores a test with a weight in a sync group and at priority 255"
                    entry.ledger.note(entry.line, entry.text, f"{advice}: delete the weight to import it", Effect.LOST)
                else:
                    self.trackers.append(replace(tracker, vips=vips))


def _name(block: Block) -> str:
    return "".join(block.words[1:2])


def _value(block: Block, keyword: str) -> str:
    """Return the first argument of a line, and leave the line for a note."""
    return next(map(_name, reversed(block.all(keyword))), "")


def _members(group: Block) -> Iterator[str]:
    for members in group.all("group"):
        for block in members.everything():
            block.keep()
        yield from (name for entry in members.inner for name in entry.words)


def _has_weights(group: Block) -> bool:
    keywords = ("sync_group_tracking_weight", "global_tracking")
    group.take(*keywords)
    return bool(group.all(*keywords))


def _vips(instance: Block, unit: Block) -> Iterator[VrrpAddress]:
    """Yield the addresses of an instance. `unit` is its sync group, or else the instance itself."""
    interface = instance.word("interface")
    instance.keep()
    # keepalived ignores `nopreempt` in an instance that starts as the master.
    preempts = not instance.all("nopreempt") or _value(instance, "state") == "MASTER"
    for tracked in instance.all("track_interface"):
        if all(entry.keyword == interface for entry in tracked.inner):
            tracked.note("gale watches its public interface by itself", Effect.NOTHING)
    for address_list in instance.all("virtual_ipaddress", "virtual_ipaddress_excluded"):
        address_list.keep()
        for entry in address_list.inner:
            address = entry.keyword.partition("/")[0]
            words = entry.words
            if is_ip(address):
                entry.keep()
                own = words[words.index("dev") + 1] if "dev" in words[:-1] else interface
                routes = bool(instance.all("virtual_routes", "virtual_rules"))
                group = f"{unit.keyword} {_name(unit)}"
                yield VrrpAddress(entry.ledger.file, entry.line, str(ip_address(address)), own, group, preempts, routes)
            else:
                entry.note("it is not an IP address", Effect.LOST)


def _tracker(block: Block) -> Tracker | None:
    """Convert a `vrrp_script` or a `vrrp_track_process`, or note why that is not possible."""
    if block.keyword == "vrrp_script":
        lines = block.all("script")
        words = _command(lines[-1]) if lines else ()
        if not words:
            block.note(_UNREADABLE, Effect.LOST)
            return None
        block.take("script")
        interval_ms = milliseconds(block.word("interval"), 1_000) or 1_000
        timeout_ms = milliseconds(block.word("timeout"), 1_000) or interval_ms
        rise, fall = (number(block.word(keyword), 1) or 1 for keyword in ("rise", "fall"))
    else:
        process = block.take("process")
        if len(process) != 1 or block.word("quorum") not in ("", "1") or block.all("quorum_max", "full_command"):
            block.note("gale cannot count processes or read their arguments: write [local_check] yourself", Effect.LOST)
            return None
        words = ("pgrep", "-x", *process)
        interval_ms = timeout_ms = 1_000
        delay = block.word("delay")
        rise, fall = (
            1 + milliseconds(block.word(keyword) or delay, 1_000) // interval_ms
            for keyword in ("fork_delay", "terminate_delay")
        )
    block.keep()
    name = f"{block.keyword} {_name(block)}"
    tracker = Tracker(block.ledger.file, block.line, name, words, interval_ms, timeout_ms, rise, fall)
    return _weighted(tracker, block.take("weight"))


def _weighted(tracker: Tracker, words: Sequence[str]) -> Tracker:
    """Apply the words after `weight`, such as "-20 reverse"."""
    weight, direction = (*words, "", "")[:2]
    reverse = {"reverse": True, "noreverse": False}.get(direction, tracker.reverse)
    return replace(tracker, weight=number(weight.lstrip("+-"), tracker.weight), reverse=reverse)


def _notifiers(owner: Block, vips: tuple[VrrpAddress, ...], kind: str, priority: int) -> Iterator[Notifier]:
    """Yield the scripts that an instance or a group runs when its state changes. The first of each keyword counts."""
    for keyword in ("notify_master", "notify_backup", "notify_fault", "notify_stop", "notify"):
        for position, line in enumerate(owner.all(keyword)):
            line.keep()
            if position:
                line.ledger.note(line.line, keyword, "keepalived ignores it too: the first one counts", Effect.DIFFERS)
            elif not (words := _command(line)):
                line.ledger.note(line.line, keyword, _UNREADABLE, Effect.LOST)
            elif keyword == "notify":
                for state in ("MASTER", "BACKUP"):
                    appended = (*words, kind, _name(owner), state, str(priority))
                    yield Notifier(line.ledger.file, line.line, keyword, appended, state, vips)
            else:
                yield Notifier(line.ledger.file, line.line, keyword, words, keyword.partition("_")[2].upper(), vips)


def _command(line: Block) -> tuple[str, ...]:
    words, rest = command_and_user(line.raw)
    if words and rest:
        advice = "keepalived passes only the words inside the command's quotes as arguments, and so does gale"
        line.ledger.note(line.line, line.keyword, advice, Effect.DIFFERS)
    return words if words and words[0] else ()
