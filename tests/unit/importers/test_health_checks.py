"""Tests that the importer keeps the timing of checks, and what a failed check does to open connections."""

import tomllib

import pytest

from gale.core.config.check import TCP, Check
from gale.core.config.keys import from_table
from gale.importers.lb_toml import lb_toml
from gale.importers.model import Effect
from gale.importers.plan import ImportPlan
from gale.net.probe import probe
from tests.support.timeouts import WAIT_S
from tests.unit.importing import checks, different, planned
from tests.unit.net.scripted_server import server as scripted

SHUTDOWN = "on-marked-down shutdown-sessions"
PATRONI = f"""
defaults
    mode tcp
    timeout check 5s
listen postgres
    bind *:5000
    option httpchk
    http-check expect status 200
    default-server inter 3s fall 3 rise 2 {SHUTDOWN}
    server one 10.0.0.1:5432 check port 8008
    server two 10.0.0.2:5432 check port 8008
"""


def haproxy(lines: str, defaults: str = "") -> ImportPlan:
    return planned("haproxy", f"defaults\n{defaults}\nlisten a\nbind :1\n{lines}\n")


def keepalived(virtual: str = "", real: str = "", checker: str = "TCP_CHECK {\n}") -> ImportPlan:
    return planned(
        "keepalived",
        f"virtual_server 10.1.0.1 80 {{ protocol TCP\n{virtual}\nreal_server 10.0.0.1 80 {{\n{real}\n{checker}\n}}\n}}",
    )


def timings(result: ImportPlan) -> list[tuple[int, int, int, int] | None]:
    return [check and (check.interval_ms, check.rise, check.fall, check.timeout_ms) for check in checks(result)]


def test_patroni_resets_the_clients_of_a_former_primary() -> None:
    result = planned("haproxy", PATRONI)
    assert (result.services[0].on_failure, timings(result)) == ("reset", [(3_000, 2, 3, 5_000)] * 2)
    assert not result.notes


@pytest.mark.parametrize(
    ("defaults", "lines", "on_failure"),
    [
        ("", "server a 10.0.0.1 check", "keep"),
        ("", "server a 10.0.0.1", "keep"),
        ("", f"server a 10.0.0.1 {SHUTDOWN}", "keep"),  # HAProxy never marks a server without a check as down.
        ("", f"server a 10.0.0.1 check {SHUTDOWN}", "reset"),
        ("", f"server a 10.0.0.1 track b/a {SHUTDOWN}", "reset"),
        (f"default-server check {SHUTDOWN}", "server a 10.0.0.1", "reset"),
        ("", f"server a 10.0.0.1 check\ndefault-server {SHUTDOWN}", "keep"),
        ("", "server a 10.0.0.1 check on-marked-up shutdown-backup-sessions", "keep"),
    ],
)
def test_haproxy_keeps_connections_unless_it_shuts_them_down(defaults: str, lines: str, on_failure: str) -> None:
    assert haproxy(lines, defaults).services[0].on_failure == on_failure


def test_a_server_that_gets_resets_because_of_another_is_reported() -> None:
    result = haproxy(f"server a 10.0.0.1 check\nserver b 10.0.0.2 check {SHUTDOWN}")
    assert (result.services[0].on_failure, different(result)) == ("reset", {5})


def test_the_nearest_of_haproxys_values_counts() -> None:
    lines = """server a 10.0.0.1:1 check
        default-server rise 7
        server b 10.0.0.2:1 check inter 500
        server c 10.0.0.3:1 check fall 1"""
    assert timings(haproxy(lines)) == [(2_000, 2, 3, 0), (500, 7, 3, 0), (2_000, 7, 1, 0)]
    inherited = [(60_000, 2, 9, 0), (500, 7, 9, 0), (60_000, 7, 1, 0)]
    assert timings(haproxy(lines, "default-server inter 1m fall 9")) == inherited


def test_a_check_at_another_address_keeps_its_timing() -> None:
    assert timings(haproxy("server a 10.0.0.1:1 check addr 10.0.0.9 fall 1")) == [(2_000, 2, 1, 0)]


def test_timeout_check_does_not_shorten_the_time_to_connect() -> None:
    assert timings(haproxy("server a 10.0.0.1 check", "timeout check 200ms")) == [(2_000, 2, 3, 0)]


