"""Records which network namespaces a lab has created.

gale-lab removes only these namespaces, and kills only the processes in them.
"""

import json
from collections.abc import Iterable
from pathlib import Path

from gale.errors import LabError
from gale.linux.netlink.namespace import cookie
from gale_lab import netns

_NOT_CREATED_YET = 0


class OwnedNamespaces:
    """OwnedNamespaces is a JSON file that maps each namespace of a lab to its cookie.

    A cookie is a number that the kernel never gives to another namespace.
    """

    def __init__(self, file: Path) -> None:
        self._file = file

    @property
    def has_record(self) -> bool:
        """Return whether the file exists. Labs that an older version of gale built do not have it."""
        return self._file.exists()

    def initialize(self) -> None:
        """Write the file for a lab that has no namespaces yet."""
        self._file.write_text("{}")

    def make(self, namespace: str) -> None:
        """Create a namespace and record it. Raises LabError if it already exists."""
        check_names_are_free([namespace])
        self._record_cookie(
            namespace, _NOT_CREATED_YET
        )  # Record it first, so that it is cleaned up even if gale-lab is killed now.
        netns.create(namespace)
        # With the cookie, another program's namespace of the same name is not mistaken for the lab's.
        self._record_cookie(namespace, netns.inside(namespace, cookie))

    def existing(self) -> list[str]:
        """Return the recorded namespaces that still exist."""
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
    """Return whether a namespace is the recorded one.

    The name alone decides if no cookie was recorded, or if the namespace can no longer be entered.
    """
    try:
        return number in (_NOT_CREATED_YET, netns.inside(namespace, cookie))
    except (LabError, OSError):
        return True


def check_names_are_free(namespaces: Iterable[str]) -> None:
    """Raise LabError if one of these namespaces already exists."""
    for namespace in namespaces:
        if netns.path(namespace).exists():
            raise LabError(
                f"there is a network namespace {namespace} that this lab has not made: choose another --prefix, or"
                f" remove it (ip netns del {namespace})"
            )
