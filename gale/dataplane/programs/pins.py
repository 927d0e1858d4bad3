"""Finds the maps of the previous gale-lb, and pins the maps of this one in the BPF file system.

The maps of the attached XDP program take precedence, and pinned maps are only used if no program is attached. The next
start therefore finds the right maps no matter when gale-lb was killed.

Each public interface has the folder /sys/fs/bpf/gale/<interface>-<network namespace>/, with these contents:

    maps/            the maps; a start replaces the whole folder at once
    maps/programs/   the programs that use them
    maps/relays/     the map that a filter needs while it moves (gale/linux/bpf/relays.py)
    next/            the maps of a start that has not finished yet
    symbolic links   the records of changes to the host (gale/dataplane/host/records.py)
"""

import ctypes
import fcntl
import json
import os
import struct
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote

import structlog

from gale.dataplane.programs.program import ATTACHED_PROGRAMS, PUBLIC_PROGRAM, Program, Secrets, new_map
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import headers
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.by_id import BPF_FS, PROGRAMS, folder_name, map_by_id, program_by_id
from gale.linux.bpf.c_types import ARRAY, Layout
from gale.linux.bpf.file_system import is_bpf_fs
from gale.linux.bpf.syscall import bind_map, create_map, map_info, pin, pinned, program_info
from gale.linux.netlink import attach
from gale.linux.netlink.namespace import cookie

log = structlog.get_logger()

REUSED_MAPS = (
    "flows",
    "returns",
    "sequences",
    "splices",
    "fragments",
    "strays",
    "reported",
    "affinities",
    "handshakes",
    "pending_headers",
    "cookie_filter",
    "hellos",
    "floods",
    "mirror",
    "identification",
    "verdicts",
    "service_traffic",
    "node_traffic",
    "logged_flows",
    "finished",
    "byte_counters",
    "log_drops",
    "hairpin",
    "entrances",
    "endpoints",
    "hairpin_notes",
    "source_holders",
    "aliases",
    "container_ports",
    "reply_program",
)
"""New programs reuse these maps of the previous ones. Their names must not change between releases."""

_MNT_DETACH = 2
_KERNEL_FILES = {"maps.debug", "progs.debug"}
"""The kernel puts these files into every BPF file system."""

_DESCRIBED = (
    *REUSED_MAPS,
    "directory",
    "nodes",
    "active",
    "slot_owners",
    "more_owners",
    "slot_moves",
    "uplink",
    "sources",
    "load_balancers",
    "splice_control",
    "globals",
)
"""The layouts of these maps are stored, because the next build reads the maps and may itself use other layouts."""

_LAYOUT = Layout("layout", ARRAY, 4, 1 << 16, 1, 0, "unsigned int", "unsigned char")
_SECRETS = Layout("secrets", ARRAY, 4, 16, 1, 0, "unsigned int", "unsigned long long")
_TWO_NUMBERS = struct.Struct("=2Q")

# linux/fs.h, fcntl.h
_RENAME_EXCHANGE = 2
_AT_FDCWD = -100
_LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class PreviousInstance:
    """A PreviousInstance holds the maps, by name, and the hash secrets that a previous start has left in the kernel."""

    maps: Mapping[str, BpfMap]
    secrets: Secrets


