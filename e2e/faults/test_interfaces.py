"""Recreates a running load balancer's interfaces, as a restart of the network would.

Clients must be served again afterwards, and /readyz must report the current state.
"""

from functools import partial

import pytest

from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.topology import endpoint
from tests.support import clients
from tests.support.commands import run
from tests.support.connections import web_page
from tests.support.waiting import until, until_equal

LB = "lb-0"
RECOVERS_WITHIN_S = 15.0
"""This allows for a busy machine, on which the kernel takes seconds to verify programs."""

pytestmark = [pytest.mark.release, pytest.mark.discards]


def recreate_interface(lab: Lab, interface: str) -> None:
    """Delete an interface and create it again with the same MAC address, as happens to a bond, bridge or VLAN."""
    namespace, port = lab.topology.instance(LB).namespace, f"{LB}-{interface[:3]}"
    own = getattr(lab.topology.instance(LB), interface)
    shell = f"""
        mac=$(ip -br link show {interface} | awk '{{print $3}}')
        ip link del {interface}
        sleep 0.5
        curl -s -m 2 http://127.0.0.1:5556/readyz
        nsenter --net={netns.path(lab.topology.switch_namespace)} sh -ec '
            ip link add name {port} type veth peer name {interface} netns {namespace}
            ip link set {port} master {interface} up
            ethtool -K {port} gro on'
        ip address add {own}/24 dev {interface}
        ip link set {interface} address $mac up"""
    assert f"there is no interface '{interface}'" in run(lab, LB, "sh -ec", shell)


@pytest.mark.parametrize("interface", ["public", "private"])
def test_forwarding_resumes_after_an_interface_is_recreated(lab: Lab, interface: str) -> None:
    target = endpoint(lab.topology.instance(LB))
    until(partial(clients.missing_answer, lab, target), RECOVERS_WITHIN_S)
    recreate_interface(lab, interface)
    until(partial(clients.missing_answer, lab, target), RECOVERS_WITHIN_S)
    until_equal(partial(web_page, lab, LB, "/readyz"), "ready\n", RECOVERS_WITHIN_S)
