"""Tests that the verdict begins with the cause, hides nothing independent, and gives only advice that works."""

from dataclasses import replace
from graphlib import TopologicalSorter
from itertools import combinations

import pytest

from gale.cli.subcommands.address import address_table, candidate_lines, conflict_lines
from gale.cli.wording import Wording
from gale.core.conditions import Condition, Severity
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import ClusterState, Floating, Node, NodeInfo, Phase, Reference
from gale.core.status import causes
from gale.core.status.load_balancers import servers_lost
from gale.core.status.problems import KNOWN_BY, PROBLEM_KINDS
from gale.core.status.terms import ServiceRow
from gale.core.status.verdict import Impact, why_no_commit
from gale.errors import RemoteError
from gale.rpc.management.address_status import address_statuses
from gale.rpc.management.cluster_verdict import cluster_verdict, describe_cluster
from gale.rpc.management.status import local_status
from gale.rpc.to_dict import to_dict
from gale.rpc.verdict import facts_of, shown_routes
from gale.types import ConsensusStatus, LocalStatus
from tests.support.terminal import on_terminal

A, B, C = "10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090"
VIP = "192.0.2.50"
DEAD = RemoteError("no connection")
WEB = ServiceRow("web", [VIP], {"healthy": 2}, {}, "l4")
DIRECT = WEB._replace(name="direct", mode="l2")
ALL_FAILED = WEB._replace(states={"healthy": 0, "failed": 1}, failures={"db": "no answer"})
SILENT = {"web": "silent"}


def state_with(routed=False):
    floating = (FloatingAddress((VIP,), ("10.0.0.50",), routed=routed),)
    shared = SharedConfig(HealthPolicy(3), (Service("web", 80, 80),), floating=floating)
    return ClusterState(reference=Reference(shared, False), floating={floating[0].name: Floating(holder=A)})


STATE = state_with()
(ROUTED_NAME,) = state_with(routed=True).floating


def lb(address, *problems, holds=False, quorum=True, raft=None, **fields):
    """Return the status of a load balancer with two interfaces. A problem is a Condition or only its code."""
    consensus = ConsensusStatus(A if quorum else None, 3, quorum, 9, frozenset({address}), last_entry=(3, 9))
    conditions = tuple(Condition(found, f"<{found}>") if isinstance(found, str) else found for found in problems)
    status = LocalStatus(address, "0.7.0", "", 1, replace(consensus, **raft or {}), {}, {"eth0": "tc", "eth1": "tc"})
    return replace(status, conditions=conditions, leases={VIP: 300} if holds else {}, **fields)


def verdict(own, *others, dead=(), services=(WEB,), state=STATE):
    answers = {other.address: local_status(other) for other in others} | dict.fromkeys(dead, DEAD)
    return cluster_verdict(state, own, answers, services=services)


def codes(judged):
    return [problem.code for problem in judged.problems]


def said(judged):
    return " ".join((judged.text, *(f"{problem.text} {problem.next_step}" for problem in judged.problems)))


def address_list(*reports, dead=()):
    answers = {report.address: local_status(report) for report in reports} | dict.fromkeys(dead, DEAD)
    listed = [to_dict(status) for status in address_statuses(STATE, answers)]
    return " ".join(
        on_terminal([address_table(listed, Wording({})), *candidate_lines(listed), *conflict_lines(listed)]).split()
    )


def test_the_rules_use_known_codes_and_form_no_circle() -> None:
    graph = TopologicalSorter()
    for rule in causes.RULES:
        for consequence in rule.consequences:
            graph.add(consequence, *rule.causes)
    own = {value for value in vars(causes).values() if isinstance(value, str)}
    assert set(graph.static_order()) <= own | PROBLEM_KINDS.keys()


