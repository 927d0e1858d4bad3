"""Lets a test set up the empty machines of the lab BARE as a user would, with `gale-ctl cluster init` and `join`.

Each machine has its own /etc, /var/lib and /run, and no systemd. So the commands run without any option for paths, and
the test starts the daemons as they tell it to.
"""

import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support.ctl import PROGRAM, Ctl
from tests.support.waiting import STARTS_WITHIN_S, until

FROM_ETC = ("passwd", "group", "hosts", "nsswitch.conf", "ld.so.cache")


class Machine:
    """A Machine runs commands in one of the lab's namespaces, with directories of its own."""

    def __init__(self, lab: Lab, name: str, folder: Path) -> None:
        self.name = name
        self.ip = str(lab.topology.instance(name).private)
        self.floating = f"{self.ip.rpartition('.')[0]}.50"  # No machine has this address of the same network.
        self.root = folder / name
        self.config = self.root / "etc/gale/lb.toml"
        self.log = lab.store.log(name)
        self.log.write_text("")
        self.release: Path | None = None  # The daemon runs the code in this folder instead of the present one.
        self._lab = lab
        self._daemon: subprocess.Popen[bytes] | None = None
        for place in ("etc", "var/lib", "run"):
            (self.root / place).mkdir(parents=True)
        for file in FROM_ETC:
            shutil.copy(f"/etc/{file}", self.root / "etc")
        self.ctl = Ctl(program=self.command(PROGRAM), timeout_s=3 * STARTS_WITHIN_S)

    def command(self, words: Sequence[str]) -> list[str]:
        """Return the command line that runs a command on this machine. Further arguments can be appended to it."""
        mounts = "".join(f"mount --bind {self.root / place} /{place} && " for place in ("var/lib", "run", "etc"))
        return self._lab.command(self.name, ["unshare", "--mount", "sh", "-c", f'{mounts}exec "$@"', "sh", *words])

    def run(self, words: Sequence[str]) -> subprocess.CompletedProcess[str]:
        command = self.command(words)
        return subprocess.run(command, check=False, capture_output=True, text=True, stdin=subprocess.DEVNULL)

    def json(self, line: str) -> Any:
        """Return the result of a gale-ctl command, or None if it has failed."""
        result = self.ctl.json(line, code=None)
        return None if isinstance(result, dict) and "error" in result else result

    def start(self, instructions: str) -> None:
        """Start the daemon with the command that gale-ctl has printed."""
        (line,) = re.findall(r"(?m)^  (?:sudo )?(\S.*)$", instructions)
        with self.log.open("a") as log:
            prefix = ["env", "-C", str(self.release), f"PYTHONPATH={self.release}"] if self.release else []
            command = self.command([*prefix, *shlex.split(line)])
            self._daemon = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        if re.search(r"gale(-|\.cli\.)lb\b", line):
            processes.raise_priority(self._daemon.pid)

    def boot(self, config: str = "") -> None:
        """Start gale-lb, with this text as its lb.toml if one is given."""
        if config:
            self.config.parent.mkdir(exist_ok=True)
            self.config.write_text(config)
        self.start(f"  sudo {sys.executable} -m gale.cli.lb")

    def reload(self) -> None:
        assert self._daemon
        self._daemon.send_signal(signal.SIGHUP)

    def await_routing(self) -> None:
        """Wait until the log shows that gale-lb forwards to all of the lab's nodes."""

        def missing() -> str | None:
            text = self.log.read_text()
            return None if text.count("to=routing") >= self._lab.options.nodes and "event=forwarding" in text else text

        until(missing, STARTS_WITHIN_S, pause_s=0.1)

    def stop(self) -> None:
        assert self._daemon
        self._daemon.terminate()
        assert self._daemon.wait(STARTS_WITHIN_S) == 0

    def kill(self) -> None:
        if self._daemon:
            self._daemon.kill()
            self._daemon.wait()

    def tls(self, file: str) -> Path:
        return self.root / "etc/gale/tls" / file


@contextmanager
def empty_machines(lab: Lab, folder: Path, kind: type[Machine] = Machine) -> Iterator[list[Any]]:
    """Yield the machines from lb-1 on, with their directories in `folder`, and leave them empty again."""
    made = [kind(lab, lb.name, folder) for lb in lab.topology.lbs[1:]]
    with ExitStack() as cleanup:
        for machine in made:
            cleanup.callback(machine.kill)
        yield made
    for machine in made:
        if machine.config.exists():
            detached = machine.run([sys.executable, "-m", "gale.cli.lb", "--detach"])
            assert not detached.returncode, detached.stderr


def await_voters(asked: Machine, *voters: Machine) -> None:
    """Wait until a machine reports a quorum, and exactly these voters."""

    def missing() -> str | None:
        status = asked.json("status") or {}
        found = {voter.partition(":")[0] for voter in status.get("voters", ())}
        return None if status.get("quorum") and found == {voter.ip for voter in voters} else f"{status}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def create_token(machine: Machine, options: str = "") -> str:
    """Wait until a machine's cluster has a quorum, and return a new token for joining it."""

    def missing() -> str | None:
        status = machine.json("status") or {}
        return None if status.get("quorum") and status.get("voters") else machine.log.read_text()

    until(missing, STARTS_WITHIN_S, pause_s=0.3)
    return str(machine.ctl.json(f"cluster token create {options}")["token"])
