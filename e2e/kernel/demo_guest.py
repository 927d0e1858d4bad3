"""Plays the demo inside the guest of demo.py, and prints what the screen should show as JSON lines."""

import gc
import importlib
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from gale.errors import GaleError
from gale.linux.bpf import shipped
from gale_lab.cluster import Lab
from gale_lab.demo.demo import OPTIONS, Figure, Pace, play
from gale_lab.demo.scene import Scene
from gale_lab.processes import Process
from gale_lab.topology import Instance
from tests.support import forks

FLOWS = 1 << 12
"""An emulated processor would take long to clear and search tables of the usual size."""
RATE = 20.0
STATUS_S = 0.5


class Event(msgspec.Struct, omit_defaults=True):
    """An Event is one line of the guest's output. One of its fields is set."""

    message: str = ""
    scene: Scene | None = None
    figures: list[Figure] = []
    error: str = ""


def send(event: Event) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
    sys.stdout.flush()


class HostScreen:
    """HostScreen leaves the drawing to the host, which is much faster."""

    def say(self, text: str) -> None:
        send(Event(message=text))

    def show(self, scene: Scene) -> None:
        send(Event(scene=scene))


class GuestLab(Lab):
    """A GuestLab's programs are forks of this process, so that gale is imported only once."""

    def _spawn(
        self, instance: Instance, kind: str, command: Sequence[str], log: Path, environment: Mapping[str, str] | None
    ) -> Process:
        return forks.spawn(instance.namespace, command, log)


def main(programs: str, watched_s: str) -> None:
    """Play one round. Nothing is removed afterwards, because the guest ends with this process."""
    shipped.DIRECTORY = Path(programs)
    screen = HostScreen()
    screen.say("The guest has booted, and is importing gale.")
    gc.disable()  # The imports leave no garbage, and searching for it takes long.
    for module in (*forks.IMPORTED, "gale.cli.lb", "gale.cli.node"):
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    lab, pace = GuestLab(), Pace(float(watched_s), RATE, STATUS_S, restores_power=False)
    try:
        with forks.one_secret():
            send(Event(figures=play(lab, replace(OPTIONS, flows=FLOWS), pace, screen, lambda: None)))
    except GaleError as error:
        for instance in lab.topology.lbs if lab.leftovers() else ():
            sys.stdout.writelines(f"{instance.name}: {line}\n" for line in lab.log(instance.name).splitlines()[-20:])
        sys.stdout.flush()
        send(Event(error=str(error)))


if __name__ == "__main__":
    main(*sys.argv[1:])
