"""Tests the translation of Kubernetes objects into gale's tables. e2e/kubernetes uses a real API server."""

import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from gale.cli.kubernetes import main
from gale.core.apply import apply_in_steps
from gale.core.changes.validation import Reserved, validate_config
from gale.core.config.config_change import change_of
from gale.core.config.keys import from_table, keys_of, newest_addition
from gale.core.health.member_health import checks_to_run
from gale.core.state.cluster_state import UP
from gale.core.state.commands import NotServing
from gale.core.steps import at_once
from gale.errors import ConfigError
from gale.kubernetes.config import AddressPool, KubernetesConfig, MetricsPort, load_kubernetes
from gale.kubernetes.identity import cluster_mark, entries_belong_to_cluster
from gale.kubernetes.objects import EXCLUDED, EndpointSlice, Json, KubeNode, KubeObjects, KubeService
from gale.kubernetes.status import Observations, apply_observations, new_status, released_status
from gale.kubernetes.translate import SOURCE_RANGES, ServiceLedger, Translation, translate
from tests.unit.service_log import Log, file_of
from tests.unit.states import A, seen
from tests.unit.strategies import proposed

SAMPLE = Path(__file__).parents[3] / "cmd/kubernetes.toml"
ONE, TWO, THREE = (f"203.0.113.{number}" for number in (1, 2, 3))
POOLS = [
    {"name": "small", "ranges": [f"{ONE}-{THREE}"], "source": ["10.0.0.8"]},
    {"name": "wide", "ranges": ["192.0.2.0/24", "2001:db8::/64"], "source": ["10.0.0.9", "fd00::9"]},
]
CONFIG = from_table(KubernetesConfig, {"pool": [POOLS[0], POOLS[1] | {"automatic": False}]})
LOCAL = {"externalTrafficPolicy": "Local", "healthCheckNodePort": 32000}
TERMINATING = {"ready": False, "terminating": True}


def service(path: str, annotations: Json | None = None, port: int = 80, has: str = "", **spec: Any) -> KubeService:
    namespace, _, name = path.rpartition("/")
    written = {
        "metadata": {"name": name, "namespace": namespace or "shop", "uid": path, "annotations": annotations or {}},
        "spec": {"type": "LoadBalancer", "ports": [{"port": port, "nodePort": 30_000 + port}], **spec},
        "status": {"loadBalancer": {"ingress": [{"ip": has}]}} if has else {},
    }
    return msgspec.convert(written, KubeService)


def node(number: int, address: str = "", **metadata: Any) -> KubeNode:
    addresses = [{"type": "ExternalIP", "address": "198.51.100.1"}] if not address else []
    addresses += [{"type": "InternalIP", "address": address or f"10.1.0.{number}"}]
    return msgspec.convert(
        {"metadata": {"name": f"n{number}", **metadata}, "status": {"addresses": addresses}}, KubeNode
    )


class Rounds:
    """Rounds translates repeatedly. It validates each round's tables, and puts them into the log for the next."""

    def __init__(self, config: KubernetesConfig = CONFIG) -> None:
        self.config, self.known, self.nodes, self.pods = config, ServiceLedger(), [node(1), node(2), node(3)], []

    def __call__(self, *services: KubeService) -> list[Translation]:
        endpoints = [
            {"addresses": [f"10.244.0.{number}"], "nodeName": f"n{on}", "conditions": conditions}
            for number, (on, conditions) in enumerate(self.pods)
        ]
        metadata = {"name": "a", "namespace": "shop", "labels": {"kubernetes.io/service-name": "a"}}
        pods = msgspec.convert({"metadata": metadata, "endpoints": endpoints or None, "ports": [{}]}, EndpointSlice)
        objects = KubeObjects({e.path: e for e in services}, {e.path: e for e in self.nodes}, {"1": pods, "2": pods})
        found = translate(self.config, objects, self.known)
        self.known.logged = {name: translation.tables for name, translation in found.items() if translation.tables}
        tables = {"service": [table for translation in found.values() for table in translation.tables]}
        self.change = change_of(tables | {"floating_address": [e.floating_address for e in CONFIG.pools]}, "k8s", True)
        at_once(validate_config(self.change.shared, Reserved(), str))
        return sorted(found.values(), key=lambda translation: services.index(translation.service))

    def addresses(self, *services: KubeService) -> list[str]:
        return [",".join(translation.addresses) for translation in self(*services)]


