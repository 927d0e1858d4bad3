"""Provides a throwaway copy of this machine that has neither BCC, nor the kernel's headers, nor gale's checkout.

The copy is an overlay of the root file system in its own mount, process and network namespaces. Its changes are kept
in memory, and all its processes and labs end with it.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
COMMAND_TIMEOUT_S = 600

_BOOT = """
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
cd root
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t bpf bpf sys/fs/bpf
mount -t tmpfs tmpfs run
mount --rbind /dev dev
for hidden in "$3" /var/cache/gale /var/lib/gale /etc/gale; do
    [ ! -d ".$hidden" ] || mount -t tmpfs -o mode=700 tmpfs ".$hidden"
done
mkdir -p ".$2"
mount --bind "$2" ".$2"
pivot_root . mnt
cd /
umount --lazy /mnt
ip link set lo up
echo ready
read -r _
"""
_REMOVE_COMPILER = "dpkg --purge --force-depends python3-bpfcc libbpfcc linux-libc-dev"


@dataclass(frozen=True)
class Machine:
    """A Machine is a running copy. `pid` is its first process."""

    pid: str

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script in the machine. Both output streams are returned as `stdout`."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--root", "--wd"]
        return subprocess.run(
            [*enter, "bash", "-ec", script],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def run(self, script: str) -> str:
        """Run a shell script that must succeed, and return its output."""
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}: {result.stdout}"
        return result.stdout


@contextmanager
def machine_without_bcc(scratch: Path, shared: Path) -> Iterator[Machine]:
    """Start a machine. `scratch` is an empty folder for its mounts. It sees the folder `shared` at the same path."""
    namespaces = ["unshare", "--mount", "--pid", "--net", "--fork", "--kill-child"]
    boot = ["sh", "-ec", _BOOT, "sh", str(scratch), str(shared), str(ROOT)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    # The first process ends when its standard input is closed, and the kernel then kills all the others.
    with subprocess.Popen([*namespaces, *boot], env=ENVIRONMENT, text=True, **pipes) as holder:
        first_line = holder.stdout.readline()
        assert first_line == "ready\n", first_line
        machine = Machine(Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().strip())
        assert machine.run("findmnt --noheadings --output OPTIONS /").count("upperdir=upper") == 1
        machine.run(_REMOVE_COMPILER)
        assert "No module named 'bcc'" in machine.attempt("python3 -c 'import bcc'").stdout
        yield machine
