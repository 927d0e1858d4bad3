"""Tests gale-kubernetes with a real API server and kube-proxy, and only the rights of cmd/kubernetes-rbac.yaml."""

import asyncio
import json
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from e2e.containers.doc_commands import blocks, documented
from e2e.kubernetes.cluster import (
    API_PAGE,
    CLIENT,
    LBS,
    MORE_POOLS,
    OWNER,
    PAGE,
    SOURCE,
    Cluster,
    broken,
    running_cluster,
    wait_for,
)
from e2e.kubernetes.control_plane import ADMIN, API, API_FLOATING, CONTROL, NODES, PAUSE_S, kubeconfig, not_installed
from gale.errors import RemoteError
from gale.kubernetes.config import load_kubernetes
from gale.kubernetes.objects import EXCLUDED
from gale.kubernetes.owner import ConfigOwner, StaleRevisionError
from gale.kubernetes.translate import ServiceLedger
from gale.rpc.client import Server, operator_link
from gale_lab import processes
from gale_lab.faults import Faults
from tests.support.connections import connect
from tests.support.labs import lab_prefix
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(bool(not_installed()), reason=not_installed()),
    pytest.mark.timeout(900),
]
LOCAL = {"externalTrafficPolicy": "Local"}
AS_GALE = "--subresource status --as system:serviceaccount:kube-system:gale"
ROLE = "/apis/rbac.authorization.k8s.io/v1/clusterroles/gale"


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster(lab_prefix("gale-k8s")) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    """Reset the shared cluster to have no Services, and one pod of the app `web` on each node."""
    for lb in LBS:
        shared.lab.start(lb)
    shared.start_api_server()
    shared.start_controllers()
    shared.call("DELETE", "services?labelSelector=!component")
    shared.call("DELETE", "pods?labelSelector=app!=web&gracePeriodSeconds=0")
    shared.wait_synced()
    wait_for(lambda: not shared.committed_services())
    logs = {log: log.stat().st_size for lb in LBS for log in map(shared.lab.store.log, (lb, f"{lb}-kubernetes"))}
    yield shared
    for log, size in logs.items():
        print(log.name, text := log.read_bytes()[size:].decode(), sep="\n")  # noqa: T201 - shown with a failure
        assert "internal error" not in text
        assert "truncated" not in text


def wait_event(cluster: Cluster, name: str, words: str) -> None:
    wait_for(lambda: any(words in event for event in cluster.events(name)))


def shares(cluster: Cluster, name: str, lb: str = LBS[0]) -> dict[str, int]:
    """Return each node's percentage of a Service's slots, by the last digit of the node's address."""
    (service,) = cluster.gale("GetServices", lb, name=f"k8s.default.{name}.tcp-80").services
    return {share.node[-1]: round(100 * share.slots / service.slots) for share in service.shares if share.slots}


def test_the_commands_of_the_manual_serve_the_api_server_and_a_service(cluster: Cluster) -> None:
    _, _, service = blocks(PAGE)
    cluster.wait_for_api()
    assert "node-2" in cluster.type("client", documented(API_PAGE, "your machine"))
    assert " sees " in cluster.type("client", service.text)
    (address,) = cluster.addresses("web")
    assert wait_for(cluster.committed_services)["web.tcp-80"]["addresses"] == [address]
    wait_event(cluster, "web", f"Normal Served: served at {address}")
    cluster.wait_pods(address, cluster.web)


def test_tcp_and_udp_and_both_families_answer_and_a_full_pool_waits(cluster: Cluster) -> None:
    ports = [
        {"name": protocol.lower(), "port": 80, "targetPort": 8080, "protocol": protocol} for protocol in ("TCP", "UDP")
    ]
    cluster.add_service("both", {"gale/pool": "single"}, ports=ports, ipFamilyPolicy="RequireDualStack")
    address = cluster.served("both")
    assert cluster.addresses("both") == ["10.77.1.60", "fd77:1::60"]
    with connect(cluster.lab, "client", (address, 80), socket.SOCK_DGRAM, timeout_s=1) as flow:
        assert wait_for(lambda: flow.send(b"hello") and flow.recv(100)) == b"hello"
    cluster.add_service("late", {"gale/pool": "single"})
    wait_event(cluster, "late", "Warning Refused: pool single has no free IPv4 address")
    assert not cluster.addresses("late")
    cluster.call("DELETE", "services/both")
    assert cluster.served("late") == address


