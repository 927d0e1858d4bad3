"""Changes the settings of a running lab, which is much faster than building another one.

    with reconfigured(lab, checks_timeout="1s", black_list_after_fails=1): ...

The keywords are fields of LabOptions, and `lab.options` follows them. They cannot change the machines or the network.
"""

import re
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions, server_arguments
from tests.support.commands import run
from tests.support.ctl import Ctl
from tests.support.startup import start
from tests.support.waiting import STARTS_WITHIN_S, until, until_shown

RELOAD_OUTCOME = re.compile(r"configuration (?:not )?reloaded.*")
NEEDS_RESTART = "only a restart changes"


@contextmanager
def reconfigured(lab: Lab, **changes: Any) -> Iterator[None]:
    """Change a lab's options for the duration of the block.

    Afterwards, the configuration files are as before, even if the block has edited them itself. Nothing is restored
    after an exception, because a failed test's lab is not used again.
    """
    options, files = lab.options, _read_files(lab)
    if changes:
        reconfigure(lab, **changes)
    yield
    _apply(lab, options, files)


def reconfigure(lab: Lab, **changes: Any) -> None:
    """Change a lab's options for good. This suits a test that is marked `discards`."""
    _apply(lab, replace(lab.options, **changes), {})


@contextmanager
def without_firewalls(lab: Lab) -> Iterator[None]:
    """Let a site's machines accept every packet during the block. Their rules know only the lab's first services."""

    def set_policy(policy: str) -> None:
        for machine in (*lab.topology.lbs, *lab.topology.node_instances):
            run(lab, machine.name, "nft", f"chain inet site input {{ policy {policy}; }}")

    set_policy("accept")
    yield
    set_policy("drop")


def reload(lab: Lab, name: str) -> str:
    """Make a machine's gale-lb or gale-node read its file again, and return the outcome that it logs."""
    running, before = lab.running(name), len(RELOAD_OUTCOME.findall(lab.log(name)))
    processes.send(running.get("lb") or running["agent"], signal.SIGHUP)

    def outcomes() -> list[str]:
        return RELOAD_OUTCOME.findall(lab.log(name))[before:]

    until(lambda: None if outcomes() else f"{name} has not reloaded", within_s=10, pause_s=0.05)
    return outcomes()[0]


def _read_files(lab: Lab) -> dict[str, str]:
    names = [machine.name for machine in (*lab.topology.lbs, *lab.topology.node_instances)]
    return {name: lab.store.config(name).read_text() for name in names}


def _apply(lab: Lab, options: LabOptions, files: Mapping[str, str]) -> None:
    """Write these files, or else those that follow from the options, and wait until the running programs use them."""
    assert options.topology(lab.prefix) == lab.topology, "these options need other machines or another network"
    before, servers_change = _read_files(lab), server_arguments(options) != server_arguments(lab.options)
    with lab.edit_record() as record:
        record.options = options
    for name in before:
        if files:
            lab.store.config(name).write_text(files[name])
        else:
            lab.configure(name)
        if servers_change and (server := lab.running(name).get("server")):
            processes.kill([server])
            lab.start(name)
            pid = lab.running(name)["server"].pid
            until_shown(partial(run, lab, name, "ss -Hltnp"), f"pid={pid},", STARTS_WITHIN_S)
    edited = [name for name, text in _read_files(lab).items() if text != before[name]]
    for name in edited:
        start_again = start if "lb" in lab.running(name) else Lab.start
        if reload_or_stop(lab, name):
            start_again(lab, name)
    for name in edited:
        if "lb" in lab.running(name):
            until(partial(missing_edit, lab, name), STARTS_WITHIN_S, pause_s=0.1)


def reload_or_stop(lab: Lab, name: str) -> bool:
    """Let a machine's program read its file again, if it runs. Stop it if it needs a restart, and say so."""
    if not lab.running(name).keys() & {"lb", "agent"}:
        return False
    outcome = reload(lab, name)
    if needs_restart := NEEDS_RESTART in outcome:
        lab.stop(name)
    assert needs_restart or "not reloaded" not in outcome, f"{name}: {outcome}"
    return needs_restart


def missing_edit(lab: Lab, name: str) -> str | None:
    """Return None once a load balancer has a quorum, and another reload of its file would change nothing."""
    ctl = Ctl.of(lab, name)
    if not (ctl.json("cluster status", code=None) or {}).get("quorum"):
        return f"{name} has no quorum"
    preview = (ctl.json("config diff", lab.store.config(name), code=None) or {}).get("reload", {})
    return None if preview.get("changes") == [] and not preview["refusal"] else f"a reload of {name}: {preview}"


def admit_reinstalled(lab: Lab, name: str) -> None:
    """Run the command that the status of lb-0 advises for a load balancer that has started without its key."""
    command = f"cluster admit {lab.topology.instance(name).private}"
    until_shown(lambda: Ctl.of(lab)("status", code=None).replace("\n", " "), "cluster admit", STARTS_WITHIN_S, 0.5)
    for _ in range(2):
        assert "would accept the new key" in Ctl.of(lab)(command, "--dry-run")
    assert "accepts the new key" in Ctl.of(lab)(command)
