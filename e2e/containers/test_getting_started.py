"""docs/GETTING-STARTED.md and the keepalived of docs/HIGH-AVAILABILITY.md, typed block by block on machines with their
very names
and addresses, with the package built for their release. Then gale-lb stops where keepalived has put the address."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from e2e.containers.base import make_base
from e2e.containers.doc_commands import CLIENTS, GETTING_STARTED, blocks
from e2e.containers.machines import Machine, in_network, network
from e2e.waiting import until

pytestmark = pytest.mark.timeout(5400)
NETWORKS = {"eth0": ("private", "192.168.1"), "eth1": ("public", "203.0.113")}
NUMBERS = {"lb-0": 2, "lb-1": 3, "lb-2": 4, "admin": 9, "web-1": 11}
LOAD_BALANCERS = ("lb-0", "lb-1", "lb-2")
BUILT = "admin, in the clone"
"""By the fixture `package`."""
WEB_SERVER = "echo web-1 >/srv/index.html; systemd-run --quiet --unit=web python3 -m http.server 80 --directory /srv"
SERVES_WITHIN_S = 90.0
STATUS = "sudo gale-ctl cluster status\n"
ADDRESS = "203.0.113.20"


@pytest.fixture
def machines(suite: str, package: Path) -> Iterator[dict[str, Machine]]:
    """What the page says to type on all is typed on one, whose disk the others begin with."""
    first = Machine(f"{suite}-all", 99, make_base(suite), NETWORKS)
    made: dict[str, Machine] = {}
    with network(NETWORKS), ThreadPoolExecutor() as pool:
        try:
            first.make()
            shutil.copy(package, first.root / "root")
            first.boot()
            for block in blocks(GETTING_STARTED):
                if block.where == ("all",):
                    typed(first, block.text)
            installed = first.as_base()
            made |= {name: Machine(name, number, installed, NETWORKS) for name, number in NUMBERS.items()}
            for machine in made.values():
                machine.make()
            _know_each_other(made)
            list(pool.map(Machine.boot, made.values()))
            made["web-1"].run(WEB_SERVER)
            yield made
        finally:
            list(pool.map(Machine.destroy, made.values()))
            first.destroy()


def typed(machine: Machine, text: str) -> str:
    try:
        return machine.run(f"cd /root\nset -e\n{text}")
    except RuntimeError as error:
        error.add_note(machine.run("journalctl --no-pager --unit=gale-lb --lines=40"))
        raise


def _know_each_other(machines: dict[str, Machine]) -> None:
    """`admin` may log in everywhere as root."""
    admin = machines["admin"]
    keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519"]
    subprocess.run(
        ["chroot", admin.root, "/bin/sh", "-ec", f"mkdir -p -m 700 /root/.ssh; {_shell(keygen)}"], check=True
    )
    admin.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    key = (admin.root / "root/.ssh/id_ed25519.pub").read_text()
    for machine in machines.values():
        machine.write("/root/.ssh/authorized_keys", key)


def _shell(words: list[str]) -> str:
    return " ".join(f"'{word}'" for word in words)


def asked(text: str) -> "subprocess.CompletedProcess[str]":
    """By a client on the public network."""
    curl = text.replace("curl ", "curl --silent --show-error --fail --max-time 2 ")
    return subprocess.run(in_network("bash", "-ec", curl), check=False, capture_output=True, text=True)


def unanswered(text: str) -> str | None:
    done = asked(text)
    answers = done.stdout.split()
    return None if answers and set(answers) == {"web-1"} and not done.returncode else done.stdout + done.stderr


def test_every_block_does_what_the_page_says(machines: dict[str, Machine], capfd: pytest.CaptureFixture[str]) -> None:
    began = time.monotonic()

    for block in (*blocks(GETTING_STARTED), *blocks(CLIENTS)):
        if block == next(blocks(CLIENTS)):
            _moves_with_its_holder(machines)
            _give_video_an_address(machines)
        if block.where in (("all",), (BUILT,)):
            continue
        with capfd.disabled():
            heading = f"{', '.join(block.where)}: {block.text.splitlines()[0]}"
            sys.stdout.write(f"\n{time.monotonic() - began:4.0f} s  {heading[:100]}")
            sys.stdout.flush()
        if block.where == ("a client",):
            until(partial(unanswered, block.text), SERVES_WITHIN_S)
            continue
        if block.text == STATUS:  # the third one has just been started
            until(partial(_lacking, machines["lb-0"]), SERVES_WITHIN_S)
            continue
        with ThreadPoolExecutor() as pool:
            answers = list(pool.map(partial(typed, text=block.text), map(machines.__getitem__, block.where)))
        assert "warning: on this machine" not in "".join(answers)

    _outlives_its_holder(machines)


def _lacking(machine: Machine) -> str | None:
    """A status that is not what the page promises, or the error of a gale-lb that still starts."""
    status = machine.run(f"{STATUS.strip()} 2>&1 || true")
    return None if status.count("follower") == 2 and "0 of 0 nodes route" in status else status


def _moves_with_its_holder(machines: dict[str, Machine]) -> None:
    """The floating address."""
    lb = machines["lb-0"]
    (address,) = json.loads(lb.run("gale-ctl address list -o json"))
    holder = next(name for name in LOAD_BALANCERS if address["holder"].startswith(f"192.168.1.{NUMBERS[name]}:"))
    machines[holder].run("systemctl stop gale-lb")
    for _ in range(20):
        assert unanswered("curl http://203.0.113.10:8080/") is None
    machines[holder].run("systemctl start gale-lb")


def _give_video_an_address(machines: dict[str, Machine]) -> None:
    """Serve it at the address that keepalived moves. The tutorial has made it the last table of lb-0's lb.toml."""
    machines["lb-0"].run(f"echo 'addresses = [\"{ADDRESS}\"]' >>/etc/gale/lb.toml && systemctl reload gale-lb")


def _outlives_its_holder(machines: dict[str, Machine]) -> None:
    def holders() -> list[str]:
        return [name for name in LOAD_BALANCERS if f" {ADDRESS}/" in machines[name].run("ip -4 address show dev eth1")]

    until(lambda: None if len(holders()) == 1 else f"{holders()} hold {ADDRESS}", SERVES_WITHIN_S)
    (first,) = holders()
    until(lambda: unanswered(f"curl http://{ADDRESS}/"), SERVES_WITHIN_S)
    machines[first].run("systemctl stop gale-lb")
    until(lambda: None if holders() and first not in holders() else f"{holders()} hold {ADDRESS}", SERVES_WITHIN_S)
    until(lambda: unanswered(f"curl http://{ADDRESS}/"), SERVES_WITHIN_S)