def test_bad_and_foreign_services_stop_no_other(cluster: Cluster) -> None:
    cluster.add_service("first", {"note": "a\x85b\u2028c \N{SNOWMAN}"})
    address = cluster.served("first")
    operator_tables = {"service": [{"name": "theirs", "port": 81, "addresses": [address], "nodes": []}]}
    wait_for(lambda: cluster.gale("ApplyConfig", tables=json.dumps(operator_tables)))
    try:
        cluster.add_service("foreign", loadBalancerClass="example.com/other")
        cluster.add_service("odd", {"gale/mode": "l7\n" * 10_000})
        ports = [{"name": "new", "port": 81, "targetPort": 8080}]
        ports += [{**cluster.call("GET", "services/first")["spec"]["ports"][0], "name": "old"}]
        cluster.call("PATCH", "services/first", {"spec": {"ports": ports}})
        cluster.add_service(long := "x" * 63)
        cluster.served(long)
        wait_event(cluster, long, "Normal Served")
        wait_event(cluster, "odd", 'must be "l4" or "l2"')
        wait_event(cluster, "first", "theirs, which belongs to operator; its earlier ports stay served")
        assert cluster.served("first") == address
        assert cluster.status("foreign") == {"loadBalancer": {}}
        assert not cluster.events("foreign")
        wait_for(lambda: 'services{reason="Refused"} 2' in cluster.get_page(cluster.leader(), "/metrics"))
    finally:
        wait_for(lambda: cluster.gale("ApplyConfig", remove=["service theirs"]))
    cluster.served("first", 81)


def test_services_that_are_deleted_or_change_type_during_a_downtime_are_removed(cluster: Cluster) -> None:
    for name in ("deleted", "changed"):
        cluster.add_service(name)
    shared, alone = cluster.served("deleted"), cluster.served("changed")
    cluster.add_service("stays", loadBalancerIP=shared, ports=[{"port": 81, "targetPort": 8080}])
    cluster.served("stays", 81)
    cluster.kill_controllers()
    cluster.call("DELETE", "services/deleted")
    cluster.call("PATCH", "services/changed", {"spec": {"type": "NodePort"}})
    cluster.start_controllers()
    wait_for(lambda: [*cluster.committed_services()] == ["stays.tcp-81"])
    wait_for(lambda: cluster.status("changed") == {"loadBalancer": {}})
    wait_for(lambda: cluster.silent(alone))
    assert cluster.served("stays", 81) == shared


def test_new_source_ranges_shut_other_clients_out(cluster: Cluster) -> None:
    cluster.add_service("guarded")
    address = cluster.served("guarded")
    cluster.call("PATCH", "services/guarded", {"spec": {"loadBalancerSourceRanges": [" 10.77.1.103/25"]}})
    wait_for(lambda: cluster.committed_services()["guarded.tcp-80"].get("allow") == ["10.77.1.0/25"])
    wait_for(lambda: cluster.silent(address) and cluster.get(address, machine=CONTROL))
    assert cluster.silent(address)


def test_the_proxy_protocol_shows_the_client(cluster: Cluster) -> None:
    cluster.add_service("proxied", {"gale/proxy-protocol": "true"}, ports=[{"port": 80, "targetPort": 8081}])
    address = cluster.served("proxied")
    assert wait_for(lambda: cluster.get(address))[1] == CLIENT


@pytest.mark.parametrize(("mode", "seen", "event"), [("l4", SOURCE, "Warning ClientHidden"), ("l2", CLIENT, "Normal")])
def test_local_follows_the_pods(cluster: Cluster, mode: str, seen: str, event: str) -> None:
    pair, single = {cluster.add_pod("a", 0, 3), cluster.add_pod("a", 0, 4)}, cluster.add_pod("a", 1, 3)
    cluster.add_service("local", {"gale/mode": mode}, "a", **LOCAL)
    address = cluster.served("local")
    wait_for(lambda: shares(cluster, "local") == {"0": 67, "1": 33})
    cluster.wait_pods(address, {*pair, single})
    assert wait_for(lambda: cluster.get(address))[1] == seen
    wait_event(cluster, "local", event)
    with cluster.connections(address) as kept:
        assert single in kept.values()
        cluster.delete_pod("a", single)
        cluster.wait_pods(address, pair)
        assert not broken(kept)
        for pod in pair:
            cluster.delete_pod("a", pod)
        cluster.wait_pods(address, {*pair, single})  # All pods are terminating, so all of them serve.
        assert not broken(kept)