@pytest.mark.parametrize("cause", ["source address", "public address", "public link", "interfaces", "server reach"])
def test_a_broken_path_explains_the_symptoms_on_its_own_machine_only(cause: str) -> None:
    unready = Condition("cut off", "it is cut off", severity=Severity.STATE, blocks_readiness=True)
    symptoms = ("answers", "ways to nodes", unready)
    holder = lb(A, *symptoms, cause, "disk", holds=True, unanswered=SILENT, attachments={"eth0": "tc"})
    judged = verdict(lb(B), holder)
    assert codes(judged) == [cause, "disk"]
    assert len(judged.problems[0].consequences) == 3
    assert judged.impact is (Impact.NOT_SERVED if cause == "source address" else Impact.IN_DOUBT)
    assert "firewall" not in said(judged)
    assert "answers" in describe_cluster(STATE, holder, {})["load_balancers"][0]["problems"]
    assert codes(verdict(lb(B, cause), lb(A, "answers", holds=True, unanswered=SILENT))) == ["answers", cause]


def test_a_second_problem_is_never_lost_and_never_improves_the_verdict() -> None:
    ruled = {code for rule in causes.RULES for code in (*rule.causes, *rule.consequences)} & PROBLEM_KINDS.keys()
    alone = {code: verdict(lb(A, code, holds=True)).impact for code in sorted(ruled)}
    for pair in combinations(alone, 2):
        judged = verdict(lb(A, *pair, holds=True))
        assert judged.impact == min(map(alone.get, pair))
        assert all(f"<{code}>" in str(judged.as_dict()) for code in pair)


def test_a_broken_source_address_explains_neither_other_modes_nor_resets() -> None:
    for unanswered in (SILENT | {"direct": "unheard"}, {"web": "refused"}):
        holder = lb(A, "source address", "answers", holds=True, unanswered=unanswered)
        assert verdict(holder, services=(WEB, DIRECT)).text == "NOT SERVING 1 of 2 services (web), with 2 problems."


def test_a_service_is_not_called_down_while_one_of_its_addresses_is_served() -> None:
    added = FloatingAddress(("192.0.2.51",), ("10.0.0.51",))
    shared = replace(STATE.shared, floating=(*STATE.shared.floating, added))
    state = replace(STATE, reference=Reference(shared, False), floating={**STATE.floating, added.name: Floating()})
    on_both, on_added = WEB._replace(addresses=[VIP, added.name]), DIRECT._replace(addresses=[added.name])
    assert verdict(lb(A, holds=True), services=(on_both,), state=state).text.startswith("Some clients may not be")
    judged = verdict(lb(A, holds=True), services=(on_both, on_added), state=state)
    assert judged.text.startswith("NOT SERVING 1 of 2 services (direct)")


def test_failed_members_explain_only_the_flows_of_their_own_service() -> None:
    judged = verdict(lb(A, "answers", holds=True, unanswered={"web": "no_node"}), services=(ALL_FAILED, DIRECT))
    assert judged.text == "NOT SERVING 1 of 2 services (web), with 1 problem."
    assert judged.problems[0].text.startswith("Member db has failed")
    for unanswered in ({"web": "no_node", "direct": "unheard"}, {}):  # Before 0.7, the services are not known.
        holder = lb(A, "answers", holds=True, unanswered=unanswered)
        assert "answers" in codes(verdict(holder, services=(ALL_FAILED, DIRECT)))


def test_a_local_problem_is_harmless_only_where_no_client_arrives() -> None:
    cluster = lb(A, holds=True), lb(B, "server reach"), lb(C, "server reach")
    assert said(verdict(*cluster)).startswith(f"Serving 1 of 1 service, with 1 problem. On {B}, {C}: <server reach>.")
    assert verdict(*cluster, services=[WEB._replace(addresses=[])]).impact is Impact.IN_DOUBT
    source_holder = replace(lb(A), leases={"10.0.0.50": 300})  # A routed address is named after its source.
    assert verdict(source_holder, *cluster[1:], state=state_with(routed=True)).impact is Impact.IN_DOUBT


