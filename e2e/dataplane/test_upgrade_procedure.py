"""Follows docs/UPGRADING.md under traffic, from every release and with every kind of cluster (tests/support/upgrade.py)."""

import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from e2e.chaos.bgp import start_bgp
from e2e.dataplane import clients
from e2e.dataplane.test_upgrade import FLOATING, FLOWS, assert_flows_intact, release, released_lab  # noqa: F401
from e2e.test_joining import OPTIONS as EMPTY_MACHINES
from e2e.test_joining import Machine, await_voters, create_token, machines  # noqa: F401 - for the fixture
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support.labs import lab_prefix, lenient_lab
from tests.support.upgrade import Upgrade
from tests.support.waiting import STARTS_WITHIN_S, until
from tests.support.wireguard_lab import PORT, WireguardLab

pytestmark = [pytest.mark.thorough("compiles the releases"), pytest.mark.release, pytest.mark.timeout(1_200)]

PREVIOUS = "0.5.0"
VIRTUAL = lenient_lab(nodes=2, modes=("l4", "l2"), virtual=True)
ROUTED = lenient_lab(nodes=2, modes=("l4", "l2"), routed=True)
SERVERS = {"node-0", "node-1"}
from_previous = pytest.mark.parametrize("release", [PREVIOUS], indirect=True)


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


@contextmanager
def intact_flows(lab: Lab, targets: Sequence[str]) -> Iterator[Callable[[], None]]:
    """Keep connections open that must survive the block. Yield a function that checks that new ones work."""

    def assert_serving() -> None:
        for target in targets:
            assert set(clients.curl(lab, target, 40)) == SERVERS

    for target in targets:
        request = ["curl", "--silent", "--show-error", "--max-time", "1", f"http://{target}/"]
        until(lambda request=request: lab.run("client", request).stderr or None, STARTS_WITHIN_S)
    with ExitStack() as stack:
        kept = {target: stack.enter_context(clients.flows(lab, target, FLOWS)) for target in targets}
        yield assert_serving
        for feed in kept.values():
            clients.wait_for_round(feed, feed.rounds[-1].ended_s)
    assert_flows_intact(kept)


@pytest.mark.parametrize(
    ("release", "released_lab", "version"),
    [
        pytest.param("0.2.0", VIRTUAL, "0.2.0", id="0.2.0"),
        *(pytest.param(version, FLOATING, version, id=version) for version in ("0.3.0", "0.4.0", PREVIOUS)),
        pytest.param(PREVIOUS, ROUTED, PREVIOUS, id="BGP", marks=needs("bird")),
    ],
    indirect=["release", "released_lab"],
)
def test_a_cluster_with_configuration_files(released_lab: Lab, release: str, version: str, tmp_path: Path) -> None:  # noqa: F811
    lab = released_lab
    if lab.options.routed:
        start_bgp(lab)
    addresses = {lb.name: str(lb.private) for lb in lab.topology.lbs}
    targets = sorted({clients.endpoint_of(lab, mode, 4, lb) for mode in lab.options.modes for lb in addresses})
    with intact_flows(lab, targets) as assert_serving:
        upgrade = Upgrade(version, release, addresses, lab.run, lab.start, lab.stop, lab.kill, assert_serving)
        upgrade.carry_out(tmp_path / "backup")
    for node in sorted(SERVERS):
        lab.stop(node)
        lab.start(node)
        upgrade.await_healthy()
    assert_serving()


@from_previous
@pytest.mark.discards
@pytest.mark.lab(EMPTY_MACHINES)
def test_a_cluster_from_cluster_init(
    lab: Lab,
    machines: list[Machine],  # noqa: F811
    release: str,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Such a cluster uses TLS. Afterwards, a machine joins with a token that the release has made."""
    monkeypatch.chdir("/")  # Python would find the present code in the working directory.
    *lbs, newcomer = machines
    first = lbs[0]
    address = f"{first.ip.rpartition('.')[0]}.50"
    servers = " ".join(f"--node {server.private}" for server in lab.topology.node_instances)
    with monkeypatch.context() as patched:
        patched.setenv("PYTHONPATH", release)
        instructions = first.ctl(f"cluster init --address {address}")
        first.start(instructions)
        token = create_token(first)
        for machine in lbs[1:]:
            machine.start(machine.ctl(f"cluster join {first.ip} --token {token}"))
        await_voters(first, *lbs)
        first.ctl(f"service set web --port 80 {servers} --timeout 120")
    by_ip = {machine.ip: machine for machine in lbs}
    with intact_flows(lab, [f"{address}:80"]) as assert_serving:
        Upgrade(
            PREVIOUS,
            release,
            {ip: ip for ip in by_ip},
            run=lambda ip, command: by_ip[ip].run(command),
            start=lambda ip: by_ip[ip].start(instructions),
            stop=lambda ip: by_ip[ip].stop(),
            kill=lambda ip: by_ip[ip].kill(),
            assert_serving=assert_serving,
        ).carry_out(tmp_path / "backup")
        newcomer.start(newcomer.ctl(f"cluster join {first.ip} --token {token}"))
        await_voters(newcomer, *machines)
        assert_serving()


@from_previous
@needs("wireguard-go")
@needs("nft")
def test_a_cluster_in_gales_wireguard_network(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    """The nodes are behind a NAT. Nothing floats, so no request may fail, not even on a new connection."""
    lab = WireguardLab(lab_prefix("gale-up-wg"), tmp_path, checks_timeout="3s")
    addresses = {lb.name: f"10.99.0.{number}" for number, lb in enumerate(lab.topology.lbs, 1)}
    plan = partial(TrafficPlan, tuple(endpoint(lb, PORT) for lb in lab.topology.lbs), 4, 10, 0.2, 1_200)

    def run(name: str, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(command, *lab.run(name, command))

    def assert_serving() -> None:
        assert all(lab.answered_by(lb) == SERVERS for lb in addresses)

    with ExitStack() as stack:
        stack.callback(lab.down)
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", release)
            lab.up()
        upgrade = Upgrade(PREVIOUS, release, addresses, run, lab.start, lab.stop, lab.kill, assert_serving)
        upgrade.await_healthy()
        client, log = lab.topology.client.namespace, tmp_path / "traffic.log"
        with TrafficFeed(client, plan(False), log) as single, TrafficFeed(client, plan(True), log) as kept:
            upgrade.carry_out(tmp_path / "backup")
        for traffic in (single, kept):
            assert traffic.final.total.ok
            assert not traffic.final.total.failed, traffic.final.total.failures
        for node in sorted(SERVERS):
            lab.stop(node)
            lab.start(node)
            upgrade.await_healthy()
        assert "has the new key" in upgrade.ctl("lb-0", "node", "rekey", "node-0")
        assert_serving()
