"""Tests which lb.toml and node.toml files load, and the message with which each invalid one is refused."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from gale.cli.node import main as gale_node
from gale.config import load_lb, load_node
from gale.core.config.check import Check
from gale.core.config.shared_config import FloatingAddress, Service
from gale.errors import HostError
from gale.lb.network.addresses import api_listen_addresses, node_listen_addresses, own_address
from tests.unit.config.files import MINIMAL_LB, MINIMAL_NODE, loaded, refusal

SAMPLES = Path(__file__).parents[1] / "samples"
SHIPPED = Path(__file__).parents[3] / "cmd"
LB = """
[private_interface]
net_interface_private = "eth0"
[public_interface]
net_interface_public = "eth1"
[load_balancer_quorum]
addresses = [{ ip = "192.168.1.2" }, { ip = "192.168.1.3" }, { ip = "192.168.1.4" }]
"""
DEFAULT = "[forwarding]\nmode = 'l4'\n"  # This asks for the service default.
NAMED = "[[service]]\nname = 'a'\n"
SERVICE = f"{NAMED}port = 1\n"


def test_the_original_sample_files_load_unchanged() -> None:
    lb = load_lb(SAMPLES / "lb.toml")
    assert lb.quorum == ("192.168.1.2:8081", "192.168.1.3:8081", "192.168.1.4:8081")
    assert (lb.shared.health.black_list_after_fails, lb.shared.health.black_list_expiry_ms) == (5, 300_000)
    assert [warning for warning in lb.warnings if "8081" in warning]
    assert load_node(SAMPLES / "node.toml").load_balancers == (
        "192.168.1.2:8082",
        "192.168.1.3:8082",
        "192.168.1.4:8082",
    )


def test_the_shipped_files_load_without_a_warning_and_check_the_port_to_which_clients_are_forwarded() -> None:
    lb, node = load_lb(SHIPPED / "lb.toml"), load_node(SHIPPED / "node.toml")
    assert (lb.warnings, len(node.load_balancers)) == ((), 3)
    (service,) = lb.shared.services
    assert service.check.on(service.target_port).tcp == node.probe.tcp == service.target_port


def test_defaults() -> None:
    lb = loaded(LB)
    assert (lb.node_port, lb.api_port, lb.quorum[0]) == (7070, 5555, "192.168.1.2:9090")
    health = lb.shared.health
    assert (health.checks_before_routing, health.checks_timeout_ms) == (3, 5_000)
    assert (health.black_list_after_fails, health.black_list_expiry_ms) == (-1, 60_000)
    (service,) = lb.shared.services
    assert (service.port, service.target_port, service.mode, service.protocols) == (8080, 8080, "l4", ("tcp",))


def test_the_displayed_configuration_omits_the_key_file() -> None:
    """Add a new key of lb.toml to this list only after deciding that it is safe to show."""
    tls = '[tls]\nca = "/ca.crt"\ncert = "/lb.crt"\nkey = "/lb.key"\n'
    lb = loaded(LB + tls)
    assert dict(lb.own) == {
        "api.trust_local_users": "false",
        "connection_log.journal": "false",
        "connection_log.max_size": "256MB",
        "forwarding.flows": "262144",
        "forwarding.learning_time": "60000ms",
        "load_balancer_quorum.addresses": "192.168.1.2:9090, 192.168.1.3:9090, 192.168.1.4:9090",
        "load_balancer_quorum.enforce_single_configuration": "false",
        "load_balancer_quorum.managed": "false",
        "load_balancer_quorum.without_quorum": "take",
        "public_interface.arp_per_second": "10",
        "public_interface.hook": "auto",
        "private_interface.api_port": "5555",
        "private_interface.load_balancer_port": "9090",
        "private_interface.net_interface_private": "eth0",
        "private_interface.node_port": "7070",
        "public_interface.net_interface_public": "eth1",
        "state.directory": "/var/lib/gale",
        "tls.ca": "/ca.crt",
        "tls.cert": "/lb.crt",
        "tls.join_port": "5554",
        "tls.optional": "false",
        "web.address": "loopback",
        "web.names": "",
        "web.port": "5556",
        "api.socket": "/run/gale/lb.sock",
    }


@pytest.mark.parametrize("address", ["off", "loopback", "private", "10.9.0.2"])
def test_the_web_address_is_read(address: str) -> None:
    lb = loaded(f'{LB}[web]\naddress = "{address}"\nport = 9100\n')
    assert (lb.file.web.address, lb.file.web.port) == (address, 9_100)
    assert loaded(LB.replace("[public", '[web]\naddress = "off"\nport = 9090\n[public'))


def test_services_of_every_kind_side_by_side() -> None:
    text = """
