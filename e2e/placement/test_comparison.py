"""Checks the rule that gale serves each client from each server if HAProxy or nginx on the same machine would."""

import pytest

from e2e.placement.comparison import Case, compare
from e2e.placement.site import Setup, running_site
from tests.support.labs import lab_prefix

SETUPS = {
    "docker": Setup("docker", routed=True, macvlan=True),
    "docker-two-networks": Setup("docker", one_arm=False, hook="xdp", routed=True),
    "docker-alone": Setup("docker", floating=False, macvlan=True),
    "podman": Setup("podman"),
    "jumbo": Setup(mtu=9_000),
    "proxmox": Setup(bridge=True),
    "proxmox-jumbo": Setup(bridge=True, mtu=9_000),
}


def is_impossible(case: Case) -> bool:
    """Return whether no proxy can serve a case. Linux answers for another interface's address only with IPv4."""
    return case.server == "container, standby" or (case.client == "macvlan, holder" and case.version == 6)


@pytest.mark.timeout(900)
@pytest.mark.release
@pytest.mark.parametrize("name", SETUPS)
def test_gale_serves_what_a_proxy_serves(name: str) -> None:
    with running_site(SETUPS[name], lab_prefix("gale-places")) as site:
        comparison = compare(site)
    assert [case for case, works in comparison.proxies.items() if works == is_impossible(case)] == []
    assert comparison.faults() == []
