// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4: packets that look like those of a service or a flow, and belong to a connection of the machine itself.
 * gale/dataplane/own_ports.py avoids most. Some programs choose their own ports, and some connections are older.
 */

#define NO_SOCKET 0

/* The state of the socket that the kernel would give the packet to. A connected one of UDP is "established" too. */
static __always_inline __u32 socket_state(void *ctx, const struct facts *facts) {
    struct bpf_sock_tuple tuple = {};
    __u32 size = facts->version == 4 ? sizeof(tuple.ipv4) : sizeof(tuple.ipv6), state;
    struct bpf_sock *socket;

    if (facts->version == 4) {
        tuple.ipv4.saddr = facts->source.words[3];
        tuple.ipv4.daddr = facts->destination.words[3];
        tuple.ipv4.sport = facts->source_port;
        tuple.ipv4.dport = facts->destination_port;
    } else {
        __builtin_memcpy(&tuple, facts, sizeof(tuple.ipv6));
    }
    /* The two kinds of socket may not meet in one instruction. */
    if (facts->flow_protocol == IPPROTO_UDP) {
        if (!(socket = bpf_sk_lookup_udp(ctx, &tuple, size, BPF_F_CURRENT_NETNS, 0)))
            return NO_SOCKET;
        state = socket->state;
        asm volatile("" : "+r"(state));
    } else {
        if (!(socket = bpf_skc_lookup_tcp(ctx, &tuple, size, BPF_F_CURRENT_NETNS, 0)))
            return NO_SOCKET;
        state = socket->state;
    }
    bpf_sk_release(socket);
    return state;
}
_Static_assert(__builtin_offsetof(struct facts, destination_port) == 34, "facts begin as a tuple of IPv6 does");

/* A datagram for a service that opens no flow: it answers the machine or, on one interface, the flow of a client. */
long is_own_datagram(struct call call) {
    struct facts *facts = call.values;
    const struct listener *listener = facts ? listener_at(facts->listener) : NULL;
    struct answer answer;

    if (!listener || listener->floating)
        return false;
    if (is_own(&facts->destination, facts->version) &&
        find_answer(&facts->source, facts->source_port, &facts->destination, facts->destination_port, facts->protocol,
                    facts->version, &answer))
        return true;
    return socket_state(call.ctx, facts) == BPF_TCP_ESTABLISHED;
}

static __always_inline bool is_connected(__u32 state) {
    const __u32 unconnected = 1 << NO_SOCKET | 1 << BPF_TCP_LISTEN | 1 << BPF_TCP_CLOSE | 1 << BPF_TCP_TIME_WAIT;

    return !(unconnected >> (state & 31) & 1);
}

/* A node's packet for the machine, whose connection may have the port of a flow that is over. */
long is_own_answer(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return call.values && skb->ifindex != HAIRPIN->far && is_connected(socket_state(skb, call.values));
}

static __always_inline bool is_endpoint(const union address *address, __be16 port, __u8 protocol) {
    struct endpoint key = {.address = *address, .port = port, .protocol = protocol};

    return endpoints.lookup(&key);
}

long is_between_endpoints(struct facts *facts) {
    return facts && is_endpoint(&facts->source, 0, 0) &&
           is_endpoint(&facts->destination, facts->destination_port, facts->flow_protocol);
}

/* A load balancer has chosen this machine's server, or checks it, and a listener has the same address and port. */
static __always_inline bool is_for_own_server(struct facts *facts) {
    return unlikely(HAIRPIN->shares_port) && CALL(is_between_endpoints, facts);
}
