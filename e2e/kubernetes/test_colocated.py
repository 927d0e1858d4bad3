"""Tests load balancers that are Kubernetes nodes themselves, with the real kube-proxy and pods of their own."""

import pytest

from e2e.kubernetes.cluster import LBS, Cluster, broken, running_cluster, wait_for
from e2e.kubernetes.control_plane import NODES, POD, not_installed
from tests.support.ctl import Ctl
from tests.support.labs import lab_prefix

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(bool(not_installed()), reason=not_installed()),
    pytest.mark.timeout(900),
]
EXCLUDED = {"metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}}}


def make_node(cluster: Cluster, number: int) -> str:
    """Let a load balancer run kube-proxy and a pod, with a veth of its own as in Calico. Return the pod's address."""
    lb, pod, gateway = LBS[number], f"10.244.{10 + number}.2", "169.254.1.1"
    cluster.lab.store.owned.make(namespace := f"{cluster.lab.prefix}-pod-{number}")
    lines = [
        "sysctl -qw net.ipv4.ip_forward=1",
        f"ip link add cali0 up type veth peer eth0 netns {namespace}",
        f"ip address add {gateway}/32 dev cali0 scope link; ip route add {pod} dev cali0",
        *(f"ip route add 10.244.{node}.0/24 via 10.77.2.10{node}" for node in NODES),
        *(f"ip route add 10.244.1{other}.0/24 via 10.77.2.1{other}" for other in range(len(LBS)) if other != number),
    ]
    cluster.sh(lb, "\n".join(lines))
    cluster.sh(
        f"pod-{number}",
        f"ip link set eth0 up; ip address add {pod}/32 dev eth0; ip route add default via {gateway} dev eth0 onlink",
    )
    cluster.start(f"pod-{number}", f"pod-{number}", [*POD, lb])
    cluster.add_node(lb, f"10.77.2.1{number}")
    cluster.start_proxy(lb)
    spec = {"nodeName": lb, "containers": [{"name": "a", "image": "a"}]}
    cluster.call("POST", "pods", {"metadata": {"name": f"own-{pod}", "labels": {"app": "own"}}, "spec": spec})
    cluster.set_ready("own", pod, True, phase="Running", podIP=pod, podIPs=[{"ip": pod}])
    return pod


def test_node_ports_of_the_load_balancers_serve_clients_everywhere() -> None:
    with running_cluster(lab_prefix("gale-k8s-own")) as cluster:
        own_pods = {make_node(cluster, number) for number in range(len(LBS))}
        for node in NODES:
            cluster.call("PATCH", f"nodes/node-{node}", EXCLUDED)
        cluster.add_service("far")  # kube-proxy masquerades these connections, and sends them to other machines.
        cluster.add_service("near", app="own", externalTrafficPolicy="Local")
        for name, pods in (("far", cluster.web), ("near", own_pods)):
            address = cluster.served(name)
            cluster.wait_pods(address, pods)
            for number in range(len(LBS)):
                assert cluster.get(address, timeout_s=5, machine=f"pod-{number}")[0] in pods
                # kube-proxy knows nothing of the API server's floating address, so only gale can lead a pod there.
                cluster.connect("10.77.1.50", 6443, machine=f"pod-{number}").close()
            holder = cluster.wait_shared()
            with cluster.connections(address) as connections:
                target = next(lb for lb in LBS if lb != holder)
                Ctl(f"unix:{cluster.socket(holder)}")("address move", address, f"10.77.2.1{LBS.index(target)}")
                wait_for(lambda: cluster.wait_shared() == target)  # noqa: B023
                assert broken(connections) == 0
