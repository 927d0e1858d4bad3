// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* From a destination to its listener. Most packets meet a chain of no or one listener. */

#define CHAIN_MAX 64     /* listeners in a chain; gale/dataplane/directory_map.py refuses more */
#define CHAIN_FAST_MAX 4 /* of them, those that the fast path finds: both protocols of two destinations */

/* In one chain, the address tells the port. */
static __always_inline bool listens_to(const struct listener *listener, const struct packet_meta *meta) {
    return listener->protocol == meta->flow_protocol && address_equal(&listener->address, &meta->destination);
}

/* Sets `facts->listener`. With NULL, that is NO_LISTENER only if the chain has ended. */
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

/* Its number, or NO_LISTENER. */
long find_listener(struct packet_meta *meta) {
    if (!meta || (meta->version == 6 && is_mapped(&meta->destination)))
        return NO_LISTENER;

    __u16 number = first_listener(DIRECTORY, &meta->destination, meta->destination_port);

    for (int hop = 0; hop < CHAIN_MAX && number != NO_LISTENER; hop++) {
        const struct listener *listener = listener_at(number);

        if (listens_to(listener, meta))
            return number;
        number = listener->next;
    }
    return NO_LISTENER;
}
