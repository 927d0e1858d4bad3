"""Model one load balancer's packet path: decide which verdict each frame must get, and which bytes must leave."""

from collections import Counter

from tests.packet.oracle import build, neighbours, refusals
from tests.packet.oracle.floating import HOLDER_MAC, LeaseState
from tests.packet.oracle.flows import Flow, Flows, Segment, Span
from tests.packet.oracle.parse import (
    ACK,
    FIN,
    FIRST,
    ICMP,
    ICMP6,
    LATER,
    RST,
    SYN,
    TCP,
    UDP,
    WHOLE,
    Packet,
    hides_behind_priority_tags,
    parse,
    quoted,
)
from tests.packet.oracle.pinned import CLIENT_FIRST_FLIGHT, Connection
from tests.packet.oracle.retries import Retries, as_unexpected_ack
from tests.packet.oracle.slots import client_hash, flow_hash
from tests.packet.oracle.world import Hop, Listener, Node, World

MAPPED = bytes(10) + b"\xff\xff"
ENCAPSULATION = {4: 20, 6: 40}
"""This is the size of the outer header, by IP version."""

IPV6_MINIMUM_MTU = 1280
"""Every IPv6 link carries this many bytes, and no sender is told to send less (RFC 8200, 5)."""

ERRORS = ("error_forwarded", "error_forwarded")
"""An ICMP error that goes to a node has this verdict in l2 and in l3."""

TRANSLATED = ("forwarded", "opened", "returned")
LEFT_ALONE = ("other_host", "not_ip", "other_protocol", "not_a_reply")
"""A frame with one of these verdicts may be an ARP request or a neighbour solicitation."""

Result = tuple[str, bytes]
"""A Result is a verdict, and the frame as it leaves."""