@pytest.mark.parametrize(
    ("options", "timing"),
    [
        ("inter 10ms", (100, 2, 3, 0)),
        ("fall 99999", (2_000, 2, 1_000, 0)),
        ("fastinter 1s", (2_000, 2, 3, 0)),
        ("downinter 9s", (2_000, 2, 3, 0)),
        ("on-error mark-down", (2_000, 2, 3, 0)),
    ],
)
def test_timing_that_gale_lacks_is_reported_as_different(options: str, timing: tuple[int, ...]) -> None:
    result = haproxy(f"server a 10.0.0.1 check {options}")
    assert (timings(result), {note.effect for note in result.notes}) == ([timing], {Effect.DIFFERS})


@pytest.mark.parametrize(
    ("result", "on_failure"),
    [
        (keepalived(), "reset"),
        (keepalived(virtual="inhibit_on_failure"), "keep"),
        (keepalived(real="inhibit_on_failure"), "keep"),
        (keepalived(virtual="inhibit_on_failure", real="inhibit_on_failure false"), "reset"),
        (keepalived(checker=""), "keep"),
        (planned("ipvsadm", "-A -t 10.1.0.1:80 -s rr\n-a -t 10.1.0.1:80 -r 10.0.0.1:80 -m"), "keep"),
    ],
)
def test_ipvs_loses_connections_only_when_keepalived_removes_their_server(result: ImportPlan, on_failure: str) -> None:
    assert result.services[0].on_failure == on_failure
    assert not any("inhibit" in note.text for note in result.notes)


@pytest.mark.parametrize(
    ("result", "timing"),
    [
        (keepalived(), None),
        (keepalived("delay_loop 6"), (6_000, 1, 2, 5_000)),
        (keepalived("delay_loop 6\nretry 4", "delay_loop 0.5"), (500, 1, 5, 5_000)),
        (
            keepalived("delay_loop 6\nretry 4", checker="TCP_CHECK {\nretry 0\nconnect_timeout 2\n}"),
            (6_000, 1, 1, 2_000),
        ),
        (keepalived("delay_loop 5", checker="HTTP_GET {\nnb_get_retry 3\n}"), (5_000, 1, 4, 0)),
        (keepalived("delay_loop 5", checker="MISC_CHECK {\nmisc_path /bin/true\n}"), (5_000, 1, 1, 0)),
        (keepalived("delay_loop 5", checker="DNS_CHECK {\n}"), (5_000, 1, 4, 0)),
        (keepalived("delay_loop 5", checker="DNS_CHECK {\nretry 1\n}"), (5_000, 1, 2, 0)),
    ],
)
def test_keepalived_fails_a_server_after_its_retries(result: ImportPlan, timing: tuple[int, ...] | None) -> None:
    assert timings(result) == [timing]
    assert Effect.NOTHING not in {note.effect for note in result.notes}


def dialogue(result: ImportPlan) -> dict[str, object]:
    """Return the keys of the only check without its timing, as they are read back from the written file."""
    written = tomllib.loads(lb_toml(result))["service"][0].get("check", {"tcp": True})
    assert from_table(Check, written) == (checks(result)[0] or TCP)
    return {key: value for key, value in written.items() if key not in ("interval", "rise", "fall", "timeout")}


def tcp_check(*rules: str) -> str:
    return "option tcp-check\n" + "\n".join(f"tcp-check {rule}" for rule in rules)


PING_PONG = (r"send PING\r\n", "expect string +PONG")
ROLE = (r"send info\ replication\r\n", "expect string role:master", r"send QUIT\r\n", "expect string +OK")


@pytest.mark.parametrize(
    ("lines", "keys"),
    [
        (tcp_check("connect", *PING_PONG, *ROLE), {"protocol": "redis", "role": "master"}),
        (
            tcp_check(r"send AUTH\ me\ word\r\n", "expect string +OK", *PING_PONG),
            {"protocol": "redis", "user": "me", "password": "word"},
        ),
        (
            tcp_check(*PING_PONG, "expect ! rstring ^a$ comment b"),
            {"steps": [{"send": "PING\r\n", "expect": "+PONG"}, {"expect_regex": r"^a\n?$", "invert": True}]},
        ),
        (
            tcp_check("connect port 9", "send-binary 00FF", r"send-lf a\x00", "expect min-recv 4 binary 0A"),
            {"tcp": 9, "steps": [{"send_hex": "00ff"}, {"send": "a\0", "expect_hex": "0a", "until": "(?s)^.{4}"}]},
        ),
        ("option mysql-check", {"protocol": "mysql"}),
        ("option mysql-check user a post-41", {"protocol": "mysql", "user": "a"}),
        ("option pgsql-check user a", {"protocol": "postgresql", "user": "a"}),
        ("option smtpchk", {"protocol": "smtp"}),
        ("option redis-check\noption tcp-check", {}),
    ],
)
def test_haproxys_dialogues_are_kept(lines: str, keys: dict[str, object]) -> None:
    result = haproxy(f"{lines}\nserver a 10.0.0.1:1 check")
    assert (dialogue(result), different(result)) == ({"tcp": True, **keys}, set())


