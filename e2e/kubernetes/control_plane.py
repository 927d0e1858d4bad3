"""Runs real etcd, kube-apiserver, kube-controller-manager and kube-proxy in a lab's namespaces.

There is no kubelet. A pod is an address in a namespace behind its node, and `add_pod` writes its status.
"""

import http.client
import json
import os
import ssl
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from gale_lab import netns, processes
from gale_lab.cluster import Lab
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

ROOT = Path(__file__).parents[2]
BIN = ROOT / "build/kubernetes/bin"
NODES, PODS = range(3), range(2, 6)  # PODS has the last numbers of the pods' addresses.
CONTROL = "node-3"
PAUSE_S = 0.1  # This is the pause between polls, each of which costs a TLS handshake.
API, API_FLOATING = ["10.77.2.21", "10.77.2.22", "10.77.2.23"], "10.77.1.50"
API_SERVER = f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {API[0]} --cert-dir .
    --service-cluster-ip-range 10.96.0.0/16,fd96::/112 --tls-cert-file api.crt --tls-private-key-file api.key
    --client-ca-file ca.crt --authorization-mode RBAC --disable-admission-plugins ServiceAccount
    --service-account-issuer lab --service-account-key-file api.crt
    --service-account-signing-key-file api.key"""
POD = [sys.executable, "-I", str(Path(__file__).with_name("pod.py"))]
ADMIN = {"client-certificate": "../admin.crt", "client-key": "../admin.key"}
Json = dict[str, Any]


def not_installed() -> str:
    if not find_spec("lightkube"):
        return "needs lightkube: scripts/install --dev"
    return "" if (BIN / "kube-apiserver").exists() else "needs Kubernetes: scripts/install-kubernetes-lab"


def kubeconfig(cluster: Json, user: Json) -> str:
    parts = {"cluster": cluster, "user": user, "context": {"cluster": "lab", "user": "lab"}}
    lists = {f"{kind}s": [{"name": "lab", kind: part}] for kind, part in parts.items()}
    return json.dumps({"current-context": "lab", **lists})


class ControlPlane:
    """A ControlPlane runs the Kubernetes programs, and manages objects through the API server."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        self.running: dict[str, processes.Process] = {}
        # The caller's proxy settings and kubeconfig must not reach the programs.
        self._env = ["env", "-i", "-C", str(folder), f"PATH={BIN}:{os.environ['PATH']}", f"HOME={folder}"]

    def sh(self, machine: str, script: str) -> str:
        command = processes.namespace_command(f"{self.lab.prefix}-{machine}", [*self._env, "bash", "-ec", script])
        result = subprocess.run(command, capture_output=True, text=True, timeout=5 * WAIT_S, check=False)
        assert not result.returncode, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    def start(self, name: str, machine: str, command: list[str]) -> None:
        namespace = f"{self.lab.prefix}-{machine}"
        self.running[name] = processes.spawn(namespace, [*self._env, *command], self.lab.store.log(name))

    def kill(self, *names: str) -> None:
        processes.kill([self.running.pop(name) for name in names if name in self.running])

    def up(self) -> None:
        self._certificates()
        self.sh(CONTROL, "\n".join(f"ip address add {address}/24 dev private" for address in API))
        local = "http://127.0.0.1"
        etcd = f"etcd --listen-peer-urls {local}:2380 --listen-client-urls {local}:2379 --advertise-client-urls"
        self.start("etcd", CONTROL, [*etcd.split(), f"{local}:2379"])
        self.start_api_server()
        # The node-lifecycle controller is left out, because it would mark nodes without a kubelet as dead.
        manager = """kube-controller-manager --kubeconfig .kube/config --secure-port 0 --leader-elect=false
            --controllers endpointslice,serviceaccount-token,garbagecollector --kube-api-qps 200 --root-ca-file ca.crt
            --service-account-private-key-file api.key"""
        self.start("manager", CONTROL, manager.split())
        for number in NODES:
            self._node(number)

    def _certificates(self) -> None:
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        signed = f"{new} -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
        names = ",".join(f"IP:{address}" for address in (*API, API_FLOATING))
        script = f"""{new} -subj /CN=lab -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign
            {signed} -subj /CN=api -keyout api.key -out api.crt -addext subjectAltName={names}
            {signed} -subj /O=system:masters/CN=admin -keyout admin.key -out admin.crt
            mkdir .kube"""
        self.sh(CONTROL, script)
        text = kubeconfig({"server": f"https://{API[0]}:6443", "certificate-authority": "../ca.crt"}, ADMIN)
        (self.folder / ".kube/config").write_text(text)
        (self.folder / ".kube/floating").write_text(text.replace(API[0], API_FLOATING))
        self._tls = ssl.create_default_context(cafile=self.folder / "ca.crt")
        self._tls.load_cert_chain(self.folder / "admin.crt", self.folder / "admin.key")

    def start_api_server(self) -> None:
        def unready() -> str | None:
            if "api" not in self.running or not processes.alive(self.running["api"]):
                self.start("api", CONTROL, API_SERVER.split())  # It exits when a busy machine delays its start.
            try:
                status, text = self._request("GET", "/readyz")
            except (OSError, http.client.HTTPException) as error:
                return f"{error}: {self.lab.store.log('api').read_text()[-500:]}"
            return None if status == 200 else text

        until(unready, STARTS_WITHIN_S, PAUSE_S)

    def _node(self, n: int) -> None:
        self.lab.store.owned.make(pods := f"{self.lab.prefix}-pods-{n}")
        lines = [
            "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1",
            "sysctl -qw net.ipv4.conf.{all,private,public}.rp_filter=0",
            f"ip link add pods up type veth peer eth0 netns {pods}",
            f"ip address add 10.244.{n}.1/24 dev pods; ip address add fd44:{n}::1/64 dev pods",
        ]
        for other in {*NODES} - {n}:
            lines.append(f"ip route add 10.244.{other}.0/24 via 10.77.2.10{other}")
            lines.append(f"ip route add fd44:{other}::/64 via fd77:2::10{other}")
        self.sh(f"node-{n}", "\n".join(lines))
        lines = ["sysctl -qw net.ipv6.conf.eth0.{disable_ipv6,accept_dad}=0", "ip link set eth0 up"]
        lines += [f"ip address add {at} dev eth0" for p in PODS for at in (f"10.244.{n}.{p}/24", f"fd44:{n}::{p}/64")]
        lines += [f"ip route add default via {gateway}" for gateway in (f"10.244.{n}.1", f"fd44:{n}::1")]
        self.sh(f"pods-{n}", "\n".join(lines))
        self.start(f"pods-{n}", f"pods-{n}", [*POD, str(n)])
        self.add_node(f"node-{n}", f"10.77.2.10{n}", f"fd77:2::10{n}")
        self.start_proxy(f"node-{n}")

    def start_proxy(self, machine: str, *options: str) -> None:
        """Start a machine's kube-proxy, and kill the previous one if there is one."""
        self.kill(name := f"proxy-{machine.removeprefix('node-')}")
        # The zeros keep kube-proxy away from the machine's conntrack settings.
        proxy = f"""kube-proxy --kubeconfig .kube/config --hostname-override {machine} --proxy-mode nftables
            --cluster-cidr 10.244.0.0/16,fd44::/16 --oom-score-adj 0 --conntrack-max-per-core 0 --conntrack-min 0
            --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0"""
        self.start(name, machine, [*proxy.split(), *options])

    def _request(self, method: str, path: str, body: Json | None = None) -> tuple[int, str]:
        connection = http.client.HTTPSConnection(API[0], 6443, timeout=WAIT_S, context=self._tls)
        try:
            netns.inside(f"{self.lab.prefix}-{CONTROL}", connection.connect)
            kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
            connection.request(method, path, body and json.dumps(body), {"Content-Type": kind})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        """Call the API server as an administrator.

        `path` is absolute, or starts with "nodes", or is relative to the namespace `default`.
        """
        base = "" if path[0] == "/" else "/api/v1/" if path.startswith("nodes") else "/api/v1/namespaces/default/"
        status, text = self._request(method, base + path, body)
        assert status < 300, text
        return json.loads(text)

    def add_node(self, name: str, *addresses: str) -> None:
        status = {"addresses": [{"type": "InternalIP", "address": address} for address in addresses]}
        self.call("POST", "nodes", {"metadata": {"name": name}, "status": status})

    def add_pod(self, app: str, node: int, number: int = PODS[0], ready: bool = True) -> str:
        """Create a running pod on a node, and return its IPv4 address."""
        addresses = [f"10.244.{node}.{number}", f"fd44:{node}::{number}"]
        name, spec = f"{app}-{addresses[0]}", {"nodeName": f"node-{node}", "containers": [{"name": "a", "image": "a"}]}
        self.call("POST", "pods", {"metadata": {"name": name, "labels": {"app": app}}, "spec": spec})
        status = {"phase": "Running", "podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]}
        self.set_ready(app, addresses[0], ready, **status)
        return addresses[0]

    def set_ready(self, app: str, address: str, ready: bool, **status: Any) -> None:
        conditions = [{"type": "Ready", "status": str(ready)}]
        self.call("PATCH", f"pods/{app}-{address}/status", {"status": {**status, "conditions": conditions}})

    def delete_pod(self, app: str, address: str, grace_s: int = 3_600) -> None:
        """Delete a pod. During its grace period, it is terminating but still serves."""
        self.call("DELETE", f"pods/{app}-{address}?gracePeriodSeconds={grace_s}")

    def add_service(self, name: str, annotations: Json | None = None, app: str = "web", **spec: Any) -> None:
        spec = {"type": "LoadBalancer", "selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}], **spec}
        self.call("POST", "services", {"metadata": {"name": name, "annotations": annotations}, "spec": spec})

    def addresses(self, name: str) -> list[str]:
        return [ingress["ip"] for ingress in self.status(name)["loadBalancer"].get("ingress", ())]

    def status(self, name: str) -> Json:
        return self.call("GET", f"services/{name}")["status"]

    def condition(self, name: str) -> str:
        """Return a Service's conditions as text, such as "True Served: served at 10.77.1.64"."""
        conditions = self.status(name).get("conditions", ())
        return "".join("{status} {reason}: {message}".format(**condition) for condition in conditions)

    def events(self, name: str) -> list[str]:
        uid = self.call("GET", f"services/{name}")["metadata"]["uid"]
        events = self.call("GET", f"events?fieldSelector=involvedObject.uid={uid},source=gale-kubernetes")["items"]
        return ["{type} {reason}: {message}".format(**event) for event in events]
