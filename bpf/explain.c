// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file records the packet path's decisions in the map `explanation`, for `gale-ctl explain` (see explain.h).
 * Callers use these functions only in a dry run, so they cost forwarded packets nothing.
 */

/* Return the explanation that is being written. */
static __always_inline struct explanation *current_explanation(void) {
    __u32 zero = 0;

    return explanation.lookup(&zero);
}

/* Clear the explanation before a packet is processed. */
static __always_inline void clear_explanation(void) {
    struct explanation *result = current_explanation();

    if (result)
        *result = (struct explanation){};
}

/* Record the packet's listener. */
static __always_inline void explain_listener(__u16 number, const struct listener *listener) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= FOUND_LISTENER;
    result->listener = number;
    result->service = listener->service;
    result->mode = listener->mode;
}

/* Record the packet's slot and its owner, which may be NO_OWNER. */
static __always_inline void explain_slot(__u32 slot, __u32 owner) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= owner == NO_OWNER ? FOUND_SLOT : FOUND_SLOT | FOUND_NODE;
    result->slot = slot;
    result->node = owner;
}

/* Record the node that gets the packet, which need not be the slot's owner. */
static __always_inline void explain_node(__u32 node) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= FOUND_NODE;
    result->node = node;
}

/* Record that a new l4 flow goes to another node than its slot's owner. */
static __always_inline void explain_other_node(__u32 node) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->passed_over = result->node;
    result->node = node;
}

/* Record the packet's l4 flow. `word` is its state word (flow.h), or 0 if the packet would open it. */
static __always_inline void explain_flow(__u32 node, __be16 source_port, __u64 word) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found = (result->found & ~FOUND_FLOW) | FOUND_NODE | (word ? FOUND_FLOW : 0);
    result->node = node;
    result->source_port = source_port;
    result->age = word ? word_age(word, bpf_jiffies64()) : 0;
    result->flags = word >> WORD_FLAGS;
}

/* Record that a limit asks for a verdict, or that the chosen member is full. The first verdict stays. */
static __always_inline void explain_limit(__u8 verdict, bool is_full) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->limit = result->limit ?: verdict;
    result->is_full |= is_full;
}

/* Record the final verdict. */
static __always_inline void explain_verdict(enum verdict verdict) {
    struct explanation *result = current_explanation();

    if (result)
        result->verdict = verdict;
}
