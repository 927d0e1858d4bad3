"""Tests, second by second, when a service counts as unanswered, loses flows, or runs out of ports."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from gale.core.config.shared_config import Service
from gale.core.flows.occupancy import PORTS_LIMIT, REMEMBERED_S, Occupancy
from gale.core.flows.unanswered import KEPT_S, SHORTAGES, HandshakeCounts, HandshakeHistory

WEB = Service("web", 80, 80)
DIRECT = replace(WEB, mode="l2")
HEALTHY = {"begun": 5, "answered": 5, "later": 50, "watched": 5}
REPEATING = {"begun": 4, "watched": 2, "repeated": 2, "later": 50}


def causes(service: Service, seconds: list[HandshakeCounts], udp: bool = False) -> list[str]:
    history, found = HandshakeHistory(udp), []
    for second in seconds:
        history.add(service, second, {1: second}, (1,))
        found.append(history.outage)
        assert not history.outage or history.describe(history.outage, service)
    return found


@pytest.mark.parametrize(
    ("service", "second", "cause"),
    [
        (WEB, {"dropped": 1, "no_node": 1}, "no_node"),
        (DIRECT, {"begun": 4, "watched": 4, "repeated": 1}, "unheard"),
        (DIRECT, REPEATING, "unheard"),
        (DIRECT, {"dropped": 1, "not_on_link": 1}, "not_on_link"),
    ],
)
def test_a_fault_is_reported_after_some_seconds_and_until_it_ends(
    service: Service, second: HandshakeCounts, cause: str
) -> None:
    fault = [HEALTHY] * 20 + [second] * 30
    found = causes(service, fault)
    assert not any(found[:24])
    assert set(found[27:]) == {cause}
    assert not causes(service, [*fault, HEALTHY, HEALTHY])[-1]
    assert not causes(service, fault + [{}] * KEPT_S)[-1]


@pytest.mark.parametrize(
    ("service", "seconds"),
    [
        (DIRECT, [{"begun": 9_000, "watched": 250, "later": 3}]),  # a flood beside one client
        (DIRECT, [{"begun": 9_000, "watched": 250}]),
        (DIRECT, [{"begun": 40, "watched": 20, "repeated": 7, "later": 90}]),  # one node of three is dead
        (DIRECT, [{"begun": 1, "watched": 1}, {}, {}]),  # scanners
        (replace(DIRECT, ports=("2000-3000",)), [{"begun": 9, "watched": 9}]),
    ],
)
def test_harmless_patterns_are_not_reported(service: Service, seconds: list[HandshakeCounts]) -> None:
    assert not any(causes(service, seconds * 20))


def test_udp_is_reported_only_where_replies_are_expected() -> None:
    one_way: list[HandshakeCounts] = [{"begun": 5}] * 10
    assert not any(causes(WEB, [*one_way, HEALTHY, *one_way], udp=True))
    assert not any(causes(replace(DIRECT, port=53), one_way, udp=True))
    assert causes(WEB, [HEALTHY, *one_way], udp=True)[-1] == "silent_udp"
    assert causes(replace(WEB, port=53), one_way, udp=True)[-1] == "silent_udp"
    tftp = replace(WEB, port=69)
    history = HandshakeHistory(udp=True)
    for second in one_way:
        history.add(tftp, second, {1: second}, (1,))
    assert "--tftp-single-port" in history.describe(history.outage, tftp)


@pytest.mark.parametrize("port", [51820, 53])
@pytest.mark.parametrize(
    "seconds",
    [
        [{"begun": 1}, {}, {}],  # stray datagrams to an idle service
        [{"begun": 50, "replies": 2}],  # a scan while lasting flows get replies
        [{"begun": 50}, *[{}] * KEPT_S],  # The address has moved away.
        [{"begun": 50}] * 3 + [HEALTHY],
    ],
)
def test_strangers_datagrams_are_not_reported(port: int, seconds: list[HandshakeCounts]) -> None:
    assert not any(causes(replace(WEB, port=port), [HEALTHY] * 20 + seconds * 50, udp=True))


Members = dict[int, HandshakeCounts]


def served(flows: int, **more: int) -> HandshakeCounts:
    return {"begun": flows, "answered": flows, "watched": flows, "later": 9 * flows, **more}


def losses(
    service: Service, seconds: list[Members], udp: bool = False, owners: tuple[int, ...] = (1, 2)
) -> list[dict[str, list[int]]]:
    """Return for each second the members that are blamed, by cause."""
    history, found = HandshakeHistory(udp), []
    for members in seconds:
        history.add(service, sum(map(Counter, members.values()), Counter[str]()), members, owners)
        found.append({cause: list(loss.members) for cause, loss in history.losses.items()})
    return found


@pytest.mark.parametrize("cause", SHORTAGES)
def test_a_shortage_is_reported_above_one_percent_and_does_not_flicker(cause: str) -> None:
    def losing(*lost: int) -> list[Members]:
        return [{1: served(500), 2: served(500, dropped=n * (cause != "evicted"), **{cause: n})} for n in lost]

    assert not any(losses(WEB, losing(8) * 60))
    found = losses(WEB, losing(0) * 20 + losing(12) * 5 + losing(0, 0, 0, 0, 0, 0, 40) * 9 + losing(0) * KEPT_S)
    assert all(second == {cause: [2] if cause == "no_port" else []} for second in found[24:-KEPT_S])
    assert not found[-1]


def test_evictions_are_reported_without_new_flows_but_a_single_lost_flow_is_not() -> None:
    assert losses(WEB, [{1: {"evicted": 50}}]) == [{"evicted": []}]
    for lost in ({"evicted": 1}, {"dropped": 1, "no_room": 1}, {"begun": 1}):
        assert not any(losses(WEB, [{1: served(1), 2: lost}, *[{1: served(1)}] * 20]))


@pytest.mark.parametrize(
    ("service", "udp", "failing", "cause"),
    [
        (WEB, True, {"begun": 2}, "silent"),
        (WEB, True, {"dropped": 1, "no_neighbour": 1}, "no_neighbour"),
        (DIRECT, False, {"watched": 1, "repeated": 1}, "unheard"),
    ],
)
def test_a_member_that_serves_no_client_is_named(
    service: Service, udp: bool, failing: HandshakeCounts, cause: str
) -> None:
    healthy, faulty, unused = ({1: served(2), 2: counts} for counts in (served(2), failing, {}))
    seconds = [healthy] * 20 + [faulty] * 8 + [*[unused] * 9, faulty] * 5 + [healthy] * 2
    found = losses(service, seconds, udp)
    assert not any(found[:24])
    assert all(second == {cause: [2]} for second in found[27:-2])
    assert not found[-1]
    assert not any(losses(service, seconds, udp, owners=(1,))), "it has failed its check, or is drained"
    assert not any(losses(service, [healthy, faulty, faulty, *[{}] * 20], udp)), "the address has moved"


def test_a_member_that_ignores_one_datagram_a_second_is_named_within_ten_seconds() -> None:
    healthy, faulty = ({1: served(2), 2: counts} for counts in (served(2), {"begun": 1}))
    found = losses(WEB, [healthy] * 20 + [faulty] * 30, udp=True)
    assert not any(found[:24])
    assert found[29:] == [{"silent": [2]}] * 21


@pytest.mark.parametrize(("retried", "is_named"), [([20, 0, 0], True), ([1], False), ([20, *[0] * KEPT_S], False)])
def test_a_member_whose_clients_keep_being_retried_is_named_without_a_loss(retried: list[int], is_named: bool) -> None:
    history, found = HandshakeHistory(udp=False), []
    for count in [*retried * 30, *[0] * 5]:
        history.add(WEB, served(100), {2: {"retried": count}}, (1, 2))
        found.append(list(history.member_faults(WEB, (1, 2))))
        assert not history.losses
    assert found[8:-8] == [[2] * is_named] * (len(found) - 16)
    assert not found[-1]


@pytest.mark.parametrize("rate", [1, 30])
@pytest.mark.parametrize("answered", [0, 0.02, 0.5, 0.97])
def test_members_that_leave_equally_many_datagrams_unanswered_are_not_blamed(rate: int, answered: float) -> None:
    chance = random.Random(1)
    seconds: list[Members] = [
        {n: {"begun": rate, "answered": sum(chance.random() < answered for _ in range(rate))} for n in (1, 2)}
        for _ in range(600)
    ]
    assert not any(losses(WEB, seconds, udp=True))


@pytest.mark.parametrize("probes", [30, 1_000])
def test_ports_are_scarce_at_85_percent_but_not_at_60(probes: int) -> None:
    chance, ports = random.Random(1), Occupancy(PORTS_LIMIT)

    def run(share: float, seconds: int) -> list[bool]:
        found = []
        for _ in range(seconds):
            ports.add(probes, sum(chance.random() < share for _ in range(probes)), True)
            found.append(ports.is_high)
        return found

    assert not any(run(0.6, 200))
    assert all(run(0.85, 100)[1_500 // probes :])
    assert all(run(0.75, 100))
    assert not run(0.5, 20)[-1]


@pytest.mark.parametrize(("has_new_flows", "seconds"), [(True, 30), (False, REMEMBERED_S)])
def test_a_warning_ends_without_further_evidence(has_new_flows: bool, seconds: int) -> None:
    ports = Occupancy(PORTS_LIMIT)
    ports.add(1_000, 900, True)
    for _ in range(seconds):
        assert ports.is_high
        ports.add(0, 0, has_new_flows)
    assert not ports.is_high
