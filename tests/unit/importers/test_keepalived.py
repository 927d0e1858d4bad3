"""Tests that the importer reads keepalived.conf as keepalived does, and reports what gale has no equivalent for."""

from itertools import pairwise

import pytest

from gale.core.config.check import OWN_PORT, PING, Check
from gale.core.config.service import FloatingAddress
from gale.importers.plan import plan
from tests.unit.importing import ELSEWHERE, checks, different, imported, lost, members, named, planned, silent

WEB = """
! managed by hand
global_defs {
    notification_email {
        ops@example.com
    }
    router_id lb_1
}
vrrp_instance web {
    state MASTER
    interface eth1
    virtual_router_id 51
    priority 150     # the other one has 100
    virtual_ipaddress {
        203.0.113.10/24 dev eth1
    }
}
virtual_server 203.0.113.10 80 {
    delay_loop 6
    lb_algo wlc
    lb_kind DR
    persistence_timeout 50
    protocol TCP
    sorry_server 10.0.0.9 80
    real_server 10.0.0.1 80 {
        weight 3
        HTTP_GET {
            url {
                path /healthz
                status_code 200
            }
            connect_port 8080
            connect_timeout 3
        }
    }
    real_server 10.0.0.2 80 {
        weight 1
        TCP_CHECK {
            retry 3
        }
    }
}
"""


def test_a_virtual_server_becomes_a_service_and_real_servers_become_nodes() -> None:
    result = planned("keepalived", WEB)
    (service,) = result.services
    assert (service.addresses, service.port, service.mode, service.affinity) == (("203.0.113.10",), 80, "l2", "client")
    assert members(result) == [["10.0.0.1 weight 3", "10.0.0.2", "10.0.0.9 backup"]]
    assert checks(result) == [
        Check(http="/healthz", port=8080, status="200", timeout_ms=3_000, interval_ms=6_000, rise=1, fall=2),
        Check(tcp=OWN_PORT, timeout_ms=5_000, interval_ms=6_000, rise=1, fall=4),
        None,
    ]
    assert result.floating == (FloatingAddress(("203.0.113.10",)),)
    assert not lost(result)


def test_no_line_is_dropped_silently() -> None:
    usual = ("!", "protocol TCP", "weight 1", "TCP_CHECK", "url", "HTTP_GET", "virtual_ipaddress", "vrrp_instance")
    assert not silent("keepalived", WEB, (*usual, "interface"))


def test_l4_needs_a_source_for_an_address_that_gale_moves() -> None:
    nat = imported("keepalived", WEB.replace("lb_kind DR", "lb_kind NAT"))
    without, given = (plan([nat], ELSEWHERE, sources, hides_clients=True) for sources in ([], ["10.0.0.100"]))
    assert without.floating == ()
    assert "keep keepalived for it" in next(note.advice for note in without.notes if note.lines == (15,))
    assert given.floating == (FloatingAddress(("203.0.113.10",), ("10.0.0.100",)),)


def test_groups_ranges_and_firewall_marks() -> None:
    text = """
virtual_server_group web {
    203.0.113.1 80
    203.0.113.3-5 80
    2001:db8::9-a 80
    fwmark 7
}
virtual_server group web { lb_kind DR
    real_server 10.0.0.1 80 {
    }
}
virtual_server fwmark 3 {
    real_server 10.0.0.1 80 { weight 1 }
}
virtual_server 203.0.113.9 0 {
    real_server 10.0.0.1 0 { weight 1 }
}
"""
    result = planned("keepalived", text)
    (service,) = result.services
    assert service.addresses == (
        *("203.0.113.1", "203.0.113.3", "203.0.113.4", "203.0.113.5"),
        *("2001:db8::9", "2001:db8::a"),
    )
    assert set(lost(result)) == {6, 12, 13, 15, 16}
    assert "no firewall marks" in lost(result)[6]


def test_parameters_conditions_and_long_lines() -> None:
    text = """
$NET=10.0.0
$SERVER=real_server ${NET}.1 80 { \\
    weight 5 \\
}
@main $VIP=203.0.113.1
@other $VIP=203.0.113.2
@^main $VIP=203.0.113.3
virtual_server $VIP 80 {
    $SERVER
    real_server ${NET}.2 80
    {
        weight 10
    }
}
"""
    result = planned("keepalived", text)
    assert result.services[0].addresses == ("203.0.113.1",)
    assert members(result) == [["10.0.0.1", "10.0.0.2 weight 2"]]
    assert named(result) == {7, 8, 9, 10, 11}


def test_included_files_are_read_and_lines_are_named_by_their_file() -> None:
    inside = "virtual_server 203.0.113.1 80 { protocol TCP\n quorum 2\n lb_kind DR\n lb_algo sh\n"
    inside += " real_server 10.0.0.1 80 { TCP_CHECK }\n}\n"
    result = planned("keepalived", "include conf.d/*.conf\ninclude missing\n", conf_d_all_conf=inside)
    assert result.origins == {"203.0.113.1-80": "conf.d/*.conf:1: 203.0.113.1-80"}
    assert [(note.file, note.lines) for note in result.notes] == [("f", (2,)), ("conf.d/*.conf", (2,))]


@pytest.mark.parametrize(("line", "is_noted"), [("", True), ("protocol HTTP", True), ("ops", False)])
def test_a_virtual_server_without_a_known_protocol_is_udp(line: str, is_noted: bool) -> None:
    result = planned("keepalived", WEB.replace("protocol TCP", line))
    assert result.services[0].protocols == ("udp",)
    assert any("so it is UDP" in note.advice for note in result.notes) == is_noted


