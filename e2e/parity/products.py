"""Writes the peers' configuration files, runs HAProxy and nginx with them, and imports them into gale."""

import re
import threading
from dataclasses import dataclass, replace
from pathlib import Path

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import Host
from e2e.comparison.programs import HAProxy, Nginx, Program, replace_file
from e2e.parity.backends import DATABASE_PORT
from e2e.parity.server import HEADER_PORT, OTHER_PORTS, PAGE_PORT, PLAIN_PORT, SPARE_PORTS
from gale_lab.cluster import Lab
from tests.support.ctl import PROGRAM, Ctl
from tests.support.listed_nodes import edit
from tests.support.waiting import STARTS_WITHIN_S, until

PEER_MACHINE = "lb-3"
"""The lab has this machine beside gale's three, with the same two networks and without gale-lb."""
SPARE_ADDRESS = "10.77.2.109"
SERVER_NAME = "www.shop.test"
PLAIN, HEADER, DATABASE = range(3)
"""The services of a scenario have these distances from its first port."""


@dataclass(frozen=True)
class Settings:
    """Settings describe the services of one scenario in the peer's configuration file."""

    page: bool = True  # Checks ask the health page. Otherwise they connect to the service's port, or ping for UDP.
    lines: str = ""  # These are further lines for each proxy of HAProxy, or for nginx's server block.
    options: str = ""  # These are further options for each server of HAProxy, or for nginx's first one.
    served: bool = True
    first: bool = True
    spare: bool = True  # The spare server is a backup while the first one is there.
    spare_port: bool = False  # The spare server is addressed at ports where the first one does not listen.
    other_port: bool = False  # The first server is addressed at its other ports.
    swapped: bool = False  # The service without a PROXY header gets one, and the other way round.
    last_backup: bool = False  # The first server's remaining ports are an unchecked backup, after all other servers.
    by_name: bool = False  # The first server is addressed by its host name, which HAProxy follows in DNS.
    moved: bool = False  # Clients connect to other ports.
    header: str = "send-proxy-v2"  # This option of HAProxy sends the PROXY header.
    shared: bool = False  # The spare server is no backup, and shares the connections with the first one.
    named_server: str = ""  # Clients send SERVER_NAME, which leads to this server: "first" or "spare".
    default_policy: bool = False  # gale runs without the `on_failure` that the import writes.


@dataclass(frozen=True)
class Allocation:
    """An Allocation is the name, the first server's address and the ports that are reserved for one scenario."""

    name: str
    address: str
    first_port: int
    services: tuple[int, ...]

    @property
    def hostname(self) -> str:
        return f"{self.name}.test"

    def port(self, service: int, settings: Settings) -> int:
        return self.first_port + service + 5 * settings.moved

    def servers(self, service: int, settings: Settings) -> list[tuple[str, str, int, bool]]:
        """Return the name, address and port of each server, and whether it is a backup."""
        port = HEADER_PORT if sends_header(service, settings) else PLAIN_PORT
        ports = (port + OTHER_PORTS * settings.other_port, port + SPARE_PORTS * settings.spare_port)
        ports = (DATABASE_PORT, DATABASE_PORT) if service == DATABASE else ports
        first = [(self.name, self.hostname if settings.by_name else self.address, ports[0], False)] * settings.first
        return first + [("spare", SPARE_ADDRESS, ports[1], settings.first and not settings.shared)] * settings.spare


def sends_header(service: int, settings: Settings) -> bool:
    return service == (PLAIN if settings.swapped else HEADER)


class Peer:
    """A Peer is the HAProxy or nginx that gale is compared with. gale imports the file `to_import`.

    Each scenario has its own process, because a reload affects all services of a process.
    """

    PROGRAM: type[Program]

    def __init__(self, lab: Lab, allocation: Allocation, settings: Settings) -> None:
        host, self.allocation = Host(lab, PEER_MACHINE), allocation
        self.address, self.dns_address = str(host.instance.public), host.ip
        self.program = self.PROGRAM(host, allocation.name)
        self.to_import = self.program.file.with_suffix(".cfg")
        self.write(settings)
        self.program.start()

    def write(self, settings: Settings) -> None:
        raise NotImplementedError

    def reload(self, settings: Settings) -> None:
        self.write(settings)
        self.program.reload()

    def failed_checks(self) -> list[str]:
        """Return the lines of the peer's log in which it marks a server as down."""
        return [line for line in self.program.log.read_text().splitlines() if " is DOWN" in line]


class TcpPeer(Peer):
    """A TcpPeer is an HAProxy, whose own file is imported."""

    PROGRAM = HAProxy

    def write(self, settings: Settings) -> None:
        lines = ["global", "nbthread 1", "maxconn 500", f"stats socket {self.program.socket} level admin"]
        lines += ["defaults", "mode tcp", "timeout connect 30s", "timeout client 30m", "timeout server 30m"]
        lines += [
            "frontend statistics",
            "mode http",
            f"bind {self.program.socket}-page",
            "stats enable",
        ]  # It needs one.
        lines += ["resolvers lab", f"nameserver lab {self.dns_address}:53"] * settings.by_name
        for service in self.allocation.services if settings.served else ():
            lines += [f"listen {self.allocation.name}-{service}", f"bind :{self.allocation.port(service, settings)}"]
            lines += ["option httpchk GET /ready"] * settings.page + settings.lines.splitlines()
            if settings.named_server:
                domain = "{ req.ssl_sni -m end .shop.test }"
                lines += ["tcp-request inspect-delay 30s", f"tcp-request content reject unless {domain}"]
                lines += [f"use-server spare if {{ req.ssl_sni -i {SERVER_NAME} }}"] * (
                    settings.named_server == "spare"
                )
                lines += [f"use-server {self.allocation.name} if {domain}"]
            for name, address, port, is_backup in self.allocation.servers(service, settings):
                words = [f"server {name} {address}:{port} check", settings.options]
                words += ["resolvers lab init-addr none"] * (address == self.allocation.hostname)
                words += [f"port {PAGE_PORT}"] * settings.page + ["backup"] * is_backup
                lines.append(" ".join(words + [settings.header] * sends_header(service, settings)))
            if settings.last_backup:
                port = self.allocation.servers(service, replace(settings, other_port=not settings.other_port))[0][2]
                words = [f"server last {self.allocation.address}:{port} backup"]
                lines.append(" ".join(words + [settings.header] * sends_header(service, settings)))
        self.program.write("\n".join(lines) + "\n")


