"""Writes this Kubernetes cluster's services into gale's configuration, through gale's public API.

In gale, every entry of the configuration has an owner, which is the source that wrote it. This cluster is one such
owner. The term is unrelated to ownerReferences. If gale-lb refuses a change, this module finds the Services or Nodes at
fault by bisection. It also finds out whether all load balancers are new enough for the keys that it wants to write.
"""

import json
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import TypeVar

from gale.core.versions import parse_version
from gale.errors import RefusedError
from gale.kubernetes.config import PROGRAM, KubernetesConfig
from gale.kubernetes.identity import MARK
from gale.kubernetes.members import address_of, member_addresses
from gale.kubernetes.objects import Json
from gale.kubernetes.translate import ServiceLedger
from gale.rpc.client import OperatorLink, in_pieces
from gale.rpc.v1 import api_pb2 as pb

TIMEOUT_S = 60.0
FAILURE_KEYS_SINCE = (0, 5)
"""This release added the keys `on_failure` and `rise`. It is also the first whose controller renews the Lease."""
TablesByService = Mapping[str, list[Json]]
"""These are the [[service]] tables of each Kubernetes Service. The key is their common name up to the last dot."""
T = TypeVar("T")


class StaleRevisionError(Exception):
    """Another change was committed between reading and writing."""


