"""Checks that this process has the Linux capabilities that gale-lb needs."""

from pathlib import Path

from gale.errors import HostError
from gale.linux.bpf.syscall import require_bpf

NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""Name -> bit in linux/capability.h.

CAP_BPF and CAP_PERFMON load programs that read packets. CAP_NET_ADMIN attaches them, follows routes and changes
neighbour settings. CAP_NET_RAW sends the packets of client_resets.py and server_resets.py.
"""

_ALL_USERS = ["0", "0", "4294967295"]  # the uid_map of the machine itself


def require_capabilities(status: Path = Path("/proc/self/status")) -> None:
    """Raises HostError with the names of missing capabilities, or with what else keeps BPF from this process."""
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
