// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file manages the entries of `hellos` (hello.h), and reassembles a client's segments in them.
 *
 * A new connection always gets an entry, so clients that never finish cannot lock others out. They must not be able to
 * push others out either. So each client network, a /24 or a /48, has a debt: the number of entries that it has opened
 * recently, less those that were released. An honest network's debt stays near zero, however busy it is. When a set is
 * full, the entry whose network has the highest debt is evicted, and among equals the oldest. An entry that only waits
 * for its node counts for much less than one that still waits for its client. That protects a hello that arrives in
 * one piece even from its own network.
 */

#define HELLO_STALE TICKS(30) /* An entry of this age is evicted before any younger one. */
#define DEBT_HALF_LIFE TICKS(4)
#define DEBT_MAX 0xffff
#define INCOMPLETE_WEIGHT 16 /* The debt counts this many times for an entry whose name is not known yet. */
#define SEGMENT_MAX 10240    /* This is the size of the longest TCP segment that is verified, including its header. */

#define TICKET_VALID 0x8000 /* From its lowest bit, a ticket has the index, this bit, and the version. */

static __always_inline __u32 make_ticket(__u32 index, __u64 word) {
    return word / WORD_VERSION << 16 | TICKET_VALID | index;
}

/* Return the entry that a ticket points at, whichever connection has it now. */
static __always_inline struct hello *hello_entry(__u32 ticket) {
    __u32 index = ticket & (TICKET_VALID - 1);

    return hellos.lookup(&index);
}

/* Return true if a state word belongs to the connection for which the ticket was issued. */
static __always_inline bool ticket_matches(__u32 ticket, __u64 word) {
    return word & USED && make_ticket(ticket & (TICKET_VALID - 1), word) == ticket;
}

/* Return a ticket's entry, or NULL if the connection no longer has it. A reader calls this again after it has read. */
static __always_inline struct hello *hello_at(__u32 ticket) {
    struct hello *hello = hello_entry(ticket);

    if (hello && !ticket_matches(ticket, read_word(&hello->word)))
        hello = NULL;
    asm("" : "+r"(hello)); /* LLVM would test a flag instead of the pointer, which the verifier cannot follow. */
    return hello;
}

/* Load both ends of a run at once. The ends of two different runs could enclose another client's bytes. */
static __always_inline struct byte_run hello_run(const struct hello *hello, const int number) {
    __u32 both = *(const volatile __u32 *)&hello->runs[number];

    return (struct byte_run){both, both >> 16};
}

/* Lock a ticket's entry and return it. Return NULL if the connection no longer has it, or another CPU has the lock. */
static __always_inline struct hello *lock_hello(__u32 ticket) {
    struct hello *hello = hello_entry(ticket);

    if (!hello)
        return NULL;

    __u64 word = read_word(&hello->word) & ~LOCKED;

    return ticket_matches(ticket, word) && __sync_val_compare_and_swap(&hello->word, word, word | LOCKED) == word
               ? hello
               : NULL;
}

static __always_inline void unlock_hello(struct hello *hello) {
    unlock_entry(&hello->word, hello->word & (WORD_VERSION - 1) & ~LOCKED);
}

/* Return the index of a client's network in `hello_debts`. */
static __always_inline __u32 network_index(const union address *client) {
    __u64 network = is_mapped(client) ? low_half(client) >> 8 | 1ULL << 48 : high_half(client) >> 16;

    return (__u16)hash_mix(hash_mix(SECRET_0 ^ network) + SECRET_1);
}

/*
 * Add to a network's debt, and return the result. The upper half of a stored debt is the half-life in which it was last
 * changed. Two CPUs may lose each other's change, which does not matter for a ranking.
 */
static __always_inline __u32 change_debt(__u32 network, const int change) {
    __u32 *stored = GLOBAL_ARRAY(__u32, hello_debts, network), old = *stored; /* The clock has to be read later. */
    __u32 period = bpf_jiffies64() / DEBT_HALF_LIFE & 0xffff, halvings = (period - (old >> 16)) & 0xffff;
    __u32 debt = halvings < 16 ? (old & DEBT_MAX) >> halvings : 0;

    if (change && debt + change <= DEBT_MAX) {
        debt += change;
        *stored = period << 16 | debt;
    }
    return debt;
}

static __always_inline __u32 hello_index(const struct hello_key *key) {
    return flow_hash(&key->client, key->client_port, key->listener) >> 32 & (HELLOS - 1);
}

/* Return the ticket of a connection's entry, or NO_TICKET. */
long find_hello(struct hello_key *key) {
    if (!key)
        return NO_TICKET;

    __u32 first = hello_index(key);

#pragma unroll
    for (__u32 way = 0; way < HELLO_WAYS; way++) {
        __u32 index = way_index(first, way);
        struct hello *hello = hellos.lookup(&index);

        if (!hello)
            break;

        __u64 word = read_word(&hello->word);

        if (word & USED && hello->client_port == key->client_port && hello->listener == key->listener &&
            address_equal(&hello->client, &key->client))
            return (read_word(&hello->word) ^ word) / WORD_VERSION ? NO_TICKET : make_ticket(index, word);
    }
    return NO_TICKET;
}