class ConfigOwner:
    """The ConfigOwner keeps the entries of this cluster's owner name in gale's log equal to the wanted tables."""

    def __init__(self, config: KubernetesConfig, link: OperatorLink, ledger: ServiceLedger) -> None:
        self._link = link
        self._ledger = ledger
        self._name = config.owner
        self._pools = [pool.floating_address for pool in config.pools]
        self.revision = 0  # This revision was last read or written.
        self.ranges: list[str] = []  # These are the ranges of the owner's pools in the log.
        # A mark identifies the Kubernetes cluster that made a change. It is stored in the change's `why` (identity.py).
        self.mark = ""  # The owner's last known change had this mark.
        self.own_mark = ""  # The next change gets this mark.
        self.other_instance_wrote = False  # The last refresh found a change by another instance for this cluster.
        # These are the entries by label. If it is None, the next change replaces all entries.
        self._sent: dict[str, Json] | None = None
        self._foreign_nodes = set[str]()

    async def refresh(self) -> bool:
        """Read the configuration again if anybody else has changed it, and return whether that was so."""
        if await self._is_current():
            return False
        exports = [
            await self._link.ask("ExportConfig", pb.ExportConfigRequest(owner=owner), TIMEOUT_S)
            for owner in (self._name, "")
        ]
        own, whole = (json.loads(export.tables) for export in exports)
        marked = [
            change for change in await self._history() if change.owner == self._name and change.why.startswith(MARK)
        ]
        self.other_instance_wrote = any(
            change.revision > self.revision and change.why == self.own_mark for change in marked
        )
        names = {entry["name"] for kind in ("service", "node") for entry in own.get(kind, ())}
        others = {
            kind: [entry for entry in whole.get(kind, ()) if entry["name"] not in names] for kind in ("service", "node")
        }
        self._foreign_nodes = {node.get("address") for node in others["node"]}
        self._ledger.foreign = {address for service in others["service"] for address in service.get("addresses", ())}
        self._ledger.logged, self._ledger.refused = {}, {}
        for service in own.get("service", ()):
            table = {"addresses": [], "protocols": ["tcp"], "mode": "l4"} | service  # An export omits the defaults.
            self._ledger.logged.setdefault(service["name"].rpartition(".")[0], []).append(table)
        self.ranges = [text for pool in own.get("floating_address", ()) for text in pool.get("ranges", ())]
        self.revision = exports[0].revision
        self._sent = None
        if marked:
            self.mark = marked[-1].why
        return True

    async def _history(self) -> list[pb.ConfigRevision]:
        return [*(await self._link.ask("GetConfigHistory", pb.GetConfigHistoryRequest(), TIMEOUT_S)).revisions]

    async def _is_current(self) -> bool:
        history = await self._history()
        return bool(history) and history[-1].revision == self.revision

    async def _is_upgraded(self) -> bool:
        """Return whether all load balancers run at least FAILURE_KEYS_SINCE.

        One without a version has never announced itself. It is skipped, because the log does not wait for it either.
        """
        status = await self._link.ask("GetClusterStatus", pb.GetClusterStatusRequest(), TIMEOUT_S)
        return all(parse_version(peer.version) >= FAILURE_KEYS_SINCE for peer in status.load_balancers if peer.version)

    async def detect_supported_keys(self) -> None:
        """Find out whether the last older load balancer has been upgraded."""
        in_use = any("on_failure" in table for tables in self._ledger.logged.values() for table in tables)
        self._ledger.failure_keys = self._ledger.failure_keys or in_use or await self._is_upgraded()

    async def all_writers_use_lease(self, lease_exists: bool) -> bool:
        """Return whether every instance of this controller that may write also renews the Kubernetes Lease.

        In version 0.4, the instance on the Raft leader's machine writes without renewing it.
        """
        written = [change for change in await self._history() if change.owner == self._name and PROGRAM in change.who]
        return (lease_exists or not written or written[-1].why.startswith(MARK)) and await self._is_upgraded()

    async def commit(self, wanted: TablesByService, addresses6: Mapping[str, str]) -> dict[str, str]:
        """Apply these tables, or find out what gale-lb refuses in them, so that the next translation avoids it.

        Return the newly refused Services with the reasons. An empty result does not mean that the tables were applied:
        refused keys and refused addresses of Nodes are recorded in the ledger instead, for the next attempt.
        """
        ledger = self._ledger
        if not (why := await self._apply(wanted, addresses6)):
            return {}
        if ledger.failure_keys and not await self._is_upgraded():
            ledger.failure_keys = False
            return {}
        if about_pools := await self._try({}):
            raise RefusedError(f"gale-lb refuses the pools: {about_pools}")

        async def try_services(names: list[str]) -> str:
            return await self._try(self._entries({name: wanted[name] for name in names}, {}, ()))

        async def try_nodes(members: list[tuple[str, str]]) -> str:
            return await self._try(self._entries(wanted, addresses6, set(members)))

        # Services that are already in the log are tried first, so that a new one loses a conflict.
        refused = await _find_refused(sorted(wanted, key=lambda name: name not in ledger.logged), try_services)
        if refused.keys() - ledger.refused.keys():
            return refused
        logged_members = _members_by_mode(ledger.logged)
        members = sorted(_members_by_mode(wanted), key=lambda member: member not in logged_members)
        members += [(mode, addresses6[node]) for mode, node in members if mode == "l4" and node in addresses6]
        unusable = {} if refused else await _find_refused(members, try_nodes)
        if not unusable:
            raise RefusedError(f"gale-lb refuses the services: {why}")
        ledger.unusable = ledger.unusable | unusable
        return {}

    def _entries(
        self, wanted: TablesByService, addresses6: Mapping[str, str], only: Container[tuple[str, str]] | None = None
    ) -> dict[str, Json]:
        """Return the entries by label. `only` restricts the members to these pairs of a mode and an address."""
        entries = {f"service {table['name']}": table for tables in wanted.values() for table in tables}
        if only is not None:
            addresses6 = {node: address for node, address in addresses6.items() if ("l4", address) in only}
            entries = {
                label: table
                | {"nodes": [member for member in table["nodes"] if (table["mode"], address_of(member)) in only]}
                for label, table in entries.items()
            }
        with_ipv6 = [
            table for table in entries.values() if table["mode"] == "l4" and ":" in "".join(table["addresses"])
        ]
        named = {node for table in with_ipv6 for node in member_addresses(table)}
        for node in sorted(filter(addresses6.get, named - self._foreign_nodes)):
            entries[f"node {node}"] = {"address": node, "address6": addresses6[node]}
        return entries

    async def _apply(self, wanted: TablesByService, addresses6: Mapping[str, str]) -> str:
        """Send the entries that differ from the last change. Return why that was refused, or an empty string."""
        entries = self._entries(wanted, addresses6)
        if entries != self._sent:
            gone = sorted((self._sent or {}).keys() - entries.keys())
            if self._sent is None or len(gone) > 500:  # So many names would not fit into one message.
                why = await self._send(entries, pb.ApplyConfigRequest(prune=True))
            else:
                changed = {label: table for label, table in entries.items() if table != self._sent.get(label)}
                why = await self._send(changed, pb.ApplyConfigRequest(remove=gone))
            if why:
                return why
        self._sent = entries
        self._ledger.logged = {name: tables for name, tables in wanted.items() if tables}
        self.ranges = [text for pool in self._pools for text in pool["ranges"]]
        return ""

    async def _try(self, entries: Mapping[str, Json]) -> str:
        """Return why gale-lb would refuse these entries if they replaced all current ones, or an empty string."""
        return await self._send(entries, pb.ApplyConfigRequest(prune=True, dry_run=True))

    async def _send(self, entries: Mapping[str, Json], request: pb.ApplyConfigRequest) -> str:
        """Send a change, and return why it was refused, if it was. Raises StaleRevisionError and RemoteError."""
        tables = {"floating_address": self._pools, "service": [], "node": []}
        for label, table in entries.items():
            tables[label.split()[0]].append(table)
        request.owner, request.why = self._name, self.own_mark
        request.tables, request.if_revision = json.dumps(tables), self.revision
        try:
            answer = await self._link.ask("ApplyConfig", in_pieces(request), TIMEOUT_S)
        except RefusedError as error:
            if not await self._is_current():
                raise StaleRevisionError from error
            return error.reason
        if answer.differences and not request.dry_run:
            self.revision += 1  # The revision in the reply may already be that of a later change.
            self.mark = self.own_mark or self.mark
        return ""


def _members_by_mode(tables: TablesByService) -> list[tuple[str, str]]:
    """Return the mode and the address of all members."""
    return sorted(
        {
            (table["mode"], node)
            for service_tables in tables.values()
            for table in service_tables
            for node in member_addresses(table)
        }
    )


async def _find_refused(items: list[T], refusal: Callable[[list[T]], Awaitable[str]]) -> dict[T, str]:
    """Find the items that cause a refusal by bisection, and return them with the reasons.

    Each batch is tried together with the items that have already passed.
    """
    passed: list[T] = []
    found: dict[T, str] = {}
    batches = [items] if items else []
    while batches:
        batch = batches.pop()
        if not (why := await refusal(passed + batch)):
            passed += batch
        elif half := len(batch) // 2:
            batches += [batch[half:], batch[:half]]
        else:
            found[batch[0]] = why
    return found
