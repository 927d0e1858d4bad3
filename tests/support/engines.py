"""Runs the real Docker or Podman in a network namespace, as if that were a machine of its own.

The engine gets a private /run, and copy-on-write views of /etc, /opt and /var/lib. Its commands thus work with their
usual sockets and paths, and everything that they write stays in one folder.

    with running("docker", "lb-0", tmp_path) as docker:
        docker.import_image(folder, "small")
        docker.run("run", "--detach", "--publish", "8080:80", "small", "/busybox", "httpd", "-f")
"""

import json
import resource
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from gale_lab import netns
from tests.support.waiting import STARTS_WITHIN_S, until

ENGINES = ("docker", "podman")
PACKAGES = "docker.io iptables podman runc"
"""These Debian packages have the engines."""
COMMAND_WITHIN_S = 300.0
STOPS_WITHIN_S = 60.0

# The arguments are the other system's root and the folders that it shares with this one.
_OTHER_SYSTEM = """
mkdir -p root upper/root scratch/root
mount -t overlay -o "lowerdir=$1,upperdir=$PWD/upper/root,workdir=$PWD/scratch/root" overlay root
shift
for path in /dev /proc /sys; do mount --rbind "$path" "root$path"; done
for path in "$@" "$PWD"; do mkdir -p "root$path"; mount --bind "$path" "root$path"; done
folder=$PWD
cd root
pivot_root . mnt
umount --lazy /mnt
cd "$folder"
"""
# The storage folders are bind mounts, because an engine's overlays cannot lie on another overlay.
_MOUNTS = """
for path in /etc /opt /var/lib; do
    mkdir -p "upper$path" "scratch$path"
    mount -t overlay -o "lowerdir=$path,upperdir=$PWD/upper$path,workdir=$PWD/scratch$path" overlay "$path"
done
for name in docker containers; do
    mkdir -p "$name" "/var/lib/$name"
    mount --bind "$name" "/var/lib/$name"
done
cp --dereference /etc/resolv.conf resolv.conf
cp --remove-destination resolv.conf /etc/resolv.conf
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs shm /dev/shm
mkdir -p /etc/docker /etc/containers
cp daemon.json /etc/docker
cp containers.conf /etc/containers
hostname "$0"
echo ready
exec cat
"""


