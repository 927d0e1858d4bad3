"""Runs a real HAProxy, as a peer to compare gale with or as a server behind it."""

import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from gale_lab import processes
from gale_lab.cluster import Lab

NEEDS_HAPROXY = pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy: apt-get install haproxy")


def command(file: Path, *options: str) -> list[str]:
    """Return the command line that runs HAProxy in the foreground with this configuration file."""
    return ["haproxy", "-db", *options, "-f", str(file)]


def start(lab: Lab, name: str, config: str, *options: str, launcher: Sequence[str] = ()) -> processes.Process:
    """Start HAProxy on a machine of a lab, through a `launcher` such as taskset. It ends with the lab at the latest."""
    file = config_file(lab, name)
    file.write_text(config)
    namespace = lab.topology.instance(name).namespace
    return processes.spawn(namespace, [*launcher, *command(file, *options)], lab.store.log(f"{name}-haproxy"))


def config_file(lab: Lab, name: str) -> Path:
    return lab.store.config(f"{name}-haproxy").with_suffix(".cfg")


def admin(path: Path, line: str) -> str:
    """Send a command to the runtime API at this socket, and return the answer."""
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile() as reader:
        sock.connect(str(path))
        sock.sendall(f"{line}\n".encode())
        return reader.read().strip()


@contextmanager
def running(folder: Path, config: str, *options: str, **popen: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run HAProxy outside a lab for the duration of the block. `popen` can pass sockets or pipes to it."""
    file = folder / "haproxy.cfg"
    file.write_text(config)
    with subprocess.Popen(command(file, *options), cwd=folder, **popen) as process:
        try:
            yield process
        finally:
            process.kill()
