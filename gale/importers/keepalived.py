"""Reads keepalived.conf: virtual servers with their real servers, and the addresses that VRRP moves."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from gale.core.services.rules import LISTENERS_MAX
from gale.importers.addresses import is_ip, ports
from gale.importers.keepalived_advice import keepalived_advice
from gale.importers.keepalived_blocks import Block, BlockReader, ReadIncluded
from gale.importers.model import BoundAddress, Check, Effect, ForeignServer, ForeignService, Imported, MovingAddress
from gale.importers.scheduling import FIREWALL_MARKS, NO_SCTP, scheduler

MODES = {"NAT": "l4", "TUN": "l3", "DR": "l2"}


def read_keepalived(file: str, text: str, included: ReadIncluded, config_id: str) -> Imported:
    """`included` reads files that this one includes. `config_id`: the name that lines with @ compare with."""
    reader = BlockReader(included, config_id)
    reader.read(file, text)
    found = _Configuration(reader.top)
    services = tuple(found.services())
    moving = tuple(found.moving())
    for block in reader.top:
        _name_open(block)
    notes = tuple(note for ledger in reader.ledgers for note in ledger.close())
    return Imported(services, moving, tuple(dict.fromkeys(found.interfaces)), notes)


@dataclass(slots=True)
class _Configuration:
    top: list[Block]
    interfaces: list[str] = field(default_factory=list)

    def services(self) -> Iterator[ForeignService]:
        groups = {block.words[1]: block for block in self._all("virtual_server_group") if len(block.words) > 1}
        for block in self._all("virtual_server"):
            what, group_name = (*block.words[1:], "", "")[:2]
            protocol = (block.value("protocol") or "TCP").lower()
            if protocol not in ("tcp", "udp"):
                block.note(NO_SCTP, Effect.LOST)
                continue
            if what == "group":
                group = groups.get(group_name)
                places = tuple(_group_places(group, protocol)) if group else ()
            else:
                places = tuple(_places(block, block.words[1:], protocol))
            sorry = [each for each in block.inner if each.keyword == "sorry_server"]
            real = [each for each in block.inner if each.keyword == "real_server"]
            servers = tuple(server for each in (*real, *sorry) for server in _server(each))
            if not places or not servers:
                block.note("it has no address that gale can serve, or no real server", Effect.LOST)
                continue
            block.keep()
            yield ForeignService(
                block.ledger.file,
                block.line,
                group_name if what == "group" else f"{what}-{places[0].first_port}".replace(":", "-"),
                places,
                servers,
                _mode(block),
                _affinity(block),
            )

    def moving(self) -> Iterator[MovingAddress]:
        for block in self._all("vrrp_instance"):
            if block.value("interface"):
                self.interfaces.append(block.value("interface"))
            block.keep()
            for list_ in (each for each in block.inner if each.keyword.startswith("virtual_ipaddress")):
                list_.keep()
                for each in list_.inner:
                    address = each.keyword.partition("/")[0]
                    if is_ip(address):
                        each.keep()
                        yield MovingAddress(each.ledger.file, each.line, address)
                    else:
                        each.note("it is no IP address", Effect.LOST)

    def _all(self, keyword: str) -> Iterator[Block]:
        return (block for block in self.top if block.keyword == keyword)


def _group_places(group: Block, protocol: str) -> Iterator[BoundAddress]:
    group.keep()
    count = 0
    for each in group.inner:
        if count > LISTENERS_MAX:
            each.note(f"gale serves {LISTENERS_MAX} addresses and ports at most", Effect.LOST)
            continue
        for place in _places(each, each.words, protocol):
            count += 1
            yield place


def _places(block: Block, words: Iterable[str], protocol: str) -> Iterator[BoundAddress]:
    """The addresses of "10.0.0.1 80", "10.0.0.1-9 80", "10.0.0.1 80-90" or "fwmark 1"."""
    address, port = (*words, "", "")[:2]
    if address == "fwmark":
        block.note(FIREWALL_MARKS, Effect.LOST)
        return
    first, _, last = address.partition("-")
    span = ports(port)
    if not is_ip(first) or span is None:
        block.note("gale serves an IP address and a port: name each port", Effect.LOST)
        return
    block.keep()
    for each in _range(first, last):
        yield BoundAddress(block.line, each, *span, protocol)


def _range(first: str, last: str) -> Iterator[str]:
    """192.168.200.3-10 counts in the last part of the address, in IPv6 in hexadecimal."""
    if not last:
        yield first
        return
    separator, base = (":", 16) if ":" in first else (".", 10)
    start, _, begin = first.rpartition(separator)
    try:
        numbers = range(int(begin or "0", base), int(last, base) + 1)
    except ValueError:
        numbers = range(0)
    for number in numbers[:256]:
        yield f"{start}{separator}{number:{'x' if base == 16 else 'd'}}"


def _mode(block: Block) -> str:
    for each in block.inner:
        if each.keyword in ("lb_kind", "lvs_method"):
            each.keep()
    return MODES.get((block.value("lb_kind", "lvs_method") or "NAT").upper(), "l4")


def _affinity(block: Block) -> bool:
    """Whether a client keeps its server. Schedulers that differ are named."""
    persistent = False
    for each in block.inner:
        if each.keyword == "persistence_timeout":
            each.keep()
            persistent = block.value("persistence_timeout") != "0"
        elif each.keyword in ("lb_algo", "lvs_sched"):
            by_client, different = scheduler(each.words[1] if len(each.words) > 1 else "wlc")
            persistent |= by_client
            if different:
                each.note(different, Effect.DIFFERS)
            else:
                each.keep()
        elif each.keyword == "protocol":
            each.keep()
    return persistent


def _server(block: Block) -> Iterator[ForeignServer]:
    host, port = (*block.words[1:], "", "")[:2]
    span = ports(port)
    if not is_ip(host):
        block.note("gale needs the server's IP address", Effect.LOST)
        return
    block.keep()
    weight = block.value("weight")
    for each in block.inner:
        if each.keyword == "weight":
            each.keep()
    yield ForeignServer(
        block.ledger.file,
        block.line,
        "",
        host,
        span[0] if span else None,
        int(weight) if weight.isascii() and weight.isdecimal() else 1,
        block.keyword == "sorry_server",
        _check(block),
    )


def _check(block: Block) -> Check:
    """The first checker that gale has too. Others are named."""
    found: Check | None = None
    for each in (inner for inner in block.inner if inner.keyword.endswith(("_CHECK", "_GET"))):
        span = ports(each.value("connect_port"))
        port = span[0] if span else None
        urls = [inner for inner in each.inner if inner.keyword == "url"]
        if found is not None:
            each.note("gale has one check for a node: the first one", Effect.DIFFERS)
        elif each.keyword in ("HTTP_GET", "SSL_GET"):
            status = urls[0].value("status_code") if urls else ""
            path = (urls[0].value("path") if urls else "") or "/"
            found = Check("https" if each.keyword == "SSL_GET" else "http", port, path, status)
            for url in urls[1:]:
                url.note("gale asks for one address: the first one", Effect.DIFFERS)
        elif each.keyword == "TCP_CHECK":
            found = Check(port=port)
        elif each.keyword == "MISC_CHECK" and each.value("misc_path"):
            found = Check("command", command=tuple(each.value("misc_path").split()))
        else:
            each.note("gale checks with a TCP connection: a command can check more", Effect.DIFFERS)
            continue
        for inner in each.everything():
            if inner.keyword in ("connect_port", "url", "path", "status_code", "misc_path", each.keyword):
                inner.keep()
    return found or Check()


def _name_open(block: Block) -> None:
    """Name what nothing has kept or named, each line with what to do instead."""
    advice = keepalived_advice(block.keyword)
    if advice and block.ledger.unnamed([block.line]):
        block.note(advice[1], advice[0])
    for each in block.inner:
        _name_open(each)
