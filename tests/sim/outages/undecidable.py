"""Lists the combinations in which the load balancers cannot know enough to keep every rule, each with its reason.

All of them need two faults. A doubt excuses only the rules that it names, and only in the cases that excused.txt lists.
The status must still report the doubt.
"""

from collections.abc import Callable
from itertools import combinations
from typing import NamedTuple

from tests.sim.outages.faults import FIRST_SERVER, HOLDER, ROLES, STANDBY, Case, Kind, Paths
from tests.sim.outages.histories import History


class Doubt(NamedTuple):
    excuses: tuple[str, ...]
    applies: Callable[[Case, Paths], bool]  # Its docstring is the reason.


def _running(case: Case, paths: Paths) -> list[str]:
    return [role for role in ROLES[: case.size] if paths.runs(role)]


def _only_holder_lost_program(case: Case, paths: Paths) -> bool:
    return not paths.has_program(HOLDER) and any(map(paths.has_program, ROLES[1 : case.size]))


def no_probes(case: Case, paths: Paths) -> bool:
    """The load balancer whose probes would show the second fault cannot send any. Nothing changes."""
    if paths.has(HOLDER, Kind.NO_LOOPBACK):
        return paths.has(HOLDER, Kind.SOURCE_FILTERED)
    if paths.has(HOLDER, Kind.LOCAL_ERROR):
        return paths.runs(HOLDER) and not paths.usable_servers(HOLDER)
    needs_comparison = paths.has(HOLDER, Kind.PUBLIC_LINK, Kind.NO_CLIENTS, Kind.PRIVATE_LINK, Kind.NO_SERVERS)
    return case.size == 2 and paths.has(STANDBY, Kind.LOCAL_ERROR) and needs_comparison


def standby_looks_cut_off(case: Case, paths: Paths) -> bool:
    """The only standby would reach the servers from the floating source, but cannot know that. Nothing changes."""
    is_needed = paths.runs(HOLDER) and not paths.usable_servers(HOLDER)
    return case.size == 2 and paths.has(STANDBY, Kind.OWN_ADDRESS_FILTERED) and is_needed


def all_checks_fail(case: Case, paths: Paths) -> bool:
    """A server fails every check that can run, although clients reach it. It is removed, like one that is ill."""
    probing = [role for role in _running(case, paths) if case.agents or not paths.has(role, Kind.LOCAL_ERROR)]
    is_usable = any(FIRST_SERVER in paths.usable_servers(role) for role in _running(case, paths))
    return is_usable and bool(probing) and not any(paths.server(role, FIRST_SERVER, False) for role in probing)


def outvoted_holder(case: Case, paths: Paths) -> bool:
    """Both standbys miss one server, and reach the other. The majority removes it, as its check may be right."""
    return all(paths.has(role, Kind.NO_FIRST_SERVER) for role in ROLES[1:])


def mutual_silence(case: Case, paths: Paths) -> bool:
    """Two running load balancers hear each other on neither network. Each has to take the other for dead."""
    pairs = combinations(_running(case, paths), 2)
    return any(not paths.private_peers(*pair) and not paths.public_peers(*pair) for pair in pairs)


def untested_standby(case: Case, paths: Paths) -> bool:
    """The holder seems impaired, and a standby's fault is too new to be known, or shows only when it holds the address.

    The address goes there for some seconds, and that move is undone. It stays only with a standby that misses one
    server, if the holder's local program is dead.
    """
    seems_impaired = (
        paths.has(HOLDER, Kind.NO_FIRST_SERVER)
        or _only_holder_lost_program(case, paths)
        or (paths.has(HOLDER, Kind.ROUTER_IGNORES) and not case.busy)
    )
    loses_lease = case.size == 3 and paths.has(HOLDER, Kind.NO_PRIVATE_PEERS)
    standbys = ROLES[1 : case.size]
    return (seems_impaired or loses_lease) and any(len(paths.usable_servers(role)) < 2 for role in standbys)


def false_evidence(case: Case, paths: Paths) -> bool:
    """The address fails its probes everywhere, and no client comes in time to show where it works.

    It returns to its first holder, even from a standby on which it did work. If clients have disproved the probes
    before the filter came, it stays, because their absence looks like a quiet night.
    """
    return paths.has(HOLDER, Kind.ROUTER_IGNORES) and paths.has(HOLDER, Kind.ADDRESS_FILTERED)


def no_evidence_for_program(case: Case, paths: Paths) -> bool:
    """The holder's program is dead, but a local check cannot run, or the address fails its probes everywhere."""
    checking = ROLES[: 2 if case.size == 2 else 1]
    is_blind = any(paths.has(role, Kind.LOCAL_ERROR) for role in checking)
    is_misled = paths.has(HOLDER, Kind.ROUTER_IGNORES) and not case.busy
    return _only_holder_lost_program(case, paths) and (is_blind or is_misled)


DOUBTS = (
    Doubt(("program",), no_evidence_for_program),
    Doubt(("recovery",), no_probes),
    Doubt(("recovery",), standby_looks_cut_off),
    Doubt(("undisturbed", "recovery"), false_evidence),
    Doubt(("undisturbed",), untested_standby),
    Doubt(("undisturbed", "recovery"), all_checks_fail),
    Doubt(("undisturbed",), outvoted_holder),
    Doubt(("undisturbed", "recovery", "stable", "peers"), mutual_silence),
)


def doubts_about(case: Case | History) -> list[Doubt]:
    if isinstance(case, History):
        return []
    paths = Paths(case.faults)
    can_serve = any(map(paths.usable_servers, ROLES[: case.size]))
    return [doubt for doubt in DOUBTS if can_serve and len(case.faults) > 1 and doubt.applies(case, paths)]
