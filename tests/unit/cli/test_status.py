"""Tests the verdict and the layout of gale-ctl status, also with the responses of older load balancers."""

import pytest

from gale.cli.overview import overview
from gale.cli.status_tables import load_balancer_table, status_screen
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from tests.support.terminal import on_terminal

A, B, C = (f"192.168.100.{last}:9090" for last in (101, 102, 103))
VIP = "192.168.100.150"
DOWN = {"role": "unreachable", "reason": "192.168.100.103:5555: no connection", "attachments": {}}


def status(changes=None, service=None, address=None, count=1, floats=True, asked=A, **cluster):
    """Return the status of a healthy cluster in which A holds the address, with these changes.

    Without `asked`, it is a response from before 0.7, which says only what the log has assigned.
    """
    load_balancers = []
    for number, lb in enumerate((A, B, C)):
        usual = {"role": "follower" if number else "leader", "host_name": f"lb-{number}.example.com"}
        usual |= {"attachments": {"eth0": "tc"}, "addresses": [] if number else [VIP]}
        fields = usual | (changes or {}).get(lb, {})
        has_lease = (address or {}).get("lease_ms", 300)
        holds = {"holds": fields["addresses"]} if asked and (has_lease or cluster.get("quorum", True)) else {}
        load_balancers.append(pb.LoadBalancerStatus(address=lb, **holds | fields))
    usual = {"addresses": [VIP], "protocols": ["tcp"], "nodes": 2, "routing": 2, "states": {"healthy": 2}}
    services = [pb.ServiceStatus(name=f"web-{n}", port=80 + n, **usual | (service or {})) for n in range(count)]
    floating = pb.AddressStatus(address=VIP, **{"public": [VIP], "holder": A, "lease_ms": 300} | (address or {}))
    whole = pb.ClusterStatus(load_balancers=load_balancers, asked=asked, **{"quorum": True} | cluster)
    return overview(to_dict(whole), list(map(to_dict, services)), [to_dict(floating)] * floats)


def test_a_healthy_cluster_with_ten_services_fits_80_by_24() -> None:
    lines = on_terminal(status_screen(status(count=10))).splitlines()
    assert lines[0] == "Serving 10 of 10 services, with no problems."
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert lines[-3].split() == ["lb-0", "192.168.100.101", "active", VIP]


ANNOUNCES = {"unannounced": ""}
WITHDRAWN = {"unannounced": "it is drained", "withdrawn": [VIP]}
UNREADY = {"not_ready_reasons": ["it has no contact with any node or other load balancer"]}
ROUTED = {"routed": True}
ROLES = {
    "one address": ({}, {}, "active; standby; standby"),
    "several addresses": ({C: {"addresses": ["192.168.100.151"]}}, {}, "active; standby; active"),
    "a stand-in": ({A: DOWN | {"holds": []}, B: {"holds": [VIP]}}, {}, "unreachable; active; standby"),
    "drained": ({A: {"drained": True}, B: {"drained": True}}, {}, "active, drained; drained; standby"),
    "stopped": ({A: DOWN, C: DOWN | {"drained": True}}, {}, "unreachable; standby; unreachable, drained"),
    "slow": ({A: DOWN | {"in_contact": True}, C: DOWN | {"in_contact": True}}, {}, "active; standby; slow"),
    "no voters": ({B: {"role": "joining"}, C: {"role": "learner"}}, {}, "active; joining; learner"),
    "on its way out": ({A: {"role": "leaving"}, B: {"role": "leaving"}}, {}, "active; leaving; standby"),
    "cut off": ({B: UNREADY, C: {"role": "ignored"}}, {}, "active; not ready; ignored"),
    "no floating address": (
        {A: {"addresses": []}, B: {"drained": True}, C: UNREADY},
        None,
        "active; active, drained; not ready",
    ),
    "nothing known": (
        {A: {"addresses": []}, B: DOWN, C: DOWN | {"in_contact": True}},
        None,
        "active; unreachable; slow",
    ),
    "addresses not listed": ({}, None, "active; standby; standby"),
    "BGP": ({A: WITHDRAWN, B: ANNOUNCES, C: WITHDRAWN | {"drained": True}}, ROUTED, "not ready; active; drained"),
    "BGP without a session": (
        {A: ANNOUNCES | {"problems": {"bgp session": "it is gone"}}, B: ANNOUNCES | UNREADY, C: DOWN},
        ROUTED,
        "not ready; active; unreachable",
    ),
    "BGP with one of two routes": (
        {A: WITHDRAWN, B: WITHDRAWN, C: WITHDRAWN | {"withdrawn": [VIP, "2001:db8::1"]}},
        ROUTED | {"public": [VIP, "2001:db8::1"]},
        "active; active; not ready",
    ),
    "BGP in 0.8": ({A: UNREADY, C: {"drained": True}}, ROUTED, "not ready; active; drained"),
}


