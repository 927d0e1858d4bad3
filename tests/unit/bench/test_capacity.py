"""Tests how the capacity benchmark turns its measurements into figures."""

import json
from dataclasses import asdict

import click
import pytest

from bench.capacity import cores_rule, summary
from bench.capacity.__main__ import chosen
from bench.capacity.cases import BARE, CONTESTANTS, GALE, HAPROXY
from bench.capacity.results import LastingRound, PowerCut, Results, Spread, Turn, ratio


def turns(*rates: float) -> list[Turn]:
    return [Turn(rate, kernel=0.75, daemon=0.25) for rate in rates]


LASTING = [LastingRound(Turn(25_000, 0.25, 0.25), 0.1, 0.8)]


def test_ratios_are_taken_round_by_round() -> None:
    assert ratio(turns(10, 60, 90), turns(10, 15, 30)) == Spread(median=3, lowest=1, highest=4)


def test_a_round_in_which_gale_did_nothing_counts_against_it() -> None:
    assert ratio(turns(0, 20, 20), turns(10, 0, 10)) == Spread(median=1, lowest=0, highest=2)
    assert ratio(turns(10), turns(0)) is None


def test_a_figure_from_a_core_that_was_not_full_is_marked_and_so_is_its_ratio() -> None:
    results = Results({"requests": {GALE: turns(1e6), HAPROXY: turns(4e4), BARE: [Turn(1e6, 0.5, 0.0)]}})
    assert "| **1 M** (1 M, 100 %) |  | **40,000** (40,000, 100 %) |  | **2 M†** (1 M, 50 %) |" in summary.capacities(
        results
    )
    assert "|  | 25 (25-25) |  | 0.5† (0.5-0.5) |" in summary.comparison(results).replace(summary.DASH, "-")


def test_an_incident_is_shown_although_the_median_hides_it() -> None:
    results = Results({"requests": {GALE: [*turns(9, 9), Turn(1, 1, 0, ["the address moved"])]}}, LASTING)
    assert "In 1 of its 4 turns" in summary.incident_count(results)
    assert "| requests | gale | 3 | the address moved |" in summary.incidents(results)


def test_lasting_connections_show_the_daemon_and_the_power_cut() -> None:
    text = summary.lasting(Results({}, LASTING, PowerCut(1_000, [900, 997])))
    assert "| its daemon, µs each | 10 (" in text
    assert "| connections lost in the power cut | 3 of 1,000 |" in text
    assert "| those that had to repeat a request | 97 |" in text


def test_the_example_follows_the_rule_for_cores() -> None:
    text = cores_rule.example(Results({"requests": {GALE: turns(1e6)}, "download": {GALE: turns(5)}}, LASTING))
    assert "The sum is 1.40, so this machine needs 4 cores." in text
    assert "about 100,000 new lasting connections" in text


def test_results_are_stored_whole() -> None:
    results = Results({"upload": {GALE: [Turn(1.5, 0.5, 0.1, ["lost"])]}}, LASTING, PowerCut(3, [2, 3]))
    stored = json.dumps(asdict(results))
    assert json.dumps(asdict(Results.from_stored(json.loads(stored)))) == stored


def test_contestants_are_chosen_by_their_first_word() -> None:
    assert chosen("bare, haproxy", CONTESTANTS) == [HAPROXY, BARE]
    assert chosen("", CONTESTANTS) == list(CONTESTANTS)
    with pytest.raises(click.BadParameter, match="there is no ipvs"):
        chosen("gale,ipvs", CONTESTANTS)
