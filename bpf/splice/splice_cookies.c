// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file makes and checks gale's own SYN cookies. A cookie is the sequence number of a SYN/ACK for which gale keeps
 * no state. From its lowest bit, it has:
 *
 * - 4 bits for the client's window scale plus one, or 0 if it has none
 * - 2 bits for the client's segment size, rounded down to one of four
 * - 1 bit that says whether the client permits SACK
 * - the lowest bit of the epoch, which lasts 34 seconds; a cookie is valid in its own epoch and the next
 * - 16 bits of proof, a SipHash over all of that, the addresses, the ports and the client's first sequence number
 * - 8 bits of tag, a keyed hash over the same without that sequence number
 *
 * A blind guess has to match both the proof and the tag, which succeeds once in 17 million tries. While the
 * key changes, two keys are accepted for each, and a guess succeeds four times as often.
 *
 * Only a segment that starts at the client's first byte can show the proof. The tag lets gale recognise the later ones
 * when the first is lost. They are dropped, and all other segments without a flow get a reset.
 */

#define EPOCH_SHIFT 35 /* An epoch has this power of two of nanoseconds. */
#define COOKIE_SCALE 0x0f
#define COOKIE_MSS_SHIFT 4
#define COOKIE_SACK 0x40
#define COOKIE_EPOCH_SHIFT 7
#define COOKIE_OPTIONS 0xff
#define COOKIE_PROOF 0xffff00
#define COOKIE_TAG_SHIFT 24

#define OUR_SCALE 9 /* gale announces this window scale, which allows windows of 32 MiB in steps of 512 bytes. */

/* This is the message for SipHash. `first` and `options` are 0 in the hash that keys the tag. */
struct cookie_message {
    union address client, address;
    __be16 client_port, port;
    __u32 epoch, first, options;
    __u64 key_slot; /* This selects the key, and is not hashed. */
};
#define MESSAGE_WORDS 6
_Static_assert(sizeof(struct cookie_message) == 8 * (MESSAGE_WORDS + 1), "it must have no padding");

/* Return the SipHash-2-4 of a message, under the key that all load balancers share. */
long siphash(struct cookie_message *message) {
    if (!message)
        return 0;

    const __u64 *mask = KEY_SLOT(message->key_slot)->cookies;

    return siphash_words((const __u64 *)message, MESSAGE_WORDS, SPLICE_KEY_0 ^ mask[0], SPLICE_KEY_1 ^ mask[1]);
}

static __always_inline __u32 current_epoch(void) {
    return (bpf_ktime_get_boot_ns() + GLOBALS->clock_offset) >> EPOCH_SHIFT;
}

/* Return the epoch in which a cookie was made, if it is still valid. */
static __always_inline __u32 epoch_of(__u32 cookie) {
    __u32 now = current_epoch();

    return now - ((now ^ cookie >> COOKIE_EPOCH_SHIFT) & 1);
}

static __always_inline struct cookie_message cookie_message(const struct packet_meta *meta, __u32 epoch) {
    return (struct cookie_message){meta->source,
                                   meta->destination,
                                   meta->source_port,
                                   meta->destination_port,
                                   epoch,
                                   .key_slot = GLOBALS->signing_slot};
}

/* Return a cookie with the right tag for its lower bits. */
static __always_inline __u32 with_tag(struct cookie_message *message, __u32 cookie) {
    cookie &= COOKIE_PROOF | COOKIE_OPTIONS;
    message->first = message->options = 0;
    return hash_mix(CALL(siphash, message) ^ cookie) >> 56 << COOKIE_TAG_SHIFT | cookie;
}

/* Return the proof for a cookie's options and the client's first sequence number. */
static __always_inline __u32 proof_of(struct cookie_message *message, __u32 cookie, __u32 first) {
    message->first = first;
    message->options = cookie | ~COOKIE_OPTIONS;
    return CALL(siphash, message) & COOKIE_PROOF;
}

/* Return the size of the IP and TCP headers without options. */
static __always_inline __u32 plain_headers_size(int version) {
    return ip_header_size(version) + sizeof(struct tcphdr);
}

/* Return the segment size that a cookie stands for. The four sizes fit MTUs of 576, 1280, 1400 and 1500 bytes. */
static __always_inline __u16 cookie_mss(__u32 cookie, int version) {
    const __u64 mtus = 1500ULL << 48 | 1400ULL << 32 | 1280 << 16 | 576;

    return (__u16)(mtus >> 16 * (cookie >> COOKIE_MSS_SHIFT & 3)) - plain_headers_size(version);
}

/* Return a hash over the numbers of a client's segment. */
static __always_inline __u64 segment_hash(const union address *client, __be16 port, __u32 seq, __u32 ack) {
    return hash_mix(flow_hash(client, port, NO_LISTENER) ^ ((__u64)seq << 32 | ack));
}

/*
 * A cookie stays valid for longer than its flow's entries may last. So once a node has accepted a connection, a
 * fingerprint of the client's first segment is kept, and a late copy of that segment cannot repeat its request. A later
 * connection may overwrite the fingerprint, which takes SPENT_COOKIES connections on average.
 */
static __always_inline __u32 *spent_entry(__u64 hash) {
    return GLOBAL_ARRAY(__u32, spent_cookies, hash);
}

/* Note that a node has accepted the connection whose first segment has this hash. */
static __always_inline void spend_cookie(__u64 hash) {
    *spent_entry(hash) = hash >> 32;
#if WITH_FLOATING
    pending_cookies.delete(&hash);
#endif
}

/* Return true if a node has accepted the connection whose first segment has this hash. */
static __always_inline bool is_spent(__u64 hash) {
    return *spent_entry(hash) == (__u32)(hash >> 32);
}

