"""Tests who may use a name, and how the records of that change."""

from dataclasses import replace

import pytest

import gale
from gale.codec.backup import pack_backup, unpack_backup
from gale.codec.commands import encode
from gale.codec.snapshot import SnapshotReader, encode_snapshot
from gale.core.admin import admissions as rules
from gale.core.admin.admissions import Caller, Channel
from gale.core.admin.join_tokens import spent
from gale.core.apply import apply
from gale.core.backup import Origin
from gale.core.cluster.roster import VOTER, Roster, RosterEntry
from gale.core.config.config_change import FILE, Change
from gale.core.config.service import Member
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.log_limits import too_long
from gale.core.state import commands as c
from gale.core.state.cluster_state import Admission, ClusterState, NodeInfo
from gale.core.state.outcome import Applied
from gale.core.steps import at_once

LB, HOME, AWAY = "10.0.0.2:9090", "10.0.0.11", "10.0.0.99"
OWN, OTHER = "a" * 64, "b" * 64
SHARED = SharedConfig(
    HealthPolicy(1, 1_000), (Service("web", 80, 80), Service("pay", 81, 81, nodes=(Member("pay-1"),)))
)


class Cluster:
    """A Cluster is the log of one load balancer, which has the authority's key."""

    def __init__(self) -> None:
        self.state, self._sequence = ClusterState(), 0
        self.announce(gale.__version__)
        self.commit(c.Configure(0, Change.to(FILE, SHARED), file="digest"))

    def commit(self, command: c.Command) -> None:
        self._sequence += 1
        proposal = c.Proposal(c.ProposalId(LB, 1, self._sequence), command)
        assert not too_long(1 + len(encode(proposal)))
        self.state, outcome = apply(self.state, proposal, self._sequence, unpack=unpack_backup)
        assert isinstance(outcome, Applied), outcome

    def announce(self, version: str) -> None:
        self.commit(c.Announce(0, LB, "", version, SHARED, enforces=False, leads=True, members=(LB,)))

    def store(self, *records: Admission) -> None:
        for batch in rules.in_batches(rules.changed_records(self.state, records)):
            self.commit(c.SetAdmissions(0, batch))

    def use(self, caller: Caller, owner_reports: bool = False) -> str:
        """Do what a load balancer does for a caller, and return its refusal. An accepted agent runs and stops."""
        if not (reason := rules.why_refused(self.state, caller, True, owner_reports)):
            if caller.role == "node":
                self.run(caller.name, caller.address)
            self.store(*filter(None, [rules.after_use(self.state, caller)]))
        return reason

    def run(self, name: str, address: str) -> None:
        self.commit(c.Report(0, LB, (c.Passed(NodeInfo(name, address), 1), c.Goodbye(name))))

    def agent(self, key: str, address: str, channel: Channel = Channel.PRIVATE, name: str = "web-1") -> str:
        return self.use(Caller("node", name, key, address, channel))

    def hand_over(self, role: str, name: str, address: str = "") -> None:
        self.store(rules.handed_over(rules.admission_of(self.state, role, name), address))


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("channel", Channel)
def test_a_new_name_needs_a_trusted_channel_or_the_configuration(cluster: Cluster, channel: Channel) -> None:
    is_refused = channel in (Channel.ELSEWHERE, Channel.LOCAL_USER)
    assert ("gale-ctl node admit web-1" in cluster.agent(OWN, HOME, channel)) == is_refused
    assert not cluster.agent(OWN, AWAY, channel, "pay-1")


def test_a_name_follows_its_first_key_and_tolerates_others_only_at_its_address(cluster: Cluster) -> None:
    assert not cluster.agent(OWN, HOME)
    for key in (OTHER, ""):
        assert f"belongs to another machine, last at {HOME}" in cluster.agent(key, AWAY)
        assert cluster.use(Caller("node", "web-1", key, HOME, Channel.PRIVATE), owner_reports=True)
        assert cluster.agent(key, HOME, Channel.LOCAL_USER)
        assert not cluster.agent(key, HOME)
        assert cluster.agent(key, AWAY)
    assert not cluster.agent(OWN, AWAY, Channel.ELSEWHERE)
    assert cluster.agent(OTHER, HOME)


@pytest.mark.parametrize("channel", [Channel.ELSEWHERE, Channel.CERTIFICATE])
def test_a_node_from_before_the_upgrade_is_bound_at_its_address(cluster: Cluster, channel: Channel) -> None:
    cluster.run("web-1", HOME)
    cluster.state = replace(cluster.state, revoked=frozenset({"a removed load balancer"}))
    assert cluster.agent(OTHER, AWAY, channel)
    assert not cluster.agent(OWN, HOME, channel)
    assert not cluster.agent(OWN, AWAY, channel)


@pytest.mark.parametrize(
    ("key", "channel"), [(OWN, Channel.PRIVATE), ("", Channel.PRIVATE), (OWN, Channel.CERTIFICATE)]
)
def test_a_removed_node_stays_out_until_it_is_admitted(cluster: Cluster, key: str, channel: Channel) -> None:
    assert not cluster.agent(key, HOME, channel)
    cluster.commit(c.Ban(0, "web-1"))
    cluster.commit(c.RemoveNode(0, "web-1"))
    for address in (HOME, AWAY):
        assert "was removed" in cluster.agent(key, address, channel)
        assert cluster.agent(OTHER, address, channel)
    cluster.hand_over("node", "web-1", rules.ANYWHERE)
    assert not cluster.agent(key, AWAY, channel)
    assert cluster.agent(OTHER, HOME, channel)


