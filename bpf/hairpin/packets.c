// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file parses and changes packets for entry/hairpin.c and the other files of this folder.
 */
#ifndef WITH_EXPLAIN

/* Give a frame the hairpin's MAC addresses for a receiver and a sender. Return false if it is too short. */
static __always_inline bool set_hairpin_macs(struct __sk_buff *skb, __u16 to, __u16 from) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return false;
    write_hairpin_mac(eth->h_dest, to);
    write_hairpin_mac(eth->h_source, from);
    return true;
}

/* Let the kernel forward a reply to a client that it routes, as if the reply had arrived from the public network. */
static __always_inline int to_transit(struct __sk_buff *skb) {
    struct ethhdr *eth = FRAME(skb);

    if ((void *)(eth + 1) > FRAME_END(skb))
        return TC_ACT_SHOT;
    write_mac(eth->h_dest, UPLINK->mac);
    write_hairpin_mac(eth->h_source, TRANSIT_ENTRANCE);
    return bpf_redirect(PUBLIC_IFINDEX, BPF_F_INGRESS);
}

/*
 * Lower the MSS of a SYN to what the hairpin carries, because on lo it is 64 KiB. Only the first TCP option is checked,
 * since that is where TCP stacks put the MSS.
 */
long clamp_mss(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet_meta *meta = call.values;
    struct {
        struct tcphdr tcp;
        __be16 option, size;
    } syn;

    if (!meta || !(meta->tcp_flags & TCP_SYN) || is_error_packet(meta))
        return 0;

    __u32 at = ETH_HLEN + meta->transport_offset;
    __u16 max_mss = HAIRPIN->mtu - meta->transport_offset - sizeof(syn.tcp);
    __be16 size = bpf_htons(max_mss);

    if (bpf_skb_load_bytes(skb, at, &syn, sizeof(syn)) || 4 * syn.tcp.doff < sizeof(syn) ||
        syn.option != bpf_htons(0x0204) || bpf_ntohs(syn.size) <= max_mss)
        return 0;
    bpf_skb_store_bytes(skb, at + sizeof(syn) - sizeof(size), &size, sizeof(size), 0);
    return bpf_l4_csum_replace(skb, at + TCP_CHECK, syn.size, size, sizeof(size));
}

/* This is wire_length() as a global function. */
long length_on_wire(struct call call) {
    struct __sk_buff *skb = call.ctx;
    struct packet packet;

    return load_packet(&packet, call.values, FRAME(skb), FRAME_END(skb), EITHER_VERSION) ? wire_length(skb, &packet)
                                                                                         : 0;
}

/*
 * Remember the ports of a first fragment, or give them to a following one, so that all fragments take the same path.
 * Return false if the first fragment has not been seen.
 */
long track_hairpin_fragments(struct packet_meta *meta) {
    if (!meta)
        return false;

    __u64 key = hash_mix(flow_hash(&meta->source, meta->protocol, NO_LISTENER) + meta->fragment_id) ^
                flow_hash(&meta->destination, 0, NO_LISTENER);
    __u32 ports = (__u32)meta->source_port << 16 | meta->destination_port;

    if (meta->fragment == FIRST_FRAGMENT)
        hairpin_notes.update(&key, &ports);

    __u32 *stored = hairpin_notes.lookup(&key);

    if (!stored)
        return false;
    meta->source_port = *stored >> 16;
    meta->destination_port = *stored;
    meta->flow_protocol = meta->protocol;
    return true;
}

/* Return the l4 listener whose address and port are the packet's source, or NO_LISTENER. */
long find_source_listener(struct packet_meta *meta) {
    if (!meta)
        return NO_LISTENER;

    struct packet_meta reversed = {.destination_port = meta->source_port, .flow_protocol = meta->flow_protocol};

    reversed.destination = meta->source;

    __u32 number = CALL(find_listener, &reversed);

    return listener_at(number)->mode == L4 ? number : NO_LISTENER;
}

/* This is socket_state() as a global function. */
long find_socket(struct call call) {
    return call.values ? socket_state(call.ctx, call.values) : NO_SOCKET;
}

/* Write the addresses and ports from the metadata into the packet, and decrement its TTL. */
static __always_inline long rewrite_from_meta(struct __sk_buff *skb, struct packet_meta *meta, const int version) {
    struct tuple tuple = {meta->source, meta->destination, meta->source_port, meta->destination_port};
    struct packet packet;

    if (!load_packet(&packet, meta, FRAME(skb), FRAME_END(skb), version))
        return 0;
    if (!is_error_packet(meta))
        update_l4_checksum_tc(skb, &packet, rewrite(&packet, &tuple, version), version);
    else if (rewrite_error(&packet, &tuple, version) && version == 6)
        bpf_csum_update(skb, csum_fold(HOP_LIMIT_CHANGE));
    return 0;
}

/* This is rewrite_from_meta() as a global function. */
enum verdict rewrite_hairpin(struct call call) {
    return BY_VERSION(rewrite_from_meta, call);
}

/*
 * Return the key in `hairpin_notes` that records that a local socket has sent datagrams from this port to this
 * listener.
 */
static __always_inline __u64 udp_request_key(const union address *client, __be16 port, __u16 listener) {
    return flow_hash(client, port, listener);
}

/* Return true for 127.0.0.0/8, and for IPv6 addresses in ::/64, which include ::1. */
static __always_inline bool is_loopback(const union address *address, int version) {
    return version == 4 ? address->bytes[12] == 127 : !address->halves[0];
}

/* Parse a packet for the hairpin. Return false if it cannot belong to a flow. */
static __always_inline bool parse_hairpin(struct __sk_buff *skb, struct packet_meta *meta) {
    pull_only_headers(skb);
    if (parse_link_layer(meta, FRAME(skb), FRAME_END(skb)) != UNDECIDED || meta->tags)
        return false;

    enum verdict verdict = CALL_ON(parse_private, skb, meta);

    if (verdict == OTHER_PROTOCOL)
        verdict = CALL_ON(parse_private_error, skb, meta);
    if (verdict != UNDECIDED && verdict != LATER_FRAGMENT)
        return false;
    return !is_loopback(&meta->source, meta->version) &&
           (meta->fragment == UNFRAGMENTED || CALL(track_hairpin_fragments, meta));
}

/* This is parse_hairpin() as a global function. */
long parse_for_hairpin(struct call call) {
    return call.values && parse_hairpin(call.ctx, call.values);
}
#endif
