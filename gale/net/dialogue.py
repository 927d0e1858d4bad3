"""Runs the `send` and `expect` steps of a health check (core/config/check_steps.py), and words their failures.

An answer is limited to ANSWER_MAX bytes, and the caller limits the time. Regular expressions run in RE2, which needs
linear time, and long searches run in a thread. So no pattern and no server can stall the event loop.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache

import re2

from gale.core.config.check import Check
from gale.core.config.check_protocols import ERROR_REPLIES, ProtocolStep
from gale.core.config.check_steps import Step
from gale.core.health.checks.causes import UNEXPECTED
from gale.core.text.redaction import REDACTED

ANSWER_MAX = 64 * 1024
TOO_LONG = f"it is longer than {ANSWER_MAX // 1024} KiB"
QUOTED_MAX = 100  # A reason quotes this many bytes of an answer.
ECHO_MIN = 4  # So many bytes in a row that an answer shares with a secret count as an echo of it.
INLINE_WORK_MAX = 200_000  # This limits bytes times RE2's instructions, which keeps a search to a few milliseconds.
SLOW_WORK_MIN = 100 * ANSWER_MAX  # Below this, a search takes some 60 ms at worst. Above it, it can take a second.
QUICK_READS = 16  # After so many pieces of one answer, the check pauses between reads.
READ_PAUSE_S = 0.01
_NO_EXTRAS = ProtocolStep()

# RE2 releases the interpreter's lock while it searches. A search cannot be interrupted, so those that may be slow have
# their own thread, where they cannot use up the time of ordinary checks. More threads would compete with the event
# loop.
_searcher = ThreadPoolExecutor(1, "check-patterns")
_slow_searcher = ThreadPoolExecutor(1, "slow-check-patterns")


class Dialogue:
    """A Dialogue is one run of a check's steps. `start_tls` selects those that switch to TLS on the way.

    `steps` replaces those of the check.
    """

    def __init__(self, check: Check, start_tls: bool = False, steps: tuple[Step, ...] = ()) -> None:
        self._check = check
        self._steps = list(steps or check.steps_to_run(start_tls))  # those that are left
        self._number = 0  # the number of the current step, from 1
        self._answer = b""
        self._ended = False  # The server has closed the connection, or the answer is a datagram.
        self.connected = False  # The caller sets it once the server's kernel has accepted the connection.
        self.said_goodbye = False  # The last step has only sent something, such as QUIT.
        self.wants_tls = False  # The server has refused a login that it may accept over TLS.
        self.may_be_delayed = False  # The current step waits for an answer that the server may hold back on purpose.

    async def run(
        self,
        send: Callable[[bytes], object],
        receive: Callable[[int], Awaitable[bytes]],
        start_tls: Callable[[], Awaitable[None]] | None = None,
    ) -> str:
        """Run all steps. Return the problem of the first one that fails, or an empty string. Raises OSError."""
        while self._steps:
            step = self._steps.pop(0)
            self._number += 1
            extras = step if isinstance(step, ProtocolStep) else _NO_EXTRAS
            if data := step.data:
                self._answer = b""
                self._ended = False
                send(data)
            self.may_be_delayed = extras.may_be_delayed
            problem = await self._expect(step, receive) if step.expects else ""
            self.may_be_delayed = False
            self.said_goodbye = not step.expects and not self._steps
            self.wants_tls |= bool(extras.wants_tls) and self._matches(extras.wants_tls)
            if problem:
                return problem
            if extras.starts_tls and start_tls:
                await start_tls()
            self._steps[:0] = extras.then(self._answer)
        return ""

    def was_turned_away(self, timed_out: bool) -> bool:
        """Return whether a ready-made check has failed in a way that shows that the server is alive.

        Such a server answers with an error, or closes the connection, as a full Redis does before the TLS handshake.
        A full Postfix lets new connections wait for their greeting. Any other silence may be a hung server.
        """
        if not self.connected or self._check.protocol not in ERROR_REPLIES:
            return False
        if timed_out:
            return self._check.protocol == "smtp"
        return not self._answer or self._matches(ERROR_REPLIES[self._check.protocol])

    def refusal(self) -> str:
        """Return the words with which PostgreSQL has refused the login. Without `user`, the check passes anyway."""
        error = self._check.protocol == "postgresql" and re.match(rb"(?s)E.*?\0M([^\0]*)", self._answer)
        return f"the login is refused: {self._quote(error[1])}" if error else ""

    def _matches(self, pattern: str) -> bool:
        return compile_pattern(pattern).search(self._answer) is not None

    def unfinished(self) -> str:
        """Return the problem if the time has run out in the middle of an answer, or else an empty string."""
        return self._problem(f"{self._quote(self._answer)}, and then the time ran out") if self._answer else ""

    async def _expect(self, step: Step, receive: Callable[[int], Awaitable[bytes]]) -> str:
        """Read until the step can be decided, and return its problem."""
        reads = 0
        while True:
            end = await _search(step.until, self._answer) if step.until and self._answer else None
            if end or self._ended:
                break
            if self._answer and not step.until and not step.invert and await _passes(step, self._answer):
                return ""
            if len(self._answer) > ANSWER_MAX:
                return self._problem(TOO_LONG)
            reads += 1
            if reads > QUICK_READS:  # Every piece causes a new search, so let a trickle add up.
                await asyncio.sleep(READ_PAUSE_S)
            data = await receive(ANSWER_MAX + 1 - len(self._answer))
            self._answer += data
            self._ended = not data or bool(self._check.udp)
        if not self._answer and not self._check.udp:
            return self._problem("the connection was closed")
        if await _passes(step, self._answer):
            return ""
        group = end.group(1) if end and end.re.groups else None
        return self._problem(step.error or self._quote(group or self._answer))

    def _problem(self, detail: str) -> str:
        place = f" in step {self._number}" if self._check.steps else ""
        return f"{UNEXPECTED}{place}: {detail}"

    def _quote(self, answer: bytes) -> str:
        """Return the first line of an answer as ASCII text. Reasons are public, so echoes of secrets are left out."""
        line = answer.lstrip(b"\r\n").partition(b"\n")[0].rstrip(b"\r")[: QUOTED_MAX + ECHO_MIN]
        secrets = [step.data for step in self._check.steps] or [self._check.password.encode()]
        echoed = _echoed(line.lower(), b"\n".join(secrets).lower())
        text = ""
        for index, byte in enumerate(line[:QUOTED_MAX]):
            if index not in echoed:
                text += chr(byte) if 0x20 <= byte < 0x7F and byte not in b'"\\' else f"\\x{byte:02x}"
            elif index - 1 not in echoed:
                text += REDACTED
        return f'"{text}"'


async def body_problem(steps: tuple[Step, ...], body: bytes) -> str:
    """Test an HTTP body. The problem does not quote it, because a health page may show more than everybody may see."""
    for step in steps:
        if not await _passes(step, body):
            if len(body) > ANSWER_MAX and not step.invert:
                return f"{UNEXPECTED}: {TOO_LONG}"
            return f"{UNEXPECTED}: {step.error or f'the body fails the test {step}'}"
        if len(body) > ANSWER_MAX and step.invert:  # The forbidden text may be in the part that was not read.
            return f"{UNEXPECTED}: {TOO_LONG}"
    return ""


def _echoed(line: bytes, secret: bytes) -> set[int]:
    """Return the positions in a line that repeat a part of the secret, or a whole short word of it."""
    positions = set[int]()
    for start in range(len(line) - ECHO_MIN + 1):
        if line[start : start + ECHO_MIN] in secret:
            positions.update(range(start, start + ECHO_MIN))
    for word in set(secret.split()):
        if len(word) < ECHO_MIN and word in line:
            for echo in re.finditer(rb"(?<!\w)%s(?!\w)" % re.escape(word), line):
                positions.update(range(*echo.span()))
    return positions


async def _passes(step: Step, answer: bytes) -> bool:
    if step.expect_regex:
        present = await _search(step.expect_regex, answer) is not None
    else:
        present = (step.expect.encode() or bytes.fromhex(step.expect_hex)) in answer
    return present != step.invert


async def _search(pattern: str, answer: bytes) -> "re2._Match | None":
    compiled = compile_pattern(pattern)
    work = len(answer) * compiled.programsize
    if work <= INLINE_WORK_MAX:
        return compiled.search(answer)
    searcher = _searcher if work < SLOW_WORK_MIN else _slow_searcher
    return await asyncio.get_running_loop().run_in_executor(searcher, compiled.search, answer)


@lru_cache(maxsize=1_024)
def compile_pattern(pattern: str) -> "re2._Regexp":
    """Compile a pattern so that it matches bytes. Raises re2.error."""
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.log_errors = False
    options.max_mem = 1 << 19  # RE2 falls back on a slower method when its cache of states is full.
    return re2.compile(pattern.encode(), options)
