"""Tests a cluster on whose machines another program accepts every packet in TC, as Cilium does."""

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from gale_lab import netns
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from tests.support.connections import await_served_by, is_answered, responding_nodes, service_endpoint, web_page
from tests.support.ctl import Ctl
from tests.support.floating import under_flows, wait_for_holder, wait_for_new_holder
from tests.support.foreign_programs import ACCEPT, NAME, NO_TCX, PASS_ON, WITHOUT_TCX, ForeignProgram
from tests.support.labs import lenient_lab
from tests.support.startup import run_code_from
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = lenient_lab(nodes=2, agentless=True, floating=True, hook="tc")
ALONE_IN_XDP = lenient_lab(load_balancers=1, nodes=1)
ALONE_IN_TC = lenient_lab(load_balancers=1, nodes=1, hook="tc")
INTERFACES = ("lo", "public", "private")

pytestmark = [pytest.mark.thorough("it needs labs of its own"), pytest.mark.discards]


def status(lab: Lab, name: str = "lb-0") -> str:
    return " ".join(Ctl.of(lab, name)("cluster status", code=None).split())


def await_status(lab: Lab, text: str, is_there: bool = True, name: str = "lb-0") -> str:
    until(lambda: None if (text in (now := status(lab, name))) == is_there else f"{text!r} in {now}", 30, 0.2)
    return status(lab, name)


def link(lab: Lab, name: str, program: ForeignProgram, first: bool = False) -> None:
    netns.inside(lab.topology.instance(name).namespace, partial(program.link, *INTERFACES, first=first))


@pytest.mark.release
@pytest.mark.skipif(NO_TCX, reason="this kernel has no TCX")
def test_connections_survive_a_failover_beside_another_tcx_program(lab: Lab) -> None:
    holder, names = wait_for_holder(lab), [lb.name for lb in lab.topology.lbs]
    with ExitStack() as stack:
        appended, in_front = (stack.enter_context(ForeignProgram(ACCEPT)) for _ in range(2))
        with under_flows(lab, 20) as load:
            for name in names:
                link(lab, name, appended)
        assert (load.broken, appended.packets > 0) == (0, True)
        assert not any("data plane repaired" in lab.log(name) for name in names)

        for name in set(names) - {holder}:
            link(lab, name, in_front, first=True)
            line = f"private: the TCX program '{NAME}' with ID {in_front.id} ran before the filter gale_hairpin"
            until(lambda name=name, line=line: None if line in lab.log(name) else line, 10, 0.1)
        assert wait_for_holder(lab) == holder
        with under_flows(lab, 20) as load:
            lab.kill(holder)
            wait_for_new_holder(lab, holder)
        assert load.broken == 0
        await_served_by(lab, service_endpoint(lab), "node-0", "node-1")

        successor = wait_for_holder(lab)
        with ForeignProgram(PASS_ON) as insisting:

            def missing_problem() -> str | None:
                insisting.unlink()
                link(lab, successor, insisting, first=True)
                return None if "keeps moving in front" in lab.log(successor) else lab.log(successor)

            with under_flows(lab, 20) as load:
                until(missing_problem, 60, 1.5)
            assert (load.broken, wait_for_holder(lab)) == (0, successor)
            await_status(lab, f"'{NAME}' with ID {insisting.id} keeps moving in front of gale", name=successor)
        await_status(lab, NAME, is_there=False, name=successor)


def restart_without_tcx(lab: Lab, tmp_path: Path) -> list[str]:
    """Restart the load balancer as on a kernel without TCX, and return a command that runs gale-lb like that."""
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_TCX)
    path = os.pathsep.join([str(tmp_path), str(Path(__file__).parents[1])])
    gale_lb = python("gale.cli.lb", "--config", str(lab.store.config("lb-0")))
    lab.stop("lb-0")
    lab.run("lb-0", [*gale_lb, "--detach"]).check_returncode()
    run_code_from(lab, "lb-0", path)
    lab.start("lb-0")
    until(lambda: None if is_answered(lab, service_endpoint(lab)) else lab.log("lb-0"), STARTS_WITHIN_S, 0.2)
    return ["env", f"PYTHONPATH={path}", *gale_lb]


@pytest.mark.release
@pytest.mark.lab(ALONE_IN_XDP)
def test_a_filter_cannot_hide_replies_that_are_forwarded_in_xdp(lab: Lab, tmp_path: Path) -> None:
    restart_without_tcx(lab, tmp_path)
    with ForeignProgram(ACCEPT) as hiding:
        netns.inside(lab.topology.instance("lb-0").namespace, partial(hiding.add_filter, "private", 1))
        await_status(lab, "with priority 1 runs before gale's filters")
        assert responding_nodes(lab, service_endpoint(lab), 50) == {"node-0": 50}
        await_status(lab, NAME, is_there=False)


@pytest.mark.release
@pytest.mark.lab(ALONE_IN_TC)
def test_without_tcx_the_filter_is_blamed_and_not_the_nodes(lab: Lab, tmp_path: Path) -> None:
    gale_lb, namespace = restart_without_tcx(lab, tmp_path), lab.topology.instance("lb-0").namespace

    with ForeignProgram(PASS_ON) as harmless, ForeignProgram(ACCEPT) as hiding:
        netns.inside(namespace, partial(harmless.add_filter, "private", 2))
        await_status(lab, "with priority 2 runs before gale's filters")
        with lab.traffic(concurrency=10, rate=4):
            await_status(lab, NAME, is_there=False)

            netns.inside(namespace, partial(hiding.add_filter, "private", 1))
            line = f"private: the bpf filter '{NAME}' with priority 1 runs before gale's filters"
            assert line in lab.run("lb-0", [*gale_lb, "--check"]).stderr
            unanswered = f"get no answer: their packets may not reach gale's programs: {line}"
            until(lambda: None if unanswered in lab.log("lb-0") else lab.log("lb-0"), 30, 0.2)
            text = await_status(lab, f"On lb-0: {line}")
            assert "nodes send nothing back" not in text
            assert "firewall" not in text
            assert "gale_ready 1" in web_page(lab, "lb-0", "/metrics")
