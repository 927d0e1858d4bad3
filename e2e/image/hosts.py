"""Turns the empty machines of a lab into container hosts, on which a test types the commands of the manual."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from e2e.containers import doc_commands
from e2e.containers.base import CACHE_DIRECTORY, ROOT, SUITES, make_minimal
from gale_lab.cluster import Lab
from tests.support.engines import ENGINES, Engine, running

IMAGE = "localhost/gale"
PAGE = ROOT / "docs/INSTALLING.md"


_COMMON = ("docker-compose", "docker.io", "iproute2", "iptables", "podman", "podman-compose", "runc")
_PACKAGES = {"bookworm": _COMMON, "trixie": (*_COMMON, "docker-buildx", "docker-cli", "nftables")}
_CGROUP = "/"
"""Without systemd, the containers of all hosts would share one control group, and cpu_shares would have no effect."""
_PODMAN_COMPOSE = "usr/lib/python3/dist-packages/podman_compose.py"


def _system(suite: str) -> Path:
    return make_minimal(suite, "engines", _PACKAGES[suite])


@dataclass(frozen=True)
class Kind:
    """A Kind of container host is one engine, as one Debian release packages it."""

    engine: str
    suite: str

    def __str__(self) -> str:
        return f"{self.engine}-{self.suite}"

    @property
    def is_old_docker(self) -> bool:
        """Return whether this is Docker 20.10, which lacks CAP_BPF and the command `docker compose`."""
        return (self.engine, self.suite) == ("docker", "bookworm")

    def with_capabilities(self, options: str) -> str:
        """Change compose.yaml or a command as the manual says for Docker 20.10, if this is that."""
        if self.is_old_docker:
            options = options.replace("[BPF, PERFMON,", "[SYS_ADMIN,").replace("BPF --cap-add PERFMON", "SYS_ADMIN")
        return options

    def running(self, namespace: str, folder: Path) -> AbstractContextManager[Engine]:
        return running(self.engine, namespace, folder, _system(self.suite), shared=(ROOT, CACHE_DIRECTORY))


KINDS = [Kind(engine, suite) for engine in ENGINES for suite in SUITES]


def documented(where: str) -> str:
    """Return the commands that the manual tells the reader to type on this kind of machine."""
    return doc_commands.documented(PAGE, where).strip()


def for_engine(name: str, commands: str) -> str:
    """Change commands for Podman as the manual says. The tests are root, and need no sudo."""
    if name == "podman":
        commands = commands.replace("docker compose", "podman-compose").replace("docker ", "podman ")
    return re.sub(r"(?m)^sudo ", "", commands)


@dataclass
class Host:
    """A Host is a machine with an engine, the image, and a folder with compose.yaml."""

    engine: Engine
    ip: str
    kind: Kind

    def type(self, commands: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run commands that are written for Docker, or that gale has printed."""
        script = for_engine(self.engine.name, commands)
        script = script.replace("podman-compose ", f"podman-compose --podman-run-args=--cgroup-parent={_CGROUP} ")
        if self.kind.is_old_docker:
            script = script.replace("docker compose", "docker-compose")
        return self.engine.shell(script, check=check, cwd=self.engine.folder / "gale")

    def ctl(self, line: str) -> str:
        return self.type(f"docker exec gale gale-ctl {line}").stdout

    def status(self) -> Any:
        """Return the cluster's status, which is empty while gale-lb does not answer."""
        return json.loads(self.type("docker exec gale gale-ctl status -o json", check=False).stdout or "{}")

    def log(self) -> str:
        return self.type("docker logs gale 2>&1", check=False).stdout

    def save_log(self) -> str:
        """Return the container's log, and append it to a file, because it is removed with the container."""
        with (self.engine.folder / "gale.log").open("a") as file:
            file.write(log := self.log())
        return log

    def inspect(self, field: str) -> str:
        return self.engine.run("container", "inspect", "--format", f"{{{{.{field}}}}}", "gale").stdout.strip()


@contextmanager
def container_host(lab: Lab, machine: str, kind: Kind, image: Path, folder: Path) -> Iterator[Host]:
    """Start an engine on a machine of the lab, and load the archive `image` into it."""
    instance = lab.topology.instance(machine)
    with kind.running(instance.namespace, folder / machine) as engine:
        (engine.folder / "gale").mkdir()
        compose = kind.with_capabilities((ROOT / "compose.yaml").read_text())
        (engine.folder / "gale/compose.yaml").write_text(f"{compose}    cgroup_parent: {_CGROUP}\n")
        engine.shell("mount -t bpf -o mode=700 bpf /sys/fs/bpf")  # systemd does this at boot.
        # The podman-compose of Debian 12 cannot use the host's network, so every host gets that of Debian 13.
        shutil.copy(_system("trixie") / _PODMAN_COMPOSE, engine.path(f"/{_PODMAN_COMPOSE}"))
        engine.run("load", "--input", image)
        host = Host(engine, str(instance.private), kind)
        try:
            yield host
        finally:
            host.save_log()
