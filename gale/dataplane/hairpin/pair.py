"""Creates, repairs and removes the veth pairs that lead packets from TC to the XDP program."""

import ctypes
import fcntl
import os
import socket
import struct
import zlib
from collections.abc import Mapping
from contextlib import closing, suppress

from gale.core.hooks import PAIR_MTU
from gale.dataplane.links import hairpin_mac
from gale.errors import DataplaneError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import dumps, ethtool
from gale.linux.netlink.client import NetlinkRequest, NetlinkSocket
from gale.linux.netlink.messages import IFINFOMSG, NLM_F_ACK, NLM_F_CREATE, attribute

MTU = PAIR_MTU
_QUEUES_MAX = 8
_FOR_PRIVATE_SIDE = 0xFFFF  # bpf/hairpin.h

# linux/rtnetlink.h, if_link.h, veth.h, if.h, ethtool.h
_NEWLINK, _DELLINK = 16, 17
_ADDRESS, _IFNAME, _MTU, _LINKINFO, _AF_SPEC, _TX_QUEUES, _RX_QUEUES, _XDP = 1, 3, 4, 18, 26, 31, 32, 43
_INFO_KIND, _INFO_DATA, _PEER = 1, 2, 1
_XDP_FD, _XDP_FLAGS, _XDP_NATIVE = 1, 3, 4
_ADDR_GEN_MODE, _NO_ADDRESSES = 8, b"\1"
_UP, _NOARP = 0x1, 0x80
_SIOCETHTOOL, _GET_TX_CHECKSUM, _SET_TX_CHECKSUM = 0x8946, 0x16, 0x17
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
        ends = [end for end in self.ends() if end.flags & _UP and end.mtu == MTU]
        attached = len(ends) == 2 and ends[1].xdp == {"native": program_info(program).id}
        return attached and not _ethtool(self.near, _GET_TX_CHECKSUM)

    def run(self, program: int) -> None:
        """Create whatever is missing, and attach this XDP program to the far end.

        It is attached in native mode, because generic XDP would skip the packets that TC redirects.
        """
        self.create()
        _ethtool(self.near, _SET_TX_CHECKSUM)  # XDP needs complete checksums, so checksum offload is turned off.
        _change(self.near, {_MTU: _u32(MTU)}, _NOARP)
        _change(self.far, {_MTU: _u32(MTU), _XDP: _nested({_XDP_FD: _u32(program), _XDP_FLAGS: _u32(_XDP_NATIVE)})})
        for name in (self.far, self.near):
            _change(name, {}, _UP | _NOARP)

    def create(self) -> None:
        """Create the pair unless it exists."""
        if len(self.ends()) < 2:
            self.remove()
            self._make()

    def remove(self) -> None:
        for end in self.ends()[:1]:
            _change(end.name, {}, kind=_DELLINK)

    def _make(self) -> None:
        queues = dict.fromkeys((_TX_QUEUES, _RX_QUEUES), _u32(min(os.cpu_count() or 1, _QUEUES_MAX)))
        far = {_IFNAME: self.far.encode() + b"\0", _ADDRESS: hairpin_mac(_FOR_PRIVATE_SIDE), **queues}
        info = {_INFO_KIND: b"veth", _INFO_DATA: attribute(_PEER, bytes(IFINFOMSG.size) + _nested(far))}
        _change(self.near, {_LINKINFO: _nested(info), **queues})
        for name in (self.near, self.far):
            with suppress(DataplaneError):  # The kernel may have no IPv6.
                _change(name, {_AF_SPEC: attribute(socket.AF_INET6, attribute(_ADDR_GEN_MODE, _NO_ADDRESSES))})


class DetourPair(VethPair):
    """A DetourPair is the pair through which bpf/public_tc.c sends the packets that it does not forward itself."""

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


def _nested(values: Mapping[int, bytes]) -> bytes:
    return b"".join(attribute(kind, value) for kind, value in values.items())


def _change(name: str, values: Mapping[int, bytes], flags: int = 0, kind: int = _NEWLINK) -> None:
    """Create, change or delete an interface. `values` are netlink attributes, and `flags` are turned on."""
    head = IFINFOMSG.pack(0, 0, 0, flags, flags)
    how = NLM_F_ACK | (NLM_F_CREATE if _LINKINFO in values else 0)
    with closing(NetlinkSocket()) as kernel:
        (reply,) = kernel.ask(NetlinkRequest(kind, head, {_IFNAME: name.encode() + b"\0", **values}, how))
    if reply.error:
        raise DataplaneError(f"veth interface {name}: {os.strerror(reply.error)}")


def _ethtool(name: str, command: int) -> int:
    """Run an ethtool command that reads a feature, or one that sets it to off."""
    value = (ctypes.c_uint32 * 2)(command, 0)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as kernel:
        fcntl.ioctl(kernel, _SIOCETHTOOL, struct.pack("16sP16x", name.encode(), ctypes.addressof(value)))
    return int(value[1])
