"""Tests which lb.toml and node.toml files load, and the message with which each invalid one is refused."""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from gale.cli.lb import main as gale_lb
from gale.cli.node import main as gale_node
from gale.config import TlsFiles, load_lb, load_node
from gale.core.config.check import Check
from gale.core.config.shared_config import FloatingAddress, Service
from gale.errors import ConfigError, HostError
from gale.lb.network.addresses import api_listen_addresses, node_listen_addresses, own_address
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role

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
NODE = '[load_balancer]\naddresses = [{ ip = "192.168.1.2" }]\n'


def written(path: Path, text: str) -> Path:
    file = path / "lb.toml"
    file.write_text(text)
    return file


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


def test_the_shipped_files_load_without_a_warning() -> None:
    assert load_lb(SHIPPED / "lb.toml").warnings == ()
    assert len(load_node(SHIPPED / "node.toml").load_balancers) == 3


def test_the_shipped_files_check_the_port_to_which_clients_are_forwarded() -> None:
    (service,) = load_lb(SHIPPED / "lb.toml").shared.services
    probe = load_node(SHIPPED / "node.toml").probe
    assert service.check
    assert probe
    assert service.check.on(service.target_port).tcp == probe.tcp == service.target_port


def test_defaults(tmp_path: Path) -> None:
    lb = load_lb(written(tmp_path, LB))
    assert (lb.node_port, lb.api_port, lb.quorum[0]) == (7070, 5555, "192.168.1.2:9090")
    health = lb.shared.health
    assert (health.checks_before_routing, health.checks_timeout_ms) == (3, 5_000)
    assert (health.black_list_after_fails, health.black_list_expiry_ms) == (-1, 60_000)
    (service,) = lb.shared.services
    assert (service.port, service.target_port, service.mode, service.protocols) == (8080, 8080, "l4", ("tcp",))


def test_the_displayed_configuration_omits_the_key_file(tmp_path: Path) -> None:
    """Add a new key of lb.toml to this list only after deciding that it is safe to show."""
    tls = '[tls]\nca = "/ca.crt"\ncert = "/lb.crt"\nkey = "/lb.key"\n'
    lb = load_lb(written(tmp_path, LB + tls))
    assert dict(lb.own) == {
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
def test_the_web_address_is_read(tmp_path: Path, address: str) -> None:
    lb = load_lb(written(tmp_path, f'{LB}[web]\naddress = "{address}"\nport = 9100\n'))
    assert (lb.file.web.address, lb.file.web.port) == (address, 9_100)
    assert (load_lb(written(tmp_path, LB)).file.web.address, load_lb(written(tmp_path, LB)).file.web.port) == (
        "loopback",
        5_556,
    )
    assert load_lb(written(tmp_path, LB.replace("[public", '[web]\naddress = "off"\nport = 9090\n[public')))


def test_services_of_every_kind_side_by_side(tmp_path: Path) -> None:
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
    lb = load_lb(written(tmp_path, LB + text))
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


def test_services_without_addresses_are_served_at_all_floating_addresses(tmp_path: Path) -> None:
    more = "[[service]]\nname = 'a'\nport = 1\n[[service]]\nname = 'b'\nport = 1\naddresses = ['203.0.113.99']\n"
    shared = load_lb(written(tmp_path, LB + FLOATING + more)).shared
    assert shared.floating == (
        FloatingAddress(("203.0.113.10", "2001:db8::10"), ("192.168.1.110", "fd00::110"), "192.168.1.2"),
        FloatingAddress(("203.0.113.11",), ("192.168.1.111",)),
    )
    everywhere = ("2001:db8::10", "203.0.113.10", "203.0.113.11")
    assert [service.addresses for service in shared.services] == [everywhere, everywhere, ("203.0.113.99",)]
    assert dict(shared.canonical())["floating_address.203.0.113.10.prefer"] == "192.168.1.2"


def test_l2_and_l3_need_no_source(tmp_path: Path) -> None:
    text = f'{LB}[forwarding]\nmode = "l3"\n[[floating_address]]\npublic = ["203.0.113.10"]\n'
    assert load_lb(written(tmp_path, text)).shared.floating == (FloatingAddress(("203.0.113.10",)),)


ROUTED = """
[[floating_address]]
public = ["203.0.113.10"]
source = ["192.168.1.110"]
[[floating_address]]
source = ["192.168.1.111"]
"""


def test_routers_lead_clients_to_every_load_balancer(tmp_path: Path) -> None:
    text = LB.replace("[load_balancer_quorum]", 'announce = "route"\n[load_balancer_quorum]')
    config = load_lb(written(tmp_path, text + ROUTED))
    assert [address.name for address in config.shared.floating] == ["192.168.1.110", "192.168.1.111"]
    assert config.shared.routed == ("203.0.113.10",)
    assert config.shared.services[0].addresses == ("203.0.113.10",)
    assert "one without a source cannot serve clients in mode l4" in config.warnings[0]
    with pytest.raises(ConfigError, match="needs a \\[\\[floating_address"):
        load_lb(written(tmp_path, text))
    with pytest.raises(ConfigError, match='the limit is 255 with announce = "route"'):
        load_lb(written(tmp_path, text + ROUTED + "[forwarding]\nports = ['1-255']"))
    for mode in ("l2", "l3"):
        load_lb(written(tmp_path, text + ROUTED + f"[forwarding]\nmode = '{mode}'\nports = ['1-5000']"))
    with pytest.raises(ConfigError, match='announce = "bgp": must be "arp" or "route"'):
        load_lb(written(tmp_path, text.replace('"route"', '"bgp"')))


def test_the_hash_covers_floating_addresses(tmp_path: Path) -> None:
    hashes = {
        load_lb(written(tmp_path, LB + text)).shared.hash
        for text in (
            "",
            FLOATING,
            FLOATING.replace('prefer = "192.168.1.2"', ""),
            FLOATING.replace("1.110", "1.112"),
            FLOATING.replace("113.11", "113.12"),
        )
    }
    assert len(hashes) == 5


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
def test_a_wrong_floating_address_is_refused(tmp_path: Path, before: str, after: str, words: str) -> None:
    assert FLOATING.count(before) == 1
    with pytest.raises(ConfigError) as refusal:
        load_lb(written(tmp_path, LB + FLOATING.replace(before, after)))
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)


