"""Tests that clients notice nothing while gale-lb is killed, replaced by another build, or given other services."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import gale
from e2e.faults.results import Results
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import IPERF, IPERF_NODE
from gale_lab.topology import endpoint
from tests.packet.restarts import swap_fields
from tests.support import clients, helpers
from tests.support.clients import keep_flows, wait_for_round
from tests.support.labs import SINGLE
from tests.support.reconfigure import reconfigure, without_firewalls
from tests.support.startup import start
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

LB = "lb-0"
KEPT = 200
PROBE = Path(__file__).with_name("probe.py")
PROBES_PER_S = {False: 1_000, True: 5_000}
"""These are the rates of the short form and of the long form."""


@dataclass(slots=True)
class Probe:
    """A Probe counts the datagrams that were sent and lost. It is filled in at the end.

    `overflowed` helps to explain losses. It counts the datagrams that found a full socket at the client or a node.
    """

    sent: int = 0
    lost: int = 0
    overflowed: int = 0


def socket_overflows(lab: Lab) -> int:
    """Return how many datagrams the client and the nodes have dropped because a socket's buffer was full."""
    ends = (lab.topology.client, *lab.topology.node_instances)
    return sum(int(lab.run(end.name, ["nstat", "-asz", "UdpRcvbufErrors"]).stdout.split()[2]) for end in ends)


@contextmanager
def probing(lab: Lab, target: str, rate: int) -> Iterator[Probe]:
    """Send datagrams at a steady rate from the client to the echo server behind a load balancer."""
    address, _, port = target.rpartition(":")
    command = lab.command("client", [sys.executable, str(PROBE), address, port, str(rate)])
    probe, overflows = Probe(), socket_overflows(lab)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield probe
        finally:
            process.send_signal(signal.SIGTERM)
            output, _ = process.communicate(timeout=WAIT_S)
        probe.sent, probe.lost = map(int, output.split())
        probe.overflowed = socket_overflows(lab) - overflows


def check_under_load(
    lab: Lab, results: Results, long: bool, fault: str, inject_fault: Callable[[], None], forbid_loss: bool = True
) -> None:
    """Inject a fault under requests, long-lived flows and datagrams, and require that none of them fails.

    Without `forbid_loss`, lost datagrams are recorded but allowed.
    """
    target = endpoint(lab.topology.instance(LB))
    with (
        keep_flows(lab, target, KEPT, interval_s=0.2) as kept,
        helpers.under_load(lab, LB, long) as load,
        probing(lab, target, PROBES_PER_S[long]) as probe,
    ):
        until(lambda: None if kept.last else "flows", within_s=20)
        time.sleep(1)
        inject_fault()
        time.sleep(1)
        wait_for_round(kept, within_s=20)
        broken, alive = kept.broken, kept.last.alive
    results.check(
        "takeover",
        f"{fault}, {PROBES_PER_S[long]} datagrams/s",
        f"0 failed requests, 0 of {KEPT} flows broken" + (", 0 datagrams lost" if forbid_loss else ""),
        f"{load.summary}, {len(broken)} flows broken, {probe.lost} of {probe.sent} datagrams lost,"
        f" {probe.overflowed} dropped at full sockets",
        not load.failed and not broken and alive == KEPT and (not forbid_loss or not probe.lost),
    )


@pytest.mark.thorough("restarts gale-lb under load")
def test_kill_and_start(lab: Lab, results: Results, long: bool) -> None:
    times = 20 if long else 2

    def inject_fault() -> None:
        for _ in range(times):
            lab.kill(LB)
            start(lab, LB)

    check_under_load(lab, results, long, f"kill -9 and start, rounds: {times}", inject_fault)


@pytest.fixture
def other_build(tmp_path: Path) -> Path:
    """Return a folder for PYTHONPATH with a copy of gale whose flow tables have some fields swapped."""
    shutil.copytree(Path(gale.__file__).parent, tmp_path / "gale")
    swap_fields(tmp_path / "gale" / "bpf" / "abi.h")
    return tmp_path


@pytest.mark.release
def test_another_build_and_back(lab: Lab, results: Results, other_build: Path, long: bool) -> None:
    path = os.pathsep.join([str(other_build), *filter(None, [os.environ.get("PYTHONPATH")])])

    def inject_fault() -> None:
        for environment in ({"PYTHONPATH": path}, {}):
            lab.kill(LB)
            with lab.edit_record() as notes:
                notes.environments[LB] = environment
            converted = lab.log(LB).count("table=flows")
            start(lab, LB)
            assert lab.log(LB).count("table=flows") > converted

    check_under_load(lab, results, long, "a build with other tables, and back", inject_fault, forbid_loss=False)


@pytest.mark.long_form
def test_another_size_and_back(lab: Lab, results: Results, long: bool) -> None:
    def inject_fault() -> None:
        # Grow the table first. In a smaller one, flows that came to share a port would be lost.
        for flows in (1 << 19, 0):
            lab.configure(LB, flows=flows)
            lab.kill(LB)
            start(lab, LB)

    check_under_load(lab, results, long, "tables of another size, and back", inject_fault, forbid_loss=False)


# The following tests change the services.


@pytest.fixture
def two_services(lab: Lab) -> Iterator[None]:
    """Replace the lab's services by one in l2 at the clients' usual port, and one in l4."""
    processes.kill([process for kind, process in lab.running(IPERF_NODE).items() if kind.startswith(IPERF)])
    with without_firewalls(lab):
        reconfigure(lab, modes=("l2", "l4"), iperf=False)
        until(lambda: clients.missing_answer(lab, lab.topology.endpoints[0], 30), within_s=10)
        yield


def change_modes(lab: Lab, modes: tuple[str, ...], only_first: bool = False) -> None:
    """Restart the load balancer so that the service under load has the first of these modes.

    With `only_first`, the other service is left out.
    """
    lab.configure(LB, modes=modes)
    file = lab.store.config(LB)
    if only_first:
        text = file.read_text()
        service = text.partition("\n[[service]]\n")[2].partition("\n[")[0]
        assert service
        file.write_text(text.replace(f"\n[[service]]\n{service}", ""))
    lab.kill(LB)
    start(lab, LB)


@pytest.mark.release
@pytest.mark.lab(SINGLE)
@pytest.mark.discards
@pytest.mark.usefixtures("two_services")
def test_a_mode_that_nodes_prepare_for_and_back(lab: Lab, results: Results, long: bool) -> None:
    """No other service has the address, so the nodes must configure it before packets are sent to them."""
    change_modes(lab, ("l4", "l2"), only_first=True)
    lab.wait_routing(30)
    time.sleep(1)

    def inject_fault() -> None:
        change_modes(lab, ("l2", "l4"), only_first=True)
        time.sleep(1)
        change_modes(lab, ("l4", "l2"), only_first=True)

    fault = "l4 becomes l2, which no other service is, and l4 again"
    check_under_load(lab, results, long, fault, inject_fault, forbid_loss=False)
