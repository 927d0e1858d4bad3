"""Tests services and members in the log: their owners, files, undo and health, and older versions."""

import re
from dataclasses import replace
from typing import Any

import pytest

from gale.codec.changes import parts
from gale.config.writing import to_toml
from gale.core.apply import apply_in_steps
from gale.core.changes.file_edits import is_due
from gale.core.changes.owners import HISTORY_MAX, owner_of, undo
from gale.core.config.config_change import FILE, OPERATOR, Change, change_of
from gale.core.config.shared_config import FloatingAddress, HealthPolicy, Service, SharedConfig
from gale.core.health.member_health import checks_to_run
from gale.core.replication.next_proposal import next_proposal
from gale.core.state import state_builder
from gale.core.state.commands import Announce, Configure, NotServing, Report, SetAlive, SlowStart
from gale.core.state.outcome import Rejected
from tests.unit.config.files import MINIMAL_LB, loaded, refusal
from tests.unit.service_log import MAIL, NODES, ONE, TWO, WEB, Log, file_of
from tests.unit.states import A, B, C
from tests.unit.strategies import proposed


@pytest.fixture
def log() -> Log:
    return Log(file_of(WEB, node=NODES))


def test_an_owner_replaces_its_own_services_and_no_others(log: Log) -> None:
    assert not log.set(MAIL)
    event = log.state.transitions[-1]
    assert (event.subject, event.after, event.who) == ("service mail", "added", "anna")
    assert not log.set({"name": "a", "port": 1}, owner="kubernetes/prod", whole=True)
    assert not log.set({"name": "b", "port": 1}, owner="kubernetes/prod", whole=True)
    owners = {name: owner_of(log.state, f"service {name}") for name in log.state.tables}
    assert owners == {"web": FILE, "mail": OPERATOR, "b": "kubernetes/prod"}
    assert not log.set(MAIL)
    assert log.state.revision == 4
    assert log.restored() == log.state


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"name": "web"}, "service web: belongs to lb.toml"),
        ({"port": 80}, "service a: port = 80: another service has this port and address (own 80 tcp): web, which bel"),
        (MAIL, "service mail: is there twice"),
        ({"check": {"command": ["true"]}}, "service a: check: a check by command runs on the load balancers"),
        ({"nodes": [{"node": "one", "check": {"command": ["true"]}}]}, "service a: check: a check by command"),
        ({"protocols": ["udp"], "nodes": ["10.1.0.9"]}, "service a: check: the services of 10.1.0.9 use only UDP"),
    ],
)
def test_a_wrong_change_is_refused_whole(log: Log, wrong: dict[str, Any], words: str) -> None:
    before = log.state
    assert log.set(MAIL, {"name": "a", "port": 1, **wrong}).startswith(words)
    assert replace(log.state, proposers=before.proposers) == before


def test_the_log_validates_entries_that_come_from_no_file(log: Log) -> None:
    assert "a name has" in log.change(Change(OPERATOR, (Service("a\n", 1, 1),)))
    assert "belongs to lb.toml" in log.change(Change(OPERATOR, remove=("service web",)))
    assert "belongs to lb.toml" in log.change(Change(OPERATOR, health=HealthPolicy(1)))
    assert "no longer at 7" in log.change(Change(OPERATOR, base=7))
    assert "node one of lb.toml has it too" in log.set(node=[{"address": ONE}])


def test_a_change_in_parts_takes_effect_with_its_last_part(log: Log) -> None:
    first, last = (change_of({"service": [service]}, OPERATOR, True) for service in (MAIL, {"name": "a", "port": 1}))
    assert isinstance(log.put(Configure(0, last, part=1)), Rejected)
    log.put(Configure(0, first, more=True))
    assert list(log.state.tables) == ["web"]
    log.state = log.restored()
    log.put(Configure(0, last, part=1))
    assert (list(log.state.tables), log.state.staged) == (["web", "mail", "a"], {})


