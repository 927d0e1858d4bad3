"""Provides machines that can lose their power and their disks, and the manual's procedures for repairing them."""

import os
import pty
import re
import shlex
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support.machines import Machine
from tests.support.waiting import until, until_shown

DOCS = Path(__file__).parents[2] / "docs"
PLACES = ("etc/gale", "var/lib/gale")


def recovery_section(title: str) -> str:
    """Return the text of a procedure, which is in the guide to recovery or in that to pairs."""
    pages = "".join((DOCS / name).read_text() for name in ("RECOVERY.md", "PAIR.md"))
    return pages.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


class Server(Machine):
    """A Server is a machine that can lose its power and its disk, and runs the commands of the manual."""

    def __init__(self, lab: Lab, name: str, folder: Path) -> None:
        super().__init__(lab, name, folder)
        self.faults = Faults(lab)

    def shell(self, line: str) -> str:
        """Run a command on a terminal, answer yes if it asks, and return what it prints. It must succeed."""
        words = shlex.split(re.sub(r"^gale-(ctl|lb)", rf"{sys.executable} -m gale.cli.\1", line))
        ours, theirs = pty.openpty()
        try:
            os.write(ours, b"y\n")
            command = self.command(words)
            process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
            os.close(theirs)
            printed = b"".join(iter(lambda: _read(ours), b"")).decode().replace("\r\n", "\n")
        finally:
            os.close(ours)
        assert not process.wait(), f"{line}: {printed}\n{self.log.read_text()[-3_000:]}"
        return printed

    def type(self, line: str) -> str:
        """Run a line of the manual. There is no systemd, so this starts and stops gale-lb where systemd would."""
        line = line.removeprefix("sudo ")
        if line.endswith(("systemctl stop gale-lb", "cluster reset")):
            self._daemon.terminate()
            self._daemon.wait()
        if line == "systemctl start gale-lb":
            self.boot()
        if line.startswith("systemctl"):
            return ""
        if "replaced-TIME" in line:
            line = line.replace("replaced-TIME.backup", self.replaced_state().name)
        printed = self.shell(line)
        if "runs no systemd" in printed:
            self.start(printed)
        return printed

    def replaced_state(self) -> Path:
        until(lambda: None if any(self.root.glob("var/lib/gale/replaced-*.backup")) else self.log.read_text(), 30)
        return max(self.root.glob("var/lib/gale/replaced-*.backup"))

    def power_off(self) -> None:
        """Go silent at once, and lose the BPF programs. The network is back afterwards, but nothing runs."""
        self.faults.isolate(self.name)
        self.kill()
        self.shell("gale-lb --detach")
        self.faults.repair()

    def save_disk(self, copy: Path) -> Path:
        for place in PLACES:
            shutil.copytree(self.root / place, copy / place)
        return copy

    def replace_disk(self, copy: Path | None = None, places: tuple[str, ...] = PLACES) -> None:
        """Put an earlier copy of the disk back, or else an empty disk."""
        for place in places:
            shutil.rmtree(self.root / place)
            if copy:
                shutil.copytree(copy / place, self.root / place)

    def await_text(self, text: str, command: str = "status") -> None:
        until_shown(partial(self.ctl, f"{command} -o json", code=None), text, 60, pause_s=0.3)


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 4_096)
    except OSError:  # The command has closed its end.
        return b""
