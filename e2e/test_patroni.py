"""Tests the Patroni example of docs/HEALTH-CHECKS.md with real PostgreSQL.

One port follows the primary, and one the replicas. A third port comes from an imported haproxy.cfg of the kind that
Patroni's users write.
"""

import json
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from gale.config.writing import to_toml
from gale_lab.cluster import Lab
from tests.support.connections import serving
from tests.support.databases import POSTGRESQL, imported_service, patroni_command, recipe
from tests.support.labs import BARE
from tests.support.listed_nodes import edit, mismatch
from tests.support.waiting import until

OPTIONS = BARE
THIRD_SERVER = "lb-4"
"""The lab lists only two nodes, so the test uses this empty machine too."""
pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(
        not (POSTGRESQL and shutil.which("patroni")), reason="apt-get install postgresql patroni python3-pysyncobj"
    ),
]


def patroni(folder: Path, name: str, nodes: dict[str, str]) -> list[str]:
    """Return the command that runs Patroni on one node, with its built-in Raft as the store."""
    address = nodes[name]
    others = [f"{peer}:2222" for peer in nodes.values() if peer != address]
    raft = {"data_dir": f"{folder}/{name}-raft", "self_addr": f"{address}:2222", "partner_addrs": others}
    return patroni_command(folder, name, address, {"raft": raft, "bootstrap": {"dcs": {"loop_wait": 1}}})


def primary_service(lab: Lab, file: Path, nodes: dict[str, str]) -> str:
    """Return the service that gale-ctl makes of a haproxy.cfg in which port 5000 follows the primary."""
    servers = "".join(f"server {name} {address}:5432 check port 8008\n" for name, address in nodes.items())
    file.write_text(
        "listen primary\nbind *:5000\ntimeout check 5s\noption httpchk\nhttp-check expect status 200\n"
        f"default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions\n{servers}"
    )
    keys = imported_service(lab, file)
    third = {"name": THIRD_SERVER, "address": nodes[THIRD_SERVER]}
    return to_toml({"service": [{**keys, "name": "imported"}], "node": [third]})


def test_one_port_follows_the_primary_and_one_the_replicas(lab: Lab, tmp_path: Path) -> None:
    machines = *lab.topology.node_instances, lab.topology.instance(THIRD_SERVER)
    nodes = {machine.name: str(machine.private) for machine in machines}
    services = recipe("patroni", nodes.values()) + primary_service(lab, tmp_path / "haproxy.cfg", nodes)

    def ask(port: int, query: str) -> str:
        connection = f"host={lab.topology.lbs[0].private} port={port} user=postgres connect_timeout=5"
        return lab.run("client", [f"{POSTGRESQL}/psql", "-XAtc", query, connection]).stdout.strip()

    def misrouted(primary: str) -> str | None:
        query = "select host(inet_server_addr()), pg_is_in_recovery()"
        wanted = [
            {f"{primary}|f"},
            {f"{replica}|t" for replica in nodes.values() if replica != primary},
            {f"{primary}|f"},
        ]
        return mismatch([{ask(port, query) for _ in range(10)} for port in (5432, 5433, 5000)], wanted)

    def switch(old: str, new: str) -> str | None:
        request = json.dumps({"leader": old, "candidate": new})
        reply = lab.run("lb-0", ["curl", "--silent", "--data", request, f"{nodes[old]}:8008/switchover"], 90).stdout
        return None if "Successfully" in reply or "unknown" in reply else reply

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        shutil.chown(folder, "postgres")
        for name in nodes:
            stack.enter_context(serving(lab, name, patroni(folder, name, nodes), tmp_path / f"{name}.log"))
        edit(lab, lambda text: text + services)
        until(lambda: mismatch(ask(5432, "create table if not exists t (n int)"), "CREATE TABLE"), within_s=90)
        primary = ask(5432, "select host(inet_server_addr())")
        # Make the third server the old or the new primary in every run, because it is listed differently.
        old, new, _ = sorted(nodes, key=lambda name: (nodes[name] != primary, name != THIRD_SERVER))
        until(lambda: misrouted(primary), within_s=90)
        # A replica that is promoted before it streams lacks the last records, and the others cannot follow it.
        streaming = "select count(*) from pg_stat_replication where state = 'streaming'"
        until(lambda: mismatch(ask(5432, streaming), "2"), within_s=30)
        until(lambda: switch(old, new), within_s=60)
        until(lambda: misrouted(nodes[new]), within_s=90)
        assert ask(5432, "insert into t values (7)") == "INSERT 0 1"
        until(lambda: mismatch(ask(5433, "select n from t"), "7"), within_s=30)
