"""This pytest plugin reads the logs of the daemons that a test runs.

A traceback in one of them fails the test, unless the test expects it with `@pytest.mark.traceback("some of its text")`.
After any failure, the logs are copied to build/failures/, and the report shows the elections and address moves.

Every lab of this process is watched. A test that starts daemons in another way calls `watch` with their log folder.
"""

import re
import shutil
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from gale_lab.store import LabRecord, Store

TRACEBACK = re.compile(r"^.*Traceback \(most recent call last\).*(?:(?:\n[ \t].*)+\n?.*)?", re.MULTILINE)
"""This matches a traceback inside one line of a log, and also one that Python has printed over several lines."""
ELECTION_OR_MOVE = re.compile(
    r'^timestamp=\S+ level=\w+ event="[^"]*(leader|elections|quorum|floating address|an address).*', re.MULTILINE
)
DAEMON = re.compile(r"(lb|node)-\d+(-kubernetes|-second)?\.log")
"""These are the logs of gale's own programs. The others come from the tests' clients and servers."""
TIMELINE_LINES = 60


@dataclass
class LogFolder:
    """A LogFolder has a copy of the logs in one folder, which outlasts the removal of their lab."""

    path: Path
    texts: dict[str, str] = field(default_factory=dict)
    checked: dict[str, str] = field(default_factory=dict)
    is_removed: bool = False

    def read(self) -> None:
        for file in () if self.is_removed else self.path.glob("*.log"):
            with suppress(FileNotFoundError):
                self.texts[file.name] = file.read_text(errors="replace")

    def new_tracebacks(self) -> Iterator[str]:
        """Yield each traceback that a daemon has logged since the last call."""
        self.read()
        for name, text in self.texts.items():
            if DAEMON.fullmatch(name):
                unchecked, self.checked[name] = text.removeprefix(self.checked.get(name, "")), text
                yield from (f"{name}: {found}".replace("\\n", "\n") for found in TRACEBACK.findall(unchecked))


_folders: list[LogFolder] = []


def watch(folder: Path) -> None:
    """Watch the files lb-0.log, node-0.log and so on in this folder, until `unwatch` is called."""
    _folders.append(LogFolder(folder))


def unwatch(folder: Path) -> None:
    """Read a folder's logs for the last time. The present test is still judged by them."""
    for watched in _folders:
        if watched.path == folder:
            watched.read()
            watched.is_removed = True


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "traceback(text): a daemon may log tracebacks that contain this text")
    create, remove = Store.create, Store.remove

    def create_and_watch(store: Store, record: LabRecord) -> None:
        create(store, record)
        watch(store.directory / "logs")

    def read_and_remove(store: Store) -> None:
        unwatch(store.directory / "logs")
        remove(store)

    patch = pytest.MonkeyPatch()
    patch.setattr(Store, "create", create_and_watch)
    patch.setattr(Store, "remove", read_and_remove)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    expected = [mark.args[0] for mark in item.iter_markers("traceback")]
    logged = [traceback for folder in _folders for traceback in folder.new_tracebacks()]
    if unexpected := [traceback for traceback in logged if not any(text in traceback for text in expected)]:
        complaint = f"A daemon logged a traceback ({len(unexpected)} in all).\n{unexpected[0]}"
        if report.failed:
            report.sections.append(("traceback of a daemon", complaint))
        else:
            report.outcome, report.longrepr = "failed", complaint
    if report.failed and _folders:
        began = time.strftime("%H:%M:%S", time.gmtime(report.start))
        heading = f"The test's {report.when} began at {began} UTC. The logs are in {_keep(item, report.when)}."
        report.sections.append(("elections and address moves", "\n".join([heading, *timeline(_folders)])))
    _folders[:] = [folder for folder in _folders if not folder.is_removed]
    return report


def timeline(folders: Iterable[LogFolder]) -> list[str]:
    """Return the latest lines about leaders and floating addresses from all load balancers, in order of time."""
    lines = []
    for folder in folders:
        for name, text in folder.texts.items():
            for found in ELECTION_OR_MOVE.finditer(text):
                stamp, _level, event = found[0].removeprefix("timestamp=").split(" ", 2)
                lines.append(f"{stamp} {name.removesuffix('.log')} {event.partition(' text=')[0]}")
    return sorted(lines)[-TIMELINE_LINES:]


def _keep(item: pytest.Item, phase: str) -> Path:
    """Write all logs into a folder that is named after the test, and return that folder."""
    kept = item.config.rootpath / "build/failures" / re.sub(r"\W+", "-", f"{item.nodeid[-200:]} {phase}")
    shutil.rmtree(kept, ignore_errors=True)
    for number, folder in enumerate(_folders):
        target = kept / f"lab-{number}"
        target.mkdir(parents=True)
        for name, text in folder.texts.items():
            (target / name).write_text(text)
    return kept
