"""Tests that the import converts connection limits, and never makes one stricter than it was."""

import socket
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from gale.core.config.limits import rate_of
from gale.core.config.service import Service, read_service
from gale.importers.lb_toml import lb_toml
from gale.importers.plan import ImportPlan
from tests.support import haproxy
from tests.support.timeouts import WAIT_S, readable
from tests.unit.importing import different, lost, planned

TABLE = "stick-table type ip size 1k expire 5m store conn_cur,conn_rate(1m)"
TRACK = "connection track-sc0 src"
OPEN = "connection reject if { sc0_conn_cur gt 3 }"
RATE = "connection reject if { sc0_conn_rate gt 5 }"
OFFICE = "{ src 192.0.2.0/24 }"


def written(result: ImportPlan) -> list[Service]:
    """Return the services as gale-lb reads them from the imported file."""
    return [read_service(table) for table in tomllib.loads(lb_toml(result))["service"]]


def section(rules: str, table: str = TABLE) -> str:
    """Return a section whose rules begin in line 3. They are separated by semicolons, and lack `tcp-request`."""
    stages = ("connection", "session", "content")
    lines = ("tcp-request " * rule.startswith(stages) + rule for rule in rules.split("; "))
    return "\n".join(("listen a", table, *lines, ""))


def limited(rules: str, table: str = TABLE, bind: str = ":80", **files: str) -> ImportPlan:
    return planned("haproxy", f"{section(rules, table)}bind {bind}\nserver a 10.0.0.1:80 check", None, **files)


def limits(result: ImportPlan) -> list[tuple[int, str, tuple[str, ...]]]:
    return [(each.client_max_connections, each.client_max_rate, each.exempt_clients) for each in written(result)]


def maxima(result: ImportPlan) -> tuple[int, list[int]]:
    (service,) = written(result)
    return service.max_connections, [member.max_connections for member in service.nodes]


def advice(result: ImportPlan) -> str:
    return "\n".join(note.advice for note in result.notes)


@pytest.mark.parametrize(
    ("defaults", "first", "second", "expected"),
    [
        ("", "maxconn 9", "maxconn 9", (9, [0, 0])),
        ("", "maxconn 9", "", (0, [9, 0])),
        ("default-server maxconn 9", "", "", (9, [0, 0])),
        ("default-server maxconn 9", "maxconn 0", "maxconn 4", (0, [0, 4])),
        ("", "minconn 2 maxconn 9", "minconn 4", (0, [9, 4])),
        ("", "maxconn 2000000", "maxconn 1000000", (0, [0, 1_000_000])),
        ("mode http", "maxconn 9", "maxconn 9", (0, [0, 0])),
        ("maxconn 9", "", "", (0, [0, 0])),
    ],
)
def test_the_maxconn_of_servers(defaults: str, first: str, second: str, expected: tuple[int, list[int]]) -> None:
    text = f"defaults\n{defaults}\nlisten a\nbind :80\nserver a 10.0.0.1 check {first}\nserver b 10.0.0.2 {second}"
    result = planned("haproxy", text)
    assert maxima(result) == expected
    assert ("no ordered queue" in advice(result)) == (expected != (0, [0, 0]))
    assert ("it limits requests" in advice(result)) == (defaults == "mode http")


@pytest.mark.parametrize(
    ("servers", "maximum"),
    [
        ("server a 10.0.0.1 maxconn 4\nserver b 10.0.0.1 maxconn 5", 9),
        ("server a 10.0.0.1 maxconn 4\nserver b 10.0.0.1", 0),
        ("server-template a 3 db-1.example.com resolvers dns maxconn 4", 4),
        ("server-template a 3 db-1.example.com maxconn 4", 12),
        ("server-template a 2-3 10.0.0.1 maxconn 4", 8),
    ],
)
def test_servers_with_one_address_add_up(servers: str, maximum: int) -> None:
    assert maxima(planned("haproxy", f"listen a\nbind :80\n{servers}")) == (maximum, [0])


# Each case has the number of connections that one client may open and hold, or 0 for any number.
ORDERS = [
    (f"{TRACK}; {OPEN}", 3),
    (f"{TRACK}; {RATE}", 5),
    (f"{OPEN}; {TRACK}", 0),
    (f"{TRACK}; connection reject if {{ sc_conn_rate(0) ge 3 }}", 2),
    (f"{TRACK}; connection reject if {{ sc_conn_cur(0,a) ge 3 }}", 2),
    (f"{TRACK}; connection reject if {{ src_conn_cur ge 3 }}", 2),
    (f"connection reject if {{ src_conn_cur ge 3 }}; {TRACK}", 3),
    (f"connection reject if {{ src_conn_rate(a) gt 3 }}; {TRACK}", 4),
    (f"content reject if {{ src_conn_rate gt 3 }}; {TRACK}", 3),
    ("content track-sc1 src; session reject if { src_conn_cur gt 3 }", 4),
    ("session track-sc1 src table a; content reject if { sc1_conn_cur gt 3 }", 3),
    (f"{TRACK}; connection reject if {{ sc1_conn_cur gt 3 }}", 0),
    ("connection reject if { src_conn_cur gt 3 }", 0),
    (f"connection track-sc0 dst_port; {TRACK}; connection reject if {{ src_conn_cur gt 3 }}", 0),
    (f"{TRACK}; connection accept; {OPEN}", 0),
    (f"{TRACK}; connection accept; content reject if {{ sc0_conn_cur gt 3 }}", 3),
    (f"acl many sc0_conn_cur gt 6; acl many sc0_conn_rate gt 4; {TRACK}; connection reject if many", 4),
]


