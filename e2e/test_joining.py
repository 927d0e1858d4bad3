"""Builds a cluster on empty machines with `gale-ctl cluster init` and `join`, and takes its first machine away again.

Each machine has its own /etc, /var/lib and /run, and no systemd. So the commands run without any option for paths, and
the test starts the daemons as they tell it to. e2e/containers/test_getting_started.py does the same under systemd.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from e2e.old_certificates import issued_300_days_ago
from gale.net.certificate_files import read_certificates
from gale.net.certificates import Pair
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.waiting import STARTS_WITHIN_S, until

# The lab's own gale-lb on lb-0 is not used. The other four machines are empty, and lb-4 becomes a node.
OPTIONS = LabOptions(load_balancers=5, members=1, nodes=2, one_arm=True, agentless=True)
FROM_ETC = ("passwd", "group", "hosts", "nsswitch.conf", "ld.so.cache")
BUSY = re.compile(r"quorum|leader|cannot be changed now|not known to be committed|answer|closed the connection")
"""An overloaded machine causes elections and timeouts. A command that fails with such an error is repeated."""
ATTEMPTS = 20
pytestmark = [pytest.mark.thorough("starts four daemons"), pytest.mark.discards, pytest.mark.timeout(900)]


class Machine:
    """A Machine runs commands in one of the lab's namespaces, with directories of its own."""

    def __init__(self, lab: Lab, name: str, folder: Path) -> None:
        self.ip = str(lab.topology.instance(name).private)
        self.root = folder / name
        self.log = folder / f"{name}.log"
        self._lab, self._name = lab, name
        self._daemon: subprocess.Popen[bytes] | None = None
        for place in ("etc", "var/lib", "run"):
            (self.root / place).mkdir(parents=True)
        for file in FROM_ETC:
            shutil.copy(f"/etc/{file}", self.root / "etc")

    def _inside(self, *command: str) -> list[str]:
        mounts = "".join(f"mount --bind {self.root / place} /{place} && " for place in ("var/lib", "run", "etc"))
        return ["unshare", "--mount", "sh", "-c", f"{mounts}exec {shlex.join(command)}"]

    def run(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        words = self._lab.command(self._name, self._inside(*command))
        return subprocess.run(words, check=False, capture_output=True, text=True, stdin=subprocess.DEVNULL)

    def ctl(self, line: str, code: int | None = 0) -> str:
        """Run gale-ctl with these arguments, check its exit code unless that is None, and return all that it prints."""
        for _ in range(ATTEMPTS):
            done = self.run([sys.executable, "-m", "gale.cli.ctl", *line.split()])
            if code is None or not done.returncode or not BUSY.search(done.stderr):
                break
        assert code in (None, done.returncode), f"{line}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def json(self, line: str) -> Any:
        """Return the result of a command, or None if it has failed."""
        printed = self.ctl(f"{line} -o json", code=None)
        result = json.loads(printed) if printed.startswith(("{", "[")) else None
        return None if isinstance(result, dict) and "error" in result else result

    def start(self, instructions: str) -> None:
        """Start the daemon with the command that gale-ctl has printed.

        Linux divides CPU time among sessions. The daemon gets its own, so that it competes evenly with other labs.
        """
        (line,) = re.findall(r"(?m)^  sudo (.*)$", instructions)
        with self.log.open("a") as log:
            command = self._lab.command(self._name, self._inside(*shlex.split(line)))
            self._daemon = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def stop(self) -> None:
        assert self._daemon
        self._daemon.terminate()
        assert self._daemon.wait(STARTS_WITHIN_S) == 0

    def kill(self) -> None:
        if self._daemon:
            self._daemon.kill()
            self._daemon.wait()

    def tls(self, file: str) -> Path:
        return self.root / "etc/gale/tls" / file


@pytest.fixture
def machines(lab: Lab, tmp_path: Path) -> Iterator[list[Machine]]:
    made = [Machine(lab, f"lb-{number}", tmp_path) for number in range(1, 5)]
    with ExitStack() as cleanup:
        for machine in made:
            cleanup.callback(machine.kill)
        yield made


def await_voters(asked: Machine, *voters: Machine) -> None:
    def missing() -> str | None:
        status = asked.json("status") or {}
        found = {voter.partition(":")[0] for voter in status.get("voters", ())}
        return None if status.get("quorum") and found == {voter.ip for voter in voters} else f"{status}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def create_token(machine: Machine, options: str = "") -> str:
    created: dict[str, str] = {}

    def missing() -> str | None:
        created.update(machine.json(f"cluster token create {options}") or {})
        return None if created else machine.log.read_text()

    until(missing, STARTS_WITHIN_S, pause_s=0.3)
    return created["token"]


def age(certificate: Path, authority: Machine) -> bytes:
    """Replace a certificate by one that was issued 300 days ago, and return that."""
    ca = authority.tls("lb/ca.crt").read_bytes(), authority.tls("lb/ca.key").read_bytes()
    old = issued_300_days_ago(Pair(*ca), certificate)
    certificate.with_name("old").write_bytes(old)
    certificate.with_name("old").replace(certificate)
    return old


def test_a_cluster_grows_under_traffic_and_outlives_its_first_machine(lab: Lab, machines: list[Machine]) -> None:
    first, second, third, node = machines
    address = f"{first.ip.rpartition('.')[0]}.50"
    servers = [str(server.private) for server in lab.topology.node_instances]

    def answer(client: str = "client") -> str:
        return lab.run(client, ["curl", "--silent", "--max-time", "2", f"http://{address}/"]).stdout.strip()

    assert "is in use by the machine" in first.ctl(f"cluster init --address {servers[0]}", code=1)
    first.start(first.ctl(f"cluster init --address {address}"))
    assert "exists already" in first.ctl(f"cluster init --address {address}", code=1)
    token = create_token(first)
    printed = first.ctl(f"service set web --port 80 --node {servers[0]} --node {servers[1]} --timeout 120")
    assert "not applied yet" not in printed
    assert "service web is ready" in printed
    until(lambda: None if answer() else first.log.read_text(), STARTS_WITHIN_S)
    printed = first.ctl(f"service set closed --port 81 --node {servers[0]}")
    assert "service closed does not serve clients yet" in printed
    first.ctl("service remove closed")
    assert "/etc/gale/lb.toml" in first.ctl("cluster reset --dry-run --yes")
    assert (first.root / "etc/gale/lb.toml").exists()

    with lab.traffic([f"{address}:80"], rate=50, keep=True) as traffic, ThreadPoolExecutor() as pool:
        until(lambda: None if sum(total.ok for total in traffic.totals.values()) > 20 else "requests", within_s=10)
        join = f"cluster join {first.ip} --token"
        node_token = create_token(first, "--role node")
        assert "admits only nodes" in second.ctl(f"{join} {node_token}", code=1)
        assert not second.tls("lb/ca.key").exists()
        # The first join is not followed by a start, as if it had been interrupted. That must not cost the quorum.
        second.ctl(f"{join} {token}")
        key = second.tls("lb/machine.key").read_bytes()
        await_voters(first, first)
        for machine, printed in zip(
            (second, third), pool.map(lambda new: new.ctl(f"{join} {token}"), (second, third)), strict=True
        ):
            machine.start(printed)
        assert second.tls("lb/machine.key").read_bytes() == key
        await_voters(third, first, second, third)
        grown_s = time.monotonic()
        until(lambda: None if traffic.between(grown_s).ok > 20 else "requests", within_s=10)
        until(lambda: None if answer("lb-1") and answer("lb-2") else "a load balancer as a client", within_s=10)

        removal = f"cluster remove {first.ip} --timeout 60"
        # The command is repeated until the load balancer is gone, and then says that it knows no such one.
        until(lambda: None if second.json(removal) or "not a load" in second.ctl(removal, None) else removal, 60)
        await_voters(second, second, third)
        first.kill()
        removed_s = time.monotonic()
        until(lambda: None if traffic.between(removed_s).ok > 20 else "requests", within_s=10)
        traffic.stop()
        assert traffic.final is not None
        assert not traffic.final.total.failed, traffic.final.total.failures
    assert answer()
    assert "its key is revoked" in first.ctl(f"cluster join {second.ip} --token {token}", code=1)

    # Tokens, joining and renewing all work without the machine that has made the authority.
    node.start(node.ctl(f"node join {third.ip} --token {node_token} --name web-9"))
    certificates = node.tls("node/machine.crt"), second.tls("lb/machine.crt")
    old = {certificate: age(certificate, third) for certificate in certificates}
    until(lambda: next((str(path) for path, pem in old.items() if path.read_bytes() == pem), None), STARTS_WITHIN_S)
    for certificate in certificates:
        assert read_certificates(certificate)[0].not_valid_after_utc > datetime.now(UTC) + timedelta(days=360)

    def not_routing() -> str | None:
        phases = {entry["id"]: entry["phase"] for entry in third.json("node list") or ()}
        return None if phases.get("web-9") == "routing" else f"{phases} {node.log.read_text()}"

    until(not_routing, STARTS_WITHIN_S, pause_s=0.3)
    assert not node.tls("node/ca.key").exists()

    second.ctl(f"cluster token revoke {node_token}")
    assert [listed["id"] for listed in second.json("cluster token list") if listed["role"] == "node"] == []
    assert "was revoked" in node.ctl(f"node join {third.ip} --token {node_token}", code=1)

    secrets = [token.split(".")[1].encode(), third.tls("lb/ca.key").read_bytes().splitlines()[1]]
    stored = [path for machine in machines for path in (machine.log, *machine.root.glob("var/lib/gale/*"))]
    assert not [path for path in stored if path.is_file() and any(secret in path.read_bytes() for secret in secrets)]
