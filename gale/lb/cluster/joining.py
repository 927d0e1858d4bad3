"""Serves the join port, which admits new machines and renews nodes' certificates. net/joining.py has the protocol."""

import asyncio
import socket
from datetime import UTC, datetime, timedelta

import msgspec
import structlog
from cryptography import x509

from gale.config import LbConfig
from gale.config.limits import limited_json
from gale.contracts import Operator
from gale.core.admin.admissions import admission_of, why_not_certified, with_key
from gale.core.admin.join_tokens import spent, why_not_admitted
from gale.core.cluster.roster import StillLeavingError, adding
from gale.core.floating.held_addresses import held_addresses
from gale.core.floating.placement import place_addresses
from gale.core.state.cluster_state import Admission, ClusterState
from gale.core.state.commands import AuditInfo, Noted
from gale.core.text.host_port import split_host_port
from gale.core.versions import ADMISSIONS_SINCE
from gale.dataplane.floating.subnets import read_subnets
from gale.errors import ConsensusError, ErrorKind, HostError
from gale.lb.cluster.authority import Authority
from gale.lb.loop.feature import Feature
from gale.net.certificate_files import key_id
from gale.net.certificates import BEGIN, fingerprint
from gale.net.identities import Identity, Role
from gale.net.joining import REQUEST_MAX, AuthorityRequest, JoinRequest, RenewalRequest, Reply, Request
from gale.net.listener import Bounds, LimitedListener
from gale.net.renewal import keep_renewed
from gale.net.tls import Credentials, identity
from gale.rpc.management.admissions import change_records
from gale.rpc.management.roster import add_load_balancer
from gale.runtime.log import Refusals
from gale.runtime.runner import on_disk
from gale.types import JoinPoint

log = structlog.get_logger()

BOUNDS = Bounds(connections=64, per_source=4, read_ahead=REQUEST_MAX)
REFUSED_AFTER_S = 1.0
"""A refused request keeps its connection for this long. With BOUNDS, an address can try four tokens a second."""
REQUEST_WITHIN_S = 3.0
READ_WITHIN_S = 10.0
HANDSHAKE_S = 3.0
OLD_AGENTS_SKEW = timedelta(minutes=10)  # The certificate of a gale-node 0.5 begins this long before it is issued.
JOIN_AGAIN = "run gale-ctl cluster reset there, and join again"


