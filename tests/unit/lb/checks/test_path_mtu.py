"""Tests the pings with which gale-lb finds paths that carry only small packets."""

from structlog.testing import capture_logs

from gale.lb.checks.path_mtu import PathMtuCheck
from gale.net.ping import echo_request


def internet_checksum(packet: bytes) -> int:
    total = sum(int.from_bytes(packet[at : at + 2]) for at in range(0, len(packet), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total


def test_pings_have_their_size_and_a_right_checksum() -> None:
    for identifier, sequence in ((1, 0), (0xFFFF, 0xFFFF), (0xF7FF, 1), (0xF800, 0xFFFE), (0, 0)):
        packet = echo_request(identifier, sequence, 1420)
        assert len(packet) == 1400
        assert internet_checksum(packet) == 0xFFFF, (identifier, sequence)


def test_a_node_that_stops_answering_pings_stays_as_it_was() -> None:
    check = PathMtuCheck()
    check.close()
    with capture_logs() as lines:
        for arrive, expected in (({}, set()), ({"a": False}, {"a"}), ({}, {"a"}), ({"a": True}, set())):
            check.record({"a", "b"}, arrive)
            assert check.small_only == expected
        check.record({"a"}, {"a": False})
        check.record({"b"}, {})  # the first one gets no packets any more
        assert not check.small_only
    assert [line["log_level"] for line in lines] == ["warning", "info", "warning"]
