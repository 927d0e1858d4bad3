"""Keeps the permission to start a new cluster, which `gale-ctl cluster init` gives to one load balancer, once.

The lb.toml of that load balancer lists only itself, also after others have joined. If the file alone allowed it to
start a log, it would start a second cluster after losing its disk, and would claim the floating addresses of the first.
"""

from contextlib import suppress
from pathlib import Path

FOUNDER = "founder"
"""This file in the state directory is the permission. Only its existence matters."""
START_BACKUP = "start.backup"
"""A new cluster restores this file in the state directory before it forwards (first_restore.py)."""


def may_found(directory: Path) -> bool:
    return (directory / FOUNDER).exists()


def end_founding(directory: Path) -> None:
    """Withdraw the permission, because the cluster exists. After a failure, the next start tries again."""
    with suppress(OSError):
        (directory / FOUNDER).unlink()
