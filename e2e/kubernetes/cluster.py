"""Runs gale-lb and gale-kubernetes on three machines, set up with the commands of docs/KUBERNETES.md."""

import json
import re
import shlex
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import grpc

from e2e.containers.doc_commands import blocks
from e2e.kubernetes.control_plane import API_FLOATING, API_SERVER, CONTROL, NODES, PAUSE_S, ROOT, ControlPlane, Json
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.store import LabRecord
from gale_lab.topology import Instance, InstanceRole, Topology
from tests.support.connections import web_page
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

PAGE = ROOT / "docs/KUBERNETES.md"
API_PAGE = ROOT / "docs/KUBERNETES-API-SERVER.md"
LBS = ("lb-0", "lb-1", "lb-2")
CLIENT, SOURCE, OWNER = "10.77.1.200", "10.77.2.111", "kubernetes/k8s"
PROGRAM = [sys.executable, "-m", "gale.cli.kubernetes"]
LB_TOML = """\
private_interface.net_interface_private = "private"
public_interface.net_interface_public = "public"
public_interface.hook = "xdp"
load_balancer_quorum.addresses = [{{ ip = "10.77.2.10" }}, {{ ip = "10.77.2.11" }}, {{ ip = "10.77.2.12" }}]
state.directory = "{0}"
api.socket = "{0}.sock"
"""
MORE_POOLS = """
[[pool]]
name = "single"
ranges = ["10.77.1.60", "fd77:1::60"]
source = ["10.77.2.112", "fd77:2::112"]
automatic = false
"""
SECOND_TOML = """\
kubeconfig = "second"
web.port = 5559
pool = [{ name = "second", ranges = ["10.77.1.140-10.77.1.149"], source = ["10.77.2.114"] }]
"""
T = TypeVar("T")


def with_lab_addresses(text: str) -> str:
    return text.replace("203.0.113.", "10.77.1.").replace("192.168.1.", "10.77.2.")


def wait_for(poll: Callable[[], T], within_s: float = WAIT_S, pause_s: float = PAUSE_S) -> T:
    """Poll until the result is true, and return it.

    Network errors count as false, and so does an entry that a replica does not have yet.
    """
    results = []

    def missing() -> str | None:
        try:
            results.append(poll())
        except (OSError, KeyError, grpc.RpcError) as error:
            return str(error)
        return None if results[-1] else f"it is still {results[-1]!r}"

    until(missing, within_s, pause_s)
    return results[-1]


def ask(connection: socket.socket) -> tuple[str, str]:
    """Send a request, and return the pod that responds and the client address that the pod sees."""
    connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
    if not (words := connection.recv(1_000).decode().split()):
        raise ConnectionResetError("closed without an answer")
    return words[-3], words[-1]


class _BareLab(Lab):
    """A _BareLab runs nothing of gale on its nodes, and its lb.toml has only the service from the manual's page."""

    def _configure(self, topology: Topology, options: LabOptions, instance: Instance, members: Sequence[Instance] = ()):
        (piece,) = re.findall(r"```toml\n(.*?)```", API_PAGE.read_text(), re.DOTALL)
        self.store.config(instance.name).write_text(
            LB_TOML.format(self.store.state(instance.name)) + with_lab_addresses(piece)
        )

    def _start(self, notes: LabRecord, instance: Instance) -> None:
        if instance.role is InstanceRole.LOAD_BALANCER:
            super()._start(notes, instance)


