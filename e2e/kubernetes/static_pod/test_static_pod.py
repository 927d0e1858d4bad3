"""Tests the static pod in a cluster that kubeadm has made. Each test leaves that cluster complete and healthy.

The tests may leave the API servers bound to their own addresses. A pod's connection then depends on gale alone.
"""

import shutil
import time
from collections.abc import Iterator
from functools import partial
from http.client import IncompleteRead
from pathlib import Path

import pytest

from e2e.image.building import built_image
from e2e.image.hosts import Kind
from e2e.kubernetes.control_plane import BIN
from e2e.kubernetes.static_pod import recipe
from e2e.kubernetes.static_pod.client import Client
from e2e.kubernetes.static_pod.images import write_image
from e2e.kubernetes.static_pod.machines import Machine
from e2e.kubernetes.static_pod.recipe import ENDPOINT, await_healthy, documented, holder_first, operation
from tests.support.labs import lab_prefix
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not (BIN / "kubelet").exists(), reason="needs Kubernetes: scripts/install-kubernetes-lab"),
    pytest.mark.timeout(1800),
]
SWITCH = "gale-pod"
API_SERVER = "/etc/kubernetes/manifests/kube-apiserver.yaml"
PAST_TIMERS_S = 25
"""This is longer than gale takes to fail a member, and than the kubelet takes to act on failed probes."""
HAPROXY = f"""listen kubernetes
    bind {ENDPOINT}:6443 transparent
    balance roundrobin
    timeout connect 10s
    timeout client 1h
    timeout server 1h
    server cp-1 192.168.1.21:6443
    server cp-2 192.168.1.22:6443
    server cp-3 192.168.1.23:6443
"""
KEEPALIVED = f"""vrrp_instance kubernetes {{
    interface eth0
    virtual_router_id 51
    nopreempt
    virtual_ipaddress {{
        {ENDPOINT}
    }}
}}
"""


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[list[Machine]]:
    folder = tmp_path_factory.mktemp("static-pod")
    image = built_image(Kind("podman", "bookworm"), folder / "build", "trixie")
    programs = write_image(folder / "programs.tar")
    with recipe.booted(lab_prefix(SWITCH), folder) as made:
        for machine in made:
            recipe.prepare(machine, image, programs)
        recipe.create_cluster(*made)
        for machine in made:
            commands = documented("a machine whose kubelet uses the endpoint")
            machine.run(commands.replace("systemctl restart kubelet", "sh -c 'kill $(cat /run/kubelet.pid)'"))
        await_healthy(made[0])
        yield made
    for machine in made:  # Deleting every container's files can take longer than a teardown may.
        pytestconfig.add_cleanup(partial(shutil.rmtree, machine.folder / "containerd"))


@pytest.fixture
def client(machines: list[Machine]) -> Client:
    made = Client(lab_prefix(SWITCH), machines[0])
    made.await_answers()
    return made


def process_id(machine: Machine, container: str) -> str:
    """Return the ID of a container's first process, or an empty string if it is not running."""
    ids = machine.run(f"""ctr -n k8s.io containers list -q 'labels."io.kubernetes.container.name"=={container}'""")
    tasks = map(str.split, machine.run("ctr -n k8s.io tasks list").splitlines())
    return next((pid for task, pid, state in tasks if task in ids and state == "RUNNING"), "")


def replace(machine: Machine, container: str, commands: str) -> None:
    """Run commands, and wait until the kubelet has started the container anew."""
    old = process_id(machine, container)
    machine.run(commands)
    until(lambda: f"no new {container}" if process_id(machine, container) in (old, "") else None, STARTS_WITHIN_S, 1)


def test_the_kubelets_cannot_change_the_real_machine(machines: list[Machine]) -> None:
    for machine in machines:
        assert machine.run("cat /run/panic").strip() == "10"
        assert not machine.run("find /proc/sys/vm/swappiness /sys/kernel -maxdepth 0 -writable")
        groups = Path("/sys/fs/cgroup").glob(f"**/{machine.namespace}/kubepods")
        assert next(groups, None)


