"""Splits the command of a `script` or `notify` line into words, as keepalived 2.2 does.

keepalived reads such a line twice. The first pass finds the keyword, the command, and a user and group after it. The
second pass splits the command. Both passes remove quotes and resolve backslashes, also between single quotes.
"""

import re

_ESCAPE = rb"\\(?:x[0-9a-fA-F]{1,2}|c.|[0-7]{1,3}|.)"
_QUOTED = rb""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_WORD = re.compile(rb"""(?:[^\s"'\\]|\\.|%b)++""" % _QUOTED, re.DOTALL)
_CONTROL = {b"a": 7, b"b": 8, b"E": 27, b"f": 12, b"n": 10, b"r": 13, b"t": 9, b"v": 11}


def command_and_user(line: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the words of the command, and the words after it. The command is empty if keepalived cannot read it."""
    _, command, *rest = (*_words(line.encode(errors="replace")), b"", b"")
    return _decoded(_words(command)), _decoded([word for word in rest if word])


def _decoded(words: list[bytes]) -> tuple[str, ...]:
    return tuple(word.decode(errors="replace") for word in words)


def _words(text: bytes) -> list[bytes]:
    if _WORD.sub(b"", text).strip():  # A quote is not closed, or the text ends with a backslash.
        return []
    parts = re.compile(b"%b|%b" % (_ESCAPE, _QUOTED), re.DOTALL)
    return [parts.sub(_resolved, word).partition(b"\0")[0] for word in _WORD.findall(text)]


def _resolved(part: re.Match[bytes]) -> bytes:
    """Return what an escape sequence or a quoted string stands for."""
    if not part[0].startswith(b"\\"):
        return re.sub(_ESCAPE, _resolved, part[0][1:-1], flags=re.DOTALL)
    kind, rest = part[0][1:2], part[0][2:]
    if kind in b"01234567":
        return bytes([int(kind + rest, 8) & 0xFF])
    if rest:
        return bytes([int(rest, 16) if kind == b"x" else rest[0] & 0x1F])
    return bytes([_CONTROL[kind]]) if kind in _CONTROL else kind