@pytest.mark.parametrize(
    ("evidence", "word"), [({}, "Serving"), ({VIP: "clients connect"}, "Serving"), ({VIP: ""}, "Ready")]
)
def test_serving_needs_evidence_from_a_holder_that_can_give_it(evidence, word: str) -> None:
    judged = verdict(lb(B), lb(A, holds=True, evidence=evidence))
    assert (judged.text.split()[0], judged.impact) == (word, Impact.NONE)


def test_address_list_has_the_evidence_and_a_reason_for_every_load_balancer() -> None:
    holder = lb(A, holds=True, evidence={VIP: "clients connect"}, candidacy={VIP: "it is drained"})
    shown = address_list(holder, lb(B, version="0.6.0"), dead=[C])
    for words in ("reachable: clients connect", f"{A}: it is drained", "(version 0.6.0)", f"{C}: it is unreachable"):
        assert words in shown


def test_the_survivor_of_a_pair_is_shown_as_the_holder_and_has_one_problem() -> None:
    survivor = lb(B, holds=True, quorum=False)
    (problem,) = verdict(survivor, dead=[A]).problems
    assert problem.text.startswith(f"Load balancer {A} is unreachable")
    assert problem.text.endswith(f"Forwarding and health checks continue on {B}, which has no partner.")
    assert problem.impact is Impact.NONE
    assert problem.next_step.endswith(f"cluster recover on {B}.")
    assert [row["holds"] for row in describe_cluster(STATE, survivor, {A: DEAD})["load_balancers"]] == [[], [VIP]]
    assert f"{VIP} {B} 300 ms" in address_list(survivor, dead=[A])


def test_a_survivor_reports_harm_only_if_clients_may_feel_it() -> None:
    def impact(service, *problems):
        return verdict(lb(B, *problems, holds=True, quorum=False), dead=[A], services=[service]).impact

    assert impact(ALL_FAILED._replace(states={"healthy": 1, "failed": 1})) is Impact.NONE
    assert impact(ALL_FAILED) is Impact.NOT_SERVED
    assert impact(WEB, "public link") is Impact.IN_DOUBT
    assert impact(WEB._replace(addresses=[])) is Impact.IN_DOUBT  # Clients may use the dead machine's own address.


def test_two_holders_are_a_problem_unless_the_address_moved_between_their_reports() -> None:
    split = lb(A, holds=True, quorum=False), lb(B, holds=True, quorum=False)
    assert causes.TWO_HOLDERS in codes(verdict(*split))
    assert f"conflict: {A} and {B}" in address_list(*split)
    assert not verdict(lb(A, holds=True), lb(B, holds=True, raft={"applied_index": 11})).problems


def test_a_standby_that_hears_the_holder_reports_no_outage_and_advises_no_recovery() -> None:
    assert verdict(lb(B, quorum=False), dead=[A]).impact is Impact.NOT_SERVED
    judged = verdict(lb(B, quorum=False, answered_elsewhere=(VIP,)), dead=[A])
    assert judged.impact is Impact.IN_DOUBT
    assert "recover" not in said(judged)


@pytest.mark.parametrize(
    ("agentless", "failing", "unanswered", "impact"),
    [(True, ["db"], {}, Impact.NOT_SERVED), (False, [], {}, Impact.IN_DOUBT), (False, [], SILENT, Impact.NOT_SERVED)],
)
def test_lost_servers_are_reported_without_a_quorum(agentless, failing, unanswered, impact: Impact) -> None:
    node = Node(NodeInfo("db", "10.0.0.9", agentless=agentless), 1, phase=Phase.ROUTING)
    lost = servers_lost(ClusterState(nodes={"db": node}), failing)
    judged = verdict(lb(B, holds=True, quorum=False, servers_lost=lost, unanswered=unanswered), dead=[A])
    assert (judged.impact, codes(judged)) == (impact, [causes.SERVERS_LOST, causes.ABSENT])
    assert "checks continue" not in said(judged)


