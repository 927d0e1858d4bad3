"""Reads and sets the keys and peers of WireGuard interfaces, through netlink or the socket of wireguard-go."""

import errno
import os
import socket
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol, TypeVar

from pyroute2 import WireGuard
from pyroute2.netlink.exceptions import NetlinkError

from gale.core.text.host_port import split_host_port
from gale.core.wireguard.peers import PeerChanges, PeerState, WireGuardPeer
from gale.errors import HostError

_TIMEOUT_S = 5.0
Reply = TypeVar("Reply")


@dataclass(frozen=True, slots=True)
class DeviceState:
    """A DeviceState is the current configuration of a WireGuard interface."""

    private_key: str = field(default="", repr=False)
    port: int = 0
    peers: Mapping[str, PeerState] = field(default_factory=dict)
    """The peers are listed by their public key."""


class WireGuardDevice(Protocol):
    """A WireGuardDevice configures one interface. Its methods raise HostError if the interface does not respond."""

    def read(self) -> DeviceState: ...

    def set_key(self, private_key: str, port: int = 0) -> None:
        """Set the private key, and the UDP port to listen on. Port 0 keeps the current port, or picks any."""

    def change(self, changes: PeerChanges) -> None: ...


class GoDevice:
    """A GoDevice is an interface of wireguard-go, configured through WireGuard's cross-platform text protocol."""

    def __init__(self, path: Path) -> None:
        """Use the Unix socket at `path`."""
        self._path = path

    def answers(self) -> bool:
        """Return whether wireguard-go accepts connections. Its socket appears a moment before it does."""
        with socket.socket(socket.AF_UNIX) as connection:
            return connection.connect_ex(str(self._path)) == 0

    def read(self) -> DeviceState:
        """Parse the reply, in which each public_key line starts the description of a peer."""
        private_key = ""
        port = 0
        peers: dict[str, PeerState] = {}
        for name, value in self._ask("get=1\n"):
            match name:
                case "private_key":
                    private_key = _base64(value)
                case "listen_port":
                    port = int(value)
                case "public_key":
                    key = _base64(value)
                    peers[key] = PeerState(WireGuardPeer(key))
                case _ if peers:
                    peers[key] = _with(peers[key], name, value)
        return DeviceState(private_key, port, peers)

    def set_key(self, private_key: str, port: int = 0) -> None:
        port_line = f"listen_port={port}" if port else ""
        self._ask(f"set=1\nprivate_key={_hex(private_key)}\n{port_line}\n")

    def change(self, changes: PeerChanges) -> None:
        lines = [f"public_key={_hex(key)}\nremove=true\n" for key in changes.removed]
        for peer in changes.written:
            lines.append(f"public_key={_hex(peer.key)}\nreplace_allowed_ips=true\n")
            lines += [f"allowed_ip={network}\n" for network in sorted(peer.allowed)]
            lines.append(f"persistent_keepalive_interval={peer.keepalive_s}\n")
            if peer.endpoint:
                lines.append(f"endpoint={peer.endpoint}\n")
        if lines:
            self._ask("set=1\n" + "".join(lines))

    def _ask(self, request: str) -> list[tuple[str, str]]:
        """Send a request, and return the names and values in the reply."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_TIMEOUT_S)
                connection.connect(str(self._path))
                connection.sendall(request.encode() + b"\n")
                reply = b""
                while not reply.endswith(b"\n\n") and (received := connection.recv(1 << 16)):
                    reply += received
        except OSError as error:
            raise HostError(f"{self._path}: wireguard-go does not answer: {error}") from error
        pairs = [(name, value) for name, _, value in (line.partition("=") for line in reply.decode().split()) if name]
        if not reply.endswith(b"\n\n") or "errno" not in dict(pairs):
            raise HostError(f"{self._path}: wireguard-go has closed the connection before the end of its reply")
        if code := int(dict(pairs)["errno"]):
            raise HostError(f"{self._path}: wireguard-go refuses it: {os.strerror(abs(code))}")
        return pairs


def _with(state: PeerState, name: str, value: str) -> PeerState:
    """Return the state of a peer, updated with one more line of the reply."""
    peer = state.peer
    match name:
        case "endpoint":
            peer = WireGuardPeer(peer.key, peer.allowed, value, peer.keepalive_s)
        case "allowed_ip":
            peer = WireGuardPeer(peer.key, peer.allowed | {value}, peer.endpoint, peer.keepalive_s)
        case "persistent_keepalive_interval":
            peer = WireGuardPeer(peer.key, peer.allowed, peer.endpoint, int(value))
        case "last_handshake_time_sec":
            return replace(state, handshake_s=int(value))
        case "rx_bytes":
            return replace(state, received_bytes=int(value))
        case "tx_bytes":
            return replace(state, sent_bytes=int(value))
    return replace(state, peer=peer)


def _hex(key: str) -> str:
    return b64decode(key).hex()


def _base64(key: str) -> str:
    return b64encode(bytes.fromhex(key)).decode()


class KernelDevice:
    """A KernelDevice is an interface of the kernel's WireGuard module."""

    def __init__(self, interface: str) -> None:
        self._interface = interface

    def read(self) -> DeviceState:
        messages = self._ask(lambda kernel: list(kernel.info(self._interface)))
        peers: dict[str, PeerState] = {}
        for message in messages:
            for entry in message.get_attr("WGDEVICE_A_PEERS") or ():
                state = _kernel_peer(entry)
                previous = peers.get(state.peer.key)  # A peer with many addresses is split over several messages.
                if previous:
                    allowed = previous.peer.allowed | state.peer.allowed
                    peer = WireGuardPeer(state.peer.key, allowed, previous.peer.endpoint, previous.peer.keepalive_s)
                    state = replace(previous, peer=peer)
                peers[state.peer.key] = state
        key = messages[0].get_attr("WGDEVICE_A_PRIVATE_KEY")
        return DeviceState(_text(key), int(messages[0].get_attr("WGDEVICE_A_LISTEN_PORT") or 0), peers)

    def set_key(self, private_key: str, port: int = 0) -> None:
        self._ask(lambda kernel: kernel.set(self._interface, listen_port=port or None, private_key=private_key))

    def change(self, changes: PeerChanges) -> None:
        entries = [*({"public_key": key, "remove": True} for key in changes.removed), *map(_entry, changes.written)]
        if entries:
            self._ask(lambda kernel: [kernel.set(self._interface, peer=entry) for entry in entries])

    def _ask(self, question: Callable[[Any], Reply]) -> Reply:
        """Run a request in a thread of its own, for the same reason as `pyroute.ask`."""

        def answer() -> Reply:
            with WireGuard() as kernel:
                return question(kernel)

        try:
            with ThreadPoolExecutor(max_workers=1) as thread:
                return thread.submit(answer).result()
        except (NetlinkError, OSError) as error:
            code = getattr(error, "code", None) or getattr(error, "errno", None) or errno.EIO
            why = "it is not a WireGuard interface" if code == errno.EOPNOTSUPP else os.strerror(code)
            raise HostError(f"{self._interface}: the kernel refuses to configure WireGuard: {why}") from error


