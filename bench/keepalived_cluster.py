"""Runs HAProxy and keepalived in gale's place in the chaos test's lab, so that both face the same faults.

What happens to gale-lb happens to HAProxy. keepalived keeps running unless the machine loses power, and gives up the
address when HAProxy does not answer or reaches no node.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

from bench.keepalived import set_priority, start_keepalived
from e2e.chaos.cluster import Cluster, until
from e2e.chaos.services import SERVER_NAME, Service
from gale_lab import processes
from gale_lab.options import LabOptions
from gale_lab.topology import NODE_HTTP_PORT

READY_PORT = 5556
PROBE = f"/usr/bin/curl --silent --fail --max-time 1 --output /dev/null http://127.0.0.1:{READY_PORT}/ready"
BALANCE = {"hash": "source", "round_robin": "roundrobin", "least_connections": "leastconn"}


class KeepalivedCluster(Cluster):
    """A KeepalivedCluster has HAProxy and keepalived on each of the lab's load balancers."""

    def lab_options(self) -> LabOptions:
        return replace(super().lab_options(), agentless=True)

    def build(self) -> None:
        self.lab.down()
        self.lab.up(self.options)
        self._keepalived: dict[str, processes.Process] = {}
        for name in self.lbs:
            self.lab.kill(name)
        for name in self.lbs:
            self.faults.detach(name)
            self._config_file(name).write_text(self._haproxy_config())
            self.power_on(name)
        self.prepare_network()

    async def add_services(self) -> None:
        """Wait until the services answer. They are in HAProxy's file already."""
        await until(self.missing_members)

    async def missing_members(self) -> str | None:
        for name in self.lbs:
            if (await asyncio.to_thread(self.lab.run, name, PROBE.split())).returncode:
                return f"HAProxy on {name} is not ready"
        return None

    async def missing_standbys(self) -> str | None:
        return await self.missing_members()

    async def move(self, floating: str, to: str) -> None:
        """Raise a machine's priority until it has preempted the holder."""

        async def missing() -> str | None:
            return None if self.holders[floating] == to else f"{to} has not taken the address"

        set_priority(self.lab, to, 50)
        try:
            await until(missing, 20, pause_s=0.01)
        finally:
            set_priority(self.lab, to, 0)

    def start(self, name: str) -> None:
        """Start HAProxy as the machine's program, so that the lab can stop, kill and pause it."""
        command = ["haproxy", "-db", "-f", str(self._config_file(name))]
        log = self.lab.store.log(f"{name}-haproxy")
        with self.lab.edit_record() as record:
            record.processes[name] = {"lb": processes.spawn(self.topology.instance(name).namespace, command, log)}

    def power_off(self, name: str) -> None:
        super().power_off(name)
        processes.end([self._keepalived.pop(name)], grace_s=10)  # It removes the addresses, and nobody hears it.

    def power_on(self, name: str) -> None:
        for interface in ("public", "private"):
            self.faults.heal(name, interface)
        self.start(name)
        self._keepalived[name] = start_keepalived(self.lab, name, PROBE)

    def _config_file(self, name: str) -> Path:
        return self.lab.store.config(name).with_suffix(".cfg")

    def _haproxy_config(self) -> str:
        checked = "".join(
            f"    server {node} {self.private_address(node)}:{NODE_HTTP_PORT} check inter 500ms fall 2 rise 1\n"
            for node in self.nodes
        )
        listeners = "".join(self._listener(service, port) for service in self.services for port in service.ports)
        return f"""\
global
    nbthread 1
    maxconn 8000
defaults
    mode tcp
    option redispatch
    retries 3
    timeout connect 5s
    timeout client 50s
    timeout server 50s
backend nodes
    timeout connect 500ms
{checked}\
frontend ready
    mode http
    bind 127.0.0.1:{READY_PORT}
    monitor-uri /ready
    monitor fail if {{ nbsrv(nodes) eq 0 }}
{listeners}"""

    def _listener(self, service: Service, port: int) -> str:
        lines = [f"bind 0.0.0.0:{port}", f"bind :::{port} v6only", f"balance {BALANCE[service.balance]}"]
        if service.server_names:
            lines += [
                "tcp-request inspect-delay 30s",
                f"tcp-request content accept if {{ req.ssl_sni -i {SERVER_NAME} }}",
                "tcp-request content reject",
            ]
        header = " send-proxy-v2" if service.proxy_protocol else ""
        lines += [f"server {node} {self.private_address(node)}:{port}{header}" for node in self.nodes]
        return f"listen port-{port}\n" + "".join(f"    {line}\n" for line in lines)
