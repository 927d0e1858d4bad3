"""Creates, enters and removes network namespaces."""

import ctypes
import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from pyroute2 import netns

from gale.errors import LabError

NAMESPACES = Path("/run/netns")
CLONE_NEWNET = 0x40000000
T = TypeVar("T")


def path(namespace: str) -> Path:
    return NAMESPACES / namespace


def existing() -> list[str]:
    return sorted(entry.name for entry in NAMESPACES.iterdir()) if NAMESPACES.is_dir() else []


def create(namespace: str) -> None:
    """Create an empty namespace under a name that `ip netns` lists. Raises LabError if it already exists."""
    libc = ctypes.CDLL(None, use_errno=True)

    def unshare() -> None:
        if libc.unshare(CLONE_NEWNET) != 0:
            raise LabError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
        netns.attach(namespace, "thread-self")

    if path(namespace).exists():
        raise LabError(f"the namespace {namespace} already exists")
    _in_thread(unshare)


def remove(namespace: str) -> None:
    """Remove a namespace's name, if it exists. The kernel destroys the namespace once no process is left in it."""
    try:
        netns.remove(namespace)
    except OSError as error:
        if error.errno != errno.ENOENT:
            raise LabError(f"cannot remove the namespace {namespace}: {error.strerror}") from error


def inside(namespace: str, work: Callable[[], T]) -> T:
    """Call `work` inside a namespace, and return its result or raise its exception."""

    def enter_and_work() -> T:
        try:
            descriptor = os.open(path(namespace), os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise LabError(f"the namespace {namespace} does not exist") from None
        try:
            netns.setns(descriptor)
        finally:
            os.close(descriptor)
        return work()

    return _in_thread(enter_and_work)


def _in_thread(work: Callable[[], T]) -> T:
    """Call `work` in a temporary thread. Each thread has its own namespace, so the caller's never changes."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(work).result()
