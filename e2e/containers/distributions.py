"""Provides machines that resemble Ubuntu and Red Hat: Debian 13 with the same parts, and gale's wheel in /opt/gale."""

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

from e2e.containers import web_servers
from e2e.containers.base import LAYERS, inside, make_minimal
from e2e.containers.clone import digest
from e2e.containers.machines import LAN, NAMESPACE, Machine, in_network, network, run_in_network
from e2e.image.building import build_wheel, copy_sources
from gale_lab import netns
from gale_lab.clients import server
from tests.support.waiting import STARTS_WITHIN_S, until

ADDRESS, SERVER = "192.168.1.50", "192.168.1.21"
PACKAGES = (
    *LAYERS["fresh"],
    *("python3-venv", "udev", "kmod", "curl"),
    *("apparmor", "netplan.io"),
    *("selinux-policy-default", "policycoreutils", "firewalld", "nftables"),
    *("podman", "crun"),
)
CTL, CHECK = "/opt/gale/bin/gale-ctl", "/opt/gale/bin/gale-lb --check"
# Each test turns on what it needs. The kernel is only unpacked, because it boots without an initramfs.
_PREPARE = """
sed -i s/^SELINUX=.*/SELINUX=disabled/ /etc/selinux/config
systemctl disable --quiet firewalld
rm -f /etc/systemd/system/*.wants/{podman*,netavark*,e2scrub*,*.timer}
cd /tmp; apt-get update -q
apt-get download $(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p')
dpkg-deb --extract linux-image-*.deb /; depmod $(ls /usr/lib/modules)
python3 -m venv /opt/gale
"""


def root_with_wheel() -> Path:
    """Return the machines' root file system. The wheel is installed again when one of its source files has changed."""
    root = make_minimal("trixie", "distributions", PACKAGES)
    if not (root / "opt/gale/bin/pip").exists():
        inside(root, _PREPARE)
    stamp, sources = root / "opt/gale/sources", digest()
    if not stamp.exists() or stamp.read_text() != sources:
        with TemporaryDirectory(dir=root / "root") as work:
            wheel = build_wheel(copy_sources(Path(work, "sources")))
            pip = "/opt/gale/bin/pip --quiet"
            inside(root, f"{pip} uninstall --yes gale; {pip} install /{wheel.relative_to(root)}")
        stamp.write_text(sources)
    return root


@contextmanager
def site(*machines: Machine) -> Iterator[None]:
    """Create the network, a web server, and the disks of these machines, which the caller then boots."""
    with network(LAN), ExitStack() as stack:
        run_in_network(f"ip address add {SERVER}/24 dev private")
        web = subprocess.Popen(in_network(sys.executable, "-P", server.__file__, "--name=web", "--port=80"))
        stack.callback(stack.enter_context(web).kill)
        for machine in machines:
            stack.enter_context(machine)
            machine.write("/etc/machine-id", "")  # Without this file, systemd would enable every installed unit.
        yield


@contextmanager
def containers(*names: str) -> Iterator[list[Machine]]:
    """Boot containers with the addresses from 192.168.1.2 on."""
    root = root_with_wheel()
    machines = [Machine(name, number, root, LAN) for number, name in enumerate(names, 2)]
    with site(*machines):
        for machine in machines:
            # These would act on the host's devices and kernel. An empty unit is masked.
            for unit in ("systemd-udevd", "systemd-udev-trigger", "systemd-modules-load", "systemd-sysctl", "apparmor"):
                machine.write(f"/etc/systemd/system/{unit}.service", "")
            machine.boot()
        yield machines


def ctl(machine: Machine, arguments: str, program: str = CTL) -> str:
    return machine.run(f"{program} {arguments} || {{ journalctl --no-pager --unit='gale-*' --lines=20; false; }}")


def token_in(printed: str) -> str:
    return re.findall(r"--token (\S+)", printed)[0]


def create_cluster(machine: Machine, options: str = "") -> str:
    """Serve the web server at the floating address, and return what `cluster init` has printed."""
    printed = ctl(machine, f"cluster init --address {ADDRESS} {options}")
    ctl(machine, f"service set web --port 80 --node {SERVER} --set allow=all")
    until(unanswered, STARTS_WITHIN_S, pause_s=0.5)
    return printed


def serve_from(server_machine: Machine, load_balancer: Machine, port: int, options: str) -> None:
    """Start a web server on a machine, and add a service for it with the same port."""
    server_machine.run(f"systemd-run /opt/gale/bin/python -m gale_lab.clients.server --name=web --port={port}")
    ctl(load_balancer, f"service set port-{port} --port {port} {options} --yes")
    until(lambda: unanswered(port), STARTS_WITHIN_S, pause_s=0.5)


def await_health(machine: Machine, within_s: float = STARTS_WITHIN_S) -> None:
    machine.await_output(f"{CTL} status", r"with no problems\.", within_s)


def unanswered(port: int = 80) -> str | None:
    """Send one request to the floating address, and return why it has failed."""
    return web_servers.unanswered(f"curl --max-time 5 http://{ADDRESS}:{port}/", ["web"])


@contextmanager
def steady_clients(port: int = 80, pause_s: float = 0.05, timeout_s: float = 5) -> Iterator[None]:
    """Send requests on one open connection and on new ones, from before the block until after it. None may fail."""
    ended = threading.Event()

    def ask_both() -> None:
        with closing(HTTPConnection(ADDRESS, port, timeout=timeout_s)) as new:
            for connection in (kept, new):
                connection.request("GET", "/bytes/5000")
                assert len(connection.getresponse().read()) == 5000

    def keep_asking() -> None:
        while not ended.wait(pause_s):
            ask_both()
        ask_both()

    with closing(HTTPConnection(ADDRESS, port, timeout=timeout_s)) as kept, ThreadPoolExecutor(1) as pool:
        netns.inside(NAMESPACE, ask_both)
        asking = pool.submit(netns.inside, NAMESPACE, keep_asking)
        try:
            yield
        finally:
            ended.set()
        asking.result()


def netplan_file(machine: Machine, more_interfaces: str = "") -> str:
    eth0 = f"{{addresses: [{machine.addresses['eth0']}/24], routes: [{{to: default, via: 192.168.1.1}}]}}"
    return f"network: {{version: 2, renderer: networkd, ethernets: {{eth0: {eth0}{more_interfaces}}}}}\n"
