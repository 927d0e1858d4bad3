"""The files of a lab in /run/gale-lab/PREFIX, by which any later gale-lab finds it again, also after a crash."""

import fcntl
import json
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from gale.errors import LabError
from gale.lab import mounts, netns
from gale.lab.options import LabOptions
from gale.lab.owned_namespaces import OwnedNamespaces
from gale.lab.processes import Process
from gale.lab.topology import is_lab_namespace

ROOT = Path("/run/gale-lab")


@dataclass(slots=True)
class LabRecord:
    """How the lab was asked for, and what has happened to it since."""

    options: LabOptions
    # Instance -> kind ("lb", "agent", "server") -> the process that was started.
    processes: dict[str, dict[str, Process]] = field(default_factory=dict)
    # Instance -> additions to the environment of its programs.
    environments: dict[str, dict[str, str]] = field(default_factory=dict)
    # (source, target) -> percent of the frames that the switch loses on that way.
    losses: dict[tuple[str, str], int] = field(default_factory=dict)

    def to_json(self) -> str:
        processes = {
            name: {kind: [process.pid, process.start] for kind, process in kinds.items()}
            for name, kinds in self.processes.items()
        }
        losses = [[*way, percent] for way, percent in self.losses.items()]
        record = {
            "options": self.options.as_dict(),
            "processes": processes,
            "environments": self.environments,
            "losses": losses,
        }
        return json.dumps(record, indent=2)

    @classmethod
    def from_json(cls, text: str) -> "LabRecord":
        record = json.loads(text)
        processes = {
            name: {kind: Process(*pair) for kind, pair in kinds.items()} for name, kinds in record["processes"].items()
        }
        losses = {(source, target): percent for source, target, percent in record["losses"]}
        return cls(LabOptions.from_dict(record["options"]), processes, record["environments"], losses)


class Store:
    """The folder of one lab.

    namespaces.json  the network namespaces that it has made
    lab.json         its notes: replaced in one step, and changed under a lock
    configs/         lb-0.toml, node-0.toml, …
    logs/            lb-0.log, node-0.log, node-0-server.log, …
    state/lb-0/      the state directory of a gale-lb
    tls/             certificates, if the lab has them
    disks/           images of small file systems below state/
    """

    def __init__(self, prefix: str, root: Path = ROOT) -> None:
        self.directory = root / prefix
        self._root = root

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep every other gale-lab from changing a lab meanwhile."""
        self._root.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def demo(self) -> Iterator[None]:
        """Only one demo at a time: each would remove the lab of the other. The hold is a name that ends with us."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as hold:
            try:
                hold.bind(f"\0gale-lab-demo:{self.directory}")
            except OSError:
                raise LabError("another demo is running in this lab") from None
            yield

    def exists(self) -> bool:
        return self.directory.exists()

    def create(self, record: LabRecord) -> None:
        for folder in ("configs", "logs", "state", "disks", "tls"):
            (self.directory / folder).mkdir(parents=True)
        self.owned.initialize()
        self.write(record)

    def namespaces(self) -> list[str]:
        """Those that this lab has made, and that are there."""
        if self.owned.has_record or not (self.directory / "lab.json").exists():
            return self.owned.existing()
        return self._namespaces_by_name()

    def _namespaces_by_name(self) -> list[str]:
        """Of a lab that an earlier version built, which noted none."""
        try:
            record = self.read()
        except LabError:
            record = None
        prefix = self.directory.name
        names = record.options.topology(prefix).namespaces if record else None
        return [name for name in netns.existing() if is_lab_namespace(prefix, name) and (not names or name in names)]

    def read(self) -> LabRecord | None:
        """None when there is no lab, or only the beginning or the rest of one."""
        try:
            return LabRecord.from_json((self.directory / "lab.json").read_text())
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError, LabError) as error:
            raise LabError(f"{self.directory}/lab.json cannot be read ({error}): gale-lab down") from error

    def write(self, record: LabRecord) -> None:
        new = self.directory / "lab.json.new"
        new.write_text(record.to_json())
        os.replace(new, self.directory / "lab.json")

    def remove(self) -> None:
        mounts.unmount_below(self.directory)
        shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def owned(self) -> OwnedNamespaces:
        return OwnedNamespaces(self.directory / "namespaces.json")

    @property
    def tls(self) -> Path:
        return self.directory / "tls"

    def config(self, name: str) -> Path:
        return self.directory / "configs" / f"{name}.toml"

    def log(self, name: str) -> Path:
        return self.directory / "logs" / f"{name}.log"

    def state(self, name: str) -> Path:
        return self.directory / "state" / name

    def disk(self, name: str) -> Path:
        return self.directory / "disks" / f"{name}.image"
