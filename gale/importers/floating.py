"""Decides which VRRP addresses become floating addresses, and says what remains for keepalived and HAProxy."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace

from gale.core.changes.validation import FLOATING_MAX
from gale.core.config.keys import service_address
from gale.core.config.service import FloatingAddress, Service
from gale.core.text.listing import join_some
from gale.importers.addresses import is_ip
from gale.importers.keepalived_advice import KEEP_KEEPALIVED
from gale.importers.machine import Machine
from gale.importers.model import BoundAddress, Effect, ForeignService, Imported, PlanNotes, VrrpAddress


def floating_addresses(
    files: Sequence[Imported], services: Sequence[ForeignService], sources: Sequence[str], notes: PlanNotes
) -> dict[VrrpAddress, FloatingAddress]:
    """Return the VRRP addresses that gale can take over, each with its table, and add a note for each address.

    The addresses of an instance or a sync group share a table. In mode l4, each table uses up one of `sources`.
    """
    vips = [vip for file in files for vip in file.vips]
    modes: dict[str, set[str]] = defaultdict(set)
    for service in services:
        for endpoint in service.endpoints:
            modes[endpoint.address].add(service.keys.mode)
    served = {vip: modes[vip.address] | modes[""] for vip in vips}
    public = next((vip.interface for vip in (*filter(served.get, vips), *vips)), "")
    groups = {vip.address: vip.group for vip in reversed(vips)}
    source_of = {groups[source]: source for source in reversed(sources) if source in groups}
    unused = [source for source in sources if source not in groups]
    moved: list[VrrpAddress] = []
    refused: dict[VrrpAddress, str] = {}
    first: dict[str, VrrpAddress] = {}
    for vip in vips:
        if first.setdefault(vip.address, vip) is not vip:
            notes.add(vip.file, vip.line, vip.address, "it is listed twice", Effect.DIFFERS)
        elif not _is_for_clients(vip.address):
            refused[vip] = "gale cannot serve this address: keep keepalived for it"
        elif vip.interface != public and served[vip] - {"l4"}:
            refused[vip] = f"gale serves the modes l2 and l3 on {public} only: keep keepalived for it"
        elif len(moved) == FLOATING_MAX:
            refused[vip] = f"gale moves {FLOATING_MAX} addresses at most"
        elif "l4" in served[vip] and ":" in vip.address:
            refused[vip] = "keep keepalived for it, or write [[floating_address]] with an IPv6 source"
        elif "l4" in served[vip] and not (unused or vip.group in source_of):
            refused[vip] = "keep keepalived for it, or import with --source to let gale move it"
        else:
            moved.append(vip)
            if "l4" in served[vip] and vip.group not in source_of:
                source_of[vip.group] = unused.pop(0)
    # An address without a service is only worth moving if nothing that stays with keepalived depends on it.
    left_out = _left_out_virtual_servers(files, services)
    blocked = {vip.group for vip in refused}
    for vip in [vip for vip in moved if not served[vip]]:
        if vip.has_routes or vip.group in blocked or left_out & {"", vip.address}:
            moved.remove(vip)
            refused[vip] = (
                "it belongs with addresses, routes or virtual servers that gale leaves out: keep keepalived for it"
            )
    for vip, advice in refused.items():
        notes.add(vip.file, vip.line, vip.address, advice, Effect.DIFFERS)
    keepalived_stays = bool(refused or left_out) or any(note.advice == KEEP_KEEPALIVED for note in notes)
    _note_moved(moved, {vip.group for vip in refused}, public, keepalived_stays, notes)

    def table(group: str) -> FloatingAddress:
        own = sorted((vip for vip in moved if vip.group == group), key=lambda vip: vip.interface != public)
        source = {source_of[group] for vip in own if "l4" in served[vip]}
        return FloatingAddress(tuple(vip.address for vip in own), tuple(source)).validated()

    return {vip: table(vip.group) for vip in moved}


def _note_moved(
    moved: Collection[VrrpAddress], split: set[str], public: str, keepalived_stays: bool, notes: PlanNotes
) -> None:
    step = "take it out of keepalived.conf" if keepalived_stays else "stop keepalived"
    for vip in moved:
        advice = [f"gale moves it: make a cluster of the load balancers and then {step}, as docs/PAIR.md says"]
        if vip.preempts:
            advice.append("gale does not move it back to a machine that has recovered, unless its key prefer names it")
        if vip.group in split:
            advice.append(f"keepalived keeps other addresses of {vip.group}, so they can now be on different machines")
        if vip.interface != public:
            advice.append(f"gale finds its interface by subnet, so {vip.interface} needs an own address in that subnet")
        for text in advice:
            notes.add(vip.file, vip.line, vip.address, text, Effect.DIFFERS)


def _left_out_virtual_servers(files: Sequence[Imported], services: Sequence[ForeignService]) -> set[str]:
    """Return the addresses at which IPVS serves something that gale does not. An empty one stands for any."""
    usable = {endpoint for service in services for endpoint in service.endpoints}
    return {bound.address for file in files for bound in file.virtual_servers if bound not in usable}


def _is_for_clients(address: str) -> bool:
    try:
        return bool(service_address(address))
    except ValueError:
        return False


def _resolved(bound: BoundAddress, machine: Machine) -> BoundAddress:
    is_name = bound.address and not is_ip(bound.address)
    return replace(bound, address=machine.resolve(bound.address) or bound.address) if is_name else bound


class HaproxyPorts:
    """HaproxyPorts knows which of the imported HAProxy's ports gale's `services` take over, and which stay."""

    def __init__(self, files: Sequence[Imported], services: Sequence[Service], machine: Machine) -> None:
        self._bound = [_resolved(bound, machine) for file in files for bound in file.proxy_ports]
        self._all = self._bound + [bound for file in files for bound in file.status_ports]
        self._served: dict[str, set[int]] = defaultdict(set)
        for service in services:
            for address in service.addresses or ("",):
                self._served[address].update(port for port, _ in service.all_ports())
        self._staying: dict[str, list[BoundAddress]] = {}

    def is_replaced_at(self, vips: Sequence[VrrpAddress]) -> bool:
        """Return whether gale takes over from an HAProxy, and leaves it no port at these addresses."""
        return bool(self._bound and any(self._served.values())) and not any(
            self.staying_at(vip.address) for vip in vips
        )

    def listens_on(self, port: int) -> bool:
        return any(bound.first_port <= port <= bound.last_port for bound in self._all)

    def staying_at(self, address: str) -> list[BoundAddress]:
        """Return the `bind` lines whose clients at this address still need HAProxy."""
        if address not in self._staying:
            served = self._served[address] | self._served[""]
            self._staying[address] = [
                bound
                for bound in self._bound
                if bound.address in ("", address)
                and not served.issuperset(range(bound.first_port, bound.last_port + 1))
            ]
        return self._staying[address]

    def note_staying(self, moved: Collection[VrrpAddress], is_checked: bool, notes: PlanNotes) -> None:
        """Say for each floating address which of its ports stay with HAProxy."""
        for vip in moved:
            if staying := list(dict.fromkeys(str(bound.first_port) for bound in self.staying_at(vip.address))):
                ports = f"port {staying[0]} stays" if len(staying) == 1 else f"ports {join_some(staying, 5)} stay"
                effect = (
                    "[local_check] moves the address when it fails"
                    if is_checked
                    else "the address does not move when HAProxy dies, unless you write a [local_check]"
                )
                advice = f"{ports} with HAProxy at this address, so keep it running on every load balancer; {effect}"
                notes.add(vip.file, vip.line, vip.address, advice, Effect.DIFFERS)
