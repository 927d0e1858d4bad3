"""Tests three load balancers whose files drift apart, because each edit is made on only one of them."""

import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

from gale_lab.cluster import Lab
from tests.support.labs import lenient_lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("restarts of load balancers")

SHOP = '\n[[service]]\nname = "shop"\nport = 81\ntarget_port = 80\n'


def gale(lab: Lab, name: str, program: str, *words: str) -> subprocess.CompletedProcess[str]:
    return lab.run(name, [sys.executable, "-m", f"gale.cli.{program}", *words], timeout_s=120)


def edit(lab: Lab, name: str, old: str, new: str) -> str:
    """Replace a text in a load balancer's file, and return the file's path."""
    file = lab.store.config(name)
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))
    return str(file)


def await_log(lab: Lab, name: str, words: str) -> None:
    until(lambda: None if words in lab.log(name) else f"{name} logs {words}", STARTS_WITHIN_S)


def reload(lab: Lab, name: str, words: str) -> None:
    os.kill(lab.running(name)["lb"].pid, signal.SIGHUP)
    await_log(lab, name, words)


@pytest.mark.lab(lenient_lab(nodes=1))
@pytest.mark.discards
def test_edits_of_older_files_add_up_and_a_conflict_is_refused(lab: Lab) -> None:
    edit(lab, "lb-0", "\n[state]", f"{SHOP}\n[state]")
    reload(lab, "lb-0", 'is in force" changed="service shop: added"')

    # A reload of an older file does what the previews have shown, and nothing else.
    file, line = edit(lab, "lb-1", '"3s"', '"4s"'), "node_health: checks_timeout 3000ms -> 4000ms"
    checked = gale(lab, "lb-1", "lb", "--config", file, "--check")
    assert f"would change the cluster's configuration:\n  {line}\nthe file lags behind" in checked.stdout, (
        checked.stderr
    )
    preview = json.loads(gale(lab, "lb-1", "ctl", "config", "diff", file, "-o", "json").stdout)["reload"]
    assert (preview["changes"], preview["lagging"]) == ([line], ["service shop"])
    reload(lab, "lb-1", f'is in force" changed="{line}"')
    assert f'"configuration reloaded" changed="{line}" file_lags_in="service shop"' in lab.log("lb-1")

    # The same key gets another value in the third file.
    file, both = edit(lab, "lb-2", '"3s"', '"5s"'), "checks_timeout is 5000ms in the file and 4000ms in the cluster"
    checked = gale(lab, "lb-2", "lb", "--config", file, "--check")
    assert (checked.returncode, checked.stdout, both in checked.stderr) == (2, "", True)
    reload(lab, "lb-2", both)
    edit(lab, "lb-2", '"5s"', '"3s"')

    # A key that needs a restart fails the check of the running file, but not that of a copy, which Ansible makes.
    edit(lab, "lb-2", "[public_interface]", "[public_interface]\narp_per_second = 77")
    for path, code in ((file, 2), (shutil.copy(file, f"{file}.new"), 0)):
        checked = gale(lab, "lb-2", "lb", "--config", path, "--check")
        assert (checked.returncode, "arp_per_second" in checked.stdout + checked.stderr) == (code, True), checked
    edit(lab, "lb-2", "\narp_per_second = 77", "")

    # One file is edited while its gale-lb is stopped. Another load balancer also loses its state directory.
    for name, old, new, words in (
        ("lb-1", "routing = 1", "routing = 2", "checks_before_routing 1 -> 2"),
        ("lb-2", "\n[state]", '\n[[service]]\nname = "mail"\nport = 25\n[state]', "service mail: added"),
    ):
        lab.stop(name)
        edit(lab, name, old, new)
        if name == "lb-2":
            shutil.rmtree(lab.store.state(name))
        lab.start(name)
        until(lambda n=name, w=words: None if w in lab.log(n).partition("is in force")[2] else w, STARTS_WITHIN_S)  # type: ignore[misc]

    exported = json.loads(gale(lab, "lb-2", "ctl", "config", "export", "-o", "json").stdout)
    assert [service["name"] for service in exported["service"]] == ["default", "shop", "mail"]
    assert (exported["node_health"]["checks_timeout"], exported["node_health"]["checks_before_routing"]) == (
        "4000ms",
        2,
    )
    status = json.loads(gale(lab, "lb-0", "ctl", "cluster", "status", "-o", "json").stdout)
    assert [(lb["reason"], lb["problems"].get("configuration")) for lb in status["load_balancers"]] == [("", None)] * 3
