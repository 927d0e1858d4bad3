// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file lets the fast paths count the bytes of logged connections. A connection's record is in a hash map
 * (connection_log.c), and looking it up costs several times as much as forwarding a packet. So an active connection
 * also has a counter in the array `byte_counters`, which takes one memory access.
 *
 * A counter holds a position for each direction. In TCP that is the sequence number after the last byte, and in UDP it
 * is a running total. The record remembers up to which positions it has counted, so it can catch up at any time, and
 * catching up twice does no harm.
 *
 * A counter's index depends only on its key. It therefore outlives its flow's eviction, a restart, and a conversion of
 * the flow tables. If another active connection has the counter, packets go to the record directly.
 */
#ifndef WITH_EXPLAIN

/* Return the only counter that a connection can have, whoever has it now. */
static __always_inline struct byte_counter *counter_for(const union address *client, __be16 client_port,
                                                        __u16 listener) {
    __u64 mixed = (client->halves[0] * HASH_SEED ^ client->halves[1]) + ((__u32)client_port << 16 | listener);
    __u32 index = hash_mix(mixed) & (BYTE_COUNTERS - 1);

    return byte_counters.lookup(&index);
}

/* Return a connection's counter, or NULL if it has none. */
static __always_inline struct byte_counter *counter_of(const union address *client, __be16 client_port,
                                                       __u16 listener) {
    struct byte_counter *counter = counter_for(client, client_port, listener);

    if (!counter)
        return NULL;

    struct byte_counter owner = {.word = read_word(&counter->word)};

    return owner.client_port == client_port && owner.listener == listener && address_equal(&counter->client, client)
               ? counter
               : NULL;
}

/*
 * A packet that crosses a multiple of this many bytes goes to the record, so that a counter is never FIN_WINDOW ahead
 * of it.
 */
#define COUNTER_SPAN (FIN_WINDOW / 2)
#define COUNTER_IDLE TICKS(20) /* After this long without a packet, a counter may go to another connection. */

/* This describes a packet for add_to_counter(). */
struct counted_packet {
    union address client;
    __be16 client_port;
    __u16 listener;
    __u32 sequence, size; /* `size` is that of the payload. */
    __u16 direction, is_tcp;
};

/* Add a packet to its connection's counter. Return false if it has to go to the record instead. */
long add_to_counter(struct counted_packet *counted) {
    struct byte_counter *counter =
        counted ? counter_of(&counted->client, counted->client_port, counted->listener) : NULL;

    if (!counter)
        return false;

    __u32 *next = &counter->next[counted->direction & 1], now = bpf_jiffies64();
    __u32 before = *next, after = (counted->is_tcp && counted->size ? counted->sequence : before) + counted->size;

    /* The second condition keeps this from writing to a counter while another connection takes it. */
    if ((before ^ after) >= COUNTER_SPAN || raw_age(counter->seen, now) >= COUNTER_IDLE / 2)
        return false;
    if (!counted->is_tcp)
        __sync_fetch_and_add(next, counted->size);
    else if (after > before) /* Otherwise it is a retransmission. */
        *next = after;
    counter->seen = now;
    return true;
}
#endif

/*
 * Count a packet from the middle of a logged flow. Return false if it has to go to the record instead.
 * After true, a datagram must not go there too.
 */
static __always_inline bool count_logged(const struct packet *packet, const union address *client, __be16 client_port,
                                         __u16 listener, const enum direction direction) {
#ifdef WITH_EXPLAIN
    return false;
#else
    const struct tcphdr *tcp = packet->transport;
    struct counted_packet counted = {*client, client_port, listener, .direction = direction};
    int size = packet->length - packet->transport_offset - sizeof(struct udphdr);

    if (packet->protocol == IPPROTO_TCP) {
        if ((void *)(tcp + 1) > packet->end)
            return false;
        size = payload_size(&packet->meta, tcp);
        counted.sequence = bpf_ntohl(tcp->seq);
        counted.is_tcp = true;
    }
    counted.size = size;
    return size >= 0 && CALL(add_to_counter, &counted);
#endif
}