/* Free a ticket's entry. Return false if the connection no longer has it, or if it is locked. */
long free_hello(__u32 *ticket) {
    struct hello *hello = ticket ? hello_entry(*ticket) : NULL;

    if (!ticket || !hello)
        return false;

    __u64 word = read_word(&hello->word) & ~LOCKED;
    __u32 network = hello->network;

    if (!ticket_matches(*ticket, word) || __sync_val_compare_and_swap(&hello->word, word, freed_word(word)) != word)
        return false;
    change_debt(network, -1);
    return true;
}

/* Call free_hello(). An entry that could not be freed stays until it is evicted. */
static __always_inline bool release_hello(__u32 ticket) {
    return CALL(free_hello, &ticket);
}

#define FREE_RANK (1ULL << 63)
#define STALE_RANK (1ULL << 62)

/* This is the state of the search for the entry of a set that a new connection gets. */
struct hello_search {
    __u64 rank;  /* This is the highest rank so far, or 0. */
    __u64 word;  /* This is the state word of the entry with that rank. */
    __u32 best;  /* This is the index of that entry. */
    __u32 index; /* This is the index of the entry to look at. */
};

/* Rank one entry for eviction, and note it if it is the best so far. */
long rank_hello(struct hello_search *search) {
    if (!search)
        return 0;

    __u32 index = search->index;
    struct hello *hello = hellos.lookup(&index);

    if (!hello)
        return 0;

    __u64 word = read_word(&hello->word), rank = FREE_RANK;

    if (word & LOCKED)
        return 0;
    if (word & USED) {
        __u64 debt = change_debt(hello->network, 0) + 1;

        rank = word_age(word, bpf_jiffies64());
        if (rank >= HELLO_STALE)
            rank |= STALE_RANK;
        else
            rank |= debt * (hello->outcome == HELLO_INCOMPLETE ? INCOMPLETE_WEIGHT : 1) << 32;
    }
    if (rank > search->rank) {
        search->rank = rank;
        search->word = word;
        search->best = index;
    }
    return 0;
}

/*
 * Give a connection an empty entry, which replaces any that it had. Return its ticket with the entry locked, or
 * NO_TICKET if another CPU got in the way.
 */
long open_hello(struct hello_key *key) {
    if (!key)
        return NO_TICKET;

    __u32 old = CALL(find_hello, key);

    if (old && !release_hello(old))
        return NO_TICKET;

    struct hello_search search = {};
    __u32 first = hello_index(key);

#pragma unroll
    for (__u32 way = 0; way < HELLO_WAYS; way++) {
        search.index = way_index(first, way);
        CALL(rank_hello, &search);
        if (search.rank == FREE_RANK)
            break;
    }

    struct hello *hello = hello_entry(search.best);

    if (!hello || !search.rank || !lock_entry(&hello->word, search.word))
        return NO_TICKET;
#pragma unroll
    for (int i = 1; i < __builtin_offsetof(struct hello, name) / 8; i++)
        ((volatile __u64 *)hello)[i] = 0;
    asm volatile("" ::: "memory");
    hello->client = key->client;
    hello->client_port = key->client_port;
    hello->listener = key->listener;
    hello->first = key->first;
    hello->network = network_index(&key->client);
    hello->outcome = key->wants_name ? HELLO_INCOMPLETE : HELLO_UNMATCHED;
    key->displaced = search.rank < STALE_RANK;
    change_debt(hello->network, 1);
    unlock_entry(&hello->word, make_word(bpf_jiffies64(), 0, USED | LOCKED));
    return make_ticket(search.best, hello->word);
}
_Static_assert(__builtin_offsetof(struct hello, name) % 8 == 0, "open_hello() clears whole words");

/* This is a range of a frame that is being summed or copied. */
struct frame_range {
    __u32 offset, size;
    union {
        __u32 sum; /* This is the sum so far. */
        __u32 to;  /* This is the offset in the entry's buffer. */
    };
    __u32 ticket;
};

static __always_inline struct splice_work *current_work(void); /* tcp_options.c defines this. */

/* Add the next part of a range to its sum, and remove that part from the range. Return true if there is more to do. */
static __always_inline bool sum_part(struct call call, const bool in_tc) {
    struct frame_range *range = call.values;
    struct splice_work *work = current_work();

    if (!range || !work)
        return false;

    struct summed_part *part = &work->summed;
    __u64 size = bounded_size(range->size, SUMMED_PART);

    if (in_tc ? bpf_skb_load_bytes(call.ctx, range->offset, part->bytes, size)
              : frame_load(call.ctx, range->offset, part->bytes, size))
        return false;
    *(__u32 *)(part->bytes + size) = 0; /* Linux 6.1 sums only whole words. */
    range->sum = bpf_csum_diff(NULL, 0, (__be32 *)part->bytes, bounded_size((size + 3) & ~3, SUMMED_PART), range->sum);
    range->offset += size;
    range->size -= size;
    return range->size != 0;
}

