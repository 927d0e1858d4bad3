"""Tests forwarding, a reboot, certificate renewal and a rolling upgrade on real machines.

Names are resolved by mDNS, commands are sent over SSH, and requests come from the machine that runs the tests.
"""

import re
import subprocess
import threading
import time
from pathlib import Path

import pytest

from e2e.hosts.conftest import HEALTHY_WITHIN_S
from e2e.hosts.hosts import Host, Inventory
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]
ROOT = Path(__file__).parents[2]
PLAYBOOKS = ("lb", "node")
BACK_WITHIN_S = 120.0
RENEWED_WITHIN_S = 30.0


def responding_nodes(host: Host, times: int = 40) -> set[str]:
    return {host.answer() for _ in range(times)}


def test_every_load_balancer_forwards_to_every_node(cluster: Inventory) -> None:
    for host, unit in cluster.units.items():
        assert host.run(f"systemctl is-active {unit}").strip() == "active"
    for host in cluster.load_balancers:
        assert responding_nodes(host) == {node.short for node in cluster.nodes}


def test_a_machine_is_rebooted(cluster: Inventory) -> None:
    rebooted, *others = cluster.load_balancers
    started = "systemctl show --property=UserspaceTimestampMonotonic; stat -c %Y /proc/1"
    before = rebooted.run(started)
    rebooted.run_detached("sleep 1; systemctl reboot")
    failed, nodes = 0, {node.short for node in cluster.nodes}

    def away() -> str | None:
        nonlocal failed
        failed += sum(host.answer() not in nodes for host in others)
        now = rebooted.run(started, check=False)
        return None if now and now != before else f"{rebooted.name} is not back"

    until(away, BACK_WITHIN_S)
    assert failed == 0
    until(cluster.missing, HEALTHY_WITHIN_S)
    # In a WireGuard network, nodes need a few seconds to notice that their sessions are lost.
    until(
        lambda: None if (responding := responding_nodes(rebooted)) == nodes else f"answers from {nodes - responding}",
        HEALTHY_WITHIN_S,
    )


def test_certificates_are_renewed_without_a_restart(cluster: Inventory) -> None:
    """The renewal period is set so long that every certificate is due."""

    def processes() -> list[str]:
        return [host.run(f"systemctl show --property=MainPID {unit}") for host, unit in cluster.units.items()]

    def to_renew() -> str | None:
        search = "sudo journalctl --unit={unit} --since=@{began} --grep='certificate renewed'"
        old = [
            host.name
            for host, unit in cluster.units.items()
            if not host.run(search.format(unit=unit, began=began), check=False)
        ]
        return f"not renewed: {old}" if old else None

    before, began = processes(), cluster.load_balancers[0].run("date +%s").strip()
    for playbook in PLAYBOOKS:
        assert has_changes(play(cluster, playbook, "gale_package_renew_within=366"))
    until(to_renew, RENEWED_WITHIN_S)
    assert processes() == before
    for playbook in PLAYBOOKS:
        assert not has_changes(output := play(cluster, playbook)), output
    assert cluster.missing() is None


def test_another_authority_is_refused_before_anything_changes(cluster: Inventory, tmp_path: Path) -> None:
    """This happens when the playbook runs on a machine that lacks the certificate authority's folder."""
    for playbook in PLAYBOOKS:
        output = play(cluster, playbook, f"gale_authority={tmp_path}", fails=True)
        assert "is of another authority" in output
        assert "Hand out the" not in output
    assert cluster.missing() is None


def test_a_rolling_upgrade_keeps_the_quorum_and_fails_no_request(cluster: Inventory, tmp_path: Path) -> None:
    """Install the same package under a later version, which restarts the load balancers and then the nodes.

    They restart one at a time, so a majority must keep its quorum and no request may fail.
    """
    (package,) = sorted((ROOT / "build/deb").glob("gale_*.deb"))[-1:]
    failed: list[str] = []
    majority = len(cluster.load_balancers) // 2 + 1
    ended = threading.Event()

    def watch() -> None:
        while not ended.is_set():
            seen = [status for host in cluster.load_balancers if (status := host.status())]
            if sum(status["quorum"] for status in seen) < majority:
                failed.append(f"{time.strftime('%X')}: {[(s['leader'], s['quorum']) for s in seen]}")
            failed.extend(f"{host.name} did not forward" for host in cluster.load_balancers if not host.answer())

    later = later_version(package, tmp_path)
    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        for playbook in PLAYBOOKS:
            for new in (True, False):
                output = play(cluster, playbook, f"gale_package_file={later}")
                assert has_changes(output) is new, output
    finally:
        ended.set()
        watcher.join()
    assert not failed
    versions = {host.run("dpkg-query --show --showformat='${Version}' gale") for host in cluster.units}
    assert len(versions) == 1
    assert versions.pop().endswith("+rolled")


def later_version(package: Path, folder: Path) -> Path:
    """Repack a Debian package with a higher version number."""
    unpacked, later = folder / "unpacked", folder / "gale_rolled.deb"
    subprocess.run(["dpkg-deb", "--raw-extract", package, unpacked], check=True)
    control = unpacked / "DEBIAN/control"
    lines = [f"{line}+rolled" if line.startswith("Version:") else line for line in control.read_text().splitlines()]
    control.write_text("\n".join([*lines, ""]))
    subprocess.run(
        ["dpkg-deb", "-Zgzip", "-z1", "--root-owner-group", "--build", unpacked, later], check=True, capture_output=True
    )
    return later


def play(cluster: Inventory, playbook: str, *variables: str, fails: bool = False) -> str:
    """Run a playbook, check that it succeeds or fails as expected, and return its output."""
    command = ["ansible-playbook", "-i", str(cluster.file), f"{ROOT}/ansible/playbooks/{playbook}.yml"]
    for variable in variables:
        command += ["--extra-vars", variable]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=600)
    assert (result.returncode != 0) is fails, result.stdout[-4000:] + result.stderr[-2000:]
    return result.stdout


def has_changes(output: str) -> bool:
    """Return whether a playbook's summary reports a change on any host."""
    counts = re.findall(r"\bchanged=(\d+)", output)
    assert counts, output
    return any(map(int, counts))