def test_a_leader_does_not_put_its_old_file_into_force(log: Log) -> None:
    log = Log(log.file, version="0.4.0")
    old, new = log.file, file_of(WEB, node=NODES[:1])
    assert is_due(log.state, B, new, leads=False)
    log.put(Configure(0, Change.to(FILE, new), file=new.digest, edited=True), B)
    assert not is_due(log.state, C, old, leads=True)
    log.put(Announce(0, C, "", "0.4.0", SharedConfig(), False, True, (A, B, C)))
    assert log.state.shared == new
    assert [log.state.differs(address)[:8] for address in (A, B, C)] == ["[[node]]", "", "service."]
    log.put(Announce(0, C, "", "0.5.0", SharedConfig(), False, True, (A, B, C)))
    assert not log.state.differs(C), "a reload there would merge its file, so that may lag behind"


def test_where_one_configuration_is_enforced_only_the_leaders_file_changes_it() -> None:
    log, new = Log(file_of(WEB), enforces=True), file_of(WEB, MAIL)
    log.put(Configure(0, Change(FILE), file=new.digest), B)
    assert [is_due(log.state, B, new, leads=leads) for leads in (False, True)] == [False, True]
    assert "enforce_single_configuration" in log.set(MAIL, owner=FILE)
    assert not log.set({"name": "a", "port": 1})
    log.put(Announce(0, B, "", "0.4.0", new, True, False, (A, B, C)))
    assert log.state.voters() == {A, C}


def test_undo(log: Log) -> None:
    first = log.state.shared
    with pytest.raises(ValueError, match="the first configuration"):
        undo(log.state)
    log.set(MAIL)
    log.set({**MAIL, "port": 26})
    log.set(owner=FILE, whole=True, node_health={"checks_timeout": "2s"})
    assert log.state.history[2].summary == "service mail: port 25 -> 26; target_port 25 -> 26"
    with pytest.raises(ValueError, match="revision 3 has changed service mail since"):
        undo(log.state, 2)
    for number in (0, 3, 2):
        assert not log.change(undo(log.restored(), number))
    assert log.state.shared == first
    for seconds in range(1, HISTORY_MAX):
        log.set(owner=FILE, node_health={"checks_timeout": f"{seconds}s"})
    assert len(log.state.history) == HISTORY_MAX


def test_floating_addresses_come_and_go_and_services_follow(log: Log) -> None:
    address = {"public": ["203.0.113.1"], "source": ["10.0.0.101"]}
    assert "add an unused IPv4 address" in log.set(MAIL, floating_address=[{"public": ["203.0.113.1"]}])
    assert not log.set(MAIL, floating_address=[address])
    assert [service.addresses for service in log.state.shared.services] == [(), ("203.0.113.1",)]
    assert list(log.state.floating) == ["203.0.113.1"]
    log.change(undo(log.state))
    assert not log.state.floating


def test_the_nodes_of_another_owner_serve_only_its_services(log: Log) -> None:
    log.set(MAIL, node=[{"address": "10.1.0.3"}])
    log.set({"name": "a", "port": 1, "nodes": ["10.1.0.4", ONE]}, owner="shop")
    log.admit()
    assert [log.serving(name) for name in ("web", "mail", "a")] == [[ONE, TWO], ["10.1.0.3"], [ONE, "10.1.0.4"]]


def test_a_failed_service_takes_its_machine_out_of_that_service_alone(log: Log) -> None:
    log.set(MAIL)
    index = log.index
    log.report("one", "tcp", "up")
    assert log.index == index, "a port that is well needs no entry"
    log.report("one", "tcp 25", "down", by=(A,))
    assert log.serving("mail") == [ONE, TWO]
    log.put(SetAlive(0, C, False))
    assert log.serving("mail") == [ONE, TWO], "a tie keeps the member"
    log.put(SetAlive(0, B, False))
    assert (log.serving("mail"), log.serving("web")) == ([TWO], [ONE, TWO])
    log.report("one", "tcp 25", "up")
    assert log.serving("mail") == [ONE, TWO]


def test_a_check_picks_the_writer_and_can_drain(log: Log) -> None:
    writer = {"name": "db", "port": 5432, "nodes": ["one", "two"], "check": {"http": "/primary", "port": 8008}}
    log.set(writer, {**writer, "name": "same", "port": 5433})
    assert len(checks_to_run(log.state, log.file)["one"].members) == 2  # This includes the check of the service web.
    assert log.serving("db") == []
    log.report("one", "/primary", "up")
    assert log.serving("db") == [ONE]
    log.set({**writer, "check": {"http": "/leader", "port": 8008}})
    assert log.serving("db") == [ONE]
    log.report("one", "/leader", "drain")
    assert (log.serving("db"), log.state.view().failed) == ([], {})
    log.report("one", "/leader", "down")
    assert log.state.view().failed == {"db": {log.state.nodes["one"].number}}
    assert log.restored() == log.state


