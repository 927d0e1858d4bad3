"""Reads the phases of a lab's nodes, and edits its configuration while it runs."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from gale_lab.cluster import Lab
from tests.support.connections import web_page
from tests.support.ctl import Ctl
from tests.support.reconfigure import reconfigure, reload
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal, until_shown


def status_page(lab: Lab, name: str = "lb-0") -> Any:
    return json.loads(web_page(lab, name, "/page.json"))


def phases(lab: Lab) -> dict[str, str]:
    return {node["name"]: node["phase"] for node in status_page(lab)["nodes"]}


def mismatch(found: object, wanted: object) -> str | None:
    """Return None if the values are equal, and otherwise a message for `until`."""
    return None if found == wanted else f"{wanted}: it is {found}"


def member_counts(lab: Lab) -> dict[str, int]:
    """Return how many members of each service receive traffic."""
    return {service["name"]: service["nodes"] for service in status_page(lab)["services"]}


def service_table(name: str, port: int, target_port: int, member: str, more: str = "") -> str:
    return f'\n[[service]]\nname = "{name}"\nport = {port}\ntarget_port = {target_port}\nnodes = ["{member}"]\n{more}\n'


def wait_for_members(lab: Lab, names: list[str], count: int) -> None:
    """Wait until each of these services has so many members with slots, in the kernel of every load balancer."""

    def missing(lb: str) -> str | None:
        shown = status_page(lab, lb)
        members = {service["name"]: service["nodes"] for service in shown["services"] if service["name"] in names}
        written = shown["cluster"]["generation"] == shown["cluster"]["committed"]
        return mismatch((members, written), (dict.fromkeys(names, count), True))

    for lb in lab.topology.lbs:
        until(partial(missing, lb.name), within_s=20, pause_s=0.2)


def rewrite(lab: Lab, change: Callable[[str], str], name: str = "lb-0") -> Path:
    """Change a machine's configuration file without a reload, and return its path."""
    file = lab.store.config(name)
    file.write_text(change(file.read_text()))
    return file


def edit(lab: Lab, change: Callable[[str], str], name: str = "lb-0") -> None:
    """Change a machine's configuration file, and wait until its gale-lb or gale-node has read it."""
    rewrite(lab, change, name)
    reload(lab, name)


def relax_checks(lab: Lab) -> None:
    """Give the lab CLUSTER the `checks_timeout` of the others, until it is restored for the next test."""
    edit(lab, lambda text: text.replace('checks_timeout = "1s"', 'checks_timeout = "3s"'))
    until_shown(partial(Ctl.of(lab), "config export"), 'checks_timeout = "3000ms"', 10)


def start_agents(lab: Lab) -> None:
    """Let the listed nodes run gale-node instead. The lab cannot be shared afterwards."""
    reconfigure(lab, agentless=False)
    for node in lab.topology.node_instances:
        lab.start(node.name)

    def states() -> set[tuple[str, bool]]:
        return {(node["phase"], node["checked_by"] == "load balancers") for node in Ctl.of(lab).json("node list")}

    until_equal(states, {("routing", False)}, STARTS_WITHIN_S, pause_s=0.2)


def await_programs(lab: Lab) -> None:
    """Wait until no load balancer is still loading BPF programs for a change that it has applied."""
    status = partial(Ctl.of(lab), "status -o json", code=None)
    until(lambda: shown if "loading new programs" in (shown := status()) else None, STARTS_WITHIN_S, 0.2)
