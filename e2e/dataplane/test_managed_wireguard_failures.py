"""Tests gale's WireGuard network when nodes change addresses, the quorum is lost, or a load balancer loses state."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from e2e.faults.results import Results
from tests.support.commands import gale, needs
from tests.support.connections import web_page
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal, until_shown
from tests.support.wireguard_lab import WireguardLab

LBS, NODES = ("lb-0", "lb-1", "lb-2"), {"node-0", "node-1"}
GATEWAY = "10.77.3.254"
LONG = 60_000_000

pytestmark = [pytest.mark.release, needs("wireguard-go", "nft")]
WIREGUARD_LAB = {"nat": False, "checks_timeout": "5s"}


def hosts(cluster: WireguardLab, lb: str) -> set[str]:
    """Return the outer addresses to which a load balancer sends its peers' packets."""
    return {endpoint.rpartition(":")[0] for endpoint in cluster.peers(lb).values()}


def count_failures(cluster: WireguardLab) -> int:
    """Count how often the cluster's events mention a failed node."""
    return cluster.ctl("lb-0")("events --last 0 -o json").count('"failed"')


def test_nodes_move_to_other_addresses(cluster: WireguardLab, results: Results) -> None:
    moves = {node: (f"10.77.3.{100 + number}", f"10.77.3.{150 + number}") for number, node in enumerate(sorted(NODES))}
    failures_before = count_failures(cluster)  # Other tests restart the nodes of this lab.
    with cluster.download("lb-0") as download, ThreadPoolExecutor(1) as thread:
        upload = thread.submit(cluster.upload, "lb-0", LONG)
        download.wait_for_progress()
        for node, (old, new) in moves.items():
            file = cluster.directory / f"{node}.move"
            file.write_text(
                f"addr del {old}/24 dev private\naddr add {new}/24 dev private\nroute replace default via {GATEWAY}\n"
            )
            for lb in LBS:
                assert old in hosts(cluster, lb)
            cluster.run(node, ["ip", "-batch", str(file)]).check_returncode()
            for lb in LBS:
                until_shown(partial(hosts, cluster, lb), new, within_s=5)
                assert cluster.answered_by(lb) == NODES
            download.wait_for_progress()
        assert results.in_time(not upload.done())
        assert upload.result() == LONG
    assert cluster.missing(*NODES) is None
    assert count_failures(cluster) == failures_before


def test_without_a_quorum_tunnels_stay_and_nobody_is_invited_or_expelled(cluster: WireguardLab) -> None:
    before = cluster.peers("lb-0")
    with cluster.download("lb-0") as download:
        download.wait_for_progress()
        for lb in LBS[1:]:
            cluster.kill(lb)
        # A leader that has not noticed the loss yet accepts an entry, and commits it when the others are back.
        until_equal(lambda: cluster.ctl("lb-0").json("cluster status", code=None).get("quorum"), False, within_s=5)
        for words in (["invite", "node-9"], ["expel", "node-0"], ["rekey", "node-0"]):
            refused = cluster.ctl("lb-0").run("node", *words, "--timeout", 4, code=1)
            assert not refused.stdout
            assert "there is no leader" in refused.stderr or "there is no quorum" in refused.stderr
        assert cluster.peers("lb-0") == before
        assert cluster.answered_by("lb-0") == NODES
        download.wait_for_progress()
        for lb in LBS[1:]:
            cluster.start(lb)
        cluster.wait_routing()
        assert cluster.peers("lb-0") == before, "what was refused is not done later"
        download.wait_for_progress()


def test_a_load_balancer_has_lost_its_disk(cluster: WireguardLab) -> None:
    """The test follows the procedure in docs/NETWORKS.md."""
    lost, others = "lb-2", LBS[:2]
    old = cluster.key(lost)
    cluster.kill(lost)
    cluster.run(lost, ["ip", "link", "del", "gale0"]).check_returncode()
    shutil.rmtree(cluster.directory / lost)
    refused = gale(cluster, lost, "lb", "--config", str(cluster.directory / f"{lost}.toml"))
    assert refused.returncode == 2
    assert "gale-ctl wireguard key" in refused.stderr

    new = cluster.key(lost)
    assert new != old
    for name in (*LBS, *NODES):
        cluster.edit(name, old, new)
    for name in (*others, *sorted(NODES)):
        cluster.kill(name)
        assert cluster.answered_by("lb-0") == NODES
        cluster.start(name)
        cluster.wait_routing(at=others)
    cluster.start(lost)
    admit = "cluster admit 10.99.0.3"
    until(lambda: None if cluster.ctl("lb-0").run(admit, code=None).returncode == 0 else admit, 60, pause_s=0.5)
    cluster.wait_routing()
    # The log lists the nodes a moment before they are peers of the interface. Only readiness promises tunnels.
    await_readiness(cluster, lost)
    assert cluster.peers(lost).keys() | {new} == cluster.peers("lb-0").keys() | {cluster.key("lb-0")}
    assert cluster.answered_by(lost) == NODES


def test_a_load_balancer_is_rebooted(cluster: WireguardLab) -> None:
    """After a reboot, the interface has lost its sessions with the nodes."""
    cluster.kill("lb-2")
    cluster.run("lb-2", ["ip", "link", "del", "gale0"]).check_returncode()
    cluster.start("lb-2")
    await_readiness(cluster, "lb-2")
    tunnels = cluster.ctl("lb-2")("wireguard status -o json")
    assert '"handshake_age_s": null' not in tunnels
    assert cluster.answered_by("lb-2") == NODES


def await_readiness(cluster: WireguardLab, lb: str) -> None:
    until_equal(partial(web_page, cluster, lb, "/readyz"), "ready\n", STARTS_WITHIN_S, pause_s=0.2)
