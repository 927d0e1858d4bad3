"""Runs a pair of machines with a local program, whose address is moved by keepalived or by gale."""

import re
import socket
from itertools import product
from pathlib import Path

from gale_lab import netns, processes
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from tests.support import haproxy
from tests.support.faults import HostFaults

FIRST, SECOND = MACHINES = ("lb-1", "lb-2")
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


def keepalived_command(file: Path, name: str) -> list[str]:
    command = ["keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp", f"--use-file={file}"]
    return [*command, f"--config-id={name}", *(f"--{kind}={file}.{name}.{kind}" for kind in ("pid", "vrrp_pid"))]


class Pair:
    """A Pair is two machines with the same keepalived.conf. On each, an HAProxy answers with its name."""

    def __init__(self, lab: Lab, folder: Path, address: str) -> None:
        self.lab, self.folder, self.address = lab, folder, address
        self.faults = HostFaults(lab)
        self.file = folder / "keepalived.conf"
        self._programs: dict[str, processes.Process] = {}
        self._forgotten: dict[tuple[str, str], int] = {}
        script = folder / "notify"
        script.write_text(SCRIPT)
        script.chmod(0o755)
        self.file.write_text(CONFIGURATION.format(port=PORT, interface=INTERFACE, address=address, script=script))

    def start_daemon(self, name: str) -> None:
        raise NotImplementedError

    def stop_daemon(self, name: str) -> None:
        raise NotImplementedError

    def return_address(self) -> None:
        """Ask for the address to be on the first machine."""

    def forget_kernel_state(self, name: str) -> None:
        raise NotImplementedError

    def namespace(self, name: str) -> str:
        return self.lab.topology.instance(name).namespace

    def start_program(self, name: str) -> None:
        if name not in self._programs:
            answer = f"http-request return status 200 content-type text/plain string {name}"
            config = f"global\nmaxconn 50\nfrontend name\nmode http\ntimeout client 5s\nbind :{PORT}\n{answer}\n"
            self._programs[name] = haproxy.start(self.lab, name, config)

    def kill_program(self, name: str) -> None:
        processes.kill([self._programs.pop(name)])

    def power_off(self, name: str) -> None:
        self.faults.isolate(name)
        while left := processes.in_namespaces([self.namespace(name)]):
            processes.kill(left)
        del self._programs[name]
        self.forget_kernel_state(name)

    def answer(self) -> str:
        """Return the machine that answers a client, or "refused", or "nobody"."""

        def ask() -> str:
            try:
                with socket.create_connection((self.address, PORT), 1) as sock, sock.makefile("rb") as reader:
                    sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
                    return reader.read().rpartition(b"\n")[2].decode()
            except ConnectionRefusedError:
                return "refused"
            except OSError:
                return "nobody"

        return netns.inside(self.lab.topology.usual_client.namespace, ask)

    def calls(self, name: str, kind: str) -> list[str]:
        """Return the arguments of new calls of a machine's "own" scripts for the states, or of its "general" one."""
        return self._all_calls(name, kind)[self._forgotten.get((name, kind), 0) :]

    def forget_calls(self) -> None:
        self._forgotten = {key: len(self._all_calls(*key)) for key in product(MACHINES, ("own", "general"))}

    def _all_calls(self, name: str, kind: str) -> list[str]:
        file = self.folder / f"{kind}-{netns.path(self.namespace(name)).stat().st_ino}"
        return file.read_text().splitlines() if file.exists() else []


class KeepalivedPair(Pair):
    """In a KeepalivedPair, the real keepalived reads the file."""

    def __init__(self, lab: Lab, folder: Path, address: str) -> None:
        super().__init__(lab, folder, address)
        self._daemons: dict[str, processes.Process] = {}

    def start_daemon(self, name: str) -> None:
        if name not in self._daemons or not processes.alive(self._daemons[name]):
            log = self.lab.store.log(f"{name}-keepalived")
            self._daemons[name] = processes.spawn(self.namespace(name), keepalived_command(self.file, name), log)

    def stop_daemon(self, name: str) -> None:
        processes.end([self._daemons[name]], grace_s=10)

    def forget_kernel_state(self, name: str) -> None:
        self.lab.run(name, ["ip", "address", "delete", f"{self.address}/24", "dev", INTERFACE])
        for file in self.folder.glob(f"keepalived.conf.{name}.*"):
            file.unlink()


class GalePair(Pair):
    """In a GalePair, each machine imports the file, and gets a hand-written list of load balancers."""

    def __init__(self, lab: Lab, folder: Path, address: str) -> None:
        super().__init__(lab, folder, address)
        self._private = [str(lab.topology.instance(name).private) for name in MACHINES]
        for name in MACHINES:
            done = lab.run(name, processes.with_host_name(name, python("gale.cli.ctl", "import", str(self.file))))
            assert done.returncode == 0, done.stderr
            self.notes = done.stderr
            config = lab.store.config(name)
            directories = "".join(re.findall(r"(?ms)^\[(?:state|api|web)\]\n.*?(?=^\[|\Z)", config.read_text()))
            config.write_text(f"{done.stdout}\n[load_balancer_quorum]\naddresses = {self._private}\n\n{directories}")
            checked = lab.run(name, python("gale.cli.lb", "--config", str(config), "--check"), 120)
            assert checked.returncode == 0, checked.stdout + checked.stderr

    def start_daemon(self, name: str) -> None:
        self.lab.start(name)

    def stop_daemon(self, name: str) -> None:
        self.lab.stop(name)

    def return_address(self) -> None:
        self.lab.run(SECOND, python("gale.cli.ctl", "address", "move", self.address, self._private[0]))

    def forget_kernel_state(self, name: str) -> None:
        self.faults.detach(name)
