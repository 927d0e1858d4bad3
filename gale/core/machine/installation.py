"""Phrases the commands in gale's advice for the way in which it is installed: on the machine itself, or as the image.

gale/installed/installation.py finds out which it is.
"""

from dataclasses import dataclass
from shlex import quote

CONTAINER = "gale"
"""compose.yaml gives this name to its service and to the container."""
READ_LOG = "the log of gale-lb (under systemd, journalctl -u gale-lb)"
"""This says where the log of another load balancer is, since its installation is unknown."""
ENGINES = ("docker", "podman", "kubernetes")

_MANIFESTS = "/etc/kubernetes/manifests"
_COMPOSE = {"docker": "docker compose", "podman": "podman-compose"}


@dataclass(frozen=True, slots=True)
class Installation:
    """An Installation returns commands to type on the machine. In the image, `engine` is one of ENGINES."""

    engine: str = ""
    folder: str = ""  # gale's programs are here. It is empty if their names are enough.
    sudo: str = "sudo "  # It is empty for root on a machine without sudo.
    has_unit: bool = True  # systemd runs, and has a unit for gale-lb.

    @property
    def is_image(self) -> bool:
        return bool(self.engine)

    @property
    def is_pod(self) -> bool:
        return self.engine == "kubernetes"

    def while_running(self, command: str) -> str:
        """Return how to run one of gale's commands as root, if it needs the running gale-lb."""
        if self.is_pod:
            return f"sudo gale-pod {command}"
        return f"sudo {self.engine} exec {CONTAINER} {command}" if self.is_image else self._on_machine(command)

    def while_stopped(self, command: str) -> str:
        """Return how to run one of gale's commands as root, if gale-lb does not run."""
        if self.is_pod:
            return self.while_running(command)
        return self._compose(f"run --rm {CONTAINER} {command}") if self.is_image else self._on_machine(command)

    @property
    def start(self) -> str:
        if self.is_pod:
            return f"sudo cp /etc/kubernetes/gale.yaml {_MANIFESTS}/"
        return self._compose("up -d") if self.is_image else f"{self.sudo}systemctl start gale-lb"

    @property
    def stop(self) -> str:
        if self.is_pod:
            return f"sudo rm {_MANIFESTS}/gale.yaml"
        return self._compose("down") if self.is_image else f"{self.sudo}systemctl stop gale-lb"

    @property
    def log(self) -> str:
        if self.is_pod:
            return "sudo sh -c 'cat /var/log/pods/*/gale-lb/*.log'"
        if self.is_image:
            return f"sudo {self.engine} logs {CONTAINER}"
        return "journalctl -u gale-lb" if self.has_unit else "the output of gale-lb"

    @property
    def progress(self) -> str:
        """Return the command that shows what a starting gale-lb is waiting for."""
        return self.log if self.is_image or not self.has_unit else "systemctl status gale-lb"

    def detach(self, config: str) -> str:
        """Return the command that removes the programs of the gale-lb whose file has this absolute path."""
        return self.while_stopped(f"gale-lb --config {quote(config)} --detach")

    def _on_machine(self, command: str) -> str:
        return f"{self.sudo}{quote(self.folder)}/{command}" if self.folder else f"{self.sudo}{command}"

    def _compose(self, arguments: str) -> str:
        return f"sudo {_COMPOSE[self.engine]} {arguments}"
