// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file delivers packets to servers on this machine, including ports that the kernel's NAT leads elsewhere, as
 * Docker's published ports and Kubernetes' node ports do.
 *
 * The kernel undoes its NAT after the last TC hook if a reply is addressed to this machine, and gale's SNAT addresses
 * are this machine's. So packets for a published port get an alias as their source. An alias stands for one SNAT
 * address, and is routed into the hairpin. The reply is then forwarded there, with the kernel's NAT already undone:
 *
 *     lo -> source becomes its alias -> far end -> the kernel's DNAT -> container
 *     lo <- alias becomes the source <- near end <- far end <- the kernel undoes its DNAT <- container
 *
 * Other servers must go on seeing the SNAT address, and only the kernel knows which ports it translates. To find out,
 * gale delivers a packet with a TTL of 1. A local socket accepts it. If the kernel would have to forward it, it sends
 * "time exceeded" instead. gale then marks the port as published, and sends the quoted packet again from the alias.
 */
#ifndef WITH_EXPLAIN

/* An ICMP error of Linux quotes the whole of a packet up to this size. */
#define QUOTED_WHOLE(version) ((version) == 4 ? 548 : QUOTED_6)
#define RETEST_UDP_AFTER TICKS(10) /* A published UDP port is tested again this often. */

/* Return the flags of a server in `endpoints`, or NULL if it is not there. */
static __always_inline __u8 *endpoint_flags(const union address *address, __be16 port, __u8 protocol) {
    struct endpoint key = {.address = *address, .port = port, .protocol = protocol};

    return endpoints.lookup(&key);
}

/* Return the alias of a SNAT address, or the SNAT address of an alias. Return NULL for other addresses. */
static __always_inline const union address *counterpart_of(const union address *address) {
    union address key = *address;

    return aliases.lookup(&key);
}

/* Return the key in `hairpin_notes` that records that DNAT has led a connection to a local socket. */
static __always_inline __u64 accepted_key(const union address *client, __be16 client_port, __be16 server_port) {
    return hash_mix(flow_hash(client, client_port, NO_LISTENER) + server_port);
}

/* Return the key that records when a flow last sent a datagram from a SNAT port that is also in local use. */
static __always_inline __u64 shared_port_key(const struct packet_meta *meta, __be16 snat_port, __be16 server_port) {
    return ~accepted_key(&meta->source, snat_port, server_port);
}

/* Return true if a service or a socket of this machine would receive a datagram. */
static __always_inline bool has_local_receiver(struct __sk_buff *skb, struct packet_meta *meta) {
    return CALL(find_listener, meta) != NO_LISTENER || CALL_ON(find_socket, skb, meta) != NO_SOCKET;
}

/*
 * Note a flow's datagram to a local server if its SNAT port is also that of a service or a socket, which may be the
 * server's own. The search for a port cannot avoid these, because it may have run on another load balancer.
 */
long note_shared_port(struct call call) {
    const struct packet_meta *meta = call.values;

    if (!meta || meta->protocol != IPPROTO_UDP || address_equal(&meta->source, &meta->destination))
        return 0;

    struct packet_meta reply = *meta;
    __u64 key = shared_port_key(meta, meta->source_port, meta->destination_port);
    __u32 now = bpf_jiffies64();

    reply.destination = meta->source;
    reply.source_port = meta->destination_port;
    reply.destination_port = meta->source_port;
    return has_local_receiver(call.ctx, &reply) ? hairpin_notes.update(&key, &now) : 0;
}

/* Return true if a local server's datagram to a SNAT address is a reply in a flow. */
static __always_inline bool replies_to_flow(struct __sk_buff *skb, struct packet_meta *meta) {
    if (!has_local_receiver(skb, meta))
        return true;

    __u64 key = shared_port_key(meta, meta->destination_port, meta->source_port);
    const __u32 *noted = hairpin_notes.lookup(&key);

    return noted && was_within(*noted, bpf_jiffies64(), TIMEOUT_ANSWERED);
}

/*
 * Give a local UDP server's reply the server's address. If its socket is bound to all addresses, the kernel has used
 * the destination as the source, because that is local. Datagrams for a service or a local client stay as they are. If
 * a flow and a local client have the same port, the reply goes to the one that has sent to the server last.
 */
