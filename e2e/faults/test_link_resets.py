"""Tests that load balancers take turns when they replace their programs, because some cards then reset their link.

The switch imitates such a card: it unplugs a port shortly after the XDP program behind it has changed.
"""

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise

import pytest

from e2e.faults.results import Results
from gale_lab import switch_ports
from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import lenient_lab

RESET_S, POLL_S, PAUSE_MAX_S = 3.0, 0.1, 1.5
PAIR = lenient_lab(load_balancers=2, nodes=1, floating=True, one_arm=True)
THREE = lenient_lab(nodes=1, floating=True, one_arm=True)
ROUTED = lenient_lab(nodes=1, routed=True)
pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.fresh_lab, pytest.mark.timeout(300)]


@contextmanager
def resetting_cards(lab: Lab) -> Iterator[list[tuple[float, str]]]:
    """Reset the link of each load balancer whose program changes. Yield the times and names of those resets."""
    resets, is_over = list[tuple[float, str]](), threading.Event()
    interface = "private" if lab.options.one_arm else "public"

    def program(name: str) -> int:
        (link,) = json.loads(lab.run(name, ["ip", "-json", "link", "show", interface]).stdout)
        return int(link["xdp"]["prog"]["id"])

    def imitate(name: str, before: int) -> None:
        while not is_over.wait(POLL_S):
            if (now := program(name)) != before:
                before = now
                resets.append((time.monotonic(), name))
                switch_ports.plug(lab.topology, lab.topology.instance(name), interface, plugged=False)
                time.sleep(RESET_S)
                switch_ports.plug(lab.topology, lab.topology.instance(name), interface, plugged=True)

    with ThreadPoolExecutor(len(lab.topology.lbs)) as threads:
        cards = [threads.submit(imitate, lb.name, program(lb.name)) for lb in lab.topology.lbs]
        try:
            yield resets
            time.sleep(RESET_S)
        finally:
            is_over.set()
        for card in cards:
            card.result()


def replace_programs(lab: Lab, asked: str) -> list[str]:
    """Add the first service with SYN cookies, require separate resets, and return the load balancers in their order."""
    with resetting_cards(lab) as resets:
        Ctl.of(lab, asked)("service set other --port 81 --target-port 80 --set 'syn_cookies=\"auto\"'")
    assert sorted(name for _, name in resets) == sorted(helpers.others(lab))
    assert all(later - earlier > RESET_S for (earlier, _), (later, _) in pairwise(resets)), resets
    return [name for _, name in resets]


@pytest.mark.parametrize(
    "size", [pytest.param(options.load_balancers, marks=pytest.mark.lab(options)) for options in (PAIR, THREE)]
)
def test_the_holder_goes_last_and_clients_notice_only_a_failover(lab: Lab, results: Results, size: int) -> None:
    holder = wait_for_holder(lab)
    with clients.flows(lab, lab.topology.endpoints[0], 20) as flows:
        order = replace_programs(lab, holder)
        clients.wait_for_round(flows, within_s=30)
    longest_s = max(round_.longest_s for round_ in flows.rounds)
    assert order[-1] == holder
    assert lab.log(holder).count("the new programs wait for another load balancer")
    results.check(
        "failover",
        f"new programs reset the only card of {size} load balancers for {RESET_S:g} s",
        f"no connection breaks or waits over {PAUSE_MAX_S:g} s",
        f"{len(flows.broken)} broke, longest wait {longest_s:.2f} s",
        not flows.broken and results.in_time(longest_s <= PAUSE_MAX_S),
    )


@pytest.mark.lab(ROUTED)
def test_load_balancers_that_all_announce_a_route_take_turns(lab: Lab) -> None:
    replace_programs(lab, "lb-0")
