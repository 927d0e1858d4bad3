"""Lets consecutive tests share a lab when they need the same options."""

import logging
import socket
from contextlib import suppress
from functools import cache, partial

from gale.errors import LabError
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.restoration import Baseline
from tests.support.timeouts import TIMEOUT_FACTOR

log = logging.getLogger(__name__)
UP_WITHIN_S = 60.0 * TIMEOUT_FACTOR
lenient_lab = partial(LabOptions, checks_timeout="3s", checks_before_routing=1)
"""These options suit tests that are not about health checks. A node that waits for the CPU does not fail."""
ALL_MODES = ("l4", "l2", "l3")

CLUSTER = LabOptions(udp=True)
"""Three load balancers serve three agents at their own addresses. Health checks are as strict as gale's defaults."""
SITE = lenient_lab(nodes=2, modes=ALL_MODES, udp=True, floating=True, site=True)
"""Three load balancers share a floating address in every mode, behind routers and firewalls."""
VIRTUAL = lenient_lab(modes=ALL_MODES, udp=True, virtual=True, site=True, drain_timeout="15s")
"""Three load balancers serve every mode, each at a virtual address of its own."""
SINGLE = lenient_lab(load_balancers=1, modes=ALL_MODES, udp=True, iperf=True, far_mtu=1300, site=True)
"""One load balancer serves every mode, also for a client behind a link with a small MTU."""
ROUTED = lenient_lab(modes=ALL_MODES, routed=True)
"""Three load balancers all forward for one address, as with BGP and ECMP."""
LISTED = lenient_lab(agentless=True, floating=True, ipv6=True, tls=True)
"""This is the recommended cluster: a floating address, TLS, and listed servers that run no agent."""
COLOCATED = lenient_lab(nodes=1, colocated=3, udp=True, floating=True, one_arm=True, ipv6=True)
"""Three load balancers with one interface and a floating address also run the servers."""
BARE = lenient_lab(load_balancers=5, members=1, nodes=2, one_arm=True, agentless=True)
"""Only lb-0 runs, with listed servers. The machines lb-1 to lb-4 are empty, for tests to set up as a user would."""


def lab_prefix(name: str) -> str:
    """Return a lab prefix that no other test run on this machine uses at present."""
    return f"{name}-run{_run_number()}"


@cache
def _run_number() -> int:
    """Claim the lowest free number until this process ends. The next run thus removes the labs of a killed one."""
    claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for number in range(100):
        with suppress(OSError):
            claim.bind(f"\0gale-test-run-{number}")
            claim.detach()
            return number
    raise LabError("100 test runs are using labs on this machine: wait until one has ended")


class Labs:
    """Labs keeps at most one lab, for as long as the next test wants the same options.

    `is_healthy` says whether the last test has left the lab intact. If not, the lab is restored for the next test,
    as far as restoration.py describes. After a failed test, the `lab` fixture discards it instead.
    """

    def __init__(self, prefix: str) -> None:
        self._lab = Lab(prefix)
        self._options: LabOptions | None = None
        self._baseline: Baseline | None = None
        self._startup_errors: dict[LabOptions, str] = {}
        self.is_healthy = False

    def get_healthy(self, options: LabOptions) -> Lab:
        """Return a lab in which all programs run and all nodes receive traffic, whatever the previous test did."""
        if self._baseline and self._options == options:
            try:
                if self.is_healthy:
                    self._lab.check_running()
                else:
                    self._baseline.restore()
                return self._lab
            except (AssertionError, LabError) as error:
                log.warning("what the test before left is of no use, there will be a new lab: %s", error)
        self.discard()
        if options in self._startup_errors:
            raise LabError(self._startup_errors[options])
        try:
            self._lab.up(options)
            self._lab.wait_routing(UP_WITHIN_S)
        except LabError as error:
            self._startup_errors[options] = f"a lab with these options did not come up before: {error}"
            raise
        self._options, self._baseline = options, Baseline(self._lab)
        return self._lab

    def discard(self) -> None:
        self._options = None
        self._lab.down()