long restore_reply_source(struct call call) {
    struct packet_meta *meta = call.values;

    if (!meta || meta->protocol != IPPROTO_UDP || !address_equal(&meta->source, &meta->destination) ||
        !counterpart_of(&meta->destination))
        return 0;

    union address key = {
        .words = {bpf_htonl(1 << 24), 0, 0, bpf_htonl(meta->version << 16 | bpf_ntohs(meta->source_port))}};
    const union address *server = aliases.lookup(&key); /* The key is 100::VERSION:PORT. */

    if (!server || address_equal(server, &meta->source) || !replies_to_flow(call.ctx, meta)) {
        __u64 request = shared_port_key(meta, meta->source_port, meta->destination_port);

        return hairpin_notes.delete(&request);
    }
    meta->source = *server;
    return CALL_ON(rewrite_hairpin, call.ctx, meta);
}

/* Change the TTL or hop limit of a packet. */
long set_ttl(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;
    struct iphdr *ip4 = FRAME(skb) + ETH_HLEN;

    if (!meta || (void *)(ip4 + 1) > FRAME_END(skb))
        return 0;
    if (meta->version == 4) {
        ip4->check = csum_apply(ip4->check, csum_change16(bpf_htons(ip4->ttl << 8), bpf_htons(meta->ttl << 8)));
        ip4->ttl = meta->ttl;
        return 0;
    }
    return bpf_skb_store_bytes(skb, ETH_HLEN + __builtin_offsetof(struct ipv6hdr, hop_limit), &meta->ttl, 1,
                               BPF_F_RECOMPUTE_CSUM);
}

/* Give a packet the alias of its source, and pass it to the kernel from the hairpin's far end. */
static __always_inline int send_from_alias(struct __sk_buff *skb, struct packet_meta *meta) {
    const union address *alias = counterpart_of(&meta->source);

    if (!alias || !set_hairpin_macs(skb, FOR_PRIVATE_SIDE, FROM_ALIAS))
        return TC_ACT_SHOT;
    meta->source = *alias;
    meta->ttl = REPLY_TTL;
    CALL_ON(set_ttl, skb, meta);
    CALL_ON(rewrite_hairpin, skb, meta);
    return bpf_redirect(HAIRPIN->far, BPF_F_INGRESS);
}

/*
 * Return true if a packet for a published port should test it again, because a local program may have taken the port
 * over. Each new TCP connection does. Datagrams rarely do, since one that is sent again may lose its place in the
 * order.
 */
static __always_inline bool tests_again(const struct packet_meta *meta) {
    if (!can_open_flow(meta) || meta->fragment != UNFRAGMENTED || meta->length > QUOTED_WHOLE(meta->version))
        return false;
    if (meta->protocol == IPPROTO_TCP)
        return true;

    __u64 key = hash_mix(flow_hash(&meta->destination, meta->destination_port, NO_LISTENER));
    __u32 now = bpf_jiffies64(), *tested = hairpin_notes.lookup(&key);

    if (tested && ticks_since(*tested, now) < RETEST_UDP_AFTER)
        return false;
    hairpin_notes.update(&key, &now);
    return true;
}

/* Handle a packet on lo that may be for a server on this machine, and return its TC action. */
long to_local_server(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    const __u8 *flags = meta ? endpoint_flags(&meta->destination, meta->destination_port, meta->flow_protocol) : NULL;

    if (!flags || *flags & IN_CONTAINER || !counterpart_of(&meta->source))
        return TC_ACT_UNSPEC;
    CALL_ON(note_shared_port, skb, meta);
    if (*flags & PUBLISHED && !tests_again(meta)) {
        __u64 key = accepted_key(&meta->source, meta->source_port, meta->destination_port);
        bool is_local = is_connected(CALL_ON(find_socket, skb, meta)) ||
                        (meta->protocol == IPPROTO_TCP && hairpin_notes.lookup(&key));

        return is_local ? TC_ACT_UNSPEC : send_from_alias(skb, meta);
    }
    meta->ttl = 1;
    CALL_ON(set_ttl, skb, meta);
    return TC_ACT_UNSPEC;
}

/*
 * Compute a packet's transport checksum anew. A packet that an ICMP error has quoted may have had an unfinished one,
 * which was left to a NIC.
 */
