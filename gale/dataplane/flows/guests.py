"""Recognises the flows of guests, which bpf/hairpin/container_clients.c masquerades as their load balancer.

Only that load balancer knows a guest's own address, so it alone applies the bans and access lists to these flows.
"""

import socket
from collections.abc import Collection, Mapping
from functools import cached_property

from gale.dataplane.encoding.address import packed
from gale.dataplane.flows.table import TableSlice
from gale.dataplane.hairpin.hairpin import PEER_SUFFIX
from gale.dataplane.listening.directory import Directory
from gale.dataplane.settings import DataplaneSettings
from gale.linux.bpf.bpf_map import BpfMap

_LOOPBACK_INDEX = 1


class Guests:
    """Guests reads and writes what one set of maps knows about them. Its methods raise DataplaneError."""

    def __init__(self, maps: Mapping[str, BpfMap], settings: DataplaneSettings) -> None:
        self._maps = maps
        self.own_addresses = tuple(filter(None, (settings.source_address, settings.source_address6)))

    def set_peer(self, number: int, addresses: Collection[str]) -> None:
        """Store the addresses as which another load balancer masquerades its guests."""
        table, value = self._maps["endpoints"], bytes([number])
        present = {key for key, stored in table.items() if key.endswith(PEER_SUFFIX) and stored == value}
        wanted = {packed(address) + PEER_SUFFIX for address in addresses}
        for key in present - wanted:
            table.delete(key)
        for key in wanted - present:
            table.update(key, value)

    @cached_property
    def _load_balancers(self) -> dict[bytes, bool]:
        """Return the addresses that may stand for guests, and whether each is this machine's."""
        keys = (key for key, _ in self._maps["endpoints"].items() if key.endswith(PEER_SUFFIX))
        peers = dict.fromkeys((key.removesuffix(PEER_SUFFIX) for key in keys), False)
        return peers | dict.fromkeys(map(packed, self.own_addresses), True)

    def real_client(self, part: TableSlice, index: int, directory: Directory) -> bytes | None:
        """Return the address by which a flow is allowed, or None if only another load balancer knows it."""
        client = part.client(index).to_bytes(16)
        if client not in self._load_balancers:
            return client
        flow = part.entry(index)
        listener = directory.entries.get(flow.listener)
        if listener is None or not listener.floating:
            return client
        if not self._load_balancers[client]:
            return None
        port = self._maps["container_ports"][socket.ntohs(flow.client_port)]
        is_guest = port.word and port.ifindex != _LOOPBACK_INDEX
        is_for_service = directory.entries.get(port.listener, listener).key == listener.key
        return bytes(port.client) if is_guest and is_for_service else client
