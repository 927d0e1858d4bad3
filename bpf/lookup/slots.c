// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file maps a flow to its slot, and the slot to the node that owns it. gale-lb computes the slot tables, so the
 * lookup here is only a hash and an array access. Modes l2 and l3 do it for every packet, and l4 does it once for each
 * new flow.
 */

/* This is the result of a slot lookup. */
struct slot {
    __u32 page_index; /* This is the slot's position among the slots of all pages. */
    __u32 full_index; /* This is its index in a table of size SLOTS, which survives a resize. */
    __u32 owner;      /* This is the owner's node number, possibly with the flag MOVED. */
    __u32 hash;       /* This is the flow's hash. It selects the slot, except with client affinity. */
};

/*
 * Return the index in `active` for an l4 listener. NAT keeps the IP version, so each version may have other members.
 * If they have the same, both of a service's entries lead to one table.
 */
static __always_inline __u32 nat_table(const struct listener *listener, const int version) {
    return listener->service + (version == 6) * SERVICES;
}

/*
 * Return the owners of the slots in a page, or NULL. Only programs without l2 and l3 have pages in the hash map, so a
 * lookup there is paid at most once for each flow.
 */
static __always_inline const __u16 *owners_of(__u32 *page) {
    const struct page_owners *owners = slot_owners.lookup(page);

    if (unlikely(!owners))
        owners = more_owners.lookup(page);
    return (const __u16 *)owners;
}

/*
 * Look up a flow's slot in the table at `index` of `active`, and return false if there is none. `client` and
 * `client_port` are those of the flow, even if the packet comes from another machine.
 */
static __always_inline bool find_slot_in(const struct listener *listener, __u32 index, const union address *client,
                                         __be16 client_port, const int version, struct slot *slot, const bool dry_run) {
    __u32 *active_table = active.lookup(&index);

    if (!active_table)
        return false;

    __u32 hash = hash_flow(client, &listener->address, client_port, listener->port, listener->protocol, version);

    slot->hash = hash;
    if (unlikely(listener->affinity))
        hash = hash_client(client);
    slot->full_index = hash & SLOT_MASK;

    __u32 table = *(volatile __u32 *)active_table, slot_number = hash & table & 0xffff,
          page = (table >> 16) + slot_number / PAGE_SLOTS;
    const __u16 *owners = owners_of(&page);

    if (!owners)
        return false;
    slot->page_index = (table >> 16) * PAGE_SLOTS + slot_number;
    slot->owner = owners[slot_number % PAGE_SLOTS];
    if (dry_run)
        explain_slot(slot_number, slot->owner & ~MOVED);
    return true;
}

/* Look up the slot of an l2 or l3 flow. In those modes, both IP versions share one table. */
static __always_inline bool find_slot(const struct listener *listener, const union address *client, __be16 client_port,
                                      const int version, struct slot *slot, const bool dry_run) {
    return find_slot_in(listener, listener->service, client, client_port, version, slot, dry_run);
}

/* Return the owner of the slot that a hash selects. `table` is a value of the map `active`. */
static __always_inline __u16 owner_in(__u32 table, __u32 hash) {
    __u32 slot_number = hash & table & 0xffff, page = (table >> 16) + slot_number / PAGE_SLOTS;
    const __u16 *owners = owners_of(&page);

    return owners ? owners[slot_number % PAGE_SLOTS] & ~MOVED : NO_OWNER;
}

/* Return a pointer to a node's timestamp in `suspects`. */
static __always_inline __u32 *suspect_since(__u32 node) {
    return GLOBAL_ARRAY(__u32, suspects, node);
}

/* Return true if new l4 flows in this node's slots may have to go to another node (member_selection.c). */
static __always_inline bool is_suspect(__u32 node) {
    return *suspect_since(node);
}

/* Return the record of how a slot with the flag MOVED has moved, or NULL if there is none. */
static __always_inline const struct move *slot_move(const struct slot *slot) {
    __u32 page = slot->page_index / PAGE_SLOTS;
    const struct move *moves = (const struct move *)slot_moves.lookup(&page);

    return moves ? &moves[slot->page_index % PAGE_SLOTS] : NULL;
}

/* Return the node with this number, or NULL if there is none. The result for NO_OWNER is always NULL. */
static __always_inline struct node *node_at(__u32 number) {
    struct node *node = nodes.lookup(&number);

    return node && node->address ? node : NULL;
}

/* Return the owner of a new l4 flow's slot and store its number, or return NULL if the slot has no owner. */
static __always_inline struct node *choose_node(const struct listener *listener, const union address *client,
                                                __be16 client_port, const int version, __u32 *number,
                                                const bool dry_run) {
    struct slot slot;

    if (!find_slot_in(listener, nat_table(listener, version), client, client_port, version, &slot, dry_run))
        return NULL;
    *number = slot.owner & ~MOVED;
    return node_at(*number);
}