/* Return the limits for the clients that arrive at a listener. */
static __always_inline const struct offer *offer_at(__u32 dispatcher) {
    return (const struct offer *)SPLICE_CONTROL->offers + (dispatcher & (LISTENERS - 1));
}

/* Return `limit` if it is neither 0 nor above `most`, and otherwise `most`. */
static __always_inline __u32 limited(__u32 most, __u32 limit) {
    return limit - 1 < most ? limit : most;
}

/*
 * Return the window that a client has until its node takes over. `is_scaled` is 1 if the client will get its windows in
 * the steps of OUR_SCALE. They must not fall short of this one, or the client would wait for them to grow.
 */
static __always_inline __u32 offered_window(__u32 dispatcher, __u32 is_scaled) {
    __u32 window = limited(HELLO_LIMIT, offer_at(dispatcher)->window), scale = is_scaled * OUR_SCALE;

    return own_or_default(window >> scale, 1) << scale;
}

#define STAMPS_SIZE 12
#define SMALL_WINDOW 4096 /* gale/core/flows/splice_offers.py has the same limit. */

/*
 * Return the segment size for a client. A server with a small buffer opens its window by one segment at a time, and a
 * client waits for a timeout if that falls short of its next segment. So such a server gets segments that fill exactly
 * one step of OUR_SCALE, and lose nothing when gale rounds the window down.
 */
static __always_inline __u32 offered_mss(const struct offer *offer, __u32 stamped, int version) {
    __u32 mss = limited(own_or_default(SPLICE_CONTROL->mtu, ETH_DATA_LEN) - plain_headers_size(version), offer->mss);

    return offer->window && offer->window < SMALL_WINDOW ? limited(mss, (1 << OUR_SCALE) + stamped * STAMPS_SIZE) : mss;
}

/* Describe the SYN/ACK for a client's SYN, whose options have been read. */
long plan_cookie(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    const struct tcp_options *options = &work->options;
    const struct offer *offer = offer_at(work->dispatcher);
    __u32 has = ~offer->lacks, sack = options->sack & has / LACKS_SACK & 1;
    __u32 scale = options->scale * (has / LACKS_SCALE & 1);
    __u32 first = work->segment.seq + 1, mtu = options->mss + plain_headers_size(meta->version);
    struct cookie_message message = cookie_message(meta, current_epoch());
    __u32 cookie = (message.epoch & 1) << COOKIE_EPOCH_SHIFT | sack * COOKIE_SACK | scale |
                   (is_less(1279, mtu) + is_less(1399, mtu) + is_less(1499, mtu)) << COOKIE_MSS_SHIFT;

    cookie = with_tag(&message, cookie | proof_of(&message, cookie, first));

    __u64 hash = segment_hash(&meta->source, meta->source_port, first, cookie + 1);

    if (!DRY_RUN && is_spent(hash)) /* The client has reused both its port and its sequence number. */
        *spent_entry(hash) = 0;
    /* The number that the client will acknowledge also serves as gale's timestamp, so that needs no state either. */
    work->own = (struct own_segment){.seq = cookie, .ack = first, .stamp = cookie + 1, .echo = options->stamp};
    work->own.flags = TCP_SYN | TCP_ACK;
    work->own.window = offered_window(work->dispatcher, is_less(0, scale));
    work->own.stamped = is_less(0, options->stamp_at) & has / LACKS_STAMPS;
    work->own.sack = sack;
    work->own.scale = is_less(0, scale) * (OUR_SCALE + 1);
    work->own.mss = offered_mss(offer, work->own.stamped, meta->version);
    return 0;
}

/* Return true if the number that a client's segment acknowledges has a cookie's tag. */
long has_cookie_tag(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u32 cookie = work->segment.ack - 1;
    struct cookie_message message = cookie_message(meta, epoch_of(cookie));

    if (with_tag(&message, cookie) == cookie)
        return true;
    message.key_slot ^= 1;
    return HAS_TWO_KEYS && with_tag(&message, cookie) == cookie;
}

/* Return true if it has the proof too. */
long has_cookie_proof(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u32 cookie = work->segment.ack - 1;
    struct cookie_message message = cookie_message(meta, epoch_of(cookie));

    if (proof_of(&message, cookie, work->segment.seq) == (cookie & COOKIE_PROOF))
        return true;
    message.key_slot ^= 1;
    return HAS_TWO_KEYS && proof_of(&message, cookie, work->segment.seq) == (cookie & COOKIE_PROOF);
}

#define UNPROVED_REPEATS 3
#define UNPROVED_PATIENCE TICKS(1)
#define BARE_ACK_PATIENCE TICKS(30) /* A former holder stops its keepalives sooner (stalled_connects.py). */

/*
 * Return true if the first segment may still follow one that has only a cookie's tag. A client sends a later segment at
 * most twice while the first one is missing. If it keeps repeating it, the first one was acknowledged by a load
 * balancer that has lost the connection since, and only a reset helps. A bare ACK does not show that, because it may
 * answer a keepalive while the first segment waits for its retransmission.
 */
long may_be_proved_later(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u64 hash = segment_hash(&meta->source, meta->source_port, work->segment.seq, work->segment.ack);
    __u32 fingerprint = hash >> 32, now = bpf_jiffies64();
    struct unproved_segment *seen = GLOBAL_ARRAY(struct unproved_segment, unproved_segments, hash);

    if (seen->fingerprint != fingerprint)
        *seen = (struct unproved_segment){fingerprint, now};

    bool is_bare = !work->segment.size && !(meta->tcp_flags & TCP_FIN);

    return ++seen->count < UNPROVED_REPEATS ||
           ticks_since(seen->since, now) < (is_bare ? BARE_ACK_PATIENCE : UNPROVED_PATIENCE);
}
