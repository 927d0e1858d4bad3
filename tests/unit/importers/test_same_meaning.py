"""Tests that an import means the same as its source: several files, spellings, rules without content, and defaults."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from gale.cli.subcommands import import_config
from gale.core.config.service import Service
from gale.importers import ImportContext, InputFile, read
from gale.importers.plan import ImportPlan, plan
from gale.lb.network.addresses import api_listen_addresses, node_listen_addresses
from tests.support.ctl import Ctl
from tests.unit.importing import ELSEWHERE, TWO_CARDS, checks, different, imported, loaded, lost, members, planned

SERVER = "server a 10.0.0.1:80 check"
DAY_MS = 86_400_000


def listen(lines: str, bind: str = ":80", before: str = "") -> ImportPlan:
    """Import a `listen` section. Without `before`, its `bind` is in line 2, and `lines` begin in line 3."""
    return planned("haproxy", f"{before}listen a\n bind {bind}\n{lines}\n", {"HOST": "10.0.0.1", "PORT": "80"})


def virtual(lines: str, real: str = "", before: str = "") -> ImportPlan:
    servers = "".join(f"real_server 10.0.0.{last} 80 {{\nTCP_CHECK {{ }}\n{real.format(last)}\n}}\n" for last in (1, 2))
    return planned("keepalived", f"{before}virtual_server 192.0.2.1 80 {{ protocol TCP\n{lines}\n{servers}}}")


def only(result: ImportPlan) -> Service:
    (service,) = result.services
    return service


def together(**texts: str) -> ImportPlan:
    files = [InputFile(name, text, "haproxy") for name, text in texts.items()]
    return plan(read(files, ImportContext({}, "main", lambda *_: ())), ELSEWHERE)


def test_defaults_variables_and_backends_reach_other_files() -> None:
    result = together(
        first="global\n setenv DB 10.0.0.1\ndefaults\n option httpchk GET /primary\n default-server port 8008\n",
        second="frontend pg\n bind :5000\n colour blue\n default_backend db",
        third="\nbackend db\n server a $DB:5432 check\n server b 10.0.0.2:5432 check weight 0",
    )
    assert [(check.http, check.port) for check in checks(result)] == [("/primary", 8008)]
    assert (result.origins, result.nodes) == ({"pg": "second:1: pg"}, {"a": "10.0.0.1"})
    assert {(note.file, *note.lines) for note in result.notes if note.effect} == {("second", 3), ("third", 4)}


def test_a_section_ends_with_its_file_and_prefers_its_own_backend() -> None:
    text = "frontend f\n bind :{0}\n default_backend b\nbackend b\n server s{0} 10.0.0.{0}"
    result = together(first=text.format(1), second=" server late 10.0.0.9\n" + text.format(2))
    assert (members(result), set(lost(result))) == ([["s1"], ["s2"]], {1})


def test_a_directory_is_read_in_order_and_local_clients_are_mentioned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_config, "local_addresses", lambda: {"eth0": ["192.0.2.2"]})
    (tmp_path / "20.cfg").write_text(f"listen a\n bind :80\n {SERVER}")
    (tmp_path / "10.cfg").write_text("defaults\n balance leastconn")
    (tmp_path / "30.cfg.old").write_text(f"listen b\n bind :81\n {SERVER}")
    outcome = Ctl().run("import", tmp_path, "--interface", "eth0")
    tables = tomllib.loads(outcome.stdout)
    assert [service["balance"] for service in tables["service"]] == ["least_connections"]
    assert "20.cfg:2: *:80: programs on the load balancer itself must connect to 192.0.2.2 instead" in outcome.stderr


@pytest.mark.parametrize(
    ("written", "port"),
    [
        *((text, 80) for text in ("$HOST:$PORT", "${HOST}:${PORT}", "'${HOST}:80'", "10.1:80", "012.0.0.1:0080")),
        *((text, 80) for text in ("0x0a000001:80", "[::ffff:10.0.0.1]:80", "[10.0.0.1]:80", "tcp4@10.0.0.1:80")),
        *((f"10.0.0.1{port}", 1_000) for port in ("", ":", ":0", ":+0")),
        ("10.0.0.1:+5", 1_005),
        ("10.0.0.1:-920", 80),
    ],
)
def test_spellings_of_a_server(written: str, port: int) -> None:
    result = listen(f"server a {written} check", ":1000")
    assert (result.nodes, only(result).target_port, result.notes) == ({"a": "10.0.0.1"}, port, ())


@pytest.mark.parametrize(
    ("written", "addresses"),
    [
        *((text, ()) for text in ("0:80", ":$PORT", ":80,", "stream+ipv4@:80", "[::0]:80", "[::ffff:0.0.0.0]:80")),
        *((text, ("10.0.0.1",)) for text in ("${HOST}:80", "10.1:80", "db-1.example.com:80", "10.0.0.1:80 name ssl")),
    ],
)
def test_spellings_of_bind(written: str, addresses: tuple[str, ...]) -> None:
    result = listen("server a 10.0.0.9 check", written)
    assert (only(result).addresses, only(result).port, lost(result)) == (addresses, 80, {})


def test_an_address_with_a_missing_variable_is_not_guessed() -> None:
    assert not listen(SERVER, "$MISSING:80").services
    result = listen(f"{SERVER}\nserver b 10.0.0.2:$MISSING check")
    assert (members(result), "not set here" in lost(result)[4]) == ([["a"]], True)


def test_accept_proxy_affects_only_its_own_bind_line() -> None:
    result = listen(f"bind :81 accept-proxy\n{SERVER} send-proxy")
    assert [(service.port, service.header_version) for service in result.services] == [(80, 1), (81, 0)]
    for line in ("option httpchk", "tcp-request content reject if { src 192.0.2.1 }"):
        result = listen(f"bind :81 accept-proxy\n{SERVER} send-proxy\n{line}")
        assert (only(result).port, only(result).header_version, 3 in lost(result)) == (80, 1, True)


def test_the_same_port_on_a_second_interface_is_reported() -> None:
    assert 3 in lost(listen(f"bind :80 interface eth1\n{SERVER}", ":80 interface eth0"))


BACKENDS = "".join(f"backend {name}\n server {name} 10.0.0.{ord(name)} check\n" for name in "xyz")


def frontend(rules: str, bind: str = ":80") -> ImportPlan:
    return planned("haproxy", f"frontend f\n bind {bind}\n{rules}\n default_backend x\n{BACKENDS}")


@pytest.mark.parametrize(
    ("rules", "bind", "served"),
    [
        ("use_backend y if { dst_port 81 }", ":80,:81", [(80, "x"), (81, "y")]),
        ("acl high dst_port ge 85\nuse_backend y unless high", ":80-89", [(80, "y"), (85, "x")]),
        ("use_backend y if { dst_port 1:81 90 } !FALSE", ":80-82", [(80, "y"), (82, "x")]),
        ("use_backend z if { dst 192.0.2.2 }", "192.0.2.1:1,192.0.2.2:2", [(1, "x"), (2, "z")]),
        ("use_backend y if { nbsrv(x) lt 1 }", ":80", [(80, "x", "y backup")]),
        (
            "use_backend z if { nbsrv(z) gt 0 }\nuse_backend y if { nbsrv(y) ge 1 }",
            ":80",
            [(80, "z", "y priority 1", "x priority 2")],
        ),
        ("tcp-request connection reject if { nbsrv(x) eq 0 }", ":80", [(80, "x")]),
        ("tcp-request session set-var(sess.a) src\ntcp-request connection track-sc2 src", ":80", [(80, "x")]),
        ("http-request deny if { path /a }\nredirect scheme https", ":80", [(80, "x")]),  # ignored in mode tcp
    ],
)
def test_rules_that_read_no_content_are_kept(rules: str, bind: str, served: list[tuple[object, ...]]) -> None:
    result = frontend(rules, bind)
    assert [(service.port, *names) for service, names in zip(result.services, members(result), strict=True)] == served


@pytest.mark.parametrize(
    "rule",
    [
        "use_backend y if { src 10.0.0.0/8 }",
        "use_backend y if { nbsrv(x) lt 2 }",
        "use_backend y if { nbsrv(z) eq 0 }",
        "use_backend y if { dst 192.0.2.1 }",
        "tcp-request connection reject if { nbsrv(z) eq 0 }",
        "tcp-request content reject if { src -f missing }",
        "tcp-request content reject if { src example.org }",
        "tcp-request content reject if unknown",
        "tcp-request content reject if { src",
        "tcp-request content reject if { dst 10.0.0.9 }",
    ],
)
def test_a_rule_that_gale_cannot_keep_is_refused_for_its_own_reason(rule: str) -> None:
    result = frontend(rule)
    assert (result.services, "content" in lost(result)[3]) == ((), False)


def test_access_rules_by_port_and_in_mode_http() -> None:
    result = frontend("tcp-request connection reject if { dst_port 81 } !{ src 10.0.0.0/8 }", ":80,:81")
    assert [service.allow for service in result.services] == [(), ("10.0.0.0/8",)]
    result = listen(f"mode http\nhttp-request deny deny_status 429 if {{ src 10.0.0.0/8 }}\n{SERVER}")
    assert (only(result).deny, different(result)) == (("10.0.0.0/8",), {3})


@pytest.mark.parametrize(
    ("line", "key", "value", "is_ignored"),
    [
        ("lb_kind DR", "mode", "l2", False),
        ("lb_kind TUN", "mode", "l3", False),
        ("lb_kind NAT", "mode", "l4", False),
        ("lb_kind dr", "mode", "l4", True),
        ("lb_algo mh", "affinity", "client", False),
        ("lb_algo sh\nsh-port", "affinity", "none", False),
        ("lb_algo sh\npersistence_timeout 0", "affinity", "client", False),
        ("lb_algo RR", "balance", "least_connections", True),
        ("inhibit_on_failure ON", "on_failure", "reset", True),
        ("protocol HTTP", "protocols", ("tcp",), True),  # The earlier line stays in force.
        ("protocol Udp", "protocols", ("udp",), False),
        ("lb_algo wrr", "balance", "round_robin", False),
        ("sorry_server 10.0.0.9 80", "on_recovery", "reset", False),
        ("sorry_server 10.0.0.9 80\nsorry_server_inhibit", "on_recovery", Service("").on_recovery, False),
    ],
)
def test_values_are_read_as_keepalived_reads_them(line: str, key: str, value: object, is_ignored: bool) -> None:
    result = virtual(line)
    ignored = any("keepalived ignores" in note.advice for note in result.notes)
    assert (getattr(only(result), key), ignored) == (value, is_ignored)


@pytest.mark.parametrize(
    ("lines", "real", "kept"),
    [
        ("lb_algo wrr", "weight {}", ["10.0.0.1", "10.0.0.2 weight 2"]),
        ("lb_algo rr", "weight {}", ["10.0.0.1", "10.0.0.2"]),
        ("lb_algo lc", "weight {}", ["10.0.0.1", "10.0.0.2"]),
        ("lb_algo fo", "weight {}", ["10.0.0.2", "10.0.0.1 backup"]),  # codespell:ignore fo
    ],
)
def test_weights_count_as_in_the_scheduler(lines: str, real: str, kept: list[str]) -> None:
    assert members(virtual(lines, real)) == [kept]


def test_checks_that_only_gale_runs_are_reported() -> None:
    text = "virtual_server 192.0.2.1 80 { protocol TCP\nlb_kind DR\nlb_algo sh\nreal_server 10.0.0.1 80 {\n}\n}"
    (note,) = planned("keepalived", text).notes
    assert (note.lines, "gale does, with a TCP connection" in note.advice) == ((4,), True)


@pytest.mark.parametrize(
    ("line", "balance", "differs"),
    [
        ("", "round_robin", set()),
        ("balance static-rr", "round_robin", set()),
        ("balance random", "hash", set()),
        ("balance roundrobin\nstick on src", "hash", {3}),
        ("balance leastconn\nretries 3\noption redispatch", "least_connections", set()),
        ("balance leastconn\nstick on src", "hash", {3}),
    ],
)
def test_balance(line: str, balance: str, differs: set[int]) -> None:
    result = listen(f"{line}\n{SERVER}")
    assert (only(result).balance, different(result)) == (balance, differs)


def test_direct_routing_reports_that_it_takes_no_turns() -> None:
    result = virtual("lb_algo rr\nlb_kind DR")
    assert (only(result).balance, different(result)) == ("hash", {2})


@pytest.mark.parametrize(
    ("lines", "timeout_ms"),
    [
        ("timeout client 3d\ntimeout server 2d", 2 * DAY_MS),
        ("timeout client 1500\nsrvtimeout 1h", 2_000),
        ("timeout client 1m\ntimeout server 1m\ntimeout tunnel 8h", 28_800_000),
        ("timeout client 0\ntimeout server 1m", 60_000),
        ("mode http\ntimeout client 10s\ntimeout server 1m", 60_000),
        ("", 24 * DAY_MS),
    ],
)
def test_timeouts_become_idle_timeout(lines: str, timeout_ms: int) -> None:
    assert only(listen(SERVER, before=f"defaults\n{lines}\n")).idle_timeout_ms == timeout_ms


def test_each_side_takes_its_timeout_from_its_own_section() -> None:
    text = "frontend f\nbind :1\ntimeout client 1h\ntimeout server 1s\ndefault_backend b\n"
    result = planned("haproxy", f"{text}backend b\ntimeout client 2s\ntimeout server 2h\n{SERVER}")
    assert only(result).idle_timeout_ms == 3_600_000
    assert only(virtual("", before="global_defs {\nlvs_timeouts udp 9 tcp 7\n}\n")).idle_timeout_ms == 7_000


@pytest.mark.parametrize(
    ("target", "lines", "logs"),
    [
        ("log /dev/log local0", "log global\noption tcplog", True),
        ("", "log stdout format raw local0 info", True),
        ("", "log global\noption tcplog", False),
        ("log /dev/log local0", "option tcplog", False),
        ("log /dev/log local0 notice", "log global", False),
        ("log /dev/log local0", "log global\nno log", False),
    ],
)
def test_connections_are_logged_if_haproxy_logs_them(target: str, lines: str, logs: bool) -> None:
    assert only(listen(f"{lines}\n{SERVER}", before=f"global\n{target}\n")).log == logs


def test_a_returning_server_ends_the_connections_of_backups() -> None:
    lines = f"{SERVER} on-marked-up shutdown-backup-sessions\nserver b 10.0.0.2:80 check backup"
    assert (only(listen(lines)).on_recovery, listen(lines).notes) == ("reset", ())
    assert different(listen(f"{lines}\nserver c 10.0.0.3:80 check backup")) == {3}


def test_host_names_stay_names() -> None:
    result = listen("server-template db 5 DB-1.example.com:81 check backup\nserver b db-2.example.com:80 check")
    assert (members(result), result.nodes) == ([["dns+db-1.example.com backup", "dns+db-2.example.com:80"]], {})
    assert different(result) == {3, 4}
    assert set(lost(listen(f"server-template a 5 _db._tcp.example.com\nserver b localhost\n{SERVER}"))) == {3, 4}


def test_the_control_plane_stays_closed_on_the_interface_of_the_clients() -> None:
    shared, separate = (
        plan([imported("haproxy", f"listen a\n bind 10.8.0.2:80\n server a {server}")], TWO_CARDS)
        for server in ("10.8.0.50", "10.9.0.50")
    )
    config = loaded(shared)
    assert (api_listen_addresses(config, "10.8.0.2"), config.quorum) == (["127.0.0.1:5555"], ())
    assert not node_listen_addresses(config, "10.8.0.2")
    assert (shared.needs_private_tables, separate.needs_private_tables) == (False, True)
    assert loaded(separate).private_interface == "inner"


@pytest.mark.parametrize("first", [":8080", ":80", ":90-99", "192.0.2.1:1,:2", "127.0.0.1:80", ":80 ssl"])
def test_the_file_has_no_service_beyond_the_imported_ones(first: str) -> None:
    result = listen("server a 10.0.0.1\nlisten default\nbind :5432\nserver b db-2.example.com", first)
    wanted = [replace(service, nodes=()).validated() for service in result.services]
    assert [replace(service, nodes=()) for service in loaded(result).shared.services] == wanted


@pytest.mark.parametrize(
    ("lines", "options"),
    [
        ("option tcp-check\ntcp-check expect string-lf %[srv_name]", ""),
        ("option external-check", ""),
        ("", "agent-check agent-port 9"),
        ("", "track other/a"),
        ("option httpchk /primary", "addr 10.0.0.9 port 8008"),
        ("option httpchk /primary\nhttp-check connect addr 10.0.0.9", ""),
        ("option httpchk\nhttp-check send uri-lf /primary/%[srv_name]", ""),
    ],
)
def test_no_pool_is_imported_without_the_test_that_may_find_its_primary(lines: str, options: str) -> None:
    result = listen(f"{lines}\n{SERVER} {options}\nserver b 10.0.0.2:80 check {options}")
    assert (result.services, any("takes writes" in note.advice for note in result.notes)) == ((), True)
    assert listen(f"{lines}\n{SERVER} {options}").services
    assert not listen(f"{lines}\nserver-template db 3 db-1.example.com:80 check {options}").services


def test_a_table_that_is_only_filled_makes_no_client_stick() -> None:
    lines = f"balance leastconn\nstick store-request src\n{SERVER}"
    assert (only(listen(lines)).affinity, only(listen(lines)).balance) == ("none", "least_connections")
    assert only(listen(f"{lines}\nstick match src")).affinity == "client"


def test_a_vrrp_address_on_another_interface_is_reported_where_it_is_served() -> None:
    vrrp = "".join(f"vrrp_instance {n} {{\ninterface em{n}\nvirtual_ipaddress {{ 192.0.2.{n} }}\n}}\n" for n in (1, 2))
    for second, advice in (
        ("192.0.2.2:81", "add em2 to net_interface_public"),
        (":81", "none at 192.0.2.2"),
    ):
        haproxy = imported("haproxy", f"listen a\nbind 192.0.2.1:80\nbind {second}\n{SERVER}")
        result = plan([haproxy, imported("keepalived", vrrp)], ELSEWHERE)
        assert [note.lines for note in result.notes if advice in note.advice] == [(3,)]


def test_limits_and_times_that_gale_lacks_are_reported_as_different() -> None:
    assert different(listen(f"maxconn 50\n{SERVER}")) == {3}
    assert 2 in different(virtual("persistence_timeout 50\nlb_algo sh\nlb_kind DR"))
    assert any("set idle_timeout" in note.advice for note in virtual("").notes)


def test_the_password_of_a_statistics_page_is_in_no_note() -> None:
    assert "secret" not in str(listen(f"stats auth admin:secret\n{SERVER}").notes)


def test_no_virtual_server_is_imported_without_its_checks_at_other_addresses() -> None:
    result = virtual("", "HTTP_GET {{\nconnect_ip 10.1.0.{}\n}}")
    assert (result.services, any("takes writes" in note.advice for note in result.notes)) == ((), True)


@pytest.mark.parametrize(
    ("first", "second", "kept"),
    [
        ("127.0.0.2:443", "127.0.0.3:443", ["a"]),
        ("127.0.0.2:81", "127.0.0.3", ["a"]),
        ("127.0.0.2:82", "[::1]:+1", ["a"]),
        ("127.0.0.2:1 check port 9", "127.0.0.3:2 check port 9", ["a"]),
        ("127.0.0.1:443", "10.8.0.2:443", ["b"]),
        ("127.0.0.2:443", "127.0.0.3:444", ["a", "b"]),
        ("127.0.0.1:443", "localhost:443", ["a", "b"]),
    ],
)
def test_different_servers_on_this_machine_do_not_become_one(first: str, second: str, kept: list[str]) -> None:
    text = f"listen a\nbind :80\nserver a {first}\nlisten b\nbind :81\nserver b {second}"
    result = plan([imported("haproxy", text)], TWO_CARDS)
    assert [origin.split()[-1] for origin in result.origins.values()] == kept
    assert any("needs the same port" in note.advice for note in result.notes) == (len(kept) == 1)


def two_sections(first: str, second: str) -> ImportPlan:
    servers = "server a 10.0.0.1 check\nserver b 10.0.0.2 check"
    return planned("haproxy", f"listen a\nbind :1\n{first}\n{servers}\nlisten b\nbind :2\n{second}\n{servers}")


@pytest.mark.parametrize(
    ("first", "second", "ports"),
    [
        ("stick on src", "stick on src table a", [1]),
        ("stick on src table peers/t", "stick match src table peers/t if TRUE", [1]),
        ("stick match src table b", "stick store-request src", [2]),
        ("stick on src", "stick on src table other", [1, 2]),
        ("stick on src\ndisabled", "stick on src table a", [2]),
    ],
)
def test_only_one_user_of_a_stick_table_is_imported(first: str, second: str, ports: list[int]) -> None:
    result = two_sections(first, second)
    assert [service.port for service in result.services] == ports
    is_shared = len(ports) == 1 and "disabled" not in first
    assert any("shares a stick table" in note.advice for note in result.notes) == is_shared


def test_services_that_would_agree_on_a_server_only_in_haproxy_are_reported() -> None:
    assert different(two_sections("balance source", "balance source")) == {7}
    assert different(two_sections("balance source", "balance random")) == set()
    assert different(listen(f"bind :81\nstick on src\nbalance random\n{SERVER}\nserver b 10.0.0.2:80 check")) == {3}


@pytest.mark.parametrize(
    "text",
    [
        'listen a\nbind :1\noption tcp-check\ntcp-check send "AUTH $MISSING"',
        'listen a\nbind :1\nacl bad src "$MISSING"\ntcp-request connection reject if bad',
        'defaults\ntimeout client "$MISSING"\nlisten a\nbind :1',
        'frontend f\nbind :1\ndefault_backend a\nbackend a\nbalance "$MISSING"',
        'global\nsetenv MISSING "$OTHER"\nlisten a\nbind :1\noption httpchk "/$MISSING"',
        "listen a $MISSING:80",
    ],
)
def test_a_service_that_depends_on_a_missing_variable_is_left_out(text: str) -> None:
    result = planned("haproxy", f"{text}\n{SERVER}")
    assert (result.services, "$MISSING" in [note.text for note in result.notes]) == ((), True)
    assert not any("HAProxy" in advice for advice in lost(result).values())


def test_a_missing_variable_is_no_loss_in_a_line_that_is_not_converted() -> None:
    result = listen(f'stats auth "admin:$MISSING"\n{SERVER}', before='global\nchroot "$MISSING"\n')
    assert (len(result.services), lost(result)) == (1, {})