def test_local_services_at_one_address_reach_their_own_pods(cluster: Cluster) -> None:
    for node, port in enumerate((80, 81)):
        ports = [{"port": port, "targetPort": 8080}]
        cluster.add_service(f"s{port}", {"gale/addresses": "10.77.1.99"}, f"s{port}", ports=ports, **LOCAL)
        cluster.add_pod(f"s{port}", node, 3)
    cluster.wait_pods("10.77.1.99", {"10.244.0.3"}, 80)
    cluster.wait_pods("10.77.1.99", {"10.244.1.3"}, 81)


def test_with_affinity_one_client_has_one_pod(cluster: Cluster) -> None:
    cluster.add_service("sticky", sessionAffinity="ClientIP", **LOCAL)
    address = cluster.served("sticky")
    wait_for(lambda: all(len(shares(cluster, "sticky", lb)) == 3 for lb in LBS))
    wait_for(lambda: len({cluster.get(address)[0] for _ in range(40)}) == 1)


def test_excluded_nodes_drain_and_cordoned_ones_stay(cluster: Cluster) -> None:
    def label(node: int, value: str | None) -> None:
        cluster.call("PATCH", f"nodes/node-{node}", {"metadata": {"labels": {EXCLUDED: value}}})

    cluster.add_service("spread", **LOCAL)
    cluster.wait_pods(address := cluster.served("spread"), cluster.web)
    try:
        with cluster.connections(address) as kept:
            cluster.call("PATCH", "nodes/node-1", {"spec": {"unschedulable": True}})
            label(0, "")
            cluster.wait_pods(address, {"10.244.1.2", "10.244.2.2"})
            label(1, "")
            label(2, "")
            wait_event(cluster, "spread", "Warning NoNodes")
            wait_for(lambda: cluster.silent(address))
            assert not broken(kept)
    finally:
        for node in NODES:
            label(node, None)
    cluster.wait_pods(address, cluster.web)


def test_connections_survive_new_pods_and_the_death_of_the_holder(cluster: Cluster) -> None:
    old, faults = {cluster.add_pod("a", node, 3) for node in (0, 1)}, Faults(cluster.lab)
    cluster.add_service("rolled", app="a", **LOCAL)
    cluster.wait_pods(address := cluster.served("rolled"), old)
    with cluster.connections(address) as kept:
        new = cluster.roll("a", address, old, [(2, 4), (0, 4)])
        assert not broken(kept)
        try:
            faults.isolate(cluster.wait_shared())
            assert not broken(kept), [dict(cluster.gale("GetLocalStatus", lb).verdicts) for lb in LBS]
            cluster.wait_pods(address, new)
        finally:
            faults.repair()


def test_deaths_of_controller_and_leader_and_a_lost_log_change_no_address(cluster: Cluster) -> None:
    names, seen = [f"s{number}" for number in range(12)], dict[str, list[str]]()

    def all_assigned() -> bool:
        for name in names:
            if (addresses := cluster.addresses(name)) or name in seen:
                assert seen.setdefault(name, addresses) == addresses
        assert len({address for (address,) in seen.values()}) == len(seen)
        return len(seen) == len(names)

    cluster.add_service("gap")
    cluster.served("gap")
    for number, name in enumerate(names):
        cluster.add_service(name)
        if number == 6:
            seen["s0"] = wait_for(lambda: cluster.addresses("s0"))
            cluster.kill(f"{(leader := cluster.leader())}-kubernetes")
            cluster.lab.kill(leader)
    wait_for(all_assigned)
    cluster.kill_controllers()
    for lb in LBS:
        cluster.lab.kill(lb)
        shutil.rmtree(cluster.lab.store.state(lb))
    cluster.call("DELETE", "services/gap")  # If addresses were assigned from scratch, one would fill this gap.
    cluster.add_service("newcomer")
    names.append("newcomer")
    for lb in LBS:
        cluster.lab.start(lb)
    cluster.start_controllers()
    wait_for(all_assigned, 60)
    wait_for(
        lambda: {name[:-7]: service["addresses"] for name, service in cluster.committed_services().items()} == seen
    )
    cluster.served("s0")


