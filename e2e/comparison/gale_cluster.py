"""Sets up and operates gale, as its manual says."""

import http.client
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from e2e.comparison.hosts import FreshHost, Host
from e2e.comparison.product import Product, Service
from gale_lab import netns
from tests.support.ctl import Ctl
from tests.support.machines import await_voters, create_token
from tests.support.waiting import STARTS_WITHIN_S, until

WEB_PORT = 5556


class Gale(Product):
    """Gale is a cluster of load balancers.

    `set_up` makes one with `gale-ctl cluster init` and `join`, so with TLS and all defaults. It needs FreshHosts, as
    do `reload` and `await_redundancy`. On the lab's own hosts, the lab's files or those of `write_config` apply.
    """

    name = "gale"
    restart_delay_s = 0.5

    def __init__(self, hosts: Sequence[Host], address: str, interface: str, source: str = "") -> None:
        super().__init__(hosts, address, interface)
        self._source = source

    @property
    def ctl(self) -> Ctl:
        return self._first.api

    def set_up(self, *services: Service | str) -> None:
        first, *others = self.hosts.values()
        source = f"--source {self._source}" if self._source else ""
        first.start(first.ctl(f"cluster init --address {self.address} {source}"))
        tokens = [create_token(first) for _ in others]
        self.reload(*services)
        for host, token in zip(others, tokens, strict=True):
            host.start(host.ctl(f"cluster join {first.ip} --token {token}"))
        await_voters(first, first, *others)
        self.await_holder(first.name)

    def write_config(self, name: str, text: str) -> None:
        """Give one of the lab's hosts this lb.toml, with the list of load balancers and the lab's own directories."""
        file, members = self.hosts[name].config, [host.ip for host in self.hosts.values()]
        tables = r"(?ms)^\[(?:{})\]\n.*?(?=^\[|\Z)"
        text = re.sub(tables.format("load_balancer_quorum|state|api|web"), "", text)
        directories = "".join(re.findall(tables.format("state|api|web"), file.read_text()))
        file.write_text(f"{text}\n[load_balancer_quorum]\naddresses = {members}\n\n{directories}")

    def reload(self, *services: Service | str) -> None:
        host = self._first
        assert isinstance(host, FreshHost)
        host.write(
            "etc/services.toml", "\n".join(one if isinstance(one, str) else self._table(one) for one in services)
        )
        host.api("apply", host.root / "etc/services.toml")

    def start(self, name: str) -> None:
        self.hosts[name].boot()

    def stop(self, name: str) -> None:
        self.hosts[name].stop()

    def kill(self, name: str) -> None:
        self.hosts[name].kill()

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)

    def upgrade(self, name: str) -> None:
        self.hosts[name].release = None
        self.restart(name)

    def hand_over(self, name: str) -> None:
        self.move(self.others(name)[0])

    def move(self, to: str) -> None:
        """Move the address to a load balancer, and wait until it holds it."""
        host = self.hosts[to]

        def missing() -> str | None:
            host.api("address move", self.address, host.ip, code=(0, 1, 3))
            listed = host.api.json("address list --timeout 3", code=(0, 1, 3))
            is_there = isinstance(listed, list) and str(listed[0]["holder"]).startswith(f"{host.ip}:")
            return None if is_there else f"{to} to hold the address: {listed}"

        until(missing, within_s=30)

    def set_drained(self, name: str, is_drained: bool) -> None:
        verb = "drain" if is_drained else "undrain"
        self.ctl(f"node {verb} {self.ip(name)}")
        if name in self.hosts:
            self.ctl(f"cluster {verb} {self.ip(name)}")
            if is_drained and self.leader() == name:
                self.ctl("cluster transfer")

    def clear_kernel(self, name: str) -> None:
        self.hosts[name].detach()

    def not_ready(self, name: str) -> str | None:
        code, text = self.get(name, "/readyz")
        return None if code == 200 else f"gale-lb on {name} is not ready: {text}"

    def await_redundancy(self) -> None:
        for host in self.hosts.values():
            await_voters(host, *self.hosts.values())
        self.await_ready()

    @contextmanager
    def address_stays_on(self, name: str) -> Iterator[None]:
        """Also fail if the holder stops answering for a moment, which TCP would hide by retransmitting."""
        log = self.hosts[name].log
        before = log.read_text()
        with super().address_stays_on(name):
            yield
        assert "no longer answers for an address" not in log.read_text().removeprefix(before)

    def leader(self) -> str:
        """Return Raft's leader. During an election or a hand-over, wait for the result."""
        leader = ""

        def missing() -> str | None:
            nonlocal leader
            leader = self.ctl.json("cluster status", code=(0, 1))["leader"]
            return None if leader else "a leader"

        until(missing, STARTS_WITHIN_S, 0.1)
        return next(name for name, host in self.hosts.items() if leader.startswith(f"{host.ip}:"))

    def get(self, name: str, path: str) -> tuple[int, str]:
        """Return the status code and the text of one of gale-lb's pages. The code is 0 if it does not answer."""

        def ask() -> tuple[int, str]:
            with closing(http.client.HTTPConnection("127.0.0.1", WEB_PORT, timeout=30)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read().decode()

        try:
            return netns.inside(self.lab.topology.instance(name).namespace, ask)
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)

    @property
    def _first(self) -> Host:
        """Return the first machine that has power."""
        return next(host for host in self.hosts.values() if not host.is_off)

    def _table(self, service: Service) -> str:
        port = service.server_port or service.port
        nodes = (
            f'{{ node = "{self.ip(name)}", port = {port}, backup = true }}'
            if name == service.backup
            else f'"{self.ip(name)}:{port}"'
            for name in service.servers
        )
        lines = ["[[service]]", f'name = "{service.name}"', f"port = {service.port}", f"nodes = [{', '.join(nodes)}]"]
        return "\n".join([*lines, *['protocols = ["udp"]'] * service.is_udp, service.gale])
