"""Builds the lab in which all contestants are compared. The forwarder's work runs on a core of its own."""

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
from gale_lab.options import IPERF, LabOptions
from gale_lab.processes import namespace_command
from gale_lab.topology import NODE_HTTP_PORT, Instance

LOAD_CORE, FORWARDER_CORE = 0, 1
WITHIN_S = 10.0
NAPI_TRIES = 3
FEATURES = re.compile(r"^(tcp-segmentation-offload|generic-receive-offload): (on|off)", re.MULTILINE)


class ForwarderLab:
    """A ForwarderLab is a lab on whose load balancer machines, the forwarders, the contestants take turns."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.options = lab.options

    def port(self, mode: str) -> int:
        return self.options.service(mode).port

    def bulk_port(self, mode: str) -> int:
        return next(service.port for service in self.options.services if service.name == f"{IPERF}{mode}")

    def tune_links(self) -> None:
        """Configure the links as `forwarder_lab` describes. Repeat it after attaching or detaching a program."""
        switch = self.lab.topology.switch_namespace
        for lb in self.lab.topology.lbs:
            # The client's frames have complete checksums, and the switch must not compute them again.
            _run(namespace_command(switch, ["ethtool", "-K", f"{lb.name}-pub", "tx", "on"]))
            for interface in ("public", "private"):
                _pin_receive_work(lb.namespace, interface, FORWARDER_CORE)
                _pin_receive_work(switch, f"{lb.name}-{interface[:3]}", LOAD_CORE)


@contextmanager
def forwarder_lab(prefix: str, options: LabOptions) -> Iterator[ForwarderLab]:
    """Run the lab, with nginx on its nodes. Raises HostError unless cores 0 and 1 are available.

      client ── switch ── public [lb-0: the forwarder] private ── switch ── node-0, node-1, node-2
      └────── core 0 ──────┘     └────── core 1 ─────┘       └────────────── core 0 ─────────────┘

    The core that sends into a veth normally also does the receiver's work. With threaded NAPI, a kernel thread does it
    instead, and that thread can be pinned to a core. So both ends of the forwarder's two links use NAPI threads.

    Like real links, they carry frames no larger than the MTU: no end has TSO, and each may merge what it receives
    (GRO). If the lab has several load balancers, they all share the forwarder's core.
    """
    lab = Lab(prefix)
    lab.down()
    with on_load_core():
        try:
            lab.up(options)
            lab.wait_routing(within_s=180)  # The first start has to compile the BPF programs.
            for node in lab.topology.node_instances:
                start_nginx(lab, node)
            yield ForwarderLab(lab)
        finally:
            lab.down()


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


def start_nginx(lab: Lab, node: Instance) -> None:
    """Replace a node's server with nginx."""
    processes.kill([lab.running(node.name)["server"]])
    ports = {NODE_HTTP_PORT, *(service.target_port for service in lab.options.services)}
    ports -= {service.target_port for service in lab.options.services if service.name.startswith(IPERF)}
    listens = " ".join(f"listen {port} backlog=4096;" for port in sorted(ports))
    file = lab.store.config(f"{node.name}-nginx").with_suffix(".conf")
    file.write_text(
        f"{nginx_head(lab, node)} http {{ access_log off; keepalive_requests 1000000000;"
        f' server {{ {listens} location / {{ return 200 "{node.name}\\n"; }} }} }}\n'
    )
    started = processes.spawn(node.namespace, ["nginx", "-c", str(file)], lab.store.log(f"{node.name}-nginx"))
    with lab.edit_record() as record:
        record.processes[node.name]["server"] = started
    wait_listening(lab, node, NODE_HTTP_PORT, started)


def nginx_head(lab: Lab, instance: Instance) -> str:
    """Return the settings of every nginx in a lab: a single process in the foreground, with its own files."""
    errors = lab.store.log(f"{instance.name}-nginx")
    pid = lab.store.config(f"{instance.name}-nginx").with_suffix(".pid")
    return (
        f"daemon off; master_process off; pid {pid}; error_log {errors} warn;"
        " events { worker_connections 16000; multi_accept on; }"
    )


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