[forwarding]
mode = "l3"
tunnel = "ipv6"
flows = 1048576
[[service]]
name = "dns"
port = 53
addresses = ["2001:DB8::53", "203.0.113.53"]
protocols = ["udp", "tcp"]
mode = "l2"
[[service]]
name = "mail"
port = 53
addresses = ["203.0.113.25"]
target_port = 2525
affinity = "client"
[[service]]
name = "other"
port = 8080
protocols = ["udp"]
"""
    lb = loaded(LB + text)
    assert lb.file.forwarding.flows == 1 << 20
    assert lb.shared.services == (
        Service("default", 8080, 8080, (), ("tcp",), "l3", "ipv6"),
        Service("dns", 53, 53, ("2001:db8::53", "203.0.113.53"), ("tcp", "udp"), "l2"),
        Service("mail", 53, 2525, ("203.0.113.25",), affinity="client"),
        Service("other", 8080, 8080, (), ("udp",)),
    )


FLOATING = """
[[floating_address]]
public = ["2001:DB8::10", "203.0.113.10"]
source = ["192.168.1.110", "fd00::110"]
prefer = "192.168.1.2"
[[floating_address]]
public = ["203.0.113.11"]
source = ["192.168.1.111"]
"""


def test_services_without_addresses_are_served_at_all_floating_addresses() -> None:
    more = f"{SERVICE}[[service]]\nname = 'b'\nport = 1\naddresses = ['203.0.113.99']\n"
    shared = loaded(LB + FLOATING + more).shared
    assert shared.floating == (
        FloatingAddress(("203.0.113.10", "2001:db8::10"), ("192.168.1.110", "fd00::110"), "192.168.1.2"),
        FloatingAddress(("203.0.113.11",), ("192.168.1.111",)),
    )
    everywhere = ("2001:db8::10", "203.0.113.10", "203.0.113.11")
    assert [service.addresses for service in shared.services] == [everywhere, ("203.0.113.99",)]
    assert dict(shared.canonical())["floating_address.203.0.113.10.prefer"] == "192.168.1.2"


def test_l2_and_l3_need_no_source() -> None:
    text = f'{LB}[forwarding]\nmode = "l3"\n[[floating_address]]\npublic = ["203.0.113.10"]\n'
    assert loaded(text).shared.floating == (FloatingAddress(("203.0.113.10",)),)


ROUTED = """
[[floating_address]]
public = ["203.0.113.10"]
source = ["192.168.1.110"]
[[floating_address]]
source = ["192.168.1.111"]
"""


def test_routers_lead_clients_to_every_load_balancer() -> None:
    text = LB.replace("[load_balancer_quorum]", 'announce = "route"\n[load_balancer_quorum]')
    config = loaded(text + ROUTED)
    assert [address.name for address in config.shared.floating] == ["192.168.1.110", "192.168.1.111"]
    assert config.shared.routed == ("203.0.113.10",)
    assert config.shared.services[0].addresses == ("203.0.113.10",)
    assert "one without a source cannot serve clients in mode l4" in config.warnings[0]
    assert "needs a [[floating_address" in refusal(text)
    assert 'the limit is 255 with announce = "route"' in refusal(text + ROUTED + "[forwarding]\nports = ['1-255']")
    for mode in ("l2", "l3"):
        loaded(text + ROUTED + f"[forwarding]\nmode = '{mode}'\nports = ['1-5000']")
    assert 'announce = "bgp": must be "arp" or "route"' in refusal(text.replace('"route"', '"bgp"'))


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        (
            ', "fd00::110"',
            "",
            'floating_address[0].source = ["192.168.1.110"]: service default is l4 and served at 2001:',
        ),
        ('source = ["192.168.1.111"]', "", "floating_address[1].source = []: service default is l4 and served at 203."),
        (
            '"2001:DB8::10"',
            '"203.0.113.10"',
            'floating_address[0].public = ["203.0.113.10","203.0.113.10"]: list each address once',
        ),
        (
            '"fd00::110"',
            '"192.168.1.112"',
            'floating_address[0].source = ["192.168.1.110","192.168.1.112"]: at most one IPv4',
        ),
        (
            '"192.168.1.2"\n[[',
            '"192.168.1.9"\n[[',
            'prefer = "192.168.1.9": must be one of load_balancer_quorum.addresses',
        ),
        ("203.0.113.11", "203.0.113.10", 'floating_address[0].public = "203.0.113.10": is used twice'),
        ("192.168.1.111", "192.168.1.110", 'floating_address[0].source = "192.168.1.110": is used twice'),
        (
            "192.168.1.111",
            "192.168.1.3",
            'floating_address[1].source = "192.168.1.3": is a load balancer\'s own address',
        ),
        ('["203.0.113.11"]', "[]", "floating_address[1].public = []: name the address that clients use"),
        ('["203.0.113.11"]', '["x"]', 'floating_address[1].public[0] = "x": not an IP address'),
        ('public = ["203.0.113.11"]', "", "floating_address[1].public = []: name the address that clients use"),
    ],
)
def test_a_wrong_floating_address_is_refused(before: str, after: str, words: str) -> None:
    assert FLOATING.count(before) == 1
    assert words in refusal(LB + FLOATING.replace(before, after))


def test_one_interface_may_be_both_sides() -> None:
    lb = loaded(LB.replace("eth1", "eth0"))
    assert lb.public_interface == lb.private_interface == "eth0"
    udp = LB.replace("eth1", 'eth0"\nclients_port = 9090 # "') + '[forwarding]\nprotocols = ["udp"]\n'
    assert loaded(udp).shared.services[0].port == 9090


def test_ports_and_ranges() -> None:
    """Without the key `port`, the lowest of `ports` becomes the service's main port."""
    text = """
[forwarding]
ports = [443, "10000-10100", 10101, 8080]
[[service]]
name = "ftp"
ports = ["20000-20100", 21]
"""
    default, ftp = loaded(LB + text).shared.services
    assert (default.port, default.ports) == (8080, ("443", "10000-10101"))
    assert (ftp.port, ftp.target_port, ftp.ports) == (21, 21, ("20000-20100",))
    assert list(ftp.all_ports()) == [(21, 21), *((port, port) for port in range(20_000, 20_101))]