def test_watches_stay_open_while_every_pod_is_replaced(machines: list[Machine], client: Client) -> None:
    holder, standby, _ = ordered = holder_first(machines)
    on_holder, on_standby = Client(holder.namespace, holder), Client(standby.namespace, standby)
    with client.watches() as outside, on_holder.watches() as first, on_standby.watches() as second:
        with client.failing_no_request(), on_holder.failing_no_request(), on_standby.failing_no_request():
            for machine in ordered:
                replace(machine, "gale-lb", documented("a machine that is upgraded"))
                await_healthy(machine)
                client.assert_open(outside, first, second)
            holder.run(operation("reload"))
            replace(holder, "gale-lb", operation("restart"))
            await_healthy(holder)
        client.assert_open(outside, first, second)
    assert "sudo gale-pod gale-lb --config /etc/gale/lb.toml --detach" in holder.run(operation("log"))
    client.assert_kubelets_work(*machines)


def test_the_kubelet_restarts_a_holder_that_hangs(machines: list[Machine], client: Client) -> None:
    holder = holder_first(machines)[0]
    tini = process_id(holder, "gale-lb")
    with client.watches() as watches, client.failing_no_request():
        replace(holder, "gale-lb", f"kill -STOP $(cat /proc/{tini}/task/{tini}/children)")
        await_healthy(holder)
        client.assert_open(watches)


def test_watches_on_other_api_servers_survive_the_holder(machines: list[Machine], client: Client) -> None:
    holder, *standbys = holder_first(machines)
    local = [Client(standby.namespace, standby) for standby in standbys]
    with client.watches() as outside, local[0].watches() as first, local[1].watches() as second:
        holder.cut()
        for watches in (outside, first, second):
            # Without a reset, the client would wait in vain. Python's TLS may report one as the end of the data.
            with pytest.raises((ConnectionResetError, IncompleteRead)):
                watches.pop(holder.name).read()
        time.sleep(PAST_TIMERS_S)
        client.assert_open(outside, first, second)
        client.assert_kubelets_work(*standbys)

        with client.failing_no_request():
            holder.boot()
            await_healthy(holder)
            client.assert_kubelets_work(*machines)
            holder.run(f"gale-pod gale-ctl address move {ENDPOINT} {holder.ip}")
        with client.watches() as again:
            client.assert_open(outside, first, second, again)


def test_kubelets_work_without_their_own_api_servers(machines: list[Machine], client: Client) -> None:
    holder, standby, survivor = holder_first(machines)
    pods = [process_id(machine, "gale-lb") for machine in machines]
    with client.watches() as watches:
        for machine in (holder, standby):
            machine.run(f"mv {API_SERVER} .; kill -KILL {process_id(machine, 'kube-apiserver')}")
            del watches[machine.name]
        time.sleep(PAST_TIMERS_S)
        assert [machine for machine in machines if process_id(machine, "kube-apiserver")] == [survivor]
        with client.failing_no_request():
            client.assert_kubelets_work(*machines)
            for machine in (holder, standby):
                machine.run(f"mv kube-apiserver.yaml {API_SERVER}")
            await_healthy(holder)
        with client.watches() as again:
            client.assert_open(watches, again)
    assert [process_id(machine, "gale-lb") for machine in machines] == pods


def test_two_machines_bring_the_cluster_back_after_a_power_cut(machines: list[Machine], client: Client) -> None:
    holder, first, second = holder_first(machines)
    for machine in machines:
        machine.cut()
    first.boot()
    # The probes must pass without a quorum and without a ready API server.
    first.run("curl --fail --retry 120 --retry-delay 1 --retry-all-errors http://127.0.0.1:5556/healthz")
    second.boot()
    client.await_answers()
    client.assert_kubelets_work(first, second)
    holder.boot()
    await_healthy(holder)
    client.assert_kubelets_work(holder)


