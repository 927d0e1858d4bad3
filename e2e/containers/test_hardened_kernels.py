"""Runs gale under qemu with the restrictions of Ubuntu and of Red Hat, as Debian 13 builds them."""

import pytest

from e2e.containers import distributions as lab
from e2e.containers.virtual_machine import BOOTS_WITHIN_S, VirtualMachine

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]
SLOWLY = {"pause_s": 2, "timeout_s": 120}
WITH_IPV6 = """\
[public_interface]
net_interface_public = "eth0"

[[floating_address]]
public = ["192.168.1.50", "2001:db8::50"]
source = ["192.168.1.51", "2001:db8::51"]
"""


def guest(name: str, kernel_options: str) -> VirtualMachine:
    options = f"{kernel_options} systemd.mask=user@0.service"  # The user's manager would only cost time.
    return VirtualMachine(name, 2, lab.root_with_wheel(), lab.LAN, options)


def require_kernel(machine: VirtualMachine, lockdown: str, jit_harden: int) -> None:
    assert f"[{lockdown}]" in machine.run("cat /sys/kernel/security/lockdown")
    assert machine.run("cd /proc/sys/net/core; cat bpf_jit_enable bpf_jit_harden") == f"1\n{jit_harden}\n"


def restart_check_and_detach(machine: VirtualMachine) -> None:
    with lab.steady_clients(**SLOWLY):
        assert machine.run("systemctl show --property=NRestarts --value gale-lb") == "0\n"
        machine.run("systemctl restart gale-lb")
        lab.await_health(machine, BOOTS_WITHIN_S)
        printed = machine.run(lab.CHECK)
    assert "accepts gale's BPF programs" in printed
    assert "will not work" not in printed
    assert "Traceback" not in machine.run("journalctl --unit=gale-lb")
    machine.run("systemctl stop gale-lb && /opt/gale/bin/gale-lb --detach")
    assert lab.unanswered()


def test_like_red_hat() -> None:
    machine = guest("red-hat", "security=selinux lockdown=integrity ipv6.disable=1 sysctl.net.core.bpf_jit_harden=1")
    with lab.site(machine):
        machine.write("/etc/selinux/config", "SELINUX=enforcing\nSELINUXTYPE=default\n")
        machine.write("/srv/ipv6.toml", WITH_IPV6)
        machine.boot()
        require_kernel(machine, "integrity", 1)
        assert machine.run("test ! -e /proc/sys/net/ipv6 && getenforce") == "Enforcing\n"
        lab.create_cluster(machine)
        assert ":initrc_t:" in machine.run("ps -o label -u gale")
        restart_check_and_detach(machine)
        printed = machine.run(f"setpriv --reuid=gale {lab.CHECK} --config /srv/ipv6.toml")
        assert "will not work: floating address 2001:db8::50: IPv6 is off in this kernel: remove ipv6.dis" in printed


def test_like_ubuntu() -> None:
    """This guest also has the strictest settings of lockdown and of the JIT, which Ubuntu does not use by default."""
    machine = guest("ubuntu", "security=apparmor lockdown=confidentiality sysctl.net.core.bpf_jit_harden=2")
    with lab.site(machine):
        machine.write("/etc/netplan/50-lab.yaml", lab.netplan_file(machine))
        for profile in (machine.root / "etc/apparmor.d").iterdir():
            if profile.is_file() and "flags=(unconfined)" in profile.read_text():
                profile.unlink()  # A hundred profiles of desktop programs restrict nothing, and take long to compile.
        for masked in ("service", "socket"):
            (machine.root / f"etc/systemd/system/systemd-networkd.{masked}").unlink()
        machine.boot()
        require_kernel(machine, "confidentiality", 2)
        assert "(enforce)" in machine.run("cat /sys/kernel/security/apparmor/profiles")
        lab.create_cluster(machine)
        with lab.steady_clients(**SLOWLY):
            machine.run("netplan apply && /usr/lib/systemd/systemd-networkd-wait-online --interface=eth0")
        restart_check_and_detach(machine)
