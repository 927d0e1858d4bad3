"""Finds out which of the helper functions, instructions and map types that a program uses are missing in this kernel.

Each is tried by itself, in a tiny program or map. The kernel's version number says nothing, because distributions such
as RHEL add newer features to an old version.
"""

import ctypes
import errno
import os
import re
import struct
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from gale.errors import HostError
from gale.linux.bpf.c_types import ARRAY, DEVMAP, LRU_HASH, MMAPABLE, PERCPU_ARRAY, Layout
from gale.linux.bpf.functions import Function
from gale.linux.bpf.syscall import create_map, load_program


class Feature(NamedTuple):
    """A Feature is something that BPF programs need from the kernel."""

    name: str
    since: str = ""
    """This version of Linux has added it. It is empty if a kernel can lack the feature whatever its version."""


HELPERS = {
    65: Feature("bpf_xdp_adjust_tail", "4.18"),
    69: Feature("bpf_fib_lookup", "4.18"),
    85: Feature("bpf_sk_lookup_udp", "4.20"),
    86: Feature("bpf_sk_release", "4.20"),
    99: Feature("bpf_skc_lookup_tcp", "5.2"),
    118: Feature("bpf_jiffies64", "5.6"),
    125: Feature("bpf_ktime_get_boot_ns", "5.8"),
    135: Feature("bpf_csum_level", "5.8"),
    152: Feature("bpf_redirect_neigh", "5.10"),
    163: Feature("bpf_check_mtu", "5.12"),
    188: Feature("bpf_xdp_get_buff_len", "5.18"),
    189: Feature("bpf_xdp_load_bytes", "5.18"),
    190: Feature("bpf_xdp_store_bytes", "5.18"),
}
"""These are the helper functions from Linux 4.18 on that gale calls, by their numbers in linux/bpf.h."""

_ATOMICS = Feature("atomic exchange instructions", "5.12")
_TYPE_INFORMATION = Feature("type information about itself (CONFIG_DEBUG_INFO_BTF)")
"""Only kernels before Linux 6.8 need this, for the reason that btf.py gives."""
_MAPPED_ARRAYS = Feature("arrays that can be mapped into memory", "5.5")
_MAP_TYPES = {
    1: "hash",
    ARRAY: "array",
    PERCPU_ARRAY: "percpu_array",
    LRU_HASH: "lru_hash",
    11: "lpm_trie",
    DEVMAP: "devmap",
}

_INSTRUCTION = struct.Struct("=BBhi")
_CALL, _ATOMIC_32, _ATOMIC_64, _COMPARE_AND_EXCHANGE = 0x85, 0xC3, 0xDB, 0xF1
RETURN_ZERO = _INSTRUCTION.pack(0xB7, 0, 0, 0) + _INSTRUCTION.pack(0x95, 0, 0, 0)
"""This is the smallest valid program."""
_EXCHANGE_ON_STACK = (
    _INSTRUCTION.pack(0xB7, 0, 0, 0)  # r0 = 0
    + _INSTRUCTION.pack(0x7B, 10, -8, 0)  # *(u64 *)(r10 - 8) = r0
    + _INSTRUCTION.pack(_ATOMIC_64, 10, -8, _COMPARE_AND_EXCHANGE)
)
_TO_FUNCTION = 0x10  # BPF_PSEUDO_CALL as the source register
_PASS_CONTEXT = (
    _INSTRUCTION.pack(_CALL, _TO_FUNCTION, 0, 2)
    + RETURN_ZERO
    + _INSTRUCTION.pack(0x61, 0x12, 0, 0)  # The function begins here: r2 = *(u32 *)(r1 + 0)
)
_READS_CONTEXT = Function("reads_context", 3, context=True, size=0)
_NO_SUCH_HELPER = re.compile(r"invalid func |unknown func |cannot use helper ")
"""If the helper exists, the verifier complains about its missing arguments instead."""
_LOG_BYTES = 4096


