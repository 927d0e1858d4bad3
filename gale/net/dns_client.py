"""Asks name servers for the addresses of a name, and tries search domains and servers in the C library's order."""

import asyncio
import os
import socket
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from ipaddress import ip_address

import dns.exception
import dns.message
from dns.flags import AA, RA, TC
from dns.rcode import Rcode
from dns.rdataclass import IN
from dns.rdatatype import CNAME
from dns.rrset import RRset

from gale.core.dns.tracking import RECORD_TYPES, RECORDS_MAX, Reply
from gale.net.resolver_files import ResolvConf
from gale.net.streams import write

EDNS_BYTES = 1_232
NO_SUCH_NAME = Reply(error="DNS says that there is no such name", is_negative=True)


class QueryFailed(Exception):
    """No name server has answered a query. If the last one said SERVFAIL, the next search domain may still work."""

    def __init__(self, reason: str, ends_search: bool = True) -> None:
        super().__init__(reason)
        self.ends_search = ends_search


class DnsClient:
    """A DnsClient carries out lookups. Like the C library, it remembers nothing about a server between them."""

    def __init__(self, conf: ResolvConf) -> None:
        self._conf = conf

    async def search(self, name: str, versions: Collection[int]) -> Reply:
        """Return the addresses of the first full name that has one of these IP versions."""
        failure = NO_SUCH_NAME
        for full_names in self._conf.searches(name):
            for full_name in full_names:
                queries = (self._query(full_name, RECORD_TYPES[version]) for version in versions)
                results = dict(zip(versions, await asyncio.gather(*queries), strict=True))
                errors = {version: error for version, error in results.items() if isinstance(error, QueryFailed)}
                messages = [message for message in results.values() if not isinstance(message, QueryFailed)]
                # An alias whose target is gone comes with NXDOMAIN, and does not end the search.
                if any(message.answer and message.rcode() == Rcode.NOERROR for message in messages):
                    return _reply(messages, errors)
                if failure.is_negative and (errors or any(message.rcode() == Rcode.NOERROR for message in messages)):
                    failure = _reply((), errors)
                if not messages and all(error.ends_search for error in errors.values()):
                    break
        return failure

    async def _query(self, full_name: str, record_type: str) -> dns.message.Message | QueryFailed:
        """Ask one server after another, until one has the records or knows that there are none."""
        try:
            query = dns.message.make_query(full_name, record_type)
        except (dns.exception.DNSException, ValueError):
            return QueryFailed(f"with its search domain, it is not a valid name: {full_name[:300]!r}")
        with ExitStack() as sockets:
            # Each server keeps its socket, so that a late reply to one attempt counts in the next.
            return await self._ask_in_turn(query, cache(partial(_udp_socket, sockets)))

    async def _ask_in_turn(
        self, query: dns.message.Message, socket_for: Callable[[str], socket.socket]
    ) -> dns.message.Message | QueryFailed:
        causes, last_code, has_reply = dict[str, str](), Rcode.NOERROR, False
        for server, timeout_s in self._conf.turns:
            try:
                message = await self._exchange(query, server, socket_for(server), timeout_s)
            except (dns.exception.DNSException, OSError, EOFError) as error:
                number = getattr(error, "errno", None)
                causes[server] = os.strerror(abs(number)) if number else str(error)[:100] or "timed out"
                continue
            has_reply = True
            last_code = message.rcode()
            is_referral = last_code == Rcode.NOERROR and not (message.answer or message.flags & (AA | RA))
            if last_code in (Rcode.NOERROR, Rcode.NXDOMAIN) and not is_referral:
                return message
            causes[server] = "it does not offer recursion" if is_referral else Rcode.to_text(last_code)
        summary = "all DNS servers fail" if has_reply else "no DNS server replies"
        details = ", ".join(f"{server}: {cause}" for server, cause in causes.items())
        # After a FORMERR, the C library asks no other server, so it never sees a later SERVFAIL.
        ends_search = last_code != Rcode.SERVFAIL or "FORMERR" in causes.values()
        return QueryFailed(f"{summary} ({details})", ends_search)

    async def _exchange(
        self, query: dns.message.Message, server: str, udp: socket.socket, timeout_s: float
    ) -> dns.message.Message:
        """Return one server's whole reply. EDNS is the last resort, because some servers reject or drop it."""
        if "use-vc" in self._conf.options:
            return await _over_tcp(query, server, self._conf.timeout_s)
        message = await _over_udp(query, udp, timeout_s)
        if not message.flags & TC:
            return message
        with suppress(dns.exception.DNSException, OSError, EOFError):
            return await _over_tcp(query, server, self._conf.timeout_s)
        question = query.question[0]
        message = await _over_udp(
            dns.message.make_query(question.name, question.rdtype, payload=EDNS_BYTES), udp, self._conf.timeout_s
        )
        if message.flags & TC:
            raise ConnectionError("its reply is too large for UDP, and TCP fails")
        return message


