"""Tests access lists and client bans in every mode, on open connections, across restarts, and with fail2ban."""

import json
import shutil
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import assert_intact
from tests.support.ctl import Ctl
from tests.support.labs import SINGLE
from tests.support.listed_nodes import edit
from tests.support.startup import start
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal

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
    until_equal(partial(answered, lab), count, STARTS_WITHIN_S)


@pytest.mark.release
def test_lists_and_bans_outlive_a_restart(lab: Lab) -> None:
    first = lab.store.config("lb-0").read_text()

    def reload(line: str, count: int) -> None:
        edit(lab, lambda _: first.replace("\nmode = ", f"\n{line}\nmode = "))
        until_answered(lab, count)

    with clients.flows(lab, clients.endpoint_of(lab, "l4", 4), 5, client="client") as kept:
        reload('allow = ["10.77.1.0/24"]', ALL // 2)
        lab.kill("lb-0")
        start(lab, "lb-0")
        until_answered(lab, ALL // 2)
        assert_intact(kept)
    reload(f"deny = {json.dumps(CLIENT)}", 0)
    reload("", ALL)

    assert "2 networks: banned" in Ctl.of(lab)("client ban", *CLIENT)
    until_answered(lab, 0)
    lab.kill("lb-0")
    start(lab, "lb-0")
    assert answered(lab) == 0
    Ctl.of(lab)("client unban", *CLIENT)
    until_answered(lab, ALL)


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