@pytest.mark.parametrize(
    ("problem", "words"),
    [
        ("removed", "was removed"),
        ("not listed", "has another address"),
        (Condition("interfaces", f"eth0 has lost 10.0.0.2, {KNOWN_BY}"), "has lost its own address"),
        (Condition("interfaces", "eth0 has no carrier"), "is cut off"),
    ],
)
def test_a_machine_outside_its_cluster_says_only_that(problem, words: str) -> None:
    outsider = lb(B, problem, "server reach", quorum=False, servers_lost="checks", attachments={"eth0": "tc"})
    judged = verdict(outsider, dead=[A, C], services=[ALL_FAILED])
    assert judged.text.startswith(f"This load balancer {words}")
    assert len(judged.problems) == 1
    assert "recover" not in said(judged)
    assert verdict(lb(A, holds=True), outsider, lb(C)).text.startswith("Serving")


def test_a_recovery_is_advised_only_where_it_would_be_accepted() -> None:
    alone, new = lb(B, quorum=False), lb(B, quorum=False, attachments={}, raft={"learner": True, "last_entry": (0, 1)})
    assert f"cluster recover on {A}." in said(
        verdict(new, lb(A, quorum=False, raft={"birth": "first"}), state=ClusterState())
    )
    for judged in (
        verdict(alone, lb(A), dead=[C]),
        verdict(alone, lb(A, quorum=False, raft={"last_entry": (3, 10)}), dead=[C]),
        verdict(lb(B, quorum=False, raft={"connected": {A, B}}), dead=[A, C]),
        verdict(new, dead=[A], state=ClusterState()),
    ):
        assert "NO QUORUM" in said(judged)
        assert "cluster recover" not in said(judged)
        assert "checks continue" not in said(judged)


def refusal(own, *others, dead=(), state=STATE):
    answers = {other.address: local_status(other) for other in others} | dict.fromkeys(dead, DEAD)
    return why_no_commit(facts_of(describe_cluster(state, own, answers), (), ()))


def test_a_temporary_recovery_is_advised_on_the_machine_with_the_newest_log() -> None:
    new = lb(B, quorum=False, raft={"learner": True, "last_entry": (0, 1)})
    assert f"--temporary on {A}." in refusal(new, lb(A, quorum=False, raft={"birth": "first"}), state=ClusterState())


def test_a_load_balancer_without_a_log_waits_for_the_others() -> None:
    first = lb(A, quorum=False, attachments={}, raft={"learner": True, "last_entry": (0, 1)})
    (problem,) = verdict(first, dead=[B, C], services=[], state=ClusterState()).problems
    for text in (f"{problem.text} {problem.next_step}", refusal(first, dead=[B, C], state=ClusterState())):
        assert f"waits for {B}, {C}." in text
        assert "has lost its disk copies the log" in text
        assert "recover" not in text
    assert f"{B} is unreachable (no connection)" in str(problem.consequences)
    beside_survivor = verdict(first, lb(B, quorum=False, raft={"birth": "first"}), dead=[C], state=ClusterState())
    assert "waits for" not in said(beside_survivor)
    assert f"cluster recover on {B}." in said(beside_survivor)


@pytest.mark.parametrize("fault", ["disk", "slow_disk", "raft"])
@pytest.mark.parametrize(("quorum", "dead"), [(False, []), (True, []), (False, [C])])
def test_running_load_balancers_that_cannot_commit_are_named(fault: str, quorum: bool, dead: list[str]) -> None:
    others = [lb(address, fault, quorum=quorum) for address in (B, C) if address not in dead]
    own = lb(A, holds=True, quorum=quorum)
    assert f"On {', '.join(other.address for other in others)}: <{fault}>." in refusal(own, *others, dead=dead)
    for text in (refusal(own, *others, dead=dead), said(verdict(own, *others, dead=dead))):
        assert PROBLEM_KINDS[fault].remedy in text
        assert [word for word in ("recover", "reconnect", "Raft port") if word in text] == []


def test_one_full_disk_of_three_explains_no_missing_quorum() -> None:
    cut_off = lb(A, holds=True, quorum=False), lb(B, quorum=False), lb(C, "disk", quorum=False)
    assert "Raft port" in refusal(*cut_off)
    assert "Raft port" in said(verdict(*cut_off))
    assert not refusal(lb(A), lb(B), lb(C, "disk"))


