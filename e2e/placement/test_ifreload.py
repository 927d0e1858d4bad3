"""Tests `ifreload -a` of the real ifupdown2, with which Proxmox applies changes of its network."""

import subprocess
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from e2e.placement.comparison import try_all
from e2e.placement.endpoints import SILENCE_S, use_all
from e2e.placement.site import BRIDGE, Setup, Site, running_site
from tests.support.labs import lab_prefix

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
INTERFACES = """auto lo
iface lo inet loopback
iface private inet manual
auto {bridge}
iface {bridge} inet static
    address {addresses[0]}/24
    address {addresses[1]}/64
    bridge-ports private
    bridge-ports-condone-regex ^guest$
    bridge-stp off
    bridge-fd 0
auto vmbr1
iface vmbr1 inet static
    address 10.77.7{change}.1/24
    bridge-ports none
"""


@pytest.fixture
def ifupdown2(tmp_path: Path) -> Path:
    """Unpack the package, because installing it would replace the machine's own network configuration."""
    unpack = "apt-get download ifupdown2 && dpkg-deb --extract ifupdown2_*.deb package"
    subprocess.run(["sh", "-ec", unpack], cwd=tmp_path, check=True, capture_output=True)
    return tmp_path / "package"


def ifreload(site: Site, machine: str, package: Path, change: int) -> None:
    (package / "etc/network/interfaces").write_text(
        INTERFACES.format(bridge=BRIDGE, addresses=site.own_addresses(machine), change=change)
    )
    state = package.parent / machine
    state.mkdir(exist_ok=True)
    script = f"""mount -t sysfs sysfs /sys; mount --bind {state} /run; mount --bind {state} /var/tmp
        mkdir -p /run/network
        for path in /etc /usr/share; do mount -t overlay -o lowerdir={package}$path:$path overlay $path; done
        mount -t tmpfs tables /etc/iproute2/rt_tables.d
        /usr/bin/python3 {package}/sbin/ifreload -a"""
    site.sh(site.namespace(machine), f"unshare --mount bash -ec '{script}'")


def test_reloads_of_the_network_harm_no_connection(ifupdown2: Path) -> None:
    with running_site(Setup(bridge=True), lab_prefix("gale-ifreload")) as site, ExitStack() as stack:
        for machine in site.machines:
            ifreload(site, machine, ifupdown2, 0)
        site.start_gale()
        holder = site.holder()
        site.await_members(list(site.servers))
        kept = site.open_all(stack)
        for change, machine in product((1, 2), site.machines):
            ifreload(site, machine, ifupdown2, change)
            assert f"10.77.7{change}.1" in site.sh(site.namespace(machine), "ip address show vmbr1")
            use_all(kept)
        assert [case for case, works in try_all(site, holder, SILENCE_S).items() if not works] == []
        assert site.holder() == holder
        assert "was not there" in site.lab.log(holder), (
            "ifreload has removed no floating address, so this proves nothing"
        )