def admitted_by_gale(result: ImportPlan) -> int:
    ((connections, rate, _),) = limits(result)
    return min(filter(None, (connections, rate and rate_of(rate)[0])), default=0)


@pytest.mark.parametrize(("rules", "admitted"), ORDERS)
def test_the_order_of_the_rules_decides_the_limit(rules: str, admitted: int) -> None:
    assert admitted_by_gale(limited(rules)) == admitted


@pytest.mark.thorough("starts HAProxy")
@haproxy.NEEDS_HAPROXY
@pytest.mark.parametrize(("rules", "admitted"), ORDERS)
def test_haproxy_admits_as_many(rules: str, admitted: int, tmp_path: Path) -> None:
    attempts, accepted = 8, 0
    with ExitStack() as stack:
        front, server = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        config = f"{section(rules)}bind fd@0\nserver a 127.0.0.1:{server.getsockname()[1]}\n"
        stack.enter_context(haproxy.running(tmp_path, config, "-n", "50", stdin=front))
        for _ in range(attempts):
            with suppress(ConnectionError):
                client = stack.enter_context(socket.create_connection(front.getsockname()))
                if server in readable([client, server], WAIT_S):
                    stack.enter_context(server.accept()[0])
                    accepted += 1
    assert accepted == (admitted or attempts)


def test_both_limits_are_converted_with_one_note_each() -> None:
    result = limited(f"{TRACK}; {OPEN}; {RATE.replace('reject', 'silent-drop')}")
    assert limits(result) == [(3, "5/1m", ())]
    assert [note.lines for note in result.notes] == [(4,), (5,)]


@pytest.mark.parametrize(
    "rules",
    [
        f"connection accept if {OFFICE}; {TRACK}; {OPEN}",
        f"connection accept if {OFFICE}; {TRACK}; content reject if {{ sc0_conn_cur gt 3 }}",
        f"{TRACK}; connection accept if {{ src -f office }}; {OPEN}",
        f"{TRACK}; {OPEN} !{OFFICE}",
        f"acl office src 192.0.2.0/24; {TRACK} unless office; {OPEN}",
        f"{TRACK}; {OPEN} !{OFFICE}; connection reject if {{ sc0_conn_cur gt 50 }}",
    ],
)
def test_clients_that_the_rules_spare_are_exempt(rules: str) -> None:
    assert limits(limited(rules, office="192.0.2.0/25\n192.0.2.128/25 # guests")) == [(3, "", ("192.0.2.0/24",))]


def test_an_exemption_from_one_limit_applies_to_both() -> None:
    result = limited(f"{TRACK}; {OPEN}; {RATE} !{OFFICE}")
    assert limits(result) == [(3, "5/1m", ("192.0.2.0/24",))]
    assert [note.lines for note in result.notes if "exempt from this one too" in note.advice] == [(4,)]


def test_access_lists_stay_beside_limits() -> None:
    (service,) = written(limited(f"{TRACK}; {OPEN} || !{OFFICE}"))
    assert (service.allow, service.client_max_connections, service.exempt_clients) == (("192.0.2.0/24",), 3, ())


@pytest.mark.parametrize(("kind", "exempt"), [("ip", ("::/0",)), ("ipv6", ())])
def test_a_table_of_ipv4_addresses_limits_no_ipv6_client(kind: str, exempt: tuple[str, ...]) -> None:
    result = limited(f"{TRACK}; {OPEN}", TABLE.replace("type ip", f"type {kind}"), "192.0.2.1:80,[2001:db8::1]:80")
    assert limits(result) == [(3, "", exempt)]


def test_a_table_that_forgets_early_shortens_the_period() -> None:
    assert limits(limited(f"{TRACK}; {RATE}", TABLE.replace("5m", "30s"))) == [(0, "5/30s", ())]


def test_a_limit_applies_only_to_its_port() -> None:
    result = limited(f"{TRACK}; {OPEN} {{ dst_port 81 }}", bind=":80,:81")
    assert limits(result) == [(0, "", ()), (3, "", ())]
    assert "does not apply" not in advice(result)


