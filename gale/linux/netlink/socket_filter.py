"""Attaches classic BPF filters to sockets, so that the kernel drops unwanted messages without waking gale."""

import ctypes
import socket
import struct
from collections.abc import Sequence

# linux/bpf_common.h. Loads read in network byte order.
LOAD_WORD, LOAD_HALF, LOAD_BYTE, JUMP_IF_EQUAL, RETURN = 0x20, 0x28, 0x30, 0x15, 0x06
_SO_ATTACH_FILTER = 26

Instruction = tuple[int, int, int, int]
"""An Instruction has an opcode, the numbers of instructions to skip if a test is true or false, and an operand."""


def attach_filter(receiver: socket.socket, program: Sequence[Instruction]) -> None:
    """Attach a program that returns how many bytes of a message to keep. Raises OSError."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    receiver.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))