def test_a_hash_outlives_an_upgrade() -> None:
    """A configuration from before modes and tunnels keeps its hash.

    An upgrade starts with one load balancer, and with enforcement the others would otherwise ignore it.
    """
    assert loaded(LB).shared.hash == "2360eaf2fd8cc108"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (LB, LB.replace("eth0", "ens3")),
        (LB, LB + '[node_health]\nchecks_timeout = "5000ms" # the default, in other words'),
        (LB, LB + '[forwarding]\naffinity = "none"'),
        (LB + '[forwarding]\nmode = "l3"', LB + '[forwarding]\nmode = "l3"\ntunnel = "ipv4"'),
        (f"{LB}{NAMED}port = 80\nports = [443]", f"{LB}{NAMED}ports = [443, 80]"),
        (
            f"{LB}{SERVICE}addresses = ['2001:db8::1', '10.0.0.1']\nprotocols = ['tcp', 'udp']",
            f"{LB}{SERVICE}addresses = ['10.0.0.1', '2001:DB8:0:0::1']\nprotocols = ['udp', 'tcp']",
        ),
    ],
)
def test_the_hash_ignores_order_spelling_and_the_keys_of_one_machine(one: str, other: str) -> None:
    assert loaded(one).shared.hash == loaded(other).shared.hash


