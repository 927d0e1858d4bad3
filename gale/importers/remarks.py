"""Names the differences that belong to no single line of the input, and apply to all imported services."""

from collections.abc import Iterator

from gale.importers.plan import ImportPlan


def remarks(plan: ImportPlan) -> Iterator[str]:
    """Yield the remarks that apply to the plan's services."""
    checked = [(service, member.check or service.check) for service in plan.services for member in service.nodes]
    yield "this machine's firewall does not protect them: copy its rules into allow and deny"
    yield "a client that is denied, or finds no healthy server, gets no refusal and waits for its own timeout"
    yield "a new server gets clients only after its check has passed"
    if any(check and check.http for _, check in checked):
        yield "HTTP checks speak HTTP/1.1, and send the server's address as Host unless the check has a host"
    if any(service.proxy_protocol and (check is None or check.is_bare) for service, check in checked):
        yield "a check that only connects sends no PROXY header, which a server may log as an error"
    if any(service.server_names for service in plan.services):
        yield "server names match whatever their case, and also with a trailing dot"
    if any(service.checked_name and check and check.tls and not check.host for service, check in checked):
        yield "a check over TLS without a host sends the shortest of its service's server_names"
    if any(service.idle_timeout_ms for service in plan.services):
        yield "TCP keepalives count as traffic, so idle_timeout does not end a connection that has them"