def test_a_stale_write_is_refused(cluster: Cluster) -> None:
    async def overtaken() -> None:
        async with operator_link(Server(f"unix:{cluster.socket(LBS[0])}")) as link:
            owner = ConfigOwner(load_kubernetes(cluster.folder / "lb-0.toml"), link, ServiceLedger())
            await owner.refresh()
            cluster.add_service("newer")
            wait_for(cluster.committed_services)
            for _ in range(10):
                with suppress(RemoteError):  # An election may be in progress.
                    await owner.commit({}, {})

    with pytest.raises(StaleRevisionError):
        asyncio.run(overtaken())
    assert [*cluster.committed_services()] == ["newer.tcp-80"]


def wait_condition(cluster: Cluster, name: str, words: str) -> None:
    until(lambda: None if words in (output := cluster.condition(name)) else output, WAIT_S, PAUSE_S)


@contextmanager
def firewall(cluster: Cluster, machines: list[str], hook: str, rule: str) -> Iterator[None]:
    """Add a rule that runs before kube-proxy's."""
    chain = f"chain blocked {{ type filter hook {hook} priority -300; {rule}; }}"
    try:
        for machine in machines:
            cluster.sh(machine, f"nft 'table inet test {{ {chain}; }}'")
        yield
    finally:
        for machine in machines:
            cluster.sh(machine, "nft delete table inet test || true")


def test_the_condition_is_true_only_while_a_node_serves(cluster: Cluster) -> None:
    nodes = [f"node-{number}" for number in NODES]
    cluster.add_service("honest", app="a")
    cluster.add_service("checked", **LOCAL)
    wait_condition(cluster, "honest", "False NoPods: no pod is ready for port 80")
    pod = cluster.add_pod("a", 1, 3)
    wait_condition(cluster, "honest", "True Served")
    wait_condition(cluster, "checked", "True ClientHidden")
    node_port = cluster.call("GET", "services/honest")["spec"]["ports"][0]["nodePort"]
    health_port = cluster.call("GET", "services/checked")["spec"]["healthCheckNodePort"]
    with firewall(cluster, nodes, "prerouting", f"tcp dport {{ {node_port}, {health_port} }} drop"):
        wait_condition(cluster, "honest", f"no node answers at node port {node_port}")
        wait_condition(cluster, "checked", f":{health_port}/healthz: no answer")
        for name in ("honest", "checked"):
            wait_event(cluster, name, "Warning Unreachable")
            assert cluster.condition(name).startswith("False")
            assert cluster.silent(cluster.addresses(name)[0])
    wait_condition(cluster, "honest", "True Served")
    wait_condition(cluster, "checked", "True ClientHidden")
    cluster.set_ready("a", pod, False)
    wait_condition(cluster, "honest", "False NoPods")


def test_connections_survive_restarts_of_kube_proxy_and_its_health_port_may_be_on_loopback(cluster: Cluster) -> None:
    """k3s binds the health port of kube-proxy to 127.0.0.1."""
    cluster.add_service("spread")
    cluster.add_service("local", {"gale/mode": "l2"}, **LOCAL)
    addresses = cluster.served("spread"), cluster.served("local")
    wait_for(lambda: len(shares(cluster, "spread")) == len(shares(cluster, "local")) == 3)
    try:
        with cluster.connections(addresses[0], 30) as spread, cluster.connections(addresses[1], 30) as local:
            cluster.kill("proxy-0")
            wait_for(lambda: all("0" not in shares(cluster, name, lb) for name in ("spread", "local") for lb in LBS))
            assert (broken(spread), broken(local)) == (0, 0)
            for number in NODES:
                cluster.start_proxy(f"node-{number}", "--healthz-bind-address", "127.0.0.1")
            cluster.add_service("k3s")
            cluster.add_service("udp", ports=[{"port": 80, "targetPort": 8080, "protocol": "UDP"}])
            wait_condition(cluster, "udp", "Unknown Unchecked")
            wait_condition(cluster, "k3s", "True Served")
            cluster.wait_pods(cluster.served("k3s"), cluster.web)
            wait_for(lambda: len(shares(cluster, "spread")) == 3)
            assert (broken(spread), broken(local)) == (0, 0)
    finally:
        for number in NODES:
            cluster.start_proxy(f"node-{number}")
    wait_condition(cluster, "udp", "True Served")


