"""Turns keepalived's notify scripts into the key `public_interface.address_command`."""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence

from gale.core.config.service import FloatingAddress
from gale.core.floating.address_calls import TIMEOUT_S
from gale.importers import scripts
from gale.importers.machine import Machine
from gale.importers.model import Effect, Notifier, PlanNotes, VrrpAddress
from gale.importers.scripts import Words
from gale.importers.written_files import note_written_files

_LOSSES = ("BACKUP", "FAULT", "STOP")  # gale has one event for all of these. The first one with a script is used.


def address_command(
    notifiers: Sequence[Notifier], moved: Mapping[VrrpAddress, FloatingAddress], machine: Machine, notes: PlanNotes
) -> dict[str, Words]:
    """Return the commands for the events "gained" and "lost", as far as there are any. Every script gets a note."""
    by_owner: dict[tuple[VrrpAddress, ...], list[Notifier]] = {}
    for notifier in notifiers:
        by_owner.setdefault(tuple(vip for vip in notifier.vips if vip in moved), []).append(notifier)
    for notifier in by_owner.pop((), ()):
        notes.about(notifier, "gale moves no address that it belongs to: it stays with keepalived", Effect.DIFFERS)
    events: dict[str, dict[str, list[Words]]] = {"gained": {}, "lost": {}}
    for vips, own in by_owner.items():
        for notifier in _converted(own, notes):
            for advice in _differences(notifier, machine):
                notes.about(notifier, advice, Effect.DIFFERS)
            note_written_files(notifier, machine, notes)
            commands = events["gained" if notifier.state == "MASTER" else "lost"]
            commands.setdefault(moved[vips[0]].name, []).append(scripts.runnable(notifier.words, machine))
    return {event: _one_command(commands, len({*moved.values()}) > 1) for event, commands in events.items() if commands}


def _converted(notifiers: Sequence[Notifier], notes: PlanNotes) -> Iterator[Notifier]:
    """Yield the scripts that gale runs. Of those for losing the address, each instance or group keeps one."""
    specific = [notifier for notifier in notifiers if notifier.name != "notify" and notifier.state in _LOSSES]
    state = min((notifier.state for notifier in specific), key=_LOSSES.index, default="")
    chosen = [notifier for notifier in specific if notifier.state == state]
    for notifier in notifiers:
        if notifier in chosen or notifier not in specific:
            yield notifier
        elif any(notifier.words == other.words for other in chosen):
            notes.about(notifier, f"it is the same command as {chosen[0].name}", Effect.NOTHING)
        else:
            advice = f"gale has one event for losing an address, whatever the cause, and runs {chosen[0].name} for it"
            notes.about(notifier, advice, Effect.LOST)


def _differences(notifier: Notifier, machine: Machine) -> Iterator[str]:
    words = notifier.words
    yield scripts.SANDBOX
    yield (
        f"gale runs it once for each change and after each start, and ends it after {TIMEOUT_S:g} s: if it calls a"
        " provider's API, delete repeat = false, so that gale tries until it succeeds"
    )
    if notifier.name == "notify":
        yield "it gets only the states MASTER and BACKUP, never FAULT or STOP, and always the configured priority"
    elif notifier.state in _LOSSES[1:]:
        yield "gale runs it whenever this machine loses the address, whatever the cause, and when a standby starts"
    if scripts.has_shell_syntax(words):
        yield f"{scripts.NO_SHELL}; gale uses no shell"
    if obstacle := scripts.obstacle(words, machine):
        yield f"it will fail: {obstacle} (docs/PAIR.md#importing-keepaliveds-scripts)"
        return
    if tool := scripts.process_lookup(words, machine):
        yield f"it uses {tool}, which finds no other user's process under gale-lb.service"
    yield from scripts.warnings(words, machine)


def _one_command(by_address: Mapping[str, Sequence[Words]], tests_address: bool) -> Words:
    """Return a command that runs the scripts of the address that has moved. A shell is used only if it must be."""
    first = next(iter(by_address.values()))
    if not tests_address:
        return first[0] if len(first) == 1 else scripts.in_shell(_all_of(first))
    cases = (f"{shlex.quote(address)}) {_all_of(commands)} ;;" for address, commands in by_address.items())
    return scripts.in_shell(f"case $GALE_FLOATING_ADDRESS in {' '.join(cases)} esac")


def _all_of(commands: Collection[Words]) -> str:
    """Return shell code that runs all commands, and fails if one of them does."""
    if len(commands) == 1:
        return shlex.join(*commands)
    return f"code=0; {''.join(f'{shlex.join(words)} || code=$?; ' for words in commands)}exit $code"
