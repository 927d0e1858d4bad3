"""Tests that both machines of a pair show the same traffic on their status pages, and that the survivor does too."""

import json
from typing import Any

import pytest

from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support import helpers
from tests.support.clients import keep_flows
from tests.support.connections import web_page
from tests.support.floating import wait_for_holder
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import status_page
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.timeout(300)]
OPTIONS = lenient_lab(load_balancers=2, nodes=2, agentless=True, floating=True, tls=True)
RATE = 50
FLOWS = 20


def await_figures(lab: Lab, names: list[str], missing: int) -> None:
    """Wait until these pages all show the clients' connections. None may show a spike or a negative rate meanwhile."""

    def wrong() -> str | None:
        pages = [status_page(lab, name) for name in names]
        figures = [page["services"][0]["cluster_traffic"] or {} for page in pages]
        rates = [one.get("flows") or 0 for one in figures]
        assert all(0 <= rate < 4 * RATE for rate in rates), figures
        if any(len(page["missing_traffic"]) != missing for page in pages):
            return f"{missing} missing: {[page['missing_traffic'] for page in pages]}"
        if rates != pytest.approx([RATE] * len(names), rel=0.2):
            return f"{RATE} new connections a second: {figures}"
        is_equal = figures[0]["out_bytes"] == pytest.approx(figures[-1]["out_bytes"], rel=0.2)
        return None if is_equal and {one["open"] for one in figures} == {FLOWS} else f"equal figures: {figures}"

    until(wrong, within_s=40, pause_s=1.5)


def test_the_standby_shows_the_holders_traffic_and_the_survivor_says_what_it_lacks(lab: Lab) -> None:
    holder = wait_for_holder(lab)
    (standby,) = helpers.others(lab, holder)
    both = [holder, standby]

    def chart(name: str) -> Any:
        return json.loads(web_page(lab, name, "/charts.json?services=default"))["points"]["default"]

    def unequal_charts() -> str | None:
        first, second = map(chart, both)
        return None if first == second and first and first[-1] and min(first[-1]) > 0 else f"{first} and {second}"

    with keep_flows(lab, lab.topology.endpoints[0], FLOWS, interval_s=0.5), lab.traffic(rate=RATE):
        await_figures(lab, both, missing=0)
        roles = {lb["name"]: lb["serving"] for lb in status_page(lab, standby)["load_balancers"]}
        assert roles == {holder: "active", standby: "standby"}
        until(unequal_charts, within_s=100, pause_s=2)
        Faults(lab).power_off(holder)
        await_figures(lab, [standby], missing=1)
        Faults(lab).power_on(holder)
        until(lambda: None if web_page(lab, holder, "/healthz") else "its page", STARTS_WITHIN_S, pause_s=0.3)
        await_figures(lab, both, missing=0)
