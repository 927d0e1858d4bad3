"""Defines the steps of a health check that sends data and expects an answer. gale/net/dialogue.py runs them."""

import json
import re
import warnings
from dataclasses import dataclass, replace

from gale.core.config.keys import boolean, key, list_of, require, string, table, to_table
from gale.core.text.redaction import REDACTED

STEPS_MAX = 16
DATA_MAX = 1_024  # One step sends or expects at most this many bytes.
PATTERN_MAX = 256  # characters
PATTERN_SIZE_MAX = 1_000  # A pattern may have this many parts once its counted repetitions are written out.

# A pattern is made of these parts, which Python's parser and RE2 both know. RE2 matches them in linear time.
_ESCAPE = r"\\(?:[dDsSwWnrt]|x[0-9A-Fa-f]{2}|[ -/:-@\[-`{-~])"
_PART = re.compile(
    rf"(?s){_ESCAPE}|\\[AbB]|\[\^?(?:{_ESCAPE}|[^\\\[\]])+\]|\(\?:|\((?!\?)|^\(\?[ims]{{1,3}}\)"
    r"|(?:[*+?]|\{(?P<least>0|[1-9][0-9]{0,3})(?:,(?P<most>0|[1-9][0-9]{0,3})?)?\})(?!\+)|\{(?![0-9,])|[^\\\[(*+?{]"
)


def short_text(value: object) -> str:
    """Read text that a check sends or expects."""
    if not 0 < len(string(value).encode()) <= DATA_MAX:
        raise ValueError(f"must have 1 to {DATA_MAX} bytes")
    return str(value)


def _hexadecimal(value: object) -> str:
    digits = string(value).replace(" ", "").lower()
    if len(digits) > 2 * DATA_MAX or not re.fullmatch(r"([0-9a-f]{2})+", digits):
        raise ValueError(f'write 1 to {DATA_MAX} bytes as pairs of hexadecimal digits, e.g. "00 ff"')
    return digits


def _line(value: object) -> str:
    if not string(value).isprintable() or len(str(value)) > 100:
        raise ValueError("must be one line of at most 100 characters")
    return str(value)


def pattern(value: object) -> str:
    """Read a regular expression. Back-references and look-around are refused, because they need backtracking."""
    text = string(value)
    if not 0 < len(text) <= PATTERN_MAX:
        raise ValueError(f"a regular expression has 1 to {PATTERN_MAX} characters")
    parts: list[re.Match[str]] = []
    while (position := parts[-1].end() if parts else 0) < len(text):
        part = _PART.match(text, position)
        if part is None:
            raise ValueError(
                f"gale's regular expressions do not have what begins at character {position + 1}: write it without"
                " back-references, look-around and named classes"
            )
        parts.append(part)
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns of sets such as [a||b].
            re.compile(text.encode())
    except re.error as error:
        raise ValueError(f"not a regular expression: {error.msg}") from None
    if _written_out(parts) > PATTERN_SIZE_MAX:
        raise ValueError(f"its counted repetitions add up to more than {PATTERN_SIZE_MAX}: use * or +")
    return text


def _written_out(parts: list[re.Match[str]]) -> int:
    """Count the parts of a valid pattern as if its counted repetitions were written out."""
    groups: list[list[int]] = [[]]  # the sizes of the items in each open group
    for part in parts:
        if part[0] in ("(", "(?:"):
            groups.append([])
        elif part[0] == ")":
            size = max(1, sum(groups.pop()))
            groups[-1].append(size)
        elif part["least"]:
            groups[-1][-1] *= max(1, int(part["most"] or part["least"]))
        else:
            groups[-1].append(1)
    return sum(groups[0])


@dataclass(frozen=True, slots=True, repr=False)
class Step:
    """A Step sends data, tests the answer, or does both in that order.

    The answer is everything that has arrived since data was last sent. A step waits until the answer has what it
    expects. With `until` or `invert`, it waits for the end of the answer instead, and then decides once.
    """

    send: str = key(short_text, "")
    """The step sends this text, of up to 1,024 bytes. gale treats it as a secret."""
    send_hex: str = key(_hexadecimal, "")
    """The step sends these bytes, written as hexadecimal digits such as `"00 ff"`."""
    expect: str = key(short_text, "")
    """The answer must contain this text, of up to 1,024 bytes."""
    expect_hex: str = key(_hexadecimal, "")
    """The answer must contain these bytes, written like `send_hex`."""
    expect_regex: str = key(pattern, "")
    """This regular expression, of up to 256 characters, must match somewhere in the answer. It matches bytes in linear
    time, so there are no back-references, look-around or named classes. It may begin with `(?i)`, `(?m)` or `(?s)`.
    Without `(?m)`, `$` matches only at the very end of what has arrived, and not before a final newline.

    A large pattern, such as one with `{900}`, can take a second on a long answer. Such searches run one at a time, so
    many of them can make each other's checks time out.
    """
    invert: bool = key(boolean, False)
    """With `true`, the answer must not contain what the step expects. Such a step needs the whole answer, so it waits
    for `until`, or else for the end of the connection.
    """
    until: str = key(pattern, "")
    """This regular expression marks the end of the answer, so that a wrong answer fails before the `timeout`. If it has
    a capture group, a failed step quotes that part of the answer.

    Default: the answer ends with the connection or the datagram.
    """
    error: str = key(_line, "")
    """A failed step reports this text.

    Default: it quotes the start of the answer's first line, which everybody who may read the status can see.
    """

    def validated(self) -> "Step":
        require(not (self.send and self.send_hex), "send_hex", None, "a step sends once: put it into a step of its own")
        tests = [name for name in ("expect", "expect_hex", "expect_regex") if getattr(self, name)]
        require(len(tests) <= 1, "".join(tests[-1:]), None, "a step expects one thing: put it into a step of its own")
        require(
            tests or self.data, "", None, 'write send, expect or both, e.g. { send = "PING\\r\\n", expect = "+PONG" }'
        )
        for name in ("invert", "until", "error"):
            require(
                tests or not getattr(self, name), name, None, "needs expect, expect_hex or expect_regex in its step"
            )
        return self

    @property
    def data(self) -> bytes:
        """Return the bytes to send."""
        return self.send.encode() or bytes.fromhex(self.send_hex)

    @property
    def expects(self) -> bool:
        return bool(self.expect or self.expect_hex or self.expect_regex)

    def hidden(self) -> "Step":
        """Return the step without the data that it sends, which may be a password."""
        return replace(self, send=self.send and REDACTED, send_hex=self.send_hex and REDACTED)

    def __repr__(self) -> str:
        words = (
            name if value is True else f"{name} {value if value == REDACTED else json.dumps(value)}"
            for name, value in to_table(self.hidden()).items()
        )
        return " ".join(words)


def read_steps(value: object) -> tuple[Step, ...]:
    return list_of(table(Step), STEPS_MAX)(value)


def read_body(value: object) -> tuple[Step, ...]:
    """Read the tests of an HTTP body: either text that it must contain, or steps that only expect."""
    if isinstance(value, str):
        return (Step(expect=short_text(value)),)
    require(isinstance(value, list | tuple), "", None, "write text, or a list such as [{ expect_regex = 'up|ok' }]")
    steps = read_steps(value)
    for index, step in enumerate(steps):
        require(not step.data and not step.until, f"[{index}]", None, "a test of the body has no send and no until")
    return steps


def write_body(steps: tuple[Step, ...]) -> object:
    is_text = len(steps) == 1 and steps[0] == Step(expect=steps[0].expect)
    return steps[0].expect if is_text else [to_table(step) for step in steps]
