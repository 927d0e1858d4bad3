"""Tests that tables are not cut off on narrow terminals, and that no value is mistaken for markup."""

import re
from typing import Any

import pytest
from rich.console import Console

from gale.cli.output import CommandResult, print_result
from gale.cli.tables import explanation_table, load_balancer_table, node_table
from gale.cli.terminal import least_width, render_text

ADDRESSES = [f"192.168.1.{last}:9090" for last in (2, 3, 4)]
MAC = "ca:d6:9a:cd:cf:78"


def status(reason: str = "") -> dict[str, Any]:
    known = {"role": "follower", "applied_index": 17, "generation": 2, "config_hash": "3c70e1013165d616"}
    more = {"version": "0.2.0", "attachments": {"private": "tc", "public": "native"}, "reason": reason}
    node = {"id": "web-1", "address": "192.168.1.11", "phase": "routing", "weight": 1, "fails": 0, "banned_until": None}
    checks = {"checks": dict.fromkeys(ADDRESSES, 3), "reason": "", "drained": False}
    return {
        "load_balancers": [{"address": address, **known, **more} for address in ADDRESSES],
        "nodes": [{**node, **checks}],
        "degraded": [],
    }


def printed(cluster: dict[str, Any], width: int) -> str:
    console = Console(width=width, height=25, force_terminal=True, color_system=None)
    tables = [load_balancer_table(cluster), node_table(cluster)]
    console.width = least_width(console, tables)
    with console.capture() as written:
        for table in tables:
            console.print(table)
    return written.get()


@pytest.mark.parametrize("width", [40, 77, 80, 90, 100, 110, 120, 200])
@pytest.mark.parametrize(
    "reason", ["", "its configuration differs: node_health.checks_timeout is 3000 here, 5000 there"]
)
def test_no_word_is_cut_off_however_narrow_the_terminal(width: int, reason: str) -> None:
    text = printed(status(reason), width)
    assert "…" not in text
    assert all(text.count(f"{address}=3") == 1 for address in ADDRESSES)
    assert text.count("native") == 3


@pytest.mark.parametrize("term", ["xterm", "dumb", "unknown"])
def test_no_kind_of_terminal_cuts_a_word(term: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", term)
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "x" * 70 in render_text([load_balancer_table(status("x" * 70))], again=False)


def test_the_usual_terminal_is_wide_enough() -> None:
    assert max(map(len, printed(status(), 80).splitlines())) <= 80


def test_a_wide_terminal_is_used_in_full() -> None:
    text = printed(status(), 200)
    assert "private tc, public native" in text
    assert re.search(r"  web-1|^ web-1  ", text, re.MULTILINE)


def test_a_mac_address_is_not_turned_into_an_emoji(capsys: pytest.CaptureFixture[str]) -> None:
    header = {"name": "ethernet", "fields": {"source": MAC, "destination": MAC}}
    part = {"address": ADDRESSES[0], "error": "", "verdict": "opened", "meaning": "m", "action": "redirect"}
    known = {
        "flow": None,
        "node": "",
        "node_address": "",
        "opening": True,
        "side": "public",
        "service": "",
        "slot": None,
    }
    explanation = {**part, **known, "interface": "", "headers": [header], "mode": "l4"}
    print_result(CommandResult(explanation, lambda: [explanation_table(explanation)]), "table")
    assert capsys.readouterr().out.count(MAC) == 2
