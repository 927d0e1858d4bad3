"""Check that the C headers and the Python code agree on the verdicts and limits that both define."""

import re

from gale.core.changes.validation import FLOATING_MAX
from gale.core.config.config_change import SERVICES_MAX
from gale.core.config.endpoints import LISTENERS_MAX
from gale.dataplane.flows.sharing import BATCH_FLOWS, FLOATING_NUMBERS
from gale.dataplane.listening.directory_map import CHAIN_MAX
from gale.linux.bpf.headers import BPF_DIRECTORY, VERDICT_SLOTS, Action, verdicts
from tests.packet.balancer import Balancer


def test_every_verdict_is_read_from_the_header() -> None:
    """Python knows every verdict that verdict.h lists, in the same order."""
    names = re.findall(r"VERDICT\((\w+),", (BPF_DIRECTORY / "verdict.h").read_text().split("#define VERDICTS")[1])
    assert [verdict.name for verdict in verdicts()] == [name.lower() for name in names]
    assert len(names) == len(set(names))


def test_the_verdict_map_has_a_counter_for_every_verdict(balancer: Balancer) -> None:
    assert len(balancer.table("verdicts")) == VERDICT_SLOTS >= len(verdicts())


def test_each_action_is_used() -> None:
    assert {verdict.action for verdict in verdicts()} == set(Action)


def test_the_limit_of_a_listener_chain_is_the_same_in_c_and_python() -> None:
    text = (BPF_DIRECTORY / "lookup/listeners.c").read_text()
    assert f"#define CHAIN_MAX {CHAIN_MAX} " in text


def test_the_size_of_a_batch_of_flows_is_the_same_in_c_and_python() -> None:
    assert f"#define BATCH_FLOWS {BATCH_FLOWS} " in (BPF_DIRECTORY / "failover/flow_batch.h").read_text()


def test_the_maps_have_capacity_for_everything_that_the_cluster_accepts() -> None:
    """Number 0 means none, and a new service never reuses the number of one that the same change removes."""
    text = (BPF_DIRECTORY / "abi.h").read_text()

    def defined(name: str) -> list[int]:
        return [int(value) for value in re.findall(rf"#define {name} (\d+)", text)]

    assert defined("FLOATING_ADDRESSES") == [FLOATING_NUMBERS]
    assert FLOATING_NUMBERS > FLOATING_MAX
    assert defined("LISTENERS") == [LISTENERS_MAX + 1]
    assert defined("SERVICES") == [2 * SERVICES_MAX]
