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
 * A comment above a line tells operators what to do. Every DROP has one. docs/reference/verdicts.md is generated from
 * this list and these comments.
 *
 * A packet for a service that matches no flow is passed rather than dropped, because it may belong to a connection of
 * this machine. If it does not, reset.c replies to it.
 */
#pragma once

#define VERDICTS(VERDICT)                                                                                              \
    VERDICT(FORWARDED, REDIRECT, "l4, client to node: the packet belongs to a known flow")                             \
    /* If there are far fewer than `forwarded`, see [Packets arrive, no reply                                          \
     * comes](docs/TROUBLESHOOTING.md#packets-arrive-no-reply-comes). */                                               \
    VERDICT(RETURNED, REDIRECT, "l4, node to client: the packet belongs to a known flow")                              \
    /* If there are far more than real connections, the nodes do not answer, or this is a [SYN                         \
     * flood](docs/SECURITY.md#syn-floods). */                                                                         \
    VERDICT(OPENED, REDIRECT, "l4, client to node: first packet of a new flow")                                        \
    VERDICT(BRIDGED, REDIRECT, "l2, client to node: sent with the node's MAC address")                                 \
    VERDICT(TUNNELLED, REDIRECT, "l3, client to node: sent through an IP-in-IP tunnel")                                \
    VERDICT(STAYED, REDIRECT, "l2, l3: the connection's slot has moved, but it stays pinned to its node")              \
    VERDICT(ERROR_FORWARDED, REDIRECT, "an ICMP error about a node's packet was sent to that node")                    \
    /* If there are many, `tcpdump icmp` on the private interface shows who refuses the packets. */                    \
    VERDICT(ERROR_RETURNED, REDIRECT, "l4: an ICMP error about a client's packet was sent to that client")             \
    /* A few are normal, because switches flood frames. If there are many, check `ip neigh` on the clients' router.    \
     * Macvlans on the interface, and addresses added with `bridge fdb add ... self`, count as this machine's.         \
     * Broadcasts and multicasts from banned and denied clients are dropped instead. */                                \
    VERDICT(OTHER_HOST, PASS, "the frame is for another machine's MAC address, or is broadcast or multicast")          \
    /* Nothing. ARP counts here. */                                                                                    \
    VERDICT(NOT_IP, PASS, "public side: the frame is neither IPv4 nor IPv6, or has more than two VLAN tags")           \
    /* Nothing. Pings count here, and so do packets whose IPv6 routing header has segments left. */                    \
    VERDICT(OTHER_PROTOCOL, PASS, "public side: not TCP, UDP or an ICMP error, or source-routed to another host")      \
    /* If there are many, let routers choose the load balancer by addresses only, or let clients send smaller          \
     * packets. */                                                                                                     \
    VERDICT(LATER_FRAGMENT, PASS, "public side: the first fragment, which has the ports, did not arrive here")         \
    /* This is normal for SSH and port scans. Otherwise compare with `gale-ctl service show SERVICE`. */               \
    VERDICT(NO_SERVICE, PASS, "public side: no service has this address, port and protocol")                           \
    /* Nothing. Heartbeats and Raft count here, or as `no_service` if one interface serves both sides. */              \
    VERDICT(NOT_A_REPLY, PASS, "private side: the packet is not a reply in any flow")                                  \
    /* If there are many, clients are arriving from another load balancer, or `forwarding.flows` is too small. TCP     \
     * gets a reset, unless the connection is [the machine's                                                           \
     * own](docs/NETWORKS.md#sharing-the-machine-with-other-programs). */                                              \
    VERDICT(NO_FLOW, PASS, "l4: the packet belongs to no flow and cannot open one")                                    \
    /* `gale-ctl flows resets` shows why the node was removed. TCP gets a reset. */                                    \
    VERDICT(NODE_GONE, PASS, "l4: the flow's node no longer receives traffic")                                         \
    VERDICT(UNRELATED_ERROR, PASS, "public side: the ICMP error is not about a packet of a service")                   \
    /* A few for each sender are normal. Otherwise see [Large transfers                                                \
     * hang](docs/TROUBLESHOOTING.md#large-transfers-hang). IPv4 packets that allow it are fragmented instead. */      \
    VERDICT(TOO_BIG, REPLY, "the packet exceeds the path MTU, and its sender gets an ICMP error")                      \
    /* If they come from all clients, check the network card with `ethtool -S`. Two kinds of packet that could get     \
     * past a ban also count here: IPv6 from `::ffff:a.b.c.d` to a service, and frames with more than two VLAN tags    \
     * of which one is a priority tag. */                                                                              \
    VERDICT(MALFORMED, DROP, "public side: a header has a wrong version, or a length that does not fit the frame")     \
    /* Nothing. gale parses six. */                                                                                    \
    VERDICT(EXTENSIONS, DROP, "public side: the packet has more IPv6 extension headers than gale parses")              \
    /* If there are many, look for a routing loop. The service counts as the last hop, so a TTL of 1 expires only on   \
     * the way to a client. */                                                                                         \
    VERDICT(TTL_EXPIRED, DROP, "the packet is for a service or a client, but its TTL has run out")                     \
    /* Change [the lists](docs/SECURITY.md#who-may-connect) if that is wrong. */                                       \
    VERDICT(DENIED, DROP, "the client is in the service's deny list, or not in its allow list")                        \
    /* Lift the ban with `gale-ctl client unban` if it is wrong. */                                                    \
    VERDICT(BANNED, DROP, "the client is banned: gale-ctl client list ADDRESS shows why")                              \
    /* The service has no healthy node, in `l4` none of the client's IP version, or its state is changing at this      \
     * moment. After five seconds, new clients also get a reset or "port unreachable". See [A node gets no             \
     * traffic](docs/TROUBLESHOOTING.md#a-node-gets-no-traffic). */                                                    \
    VERDICT(NO_NODE, DROP, "no node owns the packet's slot")                                                           \
    /* This is normal in a node's first second. Otherwise see [A node has no next                                      \
     * hop](docs/TROUBLESHOOTING.md#a-node-has-no-next-hop). */                                                        \
    VERDICT(NO_NEIGHBOUR, DROP, "the MAC address of the node's next hop is not known yet")                             \
    /* Use `l3` or `l4`, or move the node to the load balancer's private segment. */                                   \
    VERDICT(NOT_ON_LINK, DROP, "l2: the node is behind a router")                                                      \
    /* Give the node and this load balancer's private interface an IPv6 address. A listed node needs `address6`, and   \
     * gale-node may need `node.address6`. */                                                                          \
    VERDICT(NO_ADDRESS6, DROP, "the node has no IPv6 address")                                                         \
    /* `gale-ctl flows count` shows which node has no [free source port](docs/PERFORMANCE.md#source-ports). Add        \
     * nodes, or use `l2` or `l3`. [Containers](docs/CONTAINERS.md#clients) have a limit of their own. */              \
    VERDICT(NO_PORT, DROP, "l4, new flow: every source port that was tried towards its node is in use")                \
    /* Raise [`forwarding.flows`](docs/PERFORMANCE.md#flows). */                                                       \
    VERDICT(NO_ROOM, DROP, "l4, new flow: all table entries that it could use hold active flows")                      \
    /* Nothing. TCP repeats the packet. */                                                                             \
    VERDICT(TAKING_OVER, DROP, "l4, no flow yet: gale-lb is converting the flow tables; TCP will retransmit")          \
    /* See [Large transfers hang](docs/TROUBLESHOOTING.md#large-transfers-hang). gale sends no error for fragments,    \
     * for ICMP errors, or beyond a thousand packets a second on one processor. */                                     \
    VERDICT(TOO_BIG_QUIET, DROP, "the packet exceeds the path MTU, and no ICMP error may be sent (rate limit)")        \
    /* Raise the path's MTU to 1,300, or to 1,320 for an IPv6 tunnel. gale-lb's log names the node. */                 \
    VERDICT(TOO_NARROW, DROP, "IPv6: the path to the node carries less than the required 1280 bytes")                  \
    /* Check the node with `gale-ctl node show NODE`. */                                                               \
    VERDICT(RETRY_ASKED, REDIRECT, "l4: a node refused a SYN; the client is made to resend it for another node")       \
    /* Check the node with `gale-ctl node show NODE`. */                                                               \
    VERDICT(RETRY_AWAITED, DROP, "l4: an ICMP error refused a SYN; another node gets the client's next SYN")           \
    VERDICT(DERIVED, REDIRECT, "l4: versions before 0.6.0 rebuilt a flow after a failover; no longer occurs")          \
    /* Without BGP, many mean that the clients' router has an outdated MAC address. Check `ip neigh` there. */         \
    VERDICT(TO_HOLDER, REDIRECT, "l4: sent to the load balancer that holds the address, or may have the flow")         \
    VERDICT(ADDRESS_ANSWERED, REPLY, "ARP request or neighbour solicitation for a floating address held here")         \
    /* Nothing, because the active load balancer answers. If none counts `address_answered`, none is active.           \
     * ARP requests and neighbour solicitations for the address count here too. */                                     \
    VERDICT(NOT_HELD, DROP, "the floating address is not held here, and the packet belongs to no known flow")          \
    /* Nothing, unless it lasts for more than two seconds. With BGP, it then means that no lease is being renewed. */  \
    VERDICT(FLOW_AWAITED, DROP, "l4: the floating address has just moved here, and the flow has not arrived yet")      \
    VERDICT(PROXY_SENT, REDIRECT, "l4, client to node: sent with the PROXY header")                                    \
    VERDICT(PROXY_REPEATED, REPLY, "l4: the node is missing the PROXY header, so it is sent again")                    \
    /* Nothing. TCP repeats the packet. */                                                                             \
    VERDICT(PROXY_AWAITED, DROP, "l4: the node does not have the PROXY header yet; TCP will retransmit")               \
    /* Nothing, if there are few. */                                                                                   \
    VERDICT(PROXY_REFUSED, DROP, "l4: a client's segment or fragment could have replaced the PROXY header")            \
    /* Nothing, unless `gale-ctl address list` shows a [conflict](docs/HIGH-AVAILABILITY.md#address-conflicts). The    \
     * sender is usually the active load balancer, and the kernel would log its packet as a martian. */                \
    VERDICT(ADDRESS_CLAIMED, DROP, "another machine sent ARP from a floating address; gale has recorded the claim")    \
    /* Nothing, if it happens only around a failover. */                                                               \
    VERDICT(WRONG_CONNECTION, DROP, "l4: a node's segment is for another connection than the flow at its port")        \
    /* If there are far more than `opened`, this is a SYN flood, and it reaches no node. */                            \
    VERDICT(COOKIE_SENT, REPLY, "l4: gale answered a client's SYN itself, with a SYN cookie")                          \
    VERDICT(HELLO_KEPT, KEEP, "l4: gale took in a segment of a connection that no node has taken over yet")            \
    /* If there are many, clients connect and never send a ClientHello. Ban them if honest clients fail. This is       \
     * counted only for a bare ACK on a port with server names. The networks with the most unfinished connections      \
     * lose theirs first. */                                                                                           \
    VERDICT(HELLO_DISPLACED, KEEP, "l4: a new connection took the place of another one that was still waiting")        \
    VERDICT(HELLO_ACKED, REPLY, "l4: gale acknowledged part of a ClientHello, and waits for the server name")          \
    /* If there are far more than `opened`, packets to the nodes are being lost. */                                    \
    VERDICT(HELLO_SENT, REPLY, "l4: the node was sent the first bytes, which gale had kept for it")                    \
    /* Nothing. The node still had an old connection on the same ports, usually in TIME-WAIT, or the client had        \
     * gone. */                                                                                                        \
    VERDICT(NODE_RESET, REPLY, "l4: gale reset a node's connection that no client has any more")                       \
    /* `gale-ctl counters` lists the names. Add yours, or a service without `server_names`. A client that sends no     \
     * name counts here too. */                                                                                        \
    VERDICT(UNKNOWN_NAME, REPLY, "l4: no service has the server name, so the client gets a reset")                     \
    /* Change [the lists](docs/SECURITY.md#who-may-connect) if that is wrong. */                                       \
    VERDICT(NAME_DENIED, REPLY, "l4: the service with that server name refuses the client, which gets a reset")        \
    /* Check the nodes with `gale-ctl service show SERVICE`, and look at `hello_displaced`. Every member refused,      \
     * none was healthy or answered within 10 seconds, or the connection was displaced. */                             \
    VERDICT(SPLICE_FAILED, REPLY, "l4: gale answered the handshake, but no node took over; the client is reset")       \
    /* Nothing. TCP repeats the packet. */                                                                             \
    VERDICT(SPLICE_AWAITED, DROP, "l4: the segment does not fit a connection that no node has taken over yet")         \
    /* Nothing. TCP repeats the packet. */                                                                             \
    VERDICT(COOKIE_UNPROVED, DROP, "l4: the connection's first segment has not arrived; TCP will retransmit")          \
    /* If all clients fail, look for a virtual interface on the path that leaves checksums unfinished, and turn that   \
     * off with `ethtool -K INTERFACE tx off`. An IP fragment that gale would have kept counts here too. */            \
    VERDICT(BAD_CHECKSUM, DROP, "l4: a segment that gale would have kept has a wrong checksum")                        \
    VERDICT(FLOW_MIRRORED, KEEP, "another load balancer's kernel has sent a new connection to this one")               \
    /* Nothing, just after a reboot, when datagrams for the previous boot arrive. Otherwise, find out who sends        \
     * them. */                                                                                                        \
    VERDICT(MIRROR_REFUSED, DROP, "a message about a new connection is forged, repeated or from an unknown sender")    \
    VERDICT(PROBE_ANSWERED, KEEP, "a neighbour has replied to gale-lb's probe of the public network")                  \
    /* Nothing, if it happens only around a failover. The node repeats the segment. */                                 \
    VERDICT(CLIENT_PROBED, REPLY, "l4: a node's segment does not fit its flow's numbers, so the client gets a probe")  \
    /* The client has to send again. If servers pause for longer than the service's `idle_timeout`, raise it. */       \
    VERDICT(COPY_EXPIRED, DROP, "l4: a node's datagram is for an expired flow that another load balancer has opened")  \
    /* The client repeats its SYN. If this lasts, add members or raise [the                                            \
     * limit](docs/LIMITS.md#protecting-servers). */                                                                   \
    VERDICT(MEMBERS_FULL, DROP, "l4, new flow: every member that it could use has its max_connections")                \
    /* `gale-ctl service show SERVICE` names the clients. Raise [the limit](docs/LIMITS.md#limiting-clients) or exempt \
     * them if that is wrong. */                                                                                       \
    VERDICT(CLIENT_FULL, DROP, "l4, new flow: the client has its client_max_connections")                              \
    /* The same applies as for `client_full`. */                                                                       \
    VERDICT(CLIENT_TOO_FAST, DROP, "new connection: the client has exceeded its client_max_rate")                      \
    /* If this lasts, give the service [a short `idle_timeout`](docs/PERFORMANCE.md#when-a-udp-port-is-reused). */     \
    VERDICT(UNCERTAIN_CLIENT, DROP, "l4: a node's datagram may be for the client that had its port before")            \
    /* gale-lb moves the interface to TC by itself. Set `hook = "tc"` to start there. */                               \
    VERDICT(NO_HEADROOM, DROP, "the network card's driver refused to change the frame's length in XDP")