def test_one_interface_may_be_both_sides(tmp_path: Path) -> None:
    lb = load_lb(written(tmp_path, LB.replace("eth1", "eth0")))
    assert lb.public_interface == lb.private_interface == "eth0"
    udp = LB.replace("eth1", 'eth0"\nclients_port = 9090 # "') + '[forwarding]\nprotocols = ["udp"]\n'
    assert load_lb(written(tmp_path, udp)).shared.services[0].port == 9090


def test_ports_and_ranges(tmp_path: Path) -> None:
    """Without the key `port`, the lowest of `ports` becomes the service's main port."""
    text = """
[forwarding]
ports = [443, "10000-10100", 10101, 8080]
[[service]]
name = "ftp"
ports = ["20000-20100", 21]
"""
    default, ftp = load_lb(written(tmp_path, LB + text)).shared.services
    assert (default.port, default.ports) == (8080, ("443", "10000-10101"))
    assert (ftp.port, ftp.target_port, ftp.ports) == (21, 21, ("20000-20100",))
    assert list(ftp.all_ports()) == [(21, 21), *((port, port) for port in range(20_000, 20_101))]
    one, other = (
        f"{LB}[[service]]\nname = 'a'\n{ports}\n" for ports in ("port = 80\nports = [443]", "ports = [443, 80]")
    )
    assert load_lb(written(tmp_path, one)).shared.hash == load_lb(written(tmp_path, other)).shared.hash


def test_a_hash_outlives_an_upgrade(tmp_path: Path) -> None:
    """A configuration from before modes and tunnels keeps its hash.

    An upgrade starts with one load balancer, and with enforcement the others would otherwise ignore it.
    """
    assert load_lb(written(tmp_path, LB)).shared.hash == "2360eaf2fd8cc108"


def test_order_and_spelling_of_a_service_do_not_matter(tmp_path: Path) -> None:
    def hashed(addresses: str, protocols: str) -> str:
        text = f"{LB}[[service]]\nname = 'a'\nport = 1\naddresses = {addresses}\nprotocols = {protocols}\n"
        return load_lb(written(tmp_path, text)).shared.hash

    first = hashed("['2001:db8::1', '10.0.0.1']", "['tcp', 'udp']")
    assert hashed("['10.0.0.1', '2001:DB8:0:0::1']", "['udp', 'tcp']") == first
    assert hashed("['10.0.0.1']", "['udp', 'tcp']") != first


