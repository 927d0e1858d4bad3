"""Upgrades machines from the latest release one at a time, and downgrades one again, under load."""

import pytest

import gale
from e2e.dataplane.flow_matrix import open_flow_matrix
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import clients, helpers, released
from tests.support.clients import assert_intact, endpoint_of, flows
from tests.support.ctl import PROGRAM, Ctl
from tests.support.labs import VIRTUAL
from tests.support.startup import run_code_from, start
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = VIRTUAL
FLOWS = 20  # This many flows are opened in each mode and IP version.


def until_versions(lab: Lab, watch: StatusFeed, *wanted: str) -> None:
    """Wait until every load balancer lists these versions, in the order of the names, and all nodes are healthy."""

    def missing() -> str | None:
        for server in lab.servers:
            status = watch.latest[server].status if server in watch.latest else None
            versions = [lb["version"] for lb in status["load_balancers"]] if status else []
            if versions != list(wanted):
                return f"{server} knows of versions {versions}"
        return None

    until(missing, STARTS_WITHIN_S)
    helpers.wait_routing(lab, watch)


@pytest.mark.thorough("runs a release")
@pytest.mark.parametrize(("version", "options"), [(released.LATEST, released.FLOATING)], ids=[released.LATEST])
def test_connections_to_a_floating_address_survive_an_upgrade(released_lab: Lab, version: str) -> None:
    """The address moves between versions, and then a service is added.

    Most real cards stay in XDP, so this test does too. In test_upgrade_procedure.py, gale uses TC on the lab's veths.
    """
    lab = released_lab
    target = endpoint_of(lab, "l4", 4)

    with lab.watch(interval_s=0.05) as watch:
        until_versions(lab, watch, *[version] * 3)
        until(lambda: clients.missing_answer(lab, target), STARTS_WITHIN_S)
        with flows(lab, target, FLOWS) as translated, flows(lab, endpoint_of(lab, "l2", 4), FLOWS) as bridged:
            leader = helpers.leader(lab, watch)
            for name in (*helpers.others(lab, leader), leader):
                lab.stop(name)
                lab.configure(name, hook="xdp")
                start(lab, name)
                helpers.wait_routing(lab, watch)
                assert "xdp" in lab.run(name, ["ip", "link", "show", "public"]).stdout.split()
            until_versions(lab, watch, *[gale.__version__] * 3)
            # The status shows a new version a moment before the Raft log has it.
            announced = f'cause="announced itself anew" who={lab.topology.instance(name).private}:'
            until(lambda: None if announced in lab.log("lb-0") else "the last announcement", STARTS_WITHIN_S)
            Ctl.of(lab)("service set new --port 7000 --target-port 80 --timeout", STARTS_WITHIN_S)
            until(lambda: clients.missing_answer(lab, f"{target.partition(':')[0]}:7000"), STARTS_WITHIN_S)
            assert_intact(translated, bridged)
        status = Ctl.of(lab).json("cluster status")
        assert not [warning for lb in status["load_balancers"] for warning in lb["warnings"] if "upgrade" in warning]
        stranger = Ctl(lab.servers[0], lab.command("lb-1", PROGRAM))
        assert "without a certificate" in stranger("config export", code=1)


@pytest.mark.discards
@pytest.mark.release
@pytest.mark.fresh_lab
@pytest.mark.parametrize("version", [released.LATEST])
def test_a_load_balancer_goes_back_to_the_latest_release(lab: Lab, release: str) -> None:
    """The old version reads the state that the current one stored, and becomes the leader of the others.

    Clients of the other load balancers must notice nothing.
    """
    name = "lb-0"
    with lab.watch(interval_s=0.05) as watch, open_flow_matrix(lab, "lb-1", FLOWS) as cells:
        until_versions(lab, watch, *[gale.__version__] * 3)
        lab.stop(name)
        Faults(lab).detach(name)
        for other in helpers.others(lab, name):  # They forget its certificate, as the changelog describes.
            lab.stop(other)
            (lab.store.state(other) / "peers.json").unlink()
            start(lab, other)
        run_code_from(lab, name, release)
        start(lab, name)
        until_versions(lab, watch, released.LATEST, *[gale.__version__] * 2)
        Ctl.of(lab, "lb-1")("cluster transfer", lab.topology.instance(name).private)
        assert helpers.leader(lab, watch) == name
        assert_intact(*cells.values())
