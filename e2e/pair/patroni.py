"""Runs Patroni and PostgreSQL on the machines of a pair, with etcd on a third machine."""

import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from e2e.comparison.product import Product
from e2e.pair.writers import ask
from e2e.parity.backends import DATABASE_PORT
from tests.support.connections import serving
from tests.support.databases import patroni_command
from tests.support.listed_nodes import mismatch
from tests.support.waiting import STARTS_WITHIN_S, until

STORE = "node-0"
SETTINGS = {
    "ttl": 20,  # Current versions of Patroni accept no shorter lease.
    "loop_wait": 1,
    "retry_timeout": 9,
    "postgresql": {
        # A former primary is cloned again, because the newest instance lacks the WAL that pg_rewind would need.
        "remove_data_directory_on_diverged_timelines": True,
        # A primary that shuts down waits for its dead replica, by default until that has been silent for a minute.
        # With the default timeout, a switchover soon after the replica's death can take over 40 seconds.
        "parameters": {"wal_sender_timeout": "10s", "max_connections": 300},
    },
}


class Patroni:
    """Patroni is one database cluster. Each instance is named after the address at which it listens."""

    def __init__(self, pair: Product, cleanup: ExitStack) -> None:
        self._lab, self._cleanup = pair.lab, cleanup
        self._folder = Path(cleanup.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
        shutil.chown(self._folder, "postgres")
        self._etcd = f"{pair.ip(STORE)}:2379"
        urls = [f"--{option}-client-urls=http://{self._etcd}" for option in ("listen", "advertise")]
        self._serve(STORE, ["etcd", f"--data-dir={self._folder}/etcd", *urls], "etcd")

    def start(self, machine: str, address: str) -> None:
        # In the new PID namespace, the former process's number may belong to another one.
        (self._folder / address / "postmaster.pid").unlink(missing_ok=True)
        settings = {"etcd3": {"host": self._etcd}, "bootstrap": {"dcs": SETTINGS}}
        self._serve(machine, patroni_command(self._folder, address, address, settings), f"patroni-{address}")

    def await_answer(self, address: str, query: str, wanted: str) -> None:
        until(lambda: mismatch(ask(self._lab, (address, DATABASE_PORT), query), wanted), within_s=20, pause_s=0.3)

    def await_replica(self, address: str) -> None:
        self.await_answer(address, "select status from pg_stat_wal_receiver", "streaming")

    def switch_over(self, old: str, new: str) -> None:
        command = ["patronictl", "-c", f"{self._folder}/{old}.yml", "switchover", "--candidate", new, "--force"]
        done = self._lab.run(STORE, command, STARTS_WITHIN_S)
        assert "Successfully" in done.stdout or "status unknown" in done.stdout, done.stdout + done.stderr

    def _serve(self, machine: str, command: list[str], log: str) -> None:
        self._cleanup.enter_context(serving(self._lab, machine, command, self._lab.store.log(log)))
