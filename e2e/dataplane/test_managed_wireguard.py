"""Tests the WireGuard network that gale manages. Nodes behind a NAT are invited, change keys, and are expelled."""

import re
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle

import pytest

from e2e.faults.results import Results
from gale.core.wireguard.peers import PREFIX6, address6
from gale.net.wireguard_keys import public_key
from tests.support.commands import needs
from tests.support.waiting import until_equal, until_found
from tests.support.wireguard_lab import WireguardLab
from tests.support.wiretap import wiretap

MAX_PAUSE_S = 0.5
TRANSFER, LARGE, LONG = 1_000_000, 20_000_000, 60_000_000
TUNNEL_PREFIXES = bytes((10, 99)), PREFIX6.packed[:12]
"""Addresses inside the tunnels start with these bytes."""
LBS, NODES = ("lb-0", "lb-1", "lb-2"), {"node-0", "node-1"}

pytestmark = [pytest.mark.release, needs("wireguard-go", "nft")]


def invited_key(cluster: WireguardLab, node: str) -> str:
    """Return the public key that belongs to a node's invitation."""
    match = re.search(r'^key = "(.*)"$', cluster.config(node), re.MULTILINE)
    assert match
    return public_key(match[1])


def restart_nodes(cluster: WireguardLab) -> None:
    """Restart the nodes, and wait in between until they have been marked as failed.

    Otherwise the phase "routing" could be left over from before, and a slow start would fail them during the next
    transfer.
    """
    for node in NODES:
        cluster.kill(node)
    until_found(lambda: all(cluster.missing(node, at=["lb-1"]) for node in NODES), "a killed node routes", 10)
    for node in NODES:
        cluster.start(node)
    cluster.wait_routing()


@pytest.mark.parametrize("version", [4, 6])
def test_invited_nodes_behind_a_nat_serve_clients_of_all_load_balancers(cluster: WireguardLab, version: int) -> None:
    for lb in LBS:
        assert cluster.answered_by(lb, version=version) == NODES


def test_no_packet_leaves_unencrypted(cluster: WireguardLab) -> None:
    """This must hold even while the tunnel is briefly missing and the machine has a default route."""
    for family, gateway in (("-4", "10.77.2.254"), ("-6", "fd77:2::254")):
        cluster.run("lb-0", ["ip", family, "route", "replace", "default", "via", gateway]).check_returncode()
    with wiretap(cluster.topology, {*LBS, *NODES}, TUNNEL_PREFIXES) as tap:
        for version in (4, 6):
            assert cluster.transfers("lb-0", LARGE, version) == (LARGE, LARGE)
        with cluster.download("lb-0", version=6) as download:
            download.wait_for_progress()
            cluster.run("lb-0", ["ip", "link", "del", "gale0"]).check_returncode()
            download.wait_for_progress()
        assert tap.seen > 100
        assert not tap.clear
        for address in ("10.99.9.9", address6("10.99.9.9")):  # These addresses are outside the network.
            command = ["bash", "-c", f"echo > /dev/udp/{address}/9"]
            tap.assert_detects_leaks(lambda command=command: not cluster.run("lb-0", command).returncode)
    for family in ("-4", "-6"):
        cluster.run("lb-0", ["ip", family, "route", "del", "default"]).check_returncode()


def test_an_invitation_is_worthless_once_the_node_has_joined(cluster: WireguardLab) -> None:
    for lb in LBS:
        until_equal(lambda lb=lb: len(cluster.peers(lb)), 4, within_s=10)
        assert not {invited_key(cluster, node) for node in NODES} & cluster.peers(lb).keys()


def test_tunnels_are_shown_on_load_balancers_and_on_nodes(cluster: WireguardLab) -> None:
    parts = cluster.ctl("lb-1").json("wireguard status")
    own = cluster.ctl("node-0", process=True).json("wireguard status --config", cluster.directory / "node-0.toml")
    balancers = {f"10.99.0.{number}" for number in (1, 2, 3)}
    shown = {part["address"]: {peer["name"] for peer in part["peers"]} for part in [*parts, *own]}
    assert shown == {f"{ip}:9090": balancers - {ip} | NODES for ip in balancers} | {"node-0": balancers}
    assert all(peer["received_bytes"] and peer["sent_bytes"] for part in parts for peer in part["peers"])


