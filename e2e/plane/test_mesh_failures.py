"""What fails in gale's own WireGuard network: addresses of nodes, a majority of the load balancers, a disk."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from e2e.faults.results import Results
from e2e.labs import own_prefix
from e2e.tools.mesh import MeshLab
from e2e.waiting import STARTS_WITHIN_S, until

LBS, NODES = ("lb-0", "lb-1", "lb-2"), {"node-0", "node-1"}
GATEWAY = "10.77.3.254"
LONG = 60_000_000

pytestmark = [
    pytest.mark.thorough("a lab of its own"),
    pytest.mark.skipif(shutil.which("wireguard-go") is None, reason="needs wireguard-go: apt-get install wireguard-go"),
]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshLab]:
    lab = MeshLab(own_prefix("gale-fail"), tmp_path_factory.mktemp("mesh"), nat=False, checks_timeout="5s")
    try:
        lab.up()
        yield lab
    finally:
        lab.down()


@pytest.fixture
def whole(mesh: MeshLab) -> MeshLab:
    until(lambda: mesh.missing(*NODES), STARTS_WITHIN_S)
    return mesh


def hosts(mesh: MeshLab, lb: str) -> set[str]:
    """Where a load balancer sends its peers' packets."""
    return {endpoint.rpartition(":")[0] for endpoint in mesh.peers(lb).values()}


def unknown(mesh: MeshLab, lb: str, host: str) -> str | None:
    """None once a load balancer sends packets there."""
    return None if host in hosts(mesh, lb) else f"{lb} sends nothing to {host}"


def test_nodes_move_to_other_addresses(whole: MeshLab, results: Results) -> None:
    moves = {node: (f"10.77.3.{100 + number}", f"10.77.3.{150 + number}") for number, node in enumerate(sorted(NODES))}
    with whole.download("lb-0") as download, ThreadPoolExecutor(1) as thread:
        upload = thread.submit(whole.upload, "lb-0", LONG)
        download.goes_on()
        for node, (old, new) in moves.items():
            file = whole.directory / f"{node}.move"
            file.write_text(
                f"addr del {old}/24 dev private\naddr add {new}/24 dev private\nroute replace default via {GATEWAY}\n"
            )
            for lb in LBS:
                assert old in hosts(whole, lb)
            assert whole.run(node, ["ip", "-batch", str(file)])[0] == 0
            for lb in LBS:
                until(partial(unknown, whole, lb, new), within_s=5)
                assert whole.answered_by(lb) == NODES
            download.goes_on()
        assert results.in_time(not upload.done())
        assert upload.result() == LONG
    assert whole.missing(*NODES) is None
    assert '"failed"' not in whole.ctl("lb-0", "events", "-o", "json")


def test_without_a_quorum_tunnels_stay_and_nobody_is_invited_or_expelled(whole: MeshLab) -> None:
    before = whole.peers("lb-0")
    with whole.download("lb-0") as download:
        download.goes_on()
        for lb in LBS[1:]:
            whole.kill(lb)
        for words in (["invite", "node-9"], ["expel", "node-0"], ["rekey", "node-0"]):
            code, output, errors = whole.run("lb-0", whole.program("ctl", "node", *words))
            assert (code, output) == (1, "")
            assert "there is no leader" in errors or "there is no quorum" in errors
        assert whole.peers("lb-0") == before
        assert whole.answered_by("lb-0") == NODES
        download.goes_on()
        for lb in LBS[1:]:
            whole.start(lb)
        until(lambda: whole.missing(*NODES), STARTS_WITHIN_S)
        assert whole.peers("lb-0") == before, "what was refused is not done later"
        download.goes_on()


def test_a_load_balancer_has_lost_its_disk(whole: MeshLab) -> None:
    """As docs/NETWORKS.md says."""
    lost, others = "lb-2", LBS[:2]
    old = whole.key(lost)
    whole.kill(lost)
    assert whole.run(lost, ["ip", "link", "del", "gale0"])[0] == 0
    shutil.rmtree(whole.directory / lost)
    code, _, errors = whole.run(lost, whole.program("lb", "--config", str(whole.directory / f"{lost}.toml")))
    assert code == 2
    assert "gale-ctl wireguard key" in errors

    new = whole.key(lost)
    assert new != old
    for name in (*LBS, *NODES):
        whole.edit(name, old, new)
    for name in (*others, *sorted(NODES)):
        whole.kill(name)
        assert whole.answered_by("lb-0") == NODES
        whole.start(name)
        until(lambda: whole.missing(*NODES, at=others), STARTS_WITHIN_S)
    whole.start(lost)
    until(lambda: whole.missing(*NODES), STARTS_WITHIN_S)
    assert whole.peers(lost).keys() | {new} == whole.peers("lb-0").keys() | {whole.key("lb-0")}
    until(lambda: unready(whole, lost), STARTS_WITHIN_S)
    assert whole.answered_by(lost) == NODES


def test_a_load_balancer_is_rebooted(whole: MeshLab) -> None:
    """Its interface has forgotten the nodes' sessions."""
    whole.kill("lb-2")
    assert whole.run("lb-2", ["ip", "link", "del", "gale0"])[0] == 0
    whole.start("lb-2")
    until(lambda: unready(whole, "lb-2"), STARTS_WITHIN_S)
    tunnels = whole.ctl("lb-2", "wireguard", "status", "-o", "json")
    assert '"handshake_age_s": null' not in tunnels
    assert whole.answered_by("lb-2") == NODES


def unready(mesh: MeshLab, lb: str) -> str | None:
    """None once clients may use the load balancer."""
    code, output, errors = mesh.run(lb, ["curl", "-sS", "--fail-with-body", "http://127.0.0.1:5556/readyz"])
    return None if code == 0 else output + errors
