"""Reads and changes the entries of one owner through gale's public API."""

import json
from collections.abc import Mapping

from gale.errors import RefusedError
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.objects import Json
from gale.kubernetes.translate import ServiceLedger
from gale.rpc.client import OperatorLink, in_pieces
from gale.rpc.v1 import api_pb2 as pb

TIMEOUT_S = 60.0
TablesByStem = Mapping[str, list[Json]]


class StaleRevisionError(Exception):
    """Another change came between reading and writing."""


class ConfigOwner:
    def __init__(self, config: KubernetesConfig, link: OperatorLink, ledger: ServiceLedger) -> None:
        self._link, self._ledger, self._name = link, ledger, f"kubernetes/{config.name}"
        self._pools = [pool.floating_address for pool in config.pools]
        self.revision = 0  # that was read or written last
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
        names = {each["name"] for kind in ("service", "node") for each in own.get(kind, ())}
        others = {kind: [e for e in whole.get(kind, ()) if e["name"] not in names] for kind in ("service", "node")}
        self._foreign_nodes = {each.get("address") for each in others["node"]}
        self._ledger.foreign = {address for each in others["service"] for address in each.get("addresses", ())}
        self._ledger.logged, self._ledger.refused = {}, {}
        for each in own.get("service", ()):
            table = {"addresses": [], "protocols": ["tcp"], "mode": "l4"} | each  # an export omits defaults
            self._ledger.logged.setdefault(each["name"].rpartition(".")[0], []).append(table)
        self.revision, self._sent = exports[0].revision, None
        return True

    async def _is_current(self) -> bool:
        history = await self._link.ask("GetConfigHistory", pb.GetConfigHistoryRequest(), TIMEOUT_S)
        return bool(history.revisions) and history.revisions[-1].revision == self.revision

    async def commit(self, wanted: TablesByStem, addresses6: Mapping[str, str]) -> dict[str, str]:
        """Returns why gale-lb refuses some Services. It refuses a change whole, so halving the change finds them."""
        known, refused = self._ledger, dict[str, str]()
        if not await self._apply(wanted, addresses6):
            return refused
        staying = {table["name"] for tables in wanted.values() for table in tables}
        rest = {name: [table for table in tables if table["name"] in staying] for name, tables in known.logged.items()}
        if why := await self._apply(rest, addresses6):
            raise RefusedError(f"gale-lb refuses the pools or nodes: {why}")
        batches = [[name for name, tables in wanted.items() if tables != known.logged.get(name, [])]]
        while batches:
            names = batches.pop()
            if why := await self._apply(known.logged | {name: wanted[name] for name in names}, addresses6):
                if half := len(names) // 2:
                    batches += [names[half:], names[:half]]
                else:
                    refused[names[0]] = why
        return refused

    async def _apply(self, wanted: TablesByStem, addresses6: Mapping[str, str]) -> str:
        """Send what differs. Returns why it was refused. Raises StaleRevisionError and RemoteError."""
        entries = {f"service {table['name']}": table for tables in wanted.values() for table in tables}
        with_ipv6 = [each for each in entries.values() if each["mode"] == "l4" and ":" in "".join(each["addresses"])]
        named = {node if isinstance(node, str) else node["node"] for each in with_ipv6 for node in each["nodes"]}
        for node in sorted(filter(addresses6.get, named - self._foreign_nodes)):
            entries[f"node {node}"] = {"address": node, "address6": addresses6[node]}
        if entries != self._sent:
            sent, tables = self._sent or {}, {"floating_address": self._pools, "service": [], "node": []}
            for label, table in entries.items():
                if table != sent.get(label):
                    tables[label.split()[0]].append(table)
            gone = sorted(sent.keys() - entries.keys())
            if len(gone) > 500:  # their names would not fit into one message
                self._sent = None
                return await self._apply(wanted, addresses6)
            request = pb.ApplyConfigRequest(owner=self._name, tables=json.dumps(tables), if_revision=self.revision)
            request.MergeFrom(pb.ApplyConfigRequest(remove=gone, prune=self._sent is None))
            try:
                answer = await self._link.ask("ApplyConfig", in_pieces(request), TIMEOUT_S)
            except RefusedError as error:
                if not await self._is_current():
                    raise StaleRevisionError from error
                return str(error).partition(": ")[2]
            self.revision += bool(answer.differences)  # the answer's revision may be that of a later change
        self._sent, self._ledger.logged = entries, {name: each for name, each in wanted.items() if each}
        return ""
