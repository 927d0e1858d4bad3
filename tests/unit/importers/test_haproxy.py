"""Tests that the importer reads haproxy.cfg as HAProxy does, and reports what gale has no equivalent for."""

from dataclasses import replace

import pytest

from gale.core.config.check import OWN_PORT, Check
from tests.unit.importing import checks, different, loaded, lost, members, named, planned, silent

DATABASE = """
global
    log /dev/log local0
    maxconn 4000
defaults
    mode tcp
    balance leastconn
    timeout client 30m
    default-server port 8008 inter 3s
frontend postgres
    bind 203.0.113.10:5432
    bind 203.0.113.11:5432 name second
    default_backend databases
backend databases
    balance source
    option httpchk GET /primary
    http-check expect status 200
    server db-1 10.0.0.1:6432 check weight 20
    server db-2 10.0.0.2:6432 check weight 10 slowstart 30s
    server db-3 10.0.0.3:6432 check weight 10 backup
"""


def test_a_frontend_becomes_a_service_and_its_servers_become_nodes() -> None:
    result = planned("haproxy", DATABASE)
    (service,) = result.services
    assert (service.addresses, service.port, service.target_port) == (("203.0.113.10", "203.0.113.11"), 5432, 6432)
    assert (service.affinity, service.slow_start_ms, service.mode) == ("client", 30_000, "l4")
    assert members(result) == [["db-1 weight 2", "db-2", "db-3 backup"]]
    assert result.nodes == {"db-1": "10.0.0.1", "db-2": "10.0.0.2", "db-3": "10.0.0.3"}
    assert service.check == Check(http="/primary", port=8008, status="200", interval_ms=3_000, rise=2, fall=3)
    assert not lost(result)
    assert loaded(result).shared.services == (service.validated(),)


def test_no_line_is_dropped_silently() -> None:
    assert not silent("haproxy", DATABASE, ("mode tcp", "global", "defaults", "balance leastconn"))  # overruled


def test_unknown_lines_are_reported() -> None:
    result = planned("haproxy", DATABASE + "    colour blue\n    server db-4 10.0.0.4:6432 flavour\n")
    advice = {note.text: note.advice for note in result.notes}
    assert "does not know this line" in advice["colour blue"]
    assert advice["flavour"] == "gale has no such option"


def test_settings_come_from_the_defaults_before_a_proxy_or_from_those_that_it_names() -> None:
    text = """
defaults sticky
    balance source
defaults
    balance roundrobin
listen a
    bind :1
    server s 10.0.0.1:1
listen b from sticky
    bind :2
    server s 10.0.0.1:2
defaults
    balance source
listen c
    bind :3
    server s 10.0.0.1:3
"""
    assert [service.affinity for service in planned("haproxy", text).services] == ["none", "client", "client"]


@pytest.mark.parametrize(
    ("address", "served"),
    [
        (":80,:443", [((), 80), ((), 443)]),
        ("*:80", [((), 80)]),
        ("10.0.0.9:80,10.0.0.8:80", [(("10.0.0.9", "10.0.0.8"), 80)]),
        ("ipv4@:80", [((), 80)]),
        ("[2001:db8::1]:80,2001:db8::2:80,10.0.0.9:80", [(("10.0.0.9",), 80)]),
        (":80,10.0.0.9:80", [((), 80), (("10.0.0.9",), 80)]),
        ("/run/haproxy.sock,:80", [((), 80)]),
        ("127.0.0.1:80,:81", [((), 81)]),
        (":::80", [((), 80)]),
    ],
)
def test_addresses_of_bind(address: str, served: list[tuple[tuple[str, ...], int]]) -> None:
    result = planned("haproxy", f"listen a\n bind {address}\n server s 10.0.0.1:80\n")
    assert [(service.addresses, service.port) for service in result.services] == served


def test_servers_with_names_ports_and_without() -> None:
    text = """
listen a
    bind :5432
    server one db-1.example.com
    server two db-2.example.com:5432
    server three db-3.example.com:5432
    server four 10.0.0.4:5433
    server five 127.0.0.1:5432
    server six 10.0.0.6 disabled
    server seven 10.0.0.7 weight 0
    server eight [2001:db8::8]:5432
    server nine 10.0.0.9:5432 socks4 10.0.0.99:1080
    server ten 10.0.0.10:5432 ssl verify none
"""
    result = planned("haproxy", text)
    assert members(result) == [[*(f"dns+db-{number}.example.com" for number in (1, 2, 3)), "four:5433"]]
    assert set(lost(result)) == set(range(8, 14))
    assert [note.lines for note in result.notes if "finds no IPv4 address" in note.advice] == [(6,)]


