"""Provides what the tests with real databases share."""

import json
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from gale_lab.cluster import Lab
from tests.support.ctl import Ctl

POSTGRESQL = max((initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)
CHECKS_PAGE = Path(__file__).parents[2] / "docs/HEALTH-CHECKS.md"


def imported_service(lab: Lab, file: Path) -> dict[str, Any]:
    """Return the keys of the first service that gale-ctl on lb-0 makes of a haproxy.cfg."""
    return dict(tomllib.loads(Ctl.of(lab, process=True).run("import", file).stdout)["service"][0])


def patroni_command(folder: Path, name: str, address: str, settings: dict[str, Any]) -> list[str]:
    """Write one instance's configuration, with these further sections, and return the command that runs it."""
    file = folder / f"{name}.yml"
    config = {
        "scope": "lab",
        "name": name,
        "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": f"{address}:5432",
            "connect_address": f"{address}:5432",
            "data_dir": f"{folder}/{name}",
            "bin_dir": str(POSTGRESQL),
            "pgpass": f"{folder}/{name}.pass",
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "copy"}},
            "pg_hba": ["host all,replication all 10.77.0.0/16 trust"],
            "basebackup": ["no-sync", {"checkpoint": "fast"}],
            "parameters": {"unix_socket_directories": "", "fsync": "off", "dynamic_shared_memory_type": "sysv"},
        },
    }
    file.write_text(json.dumps(config | settings))
    as_postgres = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--reset-env"]
    without_dns = ["env", "RES_OPTIONS=attempts:0"]  # Patroni looks up its own name, and a lab has no name server.
    return [*as_postgres, *without_dns, "patroni", str(file)]


def recipe(name: str, servers: Iterable[str]) -> str:
    """Return the services below the comment with this name in docs/HEALTH-CHECKS.md, with these servers as nodes."""
    (services,) = re.findall(rf"<!-- {name} -->\n```toml\n(.*?)```", CHECKS_PAGE.read_text(), re.DOTALL)
    return re.sub(r"(?m)^nodes = .*", f"nodes = {json.dumps(list(servers))}", services)
