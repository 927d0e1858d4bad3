"""Work out from its instructions how close a program is to the kernel's limits. This needs no old kernel.

`python -m tests.packet.margins` prints the figures of every build, and the chain of calls that needs the most stack.
"""

import struct
import sys
from dataclasses import dataclass
from functools import cache

from gale.dataplane.programs.program import compile_time_constants, programs_of
from gale.linux.bpf import program_cache
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.compiler import source
from gale.linux.bpf.headers import BPF_DIRECTORY
from tests.packet.builds import SETTINGS

STACK_MAX, MAPS_MAX, FRAMES_MAX = 448, 56, 7
"""gale stays within these. The kernel allows 512 bytes of stack, 64 maps and 8 nested calls."""

_INSTRUCTION = struct.Struct("=BBhi")
_LOAD, _STORES, _FRAME_POINTER = 1, (2, 3), 10
_MOVE, _ADD, _CALL, _LOAD_WIDE = 0xBF, 0x07, 0x85, 0x18
_ROUNDING = 32  # Linux 6.1 rounds each function's frame up to a multiple of this.


@dataclass(frozen=True)
class Usage:
    """A Usage is what one program needs. `chain` names the functions of the deepest stack, with their frames."""

    stack: int
    maps: int
    frames: int
    chain: str


def usages(build: str) -> dict[str, Usage]:
    """Return the usage of each program of a build."""
    settings = SETTINGS[build]
    compiled, _ = program_cache.compiled(source(), compile_time_constants(settings), programs_of(settings))
    return {name: _usage(compiled, name) for name in compiled.programs}


def _usage(compiled: Compiled, program: str) -> Usage:
    constants = dict.fromkeys((BPF_DIRECTORY / "load_constants.h").read_text().split(), 1)
    code = list(_INSTRUCTION.iter_unpack(compiled.linked(program, {n: n for n in compiled.maps}, constants)))
    names = {0: program} | {function.start: function.name for function in compiled.functions[program]}
    ends = dict(zip(names, [*list(names)[1:], len(code)], strict=True))

    @cache
    def walk(start: int) -> tuple[int, int, str]:
        """Return the stack, the nested calls and the deepest chain from this function downwards."""
        frame, callees = _frame_and_callees(code, start, ends[start])
        below = [walk(callee) for callee in callees] or [(0, 0, "")]
        stack, _, chain = max(below)
        rounded = -(-max(frame, 1) // _ROUNDING) * _ROUNDING
        return rounded + stack, 1 + max(frames for _, frames, _ in below), f"{names[start]} {frame}, {chain}"

    stack, frames, chain = walk(0)
    maps = {number for opcode, registers, _, number in code if opcode == _LOAD_WIDE and registers >> 4 in (1, 2)}
    return Usage(stack, len(maps), frames, chain.rstrip(", "))


def _frame_and_callees(code: list[tuple[int, int, int, int]], start: int, end: int) -> tuple[int, set[int]]:
    """Return the size of a function's frame, and where the functions begin that it calls."""
    frame, callees = 0, set()
    for at in range(start, end):
        opcode, registers, offset, number = code[at]
        target, origin = registers & 15, registers >> 4
        if (opcode & 7 in _STORES and target == _FRAME_POINTER) or (opcode & 7 == _LOAD and origin == _FRAME_POINTER):
            frame = max(frame, -offset)
        elif opcode == _MOVE and origin == _FRAME_POINTER and code[at + 1][:2] == (_ADD, target):
            frame = max(frame, -code[at + 1][3])
        elif opcode == _CALL and origin == 1:
            callees.add(at + number + 1)
    return frame, callees


if __name__ == "__main__":
    for build in SETTINGS:
        for name, usage in usages(build).items():
            sys.stdout.write(f"{build} {name}: {usage}\n")
