"""Maintains the WireGuard interface of a node that has joined by invitation ([wireguard] in node.toml).

The key in the invitation is only used until the node has joined. The node then replaces it with a key of its own:

1. It writes a new key to its file, and offers the public key in its checks.
2. Every load balancer that replies confirms that it accepts packets with the new key.
3. The node starts to use the key. The load balancers notice that, and forget the old one.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import msgspec
import structlog

from gale.config.limits import limited_json
from gale.config.wireguard import NodeWireGuardConfig
from gale.core.conditions import Condition, Severity
from gale.core.wireguard.peers import (
    PeerChanges,
    PeerState,
    Silence,
    WireGuardPeer,
    is_key,
    own_addresses,
    peer_changes,
    silences,
)
from gale.errors import HostError
from gale.linux.netlink.managed_tunnel import ManagedTunnel
from gale.linux.netlink.tunnel import TunnelInterface
from gale.linux.netlink.wireguard import WireGuardDevice
from gale.net.wireguard_keys import new_private_key, public_key
from gale.runtime.conditions import ConditionTracker
from gale.runtime.files import make_directory, read_bounded, write_durably

log = structlog.get_logger()

KEEPALIVE_S = 25
"""Keepalives at this interval stop a NAT on the path from forgetting its mapping."""
POLL_S = 1.0
"""The interface is checked and repaired at this interval."""
SILENT_POLLS = 3
"""A peer counts as silent after this many polls without a reply. By then, TCP has retransmitted a check after 0.2, 0.6,
1.4 and 3 seconds.
"""
INTERFACE_FAILED = Condition(
    "wireguard", severity=Severity.NOTICE, event="the WireGuard interface cannot be created, trying again"
)


class _Keys(msgspec.Struct):
    """_Keys is the content of the key file. `invitation` is the public key of the invitation that it started from."""

    invitation: str
    private: str
    next: str = ""


class NodeWireGuard:
    """NodeWireGuard keeps the node's WireGuard interface configured, and rotates its key."""

    def __init__(self, config: NodeWireGuardConfig) -> None:
        self._config = config
        self._interface = TunnelInterface(config.interface, config.key_file.with_suffix(""))
        self.tunnel = ManagedTunnel(self._interface, "gale-node", "wireguard.interface", [str(config.address.ip)])
        self._keys = _Keys("", "")
        self._accepted: dict[str, str] = {}
        """This holds, for each load balancer, the offered key that it has accepted."""
        self.answering: Callable[[], Iterable[str]] = lambda: self._accepted
        """This returns the load balancers that currently reply to checks."""
        self._silences: Mapping[str, Silence] = {}
        self.address6 = ""
        """This is the node's IPv6 address on the interface. It is empty if IPv6 is off here."""

    def open(self) -> None:
        """Create the interface, or continue with the one of a previous start. Raises HostError."""
        config = self._config
        invitation = public_key(config.invitation)
        self._keys = _read(config.key_file)
        if self._keys.invitation != invitation:
            self._store(_Keys(invitation, config.invitation, new_private_key()))
        device = self.tunnel.open()
        device.set_key(self._keys.private)
        device.change(peer_changes(self._peers, device.read().peers))
        self.tunnel.configure(config.address, self._endpoints)
        self.address6 = self.tunnel.address6

    @property
    def _peers(self) -> list[WireGuardPeer]:
        return [
            WireGuardPeer(member.key, own_addresses(member.ip), member.endpoint, KEEPALIVE_S)
            for member in self._config.members
        ]

    @property
    def _endpoints(self) -> list[str]:
        return [member.endpoint for member in self._config.members]

    def close(self) -> None:
        """Remove the interface. Raises HostError."""
        self.tunnel.remove()

    def read_peers(self) -> Mapping[str, PeerState]:
        """Return the state of each peer by its public key. Raises HostError."""
        if not self._interface.exists():
            raise HostError(f"there is no interface {self._interface.name}: is gale-node running?")
        try:
            return self._interface.open().read().peers
        except PermissionError as error:
            raise HostError(f"{error.filename}: only root and gale may read it") from error

    async def keep(self) -> None:
        """Keep repairing the interface and following this machine's addresses, until cancelled."""
        conditions = ConditionTracker()
        while True:
            await asyncio.sleep(POLL_S)
            try:
                await asyncio.to_thread(self._repair)
                conditions.clear(INTERFACE_FAILED)
            except (HostError, OSError) as error:  # It may have run out of file descriptors.
                conditions.report(INTERFACE_FAILED.because(str(error)))

    def _repair(self) -> None:
        device = self.tunnel.open()
        state = device.read()
        if state.private_key != self._keys.private:
            self.open()
            return
        self.tunnel.repair(state, self._config.address, self._endpoints)
        device.change(peer_changes(self._peers, state.peers))
        self._reconnect_silent_peers(device, state.peers)

    def _reconnect_silent_peers(self, device: WireGuardDevice, present: Mapping[str, PeerState]) -> None:
        """Remove and add the peers that have stopped replying, which forces a new handshake.

        A load balancer whose machine has rebooted has lost its session, and cannot reach a node behind a NAT. WireGuard
        by itself would only notice that after 15 seconds.
        """
        self._silences = silences(self._silences, present)
        silent = {key for key, silence in self._silences.items() if silence.polls >= SILENT_POLLS}
        if silent:
            device.change(PeerChanges(tuple(silent), tuple(peer for peer in self._peers if peer.key in silent)))
            self._silences = {key: silence for key, silence in self._silences.items() if key not in silent}

    @property
    def offered(self) -> str:
        """Return the public key that the node wants to use next, or an empty string if it keeps its key."""
        return public_key(self._keys.next) if self._keys.next else ""

    def on_check_reply(self, load_balancer: str, accepted: str, renew: bool) -> None:
        """Advance the key rotation. The reply names the key that is `accepted`, and may ask the node to `renew` it."""
        try:
            self._rotate_key(load_balancer, accepted, renew)
        except HostError as error:
            log.warning("the WireGuard key cannot be changed", reason=str(error))

    def _rotate_key(self, load_balancer: str, accepted: str, renew: bool) -> None:
        if renew and not self._keys.next:
            self._store(_Keys(self._keys.invitation, self._keys.private, new_private_key()))
            return
        self._accepted[load_balancer] = accepted
        offered = self.offered
        if not offered or accepted != offered:
            return
        if all(self._accepted.get(peer) == offered for peer in self.answering()):
            self._store(_Keys(self._keys.invitation, self._keys.next))  # It is stored first, so a restart uses it too.
            self.tunnel.open().set_key(self._keys.private)
            log.info("new WireGuard key in use", key=offered)

    def _store(self, keys: _Keys) -> None:
        """Write the keys to disk. A key is never offered or used before that has succeeded."""
        path = self._config.key_file
        try:
            make_directory(path.parent, 0o700)
            write_durably(path, msgspec.json.encode(keys))
        except OSError as error:
            raise HostError(f"wireguard.key_file: {path}: cannot be written: {error.strerror}") from error
        self._keys = keys


def _read(path: Path) -> _Keys:
    try:
        keys = msgspec.json.decode(limited_json(read_bounded(path)), type=_Keys)
        if not is_key(keys.private) or (keys.next and not is_key(keys.next)):
            raise ValueError("a key in it is damaged: remove it, and invite the node again")
    except FileNotFoundError:
        return _Keys("", "")
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise HostError(f"wireguard.key_file: {path}: cannot be read: {error}") from error
    return keys
