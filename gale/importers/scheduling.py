"""Maps the schedulers of IPVS to gale's settings, and holds advice that keepalived and ipvsadm share."""

from collections.abc import Collection
from dataclasses import replace

from gale.importers.model import Effect, ForeignService, Ledger, in_order

FAILOVER = "fo"  # codespell:ignore fo
FLAGS = ("sh-port", "sh-fallback", "mh-port", "mh-fallback", "flag-1", "flag-2")
ONE_PACKET = "gale sends all datagrams from one address and port to one node"
ONE_MODE = "gale uses one mode for all nodes of a service, here {}: prepare the server for it"
IP_IN_IP = "gale's tunnels are IP in IP: prepare the server for them"
FIREWALL_MARKS = "gale has no firewall marks: write a service with the addresses and ports that get this mark"
NO_SCTP = "gale forwards TCP and UDP only"
UNCHECKED = (
    "nothing checks this server today, but gale does, with a TCP connection to the server's own address: if it does not"
    " listen there, give it another check"
)
PERSISTENCE = "gale picks a client's server by a hash of its address, without a time limit, and remembers no choice"
LOWER_THRESHOLD = "gale has no lower threshold: a full server gets a new connection as soon as one has ended"
DEFAULT_SCHEDULER = "wlc"
SCHEDULERS = ("rr", "wrr", "lc", "wlc", "lblc", "lblcr", "sh", "mh", "dh", FAILOVER, "ovf", "sed", "nq", "twos")
_UNWEIGHTED = ("rr", "lc")  # These only tell a weight of 0 from all others.
_LEAST = ("lc", "wlc", "sed", "nq", "twos")
_EVEN = "gale has no such scheduler: it spreads new connections evenly, by weight"


def scheduler(name: str, flags: Collection[str]) -> tuple[bool, str]:
    """Return whether a scheduler keeps a client on one server, and how gale differs (empty if it does not)."""
    match name:
        case _ if name in ("rr", "wrr", *_LEAST):
            return False, ""
        case "sh" | "mh":  # they hash the client's address, and with this flag its port too
            return not any(flag in flags for flag in (f"{name}-port", "flag-2")), ""
        case _ if name == FAILOVER:
            return (
                False,
                "the server with the highest weight gets all clients, and the others are its backups in that order",
            )
        case "ovf":
            return False, "gale gives each node its share: mark the servers with lower weights as backup"
        case "dh" | "lblc" | "lblcr":
            return False, "gale spreads the clients of one address over all nodes: mark the others as backup"
    return False, _EVEN


def _with_thresholds(ledger: Ledger, service: ForeignService, name: str) -> ForeignService:
    """Note how the servers' upper thresholds differ in gale. Remove them where they would refuse more than in IPVS."""
    lines = [server.line for server in service.servers if server.max_connections and server.file == ledger.file]
    unlimited = replace(service, servers=tuple(replace(server, max_connections=0) for server in service.servers))
    if service.keys.mode != "l4":
        service, advice = unlimited, "it is left out, because max_connections needs mode l4"
    elif service.keys.affinity != "none" or name == FAILOVER:
        service, advice = unlimited, "it is left out, because in gale clients would wait for their server"
    else:
        advice = "max_connections counts only open connections, and a server is full only until one of them ends"
    ledger.note(lines or service.line, "upper threshold", advice, Effect.DIFFERS)
    return service


def scheduled(ledger: Ledger, service: ForeignService, name: str, line: int = 0) -> ForeignService:
    """Apply the scheduler `name` to a service of IPVS.

    `line` is the scheduler's line, if it is not the service's own.
    """
    service = replace(service, shows_clients=True)
    if service.keys.mode == "l4" and not service.keys.idle_timeout_ms:
        advice = "IPVS forgets idle TCP after 15 minutes and UDP after 5, and gale has other defaults: set idle_timeout"
        ledger.note(service.line, "NAT", advice, Effect.DIFFERS)
    if any(server.max_connections for server in service.servers):
        service = _with_thresholds(ledger, service, name)
    if name in _UNWEIGHTED:
        servers = tuple(replace(server, weight=min(server.weight, 1)) for server in service.servers)
        service = replace(service, servers=servers)
    if name == FAILOVER:
        ranked = sorted(service.servers, key=lambda server: (server.priority, -server.weight))
        return replace(service, servers=in_order(ranked))
    balance = "least_connections" if name in _LEAST else "round_robin" if name in ("rr", "wrr") else "hash"
    return replace(service, keys=replace(service.keys, balance=balance), balance_line=line or service.line)