def test_a_backend_has_its_own_limit_in_a_separate_table() -> None:
    result = planned(
        "haproxy",
        f"""backend abuse\n{TABLE}
        frontend tls
            bind :443
            tcp-request inspect-delay 5s
            tcp-request content accept if {{ req.ssl_hello_type 1 }}
            use_backend shop if {{ req.ssl_sni -i shop.example.com }}
            default_backend rest
        backend shop
            tcp-request content track-sc1 src table abuse
            tcp-request content reject if {{ sc1_conn_rate gt 20 }}
            server a 10.0.0.1 check
        backend rest
            server b 10.0.0.2 check""",
    )
    assert [(each.name, each.client_max_rate) for each in written(result)] == [("tls", ""), ("shop", "20/1m")]
    assert (different(result) & {1, 2, 10, 11}, lost(result)) == ({11}, {})


def test_the_connection_rules_of_a_listen_section_do_not_apply_to_another_frontend() -> None:
    other = f"frontend b\nbind :81\ntcp-request {TRACK} table a\ndefault_backend a"
    result = planned("haproxy", f"{section(f'{TRACK}; {OPEN}')}bind :80\nserver a 10.0.0.1\n{other}")
    assert limits(result) == [(3, "", ()), (0, "", ())]


@pytest.mark.parametrize(
    ("rules", "table", "bind", "why"),
    [
        (f"{OPEN}; {TRACK}", TABLE, ":80", "tracks src"),
        (f"connection track-sc0 src,ipmask(24); {OPEN}", TABLE, ":80", "tracks src"),
        (f"{TRACK}; {OPEN}", "stick-table type ip size 1k store gpc0", ":80", "stores this counter"),
        (f"{TRACK}; {RATE}", "stick-table type ip size 1k store conn_rate(1d)", ":80", '"1h"'),
        (f"{TRACK}; {OPEN} {{ sc0_conn_rate gt 5 }}", TABLE, ":80", "together with another"),
        (f"{TRACK}; {OPEN} {OFFICE}", TABLE, ":80", "only for some networks"),
        (f"{TRACK}; {OPEN} !{{ src -f many }}", TABLE, ":80", "more than 1000 networks"),
        (f"{TRACK}; {OPEN.replace('3', '0')}", TABLE, ":80", "a limit is 1 to"),
        (f"{TRACK} if {{ src_get_gpc0 eq 0 }}; {OPEN}", TABLE, ":80", "can test only"),
        ("mode http; content track-sc0 src; content reject if { sc0_conn_cur gt 3 }", TABLE, ":80", "requests"),
        ("session track-sc0 src; session reject if { sc0_conn_cur gt 3 }", TABLE, ":80 accept-proxy", "PROXY"),
    ],
)
def test_a_limit_with_another_meaning_is_only_noted(rules: str, table: str, bind: str, why: str) -> None:
    result = limited(rules, table, bind, many="\n".join(f"10.{n // 250}.{n % 250}.1" for n in range(1_001)))
    assert limits(result) == [(0, "", ())]
    assert any(note.advice.startswith("gale does not apply") and why in note.advice for note in result.notes)


@pytest.mark.parametrize(
    "rule",
    [
        "connection reject if !{ sc0_conn_cur gt 3 }",
        "connection reject unless { sc0_conn_cur gt 3 }",
        "connection reject if { sc0_conn_cur lt 3 }",
        "connection accept if { sc0_conn_cur gt 3 }; connection reject",
        "connection reject if { sc0_get_gpc0 gt 0 }",
        "mode http; http-request deny if { sc0_conn_cur gt 3 }",
    ],
)
def test_other_rules_on_counters_still_need_haproxy(rule: str) -> None:
    result = limited(f"{TRACK}; {rule}")
    assert not result.services
    assert any("gale can test only" in why for why in lost(result).values())


@pytest.mark.parametrize(
    ("keepalived", "service", "method", "expected", "words"),
    [
        ("lb_kind NAT", "", "-m", (0, [9, 0]), "counts only open connections"),
        ("lb_kind DR", "", "-g", (0, [0, 0]), "needs mode l4"),
        ("persistence_timeout 60", "-p 60", "-m", (0, [0, 0]), "would wait for their server"),
        ("lb_algo fo", "-s fo", "-m", (0, [0, 0]), "would wait for their server"),  # codespell:ignore fo
    ],
)
def test_the_thresholds_of_ipvs(keepalived: str, service: str, method: str, expected: object, words: str) -> None:
    servers = "real_server 10.0.0.1 80 {\nuthreshold 9\nlthreshold 5\n}\nreal_server 10.0.0.2 80 {\nuthreshold 0\n}"
    add = f"-a -t 192.0.2.1:80 {method} -r"
    for result in (
        planned("keepalived", f"virtual_server 192.0.2.1 80 {{ protocol TCP\n{keepalived}\n{servers}\n}}"),
        planned("ipvsadm", f"-A -t 192.0.2.1:80 {service}\n{add} 10.0.0.1:80 -x 9 -y 5\n{add} 10.0.0.2:80"),
    ):
        assert maxima(result) == expected
        assert words in advice(result)
        assert "no lower threshold" in advice(result)