def test_keys_change_during_transfers_in_both_directions(cluster: WireguardLab, results: Results) -> None:
    changes = 0
    with cluster.download("lb-0", size=LONG) as download, ThreadPoolExecutor(1) as thread:
        upload = thread.submit(cluster.upload, "lb-0", LONG)
        download.wait_for_progress()
        for node in cycle(sorted(NODES)):  # Each transfer may be on either node.
            assert "has the new key" in cluster.ctl("lb-1")("node rekey", node)
            if upload.done() or download.progress()[0] == LONG:
                break
            changes += 1
        assert upload.result() == LONG
        until_equal(lambda: download.progress()[0], LONG, within_s=30)
    assert results.in_time(changes >= len(NODES))
    assert results.in_time(download.progress()[1] <= MAX_PAUSE_S)


def test_load_balancers_and_nodes_restart(cluster: WireguardLab) -> None:
    with cluster.download("lb-0") as download:
        download.wait_for_progress()
        cluster.kill("lb-0")
        download.wait_for_progress()
        cluster.start("lb-0")
        cluster.wait_routing()
        download.wait_for_progress()
        restart_nodes(cluster)
    assert cluster.answered_by("lb-0") == NODES


@pytest.mark.parametrize("mtu", [1280, 1400, 1500])
def test_transfers_fit_the_links_of_the_nodes(cluster: WireguardLab, mtu: int) -> None:
    """Neither the load balancers nor the clients know the MTU of those links."""
    try:
        set_mtu(cluster, mtu)
        for version in (4, 6) * 6:  # Repeat the transfers so that both nodes get some.
            assert cluster.transfers("lb-1", TRANSFER, version) == (TRANSFER, TRANSFER)
    finally:
        set_mtu(cluster, 1500)


def set_mtu(cluster: WireguardLab, mtu: int) -> None:
    cluster.run("router", ["ip", "link", "set", "nodes", "mtu", str(mtu)]).check_returncode()
    for node in sorted(NODES):
        cluster.run(node, ["ip", "link", "set", "private", "mtu", str(mtu)]).check_returncode()
    restart_nodes(cluster)
    shown = [cluster.run("node-0", ["ip", kind, "show", "dev", "gale0"]).stdout for kind in ("link", "route")]
    assert f"mtu {mtu - 80} " in "".join(shown)


def test_a_path_that_drops_large_packets_is_reported(cluster: WireguardLab) -> None:
    """The router drops the packets silently, without an ICMP error."""

    def has_found_it() -> bool:
        parts = (cluster.ctl("lb-0").json("node show node-0", code=None) or {}).get("load_balancers", [])
        return any(path["small_only"] for part in parts if "10.99.0.1:" in part["address"] for path in part["reached"])

    rules = "add table ip holes\nadd chain ip holes large { type filter hook forward priority 0; }\n"
    rules += "add rule ip holes large ip length > 1300 drop"
    cluster.run("router", ["nft", rules]).check_returncode()
    try:
        cluster.kill("lb-0")
        cluster.start("lb-0")  # It probes the paths when it starts.
        until_found(has_found_it, "lb-0 reports no small path", within_s=30, pause_s=0.2)
    finally:
        cluster.run("router", ["nft", "delete table ip holes"]).check_returncode()
    assert "only small packets arrive" in cluster.ctl("lb-0")("node show", "node-0")


def test_nodes_may_not_give_commands(cluster: WireguardLab) -> None:
    ctl = cluster.ctl("node-0", process=True)
    assert "run gale-ctl on a load balancer" in ctl.run("node expel node-1 --server 10.99.0.1:5555", code=1).stderr
    assert "node-1" in ctl.run("node list --server 10.99.0.1:5555").stdout


def test_an_expelled_node_is_cut_off_with_its_connections_and_may_be_invited_again(cluster: WireguardLab) -> None:
    with cluster.download("lb-0") as download:
        download.wait_for_progress()
        for node in sorted(NODES):
            cluster.ctl("lb-1")("node expel", node)
        until_equal(lambda: len(cluster.peers("lb-0")), 2, within_s=10)
        # Data that had passed the tunnel already may still be on its way to the client.
        assert any(download.is_stalled(for_s=2) for _ in range(2))
    for node in sorted(NODES):
        assert cluster.phases()[node] == "left"
        cluster.kill(node)
        cluster.invite(node)
        cluster.start(node)
    cluster.wait_routing()
    assert cluster.answered_by("lb-2") == NODES
