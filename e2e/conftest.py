"""Provides fixtures for tests that run real gale programs in network namespaces.

Building a lab takes seconds, so tests that ask for the same options share one.
"""

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from e2e.faults.results import LATEST, Results
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support import machine
from tests.support.disasters import Server
from tests.support.faults import HostFaults
from tests.support.labs import CLUSTER, Labs, lab_prefix
from tests.support.machines import empty_machines

RESULTS = pytest.StashKey[Results]()
HAS_FAILED = pytest.StashKey[bool]()
LONG_TIMEOUT_S = 1_800


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "discards: the lab is not used again after this test")
    config.addinivalue_line("markers", "fresh_lab: this test needs a lab without the flows and logs of other tests")
    config.addinivalue_line("markers", "leaves_healthy: this test leaves the lab healthy, so it needs no repair")
    config.addinivalue_line("markers", "lab(options): this test needs these lab options instead of its file's OPTIONS")
    config.addinivalue_line("markers", "long_form: this test runs only with --faults long")


@pytest.fixture(scope="session", autouse=True)
def _machine() -> None:
    if reason := machine.no_namespaces() or machine.no_bpf():
        pytest.skip(reason)


@pytest.fixture(scope="session")
def labs() -> Iterator[Labs]:
    labs = Labs(lab_prefix("gale-e2e"))
    yield labs
    labs.discard()


@pytest.fixture
def lab(labs: Labs, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """Yield a healthy lab with the test's options. It is not used again if the test fails or is marked `discards`."""
    if request.config.stash.get(HAS_FAILED, False) or request.node.get_closest_marker("fresh_lab"):
        request.config.stash[HAS_FAILED] = False
        labs.discard()
    lab = labs.get_healthy(options_of(request.node))
    labs.is_healthy = False
    yield lab
    labs.is_healthy = request.node.get_closest_marker("leaves_healthy") is not None
    if request.node.get_closest_marker("discards"):
        labs.discard()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Note a failure in any phase of a test, including one that another plugin has found in the logs."""
    report = yield
    if report.failed and uses_lab(item):
        item.config.stash[HAS_FAILED] = True
    return report


@pytest.fixture
def faults(lab: Lab) -> Iterator[HostFaults]:
    faults = HostFaults(lab)
    yield faults
    faults.repair()


@pytest.fixture
def machines(lab: Lab, tmp_path: Path) -> Iterator[list[Server]]:
    """Yield the empty machines of the lab BARE."""
    with empty_machines(lab, tmp_path, Server) as made:
        yield made


@pytest.fixture(scope="session")
def results(pytestconfig: pytest.Config, long: bool) -> Results:
    """Return the collector of the fault tests' measurements, which are printed at the end of the session."""
    folder = LATEST if long else LATEST / "short"  # Only the long form is published.
    return pytestconfig.stash.setdefault(RESULTS, Results(timed=long, directory=folder))


@pytest.fixture(scope="session")
def long(pytestconfig: pytest.Config) -> bool:
    """Return whether the fault tests run in their long form."""
    return bool(pytestconfig.getoption("--faults") == "long")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Group the tests by the lab that they need.

    Tests that build their own lab come first, so that no shared lab runs beside them.
    """
    lab_items = [item for item in items if uses_lab(item)]
    labs = list(dict.fromkeys(options_of(item) for item in lab_items))
    lab_items.sort(key=lambda item: (labs.index(options_of(item)), place_in_group(item)))
    items[:] = [item for item in items if not uses_lab(item)] + lab_items
    if config.getoption("--faults") == "long":
        for item in lab_items:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


def place_in_group(item: pytest.Item) -> tuple[bool, bool]:
    """Order tests so that few labs are built. One that needs an unused lab is first, or follows one that discards."""
    discards, needs_unused = (item.get_closest_marker(name) is not None for name in ("discards", "fresh_lab"))
    return discards, needs_unused == discards


def uses_lab(item: pytest.Item) -> bool:
    return "lab" in getattr(item, "fixturenames", ())


def options_of(item: pytest.Item) -> LabOptions:
    """Return the options from a test's `lab` mark, or else the OPTIONS of its module, or else CLUSTER."""
    mark = item.get_closest_marker("lab")
    options: LabOptions = mark.args[0] if mark else getattr(getattr(item, "module", None), "OPTIONS", CLUSTER)
    return options


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    results = config.stash.get(RESULTS, None)
    if results is None:
        return
    terminalreporter.section("faults" if results.timed else "faults; only `make faults` judges their times")
    for row in results.sorted():
        mark = "held    " if row.held else "NOT HELD"
        terminalreporter.write_line(f"{mark} {row.fault}: {row.done}: {row.measured} (bound: {row.bound})")
