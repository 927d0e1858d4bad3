// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file tracks each client's open connections and its rate of new ones, and records whom the limits refuse.
 *
 * The table has a fixed size. A keyed hash selects a line of four entries, and a new client replaces the one that uses
 * least. So a flood of addresses only displaces its own entries. Clients never share an entry, and one that has none
 * is within its limits, so a flood cannot get anybody refused either.
 *
 * The rate is a token bucket, stored as the time at which the bucket will be full again. A refused connection costs
 * nothing. Two CPUs may overwrite each other's update, which lets one more connection through.
 *
 * The table does not fit the CPU's caches. So a client that reaches a limit gets a mark in a small one, and only marked
 * clients are looked up before their connection is admitted. The others' entries load while their flow is opened.
 */

#define REFUSAL_KEPT TICKS(2) /* gale-lb reads a refusal within this time. */

/* Return a line of the map, or NULL. */
static __always_inline void *limit_line(__u32 index) {
    return limits.lookup(&index);
}

/* Return one of the map's entries of 16 bytes, or NULL. */
static __always_inline void *limit_entry(__u32 number) {
    struct client_usage *line = limit_line(number / LINE_ENTRIES);

    return line ? line + (unknown_to_verifier(number) & (LINE_ENTRIES - 1)) : NULL;
}

/* Return the limits of a listener's service, or NULL if it belongs to none. */
static __always_inline struct service_limits *limits_of(__u16 listener) {
    __u32 service = listener_at(listener)->service;

    return service < SERVICES ? limit_line(service) : NULL;
}

/* Return true if a service's counts of open flows can be trusted. */
static __always_inline bool is_counted(const struct service_limits *rules) {
    return rules->counted_until && (__s32)(rules->counted_until - (__u32)bpf_jiffies64()) > 0;
}

/* Return a hash whose lower half selects a client's line, and whose upper half is its fingerprint. */
static __always_inline __u64 applicant_hash(const struct applicant *applicant) {
    union address key = {.halves = {0, applicant->client}};

    return finish_flow_hash(MIXED_SECRET_0, &key, 0, listener_at(applicant->listener)->service) | 1ULL << 32;
}

/* Return the marks of the clients in a line, which may be NULL. */
static __always_inline __u8 *marks_of(__u32 index) {
    __u8 *line = limit_line(FIRST_MARK + (index - FIRST_CLIENT) / 64);

    return line ? line + (unknown_to_verifier(index) & 63) : NULL;
}
_Static_assert(FIRST_CLIENT % 64 == 0, "marks_of() relies on this");

/* Set or clear the mark of the client's entry with this number. */
static __always_inline void set_mark(__u32 number, const bool is_set) {
    __u8 *marks = marks_of(number / LINE_ENTRIES), bit = 1 << number % LINE_ENTRIES;

    if (marks && !(*marks & bit) == is_set)
        *marks ^= bit;
}

/* Return the position of a client's entry in its line, or LINE_ENTRIES. */
static __always_inline __u64 find_usage(const struct client_usage *line, __u64 hash) {
    __u64 position = 0;

#pragma unroll
    for (; position < LINE_ENTRIES; position++)
        if ((__u32)line[position].word == hash >> 32)
            break;
    return unknown_to_verifier(position);
}

static __always_inline __s64 open_flows_of(__u64 word) {
    return (__s64)word >> USAGE_OPEN;
}

static __always_inline __u64 generation_of(__u64 word) {
    return word >> USAGE_GENERATION & ((1 << (USAGE_OPEN - USAGE_GENERATION)) - 1);
}

/* Return the time until a client's debt is paid. One that is too large dates from another limit, and is waived. */
static __always_inline __u64 debt_of(const struct client_usage *usage, const struct service_limits *rules, __u64 now) {
    __u64 debt = (usage->debt >> 8) - now;

    return debt <= rules->period + 2 * RATE_UNITS ? debt : 0;
}

/* Return the number of a client's entry, or 0 if it has none. Creating one fails if another client gets it. */
static __always_inline __u32 usage_of(const struct applicant *applicant, const bool creates) {
    __u64 hash = applicant_hash(applicant);
    __u32 index = FIRST_CLIENT + hash % CLIENT_LINES;
    struct client_usage *line = limit_line(index);

    if (!line)
        return 0;

    __u64 position = find_usage(line, hash);

    if (position < LINE_ENTRIES)
        return index * LINE_ENTRIES + position;
    if (!creates)
        return 0;

    __u64 now = bpf_jiffies64() * RATE_UNITS, least = -1;

    /* This avoids branches, which the CPU could not predict. The lowest bits of a rank are the entry's position. */
#pragma unroll
    for (int other = 0; other < LINE_ENTRIES; other++) {
        __u64 weight = (line[other].word >> USAGE_OPEN) + (__u8)line[other].debt * is_less(now, line[other].debt >> 8);
        __u64 rank = weight * LINE_ENTRIES + other;

        least = other ? least + (rank - least) * is_less(rank, least) : rank;
    }
    position = unknown_to_verifier(least) % LINE_ENTRIES;

    __u64 before = read_word(&line[position].word);
    __u64 fresh = generation_of(before + (1ULL << USAGE_GENERATION)) << USAGE_GENERATION;

    /* Another CPU may be creating an entry for the same client, which both must then use. */
    if (find_usage(line, hash) < LINE_ENTRIES ||
        __sync_val_compare_and_swap(&line[position].word, before, fresh | hash >> 32) != before) {
        position = find_usage(line, hash);
        return position < LINE_ENTRIES ? index * LINE_ENTRIES + position : 0;
    }
    line[position].debt = 0;
    set_mark(index * LINE_ENTRIES + position, false);
    return index * LINE_ENTRIES + position;
}

