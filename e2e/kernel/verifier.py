"""Checks the shipped programs against the bounds of tests/packet/builds.py on other kernels.

This is `scripts/kernel-e2e verifier`. This machine compiles the programs as it does for a package, and a guest for each
kernel only loads them. The table has the most instructions that each verifier has processed, of all combinations of
load-time switches. Programs for another processor are loaded too, but only with all switches on, which saves minutes.
"""

import argparse
import json
import pickle
import platform
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.verifier_guest import RESULT, Build, verify
from gale.dataplane.programs.builds import all_builds
from gale.dataplane.programs.program import compile_time_constants
from gale.linux.bpf import atomics
from gale.linux.bpf.package_build import compile_into
from tests.packet.builds import NAMES, SETTINGS, bound, shipped_builds

WITHIN_S = 3000
_OTHER_PROCESSOR = "aarch64"

Result = tuple[str, str, int | str]
"""A Result has the build, the program, and either the verified instructions or the reason for a rejection."""


def on_kernel(kernel: Path, file: Path) -> list[Result]:
    """Load the pickled builds in `file` on another kernel. Exit with the console's last lines if the guest fails."""
    command = f"dmesg -n 1; {vm.in_this_folder([sys.executable, '-S', '-m', 'e2e.kernel.verifier_guest', str(file)])}"
    console: list[str] = []
    if vm.run(kernel, command, WITHIN_S, options=vm.ONE_PLAIN_PROCESSOR, show=console.append):
        sys.exit("\n".join([*console[-30:], f"{kernel.name}: the guest has failed"]))
    return [tuple(json.loads(line.partition(RESULT)[2])) for line in console if RESULT in line]


def violations(results: Sequence[Result], expected: int) -> Iterator[str]:
    """Yield a message for each program that was rejected or exceeds its limit, and one if results are missing."""
    if len(results) != expected:
        yield f"{len(results)} of {expected} programs were tried"
    for build, program, result in dict.fromkeys(results):
        limit = bound(program)
        if isinstance(result, str):
            yield f"{build}: {result}"
        elif not 0 < result < limit:
            yield f"{build}: {program}: {result:,} instructions, and fewer than {limit:,} are allowed"


def table(by_kernel: Mapping[str, Sequence[Result]]) -> Iterator[str]:
    yield f"{'':<40}" + "".join(f"{kernel.partition('-')[0].partition('+')[0]:>10}" for kernel in by_kernel)
    for row in dict.fromkeys(result[:2] for results in by_kernel.values() for result in results):
        cells = (_most([result[2] for result in results if result[:2] == row]) for results in by_kernel.values())
        yield f"{row[0]:<18}{row[1]:<22}" + "".join(f"{cell:>10}" for cell in cells)


def _most(results: Sequence[int | str]) -> str:
    return f"{max(results):,}" if results and all(isinstance(result, int) for result in results) else "refused"


def shipped_cases(name: str, is_quick: bool) -> Iterator[tuple[str, Build]]:
    """Compile one of NAMES as for a package, and yield its builds for every processor, each with a label."""
    flags = compile_time_constants(SETTINGS[name]) if name in SETTINGS else []
    wanted = [(text, cflags) for text, cflags in all_builds() if flags in (cflags, cflags[:-1])]
    with tempfile.TemporaryDirectory() as folder:
        compile_into(Path(folder), wanted)
        for compiled, loads in shipped_builds(name, Path(folder)):
            first_loads = list({load.program: load for load in reversed(loads)}.values())
            yield name, Build(compiled, first_loads if is_quick else loads)
            programs = {program: atomics.resolve(code, _OTHER_PROCESSOR) for program, code in compiled.programs.items()}
            yield f"{name}, {_OTHER_PROCESSOR}", Build(replace(compiled, programs=programs), first_loads)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kernels", type=Path, nargs="+", help="unpacked packages")
    parser.add_argument("--build", choices=NAMES, action="append", help="only this one")
    parser.add_argument("--quick", action="store_true", help="load each program only with all switches on")
    options = parser.parse_args()
    names = options.build or NAMES
    cases = [case for name in names for case in shipped_cases(name, options.quick)]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2) as guests:
        file = Path(folder, "builds")
        file.write_bytes(pickle.dumps(cases))
        running = {vm.modules_of(kernel).name: guests.submit(on_kernel, kernel, file) for kernel in options.kernels}
        by_kernel = {release: guest.result() for release, guest in running.items()}
    by_kernel[platform.release()] = [(name, *result) for name, build in cases for result in verify(build)]
    expected = sum(len(build.loads) for _, build in cases)
    wrong = [
        f"Linux {kernel}: {fault}" for kernel, results in by_kernel.items() for fault in violations(results, expected)
    ]
    sys.stdout.write("\n".join([*table(by_kernel), *wrong, ""]))
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