@pytest.mark.parametrize(
    "change",
    [
        'mode = "l2"',
        'mode = "l3"',
        'mode = "l3"\ntunnel = "ipv6"',
        'protocols = ["udp"]',
        'affinity = "client"',
        "ports = [443]",
        'slow_start = "30s"',
    ],
)
def test_the_hash_covers_how_a_service_forwards(tmp_path: Path, change: str) -> None:
    plain = load_lb(written(tmp_path, LB)).shared.hash
    assert load_lb(written(tmp_path, f"{LB}[forwarding]\n{change}\n")).shared.hash != plain
    assert load_lb(written(tmp_path, f'{LB}[forwarding]\naffinity = "none"\n')).shared.hash == plain
    default = load_lb(written(tmp_path, f'{LB}[forwarding]\nmode = "l3"\ntunnel = "ipv4"\n')).shared.hash
    assert default == load_lb(written(tmp_path, f'{LB}[forwarding]\nmode = "l3"\n')).shared.hash


def test_the_hash_covers_what_must_agree_and_nothing_else(tmp_path: Path) -> None:
    plain = load_lb(written(tmp_path, LB)).shared.hash
    spelled = LB + '[node_health]\nchecks_timeout = "5000ms" # the default, in other words\n'
    assert load_lb(written(tmp_path, spelled)).shared.hash == plain
    assert load_lb(written(tmp_path, LB.replace("eth0", "ens3"))).shared.hash == plain
    assert load_lb(written(tmp_path, LB + '[node_health]\nchecks_timeout = "6s"\n')).shared.hash != plain
    assert load_lb(written(tmp_path, LB + "[forwarding]\ntarget_port = 80\n")).shared.hash != plain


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
            for prefix in (
                "10.0.0.0/8",
                "10.9.1.1",
                "10.9.1.1/24",
                "fd09::/64",
                "127.0.0.0/24",
                "::ffff:a09:100/120",
                "x",
            )
        ),
        ('[forwarding]\ntunnel_source = ["10.9.1.0/24", "10.9.2.0/24"]', "at most one prefix for each IP version"),
        ('[forwarding]\nlearning_time = "1h"', 'forwarding.learning_time = "3600000ms": must be at most "10m"'),
        ("[forwarding]\nflows = 512", "forwarding.flows = 512: must be a whole number from 1024 to 16777216"),
        ("[forwarding]\ntarget_port = 70000", "forwarding.target_port = 70000: must be a whole number from 1 to"),
        ("[forwarding]\ntarget_port = true", "forwarding.target_port = true: must be a whole number"),
        ("[[service]]\nname = 'a'\nport = 8080", "service[0].port = 8080: another service has this port"),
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
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['x']", 'service[0].addresses[0] = "x": not an IP address'),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = [7]", "service[0].addresses[0] = 7: not an IP address"),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['::ffff:1.2.3.4']", "an IPv4 address without ::ffff:"),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['fe80::1%eth0']", "without a zone"),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['fe80::1']", "clients cannot connect to such an address"),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['0.0.0.0']", "clients cannot connect to such an address"),
        ("[[service]]\nname = 'a'\nport = 1\naddresses = ['224.0.0.1']", "clients cannot connect to such an address"),
        (
            "[[service]]\nname = 'a'\nport = 1\naddresses = ['2001:db8::1', '2001:DB8:0::1']",
            'service[0].addresses = ["2001:db8::1","2001:db8::1"]: lists one twice',
        ),
        (
            "[[service]]\nname = 'a'\nport = 1\naddresses = ['10.0.0.1']\nprotocols = ['tcp', 'udp']\n"
            "[[service]]\nname = 'b'\nport = 1\naddresses = ['10.0.0.2', '10.0.0.1']\nprotocols = ['udp']",
            "service[1].port = 1: another service has this port and address (10.0.0.1 1 udp): a",
        ),
        (
            "[[service]]\nname = 'a'\nport = 5555\naddresses = ['192.168.1.3']",
            "service[0].port = 5555: load balancers themselves listen there (192.168.1.3 5555 tcp)",
        ),
        (
            "[[service]]\nname = 'a'\nports = ['10000-42766']",
            'service[0].ports = ["10000-42766"]: with it there are 32768 addresses, ports and protocols, and the limit'
            " is 32767",
        ),
        ("[[service]]\nname = 'a'", "service[0].port: missing"),
        ("[forwarding]\nslow_start = '500ms'", 'forwarding.slow_start = "500ms": write "1s" to "1h", or "0s"'),
        ("[[service]]\nname = 'a'\nport = 1\nslow_start = '2h'", 'service[0].slow_start = "7200000ms": write "1s"'),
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
            "[[service]]\nname = 'a'\nports = ['7000-7100']\naddresses = ['192.168.1.3']",
            'service[0].ports = ["7000-7100"]: load balancers themselves listen there (192.168.1.3 7070 tcp)',
        ),
        (
            "[[service]]\nname = 'a'\nports = [80]\ntarget_port = 81",
            "service[0].target_port = 81: applies only to `port`",
        ),
        (
            "[[service]]\nname = 'a'\nports = ['8000-9000']",
            'service[0].ports = ["8000-9000"]: another service has this',
        ),
        ("[tls]\nca = 'ca.crt'\ncert = 'lb.crt'", "tls.key: missing"),
        ("[tls]\nca = 'ca.crt'\ncert = ''\nkey = 'lb.key'", 'tls.cert = "": not a path; write e.g. "/etc/gale'),
        ("[tls]\nca = 1\ncert = 'lb.crt'\nkey = 'lb.key'", "tls.ca = 1: not a path"),
        ("[tls]\ncafile = 'ca.crt'", "tls.cafile: unknown key"),
        ("[", "not TOML"),
    ],
)
def test_a_wrong_file_is_refused_with_file_key_value_and_rule(tmp_path: Path, change: str, words: str) -> None:
    file = written(tmp_path, LB + change + "\n")
    with pytest.raises(ConfigError) as refusal:
        load_lb(file)
    assert str(refusal.value).startswith(f"{file}: ")
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)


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
def test_impossible_combinations_are_refused(tmp_path: Path, before: str, after: str, words: str) -> None:
    with pytest.raises(ConfigError, match=r"lb\.toml: ") as refusal:
        load_lb(written(tmp_path, LB.replace(before, after)))
    assert words in str(refusal.value)


