"""Tests that an edit of a `[[floating_address]]` table disturbs only what it changes, on a pair and with routes.

e2e/parity/test_keepalived.py compares the simplest edits with keepalived.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from e2e.comparison.clients import Clients, Connection, HttpSession, ask_once
from e2e.comparison.requests import longest_pause_s
from gale_lab.cluster import Lab
from tests.support.commands import run
from tests.support.connections import is_answered
from tests.support.ctl import Ctl
from tests.support.floating import holder, wait_for_holder
from tests.support.helpers import others
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import edit
from tests.support.waiting import until

PAIR = lenient_lab(load_balancers=2, nodes=1, floating=True, ipv6=True, hook="tc")
ROUTED = lenient_lab(nodes=1, routed=True, ipv6=True, hook="tc")
PORT, WITHIN_S, PAUSE_MAX_S = 8080, 60, 0.9  # A lost SYN is repeated after a second.
TAKEN_OVER = re.compile(r"timestamp=(\S+) .*new programs have taken over.* seconds=([\d.]+)")
WITHDRAWN = "public addresses are not announced"
FAILING_DUP = """\
import os
def dup(descriptor, original=os.dup):  # New programs need this for the maps that they take over.
    if os.path.exists({obstacle!r}):
        raise OSError(24, os.strerror(24))
    return original(descriptor)