@pytest.mark.parametrize(
    ("rules", "reported"),
    [
        (("expect rbinary ^00",), {8}),
        ((r"expect rstring (a)\\1",), {8}),
        (("expect ok-status L7OKC string a",), {8}),
        (("send-lf AUTH-%[var(check.secret)]", "expect string +OK"), {8, 9}),
        ((r"send secret\xff", "expect string +OK"), {8, 9}),
        (("connect port 2", "send secret", "expect string +OK"), {8, 9, 10}),
    ],
)
def test_rules_that_gale_lacks_are_reported_without_their_data(rules: tuple[str, ...], reported: set[int]) -> None:
    result = haproxy(f"{tcp_check(*PING_PONG, *rules)}\nserver a 10.0.0.1:1 check")
    assert (dialogue(result), different(result)) == ({"tcp": True, "protocol": "redis"}, reported)
    assert "secret" not in str(result.notes)


@pytest.mark.parametrize(
    ("checker", "keys"),
    [
        ("SMTP_CHECK {\nhost {\nconnect_port 26\n}\n}", {"tcp": 26, "protocol": "smtp"}),
        ("DNS_CHECK {\ntype A\nname a.example\n}", {"udp": True, "protocol": "dns", "query": "a.example A"}),
        (
            "UDP_CHECK {\npayload 01 02\nrequire_reply 0A XX 0B\n}\nPING_CHECK {\n}",
            {"udp": True, "steps": [{"send_hex": "0102", "expect_regex": r"(?s)^\x0a.\x0b"}]},
        ),
        (
            "HTTP_GET {\nurl {\nregex down\nregex_no_match\n}\n}",
            {"http": "/", "status": "200-299", "body": [{"expect_regex": "down", "invert": True}]},
        ),
    ],
)
def test_keepaliveds_dialogues_are_kept(checker: str, keys: dict[str, object]) -> None:
    result = keepalived(checker=checker)
    assert dialogue(result) == keys
    assert different(result) == different(keepalived())


def test_a_udp_check_without_a_reply_gets_an_interval_and_a_note() -> None:
    result = keepalived(checker="UDP_CHECK {\n}")
    assert dialogue(result) == {"udp": True, "steps": [{"send_hex": "00"}]}
    assert timings(result) == [(1_000, 0, 0, 5_000)]
    assert any("pings" in note.advice for note in result.notes)


@pytest.mark.parametrize(
    ("answer", "passes"),
    [
        ("300c 020101 6107 0a0100 04000400", True),  # OpenLDAP
        ("308400000010 020101 618400000007 0a0100 04000400", True),  # Active Directory writes long lengths.
        ("300c 020101 6107 0a0130 04000400", False),  # Anonymous binds are forbidden.
        ("300c 020101 6107 0a0134 04000400", False),  # The server is unavailable.
        ("300c 020100 7807 0a0100 04000400", False),  # This is not the response to a bind.
        (b"HTTP/1.1 400 Bad Request".hex(), False),
        ("", False),
    ],
)
async def test_an_ldap_check_needs_a_successful_anonymous_bind(answer: str, passes: bool) -> None:
    result = haproxy("option ldap-check\nserver a 10.0.0.1:389 check")
    (check,) = checks(result)
    assert check
    assert not different(result)
    async with scripted(bytes.fromhex(answer), requests=(requests := [])) as port:
        outcome = await probe(check.on(port), WAIT_S, "127.0.0.1")
    assert requests == [bytes.fromhex("300c 020101 6007 020103 0400 8000")]
    assert (not outcome.problem) == passes
