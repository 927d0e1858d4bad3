"""Decides which data paths (data_paths.py) are blocked, from the results of their probes."""

from gale.core.checks.check_plan import CheckPlan
from gale.core.checks.tally import INITIAL_PROBES, CheckTarget, Tallies
from gale.core.state import DOWN


class BlockedPaths:
    """BlockedPaths decides which data paths are blocked.

    A path is blocked if its probe is down while a control probe of the same port, from this load balancer's own
    address, passes. Otherwise the server itself has failed, which is for the health checks to find.
    """

    def __init__(self) -> None:
        self.reasons: dict[CheckTarget, str] = {}  # for each blocked path
        self.nodes = set[str]()  # the nodes that have a blocked path
        self._suspects = set[CheckTarget]()

    def suspect(self, path: CheckTarget) -> None:
        """Note that a probe of this path has failed."""
        self._suspects.add(path)

    def review(self, plan: CheckPlan, tallies: Tallies) -> set[CheckTarget]:
        """Update the blocked paths, and return the control probes that have to run."""
        self._suspects = {path for path in self._suspects if path in tallies and tallies[path].failing}
        already_blocked = self.reasons
        self.reasons = {}
        self.nodes = set()
        controls = set[CheckTarget]()
        for path in self._suspects:
            name, _ = plan.subjects[path][0]
            info = plan.nodes[name].info
            control = CheckTarget(info.address, path.check)
            controls.add(control)
            tally = tallies[path]
            port_is_open = control in tallies and tallies[control].passed >= INITIAL_PROBES
            if path in already_blocked or (tally.verdict == DOWN and tally.failed and port_is_open):
                self.reasons[path] = _describe_blocked_path(path, tally.reason)
                self.nodes.add(info.id)
        return controls


def _describe_blocked_path(path: CheckTarget, problem: str) -> str:
    if path.service_address:
        endpoint = f"{path.service_address} port {path.check.tcp}"
        remedy = f"prepare the node for {path.mode}"
    else:
        endpoint = f"{path.address} port {path.check.tcp} from {path.source}"
        remedy = "allow that source in the node's firewall"
        if ":" in path.address:
            remedy += ", and let its server listen on IPv6"
    return f"{endpoint}, the path of clients' packets: {problem}; {remedy}"
