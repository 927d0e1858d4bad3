"""Tests whose votes decide on nodes and members, and that older versions still get the results that they compute."""

import pytest

import gale
from gale.core.apply import apply
from gale.core.config.shared_config import FloatingAddress, Service, SharedConfig
from gale.core.health.member_health import _majority
from gale.core.state import commands as c
from gale.core.state.cluster_state import DOWN, DRAIN, UP, ClusterState, NodeInfo, Phase, Votes
from gale.core.state.state_builder import StateBuilder

HOLDER, STANDBY, THIRD = ALL = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
ADDRESS = "203.0.113.10"
SHARED = SharedConfig(services=(Service("web", 80, 80, (ADDRESS,)),), floating=(FloatingAddress((ADDRESS,)),))
PASSED, MISSED = c.Passed(NodeInfo("web-1", "10.4.0.1", reports_to=3), 3), c.Missed("web-1")


class Log:
    """A Log has load balancers of these versions, all of which pass one node. None stands for one that never ran."""

    def __init__(self, *versions):
        self.state, self._index = ClusterState(), 0
        running = {address: version for address, version in zip(ALL, versions, strict=False) if version}
        for address, version in running.items():
            self.put(c.Announce(0, address, "", version, SHARED, False, address == HOLDER, ALL[: len(versions)]))
        self.move(HOLDER)
        for address in running:
            self.vote(address, PASSED)

    def put(self, command):
        self._index += 1
        self.state, _ = apply(self.state, c.Proposal(c.ProposalId(HOLDER, 1, self._index), command), self._index)
        return "web-1" in self.state.nodes and self.state.nodes["web-1"].phase is Phase.ROUTING

    def move(self, to):
        return self.put(c.Assign(0, ADDRESS, self.state.floating[ADDRESS].index, to, 0, True, ""))

    def vote(self, voter, *observations, doubt=""):
        """Return whether the node is in use afterwards."""
        return self.put(c.Report(0, voter, observations, doubt))


def test_the_holder_decides_a_tie_and_a_move_decides_it_anew():
    log = Log(gale.__version__, gale.__version__)
    assert log.vote(STANDBY, MISSED)
    assert not log.move(STANDBY)
    assert log.move(HOLDER)
    assert not log.vote(HOLDER, MISSED)
    assert log.vote(HOLDER, PASSED)


@pytest.mark.parametrize(
    "versions", [(gale.__version__, "0.6.0"), ("0.6.0", gale.__version__), (gale.__version__, gale.__version__, None)]
)
def test_a_tie_removes_the_node_while_an_older_version_may_apply_the_entry(versions):
    log = Log(*versions)
    assert not log.vote(STANDBY, MISSED, doubt=c.REACHES_NO_SERVER)
    assert not log.state.load_balancers[STANDBY].doubt


def test_load_balancers_that_reach_no_server_count_only_if_no_other_is_left():
    log = Log(gale.__version__, gale.__version__, gale.__version__)
    assert [log.vote(voter, MISSED, doubt=c.REACHES_NO_SERVER) for voter in ALL] == [True, True, False]
    assert log.vote(THIRD, PASSED, doubt=c.REACHES_NO_SERVER)


def test_the_outdated_vote_of_a_holder_that_cannot_probe_keeps_no_node():
    log = Log(gale.__version__, gale.__version__)
    assert log.vote(STANDBY, MISSED)
    assert not log.vote(HOLDER, doubt=c.CANNOT_PROBE)


@pytest.mark.parametrize(
    ("by", "released", "now"),
    [
        ({STANDBY: DOWN}, DOWN, ""),
        ({HOLDER: UP, STANDBY: DOWN}, DOWN, UP),
        ({HOLDER: UP, STANDBY: DRAIN}, DRAIN, UP),
        ({HOLDER: DOWN, STANDBY: UP}, DOWN, DOWN),
        ({HOLDER: DRAIN, STANDBY: DOWN}, DOWN, DRAIN),
        ({HOLDER: UP}, "", UP),
        ({STANDBY: UP}, "", ""),
    ],
)
def test_the_holder_decides_a_tie_on_a_member(by, released, now):
    drafts = [StateBuilder(Log(gale.__version__, version).state, 0) for version in ("0.6.0", gale.__version__)]
    assert [_majority(draft, Votes(by), ["web"]) for draft in drafts] == [released, now]
