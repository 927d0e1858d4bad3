// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Mode l4: packets that look like those of a service or a flow, and belong to a connection of the machine itself.
 * gale/dataplane/own_ports.py avoids most. Some programs choose their own ports, and some connections are older.
 */

#define NO_SOCKET 0

/* The state of the socket that the kernel would give the packet to. A connected one of UDP is "established" too. */
static __always_inline __u32 socket_state(void *ctx, const struct packet_meta *meta) {
    struct bpf_sock_tuple tuple = {};
    __u32 size = meta->version == 4 ? sizeof(tuple.ipv4) : sizeof(tuple.ipv6), state;
    struct bpf_sock *socket;

    if (meta->version == 4) {
        tuple.ipv4.saddr = meta->source.words[3];
        tuple.ipv4.daddr = meta->destination.words[3];
        tuple.ipv4.sport = meta->source_port;
        tuple.ipv4.dport = meta->destination_port;
    } else {
        __builtin_memcpy(&tuple, meta, sizeof(tuple.ipv6));
    }
    /* The two kinds of socket may not meet in one instruction. */
    if (meta->flow_protocol == IPPROTO_UDP) {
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
_Static_assert(__builtin_offsetof(struct packet_meta, destination_port) == 34, "facts begin as a tuple of IPv6 does");

/* A datagram for a service that opens no flow: it answers the machine or, on one interface, the flow of a client. */
long is_host_datagram(struct call call) {
    struct packet_meta *meta = call.values;
    const struct listener *listener = meta ? listener_at(meta->listener) : NULL;
    struct reply_flow reply;

    if (!listener || listener->floating)
        return false;
    if (is_own_address(&meta->destination, meta->version) &&
        find_reply_flow(&meta->source, meta->source_port, &meta->destination, meta->destination_port, meta->protocol,
                        meta->version, &reply))
        return true;
    return socket_state(call.ctx, meta) == BPF_TCP_ESTABLISHED;
}

static __always_inline bool is_connected(__u32 state) {
    const __u32 unconnected = 1 << NO_SOCKET | 1 << BPF_TCP_LISTEN | 1 << BPF_TCP_CLOSE | 1 << BPF_TCP_TIME_WAIT;

    return !(unconnected >> (state & 31) & 1);
}

/* A node's packet for the machine, whose connection may have the port of a flow that is over. */
long is_host_reply(struct call call) {
    struct __sk_buff *skb = call.ctx;

    return call.values && skb->ifindex != HAIRPIN->far && is_connected(socket_state(skb, call.values));
}

static __always_inline bool is_endpoint(const union address *address, __be16 port, __u8 protocol) {
    struct endpoint key = {.address = *address, .port = port, .protocol = protocol};

    return endpoints.lookup(&key);
}

long is_between_endpoints(struct packet_meta *meta) {
    return meta && is_endpoint(&meta->source, 0, 0) &&
           is_endpoint(&meta->destination, meta->destination_port, meta->flow_protocol);
}

/* A load balancer has chosen this machine's server, or checks it, and a listener has the same address and port. */
static __always_inline bool is_for_local_server(struct packet_meta *meta) {
    return unlikely(HAIRPIN->shares_port) && CALL(is_between_endpoints, meta);
}
