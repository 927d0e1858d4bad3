"""Test that the packet path has room: eight verdicts, eight options and two maps are added to a copy of its sources.

The room is meant to be used. A change that needs some of it lowers the figures below, and says so in its commit.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from e2e.kernel.verifier import violations
from e2e.kernel.verifier_guest import verify
from gale.dataplane.listening import directory_map
from gale.dataplane.maps import Maps
from gale.dataplane.programs.pins import _DESCRIBED
from gale.dataplane.programs.program import PUBLIC_PROGRAM, load
from gale.dataplane.settings import Listener, ListenerOption
from gale.linux.bpf import compiler
from gale.linux.bpf.headers import BPF_DIRECTORY, verdicts
from gale.linux.bpf.test_run import run_program
from tests.packet import margins
from tests.packet.builds import SETTINGS, builds
from tests.packet.packets import VIP, FrameBuilder

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("bpf"), pytest.mark.timeout(400)]

FEATURES, MAPS, STACK, FRAMES = 8, 2, 0, 1
"""Each feature has a verdict and an option. The other figures are what gale_public leaves free of `margins`."""

BUILD = "routed"  # This one has the most maps.
XDP_ACTIONS = {"DROP": 1, "PASS": 2, "REPLY": 3, "KEEP": 1}
ACTIONS = [list(XDP_ACTIONS)[number % len(XDP_ACTIONS)] for number in range(FEATURES)]
OPTIONS = [1 << 31 - number for number in range(FEATURES)]


def add_features(folder: Path) -> None:
    """Add features that each count their listener's packets in a new map, and end them with a new verdict."""

    def insert(file: str, before: str, lines: list[str]) -> None:
        text = (folder / file).read_text()
        assert text.count(before) == 1, f"{file}: {before}"
        (folder / file).write_text(text.replace(before, "".join(lines) + before))

    new_verdicts = [f' VERDICT(NEW_{number}, {action}, "new")' for number, action in enumerate(ACTIONS)]
    insert("verdict.h", "\n\nenum verdict {", new_verdicts)
    insert("abi.h", "    PROXY_PROTOCOL = 1,", [f"OPTION_{number} = {bit}U,\n" for number, bit in enumerate(OPTIONS)])
    insert("maps.h", "BPF_ARRAY(explanation,", [f"BPF_ARRAY(new_{number}, __u64, 1);\n" for number in range(MAPS)])
    features = [
        f"if (has_option(meta->listener, OPTION_{number}) && (count = new_{number % MAPS}.lookup(&zero)))"
        f" return ++*count, NEW_{number};\n"
        for number in range(FEATURES)
    ]
    start = "enum verdict new_features(struct packet_meta *meta) {\n__u32 zero = 0; __u64 *count;\n"
    function = [start, "if (!meta) return UNDECIDED;\n", *features, "return UNDECIDED;\n}\n"]
    insert("entry/public.c", "/* Run the steps of the full path,", function)
    call = "if ((verdict = CALL(new_features, meta)) != UNDECIDED) return verdict;\n"
    insert("entry/public.c", "    if (takes_bypass(meta))", [call])


def test_features_fit_without_changing_what_a_takeover_reads(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    # With round_robin, each SYN takes the full path.
    options = [ListenerOption.ROUND_ROBIN | bit for bit in OPTIONS]
    listeners = [Listener(f"s{n}", VIP, 1000 + n, "tcp", 80, options=option) for n, option in enumerate(options)]
    settings = replace(SETTINGS[BUILD], listeners=tuple(listeners))
    present, maps_before = load(settings), margins.usages(BUILD)[PUBLIC_PROGRAM].maps
    add_features(shutil.copytree(BPF_DIRECTORY, tmp_path / "bpf"))
    monkeypatch.setattr(compiler, "BPF_DIRECTORY", tmp_path / "bpf")
    grown = load(settings)
    for name in _DESCRIBED:
        assert grown.maps[name].layout == present.maps[name].layout

    Maps(grown, settings)
    for listener, action in zip(listeners, ACTIONS, strict=True):
        syn = FrameBuilder(4, "tcp").from_client("S", dport=listener.port)
        assert run_program(grown.public_fd, bytes(syn)).returned == XDP_ACTIONS[action]
    counts = [count for (count,) in grown.maps["verdicts"].totals().values()]
    assert counts[: len(verdicts()) + FEATURES] == [0] * len(verdicts()) + [1] * FEATURES
    assert sum(grown.maps[f"new_{number}"][0].value for number in range(MAPS)) == FEATURES
    taken_over = directory_map.read(grown.maps["directory"][0]).entries.values()
    assert {entry.options for entry in taken_over} == set(options)

    assert maps_before + MAPS == margins.usages(BUILD)[PUBLIC_PROGRAM].maps <= margins.MAPS_MAX
    forwarding = builds(BUILD)[0]
    loads = [variant for variant in forwarding.loads if variant.program == PUBLIC_PROGRAM][:1]  # All switches are on.
    assert not list(violations([(BUILD, *result) for result in verify(forwarding._replace(loads=loads))], 1))
    assert margins.usages(BUILD)[PUBLIC_PROGRAM].stack <= margins.STACK_MAX


@pytest.mark.parametrize("build", SETTINGS)
def test_the_deepest_chain_of_calls_can_grow(build: str) -> None:
    usage = margins.usages(build)[PUBLIC_PROGRAM]
    assert usage.stack + STACK <= margins.STACK_MAX, usage.chain
    assert usage.frames + FRAMES <= margins.FRAMES_MAX
