"""Sets up and operates gale at the site with BGP, as the manual says."""

import json
import re
import signal
import sys
from collections.abc import Collection
from pathlib import Path

from e2e.comparison.gale_cluster import Gale
from e2e.day.bgp.records import PORTS
from e2e.day.bgp.site import ADDRESSES, BALANCERS, SERVERS, RoutedSite
from gale_lab import processes
from gale_lab.clients.feed import python
from tests.support.machines import await_voters, create_token
from tests.support.waiting import STARTS_WITHIN_S, until

STAGING = '[[service]]\nname = "staging"\nport = 8000\ntarget_port = 80\n'
"""Each reload adds or removes this service."""


class Cluster(Gale):
    """A Cluster comes from `gale-ctl cluster init`, `cluster join` and `node join`, with TLS and the default timers.

    The one exception is the agents' `drain_timeout`, which must outlast the idle connections.
    """

    def __init__(self, site: RoutedSite) -> None:
        super().__init__([site.hosts[name] for name in BALANCERS[:3]], ADDRESSES[4], "public")
        self.site, self.servers = site, list[str]()
        self.has_staging = False
        self._programs: dict[str, processes.Process] = {}

    def set_up(self) -> None:
        first, source = self._first, self.site.topology.source(0)[0]
        first.ctl(f"cluster init --address {ADDRESSES[4]} --source {source} --interface public")
        self._set_public_interface(first.name, 'hook = "xdp"\nannounce = "route"')
        self._write_tables()
        self.start(first.name)
        for name in self.others(first.name):
            self.join(name, "--interface public")
        for name in SERVERS[:3]:
            self.add_server(name)
        await_voters(first, *self.hosts.values())

    def start(self, name: str) -> None:
        runner = "-m" if self.hosts[name].release else Path(__file__).with_name("one_verifier.py")
        self.hosts[name].start(f"  sudo {sys.executable} -P {runner} gale.cli.lb")

    def join(self, name: str, options: str = "") -> None:
        self.site.hosts[name].ctl(f"cluster join {self._first.ip} --token {create_token(self._first)} {options}")
        self._set_public_interface(name, 'hook = "xdp"')  # By default, a veth gets TC.
        self.hosts[name] = self.site.hosts[name]
        self.start(name)

    def add_server(self, name: str) -> None:
        host = self.site.hosts[name]
        self.start_server(name)
        host.ctl(f"node join {self._first.ip} --token {create_token(self._first, '--role node')}")
        config = host.root / "etc/gale/node.toml"
        config.write_text(config.read_text().replace("[node]\n", '[node]\ndrain_timeout = "10m"\n'))
        self.start_agent(name)
        self.servers.append(name)

    def start_server(self, name: str) -> None:
        ports = (f"--port={port}" for port in PORTS.values())
        command = python("gale_lab.clients.server", "--name", name, "--ipv6", *ports)
        self._programs[name] = self.site.hosts[name].spawn("server", *command)
        self.site.hosts[name].await_port(PORTS["l3"])

    def stop_server(self, name: str) -> None:
        processes.kill([self._programs[name]])

    def start_agent(self, name: str) -> None:
        host = self.site.hosts[name]
        host.start(f"  sudo {' '.join(python('gale.cli.node'))}")
        processes.raise_priority(host.daemon_pid)

    def signal(self, name: str, number: signal.Signals) -> processes.Process:
        """Send a signal to a machine's gale-lb or gale-node, and return that process."""
        process = processes.child(self.site.hosts[name].daemon_pid)
        processes.send(process, number)
        return process

    def reload(self) -> None:
        self._write_tables()
        self._first.reload()
        until(lambda: None if ("staging" in self.ctl("service list")) == self.has_staging else "the reload", 10, 0.3)

    def await_ready(self, servers: Collection[str] | None = None) -> None:
        """Wait until every load balancer is ready, and these servers, or else all, are healthy."""
        wanted = set(self.servers if servers is None else servers)

        def missing() -> str | None:
            if reason := next(filter(None, map(self.not_ready, self.hosts)), None):
                return reason
            nodes = self.page()["nodes"]
            healthy = {node["name"] for node in nodes if node["phase"] == "routing" and not node["failed_in"]}
            return None if healthy >= wanted else f"not healthy: {', '.join(sorted(wanted - healthy))}"

        until(missing, STARTS_WITHIN_S, 0.3)

    def follower(self) -> str:
        return self.others(self.leader())[-1]

    def page(self) -> dict:
        return json.loads(self.get(self._first.name, "/page.json")[1])

    def _set_public_interface(self, name: str, lines: str) -> None:
        config = self.site.hosts[name].config
        config.write_text(config.read_text().replace("[public_interface]\n", f"[public_interface]\n{lines}\n"))

    def _write_tables(self) -> None:
        """Give the first load balancer's file the public addresses, a source for each machine, and the services."""
        text = re.split(r"(?m)^\[\[floating_address", self._first.config.read_text())[0]
        for number in range(len(self.hosts)):
            text += f"[[floating_address]]\nsource = {json.dumps(self.site.topology.source(number))}\n"
            text += f"public = {json.dumps(list(ADDRESSES.values()))}\n" * (number == 0)
        for mode, port in PORTS.items():
            text += f'[[service]]\nname = "{mode}"\nport = {port}\nmode = "{mode}"\n'
        self._first.config.write_text(text + STAGING * self.has_staging)
