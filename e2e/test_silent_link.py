"""Tests that a floating address leaves a public link that stays up but loses its frames, and otherwise stays put."""

import pytest

from gale_lab.cluster import Lab
from tests.support.clients import curl_matrix
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import holder, wait_for_holder, wait_for_new_holder
from tests.support.helpers import others
from tests.support.labs import SITE
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.release

OPTIONS = SITE


def port(lab: Lab, name: str) -> str:
    return f'"{lab.topology.port(lab.topology.instance(name), "public")}"'


def wait_for_findings(lab: Lab, *names: str) -> None:
    """Wait until exactly these load balancers have a problem or a warning about their public link."""

    def missing() -> str | None:
        listed = Ctl.of(lab).json("cluster status", code=(0, 1))["load_balancers"]
        found = {f"lb-{number}" for number, lb in enumerate(listed) if "its public interface" in str(lb)}
        return None if found == set(names) else f"a finding on {names}, not on {found}"

    until(missing, STARTS_WITHIN_S, pause_s=0.2)


@pytest.mark.parametrize("direction", ["iifname", "oifname"], ids=["sending", "receiving"])
def test_the_address_leaves_a_link_that_fails_in_one_direction(lab: Lab, faults: HostFaults, direction: str) -> None:
    first = wait_for_holder(lab)
    curl_matrix(lab, 1, "east")
    faults.drop_frames(f"{direction} {port(lab, first)}")
    wait_for_findings(lab, first)
    wait_for_new_holder(lab, first)
    curl_matrix(lab, 1, "east")
    listed = Ctl.of(lab, first).json("cluster status", code=(0, 1))["load_balancers"]
    assert any("gives up its floating addresses" in lb["problems"].get("public link", "") for lb in listed)
    faults.repair()
    wait_for_findings(lab)


def test_the_address_stays_with_a_quiet_holder_when_the_standbys_lose_their_uplink(
    lab: Lab, faults: HostFaults
) -> None:
    first = wait_for_holder(lab)
    curl_matrix(lab, 1, "east")
    island = ", ".join(port(lab, name) for name in others(lab) if name != first)
    faults.drop_frames(
        f"iifname {{ {island} }} oifname != {{ {island} }}", f"iifname != {{ {island} }} oifname {{ {island} }}"
    )
    wait_for_findings(lab, *others(lab))
    assert holder(lab) == first
    curl_matrix(lab, 1, "east")
    faults.repair()
    wait_for_findings(lab)


def test_the_address_leaves_a_port_that_filters_its_source_and_no_server_is_blamed(
    lab: Lab, faults: HostFaults
) -> None:
    first = wait_for_holder(lab)
    (listed,) = Ctl.of(lab).json("address list")
    private = lab.topology.port(lab.topology.instance(first), "private")
    faults.drop_frames(f'iifname "{private}" ip saddr {listed["source"][0]}')
    wait_for_new_holder(lab, first)
    curl_matrix(lab, 1, "east")
    assert "no server answered the floating source" in str(Ctl.of(lab).json("address list"))
    assert "the node's firewall" not in lab.log(first)
    faults.repair()
    Ctl.of(lab).json(f"address move {listed['address']} {listed['holder']}")
    until(lambda: "a clean record" if "no server" in str(Ctl.of(lab).json("address list")) else None, STARTS_WITHIN_S)
    assert holder(lab) == first


def test_the_address_stays_when_the_switch_isolates_all_load_balancers(lab: Lab, faults: HostFaults) -> None:
    def handovers() -> int:
        return sum(lab.log(name).count("gives up its floating addresses") for name in names)

    wait_for_holder(lab)
    names = others(lab)
    before, ports = handovers(), ", ".join(port(lab, name) for name in names)
    faults.drop_frames(f"iifname {{ {ports} }} oifname {{ {ports} }}")
    wait_for_findings(lab, *names)
    faults.repair()
    wait_for_findings(lab)
    assert handovers() == before
