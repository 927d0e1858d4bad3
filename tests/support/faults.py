"""Injects the faults that only tests and benchmarks use: packet loss, full disks, power cuts and wrong clocks."""

from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from itertools import permutations
from pathlib import Path

from gale.errors import LabError
from gale_lab import switch_ports
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import API_PORT
from tests.support import disks, losses
from tests.support.commands import run


class HostFaults(Faults):
    """HostFaults adds to the faults of gale-lab. Its disks and clocks stay in place until the lab is removed."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self._undo = ExitStack()

    def drop_packets(self, source: str, target: str, percent: int = 100) -> None:
        """Drop this percentage of the frames from `source` to `target`. The other direction is not affected."""
        with self._lab.edit_record() as notes:
            notes.losses[source, target] = percent
            losses.set_losses(self._lab.topology, notes.losses)

    def drop_packets_among(self, names: Iterable[str], percent: int) -> None:
        for source, target in permutations(names, 2):
            self.drop_packets(source, target, percent)

    def partition(self, some: Iterable[str], others: Iterable[str]) -> None:
        """Drop all frames between two groups, in both directions."""
        with self._lab.edit_record() as notes:
            others = list(others)
            for member in some:
                for other in others:
                    notes.losses[member, other] = notes.losses[other, member] = 100
            losses.set_losses(self._lab.topology, notes.losses)

    def unplug(self, name: str, interface: str) -> None:
        """Unplug the link of an interface, so that it loses its carrier."""
        plug = partial(switch_ports.plug, self._lab.topology, self._lab.topology.instance(name), interface)
        self._undo.callback(plug, plugged=True)
        plug(plugged=False)

    def block_replication(self, name: str) -> None:
        """Drop what a load balancer's API sends to other machines. It keeps its leases, but cannot stream its flows."""
        rule = f"ipproto tcp sport {API_PORT} blackhole"
        run(self._lab, name, f"ip rule add {rule}")
        self._undo.callback(run, self._lab, name, f"ip rule delete {rule}")

    def block_mirror(self, name: str) -> None:
        """Drop the datagrams in which a load balancer's kernel sends its new flows, as a network's firewall might."""
        self.drop_frames(f"ip saddr {self._lab.topology.instance(name).private} udp sport 9091")

    def drop_frames(self, *matches: str) -> None:
        """Let the switch drop the frames that match one of these nftables expressions."""
        nft = partial(run_command, namespace_command(self._lab.topology.switch_namespace, ["nft", "-f", "-"]))
        rules = "".join(f"{match} drop\n" for match in matches)
        nft(f"table bridge fault {{ chain drops {{ type filter hook forward priority 0;\n{rules} }}\n}}\n")
        self._undo.callback(nft, "flush table bridge fault\n")

    def repair(self) -> None:
        self._undo.close()
        super().repair()
        self.end_packet_loss()

    def end_packet_loss(self) -> None:
        """End all packet loss."""
        with self._lab.edit_record() as notes:
            if notes.losses:
                notes.losses.clear()
                losses.set_losses(self._lab.topology, {})

    # A load balancer must be stopped before it gets another disk or clock.

    def use_small_disk(self, name: str, kilobytes: int) -> None:
        """Keep a load balancer's state on a disk of this size."""
        disks.move_to_tmpfs(self._state_of_stopped(name), kilobytes)

    def fill_disk(self, name: str) -> Path:
        """Fill a load balancer's disk, and return the file whose removal frees the space again."""
        return disks.fill(self._lab.store.state(name))

    def use_own_disk(self, name: str) -> None:
        """Keep a load balancer's state on its own ext4 file system, which `cut_power` needs."""
        state = self._state_of_stopped(name)
        if not self._lab.store.disk(name).exists():
            disks.move_to_ext4(state, self._lab.store.disk(name))

    def cut_power(self, *names: str) -> None:
        """Cut the power of load balancers with a disk of their own: writes stop, and programs are killed."""
        for name in names:
            disks.cut_power(self._lab.store.state(name))
        for name in names:
            self._lab.kill(name)
        for name in names:
            disks.restore_power(self._lab.store.state(name), self._lab.store.disk(name))

    def use_fake_clock(self, name: str) -> None:
        """Let `shift_clock` control a load balancer's wall clock after its next start. The monotonic clock stays
        real."""
        self._state_of_stopped(name)
        libraries = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        if not libraries:
            raise LabError("libfaketime is missing: apt-get install libfaketime")
        self.shift_clock(name, 0)
        with self._lab.edit_record() as notes:
            notes.environments[name] = {
                "LD_PRELOAD": str(libraries[0]),
                "FAKETIME_TIMESTAMP_FILE": str(self._clock(name)),
                "FAKETIME_NO_CACHE": "1",
                "DONT_FAKE_MONOTONIC": "1",
                "FAKETIME_FORCE_MONOTONIC_FIX": "0",  # Otherwise threads spin while they wait for Python's lock.
            }

    def shift_clock(self, name: str, seconds: float) -> None:
        """Set a load balancer's wall clock to the host's time plus `seconds`."""
        new = self._clock(name).with_suffix(".new")
        new.write_text(f"{seconds:+g}\n")
        new.replace(self._clock(name))

    def _clock(self, name: str) -> Path:
        return self._lab.store.config(name).with_suffix(".clock")

    def _state_of_stopped(self, name: str) -> Path:
        if self._lab.running(name):
            raise LabError(f"{name} runs: stop it first")
        return self._lab.store.state(name)
