// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file keeps a client of an l4 service with affinity on the member that has its open flows, even if its slot has
 * moved. The flow tables cannot be searched by address, so `affinities` lists some flows of each client, called its
 * anchors. A new flow follows them if the flow tables say that one is still open. So nothing has to happen when a flow
 * ends, and a stale entry does no harm.
 *
 * A TCP flow becomes an anchor when its client completes the handshake, which a spoofed SYN never does. gale-lb also
 * offers all established flows about once a second. That adds UDP flows, the copies from other load balancers, and
 * flows that found the list full or lost a race between CPUs. It also keeps idle clients from being evicted.
 */

/* Return true if a listener's flows may follow anchors. Without such a service, the verifier removes this code. */
static __always_inline bool has_affinity(const struct listener *listener) {
    return AFFINITIES > 1 && listener->affinity;
}

/* This identifies a flow of a client to a node. */
struct anchor {
    union address client;
    __be16 port;
    __u16 listener, node;
};
#define ANCHOR_OF(meta) (&(struct anchor){(meta)->source, (meta)->source_port, (meta)->listener, (meta)->node})

/* Return the entry of a flow's member, or NULL if no client may stay there. */
static __always_inline struct connection_count *sticky_member_of(const struct anchor *flow) {
    __u64 key = service_tag_of(listener_at(flow->listener)) ^ (flow->node << 8 | (is_mapped(&flow->client) ? 4 : 6));

    return connection_counts.lookup(&key);
}

/* Return a flow's state word if it is valid as an anchor: it is open, and its client may stay. Otherwise return 0. */
long anchor_state(struct anchor *flow) {
    struct flow_match match;
    __u64 word = 0;

    if (!flow || !flow->listener || !find_flow(&flow->client, flow->port, flow->listener, &match) ||
        match.node != flow->node)
        return 0;

    const struct listener *listener = listener_at(flow->listener);
    const struct node *node = node_of(&match);

    bool is_valid = node &&
                    path_of(&match, &flow->client, flow->port, listener, flow->listener, listener->protocol, node,
                            is_mapped(&flow->client) ? 4 : 6, &word) &&
                    !(word & ENDED) && !is_expired(word, listener->protocol, flow->listener, bpf_jiffies64()) &&
                    sticky_member_of(flow);

    return is_valid ? word : 0;
}

/* Return the index of a client's first anchor that is valid, or that is not. Return ANCHORS if there is none. */
static __always_inline __u64 find_anchor(const struct affinity *affinity, const union address *client,
                                         const bool valid) {
    struct anchor flow = {*client, .node = affinity->node};
    __u64 index = 0;

#pragma unroll
    for (; index < ANCHORS; index++) {
        flow.port = affinity->anchors[index];
        flow.listener = affinity->anchors[index] >> 16;
        if (!!CALL(anchor_state, &flow) == valid)
            break;
    }
    return unknown_to_verifier(index);
}

/* Make a flow an anchor, unless its client has enough of them or has to stay with another member. */
long offer_anchor(struct anchor *flow) {
    const struct connection_count *member = flow ? sticky_member_of(flow) : NULL;

    if (!member)
        return 0;

    struct affinity_key key = {flow->client, listener_at(flow->listener)->service};
    struct affinity *affinity = affinities.lookup(&key); /* This also marks the entry as recently used. */
    __u32 anchor = flow->listener << 16 | flow->port;

    if (member->is_closing)
        return 0;
    if (!affinity) {
        struct affinity first = {flow->node, {anchor}};

        return affinities.insert(&key, &first);
    }
    if (affinity->node != flow->node && find_anchor(affinity, &flow->client, true) < ANCHORS)
        return 0;
    affinity->node = flow->node;
#pragma unroll
    for (int index = 0; index < ANCHORS; index++)
        if (affinity->anchors[index] == anchor)
            return 0;

    __u64 unused = find_anchor(affinity, &flow->client, false);

    if (unused < ANCHORS)
        affinity->anchors[unused] = anchor;
    return 0;
}

/* Offer a forwarded packet's flow as an anchor, if its client has completed a handshake with the node or with gale. */
long offer_if_proven(struct packet_meta *meta) {
    return meta && has_affinity(listener_at(meta->listener)) &&
           (is_own_syn(meta) || CALL(anchor_state, ANCHOR_OF(meta)) & ESTABLISHED) &&
           CALL(offer_anchor, ANCHOR_OF(meta));
}
