"""Tests that a floating address leaves a public link that stays up but loses its frames, and otherwise stays put."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command, run_command
from tests.support import clients
from tests.support.ctl import Ctl
from tests.support.helpers import holder, others
from tests.support.labs import SITE
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = SITE


@contextmanager
def dropping(lab: Lab, *matches: str) -> Iterator[None]:
    """Let the switch drop the frames that match one of these nftables expressions."""
    nft = namespace_command(lab.topology.switch_namespace, ["nft", "-f", "-"])
    rules = "".join(f"{match} drop\n" for match in matches)
    run_command(nft, f"table bridge silent {{ chain drops {{ type filter hook forward priority 0;\n{rules} }}\n}}\n")
    try:
        yield
    finally:
        run_command(nft, "delete table bridge silent\n")


def port(lab: Lab, name: str) -> str:
    return f'"{lab.topology.port(lab.topology.instance(name), "public")}"'


def serve_all(lab: Lab) -> None:
    for cell in clients.MATRIX:
        clients.curl(lab, clients.endpoint_of(lab, *cell), 1, "east")


def wait_for_findings(lab: Lab, *names: str) -> None:
    """Wait until exactly these load balancers have a problem or a warning about their public link."""

    def missing() -> str | None:
        listed = Ctl.of(lab).json("cluster status", code=(0, 1))["load_balancers"]
        found = {f"lb-{number}" for number, lb in enumerate(listed) if "its public interface" in str(lb)}
        return None if found == set(names) else f"a finding on {names}, not on {found}"

    until(missing, STARTS_WITHIN_S, pause_s=0.2)


@pytest.mark.parametrize("direction", ["iifname", "oifname"], ids=["sending", "receiving"])
def test_the_address_leaves_a_link_that_fails_in_one_direction(lab: Lab, direction: str) -> None:
    first = holder(lab)
    serve_all(lab)
    with dropping(lab, f"{direction} {port(lab, first)}"):
        wait_for_findings(lab, first)
        assert holder(lab, other_than=first) != first
        serve_all(lab)
        listed = Ctl.of(lab, first).json("cluster status", code=(0, 1))["load_balancers"]
        assert any("gives up its floating addresses" in lb["problems"].get("public link", "") for lb in listed)
    wait_for_findings(lab)


def test_the_address_stays_with_a_quiet_holder_when_the_standbys_lose_their_uplink(lab: Lab) -> None:
    first = holder(lab)
    serve_all(lab)
    island = ", ".join(port(lab, name) for name in others(lab) if name != first)
    with dropping(
        lab, f"iifname {{ {island} }} oifname != {{ {island} }}", f"iifname != {{ {island} }} oifname {{ {island} }}"
    ):
        wait_for_findings(lab, *others(lab))
        assert holder(lab) == first
        serve_all(lab)
    wait_for_findings(lab)


def test_the_address_leaves_a_port_that_filters_its_source_and_no_server_is_blamed(lab: Lab) -> None:
    first = holder(lab)
    (listed,) = Ctl.of(lab).json("address list")
    private = lab.topology.port(lab.topology.instance(first), "private")
    with dropping(lab, f'iifname "{private}" ip saddr {listed["source"][0]}'):
        holder(lab, other_than=first)
        serve_all(lab)
        assert "no server answered the floating source" in str(Ctl.of(lab).json("address list"))
        assert "the node's firewall" not in lab.log(first)
    Ctl.of(lab).json(f"address move {listed['address']} {listed['holder']}")
    until(lambda: "a clean record" if "no server" in str(Ctl.of(lab).json("address list")) else None, STARTS_WITHIN_S)
    assert holder(lab) == first


def test_the_address_stays_when_the_switch_isolates_all_load_balancers(lab: Lab) -> None:
    def handovers() -> int:
        return sum(lab.log(name).count("gives up its floating addresses") for name in names)

    holder(lab)
    names = others(lab)
    before, ports = handovers(), ", ".join(port(lab, name) for name in names)
    with dropping(lab, f"iifname {{ {ports} }} oifname {{ {ports} }}"):
        wait_for_findings(lab, *names)
    wait_for_findings(lab)
    assert handovers() == before
