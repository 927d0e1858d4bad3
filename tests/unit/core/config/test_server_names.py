"""Tests the key `server_names`: its values, the sharing of ports, its owners, its limits and its warnings."""

from dataclasses import replace
from typing import Any

import pytest

from gale.codec.changes import parts
from gale.codec.commands import encode
from gale.core.changes.owners import preview_change, undo
from gale.core.changes.shared_ports import sharing_warnings, waiting_warnings
from gale.core.changes.validation import Reserved
from gale.core.changes.warnings import losses
from gale.core.config.config_change import OPERATOR, change_of
from gale.core.config.keys import InvalidKeyError
from gale.core.config.server_names import SERVER_NAMES_MAX, patterns_for
from gale.core.config.service import Member, read_service
from gale.core.replication.log_limits import ENTRY_MAX
from gale.core.state.commands import Configure
from gale.core.state.outcome import Rejected
from gale.core.steps import at_once
from tests.unit.service_log import NODES, Log, file_of
from tests.unit.strategies import proposed

REST = {"name": "rest", "port": 443}
LONGEST = ".".join(["x" * 63] * 3 + ["x" * 61])


def named(name: str, *names: str, **keys: Any) -> dict[str, Any]:
    return {"name": name, "port": 443, "server_names": list(names), **keys}


@pytest.fixture
def log() -> Log:
    return Log(file_of(REST, named("shop", "shop.example", "*.shop.example"), node=NODES))


def test_names_are_normalised_and_sorted() -> None:
    service = read_service(named("a", "WWW.Example.", "*.Example", "xn--bcher-kva.example", "_a._b", "db", LONGEST))
    assert service.server_names == ("*.example", "_a._b", "db", "www.example", "xn--bcher-kva.example", LONGEST)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        (named("a"), "list a name, or remove the key"),
        (named("a", "a.example", "A.example."), 'server_names = "a.example": is there twice'),
        (named("a", "Bücher.example"), 'in Punycode: write "xn--bcher-kva.example"'),
        (named("a", "faß.de"), '"xn--fa-hia.de"'),
        (named("a", "\u212a.example"), "in Punycode"),  # The Kelvin sign becomes an ASCII letter in lower case.
        (named("a", "192.0.2.1"), "no server name when they connect to an address"),
        (named("a", "[2001:db8::1]"), "no server name when they connect to an address"),
        (named("a", "*"), "leave the key out"),
        (named("a", "www.*.example"), "the whole first label"),
        (named("a", "*shop.example"), "the whole first label"),
        (named("a", "*.*.example"), "the whole first label"),
        (named("a", ".example.com"), 'write "*.example.com" for the names below'),
        (named("a", "x" * 64 + ".example"), "at most 63 characters"),
        (named("a", LONGEST + "x"), "has 254 characters"),
        (named("a", "example.com:443"), "without a port"),
        (named("a", "a..example"), "not a server name"),
        (named("a", "example.com\n"), "not a server name"),
        (named("a", "<b>.example"), "not a server name"),
        (named("a", ""), "not a server name"),
        (named("a", "a.example", mode="l3"), "use mode l4"),
        (named("a", "a.example", protocols=["tcp", "udp"]), "QUIC"),
        (named("a", *["a"] * (SERVER_NAMES_MAX + 1)), "there are 10001, and the limit is 10000"),
    ],
)
def test_wrong_values_are_refused_in_one_line(keys: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidKeyError) as refusal:
        read_service(keys)
    assert words in str(refusal.value)
    assert str(refusal.value).startswith("server_names")
    assert str(refusal.value).isprintable()


def test_the_most_specific_entry_comes_first() -> None:
    assert list(patterns_for("a.b.example")) == ["a.b.example", "*.b.example", "*.example"]
    assert list(patterns_for("example")) == ["example"]


@pytest.mark.parametrize(
    ("service", "words"),
    [
        (named("a", "blog.example"), ""),
        (named("a", "shop.example", port=8443), ""),
        (named("a", "example"), ""),
        ({"name": "a", "port": 443, "protocols": ["udp"], "check": {"tcp": 1}}, ""),
        ({"name": "a", "port": 443}, "another service has this port and address (own 443 tcp): rest"),
        (named("a", "SHOP.example."), "another service has this name at this port and address (own 443 tcp): shop, wh"),
        (named("a", "pay.shop.example"), "overlaps *.shop.example of service shop, which belongs to lb.toml"),
        (named("a", "*.eu.shop.example"), "overlaps *.shop.example"),
        (named("a", "*.example"), "overlaps *.shop.example"),
        # The address may be one of a load balancer's own, at which the other service is served too.
        (named("a", "pay.shop.example", addresses=["192.0.2.1"]), "overlaps *.shop.example"),
        (named("a", "shop.example", addresses=["192.0.2.1"]), "overlaps shop.example"),
    ],
)
def test_another_owner_shares_a_port_but_no_name(log: Log, service: dict[str, Any], words: str) -> None:
    refusal = log.set(service)
    assert words in refusal if words else not refusal


