"""Loads the BPF programs of bpf/ for the settings of this load balancer, and makes their maps.

program = load(settings)
program.public_fd, program.maps["nodes"][7]
"""

import hashlib
import os
import secrets
import struct
import sys
import weakref
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType

from gale.dataplane.address import packed
from gale.dataplane.settings import MODES, DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf import jiffies, program_cache
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.c_types import Layout
from gale.linux.bpf.compiler import source
from gale.linux.bpf.syscall import create_map, require_bpf
from gale.linux.bpf.verifier import load_verified
from gale.linux.netlink.interfaces import has_ethernet, interface_index

PUBLIC_PROGRAM = "gale_public"
PRIVATE_PROGRAM = "gale_private"
RESET_PROGRAM = "gale_reset"
HAIRPIN_PROGRAM = "gale_hairpin"
HANDOVER_PROGRAM = "gale_handover"
"""Names of the programs that forward. By them gale recognises its programs in the kernel."""
EXPORT_PROGRAM = "gale_export"
IMPORT_PROGRAM = "gale_import"
EXPIRE_PROGRAM = "gale_expire"
IMPORT_COOKIE_PROGRAM = "gale_cookie"
"""Names of the programs in bpf/flow_sync.c, which are attached nowhere."""
COUNT_FLOWS_PROGRAM = "gale_count_flows"
KILL_PROGRAM = "gale_kill"

FLOW_ENTRIES_PER_FLOW, RETURN_ENTRIES_PER_FLOW, FRAGMENTS = 8, 4, 16384
"""Places in the tables for each flow that the settings allow. Tables need spare places, because a flow can only have a
few of them. bench/capacity.py counts the flows that find none."""

PINNED_CONNECTIONS = 1 << 17
"""The most connections of l2 and l3 that are remembered in moved slots. A start with another number forgets those of
the start before."""

_SIZES = {
    "flows": "FLOW_ENTRIES",
    "returns": "RETURN_ENTRIES",
    "sequences": "RETURN_ENTRIES",
    "strays": "PINNED_CONNECTIONS",
}
"""Maps that are SIZED_AT_LOAD (bpf/maps.h), and their load constants."""

_NO_MAPS: Mapping[str, BpfMap] = MappingProxyType({})
_NO_PROGRAMS: Mapping[str, str] = MappingProxyType({})
_NO_CONSTANTS: Mapping[str, int] = MappingProxyType({})
_TWO_NUMBERS = struct.Struct("<2Q")


PLACEMENT = 1
"""The rule that places entries in the flow tables (bpf/flow.h). Builds that store none, such as 0.2.0, have 0."""


@dataclass(frozen=True, slots=True)
class Secrets:
    """Random numbers in the hash that places flows in their tables. Without them nobody can cause collisions.

    `placement`: the rule that goes with them. A start that takes over flows keeps both, unless its settings have a
    secret that leads to others.
    """

    first: int = field(repr=False)
    second: int = field(repr=False)
    placement: int = PLACEMENT

    @staticmethod
    def new() -> "Secrets":
        return Secrets(secrets.randbits(64), secrets.randbits(64))

    @staticmethod
    def shared(secret: bytes) -> "Secrets":
        """The same on all load balancers that have this secret."""
        return Secrets(*_TWO_NUMBERS.unpack(hashlib.blake2s(secret, digest_size=16, person=b"places").digest()))

    @staticmethod
    def of(settings: DataplaneSettings, before: "Secrets | None" = None) -> "Secrets":
        """Those of a start with these settings, after a start that had `before`."""
        return Secrets.shared(settings.secret) if settings.secret else before or Secrets.new()


