"""Removes what a lab's killed programs leave outside its directory: pinned BPF maps and gale-node's undo logs."""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gale.errors import LabError
from gale.linux.netlink.namespace import cookie
from gale.node.prepare.undo_log import RUN
from gale_lab import netns

PINS = Path("/sys/fs/bpf/gale")


def folders(namespaces: Iterable[str], root: Path = PINS) -> list[Path]:
    """Return the pin directories of the load balancers in these namespaces.

    The name of such a directory ends with the inode number of the namespace.
    """
    numbers = set()
    for namespace in namespaces:
        with suppress(FileNotFoundError):
            numbers.add(str(netns.path(namespace).stat().st_ino))
    pinned = root.iterdir() if root.is_dir() else ()
    return sorted(folder for folder in pinned if "-" in folder.name and folder.name.rpartition("-")[2] in numbers)


def undo_log_path(namespace: str) -> Path:
    """Return the undo log of the gale-node in a namespace. Raises LabError if the namespace does not exist."""
    return RUN / f"{netns.inside(namespace, cookie)}.json"


def remove(namespaces: Iterable[str]) -> None:
    """Remove the pinned maps and undo logs of these namespaces, which must still exist."""
    namespaces = list(namespaces)
    for folder in folders(namespaces):
        shutil.rmtree(folder, ignore_errors=True)
    for namespace in namespaces:
        with suppress(LabError):
            undo_log_path(namespace).unlink(missing_ok=True)