class UdpPeer(Peer):
    """A UdpPeer is an nginx.

    gale-ctl does not import nginx.conf, so the same service is also written as a virtual server of keepalived.
    """

    PROGRAM = Nginx

    def write(self, settings: Settings) -> None:
        port, servers = self.allocation.port(PLAIN, settings), self.allocation.servers(PLAIN, settings)
        upstream = "".join(
            f"server {at}:{to} fail_timeout=1h {'backup' if backup else settings.options};"
            for _, at, to, backup in servers
        )
        server = f"listen {port} udp; proxy_pass all; {settings.lines}"
        stream = f"stream {{ upstream all {{ {upstream} }} server {{ {server} }} }}"
        head = "worker_rlimit_nofile 10000; events { worker_connections 10000; }"
        self.program.write(head + stream * settings.served)
        checker = f"HTTP_GET {{\nconnect_port {PAGE_PORT}\nurl {{\npath /ready\n}}\n}}\n" * settings.page
        real = "".join(
            f"sorry_server {at} {to}\n" if backup else f"real_server {at} {to} {{\n{checker}}}\n"
            for _, at, to, backup in servers
        )
        virtual = f"virtual_server 10.77.1.50 {port} {{\nprotocol UDP\nlb_kind NAT\ndelay_loop 2\n{real}}}\n"
        replace_file(self.to_import, "global_defs {\n}\n" + virtual * settings.served)


class ImportingGale(Gale):
    """ImportingGale is three load balancers whose services all come from `gale-ctl import`."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        lbs = lab.topology.lbs[:3]
        super().__init__([Host(lab, lb.name) for lb in lbs], dict(lbs[0].serves)[4], "public")
        self.folder = folder
        self.files: list[Path] = []
        self.with_default_policy: list[Allocation] = []
        self.imports = 0
        self._lock = threading.Lock()
        (folder / "keepalived.conf").write_text(
            f"vrrp_instance all {{\ninterface public\nvirtual_ipaddress {{\n{self.address}\n}}\n}}\n"
        )

    @property
    def ctl(self) -> Ctl:
        """Return a gale-ctl that runs as a process, so that several scenarios can use it at the same time."""
        return Ctl(program=self.hosts["lb-0"].command([*PROGRAM, "--timeout", "60"]), environment=self.lab.environment)

    def import_and_reload(self) -> int:
        """Bring the peers' present files into force. Return a port that answers only when that has happened.

        Scenarios that ask while an import runs share the next one.
        """
        before = self.imports
        with self._lock:
            if self.imports == before:
                self.imports += 1
                self._import()
            return 10_000 + self.imports

    def _import(self) -> None:
        # Each import adds a port to this service, which shows when the import is in force.
        own = self.folder / "imports.cfg"
        binds = "".join(f"bind :{10_001 + number}\n" for number in range(self.imports))
        own.write_text(f"listen imports\nmode tcp\n{binds}server spare {SPARE_ADDRESS}:{PLAIN_PORT} check\n")
        files = map(str, (own, *self.files, self.folder / "keepalived.conf"))
        imported = self.ctl.run("import", *files, "--hide-clients", "--source", self.lab.topology.sources[0]).stdout
        hook = f'hook = "{self.lab.options.hook}"\n'  # A reload cannot change it.
        imported = imported.replace("[public_interface]\n", f"[public_interface]\n{hook}", 1)
        for allocation in self.with_default_policy:
            policy = rf'(?ms)(^name = "{allocation.name}-\d"$.*?)^on_failure = \S+\n'
            imported, count = re.subn(policy, r"\1", imported)
            assert count == len(allocation.services), imported
        # The operator lists the other load balancers. The lab also needs its own directories.
        machine = r"(?ms)^\[(?:load_balancer_quorum|state|api|web)\]\n.*?(?=^\[|\Z)"
        edit(self.lab, lambda text: re.sub(machine, "", imported) + "\n" + "".join(re.findall(machine, text)))

    def move_address(self) -> None:
        """Move the floating address to another load balancer, and wait until the other two have its flows."""

        def unsynchronised() -> str | None:
            shown = self.ctl("address list", code=(0, 1))
            return None if shown.count("new TCP at once") == 2 else shown

        self.move(self.others(self.await_holder())[-1])
        until(unsynchronised, STARTS_WITHIN_S, 1)

    def spare_is_not_ready(self) -> str | None:
        """Name the services in which the spare server is not healthy yet. Clients cannot see this for a backup."""
        shown = self.ctl.json("node show spare", code=(0, 1))
        shares = shown["shares"] if shown else [{"service": "all", "phase": "unknown"}]
        return ", ".join(share["service"] for share in shares if share["phase"] != "routing") or None
