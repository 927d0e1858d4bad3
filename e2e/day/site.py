"""Builds the machines and networks of a small site, and switches machines off or pauses them.

    office, laptop ── router ──┬── lb-0 (with a container) ──┬── node-0, node-1 (nginx)
                      client ──┼── lb-1 (the VPN server) ────┼── node-3, node-4 (a primary and its backup)
                       guest ──┘                             └── node-2 (the only server of everything else)

Each product gets a site of its own, with the same addresses.
"""

import os
import signal
import subprocess
import time
from collections.abc import Sequence

from e2e.comparison.hosts import FreshHost
from e2e.day.records import DEAD_PORT_S
from gale.core.wireguard.peers import PeerChanges, WireGuardPeer
from gale.linux.netlink.wireguard import GoDevice
from gale.net.wireguard_keys import new_private_key, public_key
from gale_lab import network, processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.store import LabRecord
from gale_lab.switch_ports import DISABLED, FORWARDING
from gale_lab.topology import Instance, InstanceRole, Link, Segment, Topology
from gale_lab.wireguard import PORT as VPN_PORT
from tests.support import disks
from tests.support.waiting import STARTS_WITHIN_S, until

ADDRESS, SOURCE = "10.77.1.50", "10.77.2.51"
CONTAINER_HOST, VPN_SERVER = BALANCERS = ("lb-0", "lb-1")
WEB_SERVERS, DATA_SERVER = ("node-0", "node-1"), "node-2"
PRIMARY, BACKUP = "node-3", "node-4"
GATEWAYS = {"container": CONTAINER_HOST, "laptop": VPN_SERVER}
"""These clients have no network while that load balancer is off."""
SNAPSHOT_S = 7

# Like OpenWrt, the router answers a TCP segment that it cannot translate with a reset.
FIREWALL = """
table ip firewall {
    chain input {
        type filter hook input priority 0
        ct state established,related accept
        icmp type echo-request limit rate 1/second accept
        icmp type echo-request drop
    }
    chain forward {
        type filter hook forward priority 0; policy drop
        ct state established,related accept
        iifname far ct state new limit rate 50/second burst 100 packets accept
    }
}
"""


class SiteTopology(Topology):
    """A SiteTopology adds the router and the further clients."""

    @property
    def others(self) -> tuple[Instance, ...]:
        sides = (Link(side, side, 1) for side in (Segment.PUBLIC, Segment.FAR))
        return (
            self._instance("router", InstanceRole.ROUTER, *sides),
            self._instance("office", InstanceRole.CLIENT, Link(Segment.FAR, Segment.FAR, 200)),
            self._instance("laptop", InstanceRole.CLIENT, Link(Segment.FAR, Segment.FAR, 201)),
            self._instance("container", InstanceRole.CLIENT),
            self._instance("guest", InstanceRole.CLIENT, Link(Segment.PUBLIC, Segment.PUBLIC, 201)),
        )


