"""Starts the load balancers that gale is compared with. Each runs alone, and checks no server's health."""

import re
import struct
from collections.abc import Iterator
from contextlib import contextmanager

from bench.capacity.cases import BARE, HAPROXY, NFTABLES, NGINX, Case
from bench.capacity.contestant import Contestant
from bench.capacity.machines import LINKS, Machine, add_neighbours, attach, ifindex
from bench.capacity.reflector import Activity, Reflector, Side
from bench.forwarder_lab import shell, wait_listening
from e2e.comparison.programs import STREAM_MODULE
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.topology import CLIENTS_PORT, NODE_HTTP_PORT, Instance
from tests.support import haproxy

BULK_PORT = CLIENTS_PORT + 1
PROXY_WINDOW = 96
SPLICED_MIN = 0.9


class Rival(Contestant):
    """A Rival starts on the given machine when it is created, and runs until the lab is removed."""

    def __init__(self, lab: Lab, instance: Instance, reflector: Reflector) -> None:
        super().__init__(Machine(lab.topology, instance, reflector))
        self.lab = lab
        add_neighbours(lab.topology, instance)

    def servers(self, version: int) -> list[str]:
        return [str(node.address("private", version)) for node in self.lab.topology.node_instances]


class BareXdp(Rival):
    """BareXdp only passes frames on to its other link. No load balancer can be faster on these links."""

    def __init__(self, lab: Lab, instance: Instance, reflector: Reflector) -> None:
        indexes = [ifindex(instance.namespace, link) for link in LINKS]
        for link, own, other in zip(LINKS, indexes, reversed(indexes), strict=True):
            reflector.program.maps["other_link"].update(own, struct.pack("=I", other))
            attach(instance.namespace, link, reflector.program.fds["forward"], "forward")
        super().__init__(lab, instance, reflector)

    def sends_xdp_frames(self, towards: Side) -> bool:
        return True


class Nftables(Rival):
    """Nftables does DNAT and SNAT. It does not verify checksums, because a card would have done that."""

    def __init__(self, lab: Lab, instance: Instance, reflector: Reflector) -> None:
        super().__init__(lab, instance, reflector)
        settings = (
            "net.ipv4.ip_forward=1",
            "net.ipv6.conf.all.forwarding=1",
            "net.netfilter.nf_conntrack_checksum=0",
            "net.netfilter.nf_conntrack_tcp_be_liberal=1",  # Nothing acknowledges the small packets.
            "net.netfilter.nf_conntrack_tcp_timeout_time_wait=1",  # The table would otherwise overflow.
        )
        rules = self._table("ip", 4) + self._table("ip6", 6)
        shell(instance.namespace, f"nft -f - <<END\n{rules}END\nsysctl -qw {' '.join(settings)}")

    def _table(self, family: str, version: int) -> str:
        servers = self.servers(version)
        numbered = ", ".join(f"{number} : {server}" for number, server in enumerate(servers))
        server = f"numgen inc mod {len(servers)} map {{ {numbered} }}"
        return f"""\
table {family} balancer {{
    chain arriving {{
        type nat hook prerouting priority -100
        tcp dport {CLIENTS_PORT} dnat to {server} : {NODE_HTTP_PORT}
        udp dport {CLIENTS_PORT} dnat to {server} : {NODE_HTTP_PORT}
    }}
    chain leaving {{
        type nat hook postrouting priority 100
        ct status dnat snat to {self.addresses(version)[1]}
    }}
}}
"""