def shown_roles(judged) -> str:
    (column,) = (column for column in load_balancer_table(judged).columns if column.header == "role")
    return "; ".join(map(str, column.cells))


@pytest.mark.parametrize(("changes", "address", "roles"), ROLES.values(), ids=ROLES)
def test_the_role_says_who_serves_the_clients(changes, address, roles: str) -> None:
    assert shown_roles(status(changes, address=address, floats=address is not None)) == roles


def test_before_0_7_the_role_follows_the_log() -> None:
    assert shown_roles(status(asked="")) == "active; standby; standby"


def test_the_only_survivor_is_active_and_raft_s_roles_are_details() -> None:
    judged = status({A: DOWN | {"holds": []}, B: {"holds": [VIP]}, C: DOWN}, asked=B, quorum=False)
    assert shown_roles(judged) == "unreachable; active; unreachable"
    assert "follower" not in on_terminal(status_screen(judged))
    assert "follower" in on_terminal(status_screen(judged, details=True))
    assert judged["load_balancers"][1]["role"] == "follower"


def test_problems_follow_the_verdict_with_their_cause_and_the_next_step() -> None:
    failed = {"states": {"healthy": 1, "failed": 1}, "failures": {"db": "tcp 25: no route to host"}}
    text = on_terminal(status_screen(status({C: DOWN | {"lost_s": 40}}, failed)))
    assert max(map(len, text.splitlines())) <= 80
    expected = (
        "Serving 1 of 1 service, with 2 problems.",
        "lb-2 has been unreachable for 40 s (192.168.100.103:5555: no connection). One more failure would end",
        "Next: Check gale-lb there.",
        "Member db has failed in web-0: tcp 25: no route to host. Next:",
        "1 healthy, 1 failed",
        "lb-2 192.168.100.103 unreachable",
    )
    places = [" ".join(text.split()).index(part) for part in expected]
    assert places == sorted(places)


@pytest.mark.parametrize(
    ("case", "impact"),
    [
        ({"service": {"states": {"healthy": 0, "draining": 2}}}, "not_served"),
        ({"service": {"states": {}, "routing": 0}}, "not_served"),  # as before 0.6
        ({"address": {"holder": "", "lease_ms": None}}, "not_served"),
        ({"address": {"lease_ms": None}, "changes": {A: DOWN}}, "not_served"),
        ({"address": {"lease_ms": None}, "quorum": False}, "not_served"),
        ({"address": {"lease_ms": None}}, "in_doubt"),
        ({"address": {"lease_ms": None}, "changes": {A: DOWN | {"in_contact": True}}}, "in_doubt"),
        ({"changes": {A: {"problems": {"answers": "new flows of web-0 get no answer"}}}}, "in_doubt"),
        ({"changes": {A: {"problems": {"services": "it is loading new programs for a change"}}}}, "in_doubt"),
        ({"changes": {B: {"problems": {"a code of a later version": "something"}}}}, "in_doubt"),
        ({"changes": {A: {"not_ready_reasons": ["it cannot reach any healthy node"]}}}, "in_doubt"),
        ({"changes": {A: {"attachments": {}}}}, "in_doubt"),  # as before 0.6
        ({"changes": {C: DOWN}, "service": {"addresses": []}}, "in_doubt"),
        ({"quorum": False}, "in_doubt"),
        ({"unheld": {"203.0.113.1": "no load balancer has 203.0.113.1"}}, "none"),
        ({"count": 0}, "none"),
    ],
)
def test_the_verdict_does_not_say_serving_while_clients_may_get_nothing(case, impact: str) -> None:
    judged = status(**case)
    assert not judged["verdict"].startswith("Serving")
    assert judged["impact"] == impact


def test_a_slow_load_balancer_is_not_called_unreachable() -> None:
    judged = status({C: DOWN | {"in_contact": True}})
    text = on_terminal(status_screen(judged, details=True))
    assert "lb-2 is slow" in text
    assert "unreachable" not in text
    assert judged["load_balancers"][2]["role"] == "unreachable"


def test_load_balancers_without_a_name_of_their_own_are_shown_by_address() -> None:
    judged = status({A: {"host_name": ""}, B: {"host_name": "lb-2.other.example"}})
    assert [lb["name"] for lb in judged["load_balancers"]] == [A, B, C]


@pytest.mark.parametrize(
    "node", [{"phase": "joining", "failed_in": ["web-0"]}, {"phase": "failed"}], ids=["0.5", "0.4"]
)
def test_failed_members_of_older_load_balancers_are_found_among_the_nodes(node) -> None:
    nodes = [pb.NodeStatus(id="db", reason="tcp 25: refused", **node), pb.NodeStatus(id="other", phase="routing")]
    judged = status(service={"states": {}, "routing": 1}, nodes=nodes)
    assert [problem["text"] for problem in judged["problems"]] == ["Member db has failed in web-0: tcp 25: refused."]
    assert "1 healthy, 1 failed" in on_terminal(status_screen(judged, details=True))
