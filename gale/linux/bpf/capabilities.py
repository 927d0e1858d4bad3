"""Checks that this process has the Linux capabilities that gale-lb needs."""

import os
from collections.abc import Sequence
from pathlib import Path

from gale.core.machine.container_options import CAPABILITIES, PARTS_OF_SYS_ADMIN, ContainerFacts, refusal
from gale.errors import HostError
from gale.installed.installation import installation
from gale.linux import container
from gale.linux.bpf.syscall import IN_USER_NAMESPACE, has_user_namespace, require_bpf

NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""gale-lb needs these capabilities. The numbers are their bits in linux/capability.h.

CAP_BPF and CAP_PERFMON let it load programs that read packets. CAP_NET_ADMIN lets it attach them, follow routes and
change neighbour settings. CAP_NET_RAW lets it send the packets of client_resets.py and server_resets.py.
"""

_BITS = {**NEEDED, "CAP_NET_BIND_SERVICE": 10, "CAP_SYS_ADMIN": 21}


def require_capabilities(status: Path = Path("/proc/self/status"), folders: Sequence[Path] = ()) -> None:
    """Raise HostError that names the missing capabilities, or whatever else keeps this process from using BPF.

    In gale's image, it names the container's missing options. Those include a volume for each of the `folders`.
    """
    if installation().is_image:
        if line := refusal(_container_facts(status, folders)):
            raise HostError(line)
        return
    if has_user_namespace(status.parent):  # Neither root nor a capability would help there.
        raise HostError(IN_USER_NAMESPACE)
    if missing := [name for name in NEEDED if not _has(name, status)]:
        by_unit = f", or by its unit: {installation().start}" if installation().has_unit else ""
        raise HostError(
            f"gale-lb loads programs into the kernel and needs root, or {', '.join(NEEDED)}: {', '.join(missing)}"
            f" is missing; run it with sudo{by_unit}"
        )
    if _is_bpf_refused():
        raise HostError(
            "the system call bpf is refused in spite of CAP_BPF: allow it in the seccomp, AppArmor or SELinux profile"
            " of this container or unit"
        )


def _container_facts(status: Path, folders: Sequence[Path]) -> ContainerFacts:
    missing = [name for name in CAPABILITIES if not _has(f"CAP_{name}", status)]
    if _has("CAP_SYS_ADMIN", status):
        missing = [name for name in missing if name not in PARTS_OF_SYS_ADMIN]
    return ContainerFacts(
        is_pod=installation().is_pod,
        is_root=os.geteuid() == 0,
        has_user_namespace=has_user_namespace(status.parent),
        missing_capabilities=missing,
        is_bpf_refused="BPF" not in missing and _is_bpf_refused(),
        has_host_network=container.has_host_network(),
        folders=container.examine_folders(folders),
    )


def _has(capability: str, status: Path) -> bool:
    (effective,) = (line.split()[1] for line in status.read_text().splitlines() if line.startswith("CapEff:"))
    return bool(int(effective, 16) >> _BITS[capability] & 1)


def _is_bpf_refused() -> bool:
    """Return whether this process may not call bpf. Raises HostError if the kernel has no BPF."""
    try:
        require_bpf()
    except HostError as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
        return True
    return False
