"""Reads keepalived.conf: virtual servers with their real servers. keepalived_vrrp.py reads the rest."""

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network

from gale.core.config.endpoints import LISTENERS_MAX
from gale.core.config.service import IDLE_TIMEOUT_MAX_MS, KEEP, RESET, Service
from gale.importers import scheduling
from gale.importers.addresses import is_ip, number, ports
from gale.importers.checks import MAY_FIND_PRIMARY
from gale.importers.keepalived_advice import KEYWORDS_WITH_ADVICE, keepalived_advice
from gale.importers.keepalived_blocks import Block, BlockReader, ReadIncluded
from gale.importers.keepalived_checks import DEFAULTS, check_of, inherit, is_checked_elsewhere
from gale.importers.keepalived_vrrp import VrrpReader
from gale.importers.model import UNKNOWN, BoundAddress, Effect, ForeignServer, ForeignService, Imported

MODES = {"NAT": "l4", "TUN": "l3", "DR": "l2"}
_PROTOCOLS = ("tcp", "udp", "sctp")
_SWITCH = {"": True, "true": True, "on": True, "yes": True, "false": False, "off": False, "no": False}
_METHOD = ("lb_kind", "lvs_method")
_NOT_FIRST = "keepalived ignores a keyword that does not begin its line, and so does the import: give it its own line"


def read_keepalived(file: str, text: str, included: ReadIncluded, config_id: str) -> Imported:
    """Read a keepalived.conf.

    `included` reads the files that it includes. `config_id` is the name that conditional lines with "@" are compared
    with.
    """
    reader = BlockReader(included, config_id)
    reader.read(file, text)
    configuration = _Configuration(reader.top)
    services = tuple(configuration.services())
    vrrp = VrrpReader(reader.top)
    for block in reader.top:
        _report_unhandled(block)
        _report_later_keywords(block, set())
    notes = tuple(note for ledger in reader.ledgers for note in ledger.close())
    bound = (*(endpoint for service in services for endpoint in service.endpoints), *configuration.left_out)
    return Imported(services, tuple(vrrp.vips), notes, tuple(vrrp.trackers), tuple(vrrp.notifiers), bound)


@dataclass(slots=True)
class _Configuration:
    """_Configuration extracts the services from the top-level blocks of a file."""

    top: list[Block]
    capacity: int = LISTENERS_MAX  # This many more addresses can be imported.
    left_out: list[BoundAddress] = field(default_factory=list)  # These are the virtual servers without a service.

    def services(self) -> Iterator[ForeignService]:
        """Yield a service for each `virtual_server` that has an address that gale can serve."""
        groups = {block.words[1]: block for block in self._all("virtual_server_group") if len(block.words) > 1}
        idle_timeouts = dict(self._idle_timeouts())
        used: set[tuple[str, str]] = set()
        for block in self._all("virtual_server"):
            what, name = (*block.words[1:], "", "")[:2]
            protocol = _protocol(block)
            if protocol == "sctp":
                block.note(scheduling.NO_SCTP, Effect.LOST)
                self._leave_out(block, what)
                continue
            if what != "group":
                endpoints = tuple(self._endpoints(block, block.words[1:], protocol))
                name = f"{what}-{name}".replace(":", "-")
            elif name in groups and (name, protocol) not in used:
                groups[name].keep()
                endpoints = tuple(
                    endpoint
                    for entry in groups[name].inner
                    for endpoint in self._endpoints(entry, entry.words, protocol)
                )
                used.add((name, protocol))
            else:
                endpoints = ()
            if endpoints:
                yield _service(block, name, endpoints, idle_timeouts)
            else:
                block.note("it has no address of its own that gale can serve", Effect.LOST)

    def _idle_timeouts(self) -> Iterator[tuple[str, int]]:
        """Yield the protocols and times of a line such as `lvs_timeouts tcp 7200 tcpfin 120 udp 300`."""
        for line in (line for block in self._all("global_defs") for line in block.all("lvs_timeouts")):
            line.note("it becomes idle_timeout, which only services in mode l4 have", Effect.DIFFERS)
            for protocol, seconds in zip(line.words[1::2], line.words[2::2], strict=False):
                yield protocol, min(number(seconds, 0) * 1_000, IDLE_TIMEOUT_MAX_MS)

    def _leave_out(self, block: Block, address: str) -> None:
        self.left_out.append(BoundAddress(block.line, str(ip_address(address)) if is_ip(address) else "", 0, 0))

    def _all(self, keyword: str) -> Iterator[Block]:
        return (block for block in self.top if block.keyword == keyword)

    def _endpoints(self, block: Block, words: Iterable[str], protocol: str) -> Iterator[BoundAddress]:
        """Yield the endpoints for "10.0.0.1 80", "10.0.0.1-9 80" or "10.0.0.1 80-90". "fwmark 1" only gets a note."""
        address, port = (*words, "", "")[:2]
        span = ports(port)
        first, count = _range(address)
        if count < 1 or span is None or count > self.capacity:
            self._leave_out(block, address)
        if address == "fwmark":
            block.note(scheduling.FIREWALL_MARKS, Effect.LOST)
        elif count < 1 or span is None:
            block.note("gale needs an IP address and a port: name each port", Effect.LOST)
        elif count > self.capacity:
            block.note(f"gale serves {LISTENERS_MAX} addresses and ports at most", Effect.LOST)
        else:
            block.keep()
            self.capacity -= count
            start = ip_address(first)
            yield from (BoundAddress(block.line, str(start + step), *span, protocol) for step in range(count))


