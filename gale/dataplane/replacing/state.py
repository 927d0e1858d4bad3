"""Tracks which changes the loaded programs have not applied yet, and which phase their replacement is in.

The data plane manager holds one ReplacementState, and changes it only through the methods here.

    IDLE ──> PREPARING ──> LOADING ──> SWAPPING
     ^           │            │           │
     └───────────┴────────────┴───────────┘  it has finished or failed

Programs that were never attached are replaced without SWAPPING, since nothing is forwarding yet. A change that
takes time without needing new programs uses the first phases too.
"""

from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto


class Phase(Enum):
    """The Phase says what a replacement of the programs is doing."""

    IDLE = auto()
    """No replacement is running."""
    PREPARING = auto()
    """A change waits for the compiler, for nodes or for its next portion. Other changes are still applied."""
    LOADING = auto()
    """The listeners must not change, because new programs have copied their numbers, or numbers are being freed."""
    SWAPPING = auto()
    """The new programs are being attached. The current ones lose their place, which must not be repaired."""


class Need(Enum):
    """A Need says what a change of the services lacks before it can be written to the maps."""

    NOTHING = auto()
    """The change has been written."""
    PROGRAMS = auto()
    PORTIONS = auto()
    """It is too large for one turn of the event loop."""
    NUMBERS = auto()
    """Retired listeners have to give up their numbers."""
    NODES = auto()
    """Nodes have to prepare for another mode of a listener that has clients."""


class Backlog(IntEnum):
    """The Backlog says what the programs have not caught up with. A greater value includes the smaller ones."""

    NONE = auto()
    MACHINE = auto()
    """The machine's addresses or interfaces, or the shared secret, may have changed."""
    SERVICES = auto()
    """A committed change of the services is not in effect yet."""


@dataclass(frozen=True, slots=True)
class ReplacementState:
    """A ReplacementState is everything that the data plane manager knows about its progress."""

    phase: Phase = Phase.IDLE
    backlog: Backlog = Backlog.NONE
    from_file_only: bool = True
    """The programs were loaded for the services in the configuration file, and the Raft log may have others."""

    def behind(self, backlog: Backlog) -> "ReplacementState":
        return replace(self, backlog=max(self.backlog, backlog))

    def caught_up(self) -> "ReplacementState":
        """Return the state once the current programs serve everything that is wanted."""
        return replace(self, backlog=Backlog.NONE, from_file_only=False)

    def confirmed(self) -> "ReplacementState":
        """Return the state once the programs are attached, or were loaded for the services in the Raft log."""
        return replace(self, from_file_only=False)

    def entering(self, phase: Phase) -> "ReplacementState":
        return replace(self, phase=phase)

    @property
    def is_replacing(self) -> bool:
        return self.phase is not Phase.IDLE

    @property
    def listeners_are_frozen(self) -> bool:
        return self.phase in (Phase.LOADING, Phase.SWAPPING)

    def is_loading(self, is_attached: bool) -> bool:
        """Return whether callers should wait for new programs.

        Once programs are forwarding, only a change of the services is worth waiting for.
        """
        if is_attached:
            return self.is_replacing and self.backlog is Backlog.SERVICES
        return self.is_replacing or (self.backlog is not Backlog.NONE and self.from_file_only)
