"""gale-kubernetes with a real API server and kube-proxy, and with the rights of cmd/kubernetes-rbac.yaml alone."""

import asyncio
import json
import shlex
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from e2e.containers.typed import blocks
from e2e.kubernetes.cluster import CLIENT, LBS, PAGE, PROGRAM, SOURCE, Cluster, broken, running_cluster, wait_for
from e2e.kubernetes.control_plane import CONTROL, NODES, not_installed
from e2e.labs import own_prefix
from gale.errors import RemoteError
from gale.kubernetes.config import load_kubernetes
from gale.kubernetes.objects import EXCLUDED
from gale.kubernetes.owner import ConfigOwner, StaleRevisionError
from gale.kubernetes.translate import ServiceLedger
from gale.lab import netns, processes
from gale.lab.faults import Faults
from gale.rpc.client import Server, operator_link

pytestmark = [
    pytest.mark.thorough("starts Kubernetes"),
    pytest.mark.skipif(bool(not_installed()), reason=not_installed()),
    pytest.mark.timeout(900),
]
LOCAL = {"externalTrafficPolicy": "Local"}
AS_GALE = "--subresource status --as system:serviceaccount:kube-system:gale"
ROLE = "/apis/rbac.authorization.k8s.io/v1/clusterroles/gale"


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with running_cluster(own_prefix("gale-k8s")) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    """Without Services, and with a pod of the app `web` on each node."""
    for lb in LBS:
        shared.lab.start(lb)
    shared.start_api_server()
    shared.start_controllers()
    shared.call("DELETE", "services?labelSelector=!component")
    shared.call("DELETE", "pods?labelSelector=app!=web&gracePeriodSeconds=0")
    shared.wait_synced()
    wait_for(lambda: not shared.logged())
    logs = {log: log.stat().st_size for lb in LBS for log in map(shared.lab.store.log, (lb, f"{lb}-kubernetes"))}
    yield shared
    for log, size in logs.items():
        print(log.name, text := log.read_bytes()[size:].decode(), sep="\n")  # noqa: T201 - shown with a failure
        assert "internal error" not in text
        assert "truncated" not in text


def wait_event(cluster: Cluster, name: str, words: str) -> None:
    wait_for(lambda: any(words in event for event in cluster.events(name)))


def shares(cluster: Cluster, name: str, lb: str = LBS[0]) -> dict[str, int]:
    """Percent of the slots, by the last digit of the node's address."""
    (service,) = cluster.gale("GetServices", lb, name=f"k8s.default.{name}.tcp-80").services
    return {each.node[-1]: round(100 * each.slots / service.slots) for each in service.shares if each.slots}


def test_the_page_leads_to_the_api_server_and_to_a_service(cluster: Cluster) -> None:
    api, _, _, service = blocks(PAGE)
    cluster.wait_for_api()
    assert "node-2" in cluster.type("client", api.text)
    assert " sees " in cluster.type("client", service.text)
    (address,) = cluster.addresses("web")
    assert wait_for(cluster.logged)["web.tcp-80"]["addresses"] == [address]
    wait_event(cluster, "web", f"Normal Served: served at {address}")
    cluster.wait_pods(address, cluster.web)


def test_tcp_and_udp_and_both_families_answer_and_a_full_pool_waits(cluster: Cluster) -> None:
    ports = [{"name": each.lower(), "port": 80, "targetPort": 8080, "protocol": each} for each in ("TCP", "UDP")]
    cluster.add_service("both", {"gale/pool": "single"}, ports=ports, ipFamilyPolicy="RequireDualStack")
    address = cluster.served("both")
    assert cluster.addresses("both") == ["10.77.1.60", "fd77:1::60"]

    def echoed() -> bytes:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(1)
            udp.sendto(b"hello", (address, 80))
            return udp.recv(100)

    assert wait_for(lambda: netns.inside(cluster.lab.topology.client.namespace, echoed)) == b"hello"
    cluster.add_service("late", {"gale/pool": "single"})
    wait_event(cluster, "late", "Warning Refused: pool single has no free IPv4 address")
    assert not cluster.addresses("late")
    cluster.call("DELETE", "services/both")
    assert cluster.served("late") == address


def test_bad_and_foreign_services_stop_no_other(cluster: Cluster) -> None:
    cluster.add_service("first", {"note": "a\x85b\u2028c \N{SNOWMAN}"})
    address = cluster.served("first")
    theirs = {"service": [{"name": "theirs", "port": 81, "addresses": [address], "nodes": []}]}
    wait_for(lambda: cluster.gale("ApplyConfig", tables=json.dumps(theirs)))
    try:
        cluster.add_service("foreign", loadBalancerClass="example.com/other")
        cluster.add_service("odd", {"gale/mode": "l7\n" * 10_000})
        cluster.add_service("sctp", ports=[{"port": 80, "protocol": "SCTP"}])
        ports = [{"name": "new", "port": 81, "targetPort": 8080}]
        ports += [{**cluster.call("GET", "services/first")["spec"]["ports"][0], "name": "old"}]
        cluster.call("PATCH", "services/first", {"spec": {"ports": ports}})
        cluster.add_service(long := "x" * 63)
        cluster.served(long)
        wait_event(cluster, long, "Normal Served")
        wait_event(cluster, "odd", 'must be "l4" or "l2"')
        wait_event(cluster, "sctp", "gale forwards TCP and UDP")
        wait_event(cluster, "first", "theirs, which belongs to operator; its earlier ports stay served")
        assert cluster.served("first") == address
        assert cluster.call("GET", "services/foreign")["status"] == {"loadBalancer": {}}
        assert not cluster.events("foreign")
        wait_for(lambda: 'services{reason="Refused"} 3' in cluster.shown(cluster.leader(), "/metrics"))
    finally:
        wait_for(lambda: cluster.gale("ApplyConfig", remove=["service theirs"]))
    cluster.served("first", 81)


