"""Run the fuzzer: compare the packet path with the oracle on random frames, and check that it detects mutants."""

import random
import re
import subprocess
import sys

import pytest

from gale.dataplane.balancing.limits import LIMIT_OF_VERDICT
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import verdicts
from tests.packet.dsr import on_one_cpu
from tests.packet.fuzz.__main__ import ROOT, repeat_command
from tests.packet.fuzz.harness import Harness, patched_source
from tests.packet.fuzz.mutants import MUTANTS, SPLICING_MUTANTS
from tests.packet.fuzz.runner import Fuzzer
from tests.packet.fuzz.scenarios import SCENARIOS

WITHIN_S = 600
# An epoch has a thousand frames. Together with the smaller scenarios, that makes about two million.
PARTS, EPOCHS_OF_A_PART, EPOCHS = 4, 350, 100
EPOCHS_FOR_A_MUTANT = 200
"""The hardest mutant takes 4 epochs on average to detect, so about one run in 10²⁰ would miss it."""
FLOATING = {"to_holder", "address_answered", "address_claimed", "not_held", "flow_awaited"}
REFUSED = {"banned", "denied"}
PROXY = {"proxy_sent", "proxy_repeated", "proxy_awaited", "proxy_refused"}  # fuzz/proxy.py reaches these.
SPLICING = {"cookie_sent", "cookie_unproved", "bad_checksum", "unknown_name", "name_denied", "node_reset"}
SPLICING |= {"hello_kept", "hello_acked", "hello_sent", "hello_displaced", "splice_failed", "splice_awaited"}
RARE = {"no_port", "no_room", "taking_over", "wrong_connection"} | FLOATING
RARE |= {"flow_mirrored", "mirror_refused", "probe_answered", "client_probed", "copy_expired", "derived"}
"""These verdicts need full tables, a change of layout or several load balancers, or no longer occur."""

pytestmark = [pytest.mark.thorough("the fuzzer has its own build"), pytest.mark.timeout(WITHIN_S)]


@on_one_cpu()  # The harness replaces the per-CPU verdict counters by a single array.
def fuzzed(scenario: str, epochs: int, part: int = 0) -> Fuzzer:
    """Run epochs of a scenario, fail on any difference from the oracle, and return the fuzzer.

    pytest-randomly seeds `random` before each test, so the seed that it prints reproduces the frames.
    """
    seed = random.randrange(1 << 32) + part
    fuzzer = Fuzzer(
        Harness(SCENARIOS[scenario].settings, source(), explain=scenario == "all"), seed, SCENARIOS[scenario]
    )
    for number in range(epochs):
        failure = fuzzer.epoch(number)
        assert not failure, f"{failure}\n{repeat_command(scenario, seed, number)}"
    assert fuzzer.harness.returned_in_xdp or "private" not in fuzzer.harness.sides
    return fuzzer


def test_a_few_frames_agree_with_the_model() -> None:
    assert {"opened", "forwarded", "returned", "bridged", "tunnelled"} <= fuzzed("all", 50).verdicts.keys()


@pytest.mark.release("it takes this many frames to reach every verdict")
@pytest.mark.parametrize("part", range(PARTS))
def test_the_packet_path_agrees_with_the_model(part: int) -> None:
    reached = fuzzed("all", EPOCHS_OF_A_PART, part).verdicts.keys()
    elsewhere = RARE | PROXY | REFUSED | SPLICING | LIMIT_OF_VERDICT.keys()
    assert {verdict.name for verdict in verdicts()} - reached <= elsewhere, "the frames do not reach these"


@pytest.mark.release
@pytest.mark.parametrize("name", sorted(SCENARIOS.keys() - {"all", "floating", "routed", "splicing"}))
def test_smaller_configurations_agree_with_the_model(name: str) -> None:
    """The load-time constants differ, and the tables may be too small for all flows."""
    limits = fuzzed(name, EPOCHS).harness.maps.limits
    assert name != "limits" or limits.take_refused("same").keys() == set(LIMIT_OF_VERDICT.values())


@pytest.mark.release("each needs another build of the fuzzer")
@pytest.mark.parametrize(("name", "never"), [("floating", set()), ("routed", {"to_holder"})])
def test_moving_floating_addresses_agree_with_the_model(name: str, never: set[str]) -> None:
    random.seed(name)
    assert FLOATING - fuzzed(name, EPOCHS).verdicts.keys() == never


@pytest.mark.parametrize("epochs", [8, pytest.param(60, marks=pytest.mark.release)])
def test_spliced_connections_agree_with_the_model(epochs: int) -> None:
    """Only a full store displaces connections, which test_hellos.py covers."""
    random.seed(epochs)
    assert SPLICING - fuzzed("splicing", epochs).verdicts.keys() == {"hello_displaced"}


@pytest.mark.release("it tests the fuzzer, not gale")
def test_processes_share_the_epochs() -> None:
    command = [sys.executable, "-m", "tests.packet.fuzz", "--inputs", "20000", "--jobs", "2"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert not done.returncode, f"{done.stdout}\n{done.stderr}"
    assert list(map(int, re.findall(r"^(\d+) inputs", done.stdout, re.MULTILINE))) == [10_000, 10_000]


@pytest.mark.release("each mutant is compiled")
@pytest.mark.parametrize("name", MUTANTS)
@on_one_cpu()
def test_a_mutant_is_detected(name: str) -> None:
    """This holds for any seed. The failing sequence can be shrunk, because the same frames give the same result."""
    text = patched_source(source(), MUTANTS[name])
    fuzzer = Fuzzer(Harness(SCENARIOS["all"].settings, text, explain="explanation" in name), random.randrange(1 << 32))
    failures = (fuzzer.epoch(number) for number in range(EPOCHS_FOR_A_MUTANT))
    first_failure = next((failure for failure in failures if failure), None)
    assert first_failure, f"{fuzzer.inputs} inputs, and nobody noticed"
    assert len(first_failure.inputs) < 20, "the sequence that shows it could be shorter"


@pytest.mark.release("each mutant is compiled")
@pytest.mark.parametrize("name", SPLICING_MUTANTS)
@on_one_cpu()
def test_a_mutant_of_splicing_is_detected(name: str) -> None:
    scenario = SCENARIOS["splicing"]
    harness = Harness(scenario.settings, patched_source(source(), SPLICING_MUTANTS[name]), explain=False)
    fuzzer = Fuzzer(harness, 1, scenario)
    assert any(fuzzer.epoch(number) for number in range(EPOCHS_FOR_A_MUTANT)), "nobody noticed"


@pytest.mark.parametrize("name", [*MUTANTS, *SPLICING_MUTANTS])
def test_every_mutant_still_fits_the_source(name: str) -> None:
    assert patched_source(source(), {**MUTANTS, **SPLICING_MUTANTS}[name]) != patched_source(source(), ())


def test_lists_and_bans_agree_with_the_model() -> None:
    assert REFUSED | {"forwarded", "bridged", "tunnelled"} <= fuzzed("access", 8).verdicts.keys()
