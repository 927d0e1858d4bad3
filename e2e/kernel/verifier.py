"""Checks the limits of tests/packet/builds.py on other kernels. `scripts/kernel-e2e verifier` starts it.

The host compiles the programs, and one guest for each kernel only loads them. The table shows the highest number of
instructions that each verifier processed, over all combinations of load-time switches.
"""

import argparse
import json
import pickle
import platform
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.verifier_guest import RESULT, verify
from tests.packet.builds import NAMES, bound, builds

WITHIN_S = 1200
_QEMU = "-smp", "1", "-nic", "none"
"""The guest has one processor. With several, a kernel that patches its own code occasionally panics."""

Result = tuple[str, str, int | str]
"""A Result has the build, the program, and either the verified instructions or the reason for a rejection."""


def on_kernel(kernel: Path, file: Path) -> list[Result]:
    """Load the pickled builds in `file` on another kernel. Exit with the console's last lines if the guest fails."""
    command = f"dmesg -n 1; {vm.in_this_folder([sys.executable, '-S', '-m', 'e2e.kernel.verifier_guest', str(file)])}"
    console: list[str] = []
    if vm.run(kernel, command, WITHIN_S, options=_QEMU, show=console.append):
        sys.exit("\n".join([*console[-30:], f"{kernel.name}: the guest has failed"]))
    return [tuple(json.loads(line.partition(RESULT)[2])) for line in console if RESULT in line]


def violations(results: Sequence[Result], expected: int) -> Iterator[str]:
    """Yield a message for each program that was rejected or exceeds its limit, and one if results are missing."""
    if len(results) != expected:
        yield f"{len(results)} of {expected} programs were tried"
    for build, program, result in dict.fromkeys(results):
        if isinstance(result, str):
            yield f"{build}: {result}"
        elif not 0 < result < bound(program):
            yield f"{build}: {program}: {result:,} instructions, and fewer than {bound(program):,} are allowed"


def table(by_kernel: Mapping[str, Sequence[Result]]) -> Iterator[str]:
    yield f"{'':<32}" + "".join(f"{kernel.partition('-')[0].partition('+')[0]:>10}" for kernel in by_kernel)
    for row in dict.fromkeys(result[:2] for results in by_kernel.values() for result in results):
        cells = (_most([result[2] for result in results if result[:2] == row]) for results in by_kernel.values())
        yield f"{row[0]:<10}{row[1]:<22}" + "".join(f"{cell:>10}" for cell in cells)


def _most(results: Sequence[int | str]) -> str:
    return f"{max(results):,}" if results and all(isinstance(result, int) for result in results) else "refused"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kernels", type=Path, nargs="+", help="unpacked packages")
    parser.add_argument("--build", choices=NAMES, action="append", help="only this one")
    options = parser.parse_args()
    names = options.build or NAMES
    with ProcessPoolExecutor(2) as compilers:
        cases = [
            (name, compiled)
            for name, made in zip(names, compilers.map(builds, names), strict=True)
            for compiled in made
        ]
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
