"""Keeps the hairpin of one set of programs working: its veth pair, its maps, its routes and its sysctl."""

import socket
import struct
import threading
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing

from gale.dataplane.encoding.address import canonical, packed, unpacked
from gale.dataplane.hairpin.aliases import update_aliases
from gale.dataplane.hairpin.local_networks import LocalNetworks, read_local_networks
from gale.dataplane.hairpin.pair import MTU, VethPair
from gale.dataplane.listening.local_addresses import mac_number
from gale.dataplane.programs.program import HAIRPIN_PROGRAM, HANDOVER_PROGRAM, PRIVATE_PROGRAM, Program
from gale.dataplane.settings import PROTOCOLS, DataplaneSettings
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.host.plan import UndoLog
from gale.linux.host.reconcile import HostState, apply_missing
from gale.linux.host.sysctls import Sysctl
from gale.linux.netlink import dumps
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.interfaces import has_ethernet

Endpoint = tuple[str, int, str]  # address, port, protocol

FILTERS = {
    "gale_far_end": HAIRPIN_PROGRAM,
    "gale_far_handover": HANDOVER_PROGRAM,
    "gale_far_answers": PRIVATE_PROGRAM,
    HAIRPIN_PROGRAM: HAIRPIN_PROGRAM,
}
"""This maps each kind of TC filter to its program. All but the last are attached to the far end of the pair."""

ACCEPT_LOCAL = Sysctl("net/ipv4/conf/lo/accept_local", 1, equivalent=range(1, 1 << 31))
"""The loopback interface must accept packets whose source is one of the machine's own addresses."""

# bpf/hairpin/hairpin.h
_KEY = struct.Struct("=I")
_ENTRANCE = struct.Struct("=IHHQQ")
_ENDPOINT = struct.Struct("=16sHH4x")
_BY_NUMBER = 1 << 31
_MACVLAN = 0x3FFE
_UNLISTED = 0x4000  # Entrances that the configuration does not list are numbered from here, by their interface index.
_PARENT_ADDRESS = 255
PEER_SUFFIX = struct.pack("=HH4x", 0, 254)  # The keys of PEER_ADDRESS end with this. flows/guests.py writes them.
_PRESENT, _PUBLISHED, _IN_CONTAINER = 1, 2, 4


