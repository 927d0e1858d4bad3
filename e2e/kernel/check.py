"""Runs `gale-lb --check` on real kernels, with and without what gale needs. This is `scripts/kernel-e2e check`."""

import argparse
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from e2e.kernel import __main__ as vm
from gale.dataplane.programs.program import compile_ahead
from gale.dataplane.programs.trial import trial_settings

WITHIN_S = 900
_SEPARATOR = "the next case"


class Case(NamedTuple):
    """A Case is a shell command that changes the guest, and what the check must and must not say afterwards."""

    change: str
    expected: Sequence[str]
    unexpected: Sequence[str] = ()


TOO_OLD = [
    Case(
        "true",
        [
            "bpf_check_mtu (added in Linux 5.12)",
            "bpf_xdp_load_bytes (added in Linux 5.18)",
            "atomic exchange instructions",
            "cannot run gale",
        ],
        ["bpf_redirect_neigh", "map type", "module", "BTF"],
    )
]
SUFFICIENT = [
    Case(
        "mount -t securityfs none /sys/kernel/security && echo confidentiality >/sys/kernel/security/lockdown",
        ["accepts gale's BPF programs"],
        ["warning", "not tried"],
    ),
    Case("busybox rmmod veth cls_bpf", ["lacks the module veth", "lacks the module cls_bpf"], ["sch_ingress"]),
    Case("busybox rmmod sch_ingress", ["lacks the module sch_ingress", "cannot run gale"]),
]
"""The guest cannot load a module again, because its files are those of the host."""


def faults(kernel: Path, cases: Sequence[Case]) -> Iterator[str]:
    """Run the cases one after the other in one guest, print what the check says, and yield a line for each fault."""
    check = shlex.join([sys.executable, "-m", "gale.cli.lb", "--check", "--config", "/run/missing.toml"])
    script = "; ".join(f"echo {_SEPARATOR}; {case.change} && {check}" for case in cases)
    console: list[str] = []
    vm.run(
        kernel, vm.in_this_folder(["sh", "-c", script]), WITHIN_S, options=vm.ONE_PLAIN_PROCESSOR, show=console.append
    )
    sys.stdout.write("\n".join([*console, ""]))
    outputs = "\n".join(console).split(_SEPARATOR)[1:]
    if len(outputs) != len(cases):
        yield f"{kernel.name}: {len(outputs)} of {len(cases)} cases have run"
    for case, output in zip(cases, outputs, strict=False):
        where = f"{kernel.name}, after {case.change}"
        yield from (f"{where}: the check does not say {words!r}" for words in case.expected if words not in output)
        yield from (f"{where}: the check says {words!r}" for words in case.unexpected if words in output)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("too_old", type=Path, help="the unpacked package of Linux 5.10")
    parser.add_argument("sufficient", type=Path, help="the unpacked package of Linux 6.1")
    options = parser.parse_args()
    compile_ahead(trial_settings(floating=True, routed=False))  # The guests would need many minutes for this.
    wrong = [*faults(options.too_old, TOO_OLD), *faults(options.sufficient, SUFFICIENT)]
    sys.stdout.write("\n".join([*wrong, ""]))
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
