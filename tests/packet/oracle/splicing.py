"""Model the connections whose handshake gale answers itself, to read a server name or to absorb forged SYNs."""

from collections import Counter
from collections.abc import Iterable

from tests.packet.oracle.client_hello import LIMIT, best_match, server_name
from tests.packet.oracle.connection import OWN_SCALE, Opening, Splice, signed
from tests.packet.oracle.cookies import Cookies, Offer, headers_size
from tests.packet.oracle.flows import CLOCK_S, ENDED_S, NEAR, NUMBERS, Flow, Key, NodeTuple, Segment, Span
from tests.packet.oracle.model import IPV6_MINIMUM_MTU, Model, Result, return_route
from tests.packet.oracle.parse import ACK, FIN, LATER, RST, SYN, TCP, WHOLE, Packet, parse
from tests.packet.oracle.retries import is_unreachable
from tests.packet.oracle.segments import Tcp, missing_sum, syn_options, timestamps, with_quote_renumbered
from tests.packet.oracle.world import Dispatcher, Listener, World

SYN_INTERVAL_MS, CONNECT_TIMEOUT_MS = 100, 10_000
ETHERNET_MTU, SMALL_WINDOW = 1500, 4096
FLIGHT = 1 << 20
"""No client has more than this many bytes in flight before its first one is acknowledged."""
PASSED = ("no_flow", "node_gone", "unrelated_error")
"""The kernel gets the packets with these verdicts, and may answer them. So they must be as the client has sent them."""
UNSENT = ("no_node", "no_neighbour", "no_address6", "too_big_quiet", "too_narrow")
"""The packets with these verdicts are dropped, so it does not matter how far they have been rewritten."""


