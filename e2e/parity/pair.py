"""Runs a pair of machines with a local program, whose address is moved by keepalived or by gale."""

from http.client import HTTPException
from itertools import product
from pathlib import Path

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import PAIR, Host
from e2e.comparison.peers import Peers
from e2e.comparison.product import Product
from e2e.comparison.programs import HAProxy
from gale_lab import netns, processes
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from tests.support.connections import connect, node_of

INTERFACE = "private"
PORT = 8443
CONFIGURATION = """\
global_defs {{
    script_user root
}}
vrrp_script proxy {{
    script "/usr/bin/curl --silent --fail --noproxy * http://127.0.0.1:{port}/"
    interval 1
    timeout 3
    fall 2
}}
vrrp_instance entry {{
    interface {interface}
    virtual_router_id 7
    @lb-1 priority 150
    @lb-2 priority 100
    virtual_ipaddress {{
        {address}/24
    }}
    track_script {{
        proxy
    }}
    notify_master "{script} own master"
    notify_backup "{script} own backup"
    notify_fault "{script} own fault"
    notify_stop "{script} own stop"
    notify "{script} general"
}}
"""
# The machines share their files, so the script tells them apart by their network namespace.
SCRIPT = '#!/bin/sh\nkind=$1; shift; echo "$*" >>"$(dirname "$0")/$kind-$(stat -Lc %i /proc/self/ns/net)"\n'


def start_local_program(host: Host) -> HAProxy:
    """Start an HAProxy that no product knows of, and that answers with the machine's name."""
    answer = f"http-request return status 200 content-type text/plain string {host.name}"
    program = HAProxy(host, "local")
    program.start(f"global\nmaxconn 200\nfrontend name\nmode http\ntimeout client 5s\nbind :{PORT}\n{answer}\n")
    return program


def ask_local_program(lab: Lab, client: str, address: str) -> str:
    """Return the machine that answers a client within a second, or "refused", or "nobody"."""
    try:
        with connect(lab, client, (address, PORT), timeout_s=1) as connection:
            return node_of(connection)
    except ConnectionRefusedError:
        return "refused"
    except (OSError, HTTPException):
        return "nobody"


class Pair:
    """A Pair is two machines with the same keepalived.conf, and a local program on each.

    Either the real keepalived reads that file, or each machine imports it into gale. `notes` are those of the import.
    """

    def __init__(self, lab: Lab, folder: Path, address: str, kind: type[Product]) -> None:
        self.lab, self.folder, self.notes = lab, folder, ""
        self._programs: dict[str, HAProxy] = {}
        self._forgotten: dict[tuple[str, str], int] = {}
        script = folder / "notify"
        script.write_text(SCRIPT)
        script.chmod(0o755)
        text = CONFIGURATION.format(port=PORT, interface=INTERFACE, address=address, script=script)
        hosts = [Host(lab, name) for name in PAIR]
        if kind is Gale:
            self.product: Product = Gale(hosts, address, INTERFACE)
            self._import(text)
        else:
            self.product = Peers(hosts, address, INTERFACE, keepalived=text)

    def _import(self, text: str) -> None:
        (file := self.folder / "keepalived.conf").write_text(text)
        for name, host in self.product.hosts.items():
            done = self.lab.run(name, processes.with_host_name(name, python("gale.cli.ctl", "import", str(file))))
            assert done.returncode == 0, done.stderr
            self.notes = done.stderr
            self.product.write_config(name, done.stdout)
            checked = self.lab.run(name, python("gale.cli.lb", "--config", str(host.config), "--check"), 120)
            assert checked.returncode == 0, checked.stdout + checked.stderr

    def start_program(self, name: str) -> None:
        if not (name in self._programs and processes.alive(self._programs[name].process)):
            self._programs[name] = start_local_program(self.product.hosts[name])

    def kill_program(self, name: str) -> None:
        self._programs[name].kill()

    def answer(self) -> str:
        return ask_local_program(self.lab, "client", self.product.address)

    def calls(self, name: str, kind: str) -> list[str]:
        """Return the arguments of new calls of a machine's "own" scripts for the states, or of its "general" one."""
        return self._all_calls(name, kind)[self._forgotten.get((name, kind), 0) :]

    def forget_calls(self) -> None:
        self._forgotten = {key: len(self._all_calls(*key)) for key in product(PAIR, ("own", "general"))}

    def _all_calls(self, name: str, kind: str) -> list[str]:
        file = self.folder / f"{kind}-{netns.path(self.product.hosts[name].namespace).stat().st_ino}"
        return file.read_text().splitlines() if file.exists() else []