def test_what_was_deleted_or_changed_its_type_unwatched_goes(cluster: Cluster) -> None:
    for name in ("deleted", "changed"):
        cluster.add_service(name)
    shared, alone = cluster.served("deleted"), cluster.served("changed")
    cluster.add_service("stays", loadBalancerIP=shared, ports=[{"port": 81, "targetPort": 8080}])
    cluster.served("stays", 81)
    cluster.kill_controllers()
    cluster.call("DELETE", "services/deleted")
    cluster.call("PATCH", "services/changed", {"spec": {"type": "NodePort"}})
    cluster.start_controllers()
    wait_for(lambda: [*cluster.logged()] == ["stays.tcp-81"])
    wait_for(lambda: cluster.call("GET", "services/changed")["status"] == {"loadBalancer": {}})
    wait_for(lambda: cluster.silent(alone))
    assert cluster.served("stays", 81) == shared


def test_new_source_ranges_shut_other_clients_out(cluster: Cluster) -> None:
    cluster.add_service("guarded")
    address = cluster.served("guarded")
    cluster.call("PATCH", "services/guarded", {"spec": {"loadBalancerSourceRanges": [" 10.77.1.103/25"]}})
    wait_for(lambda: cluster.logged()["guarded.tcp-80"].get("allow") == ["10.77.1.0/25"])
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
        cluster.wait_pods(address, {*pair, single})  # all terminate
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
            faults.mend()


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
    cluster.call("DELETE", "services/gap")  # assigning anew would fill it
    cluster.add_service("newcomer")
    names.append("newcomer")
    for lb in LBS:
        cluster.lab.start(lb)
    cluster.start_controllers()
    wait_for(all_assigned, 60)
    wait_for(lambda: {name[:-7]: each["addresses"] for name, each in cluster.logged().items()} == seen)
    cluster.served("s0")


def test_a_stale_write_is_refused(cluster: Cluster) -> None:
    async def overtaken() -> None:
        async with operator_link(Server(f"unix:{cluster.socket(LBS[0])}")) as link:
            owner = ConfigOwner(load_kubernetes(cluster.folder / "lb-0.toml"), link, ServiceLedger())
            await owner.refresh()
            cluster.add_service("newer")
            wait_for(cluster.logged)
            for _ in range(10):
                with suppress(RemoteError):  # an election
                    await owner.commit({}, {})

    with pytest.raises(StaleRevisionError):
        asyncio.run(overtaken())
    assert [*cluster.logged()] == ["newer.tcp-80"]


@contextmanager
def without_right(cluster: Cluster, resource: str) -> Iterator[None]:
    rules = cluster.call("GET", ROLE)["rules"]
    cluster.call("PATCH", ROLE, {"rules": [rule for rule in rules if resource not in rule["resources"]]})
    try:
        yield
    finally:
        cluster.call("PATCH", ROLE, {"rules": rules})


def wait_problem(cluster: Cluster, words: str) -> None:
    def shown(lb: str) -> bool:
        return words in cluster.shown(lb, "/readyz") and "gale_kubernetes_synced 0" in cluster.shown(lb, "/metrics")

    wait_for(lambda: shown(cluster.leader()))


def test_nothing_is_removed_while_the_api_server_is_frozen_away_or_refusing(cluster: Cluster) -> None:
    cluster.add_service("steady", **LOCAL)
    cluster.wait_pods(address := cluster.served("steady"), cluster.web)
    wait_for(lambda: len(cluster.logged()["steady.tcp-80"]["nodes"]) == 3)
    revision, faults = cluster.gale("ExportConfig").revision, Faults(cluster.lab)
    with without_right(cluster, "endpointslices"):  # open watches go on, and the next list stays partial
        try:
            processes.send(cluster.running["api"], signal.SIGSTOP)
            faults.isolate("node-0")
            wait_for(lambda: shares(cluster, "steady") == {"1": 50, "2": 50})
            faults.mend()
            wait_problem(cluster, "no answer in time")
            cluster.kill("api")
            wait_problem(cluster, "cannot list Services: All connection attempts failed")
            cluster.wait_pods(address, cluster.web)
        finally:
            faults.mend()
            cluster.kill("api")
            cluster.start_api_server()
        wait_problem(cluster, "cannot list EndpointSlices")
    cluster.wait_synced()
    assert cluster.gale("ExportConfig").revision == revision


def test_missing_rights_and_wrong_credentials_get_one_line(cluster: Cluster) -> None:
    def check(config: str) -> str:
        return cluster.sh(LBS[0], f"! {shlex.join(PROGRAM)} --check --config {config} 2>&1")

    with without_right(cluster, "services/status"):
        wait_for(lambda: "no" in cluster.sh(CONTROL, f"kubectl auth can-i patch services {AS_GALE} || true"))
        cluster.add_service("untold")
        wait_problem(cluster, "cannot write the status of default/untold")
        assert check("lb-0.toml").endswith(": the account may not patch services/status: apply kubernetes-rbac.yaml\n")
        committed = wait_for(cluster.logged)["untold.tcp-80"]["addresses"]
    assert [cluster.served("untold")] == committed
    cluster.sh(CONTROL, """sed 's/token: "/&x/' kubeconfig >wrong; sed s,etc/kubeconfig,wrong, lb-0.toml >wrong.toml""")
    (line,) = check("wrong.toml").splitlines()
    assert line.endswith("Unauthorized: renew the kubeconfig's credentials")
