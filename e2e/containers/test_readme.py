"""Follows the README from its quick start to its pair, with one installation from a clone in a user's home."""

import re
import shutil
from collections.abc import Iterator
from functools import partial

import pytest

from e2e.containers.base import make_base
from e2e.containers.clone import CLONE, copy_clone
from e2e.containers.doc_commands import GETTING_STARTED, blocks, quick_start, readme_block
from e2e.containers.machines import OPERATOR, Machine, alike_machines
from e2e.containers.tutorial_cluster import NUMBERS
from e2e.containers.web_servers import SERVES_WITHIN_S, WEB_SERVER, await_answer, unanswered
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]
HOME = f"/home/{OPERATOR}"


@pytest.fixture
def machines() -> Iterator[dict[str, Machine]]:
    def install(first: Machine) -> None:
        copy_clone(first)
        first.boot()
        first.connect()
        first.add_operator()
        first.run(f"mv {CLONE} {HOME}; chown -R {OPERATOR} {HOME}")
        first.type("cd gale; sudo scripts/install", OPERATOR)

    numbers = {name: NUMBERS[name] for name in ("lb-0", "lb-1", "web-1", "web-2")}
    with alike_machines(make_base(), install, numbers) as made:
        for name in ("web-1", "web-2"):
            made[name].run(WEB_SERVER)
        yield made


def test_the_quick_start_is_undone_and_leads_to_a_pair_with_one_file(machines: dict[str, Machine]) -> None:
    first, second = machines["lb-0"], machines["lb-1"]
    first.write(
        f"{HOME}/lb.toml", quick_start().replace("10.0.0.5", "192.168.1.21").replace("10.0.0.6", "192.168.1.22")
    )
    first.run(f"chown {OPERATOR} {HOME}/lb.toml")
    first.run(f"systemd-run --unit=quick-start --working-directory={HOME} gale-lb --config lb.toml")
    until(partial(unanswered, "curl http://192.168.1.2/"), 3 * SERVES_WITHIN_S)  # It compiles its programs first.
    first.run("systemctl stop quick-start")
    assert unanswered("curl http://192.168.1.2/") is None
    first.type(readme_block("Quick start"), OPERATOR)
    assert unanswered("curl http://192.168.1.2/")

    init, join = readme_block("A pair").splitlines()
    second.type(join.replace("TOKEN", re.search(r"--token (\S+)", first.type(init, OPERATOR))[1]), OPERATOR)
    second.run(f"cat >>/etc/gale/lb.toml <<'END'\n{readme_block('A pair', 'toml')}END\nsystemctl reload gale-lb")

    def unlike_the_readme() -> str | None:
        status = first.run("gale-ctl status", check=False)
        return None if status.split() == readme_block("A pair", "text").split() else status

    until(unlike_the_readme, SERVES_WITHIN_S)
    assert unanswered("curl http://192.168.1.50/") is None

    first.run("gale-ctl service set old --port 81 --target-port 80 --node 192.168.1.21")
    export, install = (block.text for block in blocks(GETTING_STARTED) if "lb.toml" in block.text)
    first.type(export + install, OPERATOR)
    until(partial(_differences, first), SERVES_WITHIN_S)
    first.run(f"sed -i 's/^port = 81$/port = 82/' {HOME}/lb.toml")
    shutil.copy(first.root / HOME[1:] / "lb.toml", second.root / HOME[1:])
    for machine in (second, first):
        machine.type(install, OPERATOR)
    await_answer("http://192.168.1.50:82/")
    second.run("systemctl restart gale-lb")
    second.await_output("gale-ctl config diff", "no key differs")


def _differences(machine: Machine) -> str | None:
    """Return what `config diff` says about the machine's file, unless the file is in force and owns everything."""
    said = machine.run("gale-ctl config diff /etc/gale/lb.toml", check=False)
    return None if "would change nothing" in said and " shared " not in said and "owned by" not in said else said
