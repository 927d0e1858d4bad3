"""How schedulers of IPVS differ from gale's slots."""

from collections.abc import Collection
from dataclasses import replace

from gale.importers.model import Effect, ForeignService, Ledger

FAILOVER = "fo"  # codespell:ignore fo
FLAGS = ("sh-port", "sh-fallback", "mh-port", "mh-fallback", "flag-1", "flag-2")
ONE_PACKET = "gale sends all datagrams from one address and port to one node"
ONE_MODE = "gale reaches all nodes of a service in one mode, here {}: prepare the server for it"
IP_IN_IP = "gale's tunnels are IP in IP: prepare the server for them"
FIREWALL_MARKS = "gale has no firewall marks: write a service with the addresses and ports that get this mark"
NO_SCTP = "gale forwards TCP and UDP"
_LEAST = ("lc", "wlc", "sed", "nq", "twos")
_EVEN = "gale has no such scheduler: it spreads new connections evenly, by weight"


def scheduler(name: str, flags: Collection[str]) -> tuple[bool, str]:
    """Whether a scheduler keeps a client at its server, and how gale differs; empty when it does the same."""
    match name:
        case _ if name in ("rr", "wrr", *_LEAST):
            return False, ""
        case "sh" | "mh":  # they hash the client's address, and with this flag its port too
            return not any(flag in flags for flag in (f"{name}-port", "flag-2")), ""
        case _ if name == FAILOVER:
            return False, "the server with the most weight gets all clients, and the next one is its backup"
        case "ovf":
            return False, "gale gives each node its share: write the servers with less weight as backup"
        case "dh" | "lblc" | "lblcr":
            return False, "gale spreads the clients of one address over all nodes: write the others as backup"
    return False, _EVEN


def scheduled(ledger: Ledger, service: ForeignService, name: str, line: int = 0) -> ForeignService:
    """With what the scheduler and the mode mean for a whole service. `line`: of the scheduler, if it has its own."""
    if service.keys.mode == "l4":
        advice = "servers see the load balancer's address in mode l4, and no longer the client's"
        ledger.note(service.line, "NAT", advice, Effect.DIFFERS)
    if name != FAILOVER:
        keys = replace(service.keys, balance="least_connections" if name in _LEAST else "hash")
        return replace(service, keys=keys, balance_line=line or service.line)
    return replace(service, one_server=True, servers=tuple(sorted(service.servers, key=lambda each: -each.weight)))
