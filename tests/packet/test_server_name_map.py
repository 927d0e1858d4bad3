"""Test that gale-lb writes server names as the kernel looks them up, changes them in place, and repairs them."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from gale.dataplane.listening import directory_map
from gale.dataplane.listening.directory import NO_LISTENER
from gale.dataplane.listening.listeners import assign_numbers, number_services, with_changed_services
from gale.dataplane.settings import Listener, Splicing
from gale.errors import DataplaneError
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.packets import NODE_A, VIP

KEY = VIP, 443, "tcp"
REST = Listener("rest", *KEY, 443)


def named(service: str, *names: str, **keys: Any) -> Listener:
    return replace(REST, service=service, server_names=names, **keys)


@pytest.fixture
def lb(balancer: Balancer) -> Iterator[Balancer]:
    balancer.begin(replace(SETTINGS, listeners=(REST,)))
    yield balancer
    balancer.table("server_names").clear()


def serve(lb: Balancer, *listeners: Listener) -> None:
    settings = replace(SETTINGS, listeners=listeners)
    for name in settings.services:
        lb.set_slots(NODE_A, name)
    changed = sorted({*settings.services, *lb.maps.directory.numbers})
    lb.maps.write_directory(with_changed_services(lb.maps.directory, settings, changed, 0, 0))


def chosen(lb: Balancer, *names: str) -> list[str | None]:
    directory = lb.maps.directory
    numbers = (lb.maps.names.select(directory, directory.dispatchers[KEY], name)[0] for name in names)
    return [directory.service_of(directory.entries[number]) if number else None for number in numbers]


def test_the_most_specific_name_wins(lb: Balancer) -> None:
    longest = "x" * 248 + ".test"
    serve(lb, named("all", "*.test"), named("a", "a.test", longest), named("below", "*.a.test"))
    names = "a.test", "b.test", "aa.test", "x.a.test", "x.y.a.test", longest, longest[1:], "test", "atest", ""
    assert chosen(lb, *names) == ["a", "all", "all", "below", "below", "a", "all", None, None, None]
    directory = lb.maps.directory
    assert lb.maps.names.select(directory, directory.dispatchers[KEY], "x.a.test")[1] == (
        "x.a.test: service below has *.a.test, the longest wildcard that covers it"
    )


def test_names_move_and_go_and_follow_a_new_dispatcher(lb: Balancer) -> None:
    serve(lb, REST, named("a", "1.test", "2.test", "3.test"))
    serve(lb, replace(REST, target_port=1), named("a", "1.test", target_port=2), named("b", "2.test"))
    assert chosen(lb, "1.test", "2.test", "3.test") == ["a", "b", "rest"]
    assert len(lb.table("server_names")) == 2
    dispatcher = lb.maps.directory.dispatchers[KEY]
    assert lb.table("directory")[0].listeners[dispatcher].rest == dispatcher
    serve(lb, named("b", "2.test"))
    written = lb.table("directory")[0].listeners[lb.maps.directory.dispatchers[KEY]]
    assert (written.rest, written.splicing) == (NO_LISTENER, Splicing.READS_NAMES)
    serve(lb)
    assert (len(lb.table("server_names")), lb.maps.names.verify()) == (0, [])


def test_a_restart_recognises_every_service_of_a_shared_port(lb: Balancer) -> None:
    listeners = named("a", "a.test"), named("b", "b.test"), named("c", "c.test")
    serve(lb, *listeners)
    before = directory_map.read(lb.table("directory")[0])
    settings = replace(SETTINGS, listeners=listeners[::-1])
    after = assign_numbers(settings.listeners, number_services(settings.by_service, before), before, before.entries)
    assert (after, after.services) == (lb.maps.directory, lb.maps.directory.services)


def test_a_write_that_fails_leaves_the_names_as_they_were(lb: Balancer, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(entries: Any) -> None:
        monkeypatch.undo()
        lb.table("server_names").update_many(entries)
        raise DataplaneError("no memory")

    serve(lb, named("a", "1.test", "2.test"))
    monkeypatch.setattr(lb.table("server_names"), "update_many", fail_once)
    with pytest.raises(DataplaneError):
        serve(lb, named("a", "1.test"), named("b", "2.test", "3.test"))
    assert chosen(lb, "1.test", "2.test", "3.test") == ["a", "a", None]
    assert not lb.maps.names.verify()


def test_missing_wrong_and_unknown_names_are_repaired(lb: Balancer) -> None:
    serve(lb, named("a", "*.test", *(f"{number}.test" for number in range(5_000))))
    table = lb.table("server_names")
    written = sorted(table.items())
    table.delete(written[0][0])
    table.update(written[1][0], 77)
    table.update(written[2][0].replace(b"tset", b"live"), written[2][1])
    lines = [*lb.maps.names.verify(), *lb.maps.names.verify()]
    assert lines
    assert sorted(table.items()) == written
    assert not [*lb.maps.names.verify(), *lb.maps.names.verify()]
