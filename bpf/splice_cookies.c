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
 * A blind guess has to match both the proof and the tag, which succeeds once in 17 million tries.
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
};
#define MESSAGE_WORDS 6
_Static_assert(sizeof(struct cookie_message) == 8 * MESSAGE_WORDS, "it must have no padding");

static __always_inline __u64 rotate_left(__u64 word, const int bits) {
    return word << bits | word >> (64 - bits);
}

/* Apply rounds of SipHash to its state. */
static __always_inline void sip_rounds(__u64 v[4], const int rounds) {
#pragma unroll
    for (int round = 0; round < rounds; round++) {
        v[0] += v[1];
        v[2] += v[3];
        v[1] = rotate_left(v[1], 13) ^ v[0];
        v[3] = rotate_left(v[3], 16) ^ v[2];
        v[0] = rotate_left(v[0], 32) + v[3];
        v[2] += v[1];
        v[1] = rotate_left(v[1], 17) ^ v[2];
        v[3] = rotate_left(v[3], 21) ^ v[0];
        v[2] = rotate_left(v[2], 32);
    }
}

/* Return the SipHash-2-4 of a message, under the key that all load balancers share. */
long siphash(struct cookie_message *message) {
    if (!message)
        return 0;

    __u64 v[4] = {SPLICE_KEY_0 ^ 0x736f6d6570736575, SPLICE_KEY_1 ^ 0x646f72616e646f6d,
                  SPLICE_KEY_0 ^ 0x6c7967656e657261, SPLICE_KEY_1 ^ 0x7465646279746573};

#pragma unroll
    for (int i = 0; i <= MESSAGE_WORDS; i++) {
        __u64 word = i < MESSAGE_WORDS ? ((const __u64 *)message)[i] : (__u64)sizeof(*message) << 56;

        v[3] ^= word;
        sip_rounds(v, 2);
        v[0] ^= word;
    }
    v[2] ^= 0xff;
    sip_rounds(v, 4);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

static __always_inline __u32 current_epoch(void) {
    return (bpf_ktime_get_boot_ns() + CLOCK_OFFSET) >> EPOCH_SHIFT;
}

/* Return the epoch in which a cookie was made, if it is still valid. */
static __always_inline __u32 epoch_of(__u32 cookie) {
    __u32 now = current_epoch();

    return now - ((now ^ cookie >> COOKIE_EPOCH_SHIFT) & 1);
}

static __always_inline struct cookie_message cookie_message(const struct packet_meta *meta, __u32 epoch) {
    return (struct cookie_message){meta->source, meta->destination, meta->source_port, meta->destination_port, epoch};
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

/* Describe the SYN/ACK for a client's SYN, whose options have been read. */
long plan_cookie(struct packet_meta *meta) {
    struct splice_work *work = current_work();

    if (!meta || !work)
        return 0;

    const struct tcp_options *options = &work->options;
    __u32 first = work->segment.seq + 1, mtu = options->mss + plain_headers_size(meta->version);
    struct cookie_message message = cookie_message(meta, current_epoch());
    __u32 cookie = (message.epoch & 1) << COOKIE_EPOCH_SHIFT | options->sack * COOKIE_SACK | options->scale |
                   (is_less(1279, mtu) + is_less(1399, mtu) + is_less(1499, mtu)) << COOKIE_MSS_SHIFT;

    cookie = with_tag(&message, cookie | proof_of(&message, cookie, first));
    /* The number that the client will acknowledge also serves as gale's timestamp, so that needs no state either. */
    work->own = (struct own_segment){.seq = cookie, .ack = first, .stamp = cookie + 1, .echo = options->stamp};
    work->own.flags = TCP_SYN | TCP_ACK;
    work->own.window = HELLO_LIMIT;
    work->own.stamped = is_less(0, options->stamp_at);
    work->own.sack = options->sack;
    work->own.scale = is_less(0, options->scale) * (OUR_SCALE + 1);
    work->own.mss = own_or_default(SPLICE_CONTROL->mtu, ETH_DATA_LEN) - plain_headers_size(meta->version);
    return 0;
}

/* Return true if the number that a client's segment acknowledges has a cookie's tag. */
long has_cookie_tag(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u32 cookie = work->segment.ack - 1;
    struct cookie_message message = cookie_message(meta, epoch_of(cookie));

    return with_tag(&message, cookie) == cookie;
}

/* Return true if it has the proof too. */
long has_cookie_proof(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u32 cookie = work->segment.ack - 1;
    struct cookie_message message = cookie_message(meta, epoch_of(cookie));

    return proof_of(&message, cookie, work->segment.seq) == (cookie & COOKIE_PROOF);
}

#define UNPROVED_REPEATS 3
#define UNPROVED_PATIENCE TICKS(1)

/*
 * Return true if the first segment may still follow one that has only a cookie's tag. A client sends a later segment at
 * most twice while the first one is missing. If it keeps repeating it, the first one was acknowledged by a load
 * balancer that has lost the connection since, and only a reset helps.
 */
long may_be_proved_later(struct packet_meta *meta) {
    const struct splice_work *work = current_work();

    if (!meta || !work)
        return false;

    __u64 hash = hash_mix(flow_hash(&meta->source, meta->source_port, NO_LISTENER) ^
                          ((__u64)work->segment.seq << 32 | work->segment.ack));
    __u32 index = hash % UNPROVED_SEGMENTS, fingerprint = hash >> 32, now = bpf_jiffies64();
    struct unproved_segment *seen = unproved_segments.lookup(&index);

    if (!seen)
        return true;
    if (seen->fingerprint != fingerprint)
        *seen = (struct unproved_segment){fingerprint, now};
    return ++seen->count < UNPROVED_REPEATS || now - seen->since < UNPROVED_PATIENCE;
}
