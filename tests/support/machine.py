"""Detects what this machine does not allow, as is common in containers.

Each function tries an operation, and returns the reason for its failure, or "" if it works.
"""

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
    """Try what a lab does with network namespaces: create them, mount them, link them, and change their settings."""
    script = "mount --bind /proc/self/ns/net /dev/null; ip link add type veth; echo 1 >/proc/sys/net/ipv4/ip_forward"
    tried = subprocess.run(
        ["unshare", "--net", "--mount", "sh", "-ec", script], capture_output=True, text=True, check=False
    )
    return f"needs network namespaces ({' '.join(tried.stderr.split())})" if tried.returncode else ""
