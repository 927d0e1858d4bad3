"""Defines changes to the host and their undo log, and decides which changes to apply and which to revert."""

from abc import abstractmethod
from collections.abc import Container, Iterable
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import ClassVar, Generic, Protocol, Self, TypeVar

import msgspec

Key = tuple[str, ...]
"""A Key names the thing that is changed, such as ("address", "192.0.2.1"). It begins with the kind of change."""


class Stage(IntEnum):
    """The Stage of a change says when it is applied. Changes are reverted in the opposite order."""

    SETTINGS = auto()
    QDISCS = auto()
    PROGRAMS = auto()
    ADDRESSES = auto()
    """Addresses come last, because the kernel would answer ARP requests for them until the settings are in place."""


class Reverted(Enum):
    """Reverted is the outcome of an attempt to undo a change."""

    DONE = auto()
    NOTHING_TO_DO = auto()
    """The change was no longer in effect, for example because an operator has replaced it."""
    STILL_IN_USE = auto()
    """Something else depends on the change. It stays recorded, so a later attempt can undo it."""


class HostChange(msgspec.Struct, frozen=True):
    """A HostChange is one change to the machine, with everything that is needed to undo it."""

    STAGE: ClassVar[Stage] = Stage.SETTINGS

    @property
    @abstractmethod
    def key(self) -> Key:
        """Return the name of the thing that is changed. An undo log holds at most one change for each key."""

    @abstractmethod
    def revert(self) -> Reverted:
        """Undo the change, even if it was only partly made. Raises GaleError."""

    def provisional(self, previous: Self | None) -> Self:
        """Return the record to keep while this change is being made. `previous` is the current record of its key.

        It must be enough to undo both, because the process may be killed at any moment.
        """
        return self if previous is None else previous


class UndoLog(Protocol):
    """An UndoLog remembers the changes that gale has made to the machine."""

    def read(self) -> Iterable[HostChange]:
        """Return all recorded changes."""

    def record(self, change: HostChange) -> None:
        """Remember a change, in place of any other with the same key."""

    def forget(self, change: HostChange) -> None:
        """Remove the record of a change."""


class MemoryUndoLog:
    """A MemoryUndoLog remembers changes that the process reverts itself before it exits."""

    def __init__(self, changes: Iterable[HostChange] = ()) -> None:
        self._changes = {change.key: change for change in changes}

    def read(self) -> tuple[HostChange, ...]:
        return tuple(self._changes.values())

    def record(self, change: HostChange) -> None:
        self._changes[change.key] = change

    def forget(self, change: HostChange) -> None:
        self._changes.pop(change.key, None)


Change = TypeVar("Change", bound=HostChange)


@dataclass(frozen=True, slots=True)
class Plan(Generic[Change]):
    """A Plan lists the steps that bring the machine in line with the requirements."""

    revert: tuple[HostChange, ...] = ()
    """These changes are no longer needed. They are reverted first, in this order."""
    apply: tuple[Change, ...] = ()
    """These changes are missing. They are applied afterwards, in this order."""
    repairs: frozenset[Key] = frozenset()
    """These keys belong to changes in `apply` that gale has made before, and that someone else has undone."""


def plan_changes(missing: Iterable[Change], recorded: Iterable[HostChange], needed: Container[Key]) -> Plan[Change]:
    """Return the plan that applies the `missing` changes, and reverts the `recorded` ones that are not `needed`."""
    records = {change.key: change for change in recorded}
    to_apply = tuple(sorted(missing, key=lambda change: change.STAGE))
    return Plan(
        revert=in_revert_order(change for key, change in records.items() if key not in needed),
        apply=to_apply,
        repairs=frozenset(change.key for change in to_apply if records.get(change.key) == change),
    )


def in_revert_order(changes: Iterable[HostChange]) -> tuple[HostChange, ...]:
    """Sort changes so that none is reverted before those that depend on it."""
    return tuple(sorted(changes, key=lambda change: -change.STAGE))
