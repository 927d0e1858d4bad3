// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file tracks IP fragments, so that all fragments of a packet go to the same place without being reassembled. Only
 * the first fragment has the ports. It stores them in a table, under the key by which a receiver reassembles fragments
 * (RFC 791, RFC 8200 4.5), and the following fragments are then treated like it. A fragment that overtakes the first
 * one finds no entry.
 *
 * Both directions share the table, which evicts the least recently used entry when it is full. Senders reuse fragment
 * IDs, so an entry is valid only for as long as a receiver would wait for the rest of a packet.
 */
#define FRAGMENT_LIFETIME TICKS(30)

/* Return the key of the packet that a fragment belongs to. IPv6 does not include the protocol. */
static __always_inline struct fragment_key fragment_key(const struct packet_meta *meta) {
    return (struct fragment_key){
        .source = meta->source,
        .destination = meta->destination,
        .id = meta->fragment_id,
        .protocol = meta->version == 4 ? meta->protocol : 0,
    };
}

/*
 * Return a new fragment ID. After NAT, all clients appear to be the load balancer and all nodes appear to be the
 * service. If two of them used the same ID, the receiver would mix up their fragments (RFC 6864). So in l4, fragmented
 * packets get IDs that gale assigns.
 */
static __always_inline __u32 next_identification(const bool dry_run) {
    __u32 zero = 0;
    __u64 *last = identification.lookup(&zero);

    if (!last)
        return 0;
    return (dry_run ? *last : fetch_and_increment(last)) + 1;
}

/* Store the ports of a first fragment. If `translated` is true, as it is in l4, also assign the packet a new ID. */
static __always_inline void remember_ports(struct packet_meta *meta, bool translated, const bool dry_run) {
    struct fragment_key key = fragment_key(meta);
    struct fragment *before = fragments.lookup(&key);
    struct fragment ports = {
        .source_port = meta->source_port,
        .destination_port = meta->destination_port,
        .seen = bpf_jiffies64(),
    };

    if (translated && before && ports.seen - before->seen <= FRAGMENT_LIFETIME)
        ports.identification = before->identification;
    if (translated && !ports.identification)
        ports.identification = next_identification(dry_run);
    meta->identification = ports.identification;
    if (!dry_run)
        fragments.update(&key, &ports);
}

/* Store the ports of a first fragment from a client. */
long remember_fragment(struct packet_meta *meta) {
    if (meta)
        remember_ports(meta, listener_at(meta->listener)->mode == L4, DRY_RUN);
    return 0;
}

/*
 * Give a non-first fragment the ports of its first one. Return UNDECIDED on success, and LATER_FRAGMENT if the first
 * one has not been seen.
 */
enum verdict recall_ports(struct packet_meta *meta) {
    if (!meta)
        return LATER_FRAGMENT;

    struct fragment_key key = fragment_key(meta);
    struct fragment *ports = fragments.lookup(&key);

    if (!ports || ticks_since(ports->seen, bpf_jiffies64()) > FRAGMENT_LIFETIME)
        return LATER_FRAGMENT;
    meta->source_port = ports->source_port;
    meta->destination_port = ports->destination_port;
    meta->identification = ports->identification;
    meta->tcp_flags = 0;
    return UNDECIDED;
}

/*
 * Write the new ID into a fragment that is being forwarded. Return the change to the sum over the whole packet, which
 * TC needs for CHECKSUM_COMPLETE.
 */
static __always_inline __u64 set_identification(const struct packet *packet, const int version) {
    if (!packet->identification)
        return 0;
    if (version == 4) {
        __be16 id = bpf_htons(packet->identification);

        packet->ip->check = csum_apply(packet->ip->check, csum_change16(packet->ip->id, id));
        packet->ip->id = id;
        return 0;
    }

    struct extension *header = (void *)packet->ip6 + (packet->fragment_offset & OFFSET_MASK);
    __be32 id = bpf_htonl(packet->identification), before;

    if ((void *)(header + 1) > packet->end)
        return 0;
    before = header->id;
    header->id = id;
    return csum_change32(before, id);
}
