"""Runs every scenario through gale and through HAProxy or nginx, side by side in one lab, and compares the outcomes.

The peer is a real HAProxy, or nginx's stream module for UDP. gale imports HAProxy's file at the start and after each
change. It cannot import nginx.conf, so UDP services come from an equivalent keepalived.conf.

A scenario (scenarios.py) opens every kind of connection through both products, with and without the PROXY header, and
then causes its event. After all events, the floating address moves twice. Finally the connections try to finish their
work, and new ones are opened. outcomes.py ranks what each end can observe.

gale must do as well as the peer, or better. Any other difference needs a row in the manual, and a row without a real
difference fails the test too. build/parity/ has all outcomes and the last imported configuration. Modes l2 and l3,
IPv6, and nodes with gale-node are not compared.
"""

import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from e2e.comparison.programs import STREAM_MODULE
from e2e.parity.backends import POSTGRESQL, Backend, Database
from e2e.parity.outcomes import SPARE, documented_rows
from e2e.parity.products import PEER_MACHINE, SPARE_ADDRESS, ImportingGale
from e2e.parity.scenarios import SCENARIOS
from e2e.parity.trial import GALE, MACHINE, PEER, Scenario, Stage, Trial
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.processes import raise_priority, run_command
from tests.support.dns_server import DnsServer, needs_dnsmasq
from tests.support.labs import LISTED, UP_WITHIN_S, lab_prefix
from tests.support.waiting import STARTS_WITHIN_S, until

LAB = replace(LISTED, load_balancers=4, members=3, nodes=1, ipv6=False, tls=False, learning_time="60s")
REPORT = Path(__file__).parents[2] / "build/parity"
Trials = dict[str, tuple[Trial, Future[None]]]
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    needs_dnsmasq,
    pytest.mark.skipif(
        not (
            POSTGRESQL
            and STREAM_MODULE.exists()
            and all(map(shutil.which, ("haproxy", "nginx", "nft", "redis-server")))
        ),
        reason="apt-get install haproxy nginx libnginx-mod-stream nftables postgresql redis-server",
    ),
]


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    lab = Lab(lab_prefix("gale-parity"))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        folder.chmod(0o755)
        lab.down()
        stack.callback(lab.down)
        dns = DnsServer(folder, LAB.topology(lab.prefix).instance(PEER_MACHINE))
        stack.callback(dns.stop)
        with dns.used_by_new_processes():
            lab.up(LAB)
        stack.callback(keep_configuration, lab)
        for machine in (MACHINE, *(lb.name for lb in lab.topology.lbs)):  # Each datagram gets its ICMP error.
            run_command(lab.command(machine, ["sysctl", "net.ipv4.icmp_ratemask=0"]))
        database = Database(lab, MACHINE, folder / "database", stack)
        # The spare server answers the checks of every service of both products, and has two seconds for each.
        raise_priority(Backend(lab, MACHINE, SPARE, SPARE_ADDRESS, folder / "spare").process.pid)
        lab.wait_routing(UP_WITHIN_S)
        database.connect()
        yield Stage(lab, folder, ImportingGale(lab, folder), database, dns)


@pytest.fixture(scope="module")
def trials(stage: Stage, request: pytest.FixtureRequest) -> Trials:
    """Run the selected scenarios at the same time, so that their waits overlap."""
    selected = [item.callspec.params["scenario"] for item in request.session.items if "trials" in item.fixturenames]
    rows = documented_rows()
    trials = [Trial(stage, scenario, number, rows) for number, scenario in enumerate(SCENARIOS) if scenario in selected]
    stage.gale.import_and_reload()
    until(stage.gale.spare_is_not_ready, STARTS_WITHIN_S, 1)
    client, ran = stage.lab.topology.client.namespace, Trials()
    with ExitStack() as stack, ThreadPoolExecutor(len(trials)) as threads:
        for trial in trials:
            stack.callback(trial.close)
        begun = [threads.submit(netns.inside, client, trial.begin) for trial in trials]
        wait(begun)
        # Whatever an event left behind must hold on the other load balancers too, also when they pass it on.
        stage.gale.move_address()
        stage.gale.move_address()
        for trial, run in zip(trials, begun, strict=True):
            ran[trial.scenario.name] = (
                trial,
                run if run.exception() else threads.submit(netns.inside, client, trial.finish),
            )
    REPORT.mkdir(parents=True, exist_ok=True)
    lines = (
        f"{trial.scenario.name} | {cell} | {seen} | {trial.seen[GALE][cell]}\n"
        for trial in trials
        for cell, seen in trial.seen[PEER].items()
    )
    (REPORT / "outcomes.txt").write_text("event | connection | HAProxy or nginx | gale\n" + "".join(lines))
    return ran


def keep_configuration(lab: Lab) -> None:
    REPORT.mkdir(parents=True, exist_ok=True)
    shutil.copy(lab.store.config("lb-0"), REPORT / "lb.toml")


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name.replace(" ", "_"))
def test_gale_does_as_well_as_the_peer(trials: Trials, scenario: Scenario) -> None:
    trial, run = trials[scenario.name]
    run.result()
    complaints = trial.complaints()
    assert not complaints, "\n".join(
        [f"{scenario.name} (node {trial.allocation.name}):", *complaints, *trial.peer.failed_checks()]
    )
