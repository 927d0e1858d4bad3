"""Runs dnsmasq as a real DNS server for the zone "test", and changes its records."""

import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from unittest.mock import patch

import pytest

from gale_lab.processes import namespace_command
from gale_lab.topology import Instance
from tests.support.waiting import until

DNSMASQ = shutil.which("dnsmasq") or shutil.which("/usr/sbin/dnsmasq")
needs_dnsmasq = pytest.mark.skipif(not DNSMASQ, reason="apt-get install dnsmasq-base")


class DnsServer:
    """A DnsServer listens at the private address of a lab's machine, and forwards nothing.

    Its folder has a resolv.conf that names it, and an empty hosts file. `environment` makes gale-lb use both.
    """

    def __init__(self, folder: Path, machine: Instance, *options: str, ttl_s: int = 1) -> None:
        self.address = address = str(machine.private)
        prefix = namespace_command(machine.namespace, ())
        self.hosts, self.resolv_conf = folder / "hosts", folder / "resolv.conf"
        self.environment = {"GALE_HOSTS": str(self.hosts), "GALE_RESOLV_CONF": str(self.resolv_conf)}
        self._records, self._log = folder / "records", folder / "dnsmasq.log"
        self._process: subprocess.Popen[bytes] | None = None
        self.hosts.touch()
        self.resolv_conf.write_text(f"nameserver {address}\nsearch test\n")
        self._command = [
            *(*prefix, str(DNSMASQ), "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"),
            *("--bind-interfaces", f"--listen-address={address}", "--local=/test/"),
            *(f"--local-ttl={ttl_s}", f"--addn-hosts={self._records}", *options),
        ]

    def used_by_new_processes(self) -> AbstractContextManager[object]:
        """Return a context in which each gale-lb that is started gets `environment`."""
        return patch.dict(os.environ, self.environment)

    def serve(self, records: Mapping[str, Sequence[str]]) -> None:
        """Give each name these addresses, and start the server if it is not running. Return when it has them."""
        self._records.write_text("".join(f"{ip} {name}\n" for name, addresses in records.items() for ip in addresses))
        self._log.touch()
        loaded = f"read {self._records}"
        before = self._log.read_text().count(loaded)
        if self._process:
            self._process.send_signal(signal.SIGHUP)
        else:
            with self._log.open("a") as log:
                self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        until(lambda: text if (text := self._log.read_text()).count(loaded) == before else None, within_s=10)

    def stop(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None
