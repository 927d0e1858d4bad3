"""Installs the missing packages of the load balancers that gale is compared with, and of the load generators.

They are installed by name with apt, as in scripts/install. Their services are not started, because the benchmarks run
the programs themselves.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from e2e.comparison.programs import STREAM_MODULE
from gale.errors import HostError

PACKAGES = {
    "haproxy": "haproxy",
    "keepalived": "keepalived",
    "nginx": "nginx-light",
    str(STREAM_MODULE): "libnginx-mod-stream",
    "dnsmasq": "dnsmasq-base",
    "cc": "build-essential",
    "nft": "nftables",
    "ethtool": "ethtool",
    "ss": "iproute2",
    "sysctl": "procps",
}
APT = ["apt-get", "--yes", "--quiet", "-o", "Dpkg::Use-Pty=0"]
WITHIN_S = 600
NO_SERVICES = Path("/usr/sbin/policy-rc.d")


def missing() -> list[str]:
    """Return the packages whose programs or modules are not installed."""
    path = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    return [package for program, package in PACKAGES.items() if not shutil.which(program, os.F_OK, path)]


def install() -> None:
    """Install the missing packages. Raises HostError if apt fails."""
    wanted = missing()
    if not wanted:
        return
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8"}
    created_policy = not NO_SERVICES.exists()
    if created_policy:
        NO_SERVICES.write_text("#!/bin/sh\nexit 101\n")
        NO_SERVICES.chmod(0o755)
    try:
        for arguments in (["update"], ["install", "--no-install-recommends", *wanted]):
            done = subprocess.run(
                [*APT, *arguments], env=environment, capture_output=True, text=True, timeout=WITHIN_S, check=False
            )
            if done.returncode:
                raise HostError(
                    f"apt-get {' '.join(arguments)}: {(done.stderr or done.stdout).strip().splitlines()[-1]}"
                )
    finally:
        if created_policy:
            NO_SERVICES.unlink()


def versions() -> dict[str, str]:
    """Return the versions of the load balancers that gale is compared with."""
    commands = {
        "haproxy": ["haproxy", "-v"],
        "keepalived": ["keepalived", "--version"],
        "nginx": ["nginx", "-v"],
    }
    programs = {}
    for name, command in commands.items():
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        number = re.search(r"\d+\.\d+[\w.+~-]*", done.stdout + done.stderr)
        programs[name] = number[0] if number else "unknown"
    return programs
