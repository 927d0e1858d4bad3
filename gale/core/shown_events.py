"""Redacts events before they are shown. Secrets are always removed, and clients' addresses for some readers."""

from dataclasses import replace

from gale.core.redaction import redact_record
from gale.core.state import Transition

FOR_READERS = "the details need a reader's or an operator's certificate"


def redact_event(event: Transition, *, with_clients: bool) -> Transition:
    """Return the event as it may be shown. One about clients keeps its place in the sequence, but not its details."""
    kind = event.subject.partition(" ")[0]
    if not with_clients and kind in ("client", "clients"):
        return replace(event, subject="clients", cause=FOR_READERS, who="")
    if not with_clients and kind == "flows":
        return replace(event, before=event.before.partition(" ")[0], cause=FOR_READERS)
    return replace(event, cause=redact_record(event.cause))
