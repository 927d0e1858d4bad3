// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file applies a service's limits to a packet that begins a connection. A refused packet is dropped, so its
 * client waits by repeating it.
 *
 * The fast path refuses most such packets before it reads a flow table. It opens a flow only if the slot's owner has
 * room, and leaves the search for another member to the full path. Both paths check first, and count the flow once it
 * is inserted. If another CPU has taken the member's last place in between, the flow is removed again.
 */

/* Return true if a member has its maximum of open flows. */
static __always_inline bool is_member_full(__u16 listener, __u16 node) {
    const struct service_limits *rules = limits_of(listener);
    __u32 number = rules && rules->has_maxima ? find_member_limit(listener, node) : 0;
    const struct member_limit *member = number ? limit_entry(number) : NULL;

    return rules && member && (__s64)member->open >= member->maximum && is_counted(rules);
}

/* Return true if a selection's candidate is full. */
long is_candidate_full(struct selection *selection) {
    return selection && is_member_full(selection->listener, selection->drawn);
}

/* Return true if a search for a member with room has failed in this jiffy, and no place has become free since. */
static __always_inline bool are_all_full(const struct service_limits *rules, int version) {
    return (version == 6 ? rules->full_at[1] : rules->full_at[0]) == (__u32)bpf_jiffies64();
}

/* Return true if the owner of a plain packet's slot is full. */
static __always_inline bool is_owner_full(struct xdp_md *ctx, const struct plain_args *args, const int version) {
    struct packet packet;
    __u32 number;

    return load_plain_packet(&packet, ctx, args, version) &&
           choose_node(listener_at(packet.listener), &packet.source, packet.source_port, version, &number, false) &&
           is_member_full(packet.listener, number);
}

/* This is is_owner_full() as a global function. */
long has_full_owner(struct call call) {
    const struct plain_args *args = call.values;

    return args && (args->version == 4 ? is_owner_full(call.ctx, args, 4) : is_owner_full(call.ctx, args, 6));
}

#define APPLICANT_OF(meta, verdict)                                                                                    \
    (&(struct applicant){client_key(&(meta)->source, (meta)->version), (meta)->listener, (meta)->version, verdict})

/* Refuse a plain packet that begins a connection, or return its next step. */
enum step check_plain_limits(struct call call) {
    struct xdp_md *ctx = call.ctx;
    struct plain_args *args = call.values;

    if (!args)
        return GO_ON;

    const struct listener *listener = listener_at(args->listener);
    const struct service_limits *rules = limits_of(args->listener);
    const void *ip = FRAME(ctx) + ETH_HLEN + sizeof(struct vlan_tag) * (args->tags & 3);

    if (!rules || ip + sizeof(struct iphdr) > FRAME_END(ctx))
        return GO_ON;

    union address client = address4(((const struct iphdr *)ip)->saddr);
    struct applicant applicant = {client_key(&client, 4), args->listener, args->version, MEMBERS_FULL};
    enum step next = listener->mode == L4 ? step_to_open(listener, listener->protocol) : FORWARD_ADMITTED;

    if (args->version == 6)
        __builtin_memcpy(&applicant.client, ip + __builtin_offsetof(struct ipv6hdr, saddr), sizeof(applicant.client));
    if (!exceeds_limit(&applicant, rules)) {
        if (!are_all_full(rules, args->version))
            return next != GO_ON && rules->has_maxima && CALL_ON(has_full_owner, ctx, args) ? GO_ON : next;
        applicant.verdict = MEMBERS_FULL;
    }
    /* The full path reports, and knows the packets that are for another load balancer or for this machine. */
    if (!rules->is_enforced || listener->splicing & BYPASSED || may_be_host_reply(listener, listener->protocol) ||
        (listener->mode == L4 && may_have_holder_elsewhere(listener)))
        return GO_ON;
    return decided(CALL(refuse, &applicant));
}

/* This is the work of take_places(). */
enum verdict count_new_flow(struct new_flow *new_flow) {
    struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;
    const struct service_limits *rules = path ? limits_of(path->listener) : NULL;

    if (!rules)
        return OPENED;
    if ((rules->has_maxima | rules->client_connections) && CALL(settle_place, &(__u32){return_index_of(new_flow)}) &&
        rules->is_enforced && is_counted(rules)) {
        struct applicant applicant = applicant_of(path);

        applicant.verdict = MEMBERS_FULL;
        abandon(path, read_word(&path->word));
        CALL(refuse, &applicant);
        return MEMBERS_FULL;
    }
    if (rules->interval)
        charge_flow(path);
    return OPENED;
}

/* Call refuse() for the packet in the metadata, because there is no room for it. */
enum verdict refuse_as_full(struct packet_meta *meta) {
    return meta ? CALL(refuse, APPLICANT_OF(meta, MEMBERS_FULL)) : UNDECIDED;
}

/* Apply a client's limits on the full path. Return UNDECIDED if it may open a flow. */
enum verdict admit_client(struct packet_meta *meta) {
    const struct service_limits *rules = meta ? limits_of(meta->listener) : NULL;

    if (!rules)
        return UNDECIDED;

    struct applicant applicant = *APPLICANT_OF(meta, 0);

    return exceeds_limit(&applicant, rules) ? CALL(refuse, &applicant) : UNDECIDED;
}

/* Apply a client's rate to its SYN in l2 or l3, outside the fast path. Return UNDECIDED if it may be forwarded. */
enum verdict admit_dsr_syn(struct packet_meta *meta) {
    enum verdict verdict = CALL(admit_client, meta);

    if (meta && verdict == UNDECIDED && !DRY_RUN)
        CALL(charge_client, APPLICANT_OF(meta, 0));
    return verdict;
}

/*
 * Replace the member that select_member() has chosen if it is full. Return UNDECIDED unless the packet is refused.
 * Only the owners of slots are candidates, so backups stay unused.
 */
enum verdict find_room(struct packet_meta *meta) {
    struct service_limits *rules = meta ? limits_of(meta->listener) : NULL;
    struct selection *selection = rules && rules->has_maxima ? new_selection(meta->listener, meta->version) : NULL;

    if (!selection)
        return UNDECIDED;

    const struct listener *listener = listener_at(meta->listener);

    start_selection(selection, &meta->source, meta->source_port);
    selection->drawn = meta->node ?: selection->drawn;
    if (!CALL(is_candidate_full, selection))
        return UNDECIDED;
    if (DRY_RUN)
        explain_limit(0, true);
    if (listener->affinity || are_all_full(rules, meta->version))
        return CALL(refuse_as_full, meta);
    selection->needs_room = true;
    selection->turns_taken = 1;
    load_attempts(selection);
    if (listener->options & ROUND_ROBIN && rules->is_enforced)
        follow_round(selection);

    __u16 other = CALL(best_member, selection);

    if (other == NO_OWNER) {
        if (!DRY_RUN && !selection->attempts.count)
            *(meta->version == 6 ? &rules->full_at[1] : &rules->full_at[0]) = selection->now;
        return CALL(refuse_as_full, meta);
    }
    if (rules->is_enforced)
        meta->node = count_selected(listener, other);
    return UNDECIDED;
}