def test_a_holder_leaves_and_joins_again(machines: list[Machine], client: Client) -> None:
    holder, other, _ = holder_first(machines)
    with client.watches() as watches, client.failing_no_request():
        holder.run(documented("a machine that leaves").replace("192.168.1.23", holder.ip))
        client.assert_open(watches)
        recipe.join(holder, other, other.run("gale-pod gale-ctl cluster token create"))
        await_healthy(holder)
        client.assert_open(watches)
    client.assert_kubelets_work(holder)


def remove_gale(machines: list[Machine]) -> None:
    recipe.remove_gale(machines)
    for machine in machines:
        left = machine.run("ip address; ip route show table all; ip rule; find /sys/fs/bpf -type f")
        assert ENDPOINT not in left
        assert "gale" not in left.replace(lab_prefix(SWITCH), "")


def bind_api_servers(machines: list[Machine], to_own_address: bool) -> None:
    for machine in machines:
        address = machine.ip if to_own_address else "0.0.0.0"
        edit = f"sed '/--bind-address/d; /- kube-apiserver$/a\\    - --bind-address={address}' {API_SERVER} >edited"
        if machine.run(f"{edit}; cmp edited {API_SERVER} || true"):
            kill = f"kill -KILL {process_id(machine, 'kube-apiserver')}"
            replace(machine, "kube-apiserver", f"mv edited {API_SERVER}; {kill}")
    await_healthy(machines[0])


def take_over(master: Machine, *others: Machine) -> None:
    printed = master.run(documented("the machine with the address"))
    for machine in others:
        recipe.join(machine, master, printed)
        printed = master.run("gale-pod gale-ctl cluster token create")
    await_healthy(master, "keepalived may still be running", services=0)
    master.run(documented("a machine that adds the service"))
    await_healthy(master, "keepalived may still be running|so another program on this machine gets its clients")
    master.run(documented("a machine that ends the bypass"))


def test_an_address_like_that_of_kube_vip_is_taken_over(machines: list[Machine], client: Client) -> None:
    """kube-vip's leader adds the address to its interface, where its own API server answers."""
    bind_api_servers(machines, to_own_address=False)
    remove_gale(machines)
    master, standby, _ = machines
    master.run(f"ip address add {ENDPOINT}/32 dev eth0 preferred_lft 0; busybox arping -U -c 2 -I eth0 {ENDPOINT}")
    client.await_answers()
    with client.watches(servers=1) as old, client.failing_no_request():
        take_over(*machines)
        with client.watches() as new, Client(standby.namespace, standby).watches() as local:
            master.run(documented("a machine that still has the address"))
            await_healthy(master)
            client.assert_kubelets_work(*machines)
            client.assert_open(old, new, local)


def test_keepalived_and_haproxy_are_replaced(machines: list[Machine], client: Client) -> None:
    bind_api_servers(machines, to_own_address=True)  # This leaves the endpoint's port to HAProxy.
    remove_gale(machines)
    for machine in machines:
        machine.path("/etc/haproxy/haproxy.cfg").write_text(HAPROXY)
        machine.path("/etc/keepalived/keepalived.conf").write_text(KEEPALIVED)
        machine.run("haproxy -D -f /etc/haproxy/haproxy.cfg -p /run/haproxy.pid; keepalived --vrrp")
        client.await_answers()
    master, standby, _ = machines
    with client.watches() as old, client.failing_no_request():
        take_over(*machines)
        with client.watches() as new, Client(standby.namespace, standby).watches() as local:
            client.assert_open(old)
            for machine in reversed(machines):
                machine.run("kill $(cat /run/keepalived.pid /run/haproxy.pid)")
            await_healthy(master)
            master.run(f"gale-pod gale-ctl address move {ENDPOINT} {standby.ip}")
            client.assert_kubelets_work(*machines)
            client.assert_open(new, local)
