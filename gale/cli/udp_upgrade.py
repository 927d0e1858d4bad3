"""Names for gale-lb --check the UDP services that 0.10 may limit, because a running 0.9 has reused their ports."""

import re
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from gale.config import LbConfig

_REUSED = re.compile(r'^gale_service_ports_reused_total\{service="([^"]+)"\} [1-9]', re.MULTILINE)


def udp_upgrade_steps(config: LbConfig) -> Iterator[str]:
    """Yield a line for each such service. The metrics are the only place where 0.9 tells."""
    try:
        with closing(HTTPConnection("127.0.0.1", config.file.web.port, timeout=3)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode(errors="replace")
    except (OSError, HTTPException):
        return
    for name in _REUSED.findall(metrics) if 'gale_build_info{version="0.9.' in metrics else ():
        yield (
            f"after the upgrade, service {name} may refuse new UDP flows where it has so far reused their ports:"
            " give it a short idle_timeout or more servers (docs/reference/limits.md#new-udp-flows)"
        )
