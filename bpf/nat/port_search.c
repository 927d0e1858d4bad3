// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file finds the SNAT port for a new flow, and locks its entry of `returns`. It begins at find_port(), near the
 * end of the file, and snat_port.h has its parameters.
 *
 * The search tries pseudo-random ports until one is free. If none is, it reuses the best port that a flow of the same
 * node no longer needs. A port may also be unavailable because its entry holds a flow of another node. Such a flow is
 * evicted only if that is true of most ports, which means that the table has twice its configured flows. So a node that
 * runs out of ports costs no other node a flow.
 */

/* Return the index in `returns` of the port that a new flow is trying. */
static __always_inline __u32 return_index_of(const struct new_flow *new_flow) {
    return return_index(new_flow->base, new_flow->path.source_port);
}

/* Return the entry at that index. */
static __always_inline struct return_path *return_entry_of(const struct new_flow *new_flow) {
    __u32 index = return_index_of(new_flow);

    return returns.lookup(&index);
}

/* Return true if one of this machine's sockets is known to have the port that a new flow is trying. */
static __always_inline bool is_port_of_socket(void *ctx, struct new_flow *new_flow) {
    return new_flow->version && !(new_flow->skips_sockets && new_flow->avoided.count) &&
           CALL_ON(has_socket, ctx, new_flow);
}

/* Change a time or a counter. All CPUs read it, so it is written only if its value is new. */
static __always_inline void set_demand(__u32 *field, __u32 value) {
    if (!DRY_RUN && *field != value)
        *field = value;
}

/* Return the enum reserve that a new flow has to try first (port_shares.h), and note any use of the common one. */
long choose_reserve(struct new_flow *new_flow) {
#if WITH_FLOATING
    if (!new_flow)
        return NO_RESERVE;

    const struct listener *listener = listener_at(new_flow->path.listener);
    __u32 number = floating_of(listener, FLOW_SOURCE(&new_flow->path)), now = new_flow->now;

    if (!uses_port_share(listener) || !GLOBALS->cluster.may_borrow || !is_recent(GLOBALS->others_borrowed, now) ||
        !has_arrived_within(number, ANSWER_WAIT))
        return NO_RESERVE;
    if (was_within(*GLOBAL_ARRAY(__u32, others_used_reserve, number), now, ANSWER_WAIT))
        return was_within(GLOBALS->older_used_reserve, now, ANSWER_WAIT) ? SMALL_RESERVE : OWN_RESERVE;
    set_demand(GLOBAL_ARRAY(__u32, used_reserve, number), now);
    return COMMON_RESERVE;
#else
    return NO_RESERVE;
#endif
}

/* Return true for a silent short UDP flow whose own node would reuse its port at any moment. */
static __always_inline bool is_spare(const struct return_path *path, __u64 word, __u32 now) {
    return path->protocol == IPPROTO_UDP && word_age(word, now) >= ANSWER_WAIT &&
           is_recent(demand_at(path)->exhausted, now);
}

/* Return the rank of the entry that a new flow is trying, and store its word in `tried_word`. */
long rank_of_port(struct new_flow *new_flow) {
    struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;

    if (!path)
        return 0;

    /* One of the first two ports is usually free, and expect_synack() then writes to its entry of `sequences`. */
    if (WITH_FLOATING && new_flow->probes < 2 && new_flow->path.protocol == IPPROTO_TCP &&
        listener_at(new_flow->path.listener)->floating)
        prefetch_sequences(return_index_of(new_flow));

    __u64 word = new_flow->tried_word = read_word(&path->word);
    __u32 now = new_flow->now;
    __u64 rank = unknown_to_verifier(rank_of_path(path, &new_flow->path, word, now));

    if (has_same_port(path, &new_flow->path)) {
        new_flow->ports_of_client += address_equal(&path->client, &new_flow->path.client);
        if (new_flow->reserve && (word & (ANSWERED | ESTABLISHED)) == ANSWERED)
            set_demand(&demand_at(path)->answering, now);
    } else if (rank >> 32 == HALF_OPEN && is_spare(path, word, now) &&
               !is_recent(demand_at(&new_flow->path)->exhausted, now)) {
        return rank + RANK(RECENTLY_EXPIRED - HALF_OPEN); /* Otherwise, such flows would block other nodes' ports. */
    }
    return rank;
}

