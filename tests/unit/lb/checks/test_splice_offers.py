"""Test when the servers behind spliced ports are asked. tests/packet/test_splice_comparison.py asks real ones."""

from types import SimpleNamespace

import pytest

from gale.core.flows.splice_offers import TcpOptions
from gale.core.forwarding.view import Addresses, View
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.listening.directory import Directory, ListenerEntry
from gale.dataplane.settings import Splicing
from gale.lb.checks import splice_offers
from tests.support.fakes import ManualClock
from tests.support.timeouts import eventually

USUAL = TcpOptions(1460, 64_240, sack=True, timestamps=True, scaling=True)


async def test_offers_and_warnings_follow_the_members_and_end_with_the_service(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, written, clock = {"10.0.0.1": USUAL, "10.0.0.2": USUAL._replace(sack=False)}, {}, ManualClock()

    async def ask(_source: str, address: str, _port: int) -> TcpOptions:
        return servers[address]

    def has_settled_on(offer: TcpOptions, warnings: int) -> bool:
        offers.advance(ClusterState())
        return written == {1: offer} and len(list(offers.conditions())) == warnings

    monkeypatch.setattr(splice_offers, "ask_for_options", ask)
    entry = ListenerEntry("192.0.2.1", 80, "tcp", "l4", 8080, 4, service=0, splicing=Splicing.COOKIES_ALWAYS)
    slots = {"web": b"\1\0\1\0"}
    plane = SimpleNamespace(
        directory=Directory({1: entry}, services=("web",)),
        view=View(nodes=dict(enumerate(map(Addresses, servers), 1)), slots=slots),
        offers=SimpleNamespace(set_options=written.update),
    )
    offers = splice_offers.SpliceOffers(lambda: plane, lambda _: "10.0.0.9", clock)
    await eventually(lambda: has_settled_on(USUAL, 0))
    slots["web"] = b"\1\0\2\0"
    await eventually(lambda: has_settled_on(USUAL._replace(sack=False), 1))
    servers["10.0.0.1"] = USUAL._replace(mss=1360)
    clock.now_ms += splice_offers.ROUND_MS
    await eventually(lambda: has_settled_on(USUAL._replace(mss=1360, sack=False), 1))
    plane.directory = Directory({})
    await eventually(lambda: has_settled_on(written[1], 0))
    offers.close()
