"""Runs a module such as gale.cli.lb, but lets only one machine of the site use the kernel's verifier at a time.

A kernel without preemption keeps a processor for up to a second while it rewrites a large program. A real machine has
another processor. Here, machines that load together would stop the whole site, including its router and its clients.
"""

import fcntl
import runpy
import sys

from gale.linux.bpf import syscall, verifier


def load_program(*arguments) -> int:
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return syscall.load_program(*arguments)


verifier.load_program = load_program
runpy.run_module(sys.argv.pop(1), run_name="__main__")
