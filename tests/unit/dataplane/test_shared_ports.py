"""Tests the listeners of services that share a port by server name, as the services change and gale-lb restarts."""

from collections.abc import Iterable
from dataclasses import replace
from random import Random

import pytest

from gale.core.config.networks import AccessList
from gale.dataplane.listening.directory import NO_SERVICE, Directory, service_tag
from gale.dataplane.listening.listeners import assign_numbers, number_services, with_changed_services
from gale.dataplane.listening.services import merge_listeners
from gale.dataplane.settings import DataplaneSettings, Listener, Splicing
from gale.errors import DataplaneError

VIP = "192.0.2.1"
KEY = VIP, 443, "tcp"
OFFICE = AccessList.of(("10.0.0.0/8",))
REST = Listener("rest", *KEY, 8443)
SHOP = replace(REST, service="shop", server_names=("shop.test",))
BLOG = replace(REST, service="blog", server_names=("blog.test",))


def settings_of(listeners: Iterable[Listener]) -> DataplaneSettings:
    return DataplaneSettings("public", "private", "10.0.0.1", None, tuple(listeners), 16)


class Machine:
    """A Machine follows changes as the data plane does, either in place or by a restart."""

    def __init__(self, restarts: bool, *listeners: Listener) -> None:
        self.restarts, self.settings = restarts, settings_of(listeners)
        self.directory = assign_numbers(listeners, self.settings.services)

    def serve(self, *listeners: Listener) -> None:
        before, self.settings, old = self.settings.by_service, settings_of(listeners), self.directory
        after = self.settings.by_service
        if self.restarts:
            # The map has tags instead of names, and does not show which named listeners are served.
            entries = {number: replace(entry, server_names=()) for number, entry in old.entries.items()}
            entries |= {number: replace(entries[number], served=True) for number in old.named}
            old = Directory(entries, tags={service_tag(name): number for name, number in old.numbers.items()})
            self.directory = assign_numbers(listeners, number_services(after, old), old, old.entries)
        else:
            changed = [name for name in {**before, **after} if before.get(name) != after.get(name)]
            self.directory = with_changed_services(old, self.settings, changed, 0, 0)

    def number(self, service: str, key: tuple[str, int, str] = KEY) -> int:
        """Return the listener that a service's new flows get."""
        entries = self.directory.entries.items()
        (number,) = (n for n, entry in entries if entry.served and entry.key == key and self.owner(n) == service)
        return number

    def owner(self, number: int) -> str:
        return self.directory.service_of(self.directory.entries[number])

    def finds(self, number: int) -> bool:
        """Return whether a client's packet can still find the flows of a listener."""
        entry = self.directory.entries[number]
        if entry.named:
            return entry.key in self.directory.dispatchers
        return any(number in (n, other.previous) for n, other in self.directory.entries.items() if other.chained)


either_way = pytest.mark.parametrize("restarts", [False, True], ids=["in place", "restart"])


@either_way
def test_the_service_without_names_keeps_its_listener_while_others_come_and_go(restarts: bool) -> None:
    machine = Machine(restarts, REST)
    alone = machine.directory.entries[rest := machine.number("rest")]
    machine.serve(SHOP, REST)
    assert machine.directory.dispatchers == {KEY: rest}
    shop = machine.number("shop")
    machine.serve(REST)
    assert (machine.directory.entries[rest], machine.owner(shop)) == (alone, "")


@either_way
def test_a_service_keeps_its_flows_when_it_gets_names_and_when_it_loses_them(restarts: bool) -> None:
    plain_shop = replace(SHOP, server_names=())
    machine = Machine(restarts, plain_shop)
    plain = machine.number("shop")
    machine.serve(BLOG, replace(SHOP, access=OFFICE), REST)
    assert (machine.owner(plain), machine.finds(plain)) == ("shop", True)
    assert machine.directory.access_digests[plain] == OFFICE.digest
    named = machine.number("shop")
    machine.serve(plain_shop)
    assert (machine.owner(named), machine.finds(named)) == ("shop", True)
    assert not machine.directory.without({named}).with_dispatchers().dispatchers


