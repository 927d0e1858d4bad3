"""Defines the failures and changes that bench/change.py applies to gale and HAProxy at the same moment.

Each scenario is undone, and the lab has recovered, before the next one starts.
"""

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from bench.proxies import Proxies
from gale.errors import HostError
from gale_lab.cluster import Lab
from gale_lab.faults import Faults

NODE, LOAD_BALANCER, NEXT = "node-2", "lb-0", "lb-1"
ROUTES_MOVE_S = 0.3
"""A network with BFD takes about this long to route around a dead machine."""
RESTART_S = 1.0
RECOVERS_WITHIN_S = 30.0


@dataclass(frozen=True, slots=True)
class Setup:
    """A Setup is what a scenario acts on: the lab, its fault injector, and the HAProxy processes in it."""

    lab: Lab
    faults: Faults
    proxies: Proxies


@dataclass(frozen=True, slots=True)
class Scenario:
    """A Scenario is one event that clients may notice.

    Clients are observed during and after `trigger`, but not during `before` and `after`, which prepare and undo it.
    `dead` names the node that dies, if any, because its connections are expected to break.
    """

    name: str
    trigger: Callable[[Setup], None]
    after: Callable[[Setup], None]
    before: Callable[[Setup], None] = lambda setup: None
    dead: str = ""


def scenarios() -> list[Scenario]:
    """Return the scenarios that apply to both gale and HAProxy."""
    return [
        Scenario("nothing happens", lambda setup: None, lambda setup: None),
        Scenario("a node's programs die", lambda setup: setup.lab.kill(NODE), _start_node, dead=NODE),
        Scenario(
            "a node's machine dies",
            lambda setup: setup.faults.isolate(NODE),
            lambda setup: setup.faults.repair(),
            dead=NODE,
        ),
        Scenario("a node is added", _start_node, lambda setup: None, before=_stop_node),
        Scenario("a node is drained", drain, undrain),
        Scenario("the load balancer's machine dies", _lose_machine, lambda setup: setup.faults.repair()),
    ]


def wait_recovered(setup: Setup) -> None:
    """Wait until gale and HAProxy both send traffic to all nodes again."""
    setup.lab.wait_routing(RECOVERS_WITHIN_S)
    setup.proxies.wait_up()


def _start_node(setup: Setup) -> None:
    setup.lab.start(NODE)


def _stop_node(setup: Setup) -> None:
    setup.lab.stop(NODE)
    time.sleep(RESTART_S)


def drain(setup: Setup) -> None:
    setup.proxies.set_drain(NODE, True)
    _node_command(setup, "drain")


def undrain(setup: Setup) -> None:
    setup.proxies.set_drain(NODE, False)
    _node_command(setup, "undrain")


def _node_command(setup: Setup, command: str) -> None:
    done = setup.lab.run(LOAD_BALANCER, [sys.executable, "-P", "-m", "gale.cli.ctl", "node", command, NODE])
    if done.returncode:
        raise HostError(f"gale-ctl node {command} {NODE}: {done.stderr.strip()}")


def _lose_machine(setup: Setup) -> None:
    setup.faults.isolate(LOAD_BALANCER)
    time.sleep(ROUTES_MOVE_S)
    setup.faults.move_address(LOAD_BALANCER, NEXT)
