"""Tests that logged-in clients of the manual's FTP service keep their vsftpd while the servers and the pair change."""

import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from ftplib import FTP
from pathlib import Path

import pytest

from e2e.pair.pairs import ADDRESS, GalePair
from e2e.parity.pair import FIRST, INTERFACE, SECOND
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
def pair(lab: Lab, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[GalePair]:
    manual = (Path(__file__).parents[2] / "docs/SERVICES.md").read_text()
    (recipe,) = re.findall(r'\[\[service]]\nname = "ftp"[^`]*', manual)
    with closing(GalePair(lab, tmp_path)) as made, tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        for name, example in ((ONE, "10.0.0.5"), (TWO, "10.0.0.6")):
            root, file = Path(folder, name), Path(folder, f"{name}.conf")
            root.mkdir()
            (root / "name").write_text(name)
            file.write_text(VSFTPD.format(root=root))
            processes.spawn(made.namespace(name), ["vsftpd", str(file)], lab.store.log(f"{name}-vsftpd"))
            recipe = recipe.replace(example, made.ip(name))
        for client in CLIENTS + NEWCOMERS:
            made.run("client", f"ip address add {client}/24 dev {INTERFACE}")
        made.set_up(recipe + request.param)
        made.await_redundancy()
        yield made


def log_in(pair: GalePair, client: str) -> FTP:
    return netns.inside(
        pair.namespace("client"), lambda: FTP(ADDRESS, "anonymous", timeout=15, source_address=(client, 0))
    )


def server_of(pair: GalePair, session: FTP) -> str:
    """Fetch the file with the server's name, which needs a new data connection."""
    lines: list[str] = []
    netns.inside(pair.namespace("client"), lambda: session.retrlines("RETR name", lines.append))
    return lines[0]


def await_newcomers_at(pair: GalePair, *servers: str) -> None:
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


def test_sessions_keep_their_server(pair: GalePair) -> None:
    first, second = pair.machines.values()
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
