"""Acquires what gale-lb needs from its machine before it can start: interfaces, an address, a certificate and ports.

The parts for TLS and WireGuard are imported only where they are configured, because their libraries cost 20 MB.
"""

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from functools import partial

import structlog

from gale.config import LbConfig
from gale.core.text.host_port import host_of
from gale.dataplane.host.interface_lock import lock_interfaces
from gale.dataplane.host.leak_guard import leak_guard
from gale.dataplane.host.neighbour_retrans import fast_neighbour_retries
from gale.dataplane.listening.services import require_unassigned
from gale.errors import HostError
from gale.lb.api.access import Access
from gale.lb.api.ports import capped, needed_ports, raise_open_files_limit, require_free
from gale.lb.cluster.identity import own_credentials
from gale.lb.cluster.peer_file import OWN_KEY, open_peers, save_peers
from gale.lb.network.addresses import (
    api_listen_addresses,
    node_listen_addresses,
    own_address,
)
from gale.linux.netlink.interfaces import interface_addresses
from gale.linux.netlink.offloads import check_interfaces
from gale.net.rate_limit import API_LIMITS, NODE_LIMITS
from gale.rpc.server import listen_on_socket
from gale.runtime.log import Refusals
from gale.web.server import create_listeners, resolve_web_addresses

log = structlog.get_logger()

SERVER_STOP_S = 0.2  # Running gRPC calls get this long to finish.


class HostResources:
    """HostResources fills in its attributes in `check_machine` and `bind_ports`, which must be called in that order.

    `config` returns the current configuration. Everything that has to be released is registered with `cleanup`.
    """

    def __init__(self, config: Callable[[], LbConfig], cleanup: AsyncExitStack) -> None:
        self._config = config
        self._cleanup = cleanup
        self.found_ports_free = False  # From then on, this process may hold them itself.

    def check_machine(self) -> None:
        """Find this load balancer's address and certificate, and lock its interfaces."""
        config = self._config()
        lock = lock_interfaces(config.public_interface, config.private_interface)
        self.wireguard = None
        if config.wireguard:
            from gale.lb.network.wireguard import LoadBalancerWireGuard

            self._cleanup.enter_context(lock)  # The lock must be held before the tunnel is changed.
            self.wireguard = LoadBalancerWireGuard(config.wireguard, config.private_interface, config.state_directory)
            self._cleanup.enter_context(self.wireguard.tunnel.locked())
            self.wireguard.open()
        for warning in (
            *config.warnings,
            *check_interfaces(
                config.public_interface,
                config.private_interface,
                config.shared.bridged,
                config.shared.floating_sources,
                config.file.public_interface.hook,
            ),
        ):
            log.warning(warning)
        private_addresses = interface_addresses(config.private_interface)
        self.address = own_address(config, private_addresses)
        self.quorum = config.quorum or (self.address,)
        self.ip = host_of(self.address)
        require_unassigned(config.shared.floating, config.public_interface, config.private_interface)
        self._authority = None
        if config.tls and config.tls.ca_key:
            from gale.lb.cluster.authority import Authority

            self._authority = Authority(config.tls, config.tls.ca_key)
            # The certificate may have expired while the machine was off. The JoinPort reports a failure later.
            with suppress(HostError):
                self._authority.renew_if_due(datetime.now(UTC))
        self.credentials = own_credentials(config, self.ip)
        if not config.wireguard:
            # Lock last, so that errors in the file are reported even while another gale-lb runs.
            self._cleanup.enter_context(lock)
        self.restore_guards = self._cleanup.enter_context(leak_guard(config.public_interface, config.private_interface))
        self._cleanup.enter_context(fast_neighbour_retries(config.public_interface, config.private_interface))

    async def bind_ports(self) -> None:
        """Bind the ports before the BPF programs are compiled, so that a port that is in use is reported at once."""
        config, ip = self._config(), self.ip
        node_addresses, api_addresses = node_listen_addresses(config, ip), api_listen_addresses(config, ip)
        for key, address in needed_ports(config, self.address):
            require_free([address], key)
        self.found_ports_free = True

        open_files = raise_open_files_limit()
        node_limits, api_limits = capped(NODE_LIMITS, open_files // 2), capped(API_LIMITS, open_files // 8)
        self.refusals = {port: Refusals(f"{port} connection refused") for port in ("raft", "checks", "api", "web")}
        self._load_known_peers()
        self.access = access = Access(self._config, self.credentials, self.known_peers)
        self._cleanup.callback(access.close_relays)
        self.node_servers = await access.listen(node_addresses, node_limits, self.refusals["checks"])
        self.api_servers = [
            *await access.listen(api_addresses, api_limits, self.refusals["api"], for_peers=bool(config.quorum)),
            *await listen_on_socket(config.api_socket, api_limits, self.refusals["api"]),
        ]
        self.join_port = None
        if self._authority and self.credentials and config.tls:
            from gale.lb.cluster.joining import JoinPort

            address = f"{ip}:{config.tls.join_port}"
            self.join_port = JoinPort(address, config, self._authority, self.credentials, self.refusals["api"])
            self._cleanup.callback(self.join_port.close)
        web_addresses = resolve_web_addresses(config.file.web.address, ip)
        self.web_listeners = list(
            create_listeners(web_addresses, config.file.web.port, self.refusals["web"], self.credentials)
        )
        for listener in self.web_listeners:
            self._cleanup.callback(listener.close)

    def _load_known_peers(self) -> None:
        """Set `peer_credentials`, for calls between load balancers. They are self-made if there is no [tls]."""
        config, directory = self._config(), self._config().state_directory
        self.known_peers = None
        if (config.quorum or config.serves_nodes) and (config.tls is None or config.tls.optional):
            from gale.net.known_peers import KnownPeers

            known, save = open_peers(directory, set(config.load_balancers) - {self.ip}), partial(save_peers, directory)
            self.known_peers = KnownPeers(self.address, self.quorum, directory / OWN_KEY, known, save, self.credentials)
        else:
            with suppress(HostError):  # This only records the upgrade, so a full disk must not prevent the start.
                open_peers(directory, ())
        self.peer_credentials = self.known_peers.credentials if self.known_peers else self.credentials

    async def start_servers(self) -> None:
        """Accept gRPC calls. The services must have been added to the servers."""
        for server in (*self.node_servers, *self.api_servers):
            await server.start()
            self._cleanup.push_async_callback(server.stop, SERVER_STOP_S)
