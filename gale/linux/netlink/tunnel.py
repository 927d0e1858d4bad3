"""The WireGuard interface that gale makes: by the kernel's module, or by wireguard-go where the kernel has none."""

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

from gale.core.wireguard.peers import address6
from gale.errors import HostError
from gale.linux.netlink import dumps
from gale.linux.netlink.interfaces import interface_index, interfaces, local_addresses
from gale.linux.netlink.pyroute import ask
from gale.linux.netlink.wireguard import GoDevice, KernelDevice, WireGuardDevice

log = structlog.get_logger()

OVERHEAD = 80
"""Bytes that WireGuard adds to a packet: over IPv6, and 20 fewer over IPv4."""
SETTINGS = Path("/sys/class/net")
_MTU_MAX, _MTU_MIN = 1500, 1280
_IP_MTU, _IPV6_MTU = 14, 24  # linux/in.h, in6.h
_AS_THE_KERNEL_DOES = {"proto": 2, "scope": 253}  # linux/rtnetlink.h: RTPROT_KERNEL, RT_SCOPE_LINK
_STARTS_WITHIN_S = 10.0
UNIT = "gale-wireguard@{}"
"""Runs wireguard-go for services that may not (systemd/gale-wireguard@.service)."""
SOCKETS = Path("/run/wireguard")
"""Where wireguard-go puts its sockets by itself."""
_POLL_S = 0.02
_START = 'mkdir -p /run/wireguard && mount --bind "$0" /run/wireguard && exec wireguard-go --foreground "$1"'


def go_command(interface: str, folder: Path) -> list[str]:
    """Runs wireguard-go with its socket in this folder.

    It names sockets by the interface alone, so two network namespaces with interfaces of one name need two folders.
    """
    return ["unshare", "--mount", "sh", "-c", _START, str(folder), interface]


class TunnelInterface:
    """Methods raise HostError."""

    def __init__(self, name: str, folder: Path) -> None:
        """`folder`: for the socket of wireguard-go."""
        self.name = name
        self._folder = folder

    def exists(self) -> bool:
        return self.name in interfaces()

    def open(self) -> WireGuardDevice:
        """Make the interface if it does not exist."""
        if not self.exists():
            self._make()
        if (own := self._folder / f"{self.name}.sock").exists():
            return GoDevice(own)
        # A socket of this name may be of an interface in another network namespace.
        return GoDevice(SOCKETS / f"{self.name}.sock") if self._is_tun() else KernelDevice(self.name)

    def configure(self, address: IPv4Interface, mtu: int) -> str:
        """Give the interface its addresses, and set it up. Returns its IPv6 address; empty if IPv6 is off here.

        IPv6 needs an MTU of 1280. On a narrower way WireGuard's packets are fragmented then, but not those with IPv4.
        """
        index, own, own6 = interface_index(self.name), str(address.ip), address6(str(address.ip))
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
        """Without link-local ones."""
        return frozenset(address for version in (4, 6) for address in local_addresses(version).get(self.name, ()))

    def has_ipv6(self) -> bool:
        with suppress(OSError):
            return Path(f"/proc/sys/net/ipv6/conf/{self.name}/disable_ipv6").read_text().strip() == "0"
        return False

    def link(self) -> dumps.Interface | None:
        return next((each for each in dumps.interfaces().values() if each.name == self.name), None)

    def set_alias(self, alias: str) -> None:
        try:
            ask(lambda kernel: kernel.link("set", index=interface_index(self.name), ifalias=alias))
        except NetlinkError as error:
            raise HostError(f"{self.name}: cannot be changed: {os.strerror(error.code)}") from error

    def _receive_in_threads(self) -> None:
        """Without threads, one core hands on all received packets when there are many. An interface has none before it
        has a peer. Only root may set it: gale's units do so, too."""
        with suppress(OSError):  # also where wireguard-go receives
            (SETTINGS / self.name / "threaded").write_text("1")

    def remove(self) -> None:
        if index := interfaces().get(self.name):
            with suppress(NetlinkError):  # it is gone by now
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
                raise HostError(f"{self.name}: the interface cannot be made: {os.strerror(error.code)}") from error
            self._start_go()

    def _start_go(self) -> None:
        """It goes on when gale ends, and ends with its interface."""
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
                    f"{self.name}: wireguard-go does not start: {lines[-1] if lines else 'it says nothing'}"
                )
            time.sleep(_POLL_S)


def path_mtu(endpoints: Iterable[str]) -> int:
    """The MTU that a tunnel to all these endpoints can have, by the routes to them."""
    routes = set(_routes(endpoints))
    # The route to this machine's own endpoint is by loopback: the interface with that address counts.
    sources, links = {source for source, _ in routes}, dumps.interfaces()
    cards = [
        links[each.interface].mtu for each in dumps.addresses() if each.address in sources and each.interface in links
    ]
    return max(min([_MTU_MAX, *cards, *(mtu for _, mtu in routes)]), _MTU_MIN) - OVERHEAD


def source_addresses(endpoints: Iterable[str]) -> frozenset[str]:
    """This machine's addresses in packets to these endpoints."""
    return frozenset(address for address, _ in _routes(endpoints))


def _routes(endpoints: Iterable[str]) -> Iterator[tuple[str, int]]:
    """This machine's address and the MTU, for each endpoint with a route."""
    for endpoint in endpoints:
        host, _, port = endpoint.rpartition(":")
        family, level, option = socket.AF_INET, socket.IPPROTO_IP, _IP_MTU
        if ":" in host:
            family, level, option = socket.AF_INET6, socket.IPPROTO_IPV6, _IPV6_MTU
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host.strip("[]"), int(port)))  # sends nothing: the kernel only looks the route up
            yield probe.getsockname()[0], probe.getsockopt(level, option)
