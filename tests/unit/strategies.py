"""Defines hypothesis strategies for commands. They use few nodes and load balancers, so commands often interact.

The commands are meant to follow the state `started()`, in which all load balancers run the present version.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import cache

from hypothesis import strategies as st

import gale
from gale.core.apply import apply
from gale.core.config.config_change import FILE, OPERATOR, Change, change_of
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.health.verdict_reports import verdict_report
from gale.core.private_state import apply_alone, private_copy
from gale.core.state.cluster_state import BLOCKED, DOWN, DRAIN, UP, Admission, Answer, ClusterState, NodeInfo
from gale.core.state.commands import (
    AddJoinToken,
    Admit,
    Announce,
    Assign,
    AuditInfo,
    Ban,
    BanClients,
    Barrier,
    CheckResult,
    Command,
    Configure,
    Drain,
    DrainLoadBalancer,
    Expel,
    Goodbye,
    HandOver,
    LiftBans,
    Missed,
    MoveAddress,
    Noted,
    NotServing,
    Observation,
    Passed,
    Proposal,
    ProposalId,
    RefusingPorts,
    Rekey,
    Release,
    RemoveNode,
    Report,
    ReportMembers,
    ReportVerdicts,
    Resolve,
    RevokeJoinToken,
    RotateKey,
    SetAdmissions,
    SetAlive,
    SetClock,
    SetWeight,
    ShareSecret,
    SlowStart,
    StopWaiting,
    Unban,
)
from gale.core.state.outcome import Applied, Outcome
from gale.core.steps import at_once

LOAD_BALANCERS = ("10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090")
NODES = ("a", "b", "c", "d")
SERVICES = (
    Service("default", 8080, 80, slow_start_ms=20_000),
    Service("mail", 25, 25, (), ("tcp", "udp"), "l3", "ipv6"),
    Service("web6", 443, 443, ("2001:db8::1",), affinity="client", ports=("80", "10000-10100")),
)
PLAIN = SharedConfig(HealthPolicy(checks_before_routing=2, black_list_after_fails=2), SERVICES)
ADDRESS = FloatingAddress(("203.0.113.10", "2001:db8::10"), ("10.0.0.110",), "10.0.0.2")
OTHER = SharedConfig(HealthPolicy(checks_before_routing=3), SERVICES[:1], (ADDRESS, FloatingAddress(("203.0.113.11",))))
HOST = "pool.example.com"
CHECKED = {"name": "checked", "port": 81, "check": {"http": "/up"}}
POOL = {"name": "pool", "port": 82, "nodes": [f"dns+{HOST}"]}
CHECKED_SERVICE, POOL_SERVICE = change_of({"service": [CHECKED, POOL]}, FILE, whole=False).services
FIRST = replace(PLAIN, services=(*SERVICES, CHECKED_SERVICE, POOL_SERVICE), floating=(ADDRESS,))
"""This is the configuration of `started()`. It has something for every command to act on."""
(CHECK_KEY,) = FIRST.requirements("a", "10.1.0.1").checks
SERVERS = ("10.1.0.3", "10.1.0.4")  # The host name can have these addresses. A node with an agent can have the first.


def proposed(command: Command, sequence: int, proposer: str = LOAD_BALANCERS[0], epoch: int = 1) -> Proposal:
    return Proposal(ProposalId(proposer, epoch, sequence), command)


def put(state: ClusterState, command: Command) -> tuple[ClusterState, Outcome]:
    """Apply a command as the next proposal of a proposer that the state will not forget."""
    epoch, sequence = state.proposers.get(LOAD_BALANCERS[1], (state.forgotten_epoch + 1, 0))
    return apply(state, proposed(command, sequence + 1, LOAD_BALANCERS[1], epoch))


def configure(shared: SharedConfig, time_ms: int = 0) -> Configure:
    """Return the command that puts a whole lb.toml in force."""
    return Configure(time_ms, Change.to(FILE, shared), file=shared.digest, edited=True)


@cache
def started() -> ClusterState:
    """Return three load balancers that agree, with the configuration in the log and two nodes that get traffic."""
    passed = tuple(Passed(NodeInfo(name, f"10.1.0.{n}", reports_to=3), 2) for n, name in enumerate(NODES[:2], 1))
    log = [
        *(
            Announce(0, lb, "10.0.0.1:5555", gale.__version__, FIRST, False, lb == LOAD_BALANCERS[0], LOAD_BALANCERS)
            for lb in LOAD_BALANCERS
        ),
        configure(FIRST),
        *(Report(0, lb, passed) for lb in LOAD_BALANCERS),
        *(ReportMembers(0, lb, (CheckResult("a", CHECK_KEY, UP),)) for lb in LOAD_BALANCERS[:2]),
    ]
    state = ClusterState()
    for command in log:
        state, outcome = put(state, command)
        assert isinstance(outcome, Applied), outcome
    return state


def verdicts_after(me: str, decisions: Iterable[Report | ReportMembers | Resolve]) -> ReportVerdicts:
    """Return what a load balancer reports that has lost the quorum in the state `started()`, and decided alone."""
    private = at_once(private_copy(started(), ReportVerdicts(0, me)))
    for command in decisions:
        own = command if isinstance(command, Resolve) else replace(command, load_balancer=me)
        private, _ = at_once(apply_alone(private, me, own))
    return at_once(verdict_report(private, started(), started(), me))


times = st.integers(0, 200_000)
load_balancers = st.sampled_from(LOAD_BALANCERS)
nodes = st.sampled_from(NODES)
infos = st.builds(
    NodeInfo,
    id=nodes,
    address=st.sampled_from(["10.1.0.1", "10.1.0.2", "10.1.0.3"]),
    weight=st.integers(1, 4),
    services=st.sampled_from([(), ("default",), ("mail",), ("mail", "web6")]),
    reports_to=st.integers(1, 3),
    address6=st.sampled_from(["", "fd00::1", "fd00::2"]),
    leaving=st.sampled_from([False, False, True]),
    backup=st.sampled_from([False, False, True]),
    agentless=st.booleans(),
)
observations: st.SearchStrategy[Observation] = st.one_of(
    st.builds(Passed, infos, st.integers(0, 5)),
    st.builds(Missed, nodes),
    st.builds(NotServing, nodes),
    st.builds(Goodbye, nodes),
)
announcements = st.builds(
    Announce,
    time_ms=times,
    load_balancer=load_balancers,
    api=st.just("10.0.0.1:5555"),
    version=st.just(gale.__version__),
    shared=st.sampled_from([FIRST, FIRST, OTHER]),
    enforces=st.booleans(),
    leads=st.booleans(),
    members=st.sampled_from([LOAD_BALANCERS, LOAD_BALANCERS[:2], LOAD_BALANCERS[1:]]),
)
reports = st.builds(Report, times, load_balancers, st.lists(observations, max_size=4).map(tuple))
member_reports = st.builds(
    ReportMembers,
    times,
    load_balancers,
    st.lists(
        st.builds(CheckResult, nodes, st.just(CHECK_KEY), st.sampled_from([UP, DOWN, DRAIN, BLOCKED])),
        min_size=1,
        max_size=3,
    ).map(tuple),
    st.lists(st.builds(RefusingPorts, nodes, st.just(CHECK_KEY), st.sampled_from([(), (81,)])), max_size=1).map(tuple),
)
answers = st.builds(Answer, st.sampled_from([SERVERS, SERVERS[:1], SERVERS[1:], (), ("127.0.0.1",)]), st.booleans())
lookups = st.builds(Resolve, times, st.one_of(st.fixed_dictionaries({HOST: answers}), st.just({})))
verdicts = st.builds(
    verdicts_after, load_balancers, st.lists(st.one_of(reports, member_reports, lookups), min_size=1, max_size=3)
)
EDITS = (
    change_of({"service": [{"name": "added", "port": 83, "nodes": ["a:8083", "c"]}]}, OPERATOR, whole=False),
    change_of({"node": [{"name": "d", "address": "10.1.0.3"}]}, FILE, whole=False),
    change_of({"service": [CHECKED | {"drained_nodes": ["a"]}]}, FILE, whole=False),
    change_of({"service": [CHECKED]}, OPERATOR, whole=False),  # This is refused while lb.toml has that service.
    Change(FILE, remove=("service mail", "service pool")),
    Change(OPERATOR, whole=True),
)
changes = st.one_of(
    st.builds(configure, st.sampled_from([PLAIN, OTHER, FIRST]), times),
    st.builds(Configure, times, st.sampled_from(EDITS)),
    st.builds(Configure, times, st.sampled_from(EDITS), part=st.integers(0, 1), more=st.booleans()),
)
keys = st.sampled_from(["A" * 43 + "=", "B" * 43 + "=", "no key"])
clients = st.sampled_from([("192.0.2.7",), ("192.0.2.7", "2001:db8::/32"), ("nobody",)])
token_ids = st.sampled_from(["0000000a", "0000000b"])
given_by = st.sampled_from([AuditInfo(), AuditInfo("operator anna", "new disks")])
admissions = st.builds(Admission, nodes.map("node {}".format), st.integers(1, 2), st.tuples(keys), closed=st.booleans())
orders: st.SearchStrategy[Command] = st.one_of(
    st.builds(Drain, times, nodes, st.booleans(), given_by),
    st.builds(Ban, times, nodes, st.sampled_from([0, 0, 5_000]), given_by),
    st.builds(BanClients, times, clients, st.booleans(), st.sampled_from([0, 5_000]), given_by),
    st.builds(Unban, times, nodes, given_by),
    st.builds(SetWeight, times, nodes, st.sampled_from([0, 1, 7, 1_001]), given_by),
    st.builds(MoveAddress, times, st.sampled_from(ADDRESS.public), load_balancers, given_by),
    st.builds(DrainLoadBalancer, times, load_balancers, st.booleans(), given_by),
    st.builds(HandOver, times, st.sampled_from(["", *LOAD_BALANCERS]), given_by),
    st.builds(Noted, times, *[st.sampled_from(["", "flows", "x" * 999])] * 4, given_by),
    st.builds(Admit, times, nodes, keys, st.sampled_from(["10.1.0.1", "10.1.0.2"]), given_by),
    st.builds(Rekey, times, nodes, keys, st.booleans(), given_by),
    st.builds(Expel, times, nodes, given_by),
    st.builds(AddJoinToken, times, token_ids, st.sampled_from(["lb", "node"]), st.just(bytes(32)), times, given_by),
    st.builds(RevokeJoinToken, times, token_ids, given_by),
    st.builds(RemoveNode, times, nodes, given_by),
    st.builds(SetAdmissions, times, st.tuples(admissions), given_by),
)
commands: st.SearchStrategy[Command] = st.one_of(
    reports,
    reports,
    reports,
    announcements,
    changes,
    member_reports,
    lookups,
    verdicts,
    st.builds(SetAlive, times, load_balancers, st.booleans()),
    st.builds(LiftBans, times),
    st.builds(SlowStart, times),
    st.builds(SetClock, times, times),
    orders,
    st.builds(
        Assign,
        times,
        st.just(ADDRESS.name),
        st.integers(0, 3),
        load_balancers,
        st.integers(0, 1),
        st.booleans(),
        st.sampled_from(["", "silent for 610 ms"]),
    ),
    st.builds(Release, times, load_balancers, st.just(ADDRESS.name), st.integers(0, 3)),
    st.builds(RotateKey, times, st.integers(0, 4), st.sampled_from([b"short", b"\2" * 32])),
    st.builds(ShareSecret, times, st.sampled_from([b"short", bytes(32), b"\1" * 32])),
    st.builds(Barrier, times),
    st.builds(StopWaiting, times, st.dictionaries(st.sampled_from(["default", "mail", "none"]), st.integers(0, 2))),
)
