"""Probes this load balancer's public link and its floating addresses, and shares the results with the others.

core/evidence/ chooses the probes and judges their results, and core/floating/ranking.py compares the load balancers.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from gale.core.floating.evidence import reach_conditions
from gale.core.floating.evidence.address_check import Results, Side, Target, servers_to_probe
from gale.core.floating.evidence.own_reach import OwnReach
from gale.core.floating.evidence.server_reach import count_servers
from gale.core.floating.evidence.traffic import Traffic
from gale.core.floating.link_check import ROUND_MS
from gale.core.floating.reach import PROBE_ROUND_MS, Reach, Witness
from gale.core.health.checks.tally import CheckTarget
from gale.core.health.checks.tracker import HealthTracker
from gale.core.state.cluster_state import ClusterState
from gale.lb.checks.prober import Probe
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.public_link import PublicLink, shares_public_link
from gale.lb.floating.reach_exchange import ReachExchange
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler
from gale.runtime.conditions import ConditionTracker
from gale.runtime.pacing import ACTIVE_MS, BRIEFLY_MS, REST_MAX_MS, until_multiple_s
from gale.types import LocalStatus

TIMEOUT_S = 0.4  # A round of probes ends before the next report is due.


class ReachMonitor(Feature):
    """The ReachMonitor supplies the facts by which holders are ranked. It sends nothing without floating addresses."""

    name = "link check"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        health: HealthTracker,
        programmed: ProgrammedState,
        loop_conditions: ConditionTracker,
        floating: FloatingAddresses,
        link: PublicLink,
        exchange: ReachExchange,
        interface: Callable[[], str],
        probe_server: Probe,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._health = health
        self._programmed = programmed
        self._loop_conditions = loop_conditions
        self._floating = floating
        self._link, self._network = link, link.network
        self._interface = interface
        self._probe_server = probe_server
        self._traffic = Traffic()
        self._exchange = exchange
        self._connected = frozenset[str]()
        self._servers: dict[Side, list[CheckTarget]] = {}
        self._servers_view: object = None
        self._local_error = ""
        self._published: dict[str, Any] = {}  # This has the fields of the Reach that other features supply.
        self._suspended: Collection[str] = ()
        self.add_job(lambda: self._probe_round() if self._is_needed else None, PROBE_ROUND_MS)
        self._reports = self.add_job(self._report, REST_MAX_MS)

    @property
    def _is_needed(self) -> bool:
        return bool(self._state.shared.floating) and self._programmed.attached

    @property
    def _shares_public_link(self) -> bool:
        return shares_public_link(self._state)

    @property
    def _own(self) -> OwnReach:
        return self._link.own

    def _peers(self) -> dict[str, Reach]:
        return self._exchange.peers(self._lb.state)

    def idle_ms(self, now_ms: int) -> float:
        """Ask for no steps, because there is one each second, and the event loop runs the reports."""
        return math.inf

    def step(self, state: ClusterState) -> None:
        """Send the own claims at once to a load balancer that has just connected, because it may wait for them."""
        before, self._connected = self._connected, self._lb.consensus.status().connected
        if self._connected - before and (own := self._floating.reaches.by_name.get(self._lb.address)):
            self._exchange.send_change(self._lb.state, replace(own, claims=self._floating.claims()))

    async def _probe_round(self) -> None:
        own, network, state = self._own, self._network, self._state
        peers, routers = self._peers().values(), network.routers()
        if self._shares_public_link:
            witnesses = own.witnesses.to_probe(routers, network.askers(), peers, network.load_balancers())
        else:
            witnesses = own.witnesses.own_routers(routers, peers, network.load_balancers())
        sides = own.addresses.due(state, (self._floating.leases().keys() & state.floating.keys()) - {*self._suspended})
        probes: dict[tuple[Target, str], asyncio.Task[bool | None]] = {}
        targets, pings, errors = {}, list[Witness](), list[str]()
        async with asyncio.TaskGroup() as group:
            wanted: list[tuple[Target, str]] = [(witness, "") for witness in witnesses]
            for side in sides:
                check = own.addresses.sides[side]
                targets[side] = check.to_probe(self._choices(side))
                sources = [side.ip] if check.answering else [side.ip, ""]
                wanted += ((target, source) for target in targets[side] for source in sources)
                for ping in check.to_ping(targets[side][0]) if targets[side] else ():
                    wanted.append((ping, side.ip))
                    targets[side].append(ping)
                    pings.append(ping)
            wanted += ((ping, "") for ping in pings)  # An earlier control could use up a router's allowance.
            for target, source in dict.fromkeys(wanted):
                probes[target, source] = group.create_task(self._probe(target, source, errors))
        results = {key: probe.result() for key, probe in probes.items()}
        self._local_error, now_ms = min(errors, default=""), self._clock.monotonic_ms()
        for side, probed in targets.items():
            own.addresses.sides[side].record(
                {target: Results(results[target, side.ip], results.get((target, ""))) for target in probed}, now_ms
            )
        answers = {witness: results[witness, ""] for witness in witnesses}
        if not (self._shares_public_link or own.witnesses.is_conclusive(answers, peers)):
            answers = {}
        servers = count_servers(self._health, self._state, now_ms)
        best = {answers[witness] for witness in answers if witness.is_router} or {*answers.values()}
        traffic = self._sample_traffic(is_link_silent=best - {None} == {False})
        serves_clients = own.addresses.note_clients(state, network.served_clients(), traffic, now_ms)
        own.end_round(answers, serves_clients, bool(traffic), servers, self._exchange.has_contact, now_ms)
        self._floating.reaches.reaches_public = own.reaches_public if self._shares_public_link else None
        own.addresses.review(self._state, self._peers(), now_ms)

    def _sample_traffic(self, is_link_silent: bool) -> dict[tuple[str, int], bool]:
        """Look for the clients of the addresses whose probes get no answer."""
        names = {
            side.name for side, check in self._own.addresses.sides.items() if is_link_silent or check.needs_traffic
        }
        owners = self._state.shared.floating_by_address if names else {}
        sample = self._network.sample(self._interface(), [ip for ip, owner in owners.items() if owner.name in names])
        senders = {sent.source for sent in sample}
        for side, check in self._own.addresses.sides.items():
            check.is_sending = side.ip in senders
        if not names:
            self._traffic = Traffic()
            return {}
        servers = {node.info.address_for(version) for node in self._state.nodes.values() for version in (4, 6)}
        return self._traffic.serving(sample, servers)

    def _choices(self, side: Side) -> Sequence[Target]:
        """Return all that can be probed from one side of an address."""
        if not side.is_source:
            return self._own.witnesses.for_address(side.ip)
        if self._servers_view != self._state.view_key:
            self._servers, self._servers_view = {}, self._state.view_key
        if side not in self._servers:
            self._servers[side] = servers_to_probe(self._state, side)
        return self._servers[side]

    async def _probe(self, target: Target, source: str, errors: list[str]) -> bool | None:
        """Return whether a target answers this source, or else the own address. None means that no probe ran."""
        if isinstance(target, Witness):
            return await self._network.probe(target.address, source, target.by_ping, TIMEOUT_S)
        result = await self._probe_server(target._replace(source=source), TIMEOUT_S)
        if not result.has_run:
            errors += [result.problem] if result.problem and source else []
            return None
        if source and not result.problem:
            self._health.blocked_paths.note_answer(source)
        return not result.problem

    def _report(self) -> None:
        """Exchange reports with the others, and update the ranking's facts and the conditions."""
        state, now_ms = self._state, self._clock.monotonic_ms()
        known = self._floating.reaches
        if not state.shared.floating:
            if not known.by_name:
                return
            self._link.forget()  # This ends all conditions.
            self._local_error = ""
            self._sample_traffic(is_link_silent=False)
        else:
            self._reports.start()
            self._reports.request(until_multiple_s(ROUND_MS / 1_000, now_ms / 1_000))
        own, interface = self._own.report(state, self._floating.would_take_over, now_ms), self._interface()
        links, faults = self._network.links(state.shared.floating)
        own = self._with_published(replace(own, links=links, claims=self._floating.claims()))
        self._exchange.send(self._lb.state, own, interface if self._shares_public_link else "")
        by_name = self._peers()
        peers, witnesses = list(by_name.values()), self._own.witnesses
        before, known.by_name = known.by_name, {**by_name, self._lb.address: own} if state.shared.floating else {}
        known.silent_rounds = 0 if peers or not self._shares_public_link else witnesses.silent_rounds
        known.is_public_link_down = self._network.is_down()
        if (has_contact := self._exchange.has_contact) is not None:
            known.shares_no_public_link = not has_contact
        expected = witnesses.known if witnesses.last_answering else ()
        self._loop_conditions.report(  # Only these conditions can make this load balancer ineligible.
            reach_conditions.link_condition(state, interface, own, peers, expected, self._exchange.had_contact)
        )
        addresses = self._own.addresses
        unconfirmed = {name for name in self._floating.leases() if not addresses.evidence(name, now_ms)}
        unconfirmed -= {side.name for side, check in addresses.sides.items() if check.is_suspect}  # Those say more.
        for condition in (
            reach_conditions.failed_here_condition(state, own, peers, self._floating.leases()),
            reach_conditions.trial_condition(state, own, unconfirmed),
            reach_conditions.interface_condition(state, own, peers, faults),
            reach_conditions.servers_condition(own, peers),
            *reach_conditions.address_conditions(state, self._own.addresses.sides, peers),
            reach_conditions.untested_condition(self._local_error),
        ):
            self._conditions.report(condition)
        self._hurry_if_changed(before)

    def _hurry_if_changed(self, before: Mapping[str, Reach]) -> None:
        """Let the controller see changed reports. A new result of a probe starts no wait, so it needs only one step."""
        after = self._floating.reaches.by_name
        if after != before:
            old, new = ([reach.without_probes() for _, reach in sorted(known.items())] for known in (before, after))
            self._scheduler.hurry(BRIEFLY_MS if new == old else ACTIVE_MS)

    def suspend_probes(self, addresses: Collection[str]) -> None:
        """Probe all addresses except these, because the command that routes them here has not finished yet."""
        self._suspended = addresses

    def publish(self, **fields: Any) -> None:
        """Set fields of the own Reach. A change is sent at once, because clients may be waiting for its effect."""
        known, me = self._floating.reaches, self._lb.address
        if fields.items() <= self._published.items():
            return
        self._published |= fields
        if me in known.by_name:
            known.by_name = {**known.by_name, me: self._with_published(known.by_name[me])}
            self._exchange.send_change(self._lb.state, known.by_name[me])
            self._scheduler.hurry()

    def _with_published(self, own: Reach) -> Reach:
        changed = {name: value for name, value in self._published.items() if getattr(own, name) != value}
        return replace(own, **changed) if changed else own

    def update_peers(self) -> None:
        """Read the reports of the other load balancers again. Call it whenever one of them has changed."""
        known, me = self._floating.reaches, self._lb.address
        if me in known.by_name:
            before, known.by_name = known.by_name, {**self._peers(), me: known.by_name[me]}
            self._hurry_if_changed(before)

    def status(self, status: LocalStatus) -> LocalStatus:
        held = self._floating.leases() if self._shares_public_link else ()
        now_ms = self._clock.monotonic_ms()
        return replace(
            status,
            evidence={name: self._own.addresses.evidence(name, now_ms) for name in held},
            servers_lost="" if self._own.addresses.source_works else status.servers_lost,
        )

    def close(self) -> None:
        super().close()
        self._exchange.close()
        self._network.close()