def test_only_the_configured_class_is_served_and_the_addresses_of_others_are_avoided() -> None:
    services = service("a", has=ONE), service("b", loadBalancerClass="gale"), service("c", type="NodePort")
    assert [translation.service for translation in Rounds()(*services)] == [services[0]]
    rounds = Rounds(replace(CONFIG, load_balancer_class="gale"))
    rounds.known.foreign = [TWO]
    assert [(translation.service, translation.addresses) for translation in rounds(*services)] == [
        (services[1], [THREE])
    ]


def test_requested_and_present_addresses_come_before_new_ones() -> None:
    services = service("a"), service("b", loadBalancerIP=TWO), service("c", has=ONE), service("d")
    assert Rounds().addresses(*services) == [THREE, TWO, ONE, ""]


def test_the_log_takes_precedence_over_a_status() -> None:
    rounds = Rounds()
    rounds(service("z/z"))
    assert rounds.addresses(service("a", has=ONE), service("z/z", has=THREE)) == [TWO, ONE]


def test_the_longest_unused_address_is_next() -> None:
    rounds = Rounds()
    rounds.known.last_used = {ONE: 2, TWO: 1}
    assert rounds.addresses(*map(service, "abc")) == [THREE, TWO, ONE]


def test_an_address_is_shared_on_other_ports_and_in_one_namespace_only() -> None:
    rounds, asks = Rounds(), {"gale/addresses": ONE}
    first = rounds(service("z"))
    taken, shared, other, *rest = rounds(service("a", asks), service("b", asks, 81), service("a/a", asks), service("z"))
    assert (rest, shared.addresses, taken.addresses, other.addresses) == (first, [ONE], [], [])
    assert f"Service shop/z has tcp port 80 of {ONE}" in taken.message
    assert "is in use outside this namespace" in other.message


@pytest.mark.parametrize(
    ("pool", "policy", "addresses"),
    [("wide", "Require", "2001:db8::1,192.0.2.1"), ("small", "Prefer", ONE), ("small", "Require", "")],
)
def test_dual_stack(pool: str, policy: str, addresses: str) -> None:
    both = service("a", {"gale/pool": pool}, ipFamilies=["IPv6", "IPv4"], ipFamilyPolicy=f"{policy}DualStack")
    assert Rounds().addresses(both) == [addresses]


@pytest.mark.parametrize(
    ("bad", "words", "stays"),
    [
        (service("a", {"gale/pool": "nope"}), "there are small, wide", True),
        (service("a", {"gale/poll": "wide"}), "unknown annotation", True),
        (service("a", {"gale/proxy-protocol": "yes"}), 'must be "true" or "false"', True),
        (service("a", {"gale/proxy-protocol": "true", "gale/mode": "l2"}), "needs mode l4", True),
        (service("a", {"gale/addresses": f"{ONE}, {TWO}"}), "one for each of IPv4", True),
        (service("a", loadBalancerIP="web"), "not an IP address", True),
        (service("a", loadBalancerIP="198.51.100.9"), f"use one of {ONE}-{THREE}", True),
        (service("a", ports=[{"port": 80}]), "l4 needs a node port", False),
        (service("a", ports=[{"port": 80, "protocol": "SCTP"}]), "TCP and UDP", False),
        (service("a", loadBalancerSourceRanges=["010.0.0.0/8"]), "loadBalancerSourceRanges", False),
        (service("a", {"gale/mode": "", SOURCE_RANGES: "10.0.0.0/8"}), "gale/mode", False),
    ],
)
def test_a_bad_service_is_refused_alone_and_keeps_what_is_safe(bad: KubeService, words: str, stays: bool) -> None:
    refused, good = Rounds()(bad, service("b"))
    assert (refused.reason, refused.addresses, good.reason) == ("Refused", [], "Served")
    assert words in refused.message
    rounds = Rounds()
    rounds(service("a"))
    rounds.nodes = [node(4)]
    (edited,) = rounds(bad)
    assert (edited.addresses, [table["nodes"] for table in edited.tables]) == ([ONE], [["10.1.0.4"]] * stays)