def test_the_hash_covers_what_must_agree() -> None:
    forwarding = ['mode = "l2"', 'mode = "l3"', 'mode = "l3"\ntunnel = "ipv6"', 'protocols = ["udp"]']
    forwarding += ['affinity = "client"', "ports = [443]", 'slow_start = "30s"', "target_port = 80"]
    additions = [
        "",
        '[node_health]\nchecks_timeout = "6s"',
        *(f"[forwarding]\n{keys}" for keys in forwarding),
        f"{SERVICE}addresses = ['10.0.0.1']",
        f"{SERVICE}addresses = ['10.0.0.1', '2001:db8::1']",
        FLOATING,
        FLOATING.replace('prefer = "192.168.1.2"', ""),
        FLOATING.replace("1.110", "1.112"),
        FLOATING.replace("113.11", "113.12"),
    ]
    assert len({loaded(LB + text).shared.hash for text in additions}) == len(additions)


BAD_TUNNEL_SOURCES = ("10.0.0.0/8", "10.9.1.1", "10.9.1.1/24", "fd09::/64", "127.0.0.0/24", "::ffff:a09:100/120", "x")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("[node_health]\nchecks_timeout = '5x'", 'node_health.checks_timeout = "5x": not a duration; write e.g. "5s"'),
        ("[node_health]\nchecks_timeout = '999ms'", 'node_health.checks_timeout = "999ms": must be at least "1s"'),
        ("[node_health]\nchecks_timeout = 5", "node_health.checks_timeout = 5: not a duration"),
        ("[node_health]\nchecks_before_routing = 0", "node_health.checks_before_routing = 0: must be a whole number"),
        ("[node_health]\nblack_list_after_fails = 0", "node_health.black_list_after_fails = 0: would ban"),
        ("[node_health]\ncheck_timeout = '5s'", "node_health.check_timeout: unknown key"),
        ("[nodehealth]", "nodehealth: unknown key"),
        ("[forwarding]\nmode = 'l9'", 'forwarding.mode = "l9": must be "l2", "l3" or "l4"'),
        ("[forwarding]\nprotocols = []", 'forwarding.protocols = []: must be ["tcp"], ["udp"] or both'),
        ("[forwarding]\nprotocols = ['sctp']", 'forwarding.protocols = ["sctp"]: must be ["tcp"]'),
        ("[forwarding]\nprotocols = ['udp', 'udp']", 'forwarding.protocols = ["udp","udp"]: lists one twice'),
        ("[forwarding]\nmode = 'l2'\ntarget_port = 80", "forwarding.target_port = 80: l2 does not change ports"),
        ("[forwarding]\nmode = 'l3'\ntarget_port = 8080", "target_port = 8080: l3 does not change ports"),
        ("[forwarding]\ntunnel = 'ipv4'", 'forwarding.tunnel = "ipv4": l4 has no tunnel: leave it out'),
        ("[forwarding]\nmode = 'l3'\ntunnel = 'gre'", 'forwarding.tunnel = "gre": must be "ipv4" or "ipv6"'),
        ("[forwarding]\naffinity = 'cookie'", 'forwarding.affinity = "cookie": must be "none" or "client"'),
        ("[forwarding]\nflows = 1000000", "forwarding.flows = 1000000: must be a power of two"),
        *(
            (
                f'[forwarding]\ntunnel_source = "{prefix}"',
                f'tunnel_source = "{prefix}": write a prefix of 4 to 256 unused',
            )
            for prefix in BAD_TUNNEL_SOURCES
        ),
        ('[forwarding]\ntunnel_source = ["10.9.1.0/24", "10.9.2.0/24"]', "at most one prefix for each IP version"),
        ('[forwarding]\nlearning_time = "1h"', 'forwarding.learning_time = "3600000ms": must be at most "10m"'),
        ("[forwarding]\nflows = 512", "forwarding.flows = 512: must be a whole number from 1024 to 16777216"),
        ("[forwarding]\ntarget_port = 70000", "forwarding.target_port = 70000: must be a whole number from 1 to"),
        ("[forwarding]\ntarget_port = true", "forwarding.target_port = true: must be a whole number"),
        (f"{DEFAULT}{NAMED}port = 8080", "service[0].port = 8080: another service has this port"),
        (
            "[forwarding]\nmode = 'l4'\n[[service]]\nname = 'default'\nport = 1",
            'service[0].name = "default": is the name of another service',
        ),
        ("[[service]]\nname = 'a b'\nport = 1", 'service[0].name = "a b": a name has up to 64 letters'),
        ('[[service]]\nname = "web\\n"\nport = 1', 'service[0].name = "web\\n": a name has'),
        ('[[node]]\nname = "web\\n"\naddress = "10.0.0.1"', 'node[0].name = "web\\n": '),
        ('[web]\nnames = ["lb\\n"]', 'web.names[0] = "lb\\n": '),
        ("[[node]]\naddress = 5", "node[0].address = 5: not an IPv4 address"),
        ("[[node]]\naddress = true", "node[0].address = true: not an IPv4 address"),
        ("[[service]]\nport = 1", "service[0].name: missing"),
        (f"{SERVICE}addresses = ['x']", 'service[0].addresses[0] = "x": not an IP address'),
        (f"{SERVICE}addresses = [7]", "service[0].addresses[0] = 7: not an IP address"),
        (f"{SERVICE}addresses = ['::ffff:1.2.3.4']", "an IPv4 address without ::ffff:"),
        (f"{SERVICE}addresses = ['fe80::1%eth0']", "without a zone"),
        (f"{SERVICE}addresses = ['fe80::1']", "clients cannot connect to such an address"),
        (f"{SERVICE}addresses = ['0.0.0.0']", "clients cannot connect to such an address"),
        (f"{SERVICE}addresses = ['224.0.0.1']", "clients cannot connect to such an address"),
        (
            f"{SERVICE}addresses = ['2001:db8::1', '2001:DB8:0::1']",
            'service[0].addresses = ["2001:db8::1","2001:db8::1"]: lists one twice',
        ),
        (
            f"{SERVICE}addresses = ['10.0.0.1']\nprotocols = ['tcp', 'udp']\n"
            "[[service]]\nname = 'b'\nport = 1\naddresses = ['10.0.0.2', '10.0.0.1']\nprotocols = ['udp']",
            "service[1].port = 1: another service has this port and address (10.0.0.1 1 udp): a",
        ),
        (
            f"{NAMED}port = 5555\naddresses = ['192.168.1.3']",
            "service[0].port = 5555: load balancers themselves listen there (192.168.1.3 5555 tcp)",
        ),
        (
            f"{DEFAULT}{NAMED}ports = ['10000-42766']",
            'service[0].ports = ["10000-42766"]: with it there are 32768 addresses, ports and protocols, and the limit'
            " is 32767",
        ),
        ("[[service]]\nname = 'a'", "service[0].port: missing"),
        ("[forwarding]\nslow_start = '500ms'", 'forwarding.slow_start = "500ms": write "1s" to "1h", or "0s"'),
        (f"{SERVICE}slow_start = '2h'", 'service[0].slow_start = "7200000ms": write "1s"'),
        (
            "[forwarding]\nports = ['90-80']",
            'forwarding.ports[0] = "90-80": a range must be ascending, and lie between 1',
        ),
        ("[forwarding]\nports = [0]", "forwarding.ports[0] = 0: a range must be ascending, and lie between 1"),
        (
            "[forwarding]\nports = ['ftp']",
            'forwarding.ports[0] = "ftp": not a port or a range of ports; write e.g. 443',
        ),
        ("[forwarding]\nports = [true]", "forwarding.ports[0] = true: not a port"),
        ("[forwarding]\nports = [80, '70-90']", 'forwarding.ports = ["80","70-90"]: lists a port twice'),
        (
            "[forwarding]\nports = [8080]\ntarget_port = 80",
            "lists 8080 too, which nodes serve on 80: leave it out here",
        ),
        (
            f"{NAMED}ports = ['7000-7100']\naddresses = ['192.168.1.3']",
            'service[0].ports = ["7000-7100"]: load balancers themselves listen there (192.168.1.3 7070 tcp)',
        ),
        (
            f"{NAMED}ports = [80]\ntarget_port = 81",
            "service[0].target_port = 81: applies only to `port`",
        ),
        (
            f"{DEFAULT}{NAMED}ports = ['8000-9000']",
            'service[0].ports = ["8000-9000"]: another service has this',
        ),
        *((f"{SERVICE}balance = 'round_robin'\nmode = '{mode}'", "use mode l4") for mode in ("l2", "l3")),
        (f"{SERVICE}balance = 'round_robin'\naffinity = 'client'", "leave one of them out"),
        (f"{SERVICE}proxy_version = 1", "without proxy_protocol = true"),
        (f"{SERVICE}proxy_protocol = true\nproxy_version = 3", "from 1 to 2"),
        (f"{SERVICE}syn_cookies = 'auto'\nmode = 'l2'", 'syn_cookies = "auto": in l2 nodes answer clients directly'),
        (
            f"{SERVICE}syn_cookies = 'always'\nmode = 'l3'",
            'syn_cookies = "always": in l3 nodes answer clients directly',
        ),
        (f"{SERVICE}syn_cookies = 'auto'\nprotocols = ['udp']", "UDP has no handshake"),
        (f"{SERVICE}syn_cookies = true", 'must be "auto", "always" or "off"'),
        (f"{SERVICE}idle_timeout = '25d'", 'idle_timeout = "25d": write whole seconds from "1s" to "24d"'),
        (f"{SERVICE}idle_timeout = '1500ms'", 'idle_timeout = "1500ms": write whole seconds'),
        (f"{SERVICE}idle_timeout = '1h'\nmode = 'l2'", 'idle_timeout = "1h": l2 does not track connections'),
        (f"{SERVICE}on_recovery = 'reset'\nmode = 'l3'", 'on_recovery = "reset": l3 does not track connections'),
        (SERVICE + "nodes = [{ node = 'a', priority = -1 }]", "priority = -1: must be a whole number from 0 to 1000"),
        ("[tls]\nca = 'ca.crt'\ncert = 'lb.crt'", "tls.key: missing"),
        ("[tls]\nca = 'ca.crt'\ncert = ''\nkey = 'lb.key'", 'tls.cert = "": not a path; write e.g. "/etc/gale'),
        ("[tls]\nca = 1\ncert = 'lb.crt'\nkey = 'lb.key'", "tls.ca = 1: not a path"),
        ("[tls]\ncafile = 'ca.crt'", "tls.cafile: unknown key"),
        ("[", "not TOML"),
    ],
)
def test_a_wrong_file_is_refused_with_file_key_value_and_rule(change: str, words: str) -> None:
    assert words in refusal(LB + change + "\n")


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        (
            "eth1",
            'eth0"\nclients_port = 9090 # "',
            "public_interface.clients_port = 9090: load balancers themselves listen there (own",
        ),
        ('net_interface_public = "eth1"', "", "public_interface.net_interface_public: missing"),
        ("192.168.1.3", "192.168.1.2", "lists an address twice"),
        (
            "[load_balancer_quorum]",
            '[load_balancer_quorum]\nwithout_quorum = "keep"',
            'load_balancer_quorum.without_quorum = "keep": must be "take" or "release"',
        ),
        (
            'net_interface_public = "eth1"\n',
            'net_interface_public = "eth0"\n[forwarding]\nmode = "l2"\n',
            "public_interface.virtual_addresses = []: own is a load balancer's private address",
        ),
        (
            'net_interface_public = "eth1"\n',
            'net_interface_public = "eth1"\nvirtual_addresses = ["192.168.1.4"]\n[forwarding]\nmode = "l3"\n',
            "192.168.1.4 is a load balancer's private address, and in l3 nodes would need it too",
        ),
        ("192.168.1.3", "lb2.example.org", "load_balancer_quorum.addresses[1].ip = "),
        (
            'net_interface_private = "eth0"',
            'net_interface_private = "eth0"\nnode_port = 9090',
            "load_balancer_port as well",
        ),
        (
            "[public_interface]",
            "[web]\nport = 7070\n[public_interface]",
            "node_port = 7070: is web.port as well",
        ),
        (
            "[public_interface]",
            '[web]\naddress = "0.0.0.0"\n[public_interface]',
            'web.address = "0.0.0.0": must be "off"',
        ),
        (
            'net_interface_public = "eth1"\n',
            'net_interface_public = "eth1"\nvirtual_addresses = ["192.168.1.4"]\n'
            'clients_port = 5556\n[web]\naddress = "private"\n',
            "load balancers themselves listen there (192.168.1.4 5556 tcp)",
        ),
    ],
)
def test_impossible_combinations_are_refused(before: str, after: str, words: str) -> None:
    assert words in refusal(LB.replace(before, after))


