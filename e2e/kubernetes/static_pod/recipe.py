"""Types the commands of docs/KUBERNETES-API-SERVER.md on three control plane machines."""

import json
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from e2e.containers import doc_commands
from e2e.kubernetes.control_plane import ROOT
from e2e.kubernetes.static_pod.images import version_option
from e2e.kubernetes.static_pod.machines import GATEWAY, Machine, configure
from gale_lab import netns
from tests.support.waiting import STARTS_WITHIN_S, until

PAGE = ROOT / "docs/KUBERNETES-API-SERVER.md"
ENDPOINT = "192.168.1.50"
_PREFLIGHT = "--ignore-preflight-errors=SystemVerification"  # It wants to read the kernel's build configuration.
documented = partial(doc_commands.documented, PAGE)


def operation(purpose: str) -> str:
    """Return a command from the page's table."""
    (command,) = re.findall(rf"(?m)^\|.*{purpose}.* \| `(.*)` \|$", PAGE.read_text())
    return command


@contextmanager
def booted(switch: str, folder: Path) -> Iterator[list[Machine]]:
    """Boot the machines. The namespace `switch` has their bridge, and is their gateway and their client."""
    machines = [Machine(number, switch, folder) for number in (1, 2, 3)]
    with ExitStack() as stack:
        netns.remove(switch)
        netns.create(switch)
        stack.callback(netns.remove, switch)
        configure(switch, "link add lan up address 02:00:00:00:00:01 type bridge", f"address add {GATEWAY}/24 dev lan")
        for machine in machines:
            stack.callback(machine.cut)
            machine.boot()
        yield machines


def prepare(machine: Machine, gale_image: Path, programs_image: Path) -> None:
    shutil.copy(programs_image, machine.path("/root/programs.tar"))
    machine.run("ctr -n k8s.io images import programs.tar; rm programs.tar")
    shutil.copy(gale_image, machine.path("/root/gale.tar"))
    for name in ("static-pod.yaml", "gale-pod"):
        shutil.copy(ROOT / "cmd" / name, machine.path("/root"))
    machine.run(documented("every control plane machine"))


def create_cluster(first: Machine, *others: Machine) -> None:
    init = f"kubeadm init {_PREFLIGHT} {version_option()} --skip-phases=addon"
    printed = first.run(documented("the first control plane machine").replace("kubeadm init", init))
    assert not re.search("docker|compose", printed)
    (kubeadm_join,) = re.findall(r"kubeadm join .* --control-plane .*", re.sub(r"\\\n\s*", "", printed))
    for machine in others:
        join(machine, first, printed)
        machine.run(f"{kubeadm_join} {_PREFLIGHT}")
        printed = first.run("gale-pod gale-ctl cluster token create")


def join(machine: Machine, first: Machine, printed: str) -> None:
    """Add a load balancer, with the token that the `first` one has printed."""
    (token,) = re.findall(rf"sudo gale-pod gale-ctl cluster join {first.ip} --token (\S+)", printed)
    commands = documented("the other control plane machines")
    machine.run(commands.replace("192.168.1.21", first.ip).replace("TOKEN", token))


def remove_gale(machines: Sequence[Machine]) -> None:
    for machine in machines:
        commands = documented("a machine that leaves").replace("192.168.1.23", machine.ip)
        machine.run(commands.partition("\n")[2] if machine is machines[-1] else commands)


def ask(machine: Machine, command: str) -> Any:
    return json.loads(machine.run(f"gale-pod gale-ctl {command} -o json", check=False) or "{}")


def await_healthy(machine: Machine, expected_problems: str = "^$", services: int = 1) -> None:
    """Wait for three ready load balancers and services with three healthy API servers."""

    def missing() -> str | None:
        if not (status := ask(machine, "status")):
            return "gale-lb does not answer"
        problems = [problem["text"] for problem in status["problems"]]
        problems += [reason for lb in status["load_balancers"] for reason in lb["not_ready_reasons"]]
        problems = [text for text in problems if not re.search(expected_problems, text)]
        members = [service["states"] for service in status["services"]]
        found = problems, len(status["voters"]), members
        return None if found == ([], 3, [{"healthy": 3}] * services) else str(found)

    until(missing, STARTS_WITHIN_S, pause_s=3)


def holder_first(machines: Sequence[Machine]) -> list[Machine]:
    (address,) = ask(machines[0], "address list")
    (holder,) = (machine for machine in machines if address["holder"].startswith(machine.ip))
    return [holder, *(machine for machine in machines if machine is not holder)]
