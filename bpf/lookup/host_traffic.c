// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file recognises packets that look as if they belonged to an l4 service or flow, but really belong to a
 * connection of the load balancer's own host. It asks the kernel's socket tables, so that such packets are left alone.
 * gale/dataplane/listening/own_ports.py prevents most of these collisions, but some programs choose their own ports,
 * and some connections are older than gale's configuration.
 */

#define NO_SOCKET 0

/*
 * Return the state of the socket that the kernel would deliver a packet with this tuple to, or NO_SOCKET. A connected
 * UDP socket counts as "established" too.
 */
static __always_inline __u32 tuple_state(void *ctx, struct bpf_sock_tuple *tuple, __u8 protocol, int version) {
    __u32 size = version == 4 ? sizeof(tuple->ipv4) : sizeof(tuple->ipv6), state;
    struct bpf_sock *socket;

    /*
     * The verifier does not let one instruction read from both kinds of socket pointer, so the branches must stay
     * separate.
     */
    if (protocol == IPPROTO_UDP) {
        if (!(socket = bpf_sk_lookup_udp(ctx, tuple, size, BPF_F_CURRENT_NETNS, 0)))
            return NO_SOCKET;
        state = socket->state;
        asm volatile("" : "+r"(state));
    } else {
        if (!(socket = bpf_skc_lookup_tcp(ctx, tuple, size, BPF_F_CURRENT_NETNS, 0)))
            return NO_SOCKET;
        state = socket->state;
    }
    bpf_sk_release(socket);
    return state;
}

/* Return tuple_state() for a packet. */
static __always_inline __u32 socket_state(void *ctx, const struct packet_meta *meta) {
    struct bpf_sock_tuple tuple = {};

    if (meta->version == 4) {
        tuple.ipv4.saddr = meta->source.words[3];
        tuple.ipv4.daddr = meta->destination.words[3];
        tuple.ipv4.sport = meta->source_port;
        tuple.ipv4.dport = meta->destination_port;
    } else {
        __builtin_memcpy(&tuple, meta, sizeof(tuple.ipv6));
    }
    return tuple_state(ctx, &tuple, meta->flow_protocol, meta->version);
}
_Static_assert(__builtin_offsetof(struct packet_meta, destination_port) == 34,
               "the metadata must start like an IPv6 tuple");

/* Return true if a floating address is its own SNAT address, so that nodes reply to the listener's address. */
static __always_inline bool is_own_source(const struct listener *listener) {
    return WITH_FLOATING && address_equal(&listener->source, &listener->address);
}

/*
 * Return true if a datagram for a service must not open a flow. That is so if it is a reply to this machine or, when
 * both sides share an interface, a node's reply in a client's flow.
 */
long is_host_datagram(struct call call) {
    struct packet_meta *meta = call.values;
    const struct listener *listener = meta ? listener_at(meta->listener) : NULL;
    struct reply_flow reply;

    if (!listener || (listener->floating && !is_own_source(listener)))
        return false;
    if ((listener->floating || is_own_address(&meta->destination, meta->version)) &&
        find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port, meta->protocol,
                        meta->version, &reply))
        return true;
    return !listener->floating && socket_state(call.ctx, meta) == BPF_TCP_ESTABLISHED;
}

/* Return true if a socket in this state has a connection. */
static __always_inline bool is_connected(__u32 state) {
    const __u32 unconnected = 1 << NO_SOCKET | 1 << BPF_TCP_LISTEN | 1 << BPF_TCP_CLOSE | 1 << BPF_TCP_TIME_WAIT;

    return !(unconnected >> (state & 31) & 1);
}

/*
 * Return true if the port that a new flow is trying has a socket that may be waiting for replies from its node. A
 * listening socket counts only at the node's own port, because a server on this machine would be connected to itself.
 */
long has_socket(struct call call) {
    struct new_flow *new_flow = call.values;
    __u32 version = new_flow ? new_flow->version : 0;

    if (!version)
        return false;

    __be16 *ports = (__be16 *)(version == 4 ? &new_flow->reply[2] : &new_flow->reply[8]);

    ports[0] = new_flow->path.node_port;
    ports[1] = new_flow->path.source_port;

    __u32 state = tuple_state(call.ctx, (struct bpf_sock_tuple *)new_flow->reply, new_flow->path.protocol, version);

    return state == BPF_TCP_CLOSE || is_connected(state) || (state == BPF_TCP_LISTEN && ports[0] == ports[1]);
}