def test_words_are_split_and_variables_expanded_as_haproxy_does() -> None:
    text = """
global
    presetenv PORT 5432
    setenv HOST 10.0.0.1
listen "my \\"own\\" service"#comment
\tbind\t"${ADDRESS}:$PORT"
\tserver  's 1'  "${HOST}:${MISSING-99}"   check#now
    server two "$UNKNOWN:99"
    server '${HOST}' 10.0.0.3:99
"""
    result = planned("haproxy", text, {"ADDRESS": "203.0.113.1", "PORT": "80"})
    (service,) = result.services
    assert (result.origins[service.name], service.addresses, service.port, service.target_port) == (
        'f:5: my "own" service',
        ("203.0.113.1",),
        80,
        99,
    )
    assert list(result.nodes) == ["s-1", "HOST-"]
    assert "not set here" in next(note.advice for note in result.notes if note.text == "$UNKNOWN")


def test_conditions_and_templates_are_reported() -> None:
    text = """
listen a
    bind :80
.if defined(X)
    server one 10.0.0.1:80
.endif
    server two 10.0.0.2:80
    {% for s in servers %}
    server three {{ s }}:80
"""
    result = planned("haproxy", text)
    assert list(result.nodes) == ["two"]
    assert set(lost(result)) == {4, 5, 6, 8, 9}


HTTP = """
defaults
    mode http
    option httpclose
frontend web
    bind :80
    bind :443 ssl crt /etc/ssl/site.pem
    default_backend apps
backend apps
    cookie SERVER insert
    server app-1 10.0.0.1:8080 check cookie a
    server app-2 10.0.0.2:8080 check cookie b
"""


def test_http_that_is_only_forwarded_becomes_a_service() -> None:
    result = planned("haproxy", HTTP)
    (service,) = result.services
    assert (service.port, service.target_port, service.affinity) == (80, 8080, "client")
    assert set(lost(result)) == {7}
    assert "does not decrypt TLS" in lost(result)[7]
    assert {3, 4, 10, 11, 12} <= named(result)


@pytest.mark.parametrize(
    "line",
    [
        "http-request redirect scheme https unless { ssl_fc }",
        "http-request deny if { path /admin }",
        "use_backend static if { path_beg /img }",
        "use_backend %[req.hdr(host)]",
        "redirect scheme https",
        "tcp-request connection reject if { src_http_err_rate gt 9 }",
        "tcp-request content reject if HTTP",
    ],
)
def test_a_frontend_that_decides_by_content_stays_with_haproxy(line: str) -> None:
    result = planned("haproxy", HTTP.replace("    default_backend apps", f"    {line}\n    default_backend apps"))
    assert not result.services
    assert set(lost(result)) == {5, 6, 7, 8, 9, 10, 11, 12, 13}


def test_the_same_backend_may_have_two_frontends() -> None:
    result = planned("haproxy", HTTP + "frontend other\n bind :81\n default_backend apps\n")
    assert [(service.name, service.port) for service in result.services] == [("web", 80), ("other", 81)]
    assert members(result) == [["app-1", "app-2"]] * 2


def test_old_files_have_the_address_in_the_first_line() -> None:
    result = planned("haproxy", "listen web 0.0.0.0:10001\n server a 10.0.0.1:80\n")
    assert [service.port for service in result.services] == [10001]


def test_a_statistics_page_and_a_disabled_proxy_are_not_services() -> None:
    text = "listen stats\n bind :9000\n stats enable\nlisten old\n disabled\n bind :1\n server a 10.0.0.1:1\n"
    result = planned("haproxy", text)
    assert not result.services
    assert not lost(result)
    assert named(result) == set(range(1, 8))


def test_bind_names_the_interface() -> None:
    text = "listen a\n bind :80 interface eth7\n server a 10.0.0.1:80\n"
    assert planned("haproxy", text).public_interface == "eth7"


ORDERED = ["a", "b priority 1", "c priority 2"]


@pytest.mark.parametrize(
    ("line", "options", "kept"),
    [
        ("", "backup", ORDERED),
        ("option allbackups", "backup", ["a", "b backup", "c backup"]),
        ("stick on dst", "", ORDERED),
        ("stick on int(1)", "", ORDERED),
        ("balance first", "", ORDERED),
        ("balance first", "maxconn 9", ["a", "b max_connections 9", "c max_connections 9"]),
        ("balance first", "maxconn 0", ORDERED),
    ],
)
def test_a_database_keeps_one_writer(line: str, options: str, kept: list[str]) -> None:
    text = f"listen a\n bind :1\n {line}\n server a 10.0.0.1\n default-server {options}\n"
    result = planned("haproxy", f"{text} server b 10.0.0.2\n server c 10.0.0.3\n")
    assert members(result) == [kept]
    assert not lost(result)


@pytest.mark.parametrize(
    ("line", "first", "second", "on_recovery"),
    [
        ("", "rise 5000000", "backup", "stay"),
        ("", "rise 5000000", "", "keep"),
        ("", "rise 30", "backup", "keep"),
        ("stick on dst", "", "", "stay"),
        ("stick on int(1)", "on-marked-up shutdown-backup-sessions", "backup", "stay"),
        ("stick on dst", "", "backup non-stick", "keep"),
        ("balance first", "", "", "keep"),
    ],
)
def test_idioms_against_a_fail_back(line: str, first: str, second: str, on_recovery: str) -> None:
    text = f"listen a\n bind :1\n {line}\n server a 10.0.0.1 check {first}\n server b 10.0.0.2 check {second}\n"
    assert [service.on_recovery for service in planned("haproxy", text).services] == [on_recovery]


