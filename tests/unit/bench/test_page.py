"""Tests that the figures in the documents come from bench/results/, and that none is typed by hand."""

import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

import gale
from bench import chart, failover, page
from bench.__main__ import PARTS
from bench.check_costs import MANY_CASE
from bench.scale import NOT_ROUTING
from bench.tables import TRIAL, by_row, machines, short
from e2e.faults.page import markdown, read
from e2e.faults.results import Results

MEASURED = re.compile(r"\d[\d,.]*\s?(?:ns|µs|ms|MB|KB|GB|Mpps|Gbit/s|cores?|%|requests|/s)(?![\w])")


def test_pages_follow_from_the_results() -> None:
    """If this fails, run `python -m bench.page`."""
    assert page.stale(page.load()) == []


@pytest.mark.parametrize("document", page.DOCUMENTS, ids=lambda file: file.name)
def test_no_measured_number_is_typed_by_hand(document: Path) -> None:
    assert MEASURED.findall(page.MARKED.sub("", document.read_text())) == []


def test_a_typed_number_would_be_found() -> None:
    assert MEASURED.findall("it takes 35 ns and 1,016 ms, at 0.84 core and 40% of 3.3 Mpps") == [
        "35 ns",
        "1,016 ms",
        "0.84 core",
        "40%",
        "3.3 Mpps",
    ]


def test_a_changed_result_makes_a_page_stale() -> None:
    results = page.load()
    for figure in results["scale"]["results"]:
        figure["median"] *= 2
    results["control"]["results"]["commands"]["per_s"] *= 2
    results["failover"]["results"][failover.DIES]["gale: connections lost, %"] += 1
    assert set(page.stale(results)) >= {"README.md", "docs/PERFORMANCE.md", "bench/results/README.md", chart.FILE}


@pytest.mark.parametrize("name", ["capacity", "headline"])
def test_a_trial_is_called_one(name: str) -> None:
    results = page.load()
    for result in results.values():
        result["about"]["trial"] = False
    assert TRIAL not in page.section(name, results)
    results["capacity"]["about"]["trial"] = True
    assert TRIAL in page.section(name, results)


@pytest.mark.parametrize(("left_out", "rows"), [(0, 5), (1, 2)])
def test_the_sizing_table_has_only_sizes_that_work(left_out: int, rows: int) -> None:
    results = page.load()
    results["control"]["results"][MANY_CASE]["not_routing"] = left_out
    for figure in results["scale"]["results"]:
        if figure["figure"] == NOT_ROUTING:
            figure["median"] = left_out if figure["nodes"] > 1_000 else 0
    text = page.section("sizing", results)
    assert len(re.findall(r"^\| \d", text, re.MULTILINE)) == rows
    assert ("bench control" in text) == (not left_out)


def test_the_readme_names_the_versions_that_were_measured() -> None:
    results = page.load()
    for result in results.values():
        result["about"]["version"] = "1.0"
    assert " measured with 1.0 |" in page.section("headline", results)
    results["failover"]["about"]["version"] = "1.1"
    assert " measured with 1.0 and 1.1 |" in page.section("headline", results)


def test_results_have_no_aims_and_no_lists_of_commits() -> None:
    for file in {*page.DOCUMENTS, *page.RESULTS.iterdir()}:
        assert re.findall(r"\baims?\b|MISSED|commit [0-9a-f]{7}", file.read_text()) == [], file


def test_rows_may_lack_cells_and_have_text() -> None:
    text = by_row([{"a": {"gale": 1.5}, "b": {"HAProxy": "no"}}])
    assert text == "|  | gale | HAProxy |\n| --- | --- | --- |\n| a | 1.5 |  |\n| b |  | no |\n"


def test_the_chart_and_its_alternative_text_show_the_same_figures() -> None:
    results = page.load()
    events = results["failover"]["results"]
    events[failover.DIES] |= {"gale: connections lost, %": 0.3, "gale: pause, s": 0.9, "HAProxy: pause, s": 0.6}
    results["capacity"]["results"]["cases"]["requests"] |= {
        name: [{"rate": rate, "kernel": load, "daemon": 0.0}]
        for name, rate, load in (("gale", 9e5, 1), ("nftables", 3e5, 1), ("nginx", 5e4, 1), ("HAProxy", 1.8e4, 0.5))
    }
    text = page.section("chart", results)
    assert "gale 900,000, nftables 300,000, nginx 50,000, HAProxy 36,000 (extrapolated)." in text
    assert "dies: gale 0.3 %, HAProxy 100 %." in text
    shown = {element.text for element in ElementTree.fromstring(chart.svg(results))}
    assert shown >= {"900,000", "36,000†", f"25{chart.TIMES}", "0.3 %", "0.9 s", f"1.5{chart.TIMES}"}


