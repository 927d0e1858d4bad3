"""Tests the messages that the daemons send to systemd, with a socket that stands in for it."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from gale.runtime.systemd import ServiceManager

WATCHDOG_S = 0.03


class Manager:
    """A Manager listens as systemd does, and keeps the messages that it receives."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(path.replace("@", "\0"))
        self.environment = {"NOTIFY_SOCKET": path, "WATCHDOG_USEC": str(int(WATCHDOG_S * 1e6))}

    def received(self) -> list[list[str]]:
        found = []
        while True:
            try:
                found.append(self._socket.recv(4096).decode().split("\n"))
            except BlockingIOError:
                return found

    def close(self) -> None:
        self._socket.close()


@pytest.fixture(params=["/notify", "@"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    made = Manager(f"@{tmp_path}" if request.param == "@" else f"{tmp_path}{request.param}")
    yield made
    made.close()


async def turned() -> None:
    """Stand in for a main task that keeps running."""


async def reported(supervisor: ServiceManager, standings: list[str], seconds: float = 0.2) -> None:
    """Return each status once, and then keep returning the last one."""
    task = asyncio.create_task(
        supervisor.report(turned, lambda: standings.pop(0) if len(standings) > 1 else standings[0])
    )
    await asyncio.sleep(seconds)
    assert not task.done()
    task.cancel()


async def test_ready_is_sent_once_the_main_task_runs_and_then_the_watchdog_is_fed(manager: Manager) -> None:
    await reported(ServiceManager.of(manager.environment), ["waits", "waits", "forwards"])
    first, second, third, *more = manager.received()
    assert first == ["READY=1", "WATCHDOG=1", "STATUS=waits"]
    assert second == ["WATCHDOG=1"]
    assert third == ["WATCHDOG=1", "STATUS=forwards"]
    assert len(more) >= 0.1 / WATCHDOG_S  # the watchdog's time is shorter than a second
    assert all(message == ["WATCHDOG=1"] for message in more)


async def test_a_stuck_main_task_feeds_no_watchdog_although_the_event_loop_runs(manager: Manager) -> None:
    stuck = asyncio.Event()

    async def never() -> None:
        await stuck.wait()

    task = asyncio.create_task(ServiceManager.of(manager.environment).report(never, lambda: "forwards"))
    await asyncio.sleep(5 * WATCHDOG_S)
    task.cancel()
    assert manager.received() == []


async def test_the_watchdog_is_fed_while_there_is_no_descriptor_left(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervisor = ServiceManager.of(manager.environment)

    def refuse(*_: object) -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(socket, "socket", refuse)
    await reported(supervisor, ["forwards"])
    assert ["WATCHDOG=1"] in manager.received()


async def test_reload_and_stop(manager: Manager) -> None:
    supervisor = ServiceManager.of(manager.environment)
    await reported(supervisor, ["forwards"], 0.01)
    manager.received()
    supervisor.reloading()
    supervisor.reloaded("nothing new")
    supervisor.stopping("says goodbye", within_s=90)
    begun, done, end = manager.received()
    assert begun[0] == "RELOADING=1"
    assert begun[1].startswith("MONOTONIC_USEC=")
    assert done == ["READY=1", "STATUS=nothing new"]
    assert end == ["STOPPING=1", "STATUS=says goodbye", "EXTEND_TIMEOUT_USEC=90000000"]


async def test_the_watchdog_of_another_process_does_not_set_the_interval(manager: Manager) -> None:
    supervisor = ServiceManager.of(manager.environment | {"WATCHDOG_PID": str(os.getpid() + 1)})
    await reported(supervisor, ["forwards"])
    assert len(manager.received()) == 1  # a second passes to the next


async def test_without_a_manager_nothing_is_sent_and_nothing_fails(tmp_path: Path) -> None:
    await reported(ServiceManager.of({}), ["forwards"], 0.01)
    ServiceManager(f"{tmp_path}/nobody").stopping("says goodbye")