/* This is sum_part() as a global function for XDP. */
long sum_frame_part(struct call call) {
    return sum_part(call, false);
}

/* Return true if a range of a frame, together with the sum that it starts with, has a valid checksum. */
static __always_inline bool has_valid_checksum(struct xdp_md *ctx, struct frame_range *range) {
    for (int i = 0; i < SEGMENT_MAX / SUMMED_PART && CALL_ON(sum_frame_part, ctx, range); i++)
        ;
    return !range->size && csum_fold(range->sum) == 0xffff;
}

/* Copy the next piece of a range to its entry, and remove it from the range. Return true if there is more to do. */
long copy_frame_piece(struct call call) {
    struct frame_range *range = call.values;
    struct hello *hello = range ? hello_entry(range->ticket) : NULL;

    if (!range || !hello)
        return false;

    __u64 size = bounded_size(range->size, HELLO_PIECE);

    if (frame_load(call.ctx, range->offset, hello->bytes + range->to % HELLO_LIMIT, size))
        return false;
    range->offset += size;
    range->to += size;
    range->size -= size;
    return range->size != 0;
}

/* This is a range of bytes that has been copied to an entry. */
struct copied_bytes {
    __u32 ticket, from, to;
};

/* Record that an entry has these bytes. Return false if it had them all, or if they would need one run too many. */
long record_bytes(struct copied_bytes *copied) {
    struct hello *hello = copied ? hello_entry(copied->ticket) : NULL;

    if (!copied || !hello)
        return false;

    /*
     * No two runs touch each other, so one pass finds all that the new bytes join. The remaining ones are shifted into
     * the 128 bits of `newest` and `oldest`, which keeps their order.
     */
    __u32 from = copied->from, to = copied->to, joined = 0;
    __u64 newest = 0, oldest = 0;

#pragma unroll
    for (int i = HELLO_RUNS - 1; i >= 0; i--) {
        struct byte_run run = hello_run(hello, i);

        if (!run.to)
            continue;
        if (run.from <= to && run.to >= from) {
            from = run.from < from ? run.from : from;
            to = run.to > to ? run.to : to;
            joined += run.to - run.from;
        } else {
            oldest = oldest << 32 | newest >> 32;
            newest = newest << 32 | run.from | (__u32)run.to << 16;
        }
    }
    if (from <= hello->have) {
        *(volatile __u16 *)&hello->have = to;
    } else {
        if (oldest >> 32)
            return false;
        oldest = oldest << 32 | newest >> 32;
        newest = newest << 32 | from | to << 16;
    }
    ((volatile __u64 *)hello->runs)[0] = newest;
    ((volatile __u64 *)hello->runs)[1] = oldest;
    return to - from > joined;
}
_Static_assert(HELLO_RUNS == 4 && __builtin_offsetof(struct hello, runs) % 8 == 0, "the runs are stored as two words");

/*
 * Keep the new bytes of a segment, and return an enum segment_result. The node gets them with a fresh checksum, so the
 * client's checksum is verified here. A FIN is kept only if no byte before it is missing.
 */
long keep_segment(struct call call) {
    struct hello_segment *segment = call.values;

    if (!segment)
        return SEGMENT_DAMAGED;

    struct frame_range range = {segment->offset, segment->header + segment->size, {segment->pseudo}, segment->ticket};

    if (!has_valid_checksum(call.ctx, &range))
        return SEGMENT_DAMAGED;

    struct hello *hello = hello_entry(segment->ticket);

    if (!hello || hello->fin)
        return SEGMENT_IGNORED;

    __s64 start = (__s32)(segment->seq - hello->first), end = start + segment->size;
    __s64 from = start > hello->have ? start : hello->have, to = end < HELLO_LIMIT ? end : HELLO_LIMIT;
    bool kept = false;

    if (from < to) {
        struct copied_bytes copied = {segment->ticket, from, to};

        range.offset = segment->offset + segment->header + from - start;
        range.size = to - from;
        range.to = from;
        for (int i = 0; i <= SEGMENT_MAX / HELLO_PIECE && CALL_ON(copy_frame_piece, call.ctx, &range); i++)
            ;
        if (range.size)
            return SEGMENT_DAMAGED;
        /* This store keeps the lock. It makes the bytes visible to other CPUs before the record of them. */
        unlock_entry(&hello->word, hello->word & (WORD_VERSION - 1));
        kept = CALL(record_bytes, &copied);
    }
    if (segment->fin && end == hello->have)
        kept = hello->fin = true;
    return kept ? SEGMENT_KEPT : SEGMENT_IGNORED;
}