def test_a_node_needs_an_address_for_each_load_balancer() -> None:
    for wrong in ("{ port = 1 }", '{ ip = "10.0.0.1", hostname = "lb" }'):
        assert "needs either ip or hostname" in refusal(f"[load_balancer]\naddresses = [{wrong}]\n", load_node)


def test_the_defaults_of_a_node_and_its_own_addresses() -> None:
    node = loaded(MINIMAL_NODE, load_node)
    assert (node.weight, node.address6, node.web_address, node.web_port) == (1, "", "off", 5557)
    node = loaded(MINIMAL_NODE + '[node]\naddress6 = "2001:DB8:0::11"\n[web]\naddress = "private"\n', load_node)
    assert (node.address6, node.web_address) == ("2001:db8::11", "private")


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ('[web]\naddress = "0.0.0.0"', 'web.address = "0.0.0.0": must be "off", "loopback"'),
        *(
            (f'[node]\naddress6 = "{wrong}"', f'node.address6 = "{wrong}": ')
            for wrong in ("", "10.0.0.1", "::1", "fe80::1", "fd00::1%eth0", "ff02::1", "::ffff:10.0.0.1", "::")
        ),
        ('[health]\ntcp = 80\nhttp = "http://127.0.0.1"', "write one of tcp, tls, http"),
        *(
            (f'[health]\nhttp = "{wrong}"', "health.http = ")
            for wrong in ("ftp://127.0.0.1", "http://[::1/x", "http://127.0.0.1:port/", "http://a b/")
        ),
        ('[health]\ntimeout = "5ms"', 'health.timeout = "5ms": must be at least "100ms"'),
    ],
)
def test_a_wrong_file_of_a_node_is_refused(table: str, words: str) -> None:
    assert words in refusal(MINIMAL_NODE + table, load_node)


