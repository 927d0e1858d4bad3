"""Check that the C headers and the Python code agree on the verdicts and limits that both define."""

import re

import pytest

from gale.core.changes.validation import FLOATING_MAX
from gale.core.config.config_change import SERVICES_MAX
from gale.core.config.endpoints import LISTENERS_MAX
from gale.dataplane.flows.sharing import BATCH_FLOWS, FLOATING_NUMBERS
from gale.dataplane.listening.directory_map import CHAIN_MAX
from gale.dataplane.programs import program
from gale.linux.bpf.headers import BPF_DIRECTORY, VERDICT_SLOTS, Action, verdicts
from tests.packet.balancer import Balancer


def test_every_verdict_is_read_from_the_header() -> None:
    """Python knows every verdict that verdict.h lists, in the same order."""
    names = re.findall(r"VERDICT\((\w+),", (BPF_DIRECTORY / "verdict.h").read_text().split("#define VERDICTS")[1])
    assert [verdict.name for verdict in verdicts()] == [name.lower() for name in names]
    assert len(names) == len(set(names))
    assert {verdict.action for verdict in verdicts()} == set(Action)


def test_the_verdict_map_has_a_counter_for_every_verdict(balancer: Balancer) -> None:
    assert len(balancer.table("verdicts")) == VERDICT_SLOTS >= len(verdicts())


@pytest.mark.parametrize(
    ("file", "name", "value"),
    [
        ("lookup/listeners.c", "CHAIN_MAX", CHAIN_MAX),
        ("failover/flow_batch.h", "BATCH_FLOWS", BATCH_FLOWS),
        ("flows/flow.h", "FLOW_WAYS", program.FLOW_WAYS),
        ("abi.h", "SERVICES", program.SERVICES),
        ("nat/handshake_counters.h", "HANDSHAKE_KINDS", program.HANDSHAKE_KINDS),
        # Number 0 means none, and a new service never reuses the number of one that the same change removes.
        ("abi.h", "FLOATING_ADDRESSES", FLOATING_NUMBERS),
        ("abi.h", "LISTENERS", LISTENERS_MAX + 1),
        ("abi.h", "SERVICES", 2 * SERVICES_MAX),
    ],
)
def test_the_packet_path_has_room_for_everything_that_python_accepts(file: str, name: str, value: int) -> None:
    assert re.findall(rf"#define {name} (\d+)", (BPF_DIRECTORY / file).read_text()) == [str(value)]
    assert FLOATING_NUMBERS > FLOATING_MAX
