"""Runs machines with containerd and a kubelet, which see only their own processes, mounts and control groups.

boot.sh keeps the kubelets away from the real machine's settings. It has only run with version 1 of control groups.
"""

import json
import os
import subprocess
from contextlib import suppress
from pathlib import Path

from e2e.containers.base import make_minimal
from e2e.containers.machines import ENVIRONMENT
from e2e.kubernetes.control_plane import BIN
from gale_lab import netns
from tests.support.waiting import STARTS_WITHIN_S, until

PACKAGES = """busybox-static conntrack containerd containernetworking-plugins curl etcd-server ethtool haproxy iproute2
    iptables keepalived runc sudo tini"""
GATEWAY = "192.168.1.1"
SANDBOX_IMAGE = "localhost/programs:latest"
_CGROUPS = Path("/sys/fs/cgroup")
_CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{SANDBOX_IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""


def system() -> Path:
    return make_minimal("trixie", "kubernetes", PACKAGES.split())


def configure(namespace: str, *lines: str) -> None:
    """Run these commands of `ip` in a network namespace."""
    subprocess.run(["ip", "-netns", namespace, "-batch", "-"], input="\n".join(lines), text=True, check=True)


class Machine:
    """A Machine is connected to the bridge in the namespace `switch`. Its disk is in `folder`, and survives `cut`."""

    def __init__(self, number: int, switch: str, folder: Path) -> None:
        self.name, self.ip = f"cp-{number}", f"192.168.1.2{number}"
        self.folder = folder / self.name
        self._pods = f"10.244.{number}.0/24"
        self._switch, self.namespace = switch, f"{switch}-{self.name}"
        self._unshare: subprocess.Popen[bytes] | None = None
        self._init_pid = 0

    def boot(self) -> None:
        self._write_settings()
        netns.remove(self.namespace)
        netns.create(self.namespace)
        configure(self._switch, f"link add {self.name} up master lan type veth peer eth0 netns {self.namespace}")
        links = "link set lo up", "link set eth0 up"
        configure(self.namespace, *links, f"address add {self.ip}/24 dev eth0", f"route add default via {GATEWAY}")
        enter = "".join(f"echo 0 >{_create_group(group)}/cgroup.procs; " for group in self._groups())
        command = ["nsenter", f"--net={netns.path(self.namespace)}", "unshare", "--pid", "--kill-child"]
        command += ["sh", "-ec", f'{enter}exec unshare --mount --uts --ipc --cgroup "$@"', "sh"]
        command += map(str, (Path(__file__).with_name("boot.sh"), self.name, system(), BIN))
        self._unshare = process = subprocess.Popen(
            command, cwd=self.folder, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert process.stdout.readline() == b"ready\n", f"{self.name} did not boot"
        self._init_pid = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())
        until(lambda: None if "Server" in self.run("ctr version", check=False) else "containerd", STARTS_WITHIN_S, 0.5)

    def cut(self) -> None:
        """Simulate a power cut. The link goes first, so that no peer learns of a closed connection."""
        if not self._unshare:
            return
        configure(self._switch, f"link delete {self.name}")
        self._unshare.communicate()
        self._unshare, self._init_pid = None, 0
        netns.remove(self.namespace)
        for group in self._groups():
            for folder, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):  # A process may still be exiting.
                    Path(folder).rmdir()

    def run(self, script: str, *, check: bool = True) -> str:
        """Run a shell script in /root, and return its standard output. With `check`, it must succeed."""
        assert self._init_pid, f"{self.name} is off"
        done = subprocess.run(
            ["nsenter", f"--target={self._init_pid}", "--all", "bash", "-ec", f"cd\n{script}"],
            check=False,
            env={**ENVIRONMENT, "KUBECONFIG": "/etc/kubernetes/admin.conf"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=600,
        )
        with (self.folder / "commands.log").open("a") as log:
            log.write(f"$ {script}\n{done.stdout}{done.stderr}")
        assert not (check and done.returncode), f"{self.name}: {script}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout

    def path(self, path: str) -> Path:
        """Return where the test finds a file of the running machine."""
        return Path(f"/proc/{self._init_pid}/root{path}")

    def _write_settings(self) -> None:
        addresses = {"type": "host-local", "subnet": self._pods, "routes": [{"dst": "0.0.0.0/0"}]}
        bridge = {"type": "bridge", "isGateway": True, "ipMasq": True, "ipam": addresses}
        network = json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
        for name, text in (("containerd/config.toml", _CONTAINERD), ("cni/net.d/pods.conflist", network)):
            file = self.folder / "upper/etc" / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def _groups(self) -> list[Path]:
        """Return the machine's control group in each hierarchy."""
        if (_CGROUPS / "cgroup.controllers").exists():  # In version 2, a group with processes passes no controller on.
            return [_CGROUPS / self.namespace]
        lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
        return [_CGROUPS / name.removeprefix("name=") / own[1:] / self.namespace for _, name, own in lines if name]


def _create_group(group: Path) -> Path:
    group.mkdir(exist_ok=True)
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (group.parent / name).exists():
            (group / name).write_text((group.parent / name).read_text())
    if (group / "cpu.shares").exists():  # A whole machine would otherwise get the share of one process.
        (group / "cpu.shares").write_text("4096")
    return group
