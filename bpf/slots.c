// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* From a flow's slot to the node that owns it: in l2 and l3 for every packet, in l4 for a new flow. */

/* As a packet finds it. `owner`: with MOVED beside it, if it is. */
struct slot {
    __u32 page_index; /* among the slots of all pages */
    __u32 full_index; /* in a table of SLOTS, so that it outlasts a change of size */
    __u32 owner;
    __u32 hash; /* of the flow, which the slot follows from unless the service has client affinity */
};

/* `client`, `client_port`: of the flow, whoever the packet is from. */
static __always_inline bool find_slot(const struct listener *listener, const union address *client, __be16 client_port,
                                      const int version, struct slot *slot, const bool dry_run) {
    __u32 service = listener->service;
    __u32 *active_table = active.lookup(&service);

    if (!active_table)
        return false;

    __u32 hash = hash_flow(client, &listener->address, client_port, listener->port, listener->protocol, version);

    slot->hash = hash;
    if (unlikely(listener->affinity))
        hash = hash_client(client);
    slot->full_index = hash & (SLOTS - 1);

    __u32 table = *(volatile __u32 *)active_table, slot_number = hash & table & 0xffff,
          page = (table >> 16) + slot_number / PAGE_SLOTS;
    const __u16 *owners = (const __u16 *)slot_owners.lookup(&page);

    if (!owners)
        return false;
    slot->page_index = (table >> 16) * PAGE_SLOTS + slot_number;
    slot->owner = owners[slot_number % PAGE_SLOTS];
    if (dry_run)
        explain_slot(slot_number, slot->owner & ~MOVED);
    return true;
}

/* `table`: a value of `active`. */
static __always_inline __u16 owner_in(__u32 table, __u32 hash) {
    __u32 slot_number = hash & table & 0xffff, page = (table >> 16) + slot_number / PAGE_SLOTS;
    const __u16 *owners = (const __u16 *)slot_owners.lookup(&page);

    return owners ? owners[slot_number % PAGE_SLOTS] & ~MOVED : NO_OWNER;
}

static __always_inline __u32 *suspect_since(__u32 node) {
    return (__u32 *)SUSPECTS->since + (node & (NODES - 1));
}

/* l4: the new flows of this node's slots may have to go elsewhere (member_selection.c). */
static __always_inline bool is_suspect(__u32 node) {
    return *suspect_since(node);
}

/* Of a slot that is MOVED. */
static __always_inline const struct move *slot_move(const struct slot *slot) {
    __u32 page = slot->page_index / PAGE_SLOTS;
    const struct move *moves = (const struct move *)slot_moves.lookup(&page);

    return moves ? &moves[slot->page_index % PAGE_SLOTS] : NULL;
}

/* NULL if nobody has the number, as nobody has NO_OWNER. */
static __always_inline struct node *node_at(__u32 number) {
    struct node *node = nodes.lookup(&number);

    return node && node->address ? node : NULL;
}

/* For a new flow: the owner. NULL if there is none. */
static __always_inline struct node *choose_node(const struct listener *listener, const union address *client,
                                                __be16 client_port, const int version, __u32 *number,
                                                const bool dry_run) {
    struct slot slot;

    if (!find_slot(listener, client, client_port, version, &slot, dry_run))
        return NULL;
    *number = slot.owner & ~MOVED;
    return node_at(*number);
}

static __always_inline bool has_address(const struct node *node, const int version) {
    return version == 4 || node->address6.halves[0] || node->address6.halves[1];
}