def test_udp_and_sctp() -> None:
    text = WEB.replace("protocol TCP", "protocol UDP")
    assert planned("keepalived", text).services[0].protocols == ("udp",)
    assert not planned("keepalived", WEB.replace("protocol TCP", "protocol SCTP")).services


@pytest.mark.parametrize("end", ["", "}", "{", "}}}}", '"', "'", "\\", "$", "${", "~SEQ(a, 1, 2) b", "@", "@main"])
def test_a_truncated_or_malformed_end_does_not_crash(end: str) -> None:
    assert planned("keepalived", WEB + end).services
    assert planned("keepalived", WEB.rstrip("}\n") + end).services


def virtual(lines: str = "", inside: str = "", address: str = "192.0.2.1") -> str:
    real = f"real_server 10.0.0.1 80 {{ {inside} }}"
    return f"virtual_server {address} 80 {{ protocol TCP\n lb_kind DR\n {lines}\n {real}\n}}\n"


@pytest.mark.parametrize(
    ("written", "count", "last"),
    [
        ("192.0.2.250-192.0.3.10", 17, "192.0.3.10"),
        ("192.0.4.8/29", 8, "192.0.4.15"),
        ("2001:DB8::1-2001:db8::200", 512, "2001:db8::200"),
    ],
)
def test_ranges_of_addresses(written: str, count: int, last: str) -> None:
    result = planned("keepalived", virtual(address=written))
    addresses = [address for service in result.services for address in service.addresses]
    assert (len(addresses), addresses[-1]) == (count, last)


@pytest.mark.parametrize("written", ["192.0.2.9-1", "192.0.2.1-300", "2001:db8::/32", "192.0.2.1-::9"])
def test_ranges_that_gale_cannot_serve_are_reported(written: str) -> None:
    assert 1 in lost(planned("keepalived", virtual(address=written)))


@pytest.mark.parametrize(
    ("lines", "inside", "check"),
    [
        ("virtualhost a", "TCP_CHECK { } HTTP_GET { }", Check(http="/", host="a", status="200-299", timeout_ms=5_000)),
        (
            "connect_timeout 2.5",
            "SSL_GET { url { status_code 200 401-403 } }",
            Check(http="/", tls=OWN_PORT, status="200,401-403", timeout_ms=2_500),
        ),
        ("", """MISC_CHECK { misc_path "/a 'b c' 😀" }""", Check(command=("/a", "b c", "😀"), timeout_ms=5_000)),
        ("", "PING_CHECK { }", PING),
        ("protocol UDP", "DNS_CHECK { }", Check(udp=80, protocol="dns", query=". SOA", timeout_ms=5_000)),
        ("protocol UDP", "TCP_CHECK { }", Check(tcp=80)),
    ],
)
def test_checkers(lines: str, inside: str, check: Check) -> None:
    assert checks(planned("keepalived", virtual(lines, inside))) == [check]


@pytest.mark.parametrize(
    "inside", ["uthreshold 9", "colour blue", "lvs_method TUN type gre", "HTTP_GET { url { digest a } }"]
)
def test_an_unsupported_block_on_an_imported_line_is_reported(inside: str) -> None:
    assert different(planned("keepalived", virtual("lb_algo sh", f"TCP_CHECK {{ }} {inside}"))) == {4}


def test_the_gateway_of_the_servers_floats_on_its_own_interface() -> None:
    result = planned("keepalived", "vrrp_instance inner {\n interface eth2\n virtual_ipaddress { 10.0.0.254 }\n}" + WEB)
    assert [address.name for address in result.floating] == ["10.0.0.254", "203.0.113.10"]
    assert (result.public_interface, result.more_public) == ("eth1", ("eth2",))
    assert 3 in different(result)


def later_keywords(text: str) -> list[tuple[int, str]]:
    notes = imported("keepalived", text).notes
    return [(note.lines[0], note.text) for note in notes if "does not begin its line" in note.advice]


def test_every_keyword_that_is_moved_up_to_the_line_before_it_is_reported() -> None:
    lines = [line.partition("#")[0].strip() for line in WEB.split("\n")]
    joined = 0
    for number, (first, second) in enumerate(pairwise(lines), 1):
        if first[-1:].isalnum() and second[:1].isalpha() and number > 2:
            text = "\n".join([*lines[: number - 1], f"{first} {second}", *lines[number + 1 :]])
            assert later_keywords(text) == [(number, second.split()[0])]
            joined += 1
    assert joined >= 10


def test_keywords_after_a_flag_and_before_a_brace_are_reported() -> None:
    text = "virtual_server 10.1.0.1 80 protocol UDP {\nreal_server 10.0.0.1 80 {\ninhibit_on_failure weight 2\n}\n}"
    assert later_keywords(text) == [(1, "protocol"), (3, "weight")]


def test_names_and_options_are_not_taken_for_keywords() -> None:
    text = """
global_defs {
    script_user user
    lvs_sync_daemon eth0 vrrp_1
}
vrrp_script script {
    script "/bin/check interval"
    weight 2 reverse
}
vrrp_instance debug {
    track_script {
        script weight 2
    }
    virtual_ipaddress {
        10.1.0.1 dev eth0 use_vmac
    }
    virtual_rules {
        fwmark 1 table 2 priority 3
    }
}
virtual_server fwmark 1 {
}
virtual_server 10.1.0.1 53 {
    lb_kind TUN type gue port 5555
    real_server 10.0.0.1 53 { DNS_CHECK { type A } }
}
"""
    assert later_keywords(text) == later_keywords(WEB) == []
