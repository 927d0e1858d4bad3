"""Finds the maps of an earlier gale-lb, and pins those of this one in the BPF file system.

The maps of the attached XDP program count; pinned ones only if none is attached. So the next start finds the right maps
at whatever moment gale-lb was killed.

    /sys/fs/bpf/gale/<interface>-<network namespace>/maps/            the maps; a start replaces the whole folder
    /sys/fs/bpf/gale/<interface>-<network namespace>/maps/programs/   the program that uses them
    /sys/fs/bpf/gale/<interface>-<network namespace>/filter           note: the interface with gale's TC filter
    /sys/fs/bpf/gale/<interface>-<network namespace>/clsact           note: the interface that got its qdisc from gale
"""

import ctypes
import fcntl
import json
import os
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import structlog

from gale.dataplane.programs.program import PUBLIC_PROGRAM, Program, Secrets
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import headers
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.by_id import BPF_FS, PROGRAMS, folder_name, map_by_id, program_by_id
from gale.linux.bpf.c_types import ARRAY, Layout
from gale.linux.bpf.syscall import bind_map, create_map, map_info, pin, pinned, program_info
from gale.linux.netlink import attach
from gale.linux.netlink.namespace import cookie

log = structlog.get_logger()

REUSED_MAPS = (
    "flows",
    "returns",
    "fragments",
    "strays",
    "handshakes",
    "pending_headers",
    "cookie_filter",
    "identification",
    "verdicts",
    "service_traffic",
    "node_traffic",
    *("hairpin", "entrances", "endpoints", "hairpin_notes", "source_holders"),
)
"""Maps that a new start reuses."""

_KERNEL_FILES = {"maps.debug", "progs.debug"}
"""Files in every BPF file system."""

_DESCRIBED = (
    *REUSED_MAPS,
    "directory",
    "nodes",
    "active",
    "slot_owners",
    "slot_moves",
    "uplink",
    "sources",
    "load_balancers",
)
"""Maps whose layout is stored, because the next build reads them and may have other layouts."""

_LAYOUT = Layout("layout", ARRAY, 4, 1 << 16, 1, 0, "unsigned int", "unsigned char")
_SECRETS = Layout("secrets", ARRAY, 4, 16, 1, 0, "unsigned int", "unsigned long long")
_TWO_NUMBERS = struct.Struct("=2Q")

# linux/magic.h, linux/fs.h, fcntl.h
_BPF_FS_MAGIC = 0xCAFE4A11
_RENAME_EXCHANGE = 2
_AT_FDCWD = -100
_LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class PreviousInstance:
    """The maps that an earlier start has left."""

    maps: Mapping[str, BpfMap]
    """By name."""
    secrets: Secrets


