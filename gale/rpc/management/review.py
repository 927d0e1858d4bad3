"""Holds back a configuration change until the caller has accepted its warnings.

A change with warnings is answered with a token, which is a hash of its differences and warnings. The caller accepts
them by repeating the request with that token.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256

from gale.core.changes.openings import dropped_lists
from gale.core.changes.owners import Preview
from gale.core.changes.shared_ports import sharing_warnings
from gale.core.changes.warnings import conflicts, losses, services_with_new_endpoints
from gale.core.config.config_change import Changed
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import abridged
from gale.rpc.client import ChangeRequest
from gale.rpc.management.pages import truncate_lines
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import run_steps

ANY = "*"
WARNINGS_MAX = 30

AskHosts = Callable[[bool], Awaitable[Sequence[Host]]]
"""This function describes the load balancers' machines, with their listening sockets if its argument is true."""


@dataclass
class Review:
    """A Review checks one request for warnings.

    `accept` is that field of the request: a token, "*" to accept anything, or None if the caller wants no warnings.
    """

    accept: str | None
    ask_hosts: AskHosts
    replaces: bool = False  # This is true if the request replaces single services. It is passed to `losses`.
    extra_warnings: Sequence[str] = ()  # The caller adds these warnings, which do not follow from the configuration.
    names_keys: bool = False  # This is true if the request names each key that it removes.
    dropped_lists: Sequence[str] = ()
    warnings: list[str] = field(default_factory=list)
    token: str = ""  # This is set if the change is held back.

    async def __call__(self, state: ClusterState, preview: Preview) -> bool:
        """Find the warnings of a change, and return whether it may be made."""
        if self.accept is None:
            return True
        self.dropped_lists = () if self.names_keys else dropped_lists(state.shared, preview.shared)
        lines = [*self.dropped_lists, *await run_steps(losses(state, preview.shared, self.replaces))]
        lines += await run_steps(sharing_warnings(state, preview))
        if services_with_new_endpoints(state.shared, preview.shared):
            # These come first, because the differences do not show them.
            lines = await run_steps(conflicts(state, preview.shared, await self.ask_hosts(True))) + lines
        return self.passes(preview.differences, lines)

    def passes(self, differences: Sequence[str], warnings: Sequence[str]) -> bool:
        """Record the warnings, and return whether the caller has accepted exactly these."""
        if self.accept is None:
            return True
        warnings = [*self.extra_warnings, *warnings]
        self.warnings = some_warnings(warnings)
        token = sha256("\n".join((*differences, *warnings)).encode()).hexdigest()[:16]
        self.token = token if warnings and self.accept not in (ANY, token) else ""
        return not self.token


def some_warnings(warnings: Sequence[str]) -> list[str]:
    """Return the first warnings, and a line that counts the others."""
    return abridged(warnings, WARNINGS_MAX, "warnings")


def review_of(request: ChangeRequest, ask_hosts: AskHosts, extra_warnings: Sequence[str] = ()) -> Review:
    """Create the review for a request."""
    replaces = isinstance(request, pb.ApplyConfigRequest) and not request.prune
    accept = request.accept if request.HasField("accept") else None
    return Review(accept, ask_hosts, replaces, extra_warnings, isinstance(request, pb.EditServiceRequest))


def change_response(changed: Changed, dry_run: bool, review: Review) -> pb.ConfigChanged:
    """Build the response to a change of the configuration, with the warnings and the token of its review."""
    return pb.ConfigChanged(
        revision=changed.revision,
        differences=truncate_lines(changed.differences),
        dry_run=dry_run,
        warnings=review.warnings,
        dropped_lists=some_warnings(review.dropped_lists),
        token="" if dry_run else review.token,
    )
