"""Test that signals do not interrupt the programs that gale-lb runs itself, such as the one that exports flows."""

import signal
import subprocess

from gale.dataplane.programs.program import load_source
from gale.linux.bpf.test_run import run_program


def test_the_end_of_a_child_does_not_interrupt_repeated_runs() -> None:
    program = load_source(b"int passes(void *context) { return 2; }", [], {"passes": "xdp"})
    handled = []
    before = signal.signal(signal.SIGCHLD, lambda number, _: handled.append(number))
    try:
        with subprocess.Popen(["sleep", "0.2"]):
            while not handled:
                assert run_program(program.fds["passes"], bytes(64), 1_000_000).returned == 2
    finally:
        signal.signal(signal.SIGCHLD, before)
