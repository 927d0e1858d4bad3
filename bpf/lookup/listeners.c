// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file finds the listener for a packet's destination address, port and protocol, by walking a hash chain in the
 * directory (abi.h). Most chains are empty or have one listener.
 */

#define CHAIN_MAX 64     /* gale/dataplane/listening/directory_map.py refuses to build a longer chain. */
#define CHAIN_FAST_MAX 4 /* The fast path walks this far, which covers both protocols of two destinations. */

/* Return true if a listener matches the packet. Within one chain, the address determines the port. */
static __always_inline bool listens_to(const struct listener *listener, const struct packet_meta *meta) {
    return listener->protocol == meta->flow_protocol && address_equal(&listener->address, &meta->destination);
}

/*
 * Search the start of the chain, and set `meta->listener`. If the result is NULL, that field is NO_LISTENER only if the
 * whole chain has been searched.
 */
static __always_inline const struct listener *find_listener_fast(struct packet_meta *meta) {
    meta->listener = first_listener(DIRECTORY, &meta->destination, meta->destination_port);
#pragma unroll
    for (int hop = 0; hop < CHAIN_FAST_MAX && meta->listener != NO_LISTENER; hop++) {
        const struct listener *listener = listener_at(meta->listener);

        if (likely(listens_to(listener, meta)))
            return listener;
        meta->listener = listener->next;
    }
    return NULL;
}

/* Return the number of the packet's listener, or NO_LISTENER. */
long find_listener(struct packet_meta *meta) {
    if (!meta || (meta->version == 6 && is_mapped(&meta->destination)))
        return NO_LISTENER;

    __u16 number = first_listener(DIRECTORY, &meta->destination, meta->destination_port);

    for (int hop = 0; hop < CHAIN_MAX && number != NO_LISTENER; hop++) {
        const struct listener *listener = listener_at(number);

        /* This is listens_to() with a single branch, because the verifier follows each one for every hop. */
        if (!unknown_to_verifier((listener->protocol ^ meta->flow_protocol) |
                                 (listener->address.halves[0] ^ meta->destination.halves[0]) |
                                 (listener->address.halves[1] ^ meta->destination.halves[1])))
            return number;
        number = listener->next;
    }
    return NO_LISTENER;
}

/* Return the hash of the name of a listener's service. */
static __always_inline __u64 service_tag_of(const struct listener *listener) {
    return ((const __u64 *)DIRECTORY->service_tags)[listener->service & (SERVICES - 1)];
}
