// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file reads the TCP header of a spliced connection's segment into the scratch space (splice_work.h), and walks
 * through its options. It treats malformed options as Linux does: the walk ends there, and earlier options count.
 */

enum tcp_option {
    OPTION_END,
    OPTION_NOP,
    OPTION_MSS,
    OPTION_SCALE,
    OPTION_SACK_PERMITTED,
    OPTION_SACK,
    OPTION_STAMPS = 8
};

#define SCALE_MAX 14 /* A larger window scale counts as this one (RFC 7323, 2.3). */
#define SACK_EDGES_MAX 8

/* Return this CPU's scratch space. */
static __always_inline struct splice_work *current_work(void) {
    struct scratch *scratch = this_scratch();

    if (scratch) {
        HIDE_FROM_NEWER_LLVM(scratch); /* It would add the offset before the check for NULL. */
        return &scratch->splice_work;
    }
    return NULL;
}

/* Add to a number in a packet, and return the change to the checksum. */
static __always_inline __u64 add_to_field(__be32 *field, __u32 addend) {
    __be32 before = *field, after = bpf_htonl(bpf_ntohl(before) + addend);

    *field = after;
    return csum_change32(before, after);
}

/* Read the next option, and add to the numbers in it. Return false if there is none. */
long next_option(struct tcp_options *options) {
    if (!options)
        return false;

    __u64 at = options->at;

    asm volatile("" : "+r"(at));
    if (at >= OPTIONS_MAX || at >= options->size)
        return false;

    __u8 *option = (__u8 *)options + __builtin_offsetof(struct tcp_options, bytes) + at;
    __u32 kind = option[0], size = option[1];

    if (kind == OPTION_NOP) {
        options->at++;
        return true;
    }
    if (kind == OPTION_END || size < 2 || at + size > options->size)
        return false;
    options->at += size;
    if (kind == OPTION_MSS && size == 4) {
        options->mss = option[2] << 8 | option[3];
    } else if (kind == OPTION_SCALE && size == 3) {
        options->scale = 1 + (option[2] < SCALE_MAX ? option[2] : SCALE_MAX);
    } else if (kind == OPTION_SACK_PERMITTED && size == 2) {
        options->sack = true;
    } else if (kind == OPTION_STAMPS && size == 10) {
        options->stamp_at = at + 2;
        options->stamp = bpf_ntohl(*(__be32 *)(option + 2));
        add_to_field((__be32 *)(option + 6), options->add_echo);
    } else if (kind == OPTION_SACK) {
#pragma unroll
        for (int edge = 0; edge < SACK_EDGES_MAX; edge++) {
            if (6 + 4 * edge > size)
                break;
            add_to_field((__be32 *)(option + 2) + edge, options->add_sack);
        }
    }
    return true;
}

/* Prepare for options of this size, which the caller then loads. */
static __always_inline void start_options(struct tcp_options *options, __u32 size) {
    __builtin_memset(options, 0, __builtin_offsetof(struct tcp_options, bytes));
    options->size = size;
}

/* Read all options that have been loaded. */
static __always_inline void walk_options(struct tcp_options *options) {
    for (int i = 0; i < OPTIONS_MAX && CALL(next_option, options); i++)
        ;
}

/* Copy the numbers of a TCP header. Return false if the header is too short, or longer than its packet. */
static __always_inline bool note_segment(struct splice_work *work, const struct packet_meta *meta, void *frame,
                                         const void *end) {
    const struct tcphdr *tcp = frame + segment_offset(meta);

    if ((void *)(tcp + 1) > end || tcp->doff < 5 || payload_size(meta, tcp) < 0)
        return false;
    work->segment.seq = bpf_ntohl(tcp->seq);
    work->segment.ack = bpf_ntohl(tcp->ack_seq);
    work->segment.window = bpf_ntohs(tcp->window);
    work->segment.header = 4 * tcp->doff;
    work->segment.size = payload_size(meta, tcp);
    return true;
}

/* Load the options of a client's segment after note_segment(). Return false on failure. */
static __always_inline bool load_client_options(struct xdp_md *ctx, const struct packet_meta *meta,
                                                struct splice_work *work) {
    __u32 size = work->segment.header - sizeof(struct tcphdr);

    start_options(&work->options, size);
    return !size || !frame_load(ctx, segment_offset(meta) + sizeof(struct tcphdr), work->options.bytes,
                                bounded_size(size, OPTIONS_MAX));
}

/* Read the options of a client's segment after note_segment(). */
long read_client_options(struct call call) {
    struct splice_work *work = current_work();

    if (call.values && work && load_client_options(call.ctx, call.values, work))
        walk_options(&work->options);
    return 0;
}

/* Read the options of a node's segment, whose TCP header has this offset and size. */
static __always_inline void read_node_options(struct __sk_buff *skb, struct tcp_options *options, __u32 offset,
                                              __u32 header) {
    __u32 size = header - sizeof(struct tcphdr);

    start_options(options, size);
    if (size &&
        !bpf_skb_load_bytes(skb, offset + sizeof(struct tcphdr), options->bytes, bounded_size(size, OPTIONS_MAX)))
        walk_options(options);
}