/* Add a connection to the debt in a client's entry, unless that would exceed its limit. */
static __always_inline void charge(__u32 number, const struct service_limits *rules) {
    struct client_usage *usage = number && rules->interval ? limit_entry(number) : NULL;

    if (!usage)
        return;

    __u64 now = bpf_jiffies64() * RATE_UNITS, debt = debt_of(usage, rules, now), count = debt ? (__u8)usage->debt : 0;

    if (debt + rules->interval <= rules->period)
        usage->debt = (now + debt + rules->interval) << 8 | (count + is_less(count, 0xff));
    if (debt + 2 * rules->interval > rules->period)
        set_mark(number, true);
}

/* Call charge() for a client, which gets an entry if it has none. */
long charge_client(struct applicant *applicant) {
    const struct service_limits *rules = applicant ? limits_of(applicant->listener) : NULL;

    if (rules && rules->interval)
        charge(usage_of(applicant, true), rules);
    return 0;
}

/* Return the entry that records an applicant's refusals, whether or not it does so now. It may be NULL. */
static __always_inline struct refusal *refusal_of(const struct applicant *applicant) {
    __u64 position = (applicant_hash(applicant) >> 16) + applicant->verdict;

    return limit_entry(FIRST_REFUSAL * LINE_ENTRIES + position % (REFUSAL_LINES * LINE_ENTRIES));
}

static __always_inline bool is_about(const struct refusal *refusal, const struct applicant *applicant) {
    return refusal->client == applicant->client && refusal->service == listener_at(applicant->listener)->service;
}

/* Return true if a client is in `exempt_clients`. One that has been refused in this jiffy needs no lookup. */
long is_exempt(struct applicant *applicant) {
    if (!applicant)
        return false;

    const struct service_limits *rules = limits_of(applicant->listener);
    const struct refusal *refusal = refusal_of(applicant);

    if (!rules || !refusal ||
        (refusal->time == (__u32)bpf_jiffies64() && refusal->verdict != MEMBERS_FULL && is_about(refusal, applicant)))
        return false;

    union address client = {.halves = {applicant->client, 0}};

    if (applicant->version == 4)
        client = (union address){.halves = {0, applicant->client}};
    return !!lookup_access_rule(&client, rules->exempt, applicant->version);
}

/* Return true if a client is at one of its limits, and set the verdict for that. This changes no state. */
static __always_inline bool exceeds_limit(struct applicant *applicant, const struct service_limits *rules) {
    if (!(rules->interval | rules->client_connections))
        return false;

    __u64 hash = applicant_hash(applicant);
    const __u8 *marks = marks_of(FIRST_CLIENT + hash % CLIENT_LINES);
    const struct client_usage *line = marks && *marks ? limit_line(FIRST_CLIENT + hash % CLIENT_LINES) : NULL;
    __u64 position = line ? find_usage(line, hash) : LINE_ENTRIES;

    if (!line || position >= LINE_ENTRIES)
        return false;
    if (rules->client_connections && open_flows_of(line[position].word) >= rules->client_connections &&
        is_counted(rules))
        applicant->verdict = CLIENT_FULL;
    else if (debt_of(&line[position], rules, bpf_jiffies64() * RATE_UNITS) + rules->interval > rules->period)
        applicant->verdict = CLIENT_TOO_FAST;
    else
        return false;
    return !rules->exempt || !CALL(is_exempt, applicant);
}

/* Count and record a connection that exceeds a limit. Return its verdict, or UNDECIDED if it is only reported. */
enum verdict refuse(struct applicant *applicant) {
    if (!applicant)
        return UNDECIDED;

    const struct listener *listener = listener_at(applicant->listener);
    struct service_limits *rules = limits_of(applicant->listener);
    struct refusal *refusal = refusal_of(applicant);
    struct handshake_counts *counts = handshake_counts_of(listener, IPPROTO_TCP, 4);
    enum verdict verdict = applicant->verdict;
    __u32 now = bpf_jiffies64();

    if (!rules || !refusal)
        return UNDECIDED;
    if (counts) {
        counts->members_full += verdict == MEMBERS_FULL;
        counts->client_full += verdict == CLIENT_FULL;
        counts->client_too_fast += verdict == CLIENT_TOO_FAST;
    }
    if (DRY_RUN)
        explain_limit(verdict, false);
    /* A flood mostly reads the entries, so they stay in the caches of all CPUs. */
    else if (refusal->time != now && (is_about(refusal, applicant) || !was_within(refusal->time, now, REFUSAL_KEPT)))
        *refusal = (struct refusal){applicant->client, now, listener->service, verdict};
    if (!rules->is_enforced)
        return UNDECIDED;
    if (!DRY_RUN && rules->refused_at != now)
        rules->refused_at = now;
    if (!DRY_RUN && IS_TAPPED)
        note_verdict(verdict);
    return verdict;
}
