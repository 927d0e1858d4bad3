"""Loads a program past the kernel's verifier, and tells what the verifier thinks of it."""

import ctypes
import errno
import platform
import re
from collections.abc import Sequence

from gale.errors import DataplaneError
from gale.linux.bpf.functions import Function
from gale.linux.bpf.syscall import load_program

OLDEST_KERNEL = (6, 1)

_LOG_BYTES = 1 << 24
_REASON_LINES, _LINE_MAX = 3, 160
_INSTRUCTION = re.compile(r"(\d+): \([0-9a-f]{2}\) ([^;]*)")
_NO_REASON = re.compile(
    r"\d+: |from \d+ to |processed \d+ insns|verification time|stack depth|Validating |[Ff]unc#\d+ |$"
)
"""States of registers, progress and statistics."""


def load_verified(name: str, kind: str, instructions: bytes, functions: Sequence[Function]) -> int:
    """A file descriptor of the program. Raises DataplaneError with the verifier's reason, and what to do."""
    try:
        return load_program(name, kind, instructions, None, functions)
    except OSError as error:
        refused = error
    log = ctypes.create_string_buffer(_LOG_BYTES)
    try:
        return load_program(name, kind, instructions, log, functions)
    except OSError:
        why = reason(log.value.decode(errors="replace"), functions) or str(refused.strerror)
    what_to_do = advice(refused.errno, why, platform.release())
    raise DataplaneError(f"bpf/: {name}: the kernel refuses it: {why}. {what_to_do}") from refused


def reason(log: str, functions: Sequence[Function] = ()) -> str:
    """The verifier's messages behind the last instruction of its log, and where that is. Empty if it has none."""
    messages: list[str] = []
    where = ""
    for line in map(str.strip, reversed(log.splitlines())):
        if last := _INSTRUCTION.match(line):
            inside = [f" in {each.name}" for each in functions if each.start <= int(last[1])][-1:]
            where = f" (instruction {last[1]}{''.join(inside)}: {last[2].strip()})"
            break
        if not _NO_REASON.match(line):
            messages.insert(0, line[:_LINE_MAX].rstrip("."))
    return "; ".join(messages[:_REASON_LINES]) + where if messages else ""


def advice(code: int | None, why: str, release: str) -> str:
    """What an operator can do. `code`: the error's number. `release`: of the kernel."""
    if tuple(map(int, re.findall(r"\d+", release)[:2])) < OLDEST_KERNEL:
        return f"This is Linux {release}: boot {'.'.join(map(str, OLDEST_KERNEL))} or later"
    if code == errno.EPERM or "prohibited for !root" in why or "pointer comparison prohibited" in why:
        return "Run as root, or with CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN"
    if code == errno.ENOMEM:
        return "Free some memory, or raise the memory limit of the service"
    return (
        f"This is a fault of gale on Linux {release}: report this line, and meanwhile boot the kernel that ran before,"
        " or Debian's 6.1 or 6.12"
    )
