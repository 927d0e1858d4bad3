"""Lets consecutive tests share a lab when they need the same options."""

import logging
import zlib
from functools import partial
from pathlib import Path

from e2e.faults import helpers
from e2e.waiting import until
from gale.errors import LabError
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.timeouts import TIMEOUT_FACTOR

log = logging.getLogger(__name__)
UP_WITHIN_S = 60.0 * TIMEOUT_FACTOR
REPAIRED_WITHIN_S = 15.0
lenient_lab = partial(LabOptions, checks_timeout="3s", checks_before_routing=1)
"""These options suit tests that are not about health checks. A node that waits for the CPU does not fail."""
SITE = lenient_lab(nodes=2, modes=("l4", "l2", "l3"), udp=True, floating=True, site=True)


def checkout_prefix(name: str) -> str:
    """Return a lab prefix that is unique to this checkout, because another one may run tests on the same machine."""
    return f"{name}-{zlib.crc32(bytes(Path(__file__))):08x}"


class Labs:
    """Labs keeps at most one lab, for as long as the next test wants the same options.

    `is_healthy` says whether the last test has left the lab intact. If not, the lab is repaired for the next test.
    """

    def __init__(self, prefix: str) -> None:
        self._lab = Lab(prefix)
        self._options: LabOptions | None = None
        self._startup_errors: dict[LabOptions, str] = {}
        self.is_healthy = False

    def get_healthy(self, options: LabOptions) -> Lab:
        """Return a lab in which all programs run and all nodes receive traffic, whatever the previous test did."""
        if self._options == options:
            try:
                if self.is_healthy:
                    self._lab.check_running()
                else:
                    self._repair()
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
        self._options = options
        return self._lab

    def _repair(self) -> None:
        for instance in self._lab.status():
            if not instance.running and self._lab.started(instance.name):
                self._lab.start(instance.name)
        with self._lab.watch() as watch:
            helpers.undrain(self._lab, watch)
            until(lambda: self._missing(watch), REPAIRED_WITHIN_S)

    def _missing(self, watch: StatusFeed) -> str | None:
        self._lab.check_running()
        return helpers.missing_routing(self._lab, watch)

    def discard(self) -> None:
        self._options = None
        self._lab.down()
