"""The packet path against the model, on frames that nobody would think of: at length, and with faults planted in it."""

import random
import re
import subprocess
import sys
from collections.abc import Iterator

import pytest

from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import verdicts
from tests.packet.dsr import on_one_cpu
from tests.packet.fuzz.__main__ import ROOT, repeat_command
from tests.packet.fuzz.harness import Harness, patched_source
from tests.packet.fuzz.mutants import MUTANTS
from tests.packet.fuzz.runner import Fuzzer
from tests.packet.fuzz.scenarios import SCENARIOS

WITHIN_S = 1_200
"""At idle priority, beside other tests."""
PARTS, EPOCHS_OF_A_PART, EPOCHS = 4, 350, 100
"""Of a thousand frames each: two million with the six that serve less."""
EPOCHS_FOR_A_MUTANT = 200
"""The plant that is hardest to find takes 4 on average, so that one in 10²⁰ runs would miss it."""
FLOATING = {"derived", "to_holder", "address_answered", "address_claimed", "not_held", "flow_awaited"}
REFUSED = {"banned", "denied"}
PROXY = {"proxy_sent", "proxy_repeated", "proxy_awaited", "proxy_refused"}  # fuzz/proxy.py reaches these
RARE = {"no_port", "no_room", "taking_over"} | FLOATING
"""Verdicts that need full tables, a change of layout, or several load balancers; other tests see to them."""


thorough = pytest.mark.thorough("a million frames")


@pytest.fixture
def one_cpu() -> Iterator[None]:
    """The counters are one array."""
    with on_one_cpu():
        yield


def fuzzed(scenario: str, epochs: int, part: int = 0) -> Fuzzer:
    """pytest-randomly seeds `random` before each test alike; the seed that it prints gives the same frames again."""
    seed = random.randrange(1 << 32) + part
    fuzzer = Fuzzer(
        Harness(SCENARIOS[scenario].settings, source(), explain=scenario == "all"), seed, SCENARIOS[scenario]
    )
    for number in range(epochs):
        failure = fuzzer.epoch(number)
        assert not failure, f"{failure}\n{repeat_command(scenario, seed, number)}"
    return fuzzer


@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf", "one_cpu")
def test_a_few_frames_agree_with_the_model() -> None:
    assert {"opened", "forwarded", "returned", "bridged", "tunnelled"} <= fuzzed("all", 50).verdicts.keys()


@thorough
@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf", "one_cpu")
@pytest.mark.parametrize("part", range(PARTS))
def test_the_packet_path_is_the_models(part: int) -> None:
    reached = fuzzed("all", EPOCHS_OF_A_PART, part).verdicts.keys()
    assert {verdict.name for verdict in verdicts()} - reached <= RARE | PROXY | REFUSED, "the frames do not reach these"


@thorough
@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf", "one_cpu")
@pytest.mark.parametrize("name", sorted(SCENARIOS.keys() - {"all", "floating", "routed"}))
def test_so_it_is_when_less_is_served(name: str) -> None:
    """Load constants differ, and tables may be too small for all."""
    fuzzed(name, EPOCHS)


@thorough
@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf", "one_cpu")
@pytest.mark.parametrize(("name", "never"), [("floating", set()), ("routed", {"derived", "to_holder"})])
def test_so_it_is_while_floating_addresses_move(name: str, never: set[str]) -> None:
    random.seed(name)
    assert FLOATING - fuzzed(name, EPOCHS).verdicts.keys() == never


@thorough
@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf")
def test_processes_share_the_epochs() -> None:
    command = [sys.executable, "-m", "tests.packet.fuzz", "--inputs", "20000", "--jobs", "2"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert not done.returncode, f"{done.stdout}\n{done.stderr}"
    assert list(map(int, re.findall(r"^(\d+) inputs", done.stdout, re.MULTILINE))) == [10_000, 10_000]


@thorough
@pytest.mark.timeout(WITHIN_S)
@pytest.mark.usefixtures("bpf", "one_cpu")
@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_fault_is_found(name: str) -> None:
    """Of whatever seed; and what shows it is made small, for the same frames have the same outcome again."""
    text = patched_source(source(), MUTANTS[name])
    fuzzer = Fuzzer(Harness(SCENARIOS["all"].settings, text, explain="explanation" in name), random.randrange(1 << 32))
    failures = (fuzzer.epoch(number) for number in range(EPOCHS_FOR_A_MUTANT))
    found = next((failure for failure in failures if failure), None)
    assert found, f"{fuzzer.inputs} inputs, and nobody noticed"
    assert len(found.inputs) < 20, "the sequence that shows it could be shorter"


def test_lists_and_bans_keep_out_whom_the_model_does() -> None:
    assert REFUSED | {"forwarded", "bridged", "tunnelled"} <= fuzzed("access", 8).verdicts.keys()
