"""Provides what the tests with real databases share."""

import tomllib
from pathlib import Path
from typing import Any

from gale_lab.cluster import Lab
from tests.support.ctl import Ctl

POSTGRESQL = max((initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=None)
SERVICES_PAGE = Path(__file__).parents[2] / "docs/SERVICES.md"


def imported_service(lab: Lab, file: Path) -> dict[str, Any]:
    """Return the keys of the first service that gale-ctl on lb-0 makes of a haproxy.cfg."""
    return dict(tomllib.loads(Ctl.of(lab, process=True).run("import", file).stdout)["service"][0])
