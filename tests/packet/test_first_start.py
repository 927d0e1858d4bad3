"""Tests what the daemons say when they are started with the samples on a machine that those do not fit."""

import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gale.cli import first_start
from gale.config import load_lb
from gale.core.machine.installation import Installation
from gale.linux.netlink import attach
from gale.raft.disk import Disk
from tests.packet.network import CLIENT, PUBLIC, Network, namespace
from tests.packet.network import NODE as NODE_IP
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.usefixtures("bpf", "net"), pytest.mark.thorough("starts processes")]
SAMPLES = Path(__file__).parents[2] / "cmd"
LB = [sys.executable, "-m", "gale.cli.lb", "--config", str(SAMPLES / "lb.toml")]
NODE = [sys.executable, "-m", "gale.cli.node", "--config", str(SAMPLES / "node.toml")]
EMPTY_FOLDERS = 'mount -t tmpfs none /var/lib && mount -t tmpfs none /run && mount -t bpf none /sys/fs/bpf && exec "$@"'
ON_NEW_MACHINE = ["unshare", "--mount", "sh", "-c", EMPTY_FOLDERS, "sh"]
ADVICE = "To run a single one"


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*ON_NEW_MACHINE, *command], check=False, capture_output=True, text=True, timeout=300)


def obstacles(result: subprocess.CompletedProcess[str]) -> list[str]:
    return re.findall(r"(?m)^(?:gale-lb|warning: on this machine it will not work): (.*)", result.stderr)


@contextmanager
def running(command: list[str], folder: Path, *awaited: str) -> Iterator[None]:
    """Start a daemon, and wait until it has logged all the `awaited` texts."""
    log = folder / "log"
    with log.open("w") as file, subprocess.Popen([*ON_NEW_MACHINE, *command], cwd=folder, stderr=file) as daemon:
        try:
            until(
                lambda: None if all(text in log.read_text() for text in awaited) else f"log: {log.read_text()}",
                3 * STARTS_WITHIN_S,
            )
            yield
            assert daemon.poll() is None
        finally:
            daemon.kill()


@pytest.mark.release
@pytest.mark.parametrize(("address", "code", "count"), [("", 1, 4), ("192.0.2.1", 2, 3), ("192.168.1.2", 1, 2)])
def test_a_start_and_a_check_list_the_same_obstacles(net: Network, address: str, code: int, count: int) -> None:
    if address:
        net.ip(net.balancer, "link", "add", "eth0", "up", "type", "veth", "peer", "name", "peer")
        net.ip(net.balancer, "link", "set", "peer", "up")
        net.address(net.balancer, "eth0", [address])
    with socket.create_server(("", 5556)):
        started, checked = run(*LB), run(*LB, "--check")
    assert (started.returncode, checked.returncode, len(obstacles(started))) == (code, 0, count), started.stderr
    assert obstacles(started) == obstacles(checked)
    assert all(ADVICE in result.stderr for result in (started, checked))


@pytest.mark.release
def test_a_start_does_not_mistake_its_own_ports_for_obstacles(net: Network) -> None:
    net.ip(net.balancer, "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
    net.address(net.balancer, "eth0", ["192.168.1.2"])
    listed = obstacles(run(*LB))
    assert len(listed) == 3, "both links are down, and eth1 has no address"
    assert listed == obstacles(run(*LB, "--check"))


def test_a_start_without_privileges_lists_the_other_obstacles_too() -> None:
    started = run("setpriv", "--bounding-set=-all", "--inh-caps=-all", *LB)
    assert started.returncode == 1
    for text in ("needs root", "no interface eth0", "no interface eth1", "none of 192.168.1.2", ADVICE):
        assert started.stderr.count(text) == 1, started.stderr


def test_the_advice_leads_to_a_load_balancer_that_forwards(net: Network, tmp_path: Path) -> None:
    net.ip(net.balancer, "route", "add", "default", "via", CLIENT)
    *file, command = re.findall(r"(?m)^  (.*)", run(*LB).stderr)
    (tmp_path / "lb.toml").write_text("\n".join(file).replace('"10.0.0.5", "10.0.0.6"', f'"{CLIENT}"'))
    with namespace(net.client):
        server, client = socket.create_server((CLIENT, 80)), socket.socket()
    with server, client, running(shlex.split(command.strip().removeprefix("sudo ")), tmp_path, "event=forwarding"):
        client.settimeout(STARTS_WITHIN_S)
        until(lambda: "a connection" if client.connect_ex((PUBLIC, 80)) else None, STARTS_WITHIN_S)


def test_the_advice_uses_an_installed_unit_and_spares_a_former_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(first_start, "installation", lambda: Installation(has_unit=True))
    (tmp_path / "lb.toml").write_text((SAMPLES / "lb.toml").read_text().replace("/var/lib/gale", str(tmp_path)))
    config = load_lb(tmp_path / "lb.toml")
    assert re.search("(?s)as /etc/gale/lb.toml.*systemctl restart", first_start.single_load_balancer_advice(config))
    Disk(tmp_path).close()
    assert not first_start.single_load_balancer_advice(config)


@pytest.mark.release
def test_an_agent_logs_the_obstacles_and_keeps_trying(tmp_path: Path) -> None:
    checked = run(*NODE, "--check")
    (obstacle,) = obstacles(checked)
    assert (checked.returncode, "no route to 192.168.1.2 or" in obstacle) == (0, True)
    with running(NODE, tmp_path, obstacle, "no load balancer has answered since the start"):
        pass


QUICK_START = """
if [ -d /etc/gale ]; then mount -t tmpfs none /etc/gale; fi
"$1" -m gale.cli.lb --config lb.toml 2>log &
until grep -q event=forwarding log || ! kill -0 $!; do sleep 0.1; done
kill -INT $! && wait $! && cd / && echo stopped && read -r command && PATH=/usr/sbin:/usr/bin sh -c "$command"
"""


@pytest.mark.parametrize("how", ["advice", "reset"])
def test_the_forwarding_of_the_quick_start_can_be_ended(net: Network, tmp_path: Path, how: str) -> None:
    """The file's path is relative and has a space. The command is typed in another folder, without gale in PATH."""
    folder = tmp_path / "my site"
    folder.mkdir()
    service = f'[[service]]\nname = "web"\nport = 80\nnodes = ["{NODE_IP}"]\n'
    interfaces = '[public_interface]\nnet_interface_public = "public"\nclients_port = false\n'
    (folder / "lb.toml").write_text(f'{interfaces}[private_interface]\nnet_interface_private = "private"\n{service}')
    with namespace(net.node):
        server = socket.create_server((NODE_IP, 80))

    def is_served() -> bool:
        with namespace(net.client), socket.socket() as client:
            client.settimeout(2)
            return client.connect_ex((PUBLIC, 80)) == 0

    script = [*ON_NEW_MACHINE, "timeout", str(3 * STARTS_WITHIN_S), "sh", "-c", QUICK_START, "sh", sys.executable]
    with (
        server,
        subprocess.Popen(script, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as shell,
    ):
        assert shell.stdout
        assert shell.stdout.readline() == "stopped\n", (folder / "log").read_text()
        assert is_served()
        (command,) = re.findall(r"\((.*) removes them\)", (folder / "log").read_text())
        reset = shlex.join([sys.executable, "-m", "gale.cli.ctl", "cluster", "reset", "--yes"])
        shell.communicate(f"{command if how == 'advice' else reset}\n")
        assert (shell.returncode, is_served()) == (0, False)
        assert not attach.filter_names("private")