def _kernel_peer(entry: Any) -> PeerState:
    handshake = entry.get_attr("WGPEER_A_LAST_HANDSHAKE_TIME")
    endpoint = entry.get_attr("WGPEER_A_ENDPOINT")
    peer = WireGuardPeer(
        _text(entry.get_attr("WGPEER_A_PUBLIC_KEY")),
        frozenset(_networks(entry.get_attr("WGPEER_A_ALLOWEDIPS") or ())),
        _endpoint(endpoint["addr"], endpoint["port"]) if endpoint else "",
        int(entry.get_attr("WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL") or 0),
    )
    return PeerState(
        peer,
        int(handshake["tv_sec"]) if handshake else 0,
        int(entry.get_attr("WGPEER_A_RX_BYTES") or 0),
        int(entry.get_attr("WGPEER_A_TX_BYTES") or 0),
    )


def _networks(entries: Iterable[Any]) -> Iterator[str]:
    for entry in entries:
        yield str(entry["addr"])


def _endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _entry(peer: WireGuardPeer) -> dict[str, object]:
    """Describe a peer in the form that pyroute2 expects."""
    entry: dict[str, object] = {
        "public_key": peer.key,
        "persistent_keepalive": peer.keepalive_s,
        "replace_allowed_ips": True,
        "allowed_ips": sorted(peer.allowed),
    }
    if peer.endpoint:
        address, port = split_host_port(peer.endpoint)
        entry |= {"endpoint_addr": address.strip("[]"), "endpoint_port": port}
    return entry


def _text(key: Any) -> str:
    """Return a key as text. pyroute2 gives it as bytes or text, sometimes wrapped in an attribute."""
    value = key["value"] if isinstance(key, dict) else key
    return value.decode() if isinstance(value, bytes) else str(value or "")