def test_a_name_that_is_handed_over_is_lost_to_its_former_machine(cluster: Cluster) -> None:
    assert not cluster.agent(OWN, HOME)
    cluster.hand_over("node", "web-1", AWAY)
    assert cluster.agent(OWN, HOME)
    assert not cluster.agent(OTHER, AWAY, Channel.ELSEWHERE)
    assert cluster.agent(OWN, AWAY)


def test_a_token_gets_no_certificate_for_another_machines_name(cluster: Cluster) -> None:
    assert not cluster.agent(OWN, HOME, Channel.CERTIFICATE)
    assert "belongs to another machine" in rules.why_not_certified(cluster.state, "web-1", OTHER, AWAY)
    assert not rules.why_not_certified(cluster.state, "web-1", OTHER, HOME)
    assert not rules.why_not_certified(cluster.state, "web-1", OWN, AWAY)
    cluster.commit(c.RemoveNode(0, "web-1"))
    assert "was removed" in rules.why_not_certified(cluster.state, "web-1", OWN, HOME)
    assert not rules.why_not_certified(cluster.state, "web-1", OTHER, AWAY)


def test_a_token_admits_one_load_balancer_which_may_repeat_its_join(cluster: Cluster) -> None:
    new = "10.0.0.3:9090"
    cluster.store(spent(cluster.state, "0123abcd", new, OWN))
    joining = replace(cluster.state, roster=Roster(2, (RosterEntry(new, OWN),)))
    assert spent(joining, "0123abcd", new, OTHER).keys == (OWN, OTHER)
    joined = replace(joining, roster=joining.roster.with_role(new, VOTER))
    assert spent(joined, "0123abcd", new, OWN).keys == (OWN,)
    for state, address in ((joining, "10.0.0.4:9090"), (joined, new), (cluster.state, new)):
        with pytest.raises(ValueError, match="has admitted a load balancer already"):
            spent(state, "0123abcd", address, OTHER)


@pytest.mark.parametrize("has_authority", [True, False])
def test_a_load_balancer_that_leaves_a_written_list_is_revoked(cluster: Cluster, has_authority: bool) -> None:
    assert not cluster.use(Caller("operator", "anna", OWN))
    cluster.store(rules.with_key(Admission("lb 10.0.0.3"), OTHER, "10.0.0.3:9090"))
    for configured, is_revoked in (([LB, "10.0.0.3:9090"], False), ([LB], True)):
        cluster.store(*rules.load_balancer_records(cluster.state, LB, "c" * 64, configured, has_authority))
        assert bool(cluster.use(Caller("lb", "10.0.0.3", OTHER))) == is_revoked
    assert not cluster.use(Caller("operator", "anna", OWN))
    assert not cluster.use(Caller("lb", "10.0.0.2", "c" * 64))
    for forged in (Caller("lb", "10.0.0.2", OTHER), Caller("operator", "anna", OTHER), Caller("operator", "eve", OWN)):
        assert ("only recorded certificates" in cluster.use(forged)) == has_authority


def test_records_outlast_a_snapshot_and_a_restore_but_not_a_downgrade(cluster: Cluster) -> None:
    assert not cluster.use(Caller("operator", "anna", OWN))
    assert not cluster.agent(OWN, HOME)
    backup = at_once(pack_backup(cluster.state, Origin(0, LB, gale.__version__)))
    restore, rebuilt = c.Restore(0, backup, version=gale.__version__, force=True), Cluster()
    cluster.hand_over("operator", "anna")
    cluster.commit(restore)
    assert cluster.use(Caller("operator", "anna", OWN))
    rebuilt.commit(restore)
    assert rebuilt.agent(OTHER, AWAY)
    assert not rebuilt.agent(OWN, AWAY, Channel.ELSEWHERE)
    reader = SnapshotReader()
    reader.feed(b"".join(encode_snapshot(cluster.state, (b"", 0, 0), (b"", 0, 0))))
    assert list(reader.finish()[0].admissions.items()) == list(cluster.state.admissions.items())
    cluster.announce("0.9.0")
    assert not cluster.state.admissions


def test_records_are_batched_and_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "RECORDS_MAX", 1_000)
    assert not cluster.agent(OWN, HOME)
    cluster.hand_over("operator", "anna")
    records = [Admission(f"node {number:064}", keys=(OWN,), address=AWAY) for number in range(4_000)]
    assert len(list(rules.in_batches(records))) < 60
    cluster.store(*records, Admission("node full", 0, (OWN,) * rules.KEYS_MAX, HOME, (OTHER,) * rules.KEYS_MAX))
    assert len(cluster.state.admissions) == 1_000
    assert {"node web-1", "operator anna", "node full"} <= cluster.state.admissions.keys()


def test_a_load_balancer_without_a_record_has_no_rights_off_the_list(cluster: Cluster) -> None:
    callers = Caller("lb", "10.0.0.2"), Caller("lb", "10.0.0.3"), Caller("operator", "anna")
    assert [bool(rules.why_unlisted(cluster.state, caller, (LB,))) for caller in callers] == [False, True, False]


def test_a_restore_removes_no_load_balancer(cluster: Cluster) -> None:
    lost = rules.with_key(Admission("lb 10.0.0.3"), OTHER, "10.0.0.3:9090")
    removed = rules.handed_over(rules.with_key(Admission("lb 10.0.0.4"), "c" * 64, "10.0.0.4:9090"))
    state = replace(cluster.state, members=(LB,), roster=Roster(1, (RosterEntry(LB, OWN, VOTER),)))
    state = replace(state, admissions=rules.restored_records({lost.name: lost, removed.name: removed}, state))
    assert [record.name for record in rules.load_balancer_records(state, LB, OWN, (), True)] == ["lb 10.0.0.2"]
    assert rules.why_refused(state, Caller("lb", "10.0.0.4", "c" * 64))
