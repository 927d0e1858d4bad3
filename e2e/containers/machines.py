"""Runs test machines as containers that boot Debian with systemd and are connected by two bridges."""

import os
import re
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from e2e.containers.base import CACHE_DIRECTORY
from gale_lab import netns
from tests.support.waiting import STARTS_WITHIN_S, until

NAMESPACE = "gale-machines"
Networks = Mapping[str, tuple[str, str]]
"""This maps each interface to its bridge and to the first three bytes of its addresses."""

NETWORKS: Networks = {"eth1": ("public", "10.78.1"), "eth2": ("private", "192.168.56")}
LAN: Networks = {"eth0": ("private", "192.168.1")}
"""The manual's examples have this network."""
OPERATOR = "admin"
BOOTS_WITHIN_S = 60.0
STOPS_WITHIN_S = 30.0
COMMAND_WITHIN_S = 1500.0
REBOOTED = 133
"""systemd-nspawn exits with this code when the container reboots, if it was started with --keep-unit."""
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
# A container can change kernel settings and call bpf(2) only if that is allowed explicitly.
NSPAWN = [
    "systemd-nspawn",
    "--quiet",
    "--boot",
    "--register=no",
    "--keep-unit",
    "--capability=all",
    "--private-network",
]
ALLOWED = ["--system-call-filter=bpf"]
# This unit configures the interfaces, because systemd-networkd would wait for udev, which a container does not have.
INTERFACES_UNIT = """\
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
{commands}
# As udev would, unless the device file is the host's.
ExecStart=-/bin/sh -c 'mountpoint -q /dev/net/tun || chmod 666 /dev/net/tun'
[Install]
WantedBy=network-online.target multi-user.target
"""


def in_network(*command: str | Path) -> list[str]:
    """Wrap a command so that it runs in the network namespace of the bridges.

    It uses nsenter, because `ip netns exec` would hide the control groups that a container needs to boot.
    """
    return ["nsenter", f"--net={netns.path(NAMESPACE)}", *map(str, command)]


def run_in_network(script: str) -> str:
    """Run a shell script that must succeed in the network namespace of the bridges, and return its output."""
    return subprocess.check_output(in_network("sh", "-ec", script), text=True)


@contextmanager
def network(networks: Networks = NETWORKS) -> Iterator[None]:
    """Create the bridges in a network namespace of their own, after removing any leftovers of a previous run.

    By default there are two:

    - `public` is 10.78.1.0/24 on eth1. It carries clients, SSH and mDNS.
    - `private` is 192.168.56.0/24 on eth2. It carries Raft, health checks, and packets to nodes.

    The namespace itself acts as a client, with the address 10.78.1.1.
    """
    netns.remove(NAMESPACE)
    netns.create(NAMESPACE)
    try:
        for bridge, prefix in networks.values():
            run_in_network(f"""ip link add {bridge} type bridge mcast_snooping 0
                ip address add {prefix}.1/24 dev {bridge}; ethtool -K {bridge} tx off; ip link set {bridge} up""")
        run_in_network("ip link set lo up")
        yield
    finally:
        netns.remove(NAMESPACE)


