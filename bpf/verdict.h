// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file lists the verdicts. Every packet ends in exactly one verdict, and each verdict has a counter, so an
 * operator can always find out why a packet was dropped. gale/linux/bpf/headers.py reads the names, actions and
 * meanings from this list. bpf/README.md explains how to add one.
 *
 * Each line has the form VERDICT(name, action, meaning), with one of these actions:
 *
 * - REDIRECT sends the packet on through an interface.
 * - PASS gives the packet to this machine's kernel unchanged.
 * - DROP discards the packet.
 * - REPLY sends a response that gale has built back to where the packet came from.
 * - KEEP sends nothing, because gale itself is the packet's receiver (splice.h).
 *
 * A packet for a service that matches no flow is passed rather than dropped, because it may belong to a connection of
 * this machine. If it does not, reset.c replies to it.
 */
#pragma once

#define VERDICTS(VERDICT)                                                                                              \
    VERDICT(FORWARDED, REDIRECT, "l4, client to node: the packet belongs to a known flow")                             \
    VERDICT(RETURNED, REDIRECT, "l4, node to client: the packet belongs to a known flow")                              \
    VERDICT(OPENED, REDIRECT, "l4, client to node: first packet of a new flow")                                        \
    VERDICT(BRIDGED, REDIRECT, "l2, client to node: sent with the node's MAC address")                                 \
    VERDICT(TUNNELLED, REDIRECT, "l3, client to node: sent through an IP-in-IP tunnel")                                \
    VERDICT(STAYED, REDIRECT, "l2, l3: the connection's slot has moved, but it stays pinned to its node")              \
    VERDICT(ERROR_FORWARDED, REDIRECT, "an ICMP error about a node's packet was sent to that node")                    \
    VERDICT(ERROR_RETURNED, REDIRECT, "l4: an ICMP error about a client's packet was sent to that client")             \
    VERDICT(OTHER_HOST, PASS, "the frame is for another machine's MAC address, or is broadcast or multicast")          \
    VERDICT(NOT_IP, PASS, "public side: the frame is neither IPv4 nor IPv6, or has more than two VLAN tags")           \
    VERDICT(OTHER_PROTOCOL, PASS, "public side: not TCP, UDP or an ICMP error, or source-routed to another host")      \
    VERDICT(LATER_FRAGMENT, PASS, "public side: the first fragment, which has the ports, did not arrive here")         \
    VERDICT(NO_SERVICE, PASS, "public side: no service has this address, port and protocol")                           \
    VERDICT(NOT_A_REPLY, PASS, "private side: the packet is not a reply in any flow")                                  \
    VERDICT(NO_FLOW, PASS, "l4: the packet belongs to no flow and cannot open one")                                    \
    VERDICT(NODE_GONE, PASS, "l4: the flow's node no longer receives traffic")                                         \
    VERDICT(UNRELATED_ERROR, PASS, "public side: the ICMP error is not about a packet of a service")                   \
    VERDICT(TOO_BIG, REPLY, "the packet exceeds the path MTU, and its sender gets an ICMP error")                      \
    VERDICT(MALFORMED, DROP, "public side: a header has a wrong version, or a length that does not fit the frame")     \
    VERDICT(EXTENSIONS, DROP, "public side: the packet has more IPv6 extension headers than gale parses")              \
    VERDICT(TTL_EXPIRED, DROP, "the packet is for a service or a client, but its TTL has run out")                     \
    VERDICT(DENIED, DROP, "the client is in the service's deny list, or not in its allow list")                        \
    VERDICT(BANNED, DROP, "the client is banned: gale-ctl client list ADDRESS shows why")                              \
    VERDICT(NO_NODE, DROP, "no node owns the packet's slot")                                                           \
    VERDICT(NO_NEIGHBOUR, DROP, "the MAC address of the node's next hop is not known yet")                             \
    VERDICT(NOT_ON_LINK, DROP, "l2: the node is behind a router")                                                      \
    VERDICT(NO_ADDRESS6, DROP, "the node has no IPv6 address")                                                         \
    VERDICT(NO_PORT, DROP, "l4, new flow: every source port that was tried towards its node is in use")                \
    VERDICT(NO_ROOM, DROP, "l4, new flow: all table entries that it could use hold active flows")                      \
    VERDICT(TAKING_OVER, DROP, "l4, no flow yet: gale-lb is converting the flow tables; TCP will retransmit")          \
    VERDICT(TOO_BIG_QUIET, DROP, "the packet exceeds the path MTU, and no ICMP error may be sent (rate limit)")        \
    VERDICT(TOO_NARROW, DROP, "IPv6: the path to the node carries less than the required 1280 bytes")                  \
    VERDICT(RETRY_ASKED, REDIRECT, "l4: a node refused a SYN; the client is made to resend it for another node")       \
    VERDICT(RETRY_AWAITED, DROP, "l4: an ICMP error refused a SYN; another node gets the client's next SYN")           \
    VERDICT(DERIVED, REDIRECT, "l4, client to node: rebuilt a flow that another load balancer had opened")             \
    VERDICT(TO_HOLDER, REDIRECT, "l4, no flow yet: sent to the load balancer that holds the floating address")         \
    VERDICT(ADDRESS_ANSWERED, REPLY, "ARP request or neighbour solicitation for a floating address held here")         \
    VERDICT(NOT_HELD, DROP, "the floating address is not held here, and the packet belongs to no known flow")          \
    VERDICT(FLOW_AWAITED, DROP, "l4: the floating address has just moved here, and the flow has not arrived yet")      \
    VERDICT(PROXY_SENT, REDIRECT, "l4, client to node: sent with the PROXY header")                                    \
    VERDICT(PROXY_REPEATED, REPLY, "l4: the node is missing the PROXY header, so it is sent again")                    \
    VERDICT(PROXY_AWAITED, DROP, "l4: the node does not have the PROXY header yet; TCP will retransmit")               \
    VERDICT(PROXY_REFUSED, DROP, "l4: a client's segment or fragment could have replaced the PROXY header")            \
    VERDICT(ADDRESS_CLAIMED, DROP, "another machine sent ARP from a floating address; gale has recorded the claim")    \
    VERDICT(WRONG_CONNECTION, REDIRECT, "l4: a rebuilt flow reached another connection, so its client is reset")       \
    VERDICT(COOKIE_SENT, REPLY, "l4: gale answered a client's SYN itself, with a SYN cookie")                          \
    VERDICT(HELLO_KEPT, KEEP, "l4: gale took in a segment of a connection that no node has taken over yet")            \
    VERDICT(HELLO_DISPLACED, KEEP, "l4: a new connection took the place of another one that was still waiting")        \
    VERDICT(HELLO_ACKED, REPLY, "l4: gale acknowledged part of a ClientHello, and waits for the server name")          \
    VERDICT(HELLO_SENT, REPLY, "l4: the node was sent the first bytes, which gale had kept for it")                    \
    VERDICT(NODE_RESET, REPLY, "l4: gale reset a node's connection that no client has any more")                       \
    VERDICT(UNKNOWN_NAME, REPLY, "l4: no service has the server name, so the client gets a reset")                     \
    VERDICT(NAME_DENIED, REPLY, "l4: the service with that server name refuses the client, which gets a reset")        \
    VERDICT(SPLICE_FAILED, REPLY, "l4: gale answered the handshake, but no node took over; the client is reset")       \
    VERDICT(SPLICE_AWAITED, DROP, "l4: the segment does not fit a connection that no node has taken over yet")         \
    VERDICT(COOKIE_UNPROVED, DROP, "l4: the connection's first segment has not arrived; TCP will retransmit")          \
    VERDICT(BAD_CHECKSUM, DROP, "l4: a segment that gale would have kept has a wrong checksum")

enum verdict {
#define NAME(name, action, meaning) name,
    VERDICTS(NAME)
#undef NAME
        VERDICT_COUNT,
    UNDECIDED = VERDICT_COUNT, /* A step returns this to leave the decision to the next step. */
};

/*
 * The verdicts of each action form a bit set, because a switch statement would become a table in memory, which BCC
 * cannot load.
 */
enum action { REDIRECT, PASS, DROP, REPLY, KEEP };
#define IF_PASS(name, act, meaning) | ((__u64)((act) == PASS) << (name))
#define IF_REDIRECT(name, act, meaning) | ((__u64)((act) == REDIRECT) << (name))
#define IF_REPLY(name, act, meaning) | ((__u64)((act) == REPLY) << (name))
#define REDIRECTED (0 VERDICTS(IF_REDIRECT))
#define PASSED (0 VERDICTS(IF_PASS))
#define REPLIED (0 VERDICTS(IF_REPLY))
_Static_assert(VERDICT_COUNT <= 64, "a set of verdicts must fit into 64 bits");
