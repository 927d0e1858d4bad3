"""Types the manual's procedures for lost machines, lost logs and old disks under traffic, and counts failed requests.

One cluster goes through several disasters in turn, because building a cluster takes most of the time. A disaster may
fail requests until the floating address has a holder again. From then on, and through the whole procedure, none may.
"""

import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.request_stats import sum_of
from gale_lab.cluster import Lab
from tests.support.disasters import Server, recovery_section
from tests.support.labs import BARE
from tests.support.machines import await_voters, create_token
from tests.support.released import unpack
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = BARE
pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.timeout(900)]

MARKED = re.compile(r"<!-- type on (.+?) -->\n +```\n(.*?) +```", re.DOTALL)
TOKEN = re.compile(r"[0-9a-f]{8}\.[0-9a-f]{32}\.[0-9a-f]{32}")
ANSWER_S = 8.0  # A request fails after this time. On a busy machine, a lease can lapse at any moment.
HAND_WRITTEN = """
[private_interface]
net_interface_private = "private"
[public_interface]
net_interface_public = "private"
clients_port = false
[load_balancer_quorum]
addresses = {ips}
[[floating_address]]
public = ["{address}"]
source = ["{address}"]
"""


class Operator:
    """An Operator follows the manual while clients send requests, over new connections and over ones that stay open."""

    def __init__(self, feeds: list[TrafficFeed], folder: Path) -> None:
        self._feeds, self._folder = feeds, folder
        self._commands = 0

    def await_answers(self) -> float:
        """Wait until requests are answered, and return the time."""
        since_s = time.monotonic()
        until(lambda: None if all(feed.between(since_s).ok > 20 for feed in self._feeds) else "answers", 60)
        return time.monotonic()

    @contextmanager
    def repairing(self, title: str) -> Iterator[None]:
        """Wait until clients are served again after a disaster, and then let no request fail."""
        began_s, self._commands = self.await_answers(), 0
        yield
        self.await_answers()
        counts = sum_of(feed.between(began_s) for feed in self._feeds)
        failed = [failure for failure in counts.listed if failure.started_s >= began_s]
        result = f"{title}: {self._commands} commands; {len(failed)} requests failed, and {counts.ok} were answered"
        print(result)  # noqa: T201  pytest -s shows it
        assert not failed
        assert counts.failed == len(counts.listed)  # Otherwise the list is too short to tell.

    def follow(
        self, title: str, survivor: Server, other: Server, *new: Server, blocks: slice = slice(None)
    ) -> list[str]:
        """Type the marked commands of a section, and return what each has printed. `other` is lost or damaged."""
        section = recovery_section(title)
        machines = {"the survivor": [survivor], "the damaged machine": [other], "each new machine": new}
        words = {"192.168.1.2": survivor.ip, "192.168.1.4": other.ip, "/root": str(self._folder)}
        printed: list[str] = []
        for where, text in MARKED.findall(section)[blocks]:
            for machine, line in ((machine, line) for machine in machines[where] for line in text.splitlines()):
                pattern = "|".join(map(re.escape, words))
                printed.append(machine.type(re.sub(pattern, lambda found: words[found[0]], line.strip())))
                words.update(("TOKEN", token) for token in TOKEN.findall(printed[-1]))
                if "cluster join" in line and machine is not new[-1]:  # Each machine needs a token of its own.
                    words["TOKEN"] = create_token(survivor)
        assert printed, title
        self._commands += len(printed)
        return printed


@contextmanager
def serving(lab: Lab, first: Server, address: str, folder: Path) -> Iterator[Operator]:
    """Add a service, and send requests to it."""
    first.ctl(f"service set web --port 80 --node {lab.topology.node_instances[0].private} --timeout 120")
    send = partial(lab.traffic, [f"{address}:80"], rate=40, answer_timeout_s=ANSWER_S)
    with send() as short, send(keep=True) as kept:
        operator = Operator([short, kept], folder)
        operator.await_answers()
        yield operator


def await_members(*members: Server) -> None:
    """Wait until these load balancers of a hand-written list follow one leader, and the list in force has them all."""

    def missing() -> str | None:
        status = members[0].json("status") or {}
        roles = sorted(entry["role"] for entry in status.get("load_balancers", ()))
        in_force = re.findall(r"list of load balancers changed.* to=\W?([^=]*) ", members[0].log.read_text())
        is_whole = in_force and all(member.ip in in_force[-1] for member in members)
        return None if is_whole and roles == ["follower"] * (len(members) - 1) + ["leader"] else f"{status} {in_force}"

    until(missing, STARTS_WITHIN_S, pause_s=0.3)


