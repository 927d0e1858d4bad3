"""Tests a running cluster against its own local users, while TLS is turned on, and when every gale-lb has stopped."""

import pwd
import time
from typing import Any

import pytest

from gale.core.floating.without_quorum import SILENT_MS
from gale_lab import certificates
from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command
from tests.support.clients import assert_no_failures
from tests.support.commands import assert_one_line_error
from tests.support.ctl import PROGRAM, Ctl
from tests.support.floating import under_flows, wait_for_holder
from tests.support.labs import SITE, UP_WITHIN_S
from tests.support.listed_nodes import edit, rewrite
from tests.support.reconfigure import reconfigure
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

pytestmark = pytest.mark.release

OPTIONS = SITE
NOBODY = pwd.getpwnam("nobody")
# The checkout may be closed to other users, so gale-ctl may read files. That does not change whose sockets it opens.
RUN_AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY.pw_uid}", f"--regid={NOBODY.pw_gid}", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)


def nobody(lab: Lab, server: str = "127.0.0.1") -> Ctl:
    return Ctl(f"{server}:5555", lab.command("lb-0", [*RUN_AS_NOBODY, *PROGRAM]))


def status(lab: Lab, name: str = "lb-0") -> Any:
    """Return the cluster's status through the local socket, which works with TLS and without."""
    reply = Ctl.of(lab, name).json("cluster status", code=None)
    return reply if reply and "load_balancers" in reply else None


def warnings(lab: Lab) -> list[str]:
    return [warning for lb in status(lab)["load_balancers"] for warning in lb["warnings"]]


def restart(lab: Lab, name: str) -> None:
    """Restart a gale-lb, and wait until it has joined the cluster and reaches the API of all the others."""

    def missing() -> str | None:
        lab.check_running(name)
        reply = status(lab, name)
        roles = sorted(lb["role"] for lb in reply["load_balancers"] if lb["attachments"]) if reply else []
        return None if roles == ["follower", "follower", "leader"] else f"a whole cluster: {reply}"

    lab.stop(name)
    lab.start(name)
    until(missing, STARTS_WITHIN_S, pause_s=0.2)


@pytest.mark.leaves_healthy
def test_without_a_certificate_only_root_on_the_called_machine_gives_commands(lab: Lab) -> None:
    own, other = (str(lab.topology.instance(name).private) for name in ("lb-0", "lb-1"))
    elsewhere = Ctl(f"{own}:5555", namespace_command(lab.topology.switch_namespace, PROGRAM))
    for ctl, reason in (
        (nobody(lab), "the local user nobody"),
        (nobody(lab, own), "the local user nobody"),
        (nobody(lab, other), "another machine without a certificate"),
        (elsewhere, "another machine without a certificate"),
    ):
        for line in ("config export", "client list"):
            assert_one_line_error(ctl.run(line, code=1), "gale-ctl", reason)
        assert "2 healthy" in ctl("cluster status")
    Ctl(f"{own}:5555", lab.command("lb-0", PROGRAM))("config export")
    assert warnings(lab) == []


@pytest.mark.discards
def test_tls_is_turned_on_without_an_outage_and_forwarding_outlives_every_gale_lb(lab: Lab) -> None:
    """Both parts spoil the lab, so they share one."""
    reconfigure(lab, checks_timeout="5s")
    turn_tls_on(lab)
    stop_every_load_balancer(lab)


def turn_tls_on(lab: Lab) -> None:
    """Follow the procedure of CLUSTERS.md under traffic."""
    lbs, nodes = ([instance.name for instance in kind] for kind in (lab.topology.lbs, lab.topology.node_instances))
    certificates.issue_all(lab.store.tls, lab.topology)
    tables = {name: certificates.toml(lab.store.tls, name) for name in (*lbs, *nodes)}
    wait_for_holder(lab)
    failed = [lab.log(name).count("to=failed") for name in lbs]
    refused = [lab.log(name).count("refused: the flows") for name in lbs]
    with under_flows(lab, 50) as load:
        for name in (lbs[1], lbs[0], lbs[2]):  # The second one both calls a peer without TLS and is called by one.
            rewrite(lab, lambda text, name=name: text + tables[name] + "optional = true\n", name)
            restart(lab, name)
        assert str(lab.topology.instance(nodes[0]).private) in warnings(lab)[0]
        assert_one_line_error(nobody(lab).run("config export", code=1), "gale-ctl", "the local user nobody")
        Ctl.of(lab, process=True)("config export")
        for name in nodes:
            edit(lab, lambda text, name=name: text + tables[name], name)
        until(lambda: next((warning for warning in warnings(lab) if not warning.endswith("nobody")), None), within_s=20)
        for name in lbs:
            rewrite(lab, lambda text: text.replace("optional = true\n", ""), name)
            restart(lab, name)
    assert (load.broken, load.traffic.final.total.failures, load.answers.twice) == (0, {}, 0)
    assert [lab.log(name).count("to=failed") for name in lbs] == failed
    assert [lab.log(name).count("refused: the flows") for name in lbs] == refused
    assert warnings(lab) == []
    assert_one_line_error(
        Ctl.of(lab, process=True).run("cluster status", code=3), "gale-ctl", "--ca, --cert and --key", codes=(3,)
    )


def stop_every_load_balancer(lab: Lab) -> None:
    def assert_served() -> None:
        with lab.traffic(rate=50) as traffic:
            until_found(lambda: any(tally.ok + tally.failed >= 25 for tally in traffic.totals.values()), "requests", 10)
        assert_no_failures(traffic)

    for lb in lab.topology.lbs:
        lab.stop(lb.name)
    assert "the kernel keeps serving" in lab.log("lb-2").splitlines()[-1]
    assert "need a running gale-lb on another load balancer" in lab.log("lb-0").splitlines()[-1]
    # Neighbours now check the MAC addresses that they know, as they do every half minute.
    for instance in (*lab.topology.senders, *lab.topology.node_instances):
        for line in lab.run(instance.name, ["ip", "-4", "neighbour"]).stdout.splitlines():
            if "lladdr" in line:
                lab.run(instance.name, ["ip", "neighbour", "change", *line.split()[:5], "nud", "probe"])
    time.sleep(2 * SILENT_MS / 1_000)  # By now a lease, its grace period and unanswered probes would all have ended.
    assert_served()

    for name in ("lb-0", "lb-1"):
        lab.start(name)
    until(lambda: None if (reply := status(lab)) and reply["quorum"] else "a quorum", UP_WITHIN_S)
    until(lambda: None if any(lb["addresses"] for lb in status(lab)["load_balancers"][:2]) else "a new holder", 30)
    with under_flows(lab, 5) as load:
        assert_served()
    assert load.answers.answered
    assert not load.answers.twice