def test_an_ipv6_service_with_the_policy_local_follows_its_pod(cluster: Cluster) -> None:
    old = cluster.add_pod("a", 0, 3)
    cluster.add_service("six", {"gale/pool": "single"}, "a", ipFamilies=["IPv6"], **LOCAL)
    cluster.wait_pods(cluster.served("six"), {"fd44::3"})
    cluster.add_pod("a", 2, 3)
    cluster.delete_pod("a", old)
    cluster.wait_pods("fd77:1::60", {"fd44:2::3"})
    wait_condition(cluster, "six", "True")


def test_a_rolling_update_of_one_replica_never_leaves_the_service_without_a_node(cluster: Cluster) -> None:
    def dropped() -> int:
        return sum(cluster.gale("GetLocalStatus", lb).verdicts.get("no_node", 0) for lb in LBS)

    def reaches(pod: str) -> bool:
        return cluster.get(address)[0] == pod

    old = cluster.add_pod("a", 0, 3)
    cluster.add_service("single", app="a", **LOCAL)
    address, before = cluster.served("single"), dropped()
    for position in ((1, 3), (2, 3), (0, 4)):
        new = cluster.add_pod("a", *position, ready=False)
        wait_for(partial(reaches, old))
        cluster.set_ready("a", new, True)
        cluster.delete_pod("a", old)
        wait_for(partial(reaches, new), pause_s=0.01)
        cluster.delete_pod("a", old, 0)
        old = new
    assert dropped() == before


@pytest.mark.parametrize("leaves", ["deleted", "not ready"])
def test_a_udp_flow_follows_its_pod_to_another_node(cluster: Cluster, leaves: str) -> None:
    old = cluster.add_pod("a", 0)
    cluster.add_service("other")  # This keeps the node in use.
    cluster.add_service("vpn", app="a", ports=[{"port": 80, "targetPort": 8080, "protocol": "UDP"}], **LOCAL)
    (address,) = wait_for(lambda: cluster.addresses("vpn"))
    with connect(cluster.lab, "client", (address, 80), socket.SOCK_DGRAM, timeout_s=0.3) as flow:
        wait_for(lambda: flow.send(b"who") and flow.recv(100) == b"0")
        cluster.add_pod("a", 1)
        if leaves == "deleted":
            cluster.delete_pod("a", old, 0)
        else:
            cluster.set_ready("a", old, False)
        wait_for(lambda: flow.send(b"who") and flow.recv(100) == b"1")


def test_nodes_with_unusable_addresses_are_skipped_alone(cluster: Cluster) -> None:
    odd = {
        "floating": [API_FLOATING],
        "source": [SOURCE],
        "source6": ["10.77.2.201", "fd77:2::112"],
        "twin6": ["10.77.2.202", "fd77:2::100"],
        "balancer": ["10.77.2.10"],  # Only l2 cannot use this address.
    }
    try:
        for name, addresses in odd.items():
            cluster.add_node(name, *addresses)
        cluster.add_service("both", {"gale/pool": "single"}, ipFamilyPolicy="RequireDualStack")
        cluster.add_service("direct", {"gale/mode": "l2"})
        for name in ("both", "direct"):
            cluster.served(name)
        members = {name: {*table["nodes"]} for name, table in cluster.committed_services().items()}
        usual = {f"10.77.2.{last}" for last in (100, 101, 102, 201, 202)}
        assert members == {"both.tcp-80": usual | {"10.77.2.10"}, "direct.tcp-80": usual}
        wait_for(lambda: any(f"{API_FLOATING} is a floating address" in log for log in cluster.controller_logs()))
    finally:
        for name in odd:
            cluster.call("DELETE", f"nodes/{name}")


def test_a_service_that_is_no_longer_gales_loses_its_address_and_condition(cluster: Cluster) -> None:
    for name in ("finalized", "classless"):
        cluster.add_service(name)
    addresses = {name: cluster.served(name) for name in ("finalized", "classless")}

    def wait_released(name: str) -> None:
        wait_for(lambda: cluster.status(name) == {"loadBalancer": {}})
        wait_for(lambda: cluster.silent(addresses[name]))

    cluster.call("PATCH", "services/finalized", {"metadata": {"finalizers": ["example.com/leftover"]}})
    try:
        cluster.call("DELETE", "services/finalized")
        wait_released("finalized")
        cluster.kill_controllers()
        cluster.start_controllers('load_balancer_class = "example.com/gale"')
        wait_released("classless")
    finally:
        cluster.kill_controllers()
        cluster.call("PATCH", "services/finalized", {"metadata": {"finalizers": None}})


