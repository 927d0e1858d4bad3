"""Follows docs/UPGRADING.md under traffic, from every release and with every kind of cluster."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from e2e.chaos.bgp import start_bgp
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import clients
from tests.support.clients import assert_intact, assert_no_failures
from tests.support.commands import needs
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_standbys
from tests.support.labs import BARE, lab_prefix
from tests.support.listed_nodes import rewrite
from tests.support.machines import Machine, await_voters, create_token
from tests.support.released import COMMITS, FLOATING, PREVIOUS
from tests.support.startup import restart
from tests.support.upgrade import Upgrade
from tests.support.waiting import STARTS_WITHIN_S, until, until_shown
from tests.support.wireguard_lab import PORT, WireguardLab

pytestmark = [pytest.mark.release, pytest.mark.timeout(1_200)]

FLOWS = 20
SERVERS = {"node-0", "node-1"}
from_previous = pytest.mark.parametrize("version", [PREVIOUS])


@contextmanager
def intact_flows(lab: Lab, targets: Sequence[str]) -> Iterator[Callable[[], None]]:
    """Keep connections open that must survive the block. Yield a function that checks that new ones work."""

    def assert_serving() -> None:
        for target in targets:
            assert set(clients.curl(lab, target, 40)) == SERVERS

    for target in targets:
        until(partial(clients.missing_answer, lab, target), STARTS_WITHIN_S)
    with ExitStack() as stack:
        kept = [stack.enter_context(clients.flows(lab, target, FLOWS)) for target in targets]
        yield assert_serving
        assert_intact(*kept)


@pytest.mark.parametrize(
    ("version", "options"),
    [
        pytest.param("0.2.0", replace(FLOATING, floating=False, virtual=True), id="0.2.0"),
        *(pytest.param(version, FLOATING, id=version) for version in COMMITS if version != "0.2.0"),
        pytest.param(PREVIOUS, replace(FLOATING, floating=False, routed=True), id="BGP", marks=needs("bird")),
    ],
)
def test_a_cluster_with_configuration_files(released_lab: Lab, release: str, version: str, tmp_path: Path) -> None:
    lab = released_lab
    if lab.options.routed:
        start_bgp(lab)
    addresses = {lb.name: str(lb.private) for lb in lab.topology.lbs}
    targets = sorted({clients.endpoint_of(lab, mode, 4, lb) for mode in lab.options.modes for lb in addresses})
    with intact_flows(lab, targets) as assert_serving:
        ctl_of = partial(Ctl.of, lab, process=True)
        upgrade = Upgrade(version, release, addresses, ctl_of, lab.start, lab.stop, lab.kill, assert_serving)
        upgrade.carry_out(tmp_path / "backup")
    for node in sorted(SERVERS):
        restart(lab, node)
        upgrade.await_healthy()
    assert_serving()


@from_previous
@pytest.mark.discards
@pytest.mark.lab(BARE)
def test_a_cluster_from_cluster_init(
    lab: Lab, machines: list[Machine], release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a cluster uses TLS. Afterwards, a machine joins with a token that the release has made."""
    *lbs, newcomer = machines
    first = lbs[0]
    address = first.floating
    servers = " ".join(f"--node {server.private}" for server in lab.topology.node_instances)
    with monkeypatch.context() as patched:
        patched.setenv("PYTHONSAFEPATH", "1")  # Python would find the present code in the working directory.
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
            ctl_of=lambda ip: by_ip[ip].ctl,
            start=lambda ip: by_ip[ip].start(instructions),
            stop=lambda ip: by_ip[ip].stop(),
            kill=lambda ip: by_ip[ip].kill(),
            assert_serving=assert_serving,
        ).carry_out(tmp_path / "backup")
        newcomer.start(newcomer.ctl(f"cluster join {first.ip} --token {token}"))
        await_voters(newcomer, *machines)
        assert_serving()


@from_previous
@needs("wireguard-go", "nft")
def test_a_cluster_in_gales_wireguard_network(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes are behind a NAT. Nothing floats, so no request may fail, not even on a new connection."""
    lab = WireguardLab(lab_prefix("gale-up-wg"), tmp_path, checks_timeout="3s")
    addresses = {lb.name: f"10.99.0.{number}" for number, lb in enumerate(lab.topology.lbs, 1)}
    plan = partial(TrafficPlan, tuple(endpoint(lb, PORT) for lb in lab.topology.lbs), 4, 10, 0.2, 1_200)

    def assert_serving() -> None:
        assert all(lab.answered_by(lb) == SERVERS for lb in addresses)

    with ExitStack() as stack:
        stack.callback(lab.down)
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", release)
            lab.up()
        upgrade = Upgrade(
            PREVIOUS, release, addresses, partial(lab.ctl, process=True), lab.start, lab.stop, lab.kill, assert_serving
        )
        upgrade.await_healthy()
        client, log = lab.topology.client.namespace, tmp_path / "traffic.log"
        with TrafficFeed(client, plan(False), log) as single, TrafficFeed(client, plan(True), log) as kept:
            upgrade.carry_out(tmp_path / "backup")
        assert min(single.final.total.ok, kept.final.total.ok)
        assert_no_failures(single, kept)
        for node in sorted(SERVERS):
            restart(lab, node)
            upgrade.await_healthy()
        assert "has the new key" in upgrade.ctl("lb-0", "node", "rekey", "node-0")
        assert_serving()


@pytest.mark.parametrize(("version", "options"), [("0.7.0", replace(FLOATING, load_balancers=2))])
def test_a_table_with_several_addresses_waits_for_the_upgrade(released_lab: Lab, version: str) -> None:
    lab, ctl = released_lab, Ctl.of(released_lab)
    table = '\n[[floating_address]]\npublic = ["10.77.1.60", "10.77.1.61"]\nsource = ["10.77.2.61"]\n'

    with intact_flows(lab, [clients.endpoint_of(lab, "l4", 4, "lb-0")]) as assert_serving:
        rewrite(lab, lambda text: text + table)
        restart(lab, "lb-0")
        until_shown(partial(ctl.json, "status", code=None), "does not know several addresses of one IP version", 90)
        assert "10.77.1.60" not in ctl("address list")
        assert_serving()
        wait_for_standbys(lab)
        restart(lab, "lb-1")
        until_shown(partial(ctl.json, "address list", code=None), "10.77.1.60", 90)
        assert_serving()