PATHS = st.sampled_from(["a/a", "a/b", "b/a", f"b/{'x' * 62}1", f"b/{'x' * 62}2"])
NOTES = st.sampled_from([{}, {}, {"gale/addresses": ONE}, {"gale/addresses": TWO}, {"gale/mode": "\0"}])


@given(st.lists(st.dictionaries(PATHS, st.tuples(NOTES, st.integers(80, 81))), max_size=6), st.randoms())
def test_no_address_changes_or_doubles_when_the_log_or_the_status_is_lost(history: list[Json], random: Any) -> None:
    rounds, has = Rounds(), dict[str, str]()
    for wishes in history:
        if random.random() < 0.5:
            rounds.known.logged = {}
        logged = {address for tables in rounds.known.logged.values() for address in tables[0]["addresses"]}
        alone = {path for path, address in has.items() if address in logged and [*has.values()].count(address) == 1}
        services = [service(path, *wish, "" if path in alone else has.get(path, "")) for path, wish in wishes.items()]
        before, has = has, dict(zip(wishes, rounds.addresses(*services), strict=True))
        for path, address in has.items():
            assert not before.get(path) or address in (before[path], wishes[path][0].get("gale/addresses"))
            assert not address or {other[0] for other in has if has[other] == address} == {path[0]}


@pytest.mark.parametrize("paths", [("a", "b"), ("x/a", "y/b"), ("x/a", "y/b", "z/c")])
def test_services_exchange_requested_addresses(paths: tuple[str, ...]) -> None:
    rounds, first = Rounds(), [ONE, TWO, THREE][: len(paths)]
    for wanted in (first, [*first[1:], ONE]):
        found = rounds(*(service(path, loadBalancerIP=address) for path, address in zip(paths, wanted, strict=True)))
        assert [(result.reason, *result.addresses) for result in found] == [("Served", address) for address in wanted]


def test_services_at_one_address_exchange_ports() -> None:
    rounds = Rounds()
    for a, b in ((80, 81), (81, 80)):
        found = rounds(service("a", port=a, loadBalancerIP=ONE), service("b", port=b, loadBalancerIP=ONE))
        assert [translation.tables[0]["port"] for translation in found] == [a, b]


def test_nobody_takes_the_address_of_a_service_whose_move_is_refused() -> None:
    rounds = Rounds()
    rounds(*map(service, "abc"))
    found = rounds(service("a", loadBalancerIP=TWO), service("b", loadBalancerIP=THREE), service("c"), service("d"))
    assert [(translation.addresses, len(translation.tables)) for translation in found] == [
        ([ONE], 1),
        ([TWO], 1),
        ([THREE], 1),
        ([], 0),
    ]


@pytest.mark.parametrize(
    ("key", "value", "address"),
    [
        ("metallb.io/loadBalancerIPs", THREE, THREE),
        ("metallb.universe.tf/loadBalancerIPs", f" {TWO}", TWO),
        ("kube-vip.io/loadbalancerIPs", TWO, TWO),
        ("lbipam.cilium.io/ips", TWO, TWO),
        ("metallb.io/address-pool", "wide", "192.0.2.1"),
    ],
)
def test_annotations_for_other_load_balancers_count_but_an_upgrade_moves_no_address(
    key: str, value: str, address: str
) -> None:
    assert Rounds().addresses(service("a", {key: value})) == [address]
    assert Rounds().addresses(service("a", {key: value}, loadBalancerIP=ONE)) == [ONE]
    assert f"{key} = " in Rounds()(service("a", {key: "nonsense"}))[0].message
    rounds = Rounds()
    (kept,) = rounds(service("a", {key: value}, has=ONE))
    assert (kept.addresses, f"{key} is ignored" in kept.full_message) == ([ONE], True)
    rounds.known.edited = {"a"}
    assert rounds.addresses(service("a", {key: value}, has=ONE)) == [address]


