"""Tests that the capacity benchmark's clients and servers write valid packets, and notice damaged ones."""

from typing import Any

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from bench.capacity.reflector import MESSAGE, MSS, PATTERN, Activity, Flows, Reflector, Route
from gale.linux.bpf.test_run import run_program

LOOPBACK = 1  # The frames of a test run arrive on this interface.
ADDRESSES = {4: ("10.77.1.50", "198.18.0.7"), 6: ("fd77:1::50", "2001:2::c612:7")}
KINDS = [(version, protocol) for version in ADDRESSES for protocol in (TCP, UDP)]
MACS = {"src": "02:00:00:00:00:01", "dst": "02:00:00:00:00:02"}


@pytest.fixture(scope="module")
def reflector() -> Reflector:
    return Reflector()


def begin(reflector: Reflector, version: int, protocol: Any, limit: int = 0) -> None:
    service, _ = ADDRESSES[version]
    reflector.aim(Route((LOOPBACK, LOOPBACK), (bytes(12), bytes(12)), service, 8080, service, protocol is UDP))
    reflector.forget(Flows(0, 1))
    reflector.begin(Activity.REQUEST, Flows(0, 1), window=1, limit=limit)
    reflector.take_checks()


def response(version: int, protocol: Any, payload: bytes = PATTERN[5 : 5 + MESSAGE]) -> Any:
    service, client = ADDRESSES[version]
    header = TCP(sport=8080, dport=40_000, flags="PA") if protocol is TCP else UDP(sport=8080, dport=40_000)
    return Ether(bytes(Ether(**MACS) / {4: IP, 6: IPv6}[version](src=service, dst=client) / header / payload))


def deliver(reflector: Reflector, frame: Any, program: str = "reflect") -> bytes:
    return run_program(reflector.program.fds[program], bytes(frame)).packet


@pytest.mark.parametrize("program", ["reflect", "absorb"])
@pytest.mark.parametrize(("version", "protocol"), KINDS)
def test_only_a_response_with_the_right_checksum_counts(
    reflector: Reflector, version: int, protocol: Any, program: str
) -> None:
    begin(reflector, version, protocol)
    frame = response(version, protocol)
    deliver(reflector, frame, program)
    assert (reflector.tally.done, +reflector.take_checks()) == (1, {"compared": 1})
    frame[protocol].chksum ^= 1
    deliver(reflector, frame, program)
    assert (reflector.tally.done, reflector.take_checks()["bad_checksums"]) == (1, 1)


@pytest.mark.parametrize("length", [1, 2, 63, 1_001, MSS])
@pytest.mark.parametrize("first", [0, 1, 255])
def test_a_proxy_may_cut_the_stream_anywhere(reflector: Reflector, first: int, length: int) -> None:
    begin(reflector, 4, TCP)
    deliver(reflector, response(4, TCP, PATTERN[first : first + length]))
    assert +reflector.take_checks() == {"compared": 1}


@pytest.mark.parametrize("is_tunnelled", [False, True])
def test_a_wrong_ip_checksum_is_noticed(reflector: Reflector, is_tunnelled: bool) -> None:
    begin(reflector, 4, TCP)
    inner = IP(src=ADDRESSES[4][1], dst=ADDRESSES[4][0]) / TCP(flags="A")
    frame = Ether(bytes(Ether(**MACS) / (IP(src="10.77.2.10", dst="10.77.2.100") / inner if is_tunnelled else inner)))
    deliver(reflector, frame)
    assert (reflector.tally.frames, reflector.take_checks()["bad_checksums"]) == (1, 0)
    frame[IP].chksum ^= 1
    deliver(reflector, frame)
    assert reflector.take_checks()["bad_checksums"] == 1


@pytest.mark.parametrize("program", ["reflect", "absorb"])
def test_a_damaged_payload_is_noticed_although_its_checksum_is_unchanged(reflector: Reflector, program: str) -> None:
    begin(reflector, 4, TCP)
    deliver(reflector, response(4, TCP, PATTERN[:60] + PATTERN[62:64] + PATTERN[60:62]), program)
    assert +reflector.take_checks() == {"compared": 1, "bad_payloads": 1}


@pytest.mark.parametrize(("version", "protocol"), KINDS)
def test_a_request_has_the_pattern_and_valid_checksums(reflector: Reflector, version: int, protocol: Any) -> None:
    begin(reflector, version, protocol, limit=1)
    sent = deliver(reflector, response(version, protocol))
    request = Ether(sent)
    assert (request.payload.dst, request[protocol].dport) == (ADDRESSES[version][0], 8080)
    assert bytes(request[protocol].payload) == PATTERN[:MESSAGE]
    del request[protocol].chksum
    if version == 4:
        del request[IP].chksum
    assert bytes(request) == sent