enum verdict {
#define NAME(name, action, meaning) name,
    VERDICTS(NAME)
#undef NAME
        VERDICT_COUNT,
    UNDECIDED = VERDICT_COUNT, /* A function returns this to leave the decision to the next one. */
};

/* The map `verdicts` has this many counters, so that a new verdict does not change its layout. */
#define VERDICT_SLOTS 96
_Static_assert(VERDICT_COUNT <= VERDICT_SLOTS, "each verdict needs a counter");

/* Sets of verdicts are bit sets, because a switch statement would become a table in memory, which BCC cannot load. */
#define ONLY(verdict) ((unsigned __int128)1 << (verdict))
enum action { REDIRECT, PASS, DROP, REPLY, KEEP };
#define IF_PASS(name, act, meaning) | ((act) == PASS ? ONLY(name) : 0)
#define IF_REDIRECT(name, act, meaning) | ((act) == REDIRECT ? ONLY(name) : 0)
#define IF_REPLY(name, act, meaning) | ((act) == REPLY ? ONLY(name) : 0)
#define REDIRECTED (0 VERDICTS(IF_REDIRECT))
#define PASSED (0 VERDICTS(IF_PASS))
#define REPLIED (0 VERDICTS(IF_REPLY))

/* Return true if a verdict is in a set. The set must be a constant, because BPF has no 128-bit numbers. */
static __always_inline bool is_among(enum verdict verdict, const unsigned __int128 set) {
    return verdict < 64 ? (__u64)set >> verdict & 1 : (__u64)(set >> 64) >> (verdict - 64) & 1;
}