@either_way
def test_a_port_without_a_nameless_service_has_a_placeholder(restarts: bool) -> None:
    machine = Machine(restarts, REST, SHOP)
    rest, shop = machine.number("rest"), machine.number("shop")
    machine.serve(SHOP)
    dispatcher = machine.directory.dispatchers[KEY]
    assert machine.directory.entries[dispatcher].is_placeholder
    assert (machine.owner(rest), machine.number("shop")) == ("", shop)
    machine.serve(SHOP, BLOG)
    assert machine.directory.dispatchers == {KEY: dispatcher}
    machine.serve()
    assert not any(entry.served or entry.service != NO_SERVICE for entry in machine.directory.entries.values())


@pytest.mark.parametrize(
    ("listeners", "access", "own_list"),
    [
        ((replace(SHOP, access=OFFICE), replace(BLOG, access=OFFICE)), OFFICE.digest, False),
        ((replace(SHOP, access=OFFICE), BLOG), 0, True),
        ((replace(REST, access=OFFICE), BLOG), OFFICE.digest, True),
        ((REST, replace(BLOG, access=OFFICE)), 0, True),
        ((REST, BLOG), 0, False),
    ],
)
def test_the_dispatcher_applies_a_list_to_everybody_only_if_all_services_have_it(
    listeners: tuple[Listener, ...], access: int, own_list: bool
) -> None:
    directory = Machine(False, *listeners).directory
    dispatcher = directory.entries[directory.dispatchers[KEY]]
    assert (dispatcher.access, Splicing.OWN_LIST in dispatcher.splicing) == (access, own_list)


def test_a_change_leaves_the_other_named_listeners_alone() -> None:
    machine = Machine(False, REST, SHOP, BLOG)
    blog = machine.directory.entries[machine.number("blog")]
    machine.serve(replace(REST, target_port=1), replace(SHOP, server_names=("other.test",)), BLOG)
    assert machine.directory.entries[machine.number("blog")] is blog


@pytest.mark.parametrize("seed", range(10))
def test_named_flows_last_as_long_as_their_service_stays_at_their_port(seed: int) -> None:
    rng, machine = Random(seed), Machine(False)
    wanted: dict[str, list[Listener]] = {}
    flows: dict[int, Listener] = {}
    for _ in range(60):
        name, ports = rng.choice("abcd"), rng.choice(((), (443,), (443,), (8443,), (443, 8443)))
        keys = {"target_port": rng.choice((1, 2)), "access": rng.choice((None, OFFICE))}
        names = rng.choice(((), (f"{name}.test",), (f"*.{name}.test",)))
        changed = wanted | {name: [replace(REST, service=name, port=p, server_names=names, **keys) for p in ports]}
        listeners = [listener for own in changed.values() for listener in own]
        nameless = [listener.key for listener in listeners if not listener.server_names]
        if len(set(nameless)) < len(nameless):
            continue
        wanted, machine.restarts = changed, rng.random() < 0.3
        machine.serve(*listeners)
        entries = machine.directory.entries
        now = {(listener.service, listener.key): listener for listener in listeners}
        for number, opened in list(flows.items()):
            if current := now.get((opened.service, opened.key)):
                assert (machine.owner(number), machine.finds(number)) == (opened.service, True)
                assert (entries[number].named, entries[number].target_port) == (True, opened.target_port)
                assert entries[number].access == (current.access.digest if current.access else 0)
            else:
                assert machine.owner(number) == ""
                del flows[number]
        for listener in listeners:
            entry = entries[number := machine.number(listener.service, listener.key)]
            assert (entry.server_names, entry.target_port) == (listener.server_names, listener.target_port)
            flows |= {number: listener} if listener.server_names else {}
        chained = sorted(entry.key for entry in entries.values() if entry.chained)
        assert chained == sorted({listener.key for listener in listeners})
        assert machine.directory.dispatchers.keys() == {opened.key for opened in flows.values()}


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (SHOP, replace(BLOG, server_names=("a.test", "shop.test")), "service shop has shop.test at 192.0.2.1 port 443"),
        (SHOP, replace(REST, mode="l3"), "service shop has 192.0.2.1 port 443/tcp"),
        (replace(REST, mode="l2"), SHOP, "service rest has 192.0.2.1 port 443/tcp"),
    ],
)
def test_a_conflict_that_only_this_machine_can_see_is_refused(first: Listener, second: Listener, words: str) -> None:
    refusals: list[str] = []
    present = {first.service: [first]}
    assert merge_listeners(present, {**present, second.service: [second]}, refusals) == (first,)
    assert words in refusals[0]
    with pytest.raises(DataplaneError, match=words):
        settings_of([first, second])
