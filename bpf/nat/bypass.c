// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file leaves the new connections of a BYPASSED listener to the machine, where another load balancer such as
 * HAProxy may still run (gale/core/machine/bypass.py). Flows that gale has opened before go on.
 */

/*
 * Return true if a packet begins a new connection. The entry of an earlier one from the same port is then freed, or it
 * would take the following packets.
 */
long begins_connection(struct packet_meta *meta) {
    struct flow_match match;

    if (!meta || is_error_packet(meta) || !can_open_flow(meta))
        return false;

    __u16 named = SPLICING && meta->protocol == IPPROTO_TCP ? named_listener_of(meta, meta->listener, false) : 0;
    __u16 listener = named ?: meta->listener;

    if (!find_flow(&meta->source, meta->source_port, listener, &match))
        return true;
    if (!(match.word & ENDED) && node_of(&match) && !is_expired(match.word, meta->protocol, listener, bpf_jiffies64()))
        return false;
    if (!DRY_RUN)
        __sync_val_compare_and_swap(&match.entry->word, match.word, freed_word(match.word));
    return true;
}

/* Return true if a client's packet must go to the kernel instead of opening a flow. */
static __always_inline bool takes_bypass(struct packet_meta *meta) {
    return unlikely(listener_at(meta->listener)->splicing & BYPASSED) && CALL(begins_connection, meta);
}