def test_members_have_their_own_port_weight_and_backup(log: Log) -> None:
    log.set(
        {
            **MAIL,
            "slow_start": "10s",
            "nodes": ["one:1", {"node": "one", "port": 2, "weight": 3}, {"node": "two", "backup": True}],
        }
    )
    assert TWO not in log.serving("mail"), "a backup waits for the first checks of the others"
    log.report("one", "tcp", "down")
    assert log.serving("mail") == [TWO]
    log.report("one", "tcp", "up")
    assert (log.serving("mail"), list(log.state.weights("mail").values())) == ([f"{ONE}:1", f"{ONE}:2"], [1, 3])
    log.put(SlowStart(10_000))
    assert list(log.state.weights("mail").values()) == [10, 30]
    log.put(Report(0, A, (NotServing("one"),)))
    assert (log.serving("mail"), len(log.state.view().nodes)) == ([TWO], 1)


def test_replaced_members_serve_until_a_new_one_does(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """They also keep their number for open flows, until it is needed again."""
    monkeypatch.setattr(state_builder, "MAX_NODES", 4)
    log.set({**MAIL, "nodes": ["one:1"]})
    for port in (2, 3, 4):
        log.set({**MAIL, "nodes": [f"one:{port}"]})
        assert log.serving("mail") == [f"{ONE}:{port - 1}"]
        log.report("one", f"tcp {port}", "up")
        assert log.serving("mail") == [f"{ONE}:{port}"]
        assert set(log.state.nodes["one"].ports) == {port - 1, port}


def test_a_load_balancer_runs_no_command_that_only_the_log_has(log: Log) -> None:
    check = {"command": ["true"]}
    log.set({**WEB, "check": check}, owner=FILE, node=[{**NODES[0], "check": check}])
    for file, count in ((log.file, 0), (log.state.file, 3)):
        assert sum(len(plan.machine) + len(plan.members) for plan in checks_to_run(log.state, file).values()) == count


@pytest.mark.thorough("its input is large")
def test_many_services_have_small_tables_and_are_rebalanced_one_by_one(log: Log) -> None:
    services = [{"name": f"s{n}", "port": 1_000 + n, "nodes": [f"one:{n}", f"two:{n}"]} for n in range(1, 400)]
    pieces = list(parts(change_of({"service": services}, OPERATOR, True)))
    for part, piece in enumerate(pieces):
        log.put(Configure(0, piece, part, part + 1 < len(pieces)))
    assert len(pieces) > 1
    assert len(log.state.tables["s1"].owners) == 2 * 256
    assert sum(1 for _ in apply_in_steps(log.state, proposed(Report(0, A, (NotServing("one"),)), 999), 0, 0)) >= 400


def test_with_an_older_version_the_leaders_file_is_in_force_again(log: Log) -> None:
    log = Log(log.file, version="0.4.0")
    plain = log.file.as_of((0, 3))
    log.put(Announce(0, C, "", "0.3.0", plain, False, False, (A, B, C)))
    assert (log.state.revision, log.state.shared, log.serving("web")) == (0, plain, [ONE, TWO])
    assert "runs gale 0.3.0" in log.set(MAIL)
    me = Announce(0, A, "", "0.4.0", file_of({**WEB, "nodes": ["one"]}, MAIL), False, True, (A, B, C))
    assert next_proposal(log.state, me, leads=True, connected={A, B, C}, time_ms=0) is None


def test_an_older_version_takes_no_service_away(log: Log) -> None:
    log.set(MAIL)
    log.put(Announce(0, C, "", "0.3.0", log.file.as_of((0, 3)), False, True, (A, B, C)))
    assert list(log.state.tables) == ["web", "mail"]


SERVICE = f"{MINIMAL_LB}[[service]]\nname = 'a'\nport = 1\n"


def test_an_exported_file_changes_nothing(
    log: Log,
) -> None:
    check = {"http": "/", "headers": {"Authorization": "secret"}}
    log.set({**MAIL, "mode": "l3"}, node=[{"address": "10.1.0.3"}])
    log.set({"name": "a", "port": 1, "nodes": ["one:2"]}, owner="shop")
    log.set({"name": "a", "port": 1, "nodes": ["one:2", {"node": TWO, "check": check}]}, owner="shop")
    assert "secret" not in str((log.state.transitions, log.state.history, log.state.shared.pairs))
    log.set({"name": "b", "port": 2}, owner="b", floating_address=[{"public": ["203.0.113.1"], "source": ["10.0.0.9"]}])
    before = log.state
    file = loaded(to_toml({**loaded(MINIMAL_LB).own_tables, **before.shared.tables()}, "")).shared
    assert not log.change(Change.to(FILE, file))
    assert (log.state.owners, file.digest) == (before.owners, before.shared.digest)


def test_a_file_with_services_has_the_service_default_only_if_it_asks_for_it() -> None:
    node = f"{SERVICE}[[node]]\naddress = '{ONE}'\n"
    texts = (SERVICE, node, f"{node}services = ['default']", f"{MINIMAL_LB}clients_port = false")
    assert [list(loaded(text).shared.by_name) for text in texts] == [["a"], ["a"], ["default", "a"], []]


@pytest.mark.parametrize(
    ("public", "rest", "warns"),
    [
        ("", '[[service]]\nname = "a"\nport = 1', False),
        ("", f'[forwarding]\ntarget_port = 2\n[[service]]\nname = "a"\nport = 1\nnodes = ["{ONE}"]', True),
        ("", f'[[service]]\nname = "a"\nport = 1\nnodes = ["{ONE}"]', False),
        ("", '[[service]]\nname = "default"\nport = 1', False),
        ("", "", False),
        ("clients_port = 8080", '[[service]]\nname = "a"\nport = 1', False),
        ("clients_port = false", '[[service]]\nname = "a"\nport = 1', False),
    ],
)
def test_a_port_that_the_file_does_not_mention_gets_a_warning(public: str, rest: str, warns: bool) -> None:
    warnings = loaded(f"{MINIMAL_LB}{public}\n[private_interface]\n{rest}").warnings
    assert ["the service default forwards port 8080" in warning for warning in warnings] == ([True] if warns else [])


def test_a_file_whose_services_have_no_nodes_gets_a_warning() -> None:
    assert loaded(MINIMAL_LB).warnings[0].startswith("no node can serve default: list servers as [[node]]")
    for rest in ("[private_interface]", f"[[node]]\naddress = '{ONE}'"):
        assert not loaded(MINIMAL_LB + rest).warnings


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ("nodes = ['10.1.0.256']", "not an IPv4 address"),
        ("nodes = ['127.0.0.1:80']", "over the network"),
        ("nodes = ['10.1.0.1:0']", "a port if it has its own"),
        ("nodes = ['10.1.0.1', '10.1.0.1:1']", "is there twice"),
        ("nodes = ['10.1.0.1:2']\nmode = 'l2'", "needs mode l4"),
        ("nodes = ['10.1.0.1:2']\nports = [5]", "without further"),
        ("nodes = ['db']", "has this name"),
    ],
)
def test_wrong_members_are_refused(keys: str, words: str) -> None:
    assert re.search(rf"service\[0\]\.nodes.*{words}", refusal(SERVICE + keys))


def test_with_routes_only_l4_is_limited_once_every_load_balancer_knows_that() -> None:
    address = FloatingAddress(("203.0.113.10",), ("10.1.0.50",), routed=True)
    log = Log(replace(file_of(node=NODES), floating=(address,)), version="0.8.0")
    direct = {"name": "direct", "port": 1, "ports": ["2-300"], "mode": "l3"}
    for upgraded in (A, B, C):
        assert log.set(direct).endswith(
            '300 addresses, ports and protocols, and the limit is 255 with announce = "route"'
        )
        log.put(Announce(0, upgraded, "", "0.9.0", log.file.as_of((0, 3)), False, upgraded == A, (A, B, C)))
    assert not log.set(direct)
    assert not log.set({"name": "nat", "port": 1001, "ports": ["1002-1255"]})
    assert "256 addresses, ports and protocols, and the limit is 255" in log.set({"name": "more", "port": 2000})
