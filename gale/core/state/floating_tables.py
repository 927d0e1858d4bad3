"""Finds out which floating address continues which after an edit, and carries their assignments over."""

from gale.core.config.shared_config import FloatingAddress
from gale.core.state.cluster_state import ClusterState

Tables = tuple[FloatingAddress, ...]


def kept_assignments(state: ClusterState, before: Tables, after: Tables) -> dict[str, str]:
    """Return the former name of each floating address that keeps its assignment."""
    return {new.name: new.name for new in after if any(map(new.same, before))}
