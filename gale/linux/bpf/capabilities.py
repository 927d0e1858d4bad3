"""Checks that this process has the Linux capabilities that gale-lb needs."""

from pathlib import Path

from gale.errors import HostError

NEEDED = {"CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_PERFMON": 38, "CAP_BPF": 39}
"""Name -> bit in linux/capability.h.

CAP_BPF and CAP_PERFMON load programs that read packets. CAP_NET_ADMIN attaches them, follows routes and changes
neighbour settings. CAP_NET_RAW sends the packets of connection_reset.py.
"""


def require_rights(status: Path = Path("/proc/self/status")) -> None:
    """Raises HostError with the names of missing capabilities."""
    (effective,) = (line.split()[1] for line in status.read_text().splitlines() if line.startswith("CapEff:"))
    missing = [name for name, bit in NEEDED.items() if not int(effective, 16) >> bit & 1]
    if missing:
        raise HostError(
            f"gale-lb loads programs into the kernel and needs root, or {', '.join(NEEDED)}: {', '.join(missing)}"
            " is missing; run it with sudo, or by its unit: systemctl start gale-lb"
        )