class Proxy(Rival):
    """A Proxy is one process with one thread, whose CPU time is measured. So it has no master, unlike a Program.

    Bulk transfers have a port of their own, with the settings that suit them.
    """

    def port(self, case: Case) -> int:
        return BULK_PORT if case.is_bulk else CLIENTS_PORT

    def window(self, case: Case) -> int:
        """Leave room in the rings for the ACKs that a proxy sends in addition."""
        return PROXY_WINDOW if case.activity is Activity.REQUEST else super().window(case)

    def endpoints(self, version: int) -> list[str]:
        form = "{}:{}" if version == 4 else "[{}]:{}"
        return [form.format(server, NODE_HTTP_PORT) for server in self.servers(version)]

    def start(self, command: str) -> None:
        machine = self.machine
        shell(machine.namespace, "sysctl -qw net.ipv4.tcp_tw_reuse=1 net.ipv4.ip_local_port_range='10000 65535'")
        script = f'ulimit -n "$(ulimit -Hn)"; exec {command}'
        process = processes.spawn(machine.namespace, ["sh", "-c", script], self.lab.store.log(machine.name))
        wait_listening(self.lab, machine.instance, BULK_PORT, process)
        machine.daemons = [process.pid]


class HAProxy(Proxy):
    """HAProxy splices bulk transfers, and copies small messages, for which that is cheaper."""

    def __init__(self, lab: Lab, instance: Instance, reflector: Reflector) -> None:
        super().__init__(lab, instance, reflector)
        file = lab.store.config(instance.name).with_suffix(".cfg")
        self._socket = file.with_suffix(".sock")
        file.write_text(f"""\
global
    nbthread 1
    maxconn 4000
    tune.pipesize 1048576
    stats socket {self._socket}
defaults
    mode tcp
    balance roundrobin
    timeout connect 5s
    timeout client 60s
    timeout server 60s
{self._listener("ipv4", f":{CLIENTS_PORT}", 4)}
{self._listener("ipv6", f":::{CLIENTS_PORT} v6only", 6)}
{self._listener("bulk", f":{BULK_PORT}", 4)}
    option splice-request
    option splice-response
""")
        self.start(f"haproxy -db -f {file}")

    @contextmanager
    def watched(self, case: Case) -> Iterator[list[str]]:
        incidents: list[str] = []
        sent_before, spliced_before = self._bytes_sent()
        yield incidents
        sent, spliced = self._bytes_sent()
        share = (spliced - spliced_before) / max(sent - sent_before, 1)
        if case.is_bulk and share < SPLICED_MIN:
            incidents.append(f"it spliced only {100 * share:.0f} % of the bytes")

    def _listener(self, name: str, bind: str, version: int) -> str:
        servers = [f"    server s{number} {endpoint}" for number, endpoint in enumerate(self.endpoints(version))]
        return "\n".join([f"listen {name}", f"    bind {bind} backlog 4096", *servers])

    def _bytes_sent(self) -> tuple[int, int]:
        """Return how many bytes HAProxy has sent, and how many of them it has spliced."""
        sent, spliced = re.findall(r"^Total\w*BytesOut: (\d+)", haproxy.admin(self._socket, "show info"), re.MULTILINE)
        return int(sent), int(spliced)


class Nginx(Proxy):
    def __init__(self, lab: Lab, instance: Instance, reflector: Reflector) -> None:
        super().__init__(lab, instance, reflector)
        file = lab.store.config(instance.name).with_suffix(".conf")
        file.write_text(f"""\
load_module {STREAM_MODULE};
daemon off; master_process off; pid {file.with_suffix(".pid")}; error_log stderr warn;
events {{ worker_connections 16000; multi_accept on; }}
stream {{
    upstream ipv4 {{ {self._upstream(4)} }}
    upstream ipv6 {{ {self._upstream(6)} }}
    server {{ listen {CLIENTS_PORT} backlog=4096; proxy_pass ipv4; }}
    server {{ listen [::]:{CLIENTS_PORT} backlog=4096; proxy_pass ipv6; }}
    server {{ listen {CLIENTS_PORT} udp rcvbuf=4m sndbuf=4m; proxy_pass ipv4; proxy_timeout 5s; }}
    server {{ listen {BULK_PORT}; proxy_pass ipv4; proxy_buffer_size 256k; }}
}}
""")
        self.start(f"nginx -e stderr -c {file}")

    def _upstream(self, version: int) -> str:
        return " ".join(f"server {endpoint} max_fails=0;" for endpoint in self.endpoints(version))


RIVALS: dict[str, type[Rival]] = {NFTABLES: Nftables, HAPROXY: HAProxy, NGINX: Nginx, BARE: BareXdp}
