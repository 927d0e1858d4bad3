"""Forwards in every mode with an installed gale, and keeps flows open while the holder dies.

arm64.py runs this in its guest. Each load balancer holds the address once, so one run covers both XDP and TC.
"""

import importlib.util
import mmap
import os
import platform
import secrets
import socket
import sys
import time
from collections.abc import Sequence
from functools import partial

from gale.linux.bpf import jiffies
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.programs import programs
from gale_lab.store import LabRecord
from gale_lab.topology import Instance
from tests.support import clients, forks
from tests.support.ctl import Ctl
from tests.support.floating import holder, missing_new_holder, wait_for_holder
from tests.support.waiting import until

OPTIONS = LabOptions(
    nodes=2,
    modes=("l4", "l2", "l3"),
    ipv6=True,
    udp=True,
    floating=True,
    checks_timeout="5s",
    checks_before_routing=1,
    flows=1 << 14,
)
HOOKS = {"lb-0": "xdp", "lb-1": "tc", "lb-2": "xdp"}
WITHIN_S = 30
FLOWS_OF_EACH_KIND = 4
TRANSFER = 100_000


class ForkedLab(Lab):
    """A ForkedLab's programs are forks of this process, so that a slow guest imports gale only once."""

    def _start(self, record: LabRecord, instance: Instance) -> None:
        """Leave the start to `fork_programs`, because a fork would now inherit the lab's lock."""

    def fork_programs(self) -> None:
        for module in (*forks.IMPORTED, "gale.cli.lb", "gale.cli.node"):
            importlib.import_module(module)
        for instance in self.topology.instances:
            for kind, command in programs(self.store, self.options, instance).items():
                process = forks.spawn(instance.namespace, command, self.store.log(instance.name))
                with self.edit_record() as record:
                    record.processes.setdefault(instance.name, {})[kind] = process


class Flow:
    """A Flow is a client's TCP connection or UDP socket, whose requests must all be answered by the same node.

    The usual clients are processes of their own, which a slow guest would take long to start.
    """

    def __init__(self, lab: Lab, mode: str, version: int, kind: socket.SocketKind) -> None:
        self._name = f"{mode} IPv{version} {kind.name}"
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        self._socket = netns.inside(lab.topology.usual_client.namespace, partial(socket.socket, family, kind))
        self._socket.settimeout(WITHIN_S)
        self._socket.connect((dict(lab.topology.lbs[0].serves)[version], lab.options.service(mode).port))
        self.node = self._ask()

    def check(self) -> None:
        assert self._ask() == self.node, f"{self._name}: another node has answered"

    def _ask(self) -> str:
        token = secrets.token_hex(8)
        request = token if self._socket.type == socket.SOCK_DGRAM else f"GET /{token} HTTP/1.1\r\nHost: lab\r\n\r\n"
        try:
            self._socket.sendall(request.encode())
            words = self._socket.recv(1024).decode().split()
        except OSError as error:
            raise AssertionError(f"{self._name}: {error}") from error
        assert words[-1:] == [token], f"{self._name}: the answer is {words}"
        return words[-2]


def report(what: str) -> None:
    sys.stdout.write(f"{time.monotonic():4.0f} s  {what}\n")


def check_traffic(lab: Lab, old: Sequence[Flow]) -> list[Flow]:
    """Use the old flows, open new ones of every kind, and download a file in every mode. Return all flows."""
    for flow in old:
        flow.check()
    kinds = [socket.SOCK_STREAM, socket.SOCK_DGRAM] * FLOWS_OF_EACH_KIND
    new = [Flow(lab, mode, version, kind) for mode, version in clients.MATRIX for kind in kinds]
    assert {flow.node for flow in new} == clients.nodes(lab)
    urls = [f"http://{clients.endpoint_of(lab, *case)}/bytes/{TRANSFER}" for case in clients.MATRIX]
    downloads = lab.run("client", ["curl", "--silent", "--show-error", *urls])
    assert len(downloads.stdout) == TRANSFER * len(urls), downloads.stderr
    report(f"{holder(lab)} forwards {len(old)} old and {len(new)} new flows, and downloads")
    return [*old, *new]


def uses_xdp(lab: Lab, name: str) -> bool:
    return "gale_public" in lab.run(name, ["ip", "-details", "link", "show", "public"]).stdout


def missing_nodes(lab: Lab) -> str | None:
    """Read the nodes' logs. The frequent status requests of `Lab.wait_routing` would keep a slow guest busy."""
    lab.check_running()
    return next((name for name in clients.nodes(lab) if lab.log(name).count("phase=routing") < len(HOOKS)), None)


def fail_over(lab: Lab) -> None:
    until(partial(missing_nodes, lab), WITHIN_S, pause_s=1)
    report("every node routes")
    first = wait_for_holder(lab)
    assert {name: "xdp" if uses_xdp(lab, name) else "tc" for name in HOOKS} == HOOKS
    flows = check_traffic(lab, [])

    Faults(lab).power_off(first)
    report(f"{first} has lost its power")
    flows[0].check()  # TCP repeats this request until there is a new holder.
    until(partial(missing_new_holder, lab, first), WITHIN_S, pause_s=1)
    flows = check_traffic(lab, flows)

    (last,) = (lab.topology.instance(name) for name in HOOKS.keys() - {first, wait_for_holder(lab)})
    ctl = Ctl.of(lab, last.name)
    ctl("address move", dict(last.serves)[4], last.private, "--timeout", WITHIN_S)
    assert holder(lab) == last.name
    check_traffic(lab, flows)

    # These commands map parts of the kernel's tables into memory, which depends on the size of a page.
    assert "node-0" in ctl("flows list")
    ctl("client ban", lab.topology.usual_client.public)
    target = clients.endpoint_of(lab, "l4", 4)
    until(lambda: None if clients.missing_answer(lab, target) else "the ban", WITHIN_S)
    lab.check_running(*(HOOKS.keys() - {first}), *clients.nodes(lab))
    assert not [name for name in HOOKS if "Traceback" in lab.log(name)]
    report("flows are listed, and a ban takes effect")


def main() -> None:
    assert importlib.util.find_spec("bcc") is None, "with BCC, gale might not load the shipped programs"
    btf = "with" if os.path.exists("/sys/kernel/btf/vmlinux") else "without"
    pages_and_ticks = f"pages of {mmap.PAGESIZE // 1024} KiB, {jiffies.per_second()} ticks per second"
    report(f"Linux {platform.release()} on {platform.machine()}, {btf} BTF, {pages_and_ticks}")
    lab = ForkedLab("gale-kernel")
    lab.up(OPTIONS)
    try:
        for name, hook in HOOKS.items():
            lab.configure(name, hook=hook)
        with forks.one_secret():
            lab.fork_programs()
        report("the daemons are starting")
        fail_over(lab)
    except Exception:
        for instance in (*lab.topology.lbs, *lab.topology.node_instances):
            sys.stdout.writelines(f"{instance.name}: {line}\n" for line in lab.log(instance.name).splitlines()[-25:])
        raise
    finally:
        lab.down()


if __name__ == "__main__":
    main()