def history(cluster: Cluster) -> str:
    return "\n".join(revision.summary for revision in cluster.gale("GetConfigHistory").revisions)


def test_another_instance_takes_over_while_the_leader_cannot_reach_the_api_server(cluster: Cluster) -> None:
    leader = cluster.leader()
    with firewall(cluster, [leader], "output", "tcp dport 6443 drop"):
        cluster.add_service("meanwhile")
        cluster.served("meanwhile")
        wait_condition(cluster, "meanwhile", "True Served")
        wait_for(lambda: "cannot" in cluster.get_page(leader, "/readyz"))
        assert "meanwhile.tcp-80: removed" not in history(cluster)
    cluster.wait_synced()
    wait_for(lambda: cluster.get_page(cluster.leader(), "/readyz") == "writing")


def test_an_upgrade_keeps_addresses_and_a_second_cluster_cannot_take_the_name(cluster: Cluster) -> None:
    """The entries first move to the name `old` as version 0.4 wrote them: without a cluster's mark and newer keys."""

    def replace_entries(owner: str, tables: str) -> None:
        wait_for(lambda: cluster.gale("ApplyConfig", owner=owner, tables=tables, prune=True))

    cluster.add_service("web")
    address, old, name = cluster.served("web"), "kubernetes/old", 'name = "old"'
    cluster.kill_controllers()
    cluster.call("PATCH", "services/web", {"metadata": {"annotations": {"metallb.io/loadBalancerIPs": "10.77.1.95"}}})
    tables = json.loads(cluster.gale("ExportConfig", owner=OWNER).tables)
    tables["service"][0].update(name="old.default.web.tcp-80")
    del tables["service"][0]["on_failure"]
    replace_entries(OWNER, "{}")
    try:
        replace_entries(old, json.dumps(tables))
        cluster.start_second_cluster(name)
        with cluster.connections(cluster.served("web"), 10) as kept:
            taken = f"{name} is in use for another cluster"
            wait_for(lambda: any(taken in cluster.get_page(lb, "/readyz", 5559) for lb in LBS), STARTS_WITHIN_S)
            assert taken in cluster.check("lb-0-second.toml", is_valid=False)
            cluster.start_controllers(name)
            wait_condition(cluster, "web", f"True Served: served at {address}; metallb.io/loadBalancerIPs is ignored")
            wait_for(lambda: '"on_failure": "keep"' in cluster.gale("ExportConfig", owner=old).tables)
            message = "kubectl --kubeconfig second get service web -o 'jsonpath={..message}'"
            wait_for(lambda: taken in cluster.sh(CONTROL, message))
            assert not broken(kept)
            assert cluster.addresses("web") == [address]
            assert "10.77.1.140" not in history(cluster)
    finally:
        cluster.kill("second-api", *(f"{lb}-second" for lb in LBS))
        cluster.kill_controllers()
        replace_entries(old, "{}")


