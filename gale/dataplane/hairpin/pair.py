"""Creates, repairs and removes the veth pairs that lead packets from TC to the XDP program."""

import os
import socket
import struct
import zlib
from collections.abc import Mapping
from contextlib import closing, suppress

from gale.core.machine.hooks import PAIR_MTU
from gale.dataplane.encoding.links import hairpin_mac
from gale.errors import DataplaneError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import constants as nl
from gale.linux.netlink import dumps, ethtool
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket, change
from gale.linux.netlink.messages import IFINFOMSG, attribute

MTU = PAIR_MTU
_QUEUES_MAX = 8
_FOR_PRIVATE_SIDE = 0xFFFF  # bpf/hairpin/hairpin.h

# linux/if_link.h, ethtool.h
_ADDR_GEN_MODE, _NO_ADDRESSES = 8, b"\1"
_GET_TX_CHECKSUM, _SET_TX_CHECKSUM = 0x16, 0x17
_u32 = struct.Struct("=I").pack


class VethPair:
    """A VethPair is the hairpin's pair for one public interface. Its methods raise DataplaneError or OSError."""

    def __init__(self, public: str) -> None:
        stem = f"gale-{zlib.crc32(public.encode()) >> 12:05x}"
        # The names must not begin with "gale", because the systemd unit treats such interfaces as WireGuard's.
        self.near = f"near-{stem}"
        self.far = f"far-{stem}"

    def ends(self) -> list[dumps.Interface]:
        """Return the near and the far end, leaving out those that do not exist."""
        with closing(NetlinkSocket()) as kernel:
            return [end for name in (self.near, self.far) if (end := dumps.interface(name, kernel))]

    def runs(self, program: int) -> bool:
        """Return whether the pair is in the state that `run` leaves it in."""
        ends = [end for end in self.ends() if end.flags & nl.IFF_UP and end.mtu == MTU]
        attached = len(ends) == 2 and ends[1].xdp == {"native": program_info(program).id}
        return attached and not _ethtool(self.near, _GET_TX_CHECKSUM)

    def run(self, program: int) -> None:
        """Create whatever is missing, and attach this XDP program to the far end.

        It is attached in native mode, because generic XDP would skip the packets that TC redirects.
        """
        self.create()
        _ethtool(self.near, _SET_TX_CHECKSUM)  # XDP needs complete checksums, so checksum offload is turned off.
        _change(self.near, {nl.IFLA_MTU: _u32(MTU)}, nl.IFF_NOARP)
        _change(
            self.far,
            {
                nl.IFLA_MTU: _u32(MTU),
                nl.IFLA_XDP: _nested({nl.IFLA_XDP_FD: _u32(program), nl.IFLA_XDP_FLAGS: _u32(nl.XDP_FLAGS_DRV_MODE)}),
            },
        )
        for name in (self.far, self.near):
            _change(name, {}, nl.IFF_UP | nl.IFF_NOARP)

    def create(self) -> None:
        """Create the pair unless it exists."""
        if len(self.ends()) < 2:
            self.remove()
            self._make()

    def remove(self) -> None:
        for end in self.ends()[:1]:
            _change(end.name, {}, kind=nl.RTM_DELLINK)

    def _make(self) -> None:
        queues = dict.fromkeys(
            (nl.IFLA_NUM_TX_QUEUES, nl.IFLA_NUM_RX_QUEUES), _u32(min(os.cpu_count() or 1, _QUEUES_MAX))
        )
        far = {nl.IFLA_IFNAME: self.far.encode() + b"\0", nl.IFLA_ADDRESS: hairpin_mac(_FOR_PRIVATE_SIDE), **queues}
        info = {
            nl.IFLA_INFO_KIND: b"veth",
            nl.IFLA_INFO_DATA: attribute(nl.VETH_INFO_PEER, bytes(IFINFOMSG.size) + _nested(far)),
        }
        _change(self.near, {nl.IFLA_LINKINFO: _nested(info), **queues})
        for name in (self.near, self.far):
            with suppress(DataplaneError):  # The kernel may have no IPv6.
                _change(name, {nl.IFLA_AF_SPEC: attribute(socket.AF_INET6, attribute(_ADDR_GEN_MODE, _NO_ADDRESSES))})


class DetourPair(VethPair):
    """A DetourPair is the pair through which public_tc.c sends the packets that it does not forward itself."""

    _NEAR_FEATURES = (("rx-gro", True), ("tx-vlan-hw-insert", False), ("tx-vlan-stag-hw-insert", False))
    """Only with GRO does a veth receive what XDP sends at its other end. VLAN tags must be in the frame for XDP."""

    def __init__(self, public: str) -> None:
        super().__init__(f"{public}/detour")

    def runs(self, program: int) -> bool:
        features = ethtool.features(self.near)
        return super().runs(program) and all((name in features) == enabled for name, enabled in self._NEAR_FEATURES)

    def run(self, program: int) -> None:
        super().run(program)
        for name, enabled in self._NEAR_FEATURES:
            ethtool.set_feature(self.near, name, enabled=enabled)


def is_far_end(interface: str) -> bool:
    return interface.startswith("far-gale-")


def is_pair_end(interface: str) -> bool:
    return interface.startswith("near-gale-") or is_far_end(interface)


def _nested(values: Mapping[int, bytes]) -> bytes:
    return b"".join(attribute(kind, value) for kind, value in values.items())


def _change(name: str, values: Mapping[int, bytes], flags: int = 0, kind: int = nl.RTM_NEWLINK) -> None:
    """Create, change or delete an interface. `values` are netlink attributes, and `flags` are turned on."""
    head = IFINFOMSG.pack(0, 0, 0, flags, flags)
    how = nl.NLM_F_CREATE if nl.IFLA_LINKINFO in values else 0
    try:
        change(NetlinkRequest(kind, head, {nl.IFLA_IFNAME: name.encode() + b"\0", **values}, how))
    except OSError as error:
        raise DataplaneError(f"veth interface {name}: {os.strerror(error.errno or 0)}") from error


def _ethtool(name: str, command: int) -> int:
    """Run an ethtool command that reads a feature, or one that sets it to off."""
    return int(struct.unpack("=2I", ethtool.request(name, struct.pack("=2I", command, 0)))[1])