def test_local_is_weighted_by_pods_and_terminating_ones_are_backups() -> None:
    def members(*pods: tuple[int, Json], **spec: Any) -> list[tuple[object, ...]]:
        rounds.pods = pods
        (table,) = rounds(service("a", **LOCAL, **spec))[0].tables
        kinds = [
            next((key for key in ("backup", "drain") if key in member), member.get("weight"))
            for member in table["nodes"]
        ]
        return [
            (member["node"][-1], kind, member.get("check", table["check"])["port"])
            for member, kind in zip(table["nodes"], kinds, strict=True)
        ]

    rounds, unready = Rounds(), {"ready": False, "serving": False}
    assert members((1, {}), (1, {}), (2, TERMINATING), (3, unready), (9, {})) == [
        ("1", 2, 32000),
        ("2", "backup", 10256),
    ]
    assert members((1, unready), (2, TERMINATING | unready)) == [("1", "drain", 10256), ("2", "drain", 10256)]
    assert members((1, unready), ports=[{"port": 80, "nodePort": 30_080, "protocol": "UDP"}]) == []


@pytest.mark.parametrize("upgraded", [False, True])
def test_newer_keys_wait_for_all_load_balancers(upgraded: bool) -> None:
    rounds, ports = Rounds(), [{"port": 53, "nodePort": 30_053, "protocol": protocol} for protocol in ("TCP", "UDP")]
    rounds.known.failure_keys, rounds.pods = upgraded, [(1, {})]
    tcp, udp = rounds(service("a", ports=ports, **LOCAL))[0].tables
    assert (tcp.get("on_failure"), udp.get("on_failure")) == ("keep" if upgraded else None, None)
    assert any(newest_addition(entry).since > (0, 4) for entry in rounds.change.services) == upgraded


def test_without_kube_proxys_health_port_the_node_ports_are_checked() -> None:
    rounds, udp = Rounds(), {"port": 53, "nodePort": 30_053, "protocol": "UDP"}
    rounds.known.health_port_usable = False
    ports = [udp, {"port": 80, "nodePort": 30_080}, {"port": 81, "nodePort": 30_081}]
    mixed, alone = rounds(service("a", ports=ports), service("b", ports=[udp]))
    assert [table["check"] for table in mixed.tables] == [{"tcp": 30_080}, {"tcp": 30_080}, {"tcp": 30_081}]
    assert alone.tables[0]["check"] == {"ping": True}


@pytest.mark.parametrize(
    ("was", "pods", "routing", "node_port", "overdue", "reason"),
    [
        ("", [(1, {})], "", "", False, "Served"),
        ("", [(1, TERMINATING)], "", "", False, "Served"),
        ("", [(1, {})], "", None, False, "Pending"),
        ("", [(1, {})], "no check passes", "", False, "Pending"),
        ("Pending", [(1, {})], "no check passes", "", True, "Unreachable"),
        ("Served", [(1, {})], "", "the port is closed", False, "Unreachable"),
        ("Served", [(1, {})], None, None, False, "Served"),  # another instance has just begun to write
        ("Unreachable", [(1, {})], None, None, False, "Unreachable"),
        ("Served", [(1, {"ready": False})], "", "", False, "NoPods"),
    ],
)
def test_the_condition_follows_pods_checks_and_node_ports(
    was: str, pods: list[Any], routing: str | None, node_port: str | None, overdue: bool, reason: str
) -> None:
    rounds, one = Rounds(), service("a", has=ONE)
    rounds.pods, one.status["conditions"] = pods, [{"type": "gale/Served", "reason": was}]
    seen = Observations(
        *({} if problem is None else {"k8s.shop.a.tcp-80": problem} for problem in (routing, node_port))
    )
    (condition,) = new_status(CONFIG, apply_observations(CONFIG, rounds(one)[0], seen, overdue), "now")["conditions"]
    assert (condition["reason"], condition["status"]) == (reason, str(reason == "Served"))
    assert reason != "Unreachable" or (routing or node_port or "") in condition["message"]