def helpers_in(instructions: bytes) -> set[int]:
    """Return the numbers of the helper functions that a program calls."""
    fields = _INSTRUCTION.iter_unpack(instructions)
    return {number for opcode, registers, _, number in fields if opcode == _CALL and not registers}


def missing_for_program(kind: str, instructions: bytes) -> list[Feature]:
    """Return what an "xdp" or "tc" program needs apart from its maps, and this kernel lacks."""
    if error := _refusal(kind, b"")[0]:
        return [Feature(f"{kind.upper()} programs")] if error == errno.EINVAL else []
    missing = []
    for number in sorted(helpers_in(instructions)):
        if _NO_SUCH_HELPER.search(_refusal(kind, _INSTRUCTION.pack(_CALL, 0, 0, number))[1]):
            name, since = HELPERS.get(number, Feature(f"number {number}"))
            missing.append(Feature(f"the helper function {name}", since))
    fields = _INSTRUCTION.iter_unpack(instructions)
    exchanges = any(opcode in (_ATOMIC_32, _ATOMIC_64) and operation for opcode, _, _, operation in fields)
    if exchanges and _refusal(kind, _EXCHANGE_ON_STACK)[0]:
        missing.append(_ATOMICS)
    calls_functions = any(fields[:2] == (_CALL, _TO_FUNCTION) for fields in _INSTRUCTION.iter_unpack(instructions))
    if calls_functions and _refusal(kind, _PASS_CONTEXT, [_READS_CONTEXT], needs_context_tags(kind))[0]:
        missing.append(_TYPE_INFORMATION)
    return missing


def require_global_functions() -> None:
    """Raise HostError if this kernel needs BTF for gale's programs, and has none. Nothing is compiled to find out."""
    if missing := missing_for_program("xdp", _PASS_CONTEXT):
        raise HostError(complaint_about(missing))


def needs_context_tags(kind: str) -> bool:
    """Return whether this kernel accepts a function that gets the packet's context only if a tag marks it."""
    refused = partial(_refusal, kind, _PASS_CONTEXT, [_READS_CONTEXT])
    return bool(refused(tagged=False)[0]) and not refused(tagged=True)[0]


def missing_for_maps(layouts: Iterable[Layout]) -> list[Feature]:
    """Return the types of these maps that this kernel lacks."""
    missing = []
    for layout in {(layout.kind, layout.flags): layout for layout in layouts}.values():
        try:
            os.close(create_map(layout.name, layout.kind, layout.key_size, 4, 1, layout.flags))
        except OSError as error:
            if error.errno == errno.EINVAL:
                of_type = Feature(f"the map type {_MAP_TYPES.get(layout.kind, layout.kind)}")
                missing.append(_MAPPED_ARRAYS if layout.flags & MMAPABLE else of_type)
    return missing


def complaint_about(missing: Iterable[Feature]) -> str:
    """Tell an operator which features are missing, which version of Linux has added each, and what to do."""
    versions = dict(missing)
    names = ", ".join(f"{name} (added in Linux {since})" if since else name for name, since in versions.items())
    if _TYPE_INFORMATION.name in versions:
        upgrade = "on Raspberry Pi OS 12 or newer: sudo apt update && sudo apt full-upgrade && sudo reboot"
        return f"this kernel lacks {names}: boot one that has it, or any Linux 6.12 or newer ({upgrade})"
    if any(versions.values()):
        return f"this kernel lacks {names}: boot Linux 6.1 or newer, or a kernel to which its BPF has been backported"
    return f"this kernel lacks {names}: boot one that was built with that, such as your distribution's standard kernel"


def _refusal(
    kind: str, code: bytes, functions: Sequence[Function] = (), tagged: bool = False
) -> tuple[int | None, str]:
    """Load these instructions as a program. Return the errno of a refusal, or else 0, and the verifier's log."""
    log = ctypes.create_string_buffer(_LOG_BYTES)
    try:
        os.close(load_program("gale_feature", kind, code + RETURN_ZERO, log, functions, tagged))
    except OSError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):  # A shortage says nothing about features.
            return error.errno, log.value.decode(errors="replace")
    return 0, ""
