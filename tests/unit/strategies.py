"""Defines hypothesis strategies for commands. They use few nodes and load balancers, so commands often interact."""

from hypothesis import strategies as st

from gale.core.apply import apply
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import (
    AddJoinToken,
    Admit,
    Announce,
    Assign,
    AuditInfo,
    Ban,
    BanClients,
    Barrier,
    Command,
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
    Rekey,
    Release,
    RemoveNode,
    Report,
    RevokeJoinToken,
    RotateKey,
    SetAlive,
    SetClock,
    SetWeight,
    ShareSecret,
    SlowStart,
    StopWaiting,
    Unban,
)
from gale.core.state.outcome import Outcome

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
    version=st.sampled_from(["0.1.0", "0.2.0"]),
    shared=st.sampled_from([PLAIN, OTHER]),
    enforces=st.booleans(),
    leads=st.booleans(),
    members=st.sampled_from([LOAD_BALANCERS, LOAD_BALANCERS[:2], LOAD_BALANCERS[1:]]),
)
reports = st.builds(Report, times, load_balancers, st.lists(observations, max_size=4).map(tuple))
keys = st.sampled_from(["A" * 43 + "=", "B" * 43 + "=", "no key"])
clients = st.sampled_from([("192.0.2.7",), ("192.0.2.7", "2001:db8::/32"), ("nobody",)])
token_ids = st.sampled_from(["0000000a", "0000000b"])
given_by = st.sampled_from([AuditInfo(), AuditInfo("operator anna", "new disks")])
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
)
commands: st.SearchStrategy[Command] = st.one_of(
    reports,
    reports,
    reports,
    announcements,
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


def proposed(command: Command, sequence: int, proposer: str = LOAD_BALANCERS[0], epoch: int = 1) -> Proposal:
    return Proposal(ProposalId(proposer, epoch, sequence), command)


def put(state: ClusterState, command: Command) -> tuple[ClusterState, Outcome]:
    """Apply a command as the next proposal of a proposer that the state will not forget."""
    epoch, sequence = state.proposers.get(LOAD_BALANCERS[1], (state.forgotten_epoch + 1, 0))
    return apply(state, proposed(command, sequence + 1, LOAD_BALANCERS[1], epoch))