@pytest.mark.parametrize(
    ("has", "served", "left"),
    [
        (ONE, ONE, []),
        ("198.51.100.7", "198.51.100.7", []),  # of a pool that was removed
        ("198.51.100.8", ONE, ["198.51.100.8"]),  # another controller has given it an address
        ("198.51.100.8", "198.51.100.8", None),  # a second gale serves it
    ],
)
def test_only_gales_own_part_is_removed_from_a_foreign_status(has: str, served: str, left: list[str] | None) -> None:
    one = service("a", has=has, loadBalancerClass="other")
    assert released_status(CONFIG, one, ()) is None
    one.status["conditions"] = [{"type": "gale/Served", "status": "True", "message": f"served at {served}"}]
    status = released_status(CONFIG, one, {"198.51.100.7"})
    assert (status and [ingress["ip"] for ingress in status["loadBalancer"]["ingress"] or ()]) == left


SAME_POOLS, OTHER_POOLS = [text for pool in CONFIG.pools for text in pool.ranges], ["198.51.100.0/24"]


@pytest.mark.parametrize(
    ("mark", "ranges", "web", "nodes", "belongs"),
    [
        ("cluster default/kubernetes", OTHER_POOLS, None, [], True),
        ("", OTHER_POOLS, service("web", has=ONE), [], True),  # upgraded, with new pools
        ("", SAME_POOLS, None, [node(1)], True),  # upgraded, and the Service was deleted meanwhile
        ("cluster before", SAME_POOLS, service("web", has=ONE), [], True),  # default/kubernetes was created again
        ("cluster default/kubernetes class old", SAME_POOLS, None, [], True),
        ("cluster default/kubernetes class second", OTHER_POOLS, None, [node(1)], False),
        ("", OTHER_POOLS, service("web"), [node(1)], False),
        ("", SAME_POOLS, service("web"), [node(7)], False),
        (
            "cluster other",
            SAME_POOLS,
            service("web", has=ONE, ports=[{"port": 80, "nodePort": 31_000}]),
            [node(1)],
            False,
        ),
    ],
)
def test_entries_in_the_log_are_attributed_to_the_right_cluster(
    mark: str, ranges: list[str], web: KubeService | None, nodes: list[KubeNode], belongs: bool
) -> None:
    rounds = Rounds()
    rounds(service("web"))
    services = filter(None, [service("default/kubernetes", type="ClusterIP"), web])
    objects = KubeObjects({item.path: item for item in services}, {item.path: item for item in nodes}, {})
    assert cluster_mark(CONFIG, objects) == "cluster default/kubernetes"
    assert entries_belong_to_cluster(CONFIG, objects, rounds.known, mark, ranges) == belongs
    assert entries_belong_to_cluster(CONFIG, objects, ServiceLedger(), mark, [])


def test_nodes_that_are_deleted_excluded_or_odd_are_left_out() -> None:
    rounds = Rounds()
    rounds.nodes = [node(1, deletionTimestamp="now"), node(2, labels={EXCLUDED: ""}), node(3, "127.0.0.1")]
    assert [(translation.reason, translation.tables[0]["nodes"]) for translation in rounds(service("a"))] == [
        ("NoNodes", [])
    ]
    rounds.nodes += [node(4), node(5, "10.1.0.4")]
    assert rounds(service("a"))[0].tables[0]["nodes"] == ["10.1.0.4"]


