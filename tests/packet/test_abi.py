"""The C headers and Python agree, where both say something."""

import re

from gale.dataplane.directory_map import CHAIN_MAX
from gale.dataplane.settings import FLOATING_MAX
from gale.linux.bpf.headers import BPF_DIRECTORY, Action, verdicts
from tests.packet.balancer import Balancer


def test_every_verdict_is_read_from_the_header() -> None:
    """What follows VERDICT( in the list, apart from the macro's own parameter, is a verdict that Python knows."""
    names = re.findall(r"VERDICT\((\w+),", (BPF_DIRECTORY / "verdict.h").read_text().split("#define VERDICTS")[1])
    assert [verdict.name for verdict in verdicts()] == [name.lower() for name in names]
    assert len(names) == len(set(names))


def test_the_map_of_counters_has_a_place_for_each(balancer: Balancer) -> None:
    assert len(balancer.table("verdicts")) == len(verdicts())


def test_each_action_is_used() -> None:
    assert {verdict.action for verdict in verdicts()} == set(Action)


def test_the_longest_chain_of_listeners() -> None:
    text = (BPF_DIRECTORY / "listeners.c").read_text()
    assert f"#define CHAIN_MAX {CHAIN_MAX} " in text


def test_the_most_floating_addresses() -> None:
    assert f"#define FLOATING_ADDRESSES {FLOATING_MAX + 1} " in (BPF_DIRECTORY / "abi.h").read_text()
