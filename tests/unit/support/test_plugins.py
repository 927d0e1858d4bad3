"""Runs pytest with gale's plugins on small projects, to see that they select, fail and interrupt the right tests."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.timeouts import WAIT_S

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.thorough("starts pytest")

MARKED = """
import pytest

def test_quick(): pass

@pytest.mark.thorough
def test_thorough(): pass

@pytest.mark.thorough
@pytest.mark.release
def test_release(): pass
"""
DAEMONS = """
import contextlib, traceback, pytest, structlog
import gale.runtime.log
from gale_lab.options import LabOptions
from gale_lab.store import LabRecord, Store

@contextlib.contextmanager
def daemon(folder):
    store = Store("lab", folder)
    store.create(LabRecord(LabOptions()))
    with store.log("lb-1").open("a") as file, contextlib.redirect_stderr(file):
        gale.runtime.log.configure()
        yield structlog.get_logger()
    store.remove()

def divide(report):
    try:
        1 / 0
    except ZeroDivisionError:
        report()

def test_logged(tmp_path):
    with daemon(tmp_path) as log:
        log.info("leader changed", to="10.0.0.2")
        log.info("floating address moved", to="10.0.0.3")
        divide(lambda: log.exception("a job has failed"))

def test_clean(tmp_path):
    with daemon(tmp_path) as log:
        log.info("gale-lb is up")

@pytest.mark.traceback("KeyError")
def test_crashed(tmp_path):
    with daemon(tmp_path):
        divide(traceback.print_exc)

@pytest.mark.traceback("ZeroDivisionError")
def test_expected(tmp_path):
    with daemon(tmp_path):
        divide(traceback.print_exc)
"""
HANGING = """
import signal, threading, pytest

@pytest.fixture
def stuck():
    yield
    {before}
    threading.Event().wait()

def test_first(stuck): assert False

def test_next(): pass
"""


def run_pytest(folder, plugin, text, *arguments, path="tests/unit/test_it.py"):
    (folder / path).parent.mkdir(parents=True)
    (folder / path).write_text(text)
    (folder / "pytest.ini").touch()
    return subprocess.run(
        [sys.executable, "-P", "-m", "pytest", "-rA", "-p", f"tests.support.{plugin}", *arguments],
        cwd=folder,
        env={**os.environ, "PYTEST_ADDOPTS": "", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


def named(outcome, done):
    return set(re.findall(rf"(?m)^{outcome} \S+::test_(\w+)", done.stdout))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {"quick"}),
        ("--suite thorough tests", {"thorough"}),
        ("--step unit tests", {"release"}),
        ("tests/unit/test_it.py", {"quick", "thorough", "release"}),
    ],
)
def test_each_command_gets_its_tests(tmp_path, arguments, expected):
    assert named("PASSED", run_pytest(tmp_path, "suites", MARKED, *arguments.split())) == expected


def test_a_release_test_without_a_step_fails_even_the_quick_suite(tmp_path):
    done = run_pytest(tmp_path, "suites", MARKED, path="e2e/new/test_it.py")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "no command runs e2e/new/test_it.py::test_release" in done.stderr


def test_a_traceback_fails_its_test_and_the_logs_outlast_the_lab(tmp_path):
    done = run_pytest(tmp_path, "evidence", DAEMONS)
    assert (named("FAILED", done), named("PASSED", done)) == ({"logged", "crashed"}, {"clean", "expected"})
    assert re.search('lb-1 event="leader changed" .*\n.* lb-1 event="floating address moved"', done.stdout)
    assert ["ZeroDivisionError" in log.read_text() for log in tmp_path.glob("build/failures/*/*/lb-1.log")] == [
        True
    ] * 2


def test_a_teardown_that_hangs_after_a_failure_is_interrupted(tmp_path):
    done = run_pytest(tmp_path, "watchdog", HANGING.format(before=""), "-o", "teardown_timeout=3")
    assert (named("ERROR", done), named("PASSED", done)) == ({"first"}, {"next"})


def test_a_teardown_that_cannot_be_interrupted_ends_the_run_with_its_stack(tmp_path):
    text = HANGING.format(before="signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])")
    done = run_pytest(tmp_path, "watchdog", text, "-o", "teardown_timeout=1")
    assert done.returncode == 1
    assert "in stuck" in done.stderr
