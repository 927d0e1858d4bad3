"""Creates and configures a WireGuard interface, using the kernel's module or, if there is none, wireguard-go."""

import errno
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path

import structlog
from pyroute2.netlink.exceptions import NetlinkError

from gale.core.text.host_port import split_host_port
from gale.core.wireguard.peers import address6
from gale.errors import HostError
from gale.linux.netlink import dumps
from gale.linux.netlink.interfaces import interface_index, interfaces, local_addresses
from gale.linux.netlink.pyroute import ask
from gale.linux.netlink.wireguard import GoDevice, KernelDevice, WireGuardDevice

log = structlog.get_logger()

OVERHEAD = 80
"""WireGuard adds this many bytes to a packet over IPv6, and 20 fewer over IPv4."""
SETTINGS = Path("/sys/class/net")
_MTU_MAX, _MTU_MIN = 1500, 1280
_IP_MTU, _IPV6_MTU = 14, 24  # linux/in.h, in6.h
_AS_THE_KERNEL_DOES = {"proto": 2, "scope": 253}  # linux/rtnetlink.h: RTPROT_KERNEL, RT_SCOPE_LINK
_STARTS_WITHIN_S = 10.0
UNIT = "gale-wireguard@{}"
"""This unit runs wireguard-go for services that lack the privileges to (systemd/gale-wireguard@.service)."""
SOCKETS = Path("/run/wireguard")
"""wireguard-go puts its sockets here by default."""
_POLL_S = 0.02
_START = 'mkdir -p /run/wireguard && mount --bind "$0" /run/wireguard && exec wireguard-go --foreground "$1"'


def go_command(interface: str, folder: Path) -> list[str]:
    """Return the command that runs wireguard-go with its socket in this folder.

    wireguard-go names a socket only after its interface, so interfaces with the same name in different network
    namespaces need different folders.
    """
    return ["unshare", "--mount", "sh", "-c", _START, str(folder), interface]


