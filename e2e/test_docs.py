"""Run the manual's examples in a lab: the tour in GETTING-STARTED.md, and every block that is marked <!-- run -->.

The names and addresses of the manual's machines are replaced with those of the lab.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import LISTED, lab_prefix
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import until

ROOT = Path(__file__).parents[1]
PREFIX = lab_prefix("gale-docs")
TOUR = re.compile(r"<!-- tour -->\n```\n(.*?)```\n\n```text\n(.*?)```.*?\n```\n(.*?)```", re.DOTALL)
"""This matches the tour's first commands, the output of the last of them, and the commands that follow."""
MARKED = re.compile(r"<!-- run -->\n```\n(.*?)```(?:\n\n```text\n(.*?)```)?", re.DOTALL)
"""This matches a block of commands, and its output if the page shows one."""
VALUE = re.compile(
    r"\d{4}-\d\d-\d\dT\S+|(?:[0-9a-f]{2}:){5}[0-9a-f]{2}|\b[0-9a-f]{8}\b|/run/\S+|\b\d[\d.]*(?::\d+)?(?:/s)?"
    r"|\b(?:joining|healthy|failed|draining|banned|active|standby|leader|follower|opening|established|ended|native|generic)\b"
)
"""These values differ from one lab to the next: times, MAC addresses, hashes, paths, numbers, addresses and states."""
IN_THE_LAB = {
    "web-1": "node-1",
    "web-2": "node-2",
    "web-3": "node-1",
    "service show web": "service show default",
    "move 192.168.1.50 192.168.1.3": "move 10.77.1.50 10.77.2.11",
    "192.168.1.50:80": "10.77.1.10:8080",
    "--service web": "--service default",
    "198.51.100.7": "10.77.1.1",
    "203.0.113.10:443": "10.77.1.10:8080",
    "203.0.113.2:8080": "10.77.1.10:8080",
}
LONG_RUNNING = re.compile(r"gale-ctl top|--follow|--watch|--interval 10")
"""These commands do not end by themselves, or not soon."""
WITHIN_S = 60 * TIMEOUT_FACTOR
FLOATING = "HIGH-AVAILABILITY.md Floating addresses"
NEXT = "-- next block --"


def commands(block: str) -> list[str]:
    """Return the commands of a block, without sudo and without the comments that follow two or more spaces."""
    return [re.split(r" {2,}", line)[0].replace("sudo ", "") for line in block.splitlines() if line]


def output_of(*words: str, folder: Path = ROOT) -> str:
    """Run a command, require that it succeeds, and return its output."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, timeout=WITHIN_S, check=False
    )
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


def type_in(command: str) -> str:
    return output_of("bash", "-euc", command.replace("gale-lab ", f"gale-lab --prefix {PREFIX} "))


@pytest.fixture(scope="module")
def tour() -> Iterator[Mapping[str, str]]:
    """Run the tour except for its last step, restart the killed node, and yield each step's output by its command."""
    text = (ROOT / "docs/GETTING-STARTED.md").read_text()
    ((first, _, then),) = TOUR.findall(text)
    assert "`sudo scripts/install`" in text.split(first)[0]
    *steps, down = commands(first + then)
    assert down == "gale-lab down"
    type_in("gale-lab down")
    try:
        outputs = {step: type_in(step) for step in steps}
        type_in("gale-lab start node-1")
        yield outputs
    finally:
        type_in(down)


@pytest.mark.release
def test_the_status_has_the_form_that_the_tour_shows(tour: Mapping[str, str]) -> None:
    ((_, shown, _),) = TOUR.findall((ROOT / "docs/GETTING-STARTED.md").read_text())
    (output,) = (output for step, output in tour.items() if step.endswith("lb-0 -- gale-ctl status"))
    assert forms(shown) == forms(output)


@pytest.mark.release
def test_the_tour_shows_what_it_promises(tour: Mapping[str, str]) -> None:
    up, curl, status, killed = tour.values()
    assert "All nodes get traffic" in up
    assert "node-" in curl
    assert "3 healthy" in status
    assert "node-1 has failed" in killed
    assert "Next: " in killed


