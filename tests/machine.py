"""What this machine does not allow, as in most containers. Each function tries it, and returns the reason or ""."""

import subprocess
from functools import cache

from gale.errors import HostError
from gale.linux.bpf.syscall import require_bpf


@cache
def no_bpf() -> str:
    try:
        require_bpf()
    except HostError as error:
        return f"needs BPF ({error})"
    return ""


@cache
def no_namespaces() -> str:
    """A lab also mounts its namespaces, connects them, and changes their settings."""
    script = "mount --bind /proc/self/ns/net /dev/null; ip link add type veth; echo 1 >/proc/sys/net/ipv4/ip_forward"
    tried = subprocess.run(
        ["unshare", "--net", "--mount", "sh", "-ec", script], capture_output=True, text=True, check=False
    )
    return f"needs network namespaces ({' '.join(tried.stderr.split())})" if tried.returncode else ""
