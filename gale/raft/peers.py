"""Works out whose votes count and which peers to connect to, in a cluster whose log holds the list of load balancers.

gale/core/cluster/roster.py explains why the rosters that are in the log but not applied yet count too.
"""

from collections.abc import Callable

from gale.core.cluster.handshake import Hello
from gale.core.cluster.roster import Roster, successive
from gale.core.state.commands import Proposal, SetRoster
from gale.raft.append_entries import Entries

COMMAND = 0  # the library's first byte of an entry that carries a command
ROSTER_BYTES_MAX = 4_096  # A longer entry is no roster, and is not decoded here.


class LoggedRosters:
    """LoggedRosters finds the rosters among the entries that are not applied yet, and decodes each entry only once."""

    def __init__(self, decode: Callable[[bytes], Proposal]) -> None:
        self._decode = decode
        self._last_read: object = None  # the last entry that was read
        self._last_index = 0
        self._found: list[tuple[int, Roster]] = []  # each with the index of its entry

    def since(self, applied: Roster, applied_index: int, entries: Entries) -> list[Roster]:
        """Return the applied roster, followed by those that the rest of the log would put in force."""
        first, last = entries[0][1], entries[-1][1]
        if not (first <= self._last_index <= last and entries[self._last_index - first] is self._last_read):
            self._last_index, self._found = 0, []  # Entries were deleted or replaced.
        for index in range(max(self._last_index, applied_index, first - 1) + 1, last + 1):
            if roster := self._roster_in(entries[index - first][0]):
                self._found.append((index, roster))
        self._last_index, self._last_read = last, entries[-1]
        self._found = [(index, roster) for index, roster in self._found if index > applied_index]
        return successive(applied, (roster for _, roster in self._found))

    def _roster_in(self, entry: bytes) -> Roster | None:
        if entry[0] != COMMAND or len(entry) > ROSTER_BYTES_MAX:
            return None
        try:
            command = self._decode(entry[1:]).command
        except ValueError:
            return None  # Every replica skips this entry.
        return command.roster if isinstance(command, SetRoster) else None


class Contacts:
    """Contacts has the newest committed list of load balancers that this replica has applied or was told of.

    A replica that was down while another load balancer joined and became the leader learns of it only from the hellos
    of its peers. The list decides about connections, and never about votes. It starts as the list in lb.toml.
    """

    def __init__(self, me: str, configured: tuple[str, ...]) -> None:
        self._me = me
        self._configured = configured
        self.restart("")

    def restart(self, birth: str, version: int = 0, addresses: tuple[str, ...] = ()) -> None:
        """Forget the list, because the log with this name counts from now on. Its versions may be lower."""
        self.birth, self.version, self.addresses = birth, version, addresses or self._configured

    def take_hello(self, hello: Hello) -> None:
        if self._me in hello.members and hello.birth and self.birth in ("", hello.birth):
            self.birth = hello.birth
            self._take(hello.roster_version, hello.members)

    def peers(self, rosters: list[Roster], learner: bool) -> set[str]:
        """Return the load balancers to connect to. `rosters` is the result of `LoggedRosters.since`.

        A learner may be replaying rosters from long ago, so it ignores them and keeps the contacts of its lb.toml.
        """
        if learner:
            return {*self.addresses, *self._configured} - {self._me}
        self._take(rosters[0].version, rosters[0].addresses)
        newer = (address for roster in rosters if roster.version > self.version for address in roster.addresses)
        return {*self.addresses, *newer} - {self._me}

    def _take(self, version: int, addresses: tuple[str, ...]) -> None:
        if version > self.version:
            self.version, self.addresses = version, addresses