def test_only_undoing_works_without_a_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.cli.node.DEFAULT_CONFIG", tmp_path / "node.toml")
    result = CliRunner().invoke(gale_node, [])
    assert result.exit_code == 2
    assert f"{tmp_path}/node.toml: cannot be read" in result.output


@pytest.mark.parametrize(
    ("table", "probe"),
    [
        ("", None),
        ("[health]\ntcp = 80", Check(tcp=80)),
        ('[health]\nhttp = "http://127.0.0.1/well"', Check(http="http://127.0.0.1/well")),
        ('[health]\ncommand = ["/bin/true"]', Check(command=("/bin/true",))),
    ],
)
def test_how_a_node_probes_its_service(table: str, probe: Check | None) -> None:
    assert loaded(MINIMAL_NODE + table, load_node).probe == probe


def test_an_interface_is_enough_for_a_load_balancer_by_itself() -> None:
    config = loaded(MINIMAL_LB)
    assert (config.private_interface, config.quorum, config.serves_nodes) == ("eth0", (), False)
    assert node_listen_addresses(config, "10.0.0.1") == []
    assert api_listen_addresses(config, "10.0.0.1") == ["127.0.0.1:5555"]
    assert own_address(config, ["10.0.0.1"]) == "10.0.0.1:9090"
    with pytest.raises(HostError, match="eth0 has no IPv4 address"):
        own_address(config, [])
    config = loaded(f"[private_interface]\n{MINIMAL_LB}")
    assert node_listen_addresses(config, "10.0.0.1") == ["10.0.0.1:7070"]
    assert len(api_listen_addresses(config, "10.0.0.1")) == 2
    assert "load balancers themselves listen there" in refusal(f"[private_interface]\n{MINIMAL_LB}clients_port = 7070")