def test_one_owner_may_have_a_name_inside_its_own_wildcard(log: Log) -> None:
    assert not log.set(named("all", "*.test"), named("one", "one.test"), named("deep", "*.one.test"))
    assert "has this name" in log.set(named("two", "one.test"))
    assert not log.set(named("two", "one.test", addresses=["192.0.2.1"]))


@pytest.mark.parametrize("order", [1, -1])
def test_a_service_with_direct_return_cannot_share_its_port(log: Log, order: int) -> None:
    first, second = [{"name": "direct", "port": 1, "mode": "l3"}, named("a", "a.test", port=1)][::order]
    assert not log.set(first)
    assert "mode l4" in log.set(second)


@pytest.mark.thorough("its input is large")
def test_shared_ports_count_towards_the_limits(log: Log) -> None:
    assert "there are 32769 addresses" in log.set(named("a", "a.test", port=1_000, ports=["1001-17382"]))
    names = [f"{number}.test" for number in range(1_000)]
    assert "combinations of name, address and port" in log.set(named("a", *names, ports=["1000-1100"]))


@pytest.mark.parametrize("services", [1, 50])
def test_ten_thousand_names_pass_through_the_log_and_more_do_not(log: Log, services: int) -> None:
    count = SERVER_NAMES_MAX - 2
    names = [f"{number}.{LONGEST[20:] if number % 1_000 < 100 else 'test'}" for number in range(count)]
    change = change_of({"service": [named(f"s{n}", *names[n::services]) for n in range(services)]}, OPERATOR, False)
    pieces = list(parts(change))
    for part, piece in enumerate(pieces):
        command = Configure(0, piece, part=part, more=part + 1 < len(pieces))
        assert len(encode(proposed(command, 1, "a"))) < ENTRY_MAX
        assert not isinstance(log.put(command), Rejected)
    assert log.state.owners[OPERATOR].services == change.services
    assert log.restored() == log.state
    assert "list 10001 names, and the limit is 10000" in log.set(named("more", "one.more"))
    assert not log.change(undo(log.state))


def test_a_change_lists_the_names_that_come_and_go(log: Log) -> None:
    names = [f"{number:02}.test" for number in range(30)]
    assert not log.set(named("a", *names[:20]))
    assert not log.set(named("a", *names[1:]))
    added = " ".join(f"+{name}" for name in names[20:28])
    assert log.state.history[-1].summary == f"service a: server_names -00.test {added} and 2 more"


def warnings_of(log: Log, *services: dict[str, Any]) -> str:
    preview = at_once(preview_change(log.state, change_of({"service": services}, OPERATOR, False), Reserved()))
    return "\n".join((*at_once(losses(log.state, preview.shared)), *at_once(sharing_warnings(log.state, preview))))


def test_changes_that_take_clients_away_warn(log: Log) -> None:
    taking = "service a takes the clients of a.test, b.test from service rest, which belongs to lb.toml"
    assert warnings_of(log, named("a", "a.test", "b.test")) == taking
    assert not log.set(named("a", "a.test", "b.test"), named("b", "b.test", port=8443), {"name": "c", "port": 993})
    assert warnings_of(log, named("a", "a.test", "b.test", slow_start="5s")) == ""
    assert warnings_of(log, named("a", "a.test")) == "service a loses the server name b.test"
    assert "service b loses its server_names" in warnings_of(log, {"name": "b", "port": 8443})
    assert "service c no longer gets clients that send another" in warnings_of(log, named("c", "c.test", port=993))


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ({"port": 25}, "its server seems to speak first"),
        ({"port": 8443, "target_port": 22}, "its server seems to speak first"),
        ({"port": 7000, "check": {"protocol": "mysql"}}, "its server seems to speak first"),
        ({"port": 7000}, "if its server speaks first"),
        ({"port": 7000, "check": {"tls": True}}, ""),
        ({"port": 8443}, ""),
    ],
)
def test_sharing_the_port_of_a_server_that_speaks_first_warns(log: Log, rest: dict[str, Any], words: str) -> None:
    rest, other = {"name": "first", **rest}, named("a", "a.test", port=rest["port"])
    assert not log.set(rest)
    warnings = warnings_of(log, other)
    assert words in warnings if words else not warnings
    assert any(waiting_warnings(file_of(rest, other))) == ("seems" in words)
    assert not log.set(other)
    assert not warnings_of(log, named("b", "b.test", port=rest["port"]))


@pytest.mark.parametrize(
    ("names", "check", "host"),
    [
        (("*.a.test", "www.a.test", "a.test"), {"tls": True}, "a.test"),
        (("a.test",), {"http": "/up", "tls": True}, "a.test"),
        (("a.test",), {"tls": True, "host": "own.test"}, "own.test"),
        (("a.test",), {"http": "/up"}, ""),
        (("*.a.test",), {"tls": True}, ""),
    ],
)
def test_a_check_over_tls_sends_a_name_of_its_service(names: tuple[str, ...], check: Any, host: str) -> None:
    service = read_service(named("a", *names, check=check))
    assert service.check_of(Member("one"), None).check.host == host
    own = Member("one", check=service.check)
    assert replace(service, check=None).check_of(own, None).check.host == host
