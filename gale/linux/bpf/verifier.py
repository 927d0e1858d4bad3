"""Loads a program, and explains in one line why the kernel's verifier has rejected it if it does."""

import ctypes
import errno
import platform
import re
from collections.abc import Sequence

from gale.errors import DataplaneError
from gale.linux.bpf.features import complaint_about, missing_for_program, needs_context_tags
from gale.linux.bpf.functions import Function
from gale.linux.bpf.syscall import load_program

_LOG_BYTES = 1 << 24
_REASON_LINES, _LINE_MAX = 3, 160
_INSTRUCTION = re.compile(r"(\d+): \([0-9a-f]{2}\) ([^;]*)")
_NO_REASON = re.compile(
    r"\d+: |from \d+ to |processed \d+ insns|verification time|stack depth|Validating |[Ff]unc#\d+ |$"
)
"""This matches the lines of the verifier's log that only show register states, progress or statistics."""


def load_verified(name: str, kind: str, instructions: bytes, functions: Sequence[Function]) -> int:
    """Load a program, and return its file descriptor. Raises DataplaneError with the verifier's reason and advice."""
    tagged = bool(functions) and needs_context_tags(kind)
    try:
        return load_program(name, kind, instructions, None, functions, tagged)
    except OSError as error:
        refused = error
    if missing := missing_for_program(kind, instructions):
        raise DataplaneError(f"bpf/: {name}: {complaint_about(missing)}") from refused
    log = ctypes.create_string_buffer(_LOG_BYTES)
    try:
        return load_program(name, kind, instructions, log, functions, tagged)
    except OSError:
        why = reason(log.value.decode(errors="replace"), functions) or str(refused.strerror)
    what_to_do = advice(refused.errno, why, platform.release())
    raise DataplaneError(f"bpf/: {name}: the kernel refuses it: {why}. {what_to_do}") from refused


def reason(log: str, functions: Sequence[Function] = ()) -> str:
    """Return the verifier's messages after the last instruction in its log, and say which instruction that is.

    The result is empty if the log has no such messages.
    """
    messages: list[str] = []
    where = ""
    for line in map(str.strip, reversed(log.splitlines())):
        if last := _INSTRUCTION.match(line):
            inside = [f" in {function.name}" for function in functions if function.start <= int(last[1])][-1:]
            where = f" (instruction {last[1]}{''.join(inside)}: {last[2].strip()})"
            break
        if not _NO_REASON.match(line):
            messages.insert(0, line[:_LINE_MAX].rstrip("."))
    return "; ".join(messages[:_REASON_LINES]) + where if messages else ""


def advice(code: int | None, why: str, release: str) -> str:
    """Return what an operator can do about a rejection. `code` is the errno, and `release` is the kernel's version.

    The version is only quoted. It does not tell how old the verifier is, because distributions backport newer ones.
    """
    if code == errno.EPERM or "prohibited for !root" in why or "pointer comparison prohibited" in why:
        return "Run as root, or with CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN"
    if code == errno.ENOMEM:
        return "Free some memory, or raise the memory limit of the service"
    if code in (errno.EMFILE, errno.ENFILE):
        return "Raise the limit of open files, which is LimitNOFILE under systemd"
    gives_up = code == errno.E2BIG or "too complex" in why
    what = "gives up before it has checked the whole program" if gives_up else "does not accept the program"
    return (
        f"The verifier of Linux {release} {what}: boot your distribution's newest kernel, or the one that ran gale"
        " before, and report this line"
    )
