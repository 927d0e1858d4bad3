"""Reads and changes the entries of one owner through gale's public API."""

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
FAILURE_KEYS_SINCE = (0, 5)  # `on_failure` and `rise`; gale-kubernetes has renewed its Lease since the same release
TablesByStem = Mapping[str, list[Json]]
T = TypeVar("T")


class StaleRevisionError(Exception):
    """Another change came between reading and writing."""


class ConfigOwner:
    def __init__(self, config: KubernetesConfig, link: OperatorLink, ledger: ServiceLedger) -> None:
        self._link, self._ledger, self._name = link, ledger, config.owner
        self._pools = [pool.floating_address for pool in config.pools]
        self.revision = 0  # that was read or written last
        self.ranges: list[str] = []  # of the owner's pools in the log
        self.mark, self.own_mark = "", ""  # of the owner's last known change, and for the next one (identity.py)
        self.overtaken = False  # the last refresh found a change by another instance for this cluster
        self._sent: dict[str, Json] | None = None  # by label; None: the next change replaces all entries
        self._foreign_nodes = set[str]()

    async def refresh(self) -> bool:
        """Read the log if anybody else has changed it. Returns whether that was so."""
        if await self._is_current():
            return False
        exports = [
            await self._link.ask("ExportConfig", pb.ExportConfigRequest(owner=owner), TIMEOUT_S)
            for owner in (self._name, "")
        ]
        own, whole = (json.loads(each.tables) for each in exports)
        marked = [each for each in await self._history() if each.owner == self._name and each.why.startswith(MARK)]
        self.overtaken = any(each.revision > self.revision and each.why == self.own_mark for each in marked)
        names = {each["name"] for kind in ("service", "node") for each in own.get(kind, ())}
        others = {kind: [e for e in whole.get(kind, ()) if e["name"] not in names] for kind in ("service", "node")}
        self._foreign_nodes = {each.get("address") for each in others["node"]}
        self._ledger.foreign = {address for each in others["service"] for address in each.get("addresses", ())}
        self._ledger.logged, self._ledger.refused = {}, {}
        for each in own.get("service", ()):
            table = {"addresses": [], "protocols": ["tcp"], "mode": "l4"} | each  # an export omits defaults
            self._ledger.logged.setdefault(each["name"].rpartition(".")[0], []).append(table)
        self.ranges = [text for each in own.get("floating_address", ()) for text in each.get("ranges", ())]
        self.revision, self._sent, self.mark = exports[0].revision, None, marked[-1].why if marked else self.mark
        return True

    async def _history(self) -> list[pb.ConfigRevision]:
        return [*(await self._link.ask("GetConfigHistory", pb.GetConfigHistoryRequest(), TIMEOUT_S)).revisions]

    async def _is_current(self) -> bool:
        history = await self._history()
        return bool(history) and history[-1].revision == self.revision

    async def _is_upgraded(self) -> bool:
        """A load balancer without a version has never announced itself, and the log does not wait for it either."""
        status = await self._link.ask("GetClusterStatus", pb.GetClusterStatusRequest(), TIMEOUT_S)
        return all(parse_version(each.version) >= FAILURE_KEYS_SINCE for each in status.load_balancers if each.version)

    async def detect_supported_keys(self) -> None:
        """Find out whether the last older load balancer has been upgraded."""
        in_use = any("on_failure" in table for tables in self._ledger.logged.values() for table in tables)
        self._ledger.failure_keys = self._ledger.failure_keys or in_use or await self._is_upgraded()

    async def all_writers_use_lease(self, lease_exists: bool) -> bool:
        """Return whether the leader's instance would renew the Lease. One of version 0.4 writes without doing so."""
        written = [each for each in await self._history() if each.owner == self._name and PROGRAM in each.who]
        return (lease_exists or not written or written[-1].why.startswith(MARK)) and await self._is_upgraded()

    async def commit(self, wanted: TablesByStem, addresses6: Mapping[str, str]) -> dict[str, str]:
        """Apply these tables, or find out what gale-lb refuses in them, so that the next translation avoids it.

        Returns the refused Services with the reasons. Refused keys and addresses of Nodes go into the ledger.
        """
        known = self._ledger
        if not (why := await self._apply(wanted, addresses6)):
            return {}
        if known.failure_keys and not await self._is_upgraded():
            known.failure_keys = False
            return {}
        if about_pools := await self._try({}):
            raise RefusedError(f"gale-lb refuses the pools: {about_pools}")

        async def try_services(names: list[str]) -> str:
            return await self._try(self._entries({name: wanted[name] for name in names}, {}, ()))

        async def try_nodes(places: list[tuple[str, str]]) -> str:
            return await self._try(self._entries(wanted, addresses6, set(places)))

        # What the log has comes first, so that a newcomer loses a conflict.
        refused = await _culprits(sorted(wanted, key=lambda name: name not in known.logged), try_services)
        if refused.keys() - known.refused.keys():
            return refused
        logged, places = _places(known.logged), _places(wanted)
        places = sorted(places, key=lambda place: place not in logged)
        places += [(mode, addresses6[node]) for mode, node in places if mode == "l4" and node in addresses6]
        unusable = {} if refused else await _culprits(places, try_nodes)
        if not unusable:
            raise RefusedError(f"gale-lb refuses the services: {why}")
        known.unusable = known.unusable | unusable
        return {}

    def _entries(
        self, wanted: TablesByStem, addresses6: Mapping[str, str], only: Container[tuple[str, str]] | None = None
    ) -> dict[str, Json]:
        """Return the entries by label. `only` restricts the members to these pairs of a mode and an address."""
        entries = {f"service {table['name']}": table for tables in wanted.values() for table in tables}
        if only is not None:
            addresses6 = {node: address for node, address in addresses6.items() if ("l4", address) in only}
            entries = {
                label: table | {"nodes": [e for e in table["nodes"] if (table["mode"], address_of(e)) in only]}
                for label, table in entries.items()
            }
        with_ipv6 = [each for each in entries.values() if each["mode"] == "l4" and ":" in "".join(each["addresses"])]
        named = {node for each in with_ipv6 for node in member_addresses(each)}
        for node in sorted(filter(addresses6.get, named - self._foreign_nodes)):
            entries[f"node {node}"] = {"address": node, "address6": addresses6[node]}
        return entries

    async def _apply(self, wanted: TablesByStem, addresses6: Mapping[str, str]) -> str:
        """Send what differs. Returns why it was refused."""
        entries = self._entries(wanted, addresses6)
        if entries != self._sent:
            gone = sorted((self._sent or {}).keys() - entries.keys())
            if self._sent is None or len(gone) > 500:  # their names would not fit into one message
                why = await self._send(entries, pb.ApplyConfigRequest(prune=True))
            else:
                changed = {label: table for label, table in entries.items() if table != self._sent.get(label)}
                why = await self._send(changed, pb.ApplyConfigRequest(remove=gone))
            if why:
                return why
        self._sent, self._ledger.logged = entries, {name: each for name, each in wanted.items() if each}
        self.ranges = [text for pool in self._pools for text in pool["ranges"]]
        return ""

    async def _try(self, entries: Mapping[str, Json]) -> str:
        """Return why gale-lb would refuse these entries in the place of all present ones."""
        return await self._send(entries, pb.ApplyConfigRequest(prune=True, dry_run=True))

    async def _send(self, entries: Mapping[str, Json], request: pb.ApplyConfigRequest) -> str:
        """Returns why the change was refused. Raises StaleRevisionError and RemoteError."""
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
        if answer.differences and not request.dry_run:  # the answer's revision may be that of a later change
            self.revision, self.mark = self.revision + 1, self.own_mark or self.mark
        return ""


def _places(tables: TablesByStem) -> list[tuple[str, str]]:
    """Return the mode and the address of all members."""
    return sorted(
        {(table["mode"], node) for each in tables.values() for table in each for node in member_addresses(table)}
    )


async def _culprits(items: list[T], refusal: Callable[[list[T]], Awaitable[str]]) -> dict[T, str]:
    """Find the items that cause a refusal, by halving. Each is tried together with the earlier ones that passed."""
    passed, found, batches = list[T](), dict[T, str](), [items] if items else []
    while batches:
        batch = batches.pop()
        if not (why := await refusal(passed + batch)):
            passed += batch
        elif half := len(batch) // 2:
            batches += [batch[half:], batch[:half]]
        else:
            found[batch[0]] = why
    return found
