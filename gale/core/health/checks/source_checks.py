"""Finds members that pass their check from this load balancer's own address, but fail it from the clients' source.

A server may accept every connection, and then look the address up in a list of its own, such as pg_hba.conf. The bare
probes of data_paths.py cannot see that, so a check that exchanges data with a service's port is repeated from each
source. A difference is only reported, because the list may apply to nothing but the check's page or account.

Commands and the agent's probe are not repeated, and at most 20 members are checked in a second. A health page's 403 or
404 is ignored if `/` answers both addresses alike. After a failed login, which the MySQL check without `user` always
causes, the next attempt waits ten minutes.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from typing import NamedTuple
from urllib.parse import urljoin

from gale.core.config.check import ADDRESS, Check
from gale.core.config.ports import span
from gale.core.config.service import ip_version
from gale.core.config.shared_config import SharedConfig
from gale.core.health.checks.causes import ALIVE, NO_ANSWER, cause_of, is_failed_login
from gale.core.health.checks.data_paths import OwnSources, tcp_check
from gale.core.health.checks.tally import MACHINE, CheckTarget, Tallies
from gale.core.state.cluster_state import UP, NodeInfo

CONFIRMATIONS, CONFIRMATIONS_MAX = 4, 16
"""A report needs so many differences in a row. A server that has broken off such a series needs one more each time."""
CONFIRMING_MS, REPORTED_MS, PASSING_MS = 1_000, 10_000, 20_000  # the pauses between attempts
LOGIN_CONFIRMATIONS, LOGIN_MS = 2, 600_000
"""These apply to failed logins. By default, fail2ban bans an address after five of them in ten minutes, and all clients
share the source. An attempt can consist of two logins, of which the second uses TLS.
"""


class SourceCheck(NamedTuple):
    """A SourceCheck is a check of a node, once as it is configured and once from a source of clients' connections."""

    node: str
    own: CheckTarget
    repeated: CheckTarget

    def applies(self, tallies: Tallies) -> bool:
        """Return whether the server is healthy and reachable from the source. Anything else has its own report."""
        path = tallies.get(
            CheckTarget(self.repeated.address, tcp_check(self.own.check.probed_port), self.repeated.source)
        )
        return tallies[self.own].verdict == UP and (path is None or (path.has_passed and not path.failing))

    def front_page(self, problem: str) -> "SourceCheck | None":
        """Return the same comparison for the path "/", if the server may have closed only the check's own page."""
        if not (self.own.check.http and re.match("the answer is 40[34]", problem)):
            return None
        own, repeated = (
            target._replace(check=replace(target.check, http=urljoin(target.check.http, "/"))) for target in self[1:]
        )
        return self._replace(own=own, repeated=repeated) if own != self.own else None

    def is_about_account(self, problem: str) -> bool:
        """Return whether the server has refused only the check's own user. Clients have accounts of their own."""
        return is_failed_login(self.own.check, problem) or bool(self.own.check.user and "pg_hba" in problem)


def source_checks_of(
    shared: SharedConfig,
    info: NodeInfo,
    checks: Mapping[str, tuple[CheckTarget, ...]],
    sources: Mapping[str, set[str]],
    own: OwnSources,
) -> dict[SourceCheck, list[tuple[str, str]]]:
    """Return those of a node's checks that are to be repeated, each with the names of its services and members.

    `sources` has the result of `nat_sources` for each service.
    """
    listed, found = shared.listed.get(info.id), dict[SourceCheck, list[tuple[str, str]]]()
    by_port = {(key, *at): target for key in checks for target in checks[key] if (at := _answering_port(target.check))}
    for service, member in shared.members_on(info.id, info.address, info.services) if by_port else ():
        member_check = service.check_of(member, listed.member_check if listed else None)
        keys = (MACHINE, member_check.key) if member_check else (MACHINE,)
        ports = {port for text in service.ports for *_, port in by_port if port in span(text)}
        ports.add(member.port or service.target_port)  # Any other port may be closed to the source on purpose.
        targets = filter(None, map(by_port.get, product(keys, service.protocols, ports)))
        for target, source in product(targets, sorted(sources[service.name]) if service.mode == "l4" else ()):
            address = info.address_for(ip_version(source))
            if address and not (address == target.address and source in (own.address, own.address6)):
                check = SourceCheck(info.id, target, _moved(target, source, address))
                found.setdefault(check, []).append((service.name, member.name or info.id))
    return found


def _answering_port(check: Check) -> tuple[str, int] | None:
    """Return the protocol and the port from which a check gets data, or None if it gets none."""
    if check.udp:
        return ("udp", check.udp) if any(step.expects for step in check.dialogue) else None
    return ("tcp", check.probed_port) if check.probed_port and not check.is_bare else None


def _moved(target: CheckTarget, source: str, address: str) -> CheckTarget:
    """Return the target with other addresses. The name that it asks for stays, because servers choose a site by it."""
    check = target.check
    if address != target.address and not check.host and (check.has_path or check.tls or ADDRESS in check.http):
        host = check.url(target.address).netloc.rpartition("@")[2] if check.http else target.address
        check = replace(check, host=host)
    return target._replace(address=address, check=check, source=source)


class Answer(NamedTuple):
    """An Answer is what one run of a check has seen."""

    problem: str = ""
    refusal: str = ""  # The check has passed, although the server has refused its login in these words.


@dataclass(slots=True)
class Comparison:
    """A Comparison is the history of one SourceCheck."""

    due_ms: int = 0
    seen: str = ""  # While a difference is reported, this is the failure that confirmed it.
    differences: int = 0  # in a row
    needed: int = CONFIRMATIONS
    own_failures: int = 0

    def record(self, check: Check, answer: Answer, control: Answer, own_failures: int, now_ms: int) -> None:
        """Count one answer to the source. Unless it was a plain pass, `control` is the next one to the own address.

        `own_failures` counts all failures of the configured check. If it rises, the server has trouble of its own.
        """
        refuses_both = bool(answer.refusal and control.refusal)
        failure = "" if refuses_both else answer.problem or answer.refusal
        differs = bool(failure) and not control.problem
        is_login = is_failed_login(check, failure)
        if self.differences and not (differs and (is_login or own_failures == self.own_failures)):
            self.differences = 0
            self.needed = CONFIRMATIONS if self.seen else min(self.needed + 1, CONFIRMATIONS_MAX)
        self.own_failures = own_failures
        self.differences += differs
        if not failure or self.differences >= (LOGIN_CONFIRMATIONS if is_login else self.needed):
            self.seen = failure and (self.seen or failure.removeprefix(f"{ALIVE}: "))
        # MySQL also blocks an address after 100 handshakes that it has given up.
        may_lock_out = is_login or refuses_both or (check.protocol == "mysql" and cause_of(failure) == NO_ANSWER)
        pause_ms = max(check.interval_ms, LOGIN_MS if may_lock_out else REPORTED_MS if self.seen else PASSING_MS)
        self.due_ms = now_ms + (CONFIRMING_MS if differs and not self.seen else pause_ms)
