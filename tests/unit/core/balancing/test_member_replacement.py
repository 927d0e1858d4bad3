"""Tests that new connections are served throughout a change that replaces a service's members."""

import pytest

from gale.core.forwarding.view import NO_NODE, View
from tests.support.fakes import after
from tests.unit.check_rig import WEB, A, B, Rig, named, web
from tests.unit.check_rig import rig_fixture as rig_fixture

Server = tuple[str, int, bool, str]
"""A Server has an address, a port, whether it gets a PROXY header, and the mode."""


def servers(view: View) -> set[Server]:
    """Return the servers that get new connections."""
    (service,) = view.services
    owners = (view.nodes[number] for number in view.owners("web") - {NO_NODE})
    return {
        (owner.address, owner.port or service.target_port, service.proxy_protocol, service.mode) for owner in owners
    }


ONLY_A, ONLY_B = f'nodes = ["{A}"]', f'nodes = ["{B}"]'
CHANGES = {
    "target port": (web(ONLY_A), web(f"{ONLY_B}, target_port = 81")),
    "with a check": (web(ONLY_A), web(f'{ONLY_B}, target_port = 81, check = {{ http = "/" }}')),
    "ports of their own": (web(f"{ONLY_A}, target_port = 81"), web(f'nodes = ["{B}:82"]')),
    "on the same machine": (web(f"{ONLY_A}, target_port = 81"), web(f'nodes = ["{A}:82"]')),
    "with a header": (web(ONLY_A), web(f"{ONLY_B}, proxy_protocol = true")),
    "without a header": (web(f'nodes = ["{A}:81"], proxy_protocol = true'), web(ONLY_B)),
    "listed nodes": (WEB + named(a=A), web("target_port = 81") + named(b=B)),
    "listed under one name": (WEB + named(a=A), web("target_port = 81") + named(a=B)),
    "from all nodes to some": (WEB + named(a=A), web(f"{ONLY_B}, target_port = 81") + named(a=A)),
    "mode": (web(f'{ONLY_A}, mode = "l3"'), web(f"{ONLY_B}, target_port = 81")),
}


@pytest.mark.parametrize(("old", "new"), CHANGES.values(), ids=CHANGES)
def test_each_member_is_addressed_as_it_expects_after_every_write(rig: Rig, old: str, new: str) -> None:
    rig.takes_s = 0.2
    rig.load(old, 2)
    view, written = rig.dataplane.view, len(rig.dataplane.writes)
    before = servers(view)
    rig.load(new, 0.3)
    assert servers(rig.dataplane.view) == before
    rig.load(new.replace("port = 80", 'port = 80, deny = ["192.0.2.1"]', 1), 3)
    then = servers(rig.dataplane.view)
    assert len(then) == 1
    assert then != before
    seen = []
    for write in rig.dataplane.writes[written:]:
        view = after(view, write)
        seen.append(servers(view))
    # While the settings are written, no member has slots. A client's SYN is then dropped, and retransmitted.
    astray = [serving for serving in seen if serving not in (before, then)]
    assert len(astray) <= 2
    # Modes l2 and l3 cannot pause, because their open connections follow the slots.
    assert not any(astray) or "mode" in old


def test_an_earlier_change_of_the_target_port_does_not_come_back(rig: Rig) -> None:
    rig.takes_s = 0.2
    rig.load(WEB + named(a=A), 2)
    rig.load(web("target_port = 81") + named(a=A), 2)
    rig.load(web("target_port = 81") + named(b=B), 0.3)
    assert servers(rig.dataplane.view) == {(A, 81, False, "l4")}
