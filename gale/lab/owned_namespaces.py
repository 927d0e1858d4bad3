"""The network namespaces that a lab has made. gale-lab removes only these, and ends only what runs in them."""

import json
from collections.abc import Iterable
from pathlib import Path

from gale.errors import LabError
from gale.lab import netns
from gale.linux.netlink.namespace import cookie

_NOT_CREATED_YET = 0


class OwnedNamespaces:
    """`file`: namespace -> its cookie, a number that the kernel gives only once."""

    def __init__(self, file: Path) -> None:
        self._file = file

    @property
    def has_record(self) -> bool:
        """False for a lab that an earlier version built."""
        return self._file.exists()

    def initialize(self) -> None:
        """None are made yet."""
        self._file.write_text("{}")

    def make(self, namespace: str) -> None:
        """Raises LabError for one that is there already."""
        check_names_are_free([namespace])
        self._record_cookie(
            namespace, _NOT_CREATED_YET
        )  # first, so that a lab that is killed now leaves nothing behind
        netns.create(namespace)
        # From now on, somebody else's namespace of the same name is not taken for the lab's.
        self._record_cookie(namespace, netns.inside(namespace, cookie))

    def existing(self) -> list[str]:
        """Those that still exist."""
        return [
            name for name, number in self._read().items() if netns.path(name).exists() and _has_cookie(name, number)
        ]

    def _read(self) -> dict[str, int]:
        try:
            return {str(name): int(number) for name, number in json.loads(self._file.read_text()).items()}
        except (FileNotFoundError, ValueError):
            return {}

    def _record_cookie(self, namespace: str, number: int) -> None:
        new = self._file.with_suffix(".new")
        new.write_text(json.dumps(self._read() | {namespace: number}))
        new.replace(self._file)


def _has_cookie(namespace: str, number: int) -> bool:
    """One that was never entered, or cannot be any more, goes by its name."""
    try:
        return number in (_NOT_CREATED_YET, netns.inside(namespace, cookie))
    except (LabError, OSError):
        return True


def check_names_are_free(namespaces: Iterable[str]) -> None:
    """Raise LabError when one of them is there."""
    for namespace in namespaces:
        if netns.path(namespace).exists():
            raise LabError(
                f"there is a network namespace {namespace} that this lab has not made: choose another --prefix, or"
                f" remove it (ip netns del {namespace})"
            )
