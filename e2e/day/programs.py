"""Sends single requests with the usual client programs, which keep running. A request that fails raises OSError."""

import itertools
import re
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from e2e.comparison.clients import HUNG_AFTER_S, REQUEST_TIMEOUT_S
from e2e.day import download
from e2e.day.servers import FILES_PORT
from e2e.day.site import ADDRESS
from e2e.parity.backends import POSTGRESQL
from gale_lab import processes

CONNECTS_WITHIN_S = 10


class Program(NamedTuple):
    """A Program prints one line that matches `answer` for each `question`. Without a question, it sets its own pace."""

    command: str
    question: str
    answer: str


PSQL = Program(f"{POSTGRESQL}/psql -XAtw -h {ADDRESS} -U postgres", "select pg_backend_pid();", r"\d+")
CURL = Program(
    rf"curl -qs --rate 5/s -o /dev/null -w %{{stderr}}%{{http_code}}%{{errormsg}}\n http://{ADDRESS}/?[1-9999999]",
    "",
    "200",
)
DIG = Program(
    f"stdbuf -oL dig -r +short +tries=1 +time={REQUEST_TIMEOUT_S} -f -", f"@{ADDRESS} nas.site", r"192\.0\.2\.1"
)
DOWNLOAD = Program(f"{sys.executable} -IS {download.__file__} {ADDRESS} {FILES_PORT}", "/", "done")
LOGGER = Program(f"logger --udp --server {ADDRESS} --port 514", "", "")


def redis_cli(port: int) -> Program:
    return Program(f"redis-cli -h {ADDRESS} -p {port}", "client id", r"\d+")


def ssh(key: Path) -> Program:
    options = "-o BatchMode=yes -o LogLevel=error -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
    return Program(f"ssh -F none -i {key} {options} -p 2222 guest@{ADDRESS} sh", "echo $$", r"\d+")


class Session:
    """A Session is a running Program. Its answer must stay the same, which reveals a silent reconnection."""

    def __init__(self, namespace: str, program: Program) -> None:
        self._program, self._first_answer = program, ""
        self._pipe, theirs = socket.socketpair()
        with theirs:
            command = processes.namespace_command(namespace, program.command.split())
            environment = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
            self._process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
        self._lines = self._pipe.makefile()

    def send(self, line: str) -> None:
        self._pipe.sendall(f"{line}\n".encode())

    def read(self) -> str:
        return self._lines.readline().strip()

    def ask(self, question: str = "", within_s: float = HUNG_AFTER_S) -> None:
        self._pipe.settimeout(within_s if self._first_answer else CONNECTS_WITHIN_S)
        if self._program.question:
            self.send(question or self._program.question)
        answer = self.read()
        if not re.fullmatch(self._program.answer, answer):
            raise ConnectionError(answer or "the program has ended")
        if self._first_answer not in ("", answer):
            raise ConnectionError("the program had to connect again")
        self._first_answer = answer

    def kill(self) -> None:
        self._process.kill()

    def close(self) -> None:
        self.kill()
        self._process.wait()
        self._lines.close()
        self._pipe.close()


def connect_and_ask(port: int, question: bytes, answer: bytes) -> str:
    """Send a request on a new connection, and return the role with which a Redis has answered, if any.

    Starting a program for each request would overload a small machine.
    """
    with socket.create_connection((ADDRESS, port), REQUEST_TIMEOUT_S) as connection:
        connection.sendall(question)
        with connection.makefile("rb") as reader:
            if not (received := reader.read()).startswith(answer):
                raise ConnectionError(f"the answer was {received[:40]!r}")
            return received.split()[1].decode() if received.startswith(b"$") else ""


class Resolver:
    """A Resolver gives each question to a dig that is not waiting for an answer."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._free: list[Session] = []

    def __call__(self) -> None:
        try:
            dig = self._free.pop()
        except IndexError:
            dig = Session(self._namespace, DIG)
        try:
            dig.ask()
        except OSError as error:
            if "communications error" in str(error) and "no servers" in dig.read():
                self._free.append(dig)
            else:
                dig.close()
            raise
        self._free.append(dig)


class Logger:
    """A Logger sends numbered messages from one port, and looks for each in the server's file."""

    def __init__(self, namespace: str, file: Path) -> None:
        self._logger, self._file, self._numbers = Session(namespace, LOGGER), file, itertools.count()

    def __call__(self) -> None:
        message, end_s = f"message {next(self._numbers)}.", time.monotonic() + REQUEST_TIMEOUT_S
        with self._file.open() as file:
            file.seek(0, 2)
            self._logger.send(message)
            written = ""
            while message not in (written := written + file.read()):
                if time.monotonic() > end_s:
                    raise TimeoutError("the message has not arrived")
                time.sleep(0.03)
