"""Tests three load balancers whose files drift apart, because each edit is made on only one of them."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gale_lab.cluster import Lab
from tests.support.commands import gale
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.reconfigure import admit_reinstalled, reload
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = CLUSTER
pytestmark = pytest.mark.release

SHOP = '\n[[service]]\nname = "shop"\nport = 81\ntarget_port = 80\n'


def edit(lab: Lab, name: str, old: str, new: str) -> str:
    """Replace a text in a load balancer's file, and return the file's path."""
    file = lab.store.config(name)
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))
    return str(file)


@contextmanager
def until_logged(lab: Lab, name: str, pattern: str) -> Iterator[None]:
    """After the block, wait for a new line with this pattern in a load balancer's log."""
    before = len(lab.log(name))
    yield
    until(lambda: None if re.search(pattern, lab.log(name)[before:]) else f"{name} logs {pattern}", STARTS_WITHIN_S)


@pytest.mark.discards
def test_edits_of_older_files_add_up_and_a_conflict_is_refused(lab: Lab) -> None:
    edit(lab, "lb-0", "\n[state]", f"{SHOP}\n[state]")
    with until_logged(lab, "lb-0", 'is in force" changed="service shop: added"'):
        reload(lab, "lb-0")

    # A reload of an older file does what the previews have shown, and nothing else.
    file, line = edit(lab, "lb-1", '"1s"', '"4s"'), "node_health: checks_timeout 1000ms -> 4000ms"
    checked = gale(lab, "lb-1", "lb", "--config", file, "--check")
    assert f"would change the cluster's configuration:\n  {line}\nthe file lags behind" in checked.stdout, (
        checked.stderr
    )
    preview = Ctl.of(lab, "lb-1").json("config diff", file, code=None)["reload"]
    assert (preview["changes"], preview["lagging"]) == ([line], ["service shop"])
    with until_logged(lab, "lb-1", f'is in force" changed="{line}"'):
        reload(lab, "lb-1")
    assert f'"configuration reloaded" changed="{line}" file_lags_in="service shop"' in lab.log("lb-1")

    # The same key gets another value in the third file.
    file, both = edit(lab, "lb-2", '"1s"', '"5s"'), "checks_timeout is 5000ms in the file and 4000ms in the cluster"
    checked = gale(lab, "lb-2", "lb", "--config", file, "--check")
    assert (checked.returncode, checked.stdout, both in checked.stderr) == (2, "", True)
    with until_logged(lab, "lb-2", both):
        reload(lab, "lb-2")
    edit(lab, "lb-2", '"5s"', '"1s"')

    # A key that needs a restart fails the check of the running file, but not that of a copy, which Ansible makes.
    edit(lab, "lb-2", "[public_interface]", "[public_interface]\narp_per_second = 77")
    for path, code in ((file, 2), (shutil.copy(file, f"{file}.new"), 0)):
        checked = gale(lab, "lb-2", "lb", "--config", path, "--check")
        assert (checked.returncode, "arp_per_second" in checked.stdout + checked.stderr) == (code, True), checked
    edit(lab, "lb-2", "\narp_per_second = 77", "")

    # One file is edited while its gale-lb is stopped. Another load balancer also loses its state directory.
    for name, old, new, words in (
        ("lb-1", "routing = 3", "routing = 2", "checks_before_routing 3 -> 2"),
        ("lb-2", "\n[state]", '\n[[service]]\nname = "mail"\nport = 25\n[state]', "service mail: added"),
    ):
        lab.stop(name)
        edit(lab, name, old, new)
        if name == "lb-2":
            shutil.rmtree(lab.store.state(name))
        with until_logged(lab, name, f"is in force.*{words}"):
            lab.start(name)
            if name == "lb-2":
                admit_reinstalled(lab, name)

    exported = Ctl.of(lab, "lb-2").json("config export")
    assert [service["name"] for service in exported["service"]] == ["default", "shop", "mail"]
    assert [exported["node_health"][key] for key in ("checks_timeout", "checks_before_routing")] == ["4000ms", 2]
    status = Ctl.of(lab).json("cluster status")
    assert [(lb["reason"], lb["problems"].get("configuration")) for lb in status["load_balancers"]] == [("", None)] * 3
