"""Tests the formats of log lines, and the rate limits on lines that outsiders can cause."""

import json
import os
import pty
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import NodeInfo, Transition
from gale.core.state.commands import Announce
from gale.lb.loop.event_log import CHANGES_MAX, EventLog
from gale.runtime.log import LINES_MAX, LogRateLimiter
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane
from tests.support.timeouts import WAIT_S, is_readable

ME = "127.0.0.1:9090"
SAY = """
import logging, structlog
from gale.runtime.log import configure
configure("info", "{form}")
structlog.get_logger().info("node phase changed", cause='missed "twice"', index=7)
for number in range(30):
    logging.getLogger("library").warning("strangers %d\\nsay", number)
try:
    1 / 0
except ZeroDivisionError:
    structlog.get_logger().exception("a fault")
"""
UNREAD = """
import asyncio
from gale.runtime.log import configure
configure()
loop = asyncio.new_event_loop()
for error in (ConnectionResetError(), KeyError("a bug")):
    loop.create_future().set_exception(error)
"""


def logged_lines(form: str) -> list[str]:
    program = [sys.executable, "-c", SAY.format(form=form)]
    return subprocess.run(program, capture_output=True, text=True, check=True, timeout=WAIT_S).stderr.splitlines()


def test_json_has_one_object_per_line_also_for_libraries_and_exceptions() -> None:
    lines = [json.loads(line) for line in logged_lines("json")]
    assert len(lines) == 1 + LINES_MAX + 1
    assert lines[0].pop("timestamp")
    assert lines[0] == {"event": "node phase changed", "cause": 'missed "twice"', "index": 7, "level": "info"}
    assert (lines[1]["event"], lines[1]["level"]) == ("strangers 0\nsay", "warning")
    assert lines[-1]["level"] == "error"
    assert "ZeroDivisionError" in lines[-1]["exception"]


def test_text_consists_of_key_value_pairs() -> None:
    line = logged_lines("text")[0]
    assert 'level=info event="node phase changed"' in line
    assert line.endswith('cause="missed \\"twice\\"" index=7')
    assert "\x1b" not in line


@pytest.mark.parametrize(("variables", "coloured"), [({}, True), ({"NO_COLOR": "1"}, False)])
def test_colours_are_for_terminals(variables: dict[str, str], coloured: bool) -> None:
    plain = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
    reading_end, terminal = pty.openpty()
    try:
        program = [sys.executable, "-c", SAY.format(form="text")]
        subprocess.run(program, stderr=terminal, check=True, timeout=WAIT_S, env={**plain, **variables})
        shown = os.read(reading_end, 1 << 16)
    finally:
        os.close(reading_end)
        os.close(terminal)
    assert b"node phase changed" in shown
    assert (b"\x1b[" in shown) == coloured


def test_suppressed_lines_are_reported_as_a_count() -> None:
    limiter = LogRateLimiter("more than this", most=2)
    with capture_logs() as lines:
        assert list(filter(limiter.allows, (5_000, 5_100, 5_200, 5_300, 5_999))) == [5_000, 5_100]
        limiter.settle(5_999)
        assert lines == []
        limiter.settle(6_000)
        limiter.settle(7_000)
        assert limiter.allows(7_001)
    assert lines == [{"event": "more than this", "lines": 3, "log_level": "warning"}]


@pytest.fixture
def controller() -> ControlLoop:
    shared = SharedConfig(HealthPolicy(3, 1_000), (Service("default", 8080, 80),))
    me = Announce(0, ME, "127.0.0.1:1", gale.__version__, shared, enforces=False, leads=False)
    return ControlLoop(me, MemoryConsensus(ME), MemoryDataplane(), ManualClock())


def test_refusals_with_ever_new_names_do_not_fill_the_disk(controller: ControlLoop) -> None:
    with capture_logs() as lines:
        for number in range(5_000):
            controller.health.refusals.refuse(NodeInfo(f"stranger-{number}", "10.0.0.9"), "the name is taken")
        controller._log_health_events(controller.clock.monotonic_ms())
    assert len(lines) == LINES_MAX


def test_a_thousand_changes_at_once_do_not_fill_the_disk() -> None:
    many = tuple(Transition(n, 0, f"node web-{n}", "routing", "failed", "missed") for n in range(1, 1_001))
    event_log = EventLog()
    with capture_logs() as lines:
        event_log.write(many, 1_000_000, replayed=False)
        event_log.write(many, 1_000_000 + 1_000, replayed=False)
    assert len(lines) == CHANGES_MAX + 1
    assert lines[-1]["lines"] == 1_000 - CHANGES_MAX


@pytest.mark.parametrize(
    ("subject", "before", "after", "expected"),
    [
        ("node web", "routing", "failed", {"event": "node phase changed", "node": "web"}),
        ("node web", "weight 1", "weight 9", {"event": "node weight changed", "node": "web"}),
        ("load balancer 10.0.0.1:9090", "alive", "dead", {"event": "load balancer changed"}),
        (
            "address 203.0.113.10",
            "none",
            "10.0.0.1:9090",
            {"event": "floating address moved", "address": "203.0.113.10"},
        ),
        ("leader", "none", "10.0.0.1:9090", {"event": "leader changed"}),
        ("flows", "7", "killed", {"event": "operator command", "subject": "flows"}),
    ],
)
def test_a_change_has_a_constant_event_and_its_data_in_fields(
    subject: str, before: str, after: str, expected: dict[str, str]
) -> None:
    with capture_logs() as lines:
        change = Transition(5, 0, subject, before, after, "a cause", "10.0.0.1:9090", 8)
        EventLog().write((change,), 1_000_000, replayed=False)
    data = {"from": before, "to": after, "cause": "a cause", "who": "10.0.0.1:9090", "index": 8, "sequence": 5}
    assert lines[0].items() >= {**expected, **data}.items()


def test_an_unread_future_is_logged_unless_a_connection_has_broken() -> None:
    program = [sys.executable, "-c", UNREAD]
    logged = subprocess.run(program, capture_output=True, text=True, check=True, timeout=WAIT_S).stderr
    assert (logged.count("never retrieved"), "KeyError" in logged) == (1, True)


def test_a_blocked_log_stops_nothing_and_counts_what_it_drops() -> None:
    program = """
import structlog, gale.runtime.log
gale.runtime.log.WAITING_MAX = 50
gale.runtime.log.configure("info", "json")
with gale.runtime.log.logging_in_background():
    for number in range(200):
        structlog.get_logger().info("x" * 10_000, number=number)
    print("done", flush=True)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        assert is_readable(child.stdout, WAIT_S), "it waits until somebody reads its log"
        lines = [json.loads(line) for line in child.communicate(timeout=WAIT_S)[1].splitlines()]
    numbers = [line["number"] for line in lines if "number" in line]
    assert numbers == sorted(numbers)
    assert 0 < sum(line.get("lines", 0) for line in lines) == 200 - len(numbers)
