"""Maps the schedulers of IPVS to gale's settings, and holds advice that keepalived and ipvsadm share."""

from collections.abc import Collection
from dataclasses import replace

from gale.importers.model import Effect, ForeignService, Ledger

FAILOVER = "fo"  # codespell:ignore fo
FLAGS = ("sh-port", "sh-fallback", "mh-port", "mh-fallback", "flag-1", "flag-2")
ONE_PACKET = "gale sends all datagrams from one address and port to one node"
ONE_MODE = "gale uses one mode for all nodes of a service, here {}: prepare the server for it"
IP_IN_IP = "gale's tunnels are IP in IP: prepare the server for them"
FIREWALL_MARKS = "gale has no firewall marks: write a service with the addresses and ports that get this mark"
NO_SCTP = "gale forwards TCP and UDP only"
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
            return False, "the server with the highest weight gets all clients, and the next one is its backup"
        case "ovf":
            return False, "gale gives each node its share: mark the servers with lower weights as backup"
        case "dh" | "lblc" | "lblcr":
            return False, "gale spreads the clients of one address over all nodes: mark the others as backup"
    return False, _EVEN


def scheduled(ledger: Ledger, service: ForeignService, name: str, line: int = 0) -> ForeignService:
    """Apply the scheduler `name` to a service, and add a note if its mode hides the client's address.

    `line` is the scheduler's line, if it is not the service's own.
    """
    if service.keys.mode == "l4":
        advice = "servers see the load balancer's address in mode l4, and no longer the client's"
        ledger.note(service.line, "NAT", advice, Effect.DIFFERS)
    if name != FAILOVER:
        keys = replace(service.keys, balance="least_connections" if name in _LEAST else "hash")
        return replace(service, keys=keys, balance_line=line or service.line)
    return replace(service, one_server=True, servers=tuple(sorted(service.servers, key=lambda server: -server.weight)))