class TunnelInterface:
    """A TunnelInterface is a WireGuard interface, which may not exist yet. Its methods raise HostError."""

    def __init__(self, name: str, folder: Path) -> None:
        """Name the interface. If wireguard-go has to be started for it, its socket goes into `folder`."""
        self.name = name
        self._folder = folder

    def exists(self) -> bool:
        return self.name in interfaces()

    def open(self) -> WireGuardDevice:
        """Return the device, after creating the interface if it does not exist."""
        if not self.exists():
            self._make()
        if (own := self._folder / f"{self.name}.sock").exists():
            return GoDevice(own)
        # A socket with this name in the default folder may belong to an interface in another network namespace.
        return GoDevice(SOCKETS / f"{self.name}.sock") if self._is_tun() else KernelDevice(self.name)

    def configure(self, address: IPv4Interface, mtu: int) -> str:
        """Give the interface its addresses and bring it up. Return its IPv6 address, which is empty if IPv6 is off.

        IPv6 needs an MTU of at least 1280. If the path allows less, WireGuard's packets get fragmented when they carry
        IPv6. IPv4 avoids that through a lower MTU on its route.
        """
        index = interface_index(self.name)
        own = str(address.ip)
        own6 = address6(own)
        length = address.network.prefixlen
        narrow = {"metrics": {"mtu": mtu}} if mtu < _MTU_MIN else {}
        route = {"dst": str(address.network), "oif": index, "prefsrc": own, **_AS_THE_KERNEL_DOES, **narrow}
        try:
            ask(lambda kernel: kernel.link("set", index=index, mtu=max(mtu, _MTU_MIN), state="up"))
            ask(lambda kernel: kernel.addr("replace", index=index, address=own, prefixlen=length))
            ask(lambda kernel: kernel.route("replace", **route))
        except NetlinkError as error:
            raise HostError(f"{self.name}: cannot get the address {address}: {error.args[-1]}") from error
        self._receive_in_threads()
        try:
            ask(lambda kernel: kernel.addr("replace", index=index, address=own6, prefixlen=96 + length))
        except NetlinkError as error:
            log.info("WireGuard interface is up, without IPv6", interface=self.name, address=own, reason=error.args[-1])
            return ""
        log.info("WireGuard interface is up", interface=self.name, address=own, address6=own6, mtu=mtu)
        return own6

    def addresses(self) -> frozenset[str]:
        """Return the interface's addresses, except for link-local ones."""
        return frozenset(address for version in (4, 6) for address in local_addresses(version).get(self.name, ()))

    def has_ipv6(self) -> bool:
        with suppress(OSError):
            return Path(f"/proc/sys/net/ipv6/conf/{self.name}/disable_ipv6").read_text().strip() == "0"
        return False

    def link(self) -> dumps.Interface | None:
        return next((link for link in dumps.interfaces().values() if link.name == self.name), None)

    def set_alias(self, alias: str) -> None:
        try:
            ask(lambda kernel: kernel.link("set", index=interface_index(self.name), ifalias=alias))
        except NetlinkError as error:
            raise HostError(f"{self.name}: cannot be changed: {os.strerror(error.code)}") from error

    def _receive_in_threads(self) -> None:
        """Turn on threaded NAPI, because otherwise one core handles all received packets under load.

        An interface only supports it once it has a peer. Only root may set it, so gale's systemd units set it too.
        """
        with suppress(OSError):  # It also fails for an interface of wireguard-go.
            (SETTINGS / self.name / "threaded").write_text("1")

    def remove(self) -> None:
        if index := interfaces().get(self.name):
            with suppress(NetlinkError):  # It may have disappeared in the meantime.
                ask(lambda kernel: kernel.link("del", index=index))

    def _is_tun(self) -> bool:
        return (link := self.link()) is not None and link.kind == "tun"

    def _make(self) -> None:
        with suppress(OSError):
            (self._folder / f"{self.name}.sock").unlink()
        try:
            ask(lambda kernel: kernel.link("add", ifname=self.name, kind="wireguard"))
        except NetlinkError as error:
            if error.code != errno.EOPNOTSUPP:
                raise HostError(f"{self.name}: the interface cannot be created: {os.strerror(error.code)}") from error
            self._start_go()

    def _start_go(self) -> None:
        """Start wireguard-go in the background. It outlives gale, and exits when its interface is deleted."""
        if shutil.which("wireguard-go") is None:
            raise HostError(
                f"{self.name}: this kernel has no WireGuard: use one that has it, or apt-get install wireguard-go"
            )
        if os.geteuid() != 0:
            unit = UNIT.format(self.name)
            raise HostError(
                f"{self.name}: this kernel has no WireGuard: start wireguard-go by systemctl enable --now {unit}"
            )
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (self._folder / "wireguard-go.log").open("wb") as output:
            command = ["setsid", "--fork", *go_command(self.name, self._folder)]
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False)
        deadline = time.monotonic() + _STARTS_WITHIN_S
        while not GoDevice(self._folder / f"{self.name}.sock").answers():
            if time.monotonic() > deadline:
                lines = (self._folder / "wireguard-go.log").read_text(errors="replace").strip().splitlines()
                raise HostError(
                    f"{self.name}: wireguard-go does not start: {lines[-1] if lines else 'it printed nothing'}"
                )
            time.sleep(_POLL_S)


def path_mtu(endpoints: Iterable[str]) -> int:
    """Return the largest MTU for a tunnel that fits the routes to all these endpoints."""
    routes = set(_routes(endpoints))
    # The route to this machine's own endpoint uses loopback, so the interface that has the address counts as well.
    sources = {source for source, _ in routes}
    links = dumps.interfaces()
    link_mtus = [
        links[entry.interface].mtu
        for entry in dumps.addresses()
        if entry.address in sources and entry.interface in links
    ]
    smallest = min([_MTU_MAX, *link_mtus, *(mtu for _, mtu in routes)])
    return max(smallest, _MTU_MIN) - OVERHEAD


def source_addresses(endpoints: Iterable[str]) -> frozenset[str]:
    """Return the addresses from which this machine sends packets to these endpoints."""
    return frozenset(address for address, _ in _routes(endpoints))


def _routes(endpoints: Iterable[str]) -> Iterator[tuple[str, int]]:
    """Yield the source address and the MTU for each endpoint that there is a route to."""
    for endpoint in endpoints:
        host, port = split_host_port(endpoint)
        family, level, option = socket.AF_INET, socket.IPPROTO_IP, _IP_MTU
        if ":" in host:
            family, level, option = socket.AF_INET6, socket.IPPROTO_IPV6, _IPV6_MTU
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host.strip("[]"), port))  # This sends nothing. The kernel only looks up the route.
            yield probe.getsockname()[0], probe.getsockopt(level, option)