class Program:
    """Loaded programs and their maps. File descriptors are closed with this object."""

    def __init__(
        self,
        fds: Mapping[str, int],
        maps: Mapping[str, BpfMap],
        adopted: frozenset[str],
        cflags: tuple[str, ...],
        load_constants: Mapping[str, int],
        file: Path | None,
    ) -> None:
        self.fds = fds
        """Name of a program -> file descriptor."""
        self.maps = maps
        self.adopted = adopted
        """Names of the maps that an earlier start has made."""
        self.cflags = cflags
        """Compile-time constants."""
        self.load_constants = load_constants
        """Load-time constants (bpf/load_constants.h)."""
        self.file = file
        """The cached file, if the programs were not compiled now."""
        self.close = weakref.finalize(self, _close, tuple(fds.values()))

    @property
    def public_fd(self) -> int:
        return self.fds[PUBLIC_PROGRAM]

    @property
    def private_fd(self) -> int | None:
        """None if no service is of mode l4: then answers do not come back through this machine."""
        return self.fds.get(PRIVATE_PROGRAM)


def load(
    settings: DataplaneSettings,
    text: bytes | None = None,
    extra: Mapping[str, str] = _NO_PROGRAMS,
    adopt: Mapping[str, BpfMap] = _NO_MAPS,
    secrets: Secrets | None = None,
    modes: Iterable[str] = (),
) -> Program:
    """Load the packet path. Raises HostError if this machine cannot, and DataplaneError if the kernel refuses it.

    text           another source than the packet path's
    extra          more programs in it, for benchmarks: name -> "xdp" or "tc"
    adopt          maps of an earlier start, which are reused where their layout is the same
    secrets        those of the adopted maps
    modes          modes that flows of earlier listeners need, beside those of the settings
    """
    require_bpf()
    all_modes = frozenset(modes) | {listener.mode for listener in settings.listeners}
    load_constants = load_time_constants(settings, secrets or Secrets.of(settings), all_modes)
    programs = programs_of(settings)
    unused = () if "l4" in all_modes else programs.keys() - {PUBLIC_PROGRAM, HANDOVER_PROGRAM}
    return load_source(
        text or source(), compile_time_constants(settings), {**programs, **extra}, adopt, load_constants, unused
    )


def compile_ahead(settings: DataplaneSettings) -> None:
    """Compile the programs for a first start with these settings into the cache. Raises as `load` does."""
    require_bpf()
    program_cache.compiled(*_request(settings))


def is_compiled(settings: DataplaneSettings) -> bool:
    """Whether a start with these settings finds its programs, and need not compile them."""
    return program_cache.is_cached(*_request(settings))


def _request(settings: DataplaneSettings) -> tuple[bytes, list[str], dict[str, str]]:
    return source(), compile_time_constants(settings), programs_of(settings)


def programs_of(settings: DataplaneSettings) -> dict[str, str]:
    """The programs that are compiled: name -> where it runs."""
    programs = {PUBLIC_PROGRAM: "xdp", HANDOVER_PROGRAM: "tc", PRIVATE_PROGRAM: "tc", RESET_PROGRAM: "tc"}
    programs[COUNT_FLOWS_PROGRAM] = "tc"
    programs[KILL_PROGRAM] = "xdp"
    programs[HAIRPIN_PROGRAM] = "tc"
    if settings.floating:
        programs |= {EXPORT_PROGRAM: "tc", IMPORT_PROGRAM: "tc", EXPIRE_PROGRAM: "tc", IMPORT_COOKIE_PROGRAM: "tc"}
    return programs


def load_source(
    text: bytes,
    cflags: Sequence[str],
    programs: Mapping[str, str],
    adopt: Mapping[str, BpfMap] = _NO_MAPS,
    load_constants: Mapping[str, int] = _NO_CONSTANTS,
    unused: Container[str] = (),
) -> Program:
    """Load programs from any text, such as source("decap.c"). `programs`: name -> "xdp" or "tc".

    `load_constants`: values of the load-time constants that it uses. `unused`: programs that are only compiled, so that
    one
    cached file serves starts with and without them.
    """
    require_bpf()
    compiled, file = program_cache.compiled(text, cflags, programs)
    layouts = {number: sized(layout, load_constants) for number, layout in compiled.maps.items()}
    adopted = frozenset(
        each.name for each in layouts.values() if each.name in adopt and adopt[each.name].layout == each
    )
    maps = {
        number: BpfMap(os.dup(adopt[layout.name].fd), layout) if layout.name in adopted else _new_map(layout)
        for number, layout in layouts.items()
    }
    descriptors = {number: each.fd for number, each in maps.items()}
    fds: dict[str, int] = {}
    try:
        for name, kind in programs.items():
            if name in unused:
                continue
            fds[name] = load_verified(
                name, kind, compiled.linked(name, descriptors, load_constants), compiled.functions[name]
            )
    except BaseException:
        _close(tuple(fds.values()))
        raise
    return Program(fds, {each.name: each for each in maps.values()}, adopted, tuple(cflags), load_constants, file)


