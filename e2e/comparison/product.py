"""Defines how a comparison operates a product, which is gale or its peers: HAProxy, nginx and keepalived.

This package is the harness of everything that compares them: the days (e2e/day), parity (e2e/parity), the tests of a
pair (e2e/pair, e2e/limits) and the benchmarks (bench/).

- hosts.py has the machines, and programs.py runs a single HAProxy, nginx or keepalived on one of them.
- gale_cluster.py and peers.py implement Product.
- clients.py sends requests, and requests.py defines their record and the pause.

A comparison builds a lab, gives the same Services to each product, and causes the same events while its Clients run.
It keeps only its own events and rules.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from e2e.comparison.hosts import Host
from gale_lab import netns
from tests.support.connections import is_answered
from tests.support.waiting import STARTS_WITHIN_S, until


class Service(NamedTuple):
    """A Service has further lines for gale, and lines with the same meaning for HAProxy or, with UDP, for nginx.

    `servers` are machines of the lab, and `backup` may name one of them.
    """

    name: str
    port: int
    servers: tuple[str, ...]
    gale: str = ""
    peer: str = ""
    is_udp: bool = False
    server_port: int = 0
    backup: str = ""


class Product(ABC):
    """A Product runs on some machines of a lab, and moves one address between them on `interface`.

    Nothing runs until `set_up` or `start`. Machines are given by their names.
    """

    name: str
    restart_delay_s: float
    """This is how long the product's systemd unit waits before it starts a crashed program again."""

    def __init__(self, hosts: Sequence[Host], address: str, interface: str) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.lab, self.address, self.interface = hosts[0].lab, address, interface
        self._client = self.lab.topology.client.namespace
        self._by_mac = {host.shell(f"ip -brief link show {interface}").split()[2]: host.name for host in hosts}

    @abstractmethod
    def set_up(self, *services: Service | str) -> None:
        """Start the product for the first time, with the address on the first machine.

        A text in place of a Service is a piece of the product's own configuration.
        """

    @abstractmethod
    def reload(self, *services: Service | str) -> None:
        """Replace the services of the running product."""

    @abstractmethod
    def start(self, name: str) -> None:
        """Start the programs of a machine that has been set up."""

    @abstractmethod
    def stop(self, name: str) -> None:
        """Stop the program that holds the address, which is gale-lb or keepalived."""

    @abstractmethod
    def kill(self, name: str) -> None:
        """Kill gale-lb or HAProxy with SIGKILL."""

    @abstractmethod
    def restart(self, name: str) -> None:
        """Replace gale-lb or HAProxy with a new process, in the gentlest way that the product has."""

    @abstractmethod
    def upgrade(self, name: str) -> None:
        """Do what installing new versions of the product's packages does."""

    @abstractmethod
    def hand_over(self, name: str) -> None:
        """Move the address away from a machine, as an operator would."""

    @abstractmethod
    def set_drained(self, name: str, is_drained: bool) -> None:
        """Prepare a server or a load balancer for maintenance, or end that."""

    @abstractmethod
    def clear_kernel(self, name: str) -> None:
        """Remove what the product has left in the kernel of a machine that is off."""

    @abstractmethod
    def not_ready(self, name: str) -> str | None:
        """Return why a machine could not serve now."""

    @abstractmethod
    def await_redundancy(self) -> None:
        """Wait until the machines have found each other, so that any of them could take over from the holder."""

    def await_ready(self) -> None:
        until(lambda: next(filter(None, map(self.not_ready, self.hosts)), None), STARTS_WITHIN_S, 0.2)

    def others(self, name: str) -> list[str]:
        return [other for other in self.hosts if other != name]

    def ip(self, name: str) -> str:
        """Return the private address of any machine of the lab."""
        return str(self.lab.topology.instance(name).private)

    def crash(self, name: str) -> None:
        """Kill the load balancer's program, and start it again as systemd would."""
        self.kill(name)
        time.sleep(self.restart_delay_s)
        self.start(name)

    def power_off(self, *names: str) -> None:
        """Cut the power of these machines at the same moment."""
        for name in names[1:]:
            self.hosts[name].disconnect()
        for name in names:
            self.hosts[name].power_off()

    def power_on(self, name: str) -> None:
        self.clear_kernel(name)
        self.hosts[name].power_on()
        self.start(name)

    def start_all(self) -> None:
        """Boot the machines that are off, and start the programs that do not run on the others."""
        for name, host in self.hosts.items():
            (self.power_on if host.is_off else self.start)(name)

    def holder(self) -> str | None:
        """Return the machine to which the client's ARP table sends the address."""
        table = netns.inside(self._client, Path("/proc/thread-self/net/arp").read_text)
        macs = {row[0]: row[3] for row in map(str.split, table.splitlines())}
        return self._by_mac.get(macs.get(self.address, ""))

    def await_holder(self, *names: str) -> str:
        """Wait until the client takes one of these machines, or else any, for the holder, and return that one."""
        holder, wanted = None, names or tuple(self.hosts)

        def missing() -> str | None:
            nonlocal holder
            is_answered(self.lab, (self.address, 1))  # This makes the client resolve the address.
            holder = self.holder()
            return None if holder in wanted else f"the holder is {holder}, and not one of {wanted}"

        until(missing, STARTS_WITHIN_S, pause_s=0.2)
        return str(holder)

    @contextmanager
    def address_stays_on(self, name: str) -> Iterator[None]:
        """Fail if the client learns of any other holder during the block."""
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(0.02):
                assert (holder := self.holder()) == name, f"the address has moved from {name} to {holder}"

        with ThreadPoolExecutor(1) as thread:
            watching = thread.submit(watch)
            try:
                yield
            finally:
                is_over.set()
                watching.result()

    def close(self) -> None:
        """End gale-lb, which has to be waited for. All other programs end with the lab."""
        for host in self.hosts.values():
            host.kill()
