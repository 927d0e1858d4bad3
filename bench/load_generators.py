"""Runs wrk or iperf3 on the client, and measures the CPU time of the forwarder's core meanwhile."""

import json
import os
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bench.forwarder_lab import FORWARDER_CORE, ForwarderLab
from gale.errors import HostError

THREADS, CONNECTIONS = 3, 24
CPU = "forwarder's CPU"
SCRIPT = Path(__file__).with_name("requests.lua")
STAT = Path("/proc/stat")
KINDS: dict[str, list[str]] = {"kept": [], "one per request": ["-H", "Connection: close"]}
DIRECTIONS = {"to the node": [], "from the node": ["--reverse"]}
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
NICE, IDLE, IOWAIT, STEAL = 1, 3, 4, 7

Figures = dict[str, tuple[str, float]]
"""Figures maps the name of a metric to its unit and its value."""


@dataclass(frozen=True, slots=True)
class Target:
    """A Target says where clients reach a load balancer: requests go to all nodes, and bulk transfers to one."""

    address: str
    web_port: int
    bulk_port: int


@dataclass(frozen=True, slots=True)
class CpuSample:
    """A CpuSample records how much time a core had not spent on the benchmark at the monotonic time `at_s`.

    All other time counts as CPU time. That includes interrupts and softirqs, but not work at a lower priority (`nice`)
    or for another virtual machine (`steal`). It is measured this way round because the kernel counts idle time to the
    microsecond, and the clock gives the rest.
    """

    at_s: float
    unused_s: float

    def busy_s(self, since: "CpuSample") -> float:
        return max(0.0, (self.at_s - since.at_s) - (self.unused_s - since.unused_s))


def cpu_sample() -> CpuSample:
    return CpuSample(time.monotonic(), unused_s(STAT.read_text(), FORWARDER_CORE))


def unused_s(stat: str, core: int) -> float:
    """Return a core's idle, waiting, nice and stolen time from the text of /proc/stat. Raises HostError without it."""
    line = re.search(rf"^cpu{core} (.+)$", stat, re.MULTILINE)
    if line is None:
        raise HostError(f"/proc/stat has no cpu{core}: that core must be online")
    times = [int(word) for word in line[1].split()]
    return sum(times[kind] for kind in (NICE, IDLE, IOWAIT, STEAL)) / TICKS_PER_S


def context_switches(stat: str) -> int:
    """Return the context switches of all cores since the machine started, from the text of /proc/stat."""
    return int(stat.partition("\nctxt ")[2].split()[0])


def requests(testbed: ForwarderLab, target: Target, seconds: int, *, kind: str) -> Figures:
    """Measure HTTP requests with wrk. Raises HostError if any request fails.

    wrk and the servers share a core, so their rate depends on how many requests each of them handles before the next
    one runs. The context switches show that.
    """
    wrk = ["wrk", f"-t{THREADS}", f"-c{CONNECTIONS}", f"-d{seconds}s", "-s", str(SCRIPT), *KINDS[kind]]
    before = context_switches(STAT.read_text())
    output, busy_s = _run_client(testbed, [*wrk, f"http://{target.address}:{target.web_port}/"], seconds)
    switches = context_switches(STAT.read_text()) - before
    summary = wrk_summary(output)
    return {**request_figures(summary, busy_s), "context switches": ("per request", switches / summary["requests"])}


def wrk_summary(output: str) -> dict[str, float]:
    """Parse the JSON line that bench/requests.lua prints at the end of wrk's output."""
    try:
        summary: dict[str, float] = json.loads(output.splitlines()[-1])
    except (IndexError, ValueError):
        raise HostError(f"wrk: {' '.join(output.split()) or 'it printed nothing'}") from None
    return summary


def request_figures(wrk: Mapping[str, float], busy_s: float) -> Figures:
    if wrk["errors"] or not wrk["requests"]:
        raise HostError(f"wrk: {wrk['errors']:.0f} of {wrk['requests']:.0f} requests failed, so there is no figure")
    return {
        "requests": ("/s", wrk["requests"] / wrk["seconds"]),
        "p50": ("ms", wrk["p50_us"] / 1000),
        "p99": ("ms", wrk["p99_us"] / 1000),
        "p99.9": ("ms", wrk["p999_us"] / 1000),
        CPU: ("µs per request", busy_s * 1e6 / wrk["requests"]),
    }


def bulk(testbed: ForwarderLab, target: Target, seconds: int, *, direction: str) -> Figures:
    """Measure the throughput of one TCP stream with iperf3."""
    iperf = ["iperf3", "--client", target.address, "--port", str(target.bulk_port), *DIRECTIONS[direction], "--json"]
    output, busy_s = _run_client(testbed, [*iperf, "--time", str(seconds)], seconds)
    return bulk_figures(json.loads(output), busy_s)


def bulk_figures(report: Mapping[str, Any], busy_s: float) -> Figures:
    if "error" in report:
        raise HostError(f"iperf3: {report['error']}")
    received = report["end"]["sum_received"]
    return {
        "throughput": ("Gbit/s", received["bits_per_second"] / 1e9),
        CPU: ("ms per GB", busy_s * 1e12 / received["bytes"]),
    }


def _run_client(testbed: ForwarderLab, command: list[str], seconds: int) -> tuple[str, float]:
    """Run a command on the client. Return its output, and how long the forwarder's core was busy meanwhile."""
    before = cpu_sample()
    done = testbed.lab.run("client", command, timeout_s=seconds + 20)
    busy_s = cpu_sample().busy_s(before)
    if done.returncode and not done.stdout:
        raise HostError(f"{command[0]}: {' '.join(done.stderr.split())}")
    return done.stdout, busy_s


Measurement = Callable[[ForwarderLab, Target, int], Figures]


def client_cases() -> dict[str, Measurement]:
    """Return the measurements that use wrk and iperf3, by name."""
    cases: dict[str, Measurement] = {f"requests, {kind}": partial(requests, kind=kind) for kind in KINDS}
    for direction in DIRECTIONS:
        cases[f"bulk {direction}, 1 stream"] = partial(bulk, direction=direction)
    return cases
