"""Provide an l4 load balancer with a floating address, which can export and import flows."""

import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import Mock

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.flows.admin import FlowAdmin
from gale.dataplane.flows.live_tables import FlowTables
from gale.dataplane.flows.pinned_connections import PinnedConnections
from gale.dataplane.flows.sharing import FlowTransfer
from gale.dataplane.programs.program import Secrets
from gale.dataplane.settings import DataplaneSettings
from gale.linux.bpf import jiffies
from gale.types import SharedFlows
from tests.packet.balancer import SETTINGS, Balancer, clear_globals, hold_for_ever
from tests.packet.packets import SIX, SPORT, VIP, FrameBuilder

SOURCE, SOURCE6 = "10.0.0.50", "2001:db8:1::50"
FLOATING = replace(
    SETTINGS, floating=(FloatingAddress((VIP, SIX[VIP]), (SOURCE, SOURCE6)),), secret=b"known to all load balancers"
)
TCP4, TCP6 = FrameBuilder(4, "tcp"), FrameBuilder(6, "tcp")

SECRETS = Secrets(17, 42)


class CheckedTransfer(FlowTransfer):
    """A CheckedTransfer makes every test of changed flows also check that the packet path has marked their sets."""

    def changes(self) -> Iterator[SharedFlows]:
        self._full_scans = Mock(is_due=lambda _: False)
        parts = list(super().changes())
        self.mark_all_sets()
        assert not any(part.entries for part in super().changes()), "a flow has changed without a mark"
        return iter(parts)


class SyncingBalancer(Balancer):
    """A SyncingBalancer is a Balancer with the part of gale-lb that synchronises flows."""

    def __init__(self, settings: DataplaneSettings, secrets: Secrets = SECRETS) -> None:
        super().__init__(settings, secrets, with_dsr=False)
        self.sharing = CheckedTransfer(
            self.program, lambda: self.maps.directory, [address.name for address in settings.floating]
        )

    def set_flag(self, flag: str) -> None:
        super().set_flag(flag)
        self.sharing.mark_all_sets()

    def hold(self) -> None:
        """Become the holder of the floating address."""
        hold_for_ever(self.settings, self.program.maps)

    def hold_since_boot(self) -> None:
        """Do the same, with a lease that `idle` makes older. Otherwise flows could get older than the lease."""
        self.hold()
        self.table("leases").update(1, struct.pack("=2Q", 1 << 63, 1))

    def miss_replication(self, gap_s: float) -> int:
        """Do what gale-lb does after such a gap, in a table with only UDP flows. Return the number of reservations."""
        self.renewed.update(self.returns.indexes())
        return self.sharing.renew_udp_flows([VIP], gap_s)

    def exported(self, everything: bool = False) -> list[SharedFlows]:
        """Export the changed flows, or all of them, and return the batches that are not empty."""
        parts = self.sharing.everything() if everything else self.sharing.changes()
        return [part for part in parts if part.entries]


@contextmanager
def flow_admin(balancer: SyncingBalancer) -> Iterator[FlowAdmin]:
    """Provide the object through which gale-lb lists, counts and kills this load balancer's flows."""
    tables = FlowTables(balancer.program, balancer.maps, balancer.settings, share_kill=balancer.sharing.share_kill)
    admin = FlowAdmin(tables, PinnedConnections(balancer.program.maps, balancer.maps, tables.generation))
    try:
        yield admin
    finally:
        admin.ender.close()


OTHERS = replace(FLOATING, listeners=FLOATING.listeners[::-1], source_address="10.0.0.2")
"""These are the settings of a second load balancer, whose listeners have different numbers."""


def source_of(builder: FrameBuilder) -> str:
    return SOURCE if builder.version == 4 else SOURCE6


def establish(balancer: Balancer, builder: FrameBuilder, client_port: int = SPORT) -> None:
    balancer.establish(builder, client_port, source_of(builder))


def move(old: SyncingBalancer, new: SyncingBalancer) -> None:
    """Move the floating address at this moment."""
    old.table("leases").clear()
    old.holders[1] = 0x020000000909
    new.hold()
    clear_globals(new.program.maps, "holders")
    new.table("leases").update(1, struct.pack("=2Q", 1 << 63, time.monotonic_ns()))
    new.table("globals").field("address_arrived").cast("Q")[0] = jiffies.now()


def adopt(balancer: SyncingBalancer, parts: list[SharedFlows]) -> list[int]:
    return [balancer.sharing.adopt(part) for part in parts]