/* Add a port to the sample that count_port_search() takes. */
static __always_inline void count_probe(struct port_search *search, __u64 rank, bool is_collision) {
    __u64 is_taken = is_less(rank, RANK(HALF_OPEN));

    search->probed++;
    search->port_in_use += is_less(rank, RANK(RECENTLY_EXPIRED)) - is_collision;
    search->entry_taken += is_taken & is_collision;
    search->port_taken += is_taken & !is_collision;
}

/*
 * Try the new flow's current port. If its entry is free or reusable, lock it and return true. Otherwise remember the
 * entry if it is the best candidate so far.
 */
long try_port(struct call call) {
    struct new_flow *new_flow = call.values;
    struct return_path *path = new_flow ? return_entry_of(new_flow) : NULL;

    if (!path)
        return false;

    __u64 rank = CALL(rank_of_port, new_flow);
    bool is_collision = rank < RANK(RECENTLY_EXPIRED) && !has_same_port(path, &new_flow->path);

    new_flow->collisions += is_collision;
    count_probe(&new_flow->search, rank, is_collision);
    if (rank <= (is_collision ? new_flow->other_rank : new_flow->rank) || is_port_of_socket(call.ctx, new_flow))
        return false;
    if (is_collision) {
        new_flow->other_word = new_flow->tried_word;
        new_flow->other_rank = rank;
        new_flow->other_port = new_flow->path.source_port;
        return false;
    }
    if (rank >= RANK(REUSABLE) && !DRY_RUN && !lock_entry(&path->word, new_flow->tried_word))
        return false;
    new_flow->word = new_flow->tried_word;
    new_flow->rank = rank;
    new_flow->port = new_flow->path.source_port;
    return rank >= RANK(REUSABLE);
}

/* Return true if the latest searches among a node's ports have found no free one. */
static __always_inline bool lacks_free_ports(const struct port_demand *demand, __u32 now) {
    return demand->failures >= HURRIED_AFTER && was_within(demand->failed, now, JIFFIES_PER_S);
}

/* Return true if a search may end early, because the last ones have shown that it will find nothing better. */
static __always_inline bool may_hurry(const struct new_flow *new_flow, const struct port_demand *demand) {
    bool is_udp = new_flow->path.protocol == IPPROTO_UDP;
    __u32 probes = new_flow->probes, now = new_flow->now;

    if (probes < (is_udp ? PORT_PROBES_SHARED : PORT_PROBES_FLOOD))
        return false;
    if (is_udp && new_flow->rank >= RANK(RECENTLY_EXPIRED) && is_dns(listener_at(new_flow->path.listener)))
        return true;
    if (new_flow->reserve || !lacks_free_ports(demand, now))
        return false;
    if (new_flow->rank >= RANK(RECENTLY_EXPIRED))
        return true;
    if (!was_within(demand->exhausted, now, JIFFIES_PER_S))
        return false;
    if (demand->is_table_full && new_flow->other_rank >= RANK(HALF_OPEN))
        return true;
    if (new_flow->rank) /* For UDP, a longer silence is worth more probes, except at rates that PORT_HOLD rules out. */
        return !is_udp || word_age(new_flow->word, now) - ANSWER_WAIT < PORT_HOLD - ANSWER_WAIT ||
               probes >= PORT_PROBES_USUAL;
    return demand->refusals >= HURRIED_AFTER && probes >= PORT_PROBES_HOPELESS;
}

