"""Tests the search for closed ports. e2e/containers/test_firewalld.py does the same with a real firewalld."""

import pytest

from gale.core.machine.firewalld import closed_ports

ZONES = """\
home
  target: default
  sources:
  ports: 1-65535/tcp

public (default, active)
  target: default
  interfaces: eth0
  sources:
  services: ssh
  ports: 80/tcp
  protocols:
  source-ports: 9090/udp
  rich rules:

trusted
  target: ACCEPT
  sources:
"""
SERVICES = {"ssh": "ssh\n  ports: 22/tcp", "cockpit": "cockpit\n  ports: 9090/tcp"}
SERVICES |= {"nested": "nested\n  ports:\n  includes: other", "unreadable": ""}
WANTED = [(5555, "tcp"), (9090, "tcp"), (9090, "udp")]
ALL = "5555/tcp 9090/tcp 9090/udp"
RULE = '\n\trule family="ipv4" source address="192.168.1.0/24"'


@pytest.mark.parametrize(
    ("after", "added", "closed"),
    [
        ("80/tcp", "", ALL),
        ("80/tcp", " 9090/udp", "5555/tcp 9090/tcp"),
        ("80/tcp", " 5555-9090/tcp", "9090/udp"),
        ("ssh", " cockpit", "5555/tcp 9090/udp"),
        ("protocols:", " tcp", "9090/udp"),
        ("ACCEPT\n  sources:", " 192.168.1.0/24", ""),
        ("ACCEPT\n  sources:", " 192.168.1.3", ""),
        ("ACCEPT\n  sources:", " ipset:cluster", ""),
        ("ACCEPT\n  sources:", " 10.88.0.0/16 fd00::/64", ALL),
        ("ssh", " nested", ""),
        ("ssh", " unreadable", ""),
        ("rules:", f"{RULE} accept", ""),
        ("rules:", f"{RULE} reject", ALL),
        ("rules:", f'{RULE} port port="5555" protocol="tcp" accept', "9090/tcp 9090/udp"),
        ("rules:", f'{RULE} service name="cockpit" accept', "5555/tcp 9090/udp"),
        ("rules:", f'{RULE} protocol value="vrrp" accept', ALL),
    ],
)
def test_each_way_to_open_a_port_counts(after: str, added: str, closed: str) -> None:
    zones = ZONES.replace(after, after + added)
    assert closed_ports(WANTED, "public", zones, SERVICES.__getitem__, ["192.168.1.2"]) == closed.split()


@pytest.mark.parametrize("zone", ["trusted", "unknown", ""])
def test_a_trusted_or_unknown_zone_closes_nothing(zone: str) -> None:
    assert not closed_ports(WANTED, zone, ZONES, SERVICES.__getitem__)