@pytest.mark.parametrize(("load", "rest"), [(load_lb, LB), (load_node, NODE)])
def test_certificates_are_three_files_or_none(tmp_path: Path, load: Callable[[Path], Any], rest: str) -> None:
    assert load(written(tmp_path, rest)).tls is None
    tls = '[tls]\nca = "/etc/gale/ca.crt"\ncert = "/etc/gale/own.crt"\nkey = "/etc/gale/own.key"\n'
    expected = TlsFiles(Path("/etc/gale/ca.crt"), Path("/etc/gale/own.crt"), Path("/etc/gale/own.key"))
    files = load(written(tmp_path, rest + tls)).tls
    assert TlsFiles(files.ca, files.cert, files.key) == expected


@pytest.mark.parametrize(
    ("who", "certificate", "words"),
    [
        ("lb", "lb 192.168.1.3", "valid; hash"),
        ("lb", "lb 192.168.1.9", "is for lb 192.168.1.9, and this is lb 192.168.1.2 or lb 192.168.1.3"),
        ("lb", "operator anna", "is for operator anna, and this is lb 192.168.1.2 or"),
        ("node", "node web-1", "valid; node web-1"),
        ("node", "node web-2", "is for node web-2, and this is node web-1: gale-ctl tls issue node NAME makes"),
        ("node", "lb 192.168.1.2", "is for lb 192.168.1.2, and this is node web-1"),
        ("node", "", "own.crt: cannot be read: No such file"),
    ],
)
def test_check_reads_the_certificates_too(tmp_path: Path, who: str, certificate: str, words: str) -> None:
    ca = make_ca(datetime.now(UTC))
    write(tmp_path, "ca", ca)
    if certificate:
        role, name = certificate.split()
        write(tmp_path, "own", issue(ca, Identity(Role(role), name), datetime.now(UTC)))
    tls = f'[tls]\nca = "{tmp_path}/ca.crt"\ncert = "{tmp_path}/own.crt"\nkey = "{tmp_path}/own.key"\n'
    file = written(tmp_path, (LB if who == "lb" else NODE + '[node]\nname = "web-1"\n') + tls)
    result = CliRunner().invoke(gale_lb if who == "lb" else gale_node, ["--config", str(file), "--check"])
    assert words in result.output
    assert (result.exit_code == 0) is ("valid" in words)


