"""Tells whether a test has reached a cluster as the present version runs it."""

import gale
from gale.core.state.cluster_state import ClusterState


def has_todays_rules(state: ClusterState) -> bool:
    """Return whether the log holds the configuration, and every load balancer has announced the present version.

    Otherwise `apply` follows the rules of an older release, and a test that passes says little about this one.
    """
    return state.config_in_log and {known.version for known in state.load_balancers.values()} == {gale.__version__}
