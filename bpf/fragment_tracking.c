// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Ports for fragments that have none: the first fragment of a packet, which has them, leaves them in a table, by what a
 * receiver puts fragments together by (RFC 791, RFC 8200 4.5). Later ones are then treated like the first. One that
 * overtakes its first finds nothing.
 *
 * The table is shared by both directions and bounded; the least recently used entry makes room. A sender uses an
 * identification again, so an entry is good for as long as a receiver waits for the rest of a packet.
 */
#define FRAGMENT_LIFETIME (30 * JIFFIES_PER_S)

static __always_inline struct fragment_key fragment_key(const struct packet_meta *meta) {
    return (struct fragment_key){
        .source = meta->source,
        .destination = meta->destination,
        .id = meta->fragment_id,
        .protocol = meta->version == 4 ? meta->protocol : 0,
    };
}

/*
 * A receiver sees the packets of all clients as this load balancer's, and those of all nodes as the service's: what two
 * of them number alike would be put together (RFC 6864). So in l4 packets in fragments get numbers of gale's own.
 */
static __always_inline __u32 next_identification(const bool dry_run) {
    __u32 zero = 0;
    __u64 *last = identification.lookup(&zero);

    if (!last)
        return 0;
    return (dry_run ? *last : __sync_fetch_and_add(last, 1)) + 1;
}

/* Of a first fragment. `translated`: in l4. */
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

long remember_fragment(struct packet_meta *meta) {
    if (meta)
        remember_ports(meta, listener_at(meta->listener)->mode == L4, DRY_RUN);
    return 0;
}

/* Of a later fragment. UNDECIDED if its first one came here. */
long recall_ports(struct packet_meta *meta) {
    if (!meta)
        return LATER_FRAGMENT;

    struct fragment_key key = fragment_key(meta);
    struct fragment *ports = fragments.lookup(&key);

    if (!ports || (__u32)bpf_jiffies64() - ports->seen > FRAGMENT_LIFETIME)
        return LATER_FRAGMENT;
    meta->source_port = ports->source_port;
    meta->destination_port = ports->destination_port;
    meta->identification = ports->identification;
    meta->tcp_flags = 0;
    return UNDECIDED;
}

/* Of a fragment that is sent on. Returns by how much the sum over the whole packet changes. */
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