@pytest.mark.release
def test_inside_gale_ctl_asks_the_lab(tour: Mapping[str, str]) -> None:
    """This must hold even if another gale-lb runs on the machine, or is named in the environment."""
    asked = "GALE_SERVER=127.0.0.1:1 gale-lab exec lb-1 -- gale-ctl config show -o json"
    assert f"/{PREFIX}/" in type_in(asked)


def blocks() -> dict[str, list[tuple[str, str]]]:
    """Map each page and heading to its marked blocks of commands, with the outputs that the page shows."""
    files = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    sections = {
        f"{file.name} {section.partition(chr(10))[0]}": MARKED.findall(section)
        for file in files
        for section in re.split(r"^## ", file.read_text(), flags=re.MULTILINE)
    }
    return {heading: marked for heading, marked in sections.items() if marked}


def forms(output: str) -> set[str]:
    """Return the lines without their variable values, so that only column headings, keys and fixed words remain."""
    return {
        re.sub(r"(# )+", "# ", " ".join(VALUE.sub("#", line).split()) + " ").strip() for line in output.splitlines()
    }


def test_another_heading_or_key_is_another_form() -> None:
    shown = " node    phase    weight\n node-0  healthy       1\n   since 2026-12-18T05:42:54+00:00"
    assert forms(shown) == forms(" node   phase  weight\n node-12  failed   30\n   since 2027-01-01T00:00:00+00:00")
    for changed in (shown.replace("weight", "share"), shown.replace("since", "from"), shown.replace("phase ", "")):
        assert forms(shown) - forms(changed)


@pytest.mark.release
def test_the_example_of_the_api_runs(tour: Mapping[str, str], tmp_path: Path) -> None:
    code, shown = re.findall(
        r"```python\n(.*?)```\n\n```text\n(.*?)```", (ROOT / "docs/reference/api.md").read_text(), re.DOTALL
    )[0]
    (tmp_path / "call.py").write_text(code)
    assert forms(shown) <= forms(type_in(f"gale-lab exec lb-0 -- {sys.executable} {tmp_path}/call.py"))


def in_the_lab(text: str) -> str:
    for name, there in IN_THE_LAB.items():
        text = text.replace(name, there)
    return text


@pytest.mark.timeout(300)
@pytest.mark.parametrize("section", [section for section in blocks() if section != FLOATING])
@pytest.mark.release
def test_marked_blocks_can_be_typed_and_answer_as_shown(tour: Mapping[str, str], section: str, tmp_path: Path) -> None:
    """The blocks of a section run one after the other on a load balancer, in the same folder."""

    def routes() -> str | None:
        return None if "healthy" in Ctl.of(Lab(PREFIX))("node show node-1") else "node-1 to be healthy"

    until(routes, within_s=20)
    type_in(next(step for step in tour if "curl" in step))  # An earlier section may have ended all flows.
    assert not differences(section, PREFIX, tmp_path)


@pytest.mark.thorough("it moves an address")
@pytest.mark.lab(LISTED)
def test_the_blocks_about_floating_addresses(lab: Lab, tmp_path: Path) -> None:
    wait_for_holder(lab)
    assert not differences(FLOATING, lab.prefix, tmp_path)


def differences(section: str, prefix: str, folder: Path) -> str:
    """Run the blocks of a section, and describe each one whose output does not have the form that the page shows."""
    marked = blocks()[section]
    typed = [[line for line in commands(block) if not LONG_RUNNING.search(line)] for block, _ in marked]
    script = f"\necho '{NEXT}'\n".join("\n".join(lines) for lines in typed)
    output = output_of(
        "gale-lab", "--prefix", prefix, "exec", "lb-0", "--", "bash", "-euxc", in_the_lab(script), folder=folder
    )
    return "".join(
        f"{block} answers:\n{answer}"
        for (block, shown), answer in zip(marked, output.split(f"{NEXT}\n"), strict=True)
        if forms(in_the_lab(shown)) - forms(answer)
    )


def test_there_are_marked_blocks_with_and_without_outputs() -> None:
    shown = [bool(output) for marked in blocks().values() for _, output in marked]
    assert shown.count(True) > 5
    assert shown.count(False) > 2
