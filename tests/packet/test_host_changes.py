"""Check that `gale-lb --detach` leaves the machine as it was found, also across releases."""

import socket
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.floating.public_routes import PublicRoutes
from gale.dataplane.host.records import PinnedUndoLog
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.linux.host.interfaces import ClsactQdisc
from gale.linux.host.reconcile import HostState, reconcile
from gale.linux.host.sysctls import Sysctl, read_sysctl
from gale.linux.netlink import attach
from gale.linux.netlink.tc_hook import TcHook
from tests.packet.live import SETTINGS4, started
from tests.packet.network import PRIVATE, PUBLIC, Network, run
from tests.packet.restarts import start_from
from tests.support import released
from tests.support.foreign_programs import hide_tcx

pytestmark = [pytest.mark.timeout(400), pytest.mark.thorough("each test builds a network")]

SYSCTLS = Path("/proc/sys/net/ipv4")
EVERYTHING = replace(
    SETTINGS4,
    listeners=(*SETTINGS4.listeners, Listener("turn", PUBLIC, 40_000, "udp", 40_000)),
    floating=(FloatingAddress(("192.0.2.200", "2001:db8:f::200"), ("10.0.0.200", "fd00::200")),),
)
"""These settings need every kind of change that a veth allows."""

DETACH_AS_RELEASED = "from gale.dataplane.programs.takeover import remove; remove('public', 'private')"


def host_configuration() -> dict[str, str]:
    """Return everything that gale-lb may change in this network namespace."""
    sysctls = [*SYSCTLS.glob("conf/*/*"), SYSCTLS / "ip_local_reserved_ports"]
    addresses = run("ip", "-oneline", "address", "show", "dev", "lo")
    return {
        **{str(path): path.read_text() for path in sysctls},
        "links": run("ip", "-oneline", "link"),
        "loopback addresses": addresses,
        "routes": run("ip", "-4", "route", "show", "table", "all"),
        "qdiscs": run("tc", "qdisc"),
        "filters": "".join(run("tc", "filter", "show", "dev", name, "ingress") for name in ("lo", "public", "private")),
        "tcx": str([TcHook(index).filters() for index, _ in socket.if_nameindex()]),
        "pinned": str(Pins("public").folder.exists()),
    }


def test_the_host_is_unchanged_after_detach(net: Network) -> None:
    before = host_configuration()
    started(net, EVERYTHING).close()
    during = host_configuration()
    changed = {Path(name).name for name in before if before[name] != during[name]}
    assert changed >= {"arp_ignore", "arp_announce", "accept_local", "ip_local_reserved_ports"}
    assert changed >= {"links", "loopback addresses", "routes", "qdiscs", "filters", "pinned"}
    assert "192.0.2.200/32 scope host" in during["loopback addresses"]
    assert "2001:db8:f::200/128 scope global nodad deprecated" in during["loopback addresses"]
    assert all(source in during["loopback addresses"] for source in EVERYTHING.floating[0].source)
    assert [read_sysctl(f"net/ipv4/conf/all/{name}") for name in ("arp_ignore", "arp_announce")] == [1, 2]

    started(net, SETTINGS4).close()
    assert host_configuration()["loopback addresses"] == before["loopback addresses"]
    assert (SYSCTLS / "ip_local_reserved_ports").read_text() == "\n"

    started(net, EVERYTHING).close()
    detach("public", "private")
    assert host_configuration() == before


def test_detach_removes_the_floating_addresses_before_the_program(net: Network, monkeypatch) -> None:
    """Otherwise a local program on a service's port would answer that service's clients for a moment."""
    before, seen, remove_filters = host_configuration()["loopback addresses"], [], attach.remove_filters

    def watching(*arguments, **options):
        seen.append(host_configuration()["loopback addresses"])
        return remove_filters(*arguments, **options)

    started(net, EVERYTHING).close()
    monkeypatch.setattr(attach, "remove_filters", watching)
    detach("public", "private")
    assert set(seen) == {before}


@pytest.mark.parametrize("settings", [SETTINGS4, EVERYTHING], ids=["plain", "floating"])
def test_detach_keeps_what_the_operator_has_changed_since(net: Network, settings: DataplaneSettings) -> None:
    dataplane = started(net, settings)
    (SYSCTLS / "conf/all/arp_ignore").write_text("2")
    local_route = ("local", PRIVATE, "dev", "private", "table", "local", "proto", "kernel", "src", PRIVATE)
    run("ip", "route", "change", *local_route, "mtu", "1300")
    assert dataplane.verify() == ()
    dataplane.close()
    values = {"all/arp_announce": 1, "lo/accept_local": 2}
    for name, value in values.items():
        (SYSCTLS / "conf" / name).write_text(str(value))
    detach("public", "private")
    assert read_sysctl("net/ipv4/conf/all/arp_ignore") == 2
    assert {name: read_sysctl(f"net/ipv4/conf/{name}") for name in values} == values
    assert "mtu 1300" in run("ip", "route", "show", "table", "local", PRIVATE)


@pytest.mark.parametrize("routed", ["198.51.100.77", "2001:db8:9::77"])
def test_no_routed_address_outlasts_the_programs(net: Network, routed: str) -> None:
    """A killed gale-lb leaves its routed addresses behind. Without the programs, the kernel would reset clients."""
    started(net, EVERYTHING).close()
    with closing(PublicRoutes([routed])) as routes:
        routes.announce([routed], ())
    assert routed in host_configuration()["loopback addresses"]
    detach("public", "private")
    assert routed not in host_configuration()["loopback addresses"]


def test_a_new_sysctl_needs_nothing_but_its_declaration(net: Network) -> None:
    name = "net/ipv4/conf/private/log_martians"
    before = host_configuration()
    reconcile([Sysctl(name, 1)], HostState(PinnedUndoLog(Pins("public"), "public")))
    assert read_sysctl(name) == 1
    detach("public", "private")
    assert host_configuration() == before


def test_the_qdisc_of_a_previous_private_interface_is_not_forgotten(net: Network) -> None:
    """Both qdiscs compete for the one record that released versions read."""
    before = host_configuration()
    qdiscs = [ClsactQdisc(interface, added_for="gale_private") for interface in ("lo", "private")]
    reconcile(qdiscs, HostState(PinnedUndoLog(Pins("public"), "public")))
    assert Pins("public").read_record("clsact") == "private"
    detach("public", "private")
    assert host_configuration() == before


@pytest.mark.release("it compiles the released builds")
@pytest.mark.parametrize("version", released.COMMITS)
def test_what_a_release_has_changed_is_undone(net: Network, tmp_path: Path, version: str) -> None:
    released.unpack(tmp_path, version)
    before = host_configuration()
    start_from(tmp_path, net)
    assert host_configuration() != before
    detach("public", "private")
    assert host_configuration() == before


def test_the_last_release_can_undo_these_changes(net: Network, tmp_path: Path) -> None:
    """It reads all records. It does not know TCX, so with that, only the newer version can detach."""
    released.unpack(tmp_path, "0.4.0")
    before = host_configuration()
    with pytest.MonkeyPatch.context() as patch:
        hide_tcx(patch)
        started(net, EVERYTHING).close()
    environment = {"PYTHONPATH": str(tmp_path)}
    subprocess.run([sys.executable, "-c", DETACH_AS_RELEASED], cwd=tmp_path, env=environment, check=True)
    assert host_configuration() == before
