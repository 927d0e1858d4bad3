"""Injects the faults that only tests and benchmarks use: packet loss, full disks, power cuts and wrong clocks."""

from collections.abc import Iterable
from pathlib import Path

from gale.errors import LabError
from gale_lab import switch_ports
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import API_PORT
from tests.support import disks, losses


class HostFaults(Faults):
    """HostFaults adds to the faults of gale-lab. Its disks and clocks stay in place until the lab is removed."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self._unplugged: list[tuple[str, str]] = []
        self._silenced: list[str] = []
        self._blocks_mirror = False

    def drop_packets(self, source: str, target: str, percent: int = 100) -> None:
        """Drop this percentage of the frames from `source` to `target`. The other direction is not affected."""
        for name in (source, target):
            self._lab.topology.instance(name)
        with self._lab.edit_record() as notes:
            notes.losses[source, target] = percent
            losses.set_losses(self._lab.topology, notes.losses)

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
        self._unplugged.append((name, interface))
        switch_ports.plug(self._lab.topology, self._lab.topology.instance(name), interface, plugged=False)

    def block_replication(self, name: str) -> None:
        """Drop what a load balancer's API sends to other machines. It keeps its leases, but cannot stream its flows."""
        self._silenced.append(name)
        self._block_api(name, "add")

    def block_mirror(self, name: str) -> None:
        """Drop the datagrams in which a load balancer's kernel sends its new flows, as a network's firewall might."""
        rule = f"ip saddr {self._lab.topology.instance(name).private} udp sport 9091 drop"
        chain = f"chain forward {{ type filter hook forward priority 0; {rule}; }}"
        self._on_switch(f"table bridge gale_mirror {{\n{chain}\n}}\n")
        self._blocks_mirror = True

    def _on_switch(self, rules: str) -> None:
        run_command(namespace_command(self._lab.topology.switch_namespace, ["nft", "-f", "-"]), rules)

    def _block_api(self, name: str, action: str) -> None:
        result = self._lab.run(name, ["ip", "rule", action, "ipproto", "tcp", "sport", str(API_PORT), "blackhole"])
        if result.returncode:
            raise LabError(f"{name}: ip rule {action}: {result.stderr.strip()}")

    def repair(self) -> None:
        if self._blocks_mirror:
            self._on_switch("delete table bridge gale_mirror\n")
            self._blocks_mirror = False
        while self._silenced:
            self._block_api(self._silenced.pop(), "delete")
        while self._unplugged:
            name, interface = self._unplugged.pop()
            switch_ports.plug(self._lab.topology, self._lab.topology.instance(name), interface, plugged=True)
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
