"""Phrases the commands in gale's advice for the way in which it is installed: on the machine itself, or as the image.

gale/installation.py finds out which it is.
"""

from dataclasses import dataclass

CONTAINER = "gale"
"""compose.yaml gives this name to its service and to the container."""
READ_LOG = "journalctl -u gale-lb, or the container's log"
"""This says where the log of another load balancer is, since its installation is unknown."""
ENGINES = ("docker", "podman", "kubernetes")

_MANIFESTS = "/etc/kubernetes/manifests"
_COMPOSE = {"docker": "docker compose", "podman": "podman-compose"}


@dataclass(frozen=True, slots=True)
class Installation:
    """An Installation returns commands to type on the machine. In the image, `engine` is one of ENGINES."""

    engine: str = ""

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
        return f"sudo {self.engine} exec {CONTAINER} {command}" if self.is_image else f"sudo {command}"

    def while_stopped(self, command: str) -> str:
        """Return how to run one of gale's commands as root, if gale-lb does not run."""
        if self.is_pod:
            return self.while_running(command)
        return self._compose(f"run --rm {CONTAINER} {command}") if self.is_image else f"sudo {command}"

    @property
    def start(self) -> str:
        if self.is_pod:
            return f"sudo cp /etc/kubernetes/gale.yaml {_MANIFESTS}/"
        return self._compose("up -d") if self.is_image else "sudo systemctl start gale-lb"

    @property
    def stop(self) -> str:
        if self.is_pod:
            return f"sudo rm {_MANIFESTS}/gale.yaml"
        return self._compose("down") if self.is_image else "sudo systemctl stop gale-lb"

    @property
    def log(self) -> str:
        if self.is_pod:
            return "sudo sh -c 'cat /var/log/pods/*/gale-lb/*.log'"
        return f"sudo {self.engine} logs {CONTAINER}" if self.is_image else "journalctl -u gale-lb"

    @property
    def progress(self) -> str:
        """Return the command that shows what a starting gale-lb is waiting for."""
        return self.log if self.is_image else "systemctl status gale-lb"

    @property
    def detach(self) -> str:
        return self.while_stopped("gale-lb --detach") if self.is_image else "gale-lb --detach"

    def _compose(self, arguments: str) -> str:
        return f"sudo {_COMPOSE[self.engine]} {arguments}"
