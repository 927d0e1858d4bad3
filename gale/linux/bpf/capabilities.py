"""Checks that this process has the Linux capabilities that gale-lb needs."""

from pathlib import Path

from gale.errors import HostError
from gale.linux.bpf.syscall import require_bpf

NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""gale-lb needs these capabilities. The numbers are their bits in linux/capability.h.

CAP_BPF and CAP_PERFMON let it load programs that read packets. CAP_NET_ADMIN lets it attach them, follow routes and
change neighbour settings. CAP_NET_RAW lets it send the packets of client_resets.py and server_resets.py.
"""

_ALL_USERS = ["0", "0", "4294967295"]  # This is the uid_map outside any user namespace.


def require_capabilities(status: Path = Path("/proc/self/status")) -> None:
    """Raise HostError that names the missing capabilities, or whatever else keeps this process from using BPF."""
    (effective,) = (line.split()[1] for line in status.read_text().splitlines() if line.startswith("CapEff:"))
    missing = [name for name, bit in NEEDED.items() if not int(effective, 16) >> bit & 1]
    if missing:
        raise HostError(
            f"gale-lb loads programs into the kernel and needs root, or {', '.join(NEEDED)}: {', '.join(missing)}"
            " is missing; run it with sudo, or by its unit: systemctl start gale-lb"
        )
    users = status.with_name("uid_map")
    if users.exists() and users.read_text().split() != _ALL_USERS:
        raise HostError(
            "this is an unprivileged container (a user namespace), where CAP_BPF and CAP_PERFMON do not count and the"
            " kernel loads no programs: run gale-lb on the host, in a virtual machine or in a privileged container"
        )
    try:
        require_bpf()
    except HostError as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
        raise HostError(
            "the system call bpf is refused in spite of CAP_BPF: allow it in the seccomp, AppArmor or SELinux profile"
            " of this container or unit"
        ) from error