@dataclass(frozen=True)
class Engine:
    """An Engine is Docker or Podman in one network namespace. `name` is also its command."""

    name: str
    namespace: str
    folder: Path
    holder_pid: int
    """This process keeps the engine's mounts and host name alive."""
    _daemon: ExitStack = field(default_factory=ExitStack, compare=False)

    def start(self) -> None:
        """Start Docker's daemon, after stopping a running one, and wait until the engine answers."""
        self.stop()
        if self.name == "docker":
            self._daemon.enter_context(daemon(self, "dockerd"))
        until(lambda: _not_answering(self), STARTS_WITHIN_S, pause_s=0.2)

    def stop(self) -> None:
        self._daemon.close()

    def command(self, *words: str | Path, cwd: str | Path = "/") -> list[str]:
        """Wrap a command so that it runs on the engine's machine."""
        enter = ["nsenter", f"--target={self.holder_pid}", "--net", "--mount", "--uts"]
        # Debian's client comes first, since it matches Debian's daemon.
        settings = ["env", f"--chdir={cwd}", "--unset=DOCKER_HOST", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        settings.append("PODMAN_IGNORE_CGROUPSV1_WARNING=1")
        return [*enter, *settings, *map(str, words)]

    def shell(
        self, script: str, *, check: bool = True, cwd: str | Path = "/", within_s: float = COMMAND_WITHIN_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script on the engine's machine. With `check`, a failure raises AssertionError."""
        command = self.command("bash", "-ec", script, cwd=cwd)
        done = subprocess.run(
            command, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=within_s
        )
        output = f"{done.stdout[-3000:]}{done.stderr[-3000:]}"
        assert not (check and done.returncode), f"{script}: ended with {done.returncode}: {output}"
        return done

    def run(self, *arguments: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run `docker` or `podman` with these arguments."""
        return self.shell(shlex.join([self.name, *map(str, arguments)]), check=check)

    def import_image(self, root: Path, image: str) -> None:
        """Make an image from a folder, so that no registry is needed."""
        self.shell(f"set -o pipefail; tar -C {shlex.quote(str(root))} -c . | {self.name} import - {image}")

    def path(self, path: str) -> Path:
        """Return where the test finds a file of the engine's machine."""
        return Path(f"/proc/{self.holder_pid}/root{path}")

    def remove_containers(self) -> None:
        if containers := self.run("ps", "--all", "--quiet").stdout.split():
            self.run("rm", "--force", "--volumes", *(["--time=0"] if self.name == "podman" else []), *containers)


@contextmanager
def running(
    name: str,
    namespace: str,
    folder: Path,
    system: Path | None = None,
    shared: Sequence[Path] = (),
    docker: Mapping[str, object] | None = None,
) -> Iterator[Engine]:
    """Start "docker" or "podman" in an existing network namespace, whose name becomes the host name.

    `system` may be the root file system of another Debian release, whose engine is then used. Of this machine's files,
    it sees only `folder` and the `shared` folders.

    Afterwards, the containers and images are removed. Docker's log stays in `folder`. The bridge and the firewall rules
    that the engine has made stay in the namespace. `docker` has further keys for daemon.json.
    """
    program = "dockerd" if name == "docker" else name
    assert system or shutil.which(program), f"{program} is missing: apt-get install {PACKAGES}"
    folder.mkdir(parents=True, exist_ok=True)
    _write_settings(folder, docker or {})
    with ExitStack() as stack:
        for storage in ("docker", "containers"):
            stack.callback(shutil.rmtree, folder / storage, ignore_errors=True)
        # `ip netns exec` would hide the control groups, which containers need.
        enter = ["nsenter", f"--net={netns.path(namespace)}", "unshare", "--mount", "--uts"]
        script = [_OTHER_SYSTEM + _MOUNTS, namespace, system, *shared] if system else [_MOUNTS, namespace]
        holder = stack.enter_context(
            subprocess.Popen([*enter, "sh", "-ec", *script], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        assert holder.stdout
        assert holder.stdout.readline() == b"ready\n", f"the mounts for {name} have failed"
        engine = Engine(name, namespace, folder, holder.pid)
        stack.callback(engine.stop)
        engine.start()
        stack.callback(engine.remove_containers)
        yield engine


@contextmanager
def daemon(engine: Engine, *command: str) -> Iterator[None]:
    """Keep a program running on the engine's machine. Its log goes into the engine's folder."""
    with (engine.folder / f"{command[0]}.log").open("ab") as log:
        process = subprocess.Popen(engine.command(*command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.terminate()
        try:
            process.wait(STOPS_WITHIN_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _not_answering(engine: Engine) -> str | None:
    done = engine.run("ps", check=False)
    return f"{engine.name} does not answer: {done.stderr.strip()}; see {engine.folder}" if done.returncode else None


def _write_settings(folder: Path, further: Mapping[str, object]) -> None:
    """Write the settings with which the engines also work without systemd, and without the right to raise limits."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    # Podman first lowers its own limit to the number of process IDs.
    processes = min(resource.getrlimit(resource.RLIMIT_NPROC)[1], int(Path("/proc/sys/kernel/pid_max").read_text()))
    docker = {
        "default-ulimits": {"nofile": {"Name": "nofile", "Soft": files, "Hard": files}},
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        **further,
    }
    (folder / "daemon.json").write_text(json.dumps(docker))
    # crun refuses machines that mount both versions of control groups.
    (folder / "containers.conf").write_text(
        f'[containers]\ndefault_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]\n'
        'log_driver = "k8s-file"\n'
        '[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\n'
    )
