"""Stores the certificates that the other load balancers have introduced themselves with (gale/net/known_peers.py)."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from gale.errors import HostError
from gale.runtime.files import make_directory, read_bounded, write_durably

FILE = "peers.json"
FORMAT = 1
OWN_KEY = "machine.pem"  # This file has the self-signed certificate of this load balancer, and its key.


class _Record(msgspec.Struct, frozen=True):
    """A _Record is the content of the file, which later releases must be able to read."""

    format: int
    peers: Mapping[str, str]  # by IP address


def awaits_upgrade(directory: Path) -> bool:
    """Return whether a state directory was last used by a release that did not authenticate its peers."""
    return os.path.exists(directory / "meta") and not os.path.exists(directory / FILE)


def open_peers(directory: Path, listed: Iterable[str]) -> dict[str, str]:
    """Return the certificates of each peer in PEM form. Call it before the Raft log is opened. Raises HostError.

    The first start after an upgrade gives each `listed` peer an empty text, because it may still run the old release.
    """
    path = directory / FILE
    try:
        if not os.path.exists(path):
            save_peers(directory, dict.fromkeys(listed if awaits_upgrade(directory) else (), ""))
        record = msgspec.json.decode(read_bounded(path), type=_Record)
    except OSError as error:
        raise HostError(f"{path}: cannot be read: {error.strerror}") from error
    except msgspec.DecodeError as error:
        raise HostError(f"{path}: is damaged: delete it, and the other load balancers are learned again") from error
    if record.format != FORMAT:
        raise HostError(f"{path}: has version {record.format}, but this gale-lb reads {FORMAT}: upgrade gale")
    return dict(record.peers)


def save_peers(directory: Path, peers: Mapping[str, str]) -> None:
    """Replace the file. Raises HostError."""
    try:
        make_directory(directory)
        write_durably(directory / FILE, msgspec.json.encode(_Record(FORMAT, peers)) + b"\n")
    except OSError as error:
        raise HostError(f"{directory}: cannot hold the log: {error.strerror}") from error
