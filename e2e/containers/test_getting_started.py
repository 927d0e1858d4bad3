"""Types docs/GETTING-STARTED.md, and the keepalived example of docs/HIGH-AVAILABILITY.md, on booted containers.

The machines have the names and addresses of those pages, and install the package that was built for their release.
"""

import json
import re
import shutil
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.containers.base import make_base
from e2e.containers.doc_commands import CLIENTS, GETTING_STARTED, Block, blocks
from e2e.containers.machines import Machine, alike_machines
from e2e.containers.tutorial_cluster import NUMBERS
from e2e.containers.web_servers import SERVERS, SERVES_WITHIN_S, WEB_SERVER, asked, await_answer, unanswered
from e2e.old_certificates import issued_300_days_ago
from gale.net.certificates import Pair
from gale.runtime.files import write_durably
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]
NETWORKS = {"eth0": ("private", "192.168.1"), "eth1": ("public", "203.0.113")}
LOAD_BALANCERS = ("lb-0", "lb-1", "lb-2")
BUILT = "admin, in the clone"
"""By the fixture `package`."""
STATUS = "sudo gale-ctl status\n"
ADDRESS = "203.0.113.20"
VIDEO = '\n[[service]]\nname = "video"\nport = 80\nmode = "l3"\n'


@pytest.fixture
def machines(suite: str, package: Path) -> Iterator[dict[str, Machine]]:
    """What the page says to type on all is typed on one, whose disk the others begin with."""

    def install(first: Machine) -> None:
        shutil.copy(package, first.root / "root")
        first.boot()
        for block in blocks(GETTING_STARTED):
            if block.where == ("all",):
                typed(first, block.text)

    with alike_machines(make_base(suite), install, NUMBERS, NETWORKS) as made:
        for name in SERVERS:
            made[name].run(WEB_SERVER)
        yield made


def typed(machine: Machine, text: str) -> str:
    try:
        return machine.run(f"cd /root\nset -e\n{text}")
    except RuntimeError as error:
        error.add_note(machine.journal(lines=40))
        raise


def type_blocks(machines: dict[str, Machine], typed_blocks: Iterable[Block]) -> None:
    """Type blocks on their machines, and fill in the token that was printed last."""
    token = ""
    for block in typed_blocks:
        if block.where == ("a client",):
            until(partial(unanswered, block.text), SERVES_WITHIN_S)
        elif block.text == STATUS:
            until(partial(_lacking, machines["lb-0"]), SERVES_WITHIN_S)
        else:
            text = block.text.replace("--token TOKEN", f"--token {token}")
            printed = "".join(typed(machines[name], text) for name in block.where)
            assert "warning: on this machine" not in printed
            if found := re.search(r"--token (\S+)", printed):
                token = found[1]


def test_every_block_does_what_the_page_says(machines: dict[str, Machine]) -> None:
    type_blocks(machines, (block for block in blocks(GETTING_STARTED) if block.where not in (("all",), (BUILT,))))
    until(partial(_lacking, machines["lb-0"], standbys=2, healthy=3), SERVES_WITHIN_S)

    request = "curl http://192.168.1.50/"
    until(lambda: None if asked(request).stdout.strip() == "web-3" else "an answer of web-3", SERVES_WITHIN_S)
    _moves_with_its_holder(machines, request)
    for name, role in (("lb-1", "lb"), ("web-3", "node")):
        _renews_in_its_sandbox(machines[name], role, machines["lb-2"])


def test_two_interfaces_with_direct_return_and_keepalived(machines: dict[str, Machine]) -> None:
    commands = (
        ("lb-0", "gale-ctl cluster init --address 203.0.113.10 --source 192.168.1.110"),
        ("lb-1", "gale-ctl cluster join 192.168.1.2 --token TOKEN"),
        ("lb-0", "gale-ctl cluster token create"),
        ("lb-2", "gale-ctl cluster join 192.168.1.2 --token TOKEN"),
        ("lb-0", "gale-ctl cluster token create --role node"),
        ("web-1", "gale-ctl node join 192.168.1.3 --token TOKEN"),
        ("lb-0", "gale-ctl service set web --port 8080 --node web-1:80"),
        ("lb-0", f"cat >>/etc/gale/lb.toml <<'END'\n{VIDEO}END\nsystemctl reload gale-lb"),
    )
    type_blocks(machines, (Block(tuple(where.split()), text) for where, text in commands))
    await_answer("http://203.0.113.10:8080/")
    await_answer("http://203.0.113.10/")
    _moves_with_its_holder(machines, "curl http://203.0.113.10:8080/")

    machines["lb-0"].run(f"echo 'addresses = [\"{ADDRESS}\"]' >>/etc/gale/lb.toml && systemctl reload gale-lb")
    type_blocks(machines, blocks(CLIENTS))
    _outlives_its_holder(machines)


def _lacking(machine: Machine, standbys: int = 1, healthy: int = 2) -> str | None:
    """Return the status if it is not what the page promises."""
    status = machine.run(f"{STATUS.strip()} 2>&1 || true")
    roles = sorted(re.findall(r"^ lb-\d +\S+ +(\w+)", status, re.MULTILINE))
    return None if roles == ["active", *["standby"] * standbys] and f"{healthy} healthy" in status else status


def _moves_with_its_holder(machines: dict[str, Machine], request: str) -> None:
    """Stop the holder of the floating address, and require that every request is still answered."""
    (address,) = json.loads(machines["lb-0"].run("gale-ctl address list -o json"))
    holder = next(name for name in LOAD_BALANCERS if address["holder"].startswith(f"192.168.1.{NUMBERS[name]}:"))
    machines[holder].run("systemctl stop gale-lb")
    for _ in range(20):
        assert unanswered(request) is None
    machines[holder].run("systemctl start gale-lb")


def _renews_in_its_sandbox(machine: Machine, role: str, issuer: Machine) -> None:
    """Give a daemon a certificate that is 300 days old, and wait until it has replaced it."""
    ca = Pair(*((issuer.root / "etc/gale/tls/lb" / name).read_bytes() for name in ("ca.crt", "ca.key")))
    certificate = machine.root / "etc/gale/tls" / role / "machine.crt"
    old = issued_300_days_ago(ca, certificate)
    write_durably(certificate, old, 0o644)
    until(lambda: f"a new {certificate}" if certificate.read_bytes() == old else None, SERVES_WITHIN_S)


def _outlives_its_holder(machines: dict[str, Machine]) -> None:
    def holders() -> list[str]:
        return [name for name in LOAD_BALANCERS if f" {ADDRESS}/" in machines[name].run("ip -4 address show dev eth1")]

    until(lambda: None if len(holders()) == 1 else f"{holders()} hold {ADDRESS}", SERVES_WITHIN_S)
    (first,) = holders()
    await_answer(f"http://{ADDRESS}/")
    machines[first].run("systemctl stop gale-lb")
    until(lambda: None if holders() and first not in holders() else f"{holders()} hold {ADDRESS}", SERVES_WITHIN_S)
    await_answer(f"http://{ADDRESS}/")
