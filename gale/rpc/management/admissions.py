"""Implements the calls that admit and revoke nodes and certificates, and list people's certificates."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import chain

from gale.contracts import Operator
from gale.core.admin import admissions as rules
from gale.core.state.cluster_state import Admission, ClusterState
from gale.core.state.commands import AuditInfo, SetAdmissions
from gale.core.state.outcome import Outcome, Rejected
from gale.errors import ConsensusError, ErrorKind
from gale.net.identities import Identity, Role
from gale.rpc.calls import Call, PreconditionError, validating
from gale.rpc.client import fetch_local_status
from gale.rpc.fanout import ASK_DATAPLANE_S, Fanout
from gale.rpc.v1 import api_pb2 as pb

ATTEMPTS = 10  # A change is repeated if another one gets into the log first.
Records = Callable[[ClusterState], list[Admission]]


async def change_records(
    operator: Operator, commit: Callable[[SetAdmissions], Awaitable[Outcome]], make: Records, audit: AuditInfo
) -> bool:
    """Commit the records that `make` derives from the state, and return whether that has changed anything.

    Raises ConsensusError, or ValueError with the reason for a refusal.
    """
    for attempt in range(ATTEMPTS):
        if not (records := rules.changed_records(operator.state, make(operator.state))):
            return attempt > 0
        if isinstance(outcome := await commit(SetAdmissions(0, records, audit)), Rejected):
            raise ValueError(outcome.reason)
    raise ConsensusError("other changes kept being committed first: try again", kind=ErrorKind.TRY_AGAIN)


@dataclass(frozen=True)
class AdmissionMethods:
    """AdmissionMethods serves the calls of `gale-ctl node admit` and `gale-ctl tls`."""

    _operator: Operator
    _fanout: Fanout

    async def AdmitNode(self, request: pb.AdmitNodeRequest, call: Call) -> pb.AdmissionChanged:
        with validating():
            name = Identity(Role.NODE, request.node).name
            address = str(IPv4Address(request.address)) if request.address else await self._waiting_at(name)

        def admitted(state: ClusterState) -> list[Admission]:
            return [rules.handed_over(rules.admission_of(state, "node", name), address or rules.ANYWHERE)]

        answer = await self._change(admitted, request.why, call)
        answer.address = address
        return answer

    async def _waiting_at(self, name: str) -> str:
        """Return the address of the agent that waits under this name, if any. Raises ValueError if several do."""
        others = await self._fanout.ask_others(lambda server: fetch_local_status(server, ASK_DATAPLANE_S))
        lists = [status.waiting for status in others.values() if isinstance(status, pb.LocalStatus)]
        entries = map(str.split, chain(self._operator.local_status().waiting, *lists))
        if len(addresses := sorted({address for other, address in entries if other == name})) > 1:
            raise ValueError(f"agents called {name} wait at {' and '.join(addresses)}: choose one with --address")
        return "".join(addresses)

    async def AdmitCertificate(self, request: pb.AdmitCertificateRequest, call: Call) -> pb.AdmissionChanged:
        with validating():
            who = Identity(Role(request.role), request.name)
            if not re.fullmatch(r"[0-9a-f]{64}", request.key):
                raise ValueError("key: write the SHA-256 hash of the public key, in hexadecimal")

        def admitted(state: ClusterState) -> list[Admission]:
            record = rules.admission_of(state, who.role, who.name)
            if request.key in state.revoked or (request.key in record.revoked and (record.keys or not record.address)):
                raise ValueError(f"this certificate of {who} was revoked: issue a new one, and admit that")
            return [rules.with_key(record, request.key)]

        return await self._change(admitted, request.why, call)

    async def RevokeCertificates(self, request: pb.RevokeCertificatesRequest, call: Call) -> pb.AdmissionChanged:
        with validating():
            name = Identity(Role.OPERATOR, request.name).name

        def revoked(state: ClusterState) -> list[Admission]:
            records = [rules.admission_of(state, role, name) for role in rules.PEOPLE]
            is_machine = name in state.nodes or f"lb {name}" in state.admissions
            if is_machine and not any(record.version for record in records):
                raise ValueError(
                    f"{name} is a machine: run gale-ctl node remove {name} or gale-ctl cluster remove {name}"
                )
            return list(map(rules.handed_over, records))

        return await self._change(revoked, request.why, call)

    async def GetCertificates(self, request: pb.GetCertificatesRequest, call: Call) -> pb.GetCertificatesResponse:
        records = ((record.name.partition(" "), record) for record in self._operator.state.admissions.values())
        people = [
            pb.Certificates(role=role, name=name, keys=record.keys, revoked=record.closed)
            for (role, _, name), record in records
            if role in rules.PEOPLE
        ]
        return pb.GetCertificatesResponse(people=sorted(people, key=lambda person: (person.name, person.role)))

    async def _change(self, make: Records, why: str, call: Call) -> pb.AdmissionChanged:
        await self._operator.barrier()
        with validating(PreconditionError):
            state = self._operator.state
            keys = sum(len(state.admissions.get(record.name, Admission("")).keys) for record in make(state))
            changed = await change_records(self._operator, call.submit, make, call.author(why))
        return pb.AdmissionChanged(changed=changed, former_keys=keys)