class Pins:
    """Pins manages the folder of one public interface.

    Its methods raise HostError if there is no BPF file system and none can be mounted.
    """

    def __init__(self, interface: str, root: Path = BPF_FS) -> None:
        self._interface = interface
        self._root = root
        self.folder = root / "gale" / folder_name(interface)
        self._maps, self._next = self.folder / "maps", self.folder / "next"
        self.relays = self._maps / "relays"
        self._files: object = None  # This identifies the files from which `_ids` was read.
        self._ids: dict[str, int] = {}

    def find(self) -> PreviousInstance | None:
        """Return the maps of the attached program, or else the pinned maps.

        Return None if there are no maps, or if their layouts are unknown.
        """
        number = attach.xdp_program_id(self._interface)
        with ExitStack() as stack:
            descriptors = self._maps_of_program(number, stack) if number else {}
            return _described(descriptors or self._pinned_maps(stack))

    def describe(self, program: Program, secrets: Secrets) -> dict[str, BpfMap]:
        """Return all maps to pin: those of the program, and two new ones that hold the layouts and the secrets.

        The maps that the next start needs are bound to the program, so they live as long as it does and can be found
        through it.
        """
        layouts = [program.maps[name].layout.as_json() for name in _DESCRIBED if name in program.maps]
        values = {"netns": cookie(), "placement": secrets.placement, "maps": layouts, "verdicts": _verdicts()}
        text = json.dumps(values, separators=(",", ":")).encode()
        if len(text) > _LAYOUT.value_size:
            raise DataplaneError(f"the map layouts take {len(text)} bytes, but at most {_LAYOUT.value_size} fit")
        described = {"layout": _LAYOUT, "secrets": _SECRETS}
        made = {name: BpfMap(create_map(*_shape(layout)), layout) for name, layout in described.items()}
        made["layout"].update(0, text.ljust(_LAYOUT.value_size, b"\0"))
        made["secrets"].update(0, _TWO_NUMBERS.pack(secrets.first, secrets.second))
        for bpf_map in (*made.values(), *(program.maps[name] for name in REUSED_MAPS)):
            bind_map(program.public_fd, bpf_map.fd)
        return {**program.maps, **made}

    # These are the steps of a start, in order. gale-lb may be killed between any two of them.

    def stage(self, maps: Mapping[str, BpfMap], program: Program) -> None:
        """Pin the new maps and their programs beside the old ones."""
        self.create()
        _remove(self._next)
        (self._next / PROGRAMS).mkdir(parents=True)
        for name in program.fds.keys() & ATTACHED_PROGRAMS:
            pin(program.fds[name], str(self._next / PROGRAMS / name))
        for name, bpf_map in maps.items():
            pin(bpf_map.fd, str(self._next / name))

    def publish(self) -> None:
        """Swap the folders of the old and the new maps atomically."""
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
        self.create()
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
        """Return whether exactly these maps, and the program that uses them, are pinned."""
        if not (self._maps / PROGRAMS / PUBLIC_PROGRAM).exists():
            return False
        with os.scandir(self._maps) as entries:
            files = self._maps.stat().st_ctime_ns, {entry.name: entry.inode() for entry in entries}
        if files != self._files:  # A file always pins the same map, and opening all of them takes milliseconds.
            with ExitStack() as stack:
                self._ids = {name: map_info(descriptor).id for name, descriptor in self._pinned_maps(stack).items()}
            self._files = files
        return self._ids == {name: bpf_map.id for name, bpf_map in maps.items()}

    def remove(self) -> None:
        """Remove the folder. If gale has mounted the BPF file system and nothing else uses it, unmount it too."""
        _remove(self.folder)
        above = self.folder.parent
        with _locked(self._root):
            mounted = (above / "mounted").is_symlink()
            if above.exists() and {entry.name for entry in above.iterdir()} <= {"mounted"}:
                _remove(above)
                if mounted and {entry.name for entry in self._root.iterdir()} <= _KERNEL_FILES:
                    _LIBC.umount2(str(self._root).encode(), _MNT_DETACH)  # The lock itself keeps it busy.

    def create(self) -> None:
        """Create the folder, and mount a BPF file system if there is none. One on gale's own folder is enough."""
        with suppress(OSError):
            self._root.mkdir(parents=True, exist_ok=True)  # The sysfs of some containers lacks this folder.
        own, has_mounted = self.folder.parent, False
        while True:  # A mount replaces the folder that is locked, so it needs a second turn.
            with _locked(self._root):  # Another gale process on this machine may be starting, or removing its pins.
                if is_bpf_fs(own if own.is_dir() else self._root):
                    self.folder.mkdir(parents=True, exist_ok=True)
                    if has_mounted:
                        (own / "mounted").symlink_to("gale")
                    return
                self._mount()
                has_mounted = True

    def _mount(self) -> None:
        if _LIBC.mount(b"bpf", str(self._root).encode(), b"bpf", 0, None) < 0:
            why = os.strerror(ctypes.get_errno())
            remedy = f"run mount -t bpf bpf {quote(str(self._root))}"
            raise HostError(f"{self._root}: no BPF file system, and none can be mounted ({why}): {remedy}")
        log.info("mounted a BPF file system", at=str(self._root))

    def _maps_of_program(self, number: int, stack: ExitStack) -> dict[str, int]:
        """Return file descriptors of a program's maps by name. The result is empty if the program is not gale's."""
        try:
            info = program_info(_closing(stack, program_by_id(number)))
        except PermissionError:  # gale would be allowed to open its own program.
            return {}
        if info.name != PUBLIC_PROGRAM:
            return {}
        descriptors = [_closing(stack, map_by_id(map_id)) for map_id in info.maps]
        return {map_info(map_fd).name: map_fd for map_fd in descriptors}

    def _pinned_maps(self, stack: ExitStack) -> dict[str, int]:
        names = [entry.name for entry in self._maps.iterdir() if entry.is_file()] if self._maps.is_dir() else []
        return {name: _closing(stack, pinned(str(self._maps / name))) for name in names}


