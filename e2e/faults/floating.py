"""Who holds the floating address of a lab, and what its clients notice."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

from e2e.faults import helpers
from e2e.tools.arp import ArpReplies, sending_arp_requests
from e2e.tools.clients import FlowFeed, keep_flows
from e2e.tools.flows import ANSWER_TIMEOUT_S
from e2e.waiting import until
from gale.lab.clients.feed import TrafficFeed
from gale.lab.cluster import Lab
from tests.timeouts import WAIT_S

RATE = 50  # new connections a second


def ctl(lab: Lab, name: str, *words: str) -> object:
    command = lab.command(name, [sys.executable, "-m", "gale.cli.ctl", *words, "-o", "json"])
    asked = subprocess.run(command, env=None, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert asked.returncode in (0, 1, 3), asked.stderr
    return json.loads(asked.stdout) if asked.stdout else None


def holder(lab: Lab, asked: str | None = None) -> str:
    """The name of the load balancer that holds the address, as one that runs says; empty if none, or no answer yet."""
    addresses = ctl(lab, asked or helpers.others(lab)[-1], "address", "list")
    if not isinstance(addresses, list) or not addresses[0]["holder"]:
        return ""
    return helpers.name_of(lab, addresses[0]["holder"].rpartition(":")[0])


@dataclass(slots=True)
class FailoverLoad:
    flows: FlowFeed
    traffic: TrafficFeed
    answers: ArpReplies
    began_s: float

    @property
    def broken(self) -> int:
        return len(self.flows.broken)

    def longest_s(self) -> float:
        """For which a request waited for its answer since the fault."""
        return max((round_.longest_s for round_ in self.flows.rounds if round_.ended_s > self.began_s), default=inf)


@contextmanager
def under_flows(lab: Lab, count: int, answer_within_s: float = ANSWER_TIMEOUT_S) -> Iterator[FailoverLoad]:
    """Open connections that each ask again and again, new ones, and somebody who asks by ARP who has the address."""
    (at,) = lab.topology.endpoints
    client = lab.topology.client
    with (
        keep_flows(lab, at, count, interval_s=0.2, answer_within_s=answer_within_s) as flows,
        lab.traffic(rate=RATE) as traffic,
        sending_arp_requests(client, "public", at.partition(":")[0]) as answers,
    ):
        until(lambda: None if flows.last and flows.last.alive == count else "all flows to be open", within_s=30)
        yield FailoverLoad(flows, traffic, answers, time.monotonic())
        went_on_s = time.monotonic()
        until(lambda: None if flows.has_round_since(went_on_s) else "a round more", within_s=30)


def missing_new_holder(lab: Lab, name: str) -> str | None:
    """What is missing until another load balancer holds the address."""
    return None if holder(lab, helpers.others(lab, name)[0]) not in ("", name) else "a new holder"


def wait_for_holder(lab: Lab) -> str:
    until(lambda: None if holder(lab) else "a holder", within_s=20)
    return holder(lab)


def is_leader(lab: Lab, name: str) -> bool:
    status = ctl(lab, name, "cluster", "status")
    assert isinstance(status, dict)
    return bool(helpers.name_of(lab, status["leader"].rpartition(":")[0]) == name)
