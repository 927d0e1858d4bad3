// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file applies a service's limits to a packet that begins a connection. A refused packet is dropped, so its
 * client waits by repeating it.
 *
 * The full path makes a service's first refusal in each jiffy, and the fast path all further ones. That reads no flow
 * table, so in a flood it also drops the retransmitted SYN of a flow that was admitted.
 *
 * The fast path opens a flow only if the slot's owner has room, and leaves the search for another member to the full
 * path. Both check first, and count the flow once it is inserted. If another CPU has taken the last place of the member
 * or the client in between, the flow is removed again.
 */

/*
 * Return true if a member has its maximum of open flows. Each peer is taken to have as many pending flows as this load
 * balancer, so that a burst at all of them shares the free places instead of taking them several times.
 */
static __always_inline bool is_member_full(const struct service_limits *rules, __u16 listener, __u16 node) {
    __u32 number = rules && rules->has_maxima ? find_member_limit(listener, node) : 0;
    const struct member_limit *member = number ? limit_entry(number) : NULL;

    if (!rules || !member)
        return false;

    __s64 counts = member->counts;

    return (__s32)counts + (counts >> 32) * rules->peers >= member->maximum && is_counted(rules);
}

/* Return true if a selection's candidate is full. */
static __always_inline bool is_candidate_full(const struct selection *selection) {
    return is_member_full(limits_of(selection->listener), selection->listener, selection->drawn);
}

/* Return true if a search for a member with room has failed in this jiffy, and no place has become free since. */
static __always_inline bool are_all_full(const struct service_limits *rules, int version) {
    return (version == 6 ? rules->full_at[1] : rules->full_at[0]) == (__u32)bpf_jiffies64();
}

#define APPLICANT_OF(meta, verdict)                                                                                    \
    (&(struct applicant){client_key(&(meta)->source, (meta)->version), (meta)->listener, (meta)->version, verdict})

/* Refuse a plain packet that begins a connection, or return its next step. */
enum step check_plain_limits(struct call call) {
    struct xdp_md *ctx = call.ctx;
    const struct plain_args *args = call.values;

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
            return next;
        applicant.verdict = MEMBERS_FULL;
    }
    /*
     * The full path handles limits that only report. It also recognises the packets that no limit applies to: those for
     * a bypassed service, for this machine's own sockets, and for another load balancer.
     */
    if (rules->refused_at != (__u32)bpf_jiffies64() || !rules->is_enforced || listener->splicing & BYPASSED ||
        may_be_host_reply(listener, listener->protocol) ||
        (listener->mode == L4 && may_have_holder_elsewhere(listener)))
        return GO_ON;
    return decided(CALL(refuse, &applicant));
}

/*
 * Return false if a new flow's member is full. Otherwise start to load the flow's place and its client's entry, so that
 * their cache misses overlap with those in the flow tables.
 */
long prepare_places(struct new_flow *new_flow) {
    const struct service_limits *rules = new_flow ? limits_of(new_flow->path.listener) : NULL;

    if (!rules)
        return true;
    if (is_member_full(rules, new_flow->path.listener, new_flow->path.number))
        return false;

    struct applicant applicant = applicant_of(&new_flow->path);
    const volatile __u64 *client = limit_line(FIRST_CLIENT + applicant_hash(&applicant) % CLIENT_LINES);
    const volatile __u64 *place = limit_line(FIRST_PLACE + return_index_of(new_flow) / 8);

    if (client && rules->interval | rules->client_connections)
        (void)*client;
    if (place && rules->has_maxima | rules->client_connections)
        (void)*place;
    return true;
}

/* Remove this CPU's new flow again, because it exceeds a limit. Return its verdict, or OPENED for an exempt client. */
enum verdict withdraw_flow(struct applicant *applicant) {
    struct scratch *scratch = this_scratch();
    struct return_path *path = scratch ? return_entry_of(&scratch->new_flow) : NULL;

    if (!applicant || !path)
        return OPENED;
    applicant->version = path->client.halves[0] ? 6 : 4;
    if (applicant->verdict == CLIENT_FULL && CALL(is_exempt, applicant))
        return OPENED;
    abandon(path, read_word(&path->word));
    CALL(refuse, applicant);
    return applicant->verdict;
}

/* This is the work of take_places(). It is settle_place() and charge_client() in one, for a flow of known state. */
enum verdict count_new_flow(struct new_flow *new_flow) {
    const struct service_limits *rules = new_flow ? limits_of(new_flow->path.listener) : NULL;

    if (!rules)
        return OPENED;

    struct applicant applicant = applicant_of(&new_flow->path);
    __u32 client = rules->interval | rules->client_connections ? usage_of(&applicant, true) : 0;

    charge(client, rules);

    __u64 *stored = rules->has_maxima | rules->client_connections ? place_at(return_index_of(new_flow)) : NULL;

    if (!stored)
        return OPENED;

    union place place = place_for(&new_flow->path, rules, 0, client);

    applicant.verdict = replace_place(stored, (union place){*stored}, place, rules->client_connections);
    if (applicant.verdict != OPENED && rules->is_enforced && is_counted(rules))
        return CALL(withdraw_flow, &applicant);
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

    if (!DRY_RUN && meta->protocol == IPPROTO_TCP)
        note_routed_client(&meta->source); /* A refused client also shows that the routers lead here. */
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
    if (selection->drawn == NO_OWNER || !is_candidate_full(selection))
        return UNDECIDED;
    if (DRY_RUN)
        explain_limit(0, true);
    if (listener->affinity || are_all_full(rules, meta->version))
        return CALL(refuse_as_full, meta);
    selection->needs_room = true;
    selection->turns_taken = 1; /* In a dry run, the full member has had the first turn. */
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
