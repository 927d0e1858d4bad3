"""Runs HAProxy next to gale-lb on the load balancers of a lab, so that both face the same changes."""

import socket
import time

from bench.forwarder_lab import WITHIN_S
from gale.errors import HostError
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint

PORT = 8090
CHECKS, CHECKS_INTERVAL_MS = 3, 333
CONNECTIONS_MAX = 4_000


class Proxies:
    """Proxies controls one HAProxy per load balancer. They run in its namespace, so they end with the lab.

    HAProxy listens on the load balancers' virtual addresses, on a port of its own. It connects to the nodes' port of
    the l2 service, because on the l4 port its connections would compete with gale's flows for source ports. It checks
    nodes as often as gale does, and also needs three checks. Nodes are drained through its runtime API.
    """

    def __init__(self, lab: Lab, balance: str = "roundrobin", interval_ms: int = CHECKS_INTERVAL_MS) -> None:
        self._lab = lab
        self._balance = balance
        self._interval_ms = interval_ms
        self._running: dict[str, processes.Process] = {}

    def start(self, name: str) -> None:
        """Start HAProxy on a load balancer, and wait until its runtime API responds."""
        lab = self._lab
        file = lab.store.config(f"{name}-haproxy").with_suffix(".cfg")
        file.write_text(self._configuration(name))
        command = ["haproxy", "-db", "-f", str(file)]
        namespace = lab.topology.instance(name).namespace
        self._running[name] = processes.spawn(namespace, command, lab.store.log(f"{name}-haproxy"))
        deadline = time.monotonic() + WITHIN_S
        while not self._is_ready(name):
            if time.monotonic() > deadline:
                raise HostError(f"haproxy on {name} does not answer: see {lab.store.log(f'{name}-haproxy')}")
            time.sleep(0.02)

    def set_drain(self, node: str, on: bool) -> None:
        for name in self._running:
            reply = self._runtime_command(name, f"set server web/{node} state {'drain' if on else 'ready'}")
            if reply.strip():
                raise HostError(f"haproxy on {name}: {reply.strip()}")

    def wait_up(self) -> None:
        """Wait until every HAProxy considers all nodes up."""
        deadline = time.monotonic() + WITHIN_S
        for name in self._running:
            while missing := self._down(name):
                if time.monotonic() > deadline:
                    raise HostError(f"haproxy on {name} finds {', '.join(missing)} down")
                time.sleep(0.02)

    def _down(self, name: str) -> list[str]:
        lines = [line.split(",") for line in self._runtime_command(name, "show stat").splitlines()]
        return [line[1] for line in lines if len(line) > 17 and line[1].startswith("node-") and line[17] != "UP"]

    def _is_ready(self, name: str) -> bool:
        try:
            return bool(self._runtime_command(name, "show info"))
        except OSError:
            return False

    def _runtime_command(self, name: str, command: str) -> str:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as runtime:
            runtime.settimeout(WITHIN_S)
            runtime.connect(self._socket(name))
            runtime.sendall(command.encode() + b"\n")
            reply = b""
            while piece := runtime.recv(65_536):
                reply += piece
        return reply.decode()

    def _socket(self, name: str) -> str:
        return str(self._lab.store.state(name) / "haproxy.sock")

    def _configuration(self, name: str) -> str:
        """Return the configuration of the HAProxy on one load balancer."""
        topology = self._lab.topology
        binds = "\n".join(f"    bind {endpoint(lb, PORT)}" for lb in topology.lbs)
        port = self._lab.options.service("l2").target_port
        nodes = "\n".join(f"    server {node.name} {node.private}:{port}" for node in topology.node_instances)
        return f"""\
global
    nbthread 1
    maxconn {CONNECTIONS_MAX}
    stats socket {self._socket(name)} mode 600 level admin
defaults
    mode tcp
    balance {self._balance}
    option redispatch
    retries 3
    timeout connect 500ms
    timeout client 60s
    timeout server 60s
    timeout check 333ms
    default-server check inter {self._interval_ms}ms fall {CHECKS} rise {CHECKS}
listen web
{binds}
{nodes}
"""
