"""Applies the rules of gale/core/admin/admissions.py to agents and certificates, and records their keys."""

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from itertools import islice
from socket import if_nametoindex, inet_aton

from gale.core.admin import admissions as rules
from gale.core.admin.admissions import Caller, Channel
from gale.core.conditions import Condition, Severity
from gale.core.state.cluster_state import Admission
from gale.core.state.commands import Barrier, SetAdmissions
from gale.core.text.host_port import host_of
from gale.core.versions import ADMISSIONS_SINCE
from gale.errors import ConsensusError
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.linux.netlink import constants as nl
from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.messages import number
from gale.linux.netlink.routes import route_request, vrf_of
from gale.linux.netlink.socket_owner import is_local
from gale.net.identities import Identity, Role
from gale.net.tls import Credentials
from gale.types import LocalStatus

WAITING = Condition("waiting agent", severity=Severity.WARNING)
WAITING_SHOWN = 10
BATCH_S = 0.5  # Keys are collected for this long after each commit, so that thousands of agents need few log entries.


class Admissions(Feature):
    """Admissions implements gale.contracts.AgentGate.

    `private_interface` returns the name of that interface, or an empty string while clients use it too.
    `is_restoring` is true while a new cluster waits for its backup.
    """

    name = "admissions"

    def __init__(
        self, lb: LocalLoadBalancer, private_interface: Callable[[], str], is_restoring: Callable[[], bool]
    ) -> None:
        super().__init__(lb.clock)
        self._lb, self._private_interface = lb, private_interface
        self._tls: Credentials | None = None
        self._has_authority = False
        self._configured: Collection[str] = ()
        self._unrecorded = set[Caller]()
        self._is_restoring = is_restoring
        self._owners: dict[str, Caller] = {}  # These agents are connected, and have a key of their name.
        self._waiting: dict[Caller, str] = {}  # These agents are connected, and refused for these reasons.
        self._reviewed: object = None
        self._committing = self.add_job(self._commit, None)
        self._committing.start()
        self.add_job(self._review, 1_000, early=True)

    def guard(self, tls: Credentials, has_authority: bool, configured: Collection[str]) -> None:
        """Judge the certificates of all callers from now on. `configured` is a hand-written list of load balancers."""
        self._tls, self._has_authority, self._configured = tls, has_authority, configured
        tls.judge = lambda who, address: self._judge(Caller(who.role, who.name, who.key, address))

    def why_not_peer(self, ip: str, key: str) -> str:
        """Return why a certificate must not be used in Raft.

        A load balancer that has just started may lack the record of the very peer from which it has to catch up.
        """
        if not (self._tls and key and self._lb.consensus.ready) or self._lb.consensus.status().learner:
            return ""
        return self._tls.why_revoked(Identity(Role.LOAD_BALANCER, ip, key), ip)

    def channel(self, source: str) -> Channel:
        """Judge by the routes back. One that applies only to the private address may lead to clients too."""
        with suppress(OSError), closing(NetlinkSocket()) as kernel:
            if is_local(source):
                return Channel.ADMIN  # The port refuses all other users of this machine (gale/rpc/auth.py).
            if source in map(host_of, (*self._lb.state.members, *self._lb.me.members)):
                return Channel.LOCAL_USER
            if private := self._private_interface():
                agent, own, vrf = inet_aton(source), inet_aton(host_of(self._lb.address)), vrf_of(kernel, private)
                routes = kernel.ask(route_request(agent, own, vrf), route_request(agent, vrf=vrf))
                if {number(route.attributes.get(nl.RTA_OIF, b"")) for route in routes} == {if_nametoindex(private)}:
                    return Channel.PRIVATE
        return Channel.ELSEWHERE

    def refusal(self, agent: Caller) -> str:
        return rules.why_refused(self._lb.state, agent, self._has_authority, agent.name in self._owners)

    def report(self, agent: Caller) -> str | None:
        lb = self._lb
        record = lb.state.admissions.get(f"node {agent.name}")
        is_new = record is None and agent.name not in lb.state.nodes
        if is_new and (self._is_restoring() or not (lb.consensus.ready or lb.in_force.private)):
            return None  # The rest of the log may say that the name is taken.
        if record and agent.key in record.keys:
            self._owners[agent.name] = agent
        elif self._owners.get(agent.name) is agent:
            del self._owners[agent.name]
        if reason := self._judge(agent):
            self._waiting[agent] = reason
        else:
            self._waiting.pop(agent, None)
        return reason

    def disconnected(self, agent: Caller) -> None:
        self._waiting.pop(agent, None)
        if self._owners.get(agent.name) is agent:
            del self._owners[agent.name]

    def _judge(self, caller: Caller) -> str:
        reason = self.refusal(caller) or rules.why_unlisted(self._lb.state, caller, self._configured)
        if not reason and rules.after_use(self._lb.state, caller) and self._can_record():
            self._unrecorded.add(caller)
            self._committing.request()
        return reason

    def _can_record(self) -> bool:
        consensus = self._lb.consensus
        is_ready = consensus.ready and consensus.status().can_commit and not self._is_restoring()
        return is_ready and not consensus.state.why_unsupported(ADMISSIONS_SINCE)

    def _due_records(self, callers: Collection[Caller] = ()) -> tuple[Admission, ...]:
        """Return the changes to the records of these callers and of the load balancers."""
        state = self._lb.consensus.state
        records = [rules.after_use(state, caller) for caller in callers if not self.refusal(caller)]
        if self._tls:
            me, key = self._lb.address, self._tls.who.key
            records += rules.load_balancer_records(state, me, key, self._configured, self._has_authority)
        return rules.changed_records(state, list(filter(None, records)))

    async def _commit(self) -> None:
        """Commit the records that are due. One that is lost is requested again at the next use of its name."""
        consensus, callers, self._unrecorded = self._lb.consensus, self._unrecorded, set()
        with suppress(ConsensusError):
            if self._tls:  # A state from before a removal would let a forged certificate into the records.
                await consensus.propose(Barrier(self._clock.wall_ms()))
            for batch in rules.in_batches(self._due_records(callers)):
                await consensus.propose(SetAdmissions(self._clock.wall_ms(), batch))
        await asyncio.sleep(BATCH_S)

    def _review(self) -> None:
        """End the calls whose certificates no longer count, and keep the records of load balancers up to date."""
        state, tls = self._lb.state, self._tls
        if tls is None:
            return
        inputs = state.admissions, state.revoked, state.members, state.load_balancers, tls.who.key, self._can_record()
        if inputs != self._reviewed:
            self._reviewed = inputs
            for call, (who, address) in tls.open_calls.items():
                if not call.expired() and tls.why_revoked(who, address):
                    call.reschedule(0)
            if self._can_record() and self._due_records():
                self._reviewed = None
                self._committing.request()

    def status(self, status: LocalStatus) -> LocalStatus:
        return replace(status, waiting=tuple(f"{agent.name} {agent.address}" for agent in islice(self._waiting, 1_000)))

    def conditions(self) -> Iterator[Condition]:
        """Yield a warning for the agents that have waited longest. They may be strangers, so nothing is logged."""
        for agent, reason in islice(self._waiting.items(), WAITING_SHOWN):
            yield WAITING.because(f"gale-node {agent.name} at {agent.address} waits for admission", reason)
        if (more := len(self._waiting) - WAITING_SHOWN) > 0:
            yield WAITING.because(f"{more} more agents wait for admission", "gale-ctl status -o json lists them")