os.dup = dup
"""
pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.fresh_lab, pytest.mark.timeout(400)]


@pytest.fixture(autouse=True)
def obstacle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a file that keeps the lab's gale-lb from loading programs while it exists."""
    (tmp_path / "sitecustomize.py").write_text(FAILING_DUP.format(obstacle=str(tmp_path / "obstacle")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    return tmp_path / "obstacle"


def loads(lab: Lab, name: str) -> list[tuple[float, float]]:
    """Return when each replacement of a load balancer's programs began and ended."""
    ends = ((datetime.fromisoformat(at).timestamp(), float(took)) for at, took in TAKEN_OVER.findall(lab.log(name)))
    return [(end_s - took_s, end_s) for end_s, took_s in ends]


def write_tables(lab: Lab, *tables: dict[str, list[str]]) -> None:
    lines = (["[[floating_address]]", *(f"{key} = {value}" for key, value in table.items())] for table in tables)
    new = "".join(f"{line}\n" for table in lines for line in table)
    edit(lab, lambda text: re.sub(r"(?ms)^\[\[floating_address\]\]\n.*?(?=^\[|\Z)", "", text) + new)


@contextmanager
def loading_in_turn(lab: Lab) -> Iterator[None]:
    """Wait until every load balancer has loaded new programs, and require that no two did so at the same time."""
    before = {name: len(loads(lab, name)) for name in others(lab)}
    yield
    until(lambda: next((name for name in before if len(loads(lab, name)) == before[name]), None), WITHIN_S, 0.2)
    spans = sorted(span for name, count in before.items() for span in loads(lab, name)[count:])
    assert all(end_s <= start_s + 0.02 for (_, end_s), (start_s, _) in pairwise(spans)), spans


def await_failure(lab: Lab) -> None:
    def missing() -> str | None:
        return next((name for name in others(lab) if "Too many open files" not in lab.log(name)), None)

    until(missing, WITHIN_S, 0.2)
    time.sleep(6)  # This outlasts a lease, its grace period and a route.
    status = Ctl.of(lab).json("status", code=None)
    said = " ".join([status["verdict"], *(problem["text"] for problem in status["problems"])])
    assert "Too many open files" in said, said
    assert "NOT SERVING" not in said, said


@contextmanager
def undisturbed(lab: Lab, address: str, open_connections: int = 6) -> Iterator[None]:
    """Require that no request to this address fails or waits, on new connections or on open ones."""
    session = partial(HttpSession, (address, PORT))
    with Clients("gale", "web", lab.topology.client.namespace) as clients:
        clients.keep_requesting(partial(ask_once, session), 0.05)
        for number in range(open_connections):
            clients.keep_busy(Connection(clients, str(number), session))
        time.sleep(1)
        yield
        time.sleep(2)
    assert [request for request in clients.requests if request.error] == []
    assert longest_pause_s(clients.requests) < PAUSE_MAX_S


def await_answer(lab: Lab, address: str) -> None:
    until(lambda: None if is_answered(lab, (address, PORT)) else f"an answer at {address}", WITHIN_S, 0.2)


@pytest.mark.lab(PAIR)
def test_a_pair_keeps_the_holder_and_the_lease(lab: Lab, tmp_path: Path) -> None:
    (_, address), (_, address6) = lab.topology.lbs[0].serves
    source, source6 = lab.topology.sources
    added, active = "10.77.1.60", wait_for_holder(lab)
    command = f'address_command = {{ gained = ["/bin/true"], lost = ["/bin/touch", "{tmp_path}/lost"] }}'
    edit(lab, lambda text: text.replace("[public_interface]\n", f"[public_interface]\n{command}\n"), active)
    with undisturbed(lab, address):
        for table in (
            {"public": [address], "source": [source]},
            {"public": [added, address], "source": [source]},  # The table gets another name.
            {"public": [address], "source": [source], "ranges": ["10.77.1.64/28"]},
            {"public": [address, address6], "source": [source, source6]},
        ):
            with loading_in_turn(lab):
                write_tables(lab, table)
            for public in table["public"]:
                await_answer(lab, public)
            assert holder(lab) == active
    with undisturbed(lab, address, open_connections=0), loading_in_turn(lab):
        write_tables(lab, {"public": [address, address6], "source": ["10.77.2.61", source6]})
    assert holder(lab) == active
    assert not (tmp_path / "lost").exists()


@pytest.mark.lab(PAIR)
def test_a_pair_serves_and_moves_the_old_address_while_loading_fails(lab: Lab, obstacle: Path) -> None:
    (_, address), _ = lab.topology.lbs[0].serves
    added, own_table, active = "10.77.1.60", "10.77.1.70", wait_for_holder(lab)
    obstacle.touch()
    with undisturbed(lab, address):
        edited = {"public": [address, added], "source": ["10.77.2.61"]}
        write_tables(lab, edited, {"public": [own_table], "source": ["10.77.2.71"]})
        await_failure(lab)
        assert holder(lab) == active
    lab.stop(active)
    await_answer(lab, address)
    obstacle.unlink()
    await_answer(lab, added)
    await_answer(lab, own_table)


@pytest.mark.lab(ROUTED)
def test_routes_stay_and_are_announced_only_with_a_loaded_source(lab: Lab, obstacle: Path) -> None:
    (_, address), (_, address6) = lab.topology.lbs[0].serves
    added, both = "10.77.9.60", [[*lab.topology.source(number)] for number in range(3)]
    sources = [source[:1] for source in both]
    hops = " ".join(f"nexthop via {lb.public}" for lb in lab.topology.lbs)
    run(lab, "client", "sysctl net.ipv4.fib_multipath_hash_policy=1")

    def routes(public: str) -> list[str]:
        return [name for name in others(lab) if f" {public}/" in lab.run(name, ["ip", "address", "show", "lo"]).stdout]

    def write(public: list[str], sources: list[list[str]]) -> None:
        write_tables(lab, {"public": public, "source": sources[0]}, *({"source": source} for source in sources[1:]))

    def await_routes(public: str, count: int = 3) -> None:
        until(lambda: None if len(routes(public)) == count else f"{public} is on {routes(public)}", WITHIN_S, 0.2)

    await_routes(address)
    for public in (address, added):
        run(lab, "client", f"ip route replace {public} {hops}")
    before = [lab.log(name).count(WITHDRAWN) for name in others(lab)]
    with undisturbed(lab, address):
        for public, wanted in (([address], sources), ([added, address], sources), ([address, address6], both)):
            with loading_in_turn(lab):
                write(public, wanted)
            for one in public:
                await_routes(one)
            await_answer(lab, public[0])
    assert [lab.log(name).count(WITHDRAWN) for name in others(lab)] == before

    # The first table goes on with its old source. The last one is replaced, so its machine has none.
    obstacle.touch()
    write([address, address6], [["10.77.2.61", both[0][1]], both[1], ["10.77.2.63", both[2][1] + "0"]])
    await_failure(lab)
    announcing = routes(address)
    assert len(announcing) == 2
    hops = " ".join(f"nexthop via {lab.topology.instance(name).public}" for name in announcing)
    run(lab, "client", f"ip route replace {address} {hops}")
    with undisturbed(lab, address, open_connections=0), loading_in_turn(lab):
        obstacle.unlink()
    await_routes(address)