class Model:
    """A Model checks what the real programs did with a sequence of frames.

    The model runs after the program and gets its result, because some things depend on chance or on time: the port of a
    new flow, whether an ended flow has expired, and whether an ICMP error exceeds the rate limit. In those cases the
    model accepts the program's choice if it is a legal one. Everything else follows from the frame, the World and the
    flows.

    In the methods, `got` is the program's result, and `ran` is when the program ran, which must never go backwards. A
    method that returns a string instead of a Result is reporting an error. `crowded` means that there are more flows
    than the tables can hold.

    Where the RFCs leave a choice, the model expects the following:

    - A frame for another MAC address is passed unchanged, and so is a broadcast or multicast frame unless its client is
      refused. The same goes for a packet whose address, port and protocol belong to no service. If no service has an
      IPv6 address, all IPv6 packets are passed.
    - In l4, fragments get a new ID, because their new sender sends other packets too. Non-first fragments follow the
      first. Fragments of ICMP are passed.
    - A client's packet may arrive with a TTL of 1, because the service's address is its destination (RFC 1122,
      3.2.1.7). l2 leaves the TTL alone. l3 and l4 decrement it, but l3 not below 1. A packet to a client is dropped if
      its TTL is 1.
    - Replies to a client use the VLANs of its packets.
    - A bare SYN, or any UDP packet except a non-first fragment, opens a flow to the node that owns its slot. A live
      flow keeps its node. retries.py handles connections that a node does not accept.
    - In l2 and l3, pinned.py handles slots that have moved. Datagrams follow the slot, and ICMP errors follow their
      connection.
    """

    def __init__(self, world: World, crowded: bool = False) -> None:
        self.world = world
        self.flows = Flows(crowded)
        self.retries = Retries(world)
        self.fragments: dict[tuple[bytes, bytes, int, int], tuple[int, int]] = {}
        self.numbers: dict[tuple[bytes, bytes, int, int], bytes] = {}
        """These are the IDs that the program has given to fragmented packets in l4."""
        self.verdicts: Counter[str] = Counter()
        self.traffic: dict[str, list[int]] = {}
        """This has the expected traffic counters, under a service's name or a name such as "node 1".

        Each value has the packets and bytes from clients, the packets and bytes to them, and the new flows.
        """
        self._listeners = world.by_destination()
        self._with_ipv6 = any(len(entry.address) == 16 for entry in world.listeners)

    def public(self, frame: bytes, got: Result, ran: Span) -> str:
        """Check the result for a frame on the public side, and return what is wrong with it, or ""."""
        return self._compare(self._with_neighbour_reply(self._public(frame, got, ran), public=True), got)

    def private(self, frame: bytes, got: Result, ran: Span) -> str:
        """Check the result for a frame on the private side, and return what is wrong with it, or ""."""
        return self._compare(self._with_neighbour_reply(self._private(frame, got, ran), public=False), got)

    def _with_neighbour_reply(self, result: Result | str, public: bool) -> Result | str:
        """Replace a result with the reply to ARP or neighbour discovery, if the frame asks for a floating address."""
        world = self.world
        if not world.floating.addresses or isinstance(result, str) or result[0] not in LEFT_ALONE:
            return result
        own_mac = max(world.public_macs if public else world.private_macs)
        if not public and result[1][:6] != own_mac and {result[1][:6], result[1][6:12]} <= set(world.private_macs):
            return result  # It goes from one macvlan to another.
        has_macvlans = any(len(set(macs) - {bytes(6)}) > 1 for macs in (world.public_macs, world.private_macs))
        return neighbours.answer(result[1], world.floating, public, own_mac, has_macvlans) or result

    def _count(self, listener: Listener, node: int | None, packet: Packet, to_node: bool, opened: bool = False) -> None:
        for name in (listener.service,) if node is None else (listener.service, f"node {node}"):
            counts = self.traffic.setdefault(name, [0] * 5)
            counts[0 if to_node else 2] += 1
            counts[1 if to_node else 3] += packet.length
            counts[4] += opened

    def _compare(self, expected: Result | str, got: Result) -> str:
        if isinstance(expected, str):
            return expected
        self.verdicts[got[0]] += 1
        if expected == got:
            return ""
        if expected[0] != got[0]:
            return f"verdict {got[0]} instead of {expected[0]}"
        return f"{got[0]}, but the frame is\n{got[1].hex()} instead of\n{expected[1].hex()}"

    # These methods handle frames from clients.

    def _public(self, frame: bytes, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a frame on the public side."""
        if frame[:6] not in self.world.public_macs:
            return (frame[0] & 1 and self._refusal_for_group(frame)) or "other_host", frame
        packet = parse(frame, self._with_ipv6)
        if isinstance(packet, str):
            return packet, frame
        if packet.protocol == ICMP or packet.protocol == ICMP6:
            return self._error_in(frame, packet, got, ran)
        if packet.fragment == LATER:
            ports = self.fragments.get(_fragment_key(packet))
            if ports is None:
                return "later_fragment", frame
            packet.source_port, packet.destination_port = ports
        listener = self._listeners.get((packet.destination, packet.destination_port, packet.protocol))
        if listener is None:
            return "no_service", frame
        if packet.source.startswith(MAPPED):
            return "malformed", frame
        if packet.fragment == FIRST:
            self.fragments[_fragment_key(packet)] = packet.source_port, packet.destination_port
        if refusal := self.world.access.refusal(listener.service, packet.source):
            if packet.fragment == FIRST:
                self.numbers.pop(_fragment_key(packet), None)
            return refusal, frame
        if listener.mode == "l4":
            return self._nat(frame, packet, listener, got, ran)
        if packet.fragment == FIRST:
            self.numbers.pop(_fragment_key(packet), None)
        return self._dsr(frame, packet, listener, packet.source, packet.source_port, got, ("bridged", "tunnelled"))

    def _refusal_for_group(self, frame: bytes) -> str:
        """Return why a broadcast or multicast frame is dropped, which is when a unicast frame would be refused."""
        packet = parse(frame, self._with_ipv6)
        if isinstance(packet, str):
            return packet if packet == "extensions" or hides_behind_priority_tags(frame) else ""
        client, service, port, protocol = packet.source, packet.destination, packet.destination_port, packet.protocol
        if protocol in (ICMP, ICMP6):
            inner = quoted(frame, packet) if packet.error and not packet.fragment else None
            if inner is None or inner.source != service:
                return ""
            client, port, protocol = inner.destination, inner.source_port, inner.protocol
        elif packet.fragment == LATER:
            _, port = self.fragments.get(_fragment_key(packet), (0, -1))
        if (listener := self._listeners.get((service, port, protocol))) is None:
            return ""
        if client.startswith(MAPPED):
            return "malformed"
        refusal = self.world.access.refusal(listener.service, client)
        if refusal and packet.fragment == FIRST:
            self.fragments[_fragment_key(packet)] = packet.source_port, port
            self.numbers.pop(_fragment_key(packet), None)
        return refusal

    def _dsr(
        self,
        frame: bytes,
        packet: Packet,
        listener: Listener,
        client: bytes,
        client_port: int,
        got: Result,
        names: tuple[str, str],
    ) -> Result | str:
        """Return the expected result in l2 or l3. `names` has the verdicts for success in those two modes.

        The slot selects the node, unless it has moved and the connection is pinned.
        """
        if not packet.ttl:
            return "ttl_expired", frame
        owner = self._owner(listener, client, client_port)
        number = self._pinned_node(packet, listener, client, client_port) or owner
        if number != owner and names != ERRORS:
            names = ("stayed", "stayed")
        node = self.world.nodes.get(number)
        if node is None:
            return self._no_node(frame, packet, listener, got)
        begins = packet.flags & (SYN | ACK) == SYN
        if listener.mode == "l2":
            hop = node.hop4 if node.hop4.macs else node.hop6
            if not hop.macs:
                return "no_neighbour", frame
            if not hop.on_link:
                return "not_on_link", frame
            if packet.length > hop.mtu and not _may_fragment(frame, packet, hop):
                return self._too_big(frame, packet, hop.mtu, got)
            self._count(listener, number, packet, True, begins)
            return names[0], build.bridged(frame, packet, hop)
        version, _, destination, hop = self._tunnel(node, listener.tunnel)
        if not version:
            return "no_address6", frame
        if not hop.macs:
            return "no_neighbour", frame
        if packet.length + ENCAPSULATION[version] > hop.mtu and not _may_fragment(frame, packet, hop):
            return self._too_big(frame, packet, hop.mtu - ENCAPSULATION[version], got)
        self._count(listener, number, packet, True, begins)
        flow = flow_hash(client, client_port, listener.address, listener.port, listener.protocol)
        source = self.world.tunnel_source(node, version, flow)
        return names[1], build.tunnelled(frame, packet, hop, version, source, destination, flow)

    def _tunnel(self, node: Node, wanted: int) -> tuple[int, bytes, bytes, Hop]:
        """Return the outer header's IP version, its addresses and the hop. The version is 0 if no tunnel is
        possible."""
        tunnels = {
            4: (4, self.world.source, node.address, node.hop4),
            6: (6, self.world.source6, node.address6, node.hop6),
        }
        for version in (wanted, 10 - wanted):
            _, source, destination, _ = tunnel = tunnels[version]
            if source and destination:
                return tunnel
        return 0, b"", b"", node.hop4

    def _slot(self, listener: Listener, client: bytes, client_port: int) -> int:
        if listener.affinity:
            number = client_hash(client)
        else:
            number = flow_hash(client, client_port, listener.address, listener.port, listener.protocol)
        return number % len(self.world.owners(listener))

    def _owner(self, listener: Listener, client: bytes, client_port: int) -> int:
        return self.world.owners(listener)[self._slot(listener, client, client_port)]

    def _pinned_node(self, packet: Packet, listener: Listener, client: bytes, client_port: int) -> int:
        """Return the node to which a packet's connection is pinned, or 0 if it goes to its slot's owner.

        This also records what the packet reveals about its connection.
        """
        world, moves, key = self.world, self.world.moves, (client, client_port, listener.address, listener.port)
        slot = self._slot(listener, client, client_port)
        if listener.protocol != TCP or (listener.service, slot) not in moves.first:
            return 0
        is_segment = packet.protocol == TCP and packet.fragment != LATER
        first, owner = (
            moves.unknown_belongs_to(listener.service, slot),
            world.identity(self._owner(listener, client, client_port)),
        )
        connection = moves.connections.get(key)
        if is_segment and packet.flags & (SYN | ACK | FIN | RST) == SYN:
            if owner and (connection or first):
                connection = moves.connections.setdefault(key, Connection())
                connection.opening = (packet.sequence + 1) % (1 << 32), owner
            return 0
        ends = bool(packet.flags & RST)
        rejects_answer = packet.flags & (RST | ACK) == RST  # The SYN's node may have answered for an older connection.
        if (
            connection
            and connection.opening
            and is_segment
            and (rejects_answer or (packet.sequence - connection.opening[0]) % (1 << 32) < CLIENT_FIRST_FLIGHT)
        ):
            pinned_to = connection.opening[1]
            if not ends and self._still_exists(pinned_to):
                moves.connections[key] = Connection(pinned_to)
        elif connection and connection.pinned_to:
            pinned_to = connection.pinned_to
        elif identity := world.identity(first):
            pinned_to = identity
            if is_segment and not ends:
                moves.connections.setdefault(key, Connection()).pinned_to = pinned_to
        else:
            return 0
        return pinned_to[0] if self._still_exists(pinned_to) else 0

    def _still_exists(self, pinned_to: tuple[int, int]) -> bool:
        return self.world.identity(pinned_to[0]) == pinned_to

    def _no_node(self, frame: bytes, packet: Packet, listener: Listener, got: Result) -> Result:
        """Return the expected result for a packet without a node. The rate limit may suppress an ICMP error."""
        address = self.world.floating.of_service(listener.address)
        is_standby = address and not address.held and not self.world.floating.routed
        is_dead = self.world.outages_are_long and not any(self.world.owners(listener))
        is_unicast = not frame[6] & 1 and 0 < packet.source[0] < (224 if packet.version == 4 else 255)
        if not is_dead or is_standby or not is_unicast or packet.fragment == LATER:
            return "no_node", frame
        if packet.protocol == TCP and packet.flags & (SYN | ACK | FIN | RST) == SYN:
            link = b"".join(return_route(frame, packet))
            is_local = packet.source in (self.world.source, self.world.source6) or frame[6:12] in self.world.public_macs
            if is_local and self.world.floating.addresses:  # Its replies are addressed to the hairpin.
                link = got[1][:6] + frame[:6]
            return "no_node", refusals.reset(packet, link)
        is_answered = packet.protocol == UDP and got[1] != frame
        return "no_node", refusals.port_unreachable(frame, packet) if is_answered else frame

    def _too_big(self, frame: bytes, packet: Packet, mtu: int, got: Result) -> Result | str:
        """Return the expected result for an oversized packet.

        The rate limit depends on time, so the program may or may not send an error. But it must never send one about
        another error or a non-first fragment.
        """
        if packet.version == 6 and mtu < IPV6_MINIMUM_MTU:
            if packet.length <= IPV6_MINIMUM_MTU:
                return "too_narrow", frame
            mtu = IPV6_MINIMUM_MTU
        if got[0] == "too_big" and packet.fragment != LATER and packet.protocol in (TCP, UDP):
            return build.check_too_big_error(frame, packet, got[1], mtu) or got
        return "too_big_quiet", frame

    def _nat(self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a client's packet in l4."""
        return self._with_fragment_id(frame, packet, self._translate_in(frame, packet, listener, got, ran), got)

    def _translate_in(self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span) -> Result | str:
        if not packet.ttl:
            return "ttl_expired", frame
        opens = packet.protocol == UDP or packet.flags & (SYN | ACK | FIN | RST) == SYN
        opens = opens and packet.fragment != LATER
        flow = self.flows.by_key.get((packet.source, packet.source_port, listener))
        if flow and (back := return_route(frame, packet)) not in flow.return_routes:
            flow.return_routes.append(back)
        if flow and (self._is_left_to_holder(flow, packet, opens, got) or (opens and self._has_lost_source(flow, got))):
            flow = None
        is_new = flow and opens and listener.limited and flow.has_ended_for_good  # It has to pass the limits again.
        if flow is None or is_new or (self.flows.may_have_expired(flow, ran) and got[0] != "forwarded"):
            begun = self._without_flow(frame, packet, listener, got, ran, opens) or ("no_flow", frame)
            if flow is None or begun[0] == got[0]:
                return begun
        node = self.world.nodes.get(flow.node)
        if node is None or node.generation != flow.generation:
            return self._without_flow(frame, packet, listener, got, ran, opens) or ("node_gone", frame)
        hop, source, destination = self._next_hop(node, flow.source)
        if not hop.macs:
            return "no_neighbour", frame
        if packet.length > hop.mtu and not _may_fragment(frame, packet, hop):
            return self._too_big(frame, packet, hop.mtu, got)
        flow.track(Segment.of(frame, packet), True, ran)
        self._count(listener, flow.node, packet, True)
        return "forwarded", build.translated(
            frame, packet, hop.macs, hop.tags, source, destination, flow.source_port, listener.target_port
        )

    def _next_hop(self, node: Node, source: bytes) -> tuple[Hop, bytes, bytes]:
        """Return the hop to a node, and the source and destination addresses that the node sees."""
        return (node.hop4, source, node.address) if len(source) == 4 else (node.hop6, source, node.address6)

    def _is_left_to_holder(self, flow: Flow, packet: Packet, opens: bool, got: Result) -> bool:
        """Return whether a load balancer that does not hold the flow's address leaves the packet to the holder.

        It must do so at a SYN, and for any segment without that flag if it knows the holder. It may do so once the
        flow has ended.
        """
        address = self.world.floating.on_link(flow.listener.address, public=True)
        if address is None or address.held or flow.listener.protocol != TCP:
            return False
        if opens or (address.state is LeaseState.ELSEWHERE and not packet.flags & SYN):
            return True
        return flow.ended_s is not None and got[0] in ("to_holder", "not_held", "ttl_expired")

    def _has_lost_source(self, flow: Flow, got: Result) -> bool:
        """Return whether a flow has to open again, because routers still send it here while its source has gone.

        That is so for UDP, and for a TCP connection that has ended.
        """
        floating = self.world.floating
        address = floating.on_link(flow.source, public=False)
        if not floating.routed or address is None or address.held:
            return False
        if flow.listener.protocol == UDP:
            return address is not floating.addresses[floating.opens_with]
        return flow.ended_s is not None and got[0] != "forwarded"

    def _without_flow(
        self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span, opens: bool
    ) -> Result | str | None:
        """Return the expected result for a packet that has no flow, or None if it is passed to the kernel."""
        continues = packet.protocol == TCP and packet.fragment != LATER and not packet.flags & (SYN | RST)
        verdict = self.world.floating.without_flow(listener.address, opens, continues) or ("opened" if opens else "")
        if verdict == "opened":
            return self._open(frame, packet, listener, got, ran)
        if verdict != "to_holder":
            return (verdict, frame) if verdict else None
        if packet.ttl <= 1:
            return "ttl_expired", frame
        return verdict, build.forwarded_to_holder(frame, packet, HOLDER_MAC + max(self.world.public_macs))

    def _open(self, frame: bytes, packet: Packet, listener: Listener, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a packet that opens a flow, and add the flow with the port that it got."""
        number = self.retries.member((packet.source, packet.source_port, listener))
        node = self.world.nodes.get(number)
        if node is None:
            return self._no_node(frame, packet, listener, got)
        hop, source, destination = self._next_hop(node, self.world.snat_address(listener.address))
        if not destination or not source:
            return "no_address6", frame
        if not hop.macs:
            return "no_neighbour", frame
        if packet.length > hop.mtu and not _may_fragment(frame, packet, hop):
            return self._too_big(frame, packet, hop.mtu, got)
        if got[0] in ("no_port", "no_room") and self.flows.crowded:
            return got[0], frame
        if got[0] != "opened":
            return "opened", b""
        at = 14 + len(hop.tags) + packet.transport - packet.at
        port = int.from_bytes(got[1][at : at + 2], "big")
        flow = Flow(packet.source, packet.source_port, listener, number, node.generation, destination, source, port)
        flow.return_routes.append(return_route(frame, packet))
        flow.is_routed = self.world.floating.routed
        if address := self.world.floating.of_service(listener.address):
            flow.floats, flow.is_suspect = True, address.state is LeaseState.JUST_ARRIVED
        if complaint := self.flows.open(flow, ran):
            return complaint
        flow.track(Segment.of(frame, packet), True, ran)
        self._count(listener, number, packet, True, True)
        return "opened", build.translated(
            frame, packet, hop.macs, hop.tags, source, destination, port, listener.target_port
        )

    def _error_in(self, frame: bytes, packet: Packet, got: Result, ran: Span) -> Result | str:
        """Return the expected result for an ICMP error about a service's packet, from a client or a router."""
        if not packet.error or packet.fragment:
            return "other_protocol", frame
        inner = quoted(frame, packet)
        if inner is None or inner.source != packet.destination:
            return "unrelated_error", frame
        listener = self._listeners.get((inner.source, inner.source_port, inner.protocol))
        if listener is None:
            return "unrelated_error", frame
        if inner.destination.startswith(MAPPED):
            return "malformed", frame
        if refusal := self.world.access.refusal(listener.service, inner.destination):
            return refusal, frame
        if not packet.ttl:
            return "ttl_expired", frame
        if listener.mode != "l4":
            client = inner.destination, inner.destination_port
            return self._dsr(frame, packet, listener, *client, got, ERRORS)
        return self._error_to_node(frame, packet, inner, listener, got, ran)

    def _error_to_node(
        self, frame: bytes, packet: Packet, inner: Packet, listener: Listener, got: Result, ran: Span
    ) -> Result | str:
        """Return the expected result for such an error in l4. `inner` is the packet that it quotes."""
        flow = self.flows.by_key.get((inner.destination, inner.destination_port, listener))
        if flow and (back := return_route(frame, packet)) not in flow.return_routes:
            flow.return_routes.append(back)
        if flow is None or (self.flows.may_have_expired(flow, ran) and got[0] == "unrelated_error"):
            return "unrelated_error", frame
        node = self.world.nodes.get(flow.node)
        if node is None or node.generation != flow.generation:
            return "node_gone", frame
        hop, source, destination = self._next_hop(node, flow.source)
        if not hop.macs:
            return "no_neighbour", frame
        self._count(listener, flow.node, packet, True)
        return "error_forwarded", build.error_translated(
            frame,
            packet,
            inner,
            hop.macs,
            hop.tags,
            (source, destination),
            (destination, source),
            (listener.target_port, flow.source_port),
        )

    # These methods handle frames from nodes.

    def _private(self, frame: bytes, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a frame on the private side."""
        if frame[:6] not in self.world.private_macs:
            return "other_host", frame
        packet = parse(frame, self._with_ipv6)
        if isinstance(packet, str):
            return "not_a_reply", frame
        own = packet.destination in (self.world.source, self.world.source6)
        if not own and not self.world.floating.on_link(packet.destination, public=False):
            return "not_a_reply", frame
        if packet.protocol == ICMP or packet.protocol == ICMP6:
            return self._error_back(frame, packet, got, ran)
        if packet.fragment == LATER:
            ports = self.fragments.get(_fragment_key(packet))
            if ports is None:
                return "not_a_reply", frame
            packet.source_port, packet.destination_port = ports
        node_tuple = packet.source, packet.source_port, packet.protocol, packet.destination, packet.destination_port
        flow, may_be_gone = self.flows.answered(node_tuple, ran)
        unexpected = self.world.floating.unexpected(
            packet.destination, packet.destination_port, bool(packet.flags & SYN)
        )
        if flow is None or (may_be_gone and got[0] == unexpected):
            return unexpected, frame
        if got[0] == "uncertain_client" and self.flows.crowded and packet.protocol != TCP:
            return got[0], frame  # Its port may have had another client.
        if got[0] == "wrong_connection" and packet.flags & (SYN | RST) and self._may_be_superseded(flow, may_be_gone):
            return got[0], frame
        return self._reply(frame, packet, flow, got, ran)

    def is_ambiguous(self, frame: bytes) -> bool:
        """Return whether a frame is a node's refusal in a flow of which the model cannot tell whether it has ended.

        The result would not show whether the program has held the refusal against the node.
        """
        packet = parse(frame, self._with_ipv6)
        if isinstance(packet, str) or not packet.flags & RST or packet.sequence:
            return False
        node_tuple = packet.source, packet.source_port, packet.protocol, packet.destination, packet.destination_port
        flow = self.flows.by_node_tuple.get(node_tuple)
        return bool(flow and flow.is_suspect and flow.closing)

    def _may_be_superseded(self, flow: Flow, may_be_gone: bool) -> bool:
        """Return whether the client of an unanswered flow may have connected through another load balancer since."""
        address = self.world.floating.on_link(flow.source, public=False)
        return bool(address and not flow.answered and (may_be_gone or address.state is LeaseState.JUST_ARRIVED))

    def _reply(self, frame: bytes, packet: Packet, flow: Flow, got: Result, ran: Span) -> Result | str:
        """Return the expected result for a node's packet that has a flow."""
        segment, verdict = Segment.of(frame, packet), "returned"
        is_withheld = got[0] in ("wrong_connection", "client_probed")
        if packet.ttl <= 1 and not is_withheld:
            return "ttl_expired", frame
        is_unusable = packet.ttl <= 1 or (segment and frame[packet.transport + 12] >> 4 < 5)
        if (is_withheld and is_unusable) or flow.is_of_other_connection(segment, is_withheld):
            flow.is_suspect |= flow.answered
            return self._probe(flow, got) if got[0] == "client_probed" else ("wrong_connection", got[1])
        if packet.fragment == FIRST:
            self.fragments[_fragment_key(packet)] = packet.source_port, packet.destination_port
        if self.retries.follows(flow, frame, packet):
            verdict = "retry_asked"
            self.flows.forget(flow)
            frame = as_unexpected_ack(frame, packet)
        flow.track(segment, False, ran)
        return self._send_to_client(frame, packet, flow, verdict, got)

    def _probe(self, flow: Flow, got: Result) -> Result | str:
        """Accept the probe that has replaced a node's segment, if it is for the flow's client and has no data."""
        probe = parse(got[1], self._with_ipv6)
        if isinstance(probe, str) or probe.destination != flow.client or Segment.of(got[1], probe).length:
            return "the probe is not an empty segment for the client"
        self._count(flow.listener, flow.node, probe, False)
        return got

    def _send_to_client(self, frame: bytes, packet: Packet, flow: Flow, verdict: str, got: Result) -> Result | str:
        listener = flow.listener
        self._count(listener, flow.node, packet, False)
        results = [
            build.translated(frame, packet, macs, tags, listener.address, flow.client, listener.port, flow.client_port)
            for macs, tags in flow.return_routes
        ]
        numbered = list[bytes]()
        for result in results:
            sent = self._with_fragment_id(frame, packet, ("returned", result), got)
            if isinstance(sent, str):
                return sent
            numbered.append(sent[1])
        return verdict, _nearest(numbered, flow, got)

    def _with_fragment_id(self, frame: bytes, packet: Packet, result: Result | str, got: Result) -> Result | str:
        """Give an expected fragment the ID that the program chose.

        The ID must not have been used before, and must be the same for all fragments of a packet.
        """
        if isinstance(result, str) or packet.fragment == WHOLE or result[0] not in TRANSLATED:
            return result
        key, back = _fragment_key(packet), len(frame) - packet.identity_at
        if key not in self.numbers:
            at = len(got[1]) - back
            number = got[1][at : at + (2 if packet.version == 4 else 4)]
            if number in self.numbers.values():
                return f"two packets in fragments are numbered {number.hex()}"
            self.numbers[key] = number
        return result[0], build.numbered(result[1], frame, packet, self.numbers[key])

    def _error_back(self, frame: bytes, packet: Packet, got: Result, ran: Span) -> Result | str:
        """Return the expected result for an ICMP error about a client's packet, from a node or a router."""
        inner = quoted(frame, packet) if packet.error and not packet.fragment else None
        if inner is None or inner.source != packet.destination:
            return "not_a_reply", frame
        node_tuple = inner.destination, inner.destination_port, inner.protocol, inner.source, inner.source_port
        flow, may_be_gone = self.flows.answered(node_tuple, ran)
        if flow is None or (may_be_gone and got[0] == "not_a_reply"):
            return "not_a_reply", frame
        if flow.is_suspect and got[0] == "wrong_connection":
            return got[0], frame
        return self._error_to_client(frame, packet, inner, flow, got, ran)

    def _error_to_client(
        self, frame: bytes, packet: Packet, inner: Packet, flow: Flow, got: Result, ran: Span
    ) -> Result | str:
        if packet.ttl <= 1:
            return "ttl_expired", frame
        if self.retries.follows(flow, frame, packet):
            self.flows.forget(flow)
            return "retry_awaited", frame
        listener = flow.listener
        self._count(listener, None, packet, False)
        results = [
            build.error_translated(
                frame,
                packet,
                inner,
                macs,
                tags,
                (listener.address, flow.client),
                (flow.client, listener.address),
                (flow.client_port, listener.port),
            )
            for macs, tags in flow.return_routes
        ]
        return "error_returned", _nearest(results, flow, got)


def _may_fragment(frame: bytes, packet: Packet, hop: Hop) -> bool:
    """Return whether an oversized packet is fragmented by TC (RFC 791). A packet with options never is."""
    plain = packet.version == 4 and packet.transport - packet.at == 20
    return hop.by_tc and plain and not frame[packet.at + 6] & 0x40


def return_route(frame: bytes, packet: Packet) -> tuple[bytes, bytes]:
    """Return the MAC addresses and tags for replies to a frame. The inner of two tags is a C-tag (IEEE 802.1ad)."""
    tags = packet.tags
    return frame[6:12] + frame[:6], tags if len(tags) < 8 else tags[:4] + b"\x81\x00" + tags[6:]


def _fragment_key(packet: Packet) -> tuple[bytes, bytes, int, int]:
    return packet.source, packet.destination, packet.identity, packet.protocol if packet.version == 4 else 0


def _nearest(results: list[bytes], flow: Flow, got: Result) -> bytes:
    """Return the program's frame if it matches one of the legal results, and otherwise the first of those.

    If a client's frames have come from several next hops, timing decides which one a reply takes. Also, a test run does
    not show the outermost tag that a TC program adds, because the kernel keeps it outside the frame.
    """
    for result, (_, tags) in zip(results, flow.return_routes, strict=True):
        if got[1] == result or (tags and got[1] == result[:12] + result[16:]):
            return got[1]
    return results[0]