long recompute_checksum(struct call call) {
    struct __sk_buff *skb = call.ctx;
    const struct packet_meta *meta = call.values;
    __u32 zero = 0;
    struct fragment_buffer *buffer = fragment_buffer.lookup(&zero);

    if (!meta || !buffer)
        return 0;

    bool udp = meta->protocol == IPPROTO_UDP;
    __u32 at = ETH_HLEN + meta->transport_offset, size = bounded_length(meta->length - meta->transport_offset);
    __u32 check_at = at + (udp ? UDP_CHECK : TCP_CHECK);
    __u64 sum = bpf_htons(meta->protocol) + bpf_htons(size);

    sum += meta->version == 4 ? (__u64)meta->source.words[3] + meta->destination.words[3]
                              : address_sum(&meta->source) + address_sum(&meta->destination);
    if (bpf_skb_store_bytes(skb, check_at, &zero, sizeof(__be16), 0) ||
        bpf_skb_load_bytes(skb, at, buffer->bytes, size))
        return 0;
    __builtin_memset(buffer->bytes + size, 0, sizeof(__be32)); /* The helper sums whole words. */
#pragma unroll
    for (__u32 done = 0; done < QUOTED_6; done += CSUM_CHUNK)
        if (done < size)
            sum += (__u32)bpf_csum_diff(NULL, 0, (void *)buffer->bytes + done,
                                        bounded_size((size - done + 3) & ~3, CSUM_CHUNK), 0);

    __be16 check = (__u16)~csum_fold(sum) ?: 0xffff;

    return bpf_skb_store_bytes(skb, check_at, &check, sizeof(check), 0);
}

/* Return true if an ICMP error says "time exceeded in transit". */
static __always_inline bool is_time_exceeded(struct __sk_buff *skb, const struct packet_meta *meta) {
    __be16 type_and_code = 0;

    bpf_skb_load_bytes(skb, ETH_HLEN + meta->transport_offset, &type_and_code, sizeof(type_and_code));
    return type_and_code == (meta->version == 4 ? bpf_htons(0x0b00) : bpf_htons(0x0300));
}

/*
 * Note that a local socket has answered a SYN or a datagram. With TCP, that concerns only this connection, because
 * kube-proxy may lead others of the same port elsewhere. It needs a note only if DNAT hides its socket.
 */
long note_local_socket(struct call call) {
    const struct packet_meta *meta = call.values;
    __u8 *flags = meta ? endpoint_flags(&meta->source, meta->source_port, meta->protocol) : NULL;

    if (!flags)
        return 0;
    if (meta->protocol != IPPROTO_TCP) {
        if (*flags & PUBLISHED)
            *flags &= ~PUBLISHED;
        return 0;
    }

    struct packet_meta request = *meta;
    __u64 key = accepted_key(&meta->destination, meta->destination_port, meta->source_port);
    __u32 nothing = 0;

    request.source = meta->destination;
    request.source_port = meta->destination_port;
    request.destination = meta->source;
    request.destination_port = meta->source_port;
    if (!is_connected(CALL_ON(find_socket, call.ctx, &request)))
        hairpin_notes.update(&key, &nothing);
    return 0;
}

/* Handle an ICMP error that this machine's kernel has sent on lo. Return NO_ACTION unless it is the result of a test.
 */
long resend_from_alias(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    __u8 *flags = meta ? endpoint_flags(&meta->source, meta->source_port, meta->flow_protocol) : NULL;

    if (!flags || !counterpart_of(&meta->destination) || !is_time_exceeded(skb, meta))
        return NO_ACTION;

    __u64 key = accepted_key(&meta->destination, meta->destination_port, meta->source_port);

    *flags |= PUBLISHED;
    hairpin_notes.delete(&key);
    if (bpf_skb_adjust_room(skb, -(meta->transport_offset + (int)sizeof(struct icmp_header)), BPF_ADJ_ROOM_MAC, 0))
        return TC_ACT_SHOT;
    *meta = (struct packet_meta){};
    /* A packet that was too long to be quoted whole is lost. */
    if (!CALL_ON(parse_for_hairpin, skb, meta) || meta->fragment != UNFRAGMENTED)
        return finish_tc(TTL_EXPIRED);
    CALL_ON(recompute_checksum, skb, meta);
    return send_from_alias(skb, meta);
}

/* Turn a reply to an alias into one to its SNAT address, and handle it on lo like that of any local server. */
long from_published_port(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    const union address *source = meta ? counterpart_of(&meta->destination) : NULL;
    void *frame = FRAME(skb);

    if (!source || frame + ETH_HLEN > FRAME_END(skb))
        return TC_ACT_SHOT;
    write_mac(frame, 0);
    meta->destination = *source;
    CALL_ON(rewrite_hairpin, skb, meta);
    return bpf_redirect(LOOPBACK_IFINDEX, BPF_F_INGRESS);
}
#endif