/* Return true if a search has tried enough ports to say what its node has left. */
static __always_inline bool is_search_complete(const struct new_flow *new_flow) {
    if (new_flow->probes < PORT_PROBES_USUAL)
        return false;
    return new_flow->probes >= PORT_PROBES - 1 || new_flow->rank >= RANK(RECENTLY_EXPIRED) || new_flow->reserve ||
           new_flow->avoided.count || 4 * new_flow->collisions > 3 * new_flow->probes;
}

/* Return true if a search is limited to this load balancer's share so far, although it may go beyond it. */
static __always_inline bool prefers_own_share(const struct new_flow *new_flow, const struct port_demand *demand) {
    return uses_port_share(listener_at(new_flow->path.listener)) && GLOBALS->cluster.may_borrow &&
           new_flow->probes <= PORT_PROBES_SHARED && !is_recent(demand->exhausted, new_flow->now);
}

/*
 * Return the seed of a search. With floating addresses, all load balancers try the same ports, so a repeated SYN
 * usually keeps its port.
 */
static __always_inline __u32 search_seed(const struct new_flow *new_flow) {
    const struct return_path *wanted = &new_flow->path;

    return WITH_FLOATING ? port_hash(&wanted->client, wanted->client_port, wanted->node_port)
                         : new_flow->now ^ flow_hash(&wanted->client, wanted->client_port, wanted->listener) >> 32;
}

/* Choose the next port that a new flow tries. Return false if the search is over. */
long choose_next_port(struct new_flow *new_flow) {
    if (!new_flow)
        return false;

    struct return_path *wanted = &new_flow->path;
    struct port_demand *demand = demand_at(wanted);
    __u32 reserve = new_flow->reserve == COMMON_RESERVE && new_flow->probes & 1 ? OWN_RESERVE : new_flow->reserve;

    if (!new_flow->probes)
        new_flow->random = search_seed(new_flow);
    if (!new_flow->probes || (new_flow->probes == PORT_PROBES_SHARED && prefers_own_share(new_flow, demand)))
        new_flow->search = (struct port_search){}; /* These probes are no sample of all ports. */
    if (new_flow->probes == PORT_PROBES_SHARED) {
        set_demand(&demand->crowded, new_flow->now);
        if (new_flow->ports_of_client >= BUSY_CLIENT_PORTS && wanted->protocol == IPPROTO_UDP)
            set_demand(busy_client(&wanted->client), new_flow->now);
        if (WITH_FLOATING)
            new_flow->random ^= new_flow->now; /* From here on, a client that tries again gets other ports. */
    }
    new_flow->is_hurried = may_hurry(new_flow, demand);
    if (unknown_to_verifier(new_flow->is_hurried) || is_search_complete(new_flow))
        return false;
    new_flow->probes++;
    new_flow->random = next_random(new_flow->random);
    if (!uses_port_share(listener_at(wanted->listener)))
        wanted->source_port = random_port(new_flow->random, new_flow->avoided);
    else if (!GLOBALS->cluster.may_borrow || reserve >= OWN_RESERVE || prefers_own_share(new_flow, demand))
        wanted->source_port = port_in_range(new_flow->random, GLOBALS->cluster.udp_ports, reserve);
    else
        wanted->source_port = port_in_range(new_flow->random, (struct port_range){PORT_LOW, PORTS - PORT_LOW}, reserve);
    return true;
}

/* Record a complete search that has found no free port. */
static __always_inline void note_failure(struct port_demand *demand, const struct new_flow *new_flow,
                                         bool is_table_full) {
    __u32 continues = is_less(ticks_since(demand->failed, new_flow->now), JIFFIES_PER_S);

    demand->failures = continues * demand->failures + 1;
    demand->refusals = continues * demand->refusals + (new_flow->rank < RANK(HALF_OPEN));
    demand->is_table_full = is_table_full;
    demand->failed = new_flow->now;
    if (new_flow->rank < RANK(RECENTLY_EXPIRED))
        demand->exhausted = new_flow->now;
}

/*
 * Return true if a node has answered no flow in a full reserve, so that it has no answers for the predecessor's clients
 * either. An own reserve is so small that it can fill up before the first answer is due.
 */
