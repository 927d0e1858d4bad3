"""Removes what killed programs of a lab leave outside of its folder: pinned BPF maps, and gale-node's undo logs."""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gale.errors import LabError
from gale.lab import netns
from gale.linux.netlink.namespace import cookie
from gale.node.prepare.undo_log import RUN

PINS = Path("/sys/fs/bpf/gale")


def folders(namespaces: Iterable[str], root: Path = PINS) -> list[Path]:
    """Pins of load balancers in these namespaces. The name of such a folder ends with the namespace's number."""
    numbers = set()
    for namespace in namespaces:
        with suppress(FileNotFoundError):
            numbers.add(str(netns.path(namespace).stat().st_ino))
    pinned = root.iterdir() if root.is_dir() else ()
    return sorted(folder for folder in pinned if "-" in folder.name and folder.name.rpartition("-")[2] in numbers)


def undo_log_path(namespace: str) -> Path:
    """The undo log of a gale-node in this namespace. Raises LabError when the namespace is not there."""
    return RUN / f"{netns.inside(namespace, cookie)}.json"


def remove(namespaces: Iterable[str]) -> None:
    namespaces = list(namespaces)
    for folder in folders(namespaces):
        shutil.rmtree(folder, ignore_errors=True)
    for namespace in namespaces:
        with suppress(LabError):
            undo_log_path(namespace).unlink(missing_ok=True)
