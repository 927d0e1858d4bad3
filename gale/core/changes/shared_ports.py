"""Finds what it means for a service without `server_names` to share its port with services that have some.

gale connects to a node only after it has read a client's first bytes there. Clients that wait for the server to speak
first therefore wait for ever. The service also loses the clients whose names the others have.
"""

from collections.abc import Iterator, Mapping

from gale.core.changes.owners import Preview
from gale.core.config.endpoints import Endpoint, endpoints_of
from gale.core.config.service import Service
from gale.core.config.shared_config import SharedConfig
from gale.core.config.speaks_first import speaks_first
from gale.core.state.cluster_state import ClusterState
from gale.core.steps import Steps, at_once
from gale.core.text.listing import join_some

Neighbours = Mapping[str, Mapping[str, Service]]
"""Neighbours maps the name of a service without server names to the services that share a port with it, by name."""


def waiting_warnings(shared: SharedConfig) -> Iterator[str]:
    """Yield a warning for each service of a file whose server seems to speak first, although its port is shared."""
    for name, named in at_once(_neighbours(shared)).items():
        if speaks_first(shared.by_name[name]):
            yield _waiting_warning(name, named, is_likely=True)


def sharing_warnings(state: ClusterState, preview: Preview) -> Steps[list[str]]:
    """Return a line for each service whose clients may have to wait after a change, or may go to another owner."""
    lines = []
    owners = {name: owner for owner, shared in preview.owners.items() for name in shared.by_name}
    before = yield from _neighbours(state.shared)
    after = yield from _neighbours(preview.shared)
    for name, named in after.items():
        known = before.get(name, {})
        if not known and (is_likely := speaks_first(preview.shared.by_name[name])) is not False:
            lines.append(_waiting_warning(name, named, bool(is_likely)))
        # A new service has no clients to lose.
        for other in named.values() if name in state.shared.by_name else ():
            had = known[other.name].server_names if other.name in known else ()
            if owners[other.name] != owners[name] and (gained := set(other.server_names).difference(had)):
                lines.append(
                    f"service {other.name} takes the clients of {join_some(sorted(gained))} from service {name}, which"
                    f" belongs to {owners[name]}"
                )
            yield
    return lines


def _waiting_warning(name: str, named: Mapping[str, Service], is_likely: bool) -> str:
    condition = "its server seems to speak first, so" if is_likely else "if its server speaks first, as in SMTP,"
    return (
        f"service {name} shares a port with {join_some(sorted(named))}, so gale waits for each client's first bytes;"
        f" {condition} its clients get no answer: give it another address or port"
    )


def _neighbours(shared: SharedConfig) -> Steps[Neighbours]:
    named: dict[Endpoint, dict[str, Service]] = {}
    for service in shared.services:
        if service.server_names:
            for endpoint in endpoints_of(service):
                named.setdefault(endpoint, {})[service.name] = service
            yield
    neighbours: dict[str, dict[str, Service]] = {}
    for service in shared.services if named else ():
        if not service.server_names:
            for endpoint in named.keys() & endpoints_of(service):
                neighbours.setdefault(service.name, {}).update(named[endpoint])
            yield
    return neighbours