@contextmanager
def uplink(pid: int | str) -> Iterator[None]:
    """Let the network namespace of a process download packages. slirp4netns fetches them in the host's network."""
    command = ["slirp4netns", "--configure", "--disable-host-loopback", str(pid), "uplink"]
    routes = ["nsenter", f"--target={pid}", "--net", "ip", "route", "show", "default"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(lambda: None if subprocess.check_output(routes) else "no route", STARTS_WITHIN_S)
            yield
        finally:
            process.terminate()


def _control_groups(name: str) -> list[Path]:
    """Return a separate control group for a machine in each of systemd's hierarchies.

    Machines that shared a group would stop each other's services.
    """
    groups, mounts = [], {"name=systemd": Path("/sys/fs/cgroup/systemd"), "": Path("/sys/fs/cgroup/unified")}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers in mounts:
            mount = mounts[controllers]
            groups.append((mount if mount.exists() else mount.parent) / own.lstrip("/") / name)
    return groups


def _in_groups(groups: list[Path], command: list[str]) -> list[str]:
    enter = "; ".join(f"mkdir -p '{group}'; echo $$ >'{group}/cgroup.procs'" for group in groups)
    return ["/bin/sh", "-ec", f'{enter}; exec "$@"', "sh", *command]


class Machine:
    """A Machine is a container with an overlay disk, which survives `cut` and `boot` and is removed by `destroy`.

    `number` is the last byte of the machine's addresses. A `with` block begins with `make`, and ends with `destroy`.
    """

    def __init__(self, name: str, number: int, base: Path, networks: Networks = NETWORKS) -> None:
        self.name = name
        self._number = number
        self.addresses = {interface: f"{prefix}.{number}" for interface, (_, prefix) in networks.items()}
        self._networks = networks
        self._folder = CACHE_DIRECTORY / "machines" / name
        self._base = base
        self._groups = _control_groups(f"gale-{name}")
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._uplink = ExitStack()
        self.root = self._folder / "root"

    def __enter__(self) -> Self:
        self.make()
        return self

    def __exit__(self, *_: object) -> None:
        self.destroy()

    def make(self) -> None:
        """Create the machine's disk and its basic configuration. Raises subprocess.CalledProcessError on failure."""
        self.destroy()
        upper, work = self._folder / "upper", self._folder / "work"
        for folder in (upper, work, self.root):
            folder.mkdir(parents=True)
        layers = f"lowerdir={self._base},upperdir={upper},workdir={work}"
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "overlay", self.root], check=True)
        (self.root / "etc/machine-id").unlink(missing_ok=True)
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        commands = (
            f"ExecStart=ip link set {interface} up\nExecStart=ip address add {address}/24 dev {interface}"
            for interface, address in self.addresses.items()
        )
        self.write("/etc/systemd/system/wires.service", INTERFACES_UNIT.format(commands="\n".join(commands)))
        masked = "systemd-networkd.service systemd-networkd.socket systemd-networkd-wait-online.service"
        units = f"systemctl enable --quiet wires; systemctl mask --quiet {masked}; ssh-keygen -A >/dev/null"
        subprocess.run(["chroot", self.root, "/bin/sh", "-ec", units], check=True, capture_output=True)

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def boot(self) -> None:
        """Boot the machine, and wait until systemd is up and the interfaces are connected to their bridges.

        Raises AssertionError if the machine does not come up.
        """
        links = [f"--network-veth-extra={self._port(interface)}:{interface}" for interface in self._networks]
        names = [f"--machine={self.name}", f"--directory={self.root}"]
        # The systemd of Debian testing refuses cgroup v1, which nspawn would take over from a host that has it.
        unified = {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"} if self._base.parent.name == "forky" else {}
        with (self._folder / "console.log").open("ab") as console:
            self._nspawn = subprocess.Popen(
                _in_groups(self._groups, in_network(*NSPAWN, *ALLOWED, *names, *links)),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "SYSTEMD_NSPAWN_API_VFS_WRITABLE": "1", **unified},
                start_new_session=True,
            )
        until(self._not_started, BOOTS_WITHIN_S)
        for interface, (bridge, _) in self._networks.items():
            port = self._port(interface)
            run_in_network(f"ethtool -K {port} gro on; ip link set {port} master {bridge} up")
        until(self._not_up, BOOTS_WITHIN_S)
        for interface in self._networks:  # This is the host's ethtool, because the machine may have none.
            run_in_network(f"nsenter --target={self._init_pid()} --net ethtool -K {interface} tx off")

    def connect(self) -> None:
        """Let the machine download packages through the host's network until it is shut down."""
        self._uplink.enter_context(uplink(self._init_pid()))

    def install(self, package: Path) -> None:
        shutil.copy(package, self.root / "root")
        self.run(f"apt-get install -y -q --no-install-recommends /root/{package.name}")

    def add_operator(self) -> None:
        """Add the user OPERATOR, who may use sudo."""
        self.write("/etc/sudoers.d/operator", f"{OPERATOR} ALL=(ALL) NOPASSWD: ALL\n")
        self.run(f"useradd --create-home --shell /bin/bash {OPERATOR}")

    def journal(self, lines: int | str = "all") -> str:
        """Return the latest lines that gale's daemons have logged, on the same clock as the clients' requests."""
        return self.run(f"journalctl --no-pager --unit='gale-*' --output=short-monotonic --lines={lines}")

    def await_output(self, command: str, pattern: str, within_s: float = STARTS_WITHIN_S) -> None:
        """Repeat a command until its output matches."""

        def differs() -> str | None:
            printed = self.run(command, check=False)
            return None if re.search(pattern, printed, re.DOTALL) else f"{command}: {printed[-4000:]}"

        until(differs, within_s, pause_s=within_s / 30)  # Each command takes processor time from a slow machine.

    def run(self, script: str, *, check: bool = True, within_s: float = COMMAND_WITHIN_S) -> str:
        """Run a shell script in the machine, and return its standard output and standard error together.

        With `check`, a failure raises RuntimeError with the end of that output.
        """
        result = subprocess.run(
            self._inside("/bin/bash", "-c", script),
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=within_s,
            env=ENVIRONMENT,
        )
        if check and result.returncode:
            raise RuntimeError(f"{self.name}: {script}: ended with {result.returncode}: {result.stdout[-4000:]}")
        return result.stdout

    def type(self, script: str, user: str) -> str:
        """Run a shell script on a terminal in a user's home, answer its questions with yes, and return its output.

        Raises RuntimeError if one of its commands fails.
        """
        terminal = ("script", "--quiet", "--return", "--command", f"set -e; stty cols 200; cd\n{script}", "/dev/null")
        command = self._inside("runuser", "--user", user, "--", *terminal)
        environment, printed = {**ENVIRONMENT, "TERM": "dumb", "SYSTEMD_PAGER": ""}, b""
        with subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
            while more := process.stdout.read(4096):
                printed += more
                if printed.endswith(b"[y/N] "):
                    process.stdin.write(b"y\n")
        text = printed.decode().replace("\r", "")
        if process.returncode:
            raise RuntimeError(f"{self.name}: {script}: ended with {process.returncode}: {text[-4000:]}")
        return text

    def _inside(self, *command: str) -> list[str]:
        """Wrap a command so that it runs in the machine. Raises RuntimeError if that is off."""
        init_pid = self._init_pid()
        if init_pid is None:
            raise RuntimeError(f"{self.name} is off: {command}")
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid")
        return ["nsenter", f"--target={init_pid}", *namespaces, "--root", "--wd", *command]

    def off(self) -> None:
        """Shut the machine down cleanly."""
        self._end(signal.SIGTERM)

    def cut(self) -> None:
        """Simulate a power cut: kill all of the machine's processes without warning."""
        init_pid = self._init_pid()
        if init_pid is not None:
            subprocess.run(["kill", "-KILL", str(init_pid)], check=False)
        self._end(signal.SIGKILL)

    def handle_reboots(self, ended: threading.Event) -> None:
        """Boot the machine again whenever it exits for a reboot, until `ended` is set."""
        while not ended.wait(0.2):
            if self._nspawn is not None and self._nspawn.poll() == REBOOTED:
                self.boot()

    def as_base(self) -> Path:
        """Shut the machine down, and return its disk as a base for other machines. It is valid until `destroy`."""
        self.off()
        subprocess.run(["umount", self.root], check=True)
        return Path(f"{self._folder / 'upper'}:{self._base}")

    def destroy(self) -> None:
        self.cut()
        if self.root.is_mount():
            subprocess.run(["umount", self.root], check=True)
        if self._folder.exists():
            shutil.rmtree(self._folder)

    def _port(self, interface: str) -> str:
        """Return the name of an interface's peer on the bridge.

        The name leaves out the machine's name, because the kernel allows only 15 characters.
        """
        return f"{interface}-{self._number}"

    def _not_started(self) -> str | None:
        """Return None once the init process runs. Raise AssertionError with the console log if the boot failed."""
        if self._nspawn is not None and self._nspawn.poll() is not None:
            console = (self._folder / "console.log").read_text(errors="replace")
            raise AssertionError(f"{self.name} did not boot: {console[-2000:]}")
        return None if self._init_pid() else f"{self.name} has no first process"

    def _not_up(self) -> str | None:
        if why := self._not_started():
            return why
        state = self.run("systemctl is-system-running", check=False).strip()
        return None if state in ("running", "degraded") else f"{self.name} is {state}"

    def _init_pid(self) -> str | None:
        """Return the host's process ID of the machine's init process, or None if it is not running."""
        if self._nspawn is None or self._nspawn.poll() is not None:
            return None
        children = Path(f"/proc/{self._nspawn.pid}/task/{self._nspawn.pid}/children").read_text().split()
        for child in children:
            with suppress(FileNotFoundError, ProcessLookupError):  # A helper process of nspawn may have just exited.
                if Path(f"/proc/{child}/comm").read_text().strip() == "systemd":
                    return child
        return None

    def _end(self, with_signal: signal.Signals) -> None:
        self._uplink.close()
        if self._nspawn is None:
            return
        self._nspawn.send_signal(with_signal)
        try:
            self._nspawn.wait(STOPS_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._nspawn.kill()
            self._nspawn.wait()
        self._nspawn = None
        for group in self._groups:
            for folder, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):  # A process may still be exiting.
                    Path(folder).rmdir()
        # The kernel is slow to notice that the other end of a veth pair is gone.
        for interface in self._networks:
            subprocess.run(in_network("ip", "link", "delete", self._port(interface)), check=False, capture_output=True)


@contextmanager
def alike_machines(
    base: Path, prepare: Callable[[Machine], object], numbers: Mapping[str, int], networks: Networks = LAN
) -> Iterator[dict[str, Machine]]:
    """Make and prepare one machine, and boot the numbered ones from copies of its disk."""
    with network(networks), Machine("original", 99, base, networks) as original, ExitStack() as stack:
        prepare(original)
        disk = original.as_base()
        made = {name: stack.enter_context(Machine(name, number, disk, networks)) for name, number in numbers.items()}
        with ThreadPoolExecutor() as pool:
            list(pool.map(Machine.boot, made.values()))
        yield made
