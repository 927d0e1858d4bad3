"""Labs for tests that come one after the other and often want the same one."""

import logging
import zlib
from functools import partial
from pathlib import Path

from e2e.faults import helpers
from e2e.waiting import until
from gale.errors import LabError
from gale.lab.clients.feed import StatusFeed
from gale.lab.cluster import Lab
from gale.lab.options import LabOptions
from tests.timeouts import TIMEOUT_FACTOR

log = logging.getLogger(__name__)
UP_WITHIN_S = 60.0 * TIMEOUT_FACTOR
REPAIRED_WITHIN_S = 15.0
lenient_lab = partial(LabOptions, checks_timeout="3s", checks_before_routing=1)
"""Options for tests that are not about checks: a node that waits for a processor does not fail."""
SITE = lenient_lab(nodes=2, modes=("l4", "l2", "l3"), udp=True, floating=True, site=True)


def checkout_prefix(name: str) -> str:
    """For a lab of this checkout's tests: those of another checkout may run on the same machine."""
    return f"{name}-{zlib.crc32(bytes(Path(__file__))):08x}"


class Labs:
    """At most one lab at a time, kept for as long as it is what the next test wants.

    `is_healthy`: whether the last test left it as it was; unless it says so, the next one mends it.
    """

    def __init__(self, prefix: str) -> None:
        self._lab = Lab(prefix)
        self._options: LabOptions | None = None
        self._startup_errors: dict[LabOptions, str] = {}
        self.is_healthy = False

    def get_healthy(self, options: LabOptions) -> Lab:
        """A lab in which everything runs and every node routes, however the test before left it."""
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
