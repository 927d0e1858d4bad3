"""List every build of every BPF program that a configuration can produce, and the verifier's budget for each."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from unittest.mock import patch

from e2e.kernel.verifier_guest import Build, Load
from gale.core.config.shared_config import SLOTS, FloatingAddress
from gale.dataplane.flows.migration import index_program
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.inspection.lost_frames import load_tracer
from gale.dataplane.programs.program import Secrets, load, load_source, sized
from gale.dataplane.settings import MODES, DataplaneSettings, Listener
from gale.linux.bpf import program_cache, shipped
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import BPF_DIRECTORY
from gale.node.prepare.programs import CLAMP, DECAP, DECAP_TC

FORWARDING_LIMIT, OTHERS_LIMIT = 300_000, 250_000
"""The verifier may process this many instructions, out of the million that the kernel allows."""

LOAD_SWITCHES = re.findall(r"#define (\w+) LOAD_SWITCH\(", (BPF_DIRECTORY / "load_constants.h").read_text())

_ATTACHED_NOWHERE = re.compile(
    r"gale_(explain_\w+|export|import|expire|count_flows|settle|kill|log|\w+_indexes|fingerprints)"
)
_PUBLIC, _SOURCES = ("192.0.2.80", "2001:db8::80"), ("10.0.0.2", "fd00::2")
_PREFIXES = "10.9.0.0/24", "fd09::/120"
_LISTENERS = tuple(
    Listener(mode, address, 80 + number, "tcp", 80, mode, affinity=True)
    for mode, number in MODES.items()
    for address in _PUBLIC
)
_PLAIN = DataplaneSettings("lo", "lo", "10.0.0.1", "fd00::1", _LISTENERS, SLOTS, 1 << 12, tunnel_sources=_PREFIXES)

SETTINGS = {
    "plain": _PLAIN,
    "floating": replace(_PLAIN, floating=(FloatingAddress(_PUBLIC, _SOURCES),)),
    "routed": replace(_PLAIN, floating=(FloatingAddress(_PUBLIC, _SOURCES, routed=True),)),
}
"""These settings cover each combination of the compile-time switches, which test_verifier.py checks."""
NODE, TRACER = "node", "tracer"
NAMES = *SETTINGS, NODE, TRACER


def bound(program: str) -> int:
    """Return how many instructions the verifier may process for a program."""
    return OTHERS_LIMIT if _ATTACHED_NOWHERE.fullmatch(program) else FORWARDING_LIMIT


def builds(name: str) -> list[Build]:
    """Return what gale compiles for one of NAMES, by recording it while the programs are loaded on this kernel."""
    recorded: list[tuple[Compiled, Mapping[str, str]]] = []
    compile_or_read = program_cache.compiled

    def noted(text: bytes, cflags: Sequence[str], programs: Mapping[str, str]) -> tuple[Compiled, Path | None]:
        compiled, file = compile_or_read(text, cflags, programs)
        recorded.append((compiled, programs))
        return compiled, file

    with patch.object(program_cache, "compiled", noted):
        load_constants = load_all(name)
    return [
        Build(
            replace(compiled, maps={number: sized(layout, load_constants) for number, layout in compiled.maps.items()}),
            [
                variant
                for program, kind in programs.items()
                for variant in _loads(compiled, program, kind, load_constants)
            ],
        )
        for compiled, programs in recorded
    ]


def shipped_builds(name: str, folder: Path) -> list[Build]:
    """Return the same as `builds`, but from a package's folder of compiled programs. Fails if one is missing there."""
    missing = AssertionError(f"{folder} lacks a program of the build {name}")
    with (
        patch.object(shipped, "DIRECTORY", folder),
        patch.object(program_cache, "_directory", side_effect=missing),
    ):
        return builds(name)


def load_all(name: str) -> Mapping[str, int]:
    """Load all programs of a build, and return its load-time constants."""
    if name == TRACER:
        return load_tracer().load_constants
    if name == NODE:
        return load_source(source("node/decap.c"), [], {DECAP: "xdp", DECAP_TC: "tc", CLAMP: "tc"}).load_constants
    program = load(SETTINGS[name], secrets=Secrets.shared(b"the same figures each time"))
    for beside in (explainers, index_program):
        beside(program).close()
    return program.load_constants


def _loads(compiled: Compiled, program: str, kind: str, load_constants: Mapping[str, int]) -> Iterator[Load]:
    """Yield one load for each combination of load-time switches that changes the program's instructions."""
    known = set[bytes]()
    for values in product((1, 0), repeat=len(LOAD_SWITCHES)):
        switched = {**load_constants, **dict(zip(LOAD_SWITCHES, values, strict=True))}
        code = compiled.linked(program, dict.fromkeys(compiled.maps, 0), switched)
        if code not in known:
            known.add(code)
            yield Load(program, kind, switched)
