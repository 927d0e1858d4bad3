"""Messages to the service manager (sd_notify): ready, status, watchdog, reloading, stopping.

start ──READY=1──> WATCHDOG=1, STATUS=... ──> STOPPING=1
                     └── RELOADING=1, READY=1 ──┘
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

PAUSE_S = 1.0


class ServiceManager:
    """Without an address all methods do nothing."""

    def __init__(self, address: str = "", watchdog_s: float | None = None) -> None:
        """`address`: the manager's datagram socket; "@" marks an abstract one. `watchdog_s`: the watchdog's timeout."""
        self._address = "\0" + address[1:] if address.startswith("@") else address
        # It stays open: the watchdog must hear from a program that has no descriptor left.
        self._link = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) if address else None
        self._pause_s = min(PAUSE_S, watchdog_s / 3) if watchdog_s else PAUSE_S
        self._ready = False
        self._status = ""

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> "ServiceManager":
        """The service manager that the environment variables of this process name."""
        usec = environment.get("WATCHDOG_USEC", "")
        mine = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        watchdog_s = int(usec) / 1e6 if usec.isdecimal() and mine else None
        return cls(environment.get("NOTIFY_SOCKET", ""), watchdog_s)

    async def report(self, turned: Callable[[], Awaitable[None]], look: Callable[[], str]) -> None:
        """Report about once a second, until cancelled. `look` returns the status line for operators.

        `turned` returns after the next round of the program's main task. A program whose event loop runs while its main
        task is stuck therefore misses the watchdog's deadline too."""
        while True:
            await turned()
            # Ready does not wait for other machines: after a power cut, all would wait for each other at boot.
            lines = ["WATCHDOG=1"] if self._ready else ["READY=1", "WATCHDOG=1"]
            self._ready = True
            if (status := look()) != self._status:
                self._status = status
                lines.append(f"STATUS={status}")
            self.notify(*lines)
            await asyncio.sleep(self._pause_s)

    def reloading(self) -> None:
        self.notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1_000}")

    def reloaded(self, status: str) -> None:
        """The reload has ended, whether it changed anything or not."""
        self._status = status
        self.notify(*(["READY=1"] if self._ready else []), f"STATUS={status}")

    def stopping(self, status: str, within_s: float = 0.0) -> None:
        """`within_s`: the time that stopping may take, if the unit's own limit is shorter."""
        extended = [f"EXTEND_TIMEOUT_USEC={int(within_s * 1e6)}"] if within_s else []
        self.notify("STOPPING=1", f"STATUS={status}", *extended)

    def notify(self, *lines: str) -> None:
        """Send one message. Errors are ignored: the next watchdog message follows within a second."""
        if self._link:
            with suppress(OSError):
                self._link.sendto("\n".join(lines).encode(), self._address)
