"""Tests the import of IPVS rules, as `ipvsadm -S -n` prints them."""

import socket

import pytest

from gale.core.config.check import PING
from tests.unit.importing import checks, different, lost, members, planned, silent

SAVED = """\
-A -t 203.0.113.10:80 -s wrr -p 300
-a -t 203.0.113.10:80 -r 10.0.0.1:80 -g -w 3
-a -t 203.0.113.10:80 -r 10.0.0.2:80 -g -w 1
-A -u 203.0.113.10:53 -s rr
-a -u 203.0.113.10:53 -r 10.0.0.3:5353 -m -w 1
"""


def test_services_and_servers() -> None:
    result = planned("ipvsadm", SAVED)
    assert [
        (service.addresses, service.port, *service.protocols, service.mode, service.target_port)
        for service in result.services
    ] == [
        (("203.0.113.10",), 80, "tcp", "l2", 80),
        (("203.0.113.10",), 53, "udp", "l4", 5353),
    ]
    assert [service.affinity for service in result.services] == ["client", "none"]
    assert members(result) == [["10.0.0.1 weight 3", "10.0.0.2"], ["10.0.0.3"]]
    assert checks(result) == [None, None, PING]
    assert different(result) == {1, 2, 3, 4, 5}, "a hash, new checks, and NAT hides the client now"
    assert not silent("ipvsadm", SAVED, ())


@pytest.mark.parametrize(
    "form",
    [
        "ipvsadm {}",
        "sudo /sbin/ipvsadm {}",
        "$ ipvsadm {}   # by hand",
    ],
)
def test_lines_of_scripts_are_read_too(form: str) -> None:
    script = "\n".join(form.format(line) for line in SAVED.splitlines())
    assert planned("ipvsadm", script).services == planned("ipvsadm", SAVED).services


def test_long_options_and_names_of_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getservbyname", {"https": 443}.get)  # not every machine has /etc/services
    text = (
        "--add-service --tcp-service 203.0.113.1:https --scheduler sh\n-a -t 203.0.113.1:https -r 10.0.0.1:https -i\n"
    )
    (service,) = planned("ipvsadm", text).services
    assert (service.port, service.affinity, service.mode) == (443, "client", "l3")


def test_what_gale_cannot_serve_is_reported() -> None:
    text = """\
-A -f 1 -s rr
-a -f 1 -r 10.0.0.1:0 -g -w 1
-A -t 203.0.113.1:0 -s rr -p
-a -t 203.0.113.1:0 -r 10.0.0.1:0 -g -w 1
-A --sctp-service 203.0.113.1:80 -s rr
-A -t 203.0.113.1:81 -s rr
-A -t 203.0.113.1:82 -s rr
-a -t 203.0.113.1:82 -r 10.0.0.1:82 -m -w 0
"""
    result = planned("ipvsadm", text)
    assert not result.services
    assert set(lost(result)) == set(range(1, 9))
    assert "no firewall marks" in lost(result)[1]
    assert "weight is 0" in lost(result)[8]


@pytest.mark.parametrize("option", ["-x 9", "-y 9", "-o", "--pe sip", "--tun-type gue", "--colour=blue"])
def test_each_option_is_kept_or_reported(option: str) -> None:
    text = f"-A -t 203.0.113.1:80 --scheduler=sh -b sh-port\n-a -t 203.0.113.1:80 -r 10.0.0.1 -i {option}\n"
    result = planned("ipvsadm", text)
    assert (different(result), result.services[0].affinity) == ({2}, "none")