def _range(text: str) -> tuple[str, int]:
    """Return the first address and the count for "10.0.0.3-10", "10.0.0.250-10.0.1.10" or "10.0.0.8/29"."""
    first, dash, last = text.partition("-")
    try:
        if not dash:
            network = ip_network(text)
            return str(network[0]), network.num_addresses
        if not is_ip(last):
            last = "".join(first.rpartition(":" if ":" in first else ".")[:2]) + last
        start = ip_address(first)
        return first, int(type(start)(last)) - int(start) + 1
    except ValueError:
        return "", 0


def _service(
    block: Block, name: str, endpoints: tuple[BoundAddress, ...], idle_timeouts: Mapping[str, int]
) -> ForeignService:
    """Convert a `virtual_server` block. The service gets the forwarding mode of its first server."""
    block.keep()
    default_mode = _mode(block, "l4", *_METHOD)
    settings = inherit(block, DEFAULTS)
    sorry_mode = _mode(block, default_mode, "sorry_server_lvs_method")
    entries = [(child, _mode(child, default_mode, *_METHOD)) for child in block.all("real_server")]
    entries += [(child, sorry_mode) for child in block.all("sorry_server")]
    mode = entries[0][1] if entries else default_mode
    for child, other in entries:
        if other != mode:
            child.ledger.note(child.line, child.text, scheduling.ONE_MODE.format(mode), Effect.DIFFERS)
    inhibits = _inhibits(block, False)
    weight = number(block.word("weight"), 1)
    servers = tuple(server for child, _ in entries for server in _server(child, settings, inhibits, weight))
    if len(servers) > 1 and any(is_checked_elsewhere(child) for child, _ in entries):
        block.ledger.note(block.line, f"connect_ip of {name}", MAY_FIND_PRIMARY, Effect.LOST)
        servers = ()
    for child, _ in entries if endpoints[0].protocol == "tcp" else ():
        if child.handled and not _is_checked(child):
            child.ledger.note(child.line, " ".join(child.words[1:2]), scheduling.UNCHECKED, Effect.DIFFERS)

    algorithm = _choice(block, scheduling.SCHEDULERS, scheduling.DEFAULT_SCHEDULER, "lb_algo", "lvs_sched")
    block.take(*scheduling.FLAGS)
    affinity, different = scheduling.scheduler(algorithm, [child.keyword for child in block.all(*scheduling.FLAGS)])
    for child in block.all("lb_algo", "lvs_sched") if different else ():
        child.ledger.note(child.line, child.text, different, Effect.DIFFERS)
    if block.all("persistence_timeout", "persistence_granularity") and block.word("persistence_timeout") != "0":
        affinity = True
        for child in block.all("persistence_timeout"):
            child.ledger.note(child.line, child.text, scheduling.PERSISTENCE, Effect.DIFFERS)
    keys = Service("", mode=mode, affinity="client" if affinity else "none")
    protocol = endpoints[0].protocol
    block.take("sorry_server_inhibit")
    if mode == "l4":
        keys = replace(keys, idle_timeout_ms=idle_timeouts.get(protocol, 0))
    if block.all("sorry_server") and not block.all("sorry_server_inhibit") and not inhibits:
        if (mode, protocol) == ("l4", "tcp"):
            keys = replace(keys, on_recovery=RESET)
        else:
            for child in block.all("sorry_server"):
                advice = "its connections continue when a real server returns"
                child.ledger.note(child.line, child.text, advice, Effect.DIFFERS)
    service = ForeignService(block.ledger.file, block.line, name, endpoints, servers, keys)
    line = next((child.line for child in block.all("lb_algo", "lvs_sched") if child.ledger is block.ledger), 0)
    return scheduling.scheduled(block.ledger, service, algorithm, line)


