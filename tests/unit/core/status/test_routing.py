"""Tests what one load balancer concludes from the clients at its routed addresses, and from its BGP session."""

import socket

import pytest

from gale.core.status.routing import RouteEvidence, has_served
from gale.linux.netlink.socket_owner import versions_connected_on

VIP, OTHER = "192.0.2.50", "192.0.2.51"


@pytest.mark.parametrize(
    ("mode", "protocols", "served", "tried"),
    [
        ("l4", ("tcp",), (2, 1, 1), (3, 0, 1)),
        ("l4", ("tcp",), (1, 1, 0), (1, 1, 1)),
        ("l4", ("tcp", "udp"), (1, 1, 1), (1, 0, 1)),
        ("l4", ("udp",), (1, 0, 1), (0, 1, 0)),
        ("l2", ("tcp",), (2, 0, 1), (3, 0, 3)),
    ],
)
def test_attempts_to_connect_are_no_evidence(mode, protocols, served, tried) -> None:
    assert has_served(mode, protocols, *served)
    assert not has_served(mode, protocols, *tried)


def test_a_client_confirms_its_address_for_as_long_as_any_client_comes() -> None:
    evidence = RouteEvidence()
    evidence.add(True, {4}, (), {VIP}, 0)
    assert (evidence.of([VIP], 59_000), evidence.of([OTHER], 0)) == ("clients connect", "")
    assert not evidence.of([VIP], 60_000)
    evidence.add(True, {4}, (), {OTHER}, 70_000)
    assert evidence.of([VIP], 70_000)


def test_only_a_session_that_has_existed_can_be_lost() -> None:
    evidence = RouteEvidence()
    evidence.add(True, set(), (), {VIP}, 0)
    assert not evidence.lost_sessions(600_000)
    evidence.add(True, {4}, (), {VIP}, 1_000)
    evidence.add(True, set(), (), {VIP}, 2_000)
    assert not evidence.of([VIP], 2_000)
    assert (evidence.lost_sessions(7_000), evidence.lost_sessions(8_000)) == ([], [4])
    evidence.add(True, {4}, (), set(), 9_000)
    assert not evidence.lost_sessions(9_000)


def test_a_session_over_one_ip_version_does_not_hide_the_loss_of_the_other() -> None:
    evidence = RouteEvidence()
    for now_ms, sessions in ((0, {4, 6}), (1_000, {4}), (8_000, {4})):
        evidence.add(True, sessions, (), {VIP}, now_ms)
    assert evidence.lost_sessions(8_000) == [6]


@pytest.mark.parametrize(
    ("sessions", "routed", "lost"),
    [({4}, [4], []), ({4}, [4, 6], [6]), (set(), [4], [4, 6]), ({6}, [4], [4])],
)
def test_a_session_is_not_missed_if_another_is_left_and_no_address_has_its_version(sessions, routed, lost) -> None:
    evidence = RouteEvidence()
    for now_ms, current in ((0, {4, 6}), (1_000, sessions)):
        evidence.add(True, current, (), set(), now_ms)
    assert evidence.lost_sessions(8_000, routed) == lost


def test_no_clients_are_expected_right_after_an_announcement() -> None:
    evidence = RouteEvidence()
    for now_ms in range(3):
        evidence.add(True, {4}, (7, 9), set(), now_ms)
    assert [evidence.clients(now_ms) for now_ms in (1_000, 70_000, 120_000)] == [2, None, 0]
    evidence.add(False, {4}, (), set(), 130_000)
    evidence.add(True, {4}, (), set(), 140_000)
    assert evidence.clients(200_000) is None


def test_a_session_is_a_connection_and_not_a_listening_socket() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert not versions_connected_on(port)
        with socket.create_connection(("127.0.0.1", port)):
            assert versions_connected_on(port) == {4}
