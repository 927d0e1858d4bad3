"""Measures gale with connections that last some seconds, and then cuts the holder's power.

Unlike short connections, these live long enough for the daemons to replicate their opening and their end.
"""

import time
from dataclasses import replace

from bench.capacity.cases import Case
from bench.capacity.cluster import Gale
from bench.capacity.cores import cpu_s
from bench.capacity.reflector import Activity, Flows, Side
from bench.capacity.results import LastingRound, PowerCut, rounded
from bench.capacity.testbed import Testbed
from bench.capacity.turns import damage, finish, observe

RATE = 25_000
CASE = Case("lasting connections", Activity.OPEN, flows=100_000, warm_up_s=7.0, poll_ns=100_000)
"""After the warm-up, connections end as fast as they begin, and the daemons know of it.

More frequent polls would interrupt the standbys so often that their core could not keep up with the rate.
"""
ROUND_S = 3.0
WINDOW = 32  # The rings also need room for the connections that close, and for replication.
TRIES = 4


def measure_lasting(testbed: Testbed, gale: Gale, rounds: int, rate: int) -> tuple[list[LastingRound], PowerCut]:
    """Return rounds that follow each other without a pause, and the power cut. gale then has one machine less."""
    reflector, flows = testbed.reflector, Flows(0, CASE.flows)
    gale.settle()
    lost_before = gale.machine.lost_frames()
    with testbed.serving(gale, CASE, Activity.OPEN):
        reflector.begin(Activity.OPEN, flows, window=WINDOW, rate=rate)
        measured = [_measure_round(testbed, gale, CASE.warm_up_s if number == 0 else 0.0) for number in range(rounds)]
        last = measured[-1].holder
        incidents = [*last.incidents, *finish(reflector, gale.machine, lost_before), *damage(reflector)]
        measured[-1] = replace(measured[-1], holder=replace(last, incidents=incidents))
        flows = Flows(flows.number, min(flows.count, reflector.tally.recorded[Side.CLIENT]))
        gale.cut_power()
    with testbed.serving(gale, CASE, Activity.REQUEST):
        answered = list(reflector.count_answered(flows, WINDOW, TRIES))
    return measured, PowerCut(flows.count, answered)


def _measure_round(testbed: Testbed, gale: Gale, warm_up_s: float) -> LastingRound:
    standbys = [pid for machine in gale.standbys for pid in machine.daemons]
    with gale.watched(CASE) as incidents:
        time.sleep(warm_up_s)
        before_s, began_s = cpu_s(standbys), time.monotonic()
        turn = observe(testbed.reflector, gale.machine, ROUND_S)
        standby = (cpu_s(standbys) - before_s) / (time.monotonic() - began_s) / len(standbys)
        delay_s = gale.delay_s()
    if delay_s is None:
        incidents.append("replication's delay was unknown")
    return LastingRound(replace(turn, incidents=incidents), rounded(standby), delay_s)