class Site(Lab):
    """A Site is a lab whose machines run no program at first."""

    @property
    def topology(self) -> Topology:
        return SiteTopology(self.prefix, len(BALANCERS), len((*WEB_SERVERS, DATA_SERVER, PRIMARY, BACKUP)))

    def build(self) -> None:
        self.store.create(LabRecord(LabOptions()))
        network.build(self.topology, self.store.owned.make)
        self.hosts = {instance.name: FreshHost(self, instance.name) for instance in self.topology.instances}
        for lb in self.topology.lbs:
            disks.move_to_ext4(self.hosts[lb.name].root / "var/lib", self.store.disk(lb.name))
        self._set_up_routing()

    def _set_up_routing(self) -> None:
        hosts = self.hosts
        hosts["router"].shell("nft -f -", FIREWALL)
        add_nat(hosts["router"], "postrouting", "oifname public masquerade")
        hosts["office"].shell("ip route add default via 10.77.4.1")
        hosts["laptop"].shell(f"ip route add {self.topology.instance(VPN_SERVER).public} via 10.77.4.1")
        for name in BALANCERS:
            hosts[name].shell("ip route add default via 10.77.1.1; sysctl -q net.ipv4.ip_forward=1")
        add_nat(hosts[VPN_SERVER], "postrouting", "ip saddr 10.8.0.0/24 oifname public masquerade")
        self._connect_container()
        self._connect_vpn()

    def down(self) -> bool:
        self.thaw_disks()  # A process that waits for a frozen disk cannot be killed.
        return super().down()

    def _connect_container(self) -> None:
        """Give the container the bridge and the masquerading of Docker's default network."""
        host, container = self.hosts[CONTAINER_HOST], self.hosts["container"]
        host.shell(f"""
            ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
            ip link add veth0 up master docker0 type veth peer eth0 netns {container.namespace}""")
        add_nat(host, "postrouting", "ip saddr 172.17.0.0/16 oifname != docker0 masquerade")
        container.shell("ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up")
        container.shell("ip route add default via 172.17.0.1")

    def _connect_vpn(self) -> None:
        server, laptop = self.hosts[VPN_SERVER], self.hosts["laptop"]
        server_key, laptop_key = new_private_key(), new_private_key()
        endpoint = f"{self.topology.instance(VPN_SERVER).public}:{VPN_PORT}"
        _tunnel(server, "10.8.0.1", server_key, WireGuardPeer(public_key(laptop_key), frozenset({"10.8.0.2/32"})))
        laptop.kill_everything()
        everything = frozenset({"0.0.0.0/0"})
        _tunnel(laptop, "10.8.0.2", laptop_key, WireGuardPeer(public_key(server_key), everything, endpoint))
        laptop.shell("ip route add default dev wg0")

    def power_on(self, name: str) -> None:
        """Connect a machine again, without its tracked connections, and with its VPN."""
        self.hosts[name].shell("conntrack --flush")
        self.hosts[name].power_on()
        if name == VPN_SERVER:
            self._connect_vpn()

    def snapshot(self, *names: str) -> None:
        """Stop the programs and the traffic of these machines for a while. Their clocks go on, unlike real ones."""
        paused = processes.in_namespaces(self.hosts[name].namespace for name in names)
        self._set_ports(names, DISABLED)
        try:
            for process in paused:
                processes.send(process, signal.SIGSTOP)
            time.sleep(SNAPSHOT_S)
        finally:
            self._set_ports(names, FORWARDING)
            for process in paused:
                processes.send(process, signal.SIGCONT)

    def cut_link(self, name: str, interface: str) -> None:
        """Let a link carry nothing for a while, although it stays up."""
        faults = Faults(self)
        faults.cut(name, interface)
        time.sleep(DEAD_PORT_S)
        faults.repair()

    def load_processors(self, seconds: float) -> None:
        """Run two endless loops for each processor. All sites feel them, because they share the processors."""
        host, command = self.hosts[BALANCERS[0]], ["timeout", str(seconds), "sha256sum", "/dev/zero"]
        loops = [host.spawn("neighbour", *command) for _ in range(2 * len(os.sched_getaffinity(0)))]
        for loop in loops:
            processes.set_priority(loop.pid, 0)
        processes.wait_gone(loops, 2 * seconds)

    def _set_ports(self, names: Sequence[str], state: int) -> None:
        """Change all switch ports of these machines with one command, so that a pause is equally long at both sites."""
        topology = self.topology
        ports = (topology.port(one, link.interface) for one in map(topology.instance, names) for link in one.links)
        command = processes.namespace_command(topology.switch_namespace, ["bridge", "-batch", "-"])
        processes.run_command(command, "".join(f"link set dev {port} state {state}\n" for port in ports))

    def freeze_disks(self) -> None:
        for disk in self._disks():
            processes.run_command(["fsfreeze", "--freeze", disk])

    def thaw_disks(self) -> None:
        for disk in self._disks():
            subprocess.run(["fsfreeze", "--unfreeze", disk], check=False, capture_output=True)

    def _disks(self) -> list[str]:
        """Return the site's own mount points. Given any other folder, fsfreeze would freeze the real disk."""
        return [str(folder) for folder in self.store.directory.glob("machines/*/var/lib") if folder.is_mount()]


def add_nat(host: FreshHost, hook: str, rule: str) -> None:
    host.shell("nft -f -", f"table ip site {{ chain {hook} {{ type nat hook {hook} priority 0; {rule}; }}; }}\n")


def _tunnel(host: FreshHost, address: str, key: str, peer: WireGuardPeer) -> None:
    until(lambda: host.shell("ip -brief link show type tun") or None, STARTS_WITHIN_S, 0.05)
    host.spawn("wireguard", "wireguard-go", "--foreground", "wg0")
    device = GoDevice(host.root / "run/wireguard/wg0.sock")
    until(lambda: None if device.answers() else f"wireguard-go on {host.name}", STARTS_WITHIN_S, 0.05)
    device.set_key(key, VPN_PORT)
    device.change(PeerChanges(written=(peer,)))
    host.shell(f"ip address add {address}/24 dev wg0; ip link set wg0 up")