def _closing(stack: ExitStack, descriptor: int) -> int:
    """Let the stack close a file descriptor, so that it does not leak if opening the next one fails."""
    stack.callback(os.close, descriptor)
    return descriptor


def _described(descriptors: Mapping[str, int]) -> PreviousInstance | None:
    """Combine duplicates of the file descriptors of maps with their stored layouts.

    Return None if no layouts are stored, or if they belong to another network namespace.
    """
    describing = {
        layout.name: BpfMap(os.dup(descriptors[layout.name]), layout)
        for layout in (_LAYOUT, _SECRETS)
        if layout.name in descriptors
    }
    layouts: dict[str, Layout] = {}
    placement, names = 0, []
    if len(describing) == 2:  # Both the layouts and the secrets are there.
        text = json.loads(bytes(describing["layout"].lookup(0) or b"").rstrip(b"\0") or b"{}")
        if text.get("netns") == cookie():
            placement, names = text.get("placement", 0), text.get("verdicts", [])
            layouts = {values["name"]: Layout.of(values) for values in text["maps"]}
    maps = {name: BpfMap(os.dup(descriptors[name]), layouts[name]) for name in descriptors if name in layouts}
    if not maps:
        return None
    if "verdicts" in maps:
        maps["verdicts"] = _with_own_indexes(maps["verdicts"], names)
    first, second = _TWO_NUMBERS.unpack(describing["secrets"].lookup(0) or b"")
    return PreviousInstance(maps, Secrets(first, second, placement))


def _with_own_indexes(counters: BpfMap, names: list[str]) -> BpfMap:
    """Return the counters of the verdicts `names`, or a copy of them if this version has another size or order."""
    if names and names == _verdicts()[: len(names)] and counters.max_entries == headers.VERDICT_SLOTS:
        return counters
    copy = new_map(replace(counters.layout, max_entries=headers.VERDICT_SLOTS))
    for name in set(names) & set(_verdicts()):
        copy.update(_verdicts().index(name), counters.lookup(names.index(name)))
    return copy


def _verdicts() -> list[str]:
    return [verdict.name for verdict in headers.verdicts()]


def _shape(layout: Layout) -> tuple[str, int, int, int, int]:
    return layout.name, layout.kind, layout.key_size, layout.value_size, layout.max_entries


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on a folder. If the folder does not exist, nothing is locked."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        yield
        return
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if os.path.samestat(os.fstat(descriptor), folder.stat()):
            yield
            return
    finally:
        os.close(descriptor)
    with _locked(folder):  # The previous holder has mounted or unmounted a file system there.
        yield


def _remove(folder: Path) -> None:
    """Delete a folder with everything in it, if it exists."""
    if folder.is_dir():
        for entry in folder.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                _remove(entry)
            else:
                entry.unlink()
        folder.rmdir()
