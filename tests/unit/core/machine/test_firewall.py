"""Tests the reading of firewalls. tests/packet/test_host_checks.py tries single rules through the real nft.

The files in rulesets/ are what Debian 12's `nft list ruleset` and `iptables-restore-translate` printed. ufw and
firewalld wrote their own rules. Those in docker.* were typed after Docker 28, kube-proxy and fail2ban's jail for SSH.
"""

from pathlib import Path

import pytest

from gale.core.config.ports import ranges
from gale.core.machine.firewall import filtered_ports, from_translation

UFW = {"tcp4": ("80-81", "443"), "udp4": ("8000-8100",)}  # It also limits port 22, and admits one network to 5432.
DOCKER = {"tcp4": ("1-21", "23-65535"), "udp4": ("1-65535",), "tcp6": ("1-65535",)}


@pytest.mark.parametrize(
    ("name", "admitted"),
    [
        ("ufw.nft", UFW | {"tcp6": UFW["tcp4"]}),
        ("ufw.legacy", UFW),
        ("firewalld.nft", {"tcp4": ("22", "80"), "tcp6": ("22", "80"), "udp4": ("8000-8100",)}),
        ("docker.nft", DOCKER),
        ("docker.legacy", DOCKER),
    ],
)
def test_the_ports_at_which_real_firewalls_admit_everybody(name: str, admitted: dict[str, tuple[str, ...]]) -> None:
    text = (Path(__file__).with_name("rulesets") / name).read_text()
    filtered = filtered_ports(from_translation(text) if name.endswith("legacy") else text)
    for kind, ports in admitted.items():
        bits = f"{filtered.get(kind, 0):065536b}"[::-1]
        assert ranges(port for port in range(1, 65_536) if bits[port] == "0") == ports, kind