def _mode(block: Block, default: str, *keywords: str) -> str:
    """Return the mode that a block sets with one of the keywords, or else `default`."""
    for line in block.all(*keywords):
        if {"gue", "gre"} & set(line.words):
            line.note(scheduling.IP_IN_IP, Effect.DIFFERS)
    return MODES.get(_choice(block, MODES, "", *keywords), default)


def _choice(block: Block, values: Container[str], default: str, *keywords: str) -> str:
    """Return the last valid value of these keywords. keepalived ignores all others, also those in another case."""
    for line in block.all(*keywords):
        if (value := "".join(line.words[1:2])) in values:
            line.keep()
            default = value
        else:
            advice = "keepalived ignores this unknown value, and so does the import: look at its spelling and case"
            line.note(advice, Effect.DIFFERS)
    return default


def _protocol(block: Block) -> str:
    """Return the protocol of a virtual server, which is the one value that keepalived reads in any letter case."""
    for line in block.all("protocol"):
        line.words = tuple(word.lower() for word in line.words)
    protocol = _choice(block, _PROTOCOLS, "", "protocol")
    if not protocol and not block.all("ops") and "fwmark" not in block.words:
        advice = "it names no protocol that keepalived knows, so it is UDP there and here: for TCP, write protocol TCP"
        block.ledger.note(block.line, block.text, advice, Effect.DIFFERS)
    return protocol or "udp"


def _is_checked(server: Block) -> bool:
    return any(child.keyword.endswith(("_CHECK", "_GET")) for child in server.inner)


def _inhibits(block: Block, inherited: bool) -> bool:
    """Return whether a failed server only gets the weight 0, which keeps its connections, instead of being removed."""
    return _SWITCH[_choice(block, _SWITCH, "on" if inherited else "off", "inhibit_on_failure")]


def _server(block: Block, settings: Mapping[str, str], inhibits: bool, weight: int) -> Iterator[ForeignServer]:
    """Yield the server of a `real_server` or `sorry_server` block, or note why gale cannot use it."""
    host, port = (*block.words[1:], "", "")[:2]
    span = ports(port)
    if not is_ip(host) or (span is None and port not in ("", "0")):
        block.note("gale needs the server's IP address, and its port as a number", Effect.LOST)
        return
    block.keep()
    on_failure = KEEP if _inhibits(block, inhibits) else RESET
    yield ForeignServer(
        block.ledger.file,
        block.line,
        "",
        host,
        span[0] if span else None,
        number(block.word("weight"), weight),
        int(block.keyword == "sorry_server"),
        check_of(block, settings),
        on_failure if _is_checked(block) else "",
        max_connections=number(block.word("uthreshold"), 0),
    )


def _report_unhandled(block: Block) -> None:
    """Add a note with advice for every block that has been neither converted nor noted."""
    for line in block.inner if block.keyword == "global_defs" else ():
        if keepalived_advice(line.keyword):  # The note for the whole block would say that it is not needed.
            _report_unhandled(line)
    if not block.handled:
        effect, advice = keepalived_advice(block.keyword) or (Effect.DIFFERS, UNKNOWN)
        block.note(advice, effect)
    for child in block.inner:
        _report_unhandled(child)


def _report_later_keywords(block: Block, beside: set[str]) -> None:
    """Add a note for each keyword that follows another one on its line, as in `delay_loop 6 lb_algo rr`.

    `beside` has the keywords of the enclosing block. A line's second word is usually a name or a value, so only those
    count there. Lists, such as those of addresses and routes, contain no keywords, and their entries are skipped.
    """
    inside = block.wanted[block.keyword] if block.inner else set()
    for position, word in enumerate(block.words[1:]):
        if word in beside or (position and (word in inside or word in KEYWORDS_WITH_ADVICE)):
            block.ledger.note(block.line, word, _NOT_FIRST, Effect.DIFFERS)
    for child in block.inner if inside else ():
        _report_later_keywords(child, inside)
