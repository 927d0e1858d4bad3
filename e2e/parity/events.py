"""Implements the events of the scenarios. Each returns only after it has confirmed that the event happened."""

import csv
import re
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from e2e.parity.connections import Greeted, Request, probe_server
from e2e.parity.outcomes import FIRST, SPARE
from e2e.parity.products import HEADER, PEER_MACHINE, PLAIN, SPARE_ADDRESS
from e2e.parity.server import HEADER_PORT, PLAIN_PORT
from e2e.parity.trial import GALE, PEER, POLL_S, PRODUCTS, Trial
from gale_lab import processes
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

Event = Callable[[Trial], None]
FOREVER_S = 3_600
BURST = 6
IDLE_S = 30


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


def fill_redis(trial: Trial) -> None:
    """Let one client lower the limit to itself, and stay."""
    server = trial.server
    (server.folder / "commands").write_text("config set maxclients 1\nblpop nothing 0\n")
    client = ["sh", "-c", f'exec "$@" <{server.folder}/commands', "sh", *server.redis_cli()]
    processes.spawn(server.lab.topology.instance(server.machine).namespace, client, server.folder / "client")
    eventually(lambda: "OK" in (server.folder / "client").read_text(), "Redis to be full")


def demote_redis(trial: Trial) -> None:
    server = trial.server
    assert server.run(*server.redis_cli("replicaof", server.address, "1")).strip() == "OK"


def fail_and_recover(trial: Trial) -> None:
    page_answers(503)(trial)
    trial.wait_for(SPARE)
    until(lambda: still_up(trial), STARTS_WITHIN_S / 2, POLL_S)
    (trial.server.folder / "page").unlink()


def recover_unused(trial: Trial) -> None:
    """Let the first server fail and return, and wait until gale could use it again in every service."""
    fail_and_recover(trial)

    def still_failed() -> str | None:
        for service in trial.allocation.services:
            shown = trial.gale.ctl("service", "show", f"{trial.allocation.name}-{service}")
            if "clients stay on" not in shown:
                return shown
        return None

    until(still_failed, STARTS_WITHIN_S / 2, 1)


def still_up(trial: Trial) -> str | None:
    """Name a service whose first server HAProxy has not marked down yet. Each service checks at its own moments."""
    rows = csv.DictReader(trial.peer.program.admin("show stat").removeprefix("# ").splitlines())
    first = [row for row in rows if row["svname"] == trial.allocation.name]
    assert len(first) == len(trial.allocation.services)
    return next((row["pxname"] for row in first if not row["status"].startswith("DOWN")), None)


def outlast_idle_timeout(trial: Trial) -> None:
    time.sleep(IDLE_S)


def reach_idle_timeout(trial: Trial) -> None:
    """Wait for the resets. On a busy machine the address may lose its holder, and then gale's time starts again."""
    outlast_idle_timeout(trial)
    until(trial.unended_connection, STARTS_WITHIN_S, POLL_S)


def command_haproxy(trial: Trial, command: str) -> None:
    """Send a command for the first server of each service. HAProxy answers only when it refuses."""
    for service in trial.allocation.services:
        assert not trial.peer.program.admin(
            command.format(f"{trial.allocation.name}-{service}/{trial.allocation.name}")
        )


def point_name_at_spare(trial: Trial) -> None:
    trial.stage.dns.serve({trial.allocation.hostname: [SPARE_ADDRESS]})
    trial.wait_for(SPARE)


def drain(trial: Trial) -> None:
    command_haproxy(trial, "set server {} state drain")
    trial.gale.ctl("node", "drain", trial.allocation.name)


def ban_server(trial: Trial) -> None:
    command_haproxy(trial, "set server {} state maint")
    command_haproxy(trial, "shutdown sessions server {}")
    trial.gale.ctl("node", "ban", trial.allocation.name)