class Pins:
    """The folder of one interface. Methods raise HostError if there is no BPF file system and none can be mounted."""

    def __init__(self, interface: str, root: Path = BPF_FS) -> None:
        self._interface = interface
        self._root = root
        self.folder = root / "gale" / folder_name(interface)
        self._maps, self._next = self.folder / "maps", self.folder / "next"

    def find(self) -> PreviousInstance | None:
        """The maps of the attached program, or else the pinned ones. None if there are none, or without layouts."""
        number = attach.xdp_program_id(self._interface)
        descriptors = self._maps_of_program(number) if number else {}
        return _described(descriptors or self._pinned_maps())

    def describe(self, program: Program, secrets: Secrets) -> dict[str, BpfMap]:
        """All maps to pin: those of the program, and two new ones with their layouts and secrets.

        The maps for the next start are bound to the program, so that they live as long and are found through it.
        """
        layouts = [program.maps[name].layout.as_json() for name in _DESCRIBED if name in program.maps]
        values = {"netns": cookie(), "placement": secrets.placement, "maps": layouts, "verdicts": _verdicts()}
        text = json.dumps(values, separators=(",", ":")).encode()
        if len(text) > _LAYOUT.value_size:
            raise DataplaneError(f"the shapes of maps take {len(text)} bytes, and {_LAYOUT.value_size} are possible")
        described = {"layout": _LAYOUT, "secrets": _SECRETS}
        made = {name: BpfMap(create_map(*_shape(layout)), layout) for name, layout in described.items()}
        made["layout"].update(0, text.ljust(_LAYOUT.value_size, b"\0"))
        made["secrets"].update(0, _TWO_NUMBERS.pack(secrets.first, secrets.second))
        for each in (*made.values(), *(program.maps[name] for name in REUSED_MAPS)):
            bind_map(program.public_fd, each.fd)
        return {**program.maps, **made}

    # The steps of a start, in order. gale-lb may be killed between any two

    def stage(self, maps: Mapping[str, BpfMap], program: Program) -> None:
        """Pin the new maps and their program beside the old ones."""
        self.mount()
        _remove(self._next)
        (self._next / PROGRAMS).mkdir(parents=True)
        pin(program.public_fd, str(self._next / PROGRAMS / PUBLIC_PROGRAM))
        for name, each in maps.items():
            pin(each.fd, str(self._next / name))

    def publish(self) -> None:
        """Exchange the folders of old and new maps in one step."""
        if not self._maps.exists():
            self._next.rename(self._maps)
            return
        old, new = str(self._next).encode(), str(self._maps).encode()
        if _LIBC.renameat2(_AT_FDCWD, old, _AT_FDCWD, new, _RENAME_EXCHANGE) < 0:
            code = ctypes.get_errno()
            raise DataplaneError(f"{self._maps}: not renamed: {os.strerror(code)}")

    def drop(self) -> None:
        """Unpin the old maps."""
        _remove(self._next)

    def write_record(self, name: str, text: str) -> None:
        """Store a short text in the folder, as the target of a symbolic link."""
        self.mount()
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.read_record(name) != text:
            self.delete_record(name)
            (self.folder / name).symlink_to(text)

    def read_record(self, name: str) -> str | None:
        try:
            return os.readlink(self.folder / name)
        except OSError:  # It does not exist, or it is a folder of pinned objects.
            return None

    def records(self) -> dict[str, str]:
        """Return the texts of all records by their names."""
        names = os.listdir(self.folder) if self.folder.is_dir() else []
        return {name: text for name in sorted(names) if (text := self.read_record(name)) is not None}

    def delete_record(self, name: str) -> None:
        (self.folder / name).unlink(missing_ok=True)

    def are_pinned(self, maps: Mapping[str, BpfMap]) -> bool:
        """Whether exactly these maps are pinned, and their program."""
        descriptors = self._pinned_maps()
        if not (self._maps / PROGRAMS / PUBLIC_PROGRAM).exists():
            return False
        try:
            return {name: map_info(each).id for name, each in descriptors.items()} == {
                name: map_info(each.fd).id for name, each in maps.items()
            }
        finally:
            for each in descriptors.values():
                os.close(each)

    def remove(self) -> None:
        """Remove the folder, and a BPF file system that gale has mounted, if nobody else uses it."""
        _remove(self.folder)
        above = self.folder.parent
        mounted = (above / "mounted").is_symlink()
        if above.exists() and {entry.name for entry in above.iterdir()} <= {"mounted"}:
            _remove(above)
            if mounted and {entry.name for entry in self._root.iterdir()} <= _KERNEL_FILES:
                _LIBC.umount(str(self._root).encode())

    def mount(self) -> None:
        """Mount a BPF file system if there is none. One may be mounted on gale's folder alone."""
        with suppress(OSError):
            self._root.mkdir(parents=True, exist_ok=True)  # some containers' sysfs lacks it
        with _locked(self._root):  # several load balancers of a lab begin at once
            self._mount_if_missing()

    def _mount_if_missing(self) -> None:
        own = self._root / "gale"
        if _is_bpf_fs(own if own.is_dir() else self._root):
            return
        if _LIBC.mount(b"bpf", str(self._root).encode(), b"bpf", 0, None) < 0:
            why = os.strerror(ctypes.get_errno())
            raise HostError(
                f"{self._root}: no BPF file system, and none can be mounted ({why}): mount -t bpf bpf there"
            )
        (self._root / "gale").mkdir(exist_ok=True)
        (self._root / "gale" / "mounted").symlink_to("gale")
        log.info("mounted a BPF file system", at=str(self._root))

    def _maps_of_program(self, number: int) -> dict[str, int]:
        """Name -> file descriptor of the maps of gale's program; none if it is another program."""
        try:
            descriptor = program_by_id(number)
        except PermissionError:  # gale could open its own
            return {}
        try:
            info = program_info(descriptor)
        finally:
            os.close(descriptor)
        descriptors = [map_by_id(each) for each in info.maps] if info.name == PUBLIC_PROGRAM else []
        return {map_info(each).name: each for each in descriptors}

    def _pinned_maps(self) -> dict[str, int]:
        names = [entry.name for entry in self._maps.iterdir() if entry.is_file()] if self._maps.is_dir() else []
        return {name: pinned(str(self._maps / name)) for name in names}


def _described(descriptors: Mapping[str, int]) -> PreviousInstance | None:
    """The maps with their stored layouts. None if there are no layouts, or if they are of another network namespace."""
    describing = {
        layout.name: BpfMap(descriptors[layout.name], layout)
        for layout in (_LAYOUT, _SECRETS)
        if layout.name in descriptors
    }
    layouts: dict[str, Layout] = {}
    placement = 0
    if len(describing) == 2:  # layouts and secrets
        text = json.loads(bytes(describing["layout"].lookup(0) or b"").rstrip(b"\0") or b"{}")
        if text.get("netns") == cookie():
            placement = text.get("placement", 0)
            layouts = {values["name"]: Layout.of(values) for values in text["maps"]}
            if text.get("verdicts") != _verdicts():  # another version counts them in other places
                layouts.pop("verdicts", None)
    maps = {name: BpfMap(descriptors[name], layouts[name]) for name in descriptors if name in layouts}
    for name, descriptor in descriptors.items():
        if name not in describing and name not in maps:
            os.close(descriptor)
    if not maps:
        return None
    first, second = _TWO_NUMBERS.unpack(describing["secrets"].lookup(0) or b"")
    return PreviousInstance(maps, Secrets(first, second, placement))


def _verdicts() -> list[str]:
    return [verdict.name for verdict in headers.verdicts()]


def _shape(layout: Layout) -> tuple[str, int, int, int, int]:
    return layout.name, layout.kind, layout.key_size, layout.value_size, layout.max_entries


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Without a folder there is nothing to lock."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        yield
        return
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _is_bpf_fs(path: Path) -> bool:
    buffer = ctypes.create_string_buffer(256)  # struct statfs begins with the type, a long
    if _LIBC.statfs(str(path).encode(), buffer) < 0:
        raise HostError(f"{path}: {os.strerror(ctypes.get_errno())}: sysfs must be mounted, with BPF in the kernel")
    return ctypes.c_long.from_buffer(buffer).value & 0xFFFFFFFF == _BPF_FS_MAGIC


def _remove(folder: Path) -> None:
    """Delete a folder with everything in it, if it exists."""
    if folder.is_dir():
        for entry in folder.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                _remove(entry)
            else:
                entry.unlink()
        folder.rmdir()