def test_a_status_is_written_once_and_keeps_the_conditions_of_others() -> None:
    other_condition = {"type": "Theirs"}
    new = msgspec.structs.replace(
        service("a", {"gale/proxy-protocol": "true"}), status={"conditions": [other_condition]}
    )
    (found,) = Rounds()(new)
    status = new_status(CONFIG, found, "now")
    assert status["loadBalancer"] == {"ingress": [{"ip": ONE, "ipMode": "Proxy"}]}
    written = msgspec.structs.replace(new, status=status)
    assert new_status(CONFIG, replace(found, service=written), "later") is None
    changed = msgspec.structs.replace(service("a", type="NodePort"), status=status)
    assert released_status(CONFIG, changed, ()) == {"loadBalancer": {"ingress": None}, "conditions": [other_condition]}


def test_a_node_of_200_services_has_one_check_and_fails_in_steps_between_which_leases_are_renewed() -> None:
    rounds = Rounds()
    rounds(*(service(f"s{number}", {"gale/pool": "wide"}, 1 + number) for number in range(200)))
    log = Log(file_of())
    assert not log.change(rounds.change)
    log.admit()
    checks = checks_to_run(log.state, log.file)
    assert [len(planned.members) for planned in checks.values()] == [1, 1, 1]
    for name in checks:
        log.report(name, "", UP)
    assert sum(1 for _ in apply_in_steps(log.state, proposed(seen(A, NotServing(name)), 1 << 40, A), 99, 1)) >= 200


def test_the_sample_has_every_key_with_its_default(tmp_path: Path) -> None:
    text = SAMPLE.read_text()
    for name in {*keys_of(KubernetesConfig), *keys_of(AddressPool), *keys_of(MetricsPort)} - {"pool", "web"}:
        text = text.replace(f"\n# {name} = ", f"\n{name} = ")
        assert f"\n{name} = " in text
    (tmp_path / "all.toml").write_text(text, "utf-16")
    assert load_kubernetes(tmp_path / "all.toml") == load_kubernetes(SAMPLE)


@pytest.mark.parametrize(
    ("pool", "words"),
    [
        ('ranges = ["2001:db8::/64"]', "add an unused IPv6 address"),
        ('ranges = ["203.0.113.0/24"]\nmode = "l2"', "pool b has 203.0.113.64 too"),
        ('ranges = ["192.0.2.1"]\nsource = ["192.168.1.111"]', "has 192.168.1.111 too"),
        ('ranges = ["everything"]', "not a range"),
    ],
)
def test_an_invalid_pool_is_refused(tmp_path: Path, pool: str, words: str) -> None:
    (tmp_path / "k.toml").write_text(f'{SAMPLE.read_text()}[[pool]]\nname = "b"\n{pool}')
    with pytest.raises(ConfigError, match=words):
        load_kubernetes(tmp_path / "k.toml")


@pytest.mark.skipif(not find_spec("lightkube"), reason="needs lightkube: scripts/install --dev")
@pytest.mark.parametrize("text", [None, "", "token: 'secret", "clusters: []\ncontexts: []\ncurrent-context: a"])
def test_a_wrong_kubeconfig_gets_one_line(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "kubeconfig").write_text(text)
    (tmp_path / "k.toml").write_text(f'kubeconfig = "{tmp_path}/kubeconfig"\n{SAMPLE.read_text()}')
    done = CliRunner().invoke(main, ["--config", str(tmp_path / "k.toml"), "--check"])
    (line,) = done.output.splitlines()
    assert done.exit_code == 2
    assert f"kubeconfig: {'cannot be read' if text is None else 'not a kubeconfig'}" in line
    assert "'secret" not in line


def test_a_missing_optional_dependency_gets_one_line_that_says_how_to_install_it() -> None:
    code = "import sys; sys.modules['lightkube'] = None; from gale.cli.kubernetes import main; main()"
    done = subprocess.run([sys.executable, "-c", code, "--config", "none"], capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert line.endswith("sudo scripts/install --kubernetes")
