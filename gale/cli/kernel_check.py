"""Tries for gale-lb --check whether this machine's kernel can run gale. It leaves nothing behind."""

import os
import platform
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from gale.config import LbConfig
from gale.dataplane.programs.program import is_compiled
from gale.dataplane.programs.trial import trial_settings, why_refused
from gale.errors import GaleError, HostError
from gale.linux.bpf.by_id import BPF_FS
from gale.linux.bpf.capabilities import require_capabilities
from gale.linux.bpf.compiler import why_no_bcc
from gale.linux.bpf.file_system import why_unmountable
from gale.linux.bpf.syscall import require_bpf
from gale.linux.netlink.modules import missing_modules

LOCKDOWN = Path("/sys/kernel/security/lockdown")


class KernelReport(NamedTuple):
    """A KernelReport has one line with the result of the trial, and a line for each obstacle that it has found."""

    summary: str
    obstacles: Sequence[str] = ()


def check_kernel(config: LbConfig | None, may_compile: bool = True) -> KernelReport:
    """Try the programs that a configuration needs. Without one, try those of a cluster with floating addresses.

    Without `may_compile`, programs that are not compiled yet are left out, because compiling may take a minute.
    """
    if os.geteuid() != 0:
        return KernelReport("kernel: not tried, because only root may do that: repeat this command with sudo")
    floating = config is None or bool(config.shared.floating)
    routed = config is not None and any(address.routed for address in config.shared.floating)
    try:
        require_capabilities()
    except HostError as error:
        return KernelReport("kernel: not tried, because BPF cannot be used here", [str(error), *_lockdown()])
    must_compile = not is_compiled(trial_settings(floating=floating, routed=routed)) and not why_no_bcc()
    if must_compile and may_compile:
        click.echo("kernel: compiling the BPF programs first, because gale-lb has not cached them yet", err=True)
    try:
        refusal = why_refused(floating=floating, routed=routed) if may_compile or not must_compile else ""
        obstacles = [refusal, why_unmountable(BPF_FS)]
    except GaleError as error:
        return KernelReport("kernel: not tried, because gale's BPF programs are not available", [str(error)])
    untried = ""
    try:
        obstacles += [_module_obstacle(name, complaint) for name, complaint in missing_modules().items()]
    except OSError as error:
        untried = f"; its modules were not tried, because no network namespace can be created ({error.strerror})"
    obstacles = [obstacle for obstacle in obstacles if obstacle]
    result = "cannot run gale (see the warnings)" if obstacles else "accepts gale's BPF programs"
    return KernelReport(f"kernel: Linux {platform.release()} {result}{untried}", obstacles)


def _module_obstacle(name: str, complaint: str) -> str:
    return (
        f"this kernel lacks the module {name} ({complaint.rstrip('.')}): install the package with the modules of Linux"
        f" {platform.release()}, and run modprobe {name}"
    )


def _lockdown() -> list[str]:
    """Return a line if the kernel refuses BPF while it is locked down. Most kernels allow gale's programs even then."""
    try:
        require_bpf()
    except HostError as error:
        with suppress(OSError):
            mode = re.search(r"\[(integrity|confidentiality)]", LOCKDOWN.read_text())
            if mode and isinstance(error.__cause__, PermissionError):
                return [
                    f"the kernel's lockdown ({mode[1]}) may be what refuses BPF: if dmesg says so, boot a newer kernel,"
                    " or one without lockdown"
                ]
    return []