def ban_client(trial: Trial) -> None:
    """Add the client to the list of the scenario's `reject` rule, and end its sessions."""
    for acl in re.findall(r"(?m)^(\d+) .*'src'", trial.peer.program.admin("show acl")):
        assert not trial.peer.program.admin(f"add acl #{acl} {trial.client_address}")
    for session in re.findall(rf"(?m)^(0x\w+): .*src={trial.client_address}:", trial.peer.program.admin("show sess")):
        trial.peer.program.admin(f"shutdown session {session}")
    trial.gale.ctl("client", "ban", trial.client_address)


def deny_client(trial: Trial) -> None:
    trial.reconfigure(lines=f"tcp-request connection reject if {{ src {trial.client_address} }}")


def send_text_header(trial: Trial) -> None:
    """Switch to version 1 of the PROXY header, and let the server refuse version 2 from then on."""
    trial.reconfigure(header="send-proxy")
    (trial.server.folder / "text").touch()


def share_in_turn(trial: Trial) -> None:
    """Give both servers connections by round robin, and wait until each product strictly alternates between them."""
    trial.reconfigure(lines="balance roundrobin", shared=True)

    def out_of_turn(product: str) -> str | None:
        names = [probe_server(trial.path(product, PLAIN)) for _ in range(24)]
        return None if names in ([FIRST, SPARE] * 12, [SPARE, FIRST] * 12) else f"turns in {product}: {names}"

    for product in PRODUCTS:
        until(partial(out_of_turn, product), STARTS_WITHIN_S / 2, POLL_S)


def for_udp(*command: str, **changes: object) -> Event:
    """Give gale a command about the {server} or the {client}. nginx has no commands, so it reloads these changes."""

    def event(trial: Trial) -> None:
        trial.peer.reload(replace(trial.settings, **changes))
        trial.gale.ctl(*(word.format(server=trial.allocation.address, client=trial.client_address) for word in command))

    return event


def change(**changes: object) -> Event:
    """Edit these fields of Settings in the peer's file, and reload both products."""
    return lambda trial: trial.reconfigure(**changes)


def compare_logs(trial: Trial) -> None:
    """Check that both products log a connection once, with its server and the bytes that the client has received."""

    def fetch(product: str) -> tuple[int, int]:
        path = trial.path(product, HEADER)
        with path.socket() as sock, sock.makefile("rb") as reader:
            sock.settimeout(WAIT_S)
            sock.connect((path.address, path.port))
            sock.sendall(b"GET /name\r\n")
            return sock.getsockname()[1], len(reader.read())

    def logged_by_peer(port: int) -> list[tuple[str, int]]:
        line = rf"{trial.client_address}:{port} \[\S+\] \S+ \S+/(\S+) \S+ (\d+) "
        return [(server, int(size)) for server, size in re.findall(line, trial.peer.program.log.read_text())]

    def logged_by_gale(port: int) -> list[tuple[str, int]]:
        client = f"{trial.client_address}:{port}"
        shown = trial.gale.ctl.json("flows history --client", client, code=(0, 1))
        records = [record for part in shown["load_balancers"] for record in part["connections"]] if shown else []
        return [(record["member"], record["bytes_out"]) for record in records if record["ended_by"] == "server_closed"]

    def is_logged(product: str, read_log: Callable[[int], list[tuple[str, int]]]) -> bool:
        """Try a new connection each time, because an address that moves on a busy machine splits gale's record."""
        with suppress(OSError):
            port, size = fetch(product)
            for _ in range(5):
                time.sleep(2 * POLL_S)
                if records := read_log(port):
                    return records == [(trial.allocation.name, size)]
        return False

    until(lambda: None if is_logged(PEER, logged_by_peer) else "HAProxy's record", STARTS_WITHIN_S, POLL_S)
    until(lambda: None if is_logged(GALE, logged_by_gale) else "gale's record", STARTS_WITHIN_S, POLL_S)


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
