"""Checks the stages in which the data plane gets from its running settings to the wanted ones."""

import random
from dataclasses import replace

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.listening.directory import Directory
from gale.dataplane.listening.listeners import assign_numbers, with_changed_services
from gale.dataplane.replacing import stages
from gale.dataplane.settings import PROXY, DataplaneSettings, Listener, ListenerOption

VIP = "192.0.2.1"
WEB = Listener("web", VIP, 80, "tcp", 80)
PLAIN = DataplaneSettings("public", "private", "10.0.0.1", None, (WEB,), 16)


def random_settings(chance: random.Random) -> DataplaneSettings:
    listeners = []
    for port in range(1, 6):
        nameless, *named = chance.sample("abcde", 4)
        names = chance.sample(["one", "two", "three", "four"], chance.randrange(4))
        listeners += [
            Listener(service, VIP, port, "tcp", 1, server_names=(name,))
            for service, name in zip(named, names, strict=False)
        ]
        if chance.random() < 0.6:
            mode = "l4" if names else chance.choice(["l2", "l4"])
            listeners.append(Listener(nameless, VIP, port, "tcp", chance.choice([1, 2]), mode))
    return replace(PLAIN, listeners=tuple(listeners))


def owners(directory: Directory) -> dict[tuple[int, tuple[str, ...]], tuple[str, str, int]]:
    return {
        (entry.port, entry.server_names): (directory.service_of(entry), entry.mode, entry.target_port)
        for entry in directory.entries.values()
        if entry.served and not entry.is_placeholder
    }


def test_between_portions_each_port_and_name_has_its_old_or_its_new_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stages, "PORTION_MAX", 1)
    for seed in range(60):
        chance = random.Random(seed)
        running, goal = random_settings(chance), random_settings(chance)
        directory = assign_numbers(running.listeners, running.services)
        old, new = owners(directory), owners(assign_numbers(goal.listeners, goal.services))
        for settings, keys in stages.portions(running, goal):
            assert len(keys) == 1
            directory = with_changed_services(directory, settings, settings.changed_services(running), 0, 0, keys)
            running, now = settings, owners(directory)
            assert all(now.get(key) in (old.get(key), new.get(key)) for key in old | new | now), seed
            assert settings.shared_keys <= directory.dispatchers.keys(), seed
        assert owners(directory) == new, seed


def test_a_service_goes_before_its_floating_address() -> None:
    running = replace(PLAIN, floating=(FloatingAddress((VIP,), ("10.0.0.50",)),))
    wanted = replace(PLAIN, listeners=())
    first = stages.next_goal(running, wanted)
    assert first == replace(running, listeners=())
    assert stages.next_goal(first, wanted) is wanted
    assert stages.next_goal(running, PLAIN) is PLAIN


def test_a_service_leaves_l4_before_its_address_floats_without_a_source() -> None:
    wanted = replace(PLAIN, listeners=(replace(WEB, mode="l2"),), floating=(FloatingAddress((VIP,), ()),))
    first = stages.next_goal(PLAIN, wanted)
    assert first == replace(wanted, floating=())
    assert stages.for_swap(PLAIN, first).features == {"l2", "l4"}
    assert stages.next_goal(first, wanted) is wanted


def test_the_room_for_the_proxy_protocol_goes_with_its_last_service() -> None:
    """Programs without mode l4 cannot have that room, so asking for it would replace them for ever."""
    proxied = replace(PLAIN, listeners=(replace(PLAIN.listeners[0], options=ListenerOption.PROXY_PROTOCOL),))
    running = stages.for_swap(PLAIN, proxied)
    assert PROXY in running.features
    assert PROXY not in stages.for_swap(running, running).features
