"""Sends a daemon's state to systemd (sd_notify): readiness, status, watchdog, reloading and stopping.

start ──READY=1──> WATCHDOG=1, STATUS=... ──> STOPPING=1
                     └── RELOADING=1, READY=1 ──┘
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from gale.installed.manual import with_manual_paths

PAUSE_S = 1.0


class ServiceManager:
    """The ServiceManager is the connection to systemd. Without an address, all methods do nothing."""

    def __init__(self, address: str = "", watchdog_s: float | None = None) -> None:
        """Open a socket for the manager's datagram socket at `address`, where a leading "@" means an abstract name.

        `watchdog_s` is the watchdog's timeout, if there is one.
        """
        self._address = "\0" + address[1:] if address.startswith("@") else address
        # The socket stays open, because a program that has run out of file descriptors must still reach the watchdog.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) if address else None
        self._pause_s = min(PAUSE_S, watchdog_s / 3) if watchdog_s else PAUSE_S
        self._ready = False
        self._status = ""

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> "ServiceManager":
        """Return the service manager that these environment variables name."""
        usec = environment.get("WATCHDOG_USEC", "")
        is_for_this_process = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        watchdog_s = int(usec) / 1e6 if usec.isdecimal() and is_for_this_process else None
        return cls(environment.get("NOTIFY_SOCKET", ""), watchdog_s)

    async def report(self, next_round: Callable[[], Awaitable[None]], read_status: Callable[[], str]) -> None:
        """Feed the watchdog and send the line from `read_status` about once a second, until cancelled.

        `next_round` returns once the program's main task has shown that it works. A program whose main task is
        stuck therefore misses the watchdog's deadline, even if its event loop still runs.
        """
        while True:
            await next_round()
            # READY does not wait for other machines. After a power cut, they would all wait for each other at boot.
            lines = ["WATCHDOG=1"] if self._ready else ["READY=1", "WATCHDOG=1"]
            self._ready = True
            if (status := read_status()) != self._status:
                self._status = status
                lines.append(f"STATUS={with_manual_paths(status)}")
            self.notify(*lines)
            await asyncio.sleep(self._pause_s)

    def reloading(self) -> None:
        self.notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1_000}")

    def reloaded(self, status: str) -> None:
        """Report that the reload has ended, whether or not it has changed anything."""
        self._status = status
        self.notify(*(["READY=1"] if self._ready else []), f"STATUS={status}")

    def stopping(self, status: str, within_s: float = 0.0) -> None:
        """Report that the program is stopping. `within_s` extends the unit's stop timeout if that is shorter."""
        extended = [f"EXTEND_TIMEOUT_USEC={int(within_s * 1e6)}"] if within_s else []
        self.notify("STOPPING=1", f"STATUS={status}", *extended)

    def notify(self, *lines: str) -> None:
        """Send one message. Errors are ignored: the next watchdog message follows within a second."""
        if self._socket:
            with suppress(OSError):
                self._socket.sendto("\n".join(lines).encode(), self._address)
