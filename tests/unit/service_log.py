"""Provides a replicated log in memory, for tests of services and their members."""

from typing import Any

import gale
from gale.codec.commands import decode, encode
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core.apply import apply
from gale.core.config.config_change import FILE, OPERATOR, Change, change_of
from gale.core.config.shared_config import SharedConfig
from gale.core.health.member_health import checks_to_run, next_report
from gale.core.replication.log_limits import announced
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Announce, AuditInfo, Command, Configure, Passed, Report
from gale.core.state.listed_nodes import info_of
from gale.core.state.outcome import Outcome, Rejected
from tests.unit.states import A, B, C
from tests.unit.strategies import proposed

ONE, TWO = "10.1.0.1", "10.1.0.2"
WEB, MAIL = {"name": "web", "port": 80}, {"name": "mail", "port": 25}
NODES = [{"name": "one", "address": ONE}, {"name": "two", "address": TWO}]


def file_of(*services: dict[str, Any], **tables: object) -> SharedConfig:
    return change_of({"service": services, **tables}, FILE, True).shared


class Log:
    """A Log is a cluster of three load balancers that started with one file. Its commands pass through the codec."""

    def __init__(self, file: SharedConfig, enforces: bool = False, version: str = gale.__version__) -> None:
        self.state, self.file, self.index = ClusterState(), file, 0
        for address in (A, B, C):
            self.put(Announce(0, address, "", version, announced(file, (A, B, C)), enforces, address == A, (A, B, C)))
        for address in (A, B, C):
            self.put(Configure(0, Change.to(FILE, file), file=file.digest), address)
        self.admit()

    def put(self, command: Command, proposer: str = A) -> Outcome:
        self.index += 1
        self.state, outcome = apply(self.state, decode(encode(proposed(command, self.index, proposer))), self.index)
        return outcome

    def change(self, change: Change) -> str:
        """Propose a change, and return why it is refused, or an empty string."""
        outcome = self.put(Configure(0, change, audit=AuditInfo("anna", "a test")))
        return outcome.reason if isinstance(outcome, Rejected) else ""

    def set(self, *services: dict[str, Any], owner: str = OPERATOR, whole: bool = False, **tables: object) -> str:
        return self.change(change_of({"service": services, **tables}, owner, whole))

    def admit(self) -> None:
        for address in (A, B, C):
            self.put(Report(0, address, tuple(Passed(info_of(n, 3), 3) for n in self.state.shared.listed.values())))

    def report(self, node: str, words: str, result: str, by: tuple[str, ...] = (A, B)) -> None:
        checks = checks_to_run(self.state, self.file)[node].members
        seen = {(node, key): result for key, check in checks.items() if words in str(check)}
        assert seen
        for address in by:
            if report := next_report(self.state, address, seen, 0):
                self.put(report)

    def serving(self, service: str) -> list[str]:
        view = self.state.view()
        targets = [view.nodes[number] for number in view.owners(service)]
        return sorted(f"{target.address}:{target.port}".removesuffix(":0") for target in targets)

    def restored(self) -> ClusterState:
        reader = SnapshotReader()
        reader.feed(b"".join(encode_snapshot(self.state, (b"", 1, 1), (b"", 2, 1))))
        return reader.finish()[0]
