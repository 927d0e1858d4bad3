"""Tests a running cluster against its own local users, while TLS is turned on, and when every gale-lb has stopped."""

import json
import os
import pwd
import signal
import sys
import time
from collections.abc import Callable
from subprocess import CompletedProcess
from typing import Any

import pytest

from gale.core.floating.without_quorum import SILENT_MS
from gale.lb.access import INSTALLATION
from gale_lab import certificates
from gale_lab.cluster import Lab
from tests.support.commands import assert_one_line_error, gale
from tests.support.floating import under_flows, wait_for_holder
from tests.support.labs import UP_WITHIN_S, lenient_lab
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = pytest.mark.thorough("a lab of its own")

OPTIONS = lenient_lab(nodes=2, floating=True, checks_timeout="5s")
NOBODY = pwd.getpwnam("nobody")
# The checkout may be closed to other users, so gale-ctl may read files. That does not change whose sockets it opens.
RUN_AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY.pw_uid}", f"--regid={NOBODY.pw_gid}", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)


def as_nobody(lab: Lab, *words: str, server: str = "127.0.0.1") -> CompletedProcess[str]:
    return lab.run("lb-0", [*RUN_AS_NOBODY, sys.executable, "-m", "gale.cli.ctl", *words, "--server", f"{server}:5555"])


def status(lab: Lab, name: str = "lb-0") -> Any:
    """Return the cluster's status through the local socket, which works with TLS and without."""
    result = gale(lab, name, "ctl", "cluster", "status", "-o", "json", "--server", f"unix:{lab.store.state(name)}.sock")
    return json.loads(result.stdout) if result.returncode in (0, 1) else None


def warnings(lab: Lab) -> list[str]:
    return [warning for lb in status(lab)["load_balancers"] for warning in lb["warnings"]]


def edit(lab: Lab, name: str, change: Callable[[str], str]) -> None:
    file = lab.store.config(name)
    file.write_text(change(file.read_text()))


def reload(lab: Lab, name: str) -> None:
    before, running = lab.log(name).count("configuration reloaded"), lab.running(name)
    os.kill((running.get("lb") or running["agent"]).pid, signal.SIGHUP)
    until(lambda: None if lab.log(name).count("configuration reloaded") > before else "the reload", within_s=10)


def restart(lab: Lab, name: str) -> None:
    """Restart a gale-lb, and wait until it has joined the cluster and reaches the API of all the others."""

    def missing() -> str | None:
        lab.check_running(name)
        reply = status(lab, name)
        roles = sorted(lb["role"] for lb in reply["load_balancers"] if lb["attachments"]) if reply else []
        return None if roles == ["follower", "follower", "leader"] else f"a whole cluster: {reply}"

    lab.stop(name)
    lab.start(name)
    until(missing, STARTS_WITHIN_S)


@pytest.mark.leaves_healthy
def test_a_new_installation_is_closed_to_local_users_and_an_upgraded_one_warns(lab: Lab) -> None:
    own = str(lab.topology.instance("lb-0").private)
    for server in ("127.0.0.1", own):
        assert_one_line_error(as_nobody(lab, "config", "export", server=server), "gale-ctl", "the local user nobody")
    assert "2 healthy" in as_nobody(lab, "cluster", "status").stdout
    assert warnings(lab) == []

    (lab.store.state("lb-0") / INSTALLATION).unlink()  # An earlier release does not write this file.
    restart(lab, "lb-0")
    assert as_nobody(lab, "config", "export").returncode == 0
    assert "warning: every local user" in as_nobody(lab, "cluster", "status").stdout

    edit(lab, "lb-0", lambda text: text.replace("[api]\n", "[api]\ntrust_local_users = false\n"))
    reload(lab, "lb-0")
    assert_one_line_error(as_nobody(lab, "client", "ban", "192.0.2.1"), "gale-ctl", "add the user to the group gale")
    assert warnings(lab) == []


@pytest.mark.discards
def test_tls_is_turned_on_without_an_outage_and_forwarding_outlives_every_gale_lb(lab: Lab) -> None:
    """Both parts spoil the lab, so they share one."""
    turn_tls_on(lab)
    stop_every_load_balancer(lab)


def turn_tls_on(lab: Lab) -> None:
    """Follow the procedure of SECURITY.md under traffic."""
    lbs, nodes = ([instance.name for instance in kind] for kind in (lab.topology.lbs, lab.topology.node_instances))
    certificates.issue_all(lab.store.tls, lab.topology)
    tables = {name: certificates.toml(lab.store.tls, name) for name in (*lbs, *nodes)}
    wait_for_holder(lab)
    failed = [lab.log(name).count("to=failed") for name in lbs]
    with under_flows(lab, 50) as load:
        for name in (lbs[1], lbs[0], lbs[2]):  # The second one both calls a peer without TLS and is called by one.
            edit(lab, name, lambda text, name=name: text + tables[name] + "optional = true\n")
            restart(lab, name)
        assert str(lab.topology.instance(nodes[0]).private) in warnings(lab)[0]
        assert_one_line_error(as_nobody(lab, "config", "export"), "gale-ctl", "the local user nobody")
        assert gale(lab, "lb-0", "ctl", "config", "export").returncode == 0
        for name in nodes:
            edit(lab, name, lambda text, name=name: text + tables[name])
            reload(lab, name)
        until(lambda: next((warning for warning in warnings(lab) if not warning.endswith("nobody")), None), within_s=20)
        for name in lbs:
            edit(lab, name, lambda text: text.replace("optional = true\n", ""))
            restart(lab, name)
    assert load.traffic.final is not None
    assert (load.broken, load.traffic.final.total.failures, load.answers.twice) == (0, {}, 0)
    assert [lab.log(name).count("to=failed") for name in lbs] == failed
    assert not any("refused: the flows" in lab.log(name) for name in lbs)
    assert warnings(lab) == []
    assert_one_line_error(
        gale(lab, "lb-0", "ctl", "cluster", "status"), "gale-ctl", "--ca, --cert and --key", codes=(3,)
    )


def stop_every_load_balancer(lab: Lab) -> None:
    def request_for(seconds: float) -> None:
        with lab.traffic(rate=50) as traffic:
            time.sleep(seconds)
            until(lambda: None if any(tally.ok + tally.failed for tally in traffic.totals.values()) else "requests", 10)
        assert traffic.final is not None
        assert not traffic.final.total.failures

    for lb in lab.topology.lbs:
        lab.stop(lb.name)
    assert "the kernel keeps serving" in lab.log("lb-2").splitlines()[-1]
    assert "need a running gale-lb on another load balancer" in lab.log("lb-0").splitlines()[-1]
    # Neighbours now check the MAC addresses that they know, as they do every half minute.
    for instance in (lab.topology.client, *lab.topology.node_instances):
        for line in lab.run(instance.name, ["ip", "-4", "neighbour"]).stdout.splitlines():
            if "lladdr" in line:
                lab.run(instance.name, ["ip", "neighbour", "change", *line.split()[:5], "nud", "probe"])
    time.sleep(2 * SILENT_MS / 1_000)  # By now a lease, its grace period and unanswered probes would all have ended.
    request_for(0.5)

    for name in ("lb-0", "lb-1"):
        lab.start(name)
    until(lambda: None if (reply := status(lab)) and reply["quorum"] else "a quorum", UP_WITHIN_S)
    until(lambda: None if any(lb["addresses"] for lb in status(lab)["load_balancers"][:2]) else "a new holder", 30)
    with under_flows(lab, 5) as load:
        request_for(0.5)
    assert load.answers.answered
    assert not load.answers.twice
