"""Keeps a lab's files in /run/gale-lab/PREFIX, where any later gale-lab finds them, even after a crash."""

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
from gale_lab import mounts, netns
from gale_lab.options import LabOptions
from gale_lab.owned_namespaces import OwnedNamespaces
from gale_lab.processes import Process
from gale_lab.topology import is_lab_namespace

ROOT = Path("/run/gale-lab")


@dataclass(slots=True)
class LabRecord:
    """A LabRecord is the content of lab.json: the lab's options, and what has been done to the lab since."""

    options: LabOptions
    # This maps an instance and a kind of program ("lb", "agent", "server") to the process that was started.
    processes: dict[str, dict[str, Process]] = field(default_factory=dict)
    # This maps an instance to extra environment variables for its programs.
    environments: dict[str, dict[str, str]] = field(default_factory=dict)
    # This maps a source and a target instance to the percentage of frames that the switch drops in that direction.
    losses: dict[tuple[str, str], int] = field(default_factory=dict)

    def to_json(self) -> str:
        processes = {
            name: {kind: [process.pid, process.start] for kind, process in kinds.items()}
            for name, kinds in self.processes.items()
        }
        losses = [[*direction, percent] for direction, percent in self.losses.items()]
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
    """A Store is the directory of one lab.

    namespaces.json  the network namespaces that the lab has created
    lab.json         the LabRecord, which is replaced atomically and changed only under the lock
    configs/         lb-0.toml, node-0.toml, …
    logs/            lb-0.log, node-0.log, node-0-server.log, …
    state/lb-0/      the state directory of a gale-lb
    tls/             certificates, if the lab has them
    disks/           images of small file systems that are mounted below state/
    """

    def __init__(self, prefix: str, root: Path = ROOT) -> None:
        self.directory = root / prefix
        self._root = root

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock that keeps every other gale-lab from changing any lab."""
        self._root.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def demo(self) -> Iterator[None]:
        """Claim this lab for one demo, because two demos would remove each other's lab.

        The claim is an abstract Unix socket, which the kernel releases when the process exits.
        """
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
            try:
                claim.bind(f"\0gale-lab-demo:{self.directory}")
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
        """Return the namespaces that this lab has created and that still exist."""
        if self.owned.has_record or not (self.directory / "lab.json").exists():
            return self.owned.existing()
        return self._namespaces_by_name()

    def _namespaces_by_name(self) -> list[str]:
        """Find the namespaces by their names, for a lab from an older version of gale that did not record them."""
        try:
            record = self.read()
        except LabError:
            record = None
        prefix = self.directory.name
        names = record.options.topology(prefix).namespaces if record else None
        return [name for name in netns.existing() if is_lab_namespace(prefix, name) and (not names or name in names)]

    def read(self) -> LabRecord | None:
        """Return the lab's record, or None if there is no lab or only a part of one."""
        try:
            return LabRecord.from_json((self.directory / "lab.json").read_text())
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError, LabError) as error:
            raise LabError(
                f"cannot read {self.directory}/lab.json ({error}); remove the lab with gale-lab down"
            ) from error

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
