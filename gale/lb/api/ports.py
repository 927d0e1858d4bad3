"""Lists the TCP ports that gale-lb listens on, checks that they are free, and limits their connections."""

import errno
import resource
import socket
from collections.abc import Iterable
from dataclasses import replace

from gale.config import LbConfig
from gale.core.text.host_port import host_of, split_host_port
from gale.errors import HostError
from gale.lb.network.addresses import (
    api_listen_addresses,
    node_listen_addresses,
)
from gale.net.rate_limit import Limits
from gale.web.server import resolve_web_addresses


def raise_open_files_limit() -> int:
    """Raise the limit of open files as far as allowed, and return it.

    Every connection is an open file, and there may be more nodes than the usual limit of 1024.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    return hard_limit


def capped(limits: Limits, connections: int) -> Limits:
    """Cap a port's connections, so that clients who fill it leave file descriptors for the other ports."""
    return replace(limits, connections=min(limits.connections, connections))


def needed_ports(config: LbConfig, own: str) -> list[tuple[str, str]]:
    """Return the configuration key and the "IP:PORT" of each TCP listener. `own` is this machine's Raft address."""
    ip, web = host_of(own), config.file.web
    return [
        *(("private_interface.node_port", address) for address in node_listen_addresses(config, ip)),
        *(("private_interface.api_port", address) for address in api_listen_addresses(config, ip)),
        *([("load_balancer_quorum.addresses", own)] if config.quorum else []),
        *(("web.address", f"{host}:{web.port}") for host in resolve_web_addresses(web.address, ip)),
        *([("tls.join_port", f"{ip}:{config.tls.join_port}")] if config.tls and config.tls.ca_key else []),
    ]


def require_free(addresses: Iterable[str], key: str) -> None:
    """Raise HostError, which names the configuration `key`, when an "IP:PORT" is in use."""
    for address in addresses:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(split_host_port(address))
            except OSError as error:
                hint = "is another program using it?" if error.errno == errno.EADDRINUSE else ""
                raise HostError(f"{key}: cannot listen on {address}: {error.strerror}", remedy=hint) from error
