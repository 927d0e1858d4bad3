"""Fills the program cache for a suite, so that no compiler runs beside the tests that depend on real time.

Run it as `python -m tests.packet.compile SUITE`. A build that is missing here is compiled by the first test that needs
it.

To make a test compile its programs itself, set `gale.linux.bpf.program_cache.DIRECTORY` to a folder of its own.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from gale.dataplane.flows.migration import index_program
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.programs.program import load
from gale.linux.bpf.compiler import source
from tests.packet.builds import NODE, SETTINGS, TRACER, load_all
from tests.packet.fuzz.harness import Harness
from tests.packet.fuzz.scenarios import SCENARIOS
from tests.support import released
from tests.support.machine import no_bpf


def _packet_path(name: str, explain: bool) -> None:
    program = load(SETTINGS[name])
    index_program(program)
    if explain:
        explainers(program)


def _latest_release() -> None:
    with suppress(pytest.skip.Exception):  # A shallow clone has no releases, and their tests say so.
        released.compile_ahead()


QUICK = [
    lambda: _packet_path("plain", explain=True),
    lambda: _packet_path("floating", explain=False),
    lambda: load_all(NODE),
    lambda: load_all(TRACER),
]
OTHERS = [
    lambda: Harness(SCENARIOS["all"].settings, source(), explain=True),
    lambda: _packet_path("routed", explain=False),
    _latest_release,
    lambda: _packet_path("floating", explain=True),
]

if __name__ == "__main__" and not no_bpf():
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:  # Each compiler is a process of its own.
        list(pool.map(lambda build: build(), QUICK if sys.argv[1] == "quick" else QUICK + OTHERS))
