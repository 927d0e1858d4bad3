"""Divides a lab between two cores, so that the load balancer under test, the forwarder, has one of its own.

      client ── switch ── public [the forwarder] private ── switch ── nodes
      └────── core 0 ──────┘     └─── core 1 ──┘     └────── core 0 ──────┘

The core that sends into a veth normally also does the receiver's work. With threaded NAPI, a kernel thread does it
instead, and that thread can be pinned to a core. So both ends of the forwarder's two links use NAPI threads.
"""

import os
import re
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from gale.errors import HostError
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from gale_lab.topology import Instance

LOAD_CORE, FORWARDER_CORE = 0, 1
WITHIN_S = 10.0
NAPI_TRIES = 3
FEATURES = re.compile(r"^(tcp-segmentation-offload|generic-receive-offload): (on|off)", re.MULTILINE)


def tune_links(lab: Lab) -> None:
    """Give the packet work of all load balancers to the forwarder's core. Call it after their programs are attached.

    Like real links, theirs then carry frames no larger than the MTU: no end has TSO, and each may merge what it
    receives (GRO).
    """
    switch = lab.topology.switch_namespace
    for lb in lab.topology.lbs:
        # The client's frames have complete checksums, and the switch must not compute them again.
        _run(namespace_command(switch, ["ethtool", "-K", f"{lb.name}-pub", "tx", "on"]))
        for interface in ("public", "private"):
            _pin_receive_work(lb.namespace, interface, FORWARDER_CORE)
            _pin_receive_work(switch, f"{lb.name}-{interface[:3]}", LOAD_CORE)


@contextmanager
def on_load_core() -> Iterator[None]:
    """Keep this process, and all that it starts, off the forwarder's core. Raises HostError without two cores."""
    allowed_cores = os.sched_getaffinity(0)
    if not {LOAD_CORE, FORWARDER_CORE} <= allowed_cores:
        raise HostError(
            f"this process may use cores {sorted(allowed_cores)}: 0 and 1 are needed, one for the forwarder"
        )
    os.sched_setaffinity(0, {LOAD_CORE})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed_cores)


def pin(pid: int, core: int) -> None:
    """Pin every thread of a process to one core."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(task.name), {core})


def wait_listening(lab: Lab, instance: Instance, port: int, process: processes.Process) -> None:
    deadline = time.monotonic() + WITHIN_S
    while not lab.run(instance.name, ["ss", "-Hltn", f"sport = :{port}"]).stdout:
        if not processes.alive(process) or time.monotonic() > deadline:
            lines = lab.log(instance.name).strip().splitlines()
            raise HostError(f"nothing listens on port {port} of {instance.name}: {lines[-1] if lines else ''}")
        time.sleep(0.02)


def _pin_receive_work(namespace: str, interface: str, core: int) -> None:
    """Make one core process everything that an interface receives. Raises HostError if the kernel cannot do that."""
    shell(namespace, f"ethtool -K {interface} gro on; ethtool -K {interface} tso off")
    features = dict(FEATURES.findall(shell(namespace, f"ethtool -k {interface}")))
    if features != {"generic-receive-offload": "on", "tcp-segmentation-offload": "off"}:
        raise HostError(f"{interface} in {namespace}: {features}; GRO on and TSO off are needed")
    os.sched_setaffinity(start_napi_thread(namespace, interface), {core})


def start_napi_thread(namespace: str, interface: str) -> int:
    """Give an interface a new NAPI thread, and return its pid. Raises HostError if the kernel cannot do that.

    The thread's name does not tell its namespace, so this is repeated if another lab starts one at the same moment.
    """
    threaded = f"/sys/class/net/{interface}/threaded"
    for _ in range(NAPI_TRIES):
        shell(namespace, f"echo 0 >{threaded}")
        before = _napi_threads(interface)
        shell(namespace, f"echo 1 >{threaded}")
        threads = _napi_threads(interface) - before
        if len(threads) == 1:
            return threads.pop()
    raise HostError(f"{interface} in {namespace}: {len(threads)} NAPI threads have started instead of one")


def _napi_threads(interface: str) -> set[int]:
    threads = set()
    for entry in processes.PROC.glob("[0-9]*/comm"):
        with suppress(OSError):
            if entry.read_text().startswith(f"napi/{interface}-"):
                threads.add(int(entry.parent.name))
    return threads


def shell(namespace: str, script: str) -> str:
    """Run a shell script with `ip netns exec`, which shows the namespace's own /sys."""
    return _run(["ip", "netns", "exec", namespace, "sh", "-ec", script])


def _run(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    if done.returncode:
        raise HostError(f"{' '.join(command)}: {' '.join(done.stderr.split()) or f'exit code {done.returncode}'}")
    return done.stdout