def sized(layout: Layout, load_constants: Mapping[str, int]) -> Layout:
    """The layout with the size that a load constant gives it, if one does."""
    return replace(layout, max_entries=load_constants[_SIZES[layout.name]]) if layout.name in _SIZES else layout


def _new_map(layout: Layout) -> BpfMap:
    shape = layout.kind, layout.key_size, layout.value_size, layout.max_entries, layout.flags
    try:
        return BpfMap(create_map(layout.name, *shape), layout)
    except OSError as error:
        raise DataplaneError(f"bpf/: map {layout.name}: the kernel refuses it: {error.strerror}") from error


def compile_time_constants(settings: DataplaneSettings) -> list[str]:
    """The compile-time constants that bpf/abi.h lists."""
    values = {
        "SLOTS": settings.slots,
        "FRAGMENTS": FRAGMENTS,
        "WITH_FLOATING": int(bool(settings.floating)),
        "WITH_ROUTED": int(any(each.routed for each in settings.floating)),
        "JIFFIES_PER_S": jiffies.per_second(),
    }
    return [f"-D{name}={value}" for name, value in values.items()]


def load_time_constants(settings: DataplaneSettings, secrets: Secrets, modes: Container[str] = MODES) -> dict[str, int]:
    """The load-time constants of bpf/load_constants.h. `modes`: those that need their tables."""
    flows = settings.flows if "l4" in modes else 1
    served = [listener.address for listener in settings.listeners]
    served += [address for each in settings.floating for address in (*each.public, *each.source)]
    own6 = packed(settings.source_address6) if settings.source_address6 else bytes(16)
    return {
        "SECRET_0": secrets.first,
        "SECRET_1": secrets.second,
        "SOURCE_ADDRESS": _native(packed(settings.source_address)[12:]),
        "SOURCE6_0": _native(own6[:8]),
        "SOURCE6_1": _native(own6[8:]),
        "PUBLIC_IFINDEX": interface_index(settings.public_interface),
        "HANDOVER_MARK": _mark(secrets),
        "RETURN_STEP_MASK": 0xFFFFFFFF if secrets.placement else 0,
        "PORT_KEY": int.from_bytes(_digest(secrets, b"ports")),
        "LEARNING": jiffies.ticks(settings.learning_s),
        "SERVES_IPV6": int(any(":" in address for address in served)),
        "HAS_SOURCE6": int(settings.source_address6 is not None),
        "PRIVATE_ETHERNET": int(has_ethernet(settings.private_interface)),
        "FLOW_ENTRIES": FLOW_ENTRIES_PER_FLOW * flows,
        "RETURN_ENTRIES": RETURN_ENTRIES_PER_FLOW * flows,
        "PINNED_CONNECTIONS": PINNED_CONNECTIONS if "l2" in modes or "l3" in modes else 1,
    }


def _mark(secrets: Secrets) -> int:
    """The mark of frames for bpf/handover.c, in the place of a MAC address.

    It follows from the secrets, so the next start's programs know frames that are on their way.
    """
    mark = bytearray(_digest(secrets, b"handover"))
    mark[0] = (mark[0] & 0xFC) | 0x02  # a locally administered address of one station
    return _native(bytes(mark))


def _digest(secrets: Secrets, purpose: bytes) -> bytes:
    """Eight bytes that follow from the secrets."""
    text = purpose + secrets.first.to_bytes(8) + secrets.second.to_bytes(8)
    return hashlib.blake2s(text, digest_size=8).digest()


def _native(packet_order: bytes) -> int:
    """The number that this machine stores as these bytes."""
    return int.from_bytes(packet_order, sys.byteorder)


def _close(descriptors: tuple[int, ...]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