class Cluster(ControlPlane):
    """A Cluster is a Kubernetes control plane with three load balancers in front of it."""

    def up(self) -> None:
        super().up()
        (self.folder / "cmd").symlink_to(ROOT / "cmd")
        self.web = {self.add_pod("web", node) for node in NODES}
        self.wait_for_api()
        account, installation, _ = blocks(PAGE)
        self.type("client", account.text)
        self.type(LBS[0], installation.text)
        self.start_controllers()
        self.wait_synced()

    def wait_for_api(self) -> None:
        wait_for(lambda: not self.connect(API_FLOATING, 6443, 1).close(), STARTS_WITHIN_S)

    def type(self, machine: str, text: str) -> str:
        """Run a code block of the page, adapted to a lab that has no /etc/gale, no group gale and no systemd."""
        functions = f"""export KUBECONFIG=.kube/floating; mkdir -p etc
            sudo() {{ "$@"; }}; systemctl() {{ test -f {shlex.quote(str(ROOT))}/systemd/"$3".service; }}
            gale-kubernetes() {{
                sed -i '1i kubeconfig = "etc/kubeconfig"' "$2"
                sed '1i socket = "{self.socket(LBS[0])}"' "$2" >typed.toml
                {shlex.join(PROGRAM)} "$1" typed.toml "${{@:3}}"
            }}
        """
        return self.sh(
            machine, functions + with_lab_addresses(text).replace("/etc/gale", "etc").replace(" -g gale", "")
        )

    def start_controllers(self, keys: str = "") -> None:
        """Start gale-kubernetes wherever it is not running. `keys` are further lines for kubernetes.toml."""
        typed = (self.folder / "etc/kubernetes.toml").read_text()
        for lb in LBS:
            if f"{lb}-kubernetes" not in self.running:
                (self.folder / f"{lb}.toml").write_text(f'socket = "{self.socket(lb)}"\n{keys}\n{typed}{MORE_POOLS}')
                self.start(f"{lb}-kubernetes", lb, [*PROGRAM, "--config", f"{lb}.toml"])

    def start_second_cluster(self, keys: str) -> None:
        """Start another API server with a Service `web`, and a gale-kubernetes for it with these keys."""
        self.start("second-api", CONTROL, [*API_SERVER.split(), "--etcd-prefix", "/second", "--secure-port", "6444"])
        kubectl = "kubectl --kubeconfig second"
        self.sh(CONTROL, r"sed 's/:6443/:6444/; s,\.\./,,g' .kube/config >second")
        wait_for(lambda: self.sh(CONTROL, f"{kubectl} get -o name service kubernetes || true"), STARTS_WITHIN_S, 1)
        self.sh(CONTROL, f"{kubectl} create service loadbalancer web --tcp 80")
        for lb in LBS:
            (self.folder / f"{lb}-second.toml").write_text(f'socket = "{self.socket(lb)}"\n{keys}\n{SECOND_TOML}')
            self.start(f"{lb}-second", lb, [*PROGRAM, "--config", f"{lb}-second.toml"])

    def kill_controllers(self) -> None:
        self.kill(*(f"{lb}-kubernetes" for lb in LBS))

    def get_page(self, lb: str, path: str, port: int = 5558) -> str:
        """Fetch a path from the HTTP server of gale-kubernetes on a load balancer, and return the body."""
        return web_page(self.lab, lb, path, port).strip()

    def check(self, config: str, is_valid: bool) -> str:
        """Return what `gale-kubernetes --check` says about a file."""
        return self.sh(LBS[0], f"{'' if is_valid else '!'} {shlex.join(PROGRAM)} --check --config {config} 2>&1")

    def controller_logs(self) -> list[str]:
        return [self.lab.store.log(f"{lb}-kubernetes").read_text() for lb in LBS]

    def wait_synced(self) -> None:
        healthy = ["standing by", "standing by", "writing"]
        wait_for(lambda: sorted(self.get_page(lb, "/readyz") for lb in LBS) == healthy, STARTS_WITHIN_S)

    def socket(self, lb: str) -> str:
        return f"{self.lab.store.state(lb)}.sock"

    def gale(self, method: str, lb: str = LBS[0], **fields: Any) -> Any:
        """Call a method of a load balancer's management API through its local socket."""
        with grpc.insecure_channel(f"unix:{self.socket(lb)}") as channel:
            request = getattr(pb, f"{method}Request")(**fields)
            call = getattr(ManagementServiceStub(channel), method)
            return call(iter([request]) if method == "ApplyConfig" else request, timeout=WAIT_S)

    def committed_services(self) -> dict[str, Json]:
        """Return the services that gale-kubernetes has committed, by their names without the prefix."""
        tables = json.loads(self.gale("ExportConfig", owner=OWNER).tables)
        return {service["name"].removeprefix("k8s.default."): service for service in tables.get("service", ())}

    def leader(self) -> str:
        return _name(wait_for(lambda: self.gale("GetLocalStatus").leader))

    def wait_shared(self) -> str:
        """Wait until both peers stand by for the holder of the page's pool, and return its name."""

        def holder() -> str:
            (pool,) = (address for address in self.gale("GetAddresses").addresses if SOURCE in address.source)
            return pool.holder if [copy.mirrored for copy in pool.replication.values()] == [True, True] else ""

        return _name(wait_for(holder))

    def connect(self, address: str, port: int = 80, timeout_s: float = WAIT_S, machine: str = "client"):
        return netns.inside(
            f"{self.lab.prefix}-{machine}", lambda: socket.create_connection((address, port), timeout_s)
        )

    def get(self, address: str, port: int = 80, timeout_s: float = 1, machine: str = "client") -> tuple[str, str]:
        with self.connect(address, port, timeout_s, machine) as connection:
            return ask(connection)

    def silent(self, address: str) -> bool:
        with suppress(OSError):
            return not self.get(address)
        return True

    def served(self, name: str, port: int = 80) -> str:
        """Wait until a Service answers at all its addresses. Returns the first."""
        addresses = wait_for(lambda: self.addresses(name))
        wait_for(lambda: [self.get(address, port) for address in addresses])
        return addresses[0]

    def wait_pods(self, address: str, pods: set[str], port: int = 80) -> None:
        """Wait until new connections reach exactly these pods."""
        wait_for(lambda: {self.get(address, port)[0] for _ in range(40)} == pods)

    @contextmanager
    def connections(self, address: str, count: int = 60) -> Iterator[dict[Any, str]]:
        """Open connections to a Service, and yield a mapping from each socket to its pod."""
        pods, generation = {}, max(self.gale("GetLocalStatus", lb).generation for lb in LBS)
        wait_for(lambda: all(self.gale("GetLocalStatus", lb).generation >= generation for lb in LBS))

        def add() -> bool:
            pods[connection := self.connect(address)] = ""
            pods[connection] = ask(connection)[0]
            return len(pods) == count

        try:
            wait_for(add, pause_s=0)
            yield pods
        finally:
            for connection in pods:
                connection.close()

    def roll(self, app: str, address: str, old: set[str], new: list[tuple[int, int]]) -> set[str]:
        """Replace pods one by one, as a Deployment does. The old ones terminate and still serve."""
        ready = set(old)
        for pod, position in zip(sorted(old), new, strict=True):
            ready = ready - {pod} | {self.add_pod(app, *position)}
            self.delete_pod(app, pod)
            self.wait_pods(address, ready)
        return ready


def broken(connections: dict[Any, str]) -> int:
    answered = 0
    for connection, pod in connections.items():
        with suppress(ConnectionError):
            answered += ask(connection)[0] == pod
    return len(connections) - answered


def _name(quorum_address: str) -> str:
    return f"lb-{quorum_address.partition(':')[0][-1]}"


@contextmanager
def running_cluster(prefix: str) -> Iterator[Cluster]:
    lab = _BareLab(prefix)
    lab.down()  # Remove anything that a killed run has left behind.
    with tempfile.TemporaryDirectory() as folder:
        try:
            lab.up(LabOptions(nodes=len(NODES) + 1, modes=("l4", "l2"), ipv6=True))
            cluster = Cluster(lab, Path(folder))
            cluster.up()
            yield cluster
        finally:
            lab.down()