/*
 * Return true if a new TCP flow may do without has_socket() for as long as it avoids the kernel's range of ports. That
 * saves a fifth of the time for opening it.
 *
 * If a socket does have the port, the node answers the flow's SYN with a bare ACK, and settle_shared_port() corrects
 * the mistake. That delays the client, so the lookup stays wherever sockets are likely: at the privileged ports, which
 * NFS clients use, and if gale-lb has narrowed the kernel's range, which older connections do not respect. It also
 * stays for all hops that TC handles, because the ACK of a server on this machine would never reach the private side.
 */
static __always_inline bool may_skip_sockets(const struct new_flow *new_flow, const struct hop *hop) {
    return new_flow->version && bpf_ntohs(new_flow->path.source_port) >= PORT_LOW &&
           new_flow->avoided.count < (PORTS - PORT_LOW) / 2 && hop->link != HANDED_OVER;
}

/*
 * Decide who gets a node's segment that matches a connected socket, and return true if it is the socket.
 *
 * An open flow at the same port wins if the segment continues its numbers, because the socket's connection must then be
 * over. A flow without an answer is deleted, so that the client's next SYN gets another port. Its node becomes suspect,
 * which gives its new flows the full path for a while, and with that the lookup.
 */
long settle_shared_port(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!find_tcp_reply_flow(meta, &reply))
        return true;
    if (!DRY_RUN && is_unanswered(reply.path, reply.word) && !(reply.word & SPLICED)) {
        *suspect_since(reply.node) = bpf_jiffies64() | 1;
        abandon(reply.path, reply.word);
    }

    const struct sequences *tcp_state = sequences_of(reply.path);
    const struct tcphdr *tcp = FRAME(skb) + segment_offset(meta);

    return (reply.word & (ESTABLISHED | ENDED)) != ESTABLISHED || meta->fragment == NON_FIRST_FRAGMENT || !tcp_state ||
           (void *)(tcp + 1) > FRAME_END(skb) || !continues_flow(tcp_state, tcp);
}

/*
 * Return true if a node's packet belongs to a socket of this machine, which may have taken the port of a flow.
 *
 * - A TCP socket that is still connecting gets only the answer to its SYN. It would reset the flow's connection.
 * - For a connected TCP socket, settle_shared_port() decides, and may delete the flow.
 * - A UDP socket that is not connected may have nothing to do with the node. It wins only against a flow that has had
 *   its reply and sent nothing more.
 */
long is_host_reply(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct reply_flow reply;

    if (!meta || skb->ifindex == HAIRPIN->far)
        return false;

    __u32 state = socket_state(skb, meta);

    if (state == BPF_TCP_SYN_SENT)
        return (meta->tcp_flags & (TCP_SYN | TCP_RST)) != 0;
    if (meta->protocol == IPPROTO_TCP && is_connected(state))
        return CALL_ON(settle_shared_port, skb, meta);
    if (state != BPF_TCP_CLOSE)
        return is_connected(state);
    return is_own_address(&meta->destination, meta->version) &&
           find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port,
                           meta->flow_protocol, meta->version, &reply) &&
           (reply.word & (ANSWERED | ESTABLISHED)) == ANSWERED && is_quiet(reply.word, bpf_jiffies64());
}

/* Return true if `endpoints` has this address, port and protocol. */
static __always_inline bool is_endpoint(const union address *address, __be16 port, __u8 protocol) {
    struct endpoint key = {.address = *address, .port = port, .protocol = protocol};

    return endpoints.lookup(&key);
}

/* Return true if the packet comes from another load balancer, and is for a server on this machine. */
long is_between_endpoints(struct packet_meta *meta) {
    return meta && is_endpoint(&meta->source, 0, 0) &&
           is_endpoint(&meta->destination, meta->destination_port, meta->flow_protocol);
}

/*
 * Return true if the packet is for a local server that has the same address and port as a listener. Another load
 * balancer has then already chosen that server, or is checking it, so the packet must not be balanced again.
 */
static __always_inline bool is_for_local_server(struct packet_meta *meta) {
    return unlikely(HAIRPIN->shares_port) && CALL(is_between_endpoints, meta);
}
