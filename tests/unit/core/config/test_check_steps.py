"""Tests the keys of checks: their rules, their secrets, and their path through the log."""

import msgspec
import pytest

from gale.codec.fields import from_message, to_message
from gale.config.health import Health, read_health
from gale.core.config.check import Check
from gale.core.config.keys import InvalidKeyError, from_table, to_table
from gale.core.config.service import check_text
from gale.rpc.v1.state_pb2 import HealthCheck
from tests.unit.service_log import file_of

CHECKS = [
    {"protocol": "redis", "role": "master", "user": "me", "password": "Sesame"},
    {"protocol": "dns", "query": "example.com SOA"},
    {"tls": 1, "steps": [{"send": "AUTH Sesame\r\n", "expect_regex": "a", "invert": True, "until": "b", "error": "c"}]},
    {"udp": True, "steps": [{"send_hex": b"Sesame".hex()}, {"expect_hex": "00"}]},
    {"http": "/", "body": "up"},
    {"http": "/", "body": [{"expect": "down", "invert": True}]},
]


@pytest.mark.parametrize("keys", CHECKS)
def test_a_check_survives_the_log_and_an_export_and_shows_no_secret(keys: dict[str, object]) -> None:
    check = from_table(Check, keys)
    assert keys.items() <= to_table(check).items()
    assert from_table(Check, to_table(check)) == check == from_message(Check, to_message(check, HealthCheck))
    assert not check.on(80).needs_port
    shown = f"{check} {check.steps} {check_text(check)} {check_text(check, True)} {check.on(80).at('10.0.0.1')}"
    assert "Sesame" not in shown
    assert b"Sesame".hex() not in shown


@pytest.mark.parametrize("keys", [{"tcp": 6379, "protocol": "redis", "password": "a"}, {"udp": 53}, CHECKS[2]])
def test_gale_node_takes_the_same_keys(keys: dict[str, object]) -> None:
    assert keys.items() <= to_table(read_health("health", msgspec.convert(keys, Health)).check).items()


def test_another_password_is_another_check() -> None:
    first, second = (from_table(Check, {"protocol": "redis", "password": password}) for password in "ab")
    assert check_text(first) != check_text(second)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"tcp": 1, "send": "Sesame"}, "write it inside steps"),
        ({"steps": "AUTH Sesame"}, "must be a list"),
        ({"steps": ["AUTH Sesame"]}, "must be a table"),
        ({"steps": {"send": "Sesame"}}, "must be a list"),
        ({"steps": [{"send": "Sesame" * 200}]}, "1 to 1024 bytes"),
        ({"steps": [{"send_hex": "Sesame"}]}, "pairs of hexadecimal digits"),
        ({"steps": [{"send": "Sesame"}] * 17}, "the limit is 16"),
        ({"steps": [{}]}, "write send, expect or both"),
        ({"steps": [{"send": "Sesame", "invert": True}]}, "needs expect"),
        ({"steps": [{"expect": "a", "expect_hex": "00"}]}, "expects one thing"),
        ({"steps": [{"expect_regex": r"(a)\1"}]}, "at character 4"),
        ({"steps": [{"expect_regex": "(a"}]}, "not a regular expression"),
        ({"steps": [{"expect_regex": "(a{40}){40}"}]}, "counted repetitions"),
        ({"steps": [{"send": "Sesame"}], "tcp": 1, "udp": 1}, "write one of"),
        ({"steps": [{"send": "Sesame"}], "http": "/"}, "applies only to a check by tcp or tls or udp"),
        ({"steps": [{"send": "Sesame"}], "protocol": "smtp"}, "leave one of them out"),
        ({"steps": [{"expect": "a"}], "udp": 1}, "never speaks first"),
        ({"udp": True}, 'interval = "1s"'),
        ({"protocol": "redis", "udp": True}, "runs over tcp or tls"),
        ({"protocol": "redis", "password": ["Sesame"]}, "must be text"),
        ({"protocol": "redis", "user": "me"}, "password: missing"),
        ({"protocol": "mysql", "password": "Sesame"}, "only to a check with the protocol redis"),
        ({"protocol": "dns"}, "query: missing"),
        ({"protocol": "dns", "query": "example.com ANY"}, "write a name"),
        ({"protocol": "redis", "port": 6380}, "write tcp = 6380"),
        ({"tcp": 1, "body": "up"}, "applies only to a check by http"),
        ({"http": "/", "method": "HEAD", "body": "up"}, "the answer to HEAD has none"),
        ({"http": "/", "body": [{"send": "Sesame"}]}, "no send"),
        ({"http": "http://me:Sesame/@a b/"}, 'write e.g. "/healthz"'),
        ({"http": "http://me:Sesame@a/", "tcp": 80}, "write one of"),
        ({"http": "http://me:Sesame@a/", "port": 80}, "write it into the URL"),
        ({"http": "/", "headers": {"A": "Sesame\r\nB: c"}}, "headers.A: must be one line"),
        ({"http": "/", "headers": {"Content-Length": "5"}}, "sends no body"),
        ({"http": "/", "method": "GET /"}, "not a method"),
        ({"http": "/", "status": "399-200"}, "write one status or a range"),
        ({"tcp": 80, "host": "a"}, "applies only to a check by http or tls"),
        ({"ping": False}, "write one of"),
    ],
)
def test_what_cannot_work_is_refused_without_its_secret(keys: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidKeyError) as refusal:
        from_table(Check, keys)
    assert message in str(refusal.value)
    assert "Sesame" not in str(refusal.value)


@pytest.mark.parametrize("address", [{"address": "10.1.0.1"}, {}], ids=["listed", "with gale-node"])
def test_the_udp_check_of_a_node_runs_at_the_port_of_a_udp_service(address: dict[str, str]) -> None:
    node = {"name": "ns", "check": {"protocol": "dns", "query": "example.com"}, **address}
    shared = file_of({"name": "dns", "port": 53, "protocols": ["udp"]}, node=[node])
    assert [check.udp for check in shared.requirements("ns", "10.1.0.1").machine] == [53]