@pytest.mark.parametrize(
    "line",
    [
        *(
            "timeout client-fin 1s",
            "balance uri",
            "balance rdp-cookie",
            "stick on src,ipmask(24)",
            "rate-limit sessions 9",
        ),
        *("option tcpka", "default-server agent-check", "bind :2 namespace blue", "bind :::1"),
        *("http-check expect hdr name A", "http-check send body x", "http-check connect addr 10.0.0.9"),
        *("http-check send hdr A %[srv_name]", "option spop-check", "option external-check"),
        *("server b 10.0.0.2", "server b 10.0.0.2 check check-ssl"),
    ],
)
def test_what_clients_would_notice_is_reported_as_different(line: str) -> None:
    result = planned("haproxy", f"listen a\n bind :1\n option httpchk\n {line}\n server a 10.0.0.1 check\n")
    assert different(result) == {4}
    assert not lost(result)


def test_the_order_of_lines_and_chains_of_defaults() -> None:
    text = """
defaults one
    mode http
    cookie a
defaults two from one
    balance roundrobin
listen a
    bind :1
    use_backend first
    use_backend second
    default_backend second
    server own 10.0.0.3
backend first
    server first 10.0.0.1
backend second
    server second 10.0.0.2
"""
    result = planned("haproxy", text)
    assert (members(result), result.services[0].affinity) == ([["first"]], "client")
    assert 12 in named(result)


@pytest.mark.parametrize(
    ("lines", "check"),
    [
        ("option tcp-check\n tcp-check connect port 9 ssl sni a", Check(tls=9, host="a")),
        ("option redis-check\n timeout check 9s", Check(tcp=OWN_PORT, protocol="redis", timeout_ms=9_000)),
        ("option httpchk GET /\n default-server check-ssl port 8443", Check(http="/", tls=OWN_PORT, port=8443)),
        ("option httpchk GET / HTTP/1.1 a", Check(http="/", host="a")),
        ("option httpchk GET /\n http-check disable-on-404", Check(http="/", drain_status="404")),
    ],
)
def test_checks(lines: str, check: Check) -> None:
    result = planned("haproxy", f"listen a\n bind :1\n {lines}\n server a 10.0.0.1 check\n")
    assert checks(result) == [replace(check, interval_ms=2_000, rise=2, fall=3)]


@pytest.mark.parametrize(
    ("bind", "first", "second", "header", "differs", "left_out"),
    [
        ("", "send-proxy-v2", "send-proxy-v2", True, set(), set()),
        ("", "send-proxy", "send-proxy-v2", True, set(), {4}),
        ("", "send-proxy-v2", "", True, set(), {4}),
        ("accept-proxy", "send-proxy-v2", "send-proxy-v2", False, {2}, set()),
    ],
)
def test_proxy_protocol(
    bind: str, first: str, second: str, header: bool, differs: set[int], left_out: set[int]
) -> None:
    servers = f" server a 10.0.0.1 check {first}\n server b 10.0.0.2 check {second}"
    result = planned("haproxy", f"listen a\n bind :80 {bind}\n{servers}")
    assert (result.services[0].proxy_protocol, different(result), set(lost(result))) == (header, differs, left_out)


@pytest.mark.parametrize(
    ("rules", "allow", "deny"),
    [
        ("connection reject if !{ src 10.1.2.3/8 2001:db8::/32 }", ("10.0.0.0/8", "2001:db8::/32"), ()),
        ("content reject if { src -f bad.lst }", (), ("192.0.2.7", "198.51.100.0/24")),
        (
            "session accept if { src 10.0.0.0/9 }\n tcp-request session reject if { src 10.0.0.0/8 }",
            (),
            ("10.128.0.0/9",),
        ),
        ("content accept if { req.ssl_hello_type 1 }", (), ()),
        ("connection reject", (), ("0.0.0.0/0", "::/0")),
    ],
)
def test_rules_by_src_become_lists(rules: str, allow: tuple[str, ...], deny: tuple[str, ...]) -> None:
    text = f"listen a\n bind :80\n server a 10.0.0.1 check\n tcp-request {rules}"
    result = planned("haproxy", text, bad_lst="# who\n192.0.2.7\n\n198.51.100.0/255.255.255.0\n")
    assert (result.services[0].allow, result.services[0].deny, result.notes) == (allow, deny, ())


def test_a_duplicate_server_has_two_shares_and_an_unused_backend_is_no_loss() -> None:
    text = "frontend f\n bind :80\n default_backend b\nbackend old\n server x 10.0.0.9\nbackend b\n"
    result = planned("haproxy", text + " server a 10.0.0.1\n server b 10.0.0.2\n server c 10.0.0.1")
    assert (members(result), lost(result)) == ([["a weight 2", "b"]], {})