def test_a_refusal_says_why_a_running_peer_is_ignored() -> None:
    own = lb(A, quorum=False, raft={"ignored": {B: "its configuration differs"}})
    assert refusal(own, lb(B, quorum=False)).startswith(f"Load balancer {B} is ignored: its configuration differs.")


@pytest.mark.parametrize("command", ["cluster drain", "cluster transfer", "config undo", "member add"])
def test_no_change_is_advised_without_a_quorum(command: str) -> None:
    problems, empty = ("floating addresses", "dns", "services"), [WEB._replace(states={})]
    assert command in said(verdict(lb(A, *problems, holds=True), lb(B), services=empty))
    assert command not in said(verdict(lb(A, *problems, holds=True, quorum=False), dead=[B], services=empty))


def routed(address, *problems, served=False, reason="", clients=None):
    evidence = {ROUTED_NAME: "clients connect" if served else ""}
    fields = {"unannounced": reason, "withdrawn": (VIP,) if reason else (), "routed_clients": clients}
    return replace(
        lb(address, *problems), leases={ROUTED_NAME: 300} if address == A else {}, evidence=evidence, **fields
    )


def test_a_routed_cluster_is_serving_only_while_some_load_balancer_has_clients() -> None:
    def text(*load_balancers):
        return verdict(*load_balancers, state=state_with(routed=True)).text

    assert text(routed(A), routed(B)).startswith(f"Ready with no problems, but no client was served at {VIP}")
    assert text(routed(A), routed(B, served=True)) == "Serving 1 of 1 service, with no problems."
    assert text(routed(A), lb(B)).startswith("Serving"), "an older version may have all the clients"
    assert text(routed(A, served=True), routed(B, reason="it is drained")).endswith("with no problems.")
    assert text(routed(A, served=True), routed(B, "bgp session")) == "Serving 1 of 1 service, with 1 problem."
    assert text(routed(A, "bgp session", served=True), routed(B, "bgp session")).startswith("Some clients may not")
    assert text(routed(A, served=True, reason="why"), routed(B, reason="why")).startswith("NOT SERVING 1 of 1")


def test_only_a_routed_cluster_shows_routes() -> None:
    rows = describe_cluster(STATE, lb(A), {B: local_status(lb(B)), C: DEAD})["load_balancers"]
    assert [(row["unannounced"], row["routed_clients"], shown_routes(row)) for row in rows] == [(None, None, "")] * 3


def test_a_new_source_without_a_holder_is_no_outage() -> None:
    state = replace(state_with(routed=True), floating={})
    assert verdict(routed(B, served=True), state=state).text == "Serving 1 of 1 service, with 1 problem."


def test_an_address_that_is_withdrawn_for_lack_of_members_is_no_problem_of_its_own() -> None:
    both = routed(A, reason="why"), routed(B, reason="why")
    assert codes(verdict(*both, services=[ALL_FAILED], state=state_with(routed=True))) == [causes.FAILED_MEMBER]
    assert causes.NO_ROUTE in codes(verdict(*both, services=[ALL_FAILED, DIRECT], state=state_with(routed=True)))


@pytest.mark.parametrize(
    ("fields", "others", "shown"),
    [
        ({"clients": 0}, 20, "announced, but gets no clients"),
        ({"clients": 0}, 8, "announced"),
        ({"clients": 0}, 0, "announced"),
        ({"clients": 1}, 200, "announced"),
        ({"clients": None}, 200, "announced"),
        ({"clients": 0, "reason": "it is drained"}, 200, "not announced: it is drained"),
    ],
)
def test_a_load_balancer_without_clients_is_named_unless_chance_explains_it(fields, others: int, shown: str) -> None:
    answers = {name: local_status(routed(name, clients=others)) for name in (B, C)}
    rows = describe_cluster(state_with(routed=True), routed(A, **fields), answers)["load_balancers"]
    assert list(map(shown_routes, rows)) == [shown, "announced", "announced"]
