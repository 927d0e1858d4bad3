"""Turns each round of one load balancer's probes into the Reach that it reports."""

from collections.abc import Mapping

from gale.core.floating.evidence.address_check import AddressChecks
from gale.core.floating.evidence.server_reach import ServerCount
from gale.core.floating.evidence.witnesses import PublicWitnesses
from gale.core.floating.reach import (
    NEIGHBOUR,
    PROBE_ROUND_MS,
    ROUNDS,
    SERVES_CLIENTS,
    Measurements,
    Reach,
    Span,
    Witness,
)
from gale.core.state.cluster_state import ClusterState

OUTDATED_MS = 3 * PROBE_ROUND_MS  # After a pause this long, the measurements begin anew.


class OwnReach:
    """OwnReach holds all evidence about the paths of the load balancer `me`."""

    def __init__(self, me: str) -> None:
        self._me = me
        self.reaches_public: bool | None = None  # This is None while nobody is known who must answer.
        self.witnesses = PublicWitnesses()
        self.addresses = AddressChecks()
        self._public, self._any_server, self._servers, self._peers = (Measurements() for _ in range(4))
        self._measured_ms = 0
        self._spared_rounds = 0  # For so long, clients' traffic outweighs the silence of the witnesses.

    def end_round(
        self,
        answers: Mapping[Witness, bool | None],
        serves_clients: bool,
        sends_answers: bool,
        servers: ServerCount,
        has_contact: bool | None,
        now_ms: int,
    ) -> None:
        """Add a round's measurements. One that better evidence contradicts counts as unknown."""
        self._forget_outdated(now_ms)
        self._measured_ms = now_ms
        public = self.witnesses.record(answers)
        self._spared_rounds = ROUNDS - 1 if serves_clients or sends_answers else max(0, self._spared_rounds - 1)
        if not (serves_clients or has_contact):  # Answers may be lost on their way out, as the beacons are.
            self._spared_rounds = 0
        if not (self.witnesses.last_answering or any(witness.is_router for witness in answers)):
            self.reaches_public = None  # A neighbour that has only asked for an address may never answer probes.
        elif public is not None:  # A neighbour does not make up for a router, because it may be cut off too.
            self.reaches_public = public >= max(NEIGHBOUR, self.witnesses.expected)
        if serves_clients and not public:
            public, self.witnesses.silent_rounds = None, 0
        # Handshakes say nothing about servers, because gale itself completes those of spliced connections.
        if servers.any_server == Span(0, 0) and self.addresses.source_works:
            servers = ServerCount(None, None)
        # The window must outlast the skew between load balancers, so that the death of a server moves no address.
        # Missing only some servers is less urgent than missing all, and has to last longer.
        some_rounds, any_rounds = (max(ROUNDS, skew_ms // PROBE_ROUND_MS + 3) for skew_ms in servers.skews_ms)
        self._public.add(public)
        self._any_server.add(servers.any_server, any_rounds)
        self._servers.add(servers.reached, some_rounds + 2)
        self._peers.add(has_contact)

    def _forget_outdated(self, now_ms: int) -> None:
        if now_ms - self._measured_ms > OUTDATED_MS:
            for measurements in (self._public, self._any_server, self._servers, self._peers):
                measurements.add(None)
            self.witnesses.silent_rounds = 0

    def report(self, state: ClusterState, takes_over: bool, now_ms: int) -> Reach:
        self._forget_outdated(now_ms)
        witness = self.witnesses.answering or Witness("")
        public = self._public.span
        if self._spared_rounds and public.most < self.witnesses.expected:
            public = Span(public.least, SERVES_CLIENTS)
        return Reach(
            load_balancer=self._me,
            public=public,
            any_server=self._any_server.span,
            servers=self._servers.span,
            peers=self._peers.span,
            failures=tuple(self.addresses.failures(state, now_ms)),
            witness=witness.address,
            witness_is_router=witness.is_router,
            takes_over=takes_over,
        )
