"""Runs the demo in a guest under qemu. scripts/demo uses this where BPF or network namespaces are not allowed.

It needs no privileges and no KVM. The host compiles the BPF programs and draws the screen, and demo_guest.py does the
rest. The guest's clock counts its instructions. It thus slows down while the guest or the host is busy, and gale's
usual timers work on any machine.

The guest gets less traffic, and its dead load balancer is not started again. To start sooner, it also has small flow
tables, and programs without IPv6, splicing and limits. The release step `demo-container` tests this in Docker with its
default restrictions.
"""

import compileall
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from e2e.kernel import __main__ as vm
from e2e.kernel.demo_guest import RATE, Event
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.lab import InterruptedByError
from gale.cli.lab_screen import open_screen, print_report
from gale.dataplane.programs.builds import packet_path_flags
from gale.errors import LabError
from gale.linux.bpf import shipped
from gale.linux.bpf.compiler import source
from gale.linux.bpf.package_build import compile_into
from gale_lab.demo.demo import DemoScreen, Figure

WITHIN_S = 1800
FASTER = "cryptomgr.notests init_on_alloc=0 norandmaps nokaslr"
"""At fixed addresses, qemu can reuse the code that it has translated for an earlier process."""
MACHINE = vm.Machine("x86_64", "q35", "qemu64", f"{vm.KERNEL_OPTIONS} {FASTER}", Path("/"), True, vm.LAB_MODULES)
QEMU = "-nic", "none", "-vga", "none"
SWITCHES_OFF = "SERVES_IPV6", "HAS_SOURCE6", "SPLICING", "LIMITING"
FIXED_SWITCHES = b'#include "load_constants.h"\n' + b"".join(
    f"#undef {name}\n#define {name} 0\n".encode() for name in SWITCHES_OFF
)
"""The demo leaves these switches off. The compiler removes their code much faster than an emulated verifier would."""
NOTICE = f"""\
The guest is emulated, so clients send only {RATE:.0f} requests a second, and the dead load balancer stays off.
Its clock slows down under load, which makes gale's timers more patient. The results follow that clock.
Compiling the BPF programs."""


def compile_programs(folder: Path) -> None:
    """Compile the programs for the guest, where they take the place of those that a package has."""
    text, flags = source(), packet_path_flags(floating=True, routed=False)
    compile_into(folder, [(FIXED_SWITCHES + text, flags), (source("output/lost_frames.c"), [])])
    (folder / shipped.file_name(FIXED_SWITCHES + text, flags)).rename(folder / shipped.file_name(text, flags))


def follow(run: Callable[[Callable[[str], None]], object], screen: DemoScreen) -> list[Figure]:
    """Show the events that `run` reports line by line, and return the figures. Raises LabError unless they come."""
    console: list[str] = []
    result = Event(error="the guest has ended before the demo did: see its console above")

    def receive(line: str) -> None:
        nonlocal result
        try:
            event = msgspec.json.decode(line, type=Event)
        except msgspec.DecodeError:
            console.append(line)
            return
        if event.scene:
            screen.show(event.scene)
        elif event.message:
            screen.say(event.message)
        else:
            result = event

    run(receive)
    if result.error:
        click.echo("\n".join(console), err=True)
        raise LabError(result.error)
    return result.figures


def stop(number: int, frame: object) -> None:
    raise InterruptedByError(number)


@click.command()
@click.argument("kernel", type=Path)
@click.option("--watched", "watched_s", metavar="SECONDS", default=1.0, help="Time between two steps.")
@debug_option
@one_line_errors("demo")
def main(kernel: Path, watched_s: float, debug: bool) -> None:
    """Play one round of the demo on an unpacked KERNEL package."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, stop)
    click.echo(NOTICE)
    # The guest has its own /run and /dev, which would hide some temporary folders.
    with tempfile.TemporaryDirectory(dir=kernel.parent) as programs:
        compile_programs(Path(programs))
        for folder in ("gale", "gale_lab"):
            compileall.compile_dir(folder, quiet=2)
        command = vm.in_this_folder([sys.executable, "-m", "e2e.kernel.demo_guest", programs, str(watched_s)])
        with open_screen() as screen:
            screen.say(f"Booting {kernel.name} in qemu.")
            figures = follow(
                lambda show: vm.run(kernel, command, WITHIN_S, steady=True, machine=MACHINE, options=QEMU, show=show),
                screen,
            )
    print_report(figures)


if __name__ == "__main__":
    main()
