"""Runs programs on the machines of a lab, and switches those machines off and on."""

import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from tests.support.ctl import Ctl
from tests.support.machines import Machine
from tests.support.waiting import until

FIRST, SECOND = PAIR = ("lb-1", "lb-2")
"""These machines are used for a pair in the lab BARE, which has never started gale-lb on them."""


@contextmanager
def stopped_lab(prefix: str, options: LabOptions) -> Iterator[Lab]:
    """Build a lab whose servers run, and whose load balancers are empty machines."""
    lab = Lab(prefix)
    lab.down()
    try:
        lab.up(options)
        started = [lb.name for lb in lab.topology.lbs[: options.members]]
        for name in started:
            lab.kill(name)
        for name in started:
            Faults(lab).detach(name)
        yield lab
    finally:
        lab.down()


class Host:
    """A Host is one machine of a lab. Its gale-lb is that of the lab, and reads the lab's configuration file."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.lab, self.name = lab, name
        self.instance = lab.topology.instance(name)
        self.namespace, self.ip = self.instance.namespace, str(self.instance.private)
        self.config, self.log = lab.store.config(name), lab.store.log(name)
        self.release: Path | None = None  # gale-lb runs the code in this folder instead of the present one.
        self.api = Ctl.of(lab, name)  # This gale-ctl runs in the test's own process.
        self.is_off = False
        self._faults = Faults(lab)

    def command(self, words: Sequence[str]) -> list[str]:
        return processes.namespace_command(self.namespace, words)

    def shell(self, script: str, text: str = "") -> str:
        """Run a script in this machine's network, with `text` as its input."""
        return processes.run_command(processes.namespace_command(self.namespace, ["sh", "-ec", script]), text)

    def spawn(self, label: str, *words: str) -> processes.Process:
        """Start a server. It gets gale-lb's priority, since a real one would not share a processor with gale-lb."""
        process = processes.spawn(self.namespace, self.command(words), self.lab.store.log(f"{self.name}-{label}"))
        processes.raise_priority(process.pid)
        return process

    def await_port(self, port: int) -> None:
        missing = f"nothing listens on port {port} of {self.name}"
        until(lambda: None if self.shell(f"ss -Hlntu sport = {port}") else missing, 10, 0.1)

    def programs(self) -> list[processes.Process]:
        return processes.in_namespaces([self.namespace])

    def kill_everything(self) -> None:
        self.kill()
        while left := self.programs():
            processes.kill(left)

    def disconnect(self) -> None:
        """Silence all links. Their carrier stays."""
        self._faults.isolate(self.name)

    def power_off(self) -> None:
        """Silence the machine, and kill all its programs. Its files stay intact."""
        self.disconnect()
        self.kill_everything()
        self.is_off = True

    def power_on(self) -> None:
        """Connect the machine again, without its former sockets and neighbours. The caller starts its programs."""
        self.shell("ss --kill --all --tcp --numeric; ip neighbour flush all")
        self._faults.repair()
        self.is_off = False

    # The remaining methods concern gale-lb.

    def boot(self) -> None:
        with self.lab.edit_record() as record:
            record.environments[self.name] = {"PYTHONPATH": str(self.release)} if self.release else {}
        self.lab.start(self.name)

    def stop(self) -> None:
        self.lab.stop(self.name)

    def kill(self) -> None:
        self.lab.kill(self.name)

    def detach(self) -> None:
        self._faults.detach(self.name)


class FreshHost(Machine, Host):
    """A FreshHost has its own name, /etc, /var/lib, /var/log and /run, like a newly installed machine.

    So `gale-ctl cluster init` works on it, and servers run with their packages' configuration files. Its gale-lb is
    that of Machine, and is unknown to the lab.
    """

    def __init__(self, lab: Lab, name: str) -> None:
        Host.__init__(self, lab, name)
        Machine.__init__(self, lab, name, lab.store.directory / "machines")
        (self.root / "var/log").mkdir()
        self.api = Ctl(f"unix:{self.root}/run/gale/lb.sock")

    @property
    def daemon_pid(self) -> int:
        assert self._daemon
        return self._daemon.pid

    def command(self, words: Sequence[str]) -> list[str]:
        places = ("var/lib", "var/log", "etc", "run")  # /run is last, because it hides the lab's directory.
        mounts = "".join(f"mount -n --bind {self.root / place} /{place} && " for place in places)
        script = f'hostname {self.name} && {mounts}exec "$@"'
        return Host.command(self, ["unshare", "-mu", "sh", "-c", script, "sh", *words])

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def power_on(self) -> None:
        shutil.rmtree(self.root / "run")
        (self.root / "run").mkdir()
        super().power_on()

    def detach(self) -> None:
        detached = self.run([sys.executable, "-m", "gale.cli.lb", "--detach"])
        assert not detached.returncode, detached.stderr