static __always_inline bool answers_nobody(const struct new_flow *new_flow, const struct port_demand *demand) {
    return !is_recent(demand->answering, new_flow->now) &&
           (new_flow->reserve == COMMON_RESERVE || arrival_age(new_flow->now) >= JIFFIES_PER_S);
}

/* Finish a search that has gone beyond its first choice. If it has found no free port, lock the best candidate. */
enum step finish_search(struct new_flow *new_flow) {
    if (!new_flow)
        return decided(NO_ROOM);

    struct port_demand *demand = demand_at(&new_flow->path);

    /* A search that has nearly had to borrow counts too, so that the others usually know it in advance. */
    if (uses_port_share(listener_at(new_flow->path.listener)) &&
        (new_flow->probes >= PORT_PROBES_SHARED - 1 || !is_in_own_share(new_flow->port)))
        set_demand(&GLOBALS->borrowed, new_flow->now);
    if (new_flow->rank)
        set_demand(&demand->refusals, demand->refusals / 2);
    if (new_flow->rank >= RANK(REUSABLE)) {
        set_demand(&demand->failures, demand->failures / 2);
        return GO_ON;
    }
    if (new_flow->avoided.count) {
        new_flow->avoided.count = 0;
        if (!DRY_RUN && !UPLINK->ports_borrowed)
            UPLINK->ports_borrowed = 1;
        return SEARCH_AGAIN;
    }
    if (new_flow->reserve && !new_flow->rank && answers_nobody(new_flow, demand)) {
        new_flow->reserve = NO_RESERVE;
        return SEARCH_AGAIN;
    }

    /* Only a long search can tell a narrow majority from chance. */
    __u32 quarters = new_flow->probes < PORT_PROBES - 1 ? 3 : 2;
    bool is_table_full =
        new_flow->is_hurried ? demand->is_table_full : 4 * new_flow->collisions > quarters * new_flow->probes;

    if (is_table_full && new_flow->other_rank > new_flow->rank) {
        new_flow->word = new_flow->other_word;
        new_flow->rank = new_flow->other_rank;
        new_flow->port = new_flow->other_port;
    }
    if (!DRY_RUN && !new_flow->is_hurried && !new_flow->reserve)
        note_failure(demand, new_flow, is_table_full);
    new_flow->path.source_port = new_flow->port;

    struct return_path *best = return_entry_of(new_flow);

    if (!new_flow->rank || !best)
        return decided(is_table_full ? NO_ROOM : NO_PORT);
    if (DRY_RUN || lock_entry(&best->word, new_flow->word))
        return GO_ON;
    new_flow->rank = 0; /* Another CPU was faster. */
    return SEARCH_AGAIN;
}

/* The verifier checks a batch only once, which is far less work for it than one loop over all probes. */
#define PORT_BATCH 16
_Static_assert(PORT_PROBES % PORT_BATCH == 0, "a search must consist of whole batches");

/* Try the next batch of ports. Return true if the search is over. */
long try_next_ports(struct call call) {
    struct new_flow *new_flow = call.values;

#pragma unroll
    for (int probe = 0; probe < PORT_BATCH; probe++)
        if (!new_flow || !CALL(choose_next_port, new_flow) || CALL_ON(try_port, call.ctx, new_flow))
            return true;
    return false;
}

/* Allocate a SNAT port, and lock its entry of `returns`. Return GO_ON on success. */
static __always_inline enum step find_port(void *ctx, struct new_flow *new_flow) {
    new_flow->probes = new_flow->collisions = new_flow->ports_of_client = new_flow->other_rank = 0;
    if (likely(!new_flow->reserve && CALL_ON(try_port, ctx, new_flow)))
        return GO_ON;
#pragma unroll
    for (int batch = 0; batch < PORT_PROBES / PORT_BATCH; batch++)
        if (CALL_ON(try_next_ports, ctx, new_flow))
            break;
    new_flow->search.in_own_share = prefers_own_share(new_flow, demand_at(&new_flow->path));
    if (!new_flow->reserve)
        CALL(count_port_search, new_flow);
    return CALL(finish_search, new_flow);
}

