"""Tests that logged-in clients of the manual's FTP service keep their vsftpd while the servers and the pair change."""

import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from ftplib import FTP
from pathlib import Path

import pytest

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, SECOND, Host
from e2e.pair.site import ADDRESS, INTERFACE
from gale.dataplane.balancing.affinity import CLOSING_AFTER_S
from gale_lab import netns, processes
from gale_lab.cluster import Lab
from tests.support.waiting import STARTS_WITHIN_S, until

ONE, TWO = "node-0", "node-1"
CLIENTS = [f"10.77.2.{host}" for host in range(201, 211)]
NEWCOMERS = [f"10.77.2.{host}" for host in range(211, 221)]
VSFTPD = f"""\
listen=YES
anonymous_enable=YES
no_anon_password=YES
pasv_min_port=10000
pasv_max_port=10100
pasv_address={ADDRESS}
secure_chroot_dir={{root}}
anon_root={{root}}
"""
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("vsftpd"), reason="apt-get install vsftpd"),
]


@pytest.fixture(params=["", 'syn_cookies = "always"'], ids=["recipe", "spliced"])
def ftp_service(lab: Lab, pair: Gale, request: pytest.FixtureRequest) -> Iterator[None]:
    manual = (Path(__file__).parents[2] / "docs/SERVICES.md").read_text()
    (recipe,) = re.findall(r'\[\[service]]\nname = "ftp"[^`]*', manual)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        for name, example in ((ONE, "10.0.0.5"), (TWO, "10.0.0.6")):
            root, file = Path(folder, name), Path(folder, f"{name}.conf")
            root.mkdir()
            (root / "name").write_text(name)
            file.write_text(VSFTPD.format(root=root))
            processes.spawn(
                lab.topology.instance(name).namespace, ["vsftpd", str(file)], lab.store.log(f"{name}-vsftpd")
            )
            recipe = recipe.replace(example, pair.ip(name))
        for client in CLIENTS + NEWCOMERS:
            Host(lab, "client").shell(f"ip address add {client}/24 dev {INTERFACE}")
        pair.set_up(recipe + request.param)
        pair.await_redundancy()
        yield


def log_in(pair: Gale, client: str) -> FTP:
    return netns.inside(
        pair.lab.topology.client.namespace, lambda: FTP(ADDRESS, "anonymous", timeout=15, source_address=(client, 0))
    )


def server_of(pair: Gale, session: FTP) -> str:
    """Fetch the file with the server's name, which needs a new data connection."""
    lines: list[str] = []
    netns.inside(pair.lab.topology.client.namespace, lambda: session.retrlines("RETR name", lines.append))
    return lines[0]


def await_newcomers_at(pair: Gale, *servers: str) -> None:
    def wrong() -> str | None:
        reached = set()
        for client in NEWCOMERS:
            try:
                session = log_in(pair, client)
            except OSError as error:
                return str(error)
            with session:
                reached.add(server_of(pair, session))
        return None if reached == set(servers) else f"new clients reach {reached}"

    until(wrong, STARTS_WITHIN_S, pause_s=0.2)


@pytest.mark.usefixtures("ftp_service")
def test_sessions_keep_their_server(pair: Gale) -> None:
    first, second = pair.hosts.values()
    one, two = pair.ip(ONE), pair.ip(TWO)
    await_newcomers_at(pair, ONE, TWO)
    first.ctl(f"member drain ftp {two}")
    await_newcomers_at(pair, ONE)
    sessions = [log_in(pair, client) for client in CLIENTS]

    def sessions_stay(*servers_of_newcomers: str) -> None:
        await_newcomers_at(pair, *servers_of_newcomers)
        assert [server_of(pair, session) for session in sessions] == [ONE] * len(CLIENTS)

    for command, servers in (
        (f"member undrain ftp {two}", (ONE, TWO)),
        (f"node weight {two} 100", (TWO,)),
        (f"node weight {two} own", (ONE, TWO)),
        (f"node drain {one}", (TWO,)),
        (f"node undrain {one}", (ONE, TWO)),
        (f"member drain ftp {one}", (TWO,)),
    ):
        first.ctl(command)
        sessions_stay(*servers)

    time.sleep(CLOSING_AFTER_S + 3)
    sessions_stay(TWO)
    first.kill()
    first.boot()
    sessions_stay(TWO)
    pair.await_redundancy()
    sessions_stay(TWO)

    # The second failover goes to a machine that has booted during the drain.
    for dying, survivor in ((FIRST, SECOND), (SECOND, FIRST))[:: 1 if pair.holder() == FIRST else -1]:
        time.sleep(CLOSING_AFTER_S + 3)
        pair.power_off(dying)
        pair.await_holder(survivor)
        sessions_stay(TWO)
        pair.power_on(dying)
        pair.await_redundancy()

    time.sleep(CLOSING_AFTER_S + 3)
    with log_in(pair, CLIENTS[0]) as late:
        assert server_of(pair, late) == ONE
        for session in sessions:
            session.quit()
        with log_in(pair, CLIENTS[0]) as overlapping:
            assert server_of(pair, overlapping) == TWO
    second.ctl(f"member drain ftp {one} --wait")
