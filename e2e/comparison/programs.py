"""Runs one HAProxy, nginx or keepalived on a machine of a lab."""

import os
import signal
from pathlib import Path

from e2e.comparison.hosts import Host
from gale_lab import processes
from tests.support import haproxy
from tests.support.waiting import until

STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


def replace_file(file: Path, text: str) -> None:
    """Replace a configuration file in one step, because `gale-ctl import` may be reading it."""
    (new := file.with_suffix(".new")).write_text(text)
    new.replace(file)


class Program:
    """A Program keeps its files in the lab's directory. It has gale-lb's priority, and ends with the lab at the latest.

    `label` tells it from other programs on the same machine.
    """

    SUFFIX = ".conf"
    STARTED: str  # The log has these texts after each start and after each reload.
    RELOADED: str
    RELOAD = signal.SIGHUP

    def __init__(self, host: Host, label: str = "") -> None:
        self.host = host
        stem = f"{host.name}-{label or type(self).__name__.lower()}"
        self.file, self.log = host.lab.store.config(stem).with_suffix(self.SUFFIX), host.lab.store.log(stem)
        self.pid_file = self.file.with_suffix(".pid")
        self.process: processes.Process | None = None
        self.log.touch()

    def command(self) -> list[str]:
        raise NotImplementedError

    def write(self, text: str) -> None:
        replace_file(self.file, text)

    def start(self, text: str = "") -> None:
        """Start the program unless it runs, with this configuration if one is given."""
        if text:
            self.write(text)
        if not (self.process and processes.alive(self.process)):
            for file in self.file.parent.glob(f"{self.pid_file.name}*"):
                file.unlink()
            logged = self.log.stat().st_size
            self.process = processes.spawn(self.host.namespace, self.command(), self.log)
            processes.raise_priority(self.process.pid)
            self._await_log(self.STARTED, logged)

    def reload(self) -> None:
        assert self.process
        logged = self.log.stat().st_size
        processes.send(self.process, self.RELOAD)
        self._await_log(self.RELOADED, logged)

    def stop(self) -> None:
        assert self.process
        processes.end([self.process], grace_s=10)

    def kill(self) -> None:
        """Kill the program together with its workers."""
        assert self.process
        os.killpg(self.process.pid, signal.SIGKILL)
        processes.kill([self.process])

    def _await_log(self, text: str, skipped: int) -> None:
        def missing() -> str | None:
            new = self.log.read_bytes()[skipped:].decode()
            return None if text in new else f"{self.log.name} lacks {text!r}: {new}"

        until(missing, within_s=10, pause_s=0.02)


class HAProxy(Program):
    """HAProxy runs in master-worker mode, like Debian's service."""

    SUFFIX = ".cfg"
    STARTED = RELOADED = "Loading success"
    RELOAD = signal.SIGUSR2

    @property
    def socket(self) -> Path:
        """Return the path that the configuration must give to `stats socket`, if `admin` is to work."""
        return self.file.with_suffix(".sock")

    def command(self) -> list[str]:
        # With `log stdout`, HAProxy stops appending, so two separate streams would overwrite each other in the log.
        return ["sh", "-c", 'exec "$@" >&2', "sh", *haproxy.command(self.file, "-W", "-p", str(self.pid_file))]

    def admin(self, line: str) -> str:
        return haproxy.admin(self.socket, line)


class Nginx(Program):
    """Nginx has the stream module, which forwards TCP and UDP."""

    STARTED, RELOADED = "start worker process", "gracefully shutting down"

    def command(self) -> list[str]:
        return ["nginx", "-c", str(self.file), "-e", "stderr"]

    def write(self, text: str) -> None:
        head = f"load_module {STREAM_MODULE}; daemon off; pid {self.pid_file}; error_log stderr notice;"
        super().write(f"{head}\n{text}")


class Keepalived(Program):
    """Keepalived has the machine's name as its ID, so a line that begins with "@lb-1" applies only on that machine."""

    STARTED = "Starting VRRP child process"

    def command(self) -> list[str]:
        options = ["--dont-fork", "--log-console", "--no-syslog", "--vrrp", f"--config-id={self.host.name}"]
        files = [f"--use-file={self.file}", f"--pid={self.pid_file}", f"--vrrp_pid={self.pid_file}.vrrp"]
        return ["keepalived", *options, *files]

    @property
    def state(self) -> str:
        """Return the latest state since the start, such as MASTER, BACKUP or FAULT."""
        since_start = self.log.read_text().rpartition("Starting Keepalived")[2]
        return since_start.rpartition("Entering ")[2].partition(" ")[0] if "Entering " in since_start else "INIT"
