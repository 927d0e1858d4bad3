"""Lets a load balancer continue after the majority is lost (gale/core/cluster/lost_majority.py)."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from gale.contracts import Operator
from gale.core.machine.readiness import REMOVED
from gale.core.status.reports import log_status
from gale.errors import ErrorKind, HostError, RemoteError
from gale.rpc.calls import Call, PreconditionError, wait_until
from gale.rpc.client import fetch_local_status
from gale.rpc.fanout import ASK_DATAPLANE_S, Fanout
from gale.rpc.v1 import api_pb2 as pb

REJOIN_S = 45.0  # A call waits this long for the load balancers that it has kept to vote again.


@dataclass(frozen=True)
class RecoveryMethods:
    """RecoveryMethods serves the call that recovers the cluster."""

    _operator: Operator
    _fanout: Fanout

    async def RecoverCluster(self, request: pb.RecoverClusterRequest, call: Call) -> pb.RecoverClusterResponse:
        operator = self._operator
        answers = await self._fanout.ask_others(lambda server: fetch_local_status(server, ASK_DATAPLANE_S))
        local = operator.local_status()
        silent = {address: answer for address, answer in answers.items() if isinstance(answer, RemoteError)}
        others = {
            address: log_status(answer, local.consensus.log)
            for address, answer in answers.items()
            if not isinstance(answer, RemoteError)
        }
        response = pb.RecoverClusterResponse(
            load_balancer=operator.address,
            given_up=() if request.temporary else sorted(silent),
            awaited=sorted(silent) if request.temporary else (),
            temporary=request.temporary,
            kept=sorted(others.keys() - set(operator.state.roster.leaving)),
            managed=operator.state.roster.version > 0,
            warnings=self._warnings(silent, request.temporary),
        )
        if REMOVED.code in local.problems or any(error.kind is ErrorKind.REVOKED for error in silent.values()):
            raise PreconditionError("this load balancer was removed or given up, and the cluster continues without it")
        if not request.dry_run and (unconfirmed := sorted(set(response.given_up) - set(request.give_up))):
            raise PreconditionError(f"{unconfirmed[0]} does not answer, and giving it up was not confirmed")
        try:
            await operator.recover(others, call.author(request.why), request.dry_run, request.temporary)
        except (ValueError, HostError) as error:
            raise PreconditionError(str(error)) from None
        if not request.dry_run:
            await wait_until(lambda: operator.local_status().consensus.quorum, REJOIN_S)
            await operator.barrier()
            await wait_until(lambda: not self._behind(response), REJOIN_S)
            response.behind.extend(self._behind(response))
        return response

    def _behind(self, response: pb.RecoverClusterResponse) -> list[str]:
        """Return the load balancers that were kept, and do not have the new log yet."""
        state = self._operator.state
        voting = state.roster.voters or [address for address, lb in state.load_balancers.items() if lb.members]
        return [address for address in response.kept if address not in voting]

    def _warnings(self, silent: Mapping[str, RemoteError], temporary: bool) -> Iterator[str]:
        state = self._operator.state
        for address, reason in sorted(silent.items()):
            revoked = ", and its certificate is revoked" if state.roster.version else ""
            result = "has no vote until it returns" if temporary else f"is given up{revoked}"
            yield f"{address} does not answer, so it {result}: {reason}"
        for name in self._operator.local_status().answered_elsewhere:
            yield f"another machine answers for {name}, and connections may break when this one does too: recover there"
        if silent:
            yield "if they are only cut off from this load balancer, there are two clusters until they reach it again"
        yield (
            "changes that this load balancer has not received are lost, such as services, bans and drains: it has"
            f" revision {state.revision} of the configuration, and gale-ctl events shows the last changes that it knows"
        )
