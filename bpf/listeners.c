// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* From a destination to its listener. Most packets meet a chain of no or one listener. */

#define CHAIN_MAX 64 /* listeners in a chain; gale/dataplane/directory_map.py refuses more */
#define CHAIN_NEAR 4 /* of them, those that the fast path finds: both protocols of two destinations */

/* In one chain, the address tells the port. */
static __always_inline bool listens_to(const struct listener *listener, const struct facts *facts) {
    return listener->protocol == facts->flow_protocol && address_equal(&listener->address, &facts->destination);
}

/* Sets `facts->listener`. With NULL, that is NO_LISTENER only if the chain has ended. */
static __always_inline const struct listener *near_listener(struct facts *facts) {
    facts->listener = first_listener(DIRECTORY, &facts->destination, facts->destination_port);
#pragma unroll
    for (int hop = 0; hop < CHAIN_NEAR && facts->listener != NO_LISTENER; hop++) {
        const struct listener *listener = listener_at(facts->listener);

        if (likely(listens_to(listener, facts)))
            return listener;
        facts->listener = listener->next;
    }
    return NULL;
}

/* Its number, or NO_LISTENER. */
long find_listener(struct facts *facts) {
    if (!facts || (facts->version == 6 && is_mapped(&facts->destination)))
        return NO_LISTENER;

    __u16 number = first_listener(DIRECTORY, &facts->destination, facts->destination_port);

    for (int hop = 0; hop < CHAIN_MAX && number != NO_LISTENER; hop++) {
        const struct listener *listener = listener_at(number);

        if (listens_to(listener, facts))
            return number;
        number = listener->next;
    }
    return NO_LISTENER;
}