def _udp_socket(sockets: ExitStack, server: str) -> socket.socket:
    """Return a socket that is connected to the server, so that a closed port fails at once."""
    family, *_, address = socket.getaddrinfo(server, 53, flags=socket.AI_NUMERICHOST)[0]
    connection = sockets.enter_context(socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
    connection.connect(address)
    return connection


async def _over_udp(query: dns.message.Message, connection: socket.socket, timeout_s: float) -> dns.message.Message:
    """Send a query and wait for its reply."""
    connection.send(query.to_wire())
    async with asyncio.timeout(timeout_s):
        while True:
            if message := await _parsed(query, await asyncio.get_running_loop().sock_recv(connection, 65_535)):
                return message
            await asyncio.sleep(0)  # A flood of stray datagrams must not block the event loop.


async def _over_tcp(query: dns.message.Message, server: str, timeout_s: float) -> dns.message.Message:
    async with asyncio.timeout(timeout_s):
        reader, writer = await asyncio.open_connection(server, 53)
        with closing(writer):
            write(writer, query.to_wire(prepend_length=True))
            size = int.from_bytes(await reader.readexactly(2))
            if message := await _parsed(query, await reader.readexactly(size)):
                return message
    raise ConnectionError("its reply is malformed")


async def _parsed(query: dns.message.Message, data: bytes) -> dns.message.Message | None:
    """Parse a reply. One with thousands of records takes too long for the event loop."""
    return _parse_reply(query, data) if len(data) <= EDNS_BYTES else await asyncio.to_thread(_parse_reply, query, data)


def _parse_reply(query: dns.message.Message, data: bytes) -> dns.message.Message | None:
    """Return the message if it replies to the query. Records that cannot be parsed are left out."""
    with suppress(dns.exception.DNSException):
        message = dns.message.from_wire(data, ignore_trailing=True, continue_on_error=True)
        if query.is_response(message):
            return message
    return None


def _own_records(message: dns.message.Message) -> Iterator[RRset]:
    """Yield the aliases that lead on from the name in the question, and the records of their target."""
    for question in message.question:
        name = question.name
        for records in message.answer:
            if records and records.rdclass == IN:
                if records.rdtype == CNAME:
                    name = records[0].target
                    yield records
                elif (records.name, records.rdtype) == (name, question.rdtype):
                    yield records


def _reply(messages: Collection[dns.message.Message], errors: Mapping[int, QueryFailed]) -> Reply:
    """Combine the results for one full name. `errors` has the IP versions whose query has failed."""
    answers = [records for message in messages for records in _own_records(message)]
    addresses = list[str]()
    for record_type in RECORD_TYPES.values():
        # The order must not depend on the reply's, so that the same addresses are cut off each time.
        found = {record.address for records in answers if records.rdtype.name == record_type for record in records}
        addresses += [str(ip_address(address)) for address in sorted(found)[:RECORDS_MAX]]
    if addresses:
        ttl_s = min(records.ttl for records in answers)  # This includes the aliases.
        return Reply(tuple(addresses), ttl_s, failed_version=min(errors, default=0))
    return Reply(error=str(errors[min(errors)])) if errors else Reply(is_negative=True)