class SplicingModel(Model):
    """A SplicingModel extends the Model to the listeners that are dispatchers. It expects the following of them:

    - A SYN gets a cookie and leaves no state, unless it belongs to an established flow. Nothing else reaches a node
      before the client has proved a cookie.
    - gale acknowledges the client's bytes until they select a listener. The segment that decides becomes a SYN, which
      is treated like any client's SYN for that listener.
    - When the node accepts, it gets exactly the bytes that have arrived. The client hears nothing from the node until
      the node has acknowledged all that gale has.
    - After that, only the node's sequence numbers and timestamps and the windows are translated.

    If a program sends several frames for one, its result has all of them in a row. The model knows neither the PROXY
    protocol, nor evictions from the store of first bytes, nor `syn_cookies = "auto"`.
    """

    def __init__(self, world: World, crowded: bool = False) -> None:
        super().__init__(world, crowded)
        self.openings: dict[Key, Opening] = {}
        """The listener in these keys is the dispatcher."""
        self.splices: dict[NodeTuple, Splice] = {}
        self._spent = set[tuple[Key, int, int]]()
        """These are the numbers of the first segments whose connections a node has accepted."""
        self._unproved = Counter[tuple[Key, int, int]]()

    def cookies(self, client: bytes, client_port: int, dispatcher: Listener) -> Cookies:
        return Cookies(
            self.world.cookie_key, (client, client_port), (dispatcher.address, dispatcher.port), self.world.now_ns
        )

    def flow_of(self, client: bytes, client_port: int, dispatcher: Dispatcher) -> Flow | None:
        """Return the client's flow at any of the listeners behind a dispatcher."""
        flows = (self.flows.by_key.get((client, client_port, listener)) for listener in dispatcher.listeners)
        return next(filter(None, flows), None)

    def _splice_of(self, flow: Flow | None) -> Splice | None:
        """Return the splice through which a client's packets reach the flow's node, if that node still exists."""
        if flow is None or self.world.identity(flow.node) != (flow.node, flow.generation):
            return None
        return self.splices.get(flow.node_tuple)

    def _compare(self, expected: Result | str, got: Result) -> str:
        if expected[0] == got[0] and got[0] in UNSENT:
            expected = got
        elif isinstance(expected, tuple) and (expected[0], got[0]) == ("no_flow", "node_gone"):
            expected = got[0], expected[1]  # An expired flow's entry may outlast the loss of its port.
        return super()._compare(expected, got)

    def _open(self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span) -> Result | str:
        """Open a flow, and forget the splice of any earlier one that had the same port."""
        result = super()._open(frame, packet, listener, got, ran)
        if result[0] == "opened" == got[0]:
            self.splices.pop(self.flows.by_key[packet.source, packet.source_port, listener].node_tuple, None)
        return result

    # These methods handle frames from clients.

    def _nat(self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span) -> Result | str:
        if not isinstance(listener, Dispatcher) or not packet.ttl:
            return super()._nat(frame, packet, listener, got, ran)
        key = packet.source, packet.source_port, listener
        flow = self.flow_of(*key)
        if packet.fragment == LATER:
            return super()._nat(frame, packet, flow.listener, got, ran) if flow else ("no_flow", frame)
        splice = self._splice_of(flow)
        is_handed_over = splice is not None and splice.is_handed_over
        is_open = flow is not None and is_handed_over and flow.ended_s is None
        if (segment := Tcp.of(frame, packet)) is None:
            # The fast path does not check the header's length. The node discards such a segment.
            if is_open and got[0] == "forwarded" == self._forward(frame, packet, flow, got, ran)[0]:
                return got
            return "malformed", frame
        if segment.flags & SYN:
            if segment.flags & (ACK | RST | FIN):
                return ("splice_awaited", frame) if splice else self._forward(frame, packet, flow, got, ran)
            return (
                self._forward(frame, packet, flow, got, ran) if is_open else self._cookie(frame, packet, key, segment)
            )

        has_flow = self._has_flow(key, segment)
        if is_open or (is_handed_over and has_flow):
            return self._forward(frame, packet, flow, got, ran)
        opening = self.openings.get(key)
        if segment.flags & RST:
            if opening and opening.is_in_first_flight(segment.seq):
                del self.openings[key]
                return self._forward(frame, packet, flow, got, ran) if splice else ("hello_kept", frame)
        elif segment.flags & ACK:
            if opening and opening.expected == segment.ack and not (has_flow and flow and flow.ended_s is not None):
                if not opening.is_in_first_flight(segment.seq):
                    return "splice_awaited", frame
                return self._advance(frame, packet, key, segment, got, ran)
            if has_flow:
                return self._reset(frame, packet, key, segment, "splice_failed")
            cookies, cookie = self.cookies(*key), (segment.ack - 1) % NUMBERS
            if cookies.is_tagged(cookie):
                is_proved = cookies.is_proved(cookie, segment.seq)
                if is_proved and (key, segment.seq, segment.ack) not in self._spent:
                    offer = Offer.in_cookie(cookie, packet.source)
                    self.openings[key] = Opening(segment.seq, segment.ack, offer, _window_at(listener, offer.scale))
                    return self._advance(frame, packet, key, segment, got, ran)
                is_bare = not segment.data and not segment.flags & FIN
                may_be_last_ack = splice and is_bare and _has_just_ended(flow, got, ran)
                if not is_proved and not may_be_last_ack and self._may_be_proved_later(key, segment, got):
                    return "cookie_unproved", frame
        if splice and not is_handed_over:
            return "splice_awaited", frame
        return self._forward(frame, packet, flow, got, ran)

    def _may_be_proved_later(self, key: Key, segment: Tcp, got: Result) -> bool:
        """Return whether a segment that may have lost its predecessor is dropped. Its third copy may get a reset."""
        self._unproved[key, segment.seq, segment.ack] += 1
        return self._unproved[key, segment.seq, segment.ack] < 3 or got[0] == "cookie_unproved"

    def _forward(self, frame: bytes, packet: Packet, flow: Flow | None, got: Result, ran: Span) -> Result | str:
        if flow is None:
            return "no_flow", frame
        splice = self._splice_of(flow)
        result = super()._nat(splice.for_node(frame, packet) if splice else frame, packet, flow.listener, got, ran)
        return (result[0], frame) if result[0] in PASSED else result

    def _cookie(self, frame: bytes, packet: Packet, key: Key, syn: Tcp) -> Result:
        if not 0 < packet.source[0] < (224 if packet.version == 4 else 0xFF):
            return "malformed", frame
        dispatcher = key[2]
        assert isinstance(dispatcher, Dispatcher)
        servers = dispatcher.servers
        cookie = self.cookies(*key).make(syn, servers)
        self._spent.discard((key, (syn.seq + 1) % NUMBERS, (cookie + 1) % NUMBERS))
        splice = self._splice_of(flow := self._flow_at(key))
        if flow and splice and flow.ended_s is not None and splice.expected == (cookie + 1) % NUMBERS:
            self._forget(key)  # Otherwise the new connection's segments would look like late copies.
        scale = None if syn.scale is None or not servers.scaling else OWN_SCALE
        # The node is not known yet, so the segment size must suit the narrowest path, unless that is very narrow.
        hops = (hop for node in self.world.nodes.values() for hop in (node.hop4, node.hop6) if hop.macs)
        mtu = max(IPV6_MINIMUM_MTU, min([ETHERNET_MTU, *(hop.mtu for hop in hops)]))
        stamps = timestamps(cookie + 1, syn.stamp if servers.timestamps else None)
        mss = min(mtu - headers_size(packet.source), servers.mss)
        if servers.window < SMALL_WINDOW:
            mss = min(mss, (1 << OWN_SCALE) + len(stamps))
        options = syn_options(mss, syn.permits_sack and servers.sack, scale) + stamps
        synack = Tcp(SYN | ACK, cookie, syn.seq + 1, _window_at(dispatcher, scale), options)
        return "cookie_sent", _to_client(frame, packet, synack)

    def _reset(self, frame: bytes, packet: Packet, key: Key, segment: Tcp, verdict: str) -> Result:
        """End the connection that a client's segment belongs to, and return the reset for the client."""
        if key in self.openings and self.openings[key].expected == segment.ack:
            del self.openings[key]
        if self._has_flow(key, segment):
            self._forget(key)
        return verdict, _to_client(frame, packet, Tcp(RST, segment.ack))

    def _has_flow(self, key: Key, segment: Tcp) -> bool:
        """Return whether the client's flow was opened for the connection of this segment."""
        splice = self._splice_of(self._flow_at(key))
        return splice is not None and splice.expected == segment.ack

    def _flow_at(self, key: Key) -> Flow | None:
        client, client_port, dispatcher = key
        assert isinstance(dispatcher, Dispatcher)
        return self.flow_of(client, client_port, dispatcher)

    def _forget(self, key: Key) -> None:
        if flow := self._flow_at(key):
            if self._splice_of(flow):
                self.flows.forget(flow)
            else:
                del self.flows.by_key[flow.key]

    def _advance(self, frame: bytes, packet: Packet, key: Key, segment: Tcp, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a segment of an opening."""
        opening, now_ms = self.openings[key], self.world.now_ns // 10**6
        if missing_sum(frame, packet):
            return "bad_checksum", frame
        opening.take(segment)
        has_flow = self._has_flow(key, segment)
        if opening.is_answered:
            if has_flow:
                opening.count_later(1)
                return self._forward(frame, packet, self._flow_at(key), got, ran)
            return self._reset(frame, packet, key, segment, "splice_failed")
        if opening.listener is None and (undecided := self._select(frame, packet, key, segment)):
            return undecided
        if opening.first_syn_ms is None:
            opening.first_syn_ms = now_ms
        if now_ms - opening.first_syn_ms > CONNECT_TIMEOUT_MS:
            return self._reset(frame, packet, key, segment, "splice_failed")
        if has_flow and now_ms - opening.last_syn_ms < SYN_INTERVAL_MS:
            return "hello_kept", frame
        opening.last_syn_ms = now_ms
        if not has_flow:
            self._forget(key)
        return self._connect(frame, packet, opening, got, ran)

    def _select(self, frame: bytes, packet: Packet, key: Key, segment: Tcp) -> Result | None:
        """Give an opening its listener, or else return the result for the segment."""
        opening, dispatcher = self.openings[key], key[2]
        stream = opening.stream
        assert isinstance(dispatcher, Dispatcher)
        name = server_name(bytes(stream.data[: stream.length]), stream.closed) if dispatcher.names else ""
        if name is None:
            is_keepalive = signed(segment.seq - opening.first) == opening.acknowledged - 1
            if not segment.data and not is_keepalive:
                return "hello_kept", frame
            opening.acknowledged = stream.length
            return "hello_acked", _to_client(frame, packet, opening.acknowledgement(stream.islands()))
        listener = best_match(name, dispatcher.names) or dispatcher.rest
        if listener is None:
            return self._reset(frame, packet, key, segment, "unknown_name")
        if self.world.access.refusal(listener.service, packet.source):
            return self._reset(frame, packet, key, segment, "name_denied")
        opening.listener = listener
        return None

    def _connect(self, frame: bytes, packet: Packet, opening: Opening, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a segment that becomes the SYN for a node."""
        assert opening.listener
        client, service = (packet.source, packet.source_port), (packet.destination, packet.destination_port)
        syn = opening.syn().frame(frame[:12] + return_route(frame, packet)[1], client, service)
        result = super()._nat(syn, _parsed(syn), opening.listener, got, ran)
        if result[0] == "opened" == got[0]:
            self.splices[self.flows.by_key[*client, opening.listener].node_tuple] = Splice(opening.expected)
        return result

    def _error_to_node(
        self, frame: bytes, packet: Packet, inner: Packet, listener: Listener, got: Result, ran: Span
    ) -> Result | str:
        flow = (
            self.flow_of(inner.destination, inner.destination_port, listener)
            if isinstance(listener, Dispatcher)
            else None
        )
        splice = self._splice_of(flow)
        sent = with_quote_renumbered(frame, packet, inner, splice.shift) if splice else frame
        result = super()._error_to_node(sent, packet, inner, flow.listener if flow else listener, got, ran)
        return (result[0], frame) if result[0] in PASSED else result

    # These methods handle frames from nodes.

    def _reply(self, frame: bytes, packet: Packet, flow: Flow, got: Result, ran: Span) -> Result | str:
        splice = self.splices.get(flow.node_tuple)
        if splice is None or (splice.is_handed_over and not packet.flags & SYN):
            return super()._reply(frame, packet, flow, got, ran)
        segment = Tcp.of(frame, packet) if packet.fragment == WHOLE else None
        if segment is None:
            return "splice_awaited", frame
        if splice.is_handed_over:
            if (segment.seq + 1) % NUMBERS == flow.isn:
                return super()._reply(frame, packet, flow, got, ran)
            if (flow.numbers[0] - segment.ack) % NUMBERS >= FLIGHT:  # The node answers another connection's SYN.
                self.flows.forget(flow)
            return "splice_awaited", frame
        if flow.ended_s is not None:
            if segment.flags & (ACK | RST) != ACK:
                return "splice_awaited", frame
            return "node_reset", _to_node(frame, packet, [Tcp(RST, segment.ack)])
        if (opening := self._opening_of(flow)) is None:
            return self._give_up(frame, packet, flow, got, ran)
        handle = self._after_answer if splice.is_answered else self._before_answer
        return handle(frame, packet, flow, opening, segment, got, ran) or ("splice_awaited", frame)

    def _opening_key(self, flow: Flow) -> Key:
        return flow.client, flow.client_port, self._listeners[flow.listener.address, flow.listener.port, TCP]

    def _opening_of(self, flow: Flow) -> Opening | None:
        opening = self.openings.get(self._opening_key(flow))
        return opening if opening and opening.expected == self.splices[flow.node_tuple].expected else None

    def _before_answer(
        self, frame: bytes, packet: Packet, flow: Flow, opening: Opening, segment: Tcp, got: Result, ran: Span
    ) -> Result | str | None:
        """Behave like a client in the state SYN-SENT (RFC 9293, 3.10.7.3). Return None for a segment to ignore."""
        if not segment.flags & ACK:
            return None
        is_acceptable = segment.ack == opening.first
        if segment.flags & RST:
            return self._refused(frame, packet, flow, opening, got, ran) if is_acceptable else None
        if segment.flags & SYN and is_acceptable:
            self.splices[flow.node_tuple].answer(opening, segment)
            self._spent.add((self._opening_key(flow), opening.first, opening.expected))
            flow.answered = flow.established = True
            flow.isn, flow.client_fin = (segment.seq + 1) % NUMBERS, opening.stream.closed
            flow.numbers = segment.ack, flow.isn
            return self._replay(frame, packet, flow, opening, 0)
        if not opening.take_turn():
            return None
        return "node_reset", _to_node(frame, packet, [Tcp(RST, segment.ack), opening.syn()])

    def _after_answer(
        self, frame: bytes, packet: Packet, flow: Flow, opening: Opening, segment: Tcp, got: Result, ran: Span
    ) -> Result | str | None:
        """Repeat the kept bytes until the node has those that gale has acknowledged."""
        if segment.flags & SYN:
            return self._replay(frame, packet, flow, opening, 0) if (segment.seq + 1) % NUMBERS == flow.isn else None
        if segment.flags & RST:
            if not -NEAR <= signed(segment.seq - flow.isn) < NEAR:
                return None
            waited_ms = self.world.now_ns // 10**6 - (opening.first_syn_ms or 0)
            if segment.flags & ACK or not opening.later_segments or waited_ms > CONNECT_TIMEOUT_MS:
                return self._give_up(frame, packet, flow, got, ran)
            # A node that uses SYN cookies has missed the first segment.
            opening.later_segments -= 1
            return self._replay(frame, packet, flow, opening, 0) if opening.take_turn() else None
        if not segment.flags & ACK:
            return None
        received = signed(segment.ack - opening.first)
        if 0 <= received - opening.acknowledged < FLIGHT:
            self._hand_over(flow)
            return super()._reply(frame, packet, flow, got, ran)
        if segment.ack != opening.node_awaits:
            opening.node_awaits = segment.ack
            return None if segment.data else ("hello_kept", frame)
        start = received if 0 <= received < opening.acknowledged else 0
        return self._replay(frame, packet, flow, opening, start) if opening.take_turn() else None

    def _hand_over(self, flow: Flow) -> None:
        self.splices[flow.node_tuple].is_handed_over = True
        del self.openings[self._opening_key(flow)]

    def _replay(self, frame: bytes, packet: Packet, flow: Flow, opening: Opening, start: int) -> Result:
        segments = list(opening.replay(self.splices[flow.node_tuple], start))
        opening.count_later(len(segments) - (start == 0))
        for segment in segments:
            self._count(flow.listener, flow.node, _parsed(_to_node(frame, packet, [segment])), True)
        if not (opening.stream.length or opening.stream.closed or opening.stream.islands()):
            self._hand_over(flow)
        return "hello_sent", _to_node(frame, packet, segments)

    def _refused(
        self, frame: bytes, packet: Packet, flow: Flow, opening: Opening, got: Result, ran: Span
    ) -> Result | str:
        """Prompt the client with a keepalive if another member is left, because its answer becomes the next SYN."""
        if packet.ttl <= 1 or not self.retries.follows(flow, frame, packet):
            return self._give_up(frame, packet, flow, got, ran)
        self.flows.forget(flow)
        return self._notify_client(frame, packet, flow, opening.keepalive(), "retry_asked", got, ran)

    def _give_up(self, frame: bytes, packet: Packet, flow: Flow, got: Result, ran: Span) -> Result | str:
        if self._opening_of(flow):
            del self.openings[self._opening_key(flow)]
        splice = self.splices[flow.node_tuple]
        reset = Tcp(RST, (splice.expected + splice.shift) % NUMBERS)
        flow.track(Segment(RST, reset.seq, 0, 0), False, ran)
        return self._notify_client(frame, packet, flow, reset, "splice_failed", got, ran)

    def _notify_client(
        self, frame: bytes, packet: Packet, flow: Flow, segment: Tcp, verdict: str, got: Result, ran: Span
    ) -> Result | str:
        """Return a segment as it reaches the client when gale sends it in the node's place."""
        node, gale = (flow.node_address, flow.listener.target_port), (flow.source, flow.source_port)
        own = segment.frame(frame[: packet.at - 2], node, gale)
        return self._send_to_client(own, _parsed(own), flow, verdict, got)

    def _send_to_client(self, frame: bytes, packet: Packet, flow: Flow, verdict: str, got: Result) -> Result | str:
        splice = self.splices.get(flow.node_tuple)
        if splice is None or packet.fragment == LATER:
            return super()._send_to_client(frame, packet, flow, verdict, got)
        result = super()._send_to_client(splice.for_client(frame, packet), packet, flow, verdict, got)
        # The client discards a segment whose header has an impossible length, whatever has become of its options.
        return got if result[0] == got[0] and Tcp.of(frame, packet) is None else result

    def _error_to_client(
        self, frame: bytes, packet: Packet, inner: Packet, flow: Flow, got: Result, ran: Span
    ) -> Result | str:
        splice = self.splices.get(flow.node_tuple)
        if splice is None or splice.is_answered:
            return super()._error_to_client(frame, packet, inner, flow, got, ran)
        if not is_unreachable(frame, packet) or flow.ended_s is not None:
            return "splice_awaited", frame
        if (opening := self._opening_of(flow)) is None:
            return self._give_up(frame, packet, flow, got, ran)
        return self._refused(frame, packet, flow, opening, got, ran)


def _has_just_ended(flow: Flow | None, got: Result, ran: Span) -> bool:
    """Return whether a flow still waits for its last ACK. Later, that depends on its packets since then."""
    if flow is None or flow.ended_s is None:
        return False
    return ran.ended_s - flow.ended_s < ENDED_S - CLOCK_S or got[0] != "cookie_unproved"


def _window_at(dispatcher: Dispatcher, scale: int | None) -> int:
    """Return gale's own window, which is that of the servers as far as its window scale can express it."""
    step = 1 if scale is None else 1 << OWN_SCALE
    return min(LIMIT, max(dispatcher.servers.window // step, 1) * step)


def _parsed(frame: bytes) -> Packet:
    packet = parse(frame)
    assert isinstance(packet, Packet)
    return packet


def _to_client(frame: bytes, packet: Packet, segment: Tcp) -> bytes:
    """Return the frame in which a segment answers a client's frame."""
    ends = (packet.destination, packet.destination_port), (packet.source, packet.source_port)
    return segment.frame(b"".join(return_route(frame, packet)), *ends)


def _to_node(frame: bytes, packet: Packet, segments: Iterable[Tcp]) -> bytes:
    """Return the frames in which segments answer a node's frame, in a row."""
    ends = (packet.destination, packet.destination_port), (packet.source, packet.source_port)
    return b"".join(segment.frame(frame[6:12] + frame[:6] + packet.tags, *ends) for segment in segments)