def test_a_node_needs_an_address_for_each_load_balancer(tmp_path: Path) -> None:
    assert load_node(written(tmp_path, NODE)).weight == 1
    for wrong in ("{ port = 1 }", '{ ip = "10.0.0.1", hostname = "lb" }'):
        with pytest.raises(ConfigError, match="needs either ip or hostname"):
            load_node(written(tmp_path, f"[load_balancer]\naddresses = [{wrong}]\n"))


def test_a_node_serves_http_only_where_it_is_configured_to(tmp_path: Path) -> None:
    node = load_node(written(tmp_path, NODE))
    assert (node.web_address, node.web_port) == ("off", 5557)
    assert load_node(written(tmp_path, NODE + '[web]\naddress = "private"\n')).web_address == "private"
    with pytest.raises(ConfigError, match=r'web.address = "0.0.0.0": must be "off", "loopback"'):
        load_node(written(tmp_path, NODE + '[web]\naddress = "0.0.0.0"\n'))


def test_a_nodes_ipv6_address(tmp_path: Path) -> None:
    assert load_node(written(tmp_path, NODE)).address6 == ""
    table = '[node]\naddress6 = "{}"\n'
    assert load_node(written(tmp_path, NODE + table.format("2001:DB8:0::11"))).address6 == "2001:db8::11"
    for wrong in ("", "10.0.0.1", "::1", "fe80::1", "fd00::1%eth0", "ff02::1", "::ffff:10.0.0.1", "::"):
        with pytest.raises(ConfigError, match=f'node.address6 = "{wrong}": '):
            load_node(written(tmp_path, NODE + table.format(wrong)))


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
def test_how_a_node_probes_its_service(tmp_path: Path, table: str, probe: Check | None) -> None:
    assert load_node(written(tmp_path, NODE + table)).probe == probe


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ('tcp = 80\nhttp = "http://127.0.0.1"', "write one of tcp, tls, http"),
        ('http = "ftp://127.0.0.1"', "health.http = "),
        ('http = "http://[::1/x"', "health.http = "),
        ('http = "http://127.0.0.1:port/"', "health.http = "),
        ('http = "http://a b/"', "health.http = "),
        ('timeout = "5ms"', 'health.timeout = "5ms": must be at least "100ms"'),
    ],
)
def test_an_invalid_probe_is_refused(tmp_path: Path, table: str, words: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_node(written(tmp_path, f"{NODE}[health]\n{table}\n"))
    assert words in str(refusal.value)


def test_a_missing_file_is_reported_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        load_lb(tmp_path / "none.toml")


def test_an_interface_is_enough_for_a_load_balancer_by_itself(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    file.write_text('[public_interface]\nnet_interface_public = "eth0"\n')
    config = load_lb(file)
    assert (config.private_interface, config.quorum, config.serves_nodes) == ("eth0", (), False)
    assert (node_listen_addresses(config, "10.0.0.1"), api_listen_addresses(config, "10.0.0.1")) == (
        [],
        ["127.0.0.1:5555"],
    )
    assert own_address(config, ["10.0.0.1"]) == "10.0.0.1:9090"
    with pytest.raises(HostError, match="eth0 has no IPv4 address"):
        own_address(config, [])
    file.write_text('[private_interface]\n[public_interface]\nnet_interface_public = "eth0"\n')
    config = load_lb(file)
    assert (node_listen_addresses(config, "10.0.0.1"), len(api_listen_addresses(config, "10.0.0.1"))) == (
        ["10.0.0.1:7070"],
        2,
    )
    file.write_text('[private_interface]\n[public_interface]\nnet_interface_public = "eth0"\nclients_port = 7070\n')
    with pytest.raises(ConfigError, match="load balancers themselves listen there"):
        load_lb(file)