class JoinPort(Feature):
    """The JoinPort exchanges tokens for certificates, and keeps this load balancer's own certificate valid.

    Creating it binds the "IP:PORT" `address`, and raises HostError if that is in use.
    """

    name = "certificate"

    def __init__(
        self, address: str, config: LbConfig, authority: Authority, credentials: Credentials, refusals: Refusals
    ) -> None:
        super().__init__()
        self._address = address
        self._config = config
        self._authority = authority
        self._credentials = credentials
        self._refusals = refusals
        try:
            bound = socket.create_server(split_host_port(address))
        except OSError as error:
            raise HostError(f"tls.join_port: cannot listen on {address}: is another program using it?") from error
        self._listener = LimitedListener(
            bound, BOUNDS, refusals, credentials.optional_client_auth_context, handshake_s=HANDSHAKE_S
        )

    def point(self) -> JoinPoint:
        return JoinPoint(self._address, fingerprint(x509.load_pem_x509_certificate(self._credentials.pem()[0])))

    async def run(self, operator: Operator) -> None:
        """Answer requests and renew the certificate, until this is cancelled."""
        self._operator = operator
        self._listener.open(self._serve)
        await keep_renewed(lambda now: on_disk(self._authority.renew_if_due, now), self._conditions)

    def close(self) -> None:
        self._listener.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
        line = await asyncio.wait_for(reader.readline(), REQUEST_WITHIN_S)
        try:
            request: Request = msgspec.json.decode(limited_json(line), type=Request)
            if isinstance(request, AuthorityRequest) and request.token_id:
                reply = await self._describe_networks(request)
            elif isinstance(request, AuthorityRequest):
                reply = Reply(authority=self._credentials.pem()[0].decode())
            elif isinstance(request, JoinRequest):
                reply = await self._join(request, source)
            else:
                reply = self._renew(request, writer.get_extra_info("ssl_object").getpeercert(binary_form=True), source)
        except msgspec.DecodeError:
            reply = Reply(refusal="the request is not understood: do both machines run the same version of gale?")
        except ConsensusError as error:
            refusal = f"the cluster cannot be changed now ({error}): see gale-ctl status, and try again"
            reply = Reply(refusal, ErrorKind.TRY_AGAIN)
        except (ValueError, HostError) as error:
            reply = Reply(str(error), ErrorKind.TRY_AGAIN if isinstance(error, StillLeavingError) else ErrorKind.OTHER)
        if reply.refusal:
            self._refusals.note(event="join refused", source=source, reason=reply.refusal)
            await asyncio.sleep(REFUSED_AFTER_S)
        if not writer.transport.is_closing():
            writer.write(msgspec.json.encode(reply) + b"\n")
            # The listener aborts the connection afterwards, so wait until the client has the reply and closes it.
            await asyncio.wait_for(reader.read(1), READ_WITHIN_S)

    async def _describe_networks(self, request: AuthorityRequest) -> Reply:
        """Tell a future load balancer where the floating addresses are. Raises ValueError or ConsensusError."""
        await self._admit_token(request.token_id, request.secret, Role.LOAD_BALANCER.value)
        state, config = self._operator.state, self._config
        subnets = read_subnets(config.public_interface, floating=state.shared.floating_by_address)
        places = place_addresses(state.shared.floating, subnets, config.more_public, config.private_interface)
        further = {address for address, place in places.items() if place.is_further}
        public = [ip for floating in state.file.floating for ip in floating.public if ip not in further]
        announce = {"public_interface": {"announce": "route"}} if state.shared.routed else {}
        return Reply(
            one_interface=self._config.public_interface == self._config.private_interface,
            shared={"floating_address": [{"public": public}], **announce},
            public_networks=tuple(str(subnet.network) for subnet in subnets if announce and subnet.on_first),
            held=held_addresses(state, further),
        )

    async def _join(self, request: JoinRequest, source: str) -> Reply:
        """Admit a machine. Raises ValueError with the reason for a refusal, ConsensusError or HostError."""
        await self._admit_token(request.token_id, request.secret, request.role)
        who = Identity(Role(request.role), request.name)
        if who.role is Role.LOAD_BALANCER and who.name != source:
            raise ValueError(f"{who.name} connects from {source}: load balancers must reach each other without NAT")
        certificate = self._authority.certify(who, request.public_key.encode(), datetime.now(UTC))
        config, authority = self._config, self._authority.pair()
        is_load_balancer = who.role is Role.LOAD_BALANCER
        audit = AuditInfo(f"token {request.token_id}")
        key, address = key_id(x509.load_pem_x509_certificate(certificate).public_key()), f"{source}:{config.raft_port}"

        def records(state: ClusterState) -> list[Admission]:
            if key in state.revoked:
                raise ValueError(f"{who.name} was removed from the cluster, and its key is revoked: {JOIN_AGAIN}")
            if is_load_balancer:
                adding(state.roster, state.revoked, address, key)  # A refused machine does not spend the token.
                record = spent(state, request.token_id, address, key)
            elif reason := why_not_certified(state, who.name, key, source):
                raise ValueError(reason)
            else:
                record = with_key(admission_of(state, "node", who.name), key, source)
            return [] if state.why_unsupported(ADMISSIONS_SINCE) else [record]

        await change_records(self._operator, self._operator.commit_command, records, AuditInfo())
        if is_load_balancer:
            await add_load_balancer(self._operator, address, key, audit)
        await self._operator.commit_command(
            Noted(0, audit.who, "valid", "used", f"{who} at {source} gets a certificate", audit)
        )
        state = self._operator.state
        return Reply(
            authority=authority.certificate.decode(),
            certificate=certificate.decode(),
            authority_key=authority.key.decode() if is_load_balancer else "",
            load_balancers=state.roster.addresses or (self._operator.address,),
            ports={"node_port": config.node_port, "api_port": config.api_port, "load_balancer_port": config.raft_port},
            one_interface=config.public_interface == config.private_interface,
            shared=state.file.tables() if is_load_balancer else {},
        )

    async def _admit_token(self, token_id: str, secret: str, role: str) -> None:
        """Check a token against the latest state. Raises ValueError or ConsensusError."""
        self._require_token(token_id, secret, role)  # This comes first, so that only its holder causes a log entry.
        await self._operator.barrier()
        self._require_token(token_id, secret, role)  # It may have been revoked at another load balancer a moment ago.

    def _require_token(self, token_id: str, secret: str, role: str) -> None:
        now_ms = int(datetime.now(UTC).timestamp() * 1_000)
        if reason := why_not_admitted(self._operator.state, token_id, secret, role, now_ms):
            raise ValueError(reason)

    def _renew(self, request: RenewalRequest, der: bytes | None, source: str) -> Reply:
        """Renew the certificate that the handshake has verified. This needs no quorum. Raises ValueError, HostError."""
        if not der or (who := identity(der)).role is not Role.NODE:
            raise ValueError("only a node can renew its certificate here, and it must connect with that certificate")
        if reason := self._credentials.why_revoked(who, source):
            raise ValueError(reason)
        now = datetime.now(UTC)
        begin = BEGIN if request.accepts_any_begin else now - OLD_AGENTS_SKEW
        certificate = self._authority.recertify(x509.load_der_x509_certificate(der), now, begin)
        log.info("certificate issued", certificate=str(who))
        return Reply(authority=self._credentials.pem()[0].decode(), certificate=certificate.decode())
