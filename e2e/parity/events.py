"""Implements the events of the scenarios. Each returns only after it has confirmed that the event happened."""

import csv
import re
import signal
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from e2e.parity.connections import Greeted, Request
from e2e.parity.outcomes import SPARE
from e2e.parity.products import HEADER, PEER_MACHINE, PLAIN, HAProxy
from e2e.parity.server import HEADER_PORT, PLAIN_PORT
from e2e.parity.trial import POLL_S, PRODUCTS, Trial
from e2e.waiting import STARTS_WITHIN_S, until
from gale.lab import processes

Event = Callable[[Trial], None]
FOREVER_S = 3_600
BURST = 6


def eventually(holds: Callable[[], object], what: str) -> None:
    until(lambda: None if holds() else what, 10, POLL_S)


def stop_gracefully(trial: Trial) -> None:
    processes.send(trial.server.process, signal.SIGQUIT)
    eventually(lambda: not trial.server.listens(), "the server to close its ports")
    assert processes.alive(trial.server.process)


def crash(trial: Trial) -> None:
    trial.server.is_gone = True
    processes.kill([trial.server.process])


def lose_machine(trial: Trial) -> None:
    """Without its address, the server neither sends nor receives anything, and nobody answers ARP for it."""
    trial.server.is_gone = True
    trial.server.run("ip", "address", "delete", f"{trial.server.address}/24", "dev", "private")


def page_answers(status: int = 200, after_s: float = 0, for_s: float = FOREVER_S, times: int = 1) -> Event:
    """Return an event that changes the health page.

    The event waits until the peer and a majority of gale's load balancers have each fetched the changed page `times`
    times.
    """

    def event(trial: Trial) -> None:
        (trial.server.folder / "page").write_text(f"{status} {after_s} {time.monotonic() + for_s}")
        peer = trial.stage.lab.topology.instance(PEER_MACHINE).private

        def met() -> bool:
            checkers = {
                checker for checker, count in Counter(trial.server.all_observed("check")).items() if count >= times
            }
            return peer in checkers and len(checkers) >= 3

        eventually(met, "checks of both products to meet the changed page")
        time.sleep(0 if for_s == FOREVER_S else for_s)

    return event


def fail_and_recover(trial: Trial) -> None:
    page_answers(503)(trial)
    trial.wait_for(SPARE)
    until(lambda: still_up(trial), STARTS_WITHIN_S / 2, POLL_S)
    (trial.server.folder / "page").unlink()


def still_up(trial: Trial) -> str | None:
    """Name a service whose first server HAProxy has not marked down yet. Each service checks at its own moments."""
    assert isinstance(trial.peer, HAProxy)
    rows = csv.DictReader(trial.peer.run_admin_command("show stat").removeprefix("# ").splitlines())
    first = [row for row in rows if row["svname"] == trial.allocation.name]
    assert len(first) == len(trial.allocation.services)
    return next((row["pxname"] for row in first if not row["status"].startswith("DOWN")), None)


def command_haproxy(trial: Trial, command: str) -> None:
    """Send a command for the first server of each service. HAProxy answers only when it refuses."""
    assert isinstance(trial.peer, HAProxy)
    for service in trial.allocation.services:
        assert not trial.peer.run_admin_command(
            command.format(f"{trial.allocation.name}-{service}/{trial.allocation.name}")
        )


def drain(trial: Trial) -> None:
    command_haproxy(trial, "set server {} state drain")
    trial.gale.ctl("node", "drain", trial.allocation.name)


def ban_server(trial: Trial) -> None:
    command_haproxy(trial, "set server {} state maint")
    command_haproxy(trial, "shutdown sessions server {}")
    trial.gale.ctl("node", "ban", trial.allocation.name)


def ban_client(trial: Trial) -> None:
    """Add the client to the list of the scenario's `reject` rule, and end its sessions."""
    assert isinstance(trial.peer, HAProxy)
    for acl in re.findall(r"(?m)^(\d+) .*'src'", trial.peer.run_admin_command("show acl")):
        assert not trial.peer.run_admin_command(f"add acl #{acl} {trial.client_address}")
    for session in re.findall(
        rf"(?m)^(0x\w+): .*src={trial.client_address}:", trial.peer.run_admin_command("show sess")
    ):
        trial.peer.run_admin_command(f"shutdown session {session}")
    trial.gale.ctl("client", "ban", trial.client_address)


def deny_client(trial: Trial) -> None:
    trial.reconfigure(lines=f"tcp-request connection reject if {{ src {trial.client_address} }}")


def for_udp(*command: str, **changes: object) -> Event:
    """Give gale a command about the {server} or the {client}. nginx has no commands, so it reloads these changes."""

    def event(trial: Trial) -> None:
        trial.peer.write(replace(trial.settings, **changes))
        trial.peer.reload()
        trial.gale.ctl(*(word.format(server=trial.allocation.address, client=trial.client_address) for word in command))

    return event


def change(**changes: object) -> Event:
    """Edit these fields of Settings in the peer's file, and reload both products."""
    return lambda trial: trial.reconfigure(**changes)


def overflow_accept_queue(trial: Trial) -> None:
    """Let a burst of clients get SYN cookies from a server that accepts nothing for a moment.

    The lab's links have no delay, so each handshake would end before the next one begins, and the server would need no
    cookies. A firewall rule therefore holds back the last step of the handshakes until all have begun.
    """
    server = trial.server
    ports = f"ip daddr {server.address} tcp dport {{ {PLAIN_PORT}, {HEADER_PORT} }}"
    hold = (
        f"table ip burst {{ chain hold {{ type filter hook input priority 0; {ports} tcp flags & syn == 0 drop; }}; }}"
    )

    def counted(name: str) -> int:
        return int(server.run("nstat", "-asz", f"TcpExt{name}").split()[-2])

    def burst(product: str) -> None:
        cookies, overflows = counted("SyncookiesSent"), counted("ListenOverflows")
        (server.folder / "busy").touch()
        eventually(lambda: server.observed("server") == "is busy", "the server to stop accepting")
        server.run("nft", hold)
        # Without a header, a client that says nothing stays unknown to the server. It hangs behind every product.
        kinds = [(Greeted, (HEADER,)), (Request, (PLAIN, HEADER))] * BURST
        clients = [client for kind, services in kinds for client in trial.connect(product, kind, services)]
        eventually(lambda: counted("SyncookiesSent") >= cookies + len(clients) - 4, "SYN cookies")
        server.run("nft", "delete table ip burst")
        eventually(lambda: counted("ListenOverflows") > overflows, "the accept queue to overflow")
        (server.folder / "busy").unlink()
        eventually(
            lambda: all(client.is_open for client in clients if isinstance(client, Request)), "the requests to arrive"
        )

    for product in PRODUCTS:
        burst(product)