/* Start to load what is needed to replace the flow that has a new flow's port. Few flows lie late in their set. */
static __always_inline void prefetch_victim(const struct new_flow *new_flow) {
    const struct return_path *path = return_entry_of(new_flow);

    if (!path)
        return;

    __u32 first = first_index(&path->client, path->client_port, path->listener);

    if (WITH_FLOATING)
        prefetch_sequences(return_index_of(new_flow));
#pragma unroll
    for (__u32 way = 0; way < FLOW_WAYS / 2; way += 2)
        prefetch_flow(way_index(first, way));
}

/*
 * Do the work of find_port() for a SYN whose node lacks free ports, as in a flood. This takes the same port, but waits
 * for memory only twice: for the flow's set together with all ports of a hurried search, and then for the old flow.
 * Return EXAMINE_FLOW if the SYN may have a flow already, and SEARCH_AGAIN if these ports do not settle the search.
 */
enum step find_port_at_once(struct call call) {
    struct new_flow *new_flow = call.values;

    if (!new_flow)
        return decided(NO_ROOM);

    struct return_path *wanted = &new_flow->path, *paths[1 + PORT_PROBES_FLOOD];
    __be16 ports[1 + PORT_PROBES_FLOOD] = {wanted->source_port};
    __u32 random = search_seed(new_flow), first = flow_index(&wanted->client, wanted->client_port, wanted->listener);

#pragma unroll
    for (int probe = 0; probe <= PORT_PROBES_FLOOD; probe++) {
        if (probe)
            ports[probe] = random_port(random = next_random(random), new_flow->avoided);

        __u32 index = return_index(new_flow->base, ports[probe]);

        if (!(paths[probe] = returns.lookup(&index)))
            return decided(NO_ROOM);
    }
#pragma unroll
    for (int probe = 0; probe <= PORT_PROBES_FLOOD; probe++)
        read_word(&paths[probe]->word); /* The misses overlap only if few instructions lie between the loads. */
    if (may_be_in_set(first, &wanted->client, wanted->client_port))
        return EXAMINE_FLOW;

    const struct port_demand *demand = demand_at(wanted);

    new_flow->search = (struct port_search){};
    new_flow->reserve = new_flow->other_rank = 0;
    new_flow->probes = PORT_PROBES_FLOOD;
#pragma unroll
    for (int probe = 0; probe <= PORT_PROBES_FLOOD; probe++) {
        struct return_path *path = paths[probe];

        wanted->source_port = ports[probe];

        /* Like a free entry, one of UDP leaves the search to find_port(), because it needs all of rank_of_port(). */
        __u64 word = read_word(&path->word);
        __u64 rank = unknown_to_verifier(path->protocol == IPPROTO_TCP ? rank_of_path(path, wanted, word, new_flow->now)
                                                                       : RANK(FREE));
        bool is_collision = rank < RANK(RECENTLY_EXPIRED) && !has_same_port(path, wanted);

        if (probe)
            count_probe(&new_flow->search, rank, is_collision);
        if (rank > new_flow->rank && (!is_collision || demand->is_table_full)) {
            new_flow->word = word;
            new_flow->rank = rank;
            new_flow->port = ports[probe];
        }
    }
    wanted->source_port = new_flow->port;
    if (new_flow->rank < RANK(HALF_OPEN) || new_flow->rank >= RANK(REUSABLE) || !may_hurry(new_flow, demand) ||
        is_port_of_socket(call.ctx, new_flow)) {
        wanted->source_port = ports[0];
        new_flow->rank = 0;
        return SEARCH_AGAIN;
    }
    prefetch_victim(new_flow);
    CALL(count_port_search, new_flow);
    return CALL(finish_search, new_flow);
}
