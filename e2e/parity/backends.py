"""Starts and observes the servers: server.py, and real nginx, Redis and PostgreSQL."""

import shutil
import socket
import struct
import sys
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO

from e2e.parity import server
from e2e.parity.server import ENDED, HEADER_PORT, PLAIN_PORT, WORKS, require
from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support.connections import serving
from tests.support.waiting import STARTS_WITHIN_S, until

POSTGRESQL = max((initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)
DATABASE_PORT, REDIS_PORT = 5432, 6379
FILE_BYTES = 64 << 20


class Backend:
    """A Backend runs server.py on an address of its own, which the load balancers treat as a separate machine."""

    def __init__(self, lab: Lab, machine: str, name: str, address: str, folder: Path) -> None:
        self.lab, self.machine, self.name, self.address, self.folder = lab, machine, name, address, folder
        self.is_gone = False
        folder.mkdir()
        (folder / "observed").touch()
        self.run("ip", "address", "add", f"{address}/24", "dev", "private")
        self.process = processes.spawn(lab.topology.instance(machine).namespace, self.command(), folder / "log")

    def command(self) -> list[str]:
        return [sys.executable, "-IS", server.__file__, self.name, self.address, str(self.folder)]

    def run(self, *command: str) -> str:
        """Run a command on the server's machine, and return its output."""
        result = self.lab.run(self.machine, command, STARTS_WITHIN_S)
        assert result.returncode == 0, result
        return result.stdout

    def listens(self) -> bool:
        return bool(self.run("ss", "-Hltn", f"src {self.address}:{HEADER_PORT}"))

    def all_observed(self, subject: str) -> list[str]:
        lines = (line.partition(" ") for line in (self.folder / "observed").read_text().split("\n")[:-1])
        return [what for about, _, what in lines if about == subject]

    def observed(self, subject: str) -> str:
        """Return the server's latest record about a connection or about itself, or "" if there is none."""
        return ["", *self.all_observed(subject)][-1]


class Nginx(Backend):
    """Real nginx serves a large file. Its access log says whether it could send all of it."""

    def command(self) -> list[str]:
        with (self.folder / "file").open("wb") as file:
            file.truncate(FILE_BYTES)
        temporary = "".join(f"{kind}_temp_path .; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (self.folder / "nginx.conf").write_text(f"""
            daemon off; user root; pid pid; events {{}}
            http {{
                {temporary} access_log off; send_timeout 1h;
                map $request_completion $outcome {{ OK {WORKS}; default {ENDED}; }}
                log_format outcome '$args $outcome';
                server {{
                    listen {self.address}:{PLAIN_PORT} sndbuf=64k;
                    listen {self.address}:{HEADER_PORT} sndbuf=64k proxy_protocol;
                    location /name {{ return 200 '{self.name},0,$proxy_protocol_addr:$proxy_protocol_port\\n'; }}
                    location /file {{ root .; access_log observed outcome; }}
                }}
            }}""")
        return ["nginx", "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr"]


class WithRedis(Backend):
    """A real Redis runs beside server.py, and answers the checks."""

    def __init__(self, lab: Lab, machine: str, name: str, address: str, folder: Path) -> None:
        super().__init__(lab, machine, name, address, folder)
        command = ["redis-server", "--bind", address, "--dir", str(folder), "--save", "", "--protected-mode", "no"]
        processes.spawn(lab.topology.instance(machine).namespace, command, folder / "redis")

    def redis_cli(self, *words: str) -> list[str]:
        return ["redis-cli", "-h", self.address, *words]


def start_session(sock: socket.socket, reader: BinaryIO) -> None:
    hello = b"\0\3\0\0user\0postgres\0\0"
    sock.sendall(struct.pack("!I", len(hello) + 4) + hello)
    _results(reader)


def query(sock: socket.socket, reader: BinaryIO, text: str) -> list[bytes]:
    """Run SQL by PostgreSQL's simple protocol, and return the values of a result with one column."""
    sock.sendall(b"Q" + struct.pack("!I", len(text) + 5) + text.encode() + b"\0")
    return _results(reader)


def _results(reader: BinaryIO) -> list[bytes]:
    values = []
    while True:
        head = reader.read(5)
        require(len(head) == 5)
        body = reader.read(int.from_bytes(head[1:]) - 4)
        if head[:1] == b"E":
            raise ConnectionError(body.partition(b"\0M")[2].partition(b"\0")[0].decode())
        if head[:1] == b"Z":
            return values
        if head[:1] == b"D":
            values.append(body[6:])


class Database:
    """A Database is one PostgreSQL that listens on all addresses of the servers' machine.

    The suite itself queries it through its Unix socket.
    """

    def __init__(self, lab: Lab, machine: str, folder: Path, stack: ExitStack) -> None:
        folder.mkdir()
        shutil.chown(folder, "postgres")
        script = (
            f"{POSTGRESQL}/initdb -N -A trust {folder} && echo 'host all all all trust' >>{folder}/pg_hba.conf && "
            f"exec {POSTGRESQL}/postgres -D {folder} -k {folder} -h '*' -F -c dynamic_shared_memory_type=sysv"
            " -N 500"  # A proxy that loses its power leaves its sessions behind.
        )
        command = [
            "setpriv",
            "--reuid=postgres",
            "--regid=postgres",
            "--clear-groups",
            "--reset-env",
            "sh",
            "-c",
            script,
        ]
        self._folder, self._stack, self._lock = folder, stack, threading.Lock()
        self._log = folder.with_suffix(".log")
        stack.enter_context(serving(lab, machine, command, self._log))

    def connect(self) -> None:
        ready = "ready to accept connections"
        until(lambda: None if ready in (log := self._log.read_text()) else log, STARTS_WITHIN_S, 0.2)
        self._sock = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        self._sock.connect(f"{self._folder}/.s.PGSQL.{DATABASE_PORT}")
        self._reader = self._stack.enter_context(self._sock.makefile("rb"))
        start_session(self._sock, self._reader)
        self._ask("create table rows (name text, committed boolean)")

    def add_row(self, name: str) -> None:
        self._ask(f"insert into rows values ('{name}', false)")

    def row(self, name: str) -> bool | None:
        """Return whether the client's update was committed, or None while the row is locked."""
        values = self._ask(f"select committed from rows where name = '{name}' for update skip locked")
        return values == [b"t"] if values else None

    def _ask(self, text: str) -> list[bytes]:
        with self._lock:
            return query(self._sock, self._reader, text)
