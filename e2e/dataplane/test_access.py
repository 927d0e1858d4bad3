"""Tests access lists and client bans in every mode, on open connections, across restarts, and with fail2ban."""

import json
import os
import shutil
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

from gale_lab import netns, processes
from gale_lab.cluster import Lab
from gale_lab.topology import CLIENTS_PORT
from tests.support import clients
from tests.support.ctl import Ctl
from tests.support.labs import SINGLE
from tests.support.startup import start
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = SINGLE
CLIENT = ("10.77.1.200", "fd77:1::200")
ALL = len(clients.MATRIX)
FAIL2BAN = {
    "fail2ban.conf": "[Definition]\nloglevel = INFO\nlogtarget = STDERR\nsyslogsocket = auto\ndbfile = None\n"
    "socket = {folder}/sock\npidfile = {folder}/pid\n",
    "jail.conf": """[login]
enabled = true
usedns = no
ignoreself = false
filter =
logpath = {folder}/log
datepattern = {{EPOCH}}
failregex = wrong password from <ADDR>$
maxretry = 2
bantime = 1h
action = gale[gale_ctl="{python} -m gale.cli.ctl", options="--server 127.0.0.1:5555"]
""",
    "action.d/gale.conf": (Path(__file__).parents[2] / "fail2ban/gale.conf").read_text(),
    "log": "{now} wrong password from 10.77.1.200\n" * 2,
}


def answered(lab: Lab) -> int:
    """Send one request in each mode and IP version, and return how many got a response."""
    urls = [f"http://{clients.endpoint_of(lab, *cell)}/" for cell in clients.MATRIX]
    return lab.run("client", ["curl", "-sgZ", "--parallel-immediate", "-m", "0.5", *urls]).stdout.count("node-")


def until_answered(lab: Lab, count: int) -> None:
    until(lambda: None if (now := answered(lab)) == count else f"{now} answer, not {count}", STARTS_WITHIN_S)


def connections_on_nodes(lab: Lab) -> set[str]:
    """Return both ends of each connection that a node has open for the l4 service."""
    command = ["ss", "-Htn", "state", "established", "sport", str(lab.options.service("l4").target_port)]
    lines = [line for node in clients.nodes(lab) for line in lab.run(node, command).stdout.splitlines()]
    return {" ".join(line.split()[2:]) for line in lines}


def restart(lab: Lab) -> None:
    lab.kill("lb-0")
    start(lab, "lb-0")


@pytest.mark.release("CI tests bans and restarts separately")
def test_a_ban_ends_connections_and_outlives_a_restart(lab: Lab) -> None:
    until_answered(lab, ALL)
    endpoint = clients.endpoint_of(lab, "l4", 4).partition(":")[0], CLIENTS_PORT
    earlier = connections_on_nodes(lab)
    with netns.inside(lab.topology.client.namespace, lambda: socket.create_connection(endpoint, WAIT_S)) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n")
        assert connection.recv(1_000)
        own = connections_on_nodes(lab) - earlier
        assert own
        assert "2 networks: banned" in Ctl.of(lab)("client ban", *CLIENT)
        until_answered(lab, 0)
        until(lambda: ", ".join(own & connections_on_nodes(lab)) or None, STARTS_WITHIN_S)
    restart(lab)
    assert answered(lab) == 0
    Ctl.of(lab)("client unban", *CLIENT)
    until_answered(lab, ALL)


@pytest.mark.release
def test_lists_change_by_a_reload_and_outlive_a_restart(lab: Lab) -> None:
    file = lab.store.config("lb-0")
    first = file.read_text()

    def reload(line: str, count: int) -> None:
        file.write_text(first.replace("\nmode = ", f"\n{line}\nmode = "))
        os.kill(lab.running("lb-0")["lb"].pid, signal.SIGHUP)
        until_answered(lab, count)

    with clients.flows(lab, clients.endpoint_of(lab, "l4", 4), 5, client="client") as kept:
        reload('allow = ["10.77.1.0/24"]', ALL // 2)
        restart(lab)
        until_answered(lab, ALL // 2)
        clients.wait_for_round(kept, time.monotonic())
    assert not kept.broken
    reload(f"deny = {json.dumps(CLIENT)}", 0)
    reload("", ALL)
    file.write_text(first)


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("fail2ban-server"), reason="needs fail2ban")
def test_fail2ban(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("f2b")  # This path is short enough for a Unix socket.
    (folder / "action.d").mkdir()
    for name, text in FAIL2BAN.items():
        (folder / name).write_text(text.format(folder=folder, python=sys.executable, now=int(time.time())))

    def owners() -> list[str]:
        return [ban["owner"] for ban in Ctl.of(lab).json("client list")["bans"]]

    command = ["fail2ban-server", "-c", str(folder), "-f", "start"]
    server = processes.spawn(lab.topology.lbs[0].namespace, command, folder / "said")
    try:
        until(lambda: None if "jail login" in lab.log("lb-0") else (folder / "said").read_text() + ".", WAIT_S)
        until_answered(lab, ALL // 2)
        (ban,) = Ctl.of(lab).json("client list")["bans"]
        assert (ban["why"], bool(ban["until"])) == ("fail2ban, jail login", True)
        assert ban["owner"].startswith("fail2ban/")
        Ctl.of(lab)("client ban", CLIENT[0], "--owner", "another jail")
        fail2ban = ["fail2ban-client", "-c", str(folder)]
        for lifting in (["unban", CLIENT[0]], ["stop", "login"]):  # The second command runs actionflush.
            lab.run("lb-0", [*fail2ban, "set", "login", "banip", CLIENT[0]])
            until(lambda: None if len(owners()) == 2 else f"the owners are {owners()}", WAIT_S)
            lab.run("lb-0", [*fail2ban, *lifting])
            until(lambda: None if owners() == ["another jail"] else f"the owners are {owners()}", WAIT_S)
        until_answered(lab, ALL // 2)
        Ctl.of(lab)("client unban", CLIENT[0])
        until_answered(lab, ALL)
    finally:
        processes.kill([server])