def test_a_cluster_from_init_is_repaired_without_an_outage(lab: Lab, machines: list[Server], tmp_path: Path) -> None:
    first, second, third, node = machines
    address = first.floating
    first.type(f"gale-ctl cluster init --address {address}")
    tokens = [create_token(first) for _ in (second, third)]
    await_voters(first, first)
    early = first.save_disk(tmp_path / "early")  # It knows neither the other machines nor the service.
    for machine, token in zip((second, third), tokens, strict=True):
        machine.start(machine.ctl(f"cluster join {first.ip} --token {token}"))
    node.start(node.ctl(f"node join {first.ip} --token {create_token(first, '--role node')} --name web-9"))
    await_voters(first, first, second, third)
    assert "has a quorum" in first.ctl("cluster recover --yes", code=None)

    with serving(lab, first, address, tmp_path) as operator:
        first.power_off()
        first.replace_disk(early)
        first.log.write_text("")
        with operator.repairing("A machine was rolled back"):
            first.boot()
            await_voters(first, first, second, third)
            first.await_text("replaced_state")
            assert "event=forwarding" not in first.log.read_text().partition("log is obsolete")[0]
            assert "replaced" in operator.follow("A machine was rolled back", second, first)[0]

        third.power_off()
        third.replace_disk()
        with operator.repairing("Replacing a dead load balancer"):
            operator.follow("Replacing a dead load balancer", first, third, third)
            await_voters(first, first, second, third)

        first.ctl(f"address move {address} {third.ip}")
        for machine in (second, third):
            machine.power_off()
        with operator.repairing("The majority is lost"):
            first.await_text("run gale-ctl cluster recover on")
            rows = json.loads(first.ctl("status -o json", code=1))["load_balancers"]
            assert [lb["address"] for lb in rows if lb["holds"]] == [f"{first.ip}:9090"]
            assert first.ctl("address list").splitlines()[1].split()[:2] == [address, f"{first.ip}:9090"]
            assert "not confirmed" in first.ctl("cluster recover", code=None)
            printed = operator.follow("The majority is lost", first, third, blocks=slice(1))[0]
            assert all(words in printed for words in (f"{second.ip}:9090 does not answer", "are lost", "Continue?"))
            # Both come back at once, and are a majority of the list that they know.
            for machine in (second, third):
                machine.log.write_text("")
                machine.boot()
            for machine in (second, third):
                machine.await_text("was removed from the cluster")
                shown = " ".join(machine.ctl("status", code=1).split())
                assert shown.startswith("This load balancer was removed")
                assert (shown.count("Next:"), "cluster reset" in shown, "recover" in shown) == (1, True, False), shown
                assert "given up" in machine.ctl("cluster recover --yes", code=None)
                assert "event=forwarding" not in machine.log.read_text()
                machine.power_off()
                machine.replace_disk()
            operator.follow("The majority is lost", first, third, second, blocks=slice(1, None))
            await_voters(first, first, second)
            second.await_text(f'"{second.ip}:9090": 3', "node list")  # The agent reports to the new machine.

        with operator.repairing("Setting a log aside"):
            operator.follow("Setting a log aside", first, second, blocks=slice(1))
            second.await_text('"learner"')
            second.await_text(f'"recover_on": "{first.ip}:9090"')
            assert "cluster join" not in first.ctl("status -o json", code=1)
            assert "has no usable log" in second.ctl("cluster recover --yes", code=None)
            assert "votes again" in operator.follow("Setting a log aside", first, second, blocks=slice(1, None))[0]
            await_voters(second, first, second)

        second.faults.isolate(second.name)
        for machine in (first, second):
            machine.await_text('"quorum": false')
            machine.ctl("cluster recover --yes")
        second.faults.repair()
        for machine in (first, second):
            machine.await_text("there are two leaders")
        operator.follow("Two leaders", first, second, blocks=slice(1))
        with operator.repairing("Two leaders, once one side is off"):
            operator.follow("Two leaders", first, second, second, blocks=slice(1, None))
            await_voters(first, first, second)


def await_refusals(machine: Server) -> None:
    machine.await_text("nothing was changed", "status --strong --timeout 3")


def start_cluster(*members: Server, managed: bool) -> str:
    """Build a cluster with `cluster init` or from a hand-written list, and return its floating address."""
    first, *others = members
    if managed:
        first.type(f"gale-ctl cluster init --address {first.floating}")
        for machine in others:
            machine.start(machine.ctl(f"cluster join {first.ip} --token {create_token(first)}"))
        await_voters(first, *members)
    else:
        for machine in members:
            machine.boot(HAND_WRITTEN.format(ips=[member.ip for member in members], address=first.floating))
        await_members(*members)
    return first.floating