@pytest.mark.parametrize(("rate", "is_behind"), [(80.0, True), (120.0, False)])
def test_the_readme_names_each_case_in_which_gale_is_behind(rate: float, is_behind: bool) -> None:
    results = page.load()
    rates = {"gale": rate, "nftables": 100.0, "bare XDP": 500.0}
    turns = {name: [{"rate": each, "kernel": 1.0, "daemon": 0.0}] for name, each in rates.items()}
    results["capacity"]["results"]["cases"] = {"download": turns}
    text = page.section("headline", results)
    assert ("download, 0.8 times as much as nftables" in text) == ("carries less" in text) == is_behind


def test_a_machine_is_named_once() -> None:
    about = {
        "machine": "2 cores",
        "kernel": "6.1",
        "system": "Debian",
        "date": "2026-01-02",
        "versions": {"Python": "3.11"},
    }
    text = machines({"control": about, "scale": about, "packet": {**about, "kernel": "6.18"}})
    assert "| control, scale | 2 cores, Linux 6.1, Debian, 2026-01-02 |" in text
    assert "| packet | 2 cores, Linux 6.18, Debian, 2026-01-02 |" in text


@pytest.mark.parametrize(
    ("value", "label", "text"),
    [
        (0.0, "CPU, s", "0"),
        (0.0123, "CPU, s", "0.012"),
        (2.0, "p99, ms", "2"),
        (9.96, "p99, ms", "10"),
        (123.4, "ns", "120"),
        (65_432.0, "requests/s", "65,000"),
        (11.09, "CPU, % of a core", "11"),
        (65_432, "connections", "65,432"),
        (99.67, "served, %", "99.7"),
        (100.0, "served, %", "100"),
        (104.2, "memory, MB", "104"),
        (1.041, "gale ÷ HAProxy", "1.04"),
        (0.822, "gale ÷ HAProxy", "0.82"),
    ],
)
def test_numbers_have_as_many_digits_as_their_noise_allows(value: float, label: str, text: str) -> None:
    assert short(value, label) == text
    assert by_row({label: {"gale": value}}).endswith(f"| {text} |\n")
    assert by_row({"gale": {label: value}}).endswith(f"| {text} |\n")


def test_every_benchmark_has_one_table() -> None:
    """`scale` is shown in the table `sizing`."""
    shown = [marked[2] for text in page.rendered(page.load()).values() for marked in page.MARKED.finditer(text)]
    assert sorted(shown) == sorted((PARTS.keys() | page.SUMMARIES.keys()) - {"scale"})


def test_every_stored_result_has_a_benchmark() -> None:
    assert page.load().keys() <= PARTS.keys()


def test_the_page_of_faults_follows_from_its_results() -> None:
    text = markdown(read([page.RESULTS / "faults.json"]))
    assert (page.RESULTS / "faults.md").read_text() == text
    assert not re.search(r"[\[{]'|\b(True|False|None)\b", text), "no values of Python"


def test_the_page_of_faults_shows_the_latest_run_with_what_was_slow_or_failed(tmp_path: Path) -> None:
    Results(timed=True, directory=tmp_path).check("power cut", "an earlier run", "b", "m", True)
    results = Results(timed=False, directory=tmp_path)
    results.check("power cut", "slow", "b", "m", results.in_time(False))
    results.check("power cut", "fast", "b", "m", results.in_time(True))
    with pytest.raises(AssertionError):
        results.check("an unlisted fault", "wrong", "b", "m", False)
    text = markdown(read(tmp_path.iterdir()))
    shown = re.findall(r"\| (.+) \| b \|", text)
    assert shown == ["fast<br>slow (passed, but **slower**)", "wrong (**failed**)"]
    assert {row.measured for row in read(tmp_path.iterdir())} == {"m"}
    assert f"- short form, version {gale.__version__}, " in text
    assert "1 passed, but **slower**" in text
    assert "1 **failed**" in text
