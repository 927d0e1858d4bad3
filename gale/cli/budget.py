"""Limits the CPU time and the memory of work whose cost cannot be judged from the size of its input."""

import resource
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from gale.errors import ConfigError

_INTERVAL_S = 0.02


class _Exceeded(BaseException):
    """This interrupts the work. It is no Exception, so that the work's own handlers let it pass."""


@contextmanager
def budget(work: str, cpu_s: float, mebibytes: int, remedy: str) -> Iterator[None]:
    """Raise ConfigError once the block has used more. It can end at any point, so it must not change anything.

    Signals reach only the main thread, so there is no limit in other threads.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    end_s, most_mib = time.thread_time() + cpu_s, _peak_mib() + mebibytes

    def check(*_: object) -> None:
        if time.thread_time() > end_s:
            raise _Exceeded(f"{cpu_s:g} s of CPU time")
        if _peak_mib() > most_mib:
            raise _Exceeded(f"{mebibytes} MiB of memory")
        signal.setitimer(signal.ITIMER_VIRTUAL, _INTERVAL_S)

    previous = signal.signal(signal.SIGVTALRM, check)
    try:
        check()
        yield
    except _Exceeded as limit:
        raise ConfigError(f"{work} takes more than {limit}: {remedy}") from None
    finally:
        signal.signal(signal.SIGVTALRM, lambda *_: None)  # A signal that is pending must not start the timer again.
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)


def _peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