@pytest.mark.parametrize("managed", [True, False], ids=["managed", "hand-written"])
def test_a_pair_reunites_after_working_alone(lab: Lab, machines: list[Server], tmp_path: Path, managed: bool) -> None:
    first, second = machines[:2]
    address = start_cluster(first, second, managed=managed)
    await_both = partial(await_voters, first, first, second) if managed else partial(await_members, first, second)
    server = lab.topology.node_instances[0].private
    service = f'\n[[service]]\nname = "weekend"\nport = 81\ntarget_port = 80\nnodes = ["{server}"]\n'

    with serving(lab, first, address, tmp_path) as operator:
        second.power_off()
        with operator.repairing("Working alone while the partner is off"):
            await_refusals(first)
            assert json.loads(status := first.ctl("status -o json", code=1))["impact"] == "none", status
            for change in ("client ban 192.0.2.6", "service remove web --yes", "cluster transfer"):
                assert re.search("nothing was changed.*recover --temporary", first.ctl(change, code=1))
            first.config.write_text(first.config.read_text() + service)
            first.reload()
            until(lambda: None if re.search("no quorum: the edit of", first.log.read_text()) else "a warning", 30)
            assert "weekend" not in first.ctl("service list")
            operator.follow("Working alone for a while", first, second)
            first.ctl("client ban 192.0.2.7")
            first.await_text('"weekend"')
            first.await_text("has no partner")
            second.boot()
            await_both()
            second.await_text("Serving 2 of 2 services, with no problems")
            assert re.findall(r"192\.0\.2\.\d", second.ctl("client list")) == ["192.0.2.7"]
            assert "warning" not in second.ctl("status").lower()

        second.faults.isolate(second.name)
        with operator.repairing("Working alone while the partner is cut off"):
            await_refusals(second)
            operator.follow("Working alone for a while", first, second)
            first.ctl("client unban 192.0.2.7")
            second.faults.repair()
            await_both()
            second.await_text("with no problems")
            assert "192.0.2.7" not in second.ctl("client list")

        second.faults.isolate(second.name)
        for machine, client in ((first, "192.0.2.8"), (second, "192.0.2.9")):
            await_refusals(machine)
            machine.ctl("cluster recover --temporary --yes")
            machine.ctl(f"client ban {client}")
        second.faults.repair()  # The side that clients have used loses.
        first.await_text("192.0.2.9", "client list")
        with operator.repairing("Both sides have worked alone"):
            await_both()
            second.await_text(saved := first.replaced_state().name)
            assert "192.0.2.8: banned" in first.ctl(f"restore --force --dry-run /var/lib/gale/{saved}")
            first.ctl(f"restore --force /var/lib/gale/{saved}")
            second.await_text("192.0.2.8", "client list")


@pytest.mark.parametrize("managed", [True, False], ids=["managed", "hand-written"])
def test_a_partner_of_version_0_7_rejoins(lab: Lab, machines: list[Server], tmp_path: Path, managed: bool) -> None:
    first, second = machines[:2]
    unpack(tmp_path, "0.7.0")
    second.release = tmp_path
    with serving(lab, first, start_cluster(first, second, managed=managed), tmp_path) as operator:
        second.power_off()
        with operator.repairing("Working alone while an older partner is off"):
            first.await_text('"quorum": false')
            operator.follow("Working alone for a while", first, second)
            first.ctl("client ban 192.0.2.7")
            first.await_text('"version": "0.7.0"')  # The log must get nothing that this version cannot apply.
            second.boot()
            second.await_text("192.0.2.7", "client list")
            await_voters(first, first, second) if managed else await_members(first, second)


def test_a_hand_written_list_is_repaired_without_an_outage(lab: Lab, machines: list[Server], tmp_path: Path) -> None:
    first, second, third = trio = machines[:3]
    address = start_cluster(*trio, managed=False)

    with serving(lab, first, address, tmp_path) as operator:
        for machine in (second, third):
            machine.power_off()
        third.replace_disk(places=("var/lib/gale",))
        with operator.repairing("The majority is lost, with a hand-written list"):
            first.await_text('"quorum": false')
            operator.follow("The majority is lost", first, third, blocks=slice(1))
            first.ctl("client ban 192.0.2.7")
            for machine in (second, third):  # One has its old log, and the other is new.
                machine.boot()
            await_members(*trio)
            second.await_text("192.0.2.7", "client list")
        with operator.repairing("A replica has diverged"):
            assert "dry run" in operator.follow("A replica has diverged", first, second)[0]

        # Two machines are reinstalled while the third is down, so they start a cluster that has no service.
        for machine in trio:
            machine.power_off()
        for machine in (first, second):
            machine.replace_disk(places=("var/lib/gale",))
            machine.boot()
        first.await_text('"quorum": true')
        third.boot()
        first.await_text("the log of another cluster")
        operator.follow("Two different logs", first, third)
        with operator.repairing("Two different logs, once the state is restored"):
            operator.follow("Setting a log aside", first, third, blocks=slice(1))
            await_members(*trio)
            third.await_text("192.0.2.7", "client list")
