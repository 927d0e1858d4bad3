"""Finds the holder of a lab's floating address, and measures what clients notice during a failover."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from gale.core.floating.flow_sharing import NEVER_MS
from gale_lab.clients.feed import TrafficFeed
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.arp import ArpReplies, sending_arp_requests
from tests.support.clients import FlowFeed, keep_flows, wait_for_round
from tests.support.connections import service_addresses
from tests.support.ctl import Ctl
from tests.support.flows import ANSWER_TIMEOUT_S
from tests.support.waiting import until, until_found

POLL_S = 0.1
RATE = 50  # This many new connections are opened per second.


def _addresses(lab: Lab, name: str) -> list[Any]:
    """Return the floating addresses as a load balancer lists them, or nothing if it does not answer in time."""
    addresses = Ctl.of(lab, name).json("address list --timeout 3", code=(0, 1, 3))
    return addresses if isinstance(addresses, list) else []


def holder(lab: Lab, asked: str | None = None) -> str:
    """Return the name of the address's holder, or "" if there is none or gale-ctl got no reply.

    `asked` is the load balancer to query. By default it is the last one that is running.
    """
    addresses = _addresses(lab, asked or helpers.others(lab)[-1])
    if not addresses or not addresses[0]["holder"]:
        return ""
    return helpers.name_of(lab, addresses[0]["holder"].rpartition(":")[0])


@dataclass(slots=True)
class FailoverLoad:
    """A FailoverLoad is the client activity that runs during a fault: open flows, new connections and ARP requests."""

    flows: FlowFeed
    traffic: TrafficFeed
    answers: ArpReplies
    began_s: float

    @property
    def broken(self) -> int:
        return len(self.flows.broken)

    def longest_s(self) -> float:
        """Return the longest time that a request has waited for its response since the fault began."""
        return max((round_.longest_s for round_ in self.flows.rounds if round_.ended_s > self.began_s), default=inf)


@contextmanager
def under_flows(lab: Lab, count: int, answer_within_s: float = ANSWER_TIMEOUT_S) -> Iterator[FailoverLoad]:
    """Keep `count` connections busy with requests, open new ones, and send ARP requests for the floating address."""
    (at,) = lab.topology.endpoints
    client = lab.topology.client
    with (
        lab.measuring_pauses(),
        keep_flows(lab, at, count, interval_s=0.2, answer_within_s=answer_within_s) as flows,
        lab.traffic(rate=RATE) as traffic,
        sending_arp_requests(client, "public", at.partition(":")[0]) as answers,
    ):
        until(lambda: None if flows.last else "the first answers", within_s=30)
        assert flows.rounds[0].alive == count, f"these flows broke before the fault: {flows.broken}"
        yield FailoverLoad(flows, traffic, answers, time.monotonic())
        wait_for_round(flows, within_s=30)


def wait_for_standbys(lab: Lab) -> None:
    """Wait until every running load balancer has joined the replication. Call it before connections are opened."""

    def missing() -> str | None:
        running = helpers.others(lab)
        addresses = _addresses(lab, running[-1])
        if not addresses:
            return "an answer"
        for address in addresses:
            joined = [
                copy for copy in address["replication"].values() if copy["mirrored"] and copy["lag_ms"] < NEVER_MS
            ]
            if len(joined) < len(running) - 1:
                return f"standbys for {address['address']}, which has {address['replication']}"
        return None

    until(missing, within_s=30, pause_s=POLL_S)


def missing_new_holder(lab: Lab, name: str) -> str | None:
    """Return None once a load balancer other than `name` holds the address."""
    return None if holder(lab, helpers.others(lab, name)[0]) not in ("", name) else "a new holder"


def wait_for_new_holder(lab: Lab, name: str) -> None:
    until(partial(missing_new_holder, lab, name), within_s=20, pause_s=POLL_S)


def wait_for_holder(lab: Lab) -> str:
    """Return the holder, once the other load balancers stand by for it."""
    until_found(partial(holder, lab), "a holder", within_s=20)
    wait_for_standbys(lab)
    return holder(lab)


def move_address(lab: Lab, to: str, asked: str = "", **options: Any) -> str:
    """Ask a load balancer, by default the target, to move the floating address. Return what gale-ctl prints."""
    target = lab.topology.instance(to).private
    return Ctl.of(lab, asked or to)("address move", service_addresses(lab)[0], target, **options)


def is_leader(lab: Lab, name: str) -> bool:
    """Return whether a load balancer leads. During an election or a hand-over, wait for the result."""
    ctl = Ctl.of(lab, name)
    leader = until_found(lambda: ctl.json("cluster status", code=(0, 1))["leader"], f"a leader at {name}", 5, 0.01)
    return bool(helpers.name_of(lab, leader.rpartition(":")[0]) == name)
