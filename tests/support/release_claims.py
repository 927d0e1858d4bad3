"""Lists what the manual calls tested, with the steps that test it, and writes docs/reference/tested.md from that.

Every step supports a claim, and every claim has a step. So delete or add them together.
"""

from collections.abc import Collection, Mapping
from pathlib import Path

PAGE = Path("docs/reference/tested.md")

CLAIMS = {
    "Forwarding": {
        "Every mode, IP version and feature of the packet path, also against a second implementation": (
            "packet labs-dataplane labs-connections faults-modes"
        ),
        "Connection limits, and what the status says about failed connections": "labs-limits labs-outcomes",
        "Sustained load through a move and a power cut": "gate-sustained",
        "The same behaviour as HAProxy, nginx and keepalived, and a day at a small site beside them": (
            "gate-parity parity gate-day"
        ),
        "Health checks of real databases, mail servers and busy web servers": "labs-checks labs-busy servers",
    },
    "Failures": {
        "Raft, leases and health decisions in a simulation, which must also notice planted faults": (
            "gate-simulation gate-mutants sim"
        ),
        "Failovers with open connections": "gate-chaos chaos faults-floating faults-patience faults-takeover",
        "Lost leaders, partitions, bad disks and clocks, and hostile input": (
            "faults-leaders faults-partitions faults-disks faults-nemesis faults-membership faults-hostile"
        ),
        "A pair whose survivor serves PostgreSQL with Patroni, Redis and FTP": "pair",
        "Backups, and the procedures for recovery": "labs-recovery containers-recovery",
    },
    "Operating": {
        "Upgrades under traffic from every release, and their stored data": "gate-upgrades upgrade",
        "The commands, the configuration files and the importers": "unit labs-operating",
        "The examples of the README, and the guides for getting started, operating and security": (
            "docs containers-guide containers-operating"
        ),
        "Switching from HAProxy with keepalived while it serves": "labs-switching containers-migrating",
        "The metrics and alerts with Prometheus, and the status page with Chromium": "monitoring",
        "The Ansible playbooks, on containers": "containers-fleet",
        "The benchmarks' own measurements": "bench",
    },
    "Installing": {
        "The package on Debian 12 and 13, with its systemd units": "gate-package containers-package containers-units",
        "A clone on Debian 12, 13 and testing": "containers-clone",
        "The wheel on Debian, with pip and pipx, and with Python 3.12 and no apt-get": (
            "installation containers-pipx containers-without-apt"
        ),
        "The image with Docker 20.10 and 26.1, and Podman 4.3 and 5.4, in mode `l4`, on a debootstrap base": "image",
        "The demo in a container without privileges": "demo-container",
    },
    "Kernels and processors": {
        "Linux 6.1 and 6.12 accept every BPF program": "gate-verifier kernel-verifier",
        "Linux 6.1 forwards in every mode, and the check refuses Linux 5.10": "kernel-packets kernel-lab kernel-check",
        "The compiler of Debian 13": "kernel-bcc",
        "Kernels with the restrictions of Ubuntu and Red Hat": "containers-hardened",
        "User-Mode Linux 6.12 without BTF": "kernel-no-btf",
        "One emulated aarch64 processor, with pages of 4 and 16 KiB": "kernel-arm64",
    },
    "Networks": {
        "qemu's emulated [cards](../NETWORKS.md#drivers), bonds in every mode, VLANs, bridges and macvlans": (
            "kernel-cards kernel-vlans"
        ),
        "Floating addresses on Linux bridges, ECMP and `ip rule`": "labs-addresses labs-local",
        "BGP with BIRD and FRR": "gate-day-bird day-frr",
        "WireGuard, with the kernel's module and with wireguard-go": "kernel-mesh faults-wireguard",
        "firewalld, and netplan with systemd-networkd": "containers-network-tools",
    },
    "Containers and Kubernetes": {
        "Servers and clients on a load balancer: local programs, Docker 20.10 and 28, Podman 4.3, and bridges": (
            "placement"
        ),
        "Services of Kubernetes 1.34, with kube-proxy in nftables mode and a bridge as the network": "kubernetes",
        "The static pod with kubeadm 1.34 and containerd 1.7, also as a replacement for keepalived with HAProxy": "pod",
    },
}
"""These are the claims of each area, with the names of their steps or groups of steps."""

_INTRODUCTION = """# What is tested

<!-- generated: scripts/release-check writes this page from tests/release-check.json -->

Each row names the newest version of gale on which all of its tests have passed. `tests/release-check.json` in the
repository has the commit of each run. Unless a row says otherwise, the tests ran in network namespaces or containers on
x86-64, with Debian 12 and Linux {kernels}. [Installing](../INSTALLING.md#what-is-tested) lists what is untested.
"""


def selected(names: str, steps: Collection[str]) -> list[str]:
    """Return the steps that these names of steps and groups stand for."""
    return [step for step in steps if any(f"{step}-".startswith(f"{name}-") for name in names.split())]


def version_key(version: str) -> list[int]:
    return [int(part) for part in version.split(".") if part]


def page(passed_on: Mapping[str, str], kernels: Collection[str]) -> str:
    """Return the page. `passed_on` has every step, with the version on which it last passed or an empty string."""
    parts = [_INTRODUCTION.format(kernels=" or ".join(sorted(kernels, key=version_key)))]
    for area, claims in CLAIMS.items():
        parts.append(f"\n## {area}\n\n| what | last passed on |\n|---|---|\n")
        for claim, names in claims.items():
            oldest = min((passed_on[step] for step in selected(names, passed_on)), key=version_key, default="")
            parts.append(f"| {claim} | {oldest or 'no recorded run'} |\n")
    return "".join(parts)
