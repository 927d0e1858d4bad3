// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* What is told on the way, by a path that is explained: called as `if (dry) explain_...`, so others pay nothing. */

static __always_inline struct explanation *current_explanation(void) {
    __u32 zero = 0;

    return explanation.lookup(&zero);
}

static __always_inline void clear_explanation(void) {
    struct explanation *result = current_explanation();

    if (result)
        *result = (struct explanation){};
}

static __always_inline void explain_listener(__u16 number, const struct listener *listener) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= FOUND_LISTENER;
    result->listener = number;
    result->service = listener->service;
    result->mode = listener->mode;
}

/* `owner`: of the slot, NO_OWNER if nobody is. */
static __always_inline void explain_slot(__u32 slot, __u32 owner) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= owner == NO_OWNER ? FOUND_SLOT : FOUND_SLOT | FOUND_NODE;
    result->slot = slot;
    result->node = owner;
}

/* The node that gets the packet, whoever owns its slot. */
static __always_inline void explain_node(__u32 node) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->found |= FOUND_NODE;
    result->node = node;
}

/* l4: a new flow takes another node than its slot's owner. */
static __always_inline void explain_other_node(__u32 node) {
    struct explanation *result = current_explanation();

    if (!result)
        return;
    result->passed_over = result->node;
    result->node = node;
}

/* `word`: of the flow (flow.h), 0 if it is only about to be opened. */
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

static __always_inline void explain_verdict(enum verdict verdict) {
    struct explanation *result = current_explanation();

    if (result)
        result->verdict = verdict;
}
