"""Provides a pseudo-terminal for the tests of interactive commands."""

import asyncio
import codecs
import fcntl
import os
import pty
import re
import struct
import sys
import termios
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from tests.rpc.box import Box
from tests.support.ctl import PROGRAM

OWN_TERMINAL = (
    "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"
)


class Terminal:
    """A Terminal is a pseudo-terminal of 40 lines. Everything written to it is collected in `text`."""

    def __init__(self, columns: int) -> None:
        self.master, self.slave = pty.openpty()
        self.resize(columns, 40)
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self.before = termios.tcgetattr(self.slave)
        self.text = ""
        asyncio.get_running_loop().add_reader(self.master, self._read)

    def _read(self) -> None:
        self.text += self._decoder.decode(os.read(self.master, 1 << 16))

    def resize(self, columns: int, lines: int) -> None:
        fcntl.ioctl(self.slave, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))

    def screen(self) -> list[str]:
        """Return the lines of the last picture that was drawn to its end, without colours."""
        pictures = [part for part in self.text.split("\x1b[H")[-3:] if "press q to quit" in part]
        return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", pictures[-1]).split("\r\n") if pictures else []

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self.master)
        os.close(self.master)
        os.close(self.slave)


@asynccontextmanager
async def in_terminal(
    box: Box, line: str, columns: int = 200, variables: Mapping[str, str] | None = None, **streams: int
) -> AsyncIterator[tuple[Terminal, asyncio.subprocess.Process]]:
    """Run gale-ctl in a terminal of its own, and kill it if it outlasts the block."""
    terminal = Terminal(columns)
    plain = {name: value for name, value in os.environ.items() if name not in ("NO_COLOR", "FORCE_COLOR", "COLUMNS")}
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", OWN_TERMINAL, *PROGRAM, *line.split()),
        **dict.fromkeys(("stdin", "stdout", "stderr"), terminal.slave) | streams,
        start_new_session=True,
        env={**plain, "TERM": "xterm-256color", "GALE_SERVER": str(box.api), **(variables or {})},
    )
    try:
        yield terminal, program
    finally:
        if program.returncode is None:
            program.kill()
            await program.wait()
        terminal.close()
