"""Compares requirements with the machine, and applies and reverts changes until the two agree.

reconcile([Sysctl("net/ipv4/conf/all/arp_ignore", 1), LoopbackAddress("192.0.2.1")], HostState(undo_log))
reconcile([], HostState(undo_log))  # leaves the machine as it was found

`execute` is the only code that applies and reverts recorded changes. gale-node calls it with a plan of its own.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Protocol

import structlog

from gale.errors import GaleError, HostError
from gale.linux.host.plan import Change, HostChange, Key, Plan, Reverted, UndoLog, plan_changes
from gale.linux.netlink import dumps
from gale.linux.netlink.local_routes import without_local_route

log = structlog.get_logger()


class HostState:
    """A HostState is the machine and its undo log as one comparison sees them. Each part is read once, on first use."""

    def __init__(self, undo_log: UndoLog) -> None:
        self.undo_log = undo_log

    @cached_property
    def recorded(self) -> Mapping[Key, HostChange]:
        return {change.key: change for change in self.undo_log.read()}

    @cached_property
    def interfaces(self) -> Mapping[str, dumps.Interface]:
        return {interface.name: interface for interface in dumps.interfaces().values()}

    @cached_property
    def addresses(self) -> list[dumps.Address]:
        return dumps.addresses()

    @cached_property
    def unrouted(self) -> frozenset[str]:
        """Return the addresses on the loopback interface that have lost their local route."""
        return without_local_route(self.interfaces["lo"], self.addresses)

    @cached_property
    def qdiscs(self) -> set[tuple[int, str]]:
        return dumps.qdiscs()


class KernelChange(HostChange, frozen=True):
    """A KernelChange is a change that holds all the information to apply itself."""

    @abstractmethod
    def apply(self) -> None:
        """Make the change. Raises GaleError."""


class Requirement(Protocol):
    """A Requirement is something that a feature needs from the machine. Simple changes are their own requirements."""

    @property
    def key(self) -> Key:
        """Return the key of the change that would meet this requirement."""

    def missing(self, host: HostState) -> KernelChange | None:
        """Return the change to make, or None if the requirement is met or concerns an interface that is gone."""


@dataclass(frozen=True, slots=True)
class BestEffort:
    """BestEffort wraps a requirement that gale can do without. A failure goes to `on_error` instead of being raised."""

    requirement: Requirement
    on_error: Callable[[GaleError], None]

    @property
    def key(self) -> Key:
        return self.requirement.key

    def missing(self, host: HostState) -> KernelChange | None:
        return self.requirement.missing(host)


def reconcile(
    required: Iterable[Requirement], host: HostState, keep: Callable[[HostChange], bool] = lambda change: False
) -> list[KernelChange]:
    """Make the machine meet the requirements, and return the changes that this took.

    Recorded changes that are not required are reverted, except for those that `keep` accepts. One that cannot be
    reverted is logged and stays recorded. The first required change that cannot be applied raises GaleError, so the
    changes that depend on it are not made.
    """
    requirements = {requirement.key: requirement for requirement in required}
    missing = [change for requirement in requirements.values() if (change := requirement.missing(host))]
    kept = {key for key, change in host.recorded.items() if keep(change)}
    plan = plan_changes(missing, host.recorded.values(), needed=kept | requirements.keys())

    def on_error(change: KernelChange, error: GaleError) -> None:
        requirement = requirements[change.key]
        if requirement.missing(HostState(host.undo_log)) is None:  # Its interface has disappeared in the meantime.
            return
        if not isinstance(requirement, BestEffort):
            raise error
        requirement.on_error(error)

    return execute(plan, host, lambda change: change.apply(), on_error)


def apply_missing(required: Iterable[Requirement], host: HostState) -> list[KernelChange]:
    """Work like `reconcile`, but revert nothing."""
    return reconcile(required, host, keep=lambda change: True)


def execute(
    plan: Plan[Change],
    host: HostState,
    apply: Callable[[Change], None],
    on_error: Callable[[Change, GaleError], None],
    revert: Callable[[HostChange], Reverted] = lambda change: change.revert(),
) -> list[Change]:
    """Carry out a plan with `revert` and `apply`, keep the undo log up to date, and return the changes that were made.

    A change whose reversal raises HostError is logged and stays recorded. One that cannot be applied is passed to
    `on_error`, which raises if the remaining changes must not be made.
    """
    for unneeded in plan.revert:
        try:
            if revert(unneeded) is not Reverted.STILL_IN_USE:
                host.undo_log.forget(unneeded)
        except HostError as error:
            log.warning("cannot be undone", what=" ".join(unneeded.key), reason=str(error))
    made = []
    for change in plan.apply:
        try:
            apply_recorded(change, host.recorded.get(change.key), host.undo_log, partial(apply, change))
        except GaleError as error:
            on_error(change, error)
        else:
            made.append(change)
    return made


def apply_recorded(
    change: HostChange, previous: HostChange | None, undo_log: UndoLog, apply: Callable[[], None]
) -> None:
    """Record a change, and then call `apply` to make it. `previous` is the current record of its key, if there is one.

    If `apply` raises GaleError, a record that is new is removed again.
    """
    provisional = change.provisional(previous)
    if provisional != previous:
        undo_log.record(provisional)
    try:
        apply()
    except GaleError:
        if previous is None:
            undo_log.forget(provisional)
        raise
    if change != provisional:
        undo_log.record(change)
