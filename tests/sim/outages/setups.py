"""Describes the configuration of a site with several services, as the histories use it."""

from typing import NamedTuple

from gale.core.config.service import Service, read_service
from gale.core.config.shared_config import HealthPolicy
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.servers import HOST_NAME, PATRONI_PORT, WEB_PORT

ALL_SERVERS = A, B, C, D = tuple(f"10.4.0.{number}" for number in (1, 2, 3, 4))
NAMED_SERVERS = "10.4.1.1", "10.4.1.2", "10.4.1.3"  # The host name stands for one of these. They run no agent.
DATABASE_CHECKS = {
    "patroni": {"http": "/primary", "port": PATRONI_PORT},
    "redis": {"protocol": "redis", "role": "master"},
}


class Setup(NamedTuple):
    """A Setup has the service "web" on the servers A to D, and optional others. Its address has no `prefer`."""

    size: int = 2
    agents: bool = False
    database: str = ""  # "patroni" or "redis" adds the service "db" on A and B. A is the first primary.
    backups: tuple[str, ...] = ()  # the backup members of "web"
    off: tuple[str, ...] = ()  # These servers are off at the start, so the log does not know them.
    web_interval_ms: int = 0  # With 0, the default applies.
    db_interval_ms: int = 0
    slow_check: bool = False  # This adds the service "mail" on B, which is checked once a minute.
    host_name: bool = False  # This adds the service "app", whose member is a host name.
    busy: bool = True
    one_network: bool = False  # The address is its own source, and the servers are neighbours on the public link.
    health: HealthPolicy = HealthPolicy()

    def __str__(self) -> str:
        chosen = (f"{key}={value!r}" for key, value in self._asdict().items() if value != self._field_defaults[key])
        return f"Setup({', '.join(chosen)})"

    def services(self) -> tuple[Service, ...]:
        web = {"name": "web", "port": WEB_PORT}
        if not self.agents:
            web["nodes"] = [{"node": server, "backup": server in self.backups} for server in ALL_SERVERS]
        if self.web_interval_ms:
            web["check"] = {"tcp": WEB_PORT, **_timing(self.web_interval_ms)}
        tables = [web]
        if self.database:
            check = DATABASE_CHECKS[self.database] | _timing(self.db_interval_ms)
            tables.append({"name": "db", "port": 5432, "nodes": [self.node(A), self.node(B)], "check": check})
        if self.slow_check:
            tables.append(
                {"name": "mail", "port": 25, "nodes": [self.node(B)], "check": {"tcp": 25, **_timing(60_000)}}
            )
        if self.host_name:
            tables.append({"name": "app", "port": 8080, "nodes": [f"dns+{HOST_NAME}"]})
        return tuple(read_service({**table, "addresses": [ADDRESS]}) for table in tables)

    def node(self, server: str) -> str:
        """Return the name of a server's node."""
        return f"web-{server[-1]}" if self.agents else server

    @property
    def verdict_s(self) -> float:
        """Return the longest time that the checks, except the slow one, need to notice a change."""
        return max(self.health.checks_timeout_ms, 3 * self.web_interval_ms, 3 * self.db_interval_ms) / 1_000 + 1.5


def _timing(interval_ms: int) -> dict[str, str]:
    return {"interval": f"{interval_ms}ms", "timeout": "400ms"} if interval_ms else {}
