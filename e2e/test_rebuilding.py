"""Types the manual's procedures for a mistaken start, a wrong clock and the loss of all load balancers, under traffic.

One cluster goes through them in that order, because building a cluster takes most of the time.
"""

import re
import shutil
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from gale.net.certificate_files import read_certificates
from gale_lab.cluster import Lab
from tests.support.clients import wait_for_answers
from tests.support.disasters import Server, recovery_section
from tests.support.labs import BARE
from tests.support.machines import Machine, await_voters, create_token, empty_machines
from tests.support.waiting import STARTS_WITHIN_S, until

ROOT = Path(__file__).parents[1]
OPTIONS = BARE
pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.timeout(900)]


SLEEP = "import select, time\ntime.sleep = lambda seconds: select.select([], [], [], seconds)"
"""libfaketime breaks the system call that time.sleep uses."""


class ClockedServer(Server):
    """A ClockedServer has a clock of its own for its daemon, which the manual's timedatectl corrects."""

    def set_clock(self, days: int) -> None:
        (self.root / "new").write_text(f"{days:+}d\n")
        (self.root / "new").replace(self.root / "clock")

    def start(self, instructions: str) -> None:
        (library, *_) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
        (self.root / "sitecustomize.py").write_text(SLEEP)
        variables = (
            f"LD_PRELOAD={library} FAKETIME_TIMESTAMP_FILE={self.root}/clock FAKETIME_CACHE_DURATION=1"
            f" DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 PYTHONPATH={self.root}:{ROOT}"
            " FAKETIME_FORCE_MONOTONIC_FIX=0"  # Otherwise one busy thread stalls the event loop for seconds.
        )
        super().start(re.sub(r"(?m)^  (sudo )?(?=\S)", f"  sudo env {variables} ", instructions))

    def type(self, line: str) -> str:
        if line.startswith("sudo timedatectl"):
            self.set_clock(0)
            return ""
        return super().type(line)


@pytest.fixture
def machines(lab: Lab, tmp_path: Path) -> Iterator[list[ClockedServer]]:
    with empty_machines(lab, tmp_path, ClockedServer) as made:
        for machine in made:
            machine.set_clock(0)
        yield made[:3]


def procedure(title: str, replacements: dict[str, str]) -> list[str]:
    """Return the commands of a section of the manual, with this lab's addresses and paths."""
    section = recovery_section(title)
    pattern = "|".join(map(re.escape, replacements))
    return [
        re.sub(pattern, lambda found: replacements[found[0]], line) for line in re.findall(r"(?m)^ +(sudo .*)", section)
    ]


def await_agent(asked: Machine, node: Machine, *voters: Machine) -> None:
    """Wait until all of these load balancers get the agent's checks."""

    def missing() -> str | None:
        checks = next((entry["checks"] for entry in asked.json("node list") or () if entry["id"] == "web-9"), {})
        heard = {voter.partition(":")[0] for voter, count in checks.items() if count}
        return None if heard == {voter.ip for voter in voters} else f"{checks} {node.log.read_text()}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def test_a_mistaken_start_a_wrong_clock_and_a_total_loss(
    lab: Lab, machines: list[ClockedServer], tmp_path: Path
) -> None:
    first, second, node = machines
    network = first.ip.rpartition(".")[0]
    address, server = f"{network}.50", lab.topology.node_instances[0].private
    words = {"192.168.1.50": address, "192.168.1.2": first.ip, "/root": str(tmp_path)}
    first.type(f"gale-ctl cluster init --address {address}")
    await_voters(first, first)
    first.ctl(f"service set web --port 80 --node {server} --owner team --timeout 120")

    with lab.traffic([f"{address}:80"], rate=50) as traffic:

        def count(title: str, since_s: float) -> dict[str, int]:
            counts = traffic.between(since_s)
            print(f"{title}: {counts.ok} answered, {counts.failed} failed: {dict(counts.failures)}")  # noqa: T201
            return dict(counts.failures)

        began_s = wait_for_answers(traffic, within_s=STARTS_WITHIN_S)
        backup, reset, init, *_ = procedure("Starting over", words)
        init += f" --address {address} --source {network}.51"
        first.type(backup)
        first.type(reset)
        reset_s = time.monotonic()
        first.type(init)
        wait_for_answers(traffic, within_s=STARTS_WITHIN_S)
        count("Starting over", began_s)
        assert "refused" not in traffic.between(reset_s).failures, "the new cluster answered before it had the service"
        assert first.json("address list")[0]["source"] == [f"{network}.51"]

        second.type(f"gale-ctl cluster join {first.ip} --token {create_token(first)}")
        await_voters(first, first, second)
        node.type(f"gale-ctl node join {first.ip} --token {create_token(first, '--role node')} --name web-9")
        await_agent(first, node, first, second)
        until(lambda: None if "share a new secret" in second.log.read_text() else "new programs", STARTS_WITHIN_S)

        # All clocks follow a bad time server, so every machine renews its certificate. One is even years ahead.
        def await_renewal(path: Path, days: int) -> None:
            due = datetime.now(UTC) + timedelta(days=days)
            until(lambda: None if read_certificates(path)[0].not_valid_after_utc > due else str(path), STARTS_WITHIN_S)

        began_s = time.monotonic()
        for machine in machines:
            machine.set_clock(300)
        for machine in machines:
            await_renewal(machine.tls("node/machine.crt" if machine is node else "lb/machine.crt"), 600)
        first.ctl("client ban 192.0.2.7 --for 1h")
        second.set_clock(8 * 365)
        await_renewal(second.tls("lb/ca.crt"), 15 * 365)
        correct, check = procedure("A clock was wrong", words)
        for machine in machines:
            machine.type(correct)
        await_voters(second, first, second)
        await_agent(second, node, first, second)
        status = partial(second.ctl, check.split(maxsplit=2)[2], code=None)
        until(lambda: printed if "unreachable" in (printed := status()) else None, 60)
        second.type(check)
        soon = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
        until(lambda: None if (bans := first.json("client list")["bans"])[0]["until"] < soon else f"{bans}", 30)
        wait_for_answers(traffic, within_s=STARTS_WITHIN_S)
        assert not count("A clock was wrong", began_s)

        first.ctl("tls issue operator anna --directory /etc/gale/tls/lb")
        operator = shutil.copytree(first.tls("lb"), tmp_path / "anna")
        first.ctl(f"cluster drain {first.ip} --timeout 120")
        first.ctl(f"backup {tmp_path}/gale.backup")
        second.shell(f"tar -cf {tmp_path}/etc-gale.tar -C / etc/gale")
        began_s = time.monotonic()
        for machine in (first, second):
            machine.power_off()
            machine.replace_disk()
        unpack, _, init, join = procedure("All load balancers are lost", words)
        first.type(unpack)
        assert "stay valid" in first.type(init)
        served_s = wait_for_answers(traffic, within_s=STARTS_WITHIN_S)
        second.type(join.replace("TOKEN", create_token(first)))
        await_voters(first, first, second)
        await_agent(first, node, first, second)
        remote = f"--server {first.ip} --ca {operator}/ca.crt --cert {operator}/anna.crt --key {operator}/anna.key"
        assert "192.0.2.7" in node.ctl(f"client list {remote}")
        assert not any(lb["drained"] for lb in first.json("status")["load_balancers"])
        assert "refused" not in count("All load balancers are lost", began_s)
        assert not [failure for failure in traffic.between(served_s).listed if failure.started_s >= served_s]