class Hairpin:
    """A Hairpin lets packets that do not arrive at the public interface pass through the same programs."""

    def __init__(self, settings: DataplaneSettings, program: Program, undo_log: UndoLog) -> None:
        self._settings = settings
        self._program = program
        self._undo_log = undo_log
        self._pair = VethPair(settings.public_interface)
        self._lock = threading.RLock()  # One thread attaches the programs while the event loop writes servers.
        self.is_needed = HAIRPIN_PROGRAM in program.fds
        """Only services in mode l4 need a hairpin."""
        self.error = ""
        """This says why the hairpin could not be set up. It is empty if it works."""
        self.shared: Collection[str] = ()
        """At these addresses, a server on this machine uses the same port as a listener."""
        self.local = LocalNetworks()
        self.read_local_networks()
        self.unserved: Mapping[str, str] = {}
        """This says why the filter cannot be attached to some interfaces of `local`."""
        self.alias_error = ""
        """This says why the aliases for published ports have no routes. It is empty if they do."""
        self._servers: dict[bytes, int] | None = None  # These are entries of `endpoints`, once they are known.
        self._own_servers: Collection[Endpoint] = ()

    def read_local_networks(self) -> None:
        """Find the networks of this machine's containers. `update_interfaces` then writes them to the maps."""
        if self.is_needed or self._settings.floating:
            found = read_local_networks(self._settings)
            if (local := found if self.is_needed else LocalNetworks(transit=found.transit)) != self.local:
                self.local = local

    @property
    def container_interfaces(self) -> dict[str, int]:
        """Return the index of each interface that needs the filter because containers are behind it."""
        return {} if self.error else self.local.interfaces

    def attach(self) -> list[str]:
        """Set up whatever is missing, and return a line if that was a repair.

        A failure only sets `error`, because all other packets can do without the hairpin.
        """
        if not self.is_needed or self._is_running():
            self.error = ""
            return []
        try:
            apply_missing([ACCEPT_LOCAL], HostState(self._undo_log))
            self._pair.run(self._program.public_fd)
        except (DataplaneError, HostError, OSError) as error:
            self.error = str(error)
            return []
        self.error = ""
        self.update_servers()
        return [f"{self._pair.near}: the veth pair for local traffic was not in place"]

    def is_attached(self) -> bool:
        return not self.is_needed or (not self.error and self._is_running())

    def remove_if_unused(self) -> None:
        """Remove the veth pair of the previous programs if these ones need none."""
        if not self.is_needed:
            self._pair.remove()

    def _is_running(self) -> bool:
        return self._pair.runs(self._program.public_fd) and not ACCEPT_LOCAL.missing(HostState(self._undo_log))

    def update_interfaces(self, node_interfaces: Iterable[str]) -> list[tuple[str, str]]:
        """Write the current interfaces to the maps, and return the kind and interface of each filter that is needed.

        `node_interfaces` are the interfaces, other than the private one, that lead to nodes. The filters of
        `container_interfaces` are not returned.
        """
        private, public = self._settings.private_interface, self._settings.public_interface
        listed = ("lo", private, public, *self._settings.more_public)  # All load balancers number these alike.
        with closing(NetlinkSocket()) as kernel:
            links = {name: link for name in (*listed, *node_interfaces) if (link := dumps.interface(name, kernel))}
        ends = self._pair.ends()
        if not self.is_needed or self.error or len(ends) < 2 or not {private, public} <= links.keys():
            return []
        macvlans = {link.name: _MACVLAN + (parent != public) for parent, link in self.local.macvlans.items()}
        unlisted = {link.name: link for link in (*self.local.containers, *self.local.macvlans.values())}
        numbers = self._number_unlisted(
            link.index for name, link in (unlisted | links).items() if name not in (*listed, *macvlans)
        )
        entrances: dict[bytes, bytes] = {}
        for name, link in (unlisted | links).items():
            number = listed.index(name) if name in listed else macvlans.get(name) or numbers[link.index]
            # On the private interface, the preceding filter has already added an Ethernet header.
            lacks_ethernet = name not in ("lo", private, *unlisted) and not has_ethernet(name)
            mac = mac_number(link.mac) if name in macvlans else 0
            entrance = _ENTRANCE.pack(link.index, number, lacks_ethernet, mac, link.kind == "bridge")
            entrances[_KEY.pack(link.index)] = entrance
            entrances[_KEY.pack(_BY_NUMBER | number)] = entrance
        mtu = min(MTU, links[private].mtu, links[public].mtu)
        self._write(near=ends[0].index, far=ends[1].index, private=links[private].index, mtu=mtu, pair_mtu=MTU)
        _replace_entries(self._program.maps["entrances"], entrances)
        if not self._settings.floating:  # Without floating addresses, no other holder's replies arrive there.
            del links[public]
        far_filters = [(kind, self._pair.far) for kind in FILTERS if kind != HAIRPIN_PROGRAM]
        return far_filters + [(HAIRPIN_PROGRAM, name) for name in (self._pair.near, *links)]

    def _number_unlisted(self, indexes: Iterable[int]) -> dict[int, int]:
        """Return an entrance number for each interface. Those in the map stay, because flows have stored them."""
        stored = dict(_ENTRANCE.unpack(value)[:2] for _, value in self._program.maps["entrances"].items())
        numbers = {index: stored.get(index, 0) for index in indexes}
        for index in [index for index, number in numbers.items() if number < _UNLISTED]:
            candidates = (_UNLISTED + (index + step) % _UNLISTED for step in range(_UNLISTED))
            numbers[index] = next(number for number in candidates if number not in numbers.values())
        return numbers

    def stored_servers(self) -> list[Endpoint]:
        """Return the servers that are in the map, which may come from the previous gale-lb."""
        names = {number: name for name, number in PROTOCOLS.items()}
        keys = (_ENDPOINT.unpack(key) for key, _ in self._program.maps["endpoints"].items())
        return [(unpacked(ip), socket.ntohs(port), names[protocol]) for ip, port, protocol in keys if protocol in names]

    def set_servers(
        self,
        servers: Collection[Endpoint],
        in_containers: Collection[Endpoint],
        senders: Iterable[str],
        shared: Collection[str],
    ) -> None:
        """Tell the packet path which servers run on this machine, and which at the addresses of its containers.

        `senders` are the addresses under which these servers see the other load balancers. `shared` becomes the
        attribute of that name.
        """
        self._servers = dict.fromkeys(map(_server_key, servers), _PRESENT)
        self._servers |= dict.fromkeys(map(_server_key, in_containers), _PRESENT | _IN_CONTAINER)
        if shared:
            self._servers |= {_ENDPOINT.pack(packed(ip), 0, 0): _PRESENT for ip in senders}
        self._own_servers = servers
        self.update_servers()
        self._write(shares_port=bool(shared))
        self.shared = shared

    def update_servers(self) -> list[str]:
        """Write the servers again, with the aliases that they may need. Return a line for each repair."""
        if self._servers is None:
            return []
        parents = {_ENDPOINT.pack(packed(ip), 0, _PARENT_ADDRESS): _PRESENT for ip in self.local.parent_addresses}
        wanted, table = self._servers | parents, self._program.maps["endpoints"]
        with self._lock:
            repairs = self._update_aliases()
            # The packet path has learned which ports are published.
            published = {key for key, flags in table.items() if flags[0] & _PUBLISHED}
            flags = {key: bytes([wanted[key] | _PUBLISHED * (key in published)]) for key in wanted}
            _replace_entries(table, flags, keep=PEER_SUFFIX)
        return repairs

    def _update_aliases(self) -> list[str]:
        """Give the SNAT addresses aliases while there are local servers. A failure only sets `alias_error`."""
        settings, ends = self._settings, self._pair.ends()
        if not self.is_needed or self.error or len(ends) < 2:
            return []
        floating = (source for entry in settings.floating for source in entry.source)
        sources = set(map(canonical, filter(None, (settings.source_address, settings.source_address6, *floating))))
        needed = sources if self._own_servers else set()
        udp = [(address, port) for address, port, protocol in self._own_servers if protocol == "udp"]
        try:
            lost = update_aliases(self._program.maps["aliases"], needed, udp, ends[1].index)
        except OSError as error:
            self.alias_error = f"{self._pair.far}: a route cannot be added: {error.strerror}"
            return []
        self.alias_error = ""
        return [f"{self._pair.far}: the route for {alias} was missing" for alias in lost]

    def _write(self, **fields: int) -> None:
        with self._lock:
            leaf = self._program.maps["hairpin"][0]
            for name, value in fields.items():
                setattr(leaf, name, value)
            self._program.maps["hairpin"].update(0, leaf)


def _server_key(server: Endpoint) -> bytes:
    address, port, protocol = server
    return _ENDPOINT.pack(packed(address), socket.htons(port), PROTOCOLS[protocol])


def _replace_entries(table: BpfMap, wanted: Mapping[bytes, bytes], keep: bytes = b"") -> None:
    """Give a map these entries. With `keep`, the keys that end with it stay too."""
    present = {key: value for key, value in table.items() if not (keep and key.endswith(keep))}
    for key, value in wanted.items() - present.items():
        table.update(key, value)
    for key in present.keys() - wanted.keys():
        table.delete(key)
