"""Appends the global functions of bpf/lib/functions.h to a program."""

import re
import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

_DEFINITION = re.compile(r"^(long|enum verdict|enum step) (\w+)\(", re.MULTILINE)
_INSTRUCTION = struct.Struct("=BBhi")
_CALL, _TO_FUNCTION = 0x85, 0x10  # BPF_JMP | BPF_CALL; BPF_PSEUDO_CALL as its source register
# The opcode is BPF_JMP | BPF_JEQ. After an unconditional jump, the verifier would reject the code as unreachable.
_IF_R2_IS = 0x15, 2
_JUMP_UNLESS_EQUAL, _GOTO, _MOVE = 0x55, 0x05, 0xBF
_MARK, _JUMP, _WITH_CONTEXT = 0x40000000, 0x20000000, 0x8000


class Function(NamedTuple):
    """A Function is a global function within a linked program. The verifier checks it once, by its prototype."""

    name: str
    start: int
    """This is the index of its first instruction."""
    context: bool
    size: int
    """This is the size of the struct that it gets a pointer to, or 0 if it gets none."""


def names_in(text: str) -> list[str]:
    """Return the global functions that a text defines. A call refers to a function by its index in this list."""
    return list(_result_types(text))


def macros_for(text: str) -> list[str]:
    """Return the compiler flags from which each call in a text learns its function's index and result type."""
    return [
        flag
        for number, (name, result) in enumerate(_result_types(text).items())
        for flag in (f"-DFUNCTION_{name}={number}", f"-DRESULT_{name}={result}")
    ]


def _result_types(text: str) -> dict[str, str]:
    return {name: result for result, name in _DEFINITION.findall(text)}


def link(program: str, names: Sequence[str], code_of: Callable[[str], bytes]) -> tuple[bytes, list[Function]]:
    """Return the program followed by every function that it can reach, and their list. `names` is from `names_in`."""
    code = _with_jumps(code_of(program), names, code_of)
    size = _INSTRUCTION.size
    at = 0
    linked: dict[int, Function] = {}
    while at * size < len(code):
        opcode, registers, _, number = _INSTRUCTION.unpack_from(code, at * size)
        if opcode == _CALL and not registers and number & _MARK:
            if number not in linked:
                name = names[(number ^ _MARK) >> 16]
                linked[number] = Function(name, len(code) // size, bool(number & _WITH_CONTEXT), number % _WITH_CONTEXT)
                code += code_of(name)
            _INSTRUCTION.pack_into(code, at * size, _CALL, _TO_FUNCTION, 0, linked[number].start - at - 1)
        at += 1
    return bytes(code), list(linked.values())


def _with_jumps(program: bytes, names: Sequence[str], code_of: Callable[[str], bytes]) -> bytearray:
    """Append the functions that the program jumps to instead of calling. The kernel sees them as part of it."""
    code = bytearray(program)
    size = _INSTRUCTION.size
    starts: dict[int, int] = {}
    at = 0
    while at * size < len(code):
        opcode, registers, _, number = _INSTRUCTION.unpack_from(code, at * size)
        if opcode == _CALL and not registers and number & _JUMP:
            name = names[(number ^ _MARK ^ _JUMP) >> 16]
            if number & _WITH_CONTEXT:
                if number not in starts:
                    starts[number] = len(code) // size
                    code += code_of(name)
                _INSTRUCTION.pack_into(code, at * size, *_IF_R2_IS, starts[number] - at - 1, 0)
            else:  # This is JUMP_IF. The kernel removes the jump to the next instruction.
                value, context = divmod(code[(at - 1) * size + 1], 16)
                _INSTRUCTION.pack_into(code, (at - 1) * size, _JUMP_UNLESS_EQUAL, value, len(code) // size - at, 0)
                _INSTRUCTION.pack_into(code, at * size, _GOTO, 0, 0, 0)
                code += _INSTRUCTION.pack(_MOVE, context << 4 | 1, 0, 0) + code_of(name)
        at += 1
    return code