def test_kubeconfigs_that_work_with_kubectl_are_accepted(cluster: Cluster) -> None:
    script = """mkdir -p kc; sed -n 's/.*token: "\\(.*\\)"}}.*/\\1/p' kubeconfig >kc/token
        printf '#!/bin/sh\\ncat "$(dirname "$0")/$ANSWER"\\n' >kc/plugin; chmod +x kc/plugin"""
    cluster.sh(CONTROL, script)
    folder, version = cluster.folder / "kc", "client.authentication.k8s.io/v1"
    pair = {
        f"client{part}Data": (cluster.folder / f"admin.{end}").read_text()
        for part, end in (("Certificate", "crt"), ("Key", "key"))
    }
    for name, status in (("bearer", {"token": (folder / "token").read_text().strip()}), ("pair", pair)):
        (folder / name).write_text(json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": status}))
    plugin = {"apiVersion": version, "command": "./plugin", "interactiveMode": "Never", "args": None}
    users = [{"exec": plugin | {"env": [{"name": "ANSWER", "value": name}]}} for name in ("bearer", "pair")]
    users += [
        {"tokenFile": "token"},
        ADMIN | {"as": "system:serviceaccount:kube-system:gale"},
        ADMIN | {"as": "nobody"},
    ]
    # The API server's certificate does not name this address.
    server = {"server": "https://10.77.2.103:6443", "tls-server-name": API[0], "certificate-authority": "../ca.crt"}
    (cluster.folder / "kc.toml").write_text(
        f'socket = "{cluster.socket(LBS[0])}"\nkubeconfig = "kc/config"\n{MORE_POOLS}'
    )
    for user in users:
        (folder / "config").write_text(kubeconfig(server, user))
        cluster.sh(LBS[0], "kubectl --kubeconfig kc/config get --raw /version")
        has_rights = user.get("as") != "nobody"
        assert ("grants all rights" if has_rights else "the account may not list") in cluster.check(
            "kc.toml", has_rights
        )


@contextmanager
def without_right(cluster: Cluster, resource: str) -> Iterator[None]:
    rules = cluster.call("GET", ROLE)["rules"]
    cluster.call("PATCH", ROLE, {"rules": [rule for rule in rules if resource not in rule["resources"]]})
    try:
        yield
    finally:
        cluster.call("PATCH", ROLE, {"rules": rules})


def wait_problem(cluster: Cluster, words: str) -> None:
    def is_shown(lb: str) -> bool:
        page = partial(cluster.get_page, lb)
        return words in page("/readyz") and "gale_kubernetes_synced 0" in page("/metrics")

    wait_for(lambda: is_shown(cluster.leader()))


def test_nothing_is_removed_while_the_api_server_is_frozen_away_or_refusing(cluster: Cluster) -> None:
    cluster.add_service("steady", **LOCAL)
    cluster.wait_pods(address := cluster.served("steady"), cluster.web)
    wait_for(lambda: len(cluster.committed_services()["steady.tcp-80"]["nodes"]) == 3)
    revision, faults = cluster.gale("ExportConfig").revision, Faults(cluster.lab)
    with without_right(cluster, "endpointslices"):  # Open watches continue, but the next listing stays incomplete.
        try:
            processes.send(cluster.running["api"], signal.SIGSTOP)
            faults.isolate("node-0")
            wait_for(lambda: shares(cluster, "steady") == {"1": 50, "2": 50})
            faults.repair()
            wait_problem(cluster, "no answer in time")
            cluster.kill("api")
            wait_problem(cluster, "cannot list Services: All connection attempts failed")
            cluster.wait_pods(address, cluster.web)
        finally:
            faults.repair()
            cluster.kill("api")
            cluster.start_api_server()
        wait_problem(cluster, "cannot list EndpointSlices")
    cluster.wait_synced()
    assert cluster.gale("ExportConfig").revision == revision


def test_missing_rights_and_wrong_credentials_get_one_line(cluster: Cluster) -> None:

    cluster.call("DELETE", "/apis/rbac.authorization.k8s.io/v1/namespaces/gale-system/rolebindings/gale")
    try:  # The manifest of version 0.4 grants no Lease.
        wait_for(lambda: "may not get leases" in cluster.check("lb-0.toml", is_valid=True))
        wait_for(lambda: all("no other instance can stand in" in log for log in cluster.controller_logs()))
        cluster.add_service("alone")
        wait_condition(cluster, "alone", "True Served")
        cluster.wait_synced()
    finally:
        cluster.sh(CONTROL, "kubectl apply -f cmd/kubernetes-rbac.yaml")
    with without_right(cluster, "services/status"):
        wait_for(lambda: "no" in cluster.sh(CONTROL, f"kubectl auth can-i patch services {AS_GALE} || true"))
        cluster.add_service("untold")
        wait_problem(cluster, "cannot write the status of default/untold")
        refusal = cluster.check("lb-0.toml", is_valid=False)
        assert refusal.endswith(": the account may not patch services/status: apply kubernetes-rbac.yaml\n")
        committed = wait_for(lambda: cluster.committed_services()["untold.tcp-80"]["addresses"])
    assert [cluster.served("untold")] == committed
    cluster.sh(CONTROL, """sed 's/token: "/&x/' kubeconfig >wrong; sed s,etc/kubeconfig,wrong, lb-0.toml >wrong.toml""")
    (line,) = cluster.check("wrong.toml", is_valid=False).splitlines()
    assert line.endswith("Unauthorized: renew the kubeconfig's credentials")
